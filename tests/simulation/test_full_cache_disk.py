"""A cluster member whose disk stays full does not take partitions from brokers that can write."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation

pytestmark = pytest.mark.external


def test_a_broker_starts_with_a_full_disk_only_if_it_is_alone(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({}, size=2)
        await simulation.start_nodes()
        full, other = simulation.nodes
        full.process.kill()
        [disk] = full.disks
        disk.foreign_bytes = disk.capacity_bytes - disk.used_bytes - (1 << 20)
        full.start()
        await simulation.wait_until(lambda: full.is_started or not full.is_running, 15, "startup ends")
        assert not full.is_running
        other.terminate()
        await asyncio.sleep(3)
        full.start()
        await simulation.wait_until(lambda: full.is_started, 3, "the only broker starts")

    simulate(scenario)
