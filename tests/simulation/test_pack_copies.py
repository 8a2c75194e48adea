"""A cluster member reads small segments from its own copies of their packs, but only if it can verify them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from unittest.mock import patch

import pytest

from odradek.broker.cluster.catalog import merge, pack_cache, packs
from odradek.broker.remote import downloads
from odradek.storage.remote.chunks import SegmentIndex
from tests.simulation.client import Client
from tests.simulation.faults.pack_copies import list_copies, overwrite
from tests.simulation.runner import Result
from tests.simulation.runtime import disk as disk_module
from tests.simulation.runtime.store import StoreBackend
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import Producer
from tests.simulation.workloads.records import read_log
from tests.support.formats.batches import Record

pytestmark = [pytest.mark.sampled(one_in=3), pytest.mark.external]

PROPERTIES = {
    "odradek.cluster.offload.interval.ms": "300",
    "odradek.cluster.maintenance.interval.ms": "1000",
    "odradek.cluster.session.timeout.ms": "3000",
}
PARTITION_COUNT = 3


class Trickle:
    """Writes one record per partition and offload, and counts the downloads of packs. Needs its own process."""

    def __init__(self, simulation: Simulation, properties: dict[str, str] | None = None, **options: int) -> None:
        simulation.create_cluster(PROPERTIES | (properties or {}), **{"size": 1} | options)
        self.simulation, self.node, self.client = simulation, simulation.nodes[0], Client(simulation, "client")
        self.values: list[bytes] = []
        self.get_count = 0
        get_range = StoreBackend.get_range

        async def count(backend: StoreBackend, key: str, *arguments: int) -> memoryview:
            self.get_count += key.startswith("packs/")
            return await get_range(backend, key, *arguments)

        StoreBackend.get_range = count

    async def start(self, configs: dict[str, object] | None = None) -> Trickle:
        await self.simulation.start_nodes()
        await self.client.create_topic("t", PARTITION_COUNT, configs, replication_factor=len(self.simulation.nodes))
        return self

    async def write(self, count: int, prefix: bytes = b"v") -> None:
        producers = [Producer(self.client, is_idempotent=False) for _ in range(PARTITION_COUNT)]
        for _ in range(count):
            self.values.append(value := prefix + b"%03d" % len(self.values))
            records = [Record(key=value, value=value, timestamp=self.simulation.now_ms())]
            await asyncio.gather(*[producer.send(("t", index), records) for index, producer in enumerate(producers)])
            await asyncio.sleep(0.7)

    async def restart(self) -> None:
        for node in self.simulation.nodes:
            node.terminate()
            await node.wait_for_exit()
            await self.simulation.start_nodes()
            await asyncio.sleep(3)

    async def check(self) -> None:
        for index in range(PARTITION_COUNT):
            records = await asyncio.wait_for(read_log(self.client, ("t", index), is_committed=False), 20)
            assert [record.value for record in records] == self.values
        assert not [event for event in self.simulation.timeline.events if event.level >= logging.ERROR]


@pytest.mark.parametrize(("size", "policy"), [(3, "delete"), (1, "compact")])
def test_merges_hydration_and_reads_after_a_rolling_restart_download_nothing(
    simulate: Callable[..., Result], size: int, policy: str
) -> None:
    async def scenario(simulation: Simulation) -> None:
        merge.MERGE_FACTOR = 4
        trickle = await Trickle(simulation, size=size).start({"cleanup.policy": policy})
        await trickle.write(6)
        assert {path.read_bytes() for node in simulation.nodes for path in list_copies(node)} == {
            data for key, (data, _) in simulation.store.objects.items() if key.startswith("packs/")
        }
        await trickle.restart()
        await trickle.check()
        [(segment_count,)] = simulation.database.query("SELECT count(*) FROM odradek.segments")
        assert (trickle.get_count, int(segment_count)) == (0, PARTITION_COUNT * (6 if policy == "compact" else 3))

    simulate(scenario)


@pytest.mark.parametrize("reader", ["merge", "hydration", "fetch", "fetch of large segments"])
def test_a_copy_is_verified_once(simulate: Callable[..., Result], reader: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        merge.MERGE_FACTOR = 2 if reader == "merge" else 16
        if reader == "fetch of large segments":
            downloads.MAX_SMALL_SEGMENT_BYTES = 0
        trickle = await Trickle(simulation).start({"cleanup.policy": "compact" if reader == "hydration" else "delete"})
        with patch.object(SegmentIndex, "check_chunk", autospec=True, side_effect=SegmentIndex.check_chunk) as check:
            await trickle.write(2)
            await trickle.restart()
            await trickle.check()
        segment_ids = [call.args[0].segment.segment_id for call in check.call_args_list]
        assert len(segment_ids) == len(set(segment_ids)) == PARTITION_COUNT * (3 if reader == "merge" else 2)
        assert trickle.get_count == 0

    simulate(scenario)


@pytest.mark.parametrize("damage", ["power failure", "wrong record", "deleted topic", "missing"])
def test_damaged_and_stale_copies_are_cache_misses(simulate: Callable[..., Result], damage: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        disk_module.TOTAL_LOSS_PROBABILITY, merge.MERGE_FACTOR = 0, 8
        trickle = await Trickle(simulation).start()
        node, disk = trickle.node, trickle.node.disks[0]
        if damage == "deleted topic":
            await trickle.write(6, b"x")
            await (await trickle.client.any_broker()).request("delete_topics", 5, topic_names=["t"], timeout_ms=5_000)
            trickle.values.clear()
            await trickle.start()
        await trickle.write(6)
        paths = list_copies(node)
        if damage == "power failure":
            for directory in (paths[0].parent, *paths[0].parents[1:3]):  # keep the names, and tear the contents
                disk.files.find(str(directory)).sync()
            node.power_off()
            node.power_on()
        elif damage == "wrong record":
            for path in paths:
                overwrite(node, path, path.read_bytes().replace(b"v00", b"x00"))
        elif damage == "deleted topic":  # valid segments with the same offsets, sizes and positions
            for old, new in zip(paths[:6], paths[6:], strict=True):
                assert old.stat().st_size == new.stat().st_size
                overwrite(node, new, old.read_bytes())
        await trickle.restart()
        for path in paths if damage == "missing" else ():
            disk.files.unlink(str(path))
        await trickle.check()
        assert trickle.get_count
        await trickle.write(4)
        await trickle.restart()
        await trickle.check()  # after a merge of the same segments

    simulate(scenario)


def test_a_copy_that_cannot_be_deleted_does_not_stop_eviction(simulate: Callable[..., Result]) -> None:
    async def scenario(simulation: Simulation) -> None:
        pack_cache.MAX_PACK_FILES = 3
        trickle = await Trickle(simulation).start()
        await trickle.write(3)
        oldest, *others = list_copies(trickle.node)

        def on_change(operation: str, path: str) -> None:
            if path == str(oldest):
                raise PermissionError(path)

        trickle.node.disks[0].on_change.append(on_change)
        await trickle.write(3)
        assert len(others) == 2 and set(list_copies(trickle.node)) & {oldest, *others} == {oldest}
        trickle.node.disks[0].on_change.remove(on_change)
        await trickle.write(1)
        assert len(copies := list_copies(trickle.node)) == 3 and oldest not in copies
        await trickle.check()

    simulate(scenario)


@pytest.mark.parametrize("limit", ["bytes", "files", "pack size", "age", "free space", "order of log.dirs"])
def test_the_copies_are_limited_across_restarts(simulate: Callable[..., Result], limit: str) -> None:
    async def scenario(simulation: Simulation) -> None:
        properties = {"remote.log.index.file.cache.total.size.bytes": "4000"} if limit == "bytes" else {}
        trickle = await Trickle(simulation, properties, dir_count=1 + (limit == "order of log.dirs")).start()
        node, disk = trickle.node, trickle.node.disks[0]
        if limit == "files":
            pack_cache.MAX_PACK_FILES = 2
        await trickle.write(2)
        if limit == "pack size":
            packs.MAX_CACHED_PACK_BYTES = 100
        elif limit == "age":
            pack_cache.MAX_AGE_MS = 20_000
            await asyncio.sleep(17)
        node.properties["log.dirs"] = ",".join(each.path for each in reversed(node.disks))
        await trickle.restart()
        await trickle.write(3)
        if limit == "free space":
            disk.foreign_bytes = disk.free_bytes - (30 << 20)
        await asyncio.sleep(6)
        expected_count = {"age": 3, "free space": 0, "order of log.dirs": 0}.get(limit, 2)
        assert len(list_copies(node)) == expected_count
        await trickle.check()

    simulate(scenario)
