"""Builds the console's data from broker state. Long scans yield to the event loop every millisecond."""
