"""Refreshes the consumer lag metrics on each scrape. Concurrent scrapes share one refresh.

`LagCollector` is imported in an executor on first use, so a broker that is never scraped does not load it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.group.shard import GroupCoordinatorShard
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.monitoring.lag.history import LagHistory
from odradek.broker.monitoring.lag.snapshot import LagSnapshot, Position
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.env.clock import Clock

if TYPE_CHECKING:
    from odradek.broker.monitoring.lag.collector import LagCollector
    from odradek.broker.monitoring.lag.peers import PeerOffsets
    from odradek.broker.monitoring.lag.timestamps import RecordTimestampCache
    from odradek.broker.remote.timestamps import RemoteTimestampSearch

LOOKUP_TIMEOUT_SECONDS = 0.05
"""How long a scrape waits for timestamp lookups. Later results appear in the next scrape."""
MAX_MOVED_POSITIONS = 50


class LagMonitor:
    """Holds the latest consumer lag snapshot and refreshes it on demand.

    Args:
        remote: Looks up timestamps in the remote tier. None if there is none.
        peers: Provides the offsets of partitions that other brokers lead.
        history: Provides the positions of groups in partitions without a commit.

    Attributes:
        find_next_records: Returns the offset of the next record for those positions that the leaders have looked up.
            Transaction markers and aborted records are skipped. None disables that.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        executors: Executors,
        clock: Clock,
        remote: RemoteTimestampSearch | None = None,
        *,
        peers: PeerOffsets,
        history: LagHistory | None = None,
    ) -> None:
        self._history = history
        self._peers = peers
        self._remote = remote
        self._partitions = partitions
        self._clock = clock
        self._executors = executors
        self._collector_class: type[LagCollector]  # set by the first refresh, along with the cache
        self._timestamp_cache: RecordTimestampCache | None = None
        self._tasks = TaskOwner("lag")
        self._refresh_task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._next_records: dict[Position, int] = {}  # the position's own offset while the result is unknown
        self._next_records_task: asyncio.Task[None] | None = None
        self.find_next_records: Callable[[MetadataImage, list[Position]], Awaitable[dict[Position, int]]] | None = None
        self.latest = LagSnapshot()

    async def refresh(
        self,
        image: MetadataImage,
        shards: Callable[[], list[GroupCoordinatorShard]],
        *,
        include_oldest_timestamps: bool,
        coordinator: GroupCoordinator | None = None,
    ) -> None:
        """Update `latest`, or wait for the refresh already in progress. Does nothing after `close`.

        Args:
            shards: Returns the group coordinator shards to scan.
            include_oldest_timestamps: Also look up the timestamp of each partition's oldest record.
            coordinator: Provides the lag of share groups. None omits it.
        """
        if self._is_closed:
            return
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = self._tasks.spawn(
                "refresh", self._refresh(image, shards(), include_oldest_timestamps, coordinator)
            )
        await asyncio.wait((self._refresh_task,))

    async def close(self) -> None:
        """Cancel any refresh in progress and stop reading logs."""
        self._is_closed = True
        await self._tasks.close()
        if self._timestamp_cache is not None:
            await self._timestamp_cache.close()

    async def _refresh(
        self,
        image: MetadataImage,
        shards: list[GroupCoordinatorShard],
        include_oldest_timestamps: bool,
        coordinator: GroupCoordinator | None,
    ) -> None:
        if self._timestamp_cache is None:
            self._collector_class, cache_class = await self._executors.run(Pool.MONITORING, _import_collector)
            self._timestamp_cache = cache_class(
                partial(self._executors.run, Pool.READ),
                self._clock.monotonic_ns,
                self._partitions.handle_storage_failure,
                self._remote,
            )
        await self._peers.refresh(image, shards)
        peers = self._peers.partitions
        cache = self._timestamp_cache
        collector = self._collector_class(
            image, self._partitions, peers, cache, self._clock.now_ms, self._get_next_record
        )
        cache.begin_refresh()
        await collector.collect_groups(shards, self._history)
        if include_oldest_timestamps:
            await collector.request_oldest_timestamps(list(self._partitions))
        await cache.end_refresh()
        if self._next_records_task is None or self._next_records_task.done():
            self._next_records_task = self._tasks.spawn("records", self._skip_markers(image, collector.positions))
        await cache.wait_for_lookups(LOOKUP_TIMEOUT_SECONDS)
        await asyncio.wait((self._next_records_task,), timeout=LOOKUP_TIMEOUT_SECONDS)
        await collector.apply_timestamps()
        if coordinator is not None and (groups := [group for each in shards for group in each.share_groups.values()]):
            from odradek.broker.monitoring.lag.share import read_share_lag

            snapshot = collector.snapshot
            async for group_id, rows in sliced((await read_share_lag(coordinator, image, groups)).items()):
                snapshot.share_labels += ((group_id, row.topic, str(row.partition)) for row in rows)
                snapshot.share_start_offsets += (row.start_offset for row in rows)
                snapshot.share_lags += (row.lag for row in rows)
        self.latest = collector.snapshot

    def _get_next_record(self, position: Position) -> int:
        return self._next_records.get(position, position[2])

    async def _skip_markers(self, image: MetadataImage, positions: list[Position]) -> None:
        """Look up the positions that have not moved, and a few others. The age of a marker matters only if it grows."""
        previous = self._next_records
        current = {each: previous.get(each, each[2]) async for each in sliced(positions)}
        selected = [each async for each in sliced(current) if each in previous]
        selected += [each async for each in sliced(current) if each not in previous][:MAX_MOVED_POSITIONS]
        if selected and self.find_next_records is not None:
            current |= await self.find_next_records(image, selected)
        self._next_records = current


def _import_collector() -> tuple[type[LagCollector], type[RecordTimestampCache]]:
    from odradek.broker.monitoring.lag.collector import LagCollector
    from odradek.broker.monitoring.lag.timestamps import RecordTimestampCache

    return LagCollector, RecordTimestampCache
