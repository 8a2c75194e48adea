"""Measures Produce with small batches against a baseline and against Apache Kafka, all on their default settings.

A replay sends idempotent batches of 200-byte records with acks=all on four connections, with five requests in flight on
each. The brokers take turns, and share all cores with the clients. A quiet producer runs beside each load.
"""

import argparse
import contextlib
import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.bench.harness import generators, machine, process, requests, saturation
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import (
    BASELINE,
    IMMEDIATE_DELETION,
    KAFKA,
    NO_JOURNAL,
    ODRADEK,
    SINGLE_NODE,
    Broker,
    prepare_checkout,
)
from tests.bench.harness.generators import LOADGEN, RECORDS, Generator
from tests.support.formats import batches

QUIET_TOPIC = "quiet"
CONNECTIONS = 4
WARM_UP_S = {ODRADEK: 6.0, BASELINE: 8.0, KAFKA: 12.0}
"""Includes the first flush of each log, which creates files, and the work of the JIT compiler."""
PROPERTIES = {key: value for key, value in SINGLE_NODE.items() if key not in NO_JOURNAL} | IMMEDIATE_DELETION


class Load(NamedTuple):
    """A replay with `batch_records` records in each batch, or franz-go if that is 0."""

    partitions: int
    batch_records: int
    codec: str
    target: str


LOADS = {
    "24x1": Load(24, 1, "uncompressed", ">= 2"),
    "500x5": Load(500, 5, "lz4", ">= 2"),
    "500x20": Load(500, 20, "lz4", ">= 1.7"),
    "12x75": Load(12, 75, "uncompressed", ">= 1.3"),
    "franz-500p": Load(500, 0, "lz4", ">= 1.4"),
}


class Sample(NamedTuple):
    """The results of one turn."""

    records_per_s: float
    cpu_us: float
    quiet_p99_ms: float


class Side(NamedTuple):
    """A broker, its load, its quiet producer, and the number of records that it has acknowledged in each turn."""

    broker: Broker
    load: Generator
    probe: Generator
    counts: list[int]

    def run_turn(self, seconds: float) -> Sample:
        os.sync()  # so that this side's syncs do not wait for the previous side's data
        meter = process.CpuMeter(self.broker.pid)
        self.probe.call(1)
        report = self.load.call(seconds)
        quiet, cpu_s = self.probe.call(0), meter.read().total_s
        self.counts.append(report["records"])
        saturation.wait_until_idle(self.broker)
        return Sample(report["records"] / report["seconds"], 1e6 * cpu_s / report["records"], quiet["p99"])


def write_recording(directory: Path, load: Load) -> None:
    """Write the input of a replay, which is one request with a batch for each partition."""
    fields = {"codec": batches.CODECS[load.codec], "producer_id": 0, "producer_epoch": 0, "base_sequence": 0}
    for index, batch in enumerate(generators.build_batches(load.partitions, load.batch_records, **fields)):
        (directory / str(index)).write_bytes(batch)


@contextlib.contextmanager
def start_side(bench: Bench, broker: Broker, topic: str, load: Load) -> Iterator[Side]:
    """Create a topic and start the clients. On exit, check that the topic has exactly the acknowledged records."""
    start = partial(generators.start, broker=broker.bootstrap)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(broker.connect())
        client.create_topic(topic, load.partitions)
        saturation.wait_until_idle(broker)
        if load.batch_records:
            write_recording(directory := stack.enter_context(bench.create_directory()), load)
            flags = {"input": directory, "clients": CONNECTIONS, "batches_per_request": load.partitions}
            generator = start([LOADGEN, "replay"], topic=topic, **flags)
        else:
            generator = start([LOADGEN, "produce"], topic=topic, input=RECORDS, codec=load.codec)
        probe = start([LOADGEN, "probe"], topic=QUIET_TOPIC)
        side = Side(broker, stack.enter_context(generator), stack.enter_context(probe), [])
        yield side
        assert requests.count_records(client, topic, load.partitions) == sum(side.counts), "wrong number of records"
        client.delete_topic(topic)


def run_load(name: str, brokers: Mapping[str, Broker], bench: Bench) -> None:
    load = LOADS[name]
    with contextlib.ExitStack() as stack:
        sides = [stack.enter_context(start_side(bench, broker, name, load)) for broker in brokers.values()]
        for side_name, side in zip(brokers, sides, strict=True):
            side.run_turn(WARM_UP_S[side_name] * bench.scale)
        results = take_turns(sides, bench.rounds, lambda side: side.run_turn(bench.options.seconds * bench.scale))
    ours, *others = (Sample(*zip(*samples, strict=True)) for samples in results)
    for reference, theirs in zip(list(brokers)[1:], others, strict=True):
        row, target = f"{name} : {reference}", load.target if reference == BASELINE else "aim 1"
        bench.add(row, "records/s", ours.records_per_s, target, reference=theirs.records_per_s)
        bench.add(f"{row}, CPU", "µs/record", ours.cpu_us, reference=theirs.cpu_us)
        bench.add(f"{row}, quiet p99", "ms", ours.quiet_p99_ms, reference=theirs.quiet_p99_ms)


PARTS = dict.fromkeys(LOADS)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default="4f8db74a", help="a checkout after `make setup`, or a git revision (default: %(default)s)"
    )
    parser.add_argument(
        "--against", nargs="+", choices=(BASELINE, KAFKA), default=(BASELINE, KAFKA), help="(default: both)"
    )
    parser.add_argument("--seconds", type=float, default=5, help="duration of a turn (default: %(default)s)")


def run(bench: Bench) -> None:
    with contextlib.ExitStack() as stack:
        brokers = {}
        for side in (ODRADEK, *bench.options.against):
            options = {"checkout": prepare_checkout(bench.options.baseline)} if side == BASELINE else {}
            brokers[side], client = stack.enter_context(bench.run_broker(PROPERTIES, side, **options))
            client.create_topic(QUIET_TOPIC)
        stack.enter_context(machine.keep_free_memory_backed(bench.scale))
        bench.run_parts({name: partial(run_load, name, brokers) for name in LOADS})
