from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing

import pytest

from tests.simulation.runner import Result, Runner
from tests.simulation.scenario import Options, Scenario
from tests.simulation.simulation import Simulation

SHOWN_EVENT_COUNT = 150
PLANTED_BUG_SEEDS = range(1, 41)
"""A search ends at its first hit. Some bugs show in only one seed of six, and which ones changes with the code."""


@pytest.fixture(scope="session")
def runner() -> Iterator[Runner]:
    with closing(Runner()) as runner:
        yield runner


@pytest.fixture
def simulate(runner: Runner, request: pytest.FixtureRequest) -> Callable[..., Result]:
    """Return a function that runs a scenario and fails the test if the scenario fails.

    The order of sets of strings depends on SEED, so the scenario must pass with every interleaving.
    """

    def simulate(scenario: Callable[[Simulation], Awaitable[None]], seed: int = 1) -> Result:
        result = runner.run(seed, scenario, name=f"{request.node.originalname}-")
        if result.failure is not None:
            pytest.fail("\n".join([*map(str, result.events[-SHOWN_EVENT_COUNT:]), result.failure]), pytrace=False)
        return result

    return simulate


@pytest.fixture
def find_bug(runner: Runner) -> Callable[..., None]:
    """Return a function that plants a bug, and fails the test unless one of a few seeds has a matching violation."""

    def find_bug(plant: Callable[[], None], options: Options, violation: str) -> None:
        async def run(simulation: Simulation) -> None:
            plant()
            await Scenario(simulation, options).run()

        failures = []
        for seed in PLANTED_BUG_SEEDS:
            failures.append(runner.run(seed, run, name=f"{plant.__name__}-").failure or "passed")
            if re.search(f"Violation: .*({violation})", failures[-1]):
                return
        pytest.fail("\n".join(failures), pytrace=False)

    return find_bug
