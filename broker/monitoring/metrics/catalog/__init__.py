"""Definitions of all exported metrics. The reference docs and tests are derived from them.

There is one module per naming scheme (`MetricFamily`). The number of series is bounded: label values either come from
the broker (API names, listeners, hosted topics) or, if clients choose them (client ids, group ids), are limited in
number.
"""

from __future__ import annotations

from odradek.broker.monitoring.metrics.catalog import custom, jmx, kafka_exporter
from odradek.broker.monitoring.metrics.catalog.definition import Metric

METRICS: tuple[Metric, ...] = tuple(
    metric for module in (custom, jmx, kafka_exporter) for metric in vars(module).values() if isinstance(metric, Metric)
)
