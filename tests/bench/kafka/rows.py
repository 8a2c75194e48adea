"""The report's rows: the title, unit and targets for each result key."""

import dataclasses

from tests.bench.kafka.brokers import BASELINE, KAFKA
from tests.bench.kafka.results import CPU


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
CPU_UNIT = "s per million"


def _higher_is_better(
    key: str, title: str, unit: str = RATE, target: float | None = None, stretch_target: float | None = None
) -> Row:
    return Row(key, title, unit, False, target, stretch_target)


def _lower_is_better(
    key: str, title: str, unit: str, target: float | None = None, stretch_target: float | None = None
) -> Row:
    return Row(key, title, unit, True, target, stretch_target)


GOALS = Section(
    "Goals",
    (
        _higher_is_better("produce-1k", "produce 1 KiB, 64 KiB batches, acks=all, 12 partitions", RATE, 1.0, 1.3),
        _higher_is_better("produce-100b", "produce 100 B, same", RATE, 1.0, 1.3),
        _higher_is_better("consume-1k", "consume 1 KiB, warm", RATE, 1.0, 1.5),
        _higher_is_better("consume-100b", "consume 100 B, warm", RATE, 1.0, 1.5),
        _lower_is_better("rate-raw-p50", "p50 at 5,000 records/s, one a request, raw sockets", "ms", 1.0, 0.5),
        _lower_is_better("rate-raw-p99", "p99, same", "ms", 1.0, 0.5),
        _lower_is_better("rate-java-mean", "mean at 5,000 records/s, Java producer, linger 0", "ms", 1.0, 0.5),
        _lower_is_better("rate-java-p50", "p50, same", "whole ms", 1.0, 0.5),
        _lower_is_better("rate-java-p99", "p99, same", "whole ms", 1.0, 0.5),
        _higher_is_better(
            "one-in-flight-1", "one record a request, one in flight, 1 connection", "requests/s", 1.0, 1.5
        ),
        _higher_is_better("one-in-flight-64", "same, 64 connections", "requests/s", 1.0, 1.5),
        _lower_is_better("produce-1k" + CPU, "broker CPU, produce 1 KiB", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("produce-100b" + CPU, "broker CPU, produce 100 B", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("consume-1k" + CPU, "broker CPU, consume 1 KiB", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("consume-100b" + CPU, "broker CPU, consume 100 B", CPU_UNIT, 1.0, 0.5),
        _lower_is_better("memory", "RSS under load", "MB", 1 / 6, 1 / 10),
        _lower_is_better("start", "exec to first acknowledged record", "s", 1 / 5, 1 / 10),
        _lower_is_better(
            "partitions-5k-start", "5,000 partitions: clean restart to first acknowledged record", "s", 1.0, 0.5
        ),
        _lower_is_better("partitions-5k-memory-started", "5,000 partitions: RSS after it", "MB", 1.0, 0.5),
    ),
)

BASELINE_GOALS = Section(
    "Goals against bare loops that move the same bytes",
    tuple(
        Row(key, title, "MB/s", False, target, stretch_target, BASELINE)
        for key, title, target, stretch_target in (
            ("bare-produce-1", "produce 16 KiB batches of 1 KiB; receive, CRC, write", 0.6, 0.8),
            ("bare-produce-2", "produce 16 KiB batches of 100 B; same", 0.6, 0.8),
            ("bare-fetch-1", "fetch 1 MiB, one in flight; sendfile", 0.7, 0.9),
            ("bare-fetch-2", "fetch 1 MiB, two in flight; same", 0.7, 0.9),
        )
    ),
)

PRODUCE = Section(
    "Produce: one thing varied",
    (
        _higher_is_better("produce-1k-1-partition", "1 KiB, 1 partition"),
        _higher_is_better("produce-1k-acks-1", "1 KiB, acks=1, not idempotent"),
        _higher_is_better("produce-1k-not-idempotent", "1 KiB, acks=all, not idempotent"),
        _higher_is_better("produce-1k-16k-batches", "1 KiB, the client's default batches of 16 KiB"),
        _higher_is_better("produce-1k-lz4", "1 KiB, lz4"),
        _higher_is_better("produce-100b-lz4", "100 B, lz4"),
        _higher_is_better("produce-100b-lz4-16k-batches", "100 B, lz4, default batches of 16 KiB"),
        _higher_is_better("produce-10k", "10 KiB"),
        _higher_is_better("produce-100k", "100 KiB"),
    ),
)

CONSUME = Section(
    "Consume",
    (
        _higher_is_better("consume-100b-lz4", "100 B, lz4, warm"),
        _higher_is_better("consume-1k-cold", "1 KiB, cold: from the disk"),
        _higher_is_better("groups-10", "1 KiB, 10 groups on one topic, all together"),
        _lower_is_better("tail-50-p50", "50 consumers at the tail, 100 records/s: p50 from producer to each", "ms"),
        _lower_is_better("tail-50-p99", "p99, same", "ms"),
    ),
)

STATE = Section(
    "Memory, connections, partitions",
    (
        _lower_is_better("memory-peak", "peak RSS under load", "MB"),
        _lower_is_better("idle-5k-memory", "5,000 idle connections: each", "KB"),
        _higher_is_better("idle-5k-requests", "one record a request, one in flight, beside them", "requests/s"),
        _lower_is_better("partitions-1k-create", "1,000 partitions: create", "s"),
        _lower_is_better("partitions-1k-metadata", "metadata of all", "ms"),
        _lower_is_better("partitions-1k-memory", "RSS", "MB"),
        _lower_is_better("partitions-1k-stop", "clean stop", "s"),
        _lower_is_better("partitions-1k-start", "clean restart to first acknowledged record", "s"),
        _lower_is_better("partitions-1k-memory-started", "RSS after it", "MB"),
        _lower_is_better("partitions-5k-create", "5,000 partitions: create 4,000 more", "s"),
        _lower_is_better("partitions-5k-metadata", "metadata of all", "ms"),
        _lower_is_better("partitions-5k-memory", "RSS", "MB"),
        _lower_is_better("partitions-5k-stop", "clean stop", "s"),
    ),
)

DISK = Section(
    "Stop, start, recovery, compaction",
    (
        _lower_is_better(
            "recovery", "exec to first acknowledged record after SIGKILL under the records of these loads", "s"
        ),
        _lower_is_better("clean-stop", "clean stop, same records", "s"),
        _lower_is_better("clean-start", "exec to first acknowledged record after it", "s"),
        _higher_is_better("compaction", "compaction of 256 MiB, an eighth stays", "MB/s"),
    ),
)

TUNED = Section(
    "Both tuned",
    (
        _higher_is_better("tuned-produce-1k", "produce 1 KiB, 64 KiB batches, acks=all, 12 partitions"),
        _higher_is_better("tuned-produce-100b", "produce 100 B, same"),
        _higher_is_better("tuned-consume-1k", "consume 1 KiB, warm"),
        _lower_is_better("tuned-rate-raw-p50", "p50 at 5,000 records/s, one a request, raw sockets", "ms"),
        _lower_is_better("tuned-rate-raw-p99", "p99, same", "ms"),
        _higher_is_better("tuned-one-in-flight-1", "one record a request, one in flight, 1 connection", "requests/s"),
        _higher_is_better("tuned-one-in-flight-64", "same, 64 connections", "requests/s"),
    ),
)

SECTIONS = (GOALS, BASELINE_GOALS, PRODUCE, CONSUME, STATE, DISK, TUNED)
