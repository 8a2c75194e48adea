"""Reading batches for their upload to the remote tier.

The event loop thread plans an upload, and an executor opens and reads it. Once open, it has its own descriptor, so it
is not affected if the segment is deleted or the log is moved or closed.

The indexes are built from the verified batches instead of being copied, because an upload may begin inside a segment:
a log directory move changes the segment boundaries.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from operator import itemgetter
from typing import Final, NamedTuple

from odradek.protocol.records.batch import NO_TIMESTAMP
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.checkpoints.checkpoint_file import format_leader_epochs
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CheckPending, CorruptRecord, StorageError, StorageFailure
from odradek.storage.log.integrity import ensure_trusted
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import with_local_retention
from odradek.storage.log.tiering import ensure_snapshot
from odradek.storage.remote.layout import INDEX_SECTIONS, IndexSection
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from odradek.storage.remote.read_index import CHUNK_BYTES, Chunk, ChunkLocation, ReadIndex, encode_read_index
from odradek.storage.segment.damage import iter_segment
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY, BatchLocation, IndexUpdate, compute_index_entries
from odradek.storage.segment.log_file import BatchView, LogFile, parse_header_any_magic
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.snapshots import LogSnapshot, lookup_position
from odradek.storage.segment.txn_index import AbortedTxn, encode_aborted_txns

READ_BYTES: Final = 1024 * 1024
"""The size after which one call of `BatchUpload.read` stops."""


class OffsetRange(NamedTuple):
    """The offsets [start_offset, end_offset)."""

    start_offset: int
    end_offset: int


class UploadedIndexes(NamedTuple):
    """The final catalog entry of a segment, and its `.indexes` object."""

    segment: RemoteSegment
    data: bytes
    sections: dict[str, IndexSection]


def find_next_upload(log: PartitionLog, copied_end_offset: int) -> OffsetRange | None:
    """Return the offsets of the next segment to upload, or None unless it is sealed, stable and due.

    If the topic delays its uploads, this may block on an index read.

    Args:
        log: A tiered log.
        copied_end_offset: The end offset of the remote segments, or -1 if there are none.
    """
    segments = log._state.segments
    segment = segments.floor(max(copied_end_offset, log.local_log_start_offset))
    if segment is None or segment is segments.active:
        return None
    end_offset = log._state.segment_end_offset(segment)
    if end_offset > log.last_stable_offset or not _is_upload_due(log, segment):
        return None
    return OffsetRange(max(copied_end_offset, segment.base_offset), end_offset)


def _is_upload_due(log: PartitionLog, segment: LogSegment) -> bool:
    may_block = not log.disk.is_stalled
    try:
        due_ms = log._state.with_storage_errors("read", lambda: find_upload_due_ms(log, segment, may_block=may_block))
    except StorageError:
        return True  # as in Kafka; the upload reports the failure if it persists
    return due_ms is not None and due_ms <= log._state.clock.now_ms()


def find_upload_due_ms(log: PartitionLog, segment: LogSegment, *, may_block: bool = False) -> int | None:
    """Return when a sealed segment reaches remote.copy.lag.ms or remote.copy.lag.bytes.

    Args:
        log: A tiered log.
        segment: One of the log's sealed segments.
        may_block: Whether to read the segment's age from the disk, as retention does. Otherwise an unknown age counts
            from the creation of the next segment, or from startup.

    Returns:
        The time in epoch ms, 0 if uploads are not delayed, or None if only further records can make the segment due.
    """
    lag_ms, lag_bytes = log.config.remote_copy_lag_ms, log.config.remote_copy_lag_bytes
    if lag_ms == 0 or lag_bytes == 0:
        return 0
    local = with_local_retention(log.config)
    lag_ms = local.retention_ms if lag_ms < 0 else lag_ms
    lag_bytes = local.retention_bytes if lag_bytes < 0 else lag_bytes
    newer, times_ms = log.log_segments(segment.base_offset)[1:], []
    if lag_ms >= 0:
        newest_ms = segment.largest_timestamp if segment.is_largest_timestamp_known else NO_TIMESTAMP
        if newest_ms < 0:
            newest_ms = segment.retention_timestamp() if may_block else newer[0].created_ms
        if newest_ms > log._state.clock.now_ms():
            return 0
        times_ms.append(newest_ms + lag_ms)
    if lag_bytes >= 0:
        for other in newer:
            lag_bytes -= other.size
            if lag_bytes <= 0:
                times_ms.append(other.created_ms)
                break
    return min(times_ms, default=None)


class BatchUpload:
    """Consecutive batches for one remote segment. Call `locate` (optional), `open`, `read` until the end, and `close`.

    Args:
        name: The source of the batches, for errors.
        offsets: A range that contains the batches.
        epochs: (leader epoch, start offset) pairs, ascending. They may extend beyond the range.
        index_interval_bytes: The density of the offset and time indexes.

    Attributes:
        size: The size of the batches in bytes. Known after `locate` or `open`.
        locations: The location of each chunk if the batches are in other objects, and otherwise empty.
    """

    def __init__(
        self, name: str, offsets: OffsetRange, epochs: Iterable[tuple[int, int]], index_interval_bytes: int = 1 << 30
    ) -> None:
        self.offsets = offsets
        self.size = 0
        self.locations: tuple[ChunkLocation, ...] = ()
        self._name = name
        self._epochs = [(epoch, offset) for epoch, offset in epochs if offset < offsets.end_offset]
        self._indexes = _IndexCollector(offsets.start_offset, index_interval_bytes)
        self._default_timestamp = 0
        self._batches: Iterator[BatchView] = iter(())

    def is_valid(self) -> bool:
        """Return whether the source still exists. If not after `open`, discard the upload and its error."""
        return True

    def locate(self) -> None:
        """Set `size`, and leave no file open. Blocks; may run in any thread. Raises like `read`."""

    def open(self) -> None:
        """Prepare for `read`. Blocks; may run in any thread. Raises like `read`."""

    def read(self) -> bytes:
        """Return the next verified batches, or no bytes at the end. Blocks; may run in any thread.

        Raises:
            CorruptRecord: The segment is damaged.
            StorageFailure: A read failed.
        """
        parts: list[memoryview] = []
        locations: list[BatchLocation] = []
        size = 0
        try:
            for batch in self._batches:
                parts.append(batch.data())
                locations.append((size, batch.last_offset, batch.max_timestamp))
                size += batch.size
                if size >= READ_BYTES:
                    break
        except OSError as error:
            raise StorageFailure(f"cannot read {self._name}: {error}", self._name) from error
        except CorruptBatch as error:
            raise CorruptRecord(f"{self._name} is damaged: {error}") from error
        data = b"".join(parts)
        self._indexes.add(data, locations)
        return data

    def describe(self, partition: TopicIdPartition, segment_id: bytes) -> RemoteSegment:
        """Return the catalog entry without its read index range. Its timestamp is final only after the last `read`."""
        start_offset, end_offset = self.offsets
        first_epoch = [(epoch, start_offset) for epoch, offset in self._epochs if offset <= start_offset][-1:]
        later_epochs = [(epoch, offset) for epoch, offset in self._epochs if offset > start_offset]
        timestamp = self._indexes.largest_timestamp
        return RemoteSegment(
            partition=partition,
            segment_id=segment_id,
            base_offset=start_offset,
            end_offset=end_offset,
            max_timestamp=timestamp if timestamp >= 0 else self._default_timestamp,
            leader_epochs=(*first_epoch, *later_epochs),
            size=self.size,
            read_index_position=0,
            read_index_size=0,
        )

    def encode_read_index(self, segment_id: bytes, aborted_txns: Iterable[AbortedTxn]) -> bytes:
        """Return the read index after the last `read`, given the aborted transactions in the order of their markers."""
        assert self._indexes.size == self.size, (self._indexes.size, self.size)
        index = ReadIndex(tuple(self._indexes.chunks), encode_aborted_txns(aborted_txns), self.locations)
        return encode_read_index(segment_id, index)

    def close(self) -> None:
        """Release the source, while no other method is running. Idempotent."""
        self._batches = iter(())


class MemoryUpload(BatchUpload):
    """Batches in memory, such as those of several downloaded segments.

    Args:
        data: Whole batches with ascending offsets.
        offsets: A range that contains them.
        epochs: (leader epoch, start offset) pairs, ascending.
        default_timestamp: Becomes the segment's largest timestamp if no batch has one.
    """

    def __init__(
        self, data: bytes | bytearray, offsets: OffsetRange, epochs: Iterable[tuple[int, int]], default_timestamp: int
    ) -> None:
        super().__init__("a buffer", offsets, epochs)
        self.size, self._default_timestamp = len(data), default_timestamp
        self._batches = self._verified_batches(memoryview(data))

    def _verified_batches(self, data: memoryview) -> Iterator[BatchView]:
        next_offset, end_offset = self.offsets
        while data:
            size = parse_header_any_magic(data, 0).size_bytes
            batch = BatchView(bytes(data[:size]))
            if size > len(data) or not batch.has_valid_crc() or not next_offset <= batch.last_offset < end_offset:
                raise CorruptBatch(f"the batch after offset {next_offset} is invalid")
            yield batch
            next_offset, data = batch.last_offset + 1, data[size:]


class StoredChunk(NamedTuple):
    """Consecutive batches that are already in the object store."""

    offsets: OffsetRange
    max_timestamp: int
    size: int
    crc: int
    location: ChunkLocation


class LinkedUpload(BatchUpload):
    """Batches that stay in other objects. `read` returns nothing, and the read index has their locations.

    Args:
        chunks: Adjacent chunks, of which at least one has a timestamp.
        epochs: (leader epoch, start offset) pairs, ascending.
    """

    def __init__(self, chunks: Sequence[StoredChunk], epochs: Iterable[tuple[int, int]]) -> None:
        offsets = OffsetRange(chunks[0].offsets.start_offset, chunks[-1].offsets.end_offset)
        super().__init__("stored chunks", offsets, epochs)
        self.locations = tuple(chunk.location for chunk in chunks)
        for (_, end_offset), max_timestamp, size, crc, _ in chunks:
            self._indexes.chunks.append(Chunk(end_offset, max_timestamp, self.size, size, crc))
            self.size += size
        self._indexes.size = self.size
        self._default_timestamp = max(chunk.max_timestamp for chunk in chunks)


class FileUpload(BatchUpload):
    """The batches of a whole file, such as an output of the cleaner.

    Args:
        offsets: A range that contains the file's batches.
        epochs: (leader epoch, start offset) pairs, ascending.
        index_interval_bytes: The density of the offset and time indexes.
        start_position: The position of the first batch to upload.
    """

    def __init__(
        self,
        fs: FileSystem,
        path: str,
        size: int,
        offsets: OffsetRange,
        epochs: Iterable[tuple[int, int]],
        index_interval_bytes: int = 1 << 30,
        *,
        start_position: int = 0,
    ) -> None:
        super().__init__(path, offsets, epochs, index_interval_bytes)
        self.size = size - start_position
        self._fs = fs
        self._log = LogFile(fs, path, size)
        self._start_position = start_position

    def open(self) -> None:
        """Open the file. Blocks; may run in any thread. Raises like `read`."""
        with self._translate_errors():
            self._log.open()
            self._default_timestamp = self._fs.mtime_ms(self._log.path)
        self._batches = self._verified_batches()

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageFailure(f"cannot open {self._log.path}: {error}", self._log.path) from error
        except CorruptBatch as error:
            raise CorruptRecord(str(error)) from error

    def _verified_batches(self) -> Iterator[BatchView]:
        for item in iter_segment(self._log, *self.offsets, position=self._start_position):
            if not isinstance(item, BatchView):
                raise CorruptBatch(item.describe())
            if item.start + item.size <= len(item.buffer):
                yield item
                continue
            batch = BatchView(self._log.read(item.position, item.size))  # the scanner does not keep a large batch
            if len(batch.buffer) != batch.size or not batch.has_valid_crc():
                raise CorruptBatch(f"the batch at position {item.position} changed while it was read")
            yield batch

    def close(self) -> None:
        """Close the file, while no other method is running. Idempotent."""
        super().close()
        self._log.close()


class RangeUpload(FileUpload):
    """Batches of one segment of a log, which may be the active one. Create it on the event loop thread.

    Args:
        offsets: A range within one segment that begins and ends between batches.

    Raises:
        CheckPending: The segment is being checked. Try again later.
        CorruptRecord: The segment is damaged.
        StorageFailure: A read failed.
    """

    def __init__(self, log: PartitionLog, offsets: OffsetRange) -> None:
        self._state = state = log._state
        segment = state.segments.floor(offsets.start_offset)
        assert segment is not None and offsets.end_offset <= state.segment_end_offset(segment), offsets
        if not state.with_storage_errors("check", lambda: ensure_trusted(state, [segment])):
            raise CheckPending(segment.log.path)
        if segment.damage:
            raise CorruptRecord(f"{segment.log.path} is damaged: {segment.damage[0].describe()}")
        if state.gap_after(segment):
            raise CorruptRecord(f"the segment after {segment.log.path} is missing")
        # Without damage, a hole can only be unused space at the end of the file.
        size = segment.log.holes[0][0] if segment.log.holes else segment.size
        super().__init__(state.fs, segment.log.path, size, offsets, log.epoch_entries(), segment.index_interval_bytes)
        self._segment = segment
        self._snapshot = LogSnapshot(state, [segment])
        self._is_start_located = offsets.start_offset == segment.base_offset
        self._is_end_located = offsets.end_offset == state.segment_end_offset(segment)

    def is_valid(self) -> bool:
        """Return whether the segment is still in the log. If not after `open`, discard the upload and its error."""
        return not self._state.is_closed and self._snapshot.is_valid(self._state)

    def request_check(self) -> None:
        """Have the segment checked after `read` has raised CorruptRecord, which reports or corrects the damage."""
        if self.is_valid():
            self._segment.is_trusted = False
            self._state.with_storage_errors("check", lambda: ensure_trusted(self._state, [self._segment]))

    def locate(self) -> None:
        """Set `size`, and leave no file open. Blocks; may run in any thread. Raises like `read`."""
        with self._translate_errors(), closing(self._log):
            if not self._is_start_located:
                self._start_position = self._find_position(self.offsets.start_offset)
            if not self._is_end_located:
                self._log.size = self._find_position(self.offsets.end_offset)
        self._is_start_located = self._is_end_located = True
        self.size = self._log.size - self._start_position

    def _find_position(self, offset: int) -> int:
        position = self._log.find_batch(offset, lookup_position(self._fs, self._snapshot.segment_snapshots[0], offset))
        return self._log.size if position is None else position

    def open(self) -> None:
        """Open the segment. Blocks; may run in any thread. Raises like `read`."""
        self.locate()
        super().open()


class SegmentUpload(RangeUpload):
    """The upload of a sealed segment with all its indexes, for tiered storage. Call `finish` after the last `read`.

    Args:
        log: The log. Its records up to the markers of the segment's transactions must be flushed.
        offsets: A result of `find_next_upload`.

    Raises:
        CheckPending: The segment or a transaction index is being checked. Try again later.
        CorruptRecord: The segment is damaged.
        StorageFailure: A read failed.
    """

    def __init__(self, log: PartitionLog, offsets: OffsetRange) -> None:
        super().__init__(log, offsets)
        self._aborted_txns = log.transactions.collect_aborted_txns(*offsets)
        self._producer_snapshot = b""

    def open(self) -> None:
        """Open the segment and read its producer snapshot. Blocks; may run in any thread. Raises like `read`."""
        super().open()
        with self._translate_errors():
            self._producer_snapshot = ensure_snapshot(
                self._fs,
                self._snapshot.path,
                self._state.tp,
                self.offsets.end_offset,
                self._state.config.first_local_epoch,
            )

    def finish(self, partition: TopicIdPartition, segment_id: bytes) -> UploadedIndexes:
        """Build the indexes after the last `read`. May run in any thread."""
        indexes, end_offset = self._indexes, self.offsets.end_offset
        contents = {
            "offset": bytes(indexes.offset_index),
            "timestamp": indexes.final_time_index(),
            "producer_snapshot": self._producer_snapshot,
            "leader_epoch": format_leader_epochs(self._epochs),
            "transaction": encode_aborted_txns(txn for txn in self._aborted_txns if txn.last_offset < end_offset),
            "read": self.encode_read_index(segment_id, self._aborted_txns),
        }
        sections, position = {}, 0
        for name in INDEX_SECTIONS:
            sections[name] = IndexSection(position, len(contents[name]), crc32c(contents[name]))
            position += len(contents[name])
        segment = self.describe(partition, segment_id)._replace(
            read_index_position=sections["read"].position, read_index_size=sections["read"].size
        )
        return UploadedIndexes(segment, b"".join(contents[name] for name in INDEX_SECTIONS), sections)


class _IndexCollector:
    """Builds the chunks, the offset index and the time index of consecutive batches."""

    def __init__(self, base_offset: int, interval_bytes: int) -> None:
        self._base_offset = base_offset
        self._interval_bytes = max(interval_bytes, 4096)  # a denser index could be a tenth of the segment
        self._update = IndexUpdate([], [], 0, NO_TIMESTAMP, base_offset)
        self._indexed_timestamp = NO_TIMESTAMP
        self._time_index = bytearray()
        self.offset_index = bytearray()
        self.chunks: list[Chunk] = []
        self.size = 0

    @property
    def largest_timestamp(self) -> int:
        return self._update.largest_timestamp

    def add(self, data: bytes, batches: list[BatchLocation]) -> None:
        if not batches:
            return
        previous = self._update
        self._update = compute_index_entries(
            batches,
            self.size,
            len(data),
            interval_bytes=self._interval_bytes,
            bytes_since_index=previous.bytes_since_index,
            largest=(previous.largest_timestamp, previous.offset_of_largest_timestamp),
            last_indexed_timestamp=self._indexed_timestamp,
            free_slots=(len(batches), len(batches)),
        )
        for offset, position in self._update.offset_entries:
            self.offset_index += OFFSET_ENTRY.pack(offset - self._base_offset, position)
        for timestamp, offset in self._update.time_entries:
            self._time_index += TIME_ENTRY.pack(timestamp, offset - self._base_offset)
            self._indexed_timestamp = timestamp
        self._add_chunks(memoryview(data), batches)
        self.size += len(data)

    def _add_chunks(self, data: memoryview, batches: list[BatchLocation]) -> None:
        """Extend the last chunk with the batches that fit, and put the others into new chunks."""
        first = 0
        while first < len(batches):
            start = batches[first][0]
            chunk = self.chunks[-1] if self.chunks else None
            if chunk is None or chunk.size + _end_position(data, batches, first) - start > CHUNK_BYTES:
                chunk = Chunk(0, NO_TIMESTAMP, self.size + start, 0, 0)
                self.chunks.append(chunk)
            limit = start + CHUNK_BYTES - chunk.size
            stop = len(batches) if len(data) <= limit else max(first + 1, bisect_left(batches, (limit + 1,)) - 1)
            end = _end_position(data, batches, stop - 1)
            timestamp = max(chunk.max_timestamp, *map(itemgetter(2), batches[first:stop]))
            crc = crc32c(data[start:end], chunk.crc)
            self.chunks[-1] = Chunk(batches[stop - 1][1] + 1, timestamp, chunk.position, chunk.size + end - start, crc)
            first = stop

    def final_time_index(self) -> bytes:
        timestamp, offset = self._update.largest_timestamp, self._update.offset_of_largest_timestamp
        is_indexed = timestamp <= self._indexed_timestamp
        return bytes(self._time_index) + (b"" if is_indexed else TIME_ENTRY.pack(timestamp, offset - self._base_offset))


def _end_position(data: memoryview, batches: list[BatchLocation], index: int) -> int:
    return batches[index + 1][0] if index + 1 < len(batches) else len(data)


def plan_range_uploads(log: PartitionLog, start_offset: int, end_offset: int) -> list[tuple[RangeUpload, bytes]]:
    """Return an upload and the `.txnindex` content for each local segment in a range. Raises like `RangeUpload`."""
    state, uploads = log._state, []
    state.ensure_local(start_offset)
    for segment in state.segments.overlapping(start_offset, end_offset):
        first, end = max(start_offset, segment.base_offset), min(end_offset, state.segment_end_offset(segment))
        if first < end:
            batches = RangeUpload(log, OffsetRange(first, end))
            uploads.append((batches, state.with_storage_errors("read", segment.txn_index.read_intact)))
    return uploads
