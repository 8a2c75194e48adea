"""The lag of share groups, which is read from the share coordinators for the metrics and the console."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.share.group import ShareGroup
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.names import weigh_series
from odradek.broker.runtime.slicing import sliced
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
        groups: Groups of any type. At most MAX_PARTITIONS share-partitions are read. Groups with members come first.
    """
    share_groups = [group async for group in sliced(groups) if isinstance(group, ShareGroup)]
    free_series, keys = MAX_PARTITIONS, []
    async for group in sliced(sorted(share_groups, key=lambda group: not group.members)):
        weight = weigh_series(group.group_id)
        if max_count := free_series // weight:
            selected = group.initialized_keys()[:max_count]
            free_series -= weight * len(selected)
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
