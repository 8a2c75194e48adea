"""The `simple` assignor, which gives every partition a member and every member a partition.

It has the balance of Kafka's SimpleAssignor, but may choose other members for a partition.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence

from odradek.broker.coordinator.group.consumer.assignors import AssignmentMemberSpec
from odradek.broker.coordinator.group.consumer.member import MemberAssignment
from odradek.broker.coordinator.group.share.group import Partitions

ASSIGNOR_NAME = "simple"

_Partition = tuple[bytes, int]


def assign_simple(members: Sequence[AssignmentMemberSpec], partitions: Partitions) -> Mapping[str, MemberAssignment]:
    """Balance all partitions together if the members have the same subscription, and otherwise each topic by itself.

    Args:
        members: The members with their subscriptions and previous targets.

    Returns:
        The target of every member.
    """
    subscriptions = {member.topic_ids for member in members}
    topic_ids = sorted(partitions.keys() & frozenset().union(*subscriptions))
    targets: dict[str, dict[bytes, set[int]]] = {member.member_id: {} for member in members}
    for pool in [topic_ids] if len(subscriptions) == 1 and topic_ids else [[topic_id] for topic_id in topic_ids]:
        pool_ids = set(pool)
        previous = {
            member.member_id: [
                (topic_id, index)
                for topic_id in sorted(member.previous_target.keys() & pool_ids)
                for index in sorted(member.previous_target[topic_id] & partitions[topic_id])
            ]
            for member in members
            if pool[0] in member.topic_ids
        }
        pooled = [(topic_id, index) for topic_id in pool for index in sorted(partitions[topic_id])]
        for member_id, assigned in _spread(pooled, previous).items():
            for topic_id, index in assigned:
                targets[member_id].setdefault(topic_id, set()).add(index)
    return {
        member_id: {topic_id: frozenset(indexes) for topic_id, indexes in target.items()}
        for member_id, target in targets.items()
    }


def _spread(partitions: list[_Partition], previous: dict[str, list[_Partition]]) -> dict[str, set[_Partition]]:
    """Give each partition the same number of members, keeping as much of the previous assignment as possible."""
    sharing = -(-len(previous) // len(partitions))
    base, extra = divmod(sharing * len(partitions), len(previous))
    ranking = sorted(previous, key=lambda member_id: (-len(previous[member_id]), member_id))
    quotas = {member_id: base + (rank < extra) for rank, member_id in enumerate(ranking)}
    assigned: dict[str, set[_Partition]] = {member_id: set() for member_id in ranking}
    member_counts: Counter[_Partition] = Counter()
    for member_id, own in assigned.items():
        for partition in previous[member_id]:
            if len(own) < quotas[member_id] and member_counts[partition] < sharing:
                own.add(partition)
                member_counts[partition] += 1
    vacancies = deque(each for level in range(sharing) for each in partitions if member_counts[each] <= level)
    for member_id, own in assigned.items():
        for _ in range(len(vacancies)):
            if len(own) == quotas[member_id]:
                break
            if vacancies[0] in own:
                vacancies.rotate(-1)
            else:
                own.add(vacancies.popleft())
    return assigned
