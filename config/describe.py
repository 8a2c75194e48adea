"""DescribeConfigs entries for topics, groups, client metrics subscriptions and brokers.

A layer is one source of broker configs: static, dynamic cluster-wide or dynamic per-broker. Mirrors Kafka's
ConfigHelper.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from odradek.config.constants import MIRROR_PROMOTION_EPOCH_CONFIG
from odradek.config.definition import ConfigKey
from odradek.config.keys import (
    BROKER_KEYS,
    CLIENT_METRICS_KEYS,
    GROUP_KEYS,
    LISTENER_PREFIX,
    TOPIC_KEYS,
    find_broker_key,
)
from odradek.config.keys.security import AUTHORIZER_KEYS
from odradek.config.resolver import ConfigResolver, ConfigSource, ConfigSynonym, EffectiveValue

TYPE_UNKNOWN = 0


class ConfigEntry(NamedTuple):
    """One config entry in a DescribeConfigs response."""

    name: str
    value: str | None
    read_only: bool
    source: ConfigSource
    is_sensitive: bool
    synonyms: tuple[ConfigSynonym, ...]
    type_code: int
    documentation: str | None


def describe_topic(
    resolver: ConfigResolver, overrides: Mapping[str, str], names: Collection[str] | None = None
) -> list[ConfigEntry]:
    """Describe a topic's config.

    Args:
        resolver: Broker config that the topic inherits from.
        names: Keys to describe; None or empty means all. Unknown names are skipped.

    Returns:
        One entry per key. Internal keys appear only if overridden.
    """
    # A promoted topic must look like any other to tools that compare or copy its configs.
    overrides = {key: text for key, text in overrides.items() if key != MIRROR_PROMOTION_EPOCH_CONFIG}
    return _describe_resource(resolver, TOPIC_KEYS, overrides, ConfigSource.DYNAMIC_TOPIC, names)


def describe_group(
    resolver: ConfigResolver, overrides: Mapping[str, str], names: Collection[str] | None = None
) -> list[ConfigEntry]:
    """Describe a group's config.

    Args:
        resolver: Broker config that the group inherits from.
        overrides: Stored group configs; empty if the group does not exist.
        names: Keys to describe; None or empty means all.

    Returns:
        One entry per key. A key with no broker equivalent has its built-in default as the last item of `synonyms`.
    """
    return [
        entry
        if GROUP_KEYS[entry.name].synonyms
        else entry._replace(synonyms=(*entry.synonyms, _default_synonym(GROUP_KEYS[entry.name])))
        for entry in _describe_resource(resolver, GROUP_KEYS, overrides, ConfigSource.GROUP, names)
    ]


def _default_synonym(config_key: ConfigKey) -> ConfigSynonym:
    return ConfigSynonym(config_key.name, config_key.default_text, ConfigSource.DEFAULT)


def describe_client_metrics(
    resolver: ConfigResolver, overrides: Mapping[str, str], names: Collection[str] | None = None
) -> list[ConfigEntry]:
    """Describe a client metrics subscription's config.

    Args:
        overrides: Stored subscription configs; empty if the subscription does not exist.
        names: Keys to describe; None or empty means all.

    Returns:
        One entry per key, with defaults for unset keys.
    """
    return _describe_resource(resolver, CLIENT_METRICS_KEYS, overrides, ConfigSource.CLIENT_METRICS, names)


def describe_broker(resolver: ConfigResolver, names: Collection[str] | None = None) -> list[ConfigEntry]:
    """Describe this broker's config.

    Args:
        names: Keys to describe; None or empty means all.

    Returns:
        One entry per key, including unknown keys that are set in any layer. Sensitive values are None.
    """
    candidates = dict.fromkeys(
        name for name, config_key in BROKER_KEYS.items() if not config_key.internal and name not in AUTHORIZER_KEYS
    )
    for source in (ConfigSource.STATIC_BROKER, ConfigSource.DYNAMIC_DEFAULT_BROKER, ConfigSource.DYNAMIC_BROKER):
        candidates |= dict.fromkeys(resolver.keys_in_layer(source))
    return [
        _build_entry(resolver.resolve(name), find_broker_key(name), is_broker=True)
        for name in _filter_names(candidates, names)
    ]


def describe_broker_defaults(resolver: ConfigResolver, names: Collection[str] | None = None) -> list[ConfigEntry]:
    """Describe the cluster-wide dynamic defaults.

    Args:
        names: Keys to describe; None or empty means all.

    Returns:
        Entries for only those keys that are set in the cluster-wide layer.
    """
    source = ConfigSource.DYNAMIC_DEFAULT_BROKER
    entries = []
    for name in _filter_names(resolver.keys_in_layer(source), names):
        cluster_wide_synonyms = tuple(
            synonym for synonym in resolver.resolve(name).synonyms if synonym.source is source
        )
        text = next((synonym.text for synonym in cluster_wide_synonyms if synonym.name == name), None)
        entries.append(
            _build_entry(
                EffectiveValue(name, text, text, source, cluster_wide_synonyms), find_broker_key(name), is_broker=True
            )
        )
    return entries


def _describe_resource(
    resolver: ConfigResolver,
    keys: Mapping[str, ConfigKey],
    overrides: Mapping[str, str],
    source: ConfigSource,
    names: Collection[str] | None,
) -> list[ConfigEntry]:
    """Describe the config of a topic, a group or a client metrics subscription."""
    candidates = [name for name, config_key in keys.items() if not config_key.internal or name in overrides]
    return [
        _build_entry(resolver.resolve_with_overrides(keys[name], overrides, source), keys[name], is_broker=False)
        for name in _filter_names(candidates, names)
    ]


def _filter_names(candidates: Iterable[str], names: Collection[str] | None) -> list[str]:
    """Keep the requested names; None or an empty collection selects all candidates."""
    return [name for name in candidates if not names or name in names]


def _build_entry(effective: EffectiveValue, config_key: ConfigKey | None, is_broker: bool) -> ConfigEntry:
    synonyms = effective.synonyms
    if config_key is not None and config_key.name in AUTHORIZER_KEYS:
        config_key = None
        synonyms = tuple(synonym for synonym in synonyms if synonym.source is not ConfigSource.DEFAULT)
    is_sensitive = config_key is None or config_key.is_sensitive
    if is_sensitive:
        synonyms = tuple(synonym._replace(text=None) for synonym in synonyms)
    # Kafka reports every key with a listener prefix as read-only, including those that can be altered.
    is_read_only = config_key is None or config_key.is_read_only or effective.name.startswith(LISTENER_PREFIX)
    return ConfigEntry(
        name=effective.name,
        value=None if is_sensitive else effective.text,
        read_only=is_broker and is_read_only,
        source=effective.source,
        is_sensitive=is_sensitive,
        synonyms=synonyms,
        type_code=TYPE_UNKNOWN if config_key is None else int(config_key.type),
        documentation=None if config_key is None else config_key.doc,
    )
