"""The write-ahead log (WAL), which makes appends durable until they reach the remote tier."""
