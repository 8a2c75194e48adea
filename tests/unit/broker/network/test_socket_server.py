"""Tests for the socket server: binding, connection limits, idle timeouts and draining."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from odradek.broker.network.connection import Connection
from odradek.broker.network.socket_server import SocketServer
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.tasks import start_inline
from odradek.config.views import ConnectionLimits, ListenerConfig, ListenerLimits, NetworkConfig


def listener(name: str = "PLAINTEXT", host: str = "127.0.0.1", port: int = 0, advertised: int = 0) -> ListenerConfig:
    return ListenerConfig(name, "PLAINTEXT", host, port, "broker.example", advertised)


def frame(payload: bytes) -> bytes:
    return struct.pack(">i", len(payload)) + payload


class EchoDispatcher:
    """Echoes each frame. The `wait` request blocks until `gate` completes."""

    def __init__(self) -> None:
        self.gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.listener_names: list[str] = []

    def execute(self, data: memoryview, connection: Connection) -> tuple[bool, Any]:
        self.listener_names.append(connection.listener.name)
        return start_inline(self._handle(bytes(data)))

    async def _handle(self, data: bytes) -> list[Any]:
        if data == b"wait":
            await self.gate
        return [frame(data)]


class UnusedPageLoader:
    """Fails if called, because these tests send no file regions."""

    max_prefetch_bytes = 0

    async def load(self, region: Any, position: int, size: int, prefetch_end: int) -> None:
        raise AssertionError("no file was expected")

    def read_ahead(self, region: Any, position: int, end: int) -> None:
        raise AssertionError("no file was expected")


class ServerHarness:
    """Starts a socket server with a per-test config and connects clients to it."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.scheduler = Scheduler()
        self.echo = EchoDispatcher()
        self.peers: list[socket.socket] = []
        self.server: SocketServer
        self.now_ms = 0
        self.first_reserved_fd = sys.maxsize

    def open(self, *listener_configs: ListenerConfig, **network: Any) -> tuple[ListenerConfig, ...]:
        bound = self.bind(*listener_configs, **network)
        self.server.open(self.echo)
        return bound

    def bind(self, *listener_configs: ListenerConfig, **network: Any) -> tuple[ListenerConfig, ...]:
        config = NetworkConfig(listeners=listener_configs or (listener(),), **network)
        self.rates = ConnectionRateQuotas(
            QuotaWindows(),
            lambda: self.now_ms,
            [item.name for item in config.listeners],
            config.inter_broker_listener_name,
        )
        self.server = SocketServer(
            config, self.scheduler, UnusedPageLoader(), rates=self.rates, first_reserved_fd=self.first_reserved_fd
        )
        return self.server.bind()

    async def connect(self, bound: ListenerConfig, host: str = "127.0.0.1") -> socket.socket:
        peer = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        peer.setblocking(False)
        self.peers.append(peer)
        await self.loop.sock_connect(peer, (host, bound.port))
        return peer

    async def round_trip(self, peer: socket.socket, payload: bytes) -> bytes:
        """Send a request and return the response, or empty bytes if the connection was rejected."""
        try:
            await self.loop.sock_sendall(peer, frame(payload))
            return await self.receive(peer)
        except (BrokenPipeError, ConnectionResetError):
            return b""

    async def receive(self, peer: socket.socket) -> bytes:
        return await asyncio.wait_for(self.loop.sock_recv(peer, 4096), 5)

    async def is_closed(self, peer: socket.socket) -> bool:
        try:
            return await self.receive(peer) == b""
        except ConnectionResetError:
            return True

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(5):
            while not condition():  # noqa: ASYNC110 - there is no event to wait on
                await asyncio.sleep(0)


@pytest.fixture
async def rig() -> AsyncIterator[ServerHarness]:
    rig = ServerHarness()
    yield rig
    for peer in rig.peers:
        peer.close()
    rig.server.stop_accepting()
    rig.echo.gate.cancel()
    await rig.server.drain(1000)
    await rig.scheduler.close()


async def test_port_0_is_replaced_in_bound_and_advertised_address(rig: ServerHarness) -> None:
    first, second = rig.open(listener("A"), listener("B", advertised=1234))
    assert first.port == first.advertised_port > 0
    assert second.port > 0 and second.advertised_port == 1234
    assert (first.advertised_host, first.name) == ("broker.example", "A")


async def test_connection_records_its_listener(rig: ServerHarness) -> None:
    first, second = rig.open(listener("A"), listener("B"))
    for bound in (second, first):
        assert await rig.round_trip(await rig.connect(bound), b"hello") == frame(b"hello")
    assert rig.echo.listener_names == ["B", "A"]


async def test_controller_listeners_use_separate_dispatcher(rig: ServerHarness) -> None:
    bound = rig.bind(listener("A"), controller_listeners=(listener("C"),))
    assert [item.name for item in bound] == ["A"]
    (controllers,) = rig.server.controller_listeners
    assert controllers.port
    controller_echo = EchoDispatcher()
    rig.server.open(rig.echo, controller_echo)
    for item in (*bound, controllers):
        assert await rig.round_trip(await rig.connect(item), b"hello") == frame(b"hello")
    assert (rig.echo.listener_names, controller_echo.listener_names) == (["A"], ["C"])


async def test_connections_are_refused_between_bind_and_open(rig: ServerHarness) -> None:
    """Ports are bound early so that a second broker fails before it starts a long recovery."""
    (bound,) = rig.bind()
    with pytest.raises(ConnectionRefusedError):
        await rig.connect(bound)
    rig.server.open(rig.echo)
    assert await rig.round_trip(await rig.connect(bound), b"hello") == frame(b"hello")


async def test_bind_error_identifies_listener_and_address(rig: ServerHarness) -> None:
    (bound,) = rig.open()
    config = NetworkConfig(listeners=(listener("B", port=bound.port),))
    second_server = SocketServer(config, rig.scheduler, UnusedPageLoader(), rates=rig.rates)
    with pytest.raises(OSError, match=rf"listeners: B cannot bind 127\.0\.0\.1:{bound.port}"):
        second_server.bind()


async def test_listen_error_identifies_listener_and_address(rig: ServerHarness) -> None:
    (bound,) = rig.bind()
    config = NetworkConfig(listeners=(listener("B", port=bound.port),))
    second_server = SocketServer(config, rig.scheduler, UnusedPageLoader(), rates=rig.rates)
    second_server.bind()
    rig.server.open(rig.echo)
    with pytest.raises(
        OSError, match=rf"listeners: B cannot listen on 127\.0\.0\.1:{bound.port}: Address already in use"
    ):
        second_server.open(rig.echo)
    second_server.stop_accepting()


async def test_max_connections_rejects_until_a_connection_closes(rig: ServerHarness) -> None:
    (bound,) = rig.open(limits=ConnectionLimits(max_connections=2))
    peers = [await rig.connect(bound) for _ in range(2)]
    for peer in peers:
        await rig.round_trip(peer, b"hello")
    assert await rig.is_closed(await rig.connect(bound))
    assert (rig.server.connection_count, rig.server.accepted_count) == (2, 2)
    peers[0].close()
    await rig.wait_until(lambda: rig.server.connection_count == 1)
    assert await rig.round_trip(await rig.connect(bound), b"hello") == frame(b"hello")
    assert rig.server.accepted_count == 3


async def test_updated_limits_apply_only_to_new_connections(rig: ServerHarness) -> None:
    (bound,) = rig.open(limits=ConnectionLimits(max_connections=1))
    first = await rig.connect(bound)
    await rig.round_trip(first, b"hello")
    rig.server.update_limits(ConnectionLimits(max_connections=2))
    assert await rig.round_trip(await rig.connect(bound), b"hello") == frame(b"hello")
    rig.server.update_limits(ConnectionLimits(max_connections=9, max_connections_per_ip_overrides=(("127.0.0.1", 1),)))
    assert await rig.is_closed(await rig.connect(bound))
    assert await rig.round_trip(first, b"hello") == frame(b"hello")


async def test_per_ip_limit_overrides(rig: ServerHarness) -> None:
    (bound,) = rig.open(
        limits=ConnectionLimits(max_connections_per_ip=1, max_connections_per_ip_overrides=(("127.0.0.2", 2),))
    )
    await rig.round_trip(await rig.connect(bound), b"hello")
    assert await rig.is_closed(await rig.connect(bound))
    for expected in (True, True, False):
        peer = socket.socket()
        peer.setblocking(False)
        peer.bind(("127.0.0.2", 0))
        rig.peers.append(peer)
        await rig.loop.sock_connect(peer, ("127.0.0.1", bound.port))
        if expected:
            assert await rig.round_trip(peer, b"hello") == frame(b"hello")
        else:
            assert await rig.is_closed(peer)


async def test_reserved_file_descriptors_are_not_used_for_connections(rig: ServerHarness) -> None:
    highest = max(map(int, os.listdir("/proc/self/fd")))
    rig.first_reserved_fd = highest + 10
    (bound,) = rig.open()
    peers = [await rig.connect(bound)]
    assert await rig.round_trip(peers[0], b"first") == frame(b"first")
    for _ in range(highest + 10):  # lower numbers that are free go first
        peers.append(await rig.connect(bound))
        if await rig.round_trip(peers[-1], b"next") != frame(b"next"):
            break
    else:
        pytest.fail("every connection was let in")
    assert rig.server.connection_count == len(peers) - 1
    assert await rig.round_trip(peers[0], b"again") == frame(b"again")
    for peer in peers[1:]:
        peer.close()
    await rig.wait_until(lambda: rig.server.connection_count == 1)
    assert await rig.round_trip(await rig.connect(bound), b"room") == frame(b"room")


async def test_idle_timeout_skips_connections_with_pending_requests(rig: ServerHarness) -> None:
    (bound,) = rig.open(connections_max_idle_ms=30)
    idle, waiting = await rig.connect(bound), await rig.connect(bound)
    await rig.loop.sock_sendall(waiting, frame(b"wait"))
    assert await rig.is_closed(idle)
    assert rig.server.connection_count == 1
    rig.echo.gate.set_result(None)
    assert await rig.receive(waiting) == frame(b"wait")
    assert await rig.is_closed(waiting)


async def test_negative_max_idle_disables_timeout(rig: ServerHarness) -> None:
    (bound,) = rig.open(connections_max_idle_ms=-1)
    peer = await rig.connect(bound)
    assert await rig.round_trip(peer, b"hello") == frame(b"hello")
    assert not rig.scheduler._jobs._tasks


async def test_drain_completes_only_requests_in_progress(rig: ServerHarness) -> None:
    (bound,) = rig.open()
    idle, busy = await rig.connect(bound), await rig.connect(bound)
    await rig.round_trip(idle, b"hello")
    await rig.loop.sock_sendall(busy, frame(b"wait") + frame(b"never"))
    await rig.wait_until(lambda: len(rig.echo.listener_names) == 2)
    rig.server.stop_accepting()
    draining = asyncio.ensure_future(rig.server.drain(60_000))
    assert await rig.is_closed(idle)
    with pytest.raises(ConnectionRefusedError):
        await rig.connect(bound)
    assert not draining.done()
    rig.echo.gate.set_result(None)
    assert await rig.receive(busy) == frame(b"wait")
    assert await rig.is_closed(busy)
    await asyncio.wait_for(draining, 5)
    assert rig.server.connection_count == 0
    assert len(rig.echo.listener_names) == 2


async def test_a_drain_ends_at_its_deadline(rig: ServerHarness) -> None:
    (bound,) = rig.open()
    peer = await rig.connect(bound)
    await rig.loop.sock_sendall(peer, frame(b"wait"))
    await rig.wait_until(lambda: len(rig.echo.listener_names) == 1)
    rig.server.stop_accepting()
    await asyncio.wait_for(rig.server.drain(20), 5)
    assert rig.echo.gate.cancelled(), "closing the connection cancels its request"
    assert await rig.is_closed(peer)


async def test_rejection_log_includes_limit_and_is_rate_limited(
    rig: ServerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    (bound,) = rig.open(listener(), limits=ConnectionLimits(max_connections=1))
    await rig.round_trip(await rig.connect(bound), b"first")
    with caplog.at_level("WARNING"):
        for _ in range(5):
            assert await rig.is_closed(await rig.connect(bound))
    (line,) = [record.getMessage() for record in caplog.records]
    assert "limit=max.connections=1 refused=1" in line


async def test_listener_rate_limit_pauses_accepting(rig: ServerHarness) -> None:
    first, second = rig.open(
        listener("A"),
        listener("B"),
        limits=ConnectionLimits(listener_overrides=(("a", ListenerLimits(max_connection_creation_rate=100)),)),
    )
    rig.rates.update_limits(
        ConnectionLimits(listener_overrides=(("a", ListenerLimits(max_connection_creation_rate=1)),))
    )
    for _ in range(10):
        assert await rig.round_trip(await rig.connect(first), b"in time") == frame(b"in time")
    started = rig.loop.time()
    late, later = await rig.connect(first), await rig.connect(first)
    responses = asyncio.gather(rig.round_trip(late, b"late"), rig.round_trip(later, b"later"))
    assert await rig.round_trip(await rig.connect(second), b"other") == frame(b"other")
    assert not responses.done()
    rig.now_ms += 60_000
    assert await responses == [frame(b"late"), frame(b"later")]
    assert rig.loop.time() - started >= 0.99


async def test_ip_over_rate_limit_is_closed_after_throttle_time(rig: ServerHarness) -> None:
    (bound,) = rig.open()
    rig.rates.update_quotas({(("ip", "127.0.0.1"),): {"connection_creation_rate": 10.0}})
    for _ in range(100):
        peer = await rig.connect(bound)
        assert await rig.round_trip(peer, b"hello") == frame(b"hello")
    started = rig.loop.time()
    assert await rig.is_closed(await rig.connect(bound))
    assert rig.loop.time() - started >= 0.09
    assert rig.server.accepted_count == 100


async def test_stop_accepting_closes_throttled_sockets(rig: ServerHarness) -> None:
    (bound,) = rig.open(limits=ConnectionLimits(max_connection_creation_rate=1))
    for _ in range(10):
        await rig.round_trip(await rig.connect(bound), b"hello")
    peer = await rig.connect(bound)
    await rig.wait_until(lambda: bool(rig.rates.throttled_ms))
    rig.server.stop_accepting()
    assert await rig.is_closed(peer)


async def test_listener_limit_and_inter_broker_exemption(rig: ServerHarness) -> None:
    inner, outer = rig.open(
        listener("PLAINTEXT"),
        listener("OUTER"),
        limits=ConnectionLimits(
            max_connections=3,
            listener_overrides=(("outer", ListenerLimits(max_connections=2)), ("plaintext", ListenerLimits())),
        ),
    )
    open_peers = [await rig.connect(outer) for _ in range(2)]
    for peer in open_peers:
        assert await rig.round_trip(peer, b"hello") == frame(b"hello")
    assert await rig.is_closed(await rig.connect(outer))
    for _ in range(3):
        assert await rig.round_trip(await rig.connect(inner), b"broker") == frame(b"broker")
    open_peers[0].close()
    await rig.wait_until(lambda: rig.server.connection_count == 4)
    assert await rig.is_closed(await rig.connect(outer)), "the broker-wide limit still applies to other listeners"


@pytest.mark.parametrize("address", [None, ("127.0.0.1", 1)])
async def test_connection_reset_before_accept_is_not_an_error(
    rig: ServerHarness, monkeypatch: pytest.MonkeyPatch, address: tuple[str, int] | None
) -> None:
    """On macOS such a connection may have no peer address, and setsockopt fails, as on this Unix socket."""
    errors: list[object] = []
    rig.loop.set_exception_handler(lambda loop, context: errors.append(context))
    reset_socket, peer = socket.socketpair()
    peer.close()
    backlog, accept = [(reset_socket, address)], socket.socket.accept
    monkeypatch.setattr(socket.socket, "accept", lambda sock: backlog.pop() if backlog else accept(sock))
    (bound,) = rig.open()
    assert await rig.round_trip(await rig.connect(bound), b"hello")
    assert (errors, reset_socket.fileno()) == ([], -1)
