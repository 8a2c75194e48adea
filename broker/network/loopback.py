"""Detects listeners that advertise a loopback address to remote clients.

Such an address works for a client behind a forwarded port, as on the host of a container. A host is therefore reported
only if it is not a known forwarder, and none of its clients gets past bootstrapping. The latest request of a connection
is sampled periodically and when the connection closes, so requests do no additional work.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from odradek import _platform
from odradek.broker.network.route import RequestContext
from odradek.config.listeners import format_local_address, is_loopback
from odradek.config.views import ListenerConfig
from odradek.protocol.api_keys import ApiKey
from odradek.storage.env.log_rate_limiter import LogRateLimiter

logger = logging.getLogger(__name__)

CHECK_INTERVAL_MS = 5_000
EXPIRY_MS = 600_000
"""How long a host without connections is remembered, and the interval between the warnings about one listener."""
MAX_HOSTS = 256
DOCKER_DESKTOP_HOST = "192.168.65.1"
REMEDY = (
    "Set advertised.listeners (KAFKA_ADVERTISED_LISTENERS in a container) to an address that the client can reach, "
    "and restart the broker. Clients on different networks need one listener each."
)

_HANDSHAKE_APIS = (-1, ApiKey.API_VERSIONS, ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
_BOOTSTRAP_APIS = (
    ApiKey.METADATA,
    ApiKey.FIND_COORDINATOR,
    ApiKey.DESCRIBE_CLUSTER,
    ApiKey.INIT_PRODUCER_ID,
    ApiKey.GET_TELEMETRY_SUBSCRIPTIONS,
    ApiKey.PUSH_TELEMETRY,
)
"""Clients send these on any connection, including the one to their bootstrap address."""


@dataclass
class _Host:
    first_seen_ms: float
    last_seen_ms: float
    can_connect: bool


class LoopbackMonitor:
    """Watches the listeners that accept remote clients but advertise a loopback address.

    Attributes:
        problems: Describes one affected client per listener name.
    """

    def __init__(self, listeners: Iterable[ListenerConfig], now_ms: Callable[[], float]) -> None:
        self.listener_names = {
            each.name for each in listeners if is_loopback(each.advertised_host) and not is_loopback(each.host)
        }
        self.problems: dict[str, str] = {}
        self._now_ms = now_ms
        self._hosts: dict[tuple[ListenerConfig, str], _Host] = {}
        self._log = LogRateLimiter(EXPIRY_MS)

    def observe(self, context: RequestContext) -> None:
        """Record the latest request of a connection."""
        is_in_process = context.connection_id < 0
        if context.listener.name not in self.listener_names or context.api_key in _HANDSHAKE_APIS or is_in_process:
            return
        key, now_ms = (context.listener, context.client_host), self._now_ms()
        if key not in self._hosts and len(self._hosts) < MAX_HOSTS:
            self._hosts[key] = _Host(now_ms, now_ms, can_connect=_is_local_or_forwarded(context.client_host))
        if host := self._hosts.get(key):
            host.last_seen_ms = now_ms
            host.can_connect |= context.api_key not in _BOOTSTRAP_APIS

    def check(self) -> None:
        """Update and log `problems`. Observe the open connections first."""
        now_ms = self._now_ms()
        self._hosts = {key: host for key, host in self._hosts.items() if now_ms - host.last_seen_ms < EXPIRY_MS}
        self.problems = {
            listener.name: f"The remote client at {address} received the advertised address "
            f"{listener.name}://{format_local_address(listener.advertised_host, listener.advertised_port)}"
            for (listener, address), host in self._hosts.items()
            if not host.can_connect and now_ms - host.first_seen_ms >= CHECK_INTERVAL_MS
        }
        for name, problem in self.problems.items():
            if self._log.allow(now_ms, name):
                logger.warning("loopback address advertised to a remote client reason=%r fix=%r", problem, REMEDY)


def _is_local_or_forwarded(address: str) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with suppress(OSError), socket.socket(family) as probe:
        probe.bind((address, 0))  # succeeds only for an address of this machine
        return True
    return is_loopback(address) or address == DOCKER_DESKTOP_HOST or address in _platform.list_gateways()
