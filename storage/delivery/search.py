"""Background search for the next pending batch of a topic with scheduled delivery.

A batch is due, and may be shown to consumers, if its max timestamp is at or below a cutoff derived from the current
time. Otherwise the batch is pending. The search finds the first pending batch at or after an offset, or stops at
unreadable data. It skips ahead using the time indexes and then scans batch headers. If an index is wrong, the whole
segment is scanned, which would be too slow for the event loop thread.

The log can change during the search, so the event loop thread must check `is_valid` before using the result; see
`odradek.storage.segment.snapshots`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from odradek.config.constants import LONG_MAX
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.delivery.timestamp_scan import (
    UNLIMITED_STEPS,
    ScanBounds,
    is_time_index_inconsistent,
    resolve_time_index_entry,
    scan_until_pending,
)
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptIndex, LogClosed
from odradek.storage.segment.local_log import LocalLog
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import LOG_SUFFIX
from odradek.storage.segment.segment import LogSegment, SegmentSnapshot, TimeIndexState
from odradek.storage.segment.snapshots import LogSnapshot, lookup_position, open_time_index

MAX_SEGMENTS: Final = 1024
"""Maximum number of segments per search. The next search covers the rest.

Capturing the state of each segment blocks the event loop for 1-2 µs.
"""


class PendingSearchResult(NamedTuple):
    """The result of a search. All batches below `offset` are due."""

    offset: int
    pending_timestamp: int | None
    """Timestamp of the pending batch at `offset`, or None if the search did not find one."""
    cursor: tuple[LogSegment, int] | None
    """Segment and file position at which the search stopped, if known."""
    error: Exception | None
    """Set if the search stopped at unreadable data."""


class PendingBatchSearch:
    """A search for the next pending batch. It captures its inputs on creation and may run in any thread."""

    __slots__ = (
        "_cutoff_ms",
        "_end_offset",
        "_fs",
        "_log_snapshot",
        "_segments",
        "_start_offset",
        "_start_position",
        "now_ms",
    )

    def __init__(
        self, log: LocalLog, offset: int, cursor: tuple[LogSegment, int] | None, cutoff_ms: int, now_ms: int
    ) -> None:
        self._fs: FileSystem = log.fs
        self.now_ms = now_ms
        self._cutoff_ms = cutoff_ms
        self._start_offset = offset
        segments = log.segments.from_offset(offset)
        count = min(len(segments), MAX_SEGMENTS)
        if log.write_queue.files:
            count = _count_searchable_segments(segments[:count], log.write_queue.files[0])
        self._segments = segments[:count]
        self._end_offset = segments[count].base_offset if count < len(segments) else log.offsets.log_end_offset
        is_position_known = cursor is not None and cursor[0] is self._segments[0]
        self._start_position = cursor[1] if cursor is not None and is_position_known else None
        self._log_snapshot = LogSnapshot(log, self._segments)

    def is_valid(self, log: LocalLog) -> bool:
        """Return whether the captured segments are unchanged. Call on the event loop thread."""
        return self._log_snapshot.is_valid(log)

    def run(self) -> PendingSearchResult:
        """Run the search. Blocks on disk I/O and CPU; may run in any thread.

        Returns:
            The offset at which the search stopped, with the pending batch or read error found there, if any.

        Raises:
            LogClosed: A segment file no longer exists.
        """
        result = PendingSearchResult(self._start_offset, None, None, None)
        try:
            for index, snapshot in enumerate(self._log_snapshot.segment_snapshots):
                result = self._search_segment(index, snapshot, max(result.offset, snapshot.base_offset))
                if result.pending_timestamp is not None or result.error is not None:
                    break
        except FileNotFoundError as error:
            raise LogClosed(f"{self._log_snapshot.path}: {error}") from error
        return result

    def _search_segment(self, segment_number: int, snapshot: SegmentSnapshot, offset: int) -> PendingSearchResult:
        """Scan one segment, starting at the first batch that ends at or above `offset`."""
        segment, snapshots = self._segments[segment_number], self._log_snapshot.segment_snapshots
        end_offset = (
            snapshots[segment_number + 1].base_offset if segment_number + 1 < len(snapshots) else self._end_offset
        )
        try:
            file = LogFile(self._fs, snapshot.path(LOG_SUFFIX), snapshot.log_bytes, holes=snapshot.holes)
            try:
                is_segment_due, time_index_entry = self._check_time_index(file, snapshot, end_offset)
                if is_segment_due:
                    return PendingSearchResult(end_offset, None, None, None)
                start = self._find_start(
                    file, snapshot, offset, self._start_position if segment_number == 0 else 0, time_index_entry
                )
                if start is None:
                    return PendingSearchResult(offset, None, (segment, snapshot.log_bytes), None)
                position, offset = start
                scan = scan_until_pending(
                    file, position, offset, ScanBounds(self._cutoff_ms, end_offset), UNLIMITED_STEPS
                )
            finally:
                file.close()
        except FileNotFoundError:
            raise
        except (OSError, CorruptBatch) as error:
            return PendingSearchResult(offset, None, None, error)
        return PendingSearchResult(scan.next_offset, scan.pending_timestamp, (segment, scan.position), scan.failure)

    def _check_time_index(
        self, file: LogFile, snapshot: SegmentSnapshot, end_offset: int
    ) -> tuple[bool, tuple[int, int] | None]:
        """Return whether the whole segment is due and, if not, its last due time index entry, if any."""
        if snapshot.time_index_state is TimeIndexState.INVALID:
            return False, None
        cutoff_ms, largest_timestamp, offset = (
            self._cutoff_ms,
            snapshot.largest_timestamp,
            snapshot.offset_of_largest_timestamp,
        )
        if (
            largest_timestamp is not None
            and largest_timestamp <= cutoff_ms
            and snapshot.time_index_state is TimeIndexState.VERIFIED
        ):
            return True, None
        with open_time_index(self._fs, snapshot) as time_index:
            if time_index is None:
                return False, None
            if largest_timestamp is None:
                largest_timestamp, offset = time_index.last_timestamp, time_index.last_offset
            if largest_timestamp <= cutoff_ms:
                positions = lookup_position(self._fs, snapshot, offset), lookup_position(self._fs, snapshot, LONG_MAX)
                return not is_time_index_inconsistent(file, end_offset, (largest_timestamp, offset), positions), None
            try:
                return False, time_index.lookup(cutoff_ms)
            except CorruptIndex:
                return False, None

    def _find_start(
        self,
        file: LogFile,
        snapshot: SegmentSnapshot,
        offset: int,
        position: int | None,
        time_index_entry: tuple[int, int] | None,
    ) -> tuple[int, int] | None:
        """Return the (position, offset) to scan from, or None if the segment has no more batches."""
        if time_index_entry is not None and time_index_entry[1] > offset:
            with suppress(CorruptBatch):
                scan_start = resolve_time_index_entry(
                    file, lookup_position(self._fs, snapshot, time_index_entry[1]), time_index_entry
                )
                if scan_start is not None:
                    return scan_start.position, max(scan_start.next_offset, offset)
        if position is None:
            position = _find_batch_position(file, offset, lookup_position(self._fs, snapshot, offset))
        return None if position is None else (position, offset)


def _find_batch_position(file: LogFile, offset: int, hint_position: int) -> int | None:
    """Locate the first batch that ends at or above `offset`. Scans from position 0 if `hint_position` is wrong."""
    with suppress(CorruptBatch):
        position = file.find_batch(offset, hint_position)
        if position is not None and file.header_at(position).base_offset <= offset:
            return position
    return file.find_batch(offset, 0)


def _count_searchable_segments(segments: Sequence[LogSegment], first_unwritten_file: LogFile) -> int:
    """Count the segments up to and including the first one with appends that are still only in memory.

    The search reads only the files, so continuing into the next segment could skip a pending batch.
    """
    for count, segment in enumerate(segments, 1):
        if segment.log is first_unwritten_file:
            return count
    return len(segments)
