"""The units of the memory estimates for all types of groups."""

from collections.abc import Collection

ENTRY_BYTES = 100
"""One subscribed topic, protocol or assigned partition, excluding its name."""
MIN_METADATA_BYTES = 1_024
"""Every subscription and assignment counts as at least this size, so that groups can rebalance at the limit."""


def topic_names_bytes(names: Collection[str]) -> int:
    """Estimate the memory of the topic names in a member's subscription."""
    return sum(map(str.__sizeof__, names)) + ENTRY_BYTES * len(names)
