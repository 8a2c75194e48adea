"""Compares share groups with Apache Kafka: 1, 10 and 100 consumers accept a backlog in one partition.

The records are keyed JSON in batches of 16 KiB. The brokers take turns, and always get the same settings.

For each ShareFetch, Kafka reads the header of every batch within fetch.max.bytes (50 MiB by default), although it
acquires only 500 records. With a backlog that dominates its cost, so there are also rows with a small fetch size.
"""

from __future__ import annotations

import argparse
import contextlib
import time
import uuid
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench.kafka import generators, process
from tests.bench.kafka.brokers import KAFKA, ODRADEK, create_broker
from tests.bench.kafka.generators import Generator, start_loadgen
from tests.bench.load import MEBIBYTE, format_ratio, log, scratch
from tests.support import java
from tests.support.broker import BrokerProcess
from tests.support.share_queue import join_share_group, set_group_configs

TOPIC = "jobs"
BATCH_BYTES = 16 * 1024
CLIENTS = ("java", "franz-go", "raw")
"""The last one does not decode the records."""
JAVA_SOURCE = Path(java.__file__).with_name("jvm") / "ShareLoad.java"
JOIN_S = 1.0
PROPERTIES = {
    "group.share.heartbeat.interval.ms": "500",
    "group.share.min.heartbeat.interval.ms": "500",
    "group.share.assignment.interval.ms": "0",
    "group.share.max.partition.max.record.locks": "10000",
}


class Settings(NamedTuple):
    fetch_max_bytes: int = 50 * MEBIBYTE
    max_record_locks: int = 2_000


SETTINGS = {"default": Settings(), "tuned": Settings(256 * 1024, 10_000)}


class Case(NamedTuple):
    client: str
    settings: str
    consumers: int


class Sample(NamedTuple):
    thousand_records_per_s: float
    cpu_ns_per_record: float
    busy_cores: float
    jit_cores: float
    active_consumers: int


@contextlib.contextmanager
def start_consumers(broker: BrokerProcess, jvm: Generator, case: Case, group: str) -> Iterator[Generator]:
    fetch_bytes = SETTINGS[case.settings].fetch_max_bytes
    if case.client == "java":
        configs = f"bootstrap.servers={broker.bootstrap} group.id={group} fetch.max.bytes={fetch_bytes}"
        jvm.call(f"open {case.consumers} {TOPIC} {configs}")
        yield jvm
        jvm.call("close")
        return
    mode = "share-raw" if case.client == "raw" else "share"
    with start_loadgen(mode, broker, TOPIC, group=group, clients=case.consumers, fetch_bytes=fetch_bytes) as load:
        yield load


def measure(broker: BrokerProcess, jvm: Generator, case: Case, seconds: float) -> Sample:
    """Consume the topic from its start with a new group."""
    group, locks = uuid.uuid4().hex, SETTINGS[case.settings].max_record_locks
    set_group_configs(broker, group, auto_offset_reset="earliest", partition_max_record_locks=locks)
    with broker.connect() as connection:
        join_share_group(connection, group, TOPIC)
    with start_consumers(broker, jvm, case, group) as load:
        assert any(load.call(JOIN_S)["records"] for _ in range(20)), f"{case} received nothing"
        threads, cpu_s = process.thread_times([broker.pid]), process.cpu_seconds(broker.pid)
        report = load.call(seconds)
        cpu_s = process.cpu_seconds(broker.pid) - cpu_s
        deltas = process.thread_deltas(threads, process.thread_times([broker.pid]))
    jit_s = sum(thread.running_s for thread in deltas if thread.is_jit)
    records, seconds, cpu_s = report["records"], report["seconds"], cpu_s - jit_s
    assert records, f"{case} received nothing; the backlog may be too small"
    rate = records / seconds / 1e3
    return Sample(rate, cpu_s / records * 1e9, cpu_s / seconds, jit_s / seconds, int(report["active"]))


def print_rows(name: str, rounds: list[list[Sample]]) -> None:
    rates, costs, *others = zip(*(zip(*samples, strict=True) for samples in rounds), strict=True)
    print(format_ratio(f"Throughput, {name}", "k/s", rates, "1.0 at least, aim 1.5"))
    print(format_ratio(f"CPU per record without JIT, {name}", "ns", costs, "1.0 at most"))
    for label, pairs in zip(("Busy cores without JIT", "JIT cores", "Consumers that got records"), others, strict=True):
        ours, theirs = map(median, zip(*pairs, strict=True))
        print(f"| {label}, {name} | {ours:.3g} | {theirs:.3g} | | |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS[:2])
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=list(SETTINGS))
    parser.add_argument("--consumers", nargs="+", type=int, default=[1, 10, 100])
    parser.add_argument("--records", type=int, default=4_000_000, help="size of the backlog")
    parser.add_argument("--seconds", type=float, default=1.5, help="length of a measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--warm-up-seconds", type=float, default=45, help="for the JIT compilers")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        brokers = []
        for side in (ODRADEK, KAFKA):
            log(f"starting and filling {side}")
            broker = create_broker(side, stack.enter_context(scratch(None)), properties=PROPERTIES)
            brokers.append(stack.enter_context(contextlib.closing(broker)))
            broker.start()
            with broker.connect() as connection:
                connection.create_topic(TOPIC, retention_ms="-1")
            with start_loadgen("fill", broker, TOPIC, batch_bytes=BATCH_BYTES) as producer:
                producer.call(options.records)
        command = java.program_command(JAVA_SOURCE, jvm_options=("-Xmx1G", "-XX:+UseParallelGC"))
        jvm = stack.enter_context(generators.start(command))
        log("warming Kafka and the Java client up")
        end_s = time.monotonic() + options.warm_up_seconds
        while time.monotonic() < end_s:  # small fetches are frequent, which the JIT compiler needs
            for client in options.clients:
                measure(brokers[1], jvm, Case(client, "tuned", 10), 4)
        print("| Measurement | Odradek | Kafka | Ratio (range) | Target |\n|---|---:|---:|---:|---|")
        for case in map(Case._make, product(options.clients, options.settings, options.consumers)):
            rounds = [
                [measure(broker, jvm, case, options.seconds) for broker in brokers] for _ in range(options.rounds)
            ]
            print_rows(f"{case.consumers} x {case.client}, {case.settings}", rounds)
        print(format_ratio("RSS", "MB", [tuple(process.resident_megabytes(b.pid) for b in brokers)], "0.1 at most"))


if __name__ == "__main__":
    main()
