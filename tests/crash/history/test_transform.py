"""Consume-transform-produce loops stay exactly-once when the broker and clients are killed."""

from __future__ import annotations

import itertools
import random
from pathlib import Path

import pytest

from tests.support.brokers.process import BrokerFactory
from tests.support.checkers.history.transform_driver import BREAKPOINT_PHASES, TransformDriver, TransformScenario
from tests.support.runner.sweeps import sized

ROUNDS = sized(2, full=3)

PROPERTIES = {
    "group.min.session.timeout.ms": "500",
    "group.consumer.min.heartbeat.interval.ms": "300",
    "group.consumer.heartbeat.interval.ms": "300",
    "group.consumer.min.session.timeout.ms": "2000",
    "group.consumer.session.timeout.ms": "2000",
}

SCENARIOS = (
    TransformScenario("confluent"),
    TransformScenario("confluent", "consumer"),
    TransformScenario("confluent", "consumer", is_static=True),
    TransformScenario("kafka-python"),
    TransformScenario("aiokafka", workers=1),
    TransformScenario("raw", workers=1),
)


def fault_schedule(rng: random.Random) -> list[tuple[str, str]]:
    """Return all (victim, phase) kill combinations plus two pauses, in random order."""
    phases = (*BREAKPOINT_PHASES, "committing", "committing", "anytime")
    kills = itertools.product(("broker", "client", "both"), phases)
    pairs = [*kills, ("pause", "offsets"), ("pause", "produced")]
    rng.shuffle(pairs)
    return pairs


@pytest.mark.sampled(one_in=4)
@pytest.mark.timeout(120 + 20 * ROUNDS)
@pytest.mark.parametrize("scenario", SCENARIOS, ids=str)
def test_each_input_is_processed_exactly_once(
    broker_factory: BrokerFactory, tmp_path: Path, rng: random.Random, scenario: TransformScenario
) -> None:
    driver = TransformDriver(broker_factory(PROPERTIES), tmp_path, scenario, rng)
    driver.start()
    try:
        for victim, phase in itertools.islice(itertools.cycle(fault_schedule(rng)), ROUNDS):
            driver.run_round(victim, phase)
        driver.finish()
    finally:
        driver.close()
    driver.check()
    print(scenario, driver.stats)
