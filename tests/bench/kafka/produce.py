"""ProducerPerformance workloads. Each varies one parameter of the main workloads."""

import dataclasses
from collections.abc import Mapping

from tests.bench.kafka.session import Session

LARGE_BATCHES = {"batch.size": "65536", "linger.ms": "5", "acks": "all"}
UNMEASURED_RECORD_FRACTION = 0.15
WARM_UP_RUN_SCALE = 0.7
RATE_PER_S, RATE_COUNT, RATE_WARM_UP, RATE_PARTITIONS = 5_000, 30_000, 5_000, 12


@dataclasses.dataclass(frozen=True, slots=True)
class ProduceWorkload:
    """Workload parameters. Other client configs use their defaults: idempotent with acks=all."""

    record_size: int
    count: int
    properties: Mapping[str, str]
    partitions: int = 12


WORKLOADS = {
    "produce-1k-1-partition": ProduceWorkload(1024, 250_000, LARGE_BATCHES, partitions=1),
    "produce-1k-acks-1": ProduceWorkload(1024, 350_000, {**LARGE_BATCHES, "acks": "1", "enable.idempotence": "false"}),
    "produce-1k-not-idempotent": ProduceWorkload(1024, 350_000, {**LARGE_BATCHES, "enable.idempotence": "false"}),
    "produce-1k-16k-batches": ProduceWorkload(1024, 280_000, {"acks": "all"}),
    "produce-1k-lz4": ProduceWorkload(1024, 300_000, {**LARGE_BATCHES, "compression.type": "lz4"}),
    "produce-100b-lz4": ProduceWorkload(100, 1_800_000, {**LARGE_BATCHES, "compression.type": "lz4"}),
    "produce-100b-lz4-16k-batches": ProduceWorkload(100, 900_000, {"acks": "all", "compression.type": "lz4"}),
    "produce-10k": ProduceWorkload(10_240, 35_000, LARGE_BATCHES),
    "produce-100k": ProduceWorkload(102_400, 4_000, LARGE_BATCHES),
    "produce-1k": ProduceWorkload(1024, 600_000, LARGE_BATCHES),
    "produce-100b": ProduceWorkload(100, 2_500_000, LARGE_BATCHES),
}
"""In execution order. The workloads with goals run last, when the JIT is fully warm."""

RETAINED_TOPICS = ("produce-1k", "produce-100b", "produce-100b-lz4")
"""Topics that are not deleted after their workload, because the consume workloads read them."""


def run(session: Session, name: str) -> None:
    """Measure a workload on its own topic."""
    if name not in RETAINED_TOPICS:
        _measure(session, name)
        session.client.delete_topic(name)
    elif name not in session.record_counts_by_topic:
        session.record_counts_by_topic[name] = _measure(session, name)


def ensure_filled(session: Session, name: str) -> int:
    """Run the workload if its topic is not yet filled, and return the record count."""
    run(session, name)
    return session.record_counts_by_topic[name]


def _measure(session: Session, name: str) -> int:
    workload = WORKLOADS[name]
    count = session.bench.scaled(workload.count)
    session.client.create_topic(name, workload.partitions)
    before = session.cpu_seconds()
    produced = session.tools.produce(
        name,
        count=count,
        record_size=workload.record_size,
        warm_up=int(count * UNMEASURED_RECORD_FRACTION),
        properties=workload.properties,
    )
    cpu_used = session.cpu_seconds() - before
    session.check_record_count(name, workload.partitions, count)
    session.add_sample(name, produced.rate)
    session.add_cpu_sample(name, cpu_used, count)
    return count


def warm_up(session: Session) -> None:
    """Warm up the broker, the tools and their JIT compilers."""
    for number, name in enumerate(("produce-1k", "produce-1k-16k-batches", "produce-100b", "produce-100b-lz4")):
        workload = WORKLOADS[name]
        topic = f"warm-up-{number}"
        count = session.bench.scaled(int(workload.count * WARM_UP_RUN_SCALE))
        session.client.create_topic(topic, workload.partitions)
        session.tools.produce(topic, count=count, record_size=workload.record_size, properties=workload.properties)
        session.tools.consume(topic, count=count, group=topic)
        session.client.delete_topic(topic)


def run_fixed_rate(session: Session, name: str) -> None:
    """Record the mean, p50 and p99 latency at a fixed rate. The tool reports percentiles in whole milliseconds."""
    count = session.bench.scaled(RATE_COUNT)
    session.client.create_topic(name, RATE_PARTITIONS)
    before = session.cpu_seconds()
    produced = session.tools.produce(
        name,
        count=count,
        record_size=1024,
        warm_up=min(RATE_WARM_UP, count // 3),
        per_second=RATE_PER_S,
        properties={"acks": "all", "linger.ms": "0"},
    )
    cpu_used = session.cpu_seconds() - before
    session.check_record_count(name, RATE_PARTITIONS, count)
    session.add_sample(f"{name}-mean", produced.mean_ms)
    session.add_sample(f"{name}-p50", produced.p50_ms)
    session.add_sample(f"{name}-p99", produced.p99_ms)
    session.add_cpu_sample(f"{name}-mean", cpu_used, count)
    session.client.delete_topic(name)
