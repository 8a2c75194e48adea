"""Failures of a mirror's destination that the random scenarios rarely reach."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from odradek.protocol.messages.alter_mirror import MirrorOperation
from tests.simulation.client import Client
from tests.simulation.mirroring import requests
from tests.simulation.mirroring.source import TRIMMED
from tests.simulation.node import PORT, Node
from tests.simulation.runner import Result
from tests.simulation.runtime import disk
from tests.simulation.settings import shrink_constants
from tests.simulation.simulation import COMMON_PROPERTIES, SOURCE_HOST, SOURCE_SUBNET, Simulation
from tests.simulation.workloads.ledger import EARLIEST, Ledger
from tests.support.formats.batches import Record

PROPERTIES = {"offsets.topic.num.partitions": "1", "log.index.size.max.bytes": "1024"}


@pytest.mark.parametrize("start_offset", [6, 8])
def test_a_power_failure_after_the_log_start_has_followed(simulate: Callable[..., Result], start_offset: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        disk.TOTAL_LOSS_PROBABILITY = 1
        shrink_constants(simulation.create_rng("constants"))
        simulation.create_single_node(PROPERTIES)
        site = simulation.create_site("source", SOURCE_SUBNET)
        site.nodes = [Node(site, 1, 1, COMMON_PROPERTIES | PROPERTIES)]
        await asyncio.gather(simulation.start_nodes(), site.start_nodes())
        source, operator, ledger = Client(site, "application"), Client(simulation, "operator"), Ledger(site, TRIMMED)

        async def append_batch() -> None:
            await ledger.append([Record(timestamp=site.now_ms()) for _ in range(4)])

        await source.create_topic(TRIMMED[0], 1)
        configs = {"bootstrap.servers": f"{SOURCE_HOST}:{PORT}", "mirror.topics.include": TRIMMED[0]}
        await requests.alter_mirror(operator, MirrorOperation.CREATE, configs)
        await append_batch()
        await append_batch()
        await asyncio.sleep(3)
        await ledger.delete_records(source, start_offset)
        await asyncio.sleep(3)
        assert await requests.find_offset(operator, TRIMMED, EARLIEST) == start_offset
        simulation.nodes[0].power_off()
        simulation.nodes[0].power_on()
        await append_batch()
        await simulation.start_nodes()
        await asyncio.sleep(10)
        assert not (await requests.describe_mirror(operator))[TRIMMED].error
        assert await requests.read_batches(operator, TRIMMED) == await requests.read_batches(source, TRIMMED)

    simulate(scenario)
