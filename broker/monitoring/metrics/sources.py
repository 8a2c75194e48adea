"""Metric sources: callbacks that supply the current values of metrics, independent of the output format.

A scrape iterates over the sources on the event loop thread and may let other tasks run between any two samples, so a
source must iterate over a copy of any mutable collection. A source that does a lot of work per sample should regularly
yield None in place of a sample, which gives the scrape a chance to let other tasks run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from odradek.broker.monitoring.metrics.catalog.definition import Metric
from odradek.broker.runtime.instruments import Histogram
from odradek.config.views import MetricsConfig

Labels = tuple[str, ...]
Sample = tuple[Labels, float]
"""Label values and the sample value."""
TableRow = tuple[Labels, tuple[float | None, ...]]
"""Label values and one value per metric of a TableSource. None omits that series."""


class MetricSource(NamedTuple):
    """Supplies the samples of one counter or gauge on each scrape."""

    metric: Metric
    samples: Callable[[], Iterable[Sample | None]]


class TableSource(NamedTuple):
    """Supplies several metrics with the same labels in a single pass."""

    metrics: tuple[Metric, ...]
    rows: Callable[[], Iterable[TableRow | None]]


class HistogramSource(NamedTuple):
    """Supplies the labeled histograms of one metric."""

    metric: Metric
    histograms: Callable[[], Iterable[tuple[Labels, Histogram]]]


class Summary(NamedTuple):
    """The value of a summary series: recent quantiles, and the count and sum since startup."""

    quantiles: tuple[tuple[str, float], ...]
    observation_count: int
    total: float


class SummarySource(NamedTuple):
    """Supplies the labeled summaries of one metric."""

    metric: Metric
    summaries: Callable[[], Iterable[tuple[Labels, Summary]]]


AnySource = MetricSource | TableSource | HistogramSource | SummarySource


def scalar_source(metric: Metric, value: Callable[[], float]) -> MetricSource:
    """Create a source for a counter or gauge without labels.

    Args:
        metric: The catalog entry.
        value: Returns the current value; called on every scrape.
    """
    return MetricSource(metric, lambda: (((), value()),))


def histogram_source(metric: Metric, histogram: Histogram) -> HistogramSource:
    """Create a source for a histogram without labels.

    Args:
        metric: The catalog entry.
        histogram: The live histogram; read on every scrape.
    """
    return HistogramSource(metric, lambda: (((), histogram),))


def is_enabled(metric: Metric, config: MetricsConfig) -> bool:
    """Return whether a metric is exported.

    Args:
        metric: The catalog entry.
        config: Selects the metric families and whether per-partition metrics are included.
    """
    return metric.family.value in config.families and (config.per_partition or not metric.is_per_partition)
