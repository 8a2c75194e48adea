"""Background log maintenance: flushes, checkpoints, retention, compaction and log directory moves."""
