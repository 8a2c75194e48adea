"""Metrics of topic traffic, partition and log state, and scheduled delivery.

Scheduled delivery (`delivery.mode=scheduled`) is an Odradek extension that hides a record from consumers until the time
in its timestamp. The delivery watermark is the first offset that is still hidden.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import ALL_TOPICS_NOTE, PARTITION_LABELS, MetricSet, Rows
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.instruments import TopicStats
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD
from odradek.storage.delivery.watermark import DeliveryTracker

METRICS = MetricSet[MonitoredComponents]()

hosted = METRICS.scalars(lambda broker: broker.partitions)
hosted.gauge("kafka_server_replicamanager_partitioncount", "Partitions hosted on this broker", len)
hosted.gauge(
    "kafka_server_replicamanager_offlinereplicacount",
    "Partitions whose log directory has failed",
    lambda partitions: partitions.offline_count,
)

logs = METRICS.table(
    PARTITION_LABELS,
    lambda broker: (
        ((partition.tp.topic, str(partition.tp.partition)), partition.log) for partition in tuple(broker.partitions)
    ),
)
logs.gauge("kafka_log_log_size", "Total size of the log segments in bytes", lambda log: log.size_bytes)
logs.gauge("kafka_log_log_numlogsegments", "Number of log segments", lambda log: log.segment_count)
logs.gauge("kafka_log_log_logstartoffset", "First readable offset", lambda log: log.log_start_offset)
logs.gauge("kafka_log_log_logendoffset", "Next offset to be written", lambda log: log.log_end_offset)

# --- traffic ---


def _list_topics(broker: MonitoredComponents) -> Rows[TopicStats]:
    traffic = broker.partitions.topic_stats
    yield (), traffic.total()
    for topic, stats in tuple(traffic.topics.items()):
        yield (topic,), stats


topics = METRICS.table(("topic",), _list_topics)
topics.counter(
    "kafka_server_brokertopicmetrics_bytesin",
    "Bytes appended, by topic" + ALL_TOPICS_NOTE,
    lambda stats: stats.bytes_in,
)
topics.counter(
    "kafka_server_brokertopicmetrics_messagesin",
    "Records appended, by topic" + ALL_TOPICS_NOTE,
    lambda stats: stats.messages_in,
)
topics.counter(
    "kafka_server_brokertopicmetrics_bytesout",
    "Bytes of fetched records, by topic" + ALL_TOPICS_NOTE,
    lambda stats: stats.bytes_out,
)
topics.counter(
    "kafka_server_brokertopicmetrics_bytesrejected",
    "Bytes rejected for exceeding max.message.bytes, by topic" + ALL_TOPICS_NOTE,
    lambda stats: stats.bytes_rejected,
)
topics.counter(
    "kafka_server_brokertopicmetrics_totalproducerequests",
    "Produce requests, counted once per partition" + ALL_TOPICS_NOTE,
    lambda stats: stats.produce_requests,
)
topics.counter(
    "kafka_server_brokertopicmetrics_failedproducerequests",
    "Failed produce requests, excluding expected errors as in Kafka (unknown partition, not leader, record too "
    "large, corrupt record, offline log directory)" + ALL_TOPICS_NOTE,
    lambda stats: stats.failed_produce_requests,
)
topics.counter(
    "kafka_server_brokertopicmetrics_totalfetchrequests",
    "Completed fetch requests, counted once per partition" + ALL_TOPICS_NOTE,
    lambda stats: stats.fetch_requests,
)
topics.counter(
    "kafka_server_brokertopicmetrics_failedfetchrequests",
    "Failed fetch requests, excluding expected errors as in Kafka (unknown partition, not leader, leader epoch "
    "mismatch, offset out of range, offline log directory)" + ALL_TOPICS_NOTE,
    lambda stats: stats.failed_fetch_requests,
)

_NO_CONVERSIONS_HELP = "Always 0: legacy message formats are rejected, not converted"
invalid_records = METRICS.scalars(lambda broker: broker.partitions.topic_stats.invalid_records)
invalid_records.counter(
    "kafka_server_brokertopicmetrics_invalidmagicnumberrecords",
    "Batches rejected for using a legacy message format",
    lambda counts: counts.wrong_magic,
)
invalid_records.counter(
    "kafka_server_brokertopicmetrics_invalidmessagecrcrecords",
    "Batches rejected for a CRC mismatch",
    lambda counts: counts.wrong_checksum,
)
invalid_records.counter(
    "kafka_server_brokertopicmetrics_invalidoffsetorsequencerecords",
    "Batches rejected for inconsistent offsets, sequence numbers or record count",
    lambda counts: counts.wrong_offsets,
)
invalid_records.counter(
    "kafka_server_brokertopicmetrics_nokeycompactedtopicrecords",
    "Records without a key rejected by a compacted topic",
    lambda counts: counts.missing_key,
)
invalid_records.counter(
    "odradek_schema_validation_rejected_batches",
    "Batches rejected because a record has no registered schema id",
    lambda counts: counts.wrong_schema_id,
)
invalid_records.counter("kafka_server_brokertopicmetrics_producemessageconversions", _NO_CONVERSIONS_HELP, lambda _: 0)
invalid_records.counter("kafka_server_brokertopicmetrics_fetchmessageconversions", _NO_CONVERSIONS_HELP, lambda _: 0)

# --- replication ---


class _Leader(NamedTuple):
    """A partition that this broker leads."""

    partition: Partition
    replica_count: int
    isr_size: int
    is_under_replicated: bool
    is_under_min_isr: bool
    is_at_min_isr: bool


def _describe_leader(broker: MonitoredComponents, partition: Partition) -> _Leader:
    replica_count, isr_size = partition.replica_count, len(partition.isr)
    min_isr = 0 if broker.is_clustered else partition.effective_min_isr  # a cluster ignores min.insync.replicas
    return _Leader(
        partition, replica_count, isr_size, isr_size < replica_count, isr_size < min_isr, isr_size == min_isr
    )


def _list_leaders(broker: MonitoredComponents) -> Rows[_Leader]:
    for partition in tuple(broker.partitions):
        if partition.is_leader:
            yield (partition.tp.topic, str(partition.tp.partition)), _describe_leader(broker, partition)


leaders = METRICS.table(PARTITION_LABELS, _list_leaders)
leaders.gauge("kafka_cluster_partition_replicascount", "Number of replicas", lambda leader: leader.replica_count)
leaders.gauge(
    "kafka_cluster_partition_insyncreplicascount", "Number of in-sync replicas", lambda leader: leader.isr_size
)
leaders.gauge(
    "kafka_cluster_partition_underreplicated",
    "1 if the partition is under-replicated, otherwise 0",
    lambda leader: int(leader.is_under_replicated),
)
leaders.gauge(
    "kafka_cluster_partition_underminisr",
    "1 if the ISR is smaller than min.insync.replicas, otherwise 0",
    lambda leader: int(leader.is_under_min_isr),
)
leaders.gauge(
    "kafka_cluster_partition_atminisr",
    "1 if the ISR size equals min.insync.replicas, otherwise 0",
    lambda leader: int(leader.is_at_min_isr),
)
leaders.gauge(
    "kafka_cluster_partition_laststableoffsetlag",
    "High watermark minus last stable offset",
    lambda leader: (offsets := leader.partition.log.offsets).high_watermark - offsets.last_stable_offset,
)


class _LeaderCounts(NamedTuple):
    total: int
    under_replicated: int
    under_min_isr: int
    at_min_isr: int


def _count_leaders(broker: MonitoredComponents) -> Rows[_LeaderCounts]:
    total = under_replicated = under_min_isr = at_min_isr = 0
    for position, partition in enumerate(tuple(broker.partitions)):
        if not position % ITEMS_PER_YIELD:
            yield None
        if partition.is_leader:
            leader = _describe_leader(broker, partition)
            total += 1
            under_replicated += leader.is_under_replicated
            under_min_isr += leader.is_under_min_isr
            at_min_isr += leader.is_at_min_isr
    yield (), _LeaderCounts(total, under_replicated, under_min_isr, at_min_isr)


leader_counts = METRICS.table((), _count_leaders)
leader_counts.gauge(
    "kafka_server_replicamanager_leadercount", "Partitions led by this broker", lambda counts: counts.total
)
leader_counts.gauge(
    "kafka_server_replicamanager_underreplicatedpartitions",
    "Under-replicated partitions led by this broker",
    lambda counts: counts.under_replicated,
)
leader_counts.gauge(
    "kafka_server_replicamanager_underminisrpartitioncount",
    "Partitions led by this broker whose ISR is smaller than min.insync.replicas",
    lambda counts: counts.under_min_isr,
)
leader_counts.gauge(
    "kafka_server_replicamanager_atminisrpartitioncount",
    "Partitions led by this broker whose ISR size equals min.insync.replicas",
    lambda counts: counts.at_min_isr,
)

_SINGLE_BROKER_HELP = "Always 0: not applicable to a single broker"
replication = METRICS.scalars(lambda broker: broker)
replication.counter(
    "kafka_server_brokertopicmetrics_replicationbytesin", "Always 0: a single broker does not replicate", lambda _: 0
)
replication.counter(
    "kafka_server_brokertopicmetrics_replicationbytesout", "Always 0: a single broker does not replicate", lambda _: 0
)
replication.counter("kafka_controller_controllerstats_uncleanleaderelections", _SINGLE_BROKER_HELP, lambda _: 0)
replication.counter("kafka_server_replicamanager_isrshrinks", _SINGLE_BROKER_HELP, lambda _: 0)
replication.counter("kafka_server_replicamanager_isrexpands", _SINGLE_BROKER_HELP, lambda _: 0)
replication.counter("kafka_server_replicamanager_failedisrupdates", _SINGLE_BROKER_HELP, lambda _: 0)
replication.gauge("kafka_server_replicamanager_reassigningpartitions", _SINGLE_BROKER_HELP, lambda _: 0)

# --- scheduled delivery ---


def _list_scheduled_partitions(broker: MonitoredComponents) -> Rows[DeliveryTracker]:
    for position, partition in enumerate(tuple(broker.partitions)):
        if not position % ITEMS_PER_YIELD:
            yield None
        if partition.delivery is not None:
            yield (partition.tp.topic, str(partition.tp.partition)), partition.delivery


scheduled = METRICS.table(PARTITION_LABELS, _list_scheduled_partitions)
scheduled.gauge(
    "odradek_delivery_watermark",
    "First offset that scheduled delivery still hides from consumers, or the log end offset if there is none",
    lambda delivery: delivery.watermark,
)
scheduled.gauge(
    "odradek_delivery_pending_records",
    "Number of offsets between the delivery watermark and the log end offset of a partition with scheduled delivery",
    lambda delivery: delivery.unreleased_offset_count,
)
scheduled.gauge(
    "odradek_delivery_next_timestamp_seconds",
    "Unix time at which the delivery watermark is next due to advance; absent if unknown or nothing is pending",
    lambda delivery: None if delivery.due_ms is None else delivery.due_ms / 1000,
)

scheduler = METRICS.scalars(lambda broker: broker)
scheduler.histogram(
    "odradek_delivery_activation_lateness_seconds",
    "How long after it was due (its timestamp plus the clock uncertainty) a scheduled batch was released. "
    "Samples at most the first 256 batches that a partition releases together",
    lambda broker: broker.stats.deliveries.lateness,
)
scheduler.counter(
    "odradek_delivery_scheduler_wakeups",
    "Runs of the delivery scheduler",
    lambda broker: broker.stats.deliveries.wakeups,
)
scheduler.gauge(
    "odradek_delivery_clock_uncertainty_seconds",
    "Safety margin for clock error that is added to every delivery time (odradek.log.delivery.clock.uncertainty.ms)",
    lambda broker: broker.delivery_scheduler.uncertainty_ms / 1000,
)
