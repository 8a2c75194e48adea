"""The ListOffsets lookups that read segment files or the remote tier."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.api.fetch.handler import require_remote_reader
from odradek.broker.partition.errors import RemoteLookupTimeout
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.timeouts import timeout_at
from odradek.protocol.messages.list_offsets import MAX_TIMESTAMP
from odradek.protocol.records.errors import PoolLimitExceeded
from odradek.storage.env.disk import Disk
from odradek.storage.errors import LogClosed, StorageError
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.timestamp_search import TimestampAndOffset, TimestampSearch

if TYPE_CHECKING:
    from odradek.broker.remote.reader import RemoteLogReader

MAX_CONCURRENT_REMOTE_SEARCHES = 8
"""The number of partitions of one request that are searched in the remote tier at a time."""

MAX_SEARCHES_PER_DIR = Pool.READ.max_threads // 2


class TimestampSearcher:
    """Searches both tiers of a log. A search raises LogClosed if a concurrent change invalidates it.

    Deadlines are event loop times in seconds, and apply only to the remote tier.
    """

    def __init__(self, executors: Executors, remote_reader: RemoteLogReader | None) -> None:
        self._remote_reader = remote_reader
        self._executors = executors
        # By log directory. The limits leave threads for the other work in each pool.
        self._search_slots: dict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(MAX_SEARCHES_PER_DIR))
        self._expensive_search_locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def find_by_timestamp(
        self, partition: Partition, timestamp: int, max_offset: int, deadline: float, tenant: str
    ) -> TimestampAndOffset | None:
        """Return the first record with at least this timestamp. The local search ends at `max_offset`."""
        if needs_remote_search(partition, timestamp):
            reader = require_remote_reader(self._remote_reader)
            result = await _await_remote(reader.timestamps.find_offset(partition, timestamp, tenant), deadline)
            if result is not None and result.offset < partition.log.log_start_offset:
                raise LogClosed("the log start offset has passed the result")
            if result is not None:
                return result
        log = partition.log
        return await self._search_local(log, log.plan_timestamp_search(timestamp, max_offset=max_offset))

    async def find_max_timestamp(self, partition: Partition, deadline: float, tenant: str) -> TimestampAndOffset | None:
        """Search the local log first, so that a segment that local retention deletes meanwhile is not missed."""
        log = partition.log
        local = await self._search_local(log, log.plan_max_timestamp_search(log.log_end_offset))
        if not needs_remote_search(partition, MAX_TIMESTAMP):
            return local
        reader = require_remote_reader(self._remote_reader)
        search = reader.timestamps.find_max_timestamp(partition, 0 if local is None else local.timestamp, tenant)
        return await _await_remote(search, deadline) or local

    async def _search_local(self, log: PartitionLog, search: TimestampSearch | None) -> TimestampAndOffset | None:
        """Run a search of the local segments, or raise LogClosed if they change meanwhile."""
        if search is None:
            return None
        try:
            result = await unless_stalled(partial(self._search, log.disk, search), log.disk)
            if log.is_search_valid(search):
                return result
        except StorageError:
            if log.is_search_valid(search):
                raise
        raise LogClosed(f"{log.path} was modified during the search")

    async def _search(self, disk: Disk, search: TimestampSearch) -> TimestampAndOffset | None:
        """Run a search. If it reaches an expensive batch, repeat it where it delays no flush or ordinary search."""
        search.run_expensive = None
        with suppress(PoolLimitExceeded):
            async with self._search_slots[disk.path]:
                return await self._executors.run(Pool.READ, search.run, disk=disk)
        search.run_expensive = self._executors.run_serial_blocking
        async with self._expensive_search_locks[disk.path]:
            return await self._executors.run(Pool.BACKGROUND, search.run, disk=disk)


def needs_remote_search(partition: Partition | None, timestamp: int) -> bool:
    """Return whether a lookup must search the remote tier."""
    if partition is None or (timestamp < 0 and timestamp != MAX_TIMESTAMP):
        return False
    return partition.log.log_start_offset < partition.log.local_log_start_offset


async def _await_remote(search: Awaitable[TimestampAndOffset | None], deadline: float) -> TimestampAndOffset | None:
    """Wait for a remote search until the deadline. A download that it has started continues afterwards."""
    try:
        async with timeout_at(deadline):
            return await search
    except TimeoutError:
        raise RemoteLookupTimeout from None
