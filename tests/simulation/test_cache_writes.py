"""A cluster member does no disk work for the durability of its cache."""

from __future__ import annotations

import asyncio
import os
from collections import Counter
from collections.abc import Callable

import pytest

from odradek.storage.segment.names import REMOTE_INDEX_CACHE_DIR, SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX
from tests.simulation.client import Client
from tests.simulation.node import Node
from tests.simulation.runner import Result
from tests.simulation.runtime import disk as disk_module
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import read_log
from tests.support.formats.batches import Record

pytestmark = pytest.mark.external

SHORT_INTERVALS = dict.fromkeys(
    (
        "log.cleaner.backoff.ms",
        "log.flush.offset.checkpoint.interval.ms",
        "log.flush.start.offset.checkpoint.interval.ms",
        "log.initial.task.delay.ms",
        "log.retention.check.interval.ms",
        "odradek.cluster.offload.interval.ms",
        "replica.high.watermark.checkpoint.interval.ms",
    ),
    "500",
)


def count_changes(node: Node) -> Counter[tuple[str, str]]:
    """Count the broker's disk operations from now on, by operation and by file name without a base offset."""
    counts = Counter[tuple[str, str]]()

    def on_change(operation: str, path: str) -> None:
        if node.simulation.kernel.current.process is node.process:  # the cleaner process syncs its own output
            name = "pack copy" if REMOTE_INDEX_CACHE_DIR in path else os.path.basename(path).lstrip("0123456789")
            counts[operation, name] += 1

    for disk in node.disks:
        disk.on_change.append(on_change)
    return counts


async def start(simulation: Simulation, properties: dict[str, str], dir_count: int = 1) -> tuple[Node, Client]:
    simulation.create_cluster(SHORT_INTERVALS | properties, size=1, dir_count=dir_count)
    await simulation.start_nodes()
    return simulation.nodes[0], Client(simulation, "client")


@pytest.mark.parametrize("dir_count", [1, 2])
def test_idle_partitions_and_shutdown_write_nothing(simulate: Callable[..., Result], dir_count: int) -> None:
    async def scenario(simulation: Simulation) -> None:
        node, client = await start(simulation, {"controlled.shutdown.enable": "false"}, dir_count)
        await client.create_topic("t", 4)
        producer = Producer(client)
        await asyncio.sleep(1)
        counts = count_changes(node)
        for index in range(4):
            await producer.send(("t", index), [Record(b"v", timestamp=simulation.now_ms())])
        await asyncio.sleep(3)
        node.terminate()
        await node.wait_for_exit()
        pack_count = sum(key.startswith("packs/") for key in simulation.store.objects)
        copies = {("mkdir", "pack copy"): 1, ("create", "pack copy"): pack_count, ("write", "pack copy"): pack_count}
        assert counts == {("write", ".log"): 4} | copies

    simulate(scenario)


@pytest.mark.parametrize(
    "configs", [{"local.retention.ms": 1000}, {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": 0.01}]
)
def test_maintenance_syncs_only_records(simulate: Callable[..., Result], configs: dict[str, object]) -> None:
    async def scenario(simulation: Simulation) -> None:
        node, client = await start(simulation, {})
        await client.create_topic("t", 1, {"segment.ms": 100, **configs})
        producer = Producer(client)
        await asyncio.sleep(1)
        counts = count_changes(node)
        for _ in range(3):
            await producer.send(("t", 0), [Record(key=b"k", value=b"v", timestamp=simulation.now_ms())])
            await asyncio.sleep(0.2)
        await asyncio.sleep(4)
        assert counts["unlink", ".log.deleted"] >= 2
        assert {name for operation, name in counts if operation == "sync"} == {".log"}
        assert not {
            name for _, name in counts if not name.startswith((*SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX, "pack copy"))
        }

    simulate(scenario)


def test_writeback_continues(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        node, client = await start(simulation, {"odradek.log.writeback.window.bytes": "1000"})
        await client.create_topic("t", 1)
        producer, counts = Producer(client), count_changes(node)
        for _ in range(3):
            await producer.send(("t", 0), [Record(bytes(1000), timestamp=simulation.now_ms())])
            await asyncio.sleep(1)
        assert counts["sync", ".log"] == 3

    simulate(scenario)


@pytest.mark.parametrize("total_loss_probability", [0, 1])
def test_a_power_failure_loses_nothing(
    simulate: Callable[..., Result], monkeypatch: pytest.MonkeyPatch, total_loss_probability: int
) -> None:
    monkeypatch.setattr(disk_module, "TOTAL_LOSS_PROBABILITY", total_loss_probability)

    async def scenario(simulation: Simulation) -> None:
        node, client = await start(simulation, {"log.index.size.max.bytes": "1024"})
        await client.create_topic("t", 1, {"segment.ms": 100})
        producer = Producer(client)
        for _ in range(3):
            await producer.send(("t", 0), [Record(b"v", timestamp=simulation.now_ms())])
            await asyncio.sleep(0.2)
        node.power_off()
        assert {".cluster-cache", "meta.properties"} <= set(os.listdir(node.disks[0].path))
        node.power_on()
        await simulation.start_nodes()
        assert len(await read_log(Client(simulation, "reader"), ("t", 0), is_committed=False)) == 3

    simulate(scenario)
