"""Background measurement of the delivery lateness metric.

On a topic with scheduled delivery, a batch is pending (hidden from consumers) until its due time, which is its max
timestamp plus the assumed maximum clock error. The batch is released (made visible) when the delivery watermark moves
past it. Its lateness is the release time minus the due time.

To release a large backlog quickly, the broker advances the watermark past batches that it has not read. This module
reads them afterwards to measure their lateness. Batches that have been deleted or cannot be read are left out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.delivery.timestamp_scan import ScanBounds, scan_until_pending
from odradek.storage.errors import CorruptRecord, LogClosed, StorageFailure
from odradek.storage.segment.local_log import LocalLog
from odradek.storage.segment.log_file import LogFile
from odradek.storage.segment.names import LOG_SUFFIX
from odradek.storage.segment.segment import SegmentSnapshot
from odradek.storage.segment.snapshots import LogSnapshot, lookup_position

MAX_STEPS: Final = 65_536
"""Work limit of one scan, where a step is the cost of checking one batch header.

This is about 50 ms. The limit is low because a PendingBatchSearch, which consumers wait for, may be queued behind the
scan.
"""
MAX_SEGMENTS: Final = 16
_CHUNK_STEPS: Final = 4_096


class ReleasedRange(NamedTuple):
    """A range of released batches whose lateness has not been measured."""

    first_offset: int
    end_offset: int
    previous_cutoff_ms: int
    """The largest timestamp that was due when the watermark last stopped at a pending batch.

    Only batches with a larger timestamp had to wait for their due time, so only those are measured.
    """
    cutoff_ms: int
    """The largest timestamp that was due at the time of the release."""


class LatenessScan:
    """A background task that measures the lateness of one released range."""

    __slots__ = ("_fs", "_log_snapshot", "_released_range")

    def __init__(self, log: LocalLog, released: ReleasedRange) -> None:
        self._fs = log.fs
        self._released_range = released
        segments = log.segments.overlapping(released.first_offset, released.end_offset)
        self._log_snapshot = LogSnapshot(log, segments[:MAX_SEGMENTS])

    def run(self, record_lateness: Callable[[int, int], None]) -> ReleasedRange | None:
        """Scan the range, up to a work limit. Blocks on disk I/O and CPU; may run in any thread.

        Args:
            record_lateness: Called with a lateness in ms and the number of batches with that lateness.

        Returns:
            The rest of the range, or None if the scan finished or made no progress.

        Raises:
            LogClosed: A segment file no longer exists.
            StorageFailure: A read failed.
            CorruptRecord: A batch header is corrupt.
        """
        path = self._log_snapshot.path
        try:
            offset = self._scan(record_lateness)
        except FileNotFoundError as error:
            raise LogClosed(f"{path}: {error}") from error
        except OSError as error:
            raise StorageFailure(f"cannot measure delivery lateness in {path}: {error}", path) from error
        except CorruptBatch as error:
            raise CorruptRecord(f"{path}: {error}") from error
        released = self._released_range
        return released._replace(first_offset=offset) if released.first_offset < offset < released.end_offset else None

    def _scan(self, record_lateness: Callable[[int, int], None]) -> int:
        """Scan up to the work limit and return the offset reached."""
        offset, remaining_steps = self._released_range.first_offset, MAX_STEPS
        for snapshot in self._log_snapshot.segment_snapshots:
            if remaining_steps <= 0:
                break
            offset, remaining_steps = self._scan_segment(
                snapshot, max(offset, snapshot.base_offset), remaining_steps, record_lateness
            )
        return offset

    def _scan_segment(
        self, snapshot: SegmentSnapshot, offset: int, remaining_steps: int, record_lateness: Callable[[int, int], None]
    ) -> tuple[int, int]:
        """Measure one segment from `offset` and return (offset reached, remaining steps)."""
        released = self._released_range
        bounds = ScanBounds(released.cutoff_ms, released.end_offset)
        file = LogFile(self._fs, snapshot.path(LOG_SUFFIX), snapshot.log_bytes, holes=snapshot.holes)
        try:
            position = file.find_batch(offset, lookup_position(self._fs, snapshot, offset))
            while position is not None and position < file.size and remaining_steps > 0:
                timestamps: list[int] = []
                chunk_steps = min(remaining_steps, _CHUNK_STEPS)
                scan = scan_until_pending(file, position, offset, bounds, chunk_steps, timestamps)
                for timestamp, count in Counter(timestamps).items():
                    if timestamp > released.previous_cutoff_ms:
                        record_lateness(released.cutoff_ms - timestamp, count)
                remaining_steps -= chunk_steps - scan.remaining_steps
                position, offset = scan.position, scan.next_offset
                if scan.failure is not None or scan.pending_timestamp is not None:
                    break  # usually the end of the released range
        finally:
            file.close()
        return offset, remaining_steps
