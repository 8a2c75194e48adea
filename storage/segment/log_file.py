"""The `.log` file of a segment: consecutive record batches with no file header.

The logical size, the total size of the batches, is kept in memory, because a preallocated file may be longer. Reads
never go beyond the logical size. Scans read forward in large chunks (windows) to avoid a system call per batch.

A preallocated file reserves space before its first append and uses direct I/O if the file system supports it (see
`direct_io`). Reads, fsyncs and truncations always use a second handle without O_DIRECT. Direct writes can be deferred:
the appends then stay in memory, "unwritten", until another thread writes them. A buffered file defers its writes in the
same way after a very large batch, until all of its appends are written.

A buffered file can also coalesce the small appends that a journal protects, and write them with one system call. Unlike
unwritten appends, they can be acknowledged and read. `write_coalesced` must precede any use of the file by its path.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Set
from contextlib import suppress
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, final
from zlib import crc32

from odradek.protocol.records.batch import (
    CODEC_MASK,
    CRC_DATA_START,
    CRC_OFFSET,
    HEADER,
    HEADER_SIZE,
    LOG_APPEND_TIME_BIT,
    LOG_OVERHEAD,
    MAGIC_OFFSET,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    MIN_LEGACY_LENGTH,
    BatchHeader,
    header_from_fields,
    to_bytes,
)
from odradek.protocol.records.compression import decompress
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.protocol.records.varint import read_int32, read_int64
from odradek.protocol.records.view import RecordView, view_records
from odradek.storage.env.fs import Buffer, DirectFile, File, FileSystem
from odradek.storage.env.sectors import BadSector, salvage
from odradek.storage.errors import DISK_FAILURE_ERRNOS, DiskFull
from odradek.storage.segment.direct_io import MAX_COPIED_BYTES, DirectAppender, DirectWrite, try_reserve
from odradek.storage.segment.open_files import OpenSegmentHandle
from odradek.storage.segment.region import FileRegion, MemoryRegion, Region
from odradek.storage.types import BATCHES_TO_RETAIN

if TYPE_CHECKING:
    from mypy_extensions import i64

HEADER_WINDOW_BYTES: Final = 8192  # two index intervals, so a scan from an index entry usually needs one read
BATCH_WINDOW_BYTES: Final = 1 << 20  # recovery and replay read whole batches
_ANY_BATCH_BYTES: Final = 1 << 32
_CRC_COPY_BYTES: Final = 8192  # below this size, copying a batch costs less than creating a memoryview

logger: Final = logging.getLogger(__name__)

_OFFSET_FIELDS: Final = Struct(">qi4xb6xi")  # base offset, length, magic, last offset delta
_LEGACY_HEADER: Final = Struct(">qiIbb")  # offset, size, crc, magic, attributes
_INT64: Final = Struct(">q")
_LEGACY_TIMESTAMP_OFFSET: Final = 18
_LEGACY_CRC_START: Final = 16
MIN_LEGACY_SIZE: Final = LOG_OVERHEAD + MIN_LEGACY_LENGTH

BatchCallback = Callable[[BatchHeader, memoryview], None]
"""Receives a batch's header and bytes. Each producer's batches arrive in log order.

The callback may read the bytes only for a control batch, and only during the call.
"""

Holes = tuple[tuple[int, int], ...]
"""The ascending (start, end) positions of the known damaged ranges of a file."""

_MAX_FILTERED_PRODUCERS: Final = 10_000
_NO_BLOCKS: Final[frozenset[int]] = frozenset()
_NO_BYTES: Final = memoryview(b"")


class Preallocation(NamedTuple):
    """The disk space to reserve for a preallocated `.log`, and the memory for caching its latest appends."""

    reserve_bytes: int
    cache_bytes: int


class WriteQueue:
    """A log's `.log` files that have unwritten appends, in write order (oldest first)."""

    __slots__ = ("files", "is_deferred", "max_inline_bytes", "written_end_offset")

    def __init__(self) -> None:
        self.is_deferred = False  # if false, every append is written synchronously
        self.max_inline_bytes = _ANY_BATCH_BYTES  # a client's larger batch is deferred even without direct I/O
        self.files: list[LogFile] = []  # usually empty; files add and remove themselves
        self.written_end_offset = 0  # meaningful only while files is not empty; updated by LogDirectWrites


class AppendTarget(Protocol):
    """The destination of appended bytes."""

    def write_at(self, data: Buffer, position: int) -> None:
        """Write all of `data` at `position`, the logical end of the file, or raise. The write may be deferred."""
        ...


class LogFile:
    """One `.log` file, opened on first use. Comparable to Kafka's FileRecords.

    Args:
        size: Logical size in bytes.
        preallocation: Enables preallocation and direct I/O; None for buffered I/O.
        queue: The log's queue of deferred writes, or None to write synchronously.
        holes: The damaged ranges that lookups and scans skip.
    """

    __slots__ = (
        "_coalesced",
        "_coalesced_bytes",
        "_fs",
        "_has_reserved_space",
        "_queue",
        "bad_blocks",
        "direct_appender",
        "file",
        "holes",
        "open_segment_handle",
        "path",
        "preallocation",
        "size",
        "target",
    )

    def __init__(
        self,
        fs: FileSystem,
        path: str,
        size: int = 0,
        preallocation: Preallocation | None = None,
        queue: WriteQueue | None = None,
        holes: Holes = (),
    ) -> None:
        self.holes = holes
        self.bad_blocks: Set[int] = _NO_BLOCKS  # those that `salvage` has found
        self._fs = fs
        self._queue = queue or WriteQueue()
        self.path = path
        self.size = size  # logical end; written by append and truncate
        self.preallocation = preallocation  # replaced by set_preallocation
        self.file: File | None = None  # open while in use
        self.target: AppendTarget | None = None  # the file, or self while there is a `direct_appender`
        self.direct_appender: DirectAppender | None = None  # set during direct I/O or deferred buffered writes
        self._has_reserved_space = False  # whether `trim` has preallocated space to free
        self._coalesced: list[bytes] | None = None  # the last appends, which are not in the file yet
        self._coalesced_bytes = 0
        self.open_segment_handle: OpenSegmentHandle | None = None  # set by LogSegment.track_open_files

    def open(self, *, create: bool = False) -> File:
        """Return the open file, opening it when needed."""
        if self.file is None:
            self.file = self._fs.open(self.path, create=create)
            if self.open_segment_handle is not None:
                self.open_segment_handle.on_opened()
        return self.file

    @property
    def is_direct(self) -> bool:
        """Whether appends use direct I/O. False until the first append."""
        return self.direct_appender is not None and not self.direct_appender.is_buffered

    @property
    def written_bytes(self) -> int:
        """The logical size, excluding unwritten appends."""
        return self.size if self.direct_appender is None else self.direct_appender.written_bytes

    # --- append ---

    def append(self, data: Buffer, max_coalesced_bytes: int = 0) -> int:
        """Append `data` and return its start position. On failure the logical size is unchanged."""
        position, size = self.size, len(data)
        target = self.open_target() if self.target is None else self.target
        may_coalesce = max_coalesced_bytes > 0 and self.direct_appender is None
        if not may_coalesce or self._coalesced_bytes + size > max_coalesced_bytes:
            self.write_coalesced()
        if may_coalesce:
            if self._coalesced is None:
                self._coalesced = []
            self._coalesced.append(to_bytes(data))
            self._coalesced_bytes += size
        else:
            target.write_at(data, position)
        self.size = position + size
        return position

    def write_coalesced(self) -> None:
        """Write the coalesced appends. After an OSError, they remain readable and the call can be repeated."""
        if self._coalesced is not None:
            self.open().write_at(b"".join(self._coalesced), self.size - self._coalesced_bytes)
            self._coalesced, self._coalesced_bytes = None, 0

    def open_target(self) -> AppendTarget:
        """Choose direct or buffered I/O for the following appends and return the target. May raise OSError."""
        self.write_coalesced()
        file = self.open()
        self.target = file
        if self.preallocation is not None:
            self._has_reserved_space = True
            reserve_bytes, cache_bytes = self.preallocation
            direct_file = self._open_direct()
            if direct_file is not None:
                self.direct_appender = DirectAppender(
                    file, direct_file, self.size, reserve_bytes=reserve_bytes, cache_bytes=cache_bytes
                )
                self.target = self
                if self.open_segment_handle is not None:
                    self.open_segment_handle.on_opened()
            elif reserve_bytes:
                try_reserve(file, reserve_bytes)
        if self._queue.files:  # a write must not overtake those of the previous segment
            self._ensure_appender()
        return self.target

    def prepare_large_append(self, batch: Buffer) -> None:
        """Defer the write of the batch that is appended next. The log must have deferred writes enabled.

        Args:
            batch: Above MAX_COPIED_BYTES it is not copied, so its buffer must never be modified or reused.
        """
        if self.target is None:
            self.open_target()
        appender = self._ensure_appender()
        if len(batch) > MAX_COPIED_BYTES:
            appender.borrowed_batch = batch

    def _ensure_appender(self) -> DirectAppender:
        if self.direct_appender is None:
            self.write_coalesced()
            self.direct_appender = DirectAppender(self.open(), None, self.size, reserve_bytes=0, cache_bytes=0)
            self.target = self
        return self.direct_appender

    def _open_direct(self) -> DirectFile | None:
        try:
            return self._fs.open_direct(self.path)
        except OSError as error:
            if error.errno in DISK_FAILURE_ERRNOS:
                raise
            logger.warning("direct I/O unavailable, using buffered I/O path=%s reason=%s", self.path, error)
            return None

    def write_at(self, data: Buffer, position: int) -> None:
        """Append with direct I/O, or keep the data in memory if writes are deferred."""
        appender, queue = self.direct_appender, self._queue
        assert appender is not None and appender.cache.end == position, (self, position)
        if not queue.is_deferred:
            appender.append(data)
            return
        appender.append_deferred(data)
        self._enqueue()

    def _enqueue(self) -> None:
        if self not in self._queue.files:
            self._queue.files.append(self)

    def on_write_completed(self, write: DirectWrite) -> None:
        """Complete a direct write, and stop direct I/O if it was the final write that trims the file.

        Args:
            write: The write, after its `run` returned.
        """
        appender = self.direct_appender
        if appender is None:
            write.release()  # the file was closed meanwhile
            return
        appender.on_write_completed(write)
        if not appender.has_unwritten:
            if write.should_trim:
                self._stop_direct_io()
            elif not appender.is_trim_pending:
                self._dequeue()

    def _dequeue(self) -> None:
        """Leave the queue because nothing is left to write. A buffered file returns to synchronous writes."""
        if self in self._queue.files:
            self._queue.files.remove(self)
        appender = self.direct_appender
        if appender is not None and appender.is_buffered:
            appender.close()
            self.direct_appender = self.target = None

    def set_preallocation(self, preallocation: Preallocation | None) -> None:
        """Change preallocation for subsequent appends. Blocks on disk I/O and may raise OSError."""
        if preallocation == self.preallocation:
            return
        was_preallocated = self.preallocation is not None
        self.preallocation = preallocation
        if preallocation is None:
            self.trim()
        elif self.direct_appender is not None:
            self.direct_appender.is_trim_pending = False
            self.direct_appender.cache.max_bytes = preallocation.cache_bytes
            self.direct_appender.cache.evict(self.direct_appender.written_bytes)
            if not self.direct_appender.has_unwritten:
                self._dequeue()
        elif not was_preallocated:
            self.target = None

    def trim(self) -> None:
        """Truncate a preallocated file to its logical size and stop direct I/O.

        If there are unwritten appends, the next deferred write does this instead. Blocks on disk I/O and may raise
        OSError.
        """
        appender = self.direct_appender
        if appender is not None and appender.has_unwritten:
            appender.is_trim_pending = True
            self._enqueue()
        elif self._has_reserved_space:
            self.open().truncate(self.size)
            self._stop_direct_io()

    def _stop_direct_io(self) -> None:
        if self.direct_appender is not None:
            self.direct_appender.close()
        self.direct_appender = self.target = None
        self._has_reserved_space = False
        self._dequeue()

    # --- read ---

    def region(self, position: int, end: int) -> Region:
        """Return a byte range as a file region, or as a memory region if the bytes are cached.

        Args:
            position: Start of the range.
            end: End of the range, exclusive; at most the logical size.

        Returns:
            A region that the caller must release. A file region keeps the file open until then.
        """
        assert 0 <= position <= end <= self.size, (position, end, self.size)
        appender = self.direct_appender
        if appender is not None and (position >= appender.cache.start or end > appender.written_bytes):
            return MemoryRegion(appender.read(position, end), position)
        if position < self.size - self._coalesced_bytes < end:
            with suppress(DiskFull):  # consumers continue on a full disk
                self.write_coalesced()
        if end > self.size - self._coalesced_bytes:
            return MemoryRegion(self.read(position, end - position), position)
        return FileRegion(self.file or self.open(), position, end - position)

    def read(self, position: int, size: int) -> bytes:
        """Return up to `size` bytes, none beyond the logical end.

        Args:
            position: Byte position to read from.
            size: Maximum number of bytes.
        """
        size = min(size, self.size - position)
        if self.direct_appender is not None:
            return self.direct_appender.read(position, position + size)
        file_bytes = self.size - self._coalesced_bytes - position  # negative if the range starts in memory
        if self._coalesced is None or size <= file_bytes:
            return (self.file or self.open()).read_at(size, position)
        self._coalesced = [b"".join(self._coalesced)]
        head = self.open().read_at(file_bytes, position) if file_bytes > 0 else b""
        return head if len(head) < file_bytes else head + self._coalesced[0][max(-file_bytes, 0) : size - file_bytes]

    def salvage(self, position: int, size: int) -> bytes:
        """Like `read`, but with invalid bytes in place of bad sectors, which are added to `bad_blocks`."""
        if not self.bad_blocks:
            try:
                return self.read(position, size)
            except BadSector:
                pass
        bad_blocks = set(self.bad_blocks)
        size = min(size, self.size - position)
        data = salvage(lambda count, start: self.read(start, count), size, position, bad_blocks)
        self.bad_blocks = bad_blocks
        return data

    def find_batch(self, offset: int, position: int) -> int | None:
        """Find the first batch whose last offset is at or above `offset`.

        Args:
            position: Batch boundary to search forward from.

        Returns:
            The position of the batch, or None if there is none.

        Raises:
            CorruptBatch: A batch length is invalid.
        """
        unpack = _OFFSET_FIELDS.unpack_from
        while position < self.size:
            position, end = intact_span(self.holes, position, self.size)
            window = self._read_window(position, HEADER_SIZE, HEADER_WINDOW_BYTES)
            if len(window) < HEADER_SIZE:
                if len(window) < MIN_LEGACY_SIZE:
                    return None
                window += bytes(HEADER_SIZE)  # a legacy message may be shorter than the struct
            window_pos, max_header_pos = 0, len(window) - _OFFSET_FIELDS.size
            while window_pos <= max_header_pos and position + window_pos < end:
                base_offset, length, magic, last_offset_delta = unpack(window, window_pos)
                if (base_offset + last_offset_delta if magic >= MAGIC_V2 else base_offset) >= offset:
                    return position + window_pos
                if length < MIN_LEGACY_LENGTH:
                    raise CorruptBatch(
                        f"invalid batch length {length} at position {position + window_pos} of {self.path}"
                    )
                window_pos += length + LOG_OVERHEAD
            position += window_pos
        return None

    def first_and_last_batch_ends(self, position: int, limit: int) -> tuple[int, int]:
        """Find where the batch at `position` ends, and where the last batch within `limit` ends.

        Args:
            position: Byte position of the first batch.
            limit: Byte position that the last batch must not extend beyond.

        Returns:
            The two end positions. If the first batch extends beyond `limit`, the first value is still its end, and the
            second value is `position`.

        Raises:
            CorruptBatch: A batch length is invalid.
        """
        first_end = window_start = position
        end = intact_span(self.holes, position, self.size)[1]
        while window_start < end:
            window = self._read_window(window_start, LOG_OVERHEAD, HEADER_WINDOW_BYTES)
            window_pos = 0
            while window_pos + LOG_OVERHEAD <= len(window) and window_start + window_pos < end:
                length: int = read_int32(window, window_pos + 8)
                if length < MIN_LEGACY_LENGTH:
                    raise CorruptBatch(
                        f"invalid batch length {length} at position {window_start + window_pos} of {self.path}"
                    )
                batch_end = window_start + window_pos + length + LOG_OVERHEAD
                if first_end == position:
                    first_end = batch_end
                if batch_end > limit:
                    return first_end, window_start + window_pos
                window_pos += length + LOG_OVERHEAD
            if window_pos == 0:
                break
            window_start += window_pos
        return first_end, min(window_start, self.size)

    def base_offset_at(self, position: int) -> int:
        """Read the offset field of a batch.

        Args:
            position: Byte position of the batch.

        Returns:
            The base offset of a v2 batch, or the last offset of a v0 or v1 message.
        """
        offset: int = _INT64.unpack(self.read(position, 8))[0]
        return offset

    def header_at(self, position: int) -> BatchHeader:
        """Read and parse a batch header in any message format.

        Args:
            position: Byte position of the batch.

        Returns:
            The header. For a v0 or v1 message, the base offset is its last offset.

        Raises:
            CorruptBatch: The header is incomplete or invalid.
        """
        return parse_header_any_magic(self.read(position, HEADER_SIZE), 0)

    def headers(self, position: int = 0) -> Iterator[tuple[int, BatchHeader]]:
        """Yield (position, header) for each batch. A last batch whose body is truncated is skipped.

        Args:
            position: Byte position of the first batch.

        Raises:
            CorruptBatch: A header is truncated or invalid, or the file is shorter than its logical size.
        """
        for batch in self.batches(position, window_bytes=HEADER_WINDOW_BYTES, max_buffered_bytes=0):
            yield batch.position, batch.header()

    def batches(
        self, position: int = 0, *, window_bytes: int = BATCH_WINDOW_BYTES, max_buffered_bytes: int = _ANY_BATCH_BYTES
    ) -> Iterator[BatchView]:
        """Yield each batch without checking its CRC, except a last one whose body is truncated. Blocks on disk I/O.

        Args:
            position: Batch boundary to start from.
            window_bytes: Read size; exceeded for a larger batch.
            max_buffered_bytes: For a batch above this size, only the header is guaranteed to be in the view's buffer.

        Raises:
            CorruptBatch: A header is truncated or invalid, or the file is shorter than its logical size.
        """
        end, window, start = self.size, b"", 0
        while position < end:
            if self.holes and (intact_position := intact_span(self.holes, position, end)[0]) > position:
                position, window, start = intact_position, b"", 0
                continue
            header_size = min(HEADER_SIZE, end - position)
            if start + header_size > len(window):
                window, start = self._read_at_least(header_size, position, window_bytes), 0
            batch = BatchView(window, start, position)
            size = batch.size
            if position + size > end:
                return
            if start + size > len(window) and size <= max_buffered_bytes:
                # Large batches are read one at a time, because a partial batch at the end of a window is read twice.
                read_size = size + HEADER_SIZE if size > window_bytes // 8 else window_bytes
                window, start = self._read_at_least(size, position, read_size), 0
                batch = BatchView(window, start, position)
            yield batch
            start += size
            position += size

    def _read_at_least(self, min_size: int, position: int, size: int) -> bytes:
        data = self._read_window(position, min_size, max(min_size, size))
        if len(data) < min_size:
            raise CorruptBatch(f"{self.path} is shorter than its expected size of {self.size} bytes")
        return data

    def _read_window(self, position: int, min_size: int, size: int) -> bytes:
        """Read up to `size` bytes, but not into known damage, which may be a bad sector."""
        if self.holes:
            size = max(min(size, intact_span(self.holes, position, self.size)[1] - position), min_size)
        return self.read(position, size)

    def truncate(self, size: int) -> None:
        """Truncate the file and its logical size to `size` bytes.

        Args:
            size: The new size, which must be on a batch boundary.
        """
        appender = self.direct_appender
        if appender is None:
            kept = b"".join(self._coalesced or [])[: max(size - self.size + self._coalesced_bytes, 0)]
            self.open().truncate(size - len(kept))
            self._coalesced, self._coalesced_bytes = [kept] if kept else None, len(kept)
        elif not appender.try_truncate_unwritten(size):
            self.open().truncate(size)
            appender.rewind(size)
        self.size = size
        if appender is not None and not self.has_pending_writes:
            self._dequeue()

    def close(self) -> None:
        """Close the file and discard unwritten appends. Coalesced appends stay in memory.

        The descriptor stays open while a region or flush still uses it.
        """
        if self.direct_appender is not None:
            self.direct_appender.close()
            self._dequeue()
        self.direct_appender = self.target = None
        if self.file is not None:
            self.file.close()
            self.file = None
        self.untrack_if_closed()

    def untrack_if_closed(self) -> None:
        """Remove the segment from the open segment cache unless the `.log` is open."""
        if self.file is None and self.open_segment_handle is not None:
            self.open_segment_handle.on_closed()

    @property
    def has_pending_writes(self) -> bool:
        """Whether a deferred write or trim is outstanding."""
        return self.direct_appender is not None and (
            self.direct_appender.has_unwritten or self.direct_appender.is_trim_pending
        )


def intact_span(holes: Holes, position: int, size: int) -> tuple[int, int]:
    """Return the first range without known damage at or after a position.

    Args:
        holes: The file's damaged ranges.
        position: A batch boundary, or the start of a damaged range.
        size: The size of the file. Both results equal it if nothing intact remains.
    """
    if holes:
        for index in range(bisect_left(holes, (position, 0)), len(holes)):
            start, end = holes[index]
            if start > position:
                return position, start
            position = end
    return position, size


@final
class BatchView:
    """A batch of any message format in a read buffer. When compiled, it is much cheaper to create than a BatchHeader.

    The attributes are not native integers, so that arithmetic on corrupt values cannot wrap around.

    Args:
        buffer: Data that contains at least the header. All methods but `header` need the whole batch.
        start: Position of the batch in `buffer`.
        position: Position of the batch in its file.

    Raises:
        CorruptBatch: The header is incomplete, or its length or magic is invalid.
    """

    def __init__(self, buffer: bytes, start: i64 = 0, position: int = 0) -> None:
        self.buffer = buffer
        self.start: int = start
        self.position = position
        length = read_int32(buffer, start + 8) if start + HEADER_SIZE <= len(buffer) else 0
        if length >= MIN_BATCH_LENGTH and buffer[start + MAGIC_OFFSET] == MAGIC_V2:
            self.is_legacy = False
            self.size: int = length + LOG_OVERHEAD
            self.base_offset: int = read_int64(buffer, start)
            self.leader_epoch: int = read_int32(buffer, start + 12)
            self.attributes = buffer[start + 22]  # the high byte is unused
            self.last_offset = self.base_offset + int(read_int32(buffer, start + 23))
            self.max_timestamp: int = read_int64(buffer, start + 35)
            self.producer_id: int = read_int64(buffer, start + 43)
            self.record_count: int = read_int32(buffer, start + 57)
        else:
            header = parse_header_any_magic(buffer, start)
            self.is_legacy = True
            self.size, self.attributes, self.max_timestamp = header.size_bytes, header.attributes, header.max_timestamp
            self.base_offset = self.last_offset = header.last_offset
            self.leader_epoch = self.producer_id = -1
            self.record_count = 1

    def header(self) -> BatchHeader:
        """Parse the complete header."""
        return parse_header_any_magic(self.buffer, self.start)

    def data(self) -> memoryview:
        """Return the encoded batch without copying it."""
        return memoryview(self.buffer)[self.start : self.start + self.size]

    def has_valid_crc(self) -> bool:
        """Return whether the CRC matches."""
        if self.is_legacy:
            return has_valid_crc(self.header(), self.data())
        start, end = self.start + CRC_DATA_START, self.start + self.size
        crc = crc32c(self.buffer[start:end] if self.size <= _CRC_COPY_BYTES else memoryview(self.buffer)[start:end])
        return crc == read_int32(self.buffer, self.start + CRC_OFFSET) & 0xFFFFFFFF

    def records(self, max_size: int) -> Iterator[RecordView]:
        """Iterate over the records of a v2 batch, decompressing them if necessary.

        Args:
            max_size: Limit on the decompressed size, in bytes.

        Raises:
            RecordsError: The batch has another format, is malformed or exceeds `max_size`.
        """
        if self.is_legacy:
            raise CorruptBatch(f"magic {self.header().magic} is not 2")
        codec, start, end = self.attributes & CODEC_MASK, self.start + HEADER_SIZE, self.start + self.size
        if not codec:
            return view_records(self.buffer, self.record_count, start, end)
        data = decompress(codec, self.buffer[start:end], max_size=max_size)
        return view_records(data, self.record_count, 0, len(data))


def find_last_batch(data: bytes) -> BatchView | None:
    """Return the last complete batch in the result of a log read, or None if there is none.

    Args:
        data: Consecutive v2 batches, of which the last may be truncated.

    Raises:
        CorruptBatch: A header is invalid.
    """
    last, start = None, 0
    while start + HEADER_SIZE <= len(data):
        batch = BatchView(data, start)
        start += batch.size
        if start <= len(data):
            last = batch
    return last


class ProducerBatchFilter:
    """Keeps each producer's last batch headers during a scan, so that the batches before them need no replay.

    The producer state depends only on a producer's first batch, its control batches and its last BATCHES_TO_RETAIN data
    batches. If a data batch's producer has an entry in `headers_by_producer`, the scan appends the header there, which
    drops the oldest one. The scan calls `emit` for any other batch of a producer, and `drain_all` at the end.

    Args:
        on_batch: Called with each batch that must be replayed.
    """

    __slots__ = ("_on_batch", "headers_by_producer")

    def __init__(self, on_batch: BatchCallback) -> None:
        self._on_batch = on_batch
        # The key is the producer ID, bitwise inverted for transactional batches.
        self.headers_by_producer: dict[int, deque[tuple[int, ...]]] = {}

    def emit(self, header: BatchHeader, batch: memoryview) -> None:
        """Pass the headers kept for this batch's producer to the callback, and then the batch itself.

        Args:
            batch: The encoded batch, which the callback reads only for control batches.
        """
        key = ~header.producer_id if header.is_transactional else header.producer_id
        if len(self.headers_by_producer) >= _MAX_FILTERED_PRODUCERS:
            self.drain_all()
        self._drain(key)
        self._drain(~key)
        self._on_batch(header, batch)
        if header.producer_id >= 0 and not header.is_control:
            self.headers_by_producer[key] = deque(maxlen=BATCHES_TO_RETAIN)

    def drain_all(self) -> None:
        """Pass the headers kept for all producers to the callback."""
        for key in tuple(self.headers_by_producer):
            self._drain(key)

    def _drain(self, key: int) -> None:
        for fields in self.headers_by_producer.pop(key, ()):
            self._on_batch(header_from_fields(fields), _NO_BYTES)


def parse_header_any_magic(buffer: Buffer, position: int) -> BatchHeader:
    """Parse the header of a v2 batch or of a legacy (v0 or v1) message.

    Args:
        buffer: Bytes read from a `.log` file.
        position: Start of the batch in `buffer`.

    Returns:
        The header. For a legacy message, the base offset is its last offset.

    Raises:
        CorruptBatch: The header is incomplete, or its length or magic is invalid.
    """
    if len(buffer) - position >= HEADER_SIZE:
        header = header_from_fields(HEADER.unpack_from(buffer, position))
        if header.magic == MAGIC_V2 and header.batch_length >= MIN_BATCH_LENGTH:
            return header
    if len(buffer) - position < MIN_LEGACY_SIZE:
        raise CorruptBatch(f"{len(buffer) - position} bytes are too few for a batch")
    offset, length, crc, magic, attributes = _LEGACY_HEADER.unpack_from(buffer, position)
    if length < MIN_LEGACY_LENGTH or not 0 <= magic < MAGIC_V2:
        raise CorruptBatch(f"invalid header: batch length {length}, magic {magic}")
    timestamp = -1
    if magic == 1 and len(buffer) - position >= _LEGACY_TIMESTAMP_OFFSET + 8:
        timestamp = _INT64.unpack_from(buffer, position + _LEGACY_TIMESTAMP_OFFSET)[0]
    attributes &= CODEC_MASK | LOG_APPEND_TIME_BIT  # the other bits are undefined before v2
    return BatchHeader(offset, length, -1, magic, crc, attributes, 0, timestamp, timestamp, -1, -1, -1, 1)


def has_valid_crc(header: BatchHeader, batch: memoryview) -> bool:
    """Return whether the CRC of a complete batch or legacy message matches its header.

    Args:
        batch: The whole encoded batch, including the header.
    """
    if header.magic == MAGIC_V2:
        return crc32c(batch[CRC_DATA_START:]) == header.crc
    return crc32(batch[_LEGACY_CRC_START:]) == header.crc
