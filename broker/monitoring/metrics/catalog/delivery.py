"""Odradek-specific metrics for scheduled delivery."""

from __future__ import annotations

from functools import partial

from odradek.broker.monitoring.metrics.catalog.definition import Metric, MetricFamily, MetricType

_metric = partial(Metric, MetricFamily.ODRADEK)

_PARTITION_LABELS = ("topic", "partition")

WATERMARK = _metric(
    "odradek_delivery_watermark",
    MetricType.GAUGE,
    "First pending offset of a partition with scheduled delivery, or the log end offset if nothing is pending",
    _PARTITION_LABELS,
)
PENDING_RECORDS = _metric(
    "odradek_delivery_pending_records",
    MetricType.GAUGE,
    "Offsets between the delivery watermark and the log end offset of a partition with scheduled delivery",
    _PARTITION_LABELS,
)
NEXT_DUE_TIMESTAMP = _metric(
    "odradek_delivery_next_timestamp_seconds",
    MetricType.GAUGE,
    "Unix time at which the delivery watermark is next due to advance; absent if unknown or nothing is pending",
    _PARTITION_LABELS,
)
LATENESS = _metric(
    "odradek_delivery_activation_lateness_seconds",
    MetricType.HISTOGRAM,
    "Delay between a pending batch's delivery time (plus clock uncertainty) and its becoming visible",
)
WAKEUPS = _metric("odradek_delivery_scheduler_wakeups", MetricType.COUNTER, "Runs of the delivery scheduler")
CLOCK_UNCERTAINTY = _metric(
    "odradek_delivery_clock_uncertainty_seconds",
    MetricType.GAUGE,
    "Minimum delay after its delivery time before a batch is visible (odradek.log.delivery.clock.uncertainty.ms)",
)
