"""Log segments, their snapshots and the ordered collection of a log's segments.

A segment is a `.log` file and three indexes, named after the base offset. Its invariants are:

- Every offset is in [base_offset, base_offset + 2^31 - 1].
- The indexes refer only to batches in the `.log`.
- Index files have their maximum size only while the segment is active.

A segment is sealed once it has rolled and takes no more appends. Sealed segments open files and load indexes lazily, so
idle ones use no descriptors and almost no memory.

Source: Kafka's LogSegment.
"""

from __future__ import annotations

import logging
import os.path
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from enum import Enum
from typing import Final, NamedTuple

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import NO_TIMESTAMP
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.fs import Buffer, File, FileSystem
from odradek.storage.env.sectors import BadSector
from odradek.storage.errors import CorruptIndex, DiskBusy, IndexTooSmall
from odradek.storage.segment.damage import BAD_SECTOR, DamagedRange
from odradek.storage.segment.indexes import (
    MAX_INDEX_INTERVAL_BYTES,
    MAX_RELATIVE_OFFSET,
    OFFSET_ENTRY,
    TIME_ENTRY,
    BatchLocation,
    OffsetIndex,
    TimeIndex,
    compute_index_entries,
)
from odradek.storage.segment.log_file import HEADER_WINDOW_BYTES, Holes, LogFile, Preallocation, WriteQueue, intact_span
from odradek.storage.segment.names import (
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SEGMENT_SUFFIXES,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    segment_file_name,
)
from odradek.storage.segment.open_files import OpenSegmentCache, OpenSegmentHandle
from odradek.storage.segment.scan import IndexBuilder, OffsetOverflow
from odradek.storage.segment.txn_index import TransactionIndex

# The size of the smallest legacy message. It bounds the number of batches, and so of index entries, in a segment.
MIN_BATCH_BYTES: Final = 26

logger: Final = logging.getLogger(__name__)


# Maximum sealed segments with open files per log. Lagging consumers read only a few old segments at a time.
MAX_OPEN_SEALED_SEGMENTS: Final = 4


class TimeIndexState(Enum):
    """Whether a segment's time index and largest timestamp are known to match its batches."""

    VERIFIED = "built from or spot-checked against the batches by this process"
    UNVERIFIED = "loaded from an existing time index"
    INVALID = "inconsistent with the batches, or built from a corrupt segment"


class SegmentSnapshot(NamedTuple):
    """An immutable snapshot of a segment, for reads outside the event loop thread.

    The files have at least these sizes as long as the segment stays in the log with the same suffix.
    """

    directory: str
    base_offset: int
    file_suffix: str
    renamed_extensions: tuple[str, ...]
    log_bytes: int
    index_bytes: int
    time_index_bytes: int
    largest_timestamp: int | None
    """None if the time index has not been loaded."""
    offset_of_largest_timestamp: int
    time_index_state: TimeIndexState
    holes: Holes = ()

    def path(self, extension: str) -> str:
        """Return the path of the segment file with this extension.

        Args:
            extension: The file type, such as `.log` or `.index`.
        """
        suffix = "" if extension in self.renamed_extensions else self.file_suffix
        return os.path.join(self.directory, segment_file_name(self.base_offset, extension, suffix))


def check_index_size(config: LogConfig) -> None:
    """Check that a segment can be created with the configured index size.

    Raises:
        IndexTooSmall: segment.index.bytes cannot hold one entry.
    """
    needed_bytes = max(OFFSET_ENTRY.size, TIME_ENTRY.size)
    if config.segment_index_bytes < needed_bytes:
        raise IndexTooSmall(config.segment_index_bytes, needed_bytes)


def describe_index_error(error: CorruptIndex | BadSector) -> tuple[str, str]:
    """Return the path of an index that must be rebuilt, and the reason."""
    return (error.path, error.reason) if isinstance(error, CorruptIndex) else (error.filename, BAD_SECTOR)


class LogSegment:
    """One segment of a log. The constructor performs no I/O.

    Args:
        directory: The partition directory.
        base_offset: The lowest offset the segment may contain.
        config: Log config. Only preallocation can be changed later.
        created_ms: Creation time in epoch ms, used for rolling if the first batch has no timestamp.
        jitter_ms: Amount subtracted from segment.ms.
        log_size: Size in bytes of an existing `.log`.
        queue: The log's queue of deferred writes, or None to write synchronously.
    """

    __slots__ = (
        "_config",
        "_fs",
        "_unloaded_index_sizes",
        "appended_ms",
        "base_offset",
        "bytes_since_index",
        "created_ms",
        "damage",
        "directory",
        "file_suffix",
        "index_interval_bytes",
        "is_active",
        "is_check_requested",
        "is_checked",
        "is_index_full",
        "is_trusted",
        "jitter_ms",
        "largest_timestamp",
        "log",
        "offset_index",
        "offset_of_largest_timestamp",
        "open_txns",
        "page_cache_position",
        "renamed_extensions",
        "rolling_timestamp",
        "time_index",
        "time_index_state",
        "txn_index",
        "writeback_threshold",
    )

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        base_offset: int,
        config: LogConfig,
        *,
        created_ms: int,
        jitter_ms: int,
        log_size: int = 0,
        queue: WriteQueue | None = None,
    ) -> None:
        self._fs = fs
        self._config = config
        self.directory = directory
        self.base_offset = base_offset
        self.index_interval_bytes = min(config.index_interval_bytes, MAX_INDEX_INTERVAL_BYTES)
        self.created_ms = created_ms
        self.appended_ms = 0  # the time of the latest append, for the disk budget; 0 if it is not known yet
        self.jitter_ms = jitter_ms  # sampled once so that roll decisions are consistent
        self.file_suffix = ""  # set while the files are being deleted or swapped in
        self.renamed_extensions: tuple[str, ...] = ()  # the files that no longer have file_suffix
        self.is_active = False
        self.is_index_full = False  # an index cannot take another batch's entry, so the log must roll
        # See odradek.storage.log.integrity.
        self.damage: tuple[DamagedRange, ...] = ()
        self.is_trusted = True  # this process has written or scanned the segment
        self.is_checked = False  # a SegmentCheck has completed
        self.is_check_requested = False
        # (producer ID, first offset) of the transactions that continue in the next segment; None if unknown.
        self.open_txns: tuple[tuple[int, int], ...] | None = None
        path, index_bytes = self._path(LOG_SUFFIX), config.segment_index_bytes
        self.log = LogFile(fs, path, log_size, _preallocation_from_config(config), queue)
        self.offset_index = OffsetIndex(fs, path, base_offset, index_bytes)
        self.time_index = TimeIndex(fs, path, base_offset, index_bytes)
        self.txn_index = TransactionIndex(fs, path, base_offset)
        self._unloaded_index_sizes: tuple[int, int] | None = None  # file sizes; None once the indexes are loaded
        self.rolling_timestamp = NO_TIMESTAMP  # max timestamp of the first batch; -1 if unknown or absent
        self.largest_timestamp = NO_TIMESTAMP  # valid after ensure_indexes_loaded
        self.offset_of_largest_timestamp = base_offset  # last offset of the batch with largest_timestamp
        self.time_index_state = TimeIndexState.VERIFIED  # also updated by delivery.timestamp_scan
        self.bytes_since_index = 0  # bytes appended after the newest offset index entry
        self.writeback_threshold = LONG_MAX  # The `.log` size at which the next background fsync (writeback) is due.
        # The `.log` position up to which pages have already been added to the PageCacheBudget, or need not be. Updated
        # by LogState after each fsync.
        self.page_cache_position = 0

    def track_open_files(self, open_files: OpenSegmentCache) -> None:
        """Register with the open segment cache, which may then close the files whenever they are idle."""
        self._set_open_segment_handle(OpenSegmentHandle(open_files, self))

    def untrack_open_files(self) -> None:
        """Leave the open segment cache, whose handle would keep a discarded segment in a reference cycle."""
        if self.log.open_segment_handle is not None:
            self.log.open_segment_handle.on_closed()
            self._set_open_segment_handle(None)

    def _set_open_segment_handle(self, handle: OpenSegmentHandle | None) -> None:
        self.log.open_segment_handle = self.txn_index.open_segment_handle = handle
        self.offset_index.file.open_segment_handle = self.time_index.file.open_segment_handle = handle

    # --- lifecycle and index loading ---

    def create_files(self) -> None:
        """Create the empty files of a new active segment, replacing any existing ones.

        Raises:
            IndexTooSmall: segment.index.bytes cannot hold one entry.
            OSError: A file operation failed.
        """
        check_index_size(self._config)
        for extension in SEGMENT_SUFFIXES:
            self._fs.unlink(self._path(extension))
        self.log.open(create=True)
        self.log.close()
        self.activate()

    def create_log_file(self) -> None:
        """Like `create_files`, in a new directory that is never recovered. Each index is created by its first write."""
        check_index_size(self._config)
        self.log.open(create=True)
        self.log.close()
        self.offset_index.file.writable = self.time_index.file.writable = True
        self._mark_active()

    def set_index_sizes(self, index_size: int, time_index_size: int, txn_index_size: int) -> None:
        """Record the index file sizes in bytes from the directory listing, for lazy loading.

        Args:
            index_size: Size of the `.index` file; 0 if it is missing.
            time_index_size: Size of the `.timeindex` file; 0 if it is missing.
            txn_index_size: Size of the `.txnindex` file; 0 if it is missing.
        """
        self._unloaded_index_sizes = (index_size, time_index_size)
        self.txn_index.load(txn_index_size)

    def has_invalid_index_sizes(self) -> bool:
        """Return whether the sizes given to `set_index_sizes` show that an index is missing or corrupt."""
        if self._unloaded_index_sizes is None:
            return False
        index_size, time_index_size = self._unloaded_index_sizes
        if index_size % OFFSET_ENTRY.size or time_index_size % TIME_ENTRY.size:
            return True
        is_incomplete = self._is_time_entry_missing(time_index_size) or (
            self.log.size > 0 and not self._fs.exists(self.offset_index.file.path)
        )
        return is_incomplete or index_size // OFFSET_ENTRY.size > self.log.size // MIN_BATCH_BYTES

    def ensure_indexes_loaded(self) -> None:
        """Load and check the indexes on first use, rebuilding corrupt ones synchronously.

        Raises:
            OSError: A file operation failed.
        """
        sizes = self._unloaded_index_sizes
        if sizes is None:
            return
        try:
            self.offset_index.load(sizes[0])
            self.offset_index.sanity_check(self.log.size)
            self.time_index.load(sizes[1])
            self.time_index.sanity_check()
            if self._is_time_entry_missing(sizes[1]):
                raise CorruptIndex(self.time_index.file.path, "final entry is missing")
            if self.time_index.is_zeroed and self._is_first_timestamp_after(0):
                raise CorruptIndex(self.time_index.file.path, "contains only zeros")
        except (CorruptIndex, BadSector) as error:
            path, reason = describe_index_error(error)
            logger.warning("rebuilding index path=%s reason=%s", path, reason)
            try:
                self.rebuild_indexes()
            except OSError:
                self._unloaded_index_sizes = (1, 1)  # invalid sizes, so that the next call repeats the rebuild
                raise
            return
        self.largest_timestamp = self.time_index.last_timestamp
        self.offset_of_largest_timestamp = self.time_index.last_offset
        # Mark the indexes as loaded last, so that the next call retries after a failure.
        self._unloaded_index_sizes, self.time_index_state = None, TimeIndexState.UNVERIFIED

    def _is_time_entry_missing(self, time_index_size: int) -> bool:
        """Return whether the time index is missing, or is empty although the first batch has a timestamp.

        An empty time index is normal for v0 messages, which have no timestamps.
        """
        if time_index_size or not self.log.size:
            return False
        if not self._fs.exists(self.time_index.file.path):
            return True
        return self._is_first_timestamp_after(NO_TIMESTAMP)

    def _is_first_timestamp_after(self, timestamp: int) -> bool:
        """Return whether the first batch is newer than `timestamp` or is corrupt."""
        try:
            return self.first_timestamp() > timestamp
        except (CorruptBatch, BadSector):
            return True

    def activate(self) -> None:
        """Prepare for appends by extending the index files to their maximum size."""
        self.ensure_indexes_loaded()
        max_bytes = self._config.segment_index_bytes
        self.offset_index.file.make_writable(max_bytes)
        self.time_index.file.make_writable(max_bytes)
        self.offset_index.file.close_without_trim()
        self.time_index.file.close_without_trim()
        self.txn_index.close()
        self.log.untrack_if_closed()
        self._mark_active()

    def _mark_active(self) -> None:
        self.is_active = self.is_trusted = True
        self._update_index_full()
        self.page_cache_position = self.log.size
        self.start_writeback_window()

    @property
    def largest_index_bytes(self) -> int:
        """The size of the entries of the offset index or the time index, whichever is larger. Both must be loaded."""
        return max(self.offset_index.file.count * OFFSET_ENTRY.size, self.time_index.file.count * TIME_ENTRY.size)

    def start_writeback_window(self) -> None:
        """Make the next background fsync (writeback) due after another `writeback_window_bytes` are appended.

        Writeback is disabled if that setting is 0 or every append flushes the segment.
        """
        config = self._config
        window_bytes = 0 if config.flush_on_append and not config.journal_enable else config.writeback_window_bytes
        self.writeback_threshold = self.log.size + window_bytes if window_bytes else LONG_MAX

    def seal(self) -> None:
        """Make the segment inactive: write the final time index entry and trim the files."""
        self.log.write_coalesced()
        self.txn_index.write_pending()
        if self.log.is_direct:
            self.page_cache_position = self.log.size
        self.write_final_time_entry()
        self.offset_index.file.close()
        self.time_index.file.close()
        self.log.trim()
        self.is_active = False
        self.writeback_threshold = LONG_MAX

    def apply_config(self, config: LogConfig) -> None:
        """Apply a config change. Only preallocation is affected. May raise OSError."""
        self.log.set_preallocation(_preallocation_from_config(config))

    def write_final_time_entry(self) -> None:
        """Append the segment's largest timestamp to the time index."""
        self.ensure_indexes_loaded()
        if self.log.size:
            self.time_index.maybe_append(self.largest_timestamp, self.offset_of_largest_timestamp, is_final=True)

    # --- append ---

    def append(
        self, batch: Buffer, size: int, last_offset: int, max_timestamp: int, max_coalesced_bytes: int = 0
    ) -> None:
        """Write one batch. The caller must validate it first and call `undo_append` on failure.

        Args:
            batch: The encoded batch with its final offsets.
            size: Length of `batch` in bytes.
            last_offset: Last offset of the batch, inclusive.
            max_timestamp: Max timestamp of the batch, or -1.
            max_coalesced_bytes: How much may wait for later batches. See `odradek.storage.segment.log_file`.
        """
        position = self.log.append(batch, max_coalesced_bytes)
        if max_timestamp > self.largest_timestamp:
            self.largest_timestamp = max_timestamp
            self.offset_of_largest_timestamp = last_offset
        if self.bytes_since_index > self.index_interval_bytes:
            self._add_index_entries(last_offset, position)
        self.bytes_since_index += size
        if not position:
            self.rolling_timestamp = max_timestamp

    def append_batches(self, data: Buffer, batches: Sequence[BatchLocation]) -> None:
        """Append and index the consecutive `batches` in `data` with a single write.

        Args:
            data: The encoded batches with their final offsets.
            batches: (position in `data`, last offset, max timestamp) of each batch.
        """
        start_position, offset_index, time_index = self.log.append(data), self.offset_index, self.time_index
        update = compute_index_entries(
            batches,
            start_position,
            len(data),
            interval_bytes=self.index_interval_bytes,
            bytes_since_index=self.bytes_since_index,
            largest=(self.largest_timestamp, self.offset_of_largest_timestamp),
            last_indexed_timestamp=time_index.last_timestamp,
            free_slots=(
                offset_index.file.max_entries - offset_index.file.count,
                time_index.file.max_entries - 1 - time_index.file.count,
            ),
        )
        if update.offset_entries:  # each time entry accompanies an offset entry
            offset_index.extend(update.offset_entries)
            time_index.extend(update.time_entries)
        self.bytes_since_index = update.bytes_since_index
        self.largest_timestamp, self.offset_of_largest_timestamp = (
            update.largest_timestamp,
            update.offset_of_largest_timestamp,
        )
        if not start_position:
            self.rolling_timestamp = batches[0][2]
        self._update_index_full()

    def _add_index_entries(self, last_offset: int, position: int) -> None:
        self.offset_index.append(last_offset, position)
        self.time_index.maybe_append(self.largest_timestamp, self.offset_of_largest_timestamp)
        self.bytes_since_index = 0
        self._update_index_full()

    def _update_index_full(self) -> None:
        self.is_index_full = self.offset_index.file.is_full() or self.time_index.is_full()

    def undo_append(self, size: int, base_offset: int) -> None:
        """Truncate to `size` bytes after a failed write, so that no batch follows a partial one.

        Args:
            size: Size of the `.log` before the write.
            base_offset: First offset of the failed append. Index entries from this offset on are removed.
        """
        self.log.truncate(size)
        self.offset_index.truncate_to(base_offset)
        self.time_index.truncate_to(base_offset)

    def first_timestamp(self) -> int:
        """Return the max timestamp of the first batch, or -1 if the segment is empty or the batch has no timestamp."""
        if self.rolling_timestamp < 0 and (position := self.locate(self.base_offset)) is not None:
            self.rolling_timestamp = self.log.header_at(position).max_timestamp
        return self.rolling_timestamp

    def time_waited_for_roll_ms(self, now_ms: int, incoming_timestamp: int) -> int:
        """Return the age of the segment, for comparison with segment.ms.

        The age is `incoming_timestamp` minus the first batch's max timestamp. If the first batch has no timestamp, the
        age is the time since the segment was created.

        Args:
            now_ms: Current time in epoch milliseconds.
            incoming_timestamp: Max timestamp of the batch about to be appended.
        """
        try:
            first_timestamp = self.first_timestamp()
        except DiskBusy:
            return 0  # a later append rolls the segment
        except BadSector:
            return LONG_MAX
        return incoming_timestamp - first_timestamp if first_timestamp >= 0 else now_ms - self.created_ms

    def retention_timestamp(self) -> int:
        """Return the largest timestamp, or the `.log` modification time if there is none, in epoch ms."""
        self.ensure_indexes_loaded()
        if self.damage:  # the newest timestamp may be unreadable
            return max(self.largest_timestamp, self._fs.mtime_ms(self.log.path))
        return self.largest_timestamp if self.largest_timestamp >= 0 else self._fs.mtime_ms(self.log.path)

    # --- locate ---

    @property
    def is_largest_timestamp_known(self) -> bool:
        """Whether `largest_timestamp` is valid without loading the time index."""
        return self._unloaded_index_sizes is None

    def may_contain_timestamp(self, timestamp: int) -> bool:
        """Return whether the segment may have a record at or after `timestamp`, without any I/O.

        Args:
            timestamp: Target time in epoch milliseconds.
        """
        return self.log.size > 0 and (self._unloaded_index_sizes is not None or self.largest_timestamp >= timestamp)

    def snapshot(self) -> SegmentSnapshot:
        """Return an immutable snapshot for reads in other threads. It excludes data that is still only in memory."""
        if self._unloaded_index_sizes is not None:
            index_bytes, time_index_bytes = self._unloaded_index_sizes
            largest_timestamp = None
        else:
            index_bytes = self.offset_index.file.written_bytes
            time_index_bytes = self.time_index.file.written_bytes
            largest_timestamp = self.largest_timestamp
        return SegmentSnapshot(
            self.directory,
            self.base_offset,
            self.file_suffix,
            self.renamed_extensions,
            self.log.written_bytes,
            index_bytes,
            time_index_bytes,
            largest_timestamp,
            self.offset_of_largest_timestamp,
            TimeIndexState.UNVERIFIED if largest_timestamp is None else self.time_index_state,
            self.log.holes,
        )

    def locate(self, offset: int) -> int | None:
        """Find the first batch whose last offset is at or above `offset`.

        Returns:
            The byte position of the batch, or None if this segment has no such batch.
        """
        if offset <= self.base_offset:
            position = intact_span(self.log.holes, 0, self.log.size)[0]
            return position if position < self.log.size else None
        self.ensure_indexes_loaded()
        return self.log.find_batch(offset, self.offset_index.lookup(offset))

    def locate_verified(self, offset: int, end_offset: int) -> int | None:
        """Like `locate`, but check that the index entry and the batch headers on the way are consistent.

        Args:
            end_offset: Base offset of the next segment.

        Returns:
            The position of the first batch that ends at or above `offset`, or None if the segment has none.

        Raises:
            CorruptBatch: The index or a header is damaged.
        """
        self.ensure_indexes_loaded()
        start = position = self.offset_index.lookup(offset)
        next_offset, found = self.base_offset, -1
        if 0 <= start < self.log.size:
            for batch in self.log.batches(start, window_bytes=HEADER_WINDOW_BYTES, max_buffered_bytes=0):
                is_in_order = next_offset <= batch.base_offset <= batch.last_offset < end_offset
                if not is_in_order or (0 < start == position and batch.base_offset > offset):
                    break
                if found >= 0:
                    return found
                if batch.last_offset >= offset:
                    found = position
                    if batch.base_offset == offset and batch.size > HEADER_WINDOW_BYTES:
                        return found  # the next header would cost another read
                position, next_offset = position + batch.size, batch.last_offset + 1
        if position != self.log.size or 0 < start == position:
            raise CorruptBatch(f"inconsistent batch or index entry at position {position} of {self.log.path}")
        return found if found >= 0 else None

    def locate_end(self, position: int, max_bytes: int, *, min_one_batch: bool = False) -> int:
        """Find the batch boundary at which a read of at most `max_bytes` should end.

        To avoid reading the `.log`, this uses the last boundary in range that the offset index knows, even if a few
        more batches would fit. Batch headers are scanned only if the range contains no index entry.

        Args:
            position: Byte position of the first batch.
            max_bytes: Maximum total size of the batches.
            min_one_batch: Whether to include the first batch even if it does not fit.

        Returns:
            The end position of the read, or `position` if it has no batches.
        """
        limit = position + max_bytes
        if limit >= self.log.size:
            return self.log.size
        self.ensure_indexes_loaded()
        boundary = self.offset_index.boundary_at_or_before(limit)
        if boundary > position:
            return boundary
        first_end, last_end = self.log.first_and_last_batch_ends(position, limit)
        return max(first_end, last_end) if min_one_batch else last_end

    def next_offset(self) -> int:
        """Return the offset after the last batch, scanning from the last index entry. May raise CorruptBatch."""
        self.ensure_indexes_loaded()
        next_offset = self.base_offset
        for _, header in self.log.headers(self.last_indexed_position()):
            next_offset = header.next_offset
        return next_offset

    def last_indexed_position(self) -> int:
        """Return the position in the last offset index entry, or 0 if the index is empty."""
        return self.offset_index.lookup(self.offset_index.last_offset) if self.offset_index.file.count else 0

    def ensure_offset_in_range(self, last_offset: int) -> None:
        """Check that an offset fits in this segment's indexes.

        Raises:
            OffsetOverflow: The offset is more than 2^31 - 1 above the base offset.
        """
        if last_offset - self.base_offset > MAX_RELATIVE_OFFSET:
            raise OffsetOverflow(self.base_offset, last_offset)

    # --- index rebuild and truncation (see also odradek.storage.segment.recovery) ---

    def rebuild_indexes(self) -> None:
        """Rebuild the offset and time indexes from the batch headers, without checking CRCs."""
        builder, time_index_state = self.start_index_rebuild(), TimeIndexState.VERIFIED
        next_offset = self.base_offset
        try:
            for batch in self.log.batches(window_bytes=HEADER_WINDOW_BYTES, max_buffered_bytes=0):
                if not next_offset <= batch.last_offset <= self.base_offset + MAX_RELATIVE_OFFSET:
                    raise CorruptBatch(f"offset {batch.last_offset} is out of range")
                next_offset = batch.last_offset + 1
                builder.add_batch(batch.position, batch.last_offset, batch.max_timestamp)
        except (CorruptBatch, BadSector) as error:
            logger.warning("index rebuild incomplete path=%s reason=%s", self.log.path, error)
            time_index_state = TimeIndexState.INVALID
        self.finish_index_rebuild(builder)
        self.time_index_state = time_index_state
        self.offset_index.file.sync()  # no later flush covers these files
        self.time_index.file.sync()
        if self.is_active:
            self.activate()

    def start_index_rebuild(self) -> IndexBuilder:
        """Discard the state of the offset and time indexes and return a builder for new ones."""
        self._unloaded_index_sizes, self.time_index_state = None, TimeIndexState.INVALID
        return IndexBuilder(self.offset_index, self.time_index, self.index_interval_bytes)

    def finish_index_rebuild(self, builder: IndexBuilder) -> None:
        """Replace the indexes with the entries of `builder`."""
        builder.write()
        self._unloaded_index_sizes = None
        self.largest_timestamp = builder.largest_timestamp
        self.offset_of_largest_timestamp = builder.offset_of_largest_timestamp
        self.time_index_state = TimeIndexState.VERIFIED

    def truncate_to(self, offset: int) -> None:
        """Remove all batches whose last offset is at or above `offset`.

        Args:
            offset: The first offset to remove. A batch that spans it is removed entirely.
        """
        self.ensure_indexes_loaded()  # an index must be loaded to be truncated
        position = self.locate(offset)
        for damage in self.damage:
            if (damage.end_offset or 0) >= offset:
                position = damage.position if position is None else min(position, damage.position)
        if position is not None:
            self.damage = tuple([damage for damage in self.damage if damage.position < position])
            self.log.holes = tuple([hole for hole in self.log.holes if hole[0] < position])
        self.offset_index.truncate_to(offset)
        self.time_index.truncate_to(offset)
        self.txn_index.truncate_to(offset)
        self.bytes_since_index = 0
        if position is not None:
            self.log.truncate(position)
            self.page_cache_position = min(self.page_cache_position, position)
            if self.is_active:
                self.start_writeback_window()
        self.rolling_timestamp = NO_TIMESTAMP
        self._update_index_full()
        self._reload_largest_timestamp()

    def _reload_largest_timestamp(self) -> None:
        timestamp, offset = self.time_index.last_timestamp, self.time_index.last_offset
        start = self.offset_index.lookup(offset) if timestamp >= 0 else 0
        for _, header in self.log.headers(start):
            if header.max_timestamp > timestamp:
                timestamp, offset = header.max_timestamp, header.last_offset
        self.largest_timestamp, self.offset_of_largest_timestamp = timestamp, offset

    # --- files ---

    @property
    def size(self) -> int:
        """The size of the batches in bytes."""
        return self.log.size

    @property
    def has_pending_writes(self) -> bool:
        """Whether a deferred write or trim of the `.log` is outstanding."""
        return self.log.has_pending_writes

    def files_to_flush(self) -> list[File]:
        """Return the open files of an active segment that a flush must fsync.

        Closed indexes are reopened, since their content may not be durable yet.
        """
        indexes = (
            self.offset_index.file.prepare_flush(),
            self.time_index.file.prepare_flush(),
            self.txn_index.prepare_flush(),
        )
        return [self.log.open(), *[file for file in indexes if file is not None]]

    def file_paths(self) -> list[str]:
        """Return the paths of the files that a flush of a sealed segment must sync; some may not exist."""
        return [self._path(extension) for extension in SEGMENT_SUFFIXES]

    def release_files(self) -> None:
        """Close the files. The next use reopens them."""
        self.log.close()
        self.offset_index.clear_cached_page()
        self.offset_index.file.close_without_trim()
        self.time_index.file.close_without_trim()
        self.txn_index.close()

    def remove_file_suffix(self) -> None:
        """Rename the files to their normal names. After an OSError, the segment is readable and a retry continues."""
        if not self.file_suffix:
            return
        for extension in SEGMENT_SUFFIXES[len(self.renamed_extensions) :]:
            if self._fs.exists(self._path(extension)):
                self._fs.rename(self._path(extension), self._path_stem() + extension)
            self.renamed_extensions += (extension,)
            self._update_paths()
        self.file_suffix, self.renamed_extensions = "", ()

    def set_file_suffix(self, suffix: str) -> None:
        """Point the segment at files that already end in `suffix`, without renaming them.

        Args:
            suffix: The suffix that the files have on disk, such as `.swap`.
        """
        self.file_suffix = suffix
        self._update_paths()

    def on_directory_renamed(self, directory: str) -> None:
        """Update paths after the partition directory was renamed. Open files stay open."""
        self.directory = directory
        self._update_paths()

    def unlink(self) -> None:
        """Delete the files. File regions that readers already hold stay readable."""
        self.release_files()
        for extension in SEGMENT_SUFFIXES:
            self._fs.unlink(self._path(extension))

    def _update_paths(self) -> None:
        stem = self._path_stem()  # once, because renaming a directory updates all its segments
        self.log.path = stem + self._ending(LOG_SUFFIX)
        self.offset_index.file.set_path(stem + self._ending(INDEX_SUFFIX))
        self.time_index.file.set_path(stem + self._ending(TIME_INDEX_SUFFIX))
        self.txn_index.set_path(stem + self._ending(TXN_INDEX_SUFFIX))

    def _ending(self, extension: str) -> str:
        return extension if extension in self.renamed_extensions else extension + self.file_suffix

    def _path(self, extension: str) -> str:
        return self._path_stem() + self._ending(extension)

    def _path_stem(self) -> str:
        return os.path.join(self.directory, segment_file_name(self.base_offset, ""))

    def __repr__(self) -> str:
        state = "active" if self.is_active else "sealed"
        return (
            f"LogSegment({self.directory!r}, base={self.base_offset}, size={self.log.size}, {state}{self.file_suffix})"
        )


def _preallocation_from_config(config: LogConfig) -> Preallocation | None:
    if not config.preallocate:
        return None
    return Preallocation(0 if config.has_disk_budget else config.segment_bytes, config.tail_cache_bytes)


class LogSegments:
    """The segments of one log, ordered by base offset. The last one is active.

    Also limits the number of sealed segments with open files.

    Args:
        on_removed: Called with each removed segment, and by `close` with the others.
    """

    __slots__ = ("_base_offsets", "_on_removed", "_open_sealed", "_segments", "active")

    def __init__(self, on_removed: Callable[[LogSegment], None]) -> None:
        self._on_removed: Callable[[LogSegment], None] | None = on_removed
        self._base_offsets: list[int] = []
        self._segments: list[LogSegment] = []
        self._open_sealed: tuple[LogSegment, ...] = ()  # least recently used first
        self.active: LogSegment  # set by the first add; written by add and remove

    def add(self, segment: LogSegment) -> None:
        """Insert a segment. Its base offset must be unique.

        Args:
            segment: The new segment. It becomes `active` if it has the highest base offset.
        """
        index = bisect_left(self._base_offsets, segment.base_offset)
        assert index == len(self._base_offsets) or self._base_offsets[index] != segment.base_offset, segment
        self._base_offsets.insert(index, segment.base_offset)
        self._segments.insert(index, segment)
        self.active = self._segments[-1]

    def remove(self, segment: LogSegment) -> None:
        """Remove a segment without touching its files.

        Args:
            segment: A segment in this collection.
        """
        index = bisect_left(self._base_offsets, segment.base_offset)
        assert self._segments[index] is segment
        del self._base_offsets[index], self._segments[index]
        self._open_sealed = tuple(self._other_open_sealed(segment))
        if self._segments:
            self.active = self._segments[-1]
        self._notify_removed(segment)

    def replace_all(self, segment: LogSegment) -> None:
        """Replace all segments with one. Concurrent readers never see an empty collection.

        Args:
            segment: The new active segment.
        """
        removed = self._segments
        self._base_offsets, self._segments = [segment.base_offset], [segment]
        self.active = segment
        self._open_sealed = ()
        for removed_segment in removed:
            self._notify_removed(removed_segment)

    def close(self) -> None:
        """Close all files and drop the callback, which refers back to the log. The segments remain listed."""
        for segment in self._segments:
            segment.release_files()
            self._notify_removed(segment)
        self._on_removed = None

    def _notify_removed(self, segment: LogSegment) -> None:
        if self._on_removed is not None:
            self._on_removed(segment)

    def floor(self, offset: int) -> LogSegment | None:
        """Return the segment with the largest base offset at or below `offset`, or None if there is none."""
        index = bisect_right(self._base_offsets, offset) - 1
        return self._segments[index] if index >= 0 else None

    def next_segment(self, segment: LogSegment) -> LogSegment | None:
        """Return the segment after `segment`, or None if it is the last.

        Args:
            segment: The segment to start from. Only its base offset is used.
        """
        index = bisect_right(self._base_offsets, segment.base_offset)
        return self._segments[index] if index < len(self._segments) else None

    def from_offset(self, offset: int) -> list[LogSegment]:
        """Return the segment that contains `offset` and all later ones.

        Args:
            offset: The first offset wanted. If it precedes the first segment, all segments are returned.
        """
        return self._segments[max(bisect_right(self._base_offsets, offset) - 1, 0) :]

    def overlapping(self, start: int, end: int) -> list[LogSegment]:
        """Return the segments that may hold offsets in a range, oldest first.

        Args:
            start: First offset of the range.
            end: End offset of the range, exclusive.
        """
        return [segment for segment in self.from_offset(start) if segment.base_offset < end]

    def ascending(self) -> Sequence[LogSegment]:
        """Return the internal list of segments, oldest first. It changes when segments are added or removed."""
        return self._segments

    def first(self) -> LogSegment:
        """Return the oldest segment."""
        return self._segments[0]

    def mark_used(self, segment: LogSegment) -> None:
        """Record a read of a sealed segment, closing the least recently used one if too many are open.

        Args:
            segment: The segment that was read. The active segment is ignored.
        """
        if segment.is_active:
            return
        if self._open_sealed and self._open_sealed[-1] is segment:
            return
        self._open_sealed = (*self._other_open_sealed(segment), segment)
        if len(self._open_sealed) > MAX_OPEN_SEALED_SEGMENTS:
            least_recently_used, self._open_sealed = self._open_sealed[0], self._open_sealed[1:]
            if not least_recently_used.log.has_pending_writes:  # closing would discard appends that are only in memory
                least_recently_used.release_files()

    def _other_open_sealed(self, segment: LogSegment) -> list[LogSegment]:
        return [other for other in self._open_sealed if other.base_offset != segment.base_offset]

    def size_bytes(self) -> int:
        """Return the total size of the `.log` files."""
        return sum(segment.log.size for segment in self._segments)

    def base_offsets(self) -> list[int]:
        """Return the base offsets, ascending."""
        return list(self._base_offsets)

    def __iter__(self) -> Iterator[LogSegment]:
        return iter(list(self._segments))

    def __len__(self) -> int:
        return len(self._segments)
