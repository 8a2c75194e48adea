"""Measures what the disk budget and strict retention cost, relative to a broker with both settings off.

The brokers take turns. Each is filled to its limit first, so that it deletes as much as it receives. There are two
references. One keeps the same amount by ordinary retention, with about three segments per partition and a check every
second. The other has the default settings, and deletes nothing.
"""

import contextlib
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from tests.bench.harness import generators, process, requests
from tests.bench.harness.bench import Bench, Turn, take_turns
from tests.bench.harness.requests import MIB
from tests.support.clients.raw_client import eventually

TOPIC = "load"
GIB = 1024 * MIB
CASES = ((12, 1), (200, 1), (200, 8))
"""(partitions, limit in GiB). The cost depends on the limit per partition, which determines the segment size."""
ROUND_S_PER_GIB = 1.0
"""A round must include several checks of the budget."""
IDLE_PARTITIONS, IDLE_ROUND_S = 5_000, 5.0
BUDGET_KEY, STRICT = "odradek.log.dir.max.bytes", {"odradek.log.retention.strict": "true"}
PROPERTIES = {"log.segment.delete.delay.ms": "0", "log.initial.task.delay.ms": "0"}
CLIENTS = {"franz": [generators.LOADGEN, "produce"], "rdkafka": [generators.RDKAFKA]}


def prepare_side(
    bench: Bench,
    stack: contextlib.ExitStack,
    command: Sequence[str | Path],
    partitions: int,
    round_s: float,
    properties: dict[str, str],
) -> Callable[[], Turn]:
    """Start a broker and a producer, write until the broker deletes, and return a function that runs one turn."""
    broker, client = stack.enter_context(bench.run_broker(PROPERTIES | properties))
    client.create_topic(TOPIC, partitions)
    flags = {"broker": broker.bootstrap, "topic": TOPIC, "input": generators.RECORDS}
    generator = stack.enter_context(generators.start(command, **flags))

    def run_turn() -> Turn:
        meter = process.CpuMeter(broker.pid)
        records = generator.call(round_s)["records"]
        seconds = meter.read().seconds
        os.sync()  # the next broker must not wait for these writes
        return Turn.of(records, seconds, meter.read().running_s)

    def is_at_limit() -> bool:
        run_turn()
        return not properties or all(client.start_offset(TOPIC, index) for index in (0, partitions - 1))

    eventually(is_at_limit, timeout_s=600, what="the first deletions")
    return run_turn


def compare_throughput(client_name: str, partitions: int, limit_gib: int, bench: Bench) -> None:
    limit_bytes = max(bench.scaled(limit_gib * GIB), 32 * MIB)
    round_s = limit_gib * ROUND_S_PER_GIB * bench.scale
    retention = {"log.retention.bytes": str(limit_bytes // partitions)}
    segments = {"log.segment.bytes": str(max(limit_bytes // partitions // 2, MIB))}
    sides = {
        "no deletion": {},
        "ordinary retention": retention | segments | {"log.retention.check.interval.ms": "1000"},
        "budget": {BUDGET_KEY: str(limit_bytes)},
        "strict": retention | STRICT,
    }
    with contextlib.ExitStack() as stack:
        runs = [prepare_side(bench, stack, CLIENTS[client_name], partitions, round_s, each) for each in sides.values()]
        turns = dict(zip(sides, take_turns(runs, bench.rounds, lambda run: run()), strict=True))
    for side in ("budget", "strict"):
        for reference in ("ordinary retention", "no deletion"):
            name = f"{client_name}-{partitions}p-{limit_gib}g, {side} : {reference}"
            bench.add_turns(name, turns[side], turns[reference], ">= 0.95" if side == "budget" else "")


def compare_idle(bench: Bench) -> None:
    """The two brokers are measured at the same time, after each partition has received a batch."""
    partitions, [batch], pids = bench.scaled(IDLE_PARTITIONS), generators.build_batches(1, 4), []
    with contextlib.ExitStack() as stack:
        for properties in (STRICT | {BUDGET_KEY: str(GIB)}, {}):
            broker, client = stack.enter_context(bench.run_broker(PROPERTIES | properties))
            client.create_topic(TOPIC, partitions)
            requests.produce_to_all(client, TOPIC, partitions, batch)
            pids.append(broker.pid)
        time.sleep(2 * IDLE_ROUND_S * bench.scale)
        for _ in range(bench.rounds):
            meters = [process.CpuMeter(pid) for pid in pids]
            time.sleep(IDLE_ROUND_S * bench.scale)
            enabled, disabled = (meter.read().percent for meter in meters)
            bench.add(f"idle CPU, {IDLE_PARTITIONS:,} partitions, both on : off", "%", enabled, reference=disabled)


PARTS = {
    **{
        f"{name}-{count}p-{gib}g": partial(compare_throughput, name, count, gib)
        for name in CLIENTS
        for count, gib in CASES
    },
    "idle": compare_idle,
}
