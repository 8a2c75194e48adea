"""A broker-side `Connection` and its client socket, for tests that step the event loop themselves."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Any

from odradek.broker.network.connection import Connection, ConnectionResources, Dispatcher
from odradek.broker.network.transport import PlaintextTransport
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from tests.support.harnesses.partition_host import LISTENER

MIN_BUFFER_BYTES = 200 << 10


def create_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return connected sockets that buffer about as much as on Linux. The default on macOS is only 8 KiB."""
    pair = socket.socketpair()
    for end in pair:
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            if end.getsockopt(socket.SOL_SOCKET, option) < MIN_BUFFER_BYTES:
                end.setsockopt(socket.SOL_SOCKET, option, MIN_BUFFER_BYTES)
    return pair


def create_resources(dispatcher: Dispatcher, **memory: Any) -> ConnectionResources:
    """Return resources for connections that send no file regions."""
    return ConnectionResources(dispatcher, TaskOwner("test"), 100 << 20, None, lambda connection: None, **memory)


class SocketPeer:
    """A non-blocking client. A socket pair delivers data synchronously, so progress does not depend on timing."""

    def __init__(self, resources: ConnectionResources, principal: str = ANONYMOUS_PRINCIPAL) -> None:
        self.socket, server_socket = create_socket_pair()
        self.socket.setblocking(False)
        server_socket.setblocking(False)
        self.connection = Connection(resources, PlaintextTransport(server_socket), LISTENER, "127.0.0.1", 1)
        self.connection.context.principal = principal
        self.connection.start()
        self.unsent = bytearray()
        self.responses: list[bytes] = []  # complete frames, without the size prefix
        self._received = bytearray()

    def queue(self, *payloads: bytes) -> None:
        """Queue one frame per payload for `write`."""
        for payload in payloads:
            self.unsent += len(payload).to_bytes(4, "big") + payload

    def write(self, max_bytes: int = 1 << 18) -> int:
        """Send queued bytes and return their number."""
        with suppress(BlockingIOError, ConnectionError):
            sent = self.socket.send(self.unsent[:max_bytes])
            del self.unsent[:sent]
            return sent
        return 0

    def read(self, max_bytes: int = 1 << 18) -> None:
        """Receive available bytes and collect the complete responses."""
        with suppress(BlockingIOError, ConnectionError):
            self._received += self.socket.recv(max_bytes)
        while len(self._received) >= (end := 4 + int.from_bytes(self._received[:4], "big")):
            self.responses.append(bytes(self._received[4:end]))
            del self._received[:end]

    async def exchange(self, *payloads: bytes) -> None:
        """Send frames, and run the event loop until the connection has had time to do all that it can."""
        self.queue(*payloads)
        idle_iterations = 0
        while idle_iterations < 50:
            idle_iterations = 0 if self.write() else idle_iterations + 1
            await asyncio.sleep(0)
            self.read()

    def close(self) -> None:
        """Close both ends."""
        self.connection.close()
        self.socket.close()
