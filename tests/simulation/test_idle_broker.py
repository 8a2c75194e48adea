"""A broker without clients does not keep its event loop busy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from unittest import mock

from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.runtime.loop import SimulatedEventLoop
from tests.simulation.simulation import Simulation


def test_zero_delete_delay_leaves_the_event_loop_idle(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({"log.segment.delete.delay.ms": "0"})
        await simulation.start_nodes()
        client = Client(simulation, "client")
        await client.create_topic("t", 2)
        connection = await client.any_broker()
        response = await connection.request("delete_topics", 4, topic_names=["t"], timeout_ms=10_000)
        assert response.responses[0].error_code == 0
        await asyncio.sleep(2)
        run_once = SimulatedEventLoop._run_once
        with mock.patch.object(SimulatedEventLoop, "_run_once", autospec=True, side_effect=run_once) as iteration:
            await asyncio.sleep(1)
        assert 0 < iteration.call_count < 500  # a loop that never waits has 50,000 iterations per second

    simulate(scenario)
