"""Hosted partitions: leadership, appends, reads and delayed operations."""
