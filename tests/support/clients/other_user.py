"""HTTP requests from a socket that belongs to another local user."""

from __future__ import annotations

import os
import socket

import pytest

OTHER_UID = 54321
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")


def create_socket_as(uid: int, family: socket.AddressFamily = socket.AF_INET) -> socket.socket:
    """Return a TCP socket with the given owner."""
    sock = socket.socket(family)
    os.fchown(sock.fileno(), uid, -1)
    return sock


def request_status(sock: socket.socket, address: tuple[str, int], request_line: str) -> int:
    """Connect a socket, send a request with the headers of the console's own pages, and return the status."""
    with sock:
        sock.settimeout(20)
        sock.connect(address)
        site = "Sec-Fetch-Site: same-origin\r\n"
        sock.sendall(f"{request_line}\r\nHost: 127.0.0.1\r\n{site}Connection: close\r\n\r\n".encode())
        with sock.makefile("rb") as response:
            return int(response.read().split()[1])
