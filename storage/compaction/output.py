"""Writes the `.cleaned` files of a compacted segment, which are durable once `finish` returns.

Consecutive unchanged batches are written directly from the read buffer. The offset and time indexes are built in
memory, with an entry every index.interval.bytes, and written at the end.
"""

from __future__ import annotations

import os.path
from typing import Final

from odradek.protocol.records.batch import NO_TIMESTAMP
from odradek.storage.compaction.task import CleanedSegment, CleaningTask
from odradek.storage.env.fs import Buffer, FileSystem
from odradek.storage.segment.indexes import MAX_INDEX_INTERVAL_BYTES, MAX_RELATIVE_OFFSET, OFFSET_ENTRY, TIME_ENTRY
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import (
    CLEANED_SUFFIX,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SEGMENT_SUFFIXES,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    parse_segment_file,
    segment_file_name,
)
from odradek.storage.segment.txn_index import ENTRY as TXN_ENTRY
from odradek.storage.segment.txn_index import VERSION as TXN_VERSION
from odradek.storage.segment.txn_index import AbortedTxn

MAX_SEGMENT_BYTES: Final = (1 << 31) - 1  # positions in an index are 32 bits
_MAX_PENDING_BUFFERS: Final = 512
_MAX_PENDING_BYTES: Final = 1 << 20


class CleanedSegmentBuilder:
    """Writes one `.cleaned` segment and its indexes."""

    __slots__ = (
        "_bytes_since_last_index_entry",
        "_copy_end",
        "_copy_start",
        "_directory",
        "_file",
        "_fs",
        "_index_interval_bytes",
        "_last_indexed_timestamp",
        "_max_offset_index_entries",
        "_max_time_index_entries",
        "_max_timestamp",
        "_offset_index",
        "_offset_of_max_timestamp",
        "_pending",
        "_pending_bytes",
        "_read_buffer",
        "_time_index",
        "_txn_index",
        "_written_bytes",
        "base_offset",
        "next_offset",
        "size",
    )

    def __init__(self, fs: FileSystem, task: CleaningTask, base_offset: int) -> None:
        self._fs = fs
        self._directory = task.directory
        self.base_offset = base_offset
        self._index_interval_bytes = task.index_interval_bytes
        self._max_offset_index_entries = task.segment_index_bytes // OFFSET_ENTRY.size
        # One entry is reserved for the largest timestamp, which `finish` appends.
        self._max_time_index_entries = task.segment_index_bytes // TIME_ENTRY.size - 1
        for extension in SEGMENT_SUFFIXES:
            fs.unlink(self._path(extension))
        self._file = fs.open(self._path(LOG_SUFFIX), create=True)
        self.next_offset = base_offset  # last offset written, plus one
        self.size = 0  # bytes of batches, written or pending
        self._written_bytes = 0
        self._pending: list[Buffer] = []
        self._pending_bytes = 0
        # [_copy_start, _copy_end) of this buffer holds unchanged batches that are not yet queued for writing.
        self._read_buffer = b""
        self._copy_start = self._copy_end = 0
        self._offset_index = bytearray()
        self._time_index = bytearray()
        self._txn_index = bytearray()
        self._bytes_since_last_index_entry = 0
        self._max_timestamp = self._last_indexed_timestamp = NO_TIMESTAMP
        self._offset_of_max_timestamp = base_offset

    def can_append(self, size: int, last_offset: int) -> bool:
        """Return whether a batch's position and relative offset would fit in the 32-bit index fields."""
        return self.size + size <= MAX_SEGMENT_BYTES and last_offset - self.base_offset <= MAX_RELATIVE_OFFSET

    def next_base_offset(self, last_offset: int) -> int:
        """Return the base offset of the next segment, whose first batch ends at `last_offset`.

        That batch's first offset is not used, because v0 and v1 batches do not store it.
        """
        return max(self.next_offset, self.base_offset + 1, last_offset - MAX_RELATIVE_OFFSET)

    def append_unchanged(self, batch: BatchView) -> None:
        """Append a source batch unchanged."""
        self._update_indexes(batch.size, batch.last_offset, batch.max_timestamp)
        buffer, start, end = batch.buffer, batch.start, batch.start + batch.size
        if buffer is self._read_buffer and start == self._copy_end:
            self._copy_end = end
            return
        if buffer is not self._read_buffer:
            self._write_pending()  # pending views would otherwise keep old read buffers alive
        else:
            self._queue_copy_range()
        self._read_buffer, self._copy_start, self._copy_end = buffer, start, end

    def append_rebuilt(self, batch: BatchView) -> None:
        """Append a batch that compaction has rebuilt and that fills its buffer."""
        self._update_indexes(batch.size, batch.last_offset, batch.max_timestamp)
        self._queue_copy_range()
        self._pending.append(batch.buffer)
        self._pending_bytes += batch.size
        if len(self._pending) >= _MAX_PENDING_BUFFERS or self._pending_bytes >= _MAX_PENDING_BYTES:
            self._write_pending()

    def append_aborted_txn(self, txn: AbortedTxn) -> None:
        """Index an aborted transaction whose marker is in this segment."""
        self._txn_index += TXN_ENTRY.pack(TXN_VERSION, *txn)

    def _update_indexes(self, size: int, last_offset: int, max_timestamp: int) -> None:
        if max_timestamp > self._max_timestamp:
            self._max_timestamp, self._offset_of_max_timestamp = max_timestamp, last_offset
        if self._bytes_since_last_index_entry > MAX_INDEX_INTERVAL_BYTES or (
            self._bytes_since_last_index_entry > self._index_interval_bytes
            and len(self._offset_index) < self._max_offset_index_entries * OFFSET_ENTRY.size
        ):
            self._offset_index += OFFSET_ENTRY.pack(last_offset - self.base_offset, self.size)
            if len(self._time_index) < self._max_time_index_entries * TIME_ENTRY.size:
                self._maybe_append_time_entry()
            self._bytes_since_last_index_entry = 0
        self._bytes_since_last_index_entry += size
        self.next_offset = last_offset + 1
        self.size += size

    def _maybe_append_time_entry(self) -> None:
        if self._max_timestamp > self._last_indexed_timestamp:
            self._time_index += TIME_ENTRY.pack(self._max_timestamp, self._offset_of_max_timestamp - self.base_offset)
            self._last_indexed_timestamp = self._max_timestamp

    def _queue_copy_range(self) -> None:
        if self._copy_start < self._copy_end:
            self._pending.append(memoryview(self._read_buffer)[self._copy_start : self._copy_end])
            self._pending_bytes += self._copy_end - self._copy_start
            self._copy_start = self._copy_end

    def _write_pending(self) -> None:
        self._queue_copy_range()
        if self._pending:
            self._file.writev_at(self._pending, self._written_bytes)
            self._written_bytes += self._pending_bytes
            self._pending, self._pending_bytes = [], 0
        self._read_buffer, self._copy_start, self._copy_end = b"", 0, 0

    def finish(self, mtime_ms: int) -> CleanedSegment:
        """Write and fsync all files. `mtime_ms` is the modification time to set, taken from the
        newest source segment.
        """
        self._write_pending()
        self._maybe_append_time_entry()
        self._file.sync()
        self._file.close()
        self._fs.write_file(self._path(INDEX_SUFFIX), bytes(self._offset_index))
        self._fs.write_file(self._path(TIME_INDEX_SUFFIX), bytes(self._time_index))
        if self._txn_index:
            self._fs.write_file(self._path(TXN_INDEX_SUFFIX), bytes(self._txn_index))
        for extension in (LOG_SUFFIX, INDEX_SUFFIX, TIME_INDEX_SUFFIX):
            self._fs.set_mtime_ms(self._path(extension), mtime_ms)
        return CleanedSegment(
            self.base_offset, self.size, len(self._offset_index), len(self._time_index), len(self._txn_index)
        )

    def discard(self) -> None:
        """Remove the files."""
        self._file.close()
        for extension in SEGMENT_SUFFIXES:
            self._fs.unlink(self._path(extension))

    def _path(self, extension: str) -> str:
        return os.path.join(self._directory, segment_file_name(self.base_offset, extension, CLEANED_SUFFIX))


def remove_cleaned(fs: FileSystem, directory: str) -> None:
    """Remove all `.cleaned` files that an aborted or failed cleaning pass left in `directory`.

    Args:
        directory: Partition directory path.

    Raises:
        OSError: The directory could not be listed, or a file could not be removed.
    """
    for entry in fs.list_dir(directory):
        name = parse_segment_file(entry.name)
        if name is not None and name.suffix == CLEANED_SUFFIX:
            fs.unlink(os.path.join(directory, entry.name))
