"""Brief write errors, after which the page cache holds data that the disk lacks."""

from __future__ import annotations

import asyncio

from tests.simulation.faults.disks import has_gone_offline
from tests.simulation.faults.machines import CRASH_MARKERS, LosesUnsyncedWrites, crash_at_file_operation
from tests.simulation.faults.processes import NodeFault
from tests.simulation.node import Node
from tests.simulation.runtime.disk import Disk
from tests.simulation.runtime.kernel import Violation

KILL_MARKERS = (*CRASH_MARKERS, " sync", ".log sync", ".journal sync", "__cluster_metadata")
KILL_TIMEOUT_S = 2.0
RECOVERY_TIMEOUT_S = 600.0


class WriteError(NodeFault, LosesUnsyncedWrites):
    """A writeback fails, the broker restarts without a remount, and the page cache is lost before or after that.

    An eviction before the end of recovery may lose the same writes as a power failure. A later one must lose nothing.
    """

    name = "write-error"

    async def apply(self, node: Node) -> None:
        rng, disk = self.rng, self.rng.choice(node.disks)
        node.disk_fault_count += 1
        await self._fail_and_stop(node, disk)
        while rng.random() < 0.3:  # the disk fails again during recovery
            await self._begin_startup(node)
            await self._fail_and_stop(node, disk)
        if rng.random() < 0.3:
            if rng.random() < 0.5:
                await self._begin_startup(node)
            if not node.is_started and self._evict(disk):
                self.count("write-error: evicted before recovery")
                node.report_lost_writes()
        has_failed_pages = any(inode.failed_pages for _, inode in disk.list_files())
        await self._recover(node, disk)
        node.disk_fault_count -= 1
        node.disk_fault_end_s = self.simulation.now_s
        if has_failed_pages:
            self.count("write-error: recovered without a remount")
        await asyncio.sleep(0.01 * 200 ** rng.random())
        if rng.random() < 0.5:
            self._evict(disk)
        else:
            self.record(f"{node.name} loses power")
            node.power_off()
            node.power_on()

    async def _fail_and_stop(self, node: Node, disk: Disk) -> None:
        """Fail some writes, and end the process before or after it has met the error."""
        rng = self.rng

        def fail_and_kill() -> None:
            self._fail_background_writeback(disk)
            node.process.kill()

        if rng.random() < 0.4:
            marker, count = rng.choice(KILL_MARKERS), int(10 ** rng.random()) - 1
            if not node.is_running or not await crash_at_file_operation(
                node, fail_and_kill, marker, count, KILL_TIMEOUT_S
            ):
                fail_and_kill()
            return
        self._fail_background_writeback(disk)
        if rng.random() < 0.5:
            self.record(f"syncs fail dir={disk.path}")
            disk.failing_operations.append("sync")
            await asyncio.sleep(0.02 * 50 ** rng.random())
            disk.failing_operations.remove("sync")
        await self.hold()
        rng.choice((node.terminate, node.process.kill))()
        await node.wait_for_exit()

    def _fail_background_writeback(self, disk: Disk) -> None:
        probability = self.rng.choice((1, 0.5))
        for path, inode in disk.list_files():
            if any(data for _, _, data in inode.pending) and self.rng.random() < probability:
                disk.fail_writeback(inode, self.rng.choice((1, 1, 0.5)))
                self.record(f"writeback failed path={path} pages={sorted(inode.failed_pages)}")

    def _evict(self, disk: Disk) -> bool:
        """Empty the page cache, and return whether that has discarded a failed write."""
        paths = [path for path, inode in disk.list_files() if disk.evict(path, inode)]
        self.record(f"evicted dir={disk.path} changed={paths}")
        return bool(paths)

    async def _begin_startup(self, node: Node) -> None:
        node.start()
        await asyncio.sleep(0.001 * 300 ** self.rng.random())

    async def _recover(self, node: Node, disk: Disk) -> None:
        """Restart the broker as an operator would, until the directory is online."""
        simulation, deadline_s = self.simulation, self.simulation.now_s + RECOVERY_TIMEOUT_S
        while simulation.now_s < deadline_s:
            if not node.is_running:
                node.start()
            started_s = node.changed_s
            await simulation.wait_until(lambda: node.is_started or not node.is_running, 600, f"{node.name} starts")
            if node.is_started and not has_gone_offline(node, disk, started_s):
                return
            node.terminate()
            await node.wait_for_exit()
            await asyncio.sleep(1)
        raise Violation(f"{node.name} has not recovered from a write error in {disk.path}")
