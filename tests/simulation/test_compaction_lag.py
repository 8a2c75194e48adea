"""Compaction in a cluster does not wait for the periodic offload if max.compaction.lag.ms is set."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from odradek.broker.cluster.catalog import hydration, offloader
from odradek.broker.cluster.catalog.compaction import CompactionUploader
from odradek.broker.metadata.image import TOPIC_RESOURCE
from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.support.formats.batches import Record

pytestmark = pytest.mark.external


@pytest.mark.parametrize("is_altered", [False, True])
def test_an_overwritten_value_is_removed_within_seconds(simulate: Callable[..., Result], is_altered: bool) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({"log.cleaner.backoff.ms": "100"}, size=1)
        await simulation.start_nodes()
        client = Client(simulation, "client")
        configs = {"cleanup.policy": "compact", "max.compaction.lag.ms": "100"}
        await client.create_topic("table", 1, {} if is_altered else configs)
        if is_altered:
            await asyncio.sleep(1)  # until the partition is served
            entries = [{"name": key, "config_operation": 0, "value": value} for key, value in configs.items()]
            resource = {"resource_type": TOPIC_RESOURCE, "resource_name": "table", "configs": entries}
            await (await client.any_broker()).request("incremental_alter_configs", 1, resources=[resource])
        producer = Producer(client)
        for value in (bytes(10_000), b"new", b"rolls the segment"):
            await producer.send(("table", 0), [Record(key=b"k", value=value, timestamp=simulation.now_ms())])
            await asyncio.sleep(0.2)
        await asyncio.sleep(4)
        query = "SELECT max(end_offset) >= 2 AND sum(size) < 10000 FROM odradek.segments"
        assert simulation.database.query(query) == [["t"]]

    simulate(scenario)


def test_frequent_scans_skip_other_partitions(simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch) -> None:
    scanned: set[str] = set()
    monkeypatch.setattr(offloader, "_delays_cleaner", lambda owned: scanned.add(owned.id.topic))
    monkeypatch.setattr(hydration, "needs_hydration", lambda log: scanned.add(log.tp.topic))
    monkeypatch.setattr(CompactionUploader, "_plan", lambda self, owned: scanned.add(owned.id.topic))

    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({}, size=1)
        await simulation.start_nodes()
        client = Client(simulation, "client")
        await client.create_topic("table", 1, {"cleanup.policy": "compact"})
        await client.create_topic("idle", 1)
        await asyncio.sleep(3)
        assert scanned == {"table"}

    simulate(scenario)
