"""Detects event loop stalls by sending ApiVersions once per millisecond.

The probe runs in its own process and sleeps between requests, so that it and the load generator do not delay each
other.
"""

import contextlib
import multiprocessing
import os
import socket
import time
from multiprocessing.connection import Connection

from tests.bench.load import connect
from tests.bench.members import frame

_VERSION = 0
_INTERVAL_S = 0.001
_PRIORITY = -10


class Probe:
    """Measures request latency from construction until `stop` is called."""

    def __init__(self, address: tuple[str, int]) -> None:
        context = multiprocessing.get_context("fork")
        self._pipe, child_pipe = context.Pipe()
        self._process = context.Process(target=_run_probe, args=(address, child_pipe), daemon=True)
        self._process.start()
        self._pipe.recv()

    def stop(self) -> list[float]:
        """Stop the probe and return the sorted latencies in milliseconds."""
        self._pipe.send(None)
        latencies: list[float] = self._pipe.recv()
        self._process.join()
        return sorted(latencies)


def _run_probe(address: tuple[str, int], parent: Connection) -> None:
    with contextlib.suppress(OSError):
        os.nice(_PRIORITY)
    request = frame("api_versions", _VERSION)
    latencies: list[float] = []
    with connect(address) as connection:
        _exchange(connection, request)
        parent.send(None)
        while not parent.poll():
            start_time = time.perf_counter()
            _exchange(connection, request)
            elapsed_s = time.perf_counter() - start_time
            latencies.append(1000 * elapsed_s)
            time.sleep(max(0.0, _INTERVAL_S - elapsed_s))
    parent.send(latencies)


def _exchange(connection: socket.socket, request: bytes) -> None:
    """Send the request and read the complete response."""
    connection.sendall(request)
    size = int.from_bytes(connection.recv(4, socket.MSG_WAITALL), "big")
    assert len(connection.recv(size, socket.MSG_WAITALL)) == size, "connection closed under load"
