"""Metrics of cluster mode. Imported only if it is enabled."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from odradek.broker.cluster.host import OFFLINE_KINDS
from odradek.broker.monitoring.cluster import ClusterMonitor
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.metrics.table import PARTITION_LABELS, MetricSet, Rows, label_items
from odradek.broker.runtime.instruments import Histogram

METRICS = MetricSet[ClusterMonitor]()
PROCESS_METRICS = MetricSet[MonitoredComponents]()

process = PROCESS_METRICS.scalars(lambda broker: broker)
process.counter(
    "odradek_cluster_restarts",
    "Times that this process has restarted its broker to rejoin the cluster, which resets the other counters",
    lambda broker: broker.restart_count,
)

# --- membership ---

membership = METRICS.scalars(lambda cluster: cluster)
membership.gauge(
    "odradek_cluster_live_brokers",
    "Brokers with a session in PostgreSQL, as of this broker's latest heartbeat",
    lambda cluster: len(cluster.membership.current.members),
)
membership.gauge(
    "odradek_cluster_lease_held",
    "1 if the broker has its read lease, otherwise 0",
    lambda cluster: int(cluster.context.writer.has_lease()),
)
membership.counter(
    "odradek_cluster_lease_expiries",
    "Times that the read lease has expired and returned",
    lambda cluster: cluster.membership.lease_expiry_count,
)
membership.counter(
    "odradek_cluster_fencings",
    "Brokers that this broker has fenced because their session expired",
    lambda cluster: cluster.membership.fenced_count,
)
membership.gauge(
    "odradek_cluster_postgres_available",
    "1 if the latest heartbeat reached PostgreSQL, otherwise 0",
    lambda cluster: int(cluster.is_database_available),
)
membership.gauge(
    "odradek_cluster_clock_skew_seconds",
    "How far the broker's clock is ahead of PostgreSQL's, or behind it if negative",
    lambda cluster: cluster.clock.skew_ms / 1000,
)
membership.gauge(
    "odradek_cluster_clock_skewed",
    "1 if the clock skew exceeds odradek.cluster.clock.max.skew.ms, otherwise 0",
    lambda cluster: int(bool(cluster.context.writer.clock_error)),
)

membership.gauge(
    "odradek_cluster_postgres_stored_bytes",
    "Size of the cluster's objects in PostgreSQL, without the write-ahead log. Absent with odradek.object.store.url",
    lambda cluster: None if (usage := cluster.database_usage.latest) is None else usage.stored_bytes,
)


def _list_write_errors(cluster: ClusterMonitor) -> Rows[str | None]:
    return label_items({**cluster.health.check_writes(), "size_limit": cluster.database_usage.limit_error}.items())


write_errors = METRICS.table(("reason",), _list_write_errors)
write_errors.gauge(
    "odradek_cluster_writes_failing",
    "1 if the broker cannot write for this reason (postgres, wal_full, disk or size_limit), otherwise 0",
    lambda error: int(error is not None),
)


def _count_offline_partitions(cluster: ClusterMonitor) -> Rows[int]:
    counts = Counter(reason.kind for _, reason in cluster.health.list_offline())
    return label_items((kind, counts[kind]) for kind in OFFLINE_KINDS)


offline = METRICS.table(("reason",), _count_offline_partitions)
offline.gauge(
    "odradek_cluster_offline_partitions",
    "Partitions of the whole cluster that their leader does not serve, by reason (open_failed, not_released or "
    "loading). Every broker exports the same counts",
)

connections = METRICS.table(("connection",), lambda cluster: label_items(cluster.connections.items()))
connections.counter(
    "odradek_cluster_postgres_failures",
    "Calls to PostgreSQL that failed or timed out",
    lambda connection: connection.failure_count,
)

peers = METRICS.scalars(lambda cluster: cluster.peer_offsets.get_client())
peers.counter(
    "odradek_cluster_peer_requests",
    "Requests to other brokers, for transactions and consumer lag",
    lambda client: client.request_count,
)
peers.counter(
    "odradek_cluster_peer_failures",
    "Requests to other brokers that got no response or were not authorized",
    lambda client: client.failure_count,
)

peer_partitions = METRICS.table(
    PARTITION_LABELS,
    lambda cluster: (
        ((topic, str(index)), offsets) for (topic, index), offsets in cluster.peer_offsets.partitions.items()
    ),
)
peer_partitions.gauge(
    "odradek_cluster_peer_log_start_offset",
    "Log start offset of a partition that another broker leads, if a group of this broker reads its topic",
    lambda offsets: offsets.start_offset,
)

# --- write-ahead log and offloads ---

wal = METRICS.scalars(lambda cluster: cluster.wal)
wal.histogram(
    "odradek_cluster_wal_commit_seconds",
    "Duration of commits of the write-ahead log to PostgreSQL, including retries",
    lambda wal: wal.commit_seconds,
)
wal.histogram(
    "odradek_cluster_wal_upload_seconds",
    "Duration of successful uploads of write-ahead log objects",
    lambda wal: wal.upload_seconds,
)
wal.gauge(
    "odradek_cluster_wal_size_bytes",
    "Size of the committed batches that no offload has trimmed yet",
    lambda wal: wal.capacity.size_bytes,
)
wal.gauge(
    "odradek_cluster_wal_max_size_bytes",
    "Size of the write-ahead log at which producers wait",
    lambda wal: wal.capacity.max_bytes,
)
wal.gauge(
    "odradek_cluster_wal_batches",
    "Committed batches that no offload has trimmed yet",
    lambda wal: wal.capacity.batch_count,
)
wal.gauge(
    "odradek_cluster_wal_uncommitted_bytes",
    "Size of the batches that wait in memory for their commit",
    lambda wal: wal.capacity.uncommitted_bytes,
)
wal.gauge(
    "odradek_cluster_wal_full",
    "1 if a limit of the write-ahead log delays or rejects producers, otherwise 0",
    lambda wal: int(wal.capacity.is_full),
)
wal.counter(
    "odradek_cluster_wal_pauses",
    "Times that the write-ahead log has reached a limit",
    lambda wal: wal.capacity.pause_count,
)

wal_storage = METRICS.table(
    ("storage",), lambda cluster: [(("inline",), cluster.wal.inline_bytes), (("object",), cluster.wal.object_bytes)]
)
wal_storage.counter(
    "odradek_cluster_wal_committed_bytes", "Size of the committed batches, by storage: inline (in PostgreSQL) or object"
)

offloads = METRICS.scalars(lambda cluster: cluster.offloader)
offloads.gauge(
    "odradek_cluster_offload_age_seconds",
    "Time since an offload of all partitions last succeeded or found nothing to do",
    lambda offloader: offloader.age_s,
)
offloads.histogram(
    "odradek_cluster_offload_seconds",
    "Duration of the offloads that were committed",
    lambda offloader: offloader.duration_seconds,
)

# --- partitions ---

partitions = METRICS.table(("state",), lambda cluster: label_items(cluster.host.count_by_state().items()))
partitions.gauge(
    "odradek_cluster_partitions", "Partitions of this broker by state: opening, serving, offline or releasing"
)


def _list_open_times(cluster: ClusterMonitor) -> Rows[Histogram]:
    yield ("failover",), cluster.host.failover_seconds
    yield ("planned",), cluster.host.open_seconds


open_times = METRICS.table(("cause",), _list_open_times)
open_times.histogram(
    "odradek_cluster_partition_open_seconds",
    "Time from a partition's election until it is served. The cause is failover if a log was replayed, else planned",
)


def _count_leadership_changes(cluster: ClusterMonitor) -> Rows[int]:
    yield ("failover",), cluster.leadership.failover_change_count
    yield ("balance",), cluster.leadership.balance_change_count


leadership_changes = METRICS.table(("cause",), _count_leadership_changes)
leadership_changes.counter(
    "odradek_cluster_leadership_changes",
    "Metadata records that this broker has written, by cause: failover (includes in-sync replicas) or balance",
)

# --- object store ---


class _Operation(NamedTuple):
    failure_count: int
    transferred_bytes: int | None


def _list_operations(cluster: ClusterMonitor) -> Rows[_Operation]:
    merger, uploader = cluster.store_maintenance.merger, cluster.compaction_uploader
    yield ("wal",), _Operation(cluster.wal.failed_upload_count, cluster.wal.object_bytes)
    yield ("offload",), _Operation(cluster.offloader.failure_count, cluster.offloader.uploaded_bytes)
    yield ("compaction",), _Operation(uploader.failure_count, uploader.uploaded_bytes)
    yield ("hydration",), _Operation(cluster.hydrator.failure_count, cluster.hydrator.downloaded_bytes)
    yield ("merge",), _Operation(merger.failure_count, merger.merged_bytes)
    snapshotter = cluster.store_maintenance.snapshotter
    yield ("snapshot",), _Operation(snapshotter.failure_count, snapshotter.uploaded_bytes)
    yield ("garbage",), _Operation(cluster.store_maintenance.collector.failure_count, None)


operations = METRICS.table(("operation",), _list_operations)
operations.counter(
    "odradek_cluster_store_failures",
    "Failed attempts, by operation: wal, offload, compaction, hydration, merge, snapshot or garbage",
    lambda operation: operation.failure_count,
)
operations.counter(
    "odradek_cluster_store_bytes",
    "Bytes uploaded to the object store, or downloaded for hydration, by operation",
    lambda operation: operation.transferred_bytes,
)

maintenance = METRICS.scalars(lambda cluster: cluster.store_maintenance)
maintenance.counter(
    "odradek_cluster_merged_slices",
    "Small remote segments that were merged into larger ones",
    lambda maintenance: maintenance.merger.merged_segment_count,
)
maintenance.counter(
    "odradek_cluster_expired_segments",
    "Remote segments that retention has removed",
    lambda maintenance: maintenance.retention.expired_segment_count,
)
maintenance.gauge(
    "odradek_cluster_snapshot_age_seconds",
    "Age of the cluster's latest snapshot, or the time since startup if it has none. Absent if snapshots are disabled",
    lambda maintenance: maintenance.snapshotter.age_s,
)
maintenance.gauge(
    "odradek_cluster_snapshot_overdue_seconds",
    "Time by which the latest snapshot's age exceeds odradek.cluster.snapshot.interval.ms, or 0",
    lambda maintenance: maintenance.snapshotter.overdue_s,
)
maintenance.gauge(
    "odradek_cluster_unknown_objects",
    "Objects that this broker's last orphan sweep kept because the database does not know their writer",
    lambda maintenance: maintenance.collector.unknown_object_count,
)


def _count_deleted_objects(cluster: ClusterMonitor) -> Rows[int]:
    collector = cluster.store_maintenance.collector
    return [(("garbage",), collector.deleted_object_count), (("orphan",), collector.deleted_orphan_count)]


deleted_objects = METRICS.table(("kind",), _count_deleted_objects)
deleted_objects.counter(
    "odradek_cluster_deleted_objects",
    "Deleted objects, by kind: garbage (no longer referenced) or orphan (never referenced)",
)
