"""Registry of all config key definitions, by scope."""

from __future__ import annotations

from odradek.config.definition import ConfigKey
from odradek.config.keys import (
    client_metrics,
    cluster,
    coordinator,
    extensions,
    group,
    log,
    network,
    remote,
    replication,
    security,
    share,
    topic,
    transaction,
)

_KEY_MODULES = (
    *(network, cluster, log, coordinator, share, transaction, replication, remote, security, extensions),
    *(topic, group, client_metrics),
)


def build_key_table(key_groups: tuple[tuple[ConfigKey, ...], ...]) -> dict[str, dict[str, ConfigKey]]:
    """Index key definitions by scope and name, raising ValueError on a duplicate."""
    table: dict[str, dict[str, ConfigKey]] = {"broker": {}, "topic": {}, "group": {}, "client-metrics": {}}
    for config_keys in key_groups:
        for config_key in config_keys:
            if table[config_key.scope].setdefault(config_key.name, config_key) is not config_key:
                raise ValueError(f"configuration key {config_key.name} appears twice in scope {config_key.scope}")
    return table


_TABLE = build_key_table(tuple(module.KEYS for module in _KEY_MODULES))
BROKER_KEYS = _TABLE["broker"]
TOPIC_KEYS = _TABLE["topic"]
GROUP_KEYS = _TABLE["group"]
CLIENT_METRICS_KEYS = _TABLE["client-metrics"]

_SYNONYM_NAMES = (
    *(tuple(synonym.name for synonym in config_key.synonyms) for config_key in TOPIC_KEYS.values()),
    *((config_key.name, *(synonym.name for synonym in config_key.synonyms)) for config_key in BROKER_KEYS.values()),
)
SYNONYM_GROUPS = {name: names for names in _SYNONYM_NAMES if len(names) > 1 for name in names}
"""Maps a broker key to all names for the same config (other units or alternative names), in order of precedence."""

LISTENER_PREFIX = "listener.name."


def find_broker_key(name: str) -> ConfigKey | None:
    """Look up a broker key definition.

    Args:
        name: Key name, optionally prefixed with a listener name and a SASL mechanism.

    Returns:
        The definition, or None if the key is unknown.
    """
    if (config_key := BROKER_KEYS.get(name)) is not None:
        return config_key
    if not name.startswith(LISTENER_PREFIX):
        return None
    _, _, unprefixed_name = name.removeprefix(LISTENER_PREFIX).partition(".")
    if (config_key := BROKER_KEYS.get(unprefixed_name)) is not None:
        return config_key
    _, _, unprefixed_name = unprefixed_name.partition(".")
    return BROKER_KEYS.get(unprefixed_name)
