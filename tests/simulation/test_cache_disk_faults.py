"""A cluster member acknowledges committed records even if its disk hangs, and must not report an earlier end offset."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable

import pytest

from odradek.protocol.errors import ErrorCode
from tests.simulation.client import Client
from tests.simulation.runner import Result
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.ledger import LATEST, Ledger
from tests.simulation.workloads.records import fetch
from tests.support.formats.batches import Record

pytestmark = pytest.mark.external


def test_the_end_offset_is_never_below_an_acknowledged_record(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        simulation.create_cluster({"odradek.log.dir.stall.timeout.ms": "500"}, size=1, dir_count=2)
        await simulation.start_nodes()
        client, disk = Client(simulation, "reader"), simulation.nodes[0].disks[1]  # the first disk is not isolated
        await client.create_topic("t", 2)
        await asyncio.sleep(1)
        ledger = Ledger(simulation, ("t", 0 if "t-0" in os.listdir(disk.path) else 1))
        await ledger.append([Record(b"first", timestamp=simulation.now_ms())])
        disk.hang_count += 1
        await asyncio.wait_for(ledger.append([Record(b"second", timestamp=simulation.now_ms())]), 8)

        expected = [ErrorCode.KAFKA_STORAGE_ERROR]
        fetched = await fetch(client, ledger.partition, 1, is_committed=False, expected=expected)
        assert fetched.row.error_code == ErrorCode.KAFKA_STORAGE_ERROR
        for offset in (-1, 2):
            topics = [{"name": "t", "partitions": [{"partition_index": ledger.partition[1], "offset": offset}]}]
            response = await (await client.connect(1)).request("delete_records", 2, topics=topics, timeout_ms=500)
            assert response.topics[0].partitions[0].error_code == ErrorCode.KAFKA_STORAGE_ERROR
        end_offset = asyncio.create_task(ledger.list_offset(client, LATEST))
        await asyncio.sleep(1)
        disk.hang_count -= 1
        disk.notify()
        assert await asyncio.wait_for(end_offset, 5) == 2

    simulate(scenario)
