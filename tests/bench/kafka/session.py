"""A benchmark session: one broker on a fresh directory, plus the tools that drive it.

A session records the time to the first acknowledged record and always stops the processes that it started.
"""

import contextlib
import dataclasses
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from tests.bench.harness import process, requests
from tests.bench.harness.bench import Bench
from tests.bench.harness.brokers import (
    BASELINE,
    KAFKA,
    ODRADEK,
    REQUEST_TIMEOUT_S,
    SINGLE_NODE,
    Broker,
    add_tls_listener,
    time_first_record,
)
from tests.bench.harness.cgroup import MemoryCgroup
from tests.bench.harness.report import percentile
from tests.bench.kafka.results import CPU_KEY_SUFFIX, Results
from tests.bench.kafka.tools import PerfTools
from tests.support.clients.raw_client import RawClient, eventually

JOURNALING, FLUSHING, FLUSHING_KAFKA = "odradek-journal", "odradek-flush", "kafka-flush"
DURABLE_PROPERTIES = {
    JOURNALING: {"odradek.log.journal.enable": "true"},
    FLUSHING: {"odradek.log.journal.enable": "true", "odradek.log.flush.on.append": "true"},
    FLUSHING_KAFKA: {"log.flush.interval.messages": "1"},  # unlike a topic config, it covers the internal topics
}
"""The sides that sync before they acknowledge. The other sides do not wait for the disk."""
KAFKA_SIDES = (KAFKA, FLUSHING_KAFKA)

SMALL_JVM_OPTIONS = (
    "-Xms64M",
    "-Xmx64M",
    "-XX:-UseG1GC",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",  # the optimizing compiler needs about 40 MB, which leaves almost no page cache
    "-XX:+ExitOnOutOfMemoryError",
)
SMALL_KAFKA_PROPERTIES = {"log.cleaner.dedupe.buffer.size": "2097152"}
"""For Kafka under a memory limit. The default buffer alone takes 128 MiB of the heap."""

_TUNED_BOTH = {"socket.send.buffer.bytes": "1048576", "socket.receive.buffer.bytes": "1048576"}
TUNED_PROPERTIES = {
    ODRADEK: {**_TUNED_BOTH, "odradek.log.writeback.window.bytes": "0"},
    KAFKA: {**_TUNED_BOTH, "num.network.threads": "2", "num.io.threads": "2"},
}
"""Socket buffers that hold several large requests, writeback by the kernel, and thread counts for two cores."""
TUNED_JVM_OPTIONS = ("-XX:+AlwaysPreTouch",)
_POLL_INTERVAL_S = 0.005


@dataclasses.dataclass(slots=True)
class Session:
    """The context passed to each workload.

    `side` names the broker under test and its durability. `prefix` is prepended to all result keys.
    """

    bench: Bench
    side: str
    broker: Broker
    client: RawClient
    tools: PerfTools
    results: Results
    prefix: str = ""
    tls_flags: Mapping[str, object] = dataclasses.field(default_factory=dict)
    cold_runs: Counter[str] = dataclasses.field(default_factory=Counter)
    record_counts_by_topic: dict[str, int] = dataclasses.field(default_factory=dict)

    @property
    def is_kafka(self) -> bool:
        return self.side in KAFKA_SIDES

    def add_sample(self, key: str, value: float) -> None:
        """Add a sample of this broker."""
        self.results.add_sample(self.prefix + key, self.side, value)

    def add_cpu_sample(self, key: str, seconds: float, records: int) -> None:
        """Add a sample of CPU seconds per million records."""
        self.add_sample(key + CPU_KEY_SUFFIX, seconds * 1e6 / records)

    def add_latency_samples(self, key: str, latencies_ms: Sequence[float], cpu_s: float) -> None:
        """Add samples of the p50 and p99, and of the CPU time per latency sample."""
        self.add_sample(f"{key}-p50", percentile(latencies_ms, 50))
        self.add_sample(f"{key}-p99", percentile(latencies_ms, 99))
        self.add_cpu_sample(f"{key}-p50", cpu_s, len(latencies_ms))

    def cpu_seconds(self) -> float:
        """Return the broker's CPU seconds since startup."""
        return process.cpu_seconds(self.broker.pid)

    def delete_topic(self, topic: str) -> None:
        """Delete a topic and wait until its files have been removed."""
        self.client.delete_topic(topic)
        directory = self.broker.data_directory
        eventually(lambda: not any(directory.glob(f"{topic}-*")), timeout_s=REQUEST_TIMEOUT_S, what="log deletion")

    def check_record_count(self, topic: str, partitions: int, records: int) -> None:
        """Raise unless the topic contains exactly `records` records."""
        record_count = requests.count_records(self.client, topic, partitions)
        if record_count != records:
            raise RuntimeError(f"{topic} holds {record_count} records, {records} were acknowledged")

    def start_broker(self, topic: str) -> float:
        """Start the stopped broker, and return the seconds from exec to the first acknowledged record."""
        seconds = time_first_record(self.broker, topic, _POLL_INTERVAL_S)
        self.reconnect()
        return seconds

    def stop_broker(self) -> float:
        """Return the seconds of a clean shutdown."""
        start = time.perf_counter()
        self.broker.stop()
        return time.perf_counter() - start

    def reconnect(self) -> None:
        self.client.close()
        self.client = self.broker.connect()


@contextlib.contextmanager
def open_session(
    bench: Bench,
    side: str,
    results: Results,
    properties: Mapping[str, str],
    *,
    tuned: bool = False,
    prefix: str = "",
    has_tls: bool = False,
    cgroup: MemoryCgroup | None = None,
) -> Iterator[Session]:
    """Start a broker and the tools. On exit, stop them and remove the directory."""
    properties = {
        **SINGLE_NODE,
        **(TUNED_PROPERTIES[KAFKA if side == KAFKA else ODRADEK] if tuned else {}),
        **DURABLE_PROPERTIES.get(side, {}),
        **properties,
    }
    if side not in KAFKA_SIDES:
        options = {"checkout": bench.options.baseline if side == BASELINE else bench.options.checkout}
    elif cgroup:
        options = {"jvm_options": SMALL_JVM_OPTIONS}
        properties |= SMALL_KAFKA_PROPERTIES
    else:
        options = {"jvm_options": TUNED_JVM_OPTIONS * tuned}
    with bench.open_broker(properties, KAFKA if side in KAFKA_SIDES else side, **options) as broker:
        tls_flags = add_tls_listener(broker) if has_tls else {}
        if cgroup:
            command = cgroup.wrap(broker.command())
            broker.command = lambda: command
        seconds = time_first_record(broker, interval_s=_POLL_INTERVAL_S)
        session = Session(
            bench, side, broker, broker.connect(), PerfTools(broker.bootstrap), results, prefix, tls_flags
        )
        try:
            session.add_sample("start", seconds)
            yield session
        finally:
            session.client.close()
            session.tools.close()
