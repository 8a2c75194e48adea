"""Schema registry clients, and the child processes that parse schemas and decode records."""
