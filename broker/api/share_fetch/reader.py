"""Finds the record batches for a share fetch, and acquires their offsets.

Normally only batch headers are read. The records are sent as regions, as in Fetch. A response therefore holds whole
batches, and the consumer skips the records that were not acquired for it.

Offsets are acquired only if at least one of them has a record for the application. librdkafka does not acknowledge
other responses, so their locks would hold back the start offset.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from odradek._platform import is_resident, read_resident
from odradek.broker.api.fetch.handler import REDUCED_FETCH_BYTES, FetchApi, require_remote_reader
from odradek.broker.network.prefetch import PageCacheLoader
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.share.in_flight import MAX_STEP_RANGES, Span
from odradek.broker.share.partition import SharePartition
from odradek.protocol.messages.share_fetch import AcquiredRecords
from odradek.protocol.records.batch import (
    CONTROL_BIT,
    HEADER,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    TRANSACTIONAL_BIT,
    parse_header,
)
from odradek.protocol.records.errors import CorruptBatch, PoolLimitExceeded, RecordsError
from odradek.protocol.records.record import iter_uncompressed_records, read_uncompressed_records
from odradek.storage.env.page_cache import read_ahead_end
from odradek.storage.errors import CorruptRecord, OffsetInRemoteTier, StorageFailure
from odradek.storage.log.reader import FetchDataInfo
from odradek.storage.segment.log_file import parse_header_any_magic
from odradek.storage.segment.region import FileRegion, MemoryRegion, Region

SMALL_BATCH_BYTES: Final = 4096
SCAN_WINDOW_BYTES: Final = 32 * 1024
"""After a small batch, this much is read at a time. After a larger one, only the next header is."""
LOAD_BYTES: Final = 1024 * 1024
"""The amount that is loaded in an executor when a header is not in the page cache."""
MAX_SKIPPED_GAPS: Final = 4
"""After this many gaps from compaction, a read has no offsets to acquire, and the fetch continues later."""
_UNLIMITED_BYTES: Final = 0x7FFFFFFF

_unpack_header: Final = HEADER.unpack_from


class CompactedBatch(NamedTuple):
    """A batch that lacks some of its records, so its header does not show which offsets from `first` on have one."""

    first: int
    base_offset: int
    record_count: int
    position: int
    size: int


class ShareRead:
    """Consecutive batches of one share-partition, and the offsets in them that a fetch can acquire.

    It is valid only until control returns to the event loop. The holder must release `region`.

    Attributes:
        available_bytes: The readable bytes from the first batch onwards, for comparison with min_bytes.
        record_count: The number of offsets to acquire.
        batches: The end offset, user record count and end position in `region` for each of `base_offsets`.
        has_records: Whether an offset to acquire is known to have a user record.
    """

    __slots__ = (
        "aborted",
        "available_bytes",
        "base_offsets",
        "batches",
        "end_offset",
        "has_records",
        "record_count",
        "region",
        "share_partition",
        "spans",
        "transactional",
    )

    def __init__(self, share_partition: SharePartition, region: Region, available_bytes: int) -> None:
        self.share_partition = share_partition
        self.region = region
        self.available_bytes = available_bytes
        self.base_offsets: list[int] = []
        self.batches: list[tuple[int, int, int]] = []
        self.has_records = False
        self.end_offset = -1
        self.transactional: list[tuple[int, int, int, bool]] = []  # (base offset, end offset, producer id, is marker)
        self.aborted: list[tuple[int, int]] = []  # offset ranges
        self.spans: list[tuple[int, int]] = []
        self.record_count = 0

    def clip(self, spans: list[Span]) -> None:
        """Keep the offsets that the batches cover, rounding up to the end of the last batch where that is allowed."""
        for first, _, max_end in spans:
            end = min(max_end, self.end_offset)
            if first < end:
                self.spans.append((first, end))
                self.record_count += end - first

    def find_aborted(self, transactions: list[tuple[int, int]]) -> None:
        """Find the batches of the aborted transactions, given as (producer id, first offset)."""
        pending = sorted(transactions, key=lambda transaction: -transaction[1])
        producer_ids: set[int] = set()
        for base_offset, end_offset, producer_id, is_marker in self.transactional:
            while pending and pending[-1][1] < end_offset:
                producer_ids.add(pending.pop()[0])
            if is_marker:
                producer_ids.discard(producer_id)
            elif producer_id in producer_ids:
                self.aborted.append((base_offset, end_offset))

    def find_records(self) -> CompactedBatch | None:
        """Set `has_records` after `clip`. If the headers do not decide it, return the batch that has to be decoded."""
        base_offsets, aborted, undecided = self.base_offsets, dict(self.aborted), None
        for span_first, span_end in self.spans:
            for index in range(bisect_right(base_offsets, span_first) - 1, bisect_left(base_offsets, span_end)):
                base_offset, (end_offset, count, end_position) = base_offsets[index], self.batches[index]
                first, end = max(span_first, base_offset), min(span_end, end_offset)
                if first >= end or count <= 0 or base_offset in aborted:
                    continue
                removed_count = end_offset - base_offset - count
                if end - first > removed_count or (first, base_offset, count) == self.share_partition.known_record:
                    self.has_records = True
                    return None
                position = self.batches[index - 1][2] if index else 0
                undecided = undecided or CompactedBatch(first, base_offset, count, position, end_position - position)
        return undecided

    def acquire(self, member_id: str, batch_size: int) -> list[AcquiredRecords]:
        """Archive the aborted records and lock the other offsets, or archive those too if none has a user record.

        Args:
            member_id: The member that gets the locks.
            batch_size: New records are split at the first batch boundary after each `batch_size` offsets.
        """
        share_partition, base_offsets = self.share_partition, self.base_offsets
        records, deadline_ms = share_partition.records, share_partition.start_lock()
        new_offset = records.end_offset
        for first, end in self.aborted if self.has_records else self.aborted + self.spans:
            records.archive(first, end)
        acquired: list[AcquiredRecords] = []
        for first, end in self.spans:
            first = max(first, records.start_offset)
            while first < end:
                index = bisect_left(base_offsets, first + batch_size) if first >= new_offset else len(base_offsets)
                split = min(base_offsets[index], end) if index < len(base_offsets) else end
                acquired += records.acquire(first, split, member_id, deadline_ms)
                first = split
        records.include_batch(self.end_offset, share_partition.config.partition_max_record_locks)
        share_partition.save()
        return acquired


class ShareLogReader:
    """Reads the local log and the remote tier for share fetches.

    Args:
        fetch: Supplies the remote reader and the limit on pinned files.
        page_loader: Loads batch headers that are not in the page cache.
        executors: Decodes compacted batches.
    """

    def __init__(self, fetch: FetchApi, page_loader: PageCacheLoader, tasks: TaskOwner, executors: Executors) -> None:
        self._fetch = fetch
        self._page_loader = page_loader
        self._tasks = tasks
        self._executors = executors

    def read(
        self,
        share_partition: SharePartition,
        *,
        max_records: int,
        is_record_limit: bool,
        max_bytes: int,
        is_first: bool,
        tenant: str,
    ) -> ShareRead | None:
        """Locate the next batches, and archive the offsets before them that compaction has removed.

        Args:
            share_partition: It is notified when a download or a load that this call has started ends.
            max_records: The number of records wanted.
            is_record_limit: Whether `max_records` may not be exceeded.
            is_first: Whether the response is still empty, so that the first batch may exceed `max_bytes`.
            tenant: Takes the turns for downloads and in the CPU pool.

        Returns:
            The batches, or None if none can be read now.

        Raises:
            StorageError: The read failed, or must be repeated later.
        """
        partition, records = share_partition.partition, share_partition.records
        if partition.log.disk.is_stalled or share_partition.is_loading_pages:
            return None
        max_offset = partition.visible_end_offset(share_partition.max_offset())
        gap_count = 0
        while True:
            spans = records.select(max_records, is_record_limit, share_partition.config)
            if not spans or spans[0].first >= max_offset:
                return None
            read = self._read_batches(
                share_partition, spans[0].first, spans[-1].end, max_offset, max_bytes, is_first, tenant
            )
            if read is None:
                return None
            if read.base_offsets[0] <= spans[0].first:
                read.clip(spans)
                if (batch := read.find_records()) is None:
                    return read
                region = read.region
                share_partition.is_loading_pages = True
                task = self._tasks.spawn("share-read", self._skip_compacted(share_partition, region, batch, tenant))
                task.add_done_callback(lambda _: region.release())  # noqa: B023 - the loop ends here
                return None
            records.archive(spans[0].first, read.base_offsets[0])
            share_partition.save()
            gap_count += 1
            if gap_count == MAX_SKIPPED_GAPS:
                return read
            read.region.release()

    def _read_batches(
        self,
        share_partition: SharePartition,
        first: int,
        end: int,
        max_offset: int,
        max_bytes: int,
        is_first: bool,
        tenant: str,
    ) -> ShareRead | None:
        """Locate the batches that overlap [first, end), or else the next one."""
        log, is_read_committed = share_partition.partition.log, share_partition.config.is_read_committed
        # `_scan` applies the size limit, which spares the log a lookup. A preallocated log may copy the whole range.
        log_bytes = REDUCED_FETCH_BYTES if log.config.preallocate else _UNLIMITED_BYTES
        region: Region | None
        local: FetchDataInfo | None = None
        aborted: list[tuple[int, int]] | None = None
        try:
            local = log.read(first, max_bytes=log_bytes, max_offset=max_offset, min_one_batch=True, stops_at_loss=True)
            region = local.region
        except OffsetInRemoteTier:
            region, aborted, local_offset = require_remote_reader(self._fetch.remote_reader).read(
                share_partition.partition,
                first,
                tenant=tenant,
                max_bytes=max_bytes,
                max_offset=max_offset,
                min_one_batch=is_first,
                include_aborted=is_read_committed,
                is_first_partition=is_first,
                last_offset=end - 1,
            )
            if local_offset >= 0:
                return self._read_batches(share_partition, local_offset, end, max_offset, max_bytes, is_first, tenant)
        if region is None:
            return None
        is_growing = (
            local and not local.is_size_limited and local.segment_base_offset >= log.durability.sealed_end_offset
        )
        read = ShareRead(share_partition, region, len(region) if is_growing else _UNLIMITED_BYTES)
        try:
            size = self._scan(read, end, max_bytes, is_first)
            if size:
                region.truncate(size)
                if is_read_committed and read.transactional:
                    if local is not None:
                        local.size = size
                        aborted = log.transactions.collect_aborted_for_fetch(first, local)
                    read.find_aborted(aborted or [])
                if read.end_offset <= first:
                    raise CorruptBatch(f"the batch at offset {first} ends at {read.end_offset}")
                return read
        except BaseException as failure:
            region.release()
            if isinstance(failure, CorruptBatch):
                raise CorruptRecord(f"cannot read {log.path}: {failure}") from failure
            raise
        region.release()
        return None

    def _scan(self, read: ShareRead, end_offset: int, max_bytes: int, is_first: bool) -> int:
        """Add the batches that start below `end_offset`, or else the first one, to `read`. Return their size."""
        region, base_offsets = read.region, read.base_offsets
        region_size = len(region)
        window: bytes | bytearray | memoryview = region.data if isinstance(region, MemoryRegion) else b""
        position = window_start = 0
        size = SMALL_BATCH_BYTES
        while position < region_size and read.end_offset < end_offset and len(base_offsets) < MAX_STEP_RANGES:
            index = position - window_start
            if index + HEADER_SIZE > len(window) and window_start + len(window) < region_size:
                assert isinstance(region, FileRegion)
                wanted = min(SCAN_WINDOW_BYTES if size < SMALL_BATCH_BYTES else HEADER_SIZE, region_size - position)
                data = self._read_cached(read.share_partition, region, region.position + position, wanted)
                if data is None:
                    break
                window, window_start, index = data, position, 0
            magic = length = 0
            if index + HEADER_SIZE <= len(window):
                fields = _unpack_header(window, index)
                base_offset, length, _, magic, _, attributes, delta, _, _, producer_id, _, _, count = fields
                next_offset = base_offset + delta + 1
            if magic != MAGIC_V2 or length < MIN_BATCH_LENGTH:
                # A legacy message has only its last offset, so it is assumed to follow the previous batch directly.
                header = parse_header_any_magic(window, index)
                base_offset = max(0, read.end_offset)
                length, attributes, next_offset = header.batch_length, 0, header.next_offset
                count = next_offset - base_offset
            size = length + LOG_OVERHEAD
            if position + size > region_size or next_offset <= max(base_offset, read.end_offset):
                raise CorruptBatch(f"invalid batch header at position {region.position + position}")
            if (position and base_offset >= end_offset) or (position + size > max_bytes and (position or not is_first)):
                break
            base_offsets.append(base_offset)
            read.end_offset = next_offset
            if attributes & TRANSACTIONAL_BIT:
                read.transactional.append((base_offset, next_offset, producer_id, bool(attributes & CONTROL_BIT)))
            position += size
            read.batches.append((next_offset, 0 if attributes & CONTROL_BIT else count, position))
        return position

    def _read_cached(
        self, share_partition: SharePartition, region: FileRegion, position: int, size: int
    ) -> bytes | bytearray | None:
        """Read part of a region if that does not wait for a disk. Otherwise start loading it and return None."""
        data = read_resident(region.fd, position, size)
        if data is not None:
            return data
        loaded_fd, loaded = share_partition.loaded_range
        is_loaded = region.fd == loaded_fd and position in loaded and position + size <= loaded.stop
        if is_loaded or is_resident(region.fd, position, size):  # not every file system can read without blocking
            try:
                return region.read_at(size, position)
            except OSError as error:
                raise StorageFailure(f"cannot read {region.path}: {error}", region.path) from error
        share_partition.is_loading_pages = True
        pinned = region.duplicate()
        task = self._tasks.spawn("share-read", self._load(share_partition, pinned, position))
        task.add_done_callback(lambda _: pinned.release())
        return None

    async def _skip_compacted(
        self, share_partition: SharePartition, region: Region, batch: CompactedBatch, tenant: str
    ) -> None:
        """Archive the offsets from `batch.first` to the next record, and remember that record."""
        offset = batch.first  # if the batch cannot be decoded, it is delivered and the consumer reports the error
        try:
            with suppress(StorageFailure, OSError, RecordsError, PoolLimitExceeded):
                if isinstance(region, FileRegion):
                    read = partial(region.read_at, batch.size, region.position + batch.position)
                    data = await self._executors.run(Pool.READ, read, disk=share_partition.partition.log.disk)
                else:
                    data = bytes(region.data[batch.position : batch.position + batch.size])
                offset = await self._executors.run(Pool.CPU, partial(_find_next_record, data, batch.first), tenant)
        finally:
            share_partition.is_loading_pages = False
        share_partition.known_record = offset, batch.base_offset, batch.record_count
        share_partition.records.archive(batch.first, offset)
        share_partition.save()
        share_partition.notify()

    async def _load(self, share_partition: SharePartition, region: FileRegion, position: int) -> None:
        size = min(LOAD_BYTES, region.position + region.size - position)
        try:
            with suppress(StorageFailure):  # the loader has reported it
                prefetch_end = read_ahead_end(position, size, self._page_loader.max_prefetch_bytes)
                await self._page_loader.load(region, position, size, prefetch_end)
                share_partition.loaded_range = region.fd, range(position, position + size)
        finally:
            share_partition.is_loading_pages = False
        share_partition.notify()


def _find_next_record(batch: bytes, offset: int) -> int:
    """Return the offset of a batch's first record at or after `offset`, or else its end offset."""
    header = parse_header(batch)
    records = iter_uncompressed_records(header, read_uncompressed_records(batch, 0, header, pooled=True))
    return next((record.offset for record in records if record.offset >= offset), header.next_offset)
