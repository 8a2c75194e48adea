"""Proxies that inject faults: `TcpProxy` for any connection, and `HttpProxy` for single requests to an object store."""

from __future__ import annotations

import asyncio
import enum
import random
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple, Self

from tornado.httpserver import HTTPServer
from tornado.httputil import HTTPHeaders, HTTPServerRequest, ResponseStartLine
from tornado.simple_httpclient import SimpleAsyncHTTPClient

from tests.support.runner.loop_thread import LoopThread
from tests.support.runner.ports import free_port

_MAX_BODY_BYTES = 1 << 30
_TIMEOUT_S = 120

Response = tuple[int, HTTPHeaders, bytes]


def error_response(status: int, code: str) -> Response:
    """Return an error of S3."""
    return status, HTTPHeaders(), f"<Error><Code>{code}</Code><Message>Injected fault</Message></Error>".encode()


class Fault(enum.Enum):
    """The fault injected into one request. A held request waits for `HttpProxy.heal`, so it usually times out."""

    UNAVAILABLE = "status 503; the request is not applied"
    DISCONNECT = "the connection is closed; the request is not applied"
    TIMEOUT = "the request is held, then dropped"
    TRUNCATE = "the request is applied; the connection is closed halfway through the response body"
    LOSE_RESPONSE = "the request is applied; the connection is closed without a response"
    DELAY_RESPONSE = "the request is applied; the response is held"
    DELAY_REQUEST = "the request is held, then applied even if the client has given up"


class Request(NamedTuple):
    """The method, and the path with its query string, of a request."""

    method: str
    uri: str


class _Proxy:
    def __enter__(self) -> Self:
        self._thread = LoopThread()
        self._thread.call(self._start)
        return self

    def __exit__(self, *exception: object) -> None:
        self._thread.call(self._stop)
        self._thread.close()


class HttpProxy(_Proxy):
    """Forwards requests to `upstream` from its own thread. Use it as a context manager.

    Attributes:
        endpoint: The URL that clients connect to.
        latency_s: The delay added to every request.
        choose_fault: Returns the fault for a request, if any. The `fail_` methods and `heal` replace it.
        reject: Returns the status and the S3 error code for a request that the imitated server would not accept.
        rewrite: Replaces the status, the headers and the body of a response.
        requests: Every request received, in order.
        injected: The number of requests that each fault has affected.
    """

    def __init__(self, upstream: str, *, latency_s: float = 0.0) -> None:
        self._upstream = upstream
        self._port = free_port()
        self.endpoint = f"http://127.0.0.1:{self._port}"
        self.latency_s = latency_s
        self.choose_fault: Callable[[Request], Fault | None] = lambda request: None
        self.reject: Callable[[HTTPServerRequest], tuple[int, str] | None] = lambda request: None
        self.rewrite: Callable[[HTTPServerRequest, Response], Response] = lambda request, response: response
        self.requests: list[Request] = []
        self.injected: Counter[Fault] = Counter()
        self._tasks: set[asyncio.Task[None]] = set()
        self._healed = asyncio.Event()

    @property
    def active_requests(self) -> int:
        """The number of requests in progress, including held ones."""
        return len(self._tasks)

    def fail_requests(self, fault: Fault, *, method: str = "", uri: str = "", count: int | None = None) -> None:
        """Inject a fault into the next `count` requests, or all, that have `method` and whose URI contains `uri`."""

        def choose(request: Request) -> Fault | None:
            nonlocal count
            if count == 0 or method not in request.method or uri not in request.uri:
                return None
            if count is not None:
                count -= 1
            return fault

        self.choose_fault = choose

    def fail_randomly(self, rng: random.Random, probability: float, faults: Sequence[Fault] = tuple(Fault)) -> None:
        """Inject one of `faults` into a fraction of the requests. The sequence of decisions depends only on `rng`."""
        own_rng = random.Random(rng.getrandbits(64))
        self.choose_fault = lambda request: own_rng.choice(faults) if own_rng.random() < probability else None

    def heal(self) -> None:
        """Stop injecting faults and release the held requests."""
        self.choose_fault = lambda request: None
        self._thread.call(self._release_held_requests)

    def _release_held_requests(self) -> None:
        self._healed.set()
        self._healed = asyncio.Event()

    def _start(self) -> None:
        limits = {"max_body_size": _MAX_BODY_BYTES, "max_buffer_size": _MAX_BODY_BYTES}
        self._client = SimpleAsyncHTTPClient(force_instance=True, max_clients=1000, **limits)
        self._server = HTTPServer(self._accept, chunk_size=1 << 20, **limits)
        self._server.listen(self._port, "127.0.0.1")

    async def _stop(self) -> None:
        self._server.stop()
        await self._server.close_all_connections()
        self._client.close()

    def _accept(self, request: HTTPServerRequest) -> None:
        self.requests.append(Request(request.method, request.uri))
        if fault := self.choose_fault(self.requests[-1]):
            self.injected[fault] += 1
        task = asyncio.create_task(self._handle(request, fault, self._healed))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _handle(self, request: HTTPServerRequest, fault: Fault | None, healed: asyncio.Event) -> None:
        connection = request.connection
        await asyncio.sleep(self.latency_s)
        if fault in (Fault.TIMEOUT, Fault.DELAY_REQUEST):
            await healed.wait()
        try:
            if fault in (Fault.TIMEOUT, Fault.DISCONNECT):
                raise ConnectionAbortedError
            if fault is Fault.UNAVAILABLE:
                status, headers, body = error_response(503, "SlowDown")
            elif rejection := self.reject(request):
                status, headers, body = error_response(*rejection)
            else:
                status, headers, body = self.rewrite(request, await self._forward(request))
            if fault is Fault.DELAY_RESPONSE:
                await healed.wait()
            if fault is Fault.LOSE_RESPONSE or (fault is Fault.TRUNCATE and not body):
                raise ConnectionAbortedError
            if request.method != "HEAD" and status != 204:
                headers.pop("Transfer-Encoding", None)
                headers["Content-Length"] = str(len(body))
            start_line = ResponseStartLine("HTTP/1.1", status, "Proxied")
            if fault is Fault.TRUNCATE:
                await self._write(request, start_line, headers, body[: len(body) // 2])
                raise ConnectionAbortedError
            await self._write(request, start_line, headers, body)
            connection.finish()
        except OSError:
            connection.close()

    async def _forward(self, request: HTTPServerRequest) -> Response:
        # The Host header is signed, so it is passed on unchanged. Tornado's default content type is that of a form.
        request.headers.setdefault("Content-Type", "application/octet-stream")
        response = await self._client.fetch(
            self._upstream + request.uri,
            method=request.method,
            headers=request.headers,
            body=request.body if request.method in ("PUT", "POST") else None,
            request_timeout=_TIMEOUT_S,
            decompress_response=False,
            follow_redirects=False,
            raise_error=False,
        )
        response.headers.pop("Connection", None)
        return response.code, response.headers, response.body

    @staticmethod
    async def _write(request: HTTPServerRequest, line: ResponseStartLine, headers: HTTPHeaders, body: bytes) -> None:
        connection = request.connection
        written = connection.write_headers(line, headers, body)
        # Tornado never completes a write to a connection that the client closes.
        connection.set_close_callback(lambda: written.done() or written.set_exception(ConnectionResetError()))
        await written


@dataclass(eq=False)
class _Connection:
    writers: list[asyncio.StreamWriter]
    loses_reply: bool = False

    def abort(self) -> None:
        for writer in self.writers:
            writer.transport.abort()


class TcpProxy(_Proxy):
    """Forwards connections to a loopback port from its own thread. Use it as a context manager.

    Each method has taken effect when it returns.

    Attributes:
        port: The port that clients connect to.
        upstream_port: The port of the server. A change applies to new connections.
        lost_reply_count: The number of replies that `lose_replies` has dropped.
    """

    def __init__(self, upstream_port: int) -> None:
        self.port = free_port()
        self.upstream_port = upstream_port
        self.lost_reply_count = 0
        self._connections: set[_Connection] = set()
        self._is_refusing = False
        self._marker = b""
        self._replies_to_lose = 0
        self._is_forwarding = asyncio.Event()

    def blackhole(self) -> None:
        """Hold all traffic until `heal`, which delivers it even if its sender has given up."""
        self._thread.call(self._is_forwarding.clear)

    def reset(self, *, refuse: bool = False) -> None:
        """Close all connections and drop their held traffic. With `refuse`, also close new ones until `heal`."""
        self._is_refusing = refuse
        self._thread.call(self._abort_all)

    def lose_replies(self, marker: bytes = b"", count: int = 1) -> None:
        """Forward the next `count` requests that contain `marker`, but close their connections when the server replies.

        The marker is searched in each read, so it should be near the start of a request.
        """
        self._marker, self._replies_to_lose = marker, count

    def heal(self) -> None:
        """Stop injecting faults."""
        self._is_refusing, self._replies_to_lose = False, 0
        self._thread.call(self._is_forwarding.set)

    def _abort_all(self) -> None:
        for connection in self._connections:
            connection.abort()

    async def _start(self) -> None:
        self._is_forwarding.set()
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)

    async def _stop(self) -> None:
        self._server.close()
        self._is_forwarding.set()
        while len(asyncio.all_tasks()) > 2:  # this task, and the one that keeps the loop running
            self._abort_all()
            await asyncio.sleep(0.001)

    async def _accept(self, client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        connection = _Connection([client_writer])
        self._connections.add(connection)
        with suppress(OSError):
            if not self._is_refusing:
                server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self.upstream_port)
                connection.writers.append(server_writer)
                await asyncio.gather(
                    self._forward(connection, client_reader, server_writer, is_request=True),
                    self._forward(connection, server_reader, client_writer, is_request=False),
                )
        connection.abort()
        self._connections.remove(connection)

    async def _forward(
        self, connection: _Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_request: bool
    ) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 18):
                await self._is_forwarding.wait()
                if writer.is_closing():
                    break
                if not is_request and connection.loses_reply:
                    self.lost_reply_count += 1
                    break
                if is_request and self._replies_to_lose and not connection.loses_reply and self._marker in data:
                    self._replies_to_lose -= 1
                    connection.loses_reply = True
                writer.write(data)
                await writer.drain()
        await self._is_forwarding.wait()
        writer.close()
