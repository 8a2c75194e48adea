"""A stopping broker redirects its clients before it leaves the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation

pytestmark = pytest.mark.external


def test_stopping_coordinator_redirects_clients_unless_it_is_the_last_broker(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({"offsets.topic.num.partitions": "1"}, size=2)
        await simulation.start_nodes()
        client = Client(simulation, "client")
        connection = await client.retry(lambda: client.coordinator(0, "group"))
        first, last = sorted(simulation.nodes, key=lambda node: node.id != connection.node_id)
        first.terminate()
        await asyncio.sleep(1.8)
        response = await connection.request("heartbeat", 4, group_id="group", member_id="member")
        assert response.error_code == ErrorCode.NOT_COORDINATOR
        assert len((await connection.request("metadata", 12, topics=[])).brokers) == 2
        await simulation.wait_until(lambda: not first.is_running, 2, "the coordinator stops")
        last.terminate()
        await simulation.wait_until(lambda: not last.is_running, 1.8, "the last broker stops")

    simulate(scenario)
