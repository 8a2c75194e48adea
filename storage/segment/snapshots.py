"""Point-in-time snapshots of segments for reads outside the event loop thread.

A snapshot stays valid across appends and rolls, but not if its segments are deleted, compacted, moved or truncated.
After a read, the event loop thread calls `LogSnapshot.is_valid`, and discards the read's result or error if the
snapshot is no longer valid.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptIndex
from odradek.storage.segment.indexes import OffsetIndex, TimeIndex
from odradek.storage.segment.local_log import LocalLog
from odradek.storage.segment.names import INDEX_SUFFIX, TIME_INDEX_SUFFIX
from odradek.storage.segment.segment import LogSegment, SegmentSnapshot


class LogSnapshot:
    """An immutable snapshot of the segments that a background read uses. Creating it may raise StorageFailure."""

    __slots__ = ("_segments", "_truncation_count", "path", "segment_snapshots")

    def __init__(self, log: LocalLog, segments: Sequence[LogSegment]) -> None:
        if any(segment.is_active for segment in segments):
            log.write_coalesced()
        self.path = log.path
        self.segment_snapshots = [segment.snapshot() for segment in segments]
        self._segments = segments  # Used only by `is_valid`, on the event loop thread.
        self._truncation_count = log.truncation_count

    def is_valid(self, log: LocalLog) -> bool:
        """Return whether no segment has been deleted, replaced, moved or truncated. Call on the event loop thread.

        Args:
            log: The log that this snapshot was created from.
        """
        if log.truncation_count != self._truncation_count or log.path != self.path:
            return False
        floor = log.segments.floor
        return all(
            floor(snapshot.base_offset) is segment
            and segment.file_suffix == snapshot.file_suffix
            and segment.renamed_extensions == snapshot.renamed_extensions
            for segment, snapshot in zip(self._segments, self.segment_snapshots, strict=True)
        )


def lookup_position(fs: FileSystem, snapshot: SegmentSnapshot, offset: int) -> int:
    """Use the offset index to find the position in the `.log` from which to scan for an offset.

    Returns:
        The position of the batch that holds `offset` or of an earlier batch; 0 if the index is empty or corrupt.
    """
    if offset <= snapshot.base_offset or not snapshot.index_bytes:
        return 0
    index = OffsetIndex(fs, snapshot.path(INDEX_SUFFIX), snapshot.base_offset, 0)
    index.file.open_read_only()
    try:
        index.load(snapshot.index_bytes)
        index.sanity_check(snapshot.log_bytes)
        position = index.lookup(offset)
        return position if 0 <= position < snapshot.log_bytes else 0
    except CorruptIndex:
        return 0
    finally:
        index.file.close_without_trim()


@contextmanager
def open_time_index(fs: FileSystem, snapshot: SegmentSnapshot) -> Iterator[TimeIndex | None]:
    """Open a snapshot's time index for reading. Blocks on disk I/O.

    Yields:
        The index, or None if it is empty or corrupt.
    """
    if not snapshot.time_index_bytes:
        yield None
        return
    index = TimeIndex(fs, snapshot.path(TIME_INDEX_SUFFIX), snapshot.base_offset, 0)
    index.file.open_read_only()
    try:
        try:
            index.load(snapshot.time_index_bytes)
            index.sanity_check()
            is_usable = not index.is_zeroed
        except CorruptIndex:
            is_usable = False
        yield index if is_usable else None
    finally:
        index.file.close_without_trim()
