"""Combines the static config with the dynamic configs of a metadata image.

Dynamic broker configs and topic overrides are stored in the image and take precedence over the static config. Callers
pass the image explicitly, so that a controller operation can be validated against an uncommitted image.

Source: DynamicBrokerConfig, DynamicConfigPublisher.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from typing import Generic, TypeVar

from odradek.broker.metadata.default_retention import DEFAULT_RETENTION, with_longest_retention
from odradek.broker.metadata.image import BROKER_RESOURCE, MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS, REMOTE_LOG_METADATA, REMOTE_LOG_METADATA_CONFIGS
from odradek.config.resolver import ConfigResolver, ConfigSource
from odradek.config.validation import filter_valid_configs
from odradek.config.views import LogConfig, apply_topic_overrides, build_log_config

logger = logging.getLogger(__name__)

V = TypeVar("V")

_EMPTY: Mapping[str, str] = {}
IGNORED_KEYS = "odradek.ignore.dynamic.configs"


def describe_removal(resource_name: str, keys: Collection[str]) -> str:
    """Return how to delete dynamic configs that prevent startup. An empty `resource_name` means cluster-wide values."""
    names, entity = ",".join(sorted(keys)), f"--entity-name {resource_name}" if resource_name else "--entity-default"
    return (
        f"the cluster metadata has a dynamic value for {names}; to remove it, start this broker with --override "
        f"{IGNORED_KEYS}={names} (or use another broker of its cluster) and run "
        f"`odradek configs alter --entity-type brokers {entity} --delete-config {names}`"
    )


def explain_tls_error(message: str, resolver: ConfigResolver) -> str:
    """Extend an error that starts with "listener NAME:" with how to delete the dynamic TLS configs that caused it."""
    if (listener := re.match(r"listener (\S+):", message)) is None:
        return message
    prefixes = ("ssl.", f"listener.name.{listener[1].lower()}.ssl.")
    parts = [message]
    layers = {ConfigSource.DYNAMIC_BROKER: str(resolver.get("node.id")), ConfigSource.DYNAMIC_DEFAULT_BROKER: ""}
    for source, resource_name in layers.items():
        if keys := [
            key for key in resolver.keys_in_layer(source) if key.startswith(prefixes) and _is_cause(key, message)
        ]:
            parts.append(describe_removal(resource_name, keys))
    return "; ".join(parts)


def _is_cause(key: str, message: str) -> bool:
    """Return whether an error names a TLS config or its store. Removing other configs could admit more clients."""
    name = key[key.rindex("ssl.") :]
    return name in message or any(
        name.startswith(f"ssl.{kind}") and f"{kind}store" in message for kind in ("key", "trust")
    )


class DynamicBrokerConfig:
    """Resolves broker and topic configs against a metadata image.

    Args:
        node_id: This broker's id, which selects its per-broker overrides.
    """

    def __init__(self, static: ConfigResolver, node_id: int, memory_bytes: int | None = None) -> None:
        self._memory_bytes = memory_bytes
        self._static = static
        self._node_id = node_id
        self._resource_name = str(node_id)
        # The stored configs from which the cached resolver was built. Images share unchanged mappings, so `is` is
        # enough to detect a change.
        self._layers = _EMPTY, _EMPTY, _EMPTY
        self._resolver = static
        self._default_log_config = build_log_config(static, {}, memory_bytes)

    def resolver(self, image: MetadataImage) -> ConfigResolver:
        """Layer the dynamic broker configs over the static config.

        Returns:
            The resolver. The same object is returned until those configs change.
        """
        broker_layer = image.configs.get((BROKER_RESOURCE, self._resource_name), _EMPTY)
        default_layer = image.configs.get((BROKER_RESOURCE, ""), _EMPTY)
        retention = image.configs.get(DEFAULT_RETENTION, _EMPTY)
        layers = self._layers
        if broker_layer is not layers[0] or default_layer is not layers[1] or retention is not layers[2]:
            self._layers = broker_layer, default_layer, retention
            self._resolver = with_longest_retention(self._static, self._node_id, retention).with_layers(
                {
                    ConfigSource.DYNAMIC_BROKER: self._filter(broker_layer, is_default=False),
                    ConfigSource.DYNAMIC_DEFAULT_BROKER: self._filter(default_layer, is_default=True),
                }
            )
            default_log_config = build_log_config(self._resolver, {}, self._memory_bytes)
            if default_log_config != self._default_log_config:
                self._default_log_config = default_log_config
        return self._resolver

    def _filter(self, stored: Mapping[str, str], *, is_default: bool) -> dict[str, str]:
        if ignored := stored.keys() & self._static.get(IGNORED_KEYS):
            logger.warning("ignoring dynamic broker configs %s=%s", IGNORED_KEYS, ",".join(sorted(ignored)))
        return filter_valid_configs({key: stored[key] for key in stored if key not in ignored}, is_default=is_default)

    def log_config(self, topic: str, image: MetadataImage) -> LogConfig:
        """Resolve a topic's log config.

        Returns:
            The effective config. Topics without overrides share one instance, and so do consecutive calls for a topic.
        """
        resolver = self.resolver(image)
        overrides = image.topic_config(topic)
        if topic == REMOTE_LOG_METADATA:
            overrides = {**overrides, **REMOTE_LOG_METADATA_CONFIGS}
        elif topic in INTERNAL_TOPICS and "remote.storage.enable" in overrides:  # Kafka also accepts and ignores it
            overrides = {**overrides, "remote.storage.enable": "false"}
        return _apply_overrides(self._default_log_config, resolver, tuple(overrides.items()), self._memory_bytes)


@lru_cache(maxsize=1)  # the partitions of a topic are opened one after another; worker threads also call this
def _apply_overrides(
    inherited: LogConfig, resolver: ConfigResolver, overrides: tuple[tuple[str, str], ...], memory_bytes: int | None
) -> LogConfig:
    return apply_topic_overrides(inherited, resolver, dict(overrides), memory_bytes)


class DynamicConfigCache(Generic[V]):
    """Caches a typed config and rebuilds it when the dynamic broker config changes.

    Args:
        build: Builds the typed config from a resolver.
    """

    def __init__(
        self,
        dynamic_config: DynamicBrokerConfig,
        image: Callable[[], MetadataImage],
        build: Callable[[ConfigResolver], V],
    ) -> None:
        self._dynamic_config = dynamic_config
        self._get_image = image
        self._build = build
        self._resolver = dynamic_config.resolver(image())
        self._config = build(self._resolver)

    def __call__(self) -> V:
        """Return the typed config for the current image."""
        resolver = self._dynamic_config.resolver(self._get_image())
        if resolver is not self._resolver:
            self._config = self._build(resolver)
            self._resolver = resolver
        return self._config
