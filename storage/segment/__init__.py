"""Log segments: the `.log` file, its indexes and segment recovery."""
