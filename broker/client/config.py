"""Client configuration. Property names and defaults follow Kafka."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from odradek.broker.client.errors import ClientError

if TYPE_CHECKING:
    from ssl import SSLContext

    from odradek.broker.security.sasl_client import SaslLogin

MAX_RESPONSE_BYTES = 256 << 20
"""No tool requests this much data, so a larger size prefix means that the peer is not a Kafka broker."""
RETRY_BACKOFF_S = 0.1
RETRY_BACKOFF_MAX_S = 1.0
DEFAULT_PORT = 9092
URL_PROPERTY = "odradek.url"
"""The client property that names the broker's HTTP server."""
MAX_TIMEOUT_MS = (1 << 31) - 1
MAX_TIMEOUT_DIGITS = 20
"""A timeout with more digits is rejected without being parsed, because int() raises on very long input."""


class ClientConfig(NamedTuple):
    """Client id, timeouts, limits and security settings, with an injectable clock."""

    client_id: str = "odradek"
    request_timeout_s: float = 30.0
    """Timeout for one response (`request.timeout.ms`)."""
    total_timeout_s: float = 60.0
    """Timeout for one call, including retries (`default.api.timeout.ms`)."""
    connect_timeout_s: float = 10.0
    """Timeout for connecting to one address (`socket.connection.setup.timeout.ms`)."""
    max_response_bytes: int = MAX_RESPONSE_BYTES
    max_response_elements: int | None = None
    """Limit on the array elements and tagged fields of a response."""
    ssl_context: SSLContext | None = None
    """None connects without TLS."""
    sasl: SaslLogin | None = None
    """None connects without SASL."""
    now_s: Callable[[], float] = time.monotonic  # noqa: TID251 - SASL is not simulated
    sleep: Callable[[float], None] = time.sleep  # noqa: TID251 - only the tools use this


def parse_client_config(properties: Mapping[str, str], defaults: ClientConfig | None = None) -> ClientConfig:
    """Return the configuration described by Java client properties.

    Args:
        properties: Client properties. Security settings and unsupported keys are ignored.
        defaults: Values for properties that are not set. None uses the built-in defaults.

    Raises:
        ClientError: A timeout is invalid.
    """
    config = defaults or ClientConfig()
    client_id = properties.get("client.id", config.client_id)
    return config._replace(
        client_id=client_id,
        request_timeout_s=_parse_timeout_s(properties, "request.timeout.ms", config.request_timeout_s),
        total_timeout_s=_parse_timeout_s(properties, "default.api.timeout.ms", config.total_timeout_s),
        connect_timeout_s=_parse_timeout_s(properties, "socket.connection.setup.timeout.ms", config.connect_timeout_s),
    )


def parse_bootstrap_servers(text: str) -> list[tuple[str, int]]:
    """Parse `host:port,host:port`. IPv6 addresses need brackets, and the port defaults to 9092.

    As in Kafka's clients, a prefix such as `PLAINTEXT://` is ignored, and `:9092` means localhost.
    """
    addresses = []
    for part in filter(None, (part.strip() for part in text.split(","))):
        address = part.rpartition("://")[2]
        host, colon, port = address.rpartition(":")
        if not colon or port.endswith("]"):
            host, port = address, str(DEFAULT_PORT)
        elif not host:
            host = "localhost"
        host = host.removeprefix("[").removesuffix("]")
        if not host or not port.isdecimal() or not 0 < int(port) < 1 << 16:
            raise ClientError(f"Invalid bootstrap server {part[:80]!r}: expected host:port")
        addresses.append((host, int(port)))
    if not addresses:
        raise ClientError("No bootstrap server specified")
    return addresses


def _parse_timeout_s(properties: Mapping[str, str], name: str, default_s: float) -> float:
    text = properties.get(name)
    if text is None:
        return default_s
    if not text.isdecimal() or len(text) > MAX_TIMEOUT_DIGITS or int(text) > MAX_TIMEOUT_MS:
        raise ClientError(
            f"Invalid value {text[:80]} for configuration {name}: expected milliseconds, {MAX_TIMEOUT_MS} at most"
        )
    return int(text) / 1000
