"""Validation of broker, topic, group and client metrics configs.

Checks run in the same order as in Kafka and use the same error messages. Callers report InvalidConfig as
INVALID_CONFIG.

Dynamic broker configs have two layers: per-broker values, which take precedence, and cluster-wide defaults. A key's
update mode determines the layers that may set it. Unknown keys are preserved, as in Kafka.

Mirrors Kafka's DynamicBrokerConfig, DynamicThreadPool, DynamicLogConfig, DynamicListenerConfig, LogConfig.validate,
GroupConfig.validate, ClientMetricsConfigs.validate, ControllerConfigurationValidator and ConfigurationControlManager.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from odradek.config import regex
from odradek.config.constants import get_min_disk_budget_bytes
from odradek.config.definition import ConfigKey, ListOf, parse_value
from odradek.config.errors import InvalidConfig, invalid_value
from odradek.config.keys import (
    BROKER_KEYS,
    CLIENT_METRICS_KEYS,
    GROUP_KEYS,
    LISTENER_PREFIX,
    TOPIC_KEYS,
    find_broker_key,
)
from odradek.config.keys.security import KEYS as SECURITY_KEYS
from odradek.config.keys.security import SASL_KEYS
from odradek.config.listeners import LOOPBACK_NAME, parse_listeners
from odradek.config.providers import has_variable, is_variable
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.share_groups import DEAD_LETTER_TOPIC_KEY

_DEDUPE_BUFFER_MIN_BYTES = 1024 * 1024
"""Minimum dedupe buffer per cleaner thread; a smaller one may not fit the keys of one batch."""

ALL_LOG_DIRS = "*"
"""Value of cordoned.log.dirs that cordons every log directory. It cannot be combined with other entries."""

Overrides = Mapping[str, str]

_SCHEDULED_COMPACTION_ERROR = (
    "delivery.mode=scheduled is unsupported for compacted topics, cleanup.policy={policy}: "
    "compaction could remove a record before it is delivered"
)
_SCHEDULED_LOG_APPEND_TIME_ERROR = (
    "delivery.mode=scheduled is unsupported with message.timestamp.type=LogAppendTime: "
    "the append time would overwrite the record's delivery time"
)


VALUE_MAX_BYTES = 32_767
"""Maximum size of a value in a ConfigRecord."""

INHERIT_TOTAL_RETENTION = -2
"""Local retention value that means "same as the total retention"."""

_REMOTE_STORAGE_DISABLE_ERROR = (
    "It is invalid to disable remote storage without deleting remote data. If you want to keep the remote data and "
    "turn to read only, please set `remote.storage.enable=true,remote.log.copy.disable=true`. If you want to disable "
    "remote storage and delete all remote data, please set "
    "`remote.storage.enable=false,remote.log.delete.on.disable=true`."
)

CLIENT_MATCH_SELECTORS = frozenset(
    {
        "client_instance_id",
        "client_id",
        "client_software_name",
        "client_software_version",
        "client_source_address",
        "client_source_port",
    }
)
"""Client attributes that a client metrics subscription can match on."""

MAX_PATTERN_MEMORY_BYTES = 64 * 1024
"""Memory limit per regex in a subscription's `match` config.

It is small because the regexes are evaluated on the event loop for each new client.
"""

MIN_PUSH_INTERVAL_MS, MAX_PUSH_INTERVAL_MS = 100, 3_600_000

_logger = logging.getLogger(__name__)

_PER_LISTENER_SECURITY_KEYS = frozenset(
    {
        "ssl.key.password",
        "ssl.keystore.certificate.chain",
        "ssl.keystore.key",
        "ssl.keystore.location",
        "ssl.keystore.password",
        "ssl.keystore.type",
        "ssl.truststore.certificates",
        "ssl.truststore.location",
        "ssl.truststore.password",
        "ssl.truststore.type",
    }
)
"""Keys that can be updated dynamically only with a listener prefix."""

_CLUSTER_LEVEL_LISTENER_KEYS = frozenset({"max.connections", "max.connection.creation.rate", "num.network.threads"})
"""Listener-prefixed keys that may be set as cluster-wide defaults."""

_THREAD_COUNT_KEYS = (
    "background.threads",
    "log.cleaner.threads",
    "num.io.threads",
    "num.network.threads",
    "num.recovery.threads.per.data.dir",
    "num.replica.fetchers",
)
"""Thread pool sizes, which a single update may at most double or halve."""

RESTART_ONLY_KEYS = ("listeners", "listener.security.protocol.map")
"""Keys that are dynamic in Kafka, but that a running Odradek broker cannot apply."""


def log_dirs_key(resolver: ConfigResolver) -> str:
    """Return "log.dirs" if that key is set, otherwise "log.dir"."""
    return "log.dirs" if resolver.get("log.dirs") is not None else "log.dir"


def check_consistency(resolver: ConfigResolver) -> None:
    """Raise InvalidConfig if the effective broker values violate a constraint between keys."""
    get = resolver.get
    if get("retention.ms") == 0:
        raise invalid_value(
            "log.retention.ms",
            0,
            "must be at least 1, or -1 for unlimited (also applies to log.retention.minutes and log.retention.hours)",
        )
    if get("odradek.schema.registry.url") and get("odradek.schema.registry.listener"):
        raise InvalidConfig("odradek.schema.registry.url and odradek.schema.registry.listener are mutually exclusive")
    _check_topic_defaults(resolver)
    max_bytes, min_bytes = get("odradek.log.dir.max.bytes"), get_min_disk_budget_bytes(get("message.max.bytes"))
    if 0 <= max_bytes < min_bytes:
        reason = f"must be at least {min_bytes} (32 MiB, and 20 times message.max.bytes), or -1 for no limit"
        raise invalid_value("odradek.log.dir.max.bytes", max_bytes, reason)
    if get("odradek.log.dir.max.percent") == 0:
        raise invalid_value("odradek.log.dir.max.percent", 0, "must be at least 1, or -1 for no limit")
    if get("remote.log.storage.system.enable"):
        _check_default_local_retention(resolver)
    min_ms, max_ms = get("log.cleaner.min.compaction.lag.ms"), get("log.cleaner.max.compaction.lag.ms")
    if min_ms > max_ms:
        reason = f"must not be greater than log.cleaner.max.compaction.lag.ms, {max_ms}"
        raise invalid_value("log.cleaner.min.compaction.lag.ms", min_ms, reason)
    threads = max(get("log.cleaner.threads"), 1)
    if get("log.cleaner.enable") and get("log.cleaner.dedupe.buffer.size") // threads <= _DEDUPE_BUFFER_MIN_BYTES:
        reason = (
            f"must be more than {_DEDUPE_BUFFER_MIN_BYTES} bytes per cleaner thread (log.cleaner.threads={threads})"
        )
        raise invalid_value("log.cleaner.dedupe.buffer.size", get("log.cleaner.dedupe.buffer.size"), reason)
    min_ms, max_ms = get("group.min.session.timeout.ms"), get("group.max.session.timeout.ms")
    if min_ms > max_ms:
        reason = f"must not be greater than group.max.session.timeout.ms, {max_ms}"
        raise invalid_value("group.min.session.timeout.ms", min_ms, reason)
    for group_type in ("consumer", "share", "streams"):
        _check_assignment_interval(resolver, f"group.{group_type}.{{}}assignment.interval.ms".format)


def _check_assignment_interval(resolver: ConfigResolver, format_key: Callable[[str], str]) -> None:
    """Check that a group type's assignment interval is between the configured minimum and maximum.

    Args:
        format_key: Maps "", "min." and "max." to the names of the interval's key and of its two bounds.
    """
    interval_ms = resolver.get(format_key(""))
    if interval_ms < resolver.get(format_key("min.")):
        raise InvalidConfig(f"{format_key('')} must be greater than or equal to {format_key('min.')}")
    if interval_ms > resolver.get(format_key("max.")):
        raise InvalidConfig(f"{format_key('')} must be less than or equal to {format_key('max.')}")


def _check_topic_defaults(resolver: ConfigResolver) -> None:
    """Check the broker-level default of each topic key with that topic key's validator.

    This is needed because some of the broker keys that supply these defaults have no validator of their own.
    """
    for config_key in TOPIC_KEYS.values():
        if config_key.synonyms and config_key.validator is not None:
            config_key.validator.check(config_key.synonyms[0].name, resolver.get(config_key.name))


def check_cordoned_log_dirs(resolver: ConfigResolver) -> None:
    """Raise InvalidConfig unless every cordoned directory literally matches a configured log directory."""
    cordoned = dict.fromkeys(resolver.get("cordoned.log.dirs"))
    if ALL_LOG_DIRS in cordoned:
        if len(cordoned) > 1:
            raise InvalidConfig(
                "requirement failed: When cordoned.log.dirs is set to *, it must not contain other values"
            )
        return
    log_dirs = resolver.get(log_dirs_key(resolver))
    missing = [entry for entry in cordoned if entry not in log_dirs]
    if missing:
        raise InvalidConfig(
            "requirement failed: All entries in cordoned.log.dirs must be present in log.dirs or log.dir. "
            f"Missing entries : {', '.join(missing)}"
        )


def is_scheduled(overrides: Overrides) -> bool:
    """Return whether a topic uses scheduled delivery, which hides records until their timestamp is reached.

    The broker config is not needed, because delivery.mode has no broker-level default.
    """
    return overrides.get("delivery.mode", "").strip() == "scheduled"


def _check_scheduled_delivery(overrides: Overrides, resolver: ConfigResolver) -> None:
    """Raise InvalidConfig if scheduled delivery conflicts with the topic's other effective configs."""
    conflict = find_delivery_conflict(overrides, resolver)
    if conflict is not None:
        raise InvalidConfig(conflict)


def find_delivery_conflict(overrides: Overrides, resolver: ConfigResolver) -> str | None:
    """Look for a config that is incompatible with scheduled delivery.

    Args:
        resolver: Broker config that the topic inherits from.

    Returns:
        An error message, or None if there is no conflict or the topic does not use scheduled delivery.
    """
    if not is_scheduled(overrides):
        return None
    policy = resolver.topic_value("cleanup.policy", overrides)
    if "compact" in policy:
        return _SCHEDULED_COMPACTION_ERROR.format(policy=",".join(policy))
    if resolver.topic_value("message.timestamp.type", overrides) == "LogAppendTime":
        return _SCHEDULED_LOG_APPEND_TIME_ERROR
    return None


def check_scheduled_topics(
    topics: Iterable[tuple[str, Overrides]], current: ConfigResolver, proposed: ConfigResolver
) -> None:
    """Check that a broker config update does not break any topic that uses scheduled delivery.

    Args:
        topics: (name, overrides) for each topic.
        current: Broker config before the update.
        proposed: Broker config after the update.

    Raises:
        InvalidConfig: The update would make such a topic inherit compaction or LogAppendTime.
    """
    for name, overrides in topics:
        conflict = find_delivery_conflict(overrides, proposed)
        if conflict is not None and find_delivery_conflict(overrides, current) is None:
            raise InvalidConfig(f"Topic {name} would inherit a conflicting config: {conflict}")


def validate_topic_configs(
    overrides: Mapping[str, str | None], resolver: ConfigResolver, existing: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Validate a topic's complete set of overrides.

    Checks, in order: null values, unknown keys, value size, individual values, and constraints between keys.

    Args:
        overrides: Proposed topic configs.
        resolver: Broker config that the topic inherits from.
        existing: Current topic configs, or None for a new topic.

    Returns:
        The normalized values to store.

    Raises:
        InvalidConfig: An override is invalid or conflicts with another override or an inherited value.
    """
    values = normalize_topic_configs(overrides)
    _check_compaction_lags(
        resolver.topic_value("min.compaction.lag.ms", values), resolver.topic_value("max.compaction.lag.ms", values)
    )
    _check_scheduled_delivery(values, resolver)
    had_remote_storage = (existing or {}).get("remote.storage.enable", "").lower() == "true"
    if resolver.topic_value("remote.storage.enable", values):
        _check_remote_storage(values, resolver)
    elif had_remote_storage and not resolver.topic_value("remote.log.delete.on.disable", values):
        raise InvalidConfig(_REMOTE_STORAGE_DISABLE_ERROR)
    return values


def normalize_topic_configs(overrides: Mapping[str, str | None]) -> dict[str, str]:
    """Validate each override individually and return the normalized values."""
    null_valued_keys = [name for name, text in overrides.items() if text is None]
    if null_valued_keys:
        raise InvalidConfig(f"Null value not supported for topic configs: {','.join(null_valued_keys)}")
    for name in overrides:
        if name not in TOPIC_KEYS:
            raise InvalidConfig(f"Unknown topic config name: {name}")
    result = {}
    for name, text in overrides.items():
        if text is None:
            continue
        _check_value_size(name, text)
        config_key = TOPIC_KEYS[name]
        config_key.parse(text)
        result[name] = config_key.normalize(text)
    return result


def _check_value_size(name: str, text: str) -> None:
    """Raise InvalidConfig if the value is too large for a ConfigRecord."""
    if len(text.encode()) > VALUE_MAX_BYTES:
        raise InvalidConfig(
            f"The configuration value of {name} cannot be added because it exceeds the maximum value size of "
            f"{VALUE_MAX_BYTES} bytes."
        )


def _check_compaction_lags(min_ms: int, max_ms: int) -> None:
    """Raise InvalidConfig if the minimum compaction lag exceeds the maximum."""
    if min_ms > max_ms:
        raise InvalidConfig(
            f"conflict topic config setting min.compaction.lag.ms ({min_ms}) > max.compaction.lag.ms ({max_ms})"
        )


def _check_remote_storage(values: Mapping[str, str], resolver: ConfigResolver) -> None:
    # The key has no effect in a cluster, but an imported topic may have it, and an export may keep it.
    if not (resolver.get("remote.log.storage.system.enable") or resolver.is_clustered):
        raise InvalidConfig(
            "Tiered Storage functionality is disabled in the broker. "
            "Topic cannot be configured with remote log storage. "
            "Restart the broker with remote.log.storage.system.enable=true and odradek.object.store.url."
        )
    if "compact" in resolver.topic_value("cleanup.policy", values):
        raise InvalidConfig(
            "Remote log storage only supports topics with cleanup.policy=delete or cleanup.policy being an empty list."
        )
    _check_local_retention(lambda name: resolver.topic_value(name, values))
    if resolver.topic_value("remote.log.copy.disable", values):
        for unit in ("bytes", "ms"):
            local = resolver.topic_value(f"local.retention.{unit}", values)
            if local not in (INHERIT_TOTAL_RETENTION, resolver.topic_value(f"retention.{unit}", values)):
                raise InvalidConfig(
                    f"When `remote.log.copy.disable` is set to true, the `local.retention.{unit}` and "
                    f"`retention.{unit}` must be set to the identical value because there will be no more logs copied "
                    "to the remote storage."
                )


def _check_default_local_retention(resolver: ConfigResolver) -> None:
    _check_local_retention(lambda name: resolver.topic_value(name, {}), prefix="log.")


def _check_local_retention(get: Callable[[str], Any], prefix: str = "") -> None:
    """Raise InvalidConfig unless copy lag <= local retention <= total retention. `get` takes a topic key."""
    for unit in ("bytes", "ms"):
        names = f"remote.copy.lag.{unit}", f"local.retention.{unit}", f"retention.{unit}"
        lag, local, total = map(get, names)
        lag_name, local_name, total_name = (prefix + name for name in names)
        if local == INHERIT_TOTAL_RETENTION:
            local = total
        if total >= 0 and local == -1:
            raise invalid_value(local_name, local, f"Value must not be -1 as {total_name} value is set as {total}.")
        if 0 <= total < local:
            raise invalid_value(local_name, local, f"Value must not be more than {total_name} property value: {total}")
        if 0 <= local < lag:
            raise invalid_value(lag_name, lag, f"Value must not exceed {local_name} (effective value: {local})")


class _GroupConfigBounds(NamedTuple):
    """The broker keys that define the valid range of a group config."""

    name: str
    min_key: str | None
    max_key: str | None


def _make_bounds(group_type: str, suffix: str) -> _GroupConfigBounds:
    return _GroupConfigBounds(
        f"{group_type}.{suffix}", f"group.{group_type}.min.{suffix}", f"group.{group_type}.max.{suffix}"
    )


_GROUP_CONFIG_BOUNDS = (
    _make_bounds("consumer", "heartbeat.interval.ms"),
    _make_bounds("consumer", "session.timeout.ms"),
    _make_bounds("consumer", "assignment.interval.ms"),
    _make_bounds("share", "heartbeat.interval.ms"),
    _make_bounds("share", "session.timeout.ms"),
    _make_bounds("share", "record.lock.duration.ms"),
    _make_bounds("share", "delivery.count.limit"),
    _make_bounds("share", "partition.max.record.locks"),
    _make_bounds("share", "assignment.interval.ms"),
    _make_bounds("streams", "heartbeat.interval.ms"),
    _make_bounds("streams", "session.timeout.ms"),
    _GroupConfigBounds("streams.num.standby.replicas", None, "group.streams.max.standby.replicas"),
    _make_bounds("streams", "assignment.interval.ms"),
    _GroupConfigBounds("streams.task.offset.interval.ms", "group.streams.min.task.offset.interval.ms", None),
    _GroupConfigBounds("streams.num.warmup.replicas", None, "group.streams.max.warmup.replicas"),
)
"""Listed in the order in which Kafka checks them."""


class InvalidClientMetricsConfig(InvalidConfig):
    """An unknown subscription key or out-of-range push interval, reported as INVALID_REQUEST."""


def validate_group_configs(values: Mapping[str, str], resolver: ConfigResolver) -> dict[str, str]:
    """Validate a group's complete set of overrides.

    Args:
        values: Proposed group configs.
        resolver: Broker config that supplies defaults and bounds.

    Returns:
        The normalized values to store.

    Raises:
        InvalidConfig: An override is invalid or conflicts with another override or an inherited value.
    """
    for name in values:
        if name not in GROUP_KEYS:
            raise InvalidConfig(f"Unknown group config name: {name}")
    result = {}
    for name, text in values.items():
        _check_value_size(name, text)
        GROUP_KEYS[name].parse(text)
        result[name] = GROUP_KEYS[name].normalize(text)

    def effective_value(name: str) -> int:
        value: int = resolver.resolve_with_overrides(GROUP_KEYS[name], result, ConfigSource.GROUP).value
        return value

    for name, *bound_keys in _GROUP_CONFIG_BOUNDS:
        if name in result:
            _check_range(name, effective_value(name), *(resolver.get(key) if key else None for key in bound_keys))
    if (assignor := result.get("streams.assignor.name", "sticky")) != "sticky":
        raise InvalidConfig(
            f"streams.assignor.name '{assignor}' is not a registered task assignor. Registered assignors are: [sticky]."
        )
    if result.get(DEAD_LETTER_TOPIC_KEY, "").strip().startswith("__"):
        raise InvalidConfig(f"{DEAD_LETTER_TOPIC_KEY}: DLQ topic name must not start with '__'")
    for group_type in ("consumer", "share", "streams"):
        timeout_key, interval_key = f"{group_type}.session.timeout.ms", f"{group_type}.heartbeat.interval.ms"
        is_overridden = timeout_key in result or interval_key in result
        if is_overridden and effective_value(timeout_key) <= effective_value(interval_key):
            raise InvalidConfig(f"{timeout_key} must be greater than {interval_key}")
    return result


def _check_range(name: str, value: int, minimum: int | None, maximum: int | None) -> None:
    """Raise InvalidConfig if a value is out of range. One of the bounds may be None."""
    if (minimum is None or value >= minimum) and (maximum is None or value <= maximum):
        return
    if minimum is None:
        raise InvalidConfig(f"{name} must be less than or equal to {maximum}")
    if maximum is None:
        raise InvalidConfig(f"{name} must be greater than or equal to {minimum}")
    raise InvalidConfig(f"{name} must be in the range {minimum} to {maximum} inclusive.")


def validate_client_metrics_configs(values: Mapping[str, str]) -> dict[str, str]:
    """Validate a client metrics subscription.

    Args:
        values: Complete proposed subscription config.

    Returns:
        The normalized values to store.

    Raises:
        InvalidClientMetricsConfig: A key is unknown or the push interval is out of range.
        InvalidConfig: A value is malformed.
    """
    for name in values:
        if name not in CLIENT_METRICS_KEYS:
            raise InvalidClientMetricsConfig(f"Unknown client metrics configuration: {name}")
    result = {}
    for name, text in values.items():
        _check_value_size(name, text)
        config_key = CLIENT_METRICS_KEYS[name]
        value = config_key.parse(text)
        if name == "interval.ms" and not MIN_PUSH_INTERVAL_MS <= value <= MAX_PUSH_INTERVAL_MS:
            raise InvalidClientMetricsConfig(
                f"Invalid value {value} for {name}, interval must be between {MIN_PUSH_INTERVAL_MS} and "
                f"{MAX_PUSH_INTERVAL_MS} "
                "(1 hour)"
            )
        if name == "match":
            parse_match_patterns(text)
        result[name] = config_key.normalize(text)
    return result


def parse_match_patterns(text: str) -> dict[str, Any]:
    """Parse a subscription's `match` config.

    Args:
        text: Comma-separated selector=regex pairs.

    Returns:
        Compiled patterns by selector.

    Raises:
        InvalidConfig: A selector is unknown or a pattern is invalid.
    """
    patterns = {}
    for element in parse_value("match", CLIENT_METRICS_KEYS["match"].type, text):
        name, *rest = (part.strip() for part in element.split("="))
        try:
            if len(rest) != 1 or not rest[0] or name not in CLIENT_MATCH_SELECTORS:
                raise ValueError(element)
            patterns[name] = regex.compile_pattern(rest[0], MAX_PATTERN_MEMORY_BYTES)
        except (ValueError, regex.InvalidRegularExpression):
            raise InvalidConfig(f"Illegal client matching pattern: {element}") from None
    return patterns


def validate_broker_configs(values: Mapping[str, str], current: ConfigResolver, *, is_default: bool) -> dict[str, str]:
    """Validate a replacement for one dynamic broker config layer.

    Checks, in order: read-only keys, keys that need a listener prefix, individual values, keys that need a broker ID,
    and constraints between keys.

    Args:
        values: Complete proposed contents of the layer.
        current: Config in effect before the update.
        is_default: True for the cluster-wide defaults, False for the per-broker layer.

    Returns:
        The normalized values to store.

    Raises:
        InvalidConfig: The update is not allowed or would produce an invalid config.
    """
    if names := [
        name for name in values if (config_key := BROKER_KEYS.get(name)) is not None and config_key.is_read_only
    ]:
        raise InvalidConfig(f"Cannot update these configs dynamically: {_format_names(names)}")
    if names := [name for name in values if name in _PER_LISTENER_SECURITY_KEYS]:
        raise InvalidConfig(
            "These security configs can be dynamically updated only per-listener using the listener prefix: "
            f"{_format_names(names)}"
        )
    check_sasl_keys_are_static(values, current)
    result = {name: _normalize_broker_value(name, text) for name, text in values.items()}
    for name, text in values.items():  # only the properties file and topic configs may repeat an element
        if (config_key := BROKER_KEYS.get(name)) is not None and isinstance(config_key.validator, ListOf):
            ListOf().check(name, config_key.parse(text))
    if is_default and (names := [name for name in values if _needs_broker_id(name)]):
        raise InvalidConfig(
            "Cannot update these configs at default cluster level, broker id must be specified: " + _format_names(names)
        )
    source = ConfigSource.DYNAMIC_DEFAULT_BROKER if is_default else ConfigSource.DYNAMIC_BROKER
    _validate_reconfiguration(current, current.with_layers({source: result}))
    return result


def filter_valid_configs(stored: Mapping[str, str], *, is_default: bool) -> dict[str, str]:
    """Drop invalid entries from a stored dynamic broker config layer.

    An invalid entry is logged as a warning and does not raise an exception.

    Args:
        stored: Values from the metadata log.
        is_default: True for the cluster-wide defaults, False for the per-broker layer.

    Returns:
        The valid entries, normalized.
    """
    result = {}
    for name, text in stored.items():
        config_key = BROKER_KEYS.get(name)
        try:
            if config_key is not None and (config_key.is_read_only or name in _PER_LISTENER_SECURITY_KEYS):
                raise InvalidConfig(f"{name} cannot be updated dynamically")
            if is_default and _needs_broker_id(name):
                raise InvalidConfig(f"{name} can only be set for a specific broker")
            result[name] = _normalize_broker_value(name, text)
        except InvalidConfig as error:
            _logger.warning("ignoring stored broker config error=%s", error)
    return result


def check_stored_security_config(name: str, text: str) -> None:
    """Raise InvalidConfig for an unusable dynamic security setting, which `filter_valid_configs` must not just drop."""
    if find_broker_key(name) in SECURITY_KEYS:
        _normalize_broker_value(name, text)


def check_sasl_keys_are_static(names: Iterable[str], resolver: ConfigResolver) -> None:
    """Reject dynamic values that a SASL listener would ignore, such as a changed password.

    Args:
        names: The keys of a dynamic broker config layer.
        resolver: Supplies the static config.

    Raises:
        InvalidConfig: There is a SASL listener, and one of the keys configures SASL.
    """
    if sasl_names := [name for name in names if (key := find_broker_key(name)) and key.name in SASL_KEYS]:
        broker, controller = parse_listeners(ConfigResolver(resolver.static), lambda: LOOPBACK_NAME)
        if any(listener.uses_sasl for listener in broker + controller):
            raise InvalidConfig(f"SASL listeners use only the static config: {_format_names(sasl_names)}")


def _normalize_broker_value(name: str, text: str) -> str:
    _check_value_size(name, text)
    config_key = find_broker_key(name)
    # A client must not see the result. Errors quote paths, and text around a variable could embed it in a certificate.
    is_tls_secret = config_key is not None and config_key.is_sensitive and config_key.name.startswith("ssl.")
    if has_variable(text) and not (is_tls_secret and is_variable(text)):
        raise InvalidConfig(
            f"{name} contains a config provider variable; in a dynamic config, a variable must be the whole value of "
            "an ssl.* key, certificate or password"
        )
    if config_key is None:
        return text
    _validate_broker_value(name, config_key, text)
    return config_key.normalize(text)


def _validate_broker_value(name: str, config_key: ConfigKey, text: str) -> None:
    try:
        config_key.parse(text)
    except InvalidConfig:
        if config_key.is_sensitive:
            raise InvalidConfig(f"Invalid value for configuration {name}") from None
        raise


def _needs_broker_id(name: str) -> bool:
    config_key = BROKER_KEYS.get(name)
    if config_key is not None:
        return config_key.update_mode == "per-broker"
    return name.startswith(LISTENER_PREFIX) and name.split(".", 3)[-1] not in _CLUSTER_LEVEL_LISTENER_KEYS


def _validate_reconfiguration(current: ConfigResolver, proposed: ConfigResolver) -> None:
    """Reject inconsistent values, changes to immutable keys, and thread counts that more than double or halve."""
    check_consistency(proposed)
    get = proposed.get
    if get("cordoned.log.dirs") != current.get("cordoned.log.dirs"):
        check_cordoned_log_dirs(proposed)  # only on change, so that a removed log dir cannot block other updates
    _check_default_local_retention(proposed)  # as in Kafka, even without tiered storage
    for name in RESTART_ONLY_KEYS:
        if get(name) != current.get(name):
            raise InvalidConfig(f"{name} cannot be altered dynamically. Change it in the properties file and restart.")
    for name in _THREAD_COUNT_KEYS:
        _check_thread_count(name, current.get(name), get(name))


def _check_thread_count(name: str, old_count: int, new_count: int) -> None:
    if new_count == old_count:
        return
    prefix = f"Dynamic thread count update validation failed for {name}={new_count}"
    if new_count < 1:
        raise InvalidConfig(f"{prefix}, value should be at least 1")
    if new_count < old_count // 2:
        raise InvalidConfig(f"{prefix}, value should be at least half the current value {old_count}")
    if new_count > old_count * 2:
        raise InvalidConfig(f"{prefix}, value should not be greater than double the current value {old_count}")


def _format_names(names: Iterable[str]) -> str:
    return f"[{', '.join(names)}]"
