"""A benchmark session: one broker on a fresh directory, plus the tools that drive it.

A session records the time to the first acknowledged record and always stops the processes that it started.
"""

import contextlib
import dataclasses
import shutil
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.bench.kafka import brokers, process, saturation
from tests.bench.kafka.brokers import Broker
from tests.bench.kafka.results import CPU_KEY_SUFFIX, Results
from tests.bench.kafka.tools import PerfTools
from tests.support import batches
from tests.support.raw_client import ConnectionClosed, RawClient, eventually

START_TIMEOUT_S = 240.0
REQUEST_TIMEOUT_S = 300.0
IDLE_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.005


@dataclasses.dataclass(slots=True)
class Session:
    """The context passed to each workload.

    `side` names the broker under test ("odradek" or "kafka"). `prefix` is prepended to all result keys.
    """

    side: str
    broker: Broker
    client: RawClient
    tools: PerfTools
    results: Results
    scale: float = 1.0
    prefix: str = ""
    record_counts_by_topic: dict[str, int] = dataclasses.field(default_factory=dict)

    @property
    def address(self) -> tuple[str, int]:
        """The broker's host and port."""
        return self.broker.host, self.broker.port

    def scaled(self, count: int) -> int:
        """Apply the scale factor to a count."""
        return max(int(count * self.scale), 1)

    def add_sample(self, key: str, value: float) -> None:
        """Add a sample of this broker."""
        self.results.add_sample(self.prefix + key, self.side, value)

    def add_cpu_sample(self, key: str, seconds: float, records: int) -> None:
        """Add a sample of CPU seconds per million records."""
        self.add_sample(key + CPU_KEY_SUFFIX, seconds * 1e6 / records)

    def cpu_seconds(self) -> float:
        """Return the broker's CPU seconds since startup."""
        return process.cpu_seconds(self.broker.pid)

    def delete_topic(self, topic: str) -> None:
        """Delete a topic and wait until its files have been removed."""
        self.client.delete_topic(topic)
        directory = self.broker.data_directory
        eventually(lambda: not any(directory.glob(f"{topic}-*")), timeout_s=REQUEST_TIMEOUT_S, what="log deletion")

    def wait_until_idle(self) -> None:
        """Wait for dirty pages and background work, so that they do not affect the next measurement."""
        saturation.wait_until_idle(self.broker.pid, self.broker.data_directory, IDLE_TIMEOUT_S)

    def check_record_count(self, topic: str, partitions: int, records: int) -> None:
        """Raise unless the topic contains exactly `records` records."""
        record_count = records_in(self.client, topic, partitions)
        if record_count != records:
            raise RuntimeError(f"{topic} holds {record_count} records, {records} were acknowledged")


def records_in(client: RawClient, topic: str, partitions: int) -> int:
    """Count a topic's records by its offsets."""
    requested = [{"partition_index": index, "timestamp": -1} for index in range(partitions)]
    response = client.request("list_offsets", 1, replica_id=-1, topics=[{"name": topic, "partitions": requested}])
    assert all(row.error_code == 0 for row in response.topics[0].partitions), response
    return sum(row.offset for row in response.topics[0].partitions)


def start(broker: Broker, topic: str) -> float:
    """Start a prepared broker; return the seconds from exec to the first acknowledged record."""
    batch = batches.from_values("first", timestamp=int(time.time() * 1000))
    start_time = time.perf_counter()
    broker.launch()
    deadline = start_time + START_TIMEOUT_S
    while time.perf_counter() < deadline:
        if broker.process is None or broker.process.poll() is not None:
            break
        with contextlib.suppress(OSError, ConnectionClosed), RawClient((broker.host, broker.port)) as client:
            client.metadata([topic], create=True)
            while client.produce(topic, batch).error_code != 0 and time.perf_counter() < deadline:
                time.sleep(_POLL_INTERVAL_S)
            return time.perf_counter() - start_time
        time.sleep(_POLL_INTERVAL_S)
    raise RuntimeError(f"no record was acknowledged:\n{broker.log_tail()}")


def reconnect(session: Session) -> None:
    """Reconnect the session's client after a broker restart."""
    session.client.close()
    session.client = RawClient(session.address, timeout_s=REQUEST_TIMEOUT_S)


@contextlib.contextmanager
def session(
    side: str,
    directory: Path,
    results: Results,
    *,
    tuned: bool = False,
    scale: float = 1.0,
    prefix: str = "",
    properties: Mapping[str, str] | None = None,
) -> Iterator[Session]:
    """Start a broker and the tools. On exit, stop them and remove the directory."""
    broker = brokers.create_broker(side, directory, tuned=tuned, properties=properties)
    try:
        seconds = start(broker, "first")
        active_session = Session(
            side,
            broker,
            RawClient((broker.host, broker.port), timeout_s=REQUEST_TIMEOUT_S),
            PerfTools(broker.bootstrap),
            results,
            scale,
            prefix,
        )
        try:
            active_session.add_sample("start", seconds)
            yield active_session
        finally:
            active_session.client.close()
            active_session.tools.close()
    finally:
        broker.close()
        shutil.rmtree(directory, ignore_errors=True)
