"""Parsing and validation of listeners and their advertised addresses.

A listener has the form NAME://host:port. Names are case-insensitive and must be unique. Ports must be unique, except
for port 0 and a port shared by one IPv4 and one IPv6 address.

In advertised.listeners, 0.0.0.0 and :: are rejected, and an empty host means the local host name.
A wildcard listener with no advertised address uses the local host name, provided that it resolves.

Listeners in controller.listener.names belong to the in-process controller and are not advertised to clients or brokers.
They default to PLAINTEXT if no protocol map is set. A listener with an unsupported security protocol is rejected; it
never falls back to plaintext.

Mirrors Kafka's SocketServerConfigs.listenerListToEndPoints and KafkaConfig.effectiveAdvertisedBrokerListeners.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple

from odradek.config.errors import invalid_value
from odradek.config.resolver import ConfigResolver
from odradek.config.views import ListenerConfig

SUPPORTED_PROTOCOLS = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
LOOPBACK_NAME = "localhost"
"""Host that a wildcard controller listener advertises if the local host name does not resolve.

This is safe because no other node connects to the controller.
"""
WILDCARD_HOSTS = frozenset({"", "0.0.0.0", "::"})

_ENDPOINT = re.compile(r"([^:/]+)://(?:\[([0-9a-zA-Z%._:\-]*)\]|([0-9a-zA-Z%._:\-]*)):([0-9]{1,5})")
_IPV4 = re.compile(r"[0-9]{1,3}(\.[0-9]{1,3}){3}")


class ListenerEndpoint(NamedTuple):
    """One element of listeners or advertised.listeners."""

    name: str
    host: str
    port: int


def is_loopback(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback IP address."""
    try:
        address = ip_address(host)
    except ValueError:
        return host == LOOPBACK_NAME
    return (address.ipv4_mapped or address).is_loopback if isinstance(address, IPv6Address) else address.is_loopback


def format_local_address(host: str, port: int) -> str:
    """Return the host:port at which a client on this machine reaches an address, which may be a wildcard."""
    if host in WILDCARD_HOSTS:
        host = "::1" if host == "::" else "127.0.0.1"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def resolvable_host_name() -> str | None:
    """Return the local host name, or None if it does not resolve. Blocks on DNS."""
    name = socket.gethostname()  # noqa: TID251 - process set-up
    try:
        socket.getaddrinfo(name, None)  # noqa: TID251 - process set-up
    except OSError:
        return None
    return name


class ConfiguredListeners(NamedTuple):
    """The broker and controller listeners, in configured order."""

    broker: tuple[ListenerConfig, ...]
    controller: tuple[ListenerConfig, ...]


def parse_listeners(
    resolver: ConfigResolver, get_host_name: Callable[[], str | None] = resolvable_host_name
) -> ConfiguredListeners:
    """Parse the configured listeners, raising InvalidConfig if they are invalid."""
    endpoints = _parse_endpoints("listeners", resolver.get("listeners"))
    _check_unique_ports(endpoints)
    controller_listener_names = {name.upper() for name in resolver.get("controller.listener.names") or ()}
    advertised_entries = resolver.get("advertised.listeners")
    advertised = (
        {}
        if advertised_entries is None
        else {e.name: e for e in _parse_endpoints("advertised.listeners", advertised_entries)}
    )
    for name in advertised:
        if name not in {endpoint.name for endpoint in endpoints} and name not in controller_listener_names:
            raise invalid_value(
                "advertised.listeners",
                ",".join(advertised_entries or ()),
                f"listener {name} is not defined in listeners",
            )
    protocols = _parse_protocol_map(resolver.get("listener.security.protocol.map"))
    if not resolver.is_set("listener.security.protocol.map"):
        protocols = {**dict.fromkeys(controller_listener_names, "PLAINTEXT"), **protocols}
    by_is_controller: dict[bool, list[ListenerConfig]] = {False: [], True: []}
    for endpoint in endpoints:
        is_controller = endpoint.name in controller_listener_names
        get_default_host = (lambda: get_host_name() or LOOPBACK_NAME) if is_controller else get_host_name
        host, port = _resolve_advertised_address(endpoint, advertised, get_default_host)
        protocol = _resolve_security_protocol(endpoint.name, protocols)
        by_is_controller[is_controller].append(
            ListenerConfig(endpoint.name, protocol, endpoint.host, endpoint.port, host, port)
        )
    if not by_is_controller[False]:
        raise invalid_value(
            "listeners", ",".join(resolver.get("listeners")), "at least one non-controller listener is required"
        )
    return ConfiguredListeners(tuple(by_is_controller[False]), tuple(by_is_controller[True]))


def resolve_inter_broker_listener_name(resolver: ConfigResolver, listeners: tuple[ListenerConfig, ...]) -> str:
    """Return the name of the inter-broker listener.

    This is inter.broker.listener.name if it is set, otherwise the listener named after security.inter.broker.protocol,
    otherwise the first listener.
    """
    configured_name = resolver.get("inter.broker.listener.name")
    if configured_name is not None and resolver.is_set("security.inter.broker.protocol"):
        raise invalid_value(
            "inter.broker.listener.name", configured_name, "cannot be set together with security.inter.broker.protocol"
        )
    names = [listener.name for listener in listeners]
    if configured_name is not None:
        if configured_name.upper() not in names:
            raise invalid_value(
                "inter.broker.listener.name", configured_name, f"String must be one of: {', '.join(names)}"
            )
        return str(configured_name.upper())
    protocol = resolver.get("security.inter.broker.protocol")
    return next((listener.name for listener in listeners if listener.name == protocol), names[0])


def _parse_endpoints(key: str, elements: tuple[str, ...]) -> tuple[ListenerEndpoint, ...]:
    endpoints: dict[str, ListenerEndpoint] = {}
    for element in elements:
        match = _ENDPOINT.fullmatch(element)
        if match is None or int(match[4]) > 65535:
            raise invalid_value(key, element, "Expected NAME://host:port with a port from 0 to 65535")
        name = match[1].strip().upper()
        if name in endpoints:
            raise invalid_value(
                key, ",".join(elements), f"Each listener must have a different name, {name} is used twice"
            )
        endpoints[name] = ListenerEndpoint(name, match[2] if match[2] is not None else match[3], int(match[4]))
    return tuple(endpoints.values())


def _check_unique_ports(endpoints: tuple[ListenerEndpoint, ...]) -> None:
    seen: dict[int, ListenerEndpoint] = {}
    for endpoint in endpoints:
        other = seen.setdefault(endpoint.port, endpoint) if endpoint.port else endpoint
        if other is not endpoint and {_ip_version(other.host), _ip_version(endpoint.host)} != {4, 6}:
            value = f"{other.name}://{other.host}:{other.port},{endpoint.name}://{endpoint.host}:{endpoint.port}"
            raise invalid_value(
                "listeners", value, f"Each listener must have a different port, {endpoint.port} is used twice"
            )


def _ip_version(host: str) -> int | None:
    if ":" in host:
        return 6
    return 4 if _IPV4.fullmatch(host) else None


def _resolve_advertised_address(
    endpoint: ListenerEndpoint, advertised: dict[str, ListenerEndpoint], get_host_name: Callable[[], str | None]
) -> tuple[str, int]:
    """Return the advertised host and port. Port 0 is returned as is; the server replaces it after binding."""
    configured = advertised.get(endpoint.name)
    if configured is not None:
        if configured.host and configured.host in WILDCARD_HOSTS:
            raise invalid_value(
                "advertised.listeners",
                f"{configured.name}://{configured.host}:{configured.port}",
                "clients cannot connect to a wildcard address; specify a host name or an address they can reach",
            )
        endpoint = configured
    if endpoint.host not in WILDCARD_HOSTS:
        return endpoint.host, endpoint.port
    host_name = get_host_name()
    if host_name is None:
        raise invalid_value(
            "listeners" if configured is None else "advertised.listeners",
            f"{endpoint.name}://{endpoint.host}:{endpoint.port}",
            "this machine's host name does not resolve; set advertised.listeners to an address clients can reach",
        )
    return host_name, endpoint.port


def _parse_protocol_map(text: str) -> dict[str, str]:
    pairs = (pair.partition(":") for pair in text.split(",") if pair.strip())
    return {name.strip().upper(): protocol.strip().upper() for name, _, protocol in pairs}


def _resolve_security_protocol(listener_name: str, protocols: dict[str, str]) -> str:
    protocol = protocols.get(listener_name)
    if protocol is None:
        raise invalid_value(
            "listeners", listener_name, "no security protocol is defined for it in listener.security.protocol.map"
        )
    if protocol not in SUPPORTED_PROTOCOLS:
        raise invalid_value(
            "listeners",
            listener_name,
            f"security protocol {protocol} is not supported; supported protocols: {', '.join(SUPPORTED_PROTOCOLS)}",
        )
    return protocol
