"""Metrics compatible with kafka_exporter: brokers, partitions and consumer lag as seen by a client."""

from __future__ import annotations

from functools import partial

from odradek.broker.monitoring.metrics.catalog.definition import Metric, MetricFamily, MetricType

_metric = partial(Metric, MetricFamily.KAFKA_EXPORTER)

_PARTITION_LABELS = ("topic", "partition")
_GROUP_LABELS = ("consumergroup",)
_GROUP_TOPIC_LABELS = ("consumergroup", "topic")
_GROUP_PARTITION_LABELS = ("consumergroup", "topic", "partition")

BROKERS = _metric("kafka_brokers", MetricType.GAUGE, "Active brokers in the cluster")
BROKER_INFO = _metric(
    "kafka_broker_info",
    MetricType.GAUGE,
    "Always 1; the labels give the broker's id and advertised address",
    ("id", "address"),
)
TOPIC_PARTITIONS = _metric("kafka_topic_partitions", MetricType.GAUGE, "Number of partitions in the topic", ("topic",))
CURRENT_OFFSET = _metric(
    "kafka_topic_partition_current_offset",
    MetricType.GAUGE,
    "End offset visible to consumers: the high watermark or, with delivery.mode=scheduled, the first offset that is "
    "not yet due",
    _PARTITION_LABELS,
)
OLDEST_OFFSET = _metric(
    "kafka_topic_partition_oldest_offset", MetricType.GAUGE, "Log start offset of the partition", _PARTITION_LABELS
)
LEADER = _metric(
    "kafka_topic_partition_leader",
    MetricType.GAUGE,
    "Broker id of the partition leader; absent if there is no leader",
    _PARTITION_LABELS,
)
REPLICAS = _metric("kafka_topic_partition_replicas", MetricType.GAUGE, "Number of replicas", _PARTITION_LABELS)
IN_SYNC_REPLICAS = _metric(
    "kafka_topic_partition_in_sync_replica", MetricType.GAUGE, "Number of in-sync replicas", _PARTITION_LABELS
)
LEADER_IS_PREFERRED = _metric(
    "kafka_topic_partition_leader_is_preferred",
    MetricType.GAUGE,
    "1 if the preferred replica is the leader, otherwise 0",
    _PARTITION_LABELS,
)
UNDER_REPLICATED = _metric(
    "kafka_topic_partition_under_replicated_partition",
    MetricType.GAUGE,
    "1 if the partition is under-replicated, otherwise 0",
    _PARTITION_LABELS,
)
GROUP_OFFSET = _metric(
    "kafka_consumergroup_current_offset",
    MetricType.GAUGE,
    "Committed offset of the group; -1 if it has commits only for other partitions of the topic",
    _GROUP_PARTITION_LABELS,
)
GROUP_OFFSET_SUM = _metric(
    "kafka_consumergroup_current_offset_sum",
    MetricType.GAUGE,
    "Sum of the group's committed offsets for the topic",
    _GROUP_TOPIC_LABELS,
)
GROUP_LAG = _metric(
    "kafka_consumergroup_lag",
    MetricType.GAUGE,
    "End offset minus committed offset; -1 if nothing is committed, and negative if the committed offset exceeds the "
    "end offset",
    _GROUP_PARTITION_LABELS,
)
GROUP_LAG_SUM = _metric(
    "kafka_consumergroup_lag_sum",
    MetricType.GAUGE,
    "Total lag of the group across the topic's partitions that have a committed offset",
    _GROUP_TOPIC_LABELS,
)
GROUP_MEMBERS = _metric(
    "kafka_consumergroup_members", MetricType.GAUGE, "Number of members in the group", _GROUP_LABELS
)
