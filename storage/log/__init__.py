"""The log of one partition: append, read, recovery, flush, retention and truncation.

A log is not thread-safe and belongs to one thread at a time. While the broker serves the log, that is the event loop
thread. For slow work, a `plan_*` method captures the inputs on that thread and returns an object whose `run` method may
be called in any thread. The result is then applied on the event loop thread.
"""
