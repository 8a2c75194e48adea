"""Serves one HTTP/1.x request on an accepted socket with Tornado. Imported when the first client connects."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing, suppress
from contextvars import ContextVar

import tornado.platform.asyncio  # noqa: F401  (otherwise Tornado imports it on the event loop)
from tornado.http1connection import HTTP1Connection, HTTP1ConnectionParameters
from tornado.httputil import HTTPHeaders, HTTPMessageDelegate, RequestStartLine, ResponseStartLine
from tornado.iostream import IOStream, StreamClosedError, UnsatisfiableReadError
from tornado.log import gen_log

Responder = Callable[[str, str, Mapping[str, str]], Awaitable[tuple[str, dict[str, str], bytes]]]
"""Takes a request's method, target and headers; returns the response's status, headers and body."""

# Tornado logs every malformed request, including header values. Suppress this for the broker's connections only,
# because an application that embeds the broker may use Tornado too.
_is_broker_connection = ContextVar("is_broker_connection", default=False)
gen_log.addFilter(lambda record: bool(record.exc_info) or not _is_broker_connection.get())


async def serve_request(sock: socket.socket, respond: Responder, max_header_bytes: int) -> None:
    """Read a request, send the response and close the socket.

    Run this coroutine in its own task, because it sets a context variable. Cancel the task to disconnect the client.
    """
    _is_broker_connection.set(True)
    with closing(_ClientStream(sock, max_buffer_size=8 * max_header_bytes)) as stream:
        parameters = HTTP1ConnectionParameters(no_keep_alive=True, max_header_size=max_header_bytes)
        connection = HTTP1Connection(stream, is_client=False, params=parameters)
        await connection.read_response(_RequestDelegate(connection, respond))  # on a server, this reads a request


class _ClientStream(IOStream):
    def close_fd(self) -> None:
        with suppress(OSError):
            if isinstance(self.error, UnsatisfiableReadError):  # headers too large; Tornado sends no response
                self.socket.send(b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\r\n")
            elif self.writing():  # reset the connection so that the kernel also discards its unsent data
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        super().close_fd()


class _RequestDelegate(HTTPMessageDelegate):
    def __init__(self, connection: HTTP1Connection, respond: Responder) -> None:
        self._connection = connection
        self._respond = respond

    async def headers_received(self, start_line: RequestStartLine | ResponseStartLine, headers: HTTPHeaders) -> None:
        assert isinstance(start_line, RequestStartLine)
        stream = self._connection.stream
        if not stream.closed():  # stop reading, because Tornado treats a half-close as a disconnect
            stream.io_loop.update_handler(stream.socket, stream.io_loop.ERROR)
        with suppress(asyncio.CancelledError, StreamClosedError):  # both end the task; Tornado would log them as errors
            status, response_headers, body = await self._respond(start_line.method, start_line.path, headers)
            code, _, reason = status.partition(" ")
            status_line = ResponseStartLine("HTTP/1.1", int(code), reason)
            await self._connection.write_headers(status_line, HTTPHeaders(response_headers), body)
        self._connection.detach()  # no route accepts a request body, so skip it
