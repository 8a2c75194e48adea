"""Point-in-time views of segments for reads outside the event loop thread.

A view stays valid across appends and rolls, but not if its segments are deleted, compacted, moved or truncated. After a
read, the event loop thread calls `LogView.is_valid`, and discards the read's result or error if the view is no longer
valid.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptIndex
from odradek.storage.segment.indexes import OffsetIndex, TimeIndex
from odradek.storage.segment.local_log import LocalLog
from odradek.storage.segment.names import INDEX_SUFFIX, TIME_INDEX_SUFFIX
from odradek.storage.segment.segment import LogSegment, SegmentView


class LogView:
    """An immutable view of the segments that a background read uses.

    Args:
        log: The log to read.
        segments: The segments of that log whose state is captured.
    """

    __slots__ = ("_segments", "_truncation_count", "path", "segment_views")

    def __init__(self, log: LocalLog, segments: Sequence[LogSegment]) -> None:
        self.path = log.path
        self.segment_views = [segment.view() for segment in segments]
        self._segments = segments  # Used only by `is_valid`, on the event loop thread.
        self._truncation_count = log.truncation_count

    def is_valid(self, log: LocalLog) -> bool:
        """Return whether no segment has been deleted, replaced, moved or truncated. Call on the event loop thread.

        Args:
            log: The log that this view was created from.
        """
        if log.truncation_count != self._truncation_count or log.path != self.path:
            return False
        floor = log.segments.floor
        return all(
            floor(view.base_offset) is segment and segment.file_suffix == view.file_suffix
            for segment, view in zip(self._segments, self.segment_views, strict=True)
        )


def lookup_position(fs: FileSystem, view: SegmentView, offset: int) -> int:
    """Use the offset index to find the position in the `.log` from which to scan for an offset.

    Args:
        fs: The file system that holds the log.
        view: Point-in-time view of the segment.
        offset: The offset to look up.

    Returns:
        The position of the batch that holds `offset` or of an earlier batch; 0 if the index is empty or corrupt.
    """
    if offset <= view.base_offset or not view.index_bytes:
        return 0
    index = OffsetIndex(fs, view.path(INDEX_SUFFIX), view.base_offset, 0)
    index.file.open_read_only()
    try:
        index.load(view.index_bytes)
        index.sanity_check(view.log_bytes)
        return index.lookup(offset)
    except CorruptIndex:
        return 0
    finally:
        index.file.close_without_trim()


@contextmanager
def open_time_index(fs: FileSystem, view: SegmentView) -> Iterator[TimeIndex | None]:
    """Open a view's time index for reading. Blocks on disk I/O.

    Args:
        fs: The file system that holds the log.
        view: Point-in-time view of the segment.

    Yields:
        The index, or None if it is empty or corrupt.
    """
    if not view.time_index_bytes:
        yield None
        return
    index = TimeIndex(fs, view.path(TIME_INDEX_SUFFIX), view.base_offset, 0)
    index.file.open_read_only()
    try:
        try:
            index.load(view.time_index_bytes)
            index.sanity_check()
            is_usable = not index.is_zeroed
        except CorruptIndex:
            is_usable = False
        yield index if is_usable else None
    finally:
        index.file.close_without_trim()
