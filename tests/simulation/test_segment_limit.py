"""Segments whose roll was postponed by odradek.max.small.segments survive crashes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from odradek.storage.limits import ResourceLimit
from tests.simulation.runner import Result
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation

OPTIONS = Options(
    cluster_size=0,  # a cluster also counts hits when it merges remote segments
    workloads=("compaction", "idempotent", "retention", "transactions"),
    faults=("kill", "power-failure"),
    duration_s=60,
)


def test_rolls_are_postponed_before_and_after_a_crash(simulate: Callable[..., Result]) -> None:
    async def run(simulation: Simulation) -> None:
        scenario = Scenario(simulation, OPTIONS)
        scenario.properties["odradek.max.small.segments"] = "100"  # two for each partition
        limits: set[ResourceLimit] = set()  # one for each broker process
        running = asyncio.create_task(scenario.run())
        while not running.done():
            await asyncio.wait([running], timeout=0.5)
            limits.update(node.broker._runtime.limits.small_segments for node in simulation.nodes if node.is_started)
            if scenario.is_ending:  # the limit delays compaction and retention, and the final checks wait for both
                for limit in limits:
                    limit.resize(-1)
        await running
        hit_counts = [limit.hit_count for limit in limits]  # the metric odradek_limit_hits_total
        assert sum(count > 0 for count in hit_counts) >= 2, hit_counts

    simulate(run, seed=6)
