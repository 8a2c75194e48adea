"""A broker without clients does not keep its event loop or its journal busy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from tests.simulation.checks.liveness import TOPIC, Prober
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


def test_an_idle_broker_has_no_journal(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_single_node({"log.flush.offset.checkpoint.interval.ms": "20000"})
        await simulation.start_nodes()
        [node], prober = simulation.nodes, Prober(simulation, "prober")

        def has_journal() -> bool:
            return any(Path(node.disks[0].path).glob("*.journal"))

        await prober.client.create_topic(TOPIC, 1)
        assert not has_journal()
        for _ in range(2):
            await prober.client.retry(lambda: prober.write(node.id))
        assert has_journal()
        await asyncio.sleep(25)
        for _ in range(70):
            await asyncio.sleep(1)
            assert not has_journal()

    simulate(scenario)
