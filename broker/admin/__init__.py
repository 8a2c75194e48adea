"""The administrative operations, which the command line and the console share.

An operation has two steps. `plan_*` reads the cluster, refuses what is not allowed, and returns an immutable plan that
says what it would destroy. `apply_*` then carries out exactly that plan. The interfaces only parse input and show plans
and results. See docs/design/architecture.md.
"""
