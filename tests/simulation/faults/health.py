"""Faults of a cluster during which heartbeats keep succeeding."""

from __future__ import annotations

from tests.simulation.faults.services import WATCHDOG_S
from tests.simulation.plugins import Fault

DAY_MS = 86_400_000


class ClusterFault(Fault):
    probability = 0.25

    def is_applicable(self) -> bool:
        return self.scenario.topology.cluster_size > 0


class FullDatabase(ClusterFault):
    name = "full-database"

    async def inject(self) -> bool:
        database = self.simulation.database
        if database.is_full:
            return False
        self.record(database.primary_host)
        with self.impair(node.host for node in self.simulation.nodes):
            database.set_full(True)
            await self.hold()
            database.set_full(False)
        self.record("repaired")
        return True


class WrongClock(ClusterFault):
    """A broker's clock jumps by days. Unlike for `clock-skew`, the workloads allow no early deletion or delivery."""

    name = "wrong-clock"
    extra_recovery_s = WATCHDOG_S

    async def inject(self) -> bool:
        node = self.rng.choice(self.simulation.nodes)
        if node.clock_error_ms:
            return False
        node.clock_error_ms = self.rng.choice((-8, 8)) * DAY_MS
        self.record(f"{node.name} offset_ms={node.clock_error_ms}")
        with self.impair([node.host]):
            await self.hold()
        node.clock_error_ms = 0
        self.record(f"{node.name} repaired")
        return True


class WrongDatabaseClock(ClusterFault):
    """Running brokers keep serving, but none can join."""

    name = "wrong-database-clock"

    async def inject(self) -> bool:
        database = self.simulation.database
        if database.clock_error_ms:
            return False
        database.clock_error_ms = self.rng.choice((-3, 3)) * DAY_MS
        self.record(f"offset_ms={database.clock_error_ms}")
        with self.impair(node.host for node in self.simulation.nodes):
            await self.hold()
        database.clock_error_ms = 0
        self.record("repaired")
        return True
