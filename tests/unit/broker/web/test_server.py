"""The HTTP server: metrics, health and readiness routes, invalid requests and resource limits."""

from __future__ import annotations

import asyncio
import gc
import gzip
import logging
import select
import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry, Gauge

from odradek.broker.monitoring.metrics.endpoint import accepts_gzip, gzip_compress
from odradek.broker.monitoring.metrics.prometheus_adapter import negotiate_format
from odradek.broker.network.memory import ResponseMemory
from odradek.broker.network.transport import PlaintextTransport, Transport
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.quota.rates import QuotaWindows
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.web import application, server
from odradek.broker.web.application import MAX_TARGET_LENGTH, HttpApplication
from odradek.broker.web.health import NOT_FOUND_HINT, metrics_and_health_routes
from odradek.broker.web.server import (
    HttpError,
    HttpPeer,
    HttpRequest,
    HttpResponse,
    HttpRoute,
    HttpServer,
    HttpUser,
    text_response,
)
from odradek.broker.web.stream import MAX_HEADER_BYTES

MAX_CONNECTIONS = ResourceLimits().http_connections.maximum
OTHER_HOST = "127.0.0.2"
LARGE_BODY = bytes(16 * 1024 * 1024)
"""Larger than the kernel's socket buffers."""
TIMEOUT_S = 30.0


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the server's timeouts so that they cannot cause disconnects on a slow machine."""
    for name in ("server.HEADER", "server.SLOT", "application.BODY", "application.SEND"):
        monkeypatch.setattr(f"odradek.broker.web.{name}_TIMEOUT_S", 2 * TIMEOUT_S)


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - limits have no events
            await asyncio.sleep(0.001)


def connect_stalled_client(port: int) -> socket.socket:
    """Connect a client that never reads."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect(("127.0.0.1", port))
    return connection


async def wait_for_reset(connection: socket.socket) -> None:
    """Wait until the server resets a connection."""
    poller = select.epoll()
    poller.register(connection, select.EPOLLHUP)
    assert await asyncio.to_thread(poller.poll, TIMEOUT_S)
    poller.close()


class HttpHarness:
    def __init__(self) -> None:
        registry = CollectorRegistry()
        Gauge("some_gauge", "A number", registry=registry).set(7)
        self.not_ready_reason = ""
        self.limits = limits = ResourceLimits()
        self.quotas = ConnectionRateQuotas(QuotaWindows(2, 1000), lambda: 0, ["KAFKA"], "KAFKA")
        self.slots = slots = FairSemaphore(16)
        routes = [
            *metrics_and_health_routes(self.scrape, lambda: self.not_ready_reason),
            HttpRoute("/", self.echo, slots),
            HttpRoute("/under/*/*", self.echo, slots),
            HttpRoute("/form", self.echo_body, slots, ("POST",)),
            HttpRoute("/broken", self.fail, slots),
            HttpRoute("/held", self.respond_when_allowed, slots, ("GET", "POST")),
            HttpRoute("/large", self.respond_large, slots),
        ]
        served = HttpApplication(routes, limits=limits, not_found_hint=NOT_FOUND_HINT, gate=self, path_prefix="/a/b")
        self.load = mock.Mock(return_value=served.serve)
        self.server = HttpServer(
            self.load, limits=limits, response_memory=ResponseMemory(limits.responses), rate_quotas=self.quotas
        )
        self.clients: list[socket.socket | asyncio.StreamWriter] = []
        self.on_read: Callable[[socket.socket], object] = lambda sock: None
        self.registry = registry
        self.port = 0
        self.may_respond = asyncio.Event()
        self.received_paths: asyncio.Queue[str] = asyncio.Queue()

    async def open_transport(self, sock: socket.socket, peer: HttpPeer) -> tuple[Transport, HttpPeer]:
        transport = PlaintextTransport(sock)
        transport.recv_into = lambda target: (self.on_read(sock), sock.recv_into(target))[1]
        return transport, peer

    async def admit(self, path: str, authorization: str, peer: HttpPeer) -> HttpUser:
        if authorization == "slow":
            await self.may_respond.wait()
        if authorization == "wrong":
            raise HttpError("401 Unauthorized", "login failed")
        return HttpUser(f"User:{authorization or 'ANONYMOUS'}", peer.host)

    def flood(self, request: bytes, count: int) -> None:
        """Send requests from another address without reading the responses."""
        for _ in range(count):
            self.clients.append(socket.create_connection(("127.0.0.1", self.port), source_address=(OTHER_HOST, 0)))
            self.clients[-1].sendall(request)

    async def scrape(self, accept: str, accept_encoding: str) -> tuple[str, bytes, bool]:
        exposition_format = negotiate_format(accept)
        is_gzip = accepts_gzip(accept_encoding)
        body = exposition_format.encode(self.registry)
        return exposition_format.content_type, gzip_compress(body) if is_gzip else body, is_gzip

    async def echo(self, request: HttpRequest) -> HttpResponse:
        return text_response(f"{request.path_arguments} {request.query}")

    async def echo_body(self, request: HttpRequest) -> HttpResponse:
        return text_response(request.body.decode())

    async def fail(self, request: HttpRequest) -> HttpResponse:
        raise ValueError("internal detail")

    async def respond_when_allowed(self, request: HttpRequest) -> HttpResponse:
        self.received_paths.put_nowait(request.path)
        await self.may_respond.wait()
        return (
            HttpResponse("200 OK", "text/plain", LARGE_BODY) if request.query == "large" else text_response("released")
        )

    async def respond_large(self, request: HttpRequest) -> HttpResponse:
        self.received_paths.put_nowait(request.path)
        return HttpResponse("200 OK", "application/octet-stream", LARGE_BODY)

    async def send(self, request: bytes) -> tuple[bytes, dict[bytes, bytes], bytes]:
        """Send raw bytes and return the status line, headers and body."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        writer.write(request)
        response = await asyncio.wait_for(reader.read(), TIMEOUT_S)
        writer.close()
        head, _, body = response.partition(b"\r\n\r\n")
        status, *lines = head.split(b"\r\n")
        headers = dict(line.split(b": ", 1) for line in lines)
        return status, headers, body

    async def get(self, path: str, *headers: str) -> tuple[bytes, dict[bytes, bytes], bytes]:
        return await self.send(
            "\r\n".join((f"GET {path} HTTP/1.1", "Host: x", "Connection: close", *headers, "", "")).encode()
        )


@pytest.fixture
async def harness() -> AsyncIterator[HttpHarness]:
    harness = HttpHarness()
    harness.port = await harness.server.open("127.0.0.1", 0)
    yield harness
    await harness.server.close()
    for client in harness.clients:
        client.close()
    assert not [limit.name for limit in (*harness.limits, harness.limits.http_bodies) if limit.used]
    assert not (harness.slots.limit.used or harness.limits.responses.used or harness.server.idle_connections)


async def test_metrics_are_served_as_text(harness: HttpHarness) -> None:
    status, headers, body = await harness.get("/metrics")
    assert status == b"HTTP/1.1 200 OK"
    assert headers[b"Content-Type"].startswith(b"text/plain; version=")
    assert int(headers[b"Content-Length"]) == len(body)
    assert b"\nsome_gauge 7.0\n" in body


@pytest.mark.parametrize("accepted", ["gzip", "deflate, GZIP;q=1.0, *;q=0.5"])
async def test_response_is_gzipped_when_accepted(harness: HttpHarness, accepted: str) -> None:
    _, headers, body = await harness.get("/metrics", f"Accept-Encoding: {accepted}")
    assert (headers[b"Content-Encoding"], headers[b"Vary"]) == (b"gzip", b"Accept-Encoding")
    assert int(headers[b"Content-Length"]) == len(body)
    assert b"\nsome_gauge 7.0\n" in gzip.decompress(body)


@pytest.mark.parametrize("accepted", ["identity", "gzip;q=0", "gzip; q=0.0, br", ""])
async def test_response_is_uncompressed_when_gzip_not_accepted(harness: HttpHarness, accepted: str) -> None:
    _, headers, body = await harness.get("/metrics", f"Accept-Encoding: {accepted}")
    assert b"Content-Encoding" not in headers and b"\nsome_gauge 7.0\n" in body


async def test_openmetrics_is_served_when_requested(harness: HttpHarness) -> None:
    _, headers, body = await harness.get("/metrics?x=1", "accept: application/openmetrics-text; version=1.0.0")
    assert headers[b"Content-Type"].startswith(b"application/openmetrics-text")
    assert body.endswith(b"# EOF\n")


@pytest.mark.parametrize("version", ["banana", "1.x.0", "", "\u00b2"])
async def test_invalid_format_version_is_tolerated(harness: HttpHarness, version: str) -> None:
    status, _, body = await harness.get("/metrics", f"Accept: application/openmetrics-text; version={version}")
    assert status == b"HTTP/1.1 200 OK"
    assert b"\nsome_gauge 7.0\n" in body


async def test_healthz_succeeds_while_readyz_reports_reason(harness: HttpHarness) -> None:
    harness.not_ready_reason = "log recovery"
    assert (await harness.get("/healthz"))[0] == b"HTTP/1.1 200 OK"
    status, _, body = await harness.get("/readyz")
    assert (status, body) == (b"HTTP/1.1 503 Service Unavailable", b"not ready: log recovery\n")
    harness.not_ready_reason = ""
    status, _, body = await harness.get("/readyz")
    assert (status, body) == (b"HTTP/1.1 200 OK", b"ready\n")


async def test_head_returns_length_without_body(harness: HttpHarness) -> None:
    status, headers, body = await harness.send(b"HEAD /metrics HTTP/1.0\r\n\r\n")
    assert status == b"HTTP/1.1 200 OK"
    assert int(headers[b"Content-Length"]) > 0
    assert body == b""


@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        (b"GET /elsewhere HTTP/1.1", b"404"),
        (b"GET  HTTP/1.1", b"400"),
        (b"GET * HTTP/1.1", b"404"),
        (b"GET http://x/elsewhere HTTP/1.1", b"404"),
        (b"GET ftp://x/metrics HTTP/1.1", b"404"),
        (b"POST /metrics HTTP/1.1", b"405"),
        (b"BREW /metrics HTTP/1.1", b"405"),
        (b"nonsense", b"400"),
        (b"GET /?" + b"x" * MAX_TARGET_LENGTH + b" HTTP/1.1", b"414"),
    ],
)
async def test_invalid_requests_are_rejected(harness: HttpHarness, request_line: bytes, status: bytes) -> None:
    line, _, _ = await harness.send(request_line + b"\r\nHost: x\r\n\r\n")
    assert line.split()[1] == status


@pytest.mark.parametrize("prefix", ["", "/a/b", "http://x/a/b"])
async def test_route_receives_undecoded_arguments(harness: HttpHarness, prefix: str) -> None:
    assert (await harness.get(f"{prefix}/under/a%2Fb/c?q=%41"))[2] == b"['a%2Fb', 'c'] q=%41\n"
    assert (await harness.get(f"{prefix or '/'}?q"))[2] == b"[] q\n"
    assert (await harness.get("/under"))[0] == b"HTTP/1.1 404 Not Found"


async def test_responses_have_security_headers(harness: HttpHarness) -> None:
    for path in ("/metrics", "/healthz", "/elsewhere"):
        _, headers, _ = await harness.get(path)
        assert headers[b"Cache-Control"] == b"no-store"
        assert headers[b"X-Content-Type-Options"] == b"nosniff"
        assert headers[b"Referrer-Policy"] == b"same-origin"
        assert headers[b"Content-Security-Policy"] == b"default-src 'none'; frame-ancestors 'none'"


async def test_handler_exception_returns_500_and_is_logged(
    harness: HttpHarness, caplog: pytest.LogCaptureFixture
) -> None:
    status, _, body = await harness.get("/broken")
    assert status == b"HTTP/1.1 500 Internal Server Error"
    assert b"internal detail" not in body
    assert "http request failed method=GET target='/broken'" in caplog.text


@pytest.mark.parametrize("target", ["http://x/healthz", "HTTP://x:1/healthz?a=http://b/"])
async def test_absolute_form_target_is_accepted(harness: HttpHarness, target: str) -> None:
    assert (await harness.get(target))[2] == b"ok\n"


async def test_unsupported_method_returns_allow_header(harness: HttpHarness) -> None:
    _, headers, _ = await harness.send(b"POST /metrics HTTP/1.0\r\n\r\n")
    assert headers[b"Allow"] == b"GET, HEAD"
    assert b"Allow" not in (await harness.get("/metrics"))[1]


@pytest.mark.parametrize(
    ("rest", "status", "body"),
    [
        (b"Content-Length: 4\r\n\r\na=bc", b"200", b"a=bc\n"),
        (b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n", b"200", b"a\n"),
        (b"Content-Length: 5\r\n\r\na=bcd", b"413", b"the request body exceeds 4 bytes\n"),
        (b"Transfer-Encoding: chunked\r\n\r\n5\r\na=bcd\r\n0\r\n\r\n", b"413", b"the request body exceeds 4 bytes\n"),
    ],
)
async def test_form_body_is_limited(
    harness: HttpHarness, monkeypatch: pytest.MonkeyPatch, rest: bytes, status: bytes, body: bytes
) -> None:
    monkeypatch.setattr(application, "MAX_BODY_BYTES", 4)
    line, _, received = await harness.send(b"POST /form HTTP/1.1\r\nHost: x\r\nConnection: close\r\n" + rest)
    assert (line.split()[1], received) == (status, body)


async def test_slow_form_is_dropped_after_timeout(harness: HttpHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(application, "BODY_TIMEOUT_S", 0.05)
    assert await harness.send(b"POST /held HTTP/1.0\r\nContent-Length: 2\r\n\r\na") == (b"", {}, b"")
    assert harness.received_paths.empty()


async def test_close_cancels_running_form_without_logging(
    harness: HttpHarness, caplog: pytest.LogCaptureFixture
) -> None:
    request = asyncio.ensure_future(harness.send(b"POST /held HTTP/1.0\r\n\r\n"))
    await harness.received_paths.get()
    await harness.server.close()
    assert await request == (b"", {}, b"")
    assert not caplog.records


async def test_oversized_headers_return_431(harness: HttpHarness) -> None:
    status, _, _ = await harness.send(b"GET / HTTP/1.1\r\nX: " + b"x" * (2 * MAX_HEADER_BYTES))
    assert status == b"HTTP/1.1 431 Request Header Fields Too Large"
    assert (await harness.get("/healthz"))[0] == b"HTTP/1.1 200 OK"


async def test_connection_limit_evicts_oldest_idle_client(harness: HttpHarness) -> None:
    idle_clients = [await asyncio.open_connection("127.0.0.1", harness.port) for _ in range(MAX_CONNECTIONS)]
    assert (await harness.get("/healthz"))[0] == b"HTTP/1.1 200 OK"
    assert await asyncio.wait_for(idle_clients[0][0].read(), TIMEOUT_S) == b""
    idle_clients[1][1].write(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert b"ok" in await asyncio.wait_for(idle_clients[1][0].read(), TIMEOUT_S)
    for _, writer in idle_clients:
        writer.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack", [b"", b"GET /held HTTP/1.0\r\n\r\n", b"GET / HTTP/1.0\r\nAuthorization: slow\r\n\r\n"]
)
@pytest.mark.linux
async def test_flood_does_not_keep_other_tenants_out(harness: HttpHarness, attack: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)  # the oldest idle connection
    harness.flood(attack, 2 * MAX_CONNECTIONS)
    for path in ("/", "/metrics", "/readyz") * 10:
        assert (await harness.get(path, "Authorization: ann"))[0] == b"HTTP/1.1 200 OK"
    assert harness.limits.http_connections.last_hit_tenant == OTHER_HOST
    writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert (await reader.read()).endswith(b"ok\n")
    writer.close()


@pytest.mark.linux
async def test_connection_limit_evicts_from_the_larger_of_two_similar_tenants(harness: HttpHarness) -> None:
    limit = harness.limits.http_connections
    limit.resize(10)
    harness.clients += (connect_stalled_client(harness.port) for _ in range(2))
    harness.flood(b"", 9)
    await wait_until(lambda: limit.hit_count)
    assert limit.used_by_tenant == {"127.0.0.1": 2, OTHER_HOST: 8}


@pytest.mark.linux
async def test_wait_for_a_slot_times_out(harness: HttpHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "SLOT_TIMEOUT_S", 0.01)
    harness.slots.limit.resize(1)
    harness.flood(b"GET /held HTTP/1.0\r\n\r\n", 1)
    await harness.received_paths.get()
    assert [(await harness.get(path))[0].split()[1] for path in ("/", "/metrics")] == [b"429", b"200"]


async def test_burst_above_the_connection_limit_waits_in_the_backlog(harness: HttpHarness) -> None:
    harness.limits.http_connections.resize(4)
    harness.server.max_backlog_wait_s = TIMEOUT_S
    responses = await asyncio.gather(*(harness.get("/") for _ in range(30)))
    assert {status for status, _, _ in responses} == {b"HTTP/1.1 200 OK"}
    assert harness.limits.http_connections.hit_count


async def test_silent_clients_are_evicted_after_the_backlog_wait(harness: HttpHarness) -> None:
    harness.limits.http_connections.resize(4)
    harness.server.max_backlog_wait_s = 0.02
    harness.clients += (connect_stalled_client(harness.port) for _ in range(30))
    assert (await harness.get("/healthz"))[2] == b"ok\n"


class PooledClient:
    """A client that reuses its connection."""

    async def connect(self, harness: HttpHarness) -> PooledClient:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", harness.port)
        harness.clients.append(self.writer)
        return self

    async def get(self, path: str = "/", user: str = "") -> bytes:
        """Return the head of the response."""
        self.writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\nAuthorization: {user}\r\n\r\n".encode())
        head = await self.reader.readuntil(b"\r\n\r\n")
        await self.reader.readexactly(int(head.partition(b"Content-Length:")[2].split()[0]))
        return head

    async def is_disconnected(self) -> bool:
        return await asyncio.wait_for(self.reader.read(), TIMEOUT_S) == b""


async def test_every_request_of_a_connection_is_authenticated(harness: HttpHarness) -> None:
    client = await PooledClient().connect(harness)
    for path in ("/", "/large", "/metrics"):
        head = await client.get(path, "ann")
        assert b" 200 " in head and b"close" not in head
    assert not harness.limits.responses.used
    head = await client.get(user="wrong")
    assert b" 401 " in head and b"Connection: close" in head
    assert await client.is_disconnected()


async def test_pipelined_requests_are_served_in_order(harness: HttpHarness) -> None:
    post = b"POST /form HTTP/1.1\r\nHost: x\r\nContent-Length: 4\r\n\r\n<%02d>"
    _, _, rest = await harness.send(b"".join(post % n for n in range(50)) + b"GET / HTTP/1.0\r\n\r\n")
    assert [int(part[:2]) for part in rest.split(b"<")[1:]] == list(range(50))


async def test_pipelined_request_waits_until_the_previous_response_is_sent(harness: HttpHarness) -> None:
    with connect_stalled_client(harness.port) as connection:
        connection.sendall(b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n" * 2)
        await harness.received_paths.get()
        for _ in range(5):
            await harness.get("/healthz")
        assert harness.received_paths.empty()


async def test_body_of_a_rejected_request_is_not_taken_for_a_request(harness: HttpHarness) -> None:
    hidden = b"GET /healthz HTTP/1.0\r\n\r\n"
    head = b"POST /form HTTP/1.1\r\nHost: x\r\nAuthorization: wrong\r\nContent-Length: %d\r\n\r\n" % len(hidden)
    assert (await harness.send(head + hidden))[2] == b"login failed\n"


@pytest.mark.parametrize(
    ("constant", "sent"), [("IDLE_TIMEOUT_S", b""), ("MAX_CONNECTION_AGE_S", b""), ("HEADER_TIMEOUT_S", b"GET")]
)
async def test_reused_connection_times_out(
    harness: HttpHarness, monkeypatch: pytest.MonkeyPatch, constant: str, sent: bytes
) -> None:
    client = await PooledClient().connect(harness)
    await wait_until(lambda: harness.limits.http_connections.used)
    monkeypatch.setattr(server, constant, 0)
    await client.get()
    client.writer.write(sent)
    with suppress(ConnectionResetError):
        assert await client.is_disconnected()


@pytest.mark.slow
async def test_wait_for_a_turn_does_not_count_towards_the_timeout(
    harness: HttpHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await PooledClient().connect(harness)
    await client.get()
    monkeypatch.setattr(server, "HEADER_TIMEOUT_S", 1.0)
    async with harness.server.turns.hold(OTHER_HOST):
        response = asyncio.create_task(client.get())
        await asyncio.sleep(1.1)
    assert b" 200 " in await response


async def test_connection_between_requests_is_evicted_first(harness: HttpHarness) -> None:
    harness.limits.http_connections.resize(4)
    new, idle = [await PooledClient().connect(harness) for _ in range(2)]
    await idle.get(user="ann")
    await wait_until(lambda: harness.server.idle_connections)
    harness.clients += (connect_stalled_client(harness.port) for _ in range(3))
    assert await idle.is_disconnected()
    assert b" 200 " in await new.get()


async def test_more_pooled_clients_than_connections_are_served_without_eviction(harness: HttpHarness) -> None:
    pooled = []
    for _ in range(2 * MAX_CONNECTIONS):
        client = await PooledClient().connect(harness)
        if b"Connection: close" in await client.get():
            client.writer.close()
        else:
            pooled.append(client)
    assert len(pooled) > MAX_CONNECTIONS // 2
    for client in pooled:
        assert b" 200 " in await client.get()


@pytest.mark.linux
async def test_request_bodies_are_limited_per_principal(harness: HttpHarness) -> None:
    harness.limits.http_bodies.resize(100)
    head = b"POST /form HTTP/1.0\r\nAuthorization: %s\r\nContent-Length: %d\r\n\r\n"
    harness.flood(head % (b"eve", 90), 1)
    await wait_until(lambda: harness.limits.http_bodies.used == 90)
    assert [(await harness.send(head % (user, 1) + b"x"))[0].split()[1] for user in (b"eve", b"ann")] == [
        b"429",
        b"200",
    ]


@pytest.mark.parametrize("sent_bytes", [0, 1_100_000])
@pytest.mark.parametrize(
    ("path", "user", "status"),
    [(b"/missing", b"ann", b"404"), (b"/", b"ann", b"405"), (b"/form", b"wrong", b"401"), (b"/form", b"ann", b"413")],
)
async def test_request_is_rejected_before_its_body_is_read(
    harness: HttpHarness, path: bytes, user: bytes, status: bytes, sent_bytes: int
) -> None:
    head = b"POST %s HTTP/1.1\r\nHost: x\r\nAuthorization: %s\r\n" % (path, user)
    line, _, _ = await harness.send(
        head + b"Expect: 100-continue\r\nContent-Length: 1100000\r\n\r\n" + bytes(sent_bytes)
    )
    assert line.split()[1] == status


async def test_connection_rate_quota_is_shared_and_spares_probes(harness: HttpHarness) -> None:
    harness.quotas.update_quotas({(("ip", None),): {"connection_creation_rate": 100}})
    for _ in range(99):
        harness.quotas.record_ip_connection("KAFKA", "127.0.0.1")
    guess = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: keep-alive\r\nAuthorization: wrong\r\n\r\n"
    assert (await harness.send(guess * 5))[2] == b"login failed\n", "a connection allows one guess"
    assert (await harness.send(guess))[0].split()[1] == b"429"
    assert harness.quotas.record_ip_connection("KAFKA", "127.0.0.1")
    assert (await harness.get("/healthz"))[2] == b"ok\n"


@pytest.mark.slow
@pytest.mark.linux
async def test_connections_are_read_in_turn(harness: HttpHarness) -> None:
    reads: list[socket.socket] = []
    harness.on_read, seen = reads.append, set()
    harness.flood(b"POST /form HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 500, 30)
    while len(seen) < 30:
        await asyncio.sleep(0)
        assert len(set(reads)) <= 2  # the end of one turn and the start of the next
        seen.update(reads)
        reads.clear()


@pytest.mark.parametrize("padding_bytes", [0, 2500])
async def test_half_close_does_not_lose_the_response(harness: HttpHarness, padding_bytes: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    writer.write(b"GET /large HTTP/1.0\r\nX: %s\r\n\r\n" % (b"x" * padding_bytes))
    writer.write_eof()
    assert len(await reader.read()) > len(LARGE_BODY)
    writer.close()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="needs IPv6")
@pytest.mark.parametrize("loopback", ["::1", "::ffff:127.0.0.1"])
async def test_wildcard_address_accepts_ipv4_and_ipv6(
    harness: HttpHarness, monkeypatch: pytest.MonkeyPatch, loopback: str
) -> None:
    bind, host = socket.socket.bind, loopback.removeprefix("::ffff:")
    monkeypatch.setattr(socket.socket, "bind", lambda sock, _: bind(sock, (loopback, 0)))  # tests use only loopback
    await harness.server.close()
    with socket.create_connection((host, await harness.server.open("0.0.0.0", 0))):
        await wait_until(lambda: harness.limits.http_connections.used_by_tenant == {host: 1})


@pytest.mark.linux
async def test_stalled_client_is_dropped_after_timeout(harness: HttpHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(application, "SEND_TIMEOUT_S", 0.05)
    with connect_stalled_client(harness.port) as connection:
        connection.sendall(b"GET /large HTTP/1.0\r\n\r\n")
        await wait_for_reset(connection)


@pytest.mark.linux
async def test_stalled_client_is_dropped_at_response_memory_limit(harness: HttpHarness) -> None:
    harness.limits.responses.resize(len(LARGE_BODY) // 2)
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)  # older, but has no unsent bytes
    with connect_stalled_client(harness.port) as first, connect_stalled_client(harness.port) as second:
        first.sendall(b"GET /large HTTP/1.0\r\n\r\n")
        await harness.received_paths.get()
        second.sendall(b"GET /large HTTP/1.0\r\n\r\n")
        await wait_for_reset(first)
        assert not second.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
    assert b"ok" in await asyncio.wait_for(reader.read(), TIMEOUT_S)
    writer.close()


async def test_client_disconnect_does_not_affect_others(harness: HttpHarness) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    writer.write(b"GET /met")
    writer.close()
    await writer.wait_closed()
    assert (await harness.get("/healthz"))[0] == b"HTTP/1.1 200 OK"


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["closed before", "closed during", "timeout"])
@pytest.mark.linux
async def test_response_is_freed_without_garbage_collection(
    harness: HttpHarness, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    if ending == "timeout":
        monkeypatch.setattr(application, "SEND_TIMEOUT_S", 0.01)
    gc.disable()
    references_before = sys.getrefcount(LARGE_BODY)
    try:
        with connect_stalled_client(harness.port) as connection:
            connection.sendall(b"GET /held?large HTTP/1.0\r\n\r\n")
            await harness.received_paths.get()
            (task,) = (each for each in asyncio.all_tasks() if "HttpServer._serve" in repr(each.get_coro()))
            harness.may_respond.set()
            if ending == "closed before":
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            else:
                await asyncio.to_thread(connection.recv, 1)
            if ending == "timeout":
                await wait_for_reset(connection)
        await asyncio.wait([task])
        await asyncio.sleep(0)
        references_after = sys.getrefcount(LARGE_BODY)  # in an assertion, pytest would add a reference
        assert references_after == references_before
    finally:
        gc.enable()


async def test_close_drops_incomplete_request_without_logging(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = HttpHarness()
    harness.port = await harness.server.open("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    writer.write(b"GET /metrics")
    await harness.get("/healthz")  # ensures that the earlier connection has been accepted
    await harness.server.close()
    assert await asyncio.wait_for(reader.read(), TIMEOUT_S) == b""
    writer.close()
    await asyncio.sleep(0)
    assert not caplog.records


async def test_close_cancels_running_handler_without_logging(
    harness: HttpHarness, caplog: pytest.LogCaptureFixture
) -> None:
    request = asyncio.ensure_future(harness.get("/held"))
    await harness.received_paths.get()
    await harness.server.close()
    assert await request == (b"", {}, b"")
    assert not caplog.records


async def test_silent_client_is_dropped_after_timeout(harness: HttpHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "HEADER_TIMEOUT_S", 0.05)
    assert await harness.send(b"") == (b"", {}, b"")


async def test_large_response_is_sent_completely(harness: HttpHarness) -> None:
    assert (await harness.get("/large"))[2] == LARGE_BODY


@pytest.mark.parametrize("is_half_close", [True, False])
async def test_client_may_close_while_handler_runs(
    harness: HttpHarness, caplog: pytest.LogCaptureFixture, is_half_close: bool
) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    await harness.get("/healthz")  # each round trip lets the server process the previous step
    writer.write(b"GET /held HTTP/1.0\r\n\r\n")
    (writer.write_eof if is_half_close else writer.close)()
    await harness.received_paths.get()
    await harness.get("/healthz")
    harness.may_respond.set()
    await harness.get("/healthz")
    assert (await asyncio.wait_for(reader.read(), TIMEOUT_S)).endswith(b"released\n") == is_half_close
    assert not caplog.records
    writer.close()


@pytest.mark.parametrize(
    "request_bytes",
    [
        pytest.param(b"\x16\x03\x01\xff", id="binary"),
        pytest.param(b"GET / HTTP/1.1\r\nno colon", id="invalid header"),
        pytest.param(b"POST / HTTP/1.0\r\nContent-Length: x", id="invalid length"),
        pytest.param(b"GET / HTTP/1.1\r\nHost: x:" + b"9" * 5000, id="long port"),
        pytest.param(b"GET / HTTP/1.0" + b"\r\na:" * 1000, id="many headers"),
        pytest.param(b"GET / HTTP/1.1\r\nX: " + b"x" * MAX_HEADER_BYTES, id="oversized header"),
    ],
)
async def test_malformed_request_is_not_logged(
    harness: HttpHarness, caplog: pytest.LogCaptureFixture, request_bytes: bytes
) -> None:
    caplog.set_level(logging.INFO)
    assert (await harness.send(request_bytes + b"\r\n\r\n"))[0].startswith(b"HTTP/1.1 4")
    logging.getLogger("tornado.general").info("from the embedding application")
    assert caplog.messages == ["from the embedding application"]


@pytest.mark.parametrize("error_class", [OSError, ImportError])
async def test_failed_import_is_logged_once_and_retried(
    harness: HttpHarness, caplog: pytest.LogCaptureFixture, error_class: type[Exception]
) -> None:
    harness.load.side_effect = error_class("Too many open files")
    for _ in range(3):
        assert await harness.send(b"") == (b"", {}, b"")
    harness.load.side_effect = None
    (message,) = caplog.messages
    assert "Too many open files" in message
    status, _, _ = await harness.get("/healthz")
    assert status == b"HTTP/1.1 200 OK"
