"""Incremental rendering of metrics in the Prometheus text and OpenMetrics formats.

prometheus_client is not used here because it first builds an object per sample, which takes ten times as long and
cannot be interrupted. A test checks that this module's output is equivalent to the library's. The text is produced in
small chunks so that the caller can yield to the event loop between them.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Iterable, Iterator
from functools import cache
from itertools import chain, groupby
from typing import Any

from odradek.broker.monitoring.metrics.table import Labels, Metric, MetricSource, MetricType, Rows, Summary
from odradek.broker.runtime.instruments import Histogram
from odradek.broker.runtime.names import shorten_name
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.config.views import MetricsConfig

MIN_SIZE_LIMIT = 32 * 1024 * 1024
"""A low limit on Kafka responses must not cost an ordinary broker its metrics."""
LINES_PER_CHUNK = 64
"""Rendering this many lines takes about 0.1 ms."""
ALERTED_TOPIC_METRICS = frozenset(
    (
        "kafka_topic_partition_oldest_offset",
        "odradek_cluster_peer_log_start_offset",
        "odradek_delivery_next_timestamp_seconds",
        "odradek_delivery_pending_records",
        "odradek_log_damaged",
        "odradek_log_early_deleted_bytes",
    )
)
"""The metrics of topics and partitions that the alerts in docker/prometheus/ query."""
_DISTRIBUTIONS = (MetricType.HISTOGRAM, MetricType.SUMMARY)


def render_exposition(
    sources: Iterable[MetricSource],
    config: MetricsConfig,
    *,
    is_openmetrics: bool,
    size_limit: ResourceLimit | None = None,
) -> Iterator[str]:
    """Yield the enabled metrics as text chunks, some of them empty. Omits the OpenMetrics EOF marker.

    A table ends early once it has used 90 % of what the previous ones have left of `size_limit`, so that the
    following tables are still exported. The metrics of topics and partitions come last, because only their size is
    unbounded. They cannot displace the metrics of the broker or of consumer groups, or those that alerts depend on.
    """
    size_limit = size_limit or ResourceLimit()
    remaining = max(size_limit.maximum, MIN_SIZE_LIMIT)
    tables: list[MetricSource] = []
    for source in sources:  # a table whose metrics have different ranks is split, and its rows are listed twice
        enabled = sorted((metric for metric in source.metrics if metric.is_enabled(config)), key=_rank)
        tables += (MetricSource(tuple(metrics), source.rows) for _, metrics in groupby(enabled, _rank))
    for table in sorted(tables, key=lambda table: _rank(table.metrics[0])):
        max_length = max(remaining, 0) * 9 // 10
        length = yield from _render_table(table.metrics, table.rows(), is_openmetrics, max_length)
        remaining -= length
        if length > max_length:
            size_limit.record_hit()


def _rank(metric: Metric) -> int:
    """Return 0 for a metric of bounded size, 1 for one that alerts need, 2 for topics and 3 for partitions."""
    if metric.labels[:1] != ("topic",):
        return 0
    return 1 if metric.name in ALERTED_TOPIC_METRICS else 2 + metric.is_per_partition


def format_value(value: float) -> str:
    """Format a sample value for either exposition format."""
    if type(value) is int:
        return str(value)
    value = float(value)
    if value - value == 0:  # faster than math.isfinite
        return repr(value)
    return "NaN" if math.isnan(value) else "+Inf" if value > 0 else "-Inf"


def _render_header(metric: Metric, is_openmetrics: bool) -> str:
    name = metric.name if is_openmetrics else metric.exported_name
    help_text = metric.help.replace("\\", r"\\").replace("\n", r"\n")
    if is_openmetrics:
        help_text = help_text.replace('"', r"\"")
    return f"# HELP {name} {help_text}\n# TYPE {name} {metric.kind.value}\n"


@cache
def _label_template(names: tuple[str, ...]) -> str:
    return "{" + ",".join(f'{name}="%s"' for name in names) + "}" if names else ""


def _format_labels(template: str, values: Labels, escape_cache: _EscapeCache) -> str:
    """Format a label set. If `values` is empty, return "": a total, such as the sum over all topics, has no labels."""
    return template % tuple(map(escape_cache.__getitem__, values)) if values else ""


class _EscapeCache(dict[str, str]):
    """Caches escaped label values, most of which repeat."""

    def __missing__(self, value: str) -> str:
        escaped = self[value] = shorten_name(value).replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
        return escaped


def _render_table(
    metrics: tuple[Metric, ...], rows: Rows[Any], is_openmetrics: bool, max_length: int
) -> Generator[str, None, int]:
    """Read the rows once, render each metric as one contiguous block as the formats require, and return the length."""
    template, escape_cache = _label_template(metrics[0].labels), _EscapeCache()
    columns: list[tuple[Metric, list[str]]] = [(metric, []) for metric in metrics]
    has_distributions = any(metric.kind in _DISTRIBUTIONS for metric in metrics)
    rows_per_chunk = 1 if has_distributions else max(1, LINES_PER_CHUNK // len(metrics))
    labeled_items: list[tuple[str, Any]] = []
    length = 0
    for row in chain(rows, [None]):
        if row is not None:
            labeled_items.append((_format_labels(template, row[0], escape_cache), row[1]))
        if row is None or len(labeled_items) == rows_per_chunk:
            for metric, parts in columns if labeled_items else ():
                parts.append("".join(_render_lines(metric, labeled_items)))  # a string per line takes more memory
                length += len(parts[-1])
            if length > max_length:
                break
            labeled_items.clear()
            yield ""
    for metric, parts in columns:
        yield _render_header(metric, is_openmetrics)
        for start in range(0, len(parts), 10):
            yield "".join(parts[start : start + 10])
        parts.clear()
    return length


def _render_lines(metric: Metric, labeled_items: list[tuple[str, Any]]) -> list[str]:
    name, read = metric.exported_name, metric.read
    if metric.kind in _DISTRIBUTIONS:
        return [
            line
            for labels, item in labeled_items
            if (value := read(item)) is not None
            for line in _render_distribution(name, labels, value)
        ]
    return [
        f"{name}{labels} {value if type(value) is int else format_value(value)}\n"
        for labels, item in labeled_items
        if (value := read(item)) is not None
    ]


def _render_distribution(name: str, labels: str, value: Histogram | Summary) -> Iterator[str]:
    open_labels = f"{labels[:-1]}," if labels else "{"
    if isinstance(value, Summary):
        for quantile, estimate in value.quantiles:
            yield f'{name}{open_labels}quantile="{quantile}"}} {format_value(estimate)}\n'
        yield f"{name}_count{labels} {value.observation_count}\n"
    else:
        for bound, count in cumulative_buckets(value):
            yield f'{name}_bucket{open_labels}le="{bound}"}} {count}\n'
        yield f"{name}_count{labels} {value.count}\n"
    yield f"{name}_sum{labels} {format_value(value.total)}\n"


def cumulative_buckets(histogram: Histogram) -> Iterator[tuple[str, int]]:
    """Yield each bucket's formatted upper bound and cumulative count."""
    cumulative_count = 0
    for bound, bucket_count in zip((*histogram.bounds, math.inf), histogram.counts, strict=True):
        cumulative_count += bucket_count
        yield format_value(float(bound)), cumulative_count
