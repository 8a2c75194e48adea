"""Realistic traffic: franz-go, librdkafka and sarama produce varied records next to a quiet producer."""

import collections
import contextlib
import dataclasses
import struct
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from tests.bench.harness import generators, process, saturation
from tests.bench.harness.generators import LOADGEN, RDKAFKA, RECORDS, Generator
from tests.bench.harness.requests import MIB, count_records
from tests.bench.kafka import partitions
from tests.bench.kafka.results import Results
from tests.bench.kafka.session import Session
from tests.support.clients.raw_client import eventually

FRANZ_GO, LIBRDKAFKA, SARAMA = "franz-go", "librdkafka", "sarama"
COMMANDS = {FRANZ_GO: [LOADGEN, "produce"], LIBRDKAFKA: [RDKAFKA], SARAMA: [LOADGEN, "sarama"]}
MEASURE_S = 1.5
LEAD_IN_S = 0.3
LEAD_IN_RECORDS_PER_PARTITION = 50
"""Enough for a first index entry, so that a run does not include the creation of index files."""
TRANSACTION_RECORDS = 20_000
"""Enough for every transaction to write to all 12 partitions, which makes the number of markers predictable."""
FLUSH_BATCH_BYTES = 16_384
"""With franz-go's default of 1 MB, requests would wait for space in the socket buffer instead of being in flight."""
FLUSH_IN_FLIGHT = 5
REPLAY_CONNECTIONS = 4
"""Kafka handles one request per connection at a time, so it needs several connections to use several cores."""
REPLAY_BYTES = 16 * MIB
CATCH_UP_RECORDS = 60_000
RETAINED_PARTITIONS = 5_000
"""A topic of this size is slow to create and delete, so its workloads share it and run last."""
QUIET_TOPIC = "quiet"


@dataclasses.dataclass(frozen=True, slots=True)
class Traffic:
    """Workload parameters. librdkafka does not support `producers`, and only franz-go supports `is_flushed`.

    A sarama producer sends `send_records` records, which are one transaction if `is_transactional`, and then waits for
    their acknowledgements. With `median_bytes`, its values have log-normal sizes. With `is_catch_up`, the producers
    only fill the topic, and the row measures a sarama consumer that reads it from the page cache.
    """

    client: str
    partitions: int = 12
    codec: str = "none"
    headers: int = 0
    producers: int | None = None
    send_records: int | None = None
    median_bytes: int | None = None
    groups: int = 0
    is_transactional: bool = False
    is_flushed: bool = False
    is_replay: bool = False
    is_catch_up: bool = False
    is_tls: bool = False
    duration_s: float = MEASURE_S

    @property
    def title(self) -> str:
        """The label in the report."""
        parts = (
            f"replay of {self.client}" if self.is_replay else self.client,
            f"{self.partitions:,} partition{'s' * (self.partitions > 1)}",
            self.codec != "none" and self.codec,
            self.headers and f"{self.headers} headers",
            self.producers and f"{self.producers} producers",
            self.send_records and f"{self.send_records} record{'s' * (self.send_records > 1)} at a time",
            self.median_bytes and f"{self.median_bytes // 1024} KiB values",
            self.groups and f"{self.groups} tailing group{'s' * (self.groups > 1)}",
            self.is_transactional and "transactions",
            self.is_flushed and "flush.messages=1",
            self.is_catch_up and "catch-up read",
            self.is_tls and "TLS",
            self.duration_s != MEASURE_S and f"{self.duration_s:.0f} s runs",
        )
        return ", ".join(filter(None, parts))


WORKLOADS = {
    "franz-12p": Traffic(FRANZ_GO),
    "franz-12p-headers": Traffic(FRANZ_GO, headers=3),
    "franz-12p-gzip": Traffic(FRANZ_GO, codec="gzip"),
    "franz-12p-snappy": Traffic(FRANZ_GO, codec="snappy"),
    "franz-12p-zstd-headers": Traffic(FRANZ_GO, codec="zstd", headers=3),
    "franz-1p": Traffic(FRANZ_GO, 1),
    "franz-4-producers": Traffic(FRANZ_GO, codec="lz4", producers=4),
    "franz-transactions": Traffic(FRANZ_GO, is_transactional=True),
    "franz-flush": Traffic(FRANZ_GO, 1, is_flushed=True),
    "franz-tail": Traffic(FRANZ_GO, groups=3),
    "franz-sustained": Traffic(FRANZ_GO, codec="snappy", headers=3, groups=1, duration_s=30.0),
    "franz-500p": Traffic(FRANZ_GO, 500),
    "franz-500p-lz4-headers": Traffic(FRANZ_GO, 500, "lz4", 3),
    "rdkafka-12p": Traffic(LIBRDKAFKA),
    "rdkafka-12p-gzip": Traffic(LIBRDKAFKA, codec="gzip"),
    "rdkafka-12p-snappy": Traffic(LIBRDKAFKA, codec="snappy"),
    "rdkafka-12p-lz4-headers": Traffic(LIBRDKAFKA, codec="lz4", headers=3),
    "rdkafka-12p-zstd": Traffic(LIBRDKAFKA, codec="zstd"),
    "rdkafka-1p-headers": Traffic(LIBRDKAFKA, 1, headers=3),
    "rdkafka-transactions": Traffic(LIBRDKAFKA, is_transactional=True),
    "rdkafka-500p-tail": Traffic(LIBRDKAFKA, 500, groups=1),
    "sarama-bulk": Traffic(SARAMA, 24, producers=4, send_records=100, median_bytes=4096),
    "sarama-catch-up": Traffic(SARAMA, 24, producers=4, send_records=100, median_bytes=4096, is_catch_up=True),
    "sarama-small": Traffic(SARAMA, producers=16, send_records=1),
    "sarama-sequential": Traffic(SARAMA, 1, send_records=1),
    "sarama-transactions": Traffic(SARAMA, producers=4, send_records=10, is_transactional=True),
    "replay-franz-12p-headers": Traffic(FRANZ_GO, headers=3, is_replay=True),
    "replay-franz-12p-zstd-headers": Traffic(FRANZ_GO, codec="zstd", headers=3, is_replay=True),
    "replay-franz-500p-lz4-headers": Traffic(FRANZ_GO, 500, "lz4", 3, is_replay=True),
    "replay-rdkafka-12p-gzip": Traffic(LIBRDKAFKA, codec="gzip", is_replay=True),
    "replay-rdkafka-12p-snappy": Traffic(LIBRDKAFKA, codec="snappy", is_replay=True),
    "tls-franz-tail": Traffic(FRANZ_GO, groups=1, is_tls=True),
    "tls-replay": Traffic(FRANZ_GO, headers=3, is_replay=True, is_tls=True),
    "franz-5000p": Traffic(FRANZ_GO, 5_000),
    "rdkafka-5000p": Traffic(LIBRDKAFKA, 5_000),
}
SUSTAINED = Traffic(FRANZ_GO, duration_s=30.0)


def warm_up(session: Session, names: Iterable[str]) -> None:
    """Exercise the clients, codecs and APIs of the given workloads. Kafka gets more time for its JIT compiler."""
    seconds = (30.0 if session.is_kafka else 3.0) * min(session.bench.scale, 1.0)
    variants = dict.fromkeys(
        dataclasses.replace(WORKLOADS[name], partitions=12, headers=3, is_replay=False) for name in names
    )
    # Small batches come first, because the JIT compiles a method only after thousands of calls.
    with _topic(session, "warm-up", Traffic(FRANZ_GO, 1)) as topic:
        flags = {"broker": session.broker.bootstrap, "topic": topic, "input": RECORDS}
        with generators.start([LOADGEN, "produce"], batch_bytes=2048, **flags) as producer:
            producer.call(seconds / 3)
    variant_s = min(seconds / 2 / len(variants), 2 * MEASURE_S)
    with generators.start([LOADGEN, "probe"], broker=session.broker.bootstrap, topic=QUIET_TOPIC) as probe:
        probe.call(1)
        for traffic in variants:
            has_small_requests = traffic.client == SARAMA and not traffic.median_bytes
            with _topic(session, "warm-up", traffic) as topic:
                with _start_load(session, traffic, topic) as load:
                    records = load.call(seconds / 4 if has_small_requests else variant_s)["records"]
                if traffic.groups:
                    with generators.start([LOADGEN, "consume"], topic=topic, **_listener(session, traffic)) as consumer:
                        consumer.call(records)


def is_warm(results: Results, name: str) -> bool:
    """Return False if Kafka's JIT compiler was still busy during a run."""
    jit = results.keys.get(f"{name}.jit_cores")
    return jit is None or max(map(jit.median, jit.samples)) <= saturation.MAX_JIT_CORES


def run(session: Session, name: str) -> None:
    """Measure one workload."""
    traffic = WORKLOADS[name]
    if traffic.is_replay and not _recording(session, name).exists():
        _record(session, name, dataclasses.replace(traffic, is_replay=False))
        saturation.wait_until_idle(session.broker)
    with _topic(session, name, traffic) as topic:
        _measure(session, name, traffic, topic, traffic.duration_s * session.bench.scale)


@contextlib.contextmanager
def _topic(session: Session, name: str, traffic: Traffic) -> Iterator[str]:
    is_retained = traffic.partitions == RETAINED_PARTITIONS
    topic = "retained" if is_retained else name
    existing = session.client.topic_names()
    if QUIET_TOPIC not in existing:
        session.client.create_topic(QUIET_TOPIC)
    if traffic.is_flushed:
        session.client.create_topic(topic, traffic.partitions, flush_messages="1")
    elif topic not in existing:
        partitions.create_topic(session.client, topic, traffic.partitions)
    if traffic.partitions > 12:
        saturation.wait_until_idle(session.broker)
    try:
        yield topic
    finally:
        if not is_retained:
            session.delete_topic(topic)


def _listener(session: Session, traffic: Traffic) -> Mapping[str, object]:
    return session.tls_flags if traffic.is_tls else {"broker": session.broker.bootstrap}


def _start_load(session: Session, traffic: Traffic, topic: str) -> contextlib.AbstractContextManager[Generator]:
    """Start the client that a row measures."""
    if not traffic.is_catch_up:
        return _start_producer(session, traffic, topic)
    with _start_producer(session, traffic, topic) as producer:
        while count_records(session.client, topic, traffic.partitions) < session.bench.scaled(CATCH_UP_RECORDS):
            producer.call(0.05)
    saturation.wait_until_idle(session.broker)
    return generators.start([LOADGEN, "sarama-reread"], broker=session.broker.bootstrap, topic=topic)


def _start_producer(session: Session, traffic: Traffic, topic: str) -> contextlib.AbstractContextManager[Generator]:
    flags = {**_listener(session, traffic), "topic": topic}
    if traffic.is_replay:
        directory = _recording(session, topic)
        per_request = directory.with_suffix(".batches-per-request").read_text(encoding="ascii")
        return generators.start(
            [LOADGEN, "replay"], input=directory, clients=REPLAY_CONNECTIONS, batches_per_request=per_request, **flags
        )
    return generators.start(
        COMMANDS[traffic.client],
        input=RECORDS,
        codec=traffic.codec,
        headers=traffic.headers,
        clients=traffic.producers,
        send_records=traffic.send_records,
        median_bytes=traffic.median_bytes,
        transaction=TRANSACTION_RECORDS if traffic.is_transactional else None,
        batch_bytes=FLUSH_BATCH_BYTES if traffic.is_flushed else None,
        **flags,
    )


def _measure(session: Session, name: str, traffic: Traffic, topic: str, duration_s: float) -> None:
    broker = session.broker
    resident = []

    def sample_memory() -> None:
        resident.append(process.resident_megabytes(broker.pid))

    with contextlib.ExitStack() as stack:
        probe = stack.enter_context(generators.start([LOADGEN, "probe"], broker=broker.bootstrap, topic=QUIET_TOPIC))
        load = stack.enter_context(_start_load(session, traffic, topic))
        end_offsets = count_records(session.client, topic, traffic.partitions)
        consumers = []
        if traffic.groups:
            flags = {**_listener(session, traffic), "topic": topic, "clients": traffic.groups}
            consumers.append(stack.enter_context(generators.start([LOADGEN, "consume"], **flags)))
        clients = [client.pid for client in (load, *consumers)]
        probe.call(0)
        quiet_offset = session.client.end_offset(QUIET_TOPIC)
        process.reset_peak(broker.pid)
        lead_in = collections.Counter(load.call(LEAD_IN_S))
        while end_offsets + lead_in["records"] < LEAD_IN_RECORDS_PER_PARTITION * traffic.partitions:
            lead_in.update(load.call(LEAD_IN_S))
        for consumer in consumers:
            consumer.call(lead_in["records"])

        # No record is outstanding at either end, so time and CPU cover exactly the counted records.
        meter = saturation.UsageMeter(broker, clients)
        probe.call(1)
        start_time = time.perf_counter()
        measured = load.call(duration_s, sample_memory)
        for consumer in consumers:
            consumer.call(lead_in["records"] + measured["records"], sample_memory)
        seconds = time.perf_counter() - start_time
        quiet = probe.call(0)
        usage, cpu = meter.read()

    values = {
        "cpu_without_jit": (cpu.total_s - cpu.jit_s) * 1e6 / measured["records"],
        "p50": quiet["p50"],
        "p99": quiet["p99"],
        "quiet_samples": quiet["records"],
        "rss": max([*resident, process.peak_megabytes(broker.pid)]),
        **dataclasses.asdict(usage),
    }
    for phase in () if traffic.is_catch_up else (lead_in, measured):
        markers = phase["markers"] if "markers" in phase else phase["transactions"] * traffic.partitions
        end_offsets += phase["records"] + markers
    if traffic.is_transactional:  # markers are written after the EndTxn response
        eventually(
            lambda: count_records(session.client, topic, traffic.partitions) >= end_offsets, what="commit markers"
        )
    session.check_record_count(topic, traffic.partitions, end_offsets)
    session.check_record_count(QUIET_TOPIC, 1, quiet_offset + quiet["records"])
    if traffic.is_flushed:
        if measured["max_in_flight"] != FLUSH_IN_FLIGHT:
            raise RuntimeError(f"{measured['max_in_flight']} requests were in flight instead of {FLUSH_IN_FLIGHT}")
        values["in_flight"] = measured["mean_in_flight"]
    session.add_sample(name, measured["records"] / seconds)
    session.add_cpu_sample(name, cpu.total_s, measured["records"])
    for key, value in values.items():
        session.add_sample(f"{name}.{key}", value)


def run_sustained(session: Session, name: str) -> None:
    """Measure one long run after a warm-up on the same topic, and record the size of the log."""
    for topic, count in ((QUIET_TOPIC, 1), (name, SUSTAINED.partitions)):
        session.client.create_topic(topic, count)
    duration_s = SUSTAINED.duration_s * session.bench.scale
    with _start_producer(session, SUSTAINED, name) as producer:
        producer.call(duration_s / 3)
    _measure(session, name, SUSTAINED, name, duration_s)
    segments = session.broker.data_directory.glob(f"{name}-*/*.log")
    session.add_sample(f"{name}.written", sum(path.stat().st_size for path in segments) / 1e6)


def _recording(session: Session, name: str) -> Path:
    """Return the directory of a replay workload's batches, which both brokers share."""
    return session.bench.directory / name


def _record(session: Session, name: str, traffic: Traffic) -> None:
    """Run the real client, and save an evenly spaced sample of each partition's batches from the log."""
    with _topic(session, name, traffic) as topic:
        with _start_producer(session, traffic, topic) as producer:
            requests = producer.call(1.0)["requests"]
        logs = [
            list(_read_batches(session.broker.data_directory / f"{topic}-{partition}"))
            for partition in range(traffic.partitions)
        ]
        directory = _recording(session, name)
        per_request = round(sum(map(len, logs)) / requests)
        directory.with_suffix(".batches-per-request").write_text(str(per_request), encoding="ascii")
        directory.mkdir()
        step = 1 + sum(len(batch) for log in logs for batch in log) // REPLAY_BYTES
        for partition, log in enumerate(logs):
            (directory / str(partition)).write_bytes(b"".join(log[min(step, len(log)) // 2 :: step]))


def _read_batches(directory: Path) -> Iterator[memoryview]:
    for segment in sorted(directory.glob("*.log")):
        data = memoryview(segment.read_bytes())
        while data:
            size = 12 + struct.unpack_from(">i", data, 8)[0]
            yield data[:size]
            data = data[size:]
