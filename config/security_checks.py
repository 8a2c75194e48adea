"""Startup checks for security settings that would be ignored because of their spelling or their listener prefix.

Kafka ignores such a setting, which leaves the broker open to clients that the operator meant to exclude.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from odradek.config.builders import build_http_security_config, build_tls_config
from odradek.config.errors import InvalidConfig
from odradek.config.keys import BROKER_KEYS, LISTENER_PREFIX, find_broker_key
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import ConfigLayer, SourcedValue
from odradek.config.views import HTTPS_LISTENER, NetworkConfig

_CLIENT_AUTH = "ssl.client.auth"
_ENABLING_KEYS = ("authorizer.class.name", "odradek.http.ssl.enable", _CLIENT_AUTH)
"""The keys that turn a protection on. Without them, the broker works but does not restrict clients."""
_METADATA_SERVER_PREFIX = "confluent.metadata.server."
"""These settings protect an HTTP server that Odradek does not have."""
_LISTENERS_KEY = re.compile(r"(listeners|listener\.security\.protocol\.map)$")
_SECURE_PROTOCOL = re.compile(r"\b(?:SASL_SSL|SASL_PLAINTEXT|SSL)\b")
_BITNAMI_SETTINGS = (
    (
        "SASL",
        r"(client|broker|inter\.broker|controller)\.(user|password)s?(\.file)?",
        "the listener's sasl.jaas.config",
    ),
    ("SSL", r"certificate\.password(\.file)?|tls\.(type|.*\.file)", "the ssl.* configs"),
)
"""Bitnami variables that are not applied: the protocol that needs them, their keys, and their replacement."""


def check_ignored_settings(configured: ConfigLayer, resolver: ConfigResolver, network: NetworkConfig) -> Iterator[str]:
    """Yield a warning for each key whose listener prefix matches no listener.

    Args:
        configured: The values set by the operator, including unknown keys.

    Raises:
        InvalidConfig: An ignored key was probably meant to enable a protection that is not in effect.
    """
    listeners = [*network.listeners, *network.controller_listeners, HTTPS_LISTENER]
    by_prefix = {f"{LISTENER_PREFIX}{listener.name.lower()}.": listener for listener in listeners}
    protocols = {listener.protocol for listener in (*network.listeners, *network.controller_listeners)}
    has_https = build_http_security_config(resolver).is_ssl_enabled
    for name, value in configured.items():
        if name in BROKER_KEYS or (name.endswith(_CLIENT_AUTH) and name.removesuffix(_CLIENT_AUTH) in by_prefix):
            continue
        config_key = find_broker_key(name)
        if config_key is None and value.text:
            _check_listener_security(name, value, protocols)
        key = _guess_enabling_key(name) if config_key is None else config_key.name
        intended: list[str] = []
        if key == _CLIENT_AUTH:
            intended = [
                prefix + key
                for prefix, listener in by_prefix.items()
                if (has_https if listener is HTTPS_LISTENER else listener.uses_tls)
                and not resolver.is_set(prefix + key)
                and value.text.lower() not in ("none", build_tls_config(resolver, listener)[key].lower())
            ]
        elif key in _ENABLING_KEYS and not resolver.get(key):
            intended = [key]
        if intended and value.text.lower() not in ("", "false"):
            raise InvalidConfig(
                f"A misspelt or wrongly prefixed {key} would be ignored ({value.origin}); "
                f"remove it, or set {' or '.join(intended)}"
            )
        if config_key is not None and value.text and not name.startswith(tuple(by_prefix)):
            yield f"{name} is ignored, because its prefix is not the lower-case name of a listener ({value.origin})"


def _check_listener_security(name: str, value: SourcedValue, protocols: set[str]) -> None:
    """Raise InvalidConfig if an unknown key was meant to secure a listener. `protocols` are those in effect."""
    replacement = None
    if (match := _LISTENERS_KEY.search(_normalize(name))) and {*_SECURE_PROTOCOL.findall(value.text)} - protocols:
        replacement = match[1]
    for protocol, pattern, setting in _BITNAMI_SETTINGS:
        if re.fullmatch(pattern, name) and any(protocol in each for each in protocols):
            replacement = setting
    if replacement:
        raise InvalidConfig(f"A security setting would be ignored ({value.origin}); remove it, and set {replacement}")


def _normalize(name: str) -> str:
    return ".".join(re.findall("[a-z0-9]+", name.lower()))


def _guess_enabling_key(name: str) -> str | None:
    """Return the one of _ENABLING_KEYS that resembles an unknown key, whatever its case, separators and prefix."""
    from difflib import get_close_matches  # imported lazily: needed only for unknown keys

    words = [] if name.startswith(_METADATA_SERVER_PREFIX) else _normalize(name).split(".")
    for start in range(len(words)):
        if matches := get_close_matches(".".join(words[start:]), _ENABLING_KEYS, n=1, cutoff=0.85):
            return matches[0]
    return None
