"""Collectors, which read the value of each defined Prometheus metric from the broker's state."""
