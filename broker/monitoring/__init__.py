"""Monitoring: Prometheus metrics, consumer lag and health history."""
