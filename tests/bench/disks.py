"""Measures what disk isolation costs, by comparing a broker's isolated log directory with its metadata directory.

A topic is in both directories, or only in the isolated one. The reference is a topic in the metadata directory.
The journal is off, because its syncs would hide the difference.
"""

import contextlib
import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.bench.harness import generators, process
from tests.bench.harness.bench import Bench, Turn, take_turns
from tests.bench.harness.brokers import NO_JOURNAL
from tests.support.brokers import log_dirs
from tests.support.brokers.process import BrokerProcess

ROUND_S = 0.4
PROPERTIES = {**NO_JOURNAL, "log.segment.delete.delay.ms": "0", "log.initial.task.delay.ms": "0"}

Round = Callable[[], float]
"""Produces for about ROUND_S and returns the number of acknowledged records."""


class Workload(NamedTuple):
    """Either a load generator's command, or the records and config of a confluent-kafka producer."""

    partitions: int
    generator: Sequence[str | Path] = ()
    record_bytes: int = 100
    record_count: int = 0
    config: Mapping[str, int] = {}


WORKLOADS = {
    "franz-12p": Workload(12, [generators.LOADGEN, "produce"]),
    "franz-500p": Workload(500, [generators.LOADGEN, "produce"]),
    "rdkafka-12p": Workload(12, [generators.RDKAFKA]),
    "rdkafka-500p": Workload(500, [generators.RDKAFKA]),
    "100b-records": Workload(6, record_count=200_000),
    "1k-records-16k-batches": Workload(6, record_bytes=1024, record_count=75_000, config={"batch.size": 16384}),
    "10k-records-1m-batches": Workload(6, record_bytes=10240, record_count=15_000),
    "one-record-per-request": Workload(6, record_count=15_000, config={"batch.num.messages": 1}),
    "one-request-in-flight": Workload(1, record_count=4_000, config={"batch.num.messages": 1, "max.in.flight": 1}),
}


def prepare_producer(
    broker: BrokerProcess, topic: str, workload: Workload, scale: float, stack: contextlib.ExitStack
) -> Round:
    """Connect a producer and return a function that runs one round with it."""
    if workload.generator:
        flags = {"broker": broker.bootstrap, "topic": topic, "input": generators.RECORDS}
        generator = stack.enter_context(generators.start(workload.generator, **flags))
        return lambda: generator.call(ROUND_S * scale)["records"]

    from confluent_kafka import Producer

    count, value = int(workload.record_count * scale), os.urandom(workload.record_bytes)
    limits = {"queue.buffering.max.messages": count, "log_level": 4}
    producer = Producer({"bootstrap.servers": broker.bootstrap, **limits, **workload.config})
    stack.callback(producer.close)
    producer.list_topics(topic)

    def produce() -> float:
        for index in range(count):
            producer.produce(topic, value, partition=index % workload.partitions)
        producer.flush()
        return count

    return produce


def measure(broker: BrokerProcess, run_round: Round) -> Turn:
    meter = process.CpuMeter(broker.pid)
    records = run_round()
    usage = meter.read()
    return Turn.of(records, usage.seconds, usage.running_s)


def compare(name: str, bench: Bench) -> None:
    workload = WORKLOADS[name]
    with contextlib.ExitStack() as stack:
        first, second = log_dirs.new_directories(stack.enter_context(bench.create_directory()), 2)
        broker, client = stack.enter_context(bench.run_broker(log_dirs.log_dirs(first, second) | PROPERTIES))
        topics = {"inline": [first], "both": [second, first], "isolated": [second]}
        for topic, directories in topics.items():
            log_dirs.create_in(client, topic, *(directories * workload.partitions)[: workload.partitions])
        producers = [prepare_producer(broker, topic, workload, bench.scale, stack) for topic in topics]
        inline, both, isolated = take_turns(producers, 1 + bench.rounds, partial(measure, broker))
    bench.add_turns(f"{name}, both directories", both[1:], inline[1:])  # the first round is a warm-up
    bench.add_turns(f"{name}, isolated only", isolated[1:], inline[1:])


PARTS = {name: partial(compare, name) for name in WORKLOADS}
