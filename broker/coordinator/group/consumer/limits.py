"""Limits the memory of the assignments that the broker computes for consumer groups and share groups."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sized

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES
from odradek.broker.coordinator.runtime.budget import admit_state
from odradek.broker.runtime.state_budget import StateBudget, StateKind

PARTITION_BYTES = 2 * ENTRY_BYTES
"""A partition in a target assignment and in a current assignment."""


def admit_assignment(
    budget: StateBudget, group: ConsumerGroup, partition_counts: Mapping[bytes, int], principal: str
) -> None:
    """Admit the growth of a target assignment before it is computed, or raise CoordinatorNotAvailable."""
    previous_size = max(reserved_bytes(group), target_bytes(group))
    growth = partitions_bytes(partition_counts.values()) - previous_size
    admit_state(budget, group.group_id, {StateKind.MEMBERS: growth}, principal)
    group.reserved_partition_counts = partition_counts


def reserve_assignment(group: ConsumerGroup) -> None:
    """Reserve the current target assignment, unless `admit_assignment` has reserved it."""
    if group.reserved_partition_counts:
        return
    partitions: dict[bytes, set[int]] = {}
    for target in group.target_assignments.values():
        for topic_id, indexes in target.items():
            partitions.setdefault(topic_id, set()).update(indexes)
    group.reserved_partition_counts = {topic_id: len(indexes) for topic_id, indexes in partitions.items()}


def reserved_bytes(group: ConsumerGroup) -> int:
    """Estimate the memory of a group's reserved partitions."""
    return partitions_bytes(group.reserved_partition_counts.values())


def target_bytes(group: ConsumerGroup) -> int:
    """Estimate the memory of a group's assignments once its members have reached their targets."""
    return sum(map(assignment_bytes, group.target_assignments.values()))


def assignment_bytes(assignment: Mapping[bytes, Sized]) -> int:
    """Estimate the memory of a member's partitions."""
    return partitions_bytes(list(map(len, assignment.values())))


def partitions_bytes(counts_per_topic: Collection[int]) -> int:
    """Estimate the memory of assigned partitions."""
    return PARTITION_BYTES * (3 * len(counts_per_topic) + sum(counts_per_topic))
