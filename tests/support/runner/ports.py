"""Free loopback ports, each reserved for one process until it exits or releases the port."""

from __future__ import annotations

import fcntl
import os
import socket
import tempfile
from collections import deque

# Below Linux's ephemeral range (32768 and up), so that no outgoing connection takes a port before its broker binds it.
FIRST_PORT = 20_000
PORT_COUNT = 12_000

_candidates = deque(FIRST_PORT + (os.getpid() * 97 + index) % PORT_COUNT for index in range(PORT_COUNT))
_reservations_fd = os.open(f"{tempfile.gettempdir()}/odradek-test-ports-{os.getuid()}", os.O_RDWR | os.O_CREAT, 0o600)
"""A process reserves a port by locking the byte at that offset."""


def free_port() -> int:
    """Return an unused loopback TCP port that this process has not reserved yet.

    No other worker or concurrent run gets the same port, so a stopped broker can always bind its port again.
    """
    while _candidates:
        port = _candidates.popleft()
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                fcntl.lockf(_reservations_fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise RuntimeError(f"no free port left in {FIRST_PORT}..{FIRST_PORT + PORT_COUNT - 1}")


def release_ports(*ports: int) -> None:
    """End the reservations of ports, in a process that would otherwise run out of them."""
    for port in ports:
        fcntl.lockf(_reservations_fd, fcntl.LOCK_UN, 1, port)
        _candidates.append(port)
