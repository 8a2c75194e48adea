"""The HTTP server, with the metrics and health endpoints and the console."""
