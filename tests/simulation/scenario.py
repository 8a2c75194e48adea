"""The random scenario of a seed: a deployment, its settings, a mix of workloads and a sequence of faults."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Iterable, Sequence
from typing import NamedTuple, TypeVar

from odradek.storage.remote import read_index
from tests.simulation.checks.liveness import Liveness
from tests.simulation.focus import FOCUSES, SHORT_CONSTANTS, SHORT_SETTINGS
from tests.simulation.plugins import Check, Fault, Plugin, Service, Workload, find_plugins
from tests.simulation.runtime.kernel import Violation
from tests.simulation.settings import DURABILITY_SETTINGS, draw_settings, set_constants, shrink_constants
from tests.simulation.simulation import Simulation

P = TypeVar("P", bound=Plugin)

WORKLOADS = find_plugins("workloads", Workload)
FAULTS = find_plugins("faults", Fault)
CHECKS = find_plugins("checks", Check)

DEFAULT_DURATION_S = 90.0
SHORT_DURATION_S = 15.0
DEFAULT_SESSION_TIMEOUT_MS = 6_000
MEAN_FAULT_INTERVALS_S = (4.0, 6.0, 8.0)
SEQUENTIAL_PROBABILITY = 0.25
END_TIMEOUT_S = 300.0
"""The time that the workloads have to finish after the last repair, and again to verify the final state."""


class Options(NamedTuple):
    """Restrictions of the random choices. None and empty values leave a choice to the seed.

    Attributes:
        cluster_size: The number of brokers, or 0 for a single node without a database.
        workloads: The names of the workloads.
        faults: The names of the kinds of faults, or "none".
        duration_s: The simulated time during which faults are injected.
        focuses: The names of short scenarios, which take turns by seed. Without any, the scenario is a mixed one.
    """

    cluster_size: int | None = None
    workloads: Sequence[str] = ()
    faults: Sequence[str] = ()
    duration_s: float = DEFAULT_DURATION_S
    focuses: Sequence[str] = ()

    def get_focus_name(self, seed: int) -> str | None:
        return self.focuses[seed % len(self.focuses)] if self.focuses else None


class Topology(NamedTuple):
    """The machines of a scenario. `cluster_size` is 0 for a single node without a database."""

    cluster_size: int
    dir_count: int
    database_host_count: int


class Scenario:
    """Runs workloads under faults, repairs everything, and verifies the outcome.

    Attributes:
        focus: None unless this is a short scenario.
        pace: The factor for the time between two operations, and between two faults.
        max_fault_s: The longest time for which an ordinary fault lasts.
        durability_settings: The entry of DURABILITY_SETTINGS, which plugins may override.
        properties: The settings of all brokers that differ from the defaults.
        time_scale: How much longer than usual the scenario is.
        active_faults: The faults in progress.
        is_sequential: Whether the faults that interrupt a service occur one at a time. See `Fault.hold`.
        impairments: By host and service. See `Fault.impair`.
        repair_requested: Done once faults must end.
        is_ending: Whether all faults have ended, so that the workloads should finish.
    """

    def __init__(self, simulation: Simulation, options: Options) -> None:
        self.simulation = simulation
        self.options = options
        self.time_scale = max(1.0, options.duration_s / DEFAULT_DURATION_S / 4)
        self._rng = rng = simulation.create_rng("scenario")
        self.focus = focus = FOCUSES.get(options.get_focus_name(simulation.seed))
        self.pace, self.max_fault_s = (0.4, 2.0) if focus else (self.time_scale, 60.0)
        size = rng.choice(focus.cluster_sizes if focus else (0, 0, 0, 0, 1, 2, 2, 3, 3, 3, 4, 5))
        size = size if options.cluster_size is None else options.cluster_size
        self.topology = Topology(size, rng.choice((1, 1, 2) if size else (1, 2, 3)), rng.choice((1, 2)) if size else 0)
        self.workloads = self._choose(WORKLOADS, options.workloads or (focus and [rng.choice(focus.workloads)]))
        self.faults = self._choose(FAULTS, options.faults or (focus and focus.faults))
        if focus and not options.faults:
            self.faults = rng.sample(self.faults, min(3, len(self.faults)))
        self.checks = [check for kind in CHECKS if (check := kind(self)).is_applicable()]
        self.durability_settings = {} if size else simulation.create_rng("durability").choice(DURABILITY_SETTINGS)
        self._sync_fault_end_s = -math.inf
        self.properties = self._draw_properties()
        self.active_faults: list[Fault] = []
        self.is_sequential = rng.random() < SEQUENTIAL_PROBABILITY and not focus
        self.impairments: Counter[tuple[str, Service]] = Counter()
        self.liveness = next(check for check in self.checks if isinstance(check, Liveness))
        self.repair_requested: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._ending: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def is_ending(self) -> bool:
        return self._ending.done()

    @property
    def has_mirror(self) -> bool:
        return any(workload.name.startswith("mirror-") for workload in self.workloads)

    @property
    def acknowledges_before_sync(self) -> bool:
        """Whether a journal is the only protection against power failures. See `UnsyncedWrite`."""
        properties = self.simulation.nodes[0].properties
        has_journal = not self.simulation.is_cluster and properties.get("odradek.log.journal.enable") != "false"
        return has_journal and properties.get("odradek.log.flush.on.append") != "true"

    @property
    def last_sync_fault_s(self) -> float:
        """The latest time at which a fault with `delays_syncs` was in progress."""
        is_active = any(fault.delays_syncs for fault in self.active_faults)
        return self.simulation.now_s if is_active else self._sync_fault_end_s

    def get_power_failure_settings(self) -> dict[str, object]:
        """Return the settings that acks=all needs to survive a power failure. A broker with a journal needs none."""
        lacks_journal = self.durability_settings.get("odradek.log.journal.enable") == "false"
        return {"odradek.log.flush.on.append": "true"} if lacks_journal else {}

    @property
    def session_timeout_s(self) -> float:
        """The time after which a cluster fences a broker that sends no heartbeats."""
        return int(self.properties.get("odradek.cluster.session.timeout.ms", DEFAULT_SESSION_TIMEOUT_MS)) / 1000

    async def sleep(self, duration_s: float) -> None:
        """Sleep, but for at most a second once the scenario is ending."""
        if duration_s > 1 and not self.is_ending:
            await asyncio.wait([self._ending], timeout=duration_s)
        else:
            await asyncio.sleep(min(duration_s, 1))

    def _choose(self, kinds: list[type[P]], names: Sequence[str] | None) -> list[P]:
        """Return a random subset, because a kind that is always present can hide the effects of others."""
        plugins = [plugin for kind in kinds if (plugin := kind(self)).is_applicable()]
        if names:
            return [plugin for plugin in plugins if plugin.name in names]
        return [plugin for plugin in plugins if plugin.rng.random() < plugin.probability] or [self._rng.choice(plugins)]

    def _draw_properties(self) -> dict[str, str]:
        properties = draw_settings(self.simulation.create_rng("settings"), self.time_scale) | self.durability_settings
        for plugin in (*self.workloads, *self.faults, *self.checks):
            properties |= plugin.draw_properties()
        if self.focus:
            properties |= SHORT_SETTINGS
        return {key: str(value) for key, value in properties.items()}

    async def run(self) -> None:
        self._deploy()
        await self.set_up()
        await self.run_workloads()

    async def set_up(self) -> None:
        for workload in self.workloads:
            await workload.prepare()
        await self.simulation.start_nodes()
        await self._run_all("set up", (workload.set_up() for workload in (*self.workloads, *self.checks)))

    async def run_workloads(self) -> None:
        workloads = [*self.workloads, *self.checks]
        async with asyncio.TaskGroup() as tasks:
            running = {tasks.create_task(workload.run()): workload for workload in workloads}
            await self._inject_faults()
            self._record("all faults are repaired")
            self._ending.set_result(None)
            await asyncio.wait(running, timeout=END_TIMEOUT_S)
            if stuck := [workload.name for task, workload in running.items() if not task.done()]:
                raise Violation(f"{END_TIMEOUT_S:g} s after the last fault, these workloads have not finished: {stuck}")
        await self._run_all("finish", (workload.finish() for workload in workloads))
        await self._run_all("verify", (workload.verify() for workload in workloads))

    def _deploy(self) -> None:
        simulation, rng, (size, dir_count, database_host_count) = self.simulation, self._rng, self.topology
        simulation.network.latency_s = rng.choice((0.00005, 0.0003, 0.002))
        simulation.network.window_bytes = rng.choice((4 << 10, 64 << 10, 4 << 20, 4 << 20))
        kept = [path for workload in self.workloads for path in workload.kept_constants]
        constants = shrink_constants(simulation.create_rng("constants"), kept)
        if self.focus:
            set_constants(SHORT_CONSTANTS)
            constants |= SHORT_CONSTANTS
        # Each chunk takes one request, so tiny chunks and a slow store would limit downloads to 2 KB/s.
        max_store_latency_s = 0.02 if read_index.CHUNK_BYTES < 1024 or self.focus else 0.1
        simulation.store.latency_s = min(rng.choice((0.002, 0.02, 0.1)), max_store_latency_s)
        simulation.max_work_delay_s = rng.choice((0, 0.002, 0.1))
        if self.focus and self.workloads[0].name == "model":  # its requests are sequential, so their latencies add up
            simulation.network.latency_s, simulation.store.latency_s = 0.0001, 0.002
            simulation.max_work_delay_s /= 5
        simulation.kernel.slow_step_probability = rng.choice((0, 0, 0.01))
        if size:
            simulation.create_cluster(
                self.properties, size=size, dir_count=dir_count, database_host_count=database_host_count
            )
        else:
            simulation.create_single_node(self.properties, dir_count=dir_count)
        self._record(f"{self.topology} is_sequential={self.is_sequential} settings={self.properties}")
        self._record(f"constants={constants}")
        self._record(f"workloads={[each.name for each in self.workloads]} faults={[each.name for each in self.faults]}")

    async def _run_all(self, phase: str, steps: Iterable[Awaitable[None]]) -> None:
        self._record(phase)
        try:
            async with asyncio.timeout(END_TIMEOUT_S):
                await asyncio.gather(*steps)
        except TimeoutError:
            raise Violation(f"the workloads could not {phase} within {END_TIMEOUT_S:g} s, without any fault") from None

    async def _inject_faults(self) -> None:
        end_s = self.simulation.now_s + self.options.duration_s
        interval_s = self._rng.choice(MEAN_FAULT_INTERVALS_S) * self.pace
        if self.focus and self.simulation.is_cluster:
            interval_s += self.session_timeout_s / 2  # leaves time for work between two failovers
        async with asyncio.TaskGroup() as tasks:
            while (remaining_s := end_s - self.simulation.now_s) > 0:
                delay_s = self._rng.expovariate(1 / interval_s)
                await asyncio.sleep(min(delay_s, remaining_s + 0.001))
                if delay_s < remaining_s:
                    tasks.create_task(self._inject_any())
            self.repair_requested.set_result(None)

    async def _inject_any(self) -> None:
        """Try the kinds of faults in a weighted random order, until one has a target."""
        for fault in sorted(self.faults, key=lambda fault: self._rng.expovariate(fault.weight)):
            if self.repair_requested.done():
                return
            if self.is_sequential and fault.interrupts and any(each.interrupts for each in self.active_faults):
                continue
            self.active_faults.append(fault)
            allowance = self.liveness.allow_recovery(fault)
            is_injected = await fault.inject()
            self._sync_fault_end_s = self.last_sync_fault_s
            self.active_faults.remove(fault)
            if is_injected:
                self.simulation.timeline.counts[f"fault: {fault.name}"] += 1
                self.liveness.allow_recovery(fault)
                return
            self.liveness.allowances.remove(allowance)

    def _record(self, text: str) -> None:
        self.simulation.timeline.record("scenario", text)
