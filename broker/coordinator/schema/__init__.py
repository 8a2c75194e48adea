"""The schema registry: its state, its operations and their storage in the `_schemas` topic."""
