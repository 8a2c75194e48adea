"""Which brokers are alive, and which partitions each of them leads."""
