"""The metrics of cluster mode, which belong to the `odradek_*` family. Imported only if it is enabled."""

from __future__ import annotations

from functools import partial

from odradek.broker.monitoring.metrics.catalog.definition import Metric, MetricFamily, MetricType

_metric = partial(Metric, MetricFamily.ODRADEK)

# --- membership ---

LIVE_BROKERS = _metric(
    "odradek_cluster_live_brokers",
    MetricType.GAUGE,
    "Brokers with a session in PostgreSQL, as of this broker's latest heartbeat",
)
LEASE_HELD = _metric("odradek_cluster_lease_held", MetricType.GAUGE, "1 if the broker has its read lease, otherwise 0")
LEASE_EXPIRIES = _metric(
    "odradek_cluster_lease_expiries", MetricType.COUNTER, "Times that the read lease has expired and returned"
)
FENCINGS = _metric(
    "odradek_cluster_fencings", MetricType.COUNTER, "Brokers that this broker has fenced because their session expired"
)
RESTARTS = _metric(
    "odradek_cluster_restarts",
    MetricType.COUNTER,
    "Times that this process has restarted its broker to rejoin the cluster, which resets the other counters",
)
POSTGRES_AVAILABLE = _metric(
    "odradek_cluster_postgres_available", MetricType.GAUGE, "1 if the latest heartbeat reached PostgreSQL, otherwise 0"
)
POSTGRES_FAILURES = _metric(
    "odradek_cluster_postgres_failures",
    MetricType.COUNTER,
    "Calls to PostgreSQL that failed or timed out",
    ("connection",),
)
PEER_REQUESTS = _metric(
    "odradek_cluster_peer_requests", MetricType.COUNTER, "Requests to other brokers, for transactions and consumer lag"
)
PEER_FAILURES = _metric(
    "odradek_cluster_peer_failures",
    MetricType.COUNTER,
    "Requests to other brokers that got no response or were not authorized",
)
PEER_LOG_START_OFFSET = _metric(
    "odradek_cluster_peer_log_start_offset",
    MetricType.GAUGE,
    "Log start offset of a partition that another broker leads, if a group of this broker reads its topic",
    ("topic", "partition"),
)

# --- write-ahead log and offloads ---

WAL_COMMIT_SECONDS = _metric(
    "odradek_cluster_wal_commit_seconds",
    MetricType.HISTOGRAM,
    "Duration of commits of the write-ahead log to PostgreSQL, including retries",
)
WAL_UPLOAD_SECONDS = _metric(
    "odradek_cluster_wal_upload_seconds",
    MetricType.HISTOGRAM,
    "Duration of successful uploads of write-ahead log objects",
)
WAL_SIZE = _metric(
    "odradek_cluster_wal_size_bytes",
    MetricType.GAUGE,
    "Size of the committed batches that no offload has trimmed yet",
)
WAL_MAX_SIZE = _metric(
    "odradek_cluster_wal_max_size_bytes", MetricType.GAUGE, "Size of the write-ahead log at which producers wait"
)
WAL_BATCHES = _metric(
    "odradek_cluster_wal_batches", MetricType.GAUGE, "Committed batches that no offload has trimmed yet"
)
WAL_UNCOMMITTED_BYTES = _metric(
    "odradek_cluster_wal_uncommitted_bytes",
    MetricType.GAUGE,
    "Size of the batches that wait in memory for their commit",
)
WAL_FULL = _metric(
    "odradek_cluster_wal_full",
    MetricType.GAUGE,
    "1 if a limit of the write-ahead log delays or rejects producers, otherwise 0",
)
WAL_PAUSES = _metric(
    "odradek_cluster_wal_pauses", MetricType.COUNTER, "Times that the write-ahead log has reached a limit"
)
WAL_BYTES = _metric(
    "odradek_cluster_wal_committed_bytes",
    MetricType.COUNTER,
    "Size of the committed batches, by storage: inline (in PostgreSQL) or object",
    ("storage",),
)
OFFLOAD_AGE = _metric(
    "odradek_cluster_checkpoint_age_seconds",
    MetricType.GAUGE,
    "Time since an offload of all partitions last succeeded or found nothing to do",
)
OFFLOAD_SECONDS = _metric(
    "odradek_cluster_checkpoint_seconds", MetricType.HISTOGRAM, "Duration of the offloads that were committed"
)

# --- partitions ---

PARTITIONS = _metric(
    "odradek_cluster_partitions",
    MetricType.GAUGE,
    "Partitions of this broker by state: opening, serving, offline or releasing",
    ("state",),
)
PARTITION_OPEN_SECONDS = _metric(
    "odradek_cluster_partition_open_seconds",
    MetricType.HISTOGRAM,
    "Time from a partition's election until it is served. The cause is failover if a log was replayed, else planned",
    ("cause",),
)
LEADERSHIP_CHANGES = _metric(
    "odradek_cluster_leadership_changes",
    MetricType.COUNTER,
    "Metadata records that this broker has written, by cause: failover (includes in-sync replicas) or balance",
    ("cause",),
)

# --- object store ---

STORE_FAILURES = _metric(
    "odradek_cluster_store_failures",
    MetricType.COUNTER,
    "Failed attempts, by operation: wal, checkpoint (offload), compaction, hydration, merge or garbage",
    ("operation",),
)
STORE_BYTES = _metric(
    "odradek_cluster_store_bytes",
    MetricType.COUNTER,
    "Bytes uploaded to the object store, or downloaded for hydration, by operation",
    ("operation",),
)
MERGED_SEGMENTS = _metric(
    "odradek_cluster_merged_slices", MetricType.COUNTER, "Small remote segments that were merged into larger ones"
)
EXPIRED_SEGMENTS = _metric(
    "odradek_cluster_expired_segments", MetricType.COUNTER, "Remote segments that retention has removed"
)
DELETED_OBJECTS = _metric(
    "odradek_cluster_deleted_objects",
    MetricType.COUNTER,
    "Deleted objects, by kind: garbage (no longer referenced) or orphan (never referenced)",
    ("kind",),
)
UNKNOWN_OBJECTS = _metric(
    "odradek_cluster_unknown_objects",
    MetricType.GAUGE,
    "Objects that this broker's last orphan sweep kept because the database does not know their writer",
)
