"""Cluster snapshots that fail, and restores from a store that is damaged or changing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from unittest import mock

import pytest

from odradek.broker.remote.backend import ObjectInfo
from odradek.broker.tools.cluster.session import MigrationError
from odradek.storage.errors import RemoteStorageError
from tests.simulation.checks.snapshots import destroy_and_restore
from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.runtime.store import StoreBackend
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import read_log
from tests.support.formats.batches import Record

pytestmark = pytest.mark.external

PROPERTIES = {
    "odradek.deleted.topic.retention.ms": "0",
    "odradek.cluster.offload.interval.ms": "1000",
    "odradek.cluster.maintenance.interval.ms": "2000",
    "odradek.cluster.object.deletion.delay.ms": "0",
    "odradek.cluster.snapshot.interval.ms": "4000",
    "odradek.cluster.snapshot.retention.ms": "4000",
}


async def fill_topic(simulation: Simulation, client: Client, name: str) -> None:
    """Write one record, and wait for an offload and for two snapshots to be due."""
    await client.create_topic(name, 1)
    await Producer(client).send((name, 0), [Record(name.encode(), timestamp=simulation.now_ms())])
    await asyncio.sleep(12)


def test_failed_snapshots_do_not_keep_later_objects(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster(PROPERTIES, size=1)
        await simulation.start_nodes()
        client, objects, write = Client(simulation, "client"), simulation.store.objects, simulation.store.write

        def reject_snapshots(key: str, data: bytes) -> None:
            if key.startswith("snapshots/"):
                raise RemoteStorageError("the server responded with HTTP 403")
            write(key, data)

        await fill_topic(simulation, client, "early")
        with mock.patch.object(simulation.store, "write", reject_snapshots):
            await fill_topic(simulation, client, "late")
            _, late_pack = (key for key in objects if key.startswith("packs/"))
            await (await client.leader(("late", 0))).request(
                "delete_topics", 5, topic_names=["early", "late"], timeout_ms=5000
            )
            await simulation.wait_until(lambda: late_pack not in objects, 30, "the later pack is deleted")
            await destroy_and_restore(simulation)
        assert [record.value for record in await read_log(client, ("early", 0), is_committed=True)] == [b"early"]

    simulate(scenario)


@pytest.mark.parametrize("cause", ["expired", "another restore"])
def test_an_overtaken_restore_stops_no_broker(simulate: Callable[..., Result], cause: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster(PROPERTIES, size=1)
        await simulation.start_nodes()
        await fill_topic(simulation, Client(simulation, "client"), "t")
        objects, list_objects = simulation.store.objects, StoreBackend.list

        def change_and_list(backend: StoreBackend, prefix: str) -> AsyncIterator[ObjectInfo]:
            if not prefix and cause == "expired":
                del objects[max(key for key in objects if key.startswith("snapshots/"))]
            elif not prefix:
                simulation.store.write("generations/1", b"")
            return list_objects(backend, prefix)

        with mock.patch.object(StoreBackend, "list", change_and_list), pytest.raises(MigrationError, match=cause):
            await destroy_and_restore(simulation)
        assert {key for key in objects if key.startswith("generations/")} <= {"generations/1"}

    simulate(scenario)


def test_a_restore_ignores_foreign_tables_and_objects_and_describes_a_lost_owner(
    simulate: Callable[..., Result],
) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster(PROPERTIES, size=1)
        await simulation.start_nodes()
        simulation.database.query("CREATE TABLE odradek.copy AS TABLE odradek.cluster")
        for key in (f"snapshots/0-{'9' * 14}", f"generations/{'9' * 20}", f"wal/{'f' * 16}/1"):
            simulation.store.write(key, b"")
        await fill_topic(simulation, client := Client(simulation, "client"), "t")
        assert simulation.nodes[0].is_started
        del simulation.store.objects["cluster.json"]
        with pytest.raises(MigrationError) as failure:
            await destroy_and_restore(simulation)
        simulation.store.write("cluster.json", str(failure.value).partition("content ")[2].encode())
        await destroy_and_restore(simulation)
        assert [record.value for record in await read_log(client, ("t", 0), is_committed=True)] == [b"t"]

    simulate(scenario)
