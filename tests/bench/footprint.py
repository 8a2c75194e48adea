"""Measures startup time, idle memory and memory per idle connection."""

import contextlib
import time
from pathlib import Path

from tests.bench.load import PinnedBroker, Result
from tests.support import batches
from tests.support.raw_client import ConnectionClosed, RawClient, connections

CONNECTIONS = 1000
IDLE_S = 1.0


def run(directory: Path, rounds: int) -> list[Result]:
    """Measure each round with a fresh data directory."""
    startup_times, idle, per_connection_kb = [], [], []
    for number in range(rounds):
        broker = PinnedBroker(directory / f"footprint-{number}")
        started = time.perf_counter()
        broker.launch()
        try:
            produce_first_record((broker.host, broker.port))
            startup_times.append(time.perf_counter() - started)
            time.sleep(IDLE_S)  # let background startup work finish
            before = broker.resident_bytes()
            idle.append(before / 1e6)
            with connections((broker.host, broker.port), CONNECTIONS) as opened:
                for connection in opened:
                    connection.versions()
                per_connection_kb.append((broker.resident_bytes() - before) / CONNECTIONS / 1000)
        finally:
            broker.close()
    return [
        Result("startup to first ack, empty log directory", "s", startup_times, "<= 0.6"),
        Result("idle resident memory", "MB", idle, "<= 60"),
        Result(f"memory per idle connection (n={CONNECTIONS})", "KB", per_connection_kb, "<= 20"),
    ]


def produce_first_record(address: tuple[str, int]) -> None:
    """Connect as soon as the port is open, let the topic be auto-created, produce until it is accepted."""
    batch = batches.from_values("first", timestamp=int(time.time() * 1000))
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, ConnectionClosed), RawClient(address) as client:
            client.metadata(["first"], create=True)
            while client.produce("first", batch).error_code != 0:
                time.sleep(0.001)
            return
        time.sleep(0.002)
    raise TimeoutError("no produce was accepted")
