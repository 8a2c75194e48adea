"""Lookups from timestamp to offset and from offset to timestamp in the remote tier.

The catalog has each segment's largest timestamp and the read index each chunk's, so a search normally downloads one
index and one chunk. Both stay cached for the fetch that usually follows, so the fetch quota applies to them. It does
not apply to the small downloads that estimate a timestamp for consumer lag.

See Kafka's RemoteLogManager.findOffsetByTimestamp.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from odradek.broker.partition.partition import Partition
from odradek.broker.remote.cache import ChunkCache
from odradek.broker.remote.downloads import Demand, Downloader, Priority
from odradek.broker.remote.read_errors import ReadErrorReporter, is_readable
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.slicing import TimeSlice
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import HEADER_SIZE, NO_TIMESTAMP, BatchHeader
from odradek.protocol.records.errors import (
    CorruptBatch,
    DecompressedTooLarge,
    InvalidBatch,
    PoolLimitExceeded,
    RecordBodyTooLarge,
)
from odradek.storage.errors import CorruptRecord, CorruptRemoteObject, InvalidRecord, LogClosed, RemoteStorageError
from odradek.storage.log.timestamp_search import TimestampAndOffset, batch_timestamp, find_in_batch
from odradek.storage.remote.chunks import BatchTable, SegmentIndex
from odradek.storage.remote.metadata import RemoteSegment
from odradek.storage.remote.read_index import CHUNK_BYTES
from odradek.storage.segment.log_file import parse_header_any_magic

T = TypeVar("T")

MAX_SEARCHES: Final = 8
SEGMENTS_PER_STEP: Final = 2048
TIMESTAMP_PROBE_BYTES: Final = 128 * 1024
"""How much of an uncached chunk is downloaded to find the timestamp of an offset."""


class RemoteTimestampSearch:
    """Searches the segments below the local log start offset. The caller must limit the duration of each call.

    Every method raises RemoteStorageError if data is unavailable or damaged, and LogClosed if a segment that it needs
    is deleted meanwhile.

    Args:
        errors: Reports the offsets that have no segment.
        max_bytes: Limits the searches that run at a time, each of which holds a chunk in memory.
    """

    def __init__(
        self,
        *,
        downloader: Downloader,
        chunks: ChunkCache,
        errors: ReadErrorReporter,
        executors: Executors,
        max_bytes: int,
    ) -> None:
        self._downloader = downloader
        self._chunks = chunks
        self._errors = errors
        self._executors = executors
        self._searches = FairSemaphore(min(MAX_SEARCHES, max_bytes // CHUNK_BYTES) + 1)
        self._waiters: dict[asyncio.Event, None] = {}
        self._is_stopping = False

    def stop(self) -> None:
        """Fail the searches that need a download, so that a hung store cannot delay shutdown."""
        self._is_stopping = True
        for waiter in self._waiters:
            waiter.set()

    async def find_offset(self, partition: Partition, timestamp: int, tenant: str) -> TimestampAndOffset | None:
        """Return the first record at or after the log start offset whose timestamp is at least `timestamp`.

        If the result is None, the caller must plan its search of the local log without suspending first, because local
        retention could otherwise move unsearched records to the remote tier.
        """
        async for segments in self._iter_segments(partition):
            for segment in segments:
                if segment.max_timestamp >= timestamp:
                    found = await self._search_segment(
                        partition, tenant, segment, timestamp, partition.log.log_start_offset
                    )
                    if found is not None:
                        return found
        return None

    async def find_max_timestamp(
        self, partition: Partition, min_timestamp: int, tenant: str
    ) -> TimestampAndOffset | None:
        """Return the first record with the largest timestamp, or None if that is below `min_timestamp`.

        As in the local log, the first segment is searched as a whole, even if the log starts inside it.
        """
        actual: dict[bytes, int] = {}  # a segment without timestamps has its modification time in the catalog
        while True:
            best, timestamp = None, max(min_timestamp - 1, NO_TIMESTAMP)
            async for segments in self._iter_segments(partition):
                for segment in segments:
                    if segment.max_timestamp > timestamp and (
                        (largest := actual.get(segment.segment_id, segment.max_timestamp)) > timestamp
                    ):
                        best, timestamp = segment, largest
            if best is None:
                return None
            index = await self._get_index(partition, tenant, best)
            actual[best.segment_id] = max(index.max_timestamps, default=NO_TIMESTAMP)
            if actual[best.segment_id] >= timestamp:
                return await self._search_segment(partition, tenant, best, timestamp, 0)

    async def estimate_timestamp(self, partition: Partition, offset: int) -> int:
        """Return the timestamp of the batch that contains an offset, or -1 if it has none.

        At most the start of a chunk is downloaded. For a later batch of an uncached chunk, the result is interpolated.
        """
        segment = self._find_segment(partition, offset)
        index = await self._get_index(partition, UNKNOWN_TENANT, segment, Priority.LOOKUP)
        if (number := index.find_chunk(offset)) == index.chunk_count:
            return segment.max_timestamp
        if (chunk := self._chunks.get((segment.segment_id, number))) is not None:
            batch = chunk.table.find_batch(offset)
            return batch_timestamp(_scan_to_offset(await self._chunks.read(chunk, range(batch, batch + 1)), offset))
        location = index.chunk_range(number)
        size = HEADER_SIZE if offset <= index.chunk_start_offset(number) else TIMESTAMP_PROBE_BYTES
        data = await self._downloader.download(segment, location._replace(size=min(size, location.size)))
        header = await self._executors.run(Pool.READ, partial(_scan_to_offset, data, offset))
        if offset <= header.last_offset:
            return batch_timestamp(header)
        fraction = (offset - header.last_offset) / (index.end_offsets[number] - 1 - header.last_offset)
        return header.max_timestamp + int(fraction * (index.max_timestamps[number] - header.max_timestamp))

    def _find_segment(self, partition: Partition, offset: int) -> RemoteSegment:
        log = partition.log
        if partition.is_deleted or offset < log.log_start_offset:
            raise LogClosed(f"offset {offset} of {partition.tp} was deleted during the search")
        segment = None if log.remote is None else log.remote.find(offset)
        if segment is None:
            raise self._errors.on_gap(partition, offset)
        return segment

    async def _iter_segments(self, partition: Partition) -> AsyncIterator[Sequence[RemoteSegment]]:
        """Yield runs of adjacent segments from the log start to the current local log start. A gap is an error."""
        offset, time_slice = 0, TimeSlice()
        while (offset := max(offset, partition.log.log_start_offset)) < partition.log.local_log_start_offset:
            self._find_segment(partition, offset)
            remote, end_offset = partition.log.remote, partition.log.local_log_start_offset
            assert remote is not None
            segments = []
            for segment in remote.from_offset(offset, SEGMENTS_PER_STEP):
                if segment.base_offset > offset or offset >= end_offset:
                    break
                segments.append(segment)
                offset = segment.end_offset
            yield segments
            await time_slice.maybe_yield()

    async def _search_segment(
        self, partition: Partition, tenant: str, segment: RemoteSegment, timestamp: int, start_offset: int
    ) -> TimestampAndOffset | None:
        async with self._searches.hold(tenant):
            index = await self._get_index(partition, tenant, segment)
            for number in range(index.find_chunk(start_offset), index.chunk_count):
                if index.max_timestamps[number] >= timestamp:
                    table, data = await self._read_chunk(partition, tenant, index, number)
                    search = partial(_search_chunk, table, data, timestamp, start_offset, partition.log.config)
                    try:
                        found = await self._executors.run(Pool.CPU, partial(search, pooled=True), tenant)
                    except PoolLimitExceeded:
                        found = await self._executors.run(Pool.SERIAL, partial(search, pooled=False), tenant)
                    if found is not None:
                        return found
        return None

    async def _get_index(
        self, partition: Partition, tenant: str, segment: RemoteSegment, priority: Priority = Priority.FETCH
    ) -> SegmentIndex:
        return await self._wait_for(
            partition, tenant, segment, lambda demand: self._downloader.get_index(demand, segment), priority
        )

    async def _read_chunk(
        self, partition: Partition, tenant: str, index: SegmentIndex, number: int
    ) -> tuple[BatchTable, bytes]:
        chunk = await self._wait_for(
            partition, tenant, index.segment, lambda demand: self._downloader.get_chunk(demand, index, number)
        )
        self._chunks.end_lease(chunk)
        try:
            return chunk.table, await self._chunks.read(chunk, range(len(chunk.table.end_offsets)))
        finally:
            self._downloader.start_downloads()

    async def _wait_for(
        self,
        partition: Partition,
        tenant: str,
        segment: RemoteSegment,
        get: Callable[[Demand], T | None],
        priority: Priority = Priority.FETCH,
    ) -> T:
        changed = asyncio.Event()
        self._waiters[changed] = None
        try:
            while is_readable(partition, segment):
                changed.clear()
                if (result := get(Demand(partition, tenant, priority, changed.set))) is not None:
                    return result
                if self._is_stopping:
                    raise RemoteStorageError("the broker is shutting down")
                await changed.wait()
        finally:
            del self._waiters[changed]
            self._downloader.forget(tenant, changed.set)
        raise LogClosed(f"a remote segment of {partition.tp} was deleted during the search")


def _search_chunk(
    table: BatchTable, data: bytes, timestamp: int, start_offset: int, config: LogConfig, *, pooled: bool
) -> TimestampAndOffset | None:
    try:
        for number in range(table.find_batch(start_offset), len(table.end_offsets)):
            if table.max_timestamps[number] >= timestamp:
                batch = data[table.positions[number] : table.positions[number + 1]]
                header = parse_header_any_magic(batch, 0)
                if found := find_in_batch(header, batch, timestamp, start_offset, config, pooled=pooled):
                    return TimestampAndOffset(*found, header.partition_leader_epoch)
    except (RecordBodyTooLarge, DecompressedTooLarge) as error:
        raise InvalidRecord(str(error)) from error
    except (CorruptBatch, InvalidBatch) as error:
        raise CorruptRecord(str(error)) from error
    return None


def _scan_to_offset(data: bytes | memoryview, offset: int) -> BatchHeader:
    """Return the header of the batch that contains `offset`, or else the last complete header in `data`."""
    try:
        header, position = parse_header_any_magic(data, 0), 0
        while header.last_offset < offset and (position := position + header.size_bytes) + HEADER_SIZE <= len(data):
            header = parse_header_any_magic(data, position)
    except CorruptBatch as error:
        raise CorruptRemoteObject(str(error)) from error
    return header
