"""The delivery watermark of a log with scheduled delivery. Consumers may read only below it.

A batch is due once the clock reaches its max timestamp plus the clock uncertainty (the assumed maximum clock error).
Until then the batch is pending and blocks all later batches. The watermark is the offset of the first pending batch (or
any offset in a gap before it), or the log end offset if no batch is pending. It is derived from the log and the clock
and is never persisted. Batches below the watermark are called released.

The tracked value is a lower bound. `advance` raises it with a bounded amount of work, skipping whole segments and using
the time index within a segment. If that is not enough, the watermark is lagging and a `PendingBatchSearch` continues in
another thread. The watermark can therefore be too low but never too high. Only truncation lowers it; a clock change
does not.

The tracker also feeds the lateness metric, which is the time at which a batch was released minus the time at which it
was due. The metric is a sample: it covers the pending batch that held the watermark, and the following batches of its
segment within `INLINE_LATENESS_STEPS`. Lateness has no effect on delivery.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from time import gmtime, strftime
from typing import Final

from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.delivery.search import PendingBatchSearch, PendingSearchResult
from odradek.storage.delivery.timestamp_scan import (
    STEPS_PER_READ,
    ScanBounds,
    ScanStart,
    TimestampScanResult,
    resolve_time_index_entry,
    scan_until_pending,
    verify_largest_timestamp,
)
from odradek.storage.errors import CorruptIndex, DiskBusy, InvalidTimestamp
from odradek.storage.segment.local_log import LocalLog
from odradek.storage.segment.segment import LogSegment, TimeIndexState

_YEAR_10000_MS: Final = 253_402_300_800_000

logger: Final = logging.getLogger(__name__)

MAX_STEPS: Final = 512
"""Work limit of one advance. A step is one batch header (about 0.4 µs); a read costs several steps."""
INLINE_LATENESS_STEPS: Final = 256
"""How many steps `advance` spends measuring lateness batch by batch after a pending batch has become due.

After that, `advance` skips ahead, and the skipped batches are not measured.
"""
MIN_DELIVERY_TIME_MS: Final = 10**11
"""A time in 1973. A lower timestamp is a time in seconds or a relative delay."""
MIN_STEPS: Final = 16
"""The minimum work limit of an advance, even if its `ScanBudget` is used up: one read and a few headers."""
# Headers to scan before consulting the time index, since the next pending batch is usually close.
_PROBE_STEPS: Final = 64
_INDEX_LOOKUP_STEPS: Final = 32
_INDEX_LOAD_STEPS: Final = 96  # The cost of reading the last entries of two indexes and a few headers.


def _format_delivery_time(time_ms: int) -> str:
    """Format a timestamp as epoch milliseconds, followed by the UTC date if it is representable."""
    if not 0 <= time_ms < _YEAR_10000_MS:
        return str(time_ms)
    return f"{time_ms} ({strftime('%Y-%m-%d %H:%M:%S', gmtime(time_ms // 1000))} UTC)"


class ScanBudget:
    """A work limit shared by several advances, such as those for all partitions of one request."""

    __slots__ = ("remaining_steps",)

    def __init__(self) -> None:
        self.remaining_steps = MAX_STEPS


class DeliveryTracker:
    """Maintains the delivery watermark of one log.

    Not thread-safe; use it on the event loop thread.

    Args:
        released_offset: Offset below which all batches are already visible to consumers; 0 if unknown.
    """

    __slots__ = (
        "_cursor",
        "_largest_timestamp",
        "_log",
        "_pending_since_ms",
        "has_read_error",
        "pending_timestamp",
        "watermark",
    )

    def __init__(self, log: LocalLog, released_offset: int) -> None:
        self._log = log
        # A lower bound of the true watermark. Cheap to read. Local retention deletes only released batches.
        self.watermark = max(released_offset, log.local_log_start_offset)
        # Timestamp of the batch at the watermark, or None if no batch is known to be pending.
        self.pending_timestamp: int | None = None
        self._cursor: tuple[LogSegment, int] | None = None  # segment and position of the first unreleased batch
        self._pending_since_ms = 0  # when the watermark last stopped at a pending batch
        self._largest_timestamp: int | None = None  # The largest timestamp in the log; None until computed.
        # set by a failed scan and cleared by a successful one, so that the error is logged only once
        self.has_read_error = False

    def detach(self) -> None:
        """Replace the reference to a closed log, which owns this tracker, with one to a shallow copy."""
        log = self._log
        copy = LocalLog(fs=log.fs, path=log.path, tp=log.tp, config=log.config, stats=log.stats, segments=log.segments)
        copy.offsets, copy.truncation_count, copy.is_closed = log.offsets, log.truncation_count, True
        self._log = copy

    @property
    def due_ms(self) -> int | None:
        """When the batch at the watermark is due, in epoch ms, or None if none is known to be pending."""
        pending_timestamp = self.pending_timestamp
        return None if pending_timestamp is None else pending_timestamp + self._log.config.delivery_clock_uncertainty_ms

    @property
    def unreleased_offset_count(self) -> int:
        """The number of unreleased offsets. May be an overestimate while the watermark is lagging."""
        return self._log.offsets.log_end_offset - self.watermark

    # --- advancing the watermark ---

    @property
    def is_lagging(self) -> bool:
        """Whether the last advance stopped before reaching a pending batch or the log end."""
        return self.pending_timestamp is None and self.watermark < self._log.offsets.log_end_offset

    def advance(self, now_ms: int, budget: ScanBudget | None = None) -> bool:
        """Release due batches with a bounded amount of work.

        Never raises. A read error stops the watermark at the unreadable batch, is logged once and is retried by the
        next call.

        Args:
            now_ms: Current time in epoch milliseconds.
            budget: Work limit shared with other calls, or None for a full budget.

        Returns:
            True if the watermark moved. The caller must then wake delayed fetches.
        """
        pending_timestamp = self.pending_timestamp
        cutoff_ms = self._cutoff_ms(now_ms)
        if pending_timestamp is None:
            if self.watermark >= self._log.offsets.log_end_offset:
                return False
        elif pending_timestamp > cutoff_ms:
            return False
        if not self._is_readable():
            return False
        if budget is None:
            budget = ScanBudget()
        return self._advance(now_ms, cutoff_ms, budget)

    def _is_readable(self) -> bool:
        """Return False if the log is closed, or was restored in cluster mode and lacks unreleased batches so far."""
        return not self._log.is_closed and self.watermark >= self._log.segments.first().base_offset

    def _cutoff_ms(self, now_ms: int) -> int:
        """Return the largest timestamp that is due at `now_ms`."""
        return now_ms - self._log.config.delivery_clock_uncertainty_ms

    def _advance(self, now_ms: int, cutoff_ms: int, budget: ScanBudget) -> bool:
        previous_watermark = self.watermark
        steps = max(budget.remaining_steps, min(MIN_STEPS, MAX_STEPS))
        budget.remaining_steps -= steps  # unused steps are refunded below
        released_timestamps: list[int] | None = [] if self._clear_pending() else None
        try:
            budget.remaining_steps += self._release_due_batches(cutoff_ms, steps, released_timestamps)
        except DiskBusy:
            pass  # the watermark lags, so the search continues in an executor
        except (OSError, CorruptBatch, CorruptIndex) as error:
            self._record_failure(str(error))
        else:
            self.has_read_error = False
        if released_timestamps:
            self._report_lateness(cutoff_ms, released_timestamps)
        if self.pending_timestamp is not None:
            self._pending_since_ms = now_ms
        return self.watermark > previous_watermark

    def _clear_pending(self) -> bool:
        """Clear `pending_timestamp` and return whether it was set.

        This is a separate method because mypyc would otherwise assume that the attribute stays None in the caller.
        """
        was_set = self.pending_timestamp is not None
        self.pending_timestamp = None
        return was_set

    def _release_due_batches(self, cutoff_ms: int, steps: int, released_timestamps: list[int] | None) -> int:
        """Move the watermark past due batches and return the remaining steps."""
        if self._cursor is None or self._log.segments.floor(self._cursor[0].base_offset) is not self._cursor[0]:
            self._locate_cursor(cutoff_ms)
        if released_timestamps is not None and self._cursor is not None:
            measured_steps = min(steps, INLINE_LATENESS_STEPS)
            steps += self._scan(cutoff_ms, measured_steps, released_timestamps).remaining_steps - measured_steps
        while self._cursor is not None and self.pending_timestamp is None and steps > 0:
            segment, position = self._cursor
            if position < segment.log.size:
                steps -= 1 if segment.is_largest_timestamp_known else _INDEX_LOAD_STEPS
                if not self._is_segment_due(segment, cutoff_ms):
                    steps = self._scan_with_index(segment, cutoff_ms, steps)
                    continue
            self._skip_to_segment(self._log.segments.next_segment(segment))
        return steps

    def _locate_cursor(self, cutoff_ms: int) -> None:
        """Find the segment and file position of the first unreleased batch.

        If the offset index leads to a batch beyond the watermark, the lookup is left to a background search, because
        trusting a corrupt index could skip pending batches. No lookup is needed if the whole segment is due.
        """
        segments, watermark = self._log.segments, self.watermark
        segment = segments.floor(watermark) or segments.first()
        if self._is_segment_due(segment, cutoff_ms):
            self._skip_to_segment(segments.next_segment(segment))
            return
        position = segment.locate(watermark)
        if position == 0 or (position is not None and segment.log.header_at(position).base_offset <= watermark):
            self._cursor = segment, position

    def _is_segment_due(self, segment: LogSegment, cutoff_ms: int) -> bool:
        """Return whether all batches in a segment are known to be due."""
        segment.ensure_indexes_loaded()
        if segment.largest_timestamp > cutoff_ms:
            return False
        if segment.time_index_state is TimeIndexState.UNVERIFIED:
            self._log.segments.mark_used(segment)
        return verify_largest_timestamp(segment, self._log.segment_end_offset(segment))

    def _skip_to_segment(self, segment: LogSegment | None) -> None:
        """Release everything before `segment`, or the whole log if it is None."""
        if segment is None:
            self._cursor, self.watermark = None, self._log.offsets.log_end_offset
        else:
            self._cursor, self.watermark = (segment, 0), max(segment.base_offset, self.watermark)

    def _scan_with_index(self, segment: LogSegment, cutoff_ms: int, steps: int) -> int:
        """Scan for a pending batch, skipping ahead with the time index. Return the remaining steps."""
        probe_steps = min(steps, _PROBE_STEPS)
        scan = self._scan(cutoff_ms, probe_steps)
        remaining_steps = steps - probe_steps + scan.remaining_steps
        if scan.failure is None and (
            remaining_steps <= 0 or scan.pending_timestamp is not None or scan.position >= segment.log.size
        ):
            return remaining_steps
        scan_start = self._lookup_scan_start(segment, cutoff_ms)
        if scan_start is not None and scan_start.position > scan.position:
            self._cursor, self.watermark = (segment, scan_start.position), max(scan_start.next_offset, self.watermark)
        elif scan.failure is not None:
            raise scan.failure
        scan = self._scan(cutoff_ms, max(remaining_steps - _INDEX_LOOKUP_STEPS, STEPS_PER_READ + 1))
        if scan.failure is not None:
            raise scan.failure
        return scan.remaining_steps

    def _lookup_scan_start(self, segment: LogSegment, cutoff_ms: int) -> ScanStart | None:
        """Return how far the time index allows skipping, or None if it is unusable or does not help."""
        if segment.time_index_state is TimeIndexState.INVALID:
            return None
        try:
            entry = segment.time_index.lookup(cutoff_ms)
            if entry[1] <= self.watermark:
                return None
            return resolve_time_index_entry(segment.log, segment.offset_index.lookup(entry[1]), entry)
        except (OSError, CorruptBatch, CorruptIndex):
            return None  # fall back to a sequential scan

    def _scan(self, cutoff_ms: int, steps: int, released_timestamps: list[int] | None = None) -> TimestampScanResult:
        """Scan the current segment batch by batch until one is pending or unreadable."""
        assert self._cursor is not None
        segment, position = self._cursor
        self._log.segments.mark_used(segment)
        bounds = ScanBounds(cutoff_ms, self._log.segment_end_offset(segment))
        scan = scan_until_pending(segment.log, position, self.watermark, bounds, steps, released_timestamps)
        self._cursor = (segment, scan.position)
        self.watermark, self.pending_timestamp = scan.next_offset, scan.pending_timestamp
        if scan.pending_timestamp is not None or scan.failure is not None:
            self._cache_watermark_position()
        return scan

    def _cache_watermark_position(self) -> None:
        """Cache the watermark's position, so that fetches do not rely on a possibly corrupt index for it."""
        if self._cursor is not None:
            self._log.cache_position(self.watermark, *self._cursor)

    def _report_lateness(self, cutoff_ms: int, released_timestamps: list[int]) -> None:
        """Report the batches that were not yet due when the watermark last stopped."""
        previous_cutoff_ms = self._cutoff_ms(self._pending_since_ms)
        for timestamp in released_timestamps:
            if timestamp > previous_cutoff_ms:
                self._log.stats.observe_delivery_lateness(cutoff_ms - timestamp)

    def _record_failure(self, reason: str) -> None:
        if not self.has_read_error:
            self.has_read_error = True
            logger.error(
                "cannot read log, scheduled records may be late partition=%s watermark=%d reason=%s",
                self._log.tp,
                self.watermark,
                reason,
            )

    # --- background searches ---

    def plan_search(self, now_ms: int) -> PendingBatchSearch | None:
        """Create a background search for the next pending batch.

        Args:
            now_ms: Current time in epoch milliseconds.

        Returns:
            The search, or None if the watermark is not lagging or the log is closed.
        """
        log = self._log
        if not self.is_lagging or not self._is_readable():
            return None
        return PendingBatchSearch(log, self.watermark, self._cursor, self._cutoff_ms(now_ms), now_ms)

    def apply_search_result(self, search: PendingBatchSearch, result: PendingSearchResult) -> bool:
        """Advance the watermark to the result of a search, unless the result is stale.

        Args:
            search: The search returned by `plan_search`.
            result: The return value of its `run`.

        Returns:
            True if the watermark moved.
        """
        log, previous_watermark = self._log, self.watermark
        if log.is_closed or not search.is_valid(log) or result.offset < previous_watermark:
            return False
        if result.offset > previous_watermark or self.pending_timestamp is None:
            self._cursor = result.cursor
            self.watermark, self.pending_timestamp = result.offset, result.pending_timestamp
            self._pending_since_ms = search.now_ms
            self._cache_watermark_position()
            if result.error is None:
                self.has_read_error = False
            else:
                self._record_failure(str(result.error))
        return self.watermark > previous_watermark

    # --- appends ---

    def validate_timestamp(self, max_timestamp: int, now_ms: int) -> None:
        """Validate the delivery time of a client batch just before offset assignment.

        The first call after enabling delivery.schedule.monotonic on an open log blocks on index reads.

        Args:
            max_timestamp: Delivery time of the batch in epoch milliseconds.
            now_ms: Current time in epoch milliseconds.

        Raises:
            InvalidTimestamp: The time has the wrong unit, or violates delivery.max.delay.ms or
                delivery.schedule.monotonic.
            StorageFailure: An index cannot be read.
            CorruptRecord: The log is corrupt.
        """
        config = self._log.config
        if 0 <= max_timestamp < MIN_DELIVERY_TIME_MS <= now_ms:
            raise InvalidTimestamp(
                f"Delivery time {_format_delivery_time(max_timestamp)} must be in epoch milliseconds, "
                "not in seconds or a relative delay"
            )
        max_delay_ms = config.delivery_max_delay_ms
        if 0 <= max_delay_ms < max_timestamp - now_ms:
            raise InvalidTimestamp(
                f"Delivery time {_format_delivery_time(max_timestamp)} is "
                f"{max_timestamp - now_ms} ms from now; delivery.max.delay.ms allows {max_delay_ms} ms"
            )
        if config.delivery_schedule_monotonic:
            largest_timestamp = self._largest_timestamp
            if largest_timestamp is None:
                largest_timestamp = self._largest_timestamp = self._log.with_storage_errors(
                    "find the largest timestamp in", self._compute_largest_timestamp
                )
            if largest_timestamp > max_timestamp:
                raise InvalidTimestamp(
                    f"Delivery time {_format_delivery_time(max_timestamp)} is earlier than the partition's "
                    f"latest delivery time {_format_delivery_time(largest_timestamp)} "
                    "(delivery.schedule.monotonic=true)"
                )

    def preload_largest_timestamp(self) -> None:
        """Compute the largest timestamp in advance if delivery.schedule.monotonic is enabled.

        Blocks on reading the last entry of every index. Errors are left for the next append to report.
        """
        if self._log.config.delivery_schedule_monotonic:
            with suppress(OSError, CorruptBatch, CorruptIndex):
                self._largest_timestamp = self._compute_largest_timestamp()

    def _compute_largest_timestamp(self) -> int:
        """Return the largest timestamp in the log, or -1 if there is none."""
        largest = self._log.largest_remote_timestamp()
        for segment in self._log.segments:
            if not segment.is_largest_timestamp_known:
                segment.ensure_indexes_loaded()
                segment.release_files()
            largest = max(largest, segment.largest_timestamp)
        return largest

    def on_append(
        self, segment: LogSegment, position: int, base_offset: int, last_offset: int, max_timestamp: int, now_ms: int
    ) -> None:
        """Track an appended batch, releasing it immediately if it is due and nothing before it is pending.

        Args:
            position: Byte position of the batch in `segment`.
            last_offset: Last offset of the batch, inclusive.
            max_timestamp: Delivery time of the batch in epoch milliseconds.
            now_ms: Current time in epoch milliseconds.
        """
        if self._largest_timestamp is not None and self._largest_timestamp < max_timestamp:
            self._largest_timestamp = max_timestamp
        if self.watermark == base_offset:
            if max_timestamp <= self._cutoff_ms(now_ms):
                self.watermark = last_offset + 1
            else:
                self.pending_timestamp = max_timestamp
                self._cursor = (segment, position)
                self._pending_since_ms = now_ms
                self._log.cache_position(base_offset, segment, position)

    def invalidate_largest_timestamp(self) -> None:
        """Discard the cached largest timestamp after a multi-batch append or a change of segments."""
        self._largest_timestamp = None

    # --- truncation and log start offset ---

    def truncate_to(self, offset: int) -> None:
        """Lower the watermark after a truncation, since new batches will reuse the offsets from `offset`.

        Args:
            offset: The log end offset after the truncation.
        """
        self.watermark = min(self.watermark, offset)
        self._clear_cached_state()

    def reset_to(self, offset: int) -> None:
        """Set the watermark after a full truncation or when the log start offset has passed it.

        Args:
            offset: The new watermark.
        """
        self.watermark = offset
        self._clear_cached_state()

    def on_log_start_incremented(self, log_start_offset: int) -> None:
        """Raise the watermark to at least the new log start offset."""
        if log_start_offset > self.watermark:
            self.reset_to(log_start_offset)
        elif self._log.config.has_remote_tier:
            self.invalidate_largest_timestamp()

    def inherit_from(self, previous: DeliveryTracker) -> None:
        """Continue from the tracker of the log that this one replaces in a log directory move.

        Args:
            previous: The tracker of the replaced log, which has the same records.
        """
        self._clear_cached_state()
        self.watermark, self.pending_timestamp = previous.watermark, previous.pending_timestamp
        self._pending_since_ms, self._largest_timestamp = previous._pending_since_ms, previous._largest_timestamp

    def _clear_cached_state(self) -> None:
        self.pending_timestamp = self._cursor = self._largest_timestamp = None
