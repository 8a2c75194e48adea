"""Kills a broker at random times and restarts it."""

from __future__ import annotations

import random
import threading
from typing import NamedTuple

from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient


def connect(broker: BrokerProcess) -> RawClient:
    return RawClient((broker.host, broker.port), timeout_s=20)


class KillSchedule(NamedTuple):
    """The timing of random kills."""

    uptime_range_s: tuple[float, float]
    """Minimum and maximum uptime before a kill."""
    max_startup_s: float
    """Maximum delay before an additional kill during startup."""
    startup_kill_probability: float
    """Probability of an additional kill during startup."""

    def kill_and_start(self, broker: BrokerProcess, rng: random.Random) -> None:
        """Kill the broker after a random delay, possibly again during startup, and restart it."""
        timer = threading.Event()
        timer.wait(rng.uniform(*self.uptime_range_s))
        broker.kill()
        if rng.random() < self.startup_kill_probability:
            broker.launch()
            timer.wait(rng.uniform(0, self.max_startup_s))
            broker.kill()
        broker.start()
