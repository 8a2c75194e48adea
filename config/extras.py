"""The extras that a broker config needs."""

from __future__ import annotations

from odradek._extras import require_extras
from odradek.config.builders import build_network_config, list_tls_listeners
from odradek.config.resolver import ConfigResolver


def require_configured_extras(resolver: ConfigResolver) -> None:
    """Raise MissingExtra, with one install command for all features that the config enables and that lack libraries."""
    get, features = resolver.get, {}
    if resolver.is_clustered:
        features["cluster"] = "cluster mode"
    scheme = (get("odradek.object.store.url") or "file").partition(":")[0]
    if scheme != "file" and (resolver.is_clustered or get("remote.log.storage.system.enable")):
        features["tiered"] = f"{scheme}:// object stores"
    if get("odradek.schema.registry.listener") or get("odradek.schema.registry.url"):
        features["schemas"] = "the schema registry"
    network = build_network_config(resolver, lambda: "localhost")  # no DNS lookup; the name is not used
    if list_tls_listeners(resolver, network):
        features["security"] = "TLS"
    require_extras(**features)
