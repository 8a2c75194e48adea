"""Tests for the average rate, smoothness and reconfiguration of MoveThrottle."""

import math

import pytest

from odradek.broker.background.moves.worker import CHUNK_SECONDS, MIN_CHUNK_BYTES, MoveThrottle
from odradek.config.constants import LONG_MAX

MIB = 1 << 20
SECOND_NS = 1_000_000_000


def simulate_copy(
    throttle: MoveThrottle, total: int, *, chunk: int = MIB, step_ns: int = 0, late_ns: int = 0
) -> list[tuple[int, int]]:
    """Simulate a copy with per-chunk latency and late wakeups; return (time, bytes) for each chunk."""
    now, moved, chunks = 0, 0, []
    while moved < total:
        wait = throttle.wait_seconds(now)
        if wait:
            now += math.ceil(wait * SECOND_NS) + late_ns
            continue
        size = throttle.chunk_bytes(chunk)
        now += step_ns
        throttle.record(size, now)
        moved += size
        chunks.append((now, size))
    return chunks


def test_five_mib_at_one_mib_per_second_takes_at_least_four_seconds():
    chunks = simulate_copy(MoveThrottle(MIB), 5 * MIB)
    assert 4 * SECOND_NS <= chunks[-1][0] <= 5.2 * SECOND_NS


@pytest.mark.parametrize("limit", [100_000, MIB, 20 * MIB, 500 * MIB])
@pytest.mark.parametrize(("step_ns", "late_ns"), [(0, 0), (1_000_000, 1_500_000), (30_000_000, 0)])
def test_rate_matches_limit_despite_latency_and_late_wakeups(limit, step_ns, late_ns):
    if limit * step_ns / SECOND_NS > MIB:
        return  # too slow to reach the limit
    chunks = simulate_copy(MoveThrottle(limit), 10 * limit, step_ns=step_ns, late_ns=late_ns)
    rate = sum(size for _, size in chunks) * SECOND_NS / chunks[-1][0]
    assert rate == pytest.approx(limit, rel=0.05)


@pytest.mark.parametrize("limit", [100_000, 20 * MIB])
def test_rate_is_smooth_over_one_second_windows(limit):
    chunks = simulate_copy(MoveThrottle(limit), 5 * limit, late_ns=2_000_000)
    for start, _ in chunks:
        within = sum(size for time, size in chunks if start <= time < start + SECOND_NS)
        assert within <= 1.2 * limit
    assert max(size for _, size in chunks) <= max(limit * CHUNK_SECONDS, MIN_CHUNK_BYTES)


def test_zero_limit_admits_one_chunk():
    throttle = MoveThrottle(0)
    assert throttle.wait_seconds(0) == 0.0
    throttle.record(throttle.chunk_bytes(MIB), 0)
    assert throttle.wait_seconds(1000 * SECOND_NS) == math.inf


def test_unlimited_rate_accumulates_no_deficit():
    throttle = MoveThrottle()
    throttle.record(1 << 50, 0)
    assert (throttle.wait_seconds(0), throttle.chunk_bytes(7 * MIB)) == (0.0, 7 * MIB)
    throttle.set_limit(1000, 1)
    assert throttle.wait_seconds(1) == 0.0


def test_limit_change_applies_to_existing_deficit():
    throttle = MoveThrottle(1000)
    throttle.record(10_000, 0)
    assert throttle.wait_seconds(0) == 10.0
    throttle.set_limit(5000, SECOND_NS)
    assert throttle.wait_seconds(SECOND_NS) == pytest.approx(9000 / 5000)
    throttle.set_limit(0, SECOND_NS)
    assert throttle.wait_seconds(5 * SECOND_NS) == math.inf
    throttle.set_limit(LONG_MAX, 5 * SECOND_NS)
    assert throttle.wait_seconds(5 * SECOND_NS) == 0.0


def test_idle_credit_is_bounded():
    throttle = MoveThrottle(1000)
    assert throttle.wait_seconds(3600 * SECOND_NS) == 0.0
    throttle.record(1000, 3600 * SECOND_NS)
    assert throttle.wait_seconds(3600 * SECOND_NS) == pytest.approx(0.9)
