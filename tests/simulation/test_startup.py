"""Startup of a single node whose log directories a power failure has left incomplete."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

import pytest

from odradek.storage.checkpoints.metadata_files import read_partition_metadata, write_partition_metadata
from odradek.storage.segment.names import PARTITION_METADATA
from tests.simulation.checks.liveness import TOPIC, Prober, read_health
from tests.simulation.runner import Result
from tests.simulation.runtime.disk import SimulatedFileSystem
from tests.simulation.simulation import Simulation


@pytest.mark.parametrize("lost", ["topic id", "part of the topic id", "directory"])
def test_a_partition_that_startup_cannot_complete_waits_for_disk_space(
    simulate: Callable[..., Result], lost: str
) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({}, dir_count=2)
        await simulation.start_nodes()
        [node], prober = simulation.nodes, Prober(simulation, "prober")
        await prober.client.create_topic(TOPIC, 2)
        await asyncio.sleep(1)
        node.terminate()
        await node.wait_for_exit()
        disk, fs = node.disks[1], SimulatedFileSystem(node.disks, simulation.kernel.current.process)
        [path] = [f"{disk.path}/{name}" for name in os.listdir(disk.path) if name.startswith(TOPIC)]
        topic_id = read_partition_metadata(fs, path)
        if lost == "topic id":
            fs.unlink(f"{path}/{PARTITION_METADATA}")
        elif lost == "directory":
            for name in os.listdir(path):
                fs.unlink(f"{path}/{name}")
            fs.remove_dir(path)
        else:
            write_partition_metadata(fs, path, bytes([topic_id[0] ^ 1]) + topic_id[1:])

        disk.foreign_bytes = disk.capacity_bytes
        await simulation.start_nodes()
        await asyncio.sleep(5)
        assert await read_health(node)
        disk.foreign_bytes, disk.hang_count = 0, 1
        await asyncio.sleep(15)  # a retry meets the hung disk, and must not block other metadata changes
        await asyncio.wait_for(prober.client.create_topic("other", 1), 15)
        disk.hang_count = 0
        disk.notify()

        await asyncio.wait_for(prober.client.retry(lambda: prober.write(node.id)), 15)
        assert read_partition_metadata(fs, path) == topic_id

    simulate(scenario)
