"""Generates docs/reference/metrics.md from the declarations in this package. Run this module to print the document."""

from __future__ import annotations

import sys

from odradek.broker.monitoring.collectors.registry import list_metrics
from odradek.broker.monitoring.metrics.table import Metric, MetricFamily

_INTRODUCTION = """\
# Metrics

<!-- Generated from broker/monitoring/collectors/ by `make docs`; do not edit. -->

Metrics are served at `/metrics` on `odradek.http.listener` (default `127.0.0.1:9404`). There are three families;
`odradek.metrics.families` selects which are exported. Metrics with a `partition` label have one series per partition;
`odradek.metrics.per.partition=false` disables them. The Prometheus client library's `process_*` metrics are
also exported. See [Metric semantics](metric-semantics.md) for how the values are computed.
"""

_SECTIONS = {
    MetricFamily.ODRADEK: ("Odradek metrics", "Metrics with no Kafka MBean equivalent, and Prometheus histograms."),
    MetricFamily.JMX: (
        "JMX exporter metrics",
        "Kafka's MBeans under the JMX exporter names that public dashboards query.",
    ),
    MetricFamily.KAFKA_EXPORTER: ("kafka_exporter metrics", "The metrics that kafka_exporter collects as a client."),
}

_TABLE_HEADER = "| Name | Type | Labels | Description |\n|---|---|---|---|\n"


def render_metrics() -> str:
    """Render docs/reference/metrics.md."""
    return _INTRODUCTION + "".join(map(_render_section, MetricFamily))


def _render_section(family: MetricFamily) -> str:
    title, description = _SECTIONS[family]
    metrics = sorted((metric for metric in list_metrics() if metric.family is family), key=lambda metric: metric.name)
    return f"\n## {title}: `{family.value}`\n\n{description}\n\n{_TABLE_HEADER}{''.join(map(_render_row, metrics))}"


def _render_row(metric: Metric) -> str:
    return f"| `{metric.exported_name}` | {metric.kind.value} | {', '.join(metric.labels)} | {metric.help} |\n"


if __name__ == "__main__":
    sys.stdout.write(render_metrics())
