"""Baseline servers that transfer the same bytes as the broker with no broker logic.

Each runs in its own process on the broker's core and sends responses of the same size as the broker's.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import crc32c

from tests.bench.harness import machine
from tests.bench.harness.requests import FORK

ConnectionHandler = Callable[[socket.socket], None]


@contextlib.contextmanager
def run_server(serve: ConnectionHandler) -> Iterator[tuple[str, int]]:
    """Run ``serve`` on every accepted connection, one after another; yields the address."""
    listener = socket.create_server(("127.0.0.1", 0))
    process = FORK.Process(target=_accept_all, args=(listener, serve), daemon=True)
    process.start()
    try:
        yield listener.getsockname()
    finally:
        process.kill()
        process.join()
        listener.close()


def _accept_all(listener: socket.socket, serve: ConnectionHandler) -> None:
    if (core := machine.broker_core()) is not None:
        os.sched_setaffinity(0, {core})
    while True:
        connection, _ = listener.accept()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with connection, contextlib.suppress(ConnectionError):
            serve(connection)


def receive_check_write(paths: Sequence[Path], batch_positions: Sequence[int], response: bytes) -> ConnectionHandler:
    """Return a handler that checks the CRC of batches at fixed positions, writes them and responds."""

    def serve(connection: socket.socket) -> None:
        files = [os.open(path, os.O_CREAT | os.O_TRUNC | os.O_WRONLY) for path in paths]
        targets = list(zip(files, batch_positions, strict=True))
        ends = dict.fromkeys(files, 0)
        size_bytes = bytearray(4)
        frame = memoryview(bytearray(1 << 20))
        try:
            while connection.recv_into(size_bytes, 4, socket.MSG_WAITALL) == 4:
                size = struct.unpack(">i", size_bytes)[0]
                connection.recv_into(frame[:size], size, socket.MSG_WAITALL)
                for file, position in targets:
                    length, stored_crc = struct.unpack_from(">i5xI", frame, position + 8)
                    batch = frame[position : position + 12 + length]
                    if crc32c.crc32c(batch[21:]) != stored_crc:
                        raise ValueError("CRC mismatch")
                    ends[file] += os.pwrite(file, batch, ends[file])
                connection.sendall(response)
        finally:
            for file, path in zip(files, paths, strict=True):
                os.close(file)
                path.unlink()

    return serve


def send_files(paths: Sequence[Path], request_size: int, header: bytes, chunk_size: int) -> ConnectionHandler:
    """Return a handler that responds with a header and the next chunk of each file, using sendfile."""

    def serve(connection: socket.socket) -> None:
        files = [os.open(path, os.O_RDONLY) for path in paths]
        last = min(os.fstat(file).st_size for file in files) - chunk_size
        request = bytearray(request_size)
        start = 0
        try:
            while connection.recv_into(request, request_size, socket.MSG_WAITALL) == request_size:
                connection.sendall(header)
                for file in files:
                    position = start
                    while position < start + chunk_size:
                        position += os.sendfile(connection.fileno(), file, position, start + chunk_size - position)
                start = start + chunk_size if start + chunk_size <= last else 0
        finally:
            for file in files:
                os.close(file)

    return serve
