"""Downloads of read indexes and chunks: queueing, sharing, throttling and backoff.

A caller that misses the cache leaves a callback and retries when it is called. The download does not belong to the
caller, so it continues if a fetch times out, and all callers share it. A failure is remembered and raised to every
caller until a retry succeeds.

Each tenant has its own queue of remote.log.reader.max.pending.tasks downloads, and the tenants take turns.

In a cluster, the small segments of many partitions are neighbours in a pack. Once segments of two partitions in the
same block of a pack have been requested, the whole block is downloaded and cached, and further downloads copy from it.
A lone consumer of one partition therefore downloads only its own segments, and each block download takes at least
two cache misses. Data from a block is verified like any other, and a failed download is retried without its block.

See Kafka's RemoteLogManager.asyncRead and RLMQuotaManager.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Final, NamedTuple, TypeVar

from odradek.broker.partition.partition import Partition
from odradek.broker.quota.rates import QuotaWindows, SampledRate
from odradek.broker.remote.cache import (
    BLOCK_BYTES,
    BLOCK_TTL_S,
    CachedChunk,
    ChunkCache,
    ChunkKey,
    IndexCache,
    PackCache,
    Usage,
)
from odradek.broker.remote.read_errors import ReadErrorReporter, is_readable
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s, timeout_at
from odradek.config.views import RemoteReaderConfig
from odradek.storage.errors import CorruptRemoteObject, RemoteStorageError
from odradek.storage.remote.chunks import (
    PackedSegment,
    SegmentIndex,
    VerifiedChunk,
    split_packed_segment,
    verify_chunk,
    verify_packed_segment,
)
from odradek.storage.remote.layout import find_packed_range, read_index_range
from odradek.storage.remote.metadata import ObjectRange, RemoteSegment, TopicIdPartition
from odradek.storage.remote.read_index import CHUNK_BYTES

logger: Final = logging.getLogger(__name__)

T = TypeVar("T")

INDEX: Final = -1
"""The chunk number that stands for a segment's read index."""

MAX_FULL_QUEUES: Final = 2
"""The queues of all tenants together hold as much as this many full ones, and one more download per tenant."""
MAX_QUEUED_READ_AHEAD: Final = 64
MAX_SMALL_SEGMENT_BYTES: Final = 256 * 1024
MAX_FAILURES: Final = 4096
MAX_BLOCK_DEMANDS: Final = 4096
MAX_BLOCK_WAIT_S: Final = 1.0
"""A block download that takes longer is not shared, or one silent connection could occupy every download slot."""
MIN_BACKOFF_S: Final = 0.1
MAX_BACKOFF_S: Final = 5.0
BLOCKED_RETRY_S: Final = 0.1
"""The interval between attempts to start a download that waits for the quota or for a lease to expire."""

Waiter = Callable[[], None]


class Priority(IntEnum):
    """Why data is downloaded. The first two share the tenant's first-in, first-out queue."""

    LOOKUP = 0
    """The index for an estimate of consumer lag, to which the fetch quota does not apply."""
    FETCH = 1
    READ_AHEAD = 2


class Demand(NamedTuple):
    """A request for data. `waiter` is called when the download has ended or the queue has space again."""

    partition: Partition
    tenant: str
    priority: Priority
    waiter: Waiter | None = None
    is_transient: bool = False
    """Whether the data is expected to be read only once."""
    may_fill_queue: bool = True
    """False for the further partitions of a fetch, which would otherwise keep other consumers out of the queue."""


class _Download:
    """A queued or running download of an index or, if `index` is set, of a chunk."""

    __slots__ = (
        "block",
        "chunk",
        "fetch_offset",
        "index",
        "is_transient",
        "key",
        "partition",
        "priority",
        "segment",
        "size",
        "tenant",
        "waiters",
    )

    def __init__(self, demand: Demand, segment: RemoteSegment, index: SegmentIndex | None, number: int) -> None:
        self.key: ChunkKey = (segment.segment_id, number)
        self.partition = demand.partition
        self.tenant = demand.tenant
        self.priority = demand.priority
        self.is_transient = demand.is_transient
        self.segment = segment
        self.index = index
        self.size = segment.read_index_size if index is None else index.chunk_size(number)
        self.fetch_offset: int | None = None  # the chunk with this offset is downloaded after the index
        self.chunk: VerifiedChunk | None = None  # set if it was downloaded together with the index
        self.block: ObjectRange | None = None  # the block from which the data may be copied
        self.waiters: dict[Waiter, None] = {}


class _BlockDemand(NamedTuple):
    """The latest request for a segment in a block that is not cached."""

    partition: TopicIdPartition
    expiry_s: float
    is_shared: bool
    """Whether a segment of another partition has also been requested."""


class _RunningBlock(NamedTuple):
    ended: asyncio.Event
    started_s: float


class _Failure(NamedTuple):
    error_type: type[RemoteStorageError]  # not the exception, whose traceback would keep the downloaded data alive
    message: str
    backoff: Backoff
    retry_s: float


class Downloader:
    """Fills the caches from the object store. Must be created on the running event loop.

    Args:
        packs: Is asked for a segment before the store.
        errors: Receives the outcome of each download.
        now_s: Returns monotonic time in seconds.
    """

    def __init__(
        self,
        *,
        store: ObjectStore,
        chunks: ChunkCache,
        packs: PackCache,
        executors: Executors,
        config: Callable[[], RemoteReaderConfig],
        stats: RemoteStats,
        errors: ReadErrorReporter,
        now_s: Callable[[], float],
    ) -> None:
        self._store = store
        self._chunks = chunks
        self._packs = packs
        self._indexes = IndexCache()
        self._executors = executors
        self._config = config
        self._stats = stats
        self._errors = errors
        self._now_s = now_s
        self._tasks = TaskOwner("remote-reader")
        self._running: dict[ChunkKey, _Download] = {}
        self._queue: dict[ChunkKey, _Download] = {}
        self._read_ahead_queue: dict[ChunkKey, _Download] = {}
        self._queued = ResourceLimit()  # counts `_queue` by tenant
        self._turns: RoundRobinQueue[None] = RoundRobinQueue()  # one item for each tenant in `_queue`
        # By tenant, the callbacks that found its queue full: at most one per partition or running lookup.
        self._rejected: dict[str, dict[Waiter, None]] = {}
        self._failures: dict[ChunkKey, _Failure] = {}
        self._block_demands: OrderedDict[ObjectRange, _BlockDemand] = OrderedDict()
        self._running_blocks: dict[ObjectRange, _RunningBlock] = {}
        self._rate: SampledRate | None = None
        self._throttled_period_s = 0.0, 0.0  # not yet counted in the stats
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def close(self) -> None:
        """Cancel all downloads."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        await self._tasks.close()

    def get_index(self, demand: Demand, segment: RemoteSegment, fetch_offset: int | None = None) -> SegmentIndex | None:
        """Return a segment's index, or request it and return None.

        Args:
            fetch_offset: An offset whose chunk is to be downloaded as soon as the index has been.

        Raises:
            RemoteStorageError: The last attempt to download the index failed.
        """
        index = self._indexes.get(segment.segment_id)
        if index is None:
            self._request(demand, segment, None, INDEX, fetch_offset)
        return index

    def get_chunk(self, demand: Demand, index: SegmentIndex, number: int) -> CachedChunk | None:
        """Return a chunk, or request it and return None.

        Args:
            number: The chunk's number in the index.

        Raises:
            RemoteStorageError: The last attempt to download the chunk failed.
        """
        chunk = self._chunks.get((index.segment.segment_id, number))
        if chunk is None:
            self._request(demand, index.segment, index, number, None)
        return chunk

    def forget(self, tenant: str, waiter: Waiter) -> None:
        """Drop a callback that waits for space in the queue."""
        self._rejected.get(tenant, {}).pop(waiter, None)

    async def download(self, segment: RemoteSegment, location: ObjectRange) -> memoryview:
        """Download and count a range of a segment, bypassing the queue and the cache, or raise RemoteStorageError."""
        return await self._count(segment, self._store.get_range(location))

    async def read_from_block(self, segment: RemoteSegment) -> PackedSegment | None:
        """Return a small segment for hydration, to which neither the queue nor the quota applies.

        A new leader hydrates many neighbours in a pack, so this downloads the block without waiting for a second one.

        Returns:
            The segment, or None if no block has an intact copy of it.

        Raises:
            RemoteStorageError: The download failed.
        """
        location = find_packed_range(segment)
        if location is None or (block := _find_block(location)) is None:
            return None
        if (data := await self._get_block(block, self._store.get_partial_range)) is None:
            return None
        start = location.position - block.position
        part = memoryview(data[start : start + location.size])
        with suppress(CorruptRemoteObject):
            return await self._executors.run(Pool.READ, partial(verify_packed_segment, segment, part))
        self._chunks.discard_block(block)  # the pack may have been put back since
        return None

    async def _count(self, segment: RemoteSegment, request: Awaitable[memoryview]) -> memoryview:
        stats = self._stats.topic(segment.partition.topic)
        stats.fetch_requests += 1
        try:
            data = await request
        except RemoteStorageError:
            stats.fetch_errors += 1
            raise
        stats.fetch_bytes += len(data)
        return data

    def _request(
        self, demand: Demand, segment: RemoteSegment, index: SegmentIndex | None, number: int, fetch_offset: int | None
    ) -> None:
        key = (segment.segment_id, number)
        failure = self._failures.get(key)
        if failure is None or (demand.priority < Priority.READ_AHEAD and self._now_s() >= failure.retry_s):
            download = self._running.get(key) or self._queue.get(key)
            if download is None and self._admit(demand):
                download = self._read_ahead_queue.get(key) or _Download(demand, segment, index, number)
                download.tenant = demand.tenant
                self._enqueue(download, demand.priority)
                if failure is None and demand.priority is not Priority.LOOKUP:
                    self._record_block_demand(download)
            if download is not None:
                if demand.priority < download.priority or download.fetch_offset is None:
                    download.fetch_offset = fetch_offset
                download.priority = min(download.priority, demand.priority)
                if demand.waiter is not None:
                    download.waiters[demand.waiter] = None
                if key not in self._running and self._timer is None and demand.priority < Priority.READ_AHEAD:
                    self.start_downloads()
        if failure is not None:
            raise failure.error_type(failure.message)

    def _record_block_demand(self, download: _Download) -> None:
        """Note a download's block on queueing, so that all partitions of a fetch are known before any download runs."""
        download.block = block = _find_block(find_packed_range(download.segment))
        if block is None or block in self._running_blocks or self._chunks.get_block(block) is not None:
            return
        partition, now_s = download.segment.partition, self._now_s()
        last = self._block_demands.pop(block, None)
        is_shared = last is not None and now_s < last.expiry_s and (last.is_shared or last.partition != partition)
        self._block_demands[block] = _BlockDemand(partition, now_s + BLOCK_TTL_S, is_shared)
        if len(self._block_demands) > MAX_BLOCK_DEMANDS:
            self._block_demands.popitem(last=False)

    def _admit(self, demand: Demand) -> bool:
        """Return whether the queue has space. Lookups have extra space, since throttled fetches can fill the rest."""
        if demand.priority is Priority.READ_AHEAD:
            return len(self._read_ahead_queue) < MAX_QUEUED_READ_AHEAD
        share = 2 if demand.priority is Priority.LOOKUP else 1 if demand.may_fill_queue else 0.5
        if self._has_space(demand.tenant, share * self._config().max_pending_tasks):
            return True
        if demand.waiter is not None:
            self._rejected.setdefault(demand.tenant, {})[demand.waiter] = None
        return False

    def _has_space(self, tenant: str, max_length: float) -> bool:
        queued, maximum = self._queued, MAX_FULL_QUEUES * self._config().max_pending_tasks
        if queued.maximum != maximum:
            queued.resize(maximum)
        length = queued.used_by_tenant.get(tenant, 0)
        return length == 0 or (length < max_length and queued.available(tenant) > 0)

    def _enqueue(self, download: _Download, priority: Priority) -> None:
        if priority is Priority.READ_AHEAD:
            self._read_ahead_queue[download.key] = download
            return
        self._read_ahead_queue.pop(download.key, None)
        self._queue[download.key] = download
        self._stats.pending_reads = len(self._queue)
        if priority is Priority.LOOKUP or download.tenant not in self._turns:
            self._cancel_timer()
        if download.tenant not in self._turns:
            self._turns.add(None, download.tenant)
        self._queued.add(1, download.tenant)

    def _dequeue(self, download: _Download) -> None:
        del self._queue[download.key]
        self._turns.discard(None, download.tenant)
        self._queued.add(-1, download.tenant)
        if download.tenant in self._queued.used_by_tenant:
            self._turns.add(None, download.tenant)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def start_downloads(self) -> None:
        """Start as many queued downloads as the limits allow. Call after ending a lease or requesting read-ahead."""
        if self._is_closed or not (self._queue or self._read_ahead_queue or self._rejected):
            return
        config = self._config()
        self._cancel_timer()
        blocked: set[str] = set()  # the tenants that wait for space in the cache
        while (download := self._select_next(config, blocked)) is not None:
            is_read_ahead = download.priority is Priority.READ_AHEAD
            reservation: Usage | None = Usage()
            if download.index is not None:
                reservation = self._chunks.try_reserve(
                    download.size,
                    download.tenant,
                    is_read_ahead=is_read_ahead,
                    is_transient=download.is_transient,
                    may_revoke=all(running.tenant != download.tenant for running in self._running.values()),
                )
            if reservation is None:
                self._read_ahead_queue.clear()
                blocked.add(download.tenant)
                continue
            if is_read_ahead:
                del self._read_ahead_queue[download.key]
            else:
                self._dequeue(download)
            self._running[download.key] = download
            if download.priority is not Priority.LOOKUP:
                self._get_rate(config).record(download.size, int(self._now_s() * 1000))
            self._tasks.spawn("download", self._run(download, reservation))
        self._stats.pending_reads = len(self._queue)
        if self._queue:
            self._timer = asyncio.get_running_loop().call_later(BLOCKED_RETRY_S, self.start_downloads)
        for tenant in [each for each in self._rejected if self._has_space(each, config.max_pending_tasks // 4 + 1)]:
            for waiter in self._rejected.pop(tenant, ()):
                waiter()

    def _select_next(self, config: RemoteReaderConfig, blocked: set[str]) -> _Download | None:
        """Return the download to start next. Read-ahead is dropped while the quota is exceeded."""
        now_s = self._now_s()
        throttle_ms = self._get_rate(config).throttle_ms(config.max_bytes_per_second, int(now_s * 1000))
        throttled_since_s, throttled_until_s = self._throttled_period_s
        self._stats.fetch_throttle_seconds += min(now_s, throttled_until_s) - throttled_since_s
        self._throttled_period_s = now_s, now_s + throttle_ms / 1000
        if throttle_ms:
            self._read_ahead_queue.clear()
            download = next((queued for queued in self._queue.values() if queued.priority is Priority.LOOKUP), None)
        elif self._queue:
            tenant = next((tenant for tenant in self._turns.list_keys() if tenant not in blocked), None)
            download = next((queued for queued in self._queue.values() if queued.tenant == tenant), None)
        else:
            download = next(iter(self._read_ahead_queue.values()), None)
        if download is None or download.tenant in blocked:
            return None
        if not self._running:
            return download
        threads = config.threads
        running_bytes = sum(running.size for running in self._running.values())
        has_capacity = len(self._running) < threads and running_bytes + download.size <= threads * CHUNK_BYTES
        return download if has_capacity else None

    def _get_rate(self, config: RemoteReaderConfig) -> SampledRate:
        if self._rate is None:
            windows = QuotaWindows(config.quota_window_count, config.quota_window_ms)
            self._rate = SampledRate(windows, int(self._now_s() * 1000))
        return self._rate

    async def _run(self, download: _Download, reservation: Usage) -> None:
        try:
            if is_readable(download.partition, download.segment):
                await self._fill_cache(download, reservation)
                self._failures.pop(download.key, None)
                self._errors.on_success(download.segment, download.key[1])
        except RemoteStorageError as error:
            self._record_failure(download, error)
        except Exception as error:
            logger.exception("remote read failed partition=%s", download.segment.partition)
            self._record_failure(download, RemoteStorageError(repr(error)))
        finally:
            del self._running[download.key]
            self._chunks.release(reservation)
            self._stats.cache_bytes = self._chunks.size_bytes + self._packs.size_bytes
            for waiter in download.waiters:
                waiter()
            self.start_downloads()

    async def _fill_cache(self, download: _Download, reservation: Usage) -> None:
        segment, index, number = download.segment, download.index, download.key[1]
        if index is not None:
            if (verified := download.chunk) is None:
                verified = await self._read(download, index.chunk_range(number), partial(verify_chunk, index, number))
            await self._chunks.add(index, number, verified.table, verified.data, reservation, download.tenant)
            return
        index, only_chunk = await self._read_index(download)
        self._indexes.add(index)
        if download.fetch_offset is None or (number := index.find_chunk(download.fetch_offset)) == index.chunk_count:
            return
        # The chunk is queued even if the queue is full, or the index could be evicted before it is ever used.
        chunk = _Download(
            Demand(download.partition, download.tenant, download.priority, is_transient=download.is_transient),
            segment,
            index,
            number,
        )
        chunk.chunk = only_chunk
        chunk.block = download.block
        if chunk.key not in self._failures and chunk.key not in self._queue:
            self._enqueue(chunk, chunk.priority)
            if chunk.priority is not Priority.READ_AHEAD:
                self._queue = {chunk.key: chunk} | self._queue

    async def _read_index(self, download: _Download) -> tuple[SegmentIndex, VerifiedChunk | None]:
        """Return a read index and, if one request can get both for a small segment of a pack, its only chunk."""
        segment, location = download.segment, find_packed_range(download.segment)
        if download.fetch_offset is None or location is None or segment.size > MAX_SMALL_SEGMENT_BYTES:
            return await self._read(download, read_index_range(segment), partial(SegmentIndex, segment)), None
        return await self._read(download, location, partial(_verify_small_segment, segment))

    async def _read(self, download: _Download, location: ObjectRange, verify: Callable[[memoryview], T]) -> T:
        """Return the result of `verify` for a range of a download's segment, from a copy of its pack if possible."""
        if copies := await self._packs.read({location: verify}):
            return copies[location]
        data = await self._download_range(download, location)
        return await self._executors.run(Pool.READ, partial(verify, data))

    async def _download_range(self, download: _Download, location: ObjectRange) -> memoryview:
        if (block := download.block) is not None:
            demand = self._block_demands.get(block)
            get = partial(self._download_block, download) if demand is not None and demand.is_shared else None
            data, start = await self._get_block(block, get), location.position - block.position
            if data is not None and start + location.size <= len(data):  # the store reports a truncated pack below
                return memoryview(data[start : start + location.size])  # a copy, so that the block can be freed
        return await self.download(download.segment, location)

    async def _download_block(self, download: _Download, block: ObjectRange) -> memoryview:
        del self._block_demands[block]
        data = await self._count(download.segment, self._store.get_partial_range(block))
        self._get_rate(self._config()).record(max(0, len(data) - download.size), int(self._now_s() * 1000))
        return data

    async def _get_block(
        self, block: ObjectRange, get: Callable[[ObjectRange], Awaitable[memoryview]] | None
    ) -> bytes | None:
        """Return a block that is cached or being downloaded. Otherwise call `get`, if set and if there is space."""
        if (running := self._running_blocks.get(block)) is not None:
            with suppress(TimeoutError):
                async with timeout_at(running.started_s + MAX_BLOCK_WAIT_S):
                    await running.ended.wait()
            return self._chunks.get_block(block)
        data = self._chunks.get_block(block)
        if data is not None or get is None or not self._chunks.has_space_for_block():
            return data
        self._running_blocks[block] = _RunningBlock(asyncio.Event(), loop_time_s())
        try:
            data = bytes(await get(block))
        finally:
            self._running_blocks.pop(block).ended.set()
        self._chunks.add_block(block, data)
        return data

    def _record_failure(self, download: _Download, error: RemoteStorageError) -> None:
        if download.block is not None:
            self._chunks.discard_block(download.block)  # it may be a damaged copy
        if not is_readable(download.partition, download.segment):
            return  # the objects were deleted during the download, which the waiters detect when they retry
        previous = self._failures.pop(download.key, None)
        backoff = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S) if previous is None else previous.backoff
        self._failures[download.key] = _Failure(
            type(error), str(error), backoff, self._now_s() + backoff.next_delay_s()
        )
        if len(self._failures) > MAX_FAILURES:
            del self._failures[next(iter(self._failures))]
        self._errors.on_failure(download.partition, download.segment, download.key[1], error)

    def expire_failures(self) -> None:
        """Forget the failures that no caller has retried for a while, so that they are not reported to a new one."""
        cutoff_s = self._now_s() - MAX_BACKOFF_S
        self._failures = {
            key: failure
            for key, failure in self._failures.items()
            if failure.retry_s > cutoff_s or key in self._running or key in self._queue
        }


def _verify_small_segment(segment: RemoteSegment, data: memoryview) -> tuple[SegmentIndex, VerifiedChunk | None]:
    """Return the index, and the chunk if there is only one. A damaged chunk is left to its own download."""
    index, chunks = split_packed_segment(segment, data)
    with suppress(CorruptRemoteObject):
        return index, verify_chunk(index, 0, chunks[0]) if len(chunks) == 1 else None
    return index, None


def _find_block(location: ObjectRange | None) -> ObjectRange | None:
    """Return the block that contains all of a segment's range in a pack, or None if there is none."""
    if location is None or location.position % BLOCK_BYTES + location.size > BLOCK_BYTES:
        return None
    return ObjectRange(location.key, location.position - location.position % BLOCK_BYTES, BLOCK_BYTES)
