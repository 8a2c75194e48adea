"""The lag of share groups, which is read from the share coordinators for the metrics and the console."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.share.group import ShareGroup
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.fair_budget import FairBudget
from odradek.broker.runtime.names import weigh_series
from odradek.broker.runtime.slicing import collect, sliced
from odradek.broker.runtime.timeouts import timeout

MAX_PARTITIONS = 20_000
TIMEOUT_S = 1.0
"""If a share coordinator or partition leader takes longer, no lag is reported."""


class SharePartitionLag(NamedTuple):
    """A share group's progress in one partition. `lag` is None until the group has fetched from it."""

    topic: str
    partition: int
    start_offset: int
    lag: int | None


async def read_share_lag(
    coordinator: GroupCoordinator, image: MetadataImage, groups: Iterable[object]
) -> dict[str, list[SharePartitionLag]]:
    """Return the partitions that have a start offset, by group id.

    Args:
        groups: Groups of any type. At most MAX_PARTITIONS share-partitions are read, divided among the tenants.
    """
    weighted = await collect((group, weigh_series(group.group_id)) for group in groups if isinstance(group, ShareGroup))
    demands = (
        (group.tenant, weight * sum(map(len, group.state_partitions.initialized.values())))
        for group, weight in weighted
    )
    budget, keys = await FairBudget.plan(MAX_PARTITIONS, demands), []
    async for group, weight in sliced(weighted):
        if max_count := budget.available(group.tenant) // weight:
            selected = group.initialized_keys()[:max_count]
            budget.try_acquire(weight * len(selected), group.tenant)
            keys += selected
    offsets = {}
    with suppress(TimeoutError):
        async with timeout(TIMEOUT_S):
            offsets = await coordinator.share_groups.read_offsets(keys)
    lags: dict[str, list[SharePartitionLag]] = {}
    async for key, (start_offset, _, lag, _) in sliced(offsets.items()):
        if start_offset >= 0 and (topic := image.topics_by_id.get(key.topic_id)) is not None:
            row = SharePartitionLag(topic.name, key.partition, start_offset, lag if lag >= 0 else None)
            lags.setdefault(key.group_id, []).append(row)
    return lags
