"""Metrics of the cluster metadata: the controller's, and those that kafka_exporter gets from Metadata and ListOffsets.

In a cluster, only the leader exports a partition's series, and only one broker the cluster-wide ones, so that sums over
all brokers are correct.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.metadata.image import NO_LEADER, MetadataImage, PartitionImage
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import PARTITION_LABELS, MetricSet, Rows
from odradek.storage.log.partition_log import PartitionLog

TOPICS_PER_YIELD = 16

METRICS = MetricSet[MonitoredComponents]()


def _get_controller_image(broker: MonitoredComponents) -> MetadataImage | None:
    """Return the metadata if this broker has started and exports the cluster-wide metrics."""
    coordinators, cluster = broker.get_coordinators(), broker.cluster
    if coordinators is None or (cluster is not None and not cluster.is_active_controller(coordinators.image)):
        return None
    return coordinators.image


controller = METRICS.scalars(lambda broker: broker)
controller.gauge(
    "kafka_controller_kafkacontroller_activecontrollercount",
    "Always 1: this broker is the active controller",
    lambda broker: int(_get_controller_image(broker) is not None) if broker.get_coordinators() else None,
)
controller.gauge(
    "kafka_controller_kafkacontroller_lastcommittedrecordoffset",
    "Last offset of the metadata log",
    lambda broker: started.image.end_offset - 1 if (started := broker.get_coordinators()) else None,
)
controller.gauge(
    "kafka_controller_kafkacontroller_metadataerrorcount",
    "Always 0: the broker shuts down on a metadata error",
    lambda _: 0,
)
controller.gauge(
    "odradek_last_backup_timestamp_seconds",
    "Time of the last complete `odradek backup create`, or 0 if there has been none; absent in a cluster",
    lambda broker: None if (state := broker.backup_state) is None else state.last_backup_ms / 1000,
)

totals = METRICS.scalars(_get_controller_image)
totals.gauge("kafka_brokers", "Active brokers in the cluster", lambda image: len(image.unfenced_brokers()))
totals.gauge(
    "kafka_controller_kafkacontroller_activebrokercount",
    "Active (unfenced) brokers",
    lambda image: len(image.unfenced_brokers()),
)
totals.gauge(
    "kafka_controller_kafkacontroller_fencedbrokercount",
    "Registered brokers that are fenced",
    lambda image: len(image.brokers) - len(image.unfenced_brokers()),
)
totals.gauge(
    "kafka_controller_kafkacontroller_globaltopiccount",
    "Topics in the cluster",
    lambda image: len(image.topics_by_name),
)


class _PartitionCounts(NamedTuple):
    total: int
    offline: int
    not_led_by_preferred_replica: int


def _count_partitions(broker: MonitoredComponents) -> Rows[_PartitionCounts]:
    if (image := _get_controller_image(broker)) is None:
        return
    total = not_led_by_preferred_replica = 0
    offline = 0 if broker.cluster is None else sum(1 for _ in broker.cluster.health.list_offline())
    for position, topic in enumerate(image.topics_by_name.values()):
        if not position % TOPICS_PER_YIELD:
            yield None
        for partition in topic.partitions:
            total += 1
            offline += partition.leader == NO_LEADER
            not_led_by_preferred_replica += partition.leader != partition.replicas[0]
    yield (), _PartitionCounts(total, offline, not_led_by_preferred_replica)


partition_counts = METRICS.table((), _count_partitions)
partition_counts.gauge(
    "kafka_controller_kafkacontroller_globalpartitioncount", "Partitions in the cluster", lambda counts: counts.total
)
partition_counts.gauge(
    "kafka_controller_kafkacontroller_offlinepartitionscount",
    "Partitions without a leader, or whose leader in a cluster cannot open them",
    lambda counts: counts.offline,
)
partition_counts.gauge(
    "kafka_controller_kafkacontroller_preferredreplicaimbalancecount",
    "Partitions whose leader is not the preferred replica",
    lambda counts: counts.not_led_by_preferred_replica,
)


def _list_addresses(broker: MonitoredComponents) -> Rows[int]:
    if (image := _get_controller_image(broker)) is not None:
        for member in image.unfenced_brokers():
            if member.endpoints:
                yield (str(member.broker_id), f"{member.endpoints[0].host}:{member.endpoints[0].port}"), 1


addresses = METRICS.table(("id", "address"), _list_addresses)
addresses.gauge("kafka_broker_info", "Always 1; the labels give the broker's id and advertised address")


def _list_topic_sizes(broker: MonitoredComponents) -> Rows[int]:
    if (image := _get_controller_image(broker)) is not None:
        for topic in image.topics_by_name.values():
            yield (topic.name,), len(topic.partitions)


topics = METRICS.table(("topic",), _list_topic_sizes)
topics.gauge("kafka_topic_partitions", "Number of partitions in the topic")


class _ReportedPartition(NamedTuple):
    image: PartitionImage
    log: PartitionLog | None
    """None unless this broker leads the partition."""
    is_under_replicated: bool


def _list_partitions(broker: MonitoredComponents) -> Rows[_ReportedPartition]:
    """Yield the partitions that this broker reports. The controller reports those without a leader."""
    if (coordinators := broker.get_coordinators()) is None:
        return
    node_id = broker.config.node_id
    reported_leaders = (node_id,) if _get_controller_image(broker) is None else (node_id, NO_LEADER)
    for topic in coordinators.image.topics_by_name.values():
        for index, image in enumerate(topic.partitions):
            if broker.is_clustered and image.leader not in reported_leaders:
                yield None
                continue
            partition = broker.partitions.find((topic.name, index))
            log = partition.log if partition is not None and partition.is_leader else None
            is_under_replicated = len(image.isr) < len(image.replicas) and not broker.is_clustered
            yield (topic.name, str(index)), _ReportedPartition(image, log, is_under_replicated)


partitions = METRICS.table(PARTITION_LABELS, _list_partitions)
partitions.gauge(
    "kafka_topic_partition_current_offset",
    "End offset visible to consumers: the high watermark or, with delivery.mode=scheduled, the first offset that is "
    "not yet due",
    lambda partition: None if partition.log is None else partition.log.consumable_end_offset,
)
partitions.gauge(
    "kafka_topic_partition_oldest_offset",
    "Log start offset of the partition",
    lambda partition: None if partition.log is None else partition.log.log_start_offset,
)
partitions.gauge(
    "kafka_topic_partition_leader",
    "Broker id of the partition leader; absent if there is no leader",
    lambda partition: None if partition.image.leader == NO_LEADER else partition.image.leader,
)
partitions.gauge(
    "kafka_topic_partition_replicas", "Number of replicas", lambda partition: len(partition.image.replicas)
)
partitions.gauge(
    "kafka_topic_partition_in_sync_replica", "Number of in-sync replicas", lambda partition: len(partition.image.isr)
)
partitions.gauge(
    "kafka_topic_partition_leader_is_preferred",
    "1 if the preferred replica is the leader, otherwise 0",
    lambda partition: int(partition.image.leader == partition.image.replicas[0]),
)
partitions.gauge(
    "kafka_topic_partition_under_replicated_partition",
    "1 if the partition is under-replicated, otherwise 0",
    lambda partition: int(partition.is_under_replicated),
)
