"""A Tornado stream over the broker's transports that shares the event loop fairly."""

from __future__ import annotations

import asyncio
import re
import socket
import struct
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from time import perf_counter  # noqa: TID251 - HTTP is not simulated
from typing import NamedTuple

import tornado.platform.asyncio  # noqa: F401  (otherwise Tornado imports it on the event loop)
from tornado.httputil import HTTPInputError
from tornado.iostream import BaseIOStream, StreamClosedError

from odradek.broker.network.transport import Transport
from odradek.broker.runtime.slicing import SLICE_NS
from odradek.broker.runtime.socket_options import configure_tcp
from odradek.broker.web.server import HttpConnection

MAX_HEADER_BYTES = 16 * 1024
MAX_HEADER_LINES = 200
"""Parsing thousands of lines would take several time slices."""
READ_AHEAD_BYTES = 1024
"""Small, because input can consist of TLS records or HTTP chunks of one byte each."""
SMALL_WRITE_BYTES = 16 * 1024
"""A write of up to this size does not wait for a turn."""
DISCARD_BYTES = 64 * 1024
MAX_DISCARDS = 64
LINGER_TIMEOUT_S = 2.0

_HUGE_PORT = re.compile(rb":\d{640}")
"""Tornado logs a ValueError if the port in a Host header has more digits than `int` accepts."""


class _Read(NamedTuple):
    """A pending read. `find_end` returns the size of its result, or 0 if the input is incomplete."""

    result: asyncio.Future[bytes]
    find_end: Callable[[], int]
    receive_bytes: int


class ClientStream(BaseIOStream):
    """Implements the public stream methods that Tornado's HTTP parser calls, with I/O only in the connection's turn.

    Tornado's `IOStream` serves every ready socket in each event loop iteration, does not see the input that a TLS
    transport has buffered, and treats a half-close as a disconnect.
    """

    def __init__(self, transport: Transport, connection: HttpConnection) -> None:
        super().__init__()
        self.connection = connection
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._wakeup = asyncio.Event()
        self._has_sent = asyncio.Event()
        self._input = bytearray()
        self._output: deque[memoryview] = deque()
        self._pending_read: _Read | None = None
        self._is_between_requests = False
        self._slice_end_s = 0.0

    # --- the interface for Tornado

    def read_until_regex(self, regex: bytes, max_bytes: int | None = None) -> asyncio.Future[bytes]:
        """Read the head of a request. Even a pipelined request waits for the previous response and for a turn."""

        def find_end() -> int:
            match = re.compile(regex).search(self._input, 0, MAX_HEADER_BYTES)
            if match is None and len(self._input) >= MAX_HEADER_BYTES:
                self.write(b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\r\n")
                raise StreamClosedError
            end = match.end() if match else 0
            if self._input.count(b"\n", 0, end) > MAX_HEADER_LINES or _HUGE_PORT.search(self._input, 0, end):
                raise HTTPInputError("too many headers, or an invalid port")
            return end

        self._is_between_requests = True
        return self._begin_read(find_end)

    def read_until(self, delimiter: bytes, max_bytes: int | None = None) -> asyncio.Future[bytes]:
        """Read the size line of a chunk."""

        def find_end() -> int:
            position = self._input.find(delimiter, 0, max_bytes)
            if position < 0 and len(self._input) >= (max_bytes or MAX_HEADER_BYTES):
                raise HTTPInputError("the line is too long")
            return 0 if position < 0 else position + len(delimiter)

        return self._begin_read(find_end)

    def read_bytes(self, num_bytes: int, partial: bool = False) -> asyncio.Future[bytes]:
        """Read a part of a body."""

        def find_end() -> int:
            return min(num_bytes, len(self._input)) if partial or len(self._input) >= num_bytes else 0

        return self._begin_read(find_end, max(num_bytes, READ_AHEAD_BYTES))

    def write(self, data: bytes | memoryview) -> asyncio.Future[None]:
        """Queue data. `run` sends it before it reads another request or closes the transport."""
        if self.closed():
            raise StreamClosedError
        if data:
            self._output.append(memoryview(data))
            self._wakeup.set()
        if len(data) > SMALL_WRITE_BYTES:
            self.connection.set_unsent_bytes(len(data))
        queued = self._loop.create_future()
        queued.set_result(None)
        return queued

    async def drain(self) -> None:
        """Wait until the queued data has been sent. If the client disconnects, the server cancels the caller."""
        while self._output:
            self._has_sent.clear()
            await self._has_sent.wait()

    def set_close_callback(self, callback: Callable[[], None] | None) -> None:
        """Do not watch for a disconnect, so that an action completes even if its client has left."""

    def close_fd(self) -> None:
        """Fail the pending read, and make `run` finish."""
        self._input.clear()
        self._fail_read(StreamClosedError())
        self._wakeup.set()

    # --- I/O

    async def run(self) -> None:
        """Serve reads and writes until the stream is closed, and then close the transport. May raise OSError."""
        with closing(self._transport), closing(self):
            sock = self._transport.socket
            try:
                configure_tcp(sock)
                while self._output or not self.closed():
                    if self._output:
                        await self._send_output()
                    elif self._pending_read is not None:
                        await self._receive_input()
                    else:
                        await self._wait(sock)
            finally:
                if self._output:  # reset the connection so that the kernel also discards its unsent data
                    self._output.clear()
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock = sock.dup()
        # Closing a socket with unread input resets the connection, which can destroy the response (RFC 9112, 9.6).
        with sock:
            self.connection.set_timeout(LINGER_TIMEOUT_S)
            sock.shutdown(socket.SHUT_WR)
            for _ in range(MAX_DISCARDS):
                await self._wait(sock, is_reading=True)
                with suppress(BlockingIOError):
                    if not sock.recv(DISCARD_BYTES):
                        break

    async def _send_output(self) -> None:
        if len(self._output[0]) <= SMALL_WRITE_BYTES:
            self._send()
        else:
            async with self._hold_turn():
                while self._send() and self._output and perf_counter() < self._slice_end_s:
                    pass
        if self._output:
            await self._wait(self._transport.socket, is_writing=True)
        else:
            self.connection.set_unsent_bytes(0)
            self._has_sent.set()

    def _send(self) -> int:
        try:
            count = self._transport.send(self._output[0])
        except BlockingIOError:
            return 0
        if rest := self._output.popleft()[count:]:
            self._output.appendleft(rest)
        return count

    async def _receive_input(self) -> None:
        if self._is_between_requests:
            self._is_between_requests = False
            with self.connection.wait_for_request():
                if not (self._input or self._transport.has_input()):
                    await self._wait(self._transport.socket, is_reading=True)
        elif not self._transport.has_input():
            await self._wait(self._transport.socket, is_reading=True)
        async with self._hold_turn():
            self._continue_read()

    def _begin_read(self, find_end: Callable[[], int], receive_bytes: int = READ_AHEAD_BYTES) -> asyncio.Future[bytes]:
        if self.closed():
            raise StreamClosedError
        self._pending_read = read = _Read(self._loop.create_future(), find_end, receive_bytes)
        if not self._is_between_requests:
            self._continue_read()
        self._wakeup.set()
        return read.result

    def _continue_read(self) -> None:
        """Complete the pending read if possible. Outside of a time slice, use only the input that has been received."""
        if (read := self._pending_read) is None:
            return
        try:
            while not (end := read.find_end()):
                if perf_counter() >= self._slice_end_s:
                    return
                self._receive(read.receive_bytes)
        except BlockingIOError:
            pass
        except OSError:
            self.close()
        except HTTPInputError as error:
            self._fail_read(error.with_traceback(None))
        else:
            self._pending_read = None
            read.result.set_result(bytes(self._input[:end]))
            del self._input[:end]

    def _receive(self, max_bytes: int) -> None:
        buffer = memoryview(bytearray(max_bytes))
        try:
            count = self._transport.recv_into(buffer)
        except BlockingIOError:
            if not self._transport.has_input():
                self._transport.socket.recv(1, socket.MSG_PEEK)  # raises unless more of a TLS record has arrived
            return
        if not count:
            raise StreamClosedError
        self._input += buffer[:count]

    def _fail_read(self, error: Exception) -> None:
        read, self._pending_read = self._pending_read, None
        if read is not None and not read.result.cancelled():
            read.result.set_exception(error)

    @asynccontextmanager
    async def _hold_turn(self) -> AsyncIterator[None]:
        async with self.connection.hold_turn():
            self._start_slice()
            self._loop.call_soon(self._start_slice)  # for the parser, which resumes in the next iteration
            yield
            await asyncio.sleep(0)
            self._slice_end_s = 0.0

    def _start_slice(self) -> None:
        self._slice_end_s = perf_counter() + SLICE_NS / 1e9

    async def _wait(self, sock: socket.socket, *, is_reading: bool = False, is_writing: bool = False) -> None:
        """Wait until the socket is ready or the state of the stream changes."""
        self._wakeup.clear()
        if is_reading:
            self._loop.add_reader(sock.fileno(), self._wakeup.set)
        if is_writing:
            self._loop.add_writer(sock.fileno(), self._wakeup.set)
        try:
            await self._wakeup.wait()
        finally:
            self._loop.remove_reader(sock.fileno())
            self._loop.remove_writer(sock.fileno())
