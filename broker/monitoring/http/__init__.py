"""The HTTP server and the metrics and health routes."""
