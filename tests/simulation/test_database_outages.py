"""A cluster recovers in seconds from a PostgreSQL host or connection that is silent instead of failing."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from itertools import permutations
from unittest import mock

import pytest

from odradek.protocol.errors import ErrorCode
from tests.simulation.checks.liveness import TOPIC, Prober, read_health
from tests.simulation.client import Retriable
from tests.simulation.faults.services import Route, find_sockets
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.support.formats.batches import Record

pytestmark = pytest.mark.external

SESSION_TIMEOUT_S = 6


async def start_cluster(simulation: Simulation, size: int = 2) -> Prober:
    simulation.create_cluster({}, size=size, database_host_count=2)
    await simulation.start_nodes()
    prober = Prober(simulation, "prober")
    await prober.client.create_topic(TOPIC, 2)
    await write_within(prober, 5)
    return prober


async def write_within(prober: Prober, timeout_s: float) -> None:
    async with asyncio.timeout(timeout_s):
        await prober.client.retry(lambda: prober.write(1))


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("is_frozen", [False, True])
def test_writes_and_startup_resume_after_a_silent_primary_is_replaced(
    simulate: Callable[..., Result], is_frozen: bool
) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober, database = await start_cluster(simulation), simulation.database
        for old, new in (database.hosts, database.hosts[::-1]):
            if not is_frozen:
                simulation.network.down_hosts.add(old)
            database.freeze(old)
            writing = asyncio.create_task(prober.client.retry(lambda: prober.write(1)))
            await asyncio.sleep(11)
            database.promote(new)
            await asyncio.wait_for(writing, 10)
            simulation.nodes[1].terminate()
            await simulation.wait_until(lambda: not simulation.nodes[1].is_running, 10, "the broker stops")
            await simulation.start_nodes(timeout_s=3)
            await write_within(prober, 5)
            database.stop(old)
            simulation.network.down_hosts.clear()
            database.start(old)

    simulate(scenario)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("spares_heartbeats", [False, True])
def test_failover_takes_the_usual_time_after_connections_have_become_silent(
    simulate: Callable[..., Result], spares_heartbeats: bool
) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober = await start_cluster(simulation)
        await asyncio.sleep(5)
        route = Route(simulation.nodes[0].host, simulation.database.primary_host)
        for index, sock in enumerate(find_sockets(simulation.network, [route])):
            sock.is_silenced = not spares_heartbeats or index != 1  # the metadata connection is opened first
        await asyncio.sleep(30)
        simulation.nodes[1].process.kill()
        await write_within(prober, SESSION_TIMEOUT_S + (5 if spares_heartbeats else 2.5))

    simulate(scenario)


def test_a_broker_that_sends_heartbeats_but_cannot_commit_reports_a_problem(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober, node = await start_cluster(simulation), simulation.nodes[0]
        link = simulation.network.links[node.host, simulation.database.primary_host]
        link.refusal_count += 1
        for relay in [each for each in simulation.database.relays if each.name == f"odradek-{node.id} wal"]:
            relay.socket.reset()
        writing = asyncio.create_task(write_within(prober, 10))
        await asyncio.sleep(2)
        assert "degraded: PostgreSQL" in await read_health(node)
        link.refusal_count -= 1
        await writing
        assert not await read_health(node)

    simulate(scenario)


def test_a_deposed_leader_does_not_judge_sequences_by_its_stale_state(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        client = (await start_cluster(simulation)).client
        [row, *_] = (await client.describe_topic(TOPIC)).partitions
        partition, deposed = (TOPIC, row.partition_index), simulation.nodes[row.leader_id - 1]
        producer, records = Producer(client), [Record(timestamp=simulation.now_ms())]
        await producer.send(partition, records)
        simulation.network.links[deposed.host, simulation.database.primary_host].silence_count += 1
        await asyncio.sleep(SESSION_TIMEOUT_S + 2)  # soon afterwards, it notices and restarts
        for node_id, error_code in ((3 - deposed.id, ErrorCode.NONE), (deposed.id, ErrorCode.NOT_LEADER_OR_FOLLOWER)):
            rows = await producer.request(await client.connect(node_id), [await producer.enqueue(partition, records)])
            assert rows[partition].error_code == error_code

    simulate(scenario)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("reaches_peers", [False, True])
def test_a_broker_that_is_cut_off_disconnects_its_clients(simulate: Callable[..., Result], reaches_peers: bool) -> None:
    """Otherwise a client that is connected to no other broker would keep getting the old leaders from it."""

    async def scenario(simulation: Simulation) -> None:
        prober, [node, *peers] = await start_cluster(simulation, size=3), simulation.nodes
        hosts = [simulation.database.primary_host, *(peer.host for peer in peers if not reaches_peers)]
        links = [simulation.network.links[pair] for host in hosts for pair in permutations((node.host, host))]
        connection = await prober.client.connect(node.id)
        for link in links:
            link.silence_count += 1
        await asyncio.sleep(13)
        with pytest.raises(Retriable, match="disconnected"):
            await connection.request("describe_cluster", 0)
        await prober.client.retry(lambda: prober.write(peers[0].id), timeout_s=5)
        for link in links:
            link.silence_count -= 1
        await simulation.wait_until(lambda: node.is_started, 30, "the broker rejoins")

    simulate(scenario)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("size", [2, 3])
def test_brokers_keep_serving_if_the_primary_is_lost_with_one_of_them(
    simulate: Callable[..., Result], size: int
) -> None:
    async def scenario(simulation: Simulation) -> None:
        prober, [lost, *others] = await start_cluster(simulation, size), simulation.nodes
        connections = [await prober.client.connect(node.id) for node in others]
        simulation.network.down_hosts |= {lost.host, simulation.database.primary_host}
        await asyncio.sleep(10 * SESSION_TIMEOUT_S)
        for connection in connections:
            assert len((await connection.request("describe_cluster", 0)).brokers) == size
        simulation.network.down_hosts.clear()

    simulate(scenario)


def test_a_rejoining_broker_waits_for_a_trusted_certificate(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({}, size=1)
        await simulation.start_nodes()
        [node] = simulation.nodes
        with mock.patch("asyncpg.connect", side_effect=ssl.SSLCertVerificationError("certificate has expired")):
            node.loop.call_soon_threadsafe(node.broker.request_restart, "test")
            await asyncio.sleep(10)
        assert node.is_running and not node.is_started
        await simulation.wait_until(lambda: node.is_started, 15, "the broker rejoins")

    simulate(scenario)
