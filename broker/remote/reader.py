"""Reads from the remote tier for Fetch.

`RemoteLogReader.read` never waits. It returns a region of a cached chunk, or else starts the download and wakes the
partition's delayed fetches when that ends.

A read that starts where an earlier one ended is sequential, and causes read-ahead in proportion to the bytes that
have recently been read in sequence, up to a limit. A single read therefore downloads only the index and one chunk, and
a slow consumer does not get chunks that would be evicted before it reads them.

A long sequential read of a partition that has no other reader is a *scan*. Its chunks are transient and are discarded
behind it, so that a consumer that catches up neither evicts other data nor writes everything to a disk. Concurrent
scans divide the cache's memory between them by reading less far ahead.

See KIP-405 and Kafka's RemoteLogManager.read.
"""

from __future__ import annotations

import os.path
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

from odradek.broker.partition.partition import Partition
from odradek.broker.remote.cache import CacheDisks, ChunkCache, ChunkKey, PackCache
from odradek.broker.remote.downloads import Demand, Downloader, Priority
from odradek.broker.remote.read_errors import ReadErrorReporter
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.remote.store import ObjectStore
from odradek.broker.remote.timestamps import RemoteTimestampSearch
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.config.views import RemoteReaderConfig
from odradek.storage.errors import (
    CorruptRemoteObject,
    RecordsLost,
    RemoteObjectMissing,
    RemoteStorageError,
    StorageFailure,
)
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.chunks import SegmentIndex
from odradek.storage.remote.metadata import RemoteSegment
from odradek.storage.remote.read_index import CHUNK_BYTES
from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR
from odradek.storage.segment.region import Region

K = TypeVar("K")
V = TypeVar("V")

MAINTENANCE_INTERVAL_MS: Final = 1_000
MIN_SCAN_BYTES: Final = 4 * 1024 * 1024
"""With the read-ahead up to that point, about the first 16 MiB of a scan are written to a disk."""
READ_AHEAD_FACTOR: Final = 3
READ_AHEAD_HALF_LIFE_S: Final = 1.5
"""With the factor, this makes read-ahead cover about six seconds of a steady consumer, which is less than a lease."""
MAX_READ_AHEAD_BYTES: Final = 48 * 1024 * 1024
MIN_SCAN_READ_AHEAD_BYTES: Final = 6 * 1024 * 1024
"""If there are too many scans for this to fit into memory, the excess is written to a disk."""
MAX_READ_AHEAD_CHUNKS: Final = 16
MAX_SEQUENCES: Final = 4096

_PartitionKey = tuple[bytes, int]


class RemoteReadResult(NamedTuple):
    """The result of a remote read. The caller must release the region."""

    region: Region | None = None
    aborted_transactions: list[tuple[int, int]] | None = None
    """(producer ID, first offset) of each aborted transaction that overlaps the region, if they were requested."""
    local_offset: int = -1
    """Where to read the local log instead, if compaction has removed the last records of the remote tier."""


class _Sequence(NamedTuple):
    """Reads of one partition of which each started where the previous one had ended."""

    recent_size: float = 0.0
    """The bytes read, with exponential decay up to `last_read_s`."""
    last_read_s: float = 0.0
    exclusive_size: int = 0
    """The bytes since another sequence last read the partition."""
    last_chunk: ChunkKey | None = None


class RemoteLogReader:
    """Reads the records below the local log start offset. Must be used on the event loop.

    Args:
        packs: Is asked for a segment before the store.
        now_ms: Returns the time in epoch milliseconds, for scheduled delivery.
        now_s: Returns monotonic time in seconds.

    Attributes:
        read_from_block: See `Downloader.read_from_block`.
        timestamps: Serves the lookups by timestamp and of timestamps.
    """

    def __init__(
        self,
        *,
        store: ObjectStore,
        disks: CacheDisks,
        packs: PackCache,
        executors: Executors,
        config: Callable[[], RemoteReaderConfig],
        stats: RemoteStats,
        limits: ResourceLimits,
        now_ms: Callable[[], int],
        now_s: Callable[[], float] = loop_time_s,
    ) -> None:
        self.config = config
        self._packs = packs
        self._stats = stats
        self._now_ms = now_ms
        self._now_s = now_s
        self._errors = errors = ReadErrorReporter(stats, now_s)
        self._chunks = chunks = ChunkCache(
            disks=disks,
            max_bytes=lambda: max(0, config().cache_bytes - packs.size_bytes),
            budget_bytes=limits.cache_bytes,
            pinned_files=limits.pinned_files,
            now_s=now_s,
        )
        self._downloader = Downloader(
            store=store,
            chunks=chunks,
            packs=packs,
            executors=executors,
            config=config,
            stats=stats,
            errors=errors,
            now_s=now_s,
        )
        self.read_from_block = self._downloader.read_from_block
        self.timestamps = RemoteTimestampSearch(
            downloader=self._downloader, chunks=chunks, errors=errors, executors=executors, max_bytes=limits.cache_bytes
        )
        self._sequences: OrderedDict[tuple[_PartitionKey, int], _Sequence] = OrderedDict()  # by end offset
        self._last_end_offsets: OrderedDict[_PartitionKey, int] = OrderedDict()
        self._scans: OrderedDict[_PartitionKey, float] = OrderedDict()  # the time of each one's last read

    async def start(self) -> None:
        """Discard the cache files of an earlier run. Does not access the store."""
        await self._chunks.start()

    async def close(self) -> None:
        """Cancel the downloads and delete the cache files."""
        await self._downloader.close()
        await self._chunks.close()

    async def run_maintenance(self) -> None:
        """Expire cached chunks, failures and damage. Call every MAINTENANCE_INTERVAL_MS."""
        self._errors.expire()
        while self._scans and next(iter(self._scans.values())) < self._now_s() - READ_AHEAD_HALF_LIFE_S:
            self._scans.popitem(last=False)
        self._downloader.expire_failures()
        await self._chunks.run_maintenance(self.config().cache_ttl_ms)
        self._stats.cache_bytes = self._chunks.size_bytes + self._packs.size_bytes

    def handle_cache_failure(self, failure: StorageFailure) -> bool:
        """Discard a file that could not be read for a response and return True, or False if it is not a cache file."""
        if failure.path is None or os.path.basename(os.path.dirname(failure.path)) != REMOTE_INDEX_CACHE_DIR:
            return False
        self._chunks.on_read_failure(failure.path, failure)
        return True

    def read(
        self,
        partition: Partition,
        offset: int,
        *,
        tenant: str = UNKNOWN_TENANT,
        max_bytes: int,
        max_offset: int,
        min_one_batch: bool,
        include_aborted: bool,
        include_pending: bool = False,
        is_first_partition: bool = True,
        last_offset: int | None = None,
    ) -> RemoteReadResult:
        """Locate whole batches in one chunk. On a scheduled topic, stop at the first batch that is not due.

        Args:
            partition: The partition. Its waiters are woken when a download that this call needs has ended.
            offset: An offset in [log_start_offset, local_log_start_offset). The first batch may begin before it.
            tenant: Holds the downloads and leases.
            max_offset: Only batches that are entirely below this offset are returned.
            min_one_batch: Whether the first batch may exceed `max_bytes`.
            include_aborted: Whether to list the aborted transactions.
            include_pending: Whether to return batches that are not due as well.
            is_first_partition: Whether this is the first remote read of its fetch. Only that may fill the queue.
            last_offset: If set, the read ends with the first batch that reaches this offset.

        Raises:
            RecordsLost: The segment is missing or corrupt, and its loss has not been accepted.
            RemoteStorageError: The catalog is unavailable, or the last download of the data failed.
        """
        if offset >= max_offset:
            return RemoteReadResult()
        log, key, fetch_offset = partition.log, (partition.topic_id, partition.tp.partition), offset
        now_s = self._now_s()
        sequence = self._sequences.get((key, offset)) or _Sequence(last_read_s=now_s)
        recent_size = sequence.recent_size * 0.5 ** ((now_s - sequence.last_read_s) / READ_AHEAD_HALF_LIFE_S)
        read_ahead_bytes = int(READ_AHEAD_FACTOR * recent_size)
        exclusive_size = sequence.exclusive_size if self._last_end_offsets.get(key) == offset else 0
        is_scan = exclusive_size >= MIN_SCAN_BYTES
        if is_scan:
            _put_bounded(self._scans, key, now_s)
        demand = Demand(partition, tenant, Priority.FETCH, partition.wake_waiters, is_scan, is_first_partition)
        while True:
            segment, index = None if log.remote is None else log.remote.find(offset), None
            try:
                if segment is None:
                    raise self._errors.on_gap(partition, offset)
                index = self._downloader.get_index(demand, segment, offset)
                if index is None:
                    return RemoteReadResult()
                if (number := index.find_chunk(offset)) < index.chunk_count:
                    chunk = self._downloader.get_chunk(demand, index, number)
                    break
                offset = segment.end_offset
            except (RemoteObjectMissing, CorruptRemoteObject) as damage:
                lost = log.remote_extent(offset)
                if not log.config.accepts_loss(partition.tp.partition, lost):
                    raise RecordsLost(lost) from damage
                is_one_chunk = isinstance(damage, CorruptRemoteObject) or bool(index and index.locations)
                offset = index.end_offsets[index.find_chunk(offset)] if index and is_one_chunk else lost.stop
            if offset >= log.local_log_start_offset:
                return RemoteReadResult(local_offset=offset)
        if chunk is None:
            self._read_ahead(demand, index, number, read_ahead_bytes)
            return RemoteReadResult()
        table = chunk.table
        hides_pending = log.delivery is not None and not include_pending
        max_timestamp = self._now_ms() - log.config.delivery_clock_uncertainty_ms if hides_pending else None
        batches = table.select(
            offset, max_bytes=max_bytes, max_offset=max_offset, min_one_batch=min_one_batch, max_timestamp=max_timestamp
        )
        if last_offset is not None:
            batches = batches[: max(0, table.find_batch(last_offset) - batches.start) + 1]
        if not batches:
            if min_one_batch:  # the batch is hidden, possibly for a long time
                self._chunks.end_lease(chunk)
            return RemoteReadResult()
        end_offset, aborted = table.end_offsets[batches[-1]], None
        if include_aborted:
            indexed = table.collect_aborted(offset, end_offset)
            aborted = log.transactions.complete_remote_aborted(offset, end_offset, indexed)
        region = chunk.region(batches)
        unread_bytes = table.positions[-1] - table.positions[batches.stop]
        if not unread_bytes:
            self._chunks.end_lease(chunk)
        elif sequence.last_chunk is not None or end_offset > chunk.read_offset:  # not for a consumer that is stuck
            self._chunks.renew_lease(chunk)
        if end_offset <= chunk.read_offset:
            self._chunks.request_verification(chunk)
        chunk.read_offset = max(chunk.read_offset, end_offset)
        if demand.is_transient and sequence.last_chunk is not None and sequence.last_chunk != chunk.key:
            self._chunks.discard_unless_leased(sequence.last_chunk)
        if not unread_bytes or read_ahead_bytes - unread_bytes < self._get_read_ahead_limit(demand):
            self._read_ahead(demand, index, number, read_ahead_bytes - unread_bytes)
        self._sequences.pop((key, fetch_offset), None)
        sequence = _Sequence(recent_size + len(region), now_s, exclusive_size + len(region), chunk.key)
        _put_bounded(self._sequences, (key, end_offset), sequence)
        _put_bounded(self._last_end_offsets, key, end_offset)
        return RemoteReadResult(region, aborted)

    def _read_ahead(self, fetch: Demand, index: SegmentIndex, number: int, size: int) -> None:
        demand = Demand(fetch.partition, fetch.tenant, Priority.READ_AHEAD, is_transient=fetch.is_transient)
        self._request_following(demand, index, number, size)
        self._downloader.start_downloads()

    def _get_read_ahead_limit(self, demand: Demand) -> int:
        if not demand.is_transient:
            return MAX_READ_AHEAD_BYTES
        share = self._chunks.max_memory_bytes // len(self._scans)
        share -= 2 * CHUNK_BYTES  # for the current chunk, and for rounding up
        return min(max(share, MIN_SCAN_READ_AHEAD_BYTES), MAX_READ_AHEAD_BYTES)

    def _request_following(self, demand: Demand, current: SegmentIndex, number: int, size: int) -> None:
        """Request about `size` bytes after a chunk, up to the first failed download or the end of the remote tier."""
        log, segment = demand.partition.log, current.segment
        limit = self._get_read_ahead_limit(demand)
        size, is_at_limit = min(size, limit), size >= limit
        index: SegmentIndex | None = current
        with suppress(RemoteStorageError):
            for _ in range(MAX_READ_AHEAD_CHUNKS):
                if size <= 0:
                    break
                number += 1
                if index is None or number >= index.chunk_count:
                    if (following := _find_next_segment(log, segment)) is None:
                        return
                    segment, number = following, 0
                    index = self._downloader.get_index(demand, segment, segment.base_offset)
                if index is None:
                    size -= segment.size
                elif index.chunk_count:
                    self._downloader.get_chunk(demand, index, number)
                    size -= index.chunk_size(number)
            # Otherwise each segment boundary would stall a fast consumer for one round trip.
            if is_at_limit and (following := _find_next_segment(log, segment)) is not None:
                self._downloader.get_index(demand, following)


def _find_next_segment(log: PartitionLog, segment: RemoteSegment) -> RemoteSegment | None:
    if log.remote is None or segment.end_offset >= log.local_log_start_offset:
        return None
    return log.remote.find(segment.end_offset)


def _put_bounded(entries: OrderedDict[K, V], key: K, value: V) -> None:
    entries[key] = value
    entries.move_to_end(key)
    if len(entries) > MAX_SEQUENCES:
        entries.popitem(last=False)
