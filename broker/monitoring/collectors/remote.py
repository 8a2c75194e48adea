"""Metrics of the remote tier. Imported only with tiered storage or in a cluster.

A topic has series while it exists, from the time it is tiered. The series without a topic label cover all topics.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from odradek.broker.monitoring.metrics.table import ALL_TOPICS_NOTE, PARTITION_LABELS, MetricSet, Rows
from odradek.broker.monitoring.remote import RemoteTierMonitor, TieredLogState
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.remote.stats import RemoteTopicStats
from odradek.broker.runtime.scheduler import ITEMS_PER_YIELD
from odradek.storage.env.clock import Clock


class RemoteTier(NamedTuple):
    """The components from which the metrics of the remote tier are read."""

    monitor: RemoteTierMonitor
    partitions: PartitionManager
    clock: Clock


METRICS = MetricSet[RemoteTier]()
TIERING_METRICS = MetricSet[RemoteTier]()
"""Not exported in a cluster, which has its own metrics for uploads and deletions."""


class _TieredPartition(NamedTuple):
    partition: Partition
    state: TieredLogState


def _list_partitions(tier: RemoteTier) -> Iterator[tuple[tuple[str, str], _TieredPartition] | None]:
    for position, partition in enumerate(tuple(tier.partitions)):
        if not position % ITEMS_PER_YIELD:
            yield None
        if (state := tier.monitor.describe_log(partition.log)) is not None:
            yield (partition.tp.topic, str(partition.tp.partition)), _TieredPartition(partition, state)


@dataclass(slots=True)
class _Segments:
    """The number and size of some segments."""

    count: int = 0
    size_bytes: int = 0

    def add(self, count: int, size_bytes: int) -> None:
        self.count += count
        self.size_bytes += size_bytes


class _TopicUsage:
    """The segments of one topic, or of all topics."""

    def __init__(self) -> None:
        self.remote, self.uncopied, self.undeleted = _Segments(), _Segments(), _Segments()


class _Topic(NamedTuple):
    stats: RemoteTopicStats
    usage: _TopicUsage | None
    """None for the total if the catalog has failed, because it must not look empty."""


def _list_topics(tier: RemoteTier) -> Rows[_Topic]:
    monitor, total = tier.monitor, _TopicUsage()
    usage_by_topic: dict[str, _TopicUsage] = defaultdict(_TopicUsage)
    for row in _list_partitions(tier):
        if row is None:
            yield None
            continue
        (topic, _), (_, state) = row
        for usage in total, usage_by_topic[topic]:
            usage.remote.add(state.remote_segment_count, state.remote_bytes)
            usage.uncopied.add(state.copy_lag_segment_count, state.copy_lag_bytes)
    for position, segment in enumerate(() if monitor.catalog is None else monitor.catalog.garbage()):
        if not position % ITEMS_PER_YIELD:
            yield None
        total.undeleted.add(1, segment.size)
        if segment.partition.topic in usage_by_topic:
            usage_by_topic[segment.partition.topic].undeleted.add(1, segment.size)
    yield (), _Topic(monitor.stats.total(), total if monitor.catalog_failure is None else None)
    for topic, usage in usage_by_topic.items():
        yield (topic,), _Topic(monitor.stats.topics.get(topic) or RemoteTopicStats(), usage)


# --- reads ---

reads = METRICS.scalars(lambda tier: tier.monitor.stats)
reads.gauge(
    "odradek_remote_store_available",
    "1 if the last request to the object store succeeded, otherwise 0",
    lambda stats: int(stats.store_error is None),
)
reads.gauge(
    "odradek_remote_damaged_segments",
    "Remote segments that reads since startup have found to be missing or corrupt, up to 1,024",
    lambda stats: len(stats.damaged_segments),
)
reads.gauge("odradek_remote_cache_bytes", "Size of the local cache of remote records", lambda stats: stats.cache_bytes)
reads.gauge("odradek_remote_pending_reads", "Queued downloads, excluding read-ahead", lambda stats: stats.pending_reads)
reads.gauge(
    "kafka_log_remote_remotestoragethreadpool_remotelogreadertaskqueuesize",
    "Queued downloads, excluding read-ahead",
    lambda stats: stats.pending_reads,
)

throttles = METRICS.table(
    ("operation",),
    lambda tier: [
        (("copy",), tier.monitor.stats.copy_throttle_seconds),
        (("fetch",), tier.monitor.stats.fetch_throttle_seconds),
    ],
)
throttles.counter(
    "odradek_remote_throttle_seconds", "Time for which the copy or fetch quota of the remote tier was exceeded"
)

topics = METRICS.table(("topic",), _list_topics)
topics.counter(
    "kafka_server_brokertopicmetrics_remotefetchrequests",
    "Downloads from the remote tier, without cache hits, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.fetch_requests,
)
topics.counter(
    "kafka_server_brokertopicmetrics_remotefetcherrors",
    "Failed downloads from the remote tier, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.fetch_errors,
)
topics.counter(
    "kafka_server_brokertopicmetrics_remotefetchbytes",
    "Bytes downloaded, including indexes and read-ahead, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.fetch_bytes,
)
topics.gauge(
    "kafka_server_brokertopicmetrics_remotelogsizebytes",
    "Size of the readable remote segments, by topic; the series without a topic label is the sum",
    lambda topic: topic.usage.remote.size_bytes if topic.usage else None,
)
topics.gauge(
    "kafka_server_brokertopicmetrics_remotelogmetadatacount",
    "Readable remote segments, by topic; the series without a topic label is the sum",
    lambda topic: topic.usage.remote.count if topic.usage else None,
)

partitions = METRICS.table(PARTITION_LABELS, _list_partitions)
partitions.gauge(
    "odradek_remote_log_size_bytes",
    "Size of the partition's remote segments, without indexes",
    lambda tiered: tiered.state.remote_bytes,
)
partitions.gauge(
    "odradek_remote_log_segments", "Remote segments of the partition", lambda tiered: tiered.state.remote_segment_count
)
partitions.gauge(
    "odradek_remote_local_log_start_offset",
    "First offset of a tiered partition that is stored locally",
    lambda tiered: tiered.partition.log.local_log_start_offset,
)

# --- copies and deletions ---

tiering = TIERING_METRICS.scalars(lambda tier: tier.monitor)
tiering.gauge(
    "odradek_remote_store_fenced",
    "1 if another data directory of this cluster has claimed the object store, otherwise 0",
    lambda monitor: int(monitor.stats.fencing_error is not None),
)
tiering.gauge(
    "odradek_remote_catalog_failed",
    "1 if the catalog of remote segments cannot be loaded or changed, otherwise 0",
    lambda monitor: int(monitor.catalog_failure is not None),
)
tiering.gauge(
    "odradek_remote_copy_failing_partitions",
    "Partitions whose last copy to the remote tier failed",
    lambda monitor: len(monitor.stats.copy_errors),
)
tiering.counter(
    "odradek_remote_orphans_deleted",
    "Objects left by interrupted requests that the orphan sweep has deleted",
    lambda monitor: monitor.stats.orphans_deleted,
)
tiering.gauge(
    "odradek_remote_unknown_objects",
    "Objects that the last orphan sweep kept because this cluster did not write them",
    lambda monitor: monitor.stats.unknown_objects,
)


class _Operation(NamedTuple):
    request_count: int
    error_count: int
    transferred_bytes: int | None


def _list_operations(tier: RemoteTier) -> Rows[_Operation]:
    total = tier.monitor.stats.total()
    yield ("delete",), _Operation(total.delete_requests, total.delete_errors, None)
    yield ("copy",), _Operation(total.copy_requests, total.copy_errors, total.copy_bytes)
    yield ("fetch",), _Operation(total.fetch_requests, total.fetch_errors, total.fetch_bytes)


operations = TIERING_METRICS.table(("operation",), _list_operations)
operations.counter(
    "odradek_remote_requests",
    "Attempts to copy or delete a segment, and downloads (fetch)",
    lambda operation: operation.request_count,
)
operations.counter(
    "odradek_remote_errors", "Failed copies, deletions and downloads (fetch)", lambda operation: operation.error_count
)
operations.counter(
    "odradek_remote_transferred_bytes",
    "Bytes of copied segments and of downloads (fetch)",
    lambda operation: operation.transferred_bytes,
)

copied_topics = TIERING_METRICS.table(("topic",), _list_topics)
copied_topics.counter(
    "kafka_server_brokertopicmetrics_remotecopyrequests",
    "Attempts to copy a segment to the remote tier, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.copy_requests,
)
copied_topics.counter(
    "kafka_server_brokertopicmetrics_remotecopyerrors",
    "Failed copies to the remote tier, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.copy_errors,
)
copied_topics.counter(
    "kafka_server_brokertopicmetrics_remotecopybytes",
    "Bytes copied to the remote tier, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.copy_bytes,
)
copied_topics.counter(
    "kafka_server_brokertopicmetrics_remotedeleterequests",
    "Attempts to delete a remote segment, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.delete_requests,
)
copied_topics.counter(
    "kafka_server_brokertopicmetrics_remotedeleteerrors",
    "Failed deletions from the remote tier, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.stats.delete_errors,
)
copied_topics.gauge(
    "kafka_server_brokertopicmetrics_remotecopylagbytes",
    "Size of the sealed segments that are not copied yet, by topic; the series without a topic label is the sum",
    lambda topic: topic.usage.uncopied.size_bytes if topic.usage else None,
)
copied_topics.gauge(
    "kafka_server_brokertopicmetrics_remotecopylagsegments",
    "Sealed segments that are not copied yet, by topic; the series without a topic label is the sum",
    lambda topic: topic.usage.uncopied.count if topic.usage else None,
)
copied_topics.gauge(
    "kafka_server_brokertopicmetrics_remotedeletelagbytes",
    "Size of the remote segments that await deletion, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.usage.undeleted.size_bytes if topic.usage else None,
)
copied_topics.gauge(
    "kafka_server_brokertopicmetrics_remotedeletelagsegments",
    "Remote segments that await deletion, by topic" + ALL_TOPICS_NOTE,
    lambda topic: topic.usage.undeleted.count if topic.usage else None,
)

copied_partitions = TIERING_METRICS.table(PARTITION_LABELS, _list_partitions)
copied_partitions.gauge(
    "odradek_remote_copy_lag_bytes",
    "Size of the partition's sealed segments that are not copied yet",
    lambda tiered: tiered.state.copy_lag_bytes,
)


def _measure_copy_lag(tier: RemoteTier) -> Rows[int]:
    oldest_ms = now_ms = tier.clock.now_ms()
    for row in _list_partitions(tier):
        if row is None:
            yield None
        elif (since_ms := row[1].state.waiting_since_ms) is not None:
            oldest_ms = min(oldest_ms, since_ms)
    yield (), now_ms - oldest_ms


copy_lag = TIERING_METRICS.table((), _measure_copy_lag)
copy_lag.gauge(
    "odradek_remote_copy_lag_seconds",
    "Time for which the oldest sealed segment has been due for its copy, counted from startup at most",
    lambda lag_ms: lag_ms / 1000,
)
