"""The steady-state requests other than Produce and Fetch. Each connection has one request in flight."""

import contextlib
import dataclasses
from collections.abc import Iterable

from tests.bench.harness import generators, saturation
from tests.bench.harness.brokers import KAFKA
from tests.bench.kafka.session import Session

CONNECTIONS = 64
MEASURE_S = 1.5
LEAD_IN_S = 0.3
WARM_UP_S = 2.0
MAX_WARM_UP_RUNS = 8


@dataclasses.dataclass(frozen=True, slots=True)
class Workload:
    """A workload of the load generator's `requests` mode, with the number of partitions in each request or response."""

    title: str
    partitions: int = 1
    unit: str = "requests/s"


WORKLOADS = {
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
    """Run the workloads in turn, each until a run leaves Kafka's JIT compiler nearly idle."""
    cold = list(names)
    for _ in range(MAX_WARM_UP_RUNS):
        cold = [name for name in cold if not _try_warm_up(session, name)]


def _try_warm_up(session: Session, name: str) -> bool:
    with _start(session, name) as generator:
        meter = saturation.UsageMeter(session.broker, [generator.pid])
        generator.call((WARM_UP_S if session.side == KAFKA else LEAD_IN_S) * min(session.bench.scale, 1.0))
        usage, _ = meter.read()
    saturation.wait_until_idle(session.broker)  # under load, the compiler gets only a fraction of a core
    return usage.jit_cores <= saturation.MAX_JIT_CORES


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
    partitions = WORKLOADS[name].partitions
    if name not in session.client.topic_names():
        session.client.create_topic(name, partitions)
    return generators.start(
        [generators.LOADGEN, "requests"],
        broker=session.broker.bootstrap,
        topic=name,
        api=name.removeprefix("api-"),
        clients=CONNECTIONS,
        partitions=partitions,
    )
