"""A connection over the TLS transport: record boundaries, buffered input, full sockets, regions and hostile peers."""

from __future__ import annotations

import asyncio
import gc
import random
import socket
import ssl
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from OpenSSL import SSL

from odradek.broker.network import tls_transport
from odradek.broker.network.connection import Connection, ConnectionResources
from odradek.broker.network.memory import RequestMemory, ResponseMemory
from odradek.broker.network.tls_transport import MAX_CONTROL_RECORDS, TlsAcceptor
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.tls import create_client_context
from odradek.broker.security.tls_server import ServerContext, TlsSession, create_server_context
from odradek.config.views import ListenerConfig
from odradek.testing.certificates import CertificateAuthority
from tests.support.faults.tls_records import RecordEncoder
from tests.support.harnesses.socket_peer import create_socket_pair
from tests.support.runner.waiting import settle, wait_until
from tests.unit.broker.network.test_connection import EchoDispatcher, FakePageLoader, frame

LISTENER = ListenerConfig("SSL", "SSL", "127.0.0.1", 9093, "127.0.0.1", 9093)
CA = CertificateAuthority()
SERVER = CA.issue_server()
SERVER_CONFIG = {
    "ssl.keystore.type": "PEM",
    "ssl.keystore.key": SERVER.key_pem(),
    "ssl.keystore.certificate.chain": SERVER.certificate_pem,
}
CLIENT_CONFIG = {"ssl.truststore.type": "PEM", "ssl.truststore.certificates": CA.certificate_pem}


class Server:
    """The broker's side of any number of TLS connections."""

    def __init__(self) -> None:
        self.echo = EchoDispatcher()
        self.failures: list[BaseException] = []
        self.tasks = TaskOwner("test", self.failures.append)
        self.page_loader = FakePageLoader()
        self.audit = AuditLog(time.monotonic_ns)
        self.requests, self.responses = ResourceLimit(), ResourceLimit()
        self.resources = ConnectionResources(
            self.echo,
            self.tasks,
            8 << 20,
            self.page_loader,
            lambda connection: None,
            request_memory=RequestMemory(self.requests),
            response_memory=ResponseMemory(self.responses),
        )
        self.acceptor = TlsAcceptor(
            listeners={"SSL": SimpleNamespace(context=create_server_context(SERVER_CONFIG), principal_mapper=None)},
            audit=self.audit,
            run_in_executor=asyncio.to_thread,
            limit=ResourceLimit(),
            timeout_ms=60_000,
            failure_delay_ms=0,
        )
        self.clients: list[Client] = []


class Client:
    """A TLS client whose ciphertext the test can split, delay or replace."""

    def __init__(
        self, server: Server, version: str = "TLSv1.3", keylog: Path | None = None, host: str = "127.0.0.1"
    ) -> None:
        self.socket, server_socket = create_socket_pair()
        self.socket.setblocking(False)
        server_socket.setblocking(False)
        server_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 20_000)
        transport = server.acceptor.create_transport(server_socket, server.resources.request_memory, host)
        self.connection = Connection(server.resources, transport, LISTENER, host, 1)
        transport.start_handshake(self.connection, server.tasks)
        self.connection.start()
        context = create_client_context(CLIENT_CONFIG | {"ssl.protocol": version})
        context.keylog_filename = keylog
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.ssl = context.wrap_bio(self.incoming, self.outgoing, server_hostname="localhost")
        server.clients.append(self)

    async def send_raw(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def receive_raw(self) -> None:
        data = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(self.socket, 65536), 20)
        assert data, "closed without close_notify"
        self.incoming.write(data)

    async def send_hello(self) -> None:
        with suppress(ssl.SSLWantReadError):
            self.ssl.do_handshake()
        await self.send_raw(self.outgoing.read())
        await self.receive_raw()

    async def handshake(self) -> Client:
        """Complete the handshake. With TLS 1.3, its last message is sent together with the first request."""
        while True:
            with suppress(ssl.SSLWantReadError):
                self.ssl.do_handshake()
                return self
            await self.send_raw(self.outgoing.read())
            await self.receive_raw()

    def encrypt(self, *records: bytes) -> bytes:
        for record in records:
            self.ssl.write(record)
        return self.outgoing.read()

    async def send(self, *records: bytes) -> None:
        await self.send_raw(self.encrypt(*records))

    async def receive(self, size: int) -> bytes:
        """Return `size` bytes, or fewer after close_notify."""
        received = bytearray()
        while len(received) < size:
            try:
                if not (data := self.ssl.read(size - len(received))):
                    break
                received += data
            except ssl.SSLWantReadError:
                await self.receive_raw()
        return bytes(received)

    async def echo(self, payload: bytes = b"hello") -> None:
        await self.send(frame(payload))
        assert await self.receive(4 + len(payload)) == frame(payload)


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    server = Server()
    yield server
    for client in server.clients:
        client.connection.close()
        client.socket.close()
    await server.tasks.close()
    assert not server.failures and not server.acceptor.handshakes.tenants
    assert server.requests.used == server.responses.used == 0


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
async def test_a_stream_split_at_every_byte_is_reassembled(server: Server, version: str) -> None:
    client = Client(server, version)
    send_raw: Callable[[bytes], Awaitable[None]] = client.send_raw

    async def send_bytewise(data: bytes) -> None:
        for byte in data:
            await send_raw(bytes([byte]))
            await asyncio.sleep(0)

    client.send_raw = send_bytewise
    await client.handshake()
    await client.echo()


@pytest.mark.parametrize("is_restricted", [False, True])
@pytest.mark.parametrize("max_record_bytes", [300, 50_000])
async def test_frames_of_any_size_survive_any_record_boundaries(
    server: Server, max_record_bytes: int, is_restricted: bool
) -> None:
    if is_restricted:  # each read then takes less than a record
        server.resources.request_memory.add_buffered(server.requests.maximum, "other")
    rng = random.Random(1)
    sizes = [rng.choice((0, 10, 5_000, 16_380, 140_000, 600_000)) for _ in range(30)]
    stream = b"".join(frame(b"-" + rng.randbytes(size)) for size in sizes)
    records, position = [], 0
    while position < len(stream):
        records.append(stream[position : position + rng.randint(1, max_record_bytes)])
        position += len(records[-1])
    client = await Client(server).handshake()
    _, received = await asyncio.gather(client.send(*records), client.receive(len(stream)))
    assert received == stream
    if is_restricted:
        server.resources.request_memory.add_buffered(-server.requests.maximum, "other")


async def test_a_request_in_the_last_record_of_a_large_frame_needs_no_more_input(server: Server) -> None:
    client = await Client(server).handshake()
    await client.send(frame(b"silent" + bytes(500_000)) + frame(b"hello"))
    assert await client.receive(9) == frame(b"hello")


@pytest.mark.parametrize("ending", ["close_notify", "eof", "truncated record", "forged record"])
async def test_requests_before_the_end_of_the_stream_are_processed(server: Server, ending: str) -> None:
    client = await Client(server).handshake()
    requests = [b"silent%d" % number for number in range(500)]
    data = client.encrypt(*map(frame, requests))
    if ending == "close_notify":
        with suppress(ssl.SSLWantReadError):
            client.ssl.unwrap()
        data += client.outgoing.read()
    elif ending != "eof":
        record = client.encrypt(frame(b"lost"))
        data += record[:-1] + (bytes([record[-1] ^ 1]) if ending == "forged record" else b"")
    await client.send_raw(data)
    if ending in ("eof", "truncated record"):
        client.socket.close()
    await wait_until(lambda: client.connection.closed)
    assert server.echo.seen == requests


@pytest.mark.parametrize("is_cached", [True, False])
async def test_regions_reach_a_slow_reader(server: Server, monkeypatch: pytest.MonkeyPatch, is_cached: bool) -> None:
    monkeypatch.setattr("odradek.broker.network.send_queue.is_resident", lambda *_: is_cached)
    client = await Client(server).handshake()
    await client.send(frame(b"file1500000"), frame(b"hello"), frame(b"file10"))
    await wait_until(lambda: server.responses.used >= tls_transport.CHUNK_BYTES)  # the ciphertext is accounted for
    received = await client.receive(1_500_008 + 9 + 18)
    large, small = server.echo.regions
    assert received == frame(b"head" + large.content) + frame(b"hello") + frame(b"head" + small.content)
    await wait_until(lambda: large.released == small.released == 1)
    assert bool(server.page_loader.loaded) is not is_cached


async def test_the_broker_closes_with_close_notify(server: Server) -> None:
    client = await Client(server).handshake()
    await client.send(frame(b"hello"), frame(b"close"))
    assert await client.receive(100) == frame(b"hello")


async def test_key_updates_work_but_a_flood_closes_the_connection(server: Server, tmp_path: Path) -> None:
    client = await Client(server, keylog=tmp_path / "keys").handshake()
    await client.send()
    writer = RecordEncoder(tmp_path / "keys")
    for _ in range(2 * MAX_CONTROL_RECORDS):
        await client.send_raw(writer.key_update() + writer.record(frame(b"hello")))
        assert await client.receive(9) == frame(b"hello")
    flood = b"".join(writer.key_update() for _ in range(MAX_CONTROL_RECORDS + 1))
    await client.send_raw(flood + writer.record(frame(b"late")))
    await wait_until(lambda: client.connection.closed)
    assert b"late" not in server.echo.seen


async def test_renegotiation_is_refused(server: Server) -> None:
    context = SSL.Context(SSL.TLS_CLIENT_METHOD)
    context.set_max_proto_version(SSL.TLS1_2_VERSION)
    client, session = Client(server), SSL.Connection(context)
    session.set_connect_state()
    for _ in range(2):
        with suppress(SSL.WantReadError):
            session.do_handshake()
        await client.send_raw(session.bio_read(65536))
        await client.receive_raw()
        session.bio_write(client.incoming.read())
    session.do_handshake()
    session.renegotiate()
    with suppress(SSL.WantReadError):
        session.do_handshake()
    await client.send_raw(session.bio_read(65536))
    client.socket.shutdown(socket.SHUT_WR)
    await client.receive_raw()
    session.bio_write(client.incoming.read())
    with pytest.raises(SSL.Error, match="no renegotiation"):
        session.do_handshake()


@pytest.mark.parametrize("version", ["TLSv1.2", "TLSv1.3"])
async def test_sessions_are_not_resumed(server: Server, version: str) -> None:
    first, second = await Client(server, version).handshake(), Client(server)
    await first.echo()
    second.ssl = first.ssl.context.wrap_bio(
        second.incoming, second.outgoing, server_hostname="localhost", session=first.ssl.session
    )
    await (await second.handshake()).echo()
    assert not second.ssl.session_reused


async def test_a_malformed_handshake_is_not_a_failure_of_the_executor(server: Server) -> None:
    calls = []

    def run_in_executor(step: Callable[[], object]) -> asyncio.Task[object]:
        calls.append(asyncio.create_task(asyncio.to_thread(step)))
        return calls[-1]

    server.acceptor.run_in_executor = run_in_executor
    client = Client(server)
    await client.send_raw(b"\x16" + bytes(100))
    await wait_until(lambda: client.connection.closed)
    assert [call.exception() for call in calls] == [None]


@pytest.mark.parametrize("ending", ["forged record", "disconnect", "close"])
async def test_a_failed_handshake_is_freed_without_garbage_collection(
    server: Server, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    sessions: weakref.WeakSet[TlsSession] = weakref.WeakSet()

    def create_session(context: ServerContext) -> TlsSession:
        sessions.add(session := TlsSession(context))
        return session

    monkeypatch.setattr(tls_transport, "TlsSession", create_session)
    executors = Executors()
    server.acceptor.run_in_executor = partial(executors.run, Pool.DEDICATED)
    server.acceptor.failure_delay_ms = 3_600_000
    gc.disable()
    try:
        client = Client(server)
        await client.send_hello()
        assert sessions
        if ending == "forged record":
            await client.send_raw(b"\x17\x03\x03\x00\x20" + bytes(32))
        else:
            (client.socket if ending == "disconnect" else client.connection).close()
        await wait_until(lambda: not sessions)
    finally:
        gc.enable()
        executors.close()


async def queue_hello(server: Server) -> Client:
    """Return a client whose hello the broker has received, but cannot process yet."""
    server.acceptor.first_steps.limit.resize(1)
    await server.acceptor.first_steps.acquire("other")
    client = Client(server)
    with suppress(ssl.SSLWantReadError):
        client.ssl.do_handshake()
    await client.send_raw(client.outgoing.read())
    await wait_until(lambda: server.requests.used)
    return client


async def test_time_in_the_handshake_queue_does_not_count(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    get_time = loop.time
    queued, silent = await queue_hello(server), Client(server)
    await asyncio.sleep(0)  # starts the deadline of the silent client
    monkeypatch.setattr(loop, "time", lambda: get_time() + 61)
    await wait_until(lambda: silent.connection.closed)
    server.acceptor.first_steps.release("other")
    await (await queued.handshake()).echo()


async def test_nothing_is_signed_for_a_client_that_has_left_the_queue(server: Server) -> None:
    client = await queue_hello(server)
    client.socket.shutdown(socket.SHUT_WR)
    server.acceptor.first_steps.release("other")
    await wait_until(lambda: client.connection.closed)
    assert client.socket.recv(1) == b""


async def test_too_many_handshakes_abort_the_oldest_of_the_heaviest_address(server: Server) -> None:
    server.acceptor.handshakes.limit.resize(3)
    neighbour = Client(server, host="127.0.0.2")
    established = await Client(server).handshake()
    await established.echo()
    silent, oldest, *others = (Client(server) for _ in range(4))
    for client in (neighbour, oldest, *others):
        await client.send_hello()
    await wait_until(lambda: oldest.connection.closed)
    for client in (established, neighbour, *others, silent):
        await (await client.handshake()).echo()


@pytest.mark.parametrize(
    "data",
    [
        frame(b"plaintext request"),
        b"\x16\x03\x01\xff\xff",
        b"\x16\x03\x01\x00\x04junk",
        b"\x16\x03\x01\x00\x04\x01\x01\xff\xff" + (b"\x16\x03\x01\x40\x00" + bytes(16_384)) * 4,
    ],
    ids=["plaintext", "oversized record", "junk", "oversized hello"],
)
async def test_an_invalid_handshake_is_closed_and_audited(server: Server, data: bytes) -> None:
    client = Client(server)
    await client.send_raw(data)
    await wait_until(lambda: client.connection.closed)
    assert server.audit.failed_logins == {("SSL", "SSL", False): 1} and not server.echo.seen


async def test_a_port_probe_is_not_a_failed_login(server: Server) -> None:
    client = Client(server)
    client.socket.close()
    await wait_until(lambda: client.connection.closed)
    assert not server.audit.failed_logins


@pytest.mark.parametrize("iterations", range(8))
async def test_a_connection_can_be_closed_at_any_point_of_the_handshake(server: Server, iterations: int) -> None:
    client = Client(server)
    with suppress(ssl.SSLWantReadError):
        client.ssl.do_handshake()
    client.socket.send(client.outgoing.read())
    await settle(iterations)
    client.connection.close()
    await (await Client(server).handshake()).echo()  # it reuses the descriptor
