"""Selection of deletable segments, tested with fake segments and an explicit time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from odradek.config.views import LogConfig
from odradek.storage.log.retention import (
    FUTURE_TIMESTAMP_TOLERANCE_MS,
    MAX_SEGMENTS_PER_DECISION,
    RetentionBounds,
    RetentionDecision,
    SegmentDeletionReason,
    find_deletable_segments,
)

NOW = 1_700_000_000_000
UNLIMITED = -1
HOUR = 3_600_000


@dataclass
class FakeSegment:
    """A segment of ten offsets."""

    base_offset: int
    size: int = 10
    largest_timestamp: int = NOW
    timestamp_calls: list[int] = field(default_factory=list)

    def retention_timestamp(self) -> int:
        self.timestamp_calls.append(self.base_offset)
        return self.largest_timestamp


def segments(*largest_timestamps: int, size: int = 10) -> list[FakeSegment]:
    return [FakeSegment(10 * index, size, timestamp) for index, timestamp in enumerate(largest_timestamps)]


def decide(
    log: list[FakeSegment],
    *,
    start: int = 0,
    high_watermark: int | None = None,
    end: int | None = None,
    now_ms: int = NOW,
    **config: object,
) -> RetentionDecision:
    log_config = LogConfig(**{"retention_ms": UNLIMITED, "retention_bytes": UNLIMITED, **config})
    end = log[-1].base_offset + 10 if end is None else end
    bounds = RetentionBounds(start, end if high_watermark is None else high_watermark, end)
    return find_deletable_segments(log, bounds, log_config, now_ms)


def count(decision: RetentionDecision) -> int:
    return len(decision.reasons)


# --- time ---


def test_segment_expires_strictly_after_retention_ms() -> None:
    log = segments(NOW - 1000, NOW)
    assert count(decide(log, retention_ms=1000)) == 0
    assert decide(log, retention_ms=1000, now_ms=NOW + 1).reasons == (SegmentDeletionReason.TIME,)


def test_zero_retention_ms_deletes_everything_older_than_now() -> None:
    log = segments(NOW - 2, NOW - 1, NOW)
    decision = decide(log, retention_ms=0)
    assert count(decision) == 2 and not decision.needs_roll


def test_negative_retention_is_unlimited() -> None:
    assert count(decide(segments(0, 0), retention_ms=-1)) == 0


def test_selection_stops_at_first_retained_segment() -> None:
    log = segments(0, NOW, 0)
    assert count(decide(log, retention_ms=1000)) == 1
    assert log[2].timestamp_calls == []


def test_expired_active_segment_requires_roll() -> None:
    decision = decide(segments(0, 0), retention_ms=1000)
    assert count(decision) == 2 and decision.needs_roll


def test_empty_active_segment_is_never_deleted() -> None:
    log = segments(0, 0)
    log[-1].size = 0
    decision = decide(log, retention_ms=0, end=10)
    assert count(decision) == 1 and not decision.needs_roll
    assert count(decide([FakeSegment(0, 0, 0)], end=0, retention_ms=0, retention_bytes=0)) == 0


@pytest.mark.parametrize(("high_watermark", "expected"), [(9, 0), (10, 1), (19, 1), (20, 2), (29, 2), (30, 3)])
def test_segments_beyond_high_watermark_are_retained(high_watermark: int, expected: int) -> None:
    log = segments(0, 0, 0)
    assert count(decide(log, retention_ms=1, high_watermark=high_watermark)) == expected
    assert count(decide(log, retention_bytes=0, high_watermark=high_watermark)) == expected


def test_extreme_timestamps_do_not_overflow() -> None:
    max_int64 = (1 << 63) - 1
    assert count(decide(segments(max_int64, 0), retention_ms=0)) == 0
    assert count(decide(segments(0, max_int64), retention_ms=max_int64)) == 0
    assert count(decide(segments(0, 0, 1 << 62), retention_ms=1000)) == 2


def test_far_future_timestamp_is_reported() -> None:
    ahead = NOW + FUTURE_TIMESTAMP_TOLERANCE_MS
    assert decide(segments(ahead), retention_ms=1).future_timestamp is None
    assert decide(segments(0, ahead + 1), retention_ms=1).future_timestamp == ahead + 1
    assert decide(segments(ahead + 1)).future_timestamp is None


# --- size ---


@pytest.mark.parametrize(
    ("limit", "expected"), [(41, 0), (40, 0), (35, 0), (31, 0), (30, 1), (29, 1), (20, 2), (-5, 0)]
)
def test_log_never_shrinks_below_retention_bytes(limit: int, expected: int) -> None:
    decision = decide(segments(NOW, NOW, NOW, NOW), retention_bytes=limit)
    assert decision.reasons == (SegmentDeletionReason.SIZE,) * expected


def test_zero_retention_bytes_deletes_everything_after_roll() -> None:
    decision = decide(segments(NOW, NOW, NOW, NOW), retention_bytes=0)
    assert count(decision) == 4 and decision.needs_roll


def test_size_retention_does_not_read_timestamps() -> None:
    log = segments(NOW, NOW, NOW)
    decide(log, retention_bytes=10)
    assert [segment.timestamp_calls for segment in log] == [[], [], []]


# --- log start ---


@pytest.mark.parametrize(("start", "expected"), [(0, 0), (9, 0), (10, 1), (19, 1), (20, 2), (30, 2)])
def test_sealed_segments_below_log_start_are_deleted(start: int, expected: int) -> None:
    decision = decide(segments(NOW, NOW, NOW), start=start)
    assert decision.reasons == (SegmentDeletionReason.LOG_START,) * expected and not decision.needs_roll


@pytest.mark.parametrize("policy", [frozenset({"compact"}), frozenset()])
def test_only_log_start_applies_without_delete_policy(policy: frozenset[str]) -> None:
    decision = decide(segments(0, 0, 0), start=10, retention_ms=0, retention_bytes=0, cleanup_policy=policy)
    assert decision.reasons == (SegmentDeletionReason.LOG_START,)


def test_compact_and_delete_together_expire_like_delete() -> None:
    policy = frozenset({"compact", "delete"})
    assert count(decide(segments(0, 0), retention_ms=0, cleanup_policy=policy)) == 2


def test_checks_run_in_order_of_log_start_size_and_time() -> None:
    decision = decide(segments(NOW, NOW, 0, NOW), start=10, retention_bytes=20, retention_ms=1000)
    assert decision.reasons == (SegmentDeletionReason.LOG_START, SegmentDeletionReason.SIZE, SegmentDeletionReason.TIME)


def test_decision_is_bounded_and_next_call_continues() -> None:
    log = segments(*[0] * (MAX_SEGMENTS_PER_DECISION + 3))
    decision = decide(log, retention_ms=0)
    assert count(decision) == MAX_SEGMENTS_PER_DECISION and not decision.needs_roll
    rest = log[MAX_SEGMENTS_PER_DECISION:]
    assert decide(rest, start=rest[0].base_offset, retention_ms=0).needs_roll


# --- maximum record age ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("retention_hours", "segment_hours", "expected_hours"),
    [(1, 24, 25), (12, 24, 36), (24, 24, 48), (3 * 24, 24, 4 * 24)],
)
def test_max_age_on_slow_topic_is_retention_plus_segment_ms(
    retention_hours: int, segment_hours: int, expected_hours: int
) -> None:
    oldest = _simulate_max_age(
        record_every_ms=60_000,
        should_roll=lambda first, now, _: now - first > segment_hours * HOUR,
        retention_ms=retention_hours * HOUR,
        days=expected_hours // 24 + 4,
    )
    assert expected_hours * HOUR - 120_000 <= oldest <= expected_hours * HOUR + CHECK_INTERVAL_MS + 120_000


def test_max_age_on_busy_topic_is_retention_plus_segment_fill_time() -> None:
    oldest = _simulate_max_age(
        record_every_ms=1000, should_roll=lambda first, now, size: size >= 600, retention_ms=HOUR, days=1
    )
    assert HOUR + 600_000 - 2000 <= oldest <= HOUR + 600_000 + CHECK_INTERVAL_MS + 2000


CHECK_INTERVAL_MS = 300_000


def _simulate_max_age(
    *, record_every_ms: int, should_roll: Callable[[int, int, int], bool], retention_ms: int, days: int
) -> int:
    """Simulate periodic appends and return the maximum age of a readable record."""
    log = [FakeSegment(0, 0, 0)]
    first_timestamps = {0: 0}
    oldest = 0
    for offset, now in enumerate(range(0, days * 24 * HOUR, record_every_ms)):
        active = log[-1]
        if active.size and should_roll(first_timestamps[active.base_offset], now, active.size):
            log.append(FakeSegment(offset, 0, now))
        active = log[-1]
        first_timestamps.setdefault(active.base_offset, now)
        active.size += 1
        active.largest_timestamp = now
        oldest = max(oldest, now - first_timestamps[log[0].base_offset])
        if now % CHECK_INTERVAL_MS == 0:
            deleted_count = count(
                decide(log, start=log[0].base_offset, end=offset + 1, now_ms=now, retention_ms=retention_ms)
            )
            del log[:deleted_count]
    return oldest
