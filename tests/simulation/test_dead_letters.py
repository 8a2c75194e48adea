"""Power failures lose no dead letter, although only the other topics are configured to flush."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.simulation.runner import Result
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation

PROPERTIES = {
    "odradek.log.flush.on.append": "false",
    "log.flush.interval.messages": "1",
    "log.flush.offset.checkpoint.interval.ms": "3600000",
    "log.roll.ms": "3600000",
}


@pytest.mark.parametrize("seed", range(3))
def test_power_failures_lose_no_dead_letter(simulate: Callable[..., Result], seed: int) -> None:
    async def run(simulation: Simulation) -> None:
        scenario = Scenario(simulation, Options(0, ["share"], ["power-failure"], duration_s=60))
        scenario.properties |= PROPERTIES
        await scenario.run()

    simulate(run, seed)
