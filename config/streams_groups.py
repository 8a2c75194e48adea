"""Typed configs for streams groups (KIP-1071): the broker's defaults and bounds, and a group's effective values."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from odradek.config.fields import key, read_config, read_group_overrides, typed_config
from odradek.config.keys import BROKER_KEYS
from odradek.config.resolver import ConfigResolver


@typed_config
class PerStreamsGroupConfig(NamedTuple):
    """The values that a streams group can override. Each field is named after its `streams.*` group config."""

    session_timeout_ms: int = key("group.streams.session.timeout.ms")
    heartbeat_interval_ms: int = key("group.streams.heartbeat.interval.ms")
    assignment_interval_ms: int = key("group.streams.assignment.interval.ms")
    initial_rebalance_delay_ms: int = key("group.streams.initial.rebalance.delay.ms")
    num_standby_replicas: int = key("group.streams.num.standby.replicas")
    task_offset_interval_ms: int = key("group.streams.task.offset.interval.ms")
    acceptable_recovery_lag: int = key("group.streams.acceptable.recovery.lag")
    rack_aware_assignment_tags: tuple[str, ...] = key("group.streams.rack.aware.assignment.tags")


_KEYS_BY_FIELD = {field: "streams." + field.replace("_", ".") for field in PerStreamsGroupConfig._fields}
PER_STREAMS_GROUP_CONFIG_KEYS = tuple(_KEYS_BY_FIELD.values())


@typed_config
class StreamsGroupConfig(NamedTuple):
    """Broker-level defaults and bounds for streams groups. `minimums` and `maximums` have the bounded fields."""

    defaults: PerStreamsGroupConfig = PerStreamsGroupConfig()
    minimums: Mapping[str, int] = {}
    maximums: Mapping[str, int] = {}
    max_size: int = key("group.streams.max.size")

    def for_group(self, overrides: Mapping[str, str]) -> PerStreamsGroupConfig:
        """Apply a streams group's overrides to the broker defaults.

        Args:
            overrides: Stored group configs. Unparsable values are ignored.

        Returns:
            The effective values, clamped to the broker's bounds, which may have changed since the overrides were set.
        """
        if not overrides:
            return self.defaults
        return self.defaults._replace(**read_group_overrides(overrides, _KEYS_BY_FIELD, self.minimums, self.maximums))


def build_streams_group_config(resolver: ConfigResolver) -> StreamsGroupConfig:
    """Build the streams group config. Only the assignment interval can change without a restart.

    Returns:
        The broker-level values, including the bounds for per-group overrides.
    """

    def read_bounds(prefix: str) -> dict[str, int]:
        names = {field: prefix + field.removeprefix("num_").replace("_", ".") for field in _KEYS_BY_FIELD}
        return {field: resolver.get(name) for field, name in names.items() if name in BROKER_KEYS}

    return read_config(
        StreamsGroupConfig,
        resolver,
        defaults=read_config(PerStreamsGroupConfig, resolver),
        minimums=read_bounds("group.streams.min."),
        maximums=read_bounds("group.streams.max."),
    )
