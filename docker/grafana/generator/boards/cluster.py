"""The cluster dashboard."""

from __future__ import annotations

from shapes import RED, YELLOW, Dashboard, Panel, Row, per_second, quantiles, series, stat, time_series

PREFIX = "odradek_cluster"


def _by_broker(title: str, help: str, metric: str, unit: str = "short", *labels: str) -> Panel:
    expression = (per_second if metric.endswith("_total") else series)(metric, *labels)
    return time_series(title, help, (f"sum by (instance) ({expression})", "{{instance}}"), unit=unit)


def _rate_by(label: str, title: str, help: str, counter: str, unit: str = "cps") -> Panel:
    expression = f"sum by ({label}) ({per_second(f'{PREFIX}_{counter}_total')})"
    return time_series(title, help, (expression, f"{{{{{label}}}}}"), unit=unit)


def _availability(title: str, help: str, metric: str) -> Panel:
    mappings: dict[float, str] = {0: "available", 1: "unavailable"}
    return stat(title, help, f"1 - min({series(metric)})", thresholds=((1, RED),), value_mappings=mappings)


_HEALTH = (
    stat("Live brokers", "Brokers with a session in PostgreSQL.", f"max({series(f'{PREFIX}_live_brokers')})"),
    _availability("PostgreSQL", "Whether every broker's last heartbeat succeeded.", f"{PREFIX}_postgres_available"),
    _availability("Object store", "Whether every broker's last request succeeded.", "odradek_remote_store_available"),
    stat(
        "Without a lease",
        "Brokers that cannot return end offsets or coordinate groups.",
        f"sum(1 - {series(f'{PREFIX}_lease_held')})",
        thresholds=((1, RED),),
    ),
    stat(
        "Restarts",
        "Restarts of fenced brokers since their processes started.",
        f"sum({series(f'{PREFIX}_restarts_total')})",
        thresholds=((1, YELLOW),),
    ),
    stat(
        "Snapshot age",
        "A restore from the object store would lose the changes of this period.",
        f"min({series(f'{PREFIX}_snapshot_age_seconds')})",
        unit="s",
    ),
    stat(
        "Unknown objects",
        "Objects whose writer the database does not know. They are never deleted.",
        f"max({series(f'{PREFIX}_unknown_objects')})",
        thresholds=((1, YELLOW),),
    ),
)

_WAL = (
    time_series(
        "Commit latency",
        "The duration of commits to PostgreSQL, which every produce request waits for.",
        *quantiles(f"{PREFIX}_wal_commit_seconds"),
        unit="s",
    ),
    _rate_by("storage", "Throughput", "Bytes committed inline and in objects.", "wal_committed_bytes", "Bps"),
    _rate_by("connection", "PostgreSQL failures", "Calls that failed or timed out.", "postgres_failures"),
    _by_broker("Size", "Committed batches that a failover would replay.", f"{PREFIX}_wal_size_bytes", "bytes"),
    _by_broker("Pauses", "How often a full log made producers wait.", f"{PREFIX}_wal_pauses_total", "cps"),
    _by_broker("Offload age", "Time since the last complete offload.", f"{PREFIX}_offload_age_seconds", "s"),
)

_PARTITIONS = (
    time_series(
        "Offline",
        "Partitions that their leader cannot open.",
        (f"max by (reason) ({series(f'{PREFIX}_offline_partitions')})", "{{reason}}"),
    ),
    _by_broker("Writes failing", "Above 0 while a broker cannot write.", f"{PREFIX}_writes_failing"),
    _by_broker("Clock skew", "How far each clock is ahead of PostgreSQL's.", f"{PREFIX}_clock_skew_seconds", "s"),
    _by_broker("Leaders", "The partitions that each broker serves.", "kafka_server_replicamanager_leadercount"),
    time_series(
        "Not served",
        "Partitions that are being opened or released, or cannot be opened.",
        ("sum by (state) (" + series(f"{PREFIX}_partitions", 'state!="serving"') + ")", "{{state}}"),
    ),
    time_series(
        "Time to open",
        "From election until a partition is served. A failover also takes the session timeout.",
        *quantiles(f"{PREFIX}_partition_open_seconds", by="cause", legend="{{cause}}"),
        unit="s",
    ),
    _rate_by("cause", "Leadership changes", "Metadata records for failovers and balancing.", "leadership_changes"),
    _by_broker("Fencings", "Failed brokers that each broker has fenced.", f"{PREFIX}_fencings_total", "cps"),
    _by_broker("Peer failures", "Failed requests to other brokers.", f"{PREFIX}_peer_failures_total", "cps"),
)

_STORE = (
    time_series(
        "Stored in PostgreSQL",
        "The size of the objects in the database. Empty for a cluster with a bucket.",
        (f"max({series(f'{PREFIX}_postgres_stored_bytes')})", "stored"),
        unit="bytes",
    ),
    _rate_by("operation", "Transfers", "Bytes uploaded, or downloaded for hydration.", "store_bytes", "Bps"),
    _rate_by("operation", "Failures", "Failed attempts to use the object store.", "store_failures"),
    time_series(
        "Offload duration",
        "The time to upload and register an offload.",
        *quantiles(f"{PREFIX}_offload_seconds"),
        unit="s",
    ),
    _by_broker(
        "Remote reads",
        "Bytes downloaded for consumers.",
        "kafka_server_brokertopicmetrics_remotefetchbytes_total",
        "Bps",
        'topic=""',
    ),
    _by_broker("Merged segments", "Small segments merged into larger ones.", f"{PREFIX}_merged_slices_total", "cps"),
    _rate_by("kind", "Deleted objects", "Objects deleted as garbage or orphans.", "deleted_objects"),
)

BOARD = Dashboard(
    "odradek-cluster",
    "Odradek: cluster",
    "Membership, the write-ahead log, offloads and failovers. Empty for a single node.",
    (Row("Health", _HEALTH), Row("Write-ahead log", _WAL), Row("Partitions", _PARTITIONS), Row("Object store", _STORE)),
)
