"""Faults of one disk (docs/how-to/disk-failure.md)."""

from __future__ import annotations

import asyncio

from tests.simulation.faults.processes import NodeFault
from tests.simulation.node import Node
from tests.simulation.plugins import Fault
from tests.simulation.runtime.disk import BLOCK_BYTES, Disk


def has_gone_offline(node: Node, disk: Disk, since_s: float) -> bool:
    message = f"log directory offline dir={disk.path}"
    return any(event.time_s >= since_s and event.text.startswith(message) for event in node.simulation.timeline.events)


class DiskFault(Fault):
    """A fault that does not control the process, so that the broker can also start, stop and crash during it."""

    delays_syncs = True

    async def inject(self) -> bool:
        node = self.rng.choice(self.simulation.nodes)
        disk = self.rng.choice(node.disks)
        self.record(f"{node.name} dir={disk.path}")
        with self.impair([node.host]):
            await self.apply(node, disk)
        self.record(f"{node.name} dir={disk.path} repaired")
        return True

    async def apply(self, node: Node, disk: Disk) -> None:
        """Cause the fault, wait, and repair it."""
        raise NotImplementedError

    async def hold_serious(self, node: Node) -> None:
        """Like `hold`, for a fault that may make the broker exit."""
        node.disk_fault_count += 1
        await self.hold()
        node.disk_fault_count -= 1
        node.disk_fault_end_s = self.simulation.now_s

    async def restart_if_offline(self, node: Node, disk: Disk, since_s: float) -> None:
        """Restart the broker as an operator would, if it has reported the directory as offline since a time."""
        await self.simulation.wait_until(lambda: node.is_started or not node.is_running, 600, f"{node.name} starts")
        process = node.process
        if has_gone_offline(node, disk, since_s):
            self.count("restart to bring a log directory back")
            while process.is_alive:
                if not node.is_held and node.is_started:
                    node.terminate()
                await asyncio.sleep(0.1)


class HungDisk(DiskFault):
    name = "hung-disk"

    @property
    def extra_recovery_s(self) -> float:
        """A cluster member gives up its partitions after log.dir.failure.timeout.ms. Startup waits equally long."""
        return 30.0 if self.simulation.is_cluster else 0.0

    def draw_properties(self) -> dict[str, object]:
        return {"odradek.log.dir.stall.timeout.ms": self.rng.choice((500, 1_500, 5_000))}

    async def apply(self, node: Node, disk: Disk) -> None:
        process, was_started, started_s = node.process, node.is_started, self.simulation.now_s
        disk.hang_count += 1
        await self.hold_serious(node)
        disk.hang_count -= 1
        disk.notify()
        if node.process is not process or not was_started:  # only startup gives up on a single node's directory
            await self.restart_if_offline(node, disk, started_s)


class SlowDisk(DiskFault):
    name = "slow-disk"

    async def apply(self, node: Node, disk: Disk) -> None:
        disk.delay_s = 0.005 * 200 ** self.rng.random()
        self.record(f"delay_s={disk.delay_s:.3f}")
        with self.slow_down(disk.delay_s):
            await self.hold()
        disk.delay_s = 0.0


class FullDisk(DiskFault):
    """Another program takes most or all of the free space. It may also take what the broker frees."""

    name = "full-disk"

    @property
    def extra_report_s(self) -> float:
        """A single node reports a failed copy to the remote tier until the retry, after up to 30 s and 20% jitter."""
        events = self.simulation.timeline.events
        return 36.0 if any(event.text.startswith("cannot copy segment") for event in events) else 0.0

    @property
    def extra_recovery_s(self) -> float:
        """A cluster member exits after 35 s, or after 65 s if it has the lowest node id."""
        return 65.0 if self.simulation.is_cluster else 0.0

    async def apply(self, node: Node, disk: Disk) -> None:
        left_bytes = self.rng.choice((0, 0, BLOCK_BYTES, 4 * BLOCK_BYTES, 1 << 20, disk.capacity_bytes // 30))
        is_growing = self.rng.random() < 0.3
        taken_bytes = disk.capacity_bytes if is_growing else max(disk.free_bytes - left_bytes, 0)
        disk.foreign_bytes += taken_bytes
        self.record(f"free_bytes={disk.free_bytes} is_growing={is_growing}")
        await self.hold_serious(node)
        disk.foreign_bytes -= taken_bytes


class FailingDisk(DiskFault):
    """Operations fail with EIO. A failed sync loses its pages, and the data that the disk has accepted stays intact."""

    name = "failing-disk"
    weight = 0.5

    async def apply(self, node: Node, disk: Disk) -> None:
        changes = ["create", "mkdir", "rename", "rmdir", "sync", "truncate", "unlink", "write"]
        operations = self.rng.choice((["sync"], ["read"], [self.rng.choice(changes)], changes))
        started_s = self.simulation.now_s
        self.record(f"operations={operations}")
        disk.failing_operations += operations
        await self.hold_serious(node)
        for operation in operations:
            disk.failing_operations.remove(operation)
        await asyncio.sleep(1)  # the broker may not have handled the last error yet
        await self.restart_if_offline(node, disk, started_s)


class WipedDisk(NodeFault):
    """A cluster member starts with one or all of its disks empty."""

    name = "wiped-disk"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0

    async def apply(self, node: Node) -> None:
        node.process.kill()
        for disk in self.rng.choice((node.disks, [self.rng.choice(node.disks)])):
            self.record(f"dir={disk.path}")
            disk.wipe()
        await self.hold()
