"""A single node under power failures and jumps of its wall clock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from tests.simulation.client import LEADER_ERRORS, Client, check_error
from tests.simulation.faults.machines import crash_at_file_operation
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.records import produce, read_log
from tests.support.formats import batches

PARTITION = ("t", 0)
FLUSH_INTERVAL_S = 2
DAY_MS = 86_400_000


async def append(client: Client, value: str) -> int:
    async def attempt() -> int:
        row = await produce(
            client, PARTITION, batches.from_values(value, timestamp=client.simulation.nodes[0].now_ms())
        )
        check_error(row.error_code, LEADER_ERRORS, "Produce")
        return row.base_offset

    return await client.retry(attempt, timeout_s=60)


async def read_values(client: Client) -> list[tuple[int, str]]:
    return [(record.offset, record.value.decode()) for record in await read_log(client, PARTITION, is_committed=False)]


@pytest.mark.parametrize("seed", range(3))
def test_a_power_failure_loses_only_records_since_the_last_flush(simulate: Callable[..., Result], seed: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        interval = {"log.flush.offset.checkpoint.interval.ms": str(FLUSH_INTERVAL_S * 1000)}
        simulation.create_single_node({"odradek.log.journal.enable": "false", **interval})
        await simulation.start_nodes()
        [node], client = simulation.nodes, Client(simulation, "client")
        await client.create_topic("t", 1, {"segment.ms": 700})
        stored: list[tuple[int, str]] = []
        for _ in range(6):
            flushed_count, acknowledged_s = len(stored), []
            crash = asyncio.create_task(crash_at_file_operation(node, node.power_off, "", client.rng.randrange(300)))

            async def write(times_s: list[float], records: list[tuple[int, str]]) -> None:
                while True:
                    value = str(simulation.now_s)
                    records.append((await append(client, value), value))
                    times_s.append(simulation.now_s)
                    await asyncio.sleep(0.1)

            writer = asyncio.create_task(write(acknowledged_s, stored))
            assert await crash
            writer.cancel()
            flushed_count += sum(time_s < simulation.now_s - 2 * FLUSH_INTERVAL_S for time_s in acknowledged_s)
            client.close()
            node.power_on()
            await simulation.start_nodes()
            recovered = await read_values(client)
            assert len(recovered) >= flushed_count
            assert recovered[:flushed_count] == stored[:flushed_count]
            assert set(recovered[:-1]) <= set(stored)  # the last record may not have been acknowledged
            assert recovered == sorted(dict(recovered).items())
            stored = recovered
            await asyncio.sleep(2 * FLUSH_INTERVAL_S)

    simulate(scenario, seed)


@pytest.mark.parametrize("offset_ms", [DAY_MS, -DAY_MS])
def test_records_survive_a_jump_of_the_wall_clock_by_a_day(simulate: Callable[..., Result], offset_ms: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({"log.retention.check.interval.ms": "1000"})
        await simulation.start_nodes()
        [node], client = simulation.nodes, Client(simulation, "client")
        await client.create_topic("t", 1, {"segment.ms": 1000})
        for number, each_ms in enumerate((0, offset_ms, 0)):
            node.set_clock_offset(each_ms)
            assert await append(client, str(number)) == number
            await asyncio.sleep(35)
        node.process.kill()
        await simulation.start_nodes()
        assert await read_values(client) == [(0, "0"), (1, "1"), (2, "2")]

    simulate(scenario)


@pytest.mark.parametrize("is_killed", [False, True])
def test_successive_moves_never_leave_two_future_logs_on_disk(simulate: Callable[..., Result], is_killed: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({}, dir_count=2)
        await simulation.start_nodes()
        [node], client = simulation.nodes, Client(simulation, "client")
        await client.create_topic("t", 1)
        await append(client, "value")
        future_log_counts, first_process = set(), node.process

        def on_change(operation: str, path: str) -> None:
            if is_killed and operation == "rename" and path.endswith("-future"):
                simulation.kernel.call_later(0, first_process.kill)
            names = [name for disk in node.disks for name in disk.files.find(disk.path).durable]
            future_log_counts.add(sum(name.endswith("-future") for name in names))

        for disk in node.disks:
            disk.on_change.append(on_change)
        for disk in node.disks * 3:
            dirs = [{"path": disk.path, "topics": [{"name": "t", "partitions": [0]}]}]
            await (await client.connect(node.id)).request("alter_replica_log_dirs", 2, dirs=dirs)
            while not disk.files.find(f"{disk.path}/t-0"):
                await simulation.start_nodes(timeout_s=1)
                await asyncio.sleep(0.01)
        assert max(future_log_counts) == 1

    simulate(scenario)
