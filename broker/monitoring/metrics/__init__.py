"""The metrics catalog and its Prometheus exposition."""
