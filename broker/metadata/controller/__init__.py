"""The controller and the pure functions that turn admin operations into metadata records."""
