"""The simulator's own behaviour."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from tests.simulation.client import Client, Retriable
from tests.simulation.runner import Result
from tests.simulation.runtime.disk import PAGE_BYTES, SimulatedFileSystem
from tests.simulation.runtime.kernel import Process
from tests.simulation.simulation import Simulation


def test_a_paused_broker_responds_only_after_it_has_resumed(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({})
        await simulation.start_nodes()
        client, process = Client(simulation, "client"), simulation.nodes[0].process
        await client.create_topic("t", 2)
        process.pause()
        with pytest.raises(Retriable, match="no response"):
            await client.describe_topic("t")
        process.resume()
        assert len((await client.describe_topic("t")).partitions) == 2

    simulate(scenario)


def test_other_event_loops_run_while_a_task_blocks_its_own(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({})
        simulation.nodes[0].start()
        task = asyncio.current_task()
        simulation.kernel.sleep(30)
        assert simulation.nodes[0].is_started
        assert asyncio.current_task() is task

    simulate(scenario)


@pytest.mark.parametrize("is_rebooted", [False, True])
def test_a_failed_writeback_behaves_as_on_linux(simulate: Callable[..., Result], is_rebooted: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({})
        [disk], process = simulation.nodes[0].disks, Process(simulation.kernel, "writer")
        fs, path, data = SimulatedFileSystem([disk], process), f"{disk.path}/file", b"a" * 3 * PAGE_BYTES
        fs.write_file(path, b"old")
        fs.sync_dir(disk.path)
        writer = fs.open(path)
        writer.write_at(data, 0)
        disk.fail_writeback(disk.files.find(path))
        for file in (fs.open(path), writer):
            with pytest.raises(OSError, match="Input/output error"):
                file.sync()
            file.sync()
            fs.open(path).sync()
        writer.write_at(b"a", PAGE_BYTES + 1)
        writer.sync()
        assert fs.read_file(path) == data
        if is_rebooted:
            process.kill()
            disk.lose_power()
        else:
            fs.drop_cached(path, 0, len(data))
        assert fs.read_file(path) == b"old".ljust(PAGE_BYTES, b"\0") + b"a" * PAGE_BYTES + bytes(PAGE_BYTES)

    simulate(scenario)
