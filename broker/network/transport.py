"""The interface between a connection and its socket, and its plaintext implementation."""

from __future__ import annotations

import asyncio
import os
import socket
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol


class Transport(Protocol):
    """A byte stream that behaves like a non-blocking socket.

    A call that cannot make progress raises BlockingIOError, and any other OSError is fatal. After BlockingIOError, the
    next send must start with the same bytes, because the transport may already have encrypted them.
    """

    socket: socket.socket
    """The underlying socket. When it is writable, a send can make progress."""
    unsent_bytes: int
    """Memory that the transport holds for an incomplete send."""

    def set_reader(self, callback: Callable[[], None] | None) -> None:
        """Call `callback` in every event loop iteration with input, EOF or an error. None stops the calls."""

    def has_input(self) -> bool:
        """Return whether `recv_into` can make progress without the socket."""

    def recv_into(self, target: memoryview, /) -> int:
        """Receive bytes and return their number, or 0 at EOF."""

    def send(self, data: Any, flags: int = 0, /) -> int:
        """Send the start of a buffer and return the number of bytes sent."""

    def sendmsg(self, buffers: Sequence[Any], ancillary: tuple[()], flags: int, /) -> int:
        """Send the start of a sequence of buffers and return the number of bytes sent."""

    def sendfile(self, fd: int, position: int, size: int, /) -> int:
        """Send the start of a file range that is in the page cache. Return the bytes sent, or 0 at the file's end."""

    def close(self) -> None:
        """Stop calling the reader and close the socket."""


class ReadPoller:
    """Calls a reader for as long as a socket has input, EOF or an error. Use it for every `add_reader` that stays.

    When a connection is reset, uvloop calls the reader once and then discards it. A reader that receives earlier input
    in that call, or postpones its read, would never see the reset. uvloop has no notification for this, and a check
    after every read would cost a system call. The event loop therefore gets the only reference to a wrapper of the
    reader, and the reader is registered again if that wrapper is freed.
    """

    __slots__ = ("_reader", "_socket", "_wrapper")

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._reader: Callable[[], None] | None = None
        self._wrapper: weakref.ref[partial[None]] | None = None

    def set_reader(self, reader: Callable[[], None] | None) -> None:
        """Replace the reader. It must be None before the socket is closed."""
        self._reader, self._wrapper = reader, None
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._socket)
        if reader is not None:
            wrapper = partial(reader)
            self._wrapper = weakref.ref(wrapper, partial(self._on_discarded, loop))
            loop.add_reader(self._socket, wrapper)

    def _on_discarded(self, loop: asyncio.AbstractEventLoop, wrapper: object) -> None:
        if loop.is_running():  # a closing loop discards all readers
            loop.call_soon(self._register_again, wrapper)

    def _register_again(self, wrapper: object) -> None:
        if wrapper is self._wrapper:
            self.set_reader(self._reader)


class PlaintextTransport:
    """An unencrypted socket. Its own methods are exposed directly, so that the interface adds no call to a request."""

    __slots__ = ("recv_into", "send", "sendmsg", "set_reader", "socket", "unsent_bytes")

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.unsent_bytes = 0
        self.recv_into: Callable[..., int] = sock.recv_into
        self.send: Callable[..., int] = sock.send
        self.sendmsg: Callable[..., int] = sock.sendmsg
        self.set_reader: Callable[..., None] = ReadPoller(sock).set_reader

    def has_input(self) -> bool:
        """Return False, because all input is in the socket."""
        return False

    def sendfile(self, fd: int, position: int, size: int, /) -> int:
        """Send a file range without copying it."""
        return os.sendfile(self.socket.fileno(), fd, position, size)

    def close(self) -> None:
        """Close the socket."""
        self.set_reader(None)
        self.socket.close()


class Sockets:
    """Creates the operating system's sockets for listeners. The simulator replaces it."""

    def create_listener(self, family: socket.AddressFamily) -> socket.socket:
        """Return an unbound TCP socket."""
        return socket.socket(family, socket.SOCK_STREAM)  # noqa: TID251

    def create_transport(self, sock: socket.socket) -> Transport:
        """Return the unencrypted transport of an accepted socket."""
        return PlaintextTransport(sock)


SYSTEM_SOCKETS: Final = Sockets()
