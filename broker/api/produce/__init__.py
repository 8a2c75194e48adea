"""The Produce API."""
