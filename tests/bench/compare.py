"""Compares this checkout with another checkout or a git revision: throughput, CPU time, startup and idle memory.

The two brokers take turns on one core, and the load runs on another. Each round starts new processes, because two
processes of the same code can differ by several percent. A ratio is this checkout's value divided by the baseline's
within a pair of turns. It is noise if its quartiles include 1; `--baseline .` shows the noise of a machine.

The cluster part runs one broker on PostgreSQL without fsync and on a file:// object store. The instructions part needs
Valgrind, and runs only if --only names it. It resolves differences of 1%, but excludes the kernel and cache misses.
The throughput and instructions parts turn the journal off; the journal suite measures it.
"""

import argparse
import contextlib
import re
import subprocess
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.bench.harness import machine, process, requests, workloads
from tests.bench.harness.bench import Bench, Turn, take_turns
from tests.bench.harness.brokers import NO_JOURNAL, START_TIMEOUT_S, Broker, prepare_checkout, time_first_record
from tests.bench.harness.report import log
from tests.bench.harness.services import run_postgres
from tests.bench.harness.workloads import FULL_BATCH, SINGLE_RECORD, Preparation, Workload, produce_load
from tests.support.brokers.cluster import Cluster
from tests.support.clients.raw_client import RawClient, fetch_row, fetch_values, produce_values
from tests.support.formats import batches

PAIRS_PER_ROUND = 2
IDLE_S = 1.0
SAMPLES = 5
REQUESTS_PER_SAMPLE = 3_000


def prepare_small_fetch(bench: Bench, broker: Broker, client: RawClient) -> Workload:
    batch = SINGLE_RECORD()
    workloads.fill(client, "small", 1, batch, 100)
    sizes = {"batches_per_fetch": 1, "total_bytes": bench.scaled(15_000) * len(batch), "per_send": 10}
    return workloads.prepare_fetch(broker, client, "small", max_in_flight=4, **sizes)


SINGLE_NODE_LOADS = {**workloads.STANDARD, "fetch, 1 record/request, pipelined": prepare_small_fetch}
CLUSTER_LOADS = {
    "cluster produce, 1 record/request, pipelined": produce_load(SINGLE_RECORD, 4_000, per_send=50, max_in_flight=8),
    "cluster produce, 12 partitions/request": produce_load(FULL_BATCH, 150, partitions=12, max_in_flight=5),
}


def measure_turn(side: tuple[Broker, Workload]) -> Turn:
    broker, workload = side
    with workload.check_stored():
        meter = process.CpuMeter(broker.pid)
        seconds = workload.send((broker.host, broker.port))
        return Turn.of(workload.records, seconds, meter.read().running_s)


def measure_round(bench: Bench, loads: Mapping[str, Preparation], properties: Sequence[Mapping[str, str]]) -> None:
    with contextlib.ExitStack() as stack:
        running = [
            stack.enter_context(bench.run_broker(side_properties, checkout=checkout))
            for side_properties, checkout in zip(properties, (None, bench.options.baseline), strict=True)
        ]
        for name, prepare in loads.items():
            sides = [(broker, prepare(bench, broker, client)) for broker, client in running]
            for broker, workload in sides:
                warm_up = workload._replace(blocks=workload.blocks[: len(workload.blocks) // 8])
                warm_up.send((broker.host, broker.port))
            bench.add_turns(name, *take_turns(sides, PAIRS_PER_ROUND, measure_turn))


def run_throughput(bench: Bench) -> None:
    for _ in range(bench.rounds):
        measure_round(bench, SINGLE_NODE_LOADS, [NO_JOURNAL, NO_JOURNAL])


def run_cluster(bench: Bench) -> None:
    with run_postgres() as postgres:
        for _ in range(bench.rounds):
            with bench.create_directory() as directory:
                clusters = [Cluster(directory / side, postgres, has_file_store=True) for side in ("ours", "baseline")]
                measure_round(bench, CLUSTER_LOADS, [cluster.properties for cluster in clusters])


def run_startup(bench: Bench) -> None:
    def measure(checkout: Path | None) -> tuple[float, float]:
        with bench.open_broker(checkout=checkout) as broker:
            startup_s = time_first_record(broker)
            time.sleep(IDLE_S)  # until the background work of startup has ended
            return startup_s, process.resident_megabytes(broker.pid)

    turns = take_turns([None, bench.options.baseline], 1 + PAIRS_PER_ROUND * bench.rounds, measure)
    for ours, theirs in list(zip(*turns, strict=True))[1:]:  # the first start writes the bytecode
        bench.add("startup to first ack", "s", ours[0], "ratio <= 1.1", reference=theirs[0])
        bench.add("idle resident memory", "MB", ours[1], "<= 60", reference=theirs[1])


def count_instructions(bench: Bench, checkout: Path | None) -> dict[str, float]:
    """Return the instructions that a broker executes per request of one record, without pipelining."""

    def control(option: str) -> None:
        subprocess.run(["callgrind_control", option, str(broker.pid)], check=True, capture_output=True)

    def count_sample(frames: Sequence[bytes]) -> float:
        for frame in frames:
            requests.exchange(client, frame)
        control("--dump")
        dump = max(broker.directory.glob("callgrind.out.*.*"), key=lambda path: int(path.suffix[1:]))
        return int(re.search(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[1]) / len(frames)

    def count(frames: Sequence[bytes]) -> float:
        """Return the lowest sample, because the warm-up and periodic jobs add several percent to the others."""
        size = len(frames) // SAMPLES
        return min(count_sample(frames[number * size : (number + 1) * size]) for number in range(SAMPLES))

    def produce(batch: bytes) -> bytes:
        return client.frame("produce", 9, **produce_values("t", {0: batch}))[1]

    def fetch(offset: int, **session: int) -> bytes:
        topics = [{"topic": "t", "partitions": [fetch_row(0, offset, partition_max_bytes=1)]}]
        return client.frame("fetch", 12, **fetch_values(topics, version=12, **session))[1]

    with bench.open_broker(NO_JOURNAL, checkout=checkout, environment={"PYTHONHASHSEED": "0"}) as broker:
        command = ["valgrind", "--tool=callgrind", "--instr-atstart=no", "--trace-children=yes", *broker.command()]
        broker.command = lambda: command
        broker.start(timeout_s=START_TIMEOUT_S)
        with broker.connect() as client:
            client.create_topic("t")
            numbers = range(SAMPLES * bench.scaled(REQUESTS_PER_SAMPLE))
            build = partial(batches.from_values, bytes(100), timestamp=requests.now_ms())
            idempotent = partial(build, producer_id=client.producer_id(), producer_epoch=0)
            control("--instr=on")
            counts = {
                "produce": count([produce(build())] * len(numbers)),
                "produce, idempotent": count([produce(idempotent(base_sequence=n)) for n in numbers]),
                "fetch": count([fetch(n) for n in numbers]),
            }
            client.socket.sendall(fetch(0, session_epoch=0))
            session_id = client.receive("fetch", 12)[1].session_id
            counts["fetch, session"] = count([fetch(n, session_id=session_id, session_epoch=n + 1) for n in numbers])
            assert session_id and client.end_offset("t") == 2 * len(numbers)
            return counts


def run_instructions(bench: Bench) -> None:
    if bench.options.only:
        ours, theirs = (count_instructions(bench, checkout) for checkout in (None, bench.options.baseline))
        for name, count in ours.items():
            bench.add(name, "instructions", count, f"{count / theirs[name] - 1:+.1%}", reference=theirs[name])


PARTS = {"startup": run_startup, "throughput": run_throughput, "cluster": run_cluster, "instructions": run_instructions}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default="HEAD", help="a checkout after `make setup`, or a git revision (default: %(default)s)"
    )


def run(bench: Bench) -> None:
    baseline = bench.options.baseline = prepare_checkout(bench.options.baseline)
    log(f"this checkout is {machine.compilation_mode()}; {baseline} is {machine.compilation_mode(baseline)}")
    bench.run_parts(PARTS)
