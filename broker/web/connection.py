"""Serves one HTTP/1.x request on an accepted socket with Tornado. Imported when the first client connects."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from contextvars import ContextVar
from time import perf_counter  # noqa: TID251 - HTTP is not simulated

import tornado.platform.asyncio  # noqa: F401  (otherwise Tornado imports it on the event loop)
from tornado.http1connection import HTTP1Connection, HTTP1ConnectionParameters
from tornado.httputil import HTTPHeaders, HTTPMessageDelegate, RequestStartLine, ResponseStartLine
from tornado.iostream import IOStream, StreamClosedError, UnsatisfiableReadError
from tornado.log import gen_log

from odradek.broker.network.transport import Transport

_Response = tuple[str, dict[str, str], bytes]
Responder = Callable[[str, str, Mapping[str, str], bytes | None], Awaitable[_Response]]
"""Returns the status, headers and body of a response.

Its arguments are the request's method, target, headers and body. The body is None if it is too large.
"""

READ_BYTES = 1024
"""Small, because input can consist of TLS records or HTTP chunks of one byte each."""
DISCARD_BYTES = 64 * 1024
"""Input that is dropped before a close. Any more causes a reset, which can destroy the response."""
READ_SLICE_S = 0.005
"""The time for reading in each event loop iteration. It is divided among the connections."""

# Tornado logs every malformed request, including header values. Suppress this for the broker's connections only,
# because an application that embeds the broker may use Tornado too.
_is_broker_connection = ContextVar("is_broker_connection", default=False)
gen_log.addFilter(lambda record: bool(record.exc_info) or not _is_broker_connection.get())


async def serve_request(
    transport: Transport,
    respond: Responder,
    max_header_bytes: int,
    max_body_bytes: int,
    count_connections: Callable[[], int],
) -> None:
    """Read a request, send the response and close the socket.

    Run this coroutine in its own task, because it sets a context variable. Cancel the task to disconnect the client.

    Args:
        transport: The connection, after any TLS handshake.
        respond: Produces the response.
        max_header_bytes: Size limit of the request's header.
        max_body_bytes: Size limit of a POST request's body. A larger one is discarded, so that the client gets to
            read the error. Tornado rejects a much larger one without reading it.
        count_connections: Returns the number of the server's connections.

    Raises:
        OSError: The client disconnected.
    """
    _is_broker_connection.set(True)
    with closing(_ClientStream(transport, count_connections, max_buffer_bytes=8 * max_header_bytes)) as stream:
        parameters = HTTP1ConnectionParameters(
            no_keep_alive=True, max_header_size=max_header_bytes, max_body_size=16 * max_body_bytes
        )
        connection = HTTP1Connection(stream, is_client=False, params=parameters)
        delegate = _RequestDelegate(connection, respond, max_body_bytes)
        try:
            await connection.read_response(delegate)  # on a server, this reads a request
            if delegate.response_task is not None:
                await delegate.response_task  # an action completes even if its client has disconnected
        finally:
            if delegate.response_task is not None and delegate.response_task.cancel():
                await asyncio.wait([delegate.response_task])


class _ClientStream(IOStream):
    """Reads in time slices. Tornado and OpenSSL would otherwise block the event loop for as long as input arrives."""

    def __init__(self, transport: Transport, count_connections: Callable[[], int], max_buffer_bytes: int) -> None:
        super().__init__(transport.socket, max_buffer_size=max_buffer_bytes, read_chunk_size=READ_BYTES)
        self._transport = transport
        self._count_connections = count_connections
        self._slice_end_s: float | None = None

    def read_from_fd(self, buf: bytearray | memoryview) -> int | None:
        if self._slice_end_s is None:
            self._slice_end_s = perf_counter() + READ_SLICE_S / max(self._count_connections(), 1)
            asyncio.get_running_loop().call_soon(self._end_slice)
        # Input that the transport has buffered must be read now, because it does not make the socket readable.
        with suppress(BlockingIOError):
            while self._transport.has_input() or perf_counter() < self._slice_end_s:
                with suppress(BlockingIOError):
                    return self._transport.recv_into(memoryview(buf))
                if not self._transport.has_input():
                    self.socket.recv(1, socket.MSG_PEEK)  # raises unless more of a TLS record has arrived
        return None

    def _end_slice(self) -> None:
        self._slice_end_s = None

    def write_to_fd(self, data: memoryview) -> int:
        return self._transport.send(data)

    def close_fd(self) -> None:
        if self.error is not None:
            self.error.__traceback__ = None  # its frames would keep the response in a reference cycle
        with suppress(OSError):
            if isinstance(self.error, UnsatisfiableReadError):  # headers too large; Tornado sends no response
                self._transport.send(b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\r\n")
            elif self.writing():  # reset the connection so that the kernel also discards its unsent data
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.socket.recv(DISCARD_BYTES)
        self._transport.close()
        super().close_fd()


class _RequestDelegate(HTTPMessageDelegate):
    """Reads the body of a POST request. Any other request is handled as soon as its headers have arrived."""

    def __init__(
        self,
        connection: HTTP1Connection,
        respond: Responder,
        max_body_bytes: int,
    ) -> None:
        self._connection = connection
        self._respond = respond
        self._max_body_bytes = max_body_bytes
        self._body: bytearray | None = bytearray()  # None once it is too large
        self.response_task: asyncio.Task[None] | None = None

    async def headers_received(self, start_line: RequestStartLine | ResponseStartLine, headers: HTTPHeaders) -> None:
        assert isinstance(start_line, RequestStartLine)
        self._start_line, self._headers = start_line, headers
        if start_line.method != "POST":
            await self._send_response()
            self._connection.detach()  # skips any body

    def data_received(self, chunk: bytes) -> None:
        if self._body is not None and len(self._body) + len(chunk) <= self._max_body_bytes:
            self._body += chunk
        else:
            self._body = None

    def on_connection_close(self) -> None:
        self._body = None

    def finish(self) -> None:
        self.response_task = asyncio.create_task(self._send_response())
        self.response_task.add_done_callback(lambda _: self._connection.close())

    async def _send_response(self) -> None:
        stream, start_line = self._connection.stream, self._start_line
        if not stream.closed():  # stop reading, because Tornado treats a half-close as a disconnect
            stream.io_loop.update_handler(stream.socket, stream.io_loop.ERROR)
        request_body, self._body = None if self._body is None else bytes(self._body), None
        with suppress(asyncio.CancelledError, StreamClosedError):  # both end the task; Tornado would log them as errors
            status, headers, body = await self._respond(start_line.method, start_line.path, self._headers, request_body)
            code, _, reason = status.partition(" ")
            status_line = ResponseStartLine("HTTP/1.1", int(code), reason)
            await self._connection.write_headers(status_line, HTTPHeaders(headers), body)
