"""Startup of a single node whose disk is full after a crash."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

import pytest

from odradek.storage.checkpoints.metadata_files import read_partition_metadata, write_partition_metadata
from odradek.storage.segment.names import PARTITION_METADATA
from tests.simulation.checks.liveness import TOPIC, Prober, read_health
from tests.simulation.faults.machines import crash_at_file_operation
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


def test_the_copy_of_a_move_is_not_trusted_after_its_source_has_waited_for_disk_space(
    simulate: Callable[..., Result],
) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({}, dir_count=2)
        await simulation.start_nodes()
        [node], prober = simulation.nodes, Prober(simulation, "prober")
        await prober.client.create_topic(TOPIC, 2)
        await prober.client.retry(lambda: prober.write(node.id))
        destination, source = node.disks
        [name] = [name for name in os.listdir(source.path) if name.startswith(TOPIC)]
        index = int(name.removeprefix(f"{TOPIC}-"))

        def get_assignment() -> bytes:
            return node.broker._mode.controller.image.topics_by_name[TOPIC].partitions[index].directories[0]

        await asyncio.sleep(2)  # the directories of new partitions are assigned in the background
        source_id = get_assignment()
        crash = asyncio.create_task(crash_at_file_operation(node, node.process.kill, f"{source.path}/{name} rename", 0))
        dirs = [{"path": destination.path, "topics": [{"name": TOPIC, "partitions": [index]}]}]
        await prober.request(node.id, "alter_replica_log_dirs", 2, dirs=dirs)
        assert await crash
        assert get_assignment() != source_id

        source.foreign_bytes = source.capacity_bytes
        await simulation.start_nodes()
        assert any(
            event.text.startswith(f"log waits for disk space partition={name}") for event in simulation.timeline.events
        )
        source.foreign_bytes = 0
        await asyncio.wait_for(prober.client.retry(lambda: prober.write(node.id)), 15)
        assert get_assignment() == source_id

        node.process.kill()
        await simulation.start_nodes()
        await asyncio.wait_for(prober.client.retry(lambda: prober.write(node.id)), 15)

    simulate(scenario)
