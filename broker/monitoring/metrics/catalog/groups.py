"""Odradek-specific metrics for consumer groups: time lag, state and commit activity."""

from __future__ import annotations

from functools import partial

from odradek.broker.monitoring.metrics.catalog.definition import Metric, MetricFamily, MetricType

_metric = partial(Metric, MetricFamily.ODRADEK)

_GROUP_LABELS = ("consumergroup",)

LAG_SECONDS = _metric(
    "odradek_consumer_group_lag_seconds",
    MetricType.GAUGE,
    "Age of the oldest record that the group has not committed; 0 if the group is caught up",
    ("consumergroup", "topic", "partition"),
)
MAX_LAG_SECONDS = _metric(
    "odradek_consumer_group_max_lag_seconds",
    MetricType.GAUGE,
    "Maximum odradek_consumer_group_lag_seconds of the group, including partitions whose series are omitted",
    _GROUP_LABELS,
)
MAX_LAG = _metric(
    "odradek_consumer_group_max_lag",
    MetricType.GAUGE,
    "Maximum kafka_consumergroup_lag of the group, including partitions whose series are omitted",
    _GROUP_LABELS,
)
STATE = _metric(
    "odradek_consumer_group_state",
    MetricType.GAUGE,
    "Always 1; the labels give the group's type and current state",
    ("consumergroup", "type", "state"),
)
EPOCH = _metric(
    "odradek_consumer_group_epoch",
    MetricType.GAUGE,
    "Generation id of a classic group or epoch of a consumer group; increases with every rebalance",
    _GROUP_LABELS,
)
LAST_COMMIT = _metric(
    "odradek_consumer_group_last_commit_timestamp_seconds",
    MetricType.GAUGE,
    "Unix time of the group's most recent retained offset commit",
    _GROUP_LABELS,
)
OMITTED_SERIES = _metric(
    "odradek_consumer_group_series_left_out",
    MetricType.GAUGE,
    "Series omitted because of the limits of 5,000 groups, 20,000 group topics and 20,000 group partitions",
    ("of",),
)
