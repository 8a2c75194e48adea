"""Incremental rendering of metrics in the Prometheus text and OpenMetrics formats.

prometheus_client is not used here because it first builds an object per sample, which takes ten times as long and
cannot be interrupted. A test checks that this module's output is equivalent to the library's. The text is produced in
small chunks so that the caller can yield to the event loop between them.

A table (`TableSource`) is several metrics that share labels, with one column per metric and one row per label set.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from functools import cache

from odradek.broker.monitoring.metrics.catalog.definition import Metric
from odradek.broker.monitoring.metrics.sources import (
    AnySource,
    HistogramSource,
    Labels,
    MetricSource,
    SummarySource,
    TableRow,
    TableSource,
    is_enabled,
)
from odradek.broker.runtime.instruments import Histogram
from odradek.config.views import MetricsConfig

MAX_LABEL_LENGTH = 256
"""Longer values, such as ids chosen by clients, are truncated. A hash keeps their series distinct."""
LINES_PER_CHUNK = 64
"""Rendering this many lines takes about 0.1 ms."""


def render_exposition(sources: Iterable[AnySource], config: MetricsConfig, *, is_openmetrics: bool) -> Iterator[str]:
    """Yield the enabled metrics as text chunks, some of them empty. Omits the OpenMetrics EOF marker."""
    for source in sources:
        if isinstance(source, TableSource):
            yield from _render_table(source, config, is_openmetrics)
        elif is_enabled(source.metric, config):
            yield _render_header(source.metric, is_openmetrics)
            if isinstance(source, MetricSource):
                yield from _render_samples(source)
            elif isinstance(source, SummarySource):
                yield from _render_summaries(source)
            else:
                yield from _render_histograms(source)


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
        text = value
        if len(value) > MAX_LABEL_LENGTH:
            from hashlib import sha256  # imported lazily: it loads OpenSSL

            text = f"{value[:MAX_LABEL_LENGTH]}...{sha256(value.encode(errors='replace')).hexdigest()[:16]}"
        escaped = self[value] = text.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
        return escaped


def _render_samples(source: MetricSource) -> Iterator[str]:
    name, template, escape_cache = source.metric.exported_name, _label_template(source.metric.labels), _EscapeCache()
    lines: list[str] = []
    for sample in source.samples():
        if sample is not None:
            labels, value = sample
            lines.append(f"{name}{_format_labels(template, labels, escape_cache)} {format_value(value)}\n")
        if sample is None or len(lines) == LINES_PER_CHUNK:
            yield "".join(lines)
            lines.clear()
    yield "".join(lines)


def _render_table(table: TableSource, config: MetricsConfig, is_openmetrics: bool) -> Iterator[str]:
    """Read the rows once and render each metric as one contiguous block, as both formats require."""
    enabled_indexes = [index for index, metric in enumerate(table.metrics) if is_enabled(metric, config)]
    if not enabled_indexes:
        return
    template, escape_cache = _label_template(table.metrics[0].labels), _EscapeCache()
    columns: list[tuple[int, str, list[str]]] = [
        (index, table.metrics[index].exported_name, []) for index in enabled_indexes
    ]

    def append_to_columns(rows: list[TableRow]) -> None:
        label_texts = [_format_labels(template, labels, escape_cache) for labels, _ in rows]
        for index, name, column in columns:
            column += [
                f"{name}{label_text} {value if type(value) is int else format_value(value)}\n"
                for label_text, (_, values) in zip(label_texts, rows, strict=True)
                if (value := values[index]) is not None
            ]

    rows: list[TableRow] = []
    for row in table.rows():
        if row is not None:
            rows.append(row)
        if row is None or len(rows) * len(columns) >= LINES_PER_CHUNK:
            append_to_columns(rows)
            rows.clear()
            yield ""
    append_to_columns(rows)
    for index, _, column in columns:
        yield _render_header(table.metrics[index], is_openmetrics)
        for start in range(0, len(column), 10 * LINES_PER_CHUNK):
            yield "".join(column[start : start + 10 * LINES_PER_CHUNK])


def _render_histograms(source: HistogramSource) -> Iterator[str]:
    metric = source.metric
    bucket_template, base_template, escape_cache = (
        _label_template((*metric.labels, "le")),
        _label_template(metric.labels),
        _EscapeCache(),
    )
    for labels, histogram in source.histograms():
        label_text = _format_labels(base_template, labels, escape_cache)
        yield "".join(
            [
                *(
                    f"{metric.name}_bucket{_format_labels(bucket_template, (*labels, bound), escape_cache)} {count}\n"
                    for bound, count in cumulative_buckets(histogram)
                ),
                f"{metric.name}_count{label_text} {histogram.count}\n",
                f"{metric.name}_sum{label_text} {format_value(histogram.total)}\n",
            ]
        )


def _render_summaries(source: SummarySource) -> Iterator[str]:
    metric = source.metric
    quantile_template, base_template, escape_cache = (
        _label_template((*metric.labels, "quantile")),
        _label_template(metric.labels),
        _EscapeCache(),
    )
    for labels, summary in source.summaries():
        label_text = _format_labels(base_template, labels, escape_cache)
        yield "".join(
            [
                *(
                    f"{metric.name}{_format_labels(quantile_template, (*labels, quantile), escape_cache)} "
                    f"{format_value(value)}\n"
                    for quantile, value in summary.quantiles
                ),
                f"{metric.name}_count{label_text} {summary.observation_count}\n",
                f"{metric.name}_sum{label_text} {format_value(summary.total)}\n",
            ]
        )


def cumulative_buckets(histogram: Histogram) -> Iterator[tuple[str, int]]:
    """Yield each bucket's formatted upper bound and cumulative count."""
    cumulative_count = 0
    for bound, bucket_count in zip((*histogram.bounds, math.inf), histogram.counts, strict=True):
        cumulative_count += bucket_count
        yield format_value(float(bound)), cumulative_count
