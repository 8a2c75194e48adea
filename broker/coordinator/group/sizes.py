"""The units of the memory estimates for all types of groups."""

ENTRY_BYTES = 100
"""One subscribed topic, protocol or assigned partition, excluding its name."""
MIN_METADATA_BYTES = 1_024
"""Every subscription and assignment counts as at least this size, so that groups can rebalance at the limit."""
