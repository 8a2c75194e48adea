"""Schema formats, the child processes that parse schemas and decode records, and schema registry clients."""
