"""The offsets of partitions that other brokers lead, for the lag of the groups that this broker coordinates.

They are requested with ListOffsets when the metrics or the console need them. No request returns the timestamp of
an offset without its records, so lag in seconds is estimated only from the history of the end offsets.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING, Final

from odradek.broker.api.fetch.end_offsets import PARTITIONS_PER_REQUEST, list_peer_offsets
from odradek.broker.client.peers import PeerUnavailable
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.monitoring.lag.selection import list_consumed_topics, select_active_groups
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.storage.env.clock import Clock, monotonic_ms

if TYPE_CHECKING:
    from odradek.broker.cluster.peers.client import PeerClient

MAX_PARTITIONS: Final = 20_000
CACHE_MS: Final = 1_000
"""A refresh that has just ended is not repeated."""
WAIT_S: Final = 1.0
"""How long a caller waits for a refresh. After that it uses the previous offsets."""

_Key = tuple[str, int]


class PeerPartition:
    """The offsets of a partition at the latest refresh. `end_offset` is None if its leader did not return them."""

    __slots__ = ("end_offset", "history", "last_stable_offset", "start_offset", "topic_id")

    def __init__(self, topic_id: bytes) -> None:
        from odradek.broker.monitoring.lag.timestamps import EndOffsetHistory

        self.topic_id = topic_id
        self.start_offset = 0
        self.end_offset: int | None = None
        self.last_stable_offset: int | None = None
        self.history = EndOffsetHistory()

    def request(self, offset: int) -> None:
        """Do nothing, unlike `PartitionTimestamps.request`."""

    def estimate_append_time_ms(self, offset: int) -> int | None:
        """Estimate when a record was appended. Records that precede the first refresh count as appended then."""
        earliest_ms, latest_ms = self.history.append_time_bounds(offset)
        return latest_ms if earliest_ms is None or latest_ms is None else (earliest_ms + latest_ms) // 2


class PeerOffsets:
    """Caches the offsets of the topics that this broker's consumer groups consume.

    Args:
        get_client: Returns None until this broker can reach others. Until then, `partitions` stays empty.

    Attributes:
        partitions: By topic and index. Each refresh replaces the dictionary.
        former_topics: Additional topics, whose subscribers have recently left their groups.
    """

    def __init__(self, node_id: int, clock: Clock, get_client: Callable[[], PeerClient | None] = lambda: None) -> None:
        self._node_id = node_id
        self._clock = clock
        self._tasks = TaskOwner("peer-offsets")
        self._refresh_task: asyncio.Task[None] | None = None
        self._expiry_ms: float = 0
        self.get_client = get_client
        self.former_topics: list[str] = []
        self.partitions: dict[_Key, PeerPartition] = {}

    async def refresh(self, image: MetadataImage, shards: list[GroupCoordinatorShard]) -> None:
        """Update the offsets for the groups in `shards` from the leaders in `image`. Waits for at most WAIT_S."""
        if self._refresh_task is None or self._refresh_task.done():
            if (client := self.get_client()) is None or monotonic_ms(self._clock) < self._expiry_ms:
                return
            self._refresh_task = self._tasks.spawn("refresh", self._refresh(client, image, shards))
        await asyncio.wait((self._refresh_task,), timeout=WAIT_S)

    async def close(self) -> None:
        """Cancel the refresh in progress, and start no other."""
        self.get_client = lambda: None
        await self._tasks.close()

    async def _refresh(self, client: PeerClient, image: MetadataImage, shards: list[GroupCoordinatorShard]) -> None:
        partitions: dict[_Key, PeerPartition] = {}
        keys_by_leader: defaultdict[int, list[_Key]] = defaultdict(list)
        async for key in sliced(await self._select_partitions(image, shards)):
            name, index = key
            topic = image.topics_by_name[name]
            known = self.partitions.get(key)
            partitions[key] = known if known and known.topic_id == topic.topic_id else PeerPartition(topic.topic_id)
            keys_by_leader[topic.partitions[index].leader].append(key)
        self.partitions = partitions
        await asyncio.gather(*(self._update(client, leader, keys) for leader, keys in keys_by_leader.items()))
        self._expiry_ms = monotonic_ms(self._clock) + CACHE_MS

    async def _select_partitions(self, image: MetadataImage, shards: list[GroupCoordinatorShard]) -> list[_Key]:
        """Return up to MAX_PARTITIONS consumed partitions that other brokers lead. Active groups come first."""
        groups = await select_active_groups(shards, MAX_PARTITIONS)
        subscriptions = (
            name
            for shard, group in groups
            if group.group_type != "share"
            for name in list_consumed_topics(group, shard.offsets.get_group_offsets(group.group_id))
        )
        names: set[str] = set()
        keys: list[_Key] = []
        async for name in sliced(chain(subscriptions, self.former_topics)):
            if len(keys) >= MAX_PARTITIONS:
                break
            if name not in names and (topic := image.topics_by_name.get(name)) is not None:
                names.add(name)
                keys += (
                    (name, index)
                    for index, partition in enumerate(topic.partitions)
                    if partition.leader not in (self._node_id, NO_LEADER)
                )
        return keys[:MAX_PARTITIONS]

    async def _update(self, client: PeerClient, leader: int, keys: list[_Key]) -> None:
        """Send one request at a time, which leaves the other connections to the transaction coordinator."""
        start_offsets: dict[_Key, int] = {}
        end_offsets: dict[_Key, int] = {}
        stable_offsets: dict[_Key, int] = {}
        with suppress(PeerUnavailable):  # the client logs and counts it
            for position in range(0, len(keys), PARTITIONS_PER_REQUEST):
                step = keys[position : position + PARTITIONS_PER_REQUEST]
                start_offsets |= await list_peer_offsets(client, leader, step, EARLIEST)
                end_offsets |= await list_peer_offsets(client, leader, step, LATEST)
                # Requested last, so that only an open transaction puts it below the end offset.
                stable_offsets |= await list_peer_offsets(client, leader, step, LATEST, is_read_committed=True)
        now_ms = self._clock.now_ms()
        async for key in sliced(keys):
            partition = self.partitions[key]
            partition.start_offset = start_offsets.get(key, partition.start_offset)
            partition.end_offset = end_offsets.get(key)
            partition.last_stable_offset = stable_offsets.get(key)
            if partition.end_offset is not None:
                partition.history.add_sample(partition.end_offset, now_ms)
