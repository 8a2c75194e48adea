"""The units of the memory estimates for all types of groups."""

from collections.abc import Collection, Iterable
from sys import getsizeof

ENTRY_BYTES = 100
"""One subscribed topic, protocol or assigned partition, excluding its name."""
MIN_METADATA_BYTES = 1_024
"""Every subscription and assignment counts as at least this size, so that groups can rebalance at the limit."""
MEMBER_BYTES = 600 + MIN_METADATA_BYTES
"""Includes a small assignment."""


def topic_names_bytes(names: Collection[str]) -> int:
    """Estimate the memory of the topic names in a member's subscription."""
    return sum(map(str.__sizeof__, names)) + ENTRY_BYTES * len(names)


def member_bytes(
    texts: Iterable[str | None], protocols: Iterable[tuple[str, bytes]] = (), topics: Collection[str] = ()
) -> int:
    """Estimate the memory of a member from its ids, its classic protocols and its subscribed topics."""
    size = sum(map(getsizeof, filter(None, texts))) + topic_names_bytes(topics)
    for name, metadata in protocols:
        size += ENTRY_BYTES + getsizeof(name) + len(metadata)
    return MEMBER_BYTES + max(size, MIN_METADATA_BYTES)
