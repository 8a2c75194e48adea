"""Definitions of all exported metrics, by family. The reference docs and tests are derived from them.

Label cardinality is bounded by the API names, listeners, hosted topics and the limits on client series.
"""

from __future__ import annotations

from odradek.broker.monitoring.metrics.catalog import custom, jmx, kafka_exporter
from odradek.broker.monitoring.metrics.catalog.definition import Metric

METRICS: tuple[Metric, ...] = tuple(
    metric for module in (custom, jmx, kafka_exporter) for metric in vars(module).values() if isinstance(metric, Metric)
)
