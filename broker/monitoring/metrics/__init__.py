"""The types that declare metrics, and their Prometheus exposition."""
