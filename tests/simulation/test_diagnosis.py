"""The console lists every planted problem, and states nothing false. See "Diagnosis" in docs/design/simulation.md."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable

import pytest

from tests.simulation.diagnosis.deployment import Deployment
from tests.simulation.runner import REAL_TIMEOUT_S, Result
from tests.support.runner.sweeps import SEED, sized

ALL_DEPLOYMENTS = (
    *((3, "loss"), (2, "kill"), (2, "restart")),
    *((1, disturbance) for disturbance in ("none", "kill", "kill", "restart", "restart", "pause", "pause")),
)
"""The number of brokers, and what happens to one of them. Each deployment hosts at least 18 planted causes."""
DEPLOYMENTS = sized([(2, "kill")], full=ALL_DEPLOYMENTS)


@pytest.mark.external
@pytest.mark.randomised
@pytest.mark.timeout(len(DEPLOYMENTS) * REAL_TIMEOUT_S + 120)
def test_planted_problems_are_listed_and_nothing_false_is_stated(simulate: Callable[..., Result]) -> None:
    counts, faults = Counter[str](), []
    for seed, options in enumerate(DEPLOYMENTS, start=100 * SEED):
        result = simulate(lambda simulation, options=options: Deployment(simulation, *options).run(), seed)
        counts += result.counts
        for event in result.events:
            if event.level >= logging.ERROR and (event.source == "checker" or "Traceback" in event.text):
                faults.append(f"seed {seed} {options}: {event}")
    assert not faults, "\n".join(faults[:20])
    assert counts["planted"] >= 18 * len(DEPLOYMENTS)
