"""Typed configs for share groups (KIP-932): the broker's defaults and bounds, and a group's effective values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from odradek.config.durations import parse_iso_duration_ms
from odradek.config.fields import DEFAULTS, key, read_config, read_group_overrides, typed_config
from odradek.config.resolver import ConfigResolver

_BOUNDED_FIELDS = (
    "session_timeout_ms",
    "heartbeat_interval_ms",
    "assignment_interval_ms",
    "record_lock_duration_ms",
    "delivery_count_limit",
    "partition_max_record_locks",
)
_KEYS_BY_FIELD = {
    field: "share." + field.replace("_", ".")
    for field in (*_BOUNDED_FIELDS, "renew_acknowledge_enable", "isolation_level", "auto_offset_reset")
}
DEAD_LETTER_TOPIC_KEY = "errors.deadletterqueue.topic.name"
DEAD_LETTER_COPY_KEY = "errors.deadletterqueue.copy.record.enable"
DEAD_LETTER_ENABLE_KEY = "errors.deadletterqueue.group.enable"
PER_SHARE_GROUP_CONFIG_KEYS = (*_KEYS_BY_FIELD.values(), DEAD_LETTER_TOPIC_KEY, DEAD_LETTER_COPY_KEY)


class PerShareGroupConfig(NamedTuple):
    """The values that a share group can override. Each field is named after its `share.*` group config."""

    session_timeout_ms: int = 45_000
    heartbeat_interval_ms: int = 5_000
    assignment_interval_ms: int = 1_000
    record_lock_duration_ms: int = 30_000
    delivery_count_limit: int = 5
    partition_max_record_locks: int = 2_000
    renew_acknowledge_enable: bool = True
    isolation_level: str = "read_uncommitted"
    auto_offset_reset: str = "latest"
    """In lower case: `latest`, `earliest` or `by_duration:` followed by a duration."""

    @property
    def is_read_committed(self) -> bool:
        """Whether the group skips aborted records and stops at the last stable offset."""
        return self.isolation_level == "read_committed"

    @property
    def auto_offset_reset_duration_ms(self) -> int | None:
        """The age of the first record that a new share partition delivers, or None for `latest` and `earliest`."""
        return parse_iso_duration_ms(self.auto_offset_reset.partition(":")[2])


def _read_bounded(resolver: ConfigResolver, prefix: str) -> PerShareGroupConfig:
    return PerShareGroupConfig(*(resolver.get(prefix + field.replace("_", ".")) for field in _BOUNDED_FIELDS))


@typed_config
class ShareGroupConfig(NamedTuple):
    """Broker-level defaults and bounds for share groups."""

    defaults: PerShareGroupConfig = _read_bounded(DEFAULTS, "group.share.")
    minimums: PerShareGroupConfig = _read_bounded(DEFAULTS, "group.share.min.")
    maximums: PerShareGroupConfig = _read_bounded(DEFAULTS, "group.share.max.")
    max_size: int = key("group.share.max.size")
    max_share_sessions: int = key("group.share.max.share.sessions")

    def for_group(self, overrides: Mapping[str, str]) -> PerShareGroupConfig:
        """Apply a share group's overrides to the broker defaults.

        Args:
            overrides: Stored group configs. Unparsable values are ignored.

        Returns:
            The effective values, clamped to the broker's bounds, which may have changed since the overrides were set.
        """
        if not overrides:
            return self.defaults
        bounds = (dict(zip(_BOUNDED_FIELDS, each, strict=False)) for each in (self.minimums, self.maximums))
        values = read_group_overrides(overrides, _KEYS_BY_FIELD, *bounds)
        for name in values.keys() & {"isolation_level", "auto_offset_reset"}:
            values[name] = values[name].lower()
        return self.defaults._replace(**values)


class DeadLetterQueue(NamedTuple):
    """A share group's dead-letter topic, and whether a dead letter has the key and value of its source record."""

    topic: str
    copies_records: bool


def find_dead_letter_queue(overrides: Mapping[str, str]) -> DeadLetterQueue | None:
    """Return the dead-letter queue that a group's stored configs name, if any."""
    topic = overrides.get(DEAD_LETTER_TOPIC_KEY, "").strip()
    return DeadLetterQueue(topic, overrides.get(DEAD_LETTER_COPY_KEY, "").strip().lower() == "true") if topic else None


@typed_config
class DeadLetterPolicy(NamedTuple):
    """The broker's rules for dead-letter topics. Both can change without a restart."""

    topic_name_prefix: str = key("errors.deadletterqueue.topic.name.prefix")
    auto_create_topics: bool = key("errors.deadletterqueue.auto.create.topics.enable")


def build_dead_letter_policy(resolver: ConfigResolver) -> DeadLetterPolicy:
    """Build the rules for dead-letter topics from the effective broker config."""
    return read_config(DeadLetterPolicy, resolver)


def build_share_group_config(resolver: ConfigResolver) -> ShareGroupConfig:
    """Build the share group config. Only the assignment interval can change without a restart.

    Returns:
        The broker-level values, including the bounds for per-group overrides.
    """
    return read_config(
        ShareGroupConfig,
        resolver,
        defaults=_read_bounded(resolver, "group.share."),
        minimums=_read_bounded(resolver, "group.share.min."),
        maximums=_read_bounded(resolver, "group.share.max."),
    )
