"""The log of one partition: append, read, recovery, flush, retention and truncation.

A log belongs to one thread, the owner thread (in the broker, the event loop). Slow work is planned on the owner thread,
run in any thread, and completed on the owner thread.
"""
