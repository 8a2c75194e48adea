"""Small steady-state requests. Each connection has one request in flight."""

import contextlib
import dataclasses
from collections.abc import Iterable

from tests.bench.harness import generators, saturation
from tests.bench.kafka.session import Session

MEASURE_S = 1.5
LEAD_IN_S = 0.3
WARM_UP_S, WARM_UP_RUNS = 10.0, 3
BACKLOG_BATCH_RECORDS = 100


@dataclasses.dataclass(frozen=True, slots=True)
class Workload:
    """A workload of the load generator's `requests` mode. Each partition of its topic starts with `backlog_batches`."""

    title: str
    partitions: int = 1
    unit: str = "requests/s"
    clients: int = 64
    backlog_batches: int = 0


WORKLOADS = {
    "api-kafka-go-drain": Workload(
        "kafka-go, 16 groups that commit every record", 3, "records/s", clients=16, backlog_batches=1_000
    ),
    "api-sarama-commit": Workload("sarama, OffsetCommit, 1 partition"),
    "api-sarama-produce": Workload("sarama, Produce, 1 record"),
    "api-sarama-tail": Workload("sarama, Fetch, 1 record, 50 tailing consumers", clients=1),
    "api-offset-commit": Workload("OffsetCommit, 1 partition"),
    "api-offset-fetch": Workload("OffsetFetch, 1 partition"),
    "api-heartbeat": Workload("Heartbeat"),
    "api-consumer-heartbeat": Workload("ConsumerGroupHeartbeat"),
    "api-metadata": Workload("Metadata, 1 topic with 12 partitions", 12),
    "api-list-offsets": Workload("ListOffsets, end offset of 1 partition"),
    "api-init-producer-id": Workload("InitProducerId with a transactional ID"),
    "api-transaction-v1": Workload(
        "AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and EndTxn", unit="transactions/s"
    ),
    "api-transaction-v2": Workload("TxnOffsetCommit and EndTxn (transaction version 2)", unit="transactions/s"),
}


def warm_up(session: Session, names: Iterable[str]) -> None:
    """Run the workloads in turn, so that Kafka's JIT compiler optimizes their shared code for all of them."""
    for name in list(names) * (WARM_UP_RUNS if session.is_kafka else 1):
        with _start(session, name) as generator:
            generator.call((WARM_UP_S if session.is_kafka else LEAD_IN_S) * min(session.bench.scale, 1.0))
        saturation.wait_until_idle(session.broker)  # under load, the compiler gets only a fraction of a core


def run(session: Session, name: str) -> None:
    """Measure one workload. Requests that are repeated after a retriable error count once."""
    with _start(session, name) as generator:
        generator.call(LEAD_IN_S)
        meter = saturation.UsageMeter(session.broker, [generator.pid])
        report = generator.call(MEASURE_S * session.bench.scale)
        usage, cpu = meter.read()
    session.add_sample(name, report["steps"] / report["seconds"])
    session.add_cpu_sample(name, cpu.total_s - cpu.jit_s, report["steps"])
    for key, value in {"retries": report["retries"], **dataclasses.asdict(usage)}.items():
        session.add_sample(f"{name}.{key}", value)


def _start(session: Session, name: str) -> contextlib.AbstractContextManager[generators.Generator]:
    workload = WORKLOADS[name]
    if name not in session.client.topic_names():
        session.client.create_topic(name, workload.partitions)
        [batch] = generators.build_batches(1, BACKLOG_BATCH_RECORDS)
        for partition in list(range(workload.partitions)) * workload.backlog_batches:
            session.client.append(name, batch, partition)
    return generators.start(
        [generators.LOADGEN, "requests"],
        broker=session.broker.bootstrap,
        topic=name,
        api=name.removeprefix("api-"),
        clients=workload.clients,
        partitions=workload.partitions,
    )
