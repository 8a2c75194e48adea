"""Limits the memory of the topic names that are parsed from the subscriptions of a classic group."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sized

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.runtime.limits import ResourceLimits

UNCOUNTED_TOPICS = 8
"""The minimum size of a member covers this many entries of `ClassicGroup.subscribed_topics`."""


def admit_subscribed_topics(limits: ResourceLimits, group: ClassicGroup, previous: Sized | None) -> None:
    """Charge for a group's parsed subscriptions, which can be far larger than their encoding, or discard them."""
    size, tenant = measure_subscribed_topics(group)
    if not limits.members.try_acquire(size - _topics_bytes(previous), tenant):
        group.subscribed_topics = None


def measure_subscribed_topics(group: ClassicGroup) -> tuple[int, str]:
    """Return the memory of a group's parsed subscriptions, and the tenant that has sent most of them."""
    size = _topics_bytes(group.subscribed_topics)
    if not size or not group.members:
        return size, group.tenant
    sent: Counter[str] = Counter()
    for member in group.members.values():
        sent[member.tenant] += len(member.metadata(group.protocol_name))
    return size, sent.most_common(1)[0][0]


def _topics_bytes(topics: Sized | None) -> int:
    return ENTRY_BYTES * max(0, len(topics or ()) - UNCOUNTED_TOPICS)
