"""Monitoring: the HTTP listener, Prometheus metrics, consumer lag and the console."""
