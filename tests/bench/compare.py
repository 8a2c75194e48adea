"""Compares this checkout with another checkout or a git revision: throughput, CPU time, startup and idle memory.

The two brokers take turns on one core, and the load runs on another. Each round starts new processes, because two
processes of the same code can differ by several percent. A ratio is this checkout's value divided by the baseline's
within a pair of turns. It is noise if its quartiles include 1; `--baseline .` shows the noise of a machine.

The cluster part runs one broker on PostgreSQL without fsync and on a file:// object store.
"""

import argparse
import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.bench.harness import machine, process, workloads
from tests.bench.harness.bench import Bench, Turn, take_turns
from tests.bench.harness.brokers import Broker, prepare_checkout
from tests.bench.harness.report import log
from tests.bench.harness.services import run_postgres
from tests.bench.harness.workloads import FULL_BATCH, SINGLE_RECORD, Preparation, Workload, produce_load
from tests.bench.micro.footprint import start_and_idle
from tests.support.cluster import Cluster
from tests.support.raw_client import RawClient

PAIRS_PER_ROUND = 2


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
        measure_round(bench, SINGLE_NODE_LOADS, [{}, {}])


def run_cluster(bench: Bench) -> None:
    with run_postgres() as postgres:
        for _ in range(bench.rounds):
            with bench.create_directory() as directory:
                clusters = [Cluster(directory / side, postgres) for side in ("ours", "baseline")]
                measure_round(bench, CLUSTER_LOADS, [cluster.properties for cluster in clusters])


def run_startup(bench: Bench) -> None:
    def measure(checkout: Path | None) -> tuple[float, float]:
        with bench.open_broker(checkout=checkout) as broker:
            return start_and_idle(broker)

    turns = take_turns([None, bench.options.baseline], 1 + PAIRS_PER_ROUND * bench.rounds, measure)
    for ours, theirs in list(zip(*turns, strict=True))[1:]:  # the first start writes the bytecode
        bench.add("startup to first ack", "s", ours[0], "ratio <= 1.1", reference=theirs[0])
        bench.add("idle resident memory", "MB", ours[1], "<= 60", reference=theirs[1])


PARTS = {"startup": run_startup, "throughput": run_throughput, "cluster": run_cluster}


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--baseline", default="HEAD", help="a checkout after `make setup`, or a git revision (default: %(default)s)"
    )


def run(bench: Bench) -> None:
    baseline = bench.options.baseline = prepare_checkout(bench.options.baseline)
    log(f"this checkout is {machine.compilation_mode()}; {baseline} is {machine.compilation_mode(baseline)}")
    bench.run_parts(PARTS)
