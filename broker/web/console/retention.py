"""Predicts when a record will be deleted. Pure functions over a description of a partition's segments.

`RetentionLimits` decides when a segment breaches retention.ms or retention.bytes. This module adds what happens
until then:

- Whole segments are deleted, oldest first, by a periodic check. The active segment is rolled if it must be deleted.
- The active segment accepts timestamps up to segment.ms after that of its first batch, which is the worst case.
- A segment with scheduled records is kept until they are due.

A prediction assumes that the settings do not change and that no client sends DeleteRecords.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import accumulate
from typing import Literal, NamedTuple

from odradek.storage.segment.retention_limits import RetentionLimits


class SegmentRow(NamedTuple):
    """A segment in either tier or in both."""

    base_offset: int
    end_offset: int
    size_bytes: int
    largest_timestamp_ms: int | None
    """None if the segment is empty or its time index has not been read."""
    is_local: bool = True
    is_remote: bool = False
    roll_timestamp_ms: int | None = None
    """The largest timestamp that the active segment accepts. None for a sealed segment."""


class RetentionPolicy(NamedTuple):
    """The settings that decide when segments are deleted. A limit is None if it does not apply."""

    retention_ms: int | None
    retention_bytes: int | None
    segment_ms: int
    segment_bytes: int
    check_delay_ms: int
    """The longest time from expiry to deletion."""
    min_compaction_lag_ms: int | None = None
    """None unless the topic is compacted."""
    delete_retention_ms: int = 0
    merge_span_ms: int = 0
    """In a cluster or with strict retention, the range of timestamps whose segments may be merged into one."""
    is_strict: bool = False

    @property
    def limits(self) -> RetentionLimits:
        """The rules that the log applies."""
        return RetentionLimits(self.retention_ms, self.retention_bytes)


class Forecast(NamedTuple):
    """When a record will be deleted, in epoch milliseconds, and the facts that lead to it. None means never."""

    segment: SegmentRow
    earliest_ms: int | None
    expected_ms: int | None
    """When the segment becomes deletable if producers continue at their recent rate. The next check deletes it."""
    latest_ms: int | None
    """None if there is no upper bound."""
    cause: Literal["time", "size"] | None
    """The limit that is expected to be reached first."""
    blocker: SegmentRow | None
    """An older segment that expires later than the record's own."""
    bytes_until_deletion: int | None
    """How much must be written after the segment before retention.bytes deletes it."""
    is_pending: bool
    """Whether scheduled records that are not due keep the segment."""
    unread_count: int
    """The segments up to the record's own whose timestamps are unknown, and could delay the deletion."""

    @property
    def is_expected_known(self) -> bool:
        """False if `expected_ms` depends on the segment's own timestamp, which has not been read."""
        return self.segment.largest_timestamp_ms is not None or not self._depends_on_unread_timestamps

    @property
    def is_latest_known(self) -> bool:
        """False if a timestamp that has not been read could delay the deletion beyond `latest_ms`."""
        return self.latest_ms is None or not self._depends_on_unread_timestamps

    @property
    def _depends_on_unread_timestamps(self) -> bool:
        is_due_by_size = self.bytes_until_deletion == 0 and not self.is_pending
        return self.unread_count > 0 and self.cause is not None and not is_due_by_size


def find_segment(segments: Sequence[SegmentRow], offset: int) -> int:
    """Return the index of the last segment that begins at or below `offset`, or 0 if there is none."""
    return max(bisect_right(segments, offset, key=lambda segment: segment.base_offset) - 1, 0)


def estimate_write_rate(size_bytes: int, first_ms: int, last_ms: int, now_ms: int) -> float:
    """Return the bytes per millisecond of recent writes, or 0 if the pause since then is longer than they took."""
    return size_bytes / (now_ms - first_ms) if first_ms < now_ms and now_ms - last_ms < last_ms - first_ms else 0.0


def predict_deletions(
    segments: Sequence[SegmentRow],
    indexes: range,
    policy: RetentionPolicy,
    *,
    now_ms: int,
    consumable_end_offset: int,
    bytes_per_ms: float = 0.0,
) -> list[Forecast]:
    """Predict the deletion of some consecutive segments, in time linear in the number of all segments.

    Args:
        segments: All segments of a partition, oldest first.
        indexes: The positions in `segments` to predict.
        now_ms: The current time in epoch milliseconds.
        consumable_end_offset: The first offset that consumers cannot see yet.
        bytes_per_ms: The rate at which producers are expected to write.
    """
    sizes_so_far = list(accumulate(segment.size_bytes for segment in segments))
    limits, forecasts = policy.limits, []
    newest: SegmentRow | None = None  # has the largest timestamp so far
    newest_ms = unread_count = 0
    for index in range(indexes.stop):
        segment = segments[index]
        later_bytes = sizes_so_far[-1] - sizes_so_far[index]
        is_pending = segment.end_offset > consumable_end_offset
        if segment.largest_timestamp_ms is None:
            unread_count += segment.size_bytes > 0
        elif segment.largest_timestamp_ms >= newest_ms:
            newest, newest_ms = segment, segment.largest_timestamp_ms
        if index >= indexes.start:
            blocker, missing_bytes = None if newest is segment else newest, limits.bytes_until_excess(later_bytes)
            facts = Forecast(segment, None, None, None, None, blocker, missing_bytes, is_pending, unread_count)
            forecasts.append(_add_times(facts, newest_ms, policy, now_ms, bytes_per_ms))
        if limits.is_excess(later_bytes) and not is_pending:  # the next check deletes it, so it blocks nothing
            newest, newest_ms, unread_count = None, 0, 0
    return forecasts


def _add_times(facts: Forecast, newest_ms: int, policy: RetentionPolicy, now_ms: int, bytes_per_ms: float) -> Forecast:
    """Fill in the times, given the largest timestamp of the segment and all older ones."""
    segment = facts.segment
    expected_newest_ms = latest_newest_ms = newest_ms
    fill_ms = 0  # until the segment is sealed
    if segment.roll_timestamp_ms is not None:
        latest_newest_ms = max(newest_ms, segment.roll_timestamp_ms)
        if bytes_per_ms:
            free_bytes = policy.segment_bytes - segment.size_bytes
            fill_ms = max(min(segment.roll_timestamp_ms - now_ms, int(free_bytes / bytes_per_ms)), 0)
            expected_newest_ms = max(newest_ms, min(now_ms + fill_ms, latest_newest_ms))
    earliest: list[int] = []
    expected: dict[Literal["time", "size"], int] = {}
    latest: list[int] = []
    limits = policy.limits
    if limits.retention_ms is not None:
        earliest.append(limits.expiry_ms(newest_ms))
        expected["time"] = limits.expiry_ms(expected_newest_ms)
        # Otherwise compaction can merge the segment with newer ones again and again.
        if policy.min_compaction_lag_ms is None or policy.is_strict:
            latest.append(limits.expiry_ms(latest_newest_ms + policy.merge_span_ms))
    if facts.bytes_until_deletion is not None:
        due_ms = newest_ms if facts.is_pending else now_ms
        earliest.append(due_ms)
        if not facts.bytes_until_deletion:
            expected["size"] = due_ms
            latest.append(latest_newest_ms if facts.is_pending else now_ms)
        elif bytes_per_ms:
            expected["size"] = max(now_ms + fill_ms + int(facts.bytes_until_deletion / bytes_per_ms), due_ms)
    if policy.min_compaction_lag_ms is not None:
        lag_ms = policy.min_compaction_lag_ms
        earliest.append((segment.largest_timestamp_ms or 0) + lag_ms if lag_ms else now_ms)
    cause = min(expected, key=expected.__getitem__, default=None)
    return facts._replace(
        earliest_ms=max(min(earliest), now_ms) if earliest else None,
        expected_ms=None if cause is None else max(expected[cause], now_ms),
        latest_ms=max(min(latest), now_ms) + policy.check_delay_ms if latest else None,
        cause=cause,
    )
