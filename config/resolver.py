"""Resolution of effective config values and their synonyms.

Values come from these layers, highest precedence first: topic or group override, dynamic per-broker config, dynamic
cluster-wide default, static config, built-in default. A topic key falls back to its broker synonyms in each layer.
Within a layer the first synonym that is set wins, so log.retention.ms takes precedence over log.retention.minutes and
log.retention.hours. If a layer sets both a broker key and one of its synonyms, the key wins.

An unparsable dynamic value in the metadata log never stops the broker: it is logged and the next layer is used.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from enum import IntEnum
from itertools import dropwhile
from typing import Any, NamedTuple

from odradek.config.definition import ConfigKey, Synonym, format_value
from odradek.config.errors import InvalidConfig
from odradek.config.keys import BROKER_KEYS, LISTENER_PREFIX, SYNONYM_GROUPS, TOPIC_KEYS, find_broker_key
from odradek.config.sources import SourcedValue

_logger = logging.getLogger(__name__)

POSTGRES_URL_KEY = "odradek.cluster.postgres.url"


class ConfigSource(IntEnum):
    """The layer that a value comes from, with the IDs used by DescribeConfigs."""

    DYNAMIC_TOPIC = 1
    DYNAMIC_BROKER = 2
    DYNAMIC_DEFAULT_BROKER = 3
    STATIC_BROKER = 4
    DEFAULT = 5
    DYNAMIC_BROKER_LOGGER = 6
    CLIENT_METRICS = 7
    GROUP = 8


class ConfigSynonym(NamedTuple):
    """The unparsed value of a key or one of its synonyms in one layer."""

    name: str
    text: str | None
    source: ConfigSource


class EffectiveValue(NamedTuple):
    """A key's effective value and source, and all candidate values in order of precedence."""

    name: str
    value: Any
    text: str | None
    source: ConfigSource
    synonyms: tuple[ConfigSynonym, ...]


class ConfigResolver:
    """Resolves config keys against the static config and the dynamic layers."""

    def __init__(
        self,
        static: Mapping[str, SourcedValue],
        dynamic_broker: Mapping[str, str] | None = None,
        dynamic_default: Mapping[str, str] | None = None,
    ) -> None:
        self.static = static
        # Highest precedence first.
        self._layers: tuple[tuple[ConfigSource, Mapping[str, str]], ...] = (
            (ConfigSource.DYNAMIC_BROKER, dynamic_broker or {}),
            (ConfigSource.DYNAMIC_DEFAULT_BROKER, dynamic_default or {}),
            (ConfigSource.STATIC_BROKER, {name: value.text for name, value in static.items()}),
        )
        self._cache: dict[tuple[str, str], Any] = {}
        """Parsed values by (scope, name), filled on demand."""

    def with_layers(self, layers: Mapping[ConfigSource, Mapping[str, str]]) -> ConfigResolver:
        """Return a copy with some dynamic layers replaced.

        Args:
            layers: New contents by source. Layers that are not listed are unchanged.

        Returns:
            A new resolver with the same static config.
        """
        broker_layer, default_layer = (layers.get(source, current) for source, current in self._layers[:2])
        return ConfigResolver(self.static, broker_layer, default_layer)

    @property
    def is_clustered(self) -> bool:
        """Whether the config selects cluster mode."""
        return bool(self.get(POSTGRES_URL_KEY))

    def get(self, name: str) -> Any:
        """Return a key's parsed effective value at the broker level.

        Args:
            name: A broker key, or a topic key to get the value that topics inherit.

        Returns:
            The value from the highest layer that sets it, or the default.

        Raises:
            KeyError: The key is unknown.
        """
        config_key = BROKER_KEYS.get(name) or TOPIC_KEYS[name]
        return self._inherited_value(config_key) if config_key.scope == "topic" else self._broker_value(config_key)

    def topic_value(self, name: str, overrides: Mapping[str, str]) -> Any:
        """Return a topic key's parsed effective value.

        Args:
            name: Topic config key.
            overrides: Stored topic configs. An invalid override is logged and ignored.

        Returns:
            The override if it is valid, otherwise the value inherited from the broker.

        Raises:
            KeyError: The key is unknown.
        """
        config_key = TOPIC_KEYS[name]
        if name in overrides:
            try:
                return config_key.parse(overrides[name])
            except InvalidConfig as error:
                _logger.warning("ignoring stored topic config error=%s", error)
        return self._inherited_value(config_key)

    def is_set(self, name: str) -> bool:
        """Return whether the broker key is set in any layer.

        Args:
            name: Broker key. Its synonyms and its default are not considered.
        """
        return any(name in layer for _, layer in self._layers)

    def keys_in_layer(self, source: ConfigSource) -> tuple[str, ...]:
        """Return the keys set in a layer, including unknown ones.

        Returns:
            The keys, or an empty tuple if `source` is not a broker-level layer.
        """
        return next((tuple(layer) for layer_source, layer in self._layers if layer_source is source), ())

    def get_listener_overrides(self, name: str) -> dict[str, Any]:
        """Return a key's listener-prefixed values by lowercase listener name.

        Args:
            name: Broker key without a listener prefix.

        Returns:
            The parsed values. Invalid ones are logged and omitted.

        Raises:
            KeyError: The key is unknown.
        """
        config_key = BROKER_KEYS[name]
        by_listener: dict[str, Any] = {}
        for _, layer in reversed(self._layers):
            for full_name, text in layer.items():
                listener, dot, unprefixed_name = full_name.removeprefix(LISTENER_PREFIX).partition(".")
                if not (full_name.startswith(LISTENER_PREFIX) and dot and unprefixed_name == name):
                    continue
                try:
                    by_listener[listener.lower()] = config_key.parse(text)
                except InvalidConfig as error:
                    _logger.warning("ignoring listener config error=%s", error)
        return by_listener

    def get_for_listener(self, name: str, listener: str, mechanism: str | None = None) -> Any:
        """Return a key's parsed value for one listener. A listener-prefixed value takes precedence in any layer.

        Args:
            name: Broker key without a prefix.
            mechanism: A SASL mechanism, whose prefixed value takes precedence over the listener's.

        Raises:
            KeyError: The key is unknown.
            InvalidConfig: The prefixed value is invalid.
        """
        prefix = f"{LISTENER_PREFIX}{listener.lower()}."
        names = (prefix + name,) if mechanism is None else (f"{prefix}{mechanism.lower()}.{name}", prefix + name)
        for full_name in names:
            for _, layer in self._layers:
                if full_name in layer:
                    return BROKER_KEYS[name].parse(layer[full_name])
        return self.get(name)

    def resolve(self, name: str, topic_overrides: Mapping[str, str] | None = None) -> EffectiveValue:
        """Return a key's effective value with its source and synonyms.

        Args:
            topic_overrides: Stored topic configs to resolve a topic key, or None to resolve a broker key.

        Returns:
            The parsed value, its text, its source and its synonyms in order of precedence.

        Raises:
            KeyError: The topic key is unknown.
            IndexError: The broker key is unknown or listener-prefixed, and no layer sets it.
        """
        if topic_overrides is None:
            return self._resolve_broker_key(name)
        return self.resolve_with_overrides(TOPIC_KEYS[name], topic_overrides, ConfigSource.DYNAMIC_TOPIC)

    def resolve_with_overrides(
        self, config_key: ConfigKey, overrides: Mapping[str, str], source: ConfigSource
    ) -> EffectiveValue:
        """Resolve a topic, group or client metrics key. A value taken from `overrides` is attributed to `source`.

        Args:
            overrides: The resource's stored configs. An invalid override is logged and ignored.
            source: The source to report for an override.

        Returns:
            The parsed value, its text, its source and its synonyms in order of precedence.
        """
        synonym_chain = tuple(
            self._iter_synonyms_from_preferred_key(tuple(synonym.name for synonym in config_key.synonyms))
        )
        value = self._inherited_value(config_key)
        effective_source = synonym_chain[0].source if synonym_chain else ConfigSource.DEFAULT
        if config_key.name in overrides:
            try:
                value = config_key.parse(overrides[config_key.name])
            except InvalidConfig as error:
                _logger.warning("ignoring stored config error=%s", error)
            else:
                effective_source = source
                synonym_chain = (ConfigSynonym(config_key.name, overrides[config_key.name], source), *synonym_chain)
        return EffectiveValue(config_key.name, value, format_value(value), effective_source, synonym_chain)

    def list_all_synonyms(self, config_key: ConfigKey) -> list[ConfigSynonym]:
        """Return the broker-level values that a key can inherit, by precedence, including those that Kafka omits."""
        return list(self._iter_synonyms(tuple(synonym.name for synonym in config_key.synonyms)))

    def _resolve_broker_key(self, name: str) -> EffectiveValue:
        config_key = find_broker_key(name)
        if config_key is None:
            # An unknown key has no type to parse it with, so its text is reported as it was set.
            synonym_chain = tuple(self._iter_synonyms((name,)))
            return EffectiveValue(
                name, synonym_chain[0].text, synonym_chain[0].text, synonym_chain[0].source, synonym_chain
            )
        names = (name, config_key.name) if config_key.name != name else SYNONYM_GROUPS.get(name, (name,))
        synonyms = [*self._iter_synonyms(names)]
        if not config_key.synonyms:
            # Drop the synonyms that precede the requested key. For example, the synonyms reported for
            # log.retention.hours omit a log.retention.ms that overrides it.
            synonyms = [*dropwhile(lambda synonym: synonym.name != name, synonyms)]
        source = synonyms[0].source if synonyms else ConfigSource.DEFAULT
        value = self._broker_value(config_key) if name == config_key.name else config_key.parse(synonyms[0].text or "")
        return EffectiveValue(name, value, format_value(value), source, tuple(synonyms))

    def _iter_synonyms_from_preferred_key(self, names: tuple[str, ...]) -> Iterator[ConfigSynonym]:
        """Yield the synonyms in order of precedence, skipping those before the first one named `names[0]`.

        Nothing is yielded if `names[0]` is unset and has no default. As in Kafka, retention.ms therefore lists no
        synonyms if only log.retention.hours is set.
        """
        return dropwhile(lambda synonym: synonym.name != names[0], self._iter_synonyms(names))

    def _iter_synonyms(self, names: tuple[str, ...]) -> Iterator[ConfigSynonym]:
        """Yield all broker-level values for these names, highest precedence first."""
        for source, layer in self._layers:
            for name in names:
                if name in layer:
                    yield ConfigSynonym(name, layer[name], source)
        for name in names:
            config_key = BROKER_KEYS.get(name)
            if config_key is not None and config_key.default_text is not None:
                yield ConfigSynonym(name, config_key.default_text, ConfigSource.DEFAULT)

    def _broker_value(self, config_key: ConfigKey) -> Any:
        cache_key = ("broker", config_key.name)
        if cache_key not in self._cache:
            found, value = self._find_configured_value((Synonym(config_key.name), *config_key.synonyms))
            self._cache[cache_key] = value if found else config_key.default
        return self._cache[cache_key]

    def _inherited_value(self, config_key: ConfigKey) -> Any:
        """Return the value of a topic or group key that is not overridden."""
        cache_key = (config_key.scope, config_key.name)
        if cache_key not in self._cache:
            found, value = self._find_configured_value(config_key.synonyms)
            self._cache[cache_key] = value if found else _default_value(config_key)
        return self._cache[cache_key]

    def _find_configured_value(self, synonyms: tuple[Synonym, ...]) -> tuple[bool, Any]:
        """Return (found, converted value) for the first parsable value set for any of these synonyms."""
        for source, layer in self._layers:
            for synonym in synonyms:
                if synonym.name not in layer:
                    continue
                try:
                    return True, synonym.convert(BROKER_KEYS[synonym.name].parse(layer[synonym.name]))
                except InvalidConfig as error:
                    if source is ConfigSource.STATIC_BROKER:
                        raise
                    _logger.warning("ignoring stored broker config error=%s", error)
        return False, None


def _default_value(config_key: ConfigKey) -> Any:
    for synonym in config_key.synonyms:
        default = BROKER_KEYS[synonym.name].default
        if default is not None:
            return synonym.convert(default)
    return config_key.default
