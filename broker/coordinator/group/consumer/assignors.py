"""Server-side partition assignors: uniform and range.

An assignor is a pure function of the members' subscriptions, their previous target assignments and the partition
counts. It assigns every partition of a subscribed topic to exactly one subscriber.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from odradek.broker.coordinator.group.consumer.member import MemberAssignment

MAX_BALANCING_PASSES = 16
"""Maximum number of balancing passes over all topics in the uniform assignor. A few usually suffice."""

TopicIdPartition = tuple[bytes, int]


class AssignmentMemberSpec(NamedTuple):
    """Assignor input for one member."""

    member_id: str
    instance_id: str | None
    topic_ids: frozenset[bytes]
    previous_target: MemberAssignment
    has_stored_target: bool = True
    """Whether the member has a target assignment record. If not, one is written even if its target is unchanged."""


Assignor = Callable[[Sequence[AssignmentMemberSpec], Mapping[bytes, int]], dict[str, MemberAssignment]]
"""Computes target assignments by member id from the members and the partition count of each topic.

Members that get no partitions may be omitted from the result.
"""


class SubscriptionIndex:
    """Groups members by subscription, since most members subscribe to the same topics.

    Each distinct set of subscribed topics gets a subscription id, counting from 0. A member is identified by its index
    in the sequence passed to the constructor.
    """

    def __init__(self, members: Sequence[AssignmentMemberSpec]) -> None:
        members_by_topic_set: dict[frozenset[bytes], list[int]] = {}
        for index, member in enumerate(members):
            members_by_topic_set.setdefault(member.topic_ids, []).append(index)
        # Subscription id -> member indexes in ascending order.
        self.members_by_subscription: list[list[int]] = list(members_by_topic_set.values())
        # Topic id -> ids of the subscriptions that include the topic.
        self.ids_by_topic: dict[bytes, tuple[int, ...]] = {}
        for subscription_id, topic_ids in enumerate(members_by_topic_set):
            for topic_id in topic_ids:
                self.ids_by_topic[topic_id] = (*self.ids_by_topic.get(topic_id, ()), subscription_id)

    def member_indexes(self, subscription_ids: Sequence[int]) -> list[int]:
        """Return the sorted indexes of the members with these subscriptions."""
        if len(subscription_ids) == 1:
            return self.members_by_subscription[subscription_ids[0]]
        return sorted(
            index for subscription_id in subscription_ids for index in self.members_by_subscription[subscription_id]
        )

    def member_count(self, subscription_ids: Sequence[int]) -> int:
        """Return the number of members with these subscriptions."""
        return sum(len(self.members_by_subscription[subscription_id]) for subscription_id in subscription_ids)


class AssignmentBuilder:
    """Accumulates partition assignments by member."""

    def __init__(self) -> None:
        self._targets: dict[str, dict[bytes, list[int]]] = {}

    def add(self, member_id: str, topic_id: bytes, partition: int) -> None:
        """Assign a partition to a member."""
        self._targets.setdefault(member_id, {}).setdefault(topic_id, []).append(partition)

    def build(self) -> dict[str, MemberAssignment]:
        """Return the assignments by member id."""
        return {
            member_id: {topic_id: frozenset(partitions) for topic_id, partitions in topics.items()}
            for member_id, topics in self._targets.items()
        }


def assign_range(
    members: Sequence[AssignmentMemberSpec], partition_counts: Mapping[bytes, int]
) -> dict[str, MemberAssignment]:
    """Split each topic into contiguous ranges of nearly equal size and assign them in a fixed member order.

    If two topics have the same subscribers and partition count, partition N of both goes to the same member. Stream
    joins rely on this. Static members come first, sorted by instance id, so a restart with a new member id does not
    change the assignment. Mirrors Kafka's RangeAssignor.
    """
    sorted_members = sorted(members, key=lambda m: (m.instance_id is None, m.instance_id or "", m.member_id))
    targets: dict[str, dict[bytes, frozenset[int]]] = {}
    # Topics with the same subscribers and partition count share their ranges.
    range_cache: dict[tuple[tuple[int, ...], int], list[tuple[str, frozenset[int]]]] = {}
    subscriptions = SubscriptionIndex(sorted_members)
    for topic_id in sorted(subscriptions.ids_by_topic):
        cache_key = subscriptions.ids_by_topic[topic_id], partition_counts[topic_id]
        ranges = range_cache.get(cache_key)
        if ranges is None:
            ranges = range_cache[cache_key] = _split_ranges(
                [sorted_members[index].member_id for index in subscriptions.member_indexes(cache_key[0])], cache_key[1]
            )
        for member_id, partitions in ranges:
            targets.setdefault(member_id, {})[topic_id] = partitions
    return dict(targets)


def _split_ranges(member_ids: Sequence[str], partition_count: int) -> list[tuple[str, frozenset[int]]]:
    quota, extra_count = divmod(partition_count, len(member_ids))
    ranges: list[tuple[str, frozenset[int]]] = []
    start = 0
    for index, member_id in enumerate(member_ids):
        end = start + quota + (index < extra_count)
        if end == start:
            break
        ranges.append((member_id, frozenset(range(start, end))))
        start = end
    return ranges


def assign_uniform(
    members: Sequence[AssignmentMemberSpec], partition_counts: Mapping[bytes, int]
) -> dict[str, MemberAssignment]:
    """Balance partition counts across members while moving as few partitions as possible.

    If all members subscribe to the same topics (homogeneous), their partition counts differ by at most one. When the
    partitions do not divide evenly, the members that previously had the most get one more. Kafka's UniformAssignor
    picks arbitrary members for this, which can move more partitions.

    Otherwise (heterogeneous), members keep their previous partitions, and each remaining partition goes to the
    subscriber with the fewest partitions. Partitions then move between subscribers as long as that improves the
    balance.
    """
    if not members:
        return {}
    sorted_members = sorted(members, key=lambda member: member.member_id)
    topic_ids = sorted_members[0].topic_ids
    if all(member.topic_ids == topic_ids for member in sorted_members):
        return _assign_homogeneous(sorted_members, topic_ids, partition_counts)
    return _HeterogeneousAssignmentBuilder(sorted_members, partition_counts).assign()


def _assign_homogeneous(
    members: Sequence[AssignmentMemberSpec], topic_ids: frozenset[bytes], partition_counts: Mapping[bytes, int]
) -> dict[str, MemberAssignment]:
    unassigned: dict[TopicIdPartition, None] = {
        (topic_id, partition): None for topic_id in sorted(topic_ids) for partition in range(partition_counts[topic_id])
    }
    quota, extra_count = divmod(len(unassigned), len(members))
    previous_by_member = {member.member_id: _retain_previous(member, unassigned) for member in members}
    builder = AssignmentBuilder()
    unfilled_members: list[tuple[str, int]] = []
    # Members that had the most partitions come first and get the larger quotas.
    for member in sorted(members, key=lambda m: -len(previous_by_member[m.member_id])):
        previous = previous_by_member[member.member_id]
        member_quota = quota + (extra_count > 0)
        extra_count -= extra_count > 0
        for topic_id, partition in previous[:member_quota]:
            builder.add(member.member_id, topic_id, partition)
        unassigned.update(dict.fromkeys(previous[member_quota:]))
        if len(previous) < member_quota:
            unfilled_members.append((member.member_id, member_quota - len(previous)))
    remaining = iter(sorted(unassigned))
    for member_id, count in unfilled_members:
        for _ in range(count):
            topic_id, partition = next(remaining)
            builder.add(member_id, topic_id, partition)
    return builder.build()


def _retain_previous(member: AssignmentMemberSpec, unassigned: dict[TopicIdPartition, None]) -> list[TopicIdPartition]:
    """Remove the member's previous partitions from `unassigned` and return them.

    Partitions are skipped if they are not in `unassigned` or the member no longer subscribes to their topic.
    """
    retained: list[TopicIdPartition] = []
    for topic_id, partitions in sorted(member.previous_target.items()):
        if topic_id not in member.topic_ids:
            continue
        for partition in sorted(partitions):
            if (topic_id, partition) in unassigned:
                del unassigned[topic_id, partition]
                retained.append((topic_id, partition))
    return retained


class _MemberLoads:
    """Tracks each member's load (its number of partitions) and the least loaded member per subscription."""

    def __init__(self, subscriptions: SubscriptionIndex, member_count: int) -> None:
        self.counts = [0] * member_count
        self._subscription_id_by_member = [0] * member_count
        # One min-heap of (load, member index) per subscription. Stale entries are removed lazily.
        self._heaps: list[list[tuple[int, int]]] = []
        for subscription_id, member_indexes in enumerate(subscriptions.members_by_subscription):
            self._heaps.append([(0, index) for index in member_indexes])
            for index in member_indexes:
                self._subscription_id_by_member[index] = subscription_id

    def adjust(self, member_index: int, delta: int) -> None:
        """Adjust a member's partition count."""
        load = self.counts[member_index] = self.counts[member_index] + delta
        heapq.heappush(self._heaps[self._subscription_id_by_member[member_index]], (load, member_index))

    def least_loaded(self, subscription_ids: Sequence[int]) -> tuple[int, int]:
        """Return (load, member index) for the least loaded member of these subscriptions."""
        return min(self._peek(subscription_id) for subscription_id in subscription_ids)

    def _peek(self, subscription_id: int) -> tuple[int, int]:
        heap = self._heaps[subscription_id]
        while self.counts[heap[0][1]] != heap[0][0]:
            heapq.heappop(heap)
        return heap[0]


class _HeterogeneousAssignmentBuilder:
    """Builds a uniform assignment for members with different subscriptions."""

    def __init__(self, members: Sequence[AssignmentMemberSpec], partition_counts: Mapping[bytes, int]) -> None:
        self._partition_counts = partition_counts
        self._members = members
        subscriptions = SubscriptionIndex(members)
        self._subscription_ids_by_topic = subscriptions.ids_by_topic
        self._loads = _MemberLoads(subscriptions, len(members))
        # Topic id -> member index -> partitions. Balancing moves the last partition in a list first.
        self._owners: dict[bytes, dict[int, list[int]]] = {topic_id: {} for topic_id in self._subscription_ids_by_topic}
        # Start with the most constrained topics: those with the most partitions per subscriber.
        subscriber_counts = {
            subscription_ids: subscriptions.member_count(subscription_ids)
            for subscription_ids in set(self._subscription_ids_by_topic.values())
        }

        def sort_key(topic_id: bytes) -> tuple[float, int, bytes]:
            subscriber_count = subscriber_counts[self._subscription_ids_by_topic[topic_id]]
            return -partition_counts[topic_id] / subscriber_count, subscriber_count, topic_id

        self._topic_ids = sorted(self._subscription_ids_by_topic, key=sort_key)

    def assign(self) -> dict[str, MemberAssignment]:
        """Retain previous partitions, assign the remaining ones, then balance."""
        unassigned: dict[TopicIdPartition, None] = {
            (topic_id, partition): None
            for topic_id in self._topic_ids
            for partition in range(self._partition_counts[topic_id])
        }
        for index, member in enumerate(self._members):
            for topic_id, partition in _retain_previous(member, unassigned):
                self._assign_partition(index, topic_id, partition)
        for topic_id, partition in unassigned:
            self._assign_partition(
                self._loads.least_loaded(self._subscription_ids_by_topic[topic_id])[1], topic_id, partition
            )
        for _ in range(MAX_BALANCING_PASSES):
            if not sum(self._balance(topic_id) for topic_id in self._topic_ids):
                break
        builder = AssignmentBuilder()
        for topic_id, owners in self._owners.items():
            for index, partitions in owners.items():
                for partition in partitions:
                    builder.add(self._members[index].member_id, topic_id, partition)
        return builder.build()

    def _assign_partition(self, member_index: int, topic_id: bytes, partition: int) -> None:
        self._owners[topic_id].setdefault(member_index, []).append(partition)
        self._loads.adjust(member_index, 1)

    def _balance(self, topic_id: bytes) -> int:
        """Move a topic's partitions to less loaded subscribers and return the number moved."""
        owners, loads, subscription_ids = self._owners[topic_id], self._loads, self._subscription_ids_by_topic[topic_id]
        max_heap = [(-loads.counts[index], index) for index, partitions in owners.items() if partitions]
        heapq.heapify(max_heap)
        moved_count = 0
        while max_heap:
            source_load, source = -max_heap[0][0], max_heap[0][1]
            if source_load != loads.counts[source] or not owners[source]:
                heapq.heappop(max_heap)
                if owners[source]:
                    heapq.heappush(max_heap, (-loads.counts[source], source))
                continue
            destination_load, destination = loads.least_loaded(subscription_ids)
            if source_load - destination_load <= 1:
                break
            partition = owners[source].pop()
            loads.adjust(source, -1)
            self._assign_partition(destination, topic_id, partition)
            moved_count += 1
            heapq.heapreplace(max_heap, (-loads.counts[source], source))
        return moved_count
