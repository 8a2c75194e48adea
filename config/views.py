"""Typed configs: immutable snapshots that other packages use instead of looking up keys by name.

They are built from a ConfigResolver and compare by value. Most field names are key names with underscores for dots and
without the prefix common to the class; `config/keys/` documents each key. Numbers follow Kafka's conventions: -1 means
unlimited and 2^63-1 means never.

Broker-wide configs are NamedTuples because defining a frozen dataclass adds over a millisecond to startup.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple, Protocol

from odradek.config.constants import INT_MAX, LONG_MAX

NO_DECOMPRESSED_LIMIT = INT_MAX - 8
"""Default of max.decompressed.message.bytes, treated as unlimited."""


class ConfigLookup(Protocol):
    """The subset of ConfigResolver needed to build a typed config."""

    def get(self, name: str) -> Any:
        """Return the broker-level value of a key."""

    def topic_value(self, name: str, overrides: Mapping[str, str]) -> Any:
        """Return a topic key's effective value, given the topic's overrides."""


@dataclass(frozen=True, slots=True)
class LogConfig:
    """Effective config of a partition log, resolved from topic overrides, broker configs and defaults."""

    # Segments and their indexes.
    segment_bytes: int = 1024 * 1024 * 1024
    segment_ms: int = 604_800_000
    segment_jitter_ms: int = 0
    segment_index_bytes: int = 10 * 1024 * 1024
    index_interval_bytes: int = 4096
    file_delete_delay_ms: int = 60_000
    preallocate: bool = False
    # Durability.
    flush_messages: int = LONG_MAX
    flush_ms: int = LONG_MAX
    flush_on_append: bool = False
    validate_on_open: bool = True
    quarantine_bytes: int = 268_435_456
    # Retention: any negative value is "unlimited".
    retention_ms: int = 604_800_000
    retention_bytes: int = -1
    # Append validation and compression.
    max_message_bytes: int = 1_048_588
    max_decompressed_message_bytes: int = NO_DECOMPRESSED_LIMIT
    compression_type: str = "producer"
    compression_gzip_level: int = -1
    compression_lz4_level: int = 9
    compression_zstd_level: int = 3
    message_timestamp_type: str = "CreateTime"
    message_timestamp_before_max_ms: int = LONG_MAX
    message_timestamp_after_max_ms: int = 3_600_000
    # Compaction.
    cleanup_policy: frozenset[str] = frozenset({"delete"})
    min_compaction_lag_ms: int = 0
    max_compaction_lag_ms: int = LONG_MAX
    min_cleanable_dirty_ratio: float = 0.5
    delete_retention_ms: int = 86_400_000
    # Replication.
    min_insync_replicas: int = 1
    unclean_leader_election_enable: bool = False
    # Tiered storage: -2 means "same as the total retention".
    remote_storage_enable: bool = False
    remote_log_copy_disable: bool = False
    remote_log_delete_on_disable: bool = False
    local_retention_ms: int = -2
    local_retention_bytes: int = -2
    # Cluster mode: the log is a disposable cache of the write-ahead log and the remote tier.
    is_cache: bool = False
    # Scheduled delivery: an Odradek extension that hides records from consumers until their timestamp is reached.
    delivery_mode: str = "immediate"
    delivery_max_delay_ms: int = 604_800_000
    delivery_schedule_monotonic: bool = False
    delivery_clock_uncertainty_ms: int = 250
    max_decompressed_batch_bytes: int = 64 * 1024 * 1024
    # File I/O tuning. These are the static odradek.log.* broker configs, described in config/keys/extensions.py.
    read_buffer_cap_bytes: int = 4 * 1024 * 1024
    read_ahead_max_bytes: int = 4 * 1024 * 1024
    timestamp_scan_window_bytes: int = 64 * 1024
    tail_cache_bytes: int = 8 * 1024 * 1024
    writeback_window_bytes: int = 8 * 1024 * 1024
    page_cache_budget_bytes: int | None = None

    @property
    def has_remote_tier(self) -> bool:
        """Whether records may be only in the remote tier, with tiered storage or in cluster mode."""
        return self.remote_storage_enable or self.is_cache

    @property
    def is_delete(self) -> bool:
        """Whether time-based and size-based retention apply."""
        return "delete" in self.cleanup_policy

    @property
    def is_compact(self) -> bool:
        """Whether the log is compacted, which also makes record keys mandatory.

        Always False with scheduled delivery or tiered storage. Validation rejects a compacted topic with either, but
        hand-edited metadata or a change of log.cleanup.policy may still define one.
        """
        return "compact" in self.cleanup_policy and not self.is_scheduled and not self.remote_storage_enable

    @property
    def is_scheduled(self) -> bool:
        """Whether batches are hidden from consumers until their timestamp is reached."""
        return self.delivery_mode == "scheduled"

    @property
    def is_log_append_time(self) -> bool:
        """Whether batches get the broker's append time. Always False with scheduled delivery."""
        return self.message_timestamp_type == "LogAppendTime" and not self.is_scheduled

    @property
    def max_segment_ms(self) -> int:
        """The age at which the active segment is rolled.

        For a compacted log this is at most max.compaction.lag.ms, because records cannot be compacted while they are in
        the active segment.
        """
        if self.is_compact and self.max_compaction_lag_ms > 0:
            return min(self.segment_ms, self.max_compaction_lag_ms)
        return self.segment_ms

    def compression_level(self, codec: str) -> int | None:
        """Return the configured compression level, or None if the codec has no levels.

        Args:
            codec: Lowercase codec name, as in compression.type.
        """
        if codec == "gzip":
            return self.compression_gzip_level
        if codec == "lz4":
            return self.compression_lz4_level
        if codec == "zstd":
            return self.compression_zstd_level
        return None


class CleanerConfig(NamedTuple):
    """Log cleaner config."""

    enable: bool = True
    threads: int = 1
    dedupe_buffer_size: int = 134_217_728
    io_buffer_size: int = 524_288
    io_buffer_load_factor: float = 0.9
    io_max_bytes_per_second: float = float("inf")
    backoff_ms: int = 15_000


class LogManagerConfig(NamedTuple):
    """Intervals and limits for log recovery and periodic log maintenance."""

    retention_check_interval_ms: int = 300_000
    flush_scheduler_interval_ms: int = LONG_MAX
    flush_offset_checkpoint_interval_ms: int = 60_000
    flush_start_offset_checkpoint_interval_ms: int = 60_000
    high_watermark_checkpoint_interval_ms: int = 5_000
    initial_task_delay_ms: int = 30_000
    recovery_threads_per_data_dir: int = 2
    dir_failure_timeout_ms: int = 30_000
    dir_stall_timeout_ms: int = 5_000
    dir_startup_timeout_ms: int = 30_000
    dir_min_free_bytes: int = -1
    producer_id_expiration_ms: int = 86_400_000
    producer_id_expiration_check_interval_ms: int = 600_000
    scrub_bytes_per_second: int = 4_194_304


class AlterLogDirsConfig(NamedTuple):
    """Config for moving replicas between log directories. Only `max_bytes_per_second` is a dynamic config."""

    threads: int = 1
    max_bytes_per_second: int = LONG_MAX
    """Combined copy rate limit for all replicas that are being moved; LONG_MAX means unlimited."""
    backoff_ms: int = 1_000
    chunk_bytes: int = 1_048_576
    """Soft limit per read; at least one batch is always read."""


class RemoteLogManagerConfig(NamedTuple):
    """Config for copying and deleting remote segments. The pool sizes and the copy rate are dynamic configs."""

    task_interval_ms: int
    retry_backoff_ms: int
    retry_backoff_max_ms: int
    retry_jitter: float
    copier_thread_pool_size: int
    expiration_thread_pool_size: int
    copy_max_bytes_per_second: int
    copy_quota_window_count: int
    copy_quota_window_ms: int
    orphan_sweep_interval_ms: int

    def retry_backoff_s(self, failure_count: int, random: float = 0.0) -> float:
        """Return the exponential backoff after one or more consecutive failures, given a random number in [-1, 1]."""
        backoff_ms = min(self.retry_backoff_ms << min(failure_count - 1, 32), self.retry_backoff_max_ms)
        return backoff_ms * (1 + self.retry_jitter * random) / 1000


class RemoteReaderConfig(NamedTuple):
    """Config for reads from the remote tier."""

    threads: int = 10
    """The number of concurrent downloads."""
    max_pending_tasks: int = 100
    fetch_max_wait_ms: int = 500
    list_offsets_timeout_ms: int = 30_000
    max_bytes_per_second: int = LONG_MAX
    quota_window_count: int = 11
    quota_window_ms: int = 1_000
    cache_bytes: int = 1_073_741_824
    cache_ttl_ms: int = 900_000


class ClusterConfig(NamedTuple):
    """Config for cluster mode, without the database URL, which may contain a password."""

    session_timeout_ms: int = 6_000
    inline_bytes_per_second: int = 8_000_000
    offload_interval_ms: int = 30_000
    offload_bytes: int = 64 * 1024 * 1024
    maintenance_interval_ms: int = 60_000
    object_deletion_delay_ms: int = 3_600_000
    metadata_max_staleness_ms: int = 120_000


class ListenerConfig(NamedTuple):
    """A listener's security protocol, bind address and advertised address."""

    name: str
    protocol: str
    host: str
    port: int
    advertised_host: str
    advertised_port: int

    @property
    def uses_tls(self) -> bool:
        """Whether the protocol is SSL or SASL_SSL."""
        return self.protocol.endswith("SSL")

    @property
    def uses_sasl(self) -> bool:
        """Whether the protocol is SASL_PLAINTEXT or SASL_SSL."""
        return self.protocol.startswith("SASL_")


class ListenerLimits(NamedTuple):
    """Per-listener limits on open connections and on new connections per second."""

    max_connections: int = INT_MAX
    max_connection_creation_rate: int = INT_MAX


class ConnectionLimits(NamedTuple):
    """Limits on open connections and on new connections per second. They can change without a restart."""

    max_connections: int = INT_MAX
    max_connections_per_ip: int = INT_MAX
    max_connections_per_ip_overrides: tuple[tuple[str, int], ...] = ()
    max_connection_creation_rate: int = INT_MAX
    listener_overrides: tuple[tuple[str, ListenerLimits], ...] = ()
    """Per-listener limits by lowercase listener name."""

    def for_listener(self, name: str) -> ListenerLimits:
        """Return the named listener's limits, which default to the broker-wide limits.

        Args:
            name: Listener name, compared case-insensitively.
        """
        for listener, limits in self.listener_overrides:
            if listener == name.lower():
                return limits
        return ListenerLimits(self.max_connections, self.max_connection_creation_rate)


class QuotaConfig(NamedTuple):
    """Sampling windows for client quotas and controller mutation quotas."""

    window_num: int = 11
    window_size_seconds: int = 1
    controller_window_num: int = 11
    controller_window_size_seconds: int = 1


class NetworkConfig(NamedTuple):
    """Listeners, socket options and the initial connection limits."""

    listeners: tuple[ListenerConfig, ...] = (
        ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092),
    )
    controller_listeners: tuple[ListenerConfig, ...] = ()
    """Listeners for admin requests to the controller. They are not advertised to clients."""
    inter_broker_listener_name: str = "PLAINTEXT"
    socket_request_max_bytes: int = 104_857_600
    socket_listen_backlog_size: int = 50
    connections_max_idle_ms: int = 600_000
    stall_timeout_ms: int = 30_000
    authentication_timeout_ms: int = 10_000
    limits: ConnectionLimits = ConnectionLimits()


class AuthorizerConfig(NamedTuple):
    """The settings of Kafka's StandardAuthorizer."""

    super_users: frozenset[str] = frozenset()
    allow_everyone_if_no_acl_found: bool = False


class BrokerConfig(NamedTuple):
    """General broker config: node and cluster IDs, directories, topic defaults and request limits."""

    node_id: int = 1
    rack: str | None = None
    cluster_id: str | None = None
    """Cluster ID to use when no log directory is formatted yet; None generates a random ID."""
    log_dirs: tuple[str, ...] = ()
    metadata_log_dir: str = ""
    num_partitions: int = 1
    default_replication_factor: int = 1
    min_insync_replicas: int = 1
    auto_create_topics_enable: bool = True
    delete_topic_enable: bool = True
    fetch_max_bytes: int = 57_671_680
    max_incremental_fetch_session_cache_slots: int = 1_000
    max_request_partition_size_limit: int = 2_000
    request_timeout_ms: int = 30_000
    controlled_shutdown_enable: bool = True
    metadata_log_segment_bytes: int = 1024 * 1024 * 1024
    metadata_log_segment_ms: int = 604_800_000
    metadata_max_retention_bytes: int = 104_857_600
    metadata_max_retention_ms: int = 604_800_000
    metadata_log_max_record_bytes_between_snapshots: int = 20_971_520
    metadata_log_max_snapshot_interval_ms: int = 3_600_000
    metadata_delete_delay_ms: int = 60_000
    authorizer_class_name: str = ""
    allow_unsupported: tuple[str, ...] = ()
    is_tiering_enabled: bool = False
    """Whether a single node has both remote.log.storage.system.enable and odradek.object.store.url set."""
    is_clustered: bool = False
    """Whether odradek.cluster.postgres.url is set."""
    telemetry_max_bytes: int = 1_048_576
    http_listener: tuple[str, int] | None = ("127.0.0.1", 9404)
    logger_levels: tuple[tuple[str, str], ...] = ()
    """(logger name, uppercase level) pairs applied at startup."""
    is_console_enabled: bool = True
    http_data_access: str = "auto"
    http_allowed_hosts: tuple[str, ...] = ()
    shutdown_timeout_ms: int = 20_000
    initial_topics: str = ""


HTTP_LISTENER_NAME = "HTTP"
"""The HTTP server's name in listener-prefixed keys, metrics and the audit log."""

HTTPS_LISTENER = ListenerConfig(HTTP_LISTENER_NAME, "HTTP_SSL", "", 0, "", 0)
"""The HTTP server's entry among the listeners whose certificates are loaded and rotated."""


class HttpSecurityConfig(NamedTuple):
    """Config for TLS and logins on the HTTP server."""

    is_ssl_enabled: bool = False
    is_metrics_open: bool = False
    allows_plaintext_login: bool = False
    failure_delay_ms: int = 100


class MetricsConfig(NamedTuple):
    """Config for the metrics endpoint: the naming schemes (`families`) and whether to add per-partition series."""

    families: tuple[str, ...] = ("odradek", "jmx", "kafka_exporter")
    per_partition: bool = True


class PerGroupConfig(NamedTuple):
    """The values that an individual KIP-848 consumer group can override."""

    session_timeout_ms: int = 45_000
    heartbeat_interval_ms: int = 5_000
    assignment_interval_ms: int = 1_000


class ConsumerGroupConfig(NamedTuple):
    """Broker-level defaults and bounds for KIP-848 consumer groups."""

    defaults: PerGroupConfig = PerGroupConfig()
    minimums: PerGroupConfig = PerGroupConfig(45_000, 5_000, 0)
    maximums: PerGroupConfig = PerGroupConfig(60_000, 15_000, 15_000)
    max_size: int = INT_MAX
    assignors: tuple[str, ...] = ("uniform", "range")
    """The first assignor is used if no member requests one."""
    allows_upgrade: bool = True
    """Whether a non-empty classic group can be converted to a consumer group."""
    allows_downgrade: bool = True
    """Whether a non-empty consumer group can be converted to a classic group."""
    regex_refresh_interval_ms: int = 600_000


class GroupCoordinatorConfig(NamedTuple):
    """Config for the group coordinator and the offsets topic."""

    initial_rebalance_delay_ms: int = 3_000
    min_session_timeout_ms: int = 6_000
    max_session_timeout_ms: int = 1_800_000
    max_size: int = INT_MAX
    offset_metadata_max_bytes: int = 4_096
    offsets_topic_num_partitions: int = 50
    offsets_topic_segment_bytes: int = 104_857_600
    offsets_retention_minutes: int = 10_080
    offsets_retention_check_interval_ms: int = 600_000
    rebalance_protocols: tuple[str, ...] = ("classic", "consumer", "streams")
    consumer: ConsumerGroupConfig = ConsumerGroupConfig()


class TransactionConfig(NamedTuple):
    """Config for the transaction coordinator and the transaction state topic."""

    max_timeout_ms: int = 900_000
    transactional_id_expiration_ms: int = 604_800_000
    timeout_check_interval_ms: int = 10_000
    """Interval between checks for timed-out transactions."""
    expiration_check_interval_ms: int = 3_600_000
    """Interval between checks for expired transactional IDs."""
    topic_num_partitions: int = 50
    topic_segment_bytes: int = 104_857_600


class ShareCoordinatorConfig(NamedTuple):
    """Config for the share coordinator and the share state topic."""

    updates_per_snapshot: int = 500
    cold_snapshot_interval_ms: int = 300_000
    prune_interval_ms: int = 300_000
    topic_num_partitions: int = 50
    topic_segment_bytes: int = 104_857_600


class VerificationConfig(NamedTuple):
    """Config for checking that a partition was added to a transaction before the first append to it (KIP-890)."""

    partition_verification_enable: bool = True
    retry_backoff_ms: int = 20
    retry_backoff_max_ms: int = 100


_BROKER_ONLY_FIELDS = (
    "flush_on_append",
    "validate_on_open",
    "quarantine_bytes",
    "max_decompressed_batch_bytes",
    "read_buffer_cap_bytes",
    "read_ahead_max_bytes",
    "timestamp_scan_window_bytes",
    "tail_cache_bytes",
    "writeback_window_bytes",
    "page_cache_budget_bytes",
    "delivery_clock_uncertainty_ms",
)
"""LogConfig fields that topics cannot override. Their keys start with "odradek.log."."""

_CACHE_FIELDS: dict[str, Any] = {
    "file_delete_delay_ms": 0,
    "preallocate": False,
    "flush_messages": LONG_MAX,
    "flush_ms": LONG_MAX,
    "flush_on_append": False,
    "remote_storage_enable": False,
    "remote_log_copy_disable": False,
}
"""The fields whose keys have no effect in cluster mode, and their values there."""

_TOPIC_KEYS_BY_FIELD = {
    f.name: f.name.replace("_", ".") for f in fields(LogConfig) if f.name not in (*_BROKER_ONLY_FIELDS, "is_cache")
}
"""Maps the remaining LogConfig fields to topic config keys."""

_FIELDS_BY_TOPIC_KEY = {key: name for name, key in _TOPIC_KEYS_BY_FIELD.items()}


def build_log_config(resolver: ConfigLookup, overrides: Mapping[str, str]) -> LogConfig:
    """Build the effective config of a topic's logs.

    Args:
        resolver: Broker config that the topic inherits from.
        overrides: Stored topic configs.

    Returns:
        The config, in which every key that the topic does not override has its inherited value.
    """
    inherited = LogConfig(
        **{name: resolver.get("odradek.log." + name.replace("_", ".")) for name in _BROKER_ONLY_FIELDS},
        **{name: _topic_field_value(resolver, key, {}) for name, key in _TOPIC_KEYS_BY_FIELD.items()},
    )
    if resolver.get("odradek.cluster.postgres.url"):
        inherited = replace(inherited, is_cache=True, **_CACHE_FIELDS)
    return apply_topic_overrides(inherited, resolver, overrides)


def apply_topic_overrides(inherited: LogConfig, resolver: ConfigLookup, overrides: Mapping[str, str]) -> LogConfig:
    """Apply a topic's overrides to the broker's default LogConfig. This is faster than `build_log_config`.

    Args:
        inherited: LogConfig built from `resolver` with no overrides.
        resolver: Broker config.
        overrides: Stored topic configs.

    Returns:
        A new LogConfig, or `inherited` itself if no field is overridden.
    """
    changed = {
        _FIELDS_BY_TOPIC_KEY[key]: _topic_field_value(resolver, key, overrides)
        for key in overrides
        if key in _FIELDS_BY_TOPIC_KEY and not (inherited.is_cache and _FIELDS_BY_TOPIC_KEY[key] in _CACHE_FIELDS)
    }
    segment_bytes = resolver.topic_value("internal.segment.bytes", overrides)
    if segment_bytes is not None:
        changed["segment_bytes"] = segment_bytes
    return replace(inherited, **changed) if changed else inherited


def _topic_field_value(resolver: ConfigLookup, key: str, overrides: Mapping[str, str]) -> Any:
    value = resolver.topic_value(key, overrides)
    return frozenset(value) if isinstance(value, tuple) else value
