"""Compares share groups with Apache Kafka: 1, 10 and 100 consumers accept a backlog in one partition.

The records are keyed JSON in batches of 16 KiB. The brokers take turns, and always get the same settings.

For each ShareFetch, Kafka reads the header of every batch within fetch.max.bytes (50 MiB by default), although it
acquires only 500 records. With a backlog that dominates its cost, so there are also rows with a small fetch size.

A part is named after its client, settings and number of consumers. The raw client runs only if it is selected.
"""

import argparse
import contextlib
import time
import uuid
from collections.abc import Iterator
from functools import partial
from itertools import product
from pathlib import Path
from typing import NamedTuple

from tests.bench.harness import generators, process
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import SIDES, SINGLE_NODE
from tests.bench.harness.generators import Generator, start_loadgen
from tests.bench.harness.report import log
from tests.bench.harness.requests import MIB
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.share_queue import join_share_group, set_group_configs
from tests.support.services import java

TOPIC = "jobs"
BATCH_BYTES = 16 * 1024
CLIENTS = ("java", "franz-go", "raw")
"""The last one does not decode the records."""
JAVA_SOURCE = Path(java.__file__).parents[1] / "jvm" / "ShareLoad.java"
JOIN_S, MEASURE_S, WARM_UP_S = 1.0, 1.5, 45
PROPERTIES = {
    **SINGLE_NODE,
    "group.share.heartbeat.interval.ms": "500",
    "group.share.min.heartbeat.interval.ms": "500",
    "group.share.assignment.interval.ms": "0",
    "group.share.max.partition.max.record.locks": "10000",
}


class Settings(NamedTuple):
    fetch_max_bytes: int = 50 * MIB
    max_record_locks: int = 2_000


SETTINGS = {"default": Settings(), "tuned": Settings(256 * 1024, 10_000)}


class Case(NamedTuple):
    client: str
    settings: str
    consumers: int


PARTS = {
    f"{client}-{settings}-{consumers}": Case(client, settings, consumers)
    for client, settings, consumers in product(CLIENTS, SETTINGS, (1, 10, 100))
}
COLUMNS = (
    ("throughput", "1000/s", "ratio >= 1, aim 1.5"),
    ("CPU per record without JIT", "ns", "ratio <= 1"),
    ("busy cores without JIT", "", ""),
    ("JIT cores", "", ""),
    ("consumers that got records", "", ""),
)
"""The name, unit and target of each value that `measure` returns."""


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


def measure(broker: BrokerProcess, jvm: Generator, case: Case, seconds: float) -> tuple[float, ...]:
    """Consume the topic from its start with a new group."""
    group, locks = uuid.uuid4().hex, SETTINGS[case.settings].max_record_locks
    set_group_configs(broker, group, auto_offset_reset="earliest", partition_max_record_locks=locks)
    with broker.connect() as connection:
        join_share_group(connection, group, TOPIC)
    with start_consumers(broker, jvm, case, group) as load:
        join_s = min(JOIN_S, seconds)
        assert any(load.call(join_s)["records"] for _ in range(int(20 / join_s))), f"{case} received nothing"
        meter = process.CpuMeter(broker.pid)
        report = load.call(seconds)
        cpu = meter.read()
    records, seconds, cpu_s = report["records"], report["seconds"], cpu.total_s - cpu.jit_s
    assert records, f"{case} received nothing; the backlog may be too small"
    return records / seconds / 1e3, cpu_s / records * 1e9, cpu_s / seconds, cpu.jit_s / seconds, report["active"]


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(only=["java", "franz-go"])
    parser.add_argument("--records", type=int, default=4_000_000, help="size of the backlog (default: %(default)s)")


def run(bench: Bench) -> None:
    with contextlib.ExitStack() as stack:
        brokers = []
        for side in SIDES:
            log(f"starting and filling {side}")
            broker, client = stack.enter_context(bench.run_broker(PROPERTIES, side))
            brokers.append(broker)
            client.create_topic(TOPIC, retention_ms="-1")
            with start_loadgen("fill", broker, TOPIC, batch_bytes=BATCH_BYTES) as producer:
                producer.call(bench.options.records)
        command = java.program_command(JAVA_SOURCE, jvm_options=("-Xmx1G", "-XX:+UseParallelGC"))
        jvm = stack.enter_context(generators.start(command))
        log("warming Kafka and the Java client up")
        end_s = time.monotonic() + WARM_UP_S * bench.scale
        while time.monotonic() < end_s:  # small fetches are frequent, which the JIT compiler needs
            for library in dict.fromkeys(PARTS[name].client for name in bench.selected):
                measure(brokers[1], jvm, Case(library, "tuned", 10), 4 * bench.scale)

        def compare(name: str, bench: Bench) -> None:
            measure_case = partial(measure, jvm=jvm, case=PARTS[name], seconds=MEASURE_S * bench.scale)
            for samples in zip(*take_turns(brokers, bench.rounds, measure_case), strict=True):
                for (label, unit, target), ours, theirs in zip(COLUMNS, *samples, strict=True):
                    bench.add(f"{name}: {label}", unit, ours, target, reference=theirs)

        bench.run_parts({name: partial(compare, name) for name in PARTS})
        ours, theirs = (process.resident_megabytes(broker.pid) for broker in brokers)
        bench.add("RSS", "MB", ours, "ratio <= 0.1", reference=theirs)
