"""EndOffsetHistory gives correct bounds on append times, even after old entries are dropped."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.monitoring.lag.timestamps import MAX_END_OFFSET_SAMPLES, EndOffsetHistory


def test_bounds_come_from_adjacent_observations() -> None:
    history = EndOffsetHistory()
    for end, now_ms in ((10, 100), (10, 200), (20, 300), (20, 400)):
        history.add_sample(end, now_ms)
    assert history.append_time_bounds(9) == (None, 100)
    assert history.append_time_bounds(10) == history.append_time_bounds(19) == (200, 300)
    assert history.append_time_bounds(20) == (400, None)


def test_empty_history_has_no_bounds() -> None:
    assert EndOffsetHistory().append_time_bounds(5) == (None, None)


def test_history_resets_on_truncation_or_backward_clock_step() -> None:
    for end, now_ms in ((5, 200), (20, 50)):
        history = EndOffsetHistory()
        history.add_sample(10, 100)
        history.add_sample(end, now_ms)
        assert (len(history), history.append_time_bounds(end)) == (1, (now_ms, None))


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 1000)), max_size=300), st.integers(0, 900))
def test_bounds_stay_valid_after_downsampling(steps: list[tuple[int, int]], offset: int) -> None:
    history, observations, end, now_ms = EndOffsetHistory(), [], 0, 0
    for offset_delta, elapsed_ms in steps:
        end, now_ms = end + offset_delta, now_ms + elapsed_ms
        history.add_sample(end, now_ms)
        observations.append((end, now_ms))
    earliest_ms, latest_ms = history.append_time_bounds(offset)
    exact_earliest_ms = max((ms for end, ms in observations if end <= offset), default=None)
    exact_latest_ms = min((ms for end, ms in observations if end > offset), default=None)
    assert len(history) <= MAX_END_OFFSET_SAMPLES
    if exact_earliest_ms is None:
        assert earliest_ms is None
    else:
        assert earliest_ms is None or earliest_ms <= exact_earliest_ms
    if exact_latest_ms is None:
        assert latest_ms is None
    else:
        assert latest_ms is not None and latest_ms >= exact_latest_ms


def test_newest_half_is_not_downsampled() -> None:
    history = EndOffsetHistory()
    for number in range(10_000):
        history.add_sample(number, number * 1000)
    for offset in range(9_970, 9_999):
        assert history.append_time_bounds(offset) == (offset * 1000, offset * 1000 + 1000)
    earliest_ms, latest_ms = history.append_time_bounds(5_000)
    assert earliest_ms is None or earliest_ms <= 5_000_000
    assert latest_ms is not None and latest_ms > 5_000_000
