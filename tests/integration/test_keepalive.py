"""DAY-12: the kernel probes an idle connection before a NAT forgets it."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from odradek._platform import TCP_KEEPIDLE
from odradek.broker.client.async_connection import AsyncConnection
from odradek.broker.client.config import ClientConfig
from odradek.broker.runtime.socket_options import configure_tcp
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.process import BrokerFactory
from tests.support.clients.raw_client import eventually
from tests.support.clients.tls import store_properties
from tests.support.runner.ports import free_port

pytestmark = [
    pytest.mark.single_node("inspects the sockets of one broker"),
    pytest.mark.skipif(not Path("/proc/net/tcp").exists(), reason="reads the kernel's timers"),
]

KEEPALIVE_TIMER = 2


def is_probed_soon(port: int, *, is_server_side: bool) -> bool:
    """Return whether one end of a connection to `port` sends a probe within 120 seconds."""
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, _, _, timer, *_ = line.split()
        kind, centiseconds = (int(each, 16) for each in timer.split(":"))
        if (local if is_server_side else remote).endswith(f":{port:04X}") and kind == KEEPALIVE_TIMER:
            return centiseconds <= 12_000
    return False


async def test_accepted_and_outgoing_connections_are_probed(broker_factory: BrokerFactory, tmp_path: Path) -> None:
    broker, tls_port = broker_factory(store_properties(tmp_path, CertificateAuthority()), start=False), free_port()
    broker.properties["listeners"] += f",SSL://{broker.host}:{tls_port}"
    broker.start()
    for port in (broker.port, tls_port, broker.http_port):
        with socket.create_connection((broker.host, port)) as client:
            client.sendall(b"\x16")  # an incomplete request or TLS record
            eventually(lambda port=port: is_probed_soon(port, is_server_side=True), what=f"a probe on port {port}")
    connection = await AsyncConnection.open(broker.host, broker.port, ClientConfig(), asyncio.to_thread)
    eventually(lambda: is_probed_soon(broker.port, is_server_side=False))
    connection.close()


@pytest.mark.parametrize(("default_s", "expected_s"), [(7_200, 120), (30, 30)])
def test_lower_idle_time_of_the_system_is_kept(default_s: int, expected_s: int) -> None:
    with socket.socket() as sock:
        sock.setsockopt(socket.IPPROTO_TCP, TCP_KEEPIDLE, default_s)
        configure_tcp(sock)
        assert sock.getsockopt(socket.IPPROTO_TCP, TCP_KEEPIDLE) == expected_s
