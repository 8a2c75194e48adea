"""Tests for sampled rates and token buckets."""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.quota.rates import INT_MAX, QuotaWindows, SampledRate, TokenBucket

WINDOWS = QuotaWindows(11, 1_000)


class Window:
    """One window of the reference model."""

    def __init__(self, now_ms: int) -> None:
        self.reset(now_ms)

    def reset(self, now_ms: int) -> None:
        self.start = self.last = now_ms
        self.amount = 0.0


class ReferenceRate:
    """A naive reference model that checks every window for expiry on each measurement."""

    def __init__(self, windows: QuotaWindows, now_ms: int) -> None:
        self.windows = windows
        self.ring = [Window(now_ms)]
        self.current_index = 0

    def record(self, amount: float, now_ms: int) -> None:
        if now_ms - self.ring[self.current_index].start >= self.windows.size_ms:
            self.current_index = (self.current_index + 1) % (self.windows.num_samples + 1)
            if self.current_index == len(self.ring):
                self.ring.append(Window(now_ms))
            self.ring[self.current_index].reset(now_ms)
        self.ring[self.current_index].amount += amount
        self.ring[self.current_index].last = now_ms

    def measure(self, now_ms: int) -> tuple[float, int]:
        """Return the sum of the unexpired windows and the time that they span."""
        for window in self.ring:
            if now_ms - window.last >= self.windows.num_samples * self.windows.size_ms:
                window.reset(now_ms)
        elapsed = now_ms - min(window.start for window in self.ring)
        full = elapsed // self.windows.size_ms
        if full < self.windows.num_samples - 1:
            elapsed += (self.windows.num_samples - 1 - full) * self.windows.size_ms
        return sum(window.amount for window in self.ring), max(elapsed, 1)


class Event(NamedTuple):
    """A pause, an optional amount to record, and then a measurement."""

    pause_ms: int
    amount: int | None


EVENTS = st.lists(
    st.builds(
        Event,
        st.one_of(st.integers(0, 30), st.integers(0, 1_500), st.integers(0, 14_000)),
        st.one_of(st.none(), st.integers(-5, 2_000)),
    ),
    max_size=60,
)


@settings(max_examples=100, deadline=None)
@given(events=EVENTS, windows=st.builds(QuotaWindows, st.integers(1, 12), st.sampled_from([1_000, 2_000])))
def test_rate_matches_reference_model(events: list[Event], windows: QuotaWindows) -> None:
    now_ms = 1_000_000
    rate, reference = SampledRate(windows, now_ms), ReferenceRate(windows, now_ms)
    for event in events:
        now_ms += event.pause_ms
        if event.amount is not None:
            rate.record(event.amount, now_ms)
            reference.record(event.amount, now_ms)
            if event.amount < 0:
                continue  # a reversal is not followed by a measurement
        amount, span_ms = reference.measure(now_ms)
        assert rate.measurement_span_ms(now_ms) == span_ms
        assert rate.per_second(now_ms) == pytest.approx(amount * 1000 / span_ms)


@pytest.mark.parametrize("size", [10, 100, 1_000, 5_000])
def test_honouring_throttle_time_converges_to_quota(size: int) -> None:
    quota, now_ms, done = 1_000.0, 0, 0
    rng = random.Random(size)
    rate = SampledRate(WINDOWS, now_ms)
    while now_ms < 300_000:
        amount = rng.randint(1, size)
        rate.record(amount, now_ms)
        done += amount
        now_ms += rng.randint(0, 3) + rate.throttle_ms(quota, now_ms)
    assert done == pytest.approx(quota * now_ms / 1000, rel=0.1)


def test_initial_burst_is_padded_with_empty_windows() -> None:
    rate = SampledRate(WINDOWS, 0)
    rate.record(10_000, 0)
    assert rate.measurement_span_ms(0) == 10_000
    assert rate.per_second(0) == 1_000
    assert rate.throttle_ms(1_000, 0) == 0
    assert rate.throttle_ms(500, 0) == 10_000
    assert rate.measurement_span_ms(400) == 10_400


def test_throttle_time_reduces_rate_to_quota() -> None:
    rate = SampledRate(WINDOWS, 0)
    for second in range(11):
        rate.record(1_500, second * 1_000)
    throttle_ms = rate.throttle_ms(1_000, 10_000)
    assert throttle_ms == 6_500
    assert rate.total * 1000 / (10_000 + throttle_ms) == pytest.approx(1_000)


def test_window_expires_span_ms_after_last_event() -> None:
    rate = SampledRate(WINDOWS, 0)
    rate.record(500, 0)
    rate.record(500, 900)
    assert rate.total == 1_000 and rate.per_second(11_899) > 0
    assert rate.per_second(11_900) == 0


def test_negative_amount_reverses_usage() -> None:
    rate = SampledRate(WINDOWS, 0)
    rate.record(700, 0)
    rate.record(9_000, 300)
    rate.record(-9_000, 300)
    assert rate.per_second(300) == pytest.approx(700 * 1000 / 10_300)


def test_throttle_times_are_rounded_and_fit_into_a_response() -> None:
    rate = SampledRate(WINDOWS, 0)
    rate.record(10_000.6, 0)
    assert rate.throttle_ms(1_000, 0) == 1
    rate.record(1e9, 0)
    assert rate.throttle_ms(1, 0) == INT_MAX


def test_zero_quota_returns_maximum_throttle_time() -> None:
    rate = SampledRate(QuotaWindows(), 0)
    assert rate.throttle_ms(0, 0) == 0
    rate.record(1, 0)
    assert rate.throttle_ms(0, 0) == INT_MAX


def test_bucket_starts_full_and_is_capped() -> None:
    bucket = TokenBucket(WINDOWS, 2.0, 5_000)
    assert bucket.tokens(2.0, 5_000) == 22
    assert bucket.tokens(2.0, 500_000) == 22


def test_overdrawn_bucket_throttles_until_balance_is_zero() -> None:
    bucket = TokenBucket(WINDOWS, 2.0, 0)
    bucket.record(30, 2.0, 0)
    assert bucket.tokens(2.0, 0) == -8
    assert bucket.throttle_ms(2.0, 0) == 4_000
    assert bucket.throttle_ms(2.0, 1_500) == 2_500
    assert bucket.throttle_ms(2.0, 4_000) == 0


def test_quota_change_keeps_tokens_up_to_new_capacity() -> None:
    bucket = TokenBucket(WINDOWS, 10.0, 0)
    assert bucket.tokens(1.0, 0) == 11
    bucket.record(6, 1.0, 0)
    assert bucket.tokens(10.0, 1_000) == 15
