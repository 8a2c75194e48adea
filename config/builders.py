"""Functions that build the broker-wide typed configs from a ConfigResolver.

A typed config is an immutable snapshot of the values that one component needs (see `views.py`). It must be
rebuilt to pick up a dynamic config change.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from odradek.config.errors import InvalidConfig, invalid_value
from odradek.config.fields import read_config, read_group_overrides
from odradek.config.keys import BROKER_KEYS, LISTENER_PREFIX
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
    DiskBudgetConfig,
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

build_cluster_config = partial(read_config, ClusterConfig)
build_disk_budget_config = partial(read_config, DiskBudgetConfig)
build_log_manager_config = partial(read_config, LogManagerConfig)
build_metrics_config = partial(read_config, MetricsConfig)
build_quota_config = partial(read_config, QuotaConfig)
build_remote_log_manager_config = partial(read_config, RemoteLogManagerConfig)
build_remote_reader_config = partial(read_config, RemoteReaderConfig)
build_share_coordinator_config = partial(read_config, ShareCoordinatorConfig)
build_transaction_config = partial(read_config, TransactionConfig)
build_verification_config = partial(read_config, VerificationConfig)


def build_network_config(
    resolver: ConfigResolver, get_host_name: Callable[[], str | None] = resolvable_host_name
) -> NetworkConfig:
    """Build the listener, socket and connection limit config.

    Args:
        get_host_name: Returns the host name to advertise for wildcard listeners, or None if it does not resolve. The
            default blocks on DNS.

    Raises:
        InvalidConfig: The listener configuration is invalid.
    """
    listeners = parse_listeners(resolver, get_host_name)
    names = [listener.name for listener in listeners.broker + listeners.controller]
    if HTTP_LISTENER_NAME in names and build_http_security_config(resolver).is_ssl_enabled:
        raise InvalidConfig(f"the listener name {HTTP_LISTENER_NAME} is reserved while odradek.http.ssl.enable is set")
    return read_config(
        NetworkConfig,
        resolver,
        listeners=listeners.broker,
        controller_listeners=listeners.controller,
        inter_broker_listener_name=resolve_inter_broker_listener_name(resolver, listeners.broker),
        limits=build_connection_limits(resolver),
    )


def list_tls_listeners(resolver: ConfigResolver, config: NetworkConfig) -> list[ListenerConfig]:
    """Return the listeners that use TLS, including the HTTP server's."""
    listeners = [listener for listener in config.listeners + config.controller_listeners if listener.uses_tls]
    return [*listeners, HTTPS_LISTENER] if build_http_security_config(resolver).is_ssl_enabled else listeners


def build_tls_config(resolver: ConfigResolver, listener: ListenerConfig) -> dict[str, Any]:
    """Return a listener's ssl.* values by key, without the listener prefix.

    On a SASL_SSL listener and the HTTP server, ssl.client.auth counts only if it has the prefix (KIP-684).

    Args:
        listener: A listener that uses TLS.
    """
    config = {key: resolver.get_for_listener(key, listener.name) for key in BROKER_KEYS if key.startswith("ssl.")}
    if listener.protocol != "SSL" and not resolver.is_set(f"{LISTENER_PREFIX}{listener.name.lower()}.ssl.client.auth"):
        config["ssl.client.auth"] = "none"
    return config


def build_connection_limits(resolver: ConfigResolver) -> ConnectionLimits:
    """Build the connection count and connection creation rate limits.

    Returns:
        The broker-wide limits with their per-IP and per-listener overrides.
    """
    return read_config(ConnectionLimits, resolver, listener_overrides=_build_listener_limits(resolver))


def _build_listener_limits(resolver: ConfigResolver) -> tuple[tuple[str, ListenerLimits], ...]:
    keys = ("max.connections", "max.connection.creation.rate")
    broker_wide_limits = ListenerLimits(*(resolver.get(key) for key in keys))
    by_listener: dict[str, ListenerLimits] = {}
    for field, key in zip(ListenerLimits._fields, keys, strict=True):
        for listener, limit in resolver.get_listener_overrides(key).items():
            by_listener[listener] = by_listener.get(listener, broker_wide_limits)._replace(**{field: limit})
    return tuple(sorted(by_listener.items()))


def build_broker_config(resolver: ConfigResolver) -> BrokerConfig:
    """Build the general broker config.

    Returns:
        The config, with absolute directory paths. The metadata log directory defaults to the first log directory.

    Raises:
        InvalidConfig: A log directory is listed more than once.
    """
    log_dirs = _resolve_log_dirs(resolver)
    metadata_log_dir = None if resolver.is_clustered else resolver.get("metadata.log.dir")
    return read_config(
        BrokerConfig,
        resolver,
        log_dirs=log_dirs,
        metadata_log_dir=log_dirs[0] if metadata_log_dir is None else os.path.abspath(metadata_log_dir),
        metadata_log_segment_bytes=_metadata_segment_bytes(resolver),
        is_tiering_enabled=not resolver.is_clustered
        and bool(resolver.get("remote.log.storage.system.enable") and resolver.get("odradek.object.store.url")),
    )


def build_authorizer_config(resolver: ConfigResolver) -> AuthorizerConfig | None:
    """Build the authorizer config.

    Returns:
        The config, or None if authorizer.class.name is not set.
    """
    if not resolver.get("authorizer.class.name"):
        return None
    return read_config(AuthorizerConfig, resolver)


def build_http_security_config(resolver: ConfigResolver) -> HttpSecurityConfig:
    """Build the config for TLS and logins on the HTTP server."""
    return read_config(
        HttpSecurityConfig,
        resolver,
        is_ssl_enabled=resolver.get("odradek.http.ssl.enable")
        and bool(resolver.get("odradek.http.listener") or resolver.get("odradek.schema.registry.listener")),
        failure_delay_ms=resolver.get_for_listener("connection.failed.authentication.delay.ms", HTTP_LISTENER_NAME),
    )


def build_alter_log_dirs_config(resolver: ConfigResolver) -> AlterLogDirsConfig:
    """Build the config for moving replicas between log directories (AlterReplicaLogDirs).

    Returns:
        The config. By default there is one thread per log directory and the copy rate limit is LONG_MAX (unlimited).
    """
    threads = resolver.get("num.replica.alter.log.dirs.threads")
    return read_config(
        AlterLogDirsConfig,
        resolver,
        threads=max(1, len(_configured_log_dirs(resolver)) if threads is None else threads),
    )


def build_group_coordinator_config(resolver: ConfigResolver) -> GroupCoordinatorConfig:
    """Build the group coordinator and offsets topic config.

    Returns:
        The config for classic groups and committed offsets, with the KIP-848 config in `consumer`.
    """
    return read_config(GroupCoordinatorConfig, resolver, consumer=build_consumer_group_config(resolver))


def build_consumer_group_config(resolver: ConfigResolver) -> ConsumerGroupConfig:
    """Build the KIP-848 consumer group config. Only the assignment interval can change without a restart.

    Returns:
        The broker-level values, including the bounds for per-group overrides.
    """
    policy = resolver.get("group.consumer.migration.policy").lower()
    return read_config(
        ConsumerGroupConfig,
        resolver,
        defaults=PerGroupConfig.read(resolver, "group.consumer."),
        minimums=PerGroupConfig.read(resolver, "group.consumer.min."),
        maximums=PerGroupConfig.read(resolver, "group.consumer.max."),
        allows_upgrade=policy in ("upgrade", "bidirectional"),
        allows_downgrade=policy in ("downgrade", "bidirectional"),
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
    minimums, maximums = config.minimums._asdict(), config.maximums._asdict()
    return config.defaults._replace(**read_group_overrides(overrides, _GROUP_KEYS_BY_FIELD, minimums, maximums))


_GROUP_KEYS_BY_FIELD = {field: "consumer." + field.replace("_", ".") for field in PerGroupConfig._fields}
PER_GROUP_CONFIG_KEYS = tuple(_GROUP_KEYS_BY_FIELD.values())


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
    """Return the log directories that accept no new replicas, as normalized absolute paths."""
    entries = resolver.get("cordoned.log.dirs")
    return frozenset(map(os.path.abspath, _configured_log_dirs(resolver) if ALL_LOG_DIRS in entries else entries))


def _configured_log_dirs(resolver: ConfigResolver) -> tuple[str, ...]:
    entries: tuple[str, ...] = resolver.get(log_dirs_key(resolver))
    return entries


def build_cleaner_config(resolver: ConfigResolver, memory_bytes: int | None = None) -> CleanerConfig:
    """Build the log cleaner's config.

    Args:
        memory_bytes: The container's limit or the machine's memory. Unless its size is configured, the dedupe buffer
            takes at most a sixteenth of it.
    """
    config = read_config(CleanerConfig, resolver)
    if memory_bytes is None or resolver.is_set("log.cleaner.dedupe.buffer.size"):
        return config
    return config._replace(dedupe_buffer_size=min(config.dedupe_buffer_size, memory_bytes // 16))


def _metadata_segment_bytes(resolver: ConfigResolver) -> int:
    test_override: int | None = resolver.get("internal.metadata.log.segment.bytes")
    segment_bytes: int = resolver.get("metadata.log.segment.bytes")
    return segment_bytes if test_override is None else test_override


def build_resource_limits(resolver: ConfigResolver, memory_bytes: int) -> dict[str, int]:
    """Build the broker-wide memory limits.

    Args:
        memory_bytes: The container's limit or the machine's memory, from which the budgets' defaults derive.

    Returns:
        The limits by config key. A negative value means no limit.
    """
    keys = ("odradek.state.min.idle.ms", "odradek.request.max.elements", "odradek.response.max.bytes")
    limits = {key: resolver.get(key) for key in keys}
    defaults = {
        # More state would make startup, producer snapshots and the offloads of a cluster take too long.
        "odradek.state.memory.bytes": min(memory_bytes // 4, 2 * 1024**3),
        "odradek.request.memory.bytes": memory_bytes // 8,
    }
    limits |= {key: default if resolver.get(key) is None else resolver.get(key) for key, default in defaults.items()}
    limits["queued.max.request.bytes"] = resolver.get("queued.max.request.bytes") or -1  # as in Kafka, 0 disables it
    return limits
