"""Builds the status model from broker state. Runs on the event loop in 1 ms time slices."""
