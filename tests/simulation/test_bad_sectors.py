"""Brokers whose disks cannot read some blocks, which may become readable again."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from odradek.broker.background import scrubber
from odradek.protocol.errors import ErrorCode
from tests.simulation.client import Client
from tests.simulation.node import Node
from tests.simulation.runner import Result
from tests.simulation.runtime.disk import PAGE_BYTES, Disk
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.ledger import Ledger
from tests.simulation.workloads.records import fetch
from tests.support.formats.batches import Record
from tests.support.runner.sweeps import sized

COUNT = 40


def list_segments(node: Node) -> list[tuple[Disk, Path]]:
    return [(disk, path) for disk in node.disks for path in sorted(Path(disk.path).glob("t-0/*.log"))]


async def find_unreadable(ledger: Ledger, client: Client) -> set[int]:
    """Return the offsets that a consumer does not receive if it seeks past each error."""
    missing = set()
    for offset in range(COUNT):

        async def attempt(offset: int = offset) -> list[Record] | None:
            errors = [ErrorCode.CORRUPT_MESSAGE]
            fetched = await fetch(client, ledger.partition, offset, is_committed=False, max_wait_ms=50, expected=errors)
            return fetched.records if fetched.records or fetched.row.error_code else None

        while (records := await client.retry(attempt, timeout_s=30)) is None:
            pass
        ledger.check(records, offset)
        if not records:
            missing.add(offset)
    return missing


@pytest.mark.parametrize("seed", range(sized(3, full=48)))
def test_only_the_batches_in_a_bad_sector_are_lost_and_only_while_it_lasts(
    simulate: Callable[..., Result], seed: int
) -> None:
    async def scenario(simulation: Simulation) -> None:
        rng = simulation.create_rng("sectors")
        simulation.create_single_node(
            {"odradek.log.journal.enable": rng.choice(("true", "false"))}, dir_count=rng.randint(1, 2)
        )
        [node], client = simulation.nodes, Client(simulation, "reader")
        await simulation.start_nodes()
        await client.create_topic("t", 1, {"segment.bytes": 1 << 20})
        ledger = Ledger(simulation, ("t", 0))
        for _ in range(COUNT):
            await ledger.append(
                [Record(rng.randbytes(rng.choice((100, 3000, 150_000))), timestamp=simulation.now_ms())]
            )
        await asyncio.sleep(rng.choice((0, 120)))
        if stop := rng.choice((None, node.terminate, node.process.kill)):
            stop()
            await node.wait_for_exit()

        disk, path = rng.choice(list_segments(node))
        data, start, affected = path.read_bytes(), 0, set()
        block = rng.choice((0, len(data) - 1, rng.randrange(len(data)))) // PAGE_BYTES * PAGE_BYTES
        while start < len(data):
            end = start + 12 + int.from_bytes(data[start + 8 : start + 12])
            if start < block + PAGE_BYTES and end > block:
                affected.add(int.from_bytes(data[start : start + 8]))
            start = end
        disk.break_sector(str(path), block)
        if stop:
            await simulation.start_nodes()
        missing = await find_unreadable(ledger, client)
        assert missing == (affected if disk.files.find(str(path)).bad_pages else set())  # the journal may overwrite it
        assert node.is_running

        rng.choice((node.terminate, node.process.kill))()
        await node.wait_for_exit()
        disk.files.find(str(path)).bad_pages = frozenset()
        await simulation.start_nodes()
        assert not await find_unreadable(ledger, client)

    simulate(scenario, seed)


def test_unreadable_indexes_do_not_disturb_applications(simulate: Callable[..., Result]) -> None:
    options = Options(cluster_size=0, workloads=["model"], faults=["unreadable-indexes"], duration_s=20)
    simulate(lambda simulation: Scenario(simulation, options).run())


@pytest.mark.external
def test_a_cluster_discards_a_cache_with_a_bad_sector(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "PASS_INTERVAL_MS", 1000)

    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({"log.initial.task.delay.ms": "0"}, size=1)
        [node], client = simulation.nodes, Client(simulation, "reader")
        await simulation.start_nodes()
        await client.create_topic("t", 1, {"segment.bytes": 1 << 20})
        ledger = Ledger(simulation, ("t", 0))
        for _ in range(COUNT):
            await ledger.append([Record(bytes(30_000), timestamp=simulation.now_ms())])
        disk, path = list_segments(node)[0]
        disk.break_sector(str(path), PAGE_BYTES)
        await asyncio.sleep(10)
        if not node.is_running:
            await simulation.start_nodes()
        assert not await find_unreadable(ledger, client)

    simulate(scenario)
