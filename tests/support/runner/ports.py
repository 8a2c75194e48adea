"""Free loopback ports, each handed out once per test run."""

from __future__ import annotations

import os
import socket

# Below Linux's ephemeral range (32768 and up), so that no outgoing connection takes a port before its broker binds it.
FIRST_PORT = 20_000
PORT_COUNT = 12_000

_handed_out = 0


def _worker_info() -> tuple[int, int, int]:
    """Return the run id, this pytest-xdist worker's index and the worker count."""
    worker = os.environ.get("PYTEST_XDIST_WORKER")
    if worker is None:
        return os.getpid(), 0, 1
    return os.getppid(), int(worker.removeprefix("gw")), int(os.environ["PYTEST_XDIST_WORKER_COUNT"])


def free_port() -> int:
    """Return an unused loopback TCP port that this run has not handed out before.

    Concurrent runs start at different points in the range. Workers within a run never share a port, so a stopped broker
    can always bind its port again.
    """
    global _handed_out
    run, worker, workers = _worker_info()
    count = PORT_COUNT // workers
    while _handed_out < count:
        port = FIRST_PORT + (run * 97 + _handed_out) % count * workers + worker
        _handed_out += 1
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise RuntimeError(f"no free port left in {FIRST_PORT}..{FIRST_PORT + PORT_COUNT - 1}")
