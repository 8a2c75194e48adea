"""A Tornado stream over the broker's transports that shares the event loop fairly."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import closing, suppress
from time import perf_counter  # noqa: TID251 - HTTP is not simulated

import tornado.platform.asyncio  # noqa: F401  (otherwise Tornado imports it on the event loop)
from tornado.iostream import IOStream, UnsatisfiableReadError

from odradek.broker.network.transport import Transport
from odradek.broker.web.server import HttpConnection

READ_BYTES = 1024
"""Small, because input can consist of TLS records or HTTP chunks of one byte each."""
SLICE_S = 0.003
"""The time for reading, parsing and writing in one event loop iteration."""
SMALL_WRITE_BYTES = 16 * 1024
"""A write of up to this size does not wait for a turn."""
DISCARD_BYTES = 64 * 1024
MAX_DISCARDS = 64
LINGER_TIMEOUT_S = 2.0


class ClientStream(IOStream):
    """Does I/O only in its connection's turn, and reads only while the parser waits for input.

    Tornado's own event handling would block the event loop for as long as input arrives, read ahead, and treat a
    half-close as a disconnect. `run` replaces it.
    """

    def __init__(self, transport: Transport, connection: HttpConnection) -> None:
        super().__init__(transport.socket, read_chunk_size=READ_BYTES)
        self._transport = transport
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        self._wakeup = asyncio.Event()
        self._slice_end_s = 0.0
        self._is_at_eof = False

    async def run(self) -> None:
        """Serve reads and writes until the stream is closed, and then close the transport. May raise OSError."""
        with closing(self._transport), closing(self):
            while not self.closed():
                if self.reading() or self.writing():
                    await self._run_turn()
                if not (self.closed() or (self.reading() and self._transport.has_input())):
                    await self._wait(self.socket, is_reading=self.reading(), is_writing=self.writing())
            sock = self.socket.dup()
        # Closing a socket with unread input resets the connection, which can destroy the response (RFC 9112, 9.6).
        with sock:
            self._connection.set_timeout(LINGER_TIMEOUT_S)
            sock.shutdown(socket.SHUT_WR)
            for _ in range(MAX_DISCARDS):
                await self._wait(sock, is_reading=True)
                with suppress(BlockingIOError):
                    if not sock.recv(DISCARD_BYTES):
                        break

    async def _run_turn(self) -> None:
        async with self._connection.hold_turn():
            self._start_slice()
            self._loop.call_soon(self._start_slice)  # for the parser, which resumes in the next iteration
            if self.writing():
                self._handle_write()
            if self.reading():
                try:
                    self._handle_read()
                except UnsatisfiableReadError as error:
                    self.close(error)
                if self._is_at_eof and self.reading():
                    self.close()
            await asyncio.sleep(0)
            self._slice_end_s = 0.0

    def _start_slice(self) -> None:
        self._slice_end_s = perf_counter() + SLICE_S

    async def _wait(self, sock: socket.socket, *, is_reading: bool, is_writing: bool = False) -> None:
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

    def _add_io_state(self, state: int) -> None:
        self._wakeup.set()

    def read_from_fd(self, buf: bytearray | memoryview) -> int | None:
        """Receive during a time slice. EOF is left to `run`, because the buffered request may be complete."""
        with suppress(BlockingIOError):
            while perf_counter() < self._slice_end_s:
                with suppress(BlockingIOError):
                    count = self._transport.recv_into(memoryview(buf))
                    self._is_at_eof = not count
                    return count or None
                if not self._transport.has_input():
                    self.socket.recv(1, socket.MSG_PEEK)  # raises unless more of a TLS record has arrived
        return None

    def write_to_fd(self, data: memoryview) -> int:
        """Send during a time slice, or if the data is small."""
        return self._transport.send(data) if len(data) <= SMALL_WRITE_BYTES or perf_counter() < self._slice_end_s else 0

    def set_nodelay(self, value: bool) -> None:
        """Do nothing. The shutdown after the response flushes the socket."""

    def close_fd(self) -> None:
        """Make `run` close the transport."""
        self._wakeup.set()
        self._connection.set_unsent_bytes(0)
        if self.error is not None:
            self.error.__traceback__ = None  # its frames would keep the response in a reference cycle
        with suppress(OSError):
            if isinstance(self.error, UnsatisfiableReadError):  # headers too large; Tornado sends no response
                self._transport.send(b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\n\r\n")
            elif self.writing():  # reset the connection so that the kernel also discards its unsent data
                self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
