"""The log cleaner, which schedules compaction and runs it in child processes."""
