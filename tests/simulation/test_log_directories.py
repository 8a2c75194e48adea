"""A single node with several log directories, which hold the remains of earlier logs with the same name."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress

import pytest

from odradek.protocol.errors import ErrorCode
from odradek.storage.checkpoints.metadata_files import read_partition_metadata, write_partition_metadata
from odradek.storage.log.deletion_queue import remove_log_files
from tests.simulation.checks.liveness import TOPIC, Prober
from tests.simulation.client import Retriable
from tests.simulation.faults.machines import crash_at_file_operation
from tests.simulation.runner import Result
from tests.simulation.runtime import disk as disk_module
from tests.simulation.runtime.disk import SimulatedFileSystem
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.records import read_log

NAME = f"{TOPIC}-0"
METADATA_LOG = "__cluster_metadata-0"


@pytest.fixture(autouse=True)
def fail_every_new_name_on_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_module, "DIRECTORY_GROWTH_PROBABILITY", 1)


class Broker:
    """Manages the only partition of TOPIC. Disk 0 holds the metadata log."""

    def __init__(self, simulation: Simulation) -> None:
        simulation.create_single_node({"odradek.deleted.topic.retention.ms": "0"}, dir_count=3)
        self.simulation, self.prober = simulation, Prober(simulation, "prober")
        [self.node] = simulation.nodes
        self.disks = self.node.disks

    async def start(self) -> None:
        self.prober.client.close()
        await self.simulation.start_nodes()

    async def stop(self) -> None:
        self.node.terminate()
        await self.node.wait_for_exit()

    async def move(self, index: int) -> int:
        dirs = [{"path": self.disks[index].path, "topics": [{"name": TOPIC, "partitions": [0]}]}]
        response = await self.prober.request(self.node.id, "alter_replica_log_dirs", 2, dirs=dirs)
        return int(response.results[0].partitions[0].error_code)

    async def create(self, index: int) -> None:
        await self.move(index)
        await self.prober.client.create_topic(TOPIC, 1)

    async def delete(self) -> None:
        await self.prober.request(self.node.id, "delete_topics", 6, topics=[{"name": TOPIC}], timeout_ms=5000)

    async def write(self) -> None:
        await asyncio.wait_for(self.prober.client.retry(lambda: self.prober.write(self.node.id)), 15)

    async def crash_during_deletion(self) -> None:
        """Start the broker, and leave the log of a deleted topic on disk 1."""
        await self.start()
        await self.create(1)
        await self.write()
        marker = f"{self.disks[1].path}/{NAME} rename"
        crash = asyncio.create_task(crash_at_file_operation(self.node, self.node.process.kill, marker, 0))
        with pytest.raises(Retriable):
            await self.delete()
        assert await crash

    def create_empty_log(self, index: int, topic_id: bytes | None = None) -> None:
        """Leave a log as an abandoned creation does, by default with the topic id of the log on disk 1."""
        fs = SimulatedFileSystem(self.disks, self.simulation.kernel.current.process)
        fs.make_dirs(path := f"{self.disks[index].path}/{NAME}")
        write_partition_metadata(fs, path, topic_id or read_partition_metadata(fs, f"{self.disks[1].path}/{NAME}"))

    def list_suffixes(self, index: int) -> list[str]:
        """Return the last part of the names of the partition's directories, which is "0" for the current log."""
        return sorted(name.rpartition("-")[2] for name in os.listdir(self.disks[index].path) if name.startswith(NAME))


@pytest.mark.parametrize("is_moved", [False, True])
def test_a_stray_log_is_renamed_once_there_is_space(simulate: Callable[..., Result], is_moved: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        broker = Broker(simulation)
        disk = broker.disks[1]
        await broker.start()
        await broker.create(1)
        await broker.write()
        await broker.stop()
        disk.failing_operations.append("create")
        await broker.start()
        await broker.delete()
        await broker.stop()
        disk.failing_operations.clear()

        disk.foreign_bytes = disk.capacity_bytes
        await broker.start()
        await broker.create(2 if is_moved else 1)
        assert broker.list_suffixes(1) == ["0"]
        disk.foreign_bytes = 0
        if is_moved:
            await simulation.wait_until(lambda: broker.list_suffixes(1) == ["stray"], 15, "the rename is retried")
            assert await broker.move(1) == ErrorCode.NONE
        await simulation.wait_until(lambda: broker.list_suffixes(1) == ["0", "stray"], 15, "the name is reused")
        await broker.write()

    simulate(scenario)


@pytest.mark.parametrize("cause", ["full disk", "damage"])
def test_an_unloaded_log_of_a_deleted_topic_is_removed(simulate: Callable[..., Result], cause: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        broker = Broker(simulation)
        disk = broker.disks[1]
        await broker.crash_during_deletion()
        if cause == "full disk":
            disk.foreign_bytes = disk.capacity_bytes
        else:
            SimulatedFileSystem(broker.disks, simulation.kernel.current.process).unlink(
                f"{disk.path}/{NAME}/{0:020}.log"
            )
        await broker.start()
        await broker.create(2)
        await broker.write()
        disk.foreign_bytes = 0
        await simulation.wait_until(lambda: not broker.list_suffixes(1), 15, "the old log is removed")

    simulate(scenario)


def test_the_offsets_of_a_log_deleted_from_a_full_disk_do_not_apply_to_a_new_topic(
    simulate: Callable[..., Result],
) -> None:
    async def scenario(simulation: Simulation) -> None:
        broker = Broker(simulation)
        disk = broker.disks[1]
        await broker.start()
        await broker.create(1)
        await broker.write()
        await broker.stop()  # writes the checkpoints
        await broker.start()
        disk.capacity_bytes, capacity_bytes = 0, disk.capacity_bytes
        await broker.delete()
        await broker.create(2)
        broker.node.process.kill()
        disk.capacity_bytes = capacity_bytes
        fs, path = (
            SimulatedFileSystem(broker.disks, simulation.kernel.current.process),
            f"{broker.disks[2].path}/{NAME}",
        )
        remove_log_files(fs, path)  # as after a power failure, because the new log was never flushed

        await broker.start()
        await broker.write()

    simulate(scenario)


@pytest.mark.parametrize("complication", [None, "full disk", "log of a deleted topic", "postponed creation"])
def test_an_empty_duplicate_is_not_served_while_the_directory_of_the_log_is_offline(
    simulate: Callable[..., Result], complication: str | None
) -> None:
    async def scenario(simulation: Simulation) -> None:
        broker = Broker(simulation)
        await broker.start()
        if complication == "postponed creation":
            broker.disks[1].foreign_bytes = broker.disks[1].capacity_bytes
        await broker.create(1)
        broker.disks[1].foreign_bytes = 0
        await broker.write()
        await broker.stop()
        broker.create_empty_log(2)
        if complication == "full disk":
            broker.disks[2].foreign_bytes = broker.disks[2].capacity_bytes
        elif complication == "log of a deleted topic":
            broker.create_empty_log(0, bytes(range(16)))

        broker.disks[1].failing_operations.append("create")
        for _ in range(2):  # the first startup must not assign the partition to the duplicate
            await broker.start()
            broker.disks[2].foreign_bytes = 0
            with pytest.raises(TimeoutError):
                await broker.write()
            await broker.stop()

        broker.disks[1].failing_operations.clear()
        await broker.start()
        await broker.write()
        await simulation.wait_until(lambda: "0" not in broker.list_suffixes(2), 15, "the duplicate is deleted")
        assert broker.list_suffixes(1) == ["0"]

    simulate(scenario)


@pytest.mark.parametrize("is_source_retired", [False, True])
def test_an_empty_duplicate_does_not_replace_the_copy_of_a_move(
    simulate: Callable[..., Result], is_source_retired: bool
) -> None:
    async def scenario(simulation: Simulation) -> None:
        broker = Broker(simulation)
        await broker.start()
        await broker.create(1)
        await broker.write()
        broker.create_empty_log(0)
        marker = "-future rename" if is_source_retired else f"{broker.disks[1].path}/{NAME} rename"
        crash = asyncio.create_task(crash_at_file_operation(broker.node, broker.node.process.kill, marker, 0))
        await broker.move(2)
        assert await crash
        if not is_source_retired:
            broker.disks[1].failing_operations.append("create")
            await broker.start()
            with pytest.raises(TimeoutError):
                await broker.write()
            await broker.stop()
            broker.disks[1].failing_operations.clear()

        await broker.start()
        assert await read_log(broker.prober.client, (TOPIC, 0), is_committed=False)

    simulate(scenario)


def test_a_new_log_is_served_after_a_power_failure_during_its_move(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_module, "TOTAL_LOSS_PROBABILITY", 1)

    async def scenario(simulation: Simulation) -> None:
        broker = Broker(simulation)
        await broker.start()
        await broker.create(1)
        await asyncio.sleep(1)  # the creation's own changes of the metadata log must not cause the crash
        crash = asyncio.create_task(crash_at_file_operation(broker.node, broker.node.power_off, METADATA_LOG, 0))
        with suppress(Retriable):
            await broker.move(2)
        assert await crash  # before the commit of the new assignment
        assert broker.list_suffixes(2) == ["future"]

        broker.node.power_on()
        await broker.start()
        await broker.write()
        await simulation.wait_until(lambda: broker.list_suffixes(2) == ["0"], 15, "the move completes")

    simulate(scenario)
