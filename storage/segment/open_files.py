"""A broker-wide limit on the number of open segment files.

Closing an idle segment is cheap and reopening it takes about ten microseconds, so a broker can host many partitions
with few descriptors. Segments are queued in the order in which they were opened. When the limit is exceeded, the first
segment in the queue is evicted: its files are closed. A segment that was appended to since it was queued moves to the
back instead.

The cache belongs to the thread that owns the current logs. Eviction does not affect other threads, because they either
hold a reference that keeps the file open or open it themselves by path.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Protocol

from odradek.storage.env.fs import FileCounter

FILES_PER_SEGMENT: Final = 5
"""The maximum number of descriptors per segment: the `.log`, its direct I/O handle and three indexes."""


class OpenSegment(Protocol):
    """The segment interface that the cache needs."""

    @property
    def size(self) -> int:
        """The size of the batches in bytes."""
        ...

    @property
    def has_pending_writes(self) -> bool:
        """Whether a direct I/O write is still outstanding, so that the files must stay open."""
        ...

    def release_files(self) -> None:
        """Close the files. The next use reopens them."""
        ...


class OpenSegmentCache:
    """The segments with open files, in eviction order.

    The limit counts files, because most segments have only their `.log` open. A segment is charged for each file that
    it opens, up to FILES_PER_SEGMENT, until it is removed.

    Args:
        max_files: Maximum number of open files, or None for no limit.
        pinned_files: Counts the evicted or deleted files that are still in use. The cache shrinks by that number.
    """

    __slots__ = ("_file_count", "_file_count_by_segment", "_pinned_files", "_size_by_segment", "max_files")

    def __init__(self, max_files: int | None = None, pinned_files: FileCounter | None = None) -> None:
        self._pinned_files = pinned_files
        self.max_files = max_files
        self._size_by_segment: OrderedDict[OpenSegment, int] = OrderedDict()  # size of each segment when last checked
        self._file_count_by_segment: dict[OpenSegment, int] = {}
        self._file_count = 0

    def __len__(self) -> int:
        return len(self._size_by_segment)

    def add(self, segment: OpenSegment) -> None:
        """Track a segment that opened a file, evicting others if the limit is exceeded."""
        self._size_by_segment[segment] = segment.size
        count = self._file_count_by_segment.get(segment, 0)
        if count < FILES_PER_SEGMENT:
            self._file_count_by_segment[segment] = count + 1
            self._file_count += 1
        if self.max_files is not None:
            pinned_count = 0 if self._pinned_files is None else self._pinned_files.used
            max_files = max(self.max_files - pinned_count, self.max_files // 8)
            if self._file_count > max_files:
                self._evict(max_files, exclude=segment)

    def shrink(self) -> None:
        """Close half of the files, because the process has run out of descriptors. Call on the event loop thread."""
        if self.max_files is not None:
            self._evict(self._file_count // 2, exclude=None)

    def disable_eviction(self) -> None:
        """Stop evicting, before the logs are handed to other threads to be closed."""
        self.max_files = None

    def remove(self, segment: OpenSegment) -> None:
        """Stop tracking a segment."""
        self._size_by_segment.pop(segment, None)
        count = self._file_count_by_segment.pop(segment, 0)
        self._file_count -= count

    def _evict(self, max_files: int, *, exclude: OpenSegment | None) -> None:
        """Close idle segments until the limit is met, visiting each at most twice."""
        for _ in range(2 * len(self._size_by_segment)):
            if not self._size_by_segment:
                return
            segment, previous_size = self._size_by_segment.popitem(last=False)
            if segment is exclude or segment.has_pending_writes or segment.size != previous_size:
                self._size_by_segment[segment] = segment.size
                continue
            segment.release_files()
            if self._file_count <= max_files:
                return


class OpenSegmentHandle:
    """Reports the opening and closing of one segment's files to the `OpenSegmentCache`."""

    __slots__ = ("_cache", "_segment")

    def __init__(self, open_files: OpenSegmentCache, segment: OpenSegment) -> None:
        self._cache = open_files
        self._segment = segment

    def on_opened(self) -> None:
        """Count one more open file of the segment."""
        self._cache.add(self._segment)

    def on_closed(self) -> None:
        """Stop tracking the segment."""
        self._cache.remove(self._segment)
