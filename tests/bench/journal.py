"""Measures the cost of the journal with acks=all: this checkout with and without it, against a baseline's defaults.

The three brokers take turns, and share all cores with the clients. The targets assume a real disk, no added delay, and
a baseline that has no journal, such as e66d4b18.

The new-partitions part counts the syncs for the first record of each of 1,000 partitions on a slow disk.

These parts run only if --only names them:

- sustained writes for a minute with the journal and then with the baseline.
- restart kills each broker under load, and measures the time from its next launch to the first acknowledgement.
- wear counts the bytes that reach a loop device under paced loads. It needs root, and holds the data in memory.
"""

import argparse
import contextlib
import dataclasses
import os
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from statistics import mean, median
from typing import NamedTuple

import confluent_kafka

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
from tests.support.faults import mounts

JOURNAL_ON, JOURNAL_OFF = "journal", "no journal"
TOPIC = "load"
TURN_S = 2.0
WARM_UP_S = 3.0
"""Includes the first flush of each new log, which older versions perform before their first acknowledgement."""
SUSTAINED_TURNS = 30
MIN_LOAD_BEFORE_KILL_S = 5.0
NEW_PARTITIONS, SLOW_SYNC_MS = 1000, 25
WEAR_PARTITIONS = 12
WEAR_FREE_BYTES = 16 << 30  # with less free space, the journal would use smaller files
SYNC_COUNTER = "syncs"

_SLOW_SYNC_SHIM = """import os
import time

counter = os.open({counter!r}, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


def delay(call, is_sync=lambda fd: True):
    def delayed_call(*arguments):
        if is_sync(*arguments):
            os.write(counter, b".")
            time.sleep({delay_s})
        return call(*arguments)

    return delayed_call


os.fsync, os.fdatasync = delay(os.fsync), delay(os.fdatasync)
os.pwritev = delay(os.pwritev, lambda fd, buffers, position, flags=0: flags)  # only RWF_DSYNC is used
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


class PacedLoad(NamedTuple):
    """A fixed rate of random values, and the target for the ratio of the device's bytes to the values' bytes."""

    records_per_s: int
    value_bytes: int
    target: str = ""


WEAR_LOADS = {
    "wear-1kB": PacedLoad(10, 100),
    "wear-200kB": PacedLoad(1000, 200, "<= 19"),
    "wear-3MB": PacedLoad(3000, 1000, "<= 3.1"),
    "wear-20MB": PacedLoad(20_000, 1000, "<= 2.4"),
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
        count = partial(count_stored, self.broker, self.load.partitions)
        eventually(lambda: count() == self.acknowledged, what=f"{self.acknowledged} stored records")


@contextlib.contextmanager
def start_broker(
    bench: Bench, name: str, partitions: int, sync_delay_ms: float, extra_properties: Mapping[str, str] = {}
) -> Iterator[Broker]:
    """Start a side's broker and create the topic. Each delayed sync after startup adds a byte to `SYNC_COUNTER`."""
    properties = DEFAULT_TASK_DELAY | (NO_JOURNAL if name == JOURNAL_OFF else {})
    options = {"checkout": bench.options.baseline} if name == BASELINE else {}
    with bench.open_broker({**properties, **extra_properties}, name, **options) as broker:
        counter = broker.directory / SYNC_COUNTER
        if sync_delay_ms:
            shim = _SLOW_SYNC_SHIM.format(counter=str(counter), delay_s=sync_delay_ms / 1000)
            (broker.directory / "sitecustomize.py").write_text(shim)
            broker.environment["PYTHONPATH"] = str(broker.directory)
        broker.start()
        counter.write_bytes(b"")
        with broker.connect() as client:
            client.create_topic(TOPIC, partitions)
        yield broker


@contextlib.contextmanager
def start_side(bench: Bench, name: str, load: Load) -> Iterator[Side]:
    """Start a broker and its clients, and warm them up."""
    with contextlib.ExitStack() as stack:
        broker = stack.enter_context(start_broker(bench, name, load.partitions, bench.options.sync_delay_ms))
        start = partial(generators.start, broker=broker.bootstrap, topic=TOPIC, input=RECORDS)
        generator = stack.enter_context(start([LOADGEN, load.mode], **load.flags))
        consumers = [stack.enter_context(start([LOADGEN, "consume"]))] if load.has_consumer else []
        side = Side(load, broker, generator, consumers)
        side.run_turn(0.01)  # the first writes create files, which could take up the whole warm-up
        side.run_turn(WARM_UP_S * bench.scale)
        yield side


def create_producer(broker: Broker) -> confluent_kafka.Producer:
    """Return a librdkafka producer with the default settings, which include acks=all and linger.ms=5."""
    producer = confluent_kafka.Producer({"bootstrap.servers": broker.bootstrap, "log_level": 2})
    producer.list_topics(TOPIC)
    return producer


def count_stored(broker: Broker, partitions: int) -> int:
    with broker.connect() as client:
        return requests.count_records(client, TOPIC, partitions)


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
        for side in sides:
            side.check_stored()
    add_rows(bench, name, LOADS[name], dict(zip(names, samples, strict=True)))


def run_sustained(bench: Bench) -> None:
    if not bench.options.only:
        return
    row, load = f"sustained {bench.options.sustained_load}", LOADS[bench.options.sustained_load]
    samples = {}
    for name in (JOURNAL_ON, BASELINE):
        with start_side(bench, name, load) as side:
            os.sync()
            samples[name] = [side.run_turn(TURN_S * bench.scale) for _ in range(SUSTAINED_TURNS)]
            side.check_stored()
    add_rows(bench, row, load, samples)
    ours, theirs = (mean(turn.rate for turn in turns) for turns in samples.values())
    bench.add(f"{row}, mean", f"{load.unit}s/s", ours, reference=theirs)


def run_restart(bench: Bench) -> None:
    if not bench.options.only:
        return
    # Each round kills at a different time, because the work of recovery depends on the time since the last checkpoint.
    load_s = [MIN_LOAD_BEFORE_KILL_S * bench.scale * (1 + index / bench.rounds) for index in range(bench.rounds)]
    durations_s = {JOURNAL_ON: iter(load_s), BASELINE: iter(load_s)}

    def measure(name: str) -> float:
        with start_side(bench, name, LOADS[bench.options.sustained_load]) as side:
            os.sync()
            seconds = next(durations_s[name])
            side.generator.begin(2 * seconds)
            time.sleep(seconds)
            side.broker.kill()
            for client in (side.generator, *side.consumers):
                os.kill(client.pid, signal.SIGKILL)  # so that their retries do not compete with the recovery
            return time_first_record(side.broker, TOPIC)

    ours, theirs = take_turns(list(durations_s), bench.rounds, measure)
    bench.add(f"restart after SIGKILL under {bench.options.sustained_load} to first ack", "s", ours, reference=theirs)


def run_new_partitions(bench: Bench) -> None:
    partitions, syncs, seconds, duplicates = bench.scaled(NEW_PARTITIONS), {}, {}, {}
    for name in (JOURNAL_ON, BASELINE):
        with start_broker(bench, name, partitions, SLOW_SYNC_MS) as broker, create_producer(broker) as producer:
            start = time.perf_counter()
            for index in range(partitions):
                producer.produce(TOPIC, b"first", partition=index)
            producer.flush()
            seconds[name] = time.perf_counter() - start
            syncs[name] = (broker.directory / SYNC_COUNTER).stat().st_size
            with broker.connect() as client:
                end_offsets = requests.list_end_offsets(client, TOPIC, partitions)
            assert min(end_offsets) >= 1, "a record is missing"
            duplicates[name] = sum(end_offsets) - partitions
    for unit, values, target in (("syncs", syncs, "< 500"), ("s", seconds, ""), ("duplicates", duplicates, "0")):
        row = f"first records of {NEW_PARTITIONS:,} partitions, {SLOW_SYNC_MS} ms per sync: {unit}"
        bench.add(row, unit, values[JOURNAL_ON], target, reference=values[BASELINE])
    assert not duplicates[JOURNAL_ON], "duplicates were stored"


def produce_paced(producers: Sequence[confluent_kafka.Producer], load: PacedLoad, count: int) -> None:
    """Send the same records with each producer, and wait for the responses. Keys spread them over the partitions."""
    start = time.perf_counter()
    for index in range(count):
        if (early_s := start + index / load.records_per_s - time.perf_counter()) > 0:
            time.sleep(early_s)
        value = os.urandom(load.value_bytes)
        for producer in producers:
            producer.produce(TOPIC, value, key=b"%d" % index)
            producer.poll(0)
    for producer in producers:
        producer.flush()


def run_wear(load: PacedLoad, bench: Bench) -> None:
    """Run both sides at the same time, each on a loop device of its own."""
    if not bench.options.only:
        return
    seconds, fs_type = bench.options.wear_seconds * bench.scale, bench.options.wear_file_system
    count = max(round(load.records_per_s * seconds), 1)
    data_bytes = count * load.value_bytes
    size_bytes = WEAR_FREE_BYTES + data_bytes
    mount = partial(mounts.mounted, size_bytes=size_bytes, inodes=size_bytes // 16384, fs_type=fs_type)  # as mkfs.ext4
    with contextlib.ExitStack() as stack:
        disks, brokers = [], []
        for name in (JOURNAL_ON, BASELINE):
            disks.append(stack.enter_context(mount(bench.directory / name)))
            log_dirs = {"log.dirs": str(disks[-1].path / "data")}
            broker = start_broker(bench, name, WEAR_PARTITIONS, bench.options.sync_delay_ms, log_dirs)
            brokers.append(stack.enter_context(broker))
        producers = [stack.enter_context(create_producer(broker)) for broker in brokers]
        initial_bytes = [disk.count_written_bytes() for disk in disks]
        produce_paced(producers, load, count)
        ours, theirs = (disk.count_written_bytes() - old for disk, old in zip(disks, initial_bytes, strict=True))
        assert all(count_stored(broker, WEAR_PARTITIONS) == count for broker in brokers), "wrong number of records"
    row = f"{load.records_per_s:,} records/s of {load.value_bytes:,} B on {fs_type}"
    bench.add(f"{row}, device bytes : data", "times", ours / data_bytes, load.target, reference=theirs / data_bytes)
    to_gb_per_day = 86_400 / seconds / 1e9
    bench.add(f"{row}, device bytes", "GB/day", ours * to_gb_per_day, reference=theirs * to_gb_per_day)


PARTS = {
    **{name: partial(run_load, name) for name in LOADS},
    "new-partitions": run_new_partitions,
    "sustained": run_sustained,
    "restart": run_restart,
    **{name: partial(run_wear, load) for name, load in WEAR_LOADS.items()},
}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default="e66d4b18", help="a checkout after `make setup`, or a git revision (default: %(default)s)"
    )
    parser.add_argument("--sync-delay-ms", type=float, default=0, help="time added to every sync of every broker")
    parser.add_argument(
        "--sustained-load", choices=LOADS, default="franz-12p", help="for sustained and restart (default: %(default)s)"
    )
    parser.add_argument("--wear-seconds", type=float, default=60, help="duration of each load (default: %(default)s)")
    parser.add_argument(
        "--wear-file-system", choices=("ext4", "xfs", "btrfs"), default="ext4", help="(default: %(default)s)"
    )


def run(bench: Bench) -> None:
    baseline = bench.options.baseline = prepare_checkout(bench.options.baseline)
    log(f"this checkout is {machine.compilation_mode()}; {baseline} is {machine.compilation_mode(baseline)}")
    with machine.keep_free_memory_backed(bench.scale):
        bench.run_parts(PARTS)
