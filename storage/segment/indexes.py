"""The offset and time indexes of a segment, and the file structure they share.

An active segment's index file is extended to its maximum size, and trimmed to the size of its entries on roll and
close. The file size therefore does not show the entry count, which is kept in memory. The first segment of a cluster's
cache differs: its index files are created by their first write, and are not extended. Indexes use positional reads
instead of mmap. An I/O error is then an exception instead of a fatal signal, and idle indexes do not add to resident
memory.

New entries are buffered in memory to avoid a system call and an inode update per entry. Lookups include the buffered
entries, and the buffer is written before an fsync or trim. Recovery rebuilds entries lost in a crash.
"""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

from odradek.protocol.records.batch import NO_TIMESTAMP
from odradek.storage.env.fs import File, FileSystem
from odradek.storage.env.sectors import salvage
from odradek.storage.errors import DESCRIPTOR_ERRNOS, CorruptIndex, DiskFull
from odradek.storage.segment.names import INDEX_SUFFIX, TIME_INDEX_SUFFIX, resolve_index_path
from odradek.storage.segment.open_files import OpenSegmentHandle

PAGE_ENTRIES: Final = 512  # the binary search ends with one read of at most this many entries
MAX_BUFFERED_ENTRIES: Final = 32
MAX_INDEX_INTERVAL_BYTES: Final = 64 * 1024
"""An offset index is always at least this dense, because the event loop scans from one entry to the next."""


OFFSET_ENTRY: Final = Struct(">ii")
MAX_RELATIVE_OFFSET: Final = (1 << 31) - 1
"""The maximum distance between an offset and its segment's base offset."""
_INT32: Final = Struct(">i")
_POSITION_FIELD_START: Final = 4
_IS_LITTLE_ENDIAN: Final = sys.byteorder == "little"

BatchLocation = tuple[int, int, int]
"""A batch's (position in the appended data, last offset, max timestamp)."""


TIME_ENTRY: Final = Struct(">qi")
_INT64: Final = Struct(">q")
_OFFSET_FIELD_START: Final = 8


class IndexFile:
    """A file of fixed-size, ascending entries. Opened on first use and closed when the segment rolls."""

    __slots__ = (
        "_extension",
        "_file",
        "_fs",
        "_path",
        "_write_buffer",
        "count",
        "entry_size",
        "max_entries",
        "open_segment_handle",
        "writable",
    )

    def __init__(self, fs: FileSystem, path: str, *, extension: str, entry_size: int, max_bytes: int) -> None:
        self._fs = fs
        self._path = path
        self._extension = extension
        self.entry_size = entry_size
        self.max_entries = max_bytes // entry_size  # updated by make_writable and ensure_free_slot
        self.count = 0  # entries in use, including buffered ones
        self._write_buffer = b""  # entries not yet written to the file
        self.writable = False  # true while entries may be appended; the file must then be trimmed
        self._file: File | None = None
        self.open_segment_handle: OpenSegmentHandle | None = None  # set by LogSegment.track_open_files

    @property
    def path(self) -> str:
        """The path of the file."""
        return resolve_index_path(self._path, self._extension)

    def load(self, size_bytes: int) -> None:
        """Initialize from the size of a trimmed file. Raises CorruptIndex if it has a partial entry."""
        if size_bytes % self.entry_size:
            raise CorruptIndex(self.path, f"length {size_bytes} is not a multiple of {self.entry_size}")
        self.count = size_bytes // self.entry_size
        self._write_buffer = b""
        self.writable = False

    @property
    def written_bytes(self) -> int:
        """The size of the entries written to the file, excluding buffered ones."""
        return self.count * self.entry_size - len(self._write_buffer)

    def make_writable(self, max_bytes: int) -> None:
        """Extend the file sparsely to its maximum size, creating it if necessary."""
        self.max_entries = max(max_bytes // self.entry_size, self.count, 1)
        self._open().truncate(self.max_entries * self.entry_size)
        self.writable = True

    def replace(self, entries: bytes | bytearray) -> None:
        """Replace all entries, skipping the write if the file already matches."""
        file = self._open()
        if file.size() != len(entries) or salvage(file.read_at, len(entries), 0, set()) != entries:
            file.truncate(0)  # leave no stale bytes after shorter content
            if entries:
                file.write_at(entries, 0)
        self._write_buffer = b""
        self.count = len(entries) // self.entry_size
        self.writable = False

    def replace_bad_sectors(self) -> None:
        """Put invalid entries in place of unreadable ones, because a write to a part of their block would fail."""
        bad_blocks: set[int] = set()
        data = salvage(self._open().read_at, self.written_bytes, 0, bad_blocks)
        if bad_blocks:
            self._open().truncate(0)
            self._open().write_at(data, 0)

    def is_full(self) -> bool:
        """Return whether the index is at capacity."""
        return self.count >= self.max_entries

    def ensure_free_slot(self) -> None:
        """Raise the capacity if necessary so that one more entry fits."""
        self.max_entries = max(self.max_entries, self.count + 1)

    def append_entries(self, entries: bytes) -> None:
        """Append encoded entries. Raises CorruptIndex if they do not fit; the log must roll before that happens."""
        count = len(entries) // self.entry_size
        if self.count + count > self.max_entries:
            raise CorruptIndex(self.path, f"all {self.max_entries} entries are in use")
        self._write_buffer += entries
        self.count += count
        if len(self._write_buffer) >= MAX_BUFFERED_ENTRIES * self.entry_size:
            try:
                self._write_buffered()
            except OSError as error:
                # After a transient error, the entries stay buffered.
                if error.errno not in DESCRIPTOR_ERRNOS and not isinstance(error, DiskFull):
                    raise

    def _write_buffered(self) -> File:
        """Write the buffered entries and return the open file."""
        file = self._open()
        if self._write_buffer:
            file.write_at(self._write_buffer, self.written_bytes)
            self._write_buffer = b""
        return file

    def read_entries(self, first_slot: int, count: int) -> bytes:
        """Read `count` entries starting at `first_slot`. Raises CorruptIndex if the file is too short."""
        start, size, written_bytes = first_slot * self.entry_size, count * self.entry_size, self.written_bytes
        data = b""
        if start < written_bytes:
            data = self._open().read_at(min(size, written_bytes - start), start)
            start = written_bytes
        buffer_start = start - written_bytes
        data += self._write_buffer[buffer_start : buffer_start + size - len(data)]
        if len(data) != size:
            raise CorruptIndex(self.path, f"entries {first_slot}..{first_slot + count} are missing")
        return data

    def floor_slot(self, key_format: Struct, key_position: int, target: int) -> int:
        """Return the slot of the last entry whose key is <= target, or -1.

        The key is the field that starts `key_position` bytes into each entry.
        """
        low, high, size = 0, self.count, self.entry_size
        while high - low > PAGE_ENTRIES:
            middle = (low + high) >> 1
            if key_format.unpack_from(self.read_entries(middle, 1), key_position)[0] <= target:
                low = middle + 1
            else:
                high = middle
        if low == high:
            return low - 1
        first = low
        page = self.read_entries(first, high - low)
        unpack = key_format.unpack_from
        while low < high:
            middle = (low + high) >> 1
            if unpack(page, (middle - first) * size + key_position)[0] <= target:
                low = middle + 1
            else:
                high = middle
        return low - 1

    def truncate_to_entries(self, count: int) -> None:
        """Keep the first `count` entries. A writable file keeps its size and is zero-filled after them."""
        if count >= self.count:
            return
        written_entries = self.written_bytes // self.entry_size
        self._write_buffer = self._write_buffer[: max(count - written_entries, 0) * self.entry_size]
        self.count = count
        if count < written_entries:
            file = self._open()
            file.truncate(count * self.entry_size)
            if self.writable:
                file.truncate(self.max_entries * self.entry_size)

    def trim(self) -> None:
        """Truncate the file to the size of its entries."""
        if self.writable:
            self._write_buffered().truncate(self.count * self.entry_size)
            self.writable = False

    def sync(self) -> None:
        """Write and fsync the entries. Blocks on disk I/O."""
        if self._file is not None or self._write_buffer:
            self._write_buffered().sync()

    def prepare_flush(self) -> File | None:
        """Write buffered entries and return the file to fsync, or None if it was never written."""
        return self._write_buffered() if self.count else self._file

    def close(self) -> None:
        """Trim and close the file. The next use reopens it."""
        self.trim()
        self._close_file()

    def open_read_only(self) -> None:
        """Open the existing file read-only, for use outside the event loop thread. May raise OSError."""
        self._file = self._fs.open(self.path, writable=False)

    def close_without_trim(self) -> None:
        """Close the file without trimming it. Buffered entries are kept."""
        self._close_file()

    def set_path(self, path: str) -> None:
        """Update the path after the file or its directory was renamed."""
        self._path = path

    def _open(self) -> File:
        if self._file is None:
            self._file = self._fs.open(self.path, create=True)
            if self.open_segment_handle is not None:
                self.open_segment_handle.on_opened()
        return self._file

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


class _IndexPage(NamedTuple):
    """Consecutive decoded index entries.

    One page covers megabytes of log, so sequential reads rarely load another.
    """

    first_slot: int
    offsets: array[int]
    positions: array[int]


class OffsetIndex:
    """The `.index` file: a sparse map from offset to position. Mirrors Kafka's OffsetIndex.

    Each entry holds a batch's relative last offset (i32) and start position (i32), both ascending.

    Args:
        path: Path of the index file, or of the segment's `.log`.
        max_bytes: Maximum file size (segment.index.bytes).
    """

    __slots__ = ("_page", "base_offset", "file", "last_offset")

    def __init__(self, fs: FileSystem, path: str, base_offset: int, max_bytes: int) -> None:
        self.base_offset = base_offset
        self.file = IndexFile(fs, path, extension=INDEX_SUFFIX, entry_size=OFFSET_ENTRY.size, max_bytes=max_bytes)
        self.last_offset = base_offset  # The offset in the last entry, or the base offset if the index is empty.
        self._page: _IndexPage | None = None  # most recently used page; cleared when entries are removed

    def load(self, size_bytes: int) -> None:
        """Initialize from an existing file that has been trimmed to the size of its entries.

        Raises:
            CorruptIndex: The file has a partial entry or is shorter than `size_bytes`.
        """
        self.file.load(size_bytes)
        self._reload_last_entry()

    def sanity_check(self, log_size: int) -> None:
        """Raise CorruptIndex if the last entry is impossible for a segment of `log_size` bytes."""
        if self.file.count == 0:
            return
        relative_offset, position = OFFSET_ENTRY.unpack(self.file.read_entries(self.file.count - 1, 1))
        if relative_offset <= 0:
            raise CorruptIndex(
                self.file.path, f"last offset {self.base_offset + relative_offset} is not above the base offset"
            )
        if not 0 <= position < log_size:
            raise CorruptIndex(self.file.path, f"position {position} is outside a log of {log_size} bytes")

    def append(self, offset: int, position: int) -> None:
        """Add an entry, or raise CorruptIndex if `offset` is not above that of the last one."""
        if self.file.count and offset <= self.last_offset:
            raise CorruptIndex(self.file.path, f"offset {offset} is not above {self.last_offset}")
        self.file.append_entries(OFFSET_ENTRY.pack(offset - self.base_offset, position))
        self.last_offset = offset

    def extend(self, entries: Sequence[tuple[int, int]]) -> None:
        """Add ascending (offset, position) entries, or raise CorruptIndex if the first is not above the last one."""
        if not entries:
            return
        if self.file.count and entries[0][0] <= self.last_offset:
            raise CorruptIndex(self.file.path, f"offset {entries[0][0]} is not above {self.last_offset}")
        base = self.base_offset
        self.file.append_entries(b"".join([OFFSET_ENTRY.pack(offset - base, position) for offset, position in entries]))
        self.last_offset = entries[-1][0]

    def lookup(self, offset: int) -> int:
        """Find the position in the `.log` from which to scan for an offset.

        Args:
            offset: An absolute offset.

        Returns:
            The position of the batch that holds `offset` or of an earlier batch; 0 if `offset` precedes the first
            entry.

        Raises:
            CorruptIndex: The index file is shorter than expected.
        """
        relative_offset = offset - self.base_offset
        page = self._page
        if page is None or not _page_covers(page, page.offsets, relative_offset, self.file.count):
            page = self._load_page(0, relative_offset)
        slot = bisect_right(page.offsets, relative_offset) - 1
        return page.positions[slot] if slot >= 0 else 0

    def boundary_at_or_before(self, position: int) -> int:
        """Return the largest indexed batch start that is <= position; 0 when there is none."""
        page = self._page
        if page is None or not _page_covers(page, page.positions, position, self.file.count):
            page = self._load_page(_POSITION_FIELD_START, position)
        slot = bisect_right(page.positions, position) - 1
        return page.positions[slot] if slot >= 0 else 0

    def _load_page(self, key_position: int, target: int) -> _IndexPage:
        """Read and cache the last page whose first key is at most `target`."""
        low, high = 0, (self.file.count - 1) // PAGE_ENTRIES
        while low < high:
            middle = (low + high + 1) >> 1
            if _INT32.unpack_from(self.file.read_entries(middle * PAGE_ENTRIES, 1), key_position)[0] <= target:
                low = middle
            else:
                high = middle - 1
        first = max(low, 0) * PAGE_ENTRIES
        values = array("i", self.file.read_entries(first, min(PAGE_ENTRIES, self.file.count - first)))
        if _IS_LITTLE_ENDIAN:
            values.byteswap()
        self._page = page = _IndexPage(first, values[::2], values[1::2])
        return page

    def entry(self, slot: int) -> tuple[int, int]:
        """Return (offset, position) of one entry."""
        relative_offset, position = OFFSET_ENTRY.unpack(self.file.read_entries(slot, 1))
        return self.base_offset + relative_offset, position

    def truncate_to(self, offset: int) -> None:
        """Drop the entries of batches that end at or above `offset`."""
        self.file.truncate_to_entries(self.file.floor_slot(_INT32, 0, offset - 1 - self.base_offset) + 1)
        self._reload_last_entry()

    def replace(self, entries: bytes | bytearray) -> None:
        """Replace all entries with the given encoded entries."""
        self.file.replace(entries)
        self._page = None
        relative_offset = OFFSET_ENTRY.unpack_from(entries, len(entries) - OFFSET_ENTRY.size)[0] if entries else 0
        self.last_offset = self.base_offset + relative_offset

    def clear_cached_page(self) -> None:
        """Free the cached page."""
        self._page = None

    def _reload_last_entry(self) -> None:
        self._page = None
        count = self.file.count
        self.last_offset = self.entry(count - 1)[0] if count else self.base_offset


def _page_covers(page: _IndexPage, keys: array[int], target: int, entry_count: int) -> bool:
    """Return whether the page is known to contain the last entry that is at most `target`."""
    if not keys:
        return entry_count == 0
    if target < keys[0]:
        return page.first_slot == 0
    return target < keys[-1] or page.first_slot + len(keys) == entry_count


class IndexUpdate(NamedTuple):
    """The new index entries and segment state after a multi-batch append."""

    offset_entries: list[tuple[int, int]]
    """(last offset, position)"""
    time_entries: list[tuple[int, int]]
    """(timestamp, offset)"""
    bytes_since_index: int
    largest_timestamp: int
    offset_of_largest_timestamp: int


def compute_index_entries(
    batches: Sequence[BatchLocation],
    start: int,
    size: int,
    *,
    interval_bytes: int,
    bytes_since_index: int,
    largest: tuple[int, int],
    last_indexed_timestamp: int,
    free_slots: tuple[int, int],
) -> IndexUpdate:
    """Compute the index entries for batches appended with a single write.

    As for a single append, a batch is indexed if it starts more than `interval_bytes` after the last indexed batch.
    Entries that do not fit are dropped, which makes lookups slower but still correct.

    Args:
        start: File position of the first batch.
        size: Total size of the batches in bytes.
        interval_bytes: The value of index.interval.bytes.
        bytes_since_index: Bytes appended since the last index entry.
        largest: The segment's largest timestamp so far and its offset.
        last_indexed_timestamp: Timestamp of the last time index entry.
        free_slots: Remaining capacity of the offset index and of the time index.
    """
    offset_entries: list[tuple[int, int]] = []
    time_entries: list[tuple[int, int]] = []
    largest_timestamp, offset_of_largest = largest
    free_offset_slots, free_time_slots = free_slots
    last_indexed_position = -bytes_since_index
    for position, last_offset, timestamp in batches:
        if timestamp > largest_timestamp:
            largest_timestamp, offset_of_largest = timestamp, last_offset
        if (
            position - last_indexed_position > interval_bytes
            and len(offset_entries) < free_offset_slots
            and len(time_entries) < free_time_slots
        ):
            last_indexed_position = position
            offset_entries.append((last_offset, start + position))
            if largest_timestamp > last_indexed_timestamp:
                last_indexed_timestamp = largest_timestamp
                time_entries.append((largest_timestamp, offset_of_largest))
    fields = offset_entries, time_entries, size - last_indexed_position, largest_timestamp, offset_of_largest
    return tuple.__new__(IndexUpdate, fields)  # bypasses the slower constructor


class TimeIndex:
    """The `.timeindex` file: a sparse map from timestamp to offset. Mirrors Kafka's TimeIndex.

    Each entry holds a timestamp (i64) and a relative offset (i32); no record up to that offset has a larger timestamp.
    Timestamps strictly increase and offsets never decrease.

    Args:
        path: Path of the index file, or of the segment's `.log`.
        max_bytes: Maximum file size (segment.index.bytes).
    """

    __slots__ = ("base_offset", "file", "last_offset", "last_timestamp")

    def __init__(self, fs: FileSystem, path: str, base_offset: int, max_bytes: int) -> None:
        self.base_offset = base_offset
        self.file = IndexFile(fs, path, extension=TIME_INDEX_SUFFIX, entry_size=TIME_ENTRY.size, max_bytes=max_bytes)
        self.last_timestamp = NO_TIMESTAMP  # The timestamp in the last entry.
        self.last_offset = base_offset  # The offset in the last entry.

    def load(self, size_bytes: int) -> None:
        """Initialize from an existing file that has been trimmed to the size of its entries.

        Raises:
            CorruptIndex: The file has a partial entry or is shorter than `size_bytes`.
        """
        self.file.load(size_bytes)
        self._reload_last_entry()

    def sanity_check(self) -> None:
        """Check the first and last entries.

        Raises:
            CorruptIndex: Those entries are invalid or out of order.
        """
        if self.file.count == 0:
            return
        first_timestamp, _ = self.entry(0)
        is_ascending = self.file.count == 1 or first_timestamp < self.last_timestamp  # an untrimmed file ends in zeros
        if first_timestamp < 0 or self.last_offset < self.base_offset or not is_ascending:
            raise CorruptIndex(self.file.path, f"last entry {self.last_timestamp}, {self.last_offset} is out of order")

    @property
    def is_zeroed(self) -> bool:
        """Whether the only entry is all zeros, which means either timestamp 0 or lost file content."""
        return self.file.count == 1 and self.last_timestamp == 0 and self.last_offset == self.base_offset

    def maybe_append(self, timestamp: int, offset: int, *, is_final: bool = False) -> None:
        """Append an entry if the timestamp is larger than that of the last entry and the file has a free slot.

        `is_final` marks the entry written when the segment rolls or closes. That entry must not be dropped, so a lack
        of space raises CorruptIndex. The caller keeps a slot free by rolling once `is_full` is true, or by calling
        `IndexFile.ensure_free_slot`.
        """
        if timestamp <= self.last_timestamp or (self.file.is_full() and not is_final):
            return
        if self.file.count and offset < self.last_offset:
            raise CorruptIndex(self.file.path, f"offset {offset} is below {self.last_offset}")
        self.file.append_entries(TIME_ENTRY.pack(timestamp, offset - self.base_offset))
        self.last_timestamp = timestamp
        self.last_offset = offset

    def extend(self, entries: Sequence[tuple[int, int]]) -> None:
        """Add (timestamp, offset) entries. Their timestamps must ascend and be larger than `last_timestamp`.

        Raises:
            CorruptIndex: The first offset is below that of the last entry.
        """
        if not entries:
            return
        if self.file.count and entries[0][1] < self.last_offset:
            raise CorruptIndex(self.file.path, f"offset {entries[0][1]} is below {self.last_offset}")
        base = self.base_offset
        self.file.append_entries(b"".join([TIME_ENTRY.pack(timestamp, offset - base) for timestamp, offset in entries]))
        self.last_timestamp, self.last_offset = entries[-1]

    def is_full(self) -> bool:
        """Return whether only the slot reserved for the final entry is left."""
        return self.file.count >= self.file.max_entries - 1

    def lookup(self, timestamp: int) -> tuple[int, int]:
        """Find the last entry whose timestamp is at or before `timestamp`.

        Args:
            timestamp: Target time in epoch milliseconds.

        Returns:
            The entry's (timestamp, offset), or (-1, base offset) if there is none.

        Raises:
            CorruptIndex: The index file is shorter than expected.
        """
        slot = self.file.floor_slot(_INT64, 0, timestamp)
        return self.entry(slot) if slot >= 0 else (NO_TIMESTAMP, self.base_offset)

    def entry(self, slot: int) -> tuple[int, int]:
        """Return (timestamp, offset) of one entry."""
        timestamp, relative_offset = TIME_ENTRY.unpack(self.file.read_entries(slot, 1))
        return timestamp, self.base_offset + relative_offset

    def truncate_to(self, offset: int) -> None:
        """Drop the entries whose offset is at or above `offset`."""
        self.file.truncate_to_entries(
            self.file.floor_slot(_INT32, _OFFSET_FIELD_START, offset - 1 - self.base_offset) + 1
        )
        self._reload_last_entry()

    def replace(self, entries: bytes | bytearray) -> None:
        """Replace all entries with the given encoded entries."""
        self.file.replace(entries)
        timestamp, relative_offset = (
            TIME_ENTRY.unpack_from(entries, len(entries) - TIME_ENTRY.size) if entries else (NO_TIMESTAMP, 0)
        )
        self.last_timestamp, self.last_offset = timestamp, self.base_offset + relative_offset

    def _reload_last_entry(self) -> None:
        count = self.file.count
        self.last_timestamp, self.last_offset = self.entry(count - 1) if count else (NO_TIMESTAMP, self.base_offset)
