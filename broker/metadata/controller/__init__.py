"""The controller and the pure functions that turn admin commands into metadata records."""
