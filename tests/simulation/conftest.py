from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing

import pytest

from tests.simulation.runner import Result, Runner
from tests.simulation.simulation import Simulation

SHOWN_EVENT_COUNT = 150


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
