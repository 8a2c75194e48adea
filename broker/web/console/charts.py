"""The geometry of the console's charts. Positions are percentages, so that text keeps its size at any width."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from odradek.broker.monitoring.lag.history import LagSample
from odradek.broker.web.console.retention import Forecast

LAG_WINDOWS_MINUTES = (2, 4, 8, 16)


class LagChart(NamedTuple):
    """A line from `window_minutes` ago to now, on an axis from 0 to `max_lag`. Both are even, for the middle labels."""

    points: list[tuple[float, float]]
    window_minutes: int
    max_lag: int


def plot_lag(samples: Sequence[LagSample]) -> LagChart:
    """Scale at least one sample, of which the last is the current lag."""
    now_ms = samples[-1].time_ms
    span_minutes = (now_ms - samples[0].time_ms) / 60_000
    window = next((minutes for minutes in LAG_WINDOWS_MINUTES if minutes >= span_minutes), LAG_WINDOWS_MINUTES[-1])
    peak = max(sample.lag for sample in samples)
    magnitude = 10 ** (len(str(peak)) - 1)
    max_lag = next(step * magnitude for step in (2, 4, 6, 8, 10) if step * magnitude >= peak)
    points = [
        (round(100 - (now_ms - sample.time_ms) / (600 * window), 2), round(100 - 100 * sample.lag / max_lag, 2))
        for sample in samples
        if 0 <= now_ms - sample.time_ms <= window * 60_000
    ]
    return LagChart(points, window, max_lag)


class Timeline(NamedTuple):
    """A time axis in epoch milliseconds."""

    start_ms: int
    end_ms: int

    def position(self, time_ms: int | None) -> float:
        """Return the percentage of the axis that precedes a time. None, which means never, is at the end."""
        if time_ms is None:
            return 100
        return round(min(max(100 * (time_ms - self.start_ms) / (self.end_ms - self.start_ms), 0), 100), 2)


def plot_segments(forecasts: Sequence[Forecast], now_ms: int) -> Timeline:
    """Return an axis that spans the present and the lifetimes of the segments."""
    times = [now_ms]
    for each in forecasts:
        times += filter(None, (each.segment.largest_timestamp_ms, each.expected_ms, each.latest_ms))
    margin_ms = max((max(times) - min(times)) // 25, 1_000)
    return Timeline(min(times) - margin_ms, max(times) + margin_ms)
