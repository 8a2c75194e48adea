"""Selects the groups to monitor, so that abandoned groups do not displace those that are in use."""

from __future__ import annotations

import heapq
import sys
from collections.abc import Iterable
from itertools import chain

from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.limits import AnyGroup
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.runtime.slicing import iter_snapshot, sliced


async def select_active_groups(
    shards: list[GroupCoordinatorShard], max_count: int
) -> list[tuple[GroupCoordinatorShard, AnyGroup]]:
    """Return up to `max_count` groups of `shards`: those with members, then those with the most recent commits.

    Applications that assign partitions themselves, such as Flink jobs, commit offsets without joining their group.
    """
    heap: list[tuple[int, int, GroupCoordinatorShard, AnyGroup]] = []
    groups = ((shard, group) for shard in shards for group in iter_snapshot(shard.all_groups()))
    async for position, (shard, group) in sliced(enumerate(groups)):
        last_active_ms = sys.maxsize if group.members else _find_last_commit_ms(shard, group)
        heapq.heappush(heap, (last_active_ms, -position, shard, group))
        if len(heap) > max_count:
            heapq.heappop(heap)
    selected = [heapq.heappop(heap)[2:] async for _ in sliced(range(len(heap)))]
    return selected[::-1]


def list_consumed_topics(group: AnyGroup, known_topics: Iterable[str]) -> list[str]:
    """Return `known_topics`, followed by the other topics that `group` subscribes to by name or by expression."""
    regexes = group.resolved_regexes.values() if isinstance(group, ConsumerGroup) else ()
    return list(dict.fromkeys(chain(known_topics, group.subscribed_topic_names, *(each.topics for each in regexes))))


def _find_last_commit_ms(shard: GroupCoordinatorShard, group: AnyGroup) -> int:
    topics = shard.offsets.get_group_offsets(group.group_id).values()
    return max((commit.commit_timestamp_ms for commits in topics for commit in commits.values()), default=0)
