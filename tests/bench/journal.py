"""Measures the cost of the journal with acks=all: this checkout with and without it, against a baseline's defaults.

The three brokers take turns, and share all cores with the clients. The targets assume a real disk, no added delay, and
a baseline that has no journal, such as e66d4b18.

The sustained part runs only if --only names it. It writes for a minute with the journal and then with the baseline,
and restarts each broker after SIGKILL.
"""

import argparse
import contextlib
import dataclasses
import os
from collections.abc import Iterator, Mapping
from functools import partial
from statistics import mean, median
from typing import NamedTuple

from tests.bench.harness import generators, machine, process, requests
from tests.bench.harness.bench import Bench, take_turns
from tests.bench.harness.brokers import (
    BASELINE,
    DEFAULT_TASK_DELAY,
    NO_JOURNAL,
    Broker,
    prepare_checkout,
    time_first_record,
)
from tests.bench.harness.generators import LOADGEN, RECORDS, Generator
from tests.bench.harness.report import log
from tests.support.clients.raw_client import eventually

JOURNAL_ON, JOURNAL_OFF = "journal", "no journal"
TOPIC = "load"
WARM_UP_S, TURN_S = 0.5, 2.0
SUSTAINED_TURNS = 30

_SLOW_SYNC_SHIM = """import os
import time


def delay(sync):
    def delayed_sync(fd):
        time.sleep({delay_s})
        sync(fd)

    return delayed_sync


os.fsync, os.fdatasync = delay(os.fsync), delay(os.fdatasync)
"""


class Load(NamedTuple):
    """A mode of the load generator with its flags, and the target for the ratio of the journal to the baseline."""

    mode: str
    flags: Mapping[str, object]
    target: str
    partitions: int = 24
    unit: str = "record"
    has_consumer: bool = False


LOADS = {
    "producers": Load("sarama", {"clients": 64, "send_records": 1}, ">= 0.65, aim 0.9", has_consumer=True),
    "commits": Load("requests", {"clients": 64, "api": "sarama-commit"}, ">= 0.85, aim 1", unit="commit"),
    "transactions": Load("sarama", {"clients": 16, "send_records": 5, "transaction": 5}, ">= 0.5, aim 0.8"),
    "franz-12p": Load("produce", {"codec": "snappy"}, ">= 0.75, aim 0.95", partitions=12),
    "franz-500p": Load("produce", {"codec": "lz4"}, ">= 0.65, aim 1", partitions=500),
    "bulk": Load("sarama", {"clients": 4, "send_records": 100, "median_bytes": 4096}, ">= 0.6, aim 0.9"),
}


class Sample(NamedTuple):
    """The records or commits per second in one turn, and the CPU use of the broker and the clients."""

    rate: float
    broker_cores: float
    client_cores: float


@dataclasses.dataclass
class Side:
    """A broker with its clients, and the number of records and transaction markers that it has acknowledged."""

    load: Load
    broker: Broker
    generator: Generator
    consumers: list[Generator]
    acknowledged: int = 0

    def run_turn(self, seconds: float) -> Sample:
        """Run the load, and wait until its records are acknowledged and consumed."""
        client_meter = process.CpuMeter(*(client.pid for client in (self.generator, *self.consumers)))
        broker_meter = process.CpuMeter(self.broker.pid)
        report = self.generator.call(seconds)
        records = report.get("records", 0)
        self.acknowledged += records + report.get("markers", 0)
        for consumer in self.consumers:
            consumer.call(self.acknowledged)
        usage = broker_meter.read()
        rate = report.get("steps", records) / usage.seconds
        return Sample(rate, usage.total_s / usage.seconds, client_meter.read().percent / 100)

    def check_stored(self) -> None:
        """Check the end offsets, waiting for markers that are written after the EndTxn response."""
        with self.broker.connect() as client:
            count_stored = partial(requests.count_records, client, TOPIC, self.load.partitions)
            eventually(lambda: count_stored() == self.acknowledged, what=f"{self.acknowledged} stored records")


@contextlib.contextmanager
def start_side(bench: Bench, name: str, load: Load) -> Iterator[Side]:
    """Start a broker and its clients, and warm them up."""
    properties = DEFAULT_TASK_DELAY | (NO_JOURNAL if name == JOURNAL_OFF else {})
    options = {"checkout": bench.options.baseline} if name == BASELINE else {}
    with contextlib.ExitStack() as stack:
        broker = stack.enter_context(bench.open_broker(properties, name, **options))
        if delay_ms := bench.options.sync_delay_ms:
            (broker.directory / "sitecustomize.py").write_text(_SLOW_SYNC_SHIM.format(delay_s=delay_ms / 1000))
            broker.environment["PYTHONPATH"] = str(broker.directory)
        broker.start()
        with broker.connect() as client:
            client.create_topic(TOPIC, load.partitions)
        start = partial(generators.start, broker=broker.bootstrap, topic=TOPIC, input=RECORDS)
        generator = stack.enter_context(start([LOADGEN, load.mode], **load.flags))
        consumers = [stack.enter_context(start([LOADGEN, "consume"]))] if load.has_consumer else []
        side = Side(load, broker, generator, consumers)
        side.run_turn(0.01)  # the first writes create files, which could take up the whole warm-up
        side.run_turn(WARM_UP_S * bench.scale)
        yield side
        side.check_stored()


def add_rows(bench: Bench, name: str, load: Load, samples: Mapping[str, list[Sample]]) -> None:
    """Add the rate and the broker's CPU time of each side, with the second side as the reference."""
    reference = list(samples)[1]
    rates = {side: [turn.rate for turn in turns] for side, turns in samples.items()}
    cpu_us = {side: [1e6 * turn.broker_cores / turn.rate for turn in turns] for side, turns in samples.items()}

    def format_cores(side: str) -> str:
        typical = Sample(*map(median, zip(*samples[side], strict=True)))
        return f"{typical.broker_cores:.2f}+{typical.client_cores:.2f}"

    for side, target in ((JOURNAL_ON, load.target), (JOURNAL_OFF, ">= 1")):
        if side in samples:
            row = f"{name}, {side} : {reference}"
            cores = f"cores of broker+clients {format_cores(side)} : {format_cores(reference)}"
            bench.add(row, f"{load.unit}s/s", rates[side], target, reference=rates[reference])
            bench.add(f"{row}, CPU", f"µs/{load.unit}", cpu_us[side], cores, reference=cpu_us[reference])


def run_load(name: str, bench: Bench) -> None:
    def measure(side: Side) -> Sample:
        os.sync()  # so that this side's syncs do not wait for the previous side's data
        return side.run_turn(TURN_S * bench.scale)

    with contextlib.ExitStack() as stack:
        names = (JOURNAL_ON, BASELINE, JOURNAL_OFF)
        sides = [stack.enter_context(start_side(bench, side, LOADS[name])) for side in names]
        samples = take_turns(sides, bench.rounds, measure)
    add_rows(bench, name, LOADS[name], dict(zip(names, samples, strict=True)))


def run_sustained(bench: Bench) -> None:
    if not bench.options.only:
        return
    row, load = f"sustained {bench.options.sustained_load}", LOADS[bench.options.sustained_load]
    samples, restart_s = {}, {}
    for name in (JOURNAL_ON, BASELINE):
        with start_side(bench, name, load) as side:
            os.sync()
            samples[name] = [side.run_turn(TURN_S * bench.scale) for _ in range(SUSTAINED_TURNS)]
            side.broker.kill()
            restart_s[name] = time_first_record(side.broker, TOPIC)
            side.acknowledged += 1
    add_rows(bench, row, load, samples)
    ours, theirs = (mean(turn.rate for turn in turns) for turns in samples.values())
    bench.add(f"{row}, mean", f"{load.unit}s/s", ours, reference=theirs)
    bench.add("restart after SIGKILL to first ack", "s", restart_s[JOURNAL_ON], reference=restart_s[BASELINE])


PARTS = {**{name: partial(run_load, name) for name in LOADS}, "sustained": run_sustained}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default="e66d4b18", help="a checkout after `make setup`, or a git revision (default: %(default)s)"
    )
    parser.add_argument("--sync-delay-ms", type=float, default=0, help="time added to every sync of every broker")
    parser.add_argument(
        "--sustained-load", choices=LOADS, default="franz-12p", help="for the sustained part (default: %(default)s)"
    )


def run(bench: Bench) -> None:
    baseline = bench.options.baseline = prepare_checkout(bench.options.baseline)
    log(f"this checkout is {machine.compilation_mode()}; {baseline} is {machine.compilation_mode(baseline)}")
    with machine.keep_free_memory_backed(bench.scale):
        bench.run_parts(PARTS)
