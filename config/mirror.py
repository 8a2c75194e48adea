"""The settings of a mirror (ADR 37). Keys that do not begin with `mirror.` are client properties for the source."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from odradek.config.definition import ConfigKey, ConfigType, Range, Validator
from odradek.config.errors import InvalidConfig
from odradek.config.keys.helpers import BOOLEAN, CLUSTER_WIDE, HOUR_MS, INT, LONG, STRING
from odradek.config.regex import InvalidRegularExpression, compile_pattern
from odradek.config.validation import VALUE_MAX_BYTES

ALLOWED_URLS_KEY = "odradek.mirror.allowed.urls"
MAX_KEYS = 200
MAX_TOTAL_BYTES = 1024 * 1024
"""Several times the size of the public certificate authorities as PEM text."""

_TRUSTSTORE_KEY = "ssl.truststore.certificates"
_TRUSTSTORE_PART = f"{_TRUSTSTORE_KEY}.part."
_KEY_NAME = re.compile(r"[a-z][\w.-]{0,248}", re.ASCII)
_VISIBLE_CLIENT_KEYS = (
    "bootstrap.servers",
    "client.id",
    "request.timeout.ms",
    "sasl.mechanism",
    "security.protocol",
    "ssl.cipher.suites",
    "ssl.enabled.protocols",
    "ssl.endpoint.identification.algorithm",
    "ssl.keystore.type",
    "ssl.protocol",
    "ssl.truststore.type",
)


class _RegularExpression:
    valid_values = "an RE2 regular expression that matches the whole name"

    def check(self, name: str, value: Any) -> None:
        try:
            _compile(value)
        except InvalidRegularExpression as error:
            raise InvalidConfig(f"Invalid regular expression in {name}: {error!s:.200}") from None


def _key(name: str, type: ConfigType, default: Any, validator: Validator | None, doc: str) -> ConfigKey:
    return ConfigKey(name, type, default, validator, "mirror", CLUSTER_WIDE, (), False, doc)


_PATTERN = _RegularExpression()
_KEYS_BY_FIELD = {
    "topics_include": _key(
        "mirror.topics.include",
        STRING,
        None,
        _PATTERN,
        "The topics to copy. Required. Topics whose names begin with two underscores are never copied.",
    ),
    "topics_exclude": _key("mirror.topics.exclude", STRING, "", _PATTERN, "Exceptions from mirror.topics.include."),
    "groups_include": _key(
        "mirror.groups.include", STRING, ".*", _PATTERN, "The groups whose offsets are copied. Empty means none."
    ),
    "topic_properties_exclude": _key(
        "mirror.topic.properties.exclude", STRING, "", _PATTERN, "The topic configs that are not copied."
    ),
    "copies_acls": _key(
        "mirror.acls.enable", BOOLEAN, False, None, "Whether the ACLs of the mirrored topics and groups are copied."
    ),
    "start_offset": _key("mirror.start.offset", LONG, 0, Range(0), "The first offset to copy from each partition."),
    "start_timestamp_ms": _key(
        "mirror.start.timestamp",
        LONG,
        -1,
        Range(-1),
        "The time of the first record to copy, in milliseconds since the epoch. -1 uses mirror.start.offset.",
    ),
    "max_bytes_per_second": _key(
        "mirror.max.bytes.per.second", LONG, 0, Range(0), "The copy rate limit of each broker. 0 means no limit."
    ),
    "sync_interval_ms": _key(
        "mirror.sync.interval.ms",
        INT,
        5000,
        Range(10, HOUR_MS),
        "How often topics, topic configs, group offsets and ACLs are synchronised.",
    ),
    "quiet_period_ms": _key(
        "mirror.quiet.period.ms",
        INT,
        2000,
        Range(0, HOUR_MS),
        "How long the source's end offsets and group offsets must stay unchanged before a planned promotion.",
    ),
}
MIRROR_KEYS = {key.name: key for key in _KEYS_BY_FIELD.values()}


class MirrorConfig(NamedTuple):
    """The values of MIRROR_KEYS. It has no client properties, and therefore no secrets."""

    topics_include: str
    topics_exclude: str
    groups_include: str
    topic_properties_exclude: str
    copies_acls: bool
    start_offset: int
    start_timestamp_ms: int
    max_bytes_per_second: int
    sync_interval_ms: int
    quiet_period_ms: int

    def includes_topic(self, name: str) -> bool:
        """Return whether a topic of the source is mirrored."""
        is_excluded = name.startswith("__") or _matches(self.topics_exclude, name)
        return not is_excluded and _matches(self.topics_include, name)

    def includes_group(self, name: str) -> bool:
        """Return whether a group's offsets are copied."""
        return _matches(self.groups_include, name)

    def includes_topic_property(self, key: str) -> bool:
        """Return whether mirror.topic.properties.exclude permits copying a topic config."""
        return not _matches(self.topic_properties_exclude, key)


def parse_mirror_config(configs: Mapping[str, str]) -> MirrorConfig:
    """Validate a mirror's settings. The values of client properties are checked when the source is first used.

    Raises:
        InvalidConfig: A setting is missing, unknown, invalid or forbidden. The message contains no secret.
    """
    if len(configs) > MAX_KEYS or sum(len(value.encode()) for value in configs.values()) > MAX_TOTAL_BYTES:
        raise InvalidConfig(f"A mirror can have at most {MAX_KEYS} settings with {MAX_TOTAL_BYTES} bytes in total")
    for name, value in configs.items():
        if not _KEY_NAME.fullmatch(name):  # it may be a line of a secret
            raise InvalidConfig("A setting has an invalid name. Does a multi-line value lack a backslash?")
        if name.startswith("mirror.") and name not in MIRROR_KEYS:
            raise InvalidConfig(f"Unknown mirror config name: {name}")
        if len(value.encode()) > VALUE_MAX_BYTES:
            raise InvalidConfig(f"The value of {name} is longer than {VALUE_MAX_BYTES} bytes")
    check_no_file_references(configs)
    for name in ("bootstrap.servers", "mirror.topics.include"):
        if not configs.get(name, "").strip():
            raise InvalidConfig(f"A mirror needs the setting {name}")
    values = {name: key.parse(configs[name]) for name, key in MIRROR_KEYS.items() if name in configs}
    config = MirrorConfig(**{field: values.get(key.name, key.default) for field, key in _KEYS_BY_FIELD.items()})
    if config.start_offset and config.start_timestamp_ms >= 0:
        raise InvalidConfig("Only one of mirror.start.offset and mirror.start.timestamp can be set")
    return config


def split_truststore(configs: Mapping[str, str | None]) -> dict[str, str | None]:
    """Continue a long truststore in further settings, because requests and metadata records limit each value."""
    text, result = configs.get(_TRUSTSTORE_KEY) or "", dict(configs)
    for index, start in enumerate(range(0, len(text), VALUE_MAX_BYTES)):
        result[f"{_TRUSTSTORE_PART}{index:03}" if index else _TRUSTSTORE_KEY] = text[start : start + VALUE_MAX_BYTES]
    return result


def join_truststore(configs: Mapping[str, str]) -> dict[str, str]:
    """Reverse `split_truststore`."""
    result = dict(configs)
    for name in sorted(name for name in configs if name.startswith(_TRUSTSTORE_PART)):
        result[_TRUSTSTORE_KEY] = result.get(_TRUSTSTORE_KEY, "") + result.pop(name)
    return result


def check_no_file_references(names: Iterable[str]) -> None:
    """Raise InvalidConfig for a property or JAAS option that would let a mirror's creator read the broker's files."""
    for name in names:
        if name.endswith((".location", ".file")) or name.startswith("config.providers"):
            raise InvalidConfig(
                f"{name:.249} is not allowed, because a mirror cannot use the broker's files or config providers. "
                "Specify the values themselves, with keys and certificates as PEM text."
            )


def redact_mirror_configs(configs: Mapping[str, str]) -> dict[str, str | None]:
    """Replace each value with None, unless its key is known not to hold a secret."""
    return {
        name: value if name in MIRROR_KEYS or name in _VISIBLE_CLIENT_KEYS else None
        for name, value in join_truststore(configs).items()
    }


@lru_cache(maxsize=64)
def _compile(expression: str) -> Any:
    return compile_pattern(expression, captures=False)


def _matches(expression: str, name: str) -> bool:
    return bool(expression and _compile(expression).fullmatch(name))
