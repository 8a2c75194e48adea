"""Constants, shared validators and constructors for writing key definitions."""

from __future__ import annotations

from typing import Any

from odradek.config.definition import (
    ConfigKey,
    ConfigType,
    PatternValidator,
    Synonym,
    Unsupported,
    UpdateMode,
    Validator,
)

BOOLEAN = ConfigType.BOOLEAN
STRING = ConfigType.STRING
INT = ConfigType.INT
SHORT = ConfigType.SHORT
LONG = ConfigType.LONG
DOUBLE = ConfigType.DOUBLE
LIST = ConfigType.LIST
CLASS = ConfigType.CLASS
PASSWORD = ConfigType.PASSWORD


READ_ONLY: UpdateMode = "read-only"
PER_BROKER: UpdateMode = "per-broker"
CLUSTER_WIDE: UpdateMode = "cluster-wide"

MINUTE_MS = 60_000
HOUR_MS = 3_600_000

IGNORED = "Accepted for compatibility with Kafka, and has no effect."
"""The description of every ignored key."""

NO_JAVA_CLASS = Unsupported("custom Java classes are not supported")
PROTOCOL_MAP = PatternValidator(
    r"(\s*[^:,\s]+\s*:\s*(?i:PLAINTEXT|SSL|SASL_PLAINTEXT|SASL_SSL)\s*(,|$))*",
    "NAME:PROTOCOL pairs with the protocols PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL",
)
PER_IP_LIMITS = PatternValidator(r"(\s*[^,\s]+:[0-9]{1,9}\s*(,|$))*", "host:count pairs separated by commas")
HOST_AND_PORT = PatternValidator(r"(\[[0-9a-fA-F:.%]+\]|[^:\s]*):[0-9]{1,5}", "host:port", sentinel="")
THROTTLED_REPLICAS = PatternValidator(r"[0-9]+:[0-9]+", "[partitionId]:[brokerId],...", sentinel="*")
LOGGER_LEVEL = PatternValidator(
    r"[^=,\s]+=(?i:TRACE|DEBUG|INFO|WARN|ERROR|FATAL|ALL|OFF)",
    "logger=level, where a logger is root or the name of a package or module",
)
OFFSET_RESET = PatternValidator(
    r"(?i:latest|earliest|by_duration:P(?=.)([0-9]{1,8}D)?"
    r"(T(?=.)([0-9]{1,9}H)?([0-9]{1,11}M)?([0-9]{1,13}(\.[0-9]{1,9})?S)?)?)",
    "latest, earliest or by_duration: followed by an ISO 8601 duration",
)


def broker_key(
    name: str,
    type: ConfigType,
    default: Any,
    validator: Validator | None,
    doc: str,
    update_mode: UpdateMode = READ_ONLY,
    internal: bool = False,
    synonyms: tuple[Synonym, ...] = (),
) -> ConfigKey:
    """Define a broker config key. If one source sets both `name` and one of its `synonyms`, `name` wins."""
    return ConfigKey(name, type, default, validator, "broker", update_mode, synonyms, internal, doc)


def ignored_key(
    name: str,
    type: ConfigType,
    default: Any,
    validator: Validator | None = None,
    update_mode: UpdateMode = READ_ONLY,
    internal: bool = False,
) -> ConfigKey:
    """Define a Kafka broker key that is validated and reported by DescribeConfigs, but has no effect."""
    return broker_key(name, type, default, validator, IGNORED, update_mode, internal)


def topic_key(
    name: str,
    type: ConfigType,
    default: Any,
    validator: Validator | None,
    doc: str,
    synonyms: tuple[Synonym, ...] = (),
    internal: bool = False,
) -> ConfigKey:
    """Define a topic config key. All topic keys are dynamic."""
    return ConfigKey(name, type, default, validator, "topic", CLUSTER_WIDE, synonyms, internal, doc)


def group_key(
    name: str,
    type: ConfigType,
    default: Any,
    validator: Validator | None,
    doc: str,
    synonyms: tuple[Synonym, ...] = (),
    internal: bool = False,
) -> ConfigKey:
    """Define a group config key. All group keys are dynamic."""
    return ConfigKey(name, type, default, validator, "group", CLUSTER_WIDE, synonyms, internal, doc)


def client_metrics_key(name: str, type: ConfigType, default: Any, validator: Validator | None, doc: str) -> ConfigKey:
    """Define a client metrics subscription key. All subscription keys are dynamic."""
    return ConfigKey(name, type, default, validator, "client-metrics", CLUSTER_WIDE, (), False, doc)
