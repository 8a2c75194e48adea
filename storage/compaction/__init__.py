"""Log compaction: rewrites segments to retain the latest record per key, and swaps in the result."""
