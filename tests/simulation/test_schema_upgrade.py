"""A starting broker migrates the schema while another one serves clients."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from odradek.broker.cluster import schema
from tests.simulation.checks.liveness import TOPIC, Prober
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation

pytestmark = pytest.mark.external


def test_writes_continue_while_a_migration_waits_for_a_lock(simulate: Callable[..., Result], tmp_path: Path) -> None:
    version, script = schema.SCHEMA_VERSION + 1, tmp_path / "next.sql"
    script.write_text("ALTER TABLE odradek.cluster ADD x int; ALTER TABLE odradek.objects ADD x int")

    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({}, size=2)
        await simulation.start_nodes()
        prober, database, node = Prober(simulation, "prober"), simulation.database, simulation.nodes[1]
        await prober.client.create_topic(TOPIC, 2)
        node.terminate()
        await node.wait_for_exit()
        database.query("BEGIN; LOCK odradek.objects IN ACCESS SHARE MODE")
        with mock.patch.multiple(schema, SCHEMA_VERSION=version, MIGRATIONS={**schema.MIGRATIONS, version: script}):
            starting = asyncio.create_task(simulation.start_nodes(timeout_s=60))
            for _ in range(10):
                await asyncio.sleep(2)
                await asyncio.wait_for(prober.client.retry(lambda: prober.write(1)), 2)
            assert not starting.done()
            database.query("COMMIT")
            await starting
        assert database.query("SELECT max(version) FROM odradek.migrations") == [[str(version)]]
        await asyncio.wait_for(prober.client.retry(lambda: prober.write(2)), 5)

    simulate(scenario)
