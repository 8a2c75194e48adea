"""Functions that build the broker-wide typed configs from a ConfigResolver.

A typed config is an immutable snapshot of the values that one component needs (see `views.py`). It must be
rebuilt to pick up a dynamic config change.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from odradek.config.constants import LONG_MAX
from odradek.config.errors import InvalidConfig, invalid_value
from odradek.config.keys import BROKER_KEYS, GROUP_KEYS, LISTENER_PREFIX
from odradek.config.keys.coordinator import ASSIGNORS_BY_CLASS
from odradek.config.listeners import parse_listeners, resolvable_host_name, resolve_inter_broker_listener_name
from odradek.config.resolver import ConfigResolver
from odradek.config.validation import ALL_LOG_DIRS, log_dirs_key
from odradek.config.views import (
    HTTP_LISTENER_NAME,
    HTTPS_LISTENER,
    AlterLogDirsConfig,
    AuthorizerConfig,
    BrokerConfig,
    CleanerConfig,
    ClusterConfig,
    ConnectionLimits,
    ConsumerGroupConfig,
    GroupCoordinatorConfig,
    HttpSecurityConfig,
    ListenerConfig,
    ListenerLimits,
    LogManagerConfig,
    MetricsConfig,
    NetworkConfig,
    PerGroupConfig,
    QuotaConfig,
    RemoteLogManagerConfig,
    RemoteReaderConfig,
    ShareCoordinatorConfig,
    TransactionConfig,
    VerificationConfig,
)


def build_network_config(
    resolver: ConfigResolver, get_host_name: Callable[[], str | None] = resolvable_host_name
) -> NetworkConfig:
    """Build the listener, socket and connection limit config.

    Args:
        resolver: Source of the effective values.
        get_host_name: Returns the host name to advertise for wildcard listeners, or None if it does not resolve. The
            default blocks on DNS.

    Raises:
        InvalidConfig: The listener configuration is invalid.
    """
    get = resolver.get
    listeners = parse_listeners(resolver, get_host_name)
    names = [listener.name for listener in listeners.broker + listeners.controller]
    if HTTP_LISTENER_NAME in names and build_http_security_config(resolver).is_ssl_enabled:
        raise InvalidConfig(f"the listener name {HTTP_LISTENER_NAME} is reserved while odradek.http.ssl.enable is set")
    return NetworkConfig(
        listeners=listeners.broker,
        controller_listeners=listeners.controller,
        inter_broker_listener_name=resolve_inter_broker_listener_name(resolver, listeners.broker),
        socket_request_max_bytes=get("socket.request.max.bytes"),
        socket_listen_backlog_size=get("socket.listen.backlog.size"),
        connections_max_idle_ms=get("connections.max.idle.ms"),
        stall_timeout_ms=get("odradek.socket.stall.timeout.ms"),
        authentication_timeout_ms=get("odradek.authentication.timeout.ms"),
        limits=build_connection_limits(resolver),
    )


def list_tls_listeners(resolver: ConfigResolver, config: NetworkConfig) -> list[ListenerConfig]:
    """Return the listeners that use TLS, including the HTTP server's.

    Args:
        resolver: Source of the effective values.
        config: The broker and controller listeners.
    """
    listeners = [listener for listener in config.listeners + config.controller_listeners if listener.uses_tls]
    return [*listeners, HTTPS_LISTENER] if build_http_security_config(resolver).is_ssl_enabled else listeners


def build_tls_config(resolver: ConfigResolver, listener: ListenerConfig) -> dict[str, Any]:
    """Return a listener's ssl.* values by key, without the listener prefix.

    On a SASL_SSL listener and the HTTP server, ssl.client.auth counts only if it has the prefix (KIP-684).

    Args:
        resolver: Source of the effective values.
        listener: A listener that uses TLS.
    """
    config = {key: resolver.get_for_listener(key, listener.name) for key in BROKER_KEYS if key.startswith("ssl.")}
    if listener.protocol != "SSL" and not resolver.is_set(f"{LISTENER_PREFIX}{listener.name.lower()}.ssl.client.auth"):
        config["ssl.client.auth"] = "none"
    return config


def build_connection_limits(resolver: ConfigResolver) -> ConnectionLimits:
    """Build the connection count and connection creation rate limits.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The broker-wide limits with their per-IP and per-listener overrides.
    """
    get = resolver.get
    return ConnectionLimits(
        max_connections=get("max.connections"),
        max_connections_per_ip=get("max.connections.per.ip"),
        max_connections_per_ip_overrides=_parse_per_ip_limits(get("max.connections.per.ip.overrides")),
        max_connection_creation_rate=get("max.connection.creation.rate"),
        listener_overrides=_build_listener_limits(resolver),
    )


def _build_listener_limits(resolver: ConfigResolver) -> tuple[tuple[str, ListenerLimits], ...]:
    keys = ("max.connections", "max.connection.creation.rate")
    broker_wide_limits = ListenerLimits(*(resolver.get(key) for key in keys))
    by_listener: dict[str, ListenerLimits] = {}
    for field, key in zip(ListenerLimits._fields, keys, strict=True):
        for listener, limit in resolver.get_listener_overrides(key).items():
            by_listener[listener] = by_listener.get(listener, broker_wide_limits)._replace(**{field: limit})
    return tuple(sorted(by_listener.items()))


def build_quota_config(resolver: ConfigResolver) -> QuotaConfig:
    """Build the quota sampling window config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The number and duration of the samples for client quotas and controller mutation quotas.
    """
    get = resolver.get
    return QuotaConfig(
        window_num=get("quota.window.num"),
        window_size_seconds=get("quota.window.size.seconds"),
        controller_window_num=get("controller.quota.window.num"),
        controller_window_size_seconds=get("controller.quota.window.size.seconds"),
    )


def build_broker_config(resolver: ConfigResolver) -> BrokerConfig:
    """Build the general broker config.

    Args:
        resolver: Source of the effective values.

    Returns:
        The config, with absolute directory paths. The metadata log directory defaults to the first log directory.

    Raises:
        InvalidConfig: A log directory is listed more than once.
    """
    get = resolver.get
    log_dirs = _resolve_log_dirs(resolver)
    is_clustered = bool(get("odradek.cluster.postgres.url"))
    metadata_log_dir = None if is_clustered else get("metadata.log.dir")
    return BrokerConfig(
        node_id=get("node.id"),
        rack=get("broker.rack"),
        cluster_id=get("odradek.cluster.id"),
        log_dirs=log_dirs,
        metadata_log_dir=log_dirs[0] if metadata_log_dir is None else os.path.abspath(metadata_log_dir),
        num_partitions=get("num.partitions"),
        default_replication_factor=get("default.replication.factor"),
        min_insync_replicas=get("min.insync.replicas"),
        auto_create_topics_enable=get("auto.create.topics.enable"),
        delete_topic_enable=get("delete.topic.enable"),
        fetch_max_bytes=get("fetch.max.bytes"),
        max_incremental_fetch_session_cache_slots=get("max.incremental.fetch.session.cache.slots"),
        max_request_partition_size_limit=get("max.request.partition.size.limit"),
        request_timeout_ms=get("request.timeout.ms"),
        controlled_shutdown_enable=get("controlled.shutdown.enable"),
        metadata_log_segment_bytes=_metadata_segment_bytes(resolver),
        metadata_log_segment_ms=get("metadata.log.segment.ms"),
        metadata_max_retention_bytes=get("metadata.max.retention.bytes"),
        metadata_max_retention_ms=get("metadata.max.retention.ms"),
        metadata_log_max_record_bytes_between_snapshots=get("metadata.log.max.record.bytes.between.snapshots"),
        metadata_log_max_snapshot_interval_ms=get("metadata.log.max.snapshot.interval.ms"),
        metadata_delete_delay_ms=get("internal.metadata.delete.delay.millis"),
        authorizer_class_name=get("authorizer.class.name"),
        allow_unsupported=get("odradek.allow.unsupported"),
        is_tiering_enabled=not is_clustered
        and bool(get("remote.log.storage.system.enable") and get("odradek.object.store.url")),
        is_clustered=is_clustered,
        telemetry_max_bytes=get("telemetry.max.bytes"),
        http_listener=_parse_http_listener(get("odradek.http.listener")),
        logger_levels=_parse_logger_levels(get("odradek.logger.levels")),
        is_console_enabled=get("odradek.http.status.page"),
        http_data_access=get("odradek.http.data.access"),
        http_allowed_hosts=tuple(get("odradek.http.allowed.hosts")),
        shutdown_timeout_ms=get("odradek.shutdown.timeout.ms"),
        initial_topics=get("odradek.create.topics"),
    )


def build_authorizer_config(resolver: ConfigResolver) -> AuthorizerConfig | None:
    """Build the authorizer config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The config, or None if authorizer.class.name is not set.
    """
    if not resolver.get("authorizer.class.name"):
        return None
    super_users = frozenset(principal.strip() for principal in resolver.get("super.users").split(";")) - {""}
    return AuthorizerConfig(super_users, resolver.get("allow.everyone.if.no.acl.found"))


def build_http_security_config(resolver: ConfigResolver) -> HttpSecurityConfig:
    """Build the config for TLS and logins on the HTTP server.

    Args:
        resolver: Source of the effective broker config values.
    """
    return HttpSecurityConfig(
        is_ssl_enabled=resolver.get("odradek.http.ssl.enable") and bool(resolver.get("odradek.http.listener")),
        is_metrics_open=resolver.get("odradek.http.metrics.access") == "open",
        allows_plaintext_login=resolver.get("odradek.http.allow.plaintext.login"),
        failure_delay_ms=resolver.get_for_listener("connection.failed.authentication.delay.ms", HTTP_LISTENER_NAME),
    )


def build_metrics_config(resolver: ConfigResolver) -> MetricsConfig:
    """Build the metrics endpoint config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The metric naming schemes to expose, and whether to include per-partition series.
    """
    return MetricsConfig(resolver.get("odradek.metrics.families"), resolver.get("odradek.metrics.per.partition"))


def _parse_logger_levels(elements: tuple[str, ...]) -> tuple[tuple[str, str], ...]:
    pairs = (element.partition("=") for element in elements)
    return tuple((name, level.upper()) for name, _, level in pairs)


def build_log_manager_config(resolver: ConfigResolver) -> LogManagerConfig:
    """Build the config for log recovery and periodic log maintenance.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The recovery thread count and the retention, flush, checkpoint and producer expiration intervals.
    """
    get = resolver.get
    return LogManagerConfig(
        retention_check_interval_ms=get("log.retention.check.interval.ms"),
        flush_scheduler_interval_ms=get("log.flush.scheduler.interval.ms"),
        flush_offset_checkpoint_interval_ms=get("log.flush.offset.checkpoint.interval.ms"),
        flush_start_offset_checkpoint_interval_ms=get("log.flush.start.offset.checkpoint.interval.ms"),
        high_watermark_checkpoint_interval_ms=get("replica.high.watermark.checkpoint.interval.ms"),
        scrub_bytes_per_second=get("odradek.log.scrub.bytes.per.second"),
        initial_task_delay_ms=get("log.initial.task.delay.ms"),
        recovery_threads_per_data_dir=get("num.recovery.threads.per.data.dir"),
        dir_failure_timeout_ms=get("log.dir.failure.timeout.ms"),
        dir_stall_timeout_ms=get("odradek.log.dir.stall.timeout.ms"),
        dir_startup_timeout_ms=get("odradek.log.dir.startup.timeout.ms"),
        dir_min_free_bytes=get("odradek.log.dir.min.free.bytes"),
        producer_id_expiration_ms=get("producer.id.expiration.ms"),
        producer_id_expiration_check_interval_ms=get("producer.id.expiration.check.interval.ms"),
    )


def build_cleaner_config(resolver: ConfigResolver) -> CleanerConfig:
    """Build the log cleaner config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The `log.cleaner.*` values that topics cannot override.
    """
    get = resolver.get
    return CleanerConfig(
        enable=get("log.cleaner.enable"),
        threads=get("log.cleaner.threads"),
        dedupe_buffer_size=get("log.cleaner.dedupe.buffer.size"),
        io_buffer_size=get("log.cleaner.io.buffer.size"),
        io_buffer_load_factor=get("log.cleaner.io.buffer.load.factor"),
        io_max_bytes_per_second=get("log.cleaner.io.max.bytes.per.second"),
        backoff_ms=get("log.cleaner.backoff.ms"),
    )


def build_remote_log_manager_config(resolver: ConfigResolver) -> RemoteLogManagerConfig:
    """Build the config for copying segments to the remote tier and deleting them there.

    Args:
        resolver: Source of the effective broker config values.
    """
    get = resolver.get
    return RemoteLogManagerConfig(
        task_interval_ms=get("remote.log.manager.task.interval.ms"),
        retry_backoff_ms=get("remote.log.manager.task.retry.backoff.ms"),
        retry_backoff_max_ms=get("remote.log.manager.task.retry.backoff.max.ms"),
        retry_jitter=get("remote.log.manager.task.retry.jitter"),
        copier_thread_pool_size=get("remote.log.manager.copier.thread.pool.size"),
        expiration_thread_pool_size=get("remote.log.manager.expiration.thread.pool.size"),
        copy_max_bytes_per_second=get("remote.log.manager.copy.max.bytes.per.second"),
        copy_quota_window_count=get("remote.log.manager.copy.quota.window.num"),
        copy_quota_window_ms=get("remote.log.manager.copy.quota.window.size.seconds") * 1000,
        orphan_sweep_interval_ms=get("odradek.remote.orphan.sweep.interval.ms"),
    )


def build_alter_log_dirs_config(resolver: ConfigResolver) -> AlterLogDirsConfig:
    """Build the config for moving replicas between log directories (AlterReplicaLogDirs).

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The config. By default there is one thread per log directory and the copy rate limit is LONG_MAX (unlimited).
    """
    get = resolver.get
    threads, rate = get("num.replica.alter.log.dirs.threads"), get("replica.alter.log.dirs.io.max.bytes.per.second")
    return AlterLogDirsConfig(
        threads=max(1, len(_configured_log_dirs(resolver)) if threads is None else threads),
        max_bytes_per_second=LONG_MAX if rate is None else rate,
        backoff_ms=get("replica.fetch.backoff.ms"),
        chunk_bytes=get("replica.fetch.max.bytes"),
    )


def build_remote_reader_config(resolver: ConfigResolver) -> RemoteReaderConfig:
    """Build the config for reads from the remote tier.

    Args:
        resolver: Source of the effective broker config values.
    """
    get = resolver.get
    return RemoteReaderConfig(
        threads=get("remote.log.reader.threads"),
        max_pending_tasks=get("remote.log.reader.max.pending.tasks"),
        fetch_max_wait_ms=get("remote.fetch.max.wait.ms"),
        list_offsets_timeout_ms=get("remote.list.offsets.request.timeout.ms"),
        max_bytes_per_second=get("remote.log.manager.fetch.max.bytes.per.second"),
        quota_window_count=get("remote.log.manager.fetch.quota.window.num"),
        quota_window_ms=get("remote.log.manager.fetch.quota.window.size.seconds") * 1000,
        cache_bytes=get("remote.log.index.file.cache.total.size.bytes"),
        cache_ttl_ms=get("remote.log.index.file.cache.ttl.ms"),
    )


def build_cluster_config(resolver: ConfigResolver) -> ClusterConfig:
    """Build the config for cluster mode.

    Args:
        resolver: Source of the effective broker config values.
    """
    get = resolver.get
    return ClusterConfig(
        session_timeout_ms=get("odradek.cluster.session.timeout.ms"),
        inline_bytes_per_second=get("odradek.cluster.wal.inline.bytes.per.second"),
        offload_interval_ms=get("odradek.cluster.checkpoint.interval.ms"),
        offload_bytes=get("odradek.cluster.checkpoint.bytes"),
        maintenance_interval_ms=get("odradek.cluster.maintenance.interval.ms"),
        object_deletion_delay_ms=get("odradek.cluster.object.deletion.delay.ms"),
        metadata_max_staleness_ms=get("odradek.cluster.metadata.max.staleness.ms"),
    )


def build_group_coordinator_config(resolver: ConfigResolver) -> GroupCoordinatorConfig:
    """Build the group coordinator and offsets topic config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The config for classic groups and committed offsets, with the KIP-848 config in `consumer`.
    """
    get = resolver.get
    return GroupCoordinatorConfig(
        initial_rebalance_delay_ms=get("group.initial.rebalance.delay.ms"),
        min_session_timeout_ms=get("group.min.session.timeout.ms"),
        max_session_timeout_ms=get("group.max.session.timeout.ms"),
        max_size=get("group.max.size"),
        offset_metadata_max_bytes=get("offset.metadata.max.bytes"),
        offsets_topic_num_partitions=get("offsets.topic.num.partitions"),
        offsets_topic_segment_bytes=get("offsets.topic.segment.bytes"),
        offsets_retention_minutes=get("offsets.retention.minutes"),
        offsets_retention_check_interval_ms=get("offsets.retention.check.interval.ms"),
        rebalance_protocols=get("group.coordinator.rebalance.protocols"),
        consumer=build_consumer_group_config(resolver),
    )


def build_transaction_config(resolver: ConfigResolver) -> TransactionConfig:
    """Build the transaction coordinator config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The transaction timeouts, the cleanup intervals and the config of `__transaction_state`.
    """
    get = resolver.get
    return TransactionConfig(
        max_timeout_ms=get("transaction.max.timeout.ms"),
        transactional_id_expiration_ms=get("transactional.id.expiration.ms"),
        timeout_check_interval_ms=get("transaction.abort.timed.out.transaction.cleanup.interval.ms"),
        expiration_check_interval_ms=get("transaction.remove.expired.transaction.cleanup.interval.ms"),
        topic_num_partitions=get("transaction.state.log.num.partitions"),
        topic_segment_bytes=get("transaction.state.log.segment.bytes"),
    )


def build_share_coordinator_config(resolver: ConfigResolver) -> ShareCoordinatorConfig:
    """Build the share coordinator config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The snapshot and pruning intervals and the config of `__share_group_state`.
    """
    get = resolver.get
    return ShareCoordinatorConfig(
        updates_per_snapshot=get("share.coordinator.snapshot.update.records.per.snapshot"),
        cold_snapshot_interval_ms=get("share.coordinator.cold.partition.snapshot.interval.ms"),
        prune_interval_ms=get("share.coordinator.state.topic.prune.interval.ms"),
        topic_num_partitions=get("share.coordinator.state.topic.num.partitions"),
        topic_segment_bytes=get("share.coordinator.state.topic.segment.bytes"),
    )


def build_verification_config(resolver: ConfigResolver) -> VerificationConfig:
    """Build the transaction partition verification config.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        Whether verification is enabled, and the backoff for retrying to add a partition to a transaction.
    """
    get = resolver.get
    return VerificationConfig(
        partition_verification_enable=get("transaction.partition.verification.enable"),
        retry_backoff_ms=get("add.partitions.to.txn.retry.backoff.ms"),
        retry_backoff_max_ms=get("add.partitions.to.txn.retry.backoff.max.ms"),
    )


def build_consumer_group_config(resolver: ConfigResolver) -> ConsumerGroupConfig:
    """Build the KIP-848 consumer group config. Only the assignment interval can change without a restart.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The broker-level values, including the bounds for per-group overrides.
    """
    get = resolver.get
    policy = get("group.consumer.migration.policy").lower()
    return ConsumerGroupConfig(
        defaults=PerGroupConfig(
            get("group.consumer.session.timeout.ms"),
            get("group.consumer.heartbeat.interval.ms"),
            get("group.consumer.assignment.interval.ms"),
        ),
        minimums=PerGroupConfig(
            get("group.consumer.min.session.timeout.ms"),
            get("group.consumer.min.heartbeat.interval.ms"),
            get("group.consumer.min.assignment.interval.ms"),
        ),
        maximums=PerGroupConfig(
            get("group.consumer.max.session.timeout.ms"),
            get("group.consumer.max.heartbeat.interval.ms"),
            get("group.consumer.max.assignment.interval.ms"),
        ),
        max_size=get("group.consumer.max.size"),
        assignors=tuple(ASSIGNORS_BY_CLASS.get(name, name) for name in get("group.consumer.assignors")),
        allows_upgrade=policy in ("upgrade", "bidirectional"),
        allows_downgrade=policy in ("downgrade", "bidirectional"),
        regex_refresh_interval_ms=get("group.consumer.regex.refresh.interval.ms"),
    )


def build_per_group_config(config: ConsumerGroupConfig, overrides: Mapping[str, str]) -> PerGroupConfig:
    """Apply a consumer group's overrides to the broker defaults.

    Args:
        config: Broker-level defaults and bounds.
        overrides: Stored group configs. Unparsable values are ignored.

    Returns:
        The effective values, clamped to the broker's bounds, which may have changed since the overrides were stored.
    """
    if not overrides:
        return config.defaults
    return PerGroupConfig(
        *(
            min(max(_parse_group_override(name, overrides, default), minimum), maximum)
            for name, default, minimum, maximum in zip(
                PER_GROUP_CONFIG_KEYS, config.defaults, config.minimums, config.maximums, strict=True
            )
        )
    )


PER_GROUP_CONFIG_KEYS = (
    "consumer.session.timeout.ms",
    "consumer.heartbeat.interval.ms",
    "consumer.assignment.interval.ms",
)
"""Key names in the field order of PerGroupConfig."""


def _parse_group_override(name: str, overrides: Mapping[str, str], default: int) -> int:
    if name not in overrides:
        return default
    try:
        value: int = GROUP_KEYS[name].parse(overrides[name])
    except InvalidConfig:  # invalid values are reported when they are set
        return default
    return value


def _resolve_log_dirs(resolver: ConfigResolver) -> tuple[str, ...]:
    """Return the log directories as normalized absolute paths.

    Raises:
        InvalidConfig: Two entries have the same path. LogManager resolves symlinks, because a hung disk can block that.
    """
    key = log_dirs_key(resolver)
    paths: list[str] = []
    for entry in resolver.get(key):
        path = os.path.abspath(entry)
        if path in paths:
            raise invalid_value(key, ",".join(resolver.get(key)), f"the directory {path} is listed twice")
        paths.append(path)
    return tuple(paths)


def cordoned_log_dirs(resolver: ConfigResolver) -> frozenset[str]:
    """Return the log directories that accept no new replicas, as normalized absolute paths.

    Args:
        resolver: Source of the effective broker config values.
    """
    entries = resolver.get("cordoned.log.dirs")
    return frozenset(map(os.path.abspath, _configured_log_dirs(resolver) if ALL_LOG_DIRS in entries else entries))


def _configured_log_dirs(resolver: ConfigResolver) -> tuple[str, ...]:
    entries: tuple[str, ...] = resolver.get(log_dirs_key(resolver))
    return entries


def _metadata_segment_bytes(resolver: ConfigResolver) -> int:
    test_override: int | None = resolver.get("internal.metadata.log.segment.bytes")
    segment_bytes: int = resolver.get("metadata.log.segment.bytes")
    return segment_bytes if test_override is None else test_override


def _parse_http_listener(text: str) -> tuple[str, int] | None:
    if not text:
        return None
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def _parse_per_ip_limits(text: str) -> tuple[tuple[str, int], ...]:
    pairs = (pair.strip().rpartition(":") for pair in text.split(",") if pair.strip())
    return tuple((host, int(count)) for host, _, count in pairs)


def build_resource_limits(resolver: ConfigResolver) -> dict[str, int]:
    """Build the broker-wide memory limits.

    Args:
        resolver: Source of the effective broker config values.

    Returns:
        The limits by config key. A negative value means no limit.
    """
    keys = (
        "odradek.queued.max.response.bytes",
        "odradek.request.max.elements",
        "odradek.response.max.bytes",
        "odradek.fetch.sessions.max.partitions",
        "odradek.groups.max.bytes",
        "odradek.group.members.max.bytes",
        "odradek.group.offsets.max.bytes",
        "odradek.transactional.ids.max.bytes",
        "odradek.open.transactions.max.bytes",
        "odradek.max.producer.ids",
    )
    limits = {key: resolver.get(key) for key in keys}
    limits["queued.max.request.bytes"] = resolver.get("queued.max.request.bytes") or -1  # as in Kafka, 0 disables it
    return limits
