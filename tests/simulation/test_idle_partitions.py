"""Idle partitions do not delay the failover of those that clients use."""

from __future__ import annotations

import asyncio
import os.path
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from odradek.broker.cluster import host
from odradek.broker.cluster.database import ClusterDatabase
from odradek.storage.remote.metadata import TopicIdPartition
from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import fetch, list_offset, read_log
from tests.support.clients.raw_client import fetch_row, fetch_values
from tests.support.formats.batches import Record

pytestmark = pytest.mark.external

PARTITION_COUNT = 60


async def restart_with_slow_openings(simulation: Simulation) -> list[str]:
    """Crash a broker that has idle partitions, and return the list to which each one is added when it is opened."""
    simulation.create_cluster({}, size=1, dir_count=1)
    await simulation.start_nodes()
    node, opened = simulation.nodes[0], list[str]()

    def on_change(operation: str, path: str) -> None:
        if operation == "mkdir" and os.path.basename(path).startswith("t-"):
            opened.append(os.path.basename(path))
            simulation.kernel.sleep(0.4)

    await Client(simulation, "client").create_topic("t", PARTITION_COUNT)
    node.power_off()
    node.power_on()
    node.disks[0].on_change.append(on_change)
    await simulation.start_nodes()
    return opened


async def list_leaders(client: Client) -> set[int]:
    values = {"topics": [{"name": "t"}], "response_partition_limit": PARTITION_COUNT}
    response = await (await client.any_broker()).request("describe_topic_partitions", 0, **values)
    return {row.leader_id for row in response.topics[0].partitions}


def test_active_and_requested_partitions_are_opened_first(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "PARTITIONS_PER_STEP", 2)
    active, requested, other = (("t", PARTITION_COUNT - distance) for distance in (1, 2, 3))

    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({"odradek.cluster.offload.interval.ms": "5000"}, size=1, dir_count=1)
        await simulation.start_nodes()
        node, client = simulation.nodes[0], Client(simulation, "client")
        await client.create_topic("t", PARTITION_COUNT)
        producer, opened = Producer(client), list[str]()
        for partition in (active, requested, other):
            await producer.send(partition, [Record(b"offloaded", timestamp=simulation.now_ms())])
        await asyncio.sleep(6)
        await producer.send(active, [Record(b"replayed", timestamp=simulation.now_ms())])
        node.power_off()
        node.power_on()

        def on_change(operation: str, path: str) -> None:
            if operation == "mkdir" and os.path.basename(path).startswith("t-"):
                opened.append(os.path.basename(path))
                simulation.kernel.sleep(0.1)

        node.disks[0].on_change.append(on_change)
        await simulation.start_nodes()
        reader = Client(simulation, "reader")
        assert await reader.retry(partial(list_offset, reader, requested, -1)) == 1
        assert opened[0] == f"t-{active[1]}"
        assert len(opened) < PARTITION_COUNT / 2
        await asyncio.sleep(10)
        assert len(opened) == PARTITION_COUNT
        assert [len(await read_log(reader, each, is_committed=False)) for each in (active, other)] == [2, 1]

    simulate(scenario)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("api", ["fetch", "list_offsets"])
def test_a_request_for_all_partitions_neither_delays_others_nor_makes_partitions_offline(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    monkeypatch.setattr(host, "PARTITIONS_PER_STEP", 2)

    async def scenario(simulation: Simulation) -> None:
        opened = await restart_with_slow_openings(simulation)
        await simulation.wait_until(lambda: len(opened) > 2, 60, "the first partitions open")
        reader, consumer = Client(simulation, "reader"), Client(simulation, "consumer")

        async def request_all() -> None:
            await asyncio.sleep(0.1)
            connection, indexes = await consumer.any_broker(), range(PARTITION_COUNT)
            if api == "fetch":
                topic = {"topic": "t", "partitions": [fetch_row(index, 0) for index in indexes]}
                await connection.request(api, 11, **fetch_values([topic], version=11, max_wait_ms=100))
            else:
                topic = {"name": "t", "partitions": [{"partition_index": index, "timestamp": -1} for index in indexes]}
                await connection.request(api, 7, replica_id=-1, topics=[topic])

        request = asyncio.ensure_future(request_all())
        assert await list_offset(reader, ("t", PARTITION_COUNT // 2), -1) == 0
        assert await list_offset(reader, ("t", PARTITION_COUNT // 2 + 1), -1) == 0
        assert len(opened) < 12
        await asyncio.sleep(13)
        assert await list_leaders(reader) == {simulation.nodes[0].id}
        assert len(opened) < PARTITION_COUNT - 2
        await request

    simulate(scenario)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("api", ["fetch", "list_offsets"])
def test_a_request_does_not_wait_for_the_backlog_of_earlier_ones(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, api: str
) -> None:
    monkeypatch.setattr(host, "PARTITIONS_PER_STEP", 2)

    async def scenario(simulation: Simulation) -> None:
        opened = await restart_with_slow_openings(simulation)
        await simulation.wait_until(lambda: len(opened) > 2, 60, "the first partitions open")
        connection, last = await Client(simulation, "reader").any_broker(), PARTITION_COUNT - 1
        for index in range(PARTITION_COUNT // 2, PARTITION_COUNT):
            if api == "fetch":
                topic = {"topic": "t", "partitions": [fetch_row(index, 0)]}
                await connection.request(api, 11, **fetch_values([topic], version=11, max_wait_ms=0))
            else:
                topic = {"name": "t", "partitions": [{"partition_index": index, "timestamp": -1}]}
                await connection.request(api, 10, replica_id=-1, topics=[topic], timeout_ms=1)
        await simulation.wait_until(lambda: f"t-{last}" in opened, 60, "the last requested partition opens")
        assert len(opened) < 12

    simulate(scenario)


def test_time_in_the_queue_does_not_make_a_partition_unavailable(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "PARTITIONS_PER_STEP", 2)
    fetched, listed = (("t", PARTITION_COUNT - distance) for distance in (1, 2))

    async def scenario(simulation: Simulation) -> None:
        opened = await restart_with_slow_openings(simulation)
        await simulation.wait_until(lambda: len(opened) > PARTITION_COUNT / 2, 60, "half of the partitions open")
        reader = Client(simulation, "reader")
        assert await list_leaders(reader) == {simulation.nodes[0].id}
        await fetch(reader, fetched, 0, is_committed=False, max_wait_ms=3_000)
        assert await list_offset(reader, listed, -1) == 0
        assert len(opened) < PARTITION_COUNT - 2

    simulate(scenario)


def test_retries_do_not_extend_the_delay_of_requests_while_the_queue_is_stuck(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "PARTITIONS_PER_STEP", 2)
    load_partitions, is_stuck = ClusterDatabase.load_partitions, False

    async def load_unless_stuck(database: ClusterDatabase, partitions: Sequence[TopicIdPartition]) -> object:
        await asyncio.sleep(60 if is_stuck else 0)
        return await load_partitions(database, partitions)

    async def scenario(simulation: Simulation) -> None:
        nonlocal is_stuck
        opened = await restart_with_slow_openings(simulation)
        await simulation.wait_until(lambda: len(opened) > 2, 60, "the first partitions open")
        is_stuck, reader = True, Client(simulation, "reader")
        connection, start_ms = await reader.any_broker(), simulation.now_ms()
        topic = {"name": "t", "partitions": [{"partition_index": PARTITION_COUNT - 1, "timestamp": -1}]}
        for _ in range(4):
            response = await connection.request("list_offsets", 7, replica_id=-1, topics=[topic])
            assert response.topics[0].partitions[0].error_code != 0
        assert simulation.now_ms() - start_ms < 2 * host.MAX_REQUEST_DELAY_S * 1000
        assert len(simulation.nodes[0].broker._mode.host.find_offline()) == 2  # the step that is stuck
        is_stuck = False

    monkeypatch.setattr(ClusterDatabase, "load_partitions", load_unless_stuck)
    simulate(scenario)
