"""Tenants change the schema registry in turn."""

import asyncio
from pathlib import Path

from odradek.broker.coordinator.schema.store import SchemaStore
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.state_budget import StateBudget
from odradek.config.views import LogConfig
from tests.support.harnesses.partition_host import PartitionHost


async def test_change_does_not_wait_for_the_whole_queue_of_another_tenant(tmp_path: Path) -> None:
    host, order = PartitionHost(tmp_path, executors=Executors()), []
    host.create("_schemas", config=LogConfig(cleanup_policy=frozenset({"compact"})))
    store = SchemaStore(
        partitions=host.manager,
        executors=host.executors,
        budget=StateBudget(),
        memory_bytes=0,
        default_level="NONE",
        get_cluster_id=str,
        count_skipped_ids=int,
        clock=host.clock,
    )

    async def change(tenant: str) -> None:
        async with store.lock(tenant):
            order.append(tenant)
            await asyncio.sleep(0)

    await asyncio.gather(*map(change, ["heavy"] * 20 + ["light"]))
    assert order.index("light") <= 2
