"""Shared helpers for the scheduled delivery benchmarks."""

import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.bench.load import PinnedBroker
from tests.bench.members import frame
from tests.support.batches import Record, build
from tests.support.raw_client import ConnectionClosed, RawClient, eventually, fetch_row, fetch_values, produce_values

UNCERTAINTY_MS = 250
"""The default of odradek.log.delivery.clock.uncertainty.ms."""

FETCH_VERSION = 11
_PRODUCE_VERSION = 9
_PARTITIONS_PER_REQUEST = 200
_MAX_IN_FLIGHT = 8
_TIMEOUT_S = 60.0


@contextmanager
def running_broker(directory: Path) -> Iterator[tuple[PinnedBroker, RawClient]]:
    """Yield a running broker and a connected client."""
    broker = PinnedBroker(directory)
    broker.start()
    try:
        with RawClient((broker.host, broker.port), timeout_s=_TIMEOUT_S) as client:
            yield broker, client
    finally:
        broker.close()


def now_ms() -> int:
    """Read the wall clock."""
    return time.time_ns() // 1_000_000


def wait_for(at_ms: int) -> None:
    """Sleep until shortly before `at_ms`, which must be in the future."""
    remaining_s = (at_ms - now_ms()) / 1000
    assert remaining_s > 0, "filling took too long on this machine"
    time.sleep(max(0.0, remaining_s - 0.5))


def batch_at(timestamp_ms: int, size: int = 100) -> bytes:
    """Build a single-record batch scheduled for `timestamp_ms`."""
    return build([Record(os.urandom(size), timestamp=timestamp_ms)])


def fill(client: RawClient, topic: str, partitions: Sequence[int], batch: bytes, count: int) -> None:
    """Append the batch `count` times to each partition."""
    groups = [
        partitions[first : first + _PARTITIONS_PER_REQUEST]
        for first in range(0, len(partitions), _PARTITIONS_PER_REQUEST)
    ]
    frames = [
        frame("produce", _PRODUCE_VERSION, **produce_values(topic, dict.fromkeys(group, batch), acks=1))
        for group in groups
    ]
    waiting = 0
    for number in range(count * len(frames)):
        client.socket.sendall(frames[number % len(frames)])
        waiting += 1
        if waiting == _MAX_IN_FLIGHT or number == count * len(frames) - 1:
            for _ in range(waiting):
                _, response = client.receive("produce", _PRODUCE_VERSION)
                rows = response.responses[0].partition_responses
                assert all(row.error_code == 0 for row in rows), rows[0]
            waiting = 0


def visible_ends(client: RawClient, topic: str, partitions: int) -> list[int]:
    """Return the latest visible offset of every partition."""
    rows = [{"partition_index": index, "timestamp": -1} for index in range(partitions)]
    response = client.request("list_offsets", 1, replica_id=-1, topics=[{"name": topic, "partitions": rows}])
    found = {row.partition_index: row.offset for row in response.topics[0].partitions if not row.error_code}
    return [found.get(index, -1) for index in range(partitions)]


def wait_until_visible(client: RawClient, topic: str, partitions: int, end: int) -> None:
    """Poll until every partition is visible up to the offset `end`."""
    expected = [end] * partitions
    eventually(
        lambda: visible_ends(client, topic, partitions) == expected,
        interval_s=0.002,
        what=f"visible end offsets {end}",
    )


def poll_frame(topic: str, partition: int, offset: int, max_wait_ms: int) -> bytes:
    """Encode a long poll of one partition."""
    row = fetch_row(partition, offset, partition_max_bytes=1 << 20)
    requested = [{"topic": topic, "partitions": [row]}]
    return frame(
        "fetch",
        FETCH_VERSION,
        **fetch_values(requested, version=FETCH_VERSION, max_wait_ms=max_wait_ms, max_bytes=1 << 20),
    )


def restart(broker: PinnedBroker, is_caught_up: Callable[[RawClient], bool]) -> tuple[float, float]:
    """Kill and restart the broker. Return its logged startup time and the seconds from exec until it catches up."""
    broker.kill()
    start_time = time.perf_counter()
    broker.launch()
    while True:
        assert time.perf_counter() - start_time < _TIMEOUT_S, "the broker did not catch up in time"
        try:
            with RawClient((broker.host, broker.port)) as client:
                while not is_caught_up(client):
                    time.sleep(0.002)
            break
        except (ConnectionClosed, OSError):
            time.sleep(0.002)
    caught_up_s = time.perf_counter() - start_time
    broker.wait_ready()
    found = re.search(r"Kafka Server started .* took_s=([\d.]+)", broker.log_text())
    assert found is not None
    return float(found[1]), caught_up_s


class Usage:
    """Measures a broker's CPU time and main thread context switches since construction."""

    def __init__(self, broker: PinnedBroker) -> None:
        self._pid = broker.pid
        self._cpu_ns = self._cpu()
        self._initial_switches = self._switches()
        self._start_time = time.perf_counter()

    def _cpu(self) -> int:
        tasks = Path(f"/proc/{self._pid}/task").glob("*/schedstat")
        return sum(int(task.read_text(encoding="ascii").split()[0]) for task in tasks)

    def _switches(self) -> int:
        status = Path(f"/proc/{self._pid}/status").read_text(encoding="ascii")
        found = re.search(r"^voluntary_ctxt_switches:\s+(\d+)", status, re.MULTILINE)
        assert found is not None
        return int(found[1])

    def cpu_us(self) -> float:
        """Return the CPU time in microseconds."""
        return (self._cpu() - self._cpu_ns) / 1000

    def cpu_percent(self) -> float:
        """Return the CPU utilization as a percentage of one core."""
        return self.cpu_us() / 1e4 / (time.perf_counter() - self._start_time)

    def wakeups_per_s(self) -> float:
        """Return the event loop thread's voluntary context switches per second."""
        return (self._switches() - self._initial_switches) / (time.perf_counter() - self._start_time)
