"""The options of the TCP connections that the broker accepts, and of those that it opens to other brokers."""

from __future__ import annotations

import socket
from contextlib import suppress

from odradek._platform import TCP_KEEPIDLE

KEEPALIVE_IDLE_S = 120
"""Some NATs and load balancers forget a connection after four idle minutes. The system's default is two hours."""


def configure_tcp(sock: socket.socket) -> None:
    """Set TCP_NODELAY and enable TCP keepalive on `sock`. If the system's idle time is lower, it still applies."""
    with suppress(OSError):  # fails on macOS after a connection reset, which the first read reports
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if not 0 < sock.getsockopt(socket.IPPROTO_TCP, TCP_KEEPIDLE) < KEEPALIVE_IDLE_S:
            sock.setsockopt(socket.IPPROTO_TCP, TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
