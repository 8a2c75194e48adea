"""Serves one HTTP/1.x request on an accepted socket with Tornado. Imported when the first client connects."""

from __future__ import annotations

import asyncio
import socket
import ssl
import struct
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import partial

import tornado.platform.asyncio  # noqa: F401  (otherwise Tornado imports it on the event loop)
from tornado.http1connection import HTTP1Connection, HTTP1ConnectionParameters
from tornado.httputil import HTTPHeaders, HTTPMessageDelegate, RequestStartLine, ResponseStartLine
from tornado.iostream import IOStream, SSLIOStream, StreamClosedError, UnsatisfiableReadError
from tornado.log import gen_log

_Response = tuple[str, dict[str, str], bytes]
Responder = Callable[[bool, bytes | None, str, str, Mapping[str, str], bytes | None], Awaitable[_Response]]
"""Returns the status, headers and body of a response.

Its arguments are whether the client uses TLS, its verified certificate, and the request's method, target, headers and
body. The body is None if it is too large.
"""

_TLS_HANDSHAKE_RECORD = b"\x16"

# Tornado logs every malformed request, including header values. Suppress this for the broker's connections only,
# because an application that embeds the broker may use Tornado too.
_is_broker_connection = ContextVar("is_broker_connection", default=False)
gen_log.addFilter(lambda record: bool(record.exc_info) or not _is_broker_connection.get())


async def serve_request(
    sock: socket.socket,
    respond: Responder,
    max_header_bytes: int,
    max_body_bytes: int,
    tls_context: ssl.SSLContext | None,
) -> None:
    """Read a request, send the response and close the socket.

    Run this coroutine in its own task, because it sets a context variable. Cancel the task to disconnect the client.

    Args:
        sock: The accepted socket.
        respond: Produces the response.
        max_header_bytes: Size limit of the request's header.
        max_body_bytes: Size limit of a POST request's body. A larger one is discarded, so that the client gets to
            read the error. Tornado rejects a much larger one without reading it.
        tls_context: If given, clients may use TLS.

    Raises:
        OSError: The client disconnected, or the TLS handshake failed.
    """
    _is_broker_connection.set(True)
    stream: IOStream
    if tls_context is not None and await _peek(sock) == _TLS_HANDSHAKE_RECORD:
        tls_socket = tls_context.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        stream = _TlsClientStream(tls_socket, max_buffer_size=8 * max_header_bytes, ssl_options=tls_context)
    else:
        stream = _ClientStream(sock, max_buffer_size=8 * max_header_bytes)
    with closing(stream):
        certificate = None
        if isinstance(stream, _TlsClientStream):
            certificate = await stream.handshake()
        parameters = HTTP1ConnectionParameters(
            no_keep_alive=True, max_header_size=max_header_bytes, max_body_size=16 * max_body_bytes
        )
        connection = HTTP1Connection(stream, is_client=False, params=parameters)
        delegate = _RequestDelegate(
            connection, partial(respond, isinstance(stream, SSLIOStream), certificate), max_body_bytes
        )
        try:
            await connection.read_response(delegate)  # on a server, this reads a request
            if delegate.response_task is not None:
                await delegate.response_task  # an action completes even if its client has disconnected
        finally:
            if delegate.response_task is not None and delegate.response_task.cancel():
                await asyncio.wait([delegate.response_task])


async def _peek(sock: socket.socket) -> bytes:
    """Wait for the client's first byte, and return it without consuming it."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sock.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(sock.fileno())
    return sock.recv(1, socket.MSG_PEEK)


class _ClientStream(IOStream):
    def close_fd(self) -> None:
        if self.error is not None:
            self.error.__traceback__ = None  # its frames would keep the response in a reference cycle
        with suppress(OSError):
            if isinstance(self.error, UnsatisfiableReadError):  # headers too large; Tornado sends no response
                self.socket.send(b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\r\n")
            elif self.writing():  # reset the connection so that the kernel also discards its unsent data
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        super().close_fd()


class _TlsClientStream(_ClientStream, SSLIOStream):
    async def handshake(self) -> bytes | None:
        """Complete the TLS handshake and return the client's verified certificate, if it sent one."""
        await self.wait_for_handshake()
        if self.closed():
            raise StreamClosedError
        return self.socket.getpeercert(binary_form=True)


class _RequestDelegate(HTTPMessageDelegate):
    """Reads the body of a POST request. Any other request is handled as soon as its headers have arrived."""

    def __init__(
        self,
        connection: HTTP1Connection,
        respond: Callable[[str, str, Mapping[str, str], bytes | None], Awaitable[_Response]],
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
