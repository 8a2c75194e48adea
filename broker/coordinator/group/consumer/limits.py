"""Limits the memory of the assignments that the broker computes for consumer groups and share groups."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sized

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES, MIN_METADATA_BYTES
from odradek.broker.runtime.limits import ResourceLimits

PARTITION_BYTES = 2 * ENTRY_BYTES
"""A partition in a target assignment and in a current assignment."""


def admit_assignment(
    limits: ResourceLimits, group: ConsumerGroup, partition_counts: Mapping[bytes, int], tenant: str
) -> bool:
    """Charge for the growth of a target assignment, and return whether the assignment may be computed."""
    size = _partitions_bytes(partition_counts.values())
    previous_size = max(reserved_bytes(group), target_bytes(group), MIN_METADATA_BYTES)
    if not limits.members.try_acquire(size - previous_size, tenant):
        return False
    group.reserved_partition_counts, group.assignment_tenant = partition_counts, tenant
    return True


def reserve_assignment(group: ConsumerGroup, tenant: str) -> None:
    """Reserve the current target assignment for a tenant, unless `admit_assignment` has reserved it."""
    if group.reserved_partition_counts:
        return
    partitions: dict[bytes, set[int]] = {}
    for target in group.target_assignments.values():
        for topic_id, indexes in target.items():
            partitions.setdefault(topic_id, set()).update(indexes)
    group.reserved_partition_counts = {topic_id: len(indexes) for topic_id, indexes in partitions.items()}
    group.assignment_tenant = tenant


def reserved_bytes(group: ConsumerGroup) -> int:
    """Estimate the memory of a group's reserved partitions."""
    return _partitions_bytes(group.reserved_partition_counts.values())


def target_bytes(group: ConsumerGroup) -> int:
    """Estimate the memory of a group's assignments once its members have reached their targets."""
    return sum(map(assignment_bytes, group.target_assignments.values()))


def assignment_bytes(assignment: Mapping[bytes, Sized]) -> int:
    """Estimate the memory of a member's partitions."""
    return _partitions_bytes(list(map(len, assignment.values())))


def _partitions_bytes(counts_per_topic: Collection[int]) -> int:
    return PARTITION_BYTES * (3 * len(counts_per_topic) + sum(counts_per_topic))
