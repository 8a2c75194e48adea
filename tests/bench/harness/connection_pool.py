"""A load generator that drives many connections from one epoll loop with pre-encoded frames."""

import contextlib
import select
import socket
import struct
import time
from collections.abc import Iterator, Sequence

_SIZE = struct.Struct(">i")
_RECEIVE_BYTES = 65536
TIMEOUT_S = 60.0


class BufferedConnection:
    """A socket with a buffer for incomplete responses."""

    __slots__ = ("buffer", "socket")

    def __init__(self, address: tuple[str, int]) -> None:
        self.socket = socket.create_connection(address, timeout=TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = bytearray()

    def receive(self) -> list[bytes]:
        """Read from the socket and return the complete responses without size prefixes."""
        data = self.socket.recv(_RECEIVE_BYTES)
        if not data:
            raise ConnectionError("connection closed under load")
        buffer = self.buffer
        buffer += data
        responses: list[bytes] = []
        position = 0
        while len(buffer) - position >= 4:
            (size,) = _SIZE.unpack_from(buffer, position)
            if len(buffer) - position - 4 < size:
                break
            responses.append(bytes(buffer[position + 4 : position + 4 + size]))
            position += 4 + size
        del buffer[:position]
        return responses


class ConnectionPool:
    """The connections of one workload."""

    def __init__(self, address: tuple[str, int], count: int) -> None:
        self.connections = [BufferedConnection(address) for _ in range(count)]
        self._poll = select.epoll()
        self._by_descriptor: dict[int, int] = {}
        for index, connection in enumerate(self.connections):
            self._poll.register(connection.socket, select.EPOLLIN)
            self._by_descriptor[connection.socket.fileno()] = index

    def __len__(self) -> int:
        return len(self.connections)

    def close(self) -> None:
        """Close every connection."""
        self._poll.close()
        for connection in self.connections:
            connection.socket.close()

    def send(self, index: int, frame: bytes) -> None:
        """Send one frame."""
        self.connections[index].socket.sendall(frame)

    def poll_responses(self, timeout_s: float = TIMEOUT_S) -> Iterator[tuple[int, bytes]]:
        """Poll once and yield (connection index, response) pairs."""
        for descriptor, _ in self._poll.poll(timeout_s):
            index = self._by_descriptor[descriptor]
            for response in self.connections[index].receive():
                yield index, response

    def exchange(self, frames: Sequence[bytes | None]) -> list[bytes | None]:
        """Send each connection its frame, if it has one, and return the responses."""
        responses: list[bytes | None] = [None] * len(self.connections)
        outstanding = 0
        for index, frame in enumerate(frames):
            if frame is not None:
                self.send(index, frame)
                outstanding += 1
        deadline = time.monotonic() + TIMEOUT_S
        while outstanding:
            assert time.monotonic() < deadline, f"{outstanding} responses are missing"
            for index, response in self.poll_responses():
                responses[index] = response
                outstanding -= 1
        return responses


@contextlib.contextmanager
def open_pool(address: tuple[str, int], count: int) -> Iterator[ConnectionPool]:
    """Open `count` connections and close them on exit."""
    pool = ConnectionPool(address, count)
    try:
        yield pool
    finally:
        pool.close()
