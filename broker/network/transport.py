"""The interface between a connection and its socket, and its plaintext implementation."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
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
        """Call `callback` in every event loop iteration in which there is input or EOF. None stops the calls."""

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


class PlaintextTransport:
    """An unencrypted socket. Its own methods are exposed directly, so that the interface adds no call to a request."""

    __slots__ = ("recv_into", "send", "sendmsg", "socket", "unsent_bytes")

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.unsent_bytes = 0
        self.recv_into: Callable[..., int] = sock.recv_into
        self.send: Callable[..., int] = sock.send
        self.sendmsg: Callable[..., int] = sock.sendmsg

    def set_reader(self, callback: Callable[[], None] | None) -> None:
        """Register or unregister the socket with the event loop."""
        if callback is None:
            asyncio.get_running_loop().remove_reader(self.socket)
        else:
            asyncio.get_running_loop().add_reader(self.socket, callback)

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
