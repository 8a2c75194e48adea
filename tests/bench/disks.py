"""Measures what disk isolation costs, by comparing a broker's isolated log directory with its metadata directory.

Also provides the hung disk scenario of the isolation benchmark.
"""

import argparse
import contextlib
import os
import re
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from tests.bench.kafka import generators, process
from tests.support import batches, log_dirs, mounts
from tests.support.broker import BrokerProcess
from tests.support.injected_disk import InjectedDisk
from tests.support.raw_client import RawClient, eventually, produce_values

HANG_S = 10
ROUNDS = 7
ROUND_S = 0.4
PROPERTIES = {"log.segment.delete.delay.ms": "0", "log.initial.task.delay.ms": "0"}

Round = Callable[[], float]
"""Produces for about ROUND_S and returns the number of acknowledged records."""


class Sample(NamedTuple):
    records_per_s: float
    cpu_us: float
    """The broker's CPU time per record."""


class Workload(NamedTuple):
    """Either a load generator's command, or the records and config of a confluent-kafka producer."""

    name: str
    partitions: int
    generator: Sequence[str | Path] = ()
    record_bytes: int = 100
    record_count: int = 0
    config: Mapping[str, int] = {}


WORKLOADS = (
    Workload("franz-go, 12 partitions", 12, [generators.LOADGEN, "produce"]),
    Workload("franz-go, 500 partitions", 500, [generators.LOADGEN, "produce"]),
    Workload("librdkafka, 12 partitions", 12, [generators.RDKAFKA]),
    Workload("librdkafka, 500 partitions", 500, [generators.RDKAFKA]),
    Workload("100 B records", 6, record_count=200_000),
    Workload("1 KiB records, 16 KiB batches", 6, record_bytes=1024, record_count=75_000, config={"batch.size": 16384}),
    Workload("10 KiB records, 1 MB batches", 6, record_bytes=10240, record_count=15_000),
    Workload("one record per request", 6, record_count=15_000, config={"batch.num.messages": 1}),
    Workload("one request in flight", 1, record_count=4_000, config={"batch.num.messages": 1, "max.in.flight": 1}),
)


def hung_disk(run: Any) -> None:
    """Produce to the second log directory while it is frozen. Without root, the hang is injected."""
    with contextlib.ExitStack() as stack:
        path = run.broker.directory / "disk"
        if mounts.unavailable_reason():
            disk = InjectedDisk(path)
            disk.attach(run.broker)
        else:
            disk = stack.enter_context(mounts.mounted(path, size_bytes=512 * mounts.MIB))
        run.broker.properties["log.dirs"] += f",{path / 'logs'}"
        run.start()
        with run.connect() as client:
            log_dirs.create_in(client, "hung", path / "logs", segment_bytes=str(4 * mounts.MIB))
            _, frame = client.frame("produce", 9, **produce_values("hung", {0: batches.from_values(bytes(900_000))}))

        def produce(start: float, deadline: float) -> None:
            time.sleep(start)
            with run.connect() as producer:
                while time.monotonic() < deadline:
                    producer.socket.sendall(frame)
                    producer.receive_frame()
                    time.sleep(1)

        for count in (1, 10, 300):
            with run.measure(f"{count} producers to a hung {type(disk).__name__}"), ThreadPoolExecutor(count) as pool:
                disk.freeze()
                try:
                    deadline = time.monotonic() + HANG_S
                    list(pool.map(produce, [index / count for index in range(count)], [deadline] * count))
                    run.outcome = run.broker.http_get("/healthz").partition(":")[0]
                finally:
                    disk.thaw()
                time.sleep(0.5)


def prepare_producer(broker: BrokerProcess, topic: str, workload: Workload, stack: contextlib.ExitStack) -> Round:
    """Connect a producer and return a function that runs one round with it."""
    if workload.generator:
        flags = {"broker": broker.bootstrap, "topic": topic, "input": generators.RECORDS}
        generator = stack.enter_context(generators.start(workload.generator, **flags))
        return lambda: generator.call(ROUND_S)["records"]

    from confluent_kafka import Producer

    limits = {"queue.buffering.max.messages": workload.record_count, "log_level": 4}
    producer, value = (
        Producer({"bootstrap.servers": broker.bootstrap, **limits, **workload.config}),
        os.urandom(workload.record_bytes),
    )
    stack.callback(producer.close)
    producer.list_topics(topic)

    def produce() -> float:
        for index in range(workload.record_count):
            producer.produce(topic, value, partition=index % workload.partitions)
        producer.flush()
        return workload.record_count

    return produce


def measure(broker: BrokerProcess, run_round: Round) -> Sample:
    """Time one round."""
    threads, started = process.thread_times([broker.pid]), time.perf_counter()
    records = run_round()
    seconds = time.perf_counter() - started
    cpu_s = sum(thread.running_s for thread in process.thread_deltas(threads, process.thread_times([broker.pid])))
    return Sample(records / seconds, cpu_s * 1e6 / records)


def compare(broker: BrokerProcess, topics: list[str], workload: Workload, round_count: int) -> str:
    """Alternate between the topics, and format the median differences from the first one within a round."""
    with contextlib.ExitStack() as stack:
        producers = [prepare_producer(broker, topic, workload, stack) for topic in topics]
        rounds = [[measure(broker, producer) for producer in producers] for _ in range(1 + round_count)][1:]
    inline = Sample(*map(median, zip(*(samples[0] for samples in rounds), strict=True)))
    row = f"{inline.records_per_s:11,.0f} {inline.cpu_us:7.2f}"
    for index in range(1, len(topics)):
        rate = median(samples[index].records_per_s / samples[0].records_per_s for samples in rounds)
        cpu = median(samples[index].cpu_us / samples[0].cpu_us for samples in rounds)
        row += f"  {rate - 1:+9.0%} {cpu - 1:+6.0%}"
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="regular expression that selects workloads")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    arguments = parser.parse_args()
    if not generators.are_built():
        parser.error("run `make bench-tools` first")
    with tempfile.TemporaryDirectory(prefix="odradek-disks-") as root:
        first, second = log_dirs.new_directories(Path(root), 2)
        broker = BrokerProcess(Path(root), log_dirs.log_dirs(first, second) | PROPERTIES)
        broker.start()
        print(f"{'inline':>19}  {'both directories':>16}  {'isolated only':>16}")
        print(f"{'records/s':>11} {'CPU µs':>7}" + f"  {'records/s':>9} {'CPU':>6}" * 2)
        with contextlib.closing(broker), RawClient((broker.host, broker.port)) as client:
            for number, workload in enumerate(WORKLOADS):
                if not re.search(arguments.only, workload.name):
                    continue
                topics = {f"inline{number}": [first], f"both{number}": [second, first], f"isolated{number}": [second]}
                for topic, directories in topics.items():
                    log_dirs.create_in(client, topic, *(directories * workload.partitions)[: workload.partitions])
                print(f"{compare(broker, list(topics), workload, arguments.rounds)}  {workload.name}", flush=True)
                for topic in topics:
                    client.delete_topic(topic)
                eventually(lambda: not list(Path(root).glob("*/*-delete")), what="the deletion of the topics")


if __name__ == "__main__":
    main()
