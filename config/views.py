"""Typed configs: immutable snapshots that other packages use instead of looking up keys by name.

They are built from a ConfigResolver and compare by value. A field names its key, which `config/keys/` documents, or
is computed in `builders.py`. Numbers follow Kafka's conventions: -1 means unlimited and 2^63-1 means never.

Broker-wide configs are NamedTuples because defining a frozen dataclass adds over a millisecond to startup.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

from odradek.config.constants import INT_MAX, LONG_MAX, get_min_disk_budget_bytes
from odradek.config.fields import DEFAULTS, key, typed_config
from odradek.config.keys import TOPIC_KEYS
from odradek.config.keys.coordinator import ASSIGNORS_BY_CLASS
from odradek.config.resolver import ConfigResolver

NO_DECOMPRESSED_LIMIT = INT_MAX - 8
"""Default of max.decompressed.message.bytes, treated as unlimited."""
_MAX_RECORD_LENGTH_BYTES = 5
"""Size of the varint before a record, which max.decompressed.message.bytes does not count."""
STRICT_SEGMENTS = 20
"""Strict retention divides each limit into this many segments. A log exceeds the limit by at most two of them."""
MIN_STRICT_SEGMENT_MS = 1_000
MIN_STRICT_SEGMENT_BYTES = 50 * 1024


def _log_key(name: str) -> Any:
    """Declare the topic key or broker key of a LogConfig field, as `key` does in a NamedTuple."""
    return field(default=_to_log_value(DEFAULTS.get(name)), metadata={"key": name})


def _to_log_value(value: Any) -> Any:
    return frozenset(value) if isinstance(value, tuple) else value


def _to_assignor_names(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(ASSIGNORS_BY_CLASS.get(name, name) for name in names)


def _parse_per_ip_limits(text: str) -> tuple[tuple[str, int], ...]:
    pairs = (pair.strip().rpartition(":") for pair in text.split(",") if pair.strip())
    return tuple((host, int(count)) for host, _, count in pairs)


def _parse_http_listener(text: str) -> tuple[str, int] | None:
    if not text:
        return None
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def _parse_logger_levels(elements: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    pairs = (element.partition("=") for element in elements)
    return tuple((name, level.upper()) for name, _, level in pairs)


@dataclass(frozen=True, slots=True)
class LogConfig:
    """Effective config of a partition log, resolved from topic overrides, broker configs and defaults."""

    # Segments and their indexes.
    segment_bytes: int = _log_key("segment.bytes")
    segment_ms: int = _log_key("segment.ms")
    segment_jitter_ms: int = _log_key("segment.jitter.ms")
    segment_index_bytes: int = _log_key("segment.index.bytes")
    index_interval_bytes: int = _log_key("index.interval.bytes")
    file_delete_delay_ms: int = _log_key("file.delete.delay.ms")
    preallocate: bool = _log_key("preallocate")
    # Durability.
    flush_messages: int = _log_key("flush.messages")
    flush_ms: int = _log_key("flush.ms")
    journal_enable: bool = _log_key("journal.enable")
    flush_on_append: bool = _log_key("odradek.log.flush.on.append")
    validate_on_open: bool = _log_key("odradek.log.validate.on.open")
    quarantine_bytes: int = _log_key("odradek.log.quarantine.bytes")
    lost_offsets_accepted: frozenset[str] = _log_key("lost.offsets.accepted")
    # Retention: any negative value is "unlimited".
    retention_ms: int = _log_key("retention.ms")
    retention_bytes: int = _log_key("retention.bytes")
    dir_max_bytes: int = _log_key("odradek.log.dir.max.bytes")
    dir_max_percent: int = _log_key("odradek.log.dir.max.percent")
    retention_strict: bool = _log_key("retention.strict")
    retention_enable: bool = _log_key("odradek.log.retention.enable")
    # Append validation and compression.
    max_message_bytes: int = _log_key("max.message.bytes")
    max_decompressed_message_bytes: int = _log_key("max.decompressed.message.bytes")
    compression_type: str = _log_key("compression.type")
    compression_gzip_level: int = _log_key("compression.gzip.level")
    compression_lz4_level: int = _log_key("compression.lz4.level")
    compression_zstd_level: int = _log_key("compression.zstd.level")
    message_timestamp_type: str = _log_key("message.timestamp.type")
    message_timestamp_before_max_ms: int = _log_key("message.timestamp.before.max.ms")
    message_timestamp_after_max_ms: int = _log_key("message.timestamp.after.max.ms")
    key_schema_validation: bool = _log_key("confluent.key.schema.validation")
    value_schema_validation: bool = _log_key("confluent.value.schema.validation")
    # Compaction.
    cleanup_policy: frozenset[str] = _log_key("cleanup.policy")
    min_compaction_lag_ms: int = _log_key("min.compaction.lag.ms")
    max_compaction_lag_ms: int = _log_key("max.compaction.lag.ms")
    min_cleanable_dirty_ratio: float = _log_key("min.cleanable.dirty.ratio")
    delete_retention_ms: int = _log_key("delete.retention.ms")
    # Replication.
    min_insync_replicas: int = _log_key("min.insync.replicas")
    unclean_leader_election_enable: bool = _log_key("unclean.leader.election.enable")
    # Tiered storage: -2 means "same as the total retention".
    remote_storage_enable: bool = _log_key("remote.storage.enable")
    remote_log_copy_disable: bool = _log_key("remote.log.copy.disable")
    remote_log_delete_on_disable: bool = _log_key("remote.log.delete.on.disable")
    local_retention_ms: int = _log_key("local.retention.ms")
    local_retention_bytes: int = _log_key("local.retention.bytes")
    remote_copy_lag_ms: int = _log_key("remote.copy.lag.ms")
    remote_copy_lag_bytes: int = _log_key("remote.copy.lag.bytes")
    # Cluster mode: the log is a disposable cache of the write-ahead log and the remote tier.
    is_cache: bool = False
    # Scheduled delivery: an Odradek extension that hides records from consumers until their timestamp is reached.
    delivery_mode: str = _log_key("delivery.mode")
    delivery_max_delay_ms: int = _log_key("delivery.max.delay.ms")
    delivery_schedule_monotonic: bool = _log_key("delivery.schedule.monotonic")
    delivery_clock_uncertainty_ms: int = _log_key("odradek.log.delivery.clock.uncertainty.ms")
    max_decompressed_batch_bytes: int = _log_key("odradek.log.max.decompressed.batch.bytes")
    max_request_bytes: int = _log_key("socket.request.max.bytes")
    is_batch_size_capped: bool = False  # the topic asks for larger batches than the broker allows
    # Mirroring: the name is empty unless the topic is a read-only copy, and the epoch is 0 unless it was one.
    mirror_name: str = _log_key("mirror.name")
    mirror_promotion_epoch: int = _log_key("mirror.promotion.epoch")
    # File I/O tuning.
    read_buffer_cap_bytes: int = _log_key("odradek.log.read.buffer.cap.bytes")
    read_ahead_max_bytes: int = _log_key("odradek.log.read.ahead.max.bytes")
    timestamp_scan_window_bytes: int = _log_key("odradek.log.timestamp.scan.window.bytes")
    tail_cache_bytes: int = _log_key("odradek.log.tail.cache.bytes")
    writeback_window_bytes: int = _log_key("odradek.log.writeback.window.bytes")
    page_cache_budget_bytes: int | None = _log_key("odradek.log.page.cache.budget.bytes")
    # Derived from other fields once, because every compressed batch needs it.
    max_decompressed_size: int = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "max_decompressed_size", self._compute_max_decompressed_size())

    def _compute_max_decompressed_size(self) -> int:
        """Return the maximum decompressed size of one batch's records in bytes.

        Clients control topic configs, so these can raise the limit only to what they could send uncompressed.
        """
        if self.is_batch_size_capped:
            return self.max_decompressed_batch_bytes
        wanted = 4 * self.max_message_bytes
        if self.max_decompressed_message_bytes < NO_DECOMPRESSED_LIMIT:
            wanted = max(wanted, self.max_decompressed_message_bytes + _MAX_RECORD_LENGTH_BYTES)
        return max(self.max_decompressed_batch_bytes, min(wanted, self.max_request_bytes))

    def accepts_loss(self, partition: int, offsets: range) -> bool:
        """Return whether an entry of lost.offsets.accepted covers all of these offsets."""
        entries = (map(int, entry.replace("-", ":").split(":")) for entry in self.lost_offsets_accepted)
        return any(
            index == partition and first <= offsets.start and offsets.stop - 1 <= last for index, first, last in entries
        )

    @property
    def has_remote_tier(self) -> bool:
        """Whether records may be only in the remote tier, with tiered storage or in cluster mode."""
        return self.remote_storage_enable or self.is_cache

    @property
    def has_disk_budget(self) -> bool:
        """Whether the log directories have a disk budget, which rolls segments before they reach segment.bytes."""
        return self.dir_max_bytes > 0 or self.dir_max_percent > 0

    @property
    def first_local_epoch(self) -> int:
        """The leader epoch below which a mirror has written the batches, or 0 if the topic was never mirrored."""
        return 1 << 31 if self.mirror_name else self.mirror_promotion_epoch

    @property
    def has_flush_policy(self) -> bool:
        """Whether odradek.log.flush.on.append, flush.messages or flush.ms is set."""
        return self.flush_on_append or min(self.flush_messages, self.flush_ms) < LONG_MAX

    @property
    def flushes_every_append(self) -> bool:
        """Whether records are flushed before the high watermark passes them."""
        return self.flush_on_append or self.flush_messages == 1

    @property
    def is_delete(self) -> bool:
        """Whether the cleanup policy allows deleting records from the start of the log."""
        return "delete" in self.cleanup_policy

    @property
    def has_retention(self) -> bool:
        """Whether retention.ms and retention.bytes apply. A mirror follows its source instead."""
        return self.is_delete and self.retention_enable and not self.mirror_name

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

    @property
    def has_strict_retention(self) -> bool:
        """Whether retention.strict is set and has a limit to enforce. A mirror follows its source."""
        has_limit = self.retention_ms >= 0 or self.retention_bytes >= 0
        return self.retention_strict and has_limit and self.has_retention

    @property
    def strict_segment_ms(self) -> int:
        """The range of timestamps at which strict retention rolls a segment, or LONG_MAX.

        Segments are merged only within a *period*: their largest timestamps, divided by this value, must be equal.
        Periods are fixed, so that repeated merges delay a record's deletion by at most one of them in total.
        """
        if self.retention_ms < 0 or not self.has_strict_retention:
            return LONG_MAX
        return max(self.retention_ms // STRICT_SEGMENTS, MIN_STRICT_SEGMENT_MS)

    @property
    def strict_segment_bytes(self) -> int:
        """The size at which strict retention rolls a segment, or LONG_MAX. A larger batch gets its own segment."""
        if self.retention_bytes < 0 or not self.has_strict_retention:
            return LONG_MAX
        return max(self.retention_bytes // STRICT_SEGMENTS, MIN_STRICT_SEGMENT_BYTES)

    @property
    def max_segment_bytes(self) -> int:
        """The size up to which segments are filled or merged."""
        return min(self.segment_bytes, self.strict_segment_bytes)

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


@typed_config
class CleanerConfig(NamedTuple):
    """Log cleaner config."""

    enable: bool = key("log.cleaner.enable")
    threads: int = key("log.cleaner.threads")
    dedupe_buffer_size: int = key("log.cleaner.dedupe.buffer.size")
    io_buffer_size: int = key("log.cleaner.io.buffer.size")
    io_buffer_load_factor: float = key("log.cleaner.io.buffer.load.factor")
    io_max_bytes_per_second: float = key("log.cleaner.io.max.bytes.per.second")
    backoff_ms: int = key("log.cleaner.backoff.ms")


@typed_config
class LogManagerConfig(NamedTuple):
    """Intervals and limits for log recovery and periodic log maintenance."""

    retention_check_interval_ms: int = key("log.retention.check.interval.ms")
    flush_scheduler_interval_ms: int = key("log.flush.scheduler.interval.ms")
    flush_offset_checkpoint_interval_ms: int = key("log.flush.offset.checkpoint.interval.ms")
    flush_start_offset_checkpoint_interval_ms: int = key("log.flush.start.offset.checkpoint.interval.ms")
    high_watermark_checkpoint_interval_ms: int = key("replica.high.watermark.checkpoint.interval.ms")
    initial_task_delay_ms: int = key("log.initial.task.delay.ms")
    recovery_threads_per_data_dir: int = key("num.recovery.threads.per.data.dir")
    dir_failure_timeout_ms: int = key("log.dir.failure.timeout.ms")
    dir_stall_timeout_ms: int = key("odradek.log.dir.stall.timeout.ms")
    dir_startup_timeout_ms: int = key("odradek.log.dir.startup.timeout.ms")
    dir_min_free_bytes: int = key("odradek.log.dir.min.free.bytes")
    producer_id_expiration_ms: int = key("producer.id.expiration.ms")
    producer_id_expiration_check_interval_ms: int = key("producer.id.expiration.check.interval.ms")
    scrub_bytes_per_second: int = key("odradek.log.scrub.bytes.per.second")


@typed_config
class DiskBudgetConfig(NamedTuple):
    """The disk budget of each log directory. A negative maximum means no limit."""

    max_bytes: int = key("odradek.log.dir.max.bytes")
    max_percent: int = key("odradek.log.dir.max.percent")
    min_retention_ms: int = key("odradek.log.dir.min.retention.ms")
    max_batch_bytes: int = key("message.max.bytes")
    min_budget_bytes: int = key("message.max.bytes", get_min_disk_budget_bytes)


@typed_config
class AlterLogDirsConfig(NamedTuple):
    """Config for moving replicas between log directories. Only `max_bytes_per_second` is a dynamic config."""

    threads: int = 1
    max_bytes_per_second: int = key(
        "replica.alter.log.dirs.io.max.bytes.per.second", lambda rate: LONG_MAX if rate is None else rate
    )
    """Combined copy rate limit for all replicas that are being moved; LONG_MAX means unlimited."""
    backoff_ms: int = key("replica.fetch.backoff.ms")
    chunk_bytes: int = key("replica.fetch.max.bytes")
    """Soft limit per read; at least one batch is always read."""


@typed_config
class RemoteLogManagerConfig(NamedTuple):
    """Config for copying and deleting remote segments. The pool sizes and the copy rate are dynamic configs."""

    task_interval_ms: int = key("remote.log.manager.task.interval.ms")
    retry_backoff_ms: int = key("remote.log.manager.task.retry.backoff.ms")
    retry_backoff_max_ms: int = key("remote.log.manager.task.retry.backoff.max.ms")
    retry_jitter: float = key("remote.log.manager.task.retry.jitter")
    copier_thread_pool_size: int = key("remote.log.manager.copier.thread.pool.size")
    expiration_thread_pool_size: int = key("remote.log.manager.expiration.thread.pool.size")
    copy_max_bytes_per_second: int = key("remote.log.manager.copy.max.bytes.per.second")
    copy_quota_window_count: int = key("remote.log.manager.copy.quota.window.num")
    copy_quota_window_ms: int = key("remote.log.manager.copy.quota.window.size.seconds", lambda seconds: seconds * 1000)
    orphan_sweep_interval_ms: int = key("odradek.remote.orphan.sweep.interval.ms")

    def retry_backoff_s(self, failure_count: int, random: float = 0.0) -> float:
        """Return the exponential backoff after one or more consecutive failures, given a random number in [-1, 1]."""
        backoff_ms = min(self.retry_backoff_ms << min(failure_count - 1, 32), self.retry_backoff_max_ms)
        return backoff_ms * (1 + self.retry_jitter * random) / 1000


@typed_config
class RemoteReaderConfig(NamedTuple):
    """Config for reads from the remote tier."""

    threads: int = key("remote.log.reader.threads")
    """The number of concurrent downloads."""
    max_pending_tasks: int = key("remote.log.reader.max.pending.tasks")
    fetch_max_wait_ms: int = key("remote.fetch.max.wait.ms")
    list_offsets_timeout_ms: int = key("remote.list.offsets.request.timeout.ms")
    max_bytes_per_second: int = key("remote.log.manager.fetch.max.bytes.per.second")
    quota_window_count: int = key("remote.log.manager.fetch.quota.window.num")
    quota_window_ms: int = key("remote.log.manager.fetch.quota.window.size.seconds", lambda seconds: seconds * 1000)
    cache_bytes: int = key("remote.log.index.file.cache.total.size.bytes")
    cache_ttl_ms: int = key("remote.log.index.file.cache.ttl.ms")


@typed_config
class ClusterConfig(NamedTuple):
    """Config for cluster mode, without the database URL, which may contain a password."""

    store_url: str | None = key("odradek.object.store.url")
    session_timeout_ms: int = key("odradek.cluster.session.timeout.ms")
    inline_bytes_per_second: int = key("odradek.cluster.wal.inline.bytes.per.second")
    offload_interval_ms: int = key("odradek.cluster.offload.interval.ms")
    offload_bytes: int = key("odradek.cluster.offload.bytes")
    maintenance_interval_ms: int = key("odradek.cluster.maintenance.interval.ms")
    object_deletion_delay_ms: int = key("odradek.cluster.object.deletion.delay.ms")
    clock_max_skew_ms: int = key("odradek.cluster.clock.max.skew.ms")
    snapshot_interval_ms: int = key("odradek.cluster.snapshot.interval.ms")
    snapshot_retention_ms: int = key("odradek.cluster.snapshot.retention.ms")
    metadata_max_staleness_ms: int = key("odradek.cluster.metadata.max.staleness.ms")

    @property
    def is_store_in_database(self) -> bool:
        """Whether the objects are stored in PostgreSQL too."""
        return not self.store_url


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


@typed_config
class ConnectionLimits(NamedTuple):
    """Limits on open connections and on new connections per second. They can change without a restart."""

    max_connections: int = key("max.connections")
    max_connections_per_ip: int = key("max.connections.per.ip")
    max_connections_per_ip_overrides: tuple[tuple[str, int], ...] = key(
        "max.connections.per.ip.overrides", _parse_per_ip_limits
    )
    max_connection_creation_rate: int = key("max.connection.creation.rate")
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


@typed_config
class QuotaConfig(NamedTuple):
    """Sampling windows for client quotas and controller mutation quotas."""

    window_num: int = key("quota.window.num")
    window_size_seconds: int = key("quota.window.size.seconds")
    controller_window_num: int = key("controller.quota.window.num")
    controller_window_size_seconds: int = key("controller.quota.window.size.seconds")


@typed_config
class NetworkConfig(NamedTuple):
    """Listeners, socket options and the initial connection limits."""

    listeners: tuple[ListenerConfig, ...] = (
        ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092),
    )
    controller_listeners: tuple[ListenerConfig, ...] = ()
    """Listeners for admin requests to the controller. They are not advertised to clients."""
    inter_broker_listener_name: str = "PLAINTEXT"
    socket_request_max_bytes: int = key("socket.request.max.bytes")
    socket_listen_backlog_size: int = key("socket.listen.backlog.size")
    connections_max_idle_ms: int = key("connections.max.idle.ms")
    stall_timeout_ms: int = key("odradek.socket.stall.timeout.ms")
    authentication_timeout_ms: int = key("odradek.authentication.timeout.ms")
    limits: ConnectionLimits = ConnectionLimits()


def parse_super_users(text: str | None) -> frozenset[str]:
    """Return the principals in a value of `super.users`."""
    return frozenset(map(str.strip, (text or "").split(";"))) - {""}


@typed_config
class AuthorizerConfig(NamedTuple):
    """The settings of Kafka's StandardAuthorizer."""

    super_users: frozenset[str] = key("super.users", parse_super_users)
    allow_everyone_if_no_acl_found: bool = key("allow.everyone.if.no.acl.found")


@typed_config
class BrokerConfig(NamedTuple):
    """General broker config: node and cluster IDs, directories, topic defaults and request limits."""

    node_id: int = key("node.id")
    rack: str | None = key("broker.rack")
    cluster_id: str | None = key("odradek.cluster.id")
    """Cluster ID to use when no log directory is formatted yet; None generates a random ID."""
    log_dirs: tuple[str, ...] = ()
    metadata_log_dir: str = ""
    auto_format: bool = key("odradek.log.dir.auto.format")
    num_partitions: int = key("num.partitions")
    default_replication_factor: int = key("default.replication.factor")
    min_insync_replicas: int = key("min.insync.replicas")
    auto_create_topics_enable: bool = key("auto.create.topics.enable")
    delete_topic_enable: bool = key("delete.topic.enable")
    fetch_max_bytes: int = key("fetch.max.bytes")
    max_incremental_fetch_session_cache_slots: int = key("max.incremental.fetch.session.cache.slots")
    max_request_partition_size_limit: int = key("max.request.partition.size.limit")
    request_timeout_ms: int = key("request.timeout.ms")
    controlled_shutdown_enable: bool = key("controlled.shutdown.enable")
    metadata_log_segment_bytes: int = 1024 * 1024 * 1024
    metadata_log_segment_ms: int = key("metadata.log.segment.ms")
    metadata_max_retention_bytes: int = key("metadata.max.retention.bytes")
    metadata_max_retention_ms: int = key("metadata.max.retention.ms")
    metadata_log_max_record_bytes_between_snapshots: int = key("metadata.log.max.record.bytes.between.snapshots")
    metadata_log_max_snapshot_interval_ms: int = key("metadata.log.max.snapshot.interval.ms")
    metadata_delete_delay_ms: int = key("internal.metadata.delete.delay.millis")
    authorizer_class_name: str = key("authorizer.class.name")
    ignored_dynamic_configs: tuple[str, ...] = key("odradek.ignore.dynamic.configs")
    allow_unsupported: tuple[str, ...] = key("odradek.allow.unsupported")
    is_tiering_enabled: bool = False
    """Whether a single node has both remote.log.storage.system.enable and odradek.object.store.url set."""
    telemetry_max_bytes: int = key("telemetry.max.bytes")
    http_listener: tuple[str, int] | None = key("odradek.http.listener", _parse_http_listener)
    logger_levels: tuple[tuple[str, str], ...] = key("odradek.logger.levels", _parse_logger_levels)
    """(logger name, uppercase level) pairs applied at startup."""
    schema_registry_listener: tuple[str, int] | None = key("odradek.schema.registry.listener", _parse_http_listener)
    schema_compatibility_level: str = key("odradek.schema.registry.compatibility.level")
    schema_registry_election_group_id: str = key("odradek.schema.registry.election.group.id")
    is_console_enabled: bool = key("odradek.http.status.page")
    http_data_access: str = key("odradek.http.data.access")
    http_path_prefix: str = key("odradek.http.path.prefix")
    http_allowed_hosts: tuple[str, ...] = key("odradek.http.allowed.hosts")
    shutdown_timeout_ms: int = key("odradek.shutdown.timeout.ms")
    initial_topics: str = key("odradek.create.topics")


HTTP_LISTENER_NAME = "HTTP"
"""The HTTP server's name in listener-prefixed keys, metrics and the audit log."""

HTTPS_LISTENER = ListenerConfig(HTTP_LISTENER_NAME, "HTTP_SSL", "", 0, "", 0)
"""The HTTP server's entry among the listeners whose certificates are loaded and rotated."""


@typed_config
class HttpSecurityConfig(NamedTuple):
    """Config for TLS and logins on the HTTP server."""

    is_ssl_enabled: bool = False
    is_metrics_open: bool = key("odradek.http.metrics.access", lambda access: access == "open")
    metrics_users: frozenset[str] = key("odradek.http.metrics.users", parse_super_users)
    allows_plaintext_login: bool = key("odradek.http.allow.plaintext.login")
    failure_delay_ms: int = 100


@typed_config
class MetricsConfig(NamedTuple):
    """Config for the metrics endpoint: the naming schemes (`families`) and whether to add per-partition series."""

    families: tuple[str, ...] = key("odradek.metrics.families")
    per_partition: bool = key("odradek.metrics.per.partition")


class PerGroupConfig(NamedTuple):
    """The values that an individual KIP-848 consumer group can override."""

    session_timeout_ms: int = 45_000
    heartbeat_interval_ms: int = 5_000
    assignment_interval_ms: int = 1_000

    @classmethod
    def read(cls, resolver: ConfigResolver, prefix: str) -> "PerGroupConfig":
        """Read the broker keys that consist of a prefix and a field name."""
        return cls(*(resolver.get(prefix + name.replace("_", ".")) for name in cls._fields))


@typed_config
class ConsumerGroupConfig(NamedTuple):
    """Broker-level defaults and bounds for KIP-848 consumer groups."""

    defaults: PerGroupConfig = PerGroupConfig.read(DEFAULTS, "group.consumer.")
    minimums: PerGroupConfig = PerGroupConfig.read(DEFAULTS, "group.consumer.min.")
    maximums: PerGroupConfig = PerGroupConfig.read(DEFAULTS, "group.consumer.max.")
    max_size: int = key("group.consumer.max.size")
    assignors: tuple[str, ...] = key("group.consumer.assignors", _to_assignor_names)
    """The first assignor is used if no member requests one."""
    allows_upgrade: bool = True
    """Whether a non-empty classic group can be converted to a consumer group."""
    allows_downgrade: bool = True
    """Whether a non-empty consumer group can be converted to a classic group."""
    regex_refresh_interval_ms: int = key("group.consumer.regex.refresh.interval.ms")


@typed_config
class GroupCoordinatorConfig(NamedTuple):
    """Config for the group coordinator and the offsets topic."""

    initial_rebalance_delay_ms: int = key("group.initial.rebalance.delay.ms")
    min_session_timeout_ms: int = key("group.min.session.timeout.ms")
    max_session_timeout_ms: int = key("group.max.session.timeout.ms")
    max_size: int = key("group.max.size")
    offset_metadata_max_bytes: int = key("offset.metadata.max.bytes")
    offsets_topic_num_partitions: int = key("offsets.topic.num.partitions")
    offsets_topic_segment_bytes: int = key("offsets.topic.segment.bytes")
    offsets_retention_minutes: int = key("offsets.retention.minutes")
    offsets_retention_check_interval_ms: int = key("offsets.retention.check.interval.ms")
    rebalance_protocols: tuple[str, ...] = key("group.coordinator.rebalance.protocols")
    consumer: ConsumerGroupConfig = ConsumerGroupConfig()


@typed_config
class TransactionConfig(NamedTuple):
    """Config for the transaction coordinator and the transaction state topic."""

    max_timeout_ms: int = key("transaction.max.timeout.ms")
    transactional_id_expiration_ms: int = key("transactional.id.expiration.ms")
    timeout_check_interval_ms: int = key("transaction.abort.timed.out.transaction.cleanup.interval.ms")
    """Interval between checks for timed-out transactions."""
    expiration_check_interval_ms: int = key("transaction.remove.expired.transaction.cleanup.interval.ms")
    """Interval between checks for expired transactional IDs."""
    topic_num_partitions: int = key("transaction.state.log.num.partitions")
    topic_segment_bytes: int = key("transaction.state.log.segment.bytes")


@typed_config
class ShareCoordinatorConfig(NamedTuple):
    """Config for the share coordinator and the share state topic."""

    updates_per_snapshot: int = key("share.coordinator.snapshot.update.records.per.snapshot")
    cold_snapshot_interval_ms: int = key("share.coordinator.cold.partition.snapshot.interval.ms")
    prune_interval_ms: int = key("share.coordinator.state.topic.prune.interval.ms")
    topic_num_partitions: int = key("share.coordinator.state.topic.num.partitions")
    topic_segment_bytes: int = key("share.coordinator.state.topic.segment.bytes")


@typed_config
class VerificationConfig(NamedTuple):
    """Config for checking that a partition was added to a transaction before the first append to it (KIP-890)."""

    partition_verification_enable: bool = key("transaction.partition.verification.enable")
    retry_backoff_ms: int = key("add.partitions.to.txn.retry.backoff.ms")
    retry_backoff_max_ms: int = key("add.partitions.to.txn.retry.backoff.max.ms")


_CACHE_FIELDS: dict[str, Any] = {
    "file_delete_delay_ms": 0,
    "preallocate": False,
    "flush_messages": LONG_MAX,
    "flush_ms": LONG_MAX,
    "flush_on_append": False,
    "journal_enable": False,
    "remote_storage_enable": False,
    "remote_log_copy_disable": False,
}
"""The fields whose keys have no effect in cluster mode, and their values there."""

MAX_CLUSTER_BATCH_BYTES = 16 * 1024 * 1024
"""In cluster mode, a topic can raise its batch size only to this or to the broker's message.max.bytes, because the
write-ahead log copies each batch several times on the event loop."""

_LOG_KEYS_BY_FIELD: dict[str, str] = {f.name: f.metadata["key"] for f in fields(LogConfig) if f.metadata}
_FIELDS_BY_TOPIC_KEY = {name: attribute for attribute, name in _LOG_KEYS_BY_FIELD.items() if name in TOPIC_KEYS}


def build_log_config(
    resolver: ConfigResolver, overrides: Mapping[str, str], memory_bytes: int | None = None
) -> LogConfig:
    """Build the effective config of a topic's logs.

    Args:
        resolver: Broker config that the topic inherits from.
        memory_bytes: The container's limit or the machine's memory, which bounds the size of batches.

    Returns:
        The config, in which every key that the topic does not override has its inherited value.
    """
    inherited = LogConfig(
        **{
            attribute: _to_log_value(resolver.topic_value(name, {}) if name in TOPIC_KEYS else resolver.get(name))
            for attribute, name in _LOG_KEYS_BY_FIELD.items()
        }
    )
    if memory_bytes is not None and not resolver.is_set("odradek.log.max.decompressed.batch.bytes"):
        # The broker and the cleaner each need two to three times the size of a batch.
        max_bytes = min(inherited.max_decompressed_batch_bytes, memory_bytes // 32)
        inherited = replace(inherited, max_decompressed_batch_bytes=max_bytes)
    if resolver.is_clustered:
        inherited = replace(inherited, is_cache=True, **_CACHE_FIELDS)
    return apply_topic_overrides(inherited, resolver, overrides, memory_bytes)


def apply_topic_overrides(
    inherited: LogConfig, resolver: ConfigResolver, overrides: Mapping[str, str], memory_bytes: int | None = None
) -> LogConfig:
    """Apply a topic's overrides to the broker's default LogConfig. This is faster than `build_log_config`.

    Args:
        inherited: LogConfig built from `resolver` with no overrides.

    Returns:
        A new LogConfig, or `inherited` itself if no field is overridden.
    """
    changed = {
        _FIELDS_BY_TOPIC_KEY[name]: _to_log_value(resolver.topic_value(name, overrides))
        for name in overrides
        if name in _FIELDS_BY_TOPIC_KEY and not (inherited.is_cache and _FIELDS_BY_TOPIC_KEY[name] in _CACHE_FIELDS)
    }
    segment_bytes = resolver.topic_value("internal.segment.bytes", overrides)
    if segment_bytes is not None:
        changed["segment_bytes"] = segment_bytes
    return _cap_batch_sizes(replace(inherited, **changed), inherited, memory_bytes) if changed else inherited


def _cap_batch_sizes(config: LogConfig, inherited: LogConfig, memory_bytes: int | None) -> LogConfig:
    """Limit how far a topic's overrides raise the batch sizes, because any client that creates a topic chooses them."""
    limit_bytes = INT_MAX
    if memory_bytes is not None and memory_bytes // 16 < inherited.max_request_bytes:
        limit_bytes = memory_bytes // 16
    decompressed_bytes = min(config.max_decompressed_size, max(limit_bytes, inherited.max_decompressed_size))
    if inherited.is_cache:
        limit_bytes = min(limit_bytes, MAX_CLUSTER_BATCH_BYTES)
    message_bytes = min(config.max_message_bytes, max(limit_bytes, inherited.max_message_bytes))
    if (message_bytes, decompressed_bytes) == (config.max_message_bytes, config.max_decompressed_size):
        return config
    return replace(
        config,
        max_message_bytes=message_bytes,
        max_decompressed_batch_bytes=decompressed_bytes,
        is_batch_size_capped=True,
    )
