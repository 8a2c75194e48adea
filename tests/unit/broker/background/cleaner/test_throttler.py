"""Tests for CleanerThrottler with a fake clock that advances during sleeps."""

from __future__ import annotations

import pytest

from odradek.broker.background.cleaner.process import MAX_SLEEP_SECONDS, CleanerThrottler


class ThrottlerHarness:
    def __init__(self) -> None:
        self.now_ns = 0
        self.throttler = CleanerThrottler(lambda: self.now_ns, self.sleep)
        self.slept: list[float] = []
        self.on_sleep = lambda: None

    def sleep(self, seconds: float) -> None:
        self.slept.append(seconds)
        self.now_ns += round(seconds * 1e9)
        self.on_sleep()


@pytest.fixture
def harness() -> ThrottlerHarness:
    return ThrottlerHarness()


def test_unlimited_rate_never_sleeps(harness: ThrottlerHarness) -> None:
    for total_bytes in range(0, 1 << 40, 1 << 34):
        harness.throttler.maybe_throttle(total_bytes)
    harness.throttler.set_rate(1.7976931348623157e308)
    harness.throttler.maybe_throttle(1 << 50)
    assert harness.slept == []


def test_throughput_matches_rate_limit(harness: ThrottlerHarness) -> None:
    harness.throttler.set_rate(1_000)
    for total_bytes in range(100, 10_001, 100):
        harness.throttler.maybe_throttle(total_bytes)
    assert harness.now_ns == pytest.approx(10e9)
    assert max(harness.slept) <= MAX_SLEEP_SECONDS


def test_elapsed_time_counts_but_does_not_accumulate_credit(harness: ThrottlerHarness) -> None:
    harness.throttler.set_rate(1_000)
    harness.now_ns += 60_000_000_000
    harness.throttler.reset()
    harness.throttler.maybe_throttle(1_000)
    harness.now_ns += 400_000_000
    harness.throttler.maybe_throttle(2_000)
    assert harness.now_ns == pytest.approx(62e9)
    harness.now_ns += 5_000_000_000
    harness.throttler.maybe_throttle(3_000)
    harness.throttler.maybe_throttle(4_000)
    assert harness.now_ns == pytest.approx(68e9)


def test_rate_change_interrupts_sleep(harness: ThrottlerHarness) -> None:
    harness.throttler.set_rate(1)
    harness.on_sleep = lambda: harness.throttler.set_rate(1_000_000)
    harness.throttler.maybe_throttle(1_000_000)
    assert harness.now_ns == pytest.approx(MAX_SLEEP_SECONDS * 1e9)
    harness.throttler.maybe_throttle(2_000_000)
    assert harness.now_ns == pytest.approx(1.5e9, rel=0.01)


def test_byte_count_resets_per_task(harness: ThrottlerHarness) -> None:
    harness.throttler.set_rate(1_000)
    harness.throttler.maybe_throttle(500)
    harness.throttler.reset()
    harness.throttler.maybe_throttle(500)
    assert harness.now_ns == pytest.approx(1e9)


def test_zero_rate_is_clamped_to_one_byte_per_second(harness: ThrottlerHarness) -> None:
    harness.throttler.set_rate(0)
    harness.throttler.maybe_throttle(3)
    assert harness.now_ns == pytest.approx(3e9)
