"""Tests for the socket server: binding, connection limits, idle timeouts and draining."""

from __future__ import annotations

import asyncio
import itertools
import socket
import struct
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.network.connection_slots import GUARANTEED_PENDING_CONNECTIONS
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.network.route import RequestContext
from odradek.broker.network.socket_server import LoginPolicy, SocketServer
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.limits import SUSTAINED_USAGE_MS, ResourceLimits
from odradek.broker.runtime.scheduler import Scheduler
from odradek.config.views import ConnectionLimits, ListenerConfig, ListenerLimits, NetworkConfig
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.segment.region import FileRegion
from tests.support.harnesses.pending import run_handler
from tests.support.runner.waiting import wait_until


def listener(name: str = "PLAINTEXT", host: str = "127.0.0.1", port: int = 0, advertised: int = 0) -> ListenerConfig:
    return ListenerConfig(name, "PLAINTEXT", host, port, "broker.example", advertised)


SASL = ListenerConfig("SASL", "SASL_PLAINTEXT", "127.0.0.1", 0, "broker.example", 0)


def frame(payload: bytes) -> bytes:
    return struct.pack(">i", len(payload)) + payload


class EchoDispatcher:
    """Echoes each frame. The `wait` request blocks until `gate` completes."""

    def __init__(self) -> None:
        self.gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.listener_names: list[str] = []

    def monotonic_ns(self) -> int:
        return 0

    def record_invalid_frame(self, size: int, context: RequestContext) -> None:
        pass

    def execute(self, data: memoryview, context: RequestContext) -> list[Any] | PendingRequest:
        self.listener_names.append(context.listener.name)
        if data != b"wait":
            return [frame(bytes(data))]
        return run_handler(PendingRequest(context), self._wait())

    async def _wait(self) -> list[bytes]:
        await self.gate
        return [frame(b"wait")]


class OpenGate:
    """Admits every frame. The test completes the login."""

    def intercept(self, frame: memoryview, connection: object) -> None:
        return None


class UnusedPageLoader:
    """Fails if called, because these tests send no file regions."""

    max_prefetch_bytes = 0

    async def load(self, region: Any, position: int, size: int, prefetch_end: int) -> None:
        raise AssertionError("no file was expected")

    def start_prefetch(self, region: Any, position: int, end: int) -> None:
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
        self.max_sockets = sys.maxsize
        self.limits = ResourceLimits()

    def open(self, *listener_configs: ListenerConfig, **network: Any) -> tuple[ListenerConfig, ...]:
        bound = self.bind(*listener_configs, **network)
        self.server.open(self.echo, None, {SASL.name: LoginPolicy(lambda context: OpenGate(), 1000)})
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
            config,
            self.scheduler,
            UnusedPageLoader(),
            rate_quotas=self.rates,
            resource_limits=self.limits,
            max_sockets=self.max_sockets,
        )
        return self.server.bind()

    async def connect(self, bound: ListenerConfig, host: str = "127.0.0.1", source: str = "") -> socket.socket:
        peer = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        peer.setblocking(False)
        peer.bind((source, 0))
        self.peers.append(peer)
        await self.loop.sock_connect(peer, (host, bound.port))
        return peer

    async def log_in(self, bound: ListenerConfig, user: str, source: str = "127.0.0.1") -> socket.socket:
        peer = await self.connect(bound, source=source)
        assert await self.round_trip(peer, b"login")
        [*self.server][-1].complete_login(f"User:{user}")
        return peer

    async def list_open(self, peers: list[socket.socket]) -> list[bool]:
        return [bool(await self.round_trip(peer, b"hello")) for peer in peers]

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


@pytest.fixture
async def harness() -> AsyncIterator[ServerHarness]:
    harness = ServerHarness()
    yield harness
    for peer in harness.peers:
        peer.close()
    harness.server.stop_accepting()
    harness.echo.gate.cancel()
    await harness.server.drain(1000)
    await harness.scheduler.close()


async def test_port_0_is_replaced_in_bound_and_advertised_address(harness: ServerHarness) -> None:
    first, second = harness.open(listener("A"), listener("B", advertised=1234))
    assert first.port == first.advertised_port > 0
    assert second.port > 0 and second.advertised_port == 1234
    assert (first.advertised_host, first.name) == ("broker.example", "A")


async def test_connection_records_its_listener(harness: ServerHarness) -> None:
    first, second = harness.open(listener("A"), listener("B"))
    for bound in (second, first):
        assert await harness.round_trip(await harness.connect(bound), b"hello") == frame(b"hello")
    assert harness.echo.listener_names == ["B", "A"]


async def test_controller_listeners_use_separate_dispatcher(harness: ServerHarness) -> None:
    bound = harness.bind(listener("A"), controller_listeners=(listener("C"),))
    assert [item.name for item in bound] == ["A"]
    (controllers,) = harness.server.controller_listeners
    assert controllers.port
    controller_echo = EchoDispatcher()
    harness.server.open(harness.echo, controller_echo)
    for item in (*bound, controllers):
        assert await harness.round_trip(await harness.connect(item), b"hello") == frame(b"hello")
    assert (harness.echo.listener_names, controller_echo.listener_names) == (["A"], ["C"])


async def test_connections_are_refused_between_bind_and_open(harness: ServerHarness) -> None:
    """Ports are bound early so that a second broker fails before it starts a long recovery."""
    (bound,) = harness.bind()
    with pytest.raises(ConnectionRefusedError):
        await harness.connect(bound)
    harness.server.open(harness.echo)
    assert await harness.round_trip(await harness.connect(bound), b"hello") == frame(b"hello")


async def test_bind_error_identifies_listener_and_address(harness: ServerHarness) -> None:
    (bound,) = harness.open()
    config = NetworkConfig(listeners=(listener("B", port=bound.port),))
    second_server = SocketServer(config, harness.scheduler, UnusedPageLoader(), rate_quotas=harness.rates)
    with pytest.raises(OSError, match=rf"listeners: B cannot bind 127\.0\.0\.1:{bound.port}"):
        second_server.bind()


@pytest.mark.linux
async def test_listen_error_identifies_listener_and_address(harness: ServerHarness) -> None:
    (bound,) = harness.bind()
    config = NetworkConfig(listeners=(listener("B", port=bound.port),))
    second_server = SocketServer(config, harness.scheduler, UnusedPageLoader(), rate_quotas=harness.rates)
    second_server.bind()
    harness.server.open(harness.echo)
    with pytest.raises(
        OSError, match=rf"listeners: B cannot listen on 127\.0\.0\.1:{bound.port}: Address already in use"
    ):
        second_server.open(harness.echo)
    second_server.stop_accepting()


async def test_max_connections_rejects_until_a_connection_closes(harness: ServerHarness) -> None:
    (bound,) = harness.open(limits=ConnectionLimits(max_connections=2))
    peers = [await harness.connect(bound) for _ in range(2)]
    for peer in peers:
        await harness.round_trip(peer, b"hello")
    assert await harness.is_closed(await harness.connect(bound))
    assert (harness.server.connection_count, harness.server.accepted_count) == (2, 2)
    peers[0].close()
    await wait_until(lambda: harness.server.connection_count == 1)
    assert await harness.round_trip(await harness.connect(bound), b"hello") == frame(b"hello")
    assert harness.server.accepted_count == 3


async def test_updated_limits_apply_only_to_new_connections(harness: ServerHarness) -> None:
    (bound,) = harness.open(limits=ConnectionLimits(max_connections=1))
    first = await harness.connect(bound)
    await harness.round_trip(first, b"hello")
    harness.server.update_limits(ConnectionLimits(max_connections=2))
    assert await harness.round_trip(await harness.connect(bound), b"hello") == frame(b"hello")
    harness.server.update_limits(
        ConnectionLimits(max_connections=9, max_connections_per_ip_overrides=(("127.0.0.1", 1),))
    )
    assert await harness.is_closed(await harness.connect(bound))
    assert await harness.round_trip(first, b"hello") == frame(b"hello")


async def test_per_ip_limit_override_may_name_a_host(harness: ServerHarness) -> None:
    overrides = (("not..valid", 5), ("localhost", 1))
    limits = ConnectionLimits(max_connections_per_ip=0, max_connections_per_ip_overrides=overrides)
    (bound,) = harness.open(limits=limits)
    await harness.server.tasks.join()
    assert await harness.round_trip(await harness.connect(bound), b"hello") == frame(b"hello")
    assert await harness.is_closed(await harness.connect(bound))


@pytest.mark.linux
async def test_per_ip_limit_overrides(harness: ServerHarness) -> None:
    (bound,) = harness.open(
        limits=ConnectionLimits(max_connections_per_ip=1, max_connections_per_ip_overrides=(("127.0.0.2", 2),))
    )
    await harness.round_trip(await harness.connect(bound), b"hello")
    assert await harness.is_closed(await harness.connect(bound))
    for expected in (True, True, False):
        peer = socket.socket()
        peer.setblocking(False)
        peer.bind(("127.0.0.2", 0))
        harness.peers.append(peer)
        await harness.loop.sock_connect(peer, ("127.0.0.1", bound.port))
        if expected:
            assert await harness.round_trip(peer, b"hello") == frame(b"hello")
        else:
            assert await harness.is_closed(peer)


async def test_reserved_file_descriptors_are_not_used_for_connections(harness: ServerHarness) -> None:
    harness.max_sockets = 10
    (bound,) = harness.open()
    peers = [await harness.connect(bound)]
    assert await harness.round_trip(peers[0], b"first") == frame(b"first")
    for _ in range(harness.max_sockets):
        peers.append(await harness.connect(bound))
        if await harness.round_trip(peers[-1], b"next") != frame(b"next"):
            break
    else:
        pytest.fail("no connection was rejected")
    assert harness.server.connection_count == len(peers) - 1
    assert await harness.round_trip(peers[0], b"again") == frame(b"again")
    for peer in peers[1:]:
        peer.close()
    await wait_until(lambda: harness.server.connection_count == 1)
    assert await harness.round_trip(await harness.connect(bound), b"room") == frame(b"room")


async def test_idle_timeout_skips_connections_with_pending_requests(harness: ServerHarness) -> None:
    (bound,) = harness.open(connections_max_idle_ms=30)
    idle, waiting = await harness.connect(bound), await harness.connect(bound)
    await harness.loop.sock_sendall(waiting, frame(b"wait"))
    assert await harness.is_closed(idle)
    assert harness.server.connection_count == 1
    harness.echo.gate.set_result(None)
    assert await harness.receive(waiting) == frame(b"wait")
    assert await harness.is_closed(waiting)


async def test_idle_timeout_closes_a_connection_whose_disconnect_cannot_be_seen(harness: ServerHarness) -> None:
    (bound,) = harness.open(connections_max_idle_ms=30)
    peer = await harness.connect(bound)
    await harness.loop.sock_sendall(peer, frame(b"wait") + frame(bytes(1000)) * 140)
    await wait_until(lambda: harness.echo.listener_names)
    peer.close()
    await wait_until(lambda: harness.server.connection_count == 0)


async def test_idle_timeout_closes_a_muted_connection_after_eof(harness: ServerHarness) -> None:
    def throttle(data: memoryview, context: RequestContext) -> list[bytes]:
        context.throttle_ms = 3_600_000
        return [frame(b"muted")]

    (bound,) = harness.open(connections_max_idle_ms=30)
    harness.echo.execute = throttle
    peer = await harness.connect(bound)
    await harness.loop.sock_sendall(peer, frame(b"first") + frame(b"buffered"))
    assert await harness.receive(peer) == frame(b"muted")
    peer.close()
    await wait_until(lambda: harness.server.connection_count == 0)


async def test_negative_max_idle_disables_timeout(harness: ServerHarness) -> None:
    (bound,) = harness.open(connections_max_idle_ms=-1)
    peer = await harness.connect(bound)
    assert await harness.round_trip(peer, b"hello") == frame(b"hello")
    assert not harness.scheduler._jobs._tasks


async def test_drain_completes_only_requests_in_progress(harness: ServerHarness) -> None:
    (bound,) = harness.open()
    idle, busy = await harness.connect(bound), await harness.connect(bound)
    await harness.round_trip(idle, b"hello")
    await harness.loop.sock_sendall(busy, frame(b"wait") + frame(b"never"))
    await wait_until(lambda: len(harness.echo.listener_names) == 2)
    harness.server.stop_accepting()
    draining = asyncio.ensure_future(harness.server.drain(60_000))
    assert await harness.is_closed(idle)
    with pytest.raises(ConnectionRefusedError):
        await harness.connect(bound)
    assert not draining.done()
    harness.echo.gate.set_result(None)
    assert await harness.receive(busy) == frame(b"wait")
    assert await harness.is_closed(busy)
    await asyncio.wait_for(draining, 5)
    assert harness.server.connection_count == 0
    assert len(harness.echo.listener_names) == 2


async def test_a_drain_ends_at_its_deadline(harness: ServerHarness) -> None:
    (bound,) = harness.open()
    peer = await harness.connect(bound)
    await harness.loop.sock_sendall(peer, frame(b"wait"))
    await wait_until(lambda: len(harness.echo.listener_names) == 1)
    harness.server.stop_accepting()
    await asyncio.wait_for(harness.server.drain(20), 5)
    assert harness.echo.gate.cancelled(), "closing the connection cancels its request"
    assert await harness.is_closed(peer)


async def test_rejection_log_includes_limit_and_is_rate_limited(
    harness: ServerHarness, caplog: pytest.LogCaptureFixture
) -> None:
    (bound,) = harness.open(listener(), limits=ConnectionLimits(max_connections=1))
    await harness.round_trip(await harness.connect(bound), b"first")
    with caplog.at_level("WARNING"):
        for _ in range(5):
            assert await harness.is_closed(await harness.connect(bound))
    (line,) = [record.getMessage() for record in caplog.records]
    assert "limit=max.connections=1 total_refused=1" in line


async def test_listener_rate_limit_delays_connections(harness: ServerHarness) -> None:
    first, second = harness.open(
        listener("A"),
        listener("B"),
        limits=ConnectionLimits(listener_overrides=(("a", ListenerLimits(max_connection_creation_rate=100)),)),
    )
    harness.rates.update_limits(
        ConnectionLimits(listener_overrides=(("a", ListenerLimits(max_connection_creation_rate=1)),))
    )
    for _ in range(10):
        assert await harness.round_trip(await harness.connect(first), b"in time") == frame(b"in time")
    started = harness.loop.time()
    late, later = await harness.connect(first), await harness.connect(first)
    responses = asyncio.gather(harness.round_trip(late, b"late"), harness.round_trip(later, b"later"))
    assert await harness.round_trip(await harness.connect(second), b"other") == frame(b"other")
    assert not responses.done()
    harness.now_ms += 60_000
    assert await responses == [frame(b"late"), frame(b"later")]
    assert harness.loop.time() - started >= 0.99


async def test_ip_over_rate_limit_is_closed_after_throttle_time(harness: ServerHarness) -> None:
    (bound,) = harness.open()
    harness.rates.update_quotas({(("ip", "127.0.0.1"),): {"connection_creation_rate": 10.0}})
    for _ in range(100):
        peer = await harness.connect(bound)
        assert await harness.round_trip(peer, b"hello") == frame(b"hello")
    started = harness.loop.time()
    assert await harness.is_closed(await harness.connect(bound))
    assert harness.loop.time() - started >= 0.09
    assert harness.server.accepted_count == 100


async def test_stop_accepting_closes_throttled_sockets(harness: ServerHarness) -> None:
    (bound,) = harness.open(limits=ConnectionLimits(max_connection_creation_rate=1))
    for _ in range(10):
        await harness.round_trip(await harness.connect(bound), b"hello")
    peer = await harness.connect(bound)
    await wait_until(lambda: bool(harness.rates.throttled_ms))
    harness.server.stop_accepting()
    assert await harness.is_closed(peer)


async def test_listener_limit_and_inter_broker_exemption(harness: ServerHarness) -> None:
    inter_broker, external = harness.open(
        listener("PLAINTEXT"),
        listener("OUTER"),
        limits=ConnectionLimits(
            max_connections=3,
            listener_overrides=(("outer", ListenerLimits(max_connections=2)), ("plaintext", ListenerLimits())),
        ),
    )
    open_peers = [await harness.connect(external) for _ in range(2)]
    for peer in open_peers:
        assert await harness.round_trip(peer, b"hello") == frame(b"hello")
    assert await harness.is_closed(await harness.connect(external))
    for _ in range(3):
        assert await harness.round_trip(await harness.connect(inter_broker), b"broker") == frame(b"broker")
    open_peers[0].close()
    await wait_until(lambda: harness.server.connection_count == 4)
    assert await harness.is_closed(await harness.connect(external)), (
        "the broker-wide limit still applies to other listeners"
    )


@pytest.mark.parametrize("address", [None, ("127.0.0.1", 1)])
async def test_connection_reset_before_accept_is_not_an_error(
    harness: ServerHarness, monkeypatch: pytest.MonkeyPatch, address: tuple[str, int] | None
) -> None:
    """On macOS such a connection may have no peer address, and setsockopt fails, as on this Unix socket."""
    errors: list[object] = []
    harness.loop.set_exception_handler(lambda loop, context: errors.append(context))
    reset_socket, peer = socket.socketpair()
    peer.close()
    backlog, accept = [(reset_socket, address)], socket.socket.accept
    monkeypatch.setattr(socket.socket, "accept", lambda sock: backlog.pop() if backlog else accept(sock))
    (bound,) = harness.open()
    assert await harness.round_trip(await harness.connect(bound), b"hello")
    assert (errors, reset_socket.fileno()) == ([], -1)


async def test_idle_timeout_closes_a_client_that_stops_reading(harness: ServerHarness) -> None:
    (bound,) = harness.open(connections_max_idle_ms=30)
    harness.echo.execute = lambda data, context: [bytes(32 << 20)]
    await harness.round_trip(await harness.connect(bound), b"hello")
    await wait_until(lambda: harness.server.connection_count == 0)


@pytest.mark.linux
async def test_new_tenant_replaces_connections_of_the_heaviest_until_they_are_equal(harness: ServerHarness) -> None:
    (bound,) = harness.open(limits=ConnectionLimits(max_connections=4))
    peers = [await harness.connect(bound, source=f"127.0.0.{host}") for host in "11112221"]
    assert await harness.is_closed(peers[-1])
    assert [index for index, peer in enumerate(peers) if await harness.round_trip(peer, b"hello")] == [0, 1, 4, 5]


@pytest.mark.parametrize("limit", ["broker", "listener", "descriptors"])
@pytest.mark.linux
async def test_connection_replaces_an_authenticated_one_only_after_its_login(
    harness: ServerHarness, limit: str
) -> None:
    limits = ConnectionLimits(max_connections=4) if limit == "broker" else ConnectionLimits()
    if limit == "listener":
        limits = ConnectionLimits(listener_overrides=(("sasl", ListenerLimits(max_connections=4)),))
    harness.max_sockets = 4 if limit == "descriptors" else sys.maxsize
    (bound,) = harness.open(SASL, limits=limits)
    heavy = [await harness.log_in(bound, "heavy") for _ in range(4)]
    for host in [2] * 30 + list(range(3, 33)):
        await harness.round_trip(await harness.connect(bound, source=f"127.0.0.{host}"), b"no login")
    assert all(await harness.list_open(heavy)) and harness.server.connection_count <= 20
    assert await harness.is_closed(await harness.log_in(bound, "heavy", "127.0.0.40")), "a new address gains nothing"
    assert all(await harness.list_open(heavy))
    light = await harness.log_in(bound, "light")
    assert await harness.list_open([*heavy, light]) == [True, True, True, False, True]


@pytest.mark.linux
async def test_anonymous_client_does_not_replace_an_authenticated_one(harness: ServerHarness) -> None:
    sasl, plaintext = harness.open(
        SASL, listener("OPEN"), inter_broker_listener_name="NONE", limits=ConnectionLimits(max_connections=4)
    )
    heavy = [await harness.log_in(sasl, "heavy") for _ in range(4)]
    assert await harness.is_closed(await harness.connect(plaintext, source="127.0.0.2"))
    assert all(await harness.list_open(heavy))


async def test_clients_leave_descriptors_for_the_inter_broker_listener(harness: ServerHarness) -> None:
    harness.max_sockets = 20
    sasl, inter_broker = harness.open(SASL, listener("PLAINTEXT"))
    heavy = [await harness.log_in(sasl, "heavy") for _ in range(20)]
    before = await harness.list_open(heavy)
    assert await harness.round_trip(await harness.connect(inter_broker), b"broker")
    assert await harness.list_open(heavy) == before


async def test_tenant_that_is_disconnected_for_pinned_files_is_reported(harness: ServerHarness, tmp_path: Path) -> None:
    [sasl] = harness.open(SASL)
    peers = [await harness.log_in(sasl, user) for user in ("heavy", "light")]
    heavy, limit = next(iter(harness.server)), harness.limits.pinned_files
    limit.resize(10)
    (path := tmp_path / "segment").write_bytes(b"x")
    for _ in range(10):
        file = PosixFileSystem(pinned_files=limit).open(str(path))
        heavy.send_queue.add([FileRegion(file, 0, 1)])
        file.close()
    harness.server.reclaim_resources()
    assert (limit.used, harness.limits.descriptors.last_hit_tenant) == (0, "User:heavy")
    assert await harness.list_open(peers) == [False, True]


async def test_address_is_the_tenant_only_before_a_login(harness: ServerHarness) -> None:
    sasl, plaintext = harness.open(SASL, listener())
    await harness.log_in(sasl, "alice")
    for bound in (sasl, plaintext):
        await harness.round_trip(await harness.connect(bound), b"hello")
    assert [each.context.tenant for each in harness.server] == ["User:alice", "127.0.0.1", "User:ANONYMOUS"]


async def test_warnings_name_the_clients_and_the_key(harness: ServerHarness) -> None:
    limits = harness.limits
    limits.responses.resize(1 << 20)
    [sasl] = harness.open(SASL, limits=ConnectionLimits(max_connections=5))
    peers = [await harness.log_in(sasl, "etl") for _ in range(5)]
    for index, connection in enumerate(harness.server):
        connection.context.client_id = f"job-{index}"
    harness.echo.execute = lambda data, context: [bytes(32 << 20)]
    await harness.round_trip(peers[3], b"hello")
    limits.log_warnings(0)
    memory, connections = limits.list_warnings(SUSTAINED_USAGE_MS)
    assert all(text in memory for text in ("User:etl", "job-3@127.0.0.1", "raise odradek.request.memory.bytes"))
    assert all(text in connections for text in ("User:etl", "job-4@127.0.0.1", "raise max.connections"))


@pytest.mark.linux
async def test_throttled_addresses_are_admitted_in_turn(harness: ServerHarness) -> None:
    (bound,) = harness.open(limits=ConnectionLimits(max_connection_creation_rate=1))
    harness.rates.record_listener_connection = lambda listener: 1
    for host in "1" * 20 + "2":  # without suspending, so that all are accepted together
        harness.peers.append(socket.create_connection(("127.0.0.1", bound.port), None, (f"127.0.0.{host}", 0)))
    await wait_until(lambda: harness.server.connection_count == 21)
    assert [connection.client_host for connection in harness.server].index("127.0.0.2") == 1


@pytest.mark.linux
async def test_slow_replacements_at_the_limit_do_not_share_an_event_loop_iteration(
    harness: ServerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    [bound] = harness.open(SASL, limits=ConnectionLimits(max_connections=1))
    for _ in range(GUARANTEED_PENDING_CONNECTIONS):
        assert await harness.round_trip(await harness.connect(bound), b"pending")
    monkeypatch.setattr(harness.scheduler, "now_ms", itertools.count(step=10).__next__)
    counts = [harness.server.accepted_count]
    harness.peers += [socket.create_connection(("127.0.0.1", bound.port), 5, ("127.0.0.2", 0)) for _ in range(4)]
    async with asyncio.timeout(5):
        while counts[-1] < counts[0] + 4:
            await asyncio.sleep(0)
            counts.append(harness.server.accepted_count)
    assert max(after - before for before, after in itertools.pairwise(counts)) == 1
