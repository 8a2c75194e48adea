"""The report's rows: the title, unit and targets for each result key."""

import dataclasses

from tests.bench.harness.brokers import BASELINE, KAFKA
from tests.bench.kafka import apis, traffic
from tests.bench.kafka.results import CPU_KEY_SUFFIX


@dataclasses.dataclass(frozen=True, slots=True)
class Row:
    """One comparison. The targets are ratios of Odradek's value to that of `compared_with`."""

    key: str
    title: str
    unit: str
    lower_is_better: bool = False
    target: float | None = None
    stretch_target: float | None = None
    compared_with: str = KAFKA

    def is_met(self, ratio: float, goal: float) -> bool:
        """Return True if a ratio is at least as good as a goal."""
        return ratio <= goal if self.lower_is_better else ratio >= goal


@dataclasses.dataclass(frozen=True, slots=True)
class Section:
    """A group of rows that are compared with the same system."""

    title: str
    rows: tuple[Row, ...]

    @property
    def compared_with(self) -> str:
        """The system that Odradek is compared with."""
        return self.rows[0].compared_with


RATE = "records/s"
CPU_UNIT = "s/million records"


def _higher_is_better(
    key: str, title: str, unit: str = RATE, target: float | None = None, stretch_target: float | None = None
) -> Row:
    return Row(key, title, unit, False, target, stretch_target)


def _lower_is_better(
    key: str, title: str, unit: str, target: float | None = None, stretch_target: float | None = None
) -> Row:
    return Row(key, title, unit, True, target, stretch_target)


TRAFFIC = Section(
    "Realistic traffic", tuple(_higher_is_better(name, item.title) for name, item in traffic.WORKLOADS.items())
)

TRAFFIC_METRICS = (
    _higher_is_better("", "throughput", RATE, 0.95, 1.0),
    _lower_is_better(CPU_KEY_SUFFIX, "broker CPU per record", "µs", 1.0, 0.5),
    _lower_is_better(".p50", "quiet producer's p50", "ms", 1.0, 0.5),
    _lower_is_better(".p99", "quiet producer's p99", "ms", 1.0, 0.5),
    _lower_is_better(".rss", "peak RSS", "MB", 1 / 12, 1 / 20),
)
"""The metrics of every traffic workload. Each key is a suffix of the workload's name."""
CPU_WITHOUT_JIT = _lower_is_better(".cpu_without_jit", "CPU per record without JIT", "µs", 1.0, 0.5)

GOALS = Section(
    "Java and raw clients, identical records",
    (
        _higher_is_better("produce-1k", "produce 1 KiB, 64 KiB batches, acks=all, 12 partitions", RATE, 1.0, 1.3),
        _higher_is_better("produce-100b", "produce 100 B, 64 KiB batches, acks=all, 12 partitions", RATE, 1.0, 1.3),
        _higher_is_better("consume-1k", "consume 1 KiB from the page cache", RATE, 1.0, 1.5),
        _higher_is_better("consume-100b", "consume 100 B from the page cache", RATE, 1.0, 1.5),
        _lower_is_better("rate-raw-p50", "p50 latency, 5,000 single-record requests/s, raw socket", "ms", 1.0, 0.5),
        _lower_is_better("rate-raw-p99", "p99 latency, 5,000 single-record requests/s, raw socket", "ms", 1.0, 0.5),
        _lower_is_better("rate-java-mean", "mean latency, 5,000 records/s, Java, linger.ms=0", "ms", 1.0, 0.5),
        _lower_is_better("rate-java-p50", "p50 latency, 5,000 records/s, Java, linger.ms=0", "ms (integer)", 1.0, 0.5),
        _lower_is_better("rate-java-p99", "p99 latency, 5,000 records/s, Java, linger.ms=0", "ms (integer)", 1.0, 0.5),
        _higher_is_better("one-in-flight-1", "sequential single-record requests, 1 connection", "requests/s", 1.0, 1.5),
        _higher_is_better(
            "one-in-flight-64", "sequential single-record requests, 64 connections", "requests/s", 1.0, 1.5
        ),
        _lower_is_better("produce-1k" + CPU_KEY_SUFFIX, "broker CPU, produce 1 KiB", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("produce-100b" + CPU_KEY_SUFFIX, "broker CPU, produce 100 B", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("consume-1k" + CPU_KEY_SUFFIX, "broker CPU, consume 1 KiB", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("consume-100b" + CPU_KEY_SUFFIX, "broker CPU, consume 100 B", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("memory", "RSS under load", "MB", 1 / 6, 1 / 10),
        _lower_is_better("start", "startup with an empty log directory", "s", 1 / 5, 1 / 10),
        _lower_is_better("partitions-5k-start", "5,000 partitions: clean restart", "s", 1.0, 0.5),
        _lower_is_better("partitions-5k-memory-started", "5,000 partitions: RSS after restart", "MB", 1.0, 0.5),
    ),
)

APIS = Section(
    "Small requests",
    (
        *(_higher_is_better(name, item.title, item.unit, 1.0, 1.5) for name, item in apis.WORKLOADS.items()),
        _lower_is_better("api-offset-commit" + CPU_KEY_SUFFIX, "broker CPU, OffsetCommit", "µs", 0.9, 0.5),
    ),
)

BASELINE_GOALS = Section(
    "Comparison with the baseline server",
    tuple(
        Row(key, title, "MB/s", False, target, stretch_target, BASELINE)
        for key, title, target, stretch_target in (
            ("bare-produce-1", "produce 1 KiB records, 16 KiB batches", 0.6, 0.8),
            ("bare-produce-2", "produce 100 B records, 16 KiB batches", 0.7, 0.85),
            ("bare-produce-3", "produce varied keyed records of about 100 B, 16 KiB batches", 0.7, 0.85),
            ("bare-fetch-1", "fetch 1 MiB, 1 request in flight", 0.7, 0.9),
            ("bare-fetch-2", "fetch 1 MiB, 2 requests in flight", 0.7, 0.9),
        )
    ),
)

PRODUCE = Section(
    "Produce variants",
    (
        _higher_is_better("produce-1k-1-partition", "1 KiB, 1 partition"),
        _higher_is_better("produce-1k-acks-1", "1 KiB, acks=1, not idempotent"),
        _higher_is_better("produce-1k-not-idempotent", "1 KiB, acks=all, not idempotent"),
        _higher_is_better("produce-1k-16k-batches", "1 KiB, default 16 KiB batches"),
        _higher_is_better("produce-1k-lz4", "1 KiB, lz4"),
        _higher_is_better("produce-100b-lz4", "100 B, lz4"),
        _higher_is_better("produce-100b-lz4-16k-batches", "100 B, lz4, default 16 KiB batches"),
        _higher_is_better("produce-10k", "10 KiB"),
        _higher_is_better("produce-100k", "100 KiB"),
    ),
)

CONSUME = Section(
    "Consume",
    (
        _higher_is_better("consume-100b-lz4", "100 B, lz4, from the page cache"),
        _higher_is_better("consume-1k-cold", "1 KiB, from disk"),
        _higher_is_better("groups-10", "1 KiB, total of 10 groups on one topic"),
        _lower_is_better("tail-50-p50", "p50 end-to-end latency, 50 consumers, 100 records/s", "ms"),
        _lower_is_better("tail-50-p99", "p99 end-to-end latency, 50 consumers, 100 records/s", "ms"),
    ),
)

STATE = Section(
    "Memory, connections, partitions",
    (
        _lower_is_better("memory-peak", "peak RSS under load", "MB"),
        _lower_is_better("idle-5k-memory", "5,000 idle connections: RSS per connection", "KB"),
        _higher_is_better(
            "idle-5k-requests", "5,000 idle connections: throughput of 1 active connection", "requests/s"
        ),
        _lower_is_better("partitions-1k-create", "1,000 partitions: create", "s"),
        _lower_is_better("partitions-1k-metadata", "1,000 partitions: full Metadata request", "ms"),
        _lower_is_better("partitions-1k-memory", "1,000 partitions: RSS", "MB"),
        _lower_is_better("partitions-1k-stop", "1,000 partitions: clean shutdown", "s"),
        _lower_is_better("partitions-1k-start", "1,000 partitions: clean restart", "s"),
        _lower_is_better("partitions-1k-memory-started", "1,000 partitions: RSS after restart", "MB"),
        _lower_is_better("partitions-5k-create", "5,000 partitions: create 4,000 more", "s"),
        _lower_is_better("partitions-5k-metadata", "5,000 partitions: full Metadata request", "ms"),
        _lower_is_better("partitions-5k-memory", "5,000 partitions: RSS", "MB"),
        _lower_is_better("partitions-5k-stop", "5,000 partitions: clean shutdown", "s"),
    ),
)

DISK = Section(
    "Shutdown, recovery and compaction",
    (
        _lower_is_better("recovery", "restart after SIGKILL, with produced data", "s"),
        _lower_is_better("clean-stop", "clean shutdown, with produced data", "s"),
        _lower_is_better("clean-start", "clean restart, with produced data", "s"),
        _higher_is_better("compaction", "compaction of 256 MiB, 1/8 retained", "MB/s"),
        _higher_is_better(
            "varied-compaction", "compaction of a million varied records, 125,000 keys", "MB/s", 1.0, 1.5
        ),
        _higher_is_better(
            "many-keys-compaction", "compaction of a million varied records, 500,000 keys", "MB/s", 1.0, 1.5
        ),
        _lower_is_better("offsets-load", "time to restart and load a million offset commits", "s", 1.0, 1 / 1.5),
    ),
)

TUNED = Section(
    "Tuned configuration",
    (
        _higher_is_better("tuned-produce-1k", "produce 1 KiB, 64 KiB batches, acks=all, 12 partitions"),
        _higher_is_better("tuned-produce-100b", "produce 100 B, 64 KiB batches, acks=all, 12 partitions"),
        _higher_is_better("tuned-consume-1k", "consume 1 KiB from the page cache"),
        _lower_is_better("tuned-rate-raw-p50", "p50 latency, 5,000 single-record requests/s, raw socket", "ms"),
        _lower_is_better("tuned-rate-raw-p99", "p99 latency, 5,000 single-record requests/s, raw socket", "ms"),
        _higher_is_better("tuned-one-in-flight-1", "sequential single-record requests, 1 connection", "requests/s"),
        _higher_is_better("tuned-one-in-flight-64", "sequential single-record requests, 64 connections", "requests/s"),
    ),
)

SECTIONS = (TRAFFIC, GOALS, APIS, BASELINE_GOALS, PRODUCE, CONSUME, STATE, DISK, TUNED)
