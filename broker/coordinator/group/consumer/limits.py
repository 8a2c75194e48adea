"""Limits the memory of the members and assignments of consumer, share and streams groups."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sized
from sys import getsizeof

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import NO_STREAMS_INFO, ConsumerGroupMember, StreamsMemberInfo
from odradek.broker.coordinator.group.consumer.metadata_hash import find_existing_topics
from odradek.broker.coordinator.group.sizes import ENTRY_BYTES, member_bytes
from odradek.broker.coordinator.runtime.budget import admit_state, check_state
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.state_budget import StateBudget, StateKind

PARTITION_BYTES = 2 * ENTRY_BYTES
"""A partition in a target assignment and in a current assignment."""


def admit_member(
    budget: StateBudget, image: MetadataImage, group: ConsumerGroup, member: ConsumerGroupMember, principal: str
) -> None:
    """Admit a new or changed member of a consumer, share or streams group.

    The partitions of the topics that it adds to the group must fit too, although they are counted only when they are
    assigned. The client then gets an error instead of waiting for an assignment.
    """
    static_id = None if member.instance_id is None else group.static_members.get(member.instance_id)
    old = group.members.get(static_id or member.member_id)
    if member == old:
        return
    growth = consumer_member_bytes(member) - (0 if old is None else consumer_member_bytes(old))
    growth += min_assignment_bytes(group, member) - (0 if old is None else min_assignment_bytes(group, old))
    topics = image.topics_by_name
    added_counts = [
        len(topics[name].partitions)
        for name in find_existing_topics(member.topic_names - group.subscribed_topic_names, topics)
        if topics[name].topic_id not in group.reserved_partition_counts
    ]
    check_state(budget, StateKind.MEMBERS, growth + partitions_bytes(added_counts), principal)
    admit_state(budget, group.group_id, {StateKind.MEMBERS: growth}, principal)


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


def min_assignment_bytes(group: ConsumerGroup, member: ConsumerGroupMember) -> int:
    """Return the bytes that a subscription reserves. Each share consumer may get a partition of each topic."""
    return len(member.topic_names) * partitions_bytes([1]) if group.group_type == "share" else 0


def assignment_bytes(assignment: Mapping[bytes, Sized]) -> int:
    """Estimate the memory of a member's partitions."""
    return partitions_bytes(list(map(len, assignment.values())))


def partitions_bytes(counts_per_topic: Collection[int]) -> int:
    """Estimate the memory of assigned partitions."""
    return PARTITION_BYTES * (3 * len(counts_per_topic) + sum(counts_per_topic))


def consumer_member_bytes(member: ConsumerGroupMember) -> int:
    """Estimate the memory of a member without its partitions."""
    texts = (member.member_id, member.instance_id, member.client_id, member.rack_id, member.topic_regex)
    size = member_bytes(texts, member.classic_info.protocols if member.classic_info else (), member.topic_names)
    return size if member.streams_info is NO_STREAMS_INFO else size + streams_info_bytes(member.streams_info)


def streams_info_bytes(info: StreamsMemberInfo) -> int:
    """Estimate the memory of the additional metadata of a streams group's member."""
    texts = (info.process_id, *(info.user_endpoint or ()), *info.client_tags, *info.client_tags.values())
    return ENTRY_BYTES * (2 + len(info.client_tags)) + sum(map(getsizeof, texts))
