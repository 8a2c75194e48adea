"""The log of one partition: append, read, recovery, flush, retention and truncation.

A log is not thread-safe and belongs to one thread at a time. While the broker serves the log, that is the event loop
thread. Slow work has three stages:

1. A `plan` or `plan_*` method captures the inputs on the event loop thread and returns a plan.
2. The caller runs the plan in any thread.
3. The caller applies the result on the event loop thread.
"""
