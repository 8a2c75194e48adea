"""Compaction in a cluster does not wait for the periodic offload if max.compaction.lag.ms is set."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.support.batches import Record

pytestmark = pytest.mark.external


def test_an_overwritten_value_is_removed_within_seconds(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({"log.cleaner.backoff.ms": "100"}, size=1)
        await simulation.start_nodes()
        client = Client(simulation, "client")
        await client.create_topic("table", 1, {"cleanup.policy": "compact", "max.compaction.lag.ms": 100})
        producer = Producer(client)
        for value in (bytes(10_000), b"new", b"rolls the segment"):
            await producer.send(("table", 0), [Record(key=b"k", value=value, timestamp=simulation.now_ms())])
            await asyncio.sleep(0.2)
        await asyncio.sleep(4)
        query = "SELECT max(end_offset) >= 2 AND sum(size) < 10000 FROM odradek.segments"
        assert simulation.database.query(query) == [["t"]]

    simulate(scenario)
