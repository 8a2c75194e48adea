"""Sliding-window quantile estimation."""

from __future__ import annotations

import math

import pytest

from odradek.broker.monitoring.collectors.quantiles import (
    SNAPSHOT_INTERVAL_NS,
    WINDOW_NS,
    WindowedQuantiles,
    estimate_quantile,
)
from odradek.broker.runtime.instruments import Histogram


def test_interpolates_linearly_within_bucket() -> None:
    bounds = (1.0, 2.0, 4.0)
    assert estimate_quantile(0.5, bounds, (0, 0, 10, 0)) == 3.0
    assert estimate_quantile(0.5, bounds, (10, 10, 0, 0)) == 1.0
    assert estimate_quantile(0.75, bounds, (10, 10, 0, 0)) == 1.5


def test_overflow_bucket_returns_last_bound() -> None:
    assert estimate_quantile(0.99, (1.0, 2.0), (0, 0, 5)) == 2.0


def test_empty_histogram_returns_nan() -> None:
    assert math.isnan(estimate_quantile(0.5, (1.0,), (0, 0)))


def test_zero_duration_observations_sort_before_first_bucket() -> None:
    assert estimate_quantile(0.5, (1.0,), (5, 0), zero_count=5) == 0.0
    assert estimate_quantile(0.75, (1.0,), (5, 0), zero_count=5) == 0.5


def observe_many(histogram: Histogram, seconds: float, count: int) -> None:
    for _ in range(count):
        histogram.observe(seconds)


def test_observations_outside_window_are_ignored() -> None:
    window, histogram = WindowedQuantiles(), Histogram((1.0, 2.0))
    observe_many(histogram, 0.5, 100)
    first = window.summarize(0, histogram)
    assert dict(first.quantiles)["0.50"] == 500
    observe_many(histogram, 1.5, 10)
    for now_ns in range(SNAPSHOT_INTERVAL_NS, WINDOW_NS + 2 * SNAPSHOT_INTERVAL_NS, SNAPSHOT_INTERVAL_NS // 2):
        assert dict(window.summarize(now_ns, histogram).quantiles)["0.50"] >= 1000, (
            "only observations since the first snapshot"
        )
        observe_many(histogram, 1.5, 1)
    later = window.summarize(10 * WINDOW_NS, histogram)
    assert later.observation_count == histogram.count and later.total == pytest.approx(1000 * histogram.total)
    assert math.isnan(dict(window.summarize(11 * WINDOW_NS, histogram).quantiles)["0.50"]), (
        "no observations in the window"
    )


def test_undelayed_requests_count_as_zero_wait() -> None:
    window, waited, population = WindowedQuantiles(), Histogram((1.0,)), Histogram((1.0,))
    observe_many(population, 0.1, 98)
    observe_many(waited, 0.5, 2)
    observe_many(population, 0.5, 2)
    quantiles = dict(window.summarize(0, waited, population).quantiles)
    assert quantiles["0.95"] == 0 and quantiles["0.99"] == 500


def test_snapshot_count_is_bounded() -> None:
    window, histogram = WindowedQuantiles(), Histogram()
    for now_ns in range(0, 20 * WINDOW_NS, SNAPSHOT_INTERVAL_NS // 10):
        window.summarize(now_ns, histogram)
    assert len(window._snapshots) <= WINDOW_NS // SNAPSHOT_INTERVAL_NS + 2
