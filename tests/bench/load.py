"""Shared benchmark utilities: CPU pinning, a lightweight load generator and result formatting.

The generator sends pre-encoded requests and counts response bytes without decoding them. It is pinned to a different
core than the broker.
"""

import contextlib
import dataclasses
import functools
import os
import shutil
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from tests.support.broker import BrokerProcess

MEBIBYTE = 1 << 20


@functools.cache
def cores() -> tuple[int, int] | None:
    """Return (load core, broker core), or None with one core. Cached before this process pins itself."""
    usable = sorted(os.sched_getaffinity(0))
    return (usable[0], usable[-1]) if len(usable) > 1 else None


class PinnedBroker(BrokerProcess):
    """A broker pinned to one core from launch, with bytecode caching enabled as in an installation."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, environment={"PYTHONDONTWRITEBYTECODE": ""})

    def default_properties(self) -> dict[str, str]:
        return {**super().default_properties(), "log.flush.interval.messages": "9223372036854775807"}

    def command(self) -> list[str]:
        pinned_cores = cores()
        prefix = ["taskset", "-c", str(pinned_cores[1])] if pinned_cores and shutil.which("taskset") else []
        return prefix + super().command()


@contextlib.contextmanager
def scratch(directory: str | None) -> Iterator[Path]:
    """Yield a temporary directory on the file system under test."""
    with tempfile.TemporaryDirectory(prefix="odradek-bench-", dir=directory) as name:
        yield Path(name)


@dataclasses.dataclass(slots=True)
class Result:
    """One measured quantity over all rounds."""

    name: str
    unit: str
    samples: list[float]
    target: str = ""

    def line(self) -> str:
        low, middle, high = min(self.samples), statistics.median(self.samples), max(self.samples)
        numbers = f"{low:>10,.2f} {middle:>10,.2f} {high:>10,.2f}"
        return f"{self.name:<44} {numbers} {self.unit:<8} {self.target}"


HEADING = f"{'':<44} {'min':>10} {'median':>10} {'max':>10}"


def log(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def format_ratio(name: str, unit: str, pairs: Sequence[tuple[float, float]], target: str) -> str:
    """Return the table row for (result, reference) pairs."""
    ratios = [result / reference for result, reference in pairs]
    medians = " | ".join(f"{statistics.median(side):.1f} {unit}" for side in zip(*pairs, strict=True))
    ratio = f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"
    return f"| {name} | {medians} | {ratio} | {target} |"


def connect(address: tuple[str, int]) -> socket.socket:
    """Open a connection with buffers large enough for a deep pipeline."""
    connection = socket.create_connection(address, timeout=60)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * MEBIBYTE)
    return connection


def send_pipelined(
    connection: socket.socket, blocks: Sequence[bytes], response_size: Callable[[int], int], max_in_flight: int
) -> float:
    """Send all blocks and return the seconds until the last response byte.

    A block is one or more concatenated requests, and at most `max_in_flight` blocks await responses at a time.
    `response_size(index)` is the number of response bytes expected for block `index`.
    """
    buffer = memoryview(bytearray(2 * MEBIBYTE))
    sent = completed = received = 0
    expected_bytes = response_size(0)
    started = time.perf_counter()
    while completed < len(blocks):
        while sent < len(blocks) and sent - completed < max_in_flight:
            connection.sendall(blocks[sent])
            sent += 1
        count = connection.recv_into(buffer)
        if not count:
            raise ConnectionError("connection closed under load")
        received += count
        while received >= expected_bytes and completed < len(blocks):
            received -= expected_bytes
            completed += 1
            expected_bytes = response_size(completed) if completed < len(blocks) else 1 << 62
    elapsed = time.perf_counter() - started
    assert received == 0, f"{received} unexpected bytes"
    return elapsed
