"""Mirrored batches in the write-ahead log and the remote tier."""

from dataclasses import replace

import pytest

from odradek.broker.cluster.catalog.compaction import CompactionUploader
from odradek.broker.cluster.catalog.hydration import LogHydrator
from odradek.broker.cluster.catalog.merge import SegmentMerger
from odradek.broker.cluster.wal.log import WriteAheadLog
from odradek.broker.mirror.log import MirrorLogs
from odradek.broker.partition.errors import NotEnoughReplicas
from odradek.storage.log.hydration import needs_hydration
from tests.integration.cluster.test_offloads import CACHE, TakeOver, object_wal, take_over
from tests.support.formats.mirror_batches import sparse_log
from tests.support.harnesses.partition_host import NODE_ID
from tests.support.runner.sweeps import sized
from tests.support.sim.compaction import clean
from tests.support.sim.logs import batch, read_all

__all__ = ["object_wal", "take_over"]


@pytest.mark.parametrize("seed", range(sized(1, full=12)))
async def test_gaps_survive_replay_offload_and_hydration(take_over: TakeOver, seed: int, monkeypatch) -> None:
    monkeypatch.setattr("odradek.broker.cluster.catalog.merge.MERGE_FACTOR", 2)
    source = sparse_log(seed)
    for index, part in enumerate((source[:15], source[15:30], source[30:])):
        node = await take_over()
        node.epoch += 5
        owned, logs = await node.open(config=replace(CACHE, mirror_name="m")), MirrorLogs(node.host.manager)
        partition = owned.partition
        node.host.set_leader("t", NODE_ID, node.epoch + 1)
        logs.append(partition, memoryview(b"".join(part)), next_producer_id=100)
        assert await logs.flush([partition]) == {partition: partition.log.high_watermark}
        if index == 1:
            await node.offload_all()
            count = len(owned.remote)
            partition.reconfigure(replace(partition.log.config, segment_bytes=1 << 20))
            await SegmentMerger(node.context).run_once()
            assert seed or len(owned.remote) < count
    assert await node.read_all(owned) == b"".join(source)
    assert await logs.seal([partition]) == {partition: partition.log.last_stable_offset}
    expected = await node.read_all(owned)

    promoted = replace(CACHE, mirror_promotion_epoch=10, cleanup_policy=frozenset({"compact"}))
    for _ in range(2):
        node = await take_over()
        node.epoch += 10
        owned = await node.open(config=promoted)
        log = owned.partition.log
        assert await node.read_all(owned) == expected and not list(log.active_producers())
        await node.offload_all()
    while needs_hydration(log):
        await LogHydrator(node.context).prepend_segment(log)
    assert read_all(log) == expected


async def test_a_mirror_can_be_sealed_at_the_size_limit(take_over: TakeOver) -> None:
    node, limit_errors = await take_over(), []
    await node.wal.close()
    node.wal = WriteAheadLog(node.context, lambda: None, lambda: next(iter(limit_errors), None))
    node.wal.start()
    partition, logs = (await node.open(config=replace(CACHE, mirror_name="m"))).partition, MirrorLogs(node.host.manager)
    opened = batch(producer_id=1, producer_epoch=0, base_sequence=0, is_transactional=True)
    logs.append(partition, memoryview(opened), next_producer_id=100)
    limit_errors.append("the limit is reached")
    with pytest.raises(NotEnoughReplicas):
        partition.append_copied(batch(base_offset=partition.log.log_end_offset))
    assert await logs.seal([partition]) == {partition: partition.log.log_end_offset}
    assert not partition.log.transactions.list_open()


@pytest.mark.usefixtures("object_wal")
@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("seed", range(sized(1, full=6)))
async def test_gaps_survive_wal_objects_links_and_compaction(take_over: TakeOver, seed: int, policy: str) -> None:
    source, config = sparse_log(seed), replace(CACHE, mirror_name="m", cleanup_policy=frozenset({policy}))
    for part in (source[:10], source[10:]):
        node = await take_over()
        node.epoch += 5
        owned, logs = await node.open(config=config), MirrorLogs(node.host.manager)
        logs.append(owned.partition, memoryview(b"".join(part)), next_producer_id=100)
        assert await logs.flush([owned.partition])
    await node.offload_all()
    log, checkpoint, uploader = owned.partition.log, None, CompactionUploader(node.context, lambda _: None)
    while policy == "compact" and (result := clean(log, node.host.fs, node.host.clock, checkpoint)):
        checkpoint = result.end_offset
        while await uploader.run_once():
            pass
    expected = await node.read_all(owned)
    assert (expected == b"".join(source)) == (policy == "delete")
    node = await take_over()
    node.epoch += 5
    assert await node.read_all(await node.open(config=config)) == expected
