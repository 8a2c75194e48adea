"""A simulated machine that runs a broker."""

from __future__ import annotations

import contextvars
import logging
import math
import random
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.runtime.executors import Executors, RunInExecutor
from odradek.broker.server.broker import Broker
from odradek.broker.server.environment import Environment
from odradek.broker.server.main import STARTUP_ERRORS, run_with_restarts
from odradek.config.loader import load_config
from tests.simulation.runtime.cleaner import SimulatedCleaner
from tests.simulation.runtime.disk import Disk, SimulatedFileSystem
from tests.simulation.runtime.kernel import Process, Violation
from tests.simulation.runtime.loop import SimulatedEventLoop
from tests.simulation.runtime.network import SimulatedSockets
from tests.simulation.runtime.schemas import SimulatedSchemaProcessor
from tests.simulation.runtime.store import StoreBackend
from tests.simulation.runtime.threads import SimulatedThreads
from tests.support.sim.rng import SeededRng

if TYPE_CHECKING:
    from tests.simulation.simulation import Simulation

PORT = 9092
OPEN_FILES_LIMIT = 1 << 20


class Node:
    """A machine with a wall clock and disks, on which one broker process runs at a time.

    Attributes:
        properties: The static config of the next process.
        clock_offset_ms: How far the machine's wall clock is ahead. Change it with `set_clock_offset`.
        clock_error_ms: An additional offset, for which the workloads make no allowance.
        disks: One for each log directory. The first holds the metadata log.
        disk_fault_count: The number of faults in progress that make a disk hung, full or failing.
        disk_fault_end_s: When the last of those faults was repaired.
        power_failure_s: When the disks last lost their unsynced writes.
        on_power_failure: Called once, at the next power failure.
        cleaner: The latest cleaner process, which may be dead.
        broker: The latest broker, which may be dead.
        context: The context variables of that broker, for callbacks that are scheduled on its `loop`.
        started_ms: The true time at which the latest process was started.
        changed_s: When a process last started or ended.
        is_started: Whether that broker has completed its startup, and has neither begun its shutdown nor died.
        is_held: Whether a fault controls the process, so that the supervisor must not start it.
    """

    def __init__(self, simulation: Simulation, node_id: int, dir_count: int, properties: Mapping[str, str]) -> None:
        self.simulation = simulation
        self.id = node_id
        self.name = f"{simulation.node_label} {node_id}"
        self.host = f"{simulation.subnet}.{node_id}"
        self.clock_offset_ms = self.clock_error_ms = 0
        paths = [f"{simulation.directory}/{node_id}/{index}" for index in range(dir_count)]
        rng = simulation.create_rng(f"disks of {self.name}")
        self.disks = [Disk(path, simulation.kernel, rng, self.now_ms) for path in paths]
        self.disk_fault_count = 0
        self.disk_fault_end_s = -math.inf
        self.power_failure_s = -math.inf
        self.on_power_failure: list[Callable[[], None]] = []
        self.cleaner: SimulatedCleaner | None = None
        self.properties = {
            "node.id": str(node_id),
            "listeners": f"PLAINTEXT://{self.host}:{PORT}",
            "log.dirs": ",".join(paths),
            **properties,
        }
        self.process: Process | None = None
        self.broker: Broker | None = None
        self.started_ms = 0
        self.changed_s = 0.0
        self.is_started = False
        self.is_held = False
        self._is_terminating = False
        self._rng = simulation.create_rng(self.name)

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_alive

    @property
    def has_met_disk_error(self) -> bool:
        """Whether the running process has received EIO, and a disk fault is still in progress."""
        return self.disk_fault_count > 0 and any(disk.last_failure_s >= self.changed_s for disk in self.disks)

    def now_ms(self) -> int:
        return self.simulation.now_ms() + self.clock_offset_ms + self.clock_error_ms

    def set_clock_offset(self, offset_ms: int) -> None:
        self.clock_offset_ms = offset_ms
        self.simulation.max_clock_offset_ms = max(self.simulation.max_clock_offset_ms, abs(offset_ms))

    def power_off(self) -> None:
        """End all processes without informing their peers, and lose or tear unsynced writes."""
        self.simulation.network.down_hosts.add(self.host)
        self.process.kill()
        self.report_lost_writes()
        for disk in self.disks:
            disk.lose_power()

    def report_lost_writes(self) -> None:
        """Notify the workloads of a power failure, or of an event that loses unsynced writes like one."""
        self.power_failure_s = self.simulation.now_s
        while self.on_power_failure:
            self.on_power_failure.pop()()

    def power_on(self) -> None:
        """Reconnect the machine to the network. This does not start the broker."""
        self.simulation.network.down_hosts.discard(self.host)

    def start(self) -> None:
        """Start a broker process, without waiting for it."""
        assert not self.is_running
        self.started_ms, self.changed_s = self.simulation.now_ms(), self.simulation.now_s
        self.process = Process(self.simulation.kernel, self.name)
        self.process.on_exit.append(self._on_exit)
        environment = SimulatedEnvironment(self, self.process, self._rng)
        self.loop = loop = SimulatedEventLoop(environment.threads, environment.sockets)
        loop.start(environment.threads, partial(self._serve, environment, loop))

    def _on_exit(self) -> None:
        self.is_started = self._is_terminating = False
        self.changed_s = self.simulation.now_s
        for disk in self.disks:
            if disk.dropped_paths:  # the process had the only copy of their evicted pages
                disk.dropped_paths.clear()
                self.report_lost_writes()

    def terminate(self) -> None:
        """Request a graceful shutdown, like SIGTERM."""
        self._is_terminating = self.is_running
        if self.is_running and self.broker is not None:
            self._request_shutdown()
        elif self.is_running:
            self.process.kill()

    async def wait_for_exit(self) -> None:
        """Raise Violation if the process does not exit within two minutes."""
        await self.simulation.wait_until(lambda: not self.is_running, 120, f"{self.name} exits after SIGTERM")

    async def _serve(self, environment: SimulatedEnvironment, loop: SimulatedEventLoop) -> None:
        """Mirror `odradek.broker.server.main`, without its process-wide settings."""
        overrides = [f"{key}={value}" for key, value in self.properties.items()]
        resolver = load_config(None, {}, overrides).resolver
        self._request_shutdown = lambda: loop.call_soon_threadsafe(lambda: self.broker.request_shutdown("SIGTERM"))

        def create(restart_count: int) -> Broker:
            if restart_count and self.broker.has_stuck_threads:
                raise TimeoutError("threads are waiting for a disk")
            self.broker = Broker(resolver, OPEN_FILES_LIMIT, restart_count=restart_count, environment=environment)
            return self.broker

        async def serve(broker: Broker) -> int:
            broker.log_started()
            self.context = contextvars.copy_context()
            self.is_started = True
            await broker.wait_for_shutdown_request()
            self.is_started = False
            return await broker.stop()

        try:
            status, reason = await run_with_restarts(create, serve), ""
        except STARTUP_ERRORS as failure:  # includes the TimeoutError of a shutdown
            status, reason = 1, f" reason={failure}"
        if not status and not self._is_terminating:
            raise Violation(f"{self.name} exited with status 0 although no shutdown was requested")
        level = logging.ERROR if status else logging.INFO
        self.simulation.timeline.record(self.name, f"process exited status={status}{reason}", level)


class SimulatedEnvironment(Environment):
    """The environment of one broker process. It is also its own `Clock`."""

    def __init__(self, node: Node, process: Process, rng: random.Random) -> None:
        self._node = node
        self._process = process
        self.threads = SimulatedThreads(process, node.simulation.draw_work_delay_s)
        self.clock = self
        self.now_ms, self.monotonic_ns = node.now_ms, self.threads.monotonic_ns
        self.lease_clock_s = self.threads.boot_time_s
        self.memory_bytes = 2 << 30
        self.rng = SeededRng(rng.getrandbits(64))
        self.sockets = SimulatedSockets(node.simulation.network, process, node.host)
        self.create_file_system = partial(SimulatedFileSystem, node.disks, process)

    async def start_cleaner(self, run_in_executor: RunInExecutor) -> SimulatedCleaner:
        self._node.cleaner = SimulatedCleaner(self._process, partial(SimulatedFileSystem, self._node.disks), self.clock)
        return self._node.cleaner

    def create_schema_processor(self, executors: Executors) -> SimulatedSchemaProcessor:
        return SimulatedSchemaProcessor(self._process.kernel.rng)

    def open_store_backend(self, url: str) -> StoreBackend:
        return StoreBackend(self._node.simulation.store, self._node.host)
