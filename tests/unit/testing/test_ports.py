"""Port reservation for embedded brokers."""

from __future__ import annotations

import socket

import pytest

from odradek.testing._process import HOST, ReservedPort

pytestmark = pytest.mark.linux


def listen(port: int) -> socket.socket:
    """Listen as the broker does."""
    server = socket.socket()
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.bind((HOST, port))
    server.listen()
    return server


def test_broker_can_bind_reserved_port_repeatedly():
    reserved = ReservedPort()
    for _ in range(2):
        with listen(reserved.number), socket.create_connection((HOST, reserved.number), timeout=5):
            pass
    reserved.close()


def test_reserved_port_refuses_connections_without_listener():
    reserved = ReservedPort()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((HOST, reserved.number), timeout=5)
    reserved.close()


def test_reserved_ports_are_unique():
    reserved = [ReservedPort() for _ in range(200)]
    assert len({port.number for port in reserved}) == len(reserved)
    for port in reserved:
        port.close()
