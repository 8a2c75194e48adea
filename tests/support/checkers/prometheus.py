"""Exports metric sources through prometheus_client, as the reference for the broker's own renderer."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, SummaryMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from odradek.broker.monitoring.metrics.exposition import cumulative_buckets
from odradek.broker.monitoring.metrics.table import Labels, Metric, MetricSource, MetricType, Summary
from odradek.broker.runtime.instruments import Histogram
from odradek.config.views import MetricsConfig


class SourceCollector(Collector):
    """Converts metric sources to prometheus_client metric families."""

    def __init__(self, sources: Iterable[MetricSource], config: Callable[[], MetricsConfig]) -> None:
        self._sources = tuple(sources)
        self._config = config

    def collect(self) -> Iterator[Family]:
        """Yield the families of one scrape."""
        for source in self._sources:
            rows = [row for row in source.rows() if row is not None]
            for metric in source.metrics:
                if metric.is_enabled(self._config()):
                    samples = [(labels, value) for labels, item in rows if (value := metric.read(item)) is not None]
                    yield _FAMILY_BUILDERS.get(metric.kind, _family)(metric, samples)

    def describe(self) -> Iterable[Family]:
        """Return nothing, so that registration does not trigger a collection."""
        return ()


def build_registry(sources: Iterable[MetricSource], config: Callable[[], MetricsConfig]) -> CollectorRegistry:
    """Register sources with the library."""
    registry = CollectorRegistry()
    registry.register(SourceCollector(sources, config))
    return registry


def _family(metric: Metric, samples: Iterable[tuple[tuple[str, ...], float]]) -> Family:
    kind = GaugeMetricFamily if metric.kind is MetricType.GAUGE else CounterMetricFamily
    family = kind(metric.name, metric.help, labels=metric.labels)
    for labels, value in samples:
        family.add_metric(labels, value)
    return family


def _summary_family(metric: Metric, summaries: Iterable[tuple[Labels, Summary]]) -> Family:
    family = SummaryMetricFamily(metric.name, metric.help, labels=metric.labels)
    for labels, summary in summaries:
        for quantile, value in summary.quantiles:
            names = dict(zip((*metric.labels, "quantile"), (*labels, quantile), strict=True))
            family.add_sample(metric.name, names, value)
        family.add_metric(labels, count_value=summary.observation_count, sum_value=summary.total)
    return family


def _histogram_family(metric: Metric, histograms: Iterable[tuple[tuple[str, ...], Histogram]]) -> Family:
    family = HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)
    for labels, histogram in histograms:
        buckets = [(bound, float(count)) for bound, count in cumulative_buckets(histogram)]
        family.add_metric(labels, buckets=buckets, sum_value=histogram.total)
    return family


_FAMILY_BUILDERS: dict[MetricType, Callable[..., Family]] = {
    MetricType.HISTOGRAM: _histogram_family,
    MetricType.SUMMARY: _summary_family,
}
