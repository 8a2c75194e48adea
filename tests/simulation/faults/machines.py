"""Faults of a whole machine: its power, its clocks, and crashes between two file operations."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from tests.simulation.faults.processes import NodeFault
from tests.simulation.node import Node
from tests.simulation.plugins import Fault

if TYPE_CHECKING:
    from tests.simulation.scenario import Scenario

MAX_CLOCK_OFFSET_MS = 30_000
CRASH_POINT_TIMEOUT_S = 20.0
CRASH_MARKERS = (
    *("", "create", "rename", "unlink", "mkdir"),
    *(".cleaned", ".swap", ".snapshot", "checkpoint", "index", ".journal"),
)
"""Parts of an operation's name or path. Counting starts at such an operation, because most are ordinary appends."""
RESPONSE_TIMEOUT_S = 4.0
SYNC_STALL_S = 0.04
"""Long enough for a response to leave, but within the time that `UnsyncedWrite` allows for a sync."""
READ_ONLY_API_PREFIXES = ("describe_", "fetch", "find_", "list_", "metadata", "read_")


async def crash_at_file_operation(
    node: Node,
    crash: Callable[[], None],
    marker: str,
    count: int,
    timeout_s: float = CRASH_POINT_TIMEOUT_S,
    *,
    stall_s: float = 0.0,
) -> str | None:
    """Call `crash` just before a change of the node's disks.

    Args:
        node: A machine whose broker is running.
        crash: Ends the broker's process.
        marker: Counting starts at the first operation whose path, followed by a space and its name, contains it.
        count: The number of operations that still complete.
        stall_s: How long the prevented operation blocks before the crash, while the other threads continue.

    Returns:
        The prevented operation, or None if the process has exited or has not reached it in time.
    """
    loop, kernel, process = asyncio.get_running_loop(), node.simulation.kernel, node.process
    exited, prevented = asyncio.Event(), None

    def on_change(operation: str, path: str) -> None:
        nonlocal marker, count, prevented
        if marker in f"{path} {operation}":
            marker, count = "", count - 1
            if count == -1:
                if stall_s:
                    kernel.sleep(stall_s)
                    if exited.is_set():
                        return
                prevented = f"{operation} {path}"
                kernel.call_later(0, crash)  # a thread cannot finish killing its own process

    process.on_exit.append(lambda: loop.call_soon_threadsafe(exited.set))
    for disk in node.disks:
        disk.on_change.append(on_change)
    timer = loop.call_later(timeout_s, exited.set)
    await exited.wait()
    timer.cancel()
    for disk in node.disks:
        disk.on_change.remove(on_change)
    return prevented


def _get_timeout_s(fault: Fault) -> float:
    return min(CRASH_POINT_TIMEOUT_S, fault.scenario.max_fault_s)


class _Crash(NodeFault):
    """Crashes a broker while it serves or shuts down, and possibly again while it recovers."""

    def crash(self, node: Node) -> None:
        raise NotImplementedError

    async def apply(self, node: Node) -> None:
        rng, marker, max_count = self.rng, self.rng.choice(CRASH_MARKERS), 30
        if rng.random() < 0.15:
            node.terminate()
            marker, max_count = "", 200
        while True:
            count = int(max_count ** rng.random()) - 1
            operation = node.is_running and await crash_at_file_operation(
                node, lambda: self.crash(node), marker, count, _get_timeout_s(self)
            )
            if operation:
                self.record(f"{node.name} before {operation}")
                self.count(f"{self.name} before a file operation")
            else:
                self.crash(node)
            await self.hold()
            node.power_on()
            if rng.random() < 0.6 or self.scenario.repair_requested.done():
                return
            self.count(f"{self.name} after a restart")
            node.start()
            marker, max_count = "", 200


class KillAtFileOperation(_Crash):
    name = "kill-at-file-operation"

    def crash(self, node: Node) -> None:
        node.process.kill()


class KillAtStoreWrite(NodeFault):
    """A broker dies in the middle of an upload or deletion, which the object store therefore does not apply."""

    name = "kill-at-store-write"

    async def apply(self, node: Node) -> None:
        loop, callbacks = asyncio.get_running_loop(), self.simulation.store.on_write
        is_reached, remaining_count = asyncio.Event(), self.rng.randint(1, 6)

        def on_write(host: str) -> bool:
            nonlocal remaining_count
            remaining_count -= host == node.host
            if is_discarded := host == node.host and remaining_count <= 0:
                loop.call_soon_threadsafe(is_reached.set)
            return is_discarded

        callbacks.append(on_write)
        timer = loop.call_later(_get_timeout_s(self), is_reached.set)
        await is_reached.wait()
        timer.cancel()
        callbacks.remove(on_write)
        node.process.kill()
        if remaining_count <= 0:
            self.count(f"{self.name} during a write")
        await self.hold()


class LosesUnsyncedWrites(Fault):
    def draw_properties(self) -> dict[str, object]:
        is_needed = any(workload.needs_durability for workload in self.scenario.workloads)
        return self.scenario.get_power_failure_settings() if is_needed else {}


class PowerFailure(_Crash, LosesUnsyncedWrites):
    name = "power-failure"

    def crash(self, node: Node) -> None:
        node.power_off()


class PowerFailureAfterResponse(NodeFault, LosesUnsyncedWrites):
    """A machine loses power just after it has acknowledged a change, before a later fsync can hide a missing one.

    A single node depends on its disks and restarts quickly, so it loses power several times in a row.
    """

    name = "power-failure-after-response"

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario)
        if not scenario.topology.cluster_size:
            self.probability, self.weight = 0.7, 5.0

    async def apply(self, node: Node) -> None:
        repair_requested = self.scenario.repair_requested
        for _ in range(0 if self.simulation.is_cluster else self.rng.randrange(10)):
            await self._interrupt(node)
            node.start()
            await asyncio.wait([repair_requested], timeout=self.rng.uniform(0.5, 3))
            if repair_requested.done():
                return
        await self._interrupt(node)

    async def _interrupt(self, node: Node) -> None:
        response: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        is_chosen = defaultdict(lambda: self.rng.random() < 0.4)  # by API, so that a frequent one does not always win

        def on_response(node_id: int, api: str) -> None:
            is_candidate = node_id == node.id and not api.startswith(READ_ONLY_API_PREFIXES)
            if is_candidate and is_chosen[api] and not response.done():
                response.set_result(api)

        self.simulation.on_response.append(on_response)
        await asyncio.wait([response], timeout=RESPONSE_TIMEOUT_S)
        self.simulation.on_response.remove(on_response)
        if self.rng.random() < 0.7:  # concurrent requests and the background work of this one may complete
            await asyncio.sleep(0.003 * 100 ** self.rng.random())
        self.record(f"{node.name} after {response.result() if response.done() else 'no response'}")
        node.power_off()
        await asyncio.sleep(0.05 * 20 ** self.rng.random())
        node.power_on()


class PowerFailureDuringSync(PowerFailureAfterResponse):
    """The power fails during a slow sync of the journal, which reveals a response that has not waited for the sync."""

    name = "power-failure-during-sync"

    def __init__(self, scenario: Scenario) -> None:
        super().__init__(scenario)
        self.probability = 0.0  # the journal focus selects it

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def _interrupt(self, node: Node) -> None:
        has_journal = node.properties.get("odradek.log.journal.enable") != "false"
        marker = ".journal sync" if has_journal else ".log sync"
        operation = node.is_running and await crash_at_file_operation(
            node, node.power_off, marker, 0, RESPONSE_TIMEOUT_S, stall_s=SYNC_STALL_S
        )
        if operation:
            self.record(f"{node.name} during {operation}")
        else:
            node.power_off()
        await asyncio.sleep(0.05)
        node.power_on()


class TornAppend(NodeFault, LosesUnsyncedWrites):
    """A single node loses power between an append and its fsync, a few times in a row."""

    name = "torn-append"

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size == 0

    async def apply(self, node: Node) -> None:
        for _ in range(self.rng.randint(1, 3)):
            has_journal = node.properties.get("odradek.log.journal.enable") != "false"
            marker = ".journal sync" if has_journal and self.rng.random() < 0.7 else ".log sync"
            if operation := await crash_at_file_operation(node, lambda: self._crash(node), marker, 0):
                self.record(f"{node.name} before {operation}")
            node.power_on()
            if not operation or self.scenario.repair_requested.done():
                return
            node.start()
            await self.simulation.wait_until(lambda: node.is_started or not node.is_running, 600, f"{node.name} starts")
            if not node.is_running:
                return

    def _crash(self, node: Node) -> None:
        """Keep only a prefix of the last unsynced write of each file, which other power failures rarely do."""
        for disk in node.disks:
            for path in sorted([*Path(disk.path).glob("*/*.log"), *Path(disk.path).glob("*.journal")]):
                inode = disk.files.find(str(path))
                if inode.pending and inode.pending[-1][0] == "write" and self.rng.random() < 0.8:
                    kind, position, data = inode.pending.pop()
                    inode.pending.append((kind, position, data[: self.rng.randint(0, len(data))]))
                    inode.sync()
        node.power_off()


class SitePowerFailure(LosesUnsyncedWrites):
    """All brokers that no other fault controls lose power at the same moment."""

    name = "site-power-failure"
    weight = 0.5

    async def inject(self) -> bool:
        nodes = [node for node in self.simulation.nodes if not node.is_held]
        await asyncio.gather(*map(self._interrupt, nodes))
        return bool(nodes)

    async def _interrupt(self, node: Node) -> None:
        if node.is_held:
            return
        self.record(node.name)
        node.is_held = True
        node.power_off()
        await self.hold()
        self.record(f"{node.name} repaired")
        node.power_on()
        node.is_held = False
        self.scenario.liveness.allow_recovery(self)  # the other machines may stay down


class Suspension(NodeFault):
    """The monotonic clock stands still, so the broker's timers do not reveal how much time has passed."""

    name = "suspension"
    delays_syncs = True

    async def apply(self, node: Node) -> None:
        kernel, down_hosts = self.simulation.kernel, self.simulation.network.down_hosts
        processes = [node.process] if node.cleaner is None else [node.process, node.cleaner.process]
        started_ns = kernel.now_ns
        down_hosts.add(node.host)
        for process in processes:
            process.pause()
        await self.hold()
        down_hosts.discard(node.host)
        for process in processes:
            process.suspended_ns += kernel.now_ns - started_ns
            process.resume()


class ClockSkew(Fault):
    """The wall clock jumps forward or backward, and later jumps to the correct time."""

    name = "clock-skew"
    interrupts = ()

    async def inject(self) -> bool:
        node = self.rng.choice(self.simulation.nodes)
        node.set_clock_offset(self.rng.choice((-1, 1)) * int(10 * (MAX_CLOCK_OFFSET_MS / 10) ** self.rng.random()))
        self.record(f"{node.name} offset_ms={node.clock_offset_ms}")
        await self.hold()
        self.record(f"{node.name} repaired")
        node.set_clock_offset(0)
        return True


class KillCleaner(Fault):
    """Kills a cleaner process while it writes, or while it is idle if it does not start to write soon."""

    name = "kill-cleaner"
    interrupts = ()

    async def inject(self) -> bool:
        node, kernel = self.rng.choice(self.simulation.nodes), self.simulation.kernel
        count, is_killed = self.rng.randrange(10), False

        def on_change(operation: str, path: str) -> None:
            nonlocal count, is_killed
            if node.cleaner is not None and kernel.current.process is node.cleaner.process:
                count -= 1
                if count == -1:
                    is_killed = True
                    self.record(f"{node.name} before {operation} {path}")
                    kernel.call_later(0, node.cleaner.die)

        for disk in node.disks:
            disk.on_change.append(on_change)
        await asyncio.wait([self.scenario.repair_requested], timeout=CRASH_POINT_TIMEOUT_S)
        for disk in node.disks:
            disk.on_change.remove(on_change)
        if not is_killed and node.cleaner is not None and node.cleaner.is_alive:
            is_killed = True
            self.record(node.name)
            node.cleaner.die()
        return is_killed
