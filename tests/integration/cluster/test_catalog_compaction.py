"""Hydration and the upload of compacted logs, with a real database, WAL and object store in the test's process."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from odradek.broker.cluster.catalog import hydration
from odradek.broker.cluster.catalog.compaction import MERGE_COUNT, CompactionUploader
from odradek.broker.cluster.catalog.hydration import LogHydrator
from odradek.broker.cluster.catalog.packs import plan_segments, upload_segments
from odradek.broker.cluster.context import OwnedPartition
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.control import build_marker
from odradek.storage.errors import InvalidTimestamp
from odradek.storage.log.integrity import SegmentCheck
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.chunks import SegmentIndex
from odradek.storage.types import AppendOrigin, TopicPartition
from tests.integration.cluster.test_offloads import CACHE, Node, TakeOver, take_over
from tests.support.runner.sweeps import sized
from tests.support.runner.waiting import wait_until
from tests.support.sim.compaction import clean, plan_cleaning, stored_batches
from tests.support.sim.logs import (
    NOW,
    batch,
    file_names,
    offset_for_timestamp,
    read_all,
    run_retention,
    search_until_caught_up,
)

__all__ = ["take_over"]

COMPACTED = replace(CACHE, cleanup_policy=frozenset({"compact"}), delete_retention_ms=0)
INTERNAL = "__consumer_offsets"


class Leader:
    """A node with one hydrated, compacted partition."""

    def __init__(self, node: Node, owned: OwnedPartition) -> None:
        self.node, self.owned, self.log = node, owned, owned.partition.log
        self.cleaner_offsets: dict[TopicPartition, int] = {}
        self.uploader = CompactionUploader(node.context, self.cleaner_offsets.get)

    @classmethod
    async def open(cls, take_over: TakeOver, topic: str = INTERNAL) -> Leader:
        node = await take_over()
        owned = await node.open(topic, COMPACTED)
        await LogHydrator(node.context).prepare_log(owned)
        return cls(node, owned)

    async def put(self, key: bytes, value: bytes | None, **fields: int) -> None:
        await self.node.append(self.owned, bytes(build_batch([(key, value, (), NOW)], **fields)))

    async def offload(self) -> None:
        await self.node.offloader.offload([self.owned])

    def clean(self) -> bool:
        result = clean(self.log, self.node.host.fs, self.node.host.clock, self.cleaner_offsets.get(self.log.tp))
        if result is not None:
            self.cleaner_offsets[self.log.tp] = result.end_offset
        return result is not None

    async def upload_all(self) -> None:
        while await self.uploader.run_once():
            pass

    async def check_catalog(self) -> None:
        stored = (await self.node.database.read_partitions([self.owned.id]))[self.owned.id]
        assert sorted(stored.segments, key=lambda row: row.base_offset) == list(self.owned.remote)
        assert self.owned.remote.covers(self.log.log_start_offset, self.owned.offloaded_offset)


def read_committed_table(log: PartitionLog) -> dict[bytes, bytes]:
    """Return the latest values that a read_committed consumer finds, if no transaction is open."""
    aborted, table = log.transactions.collect_aborted_txns(0, log.log_end_offset), {}
    for header, records in stored_batches(read_all(log)):
        is_aborted = any(
            txn.producer_id == header.producer_id and txn.first_offset <= header.base_offset < txn.last_offset
            for txn in aborted
        )
        if not header.is_control and not is_aborted:
            table.update({record.key: record.value for record in records})
    return {key: value for key, value in table.items() if value is not None}


@pytest.mark.parametrize("seed", range(sized(1, full=3)))
async def test_failover_at_any_point_of_compaction_keeps_the_latest_values(take_over: TakeOver, seed: int) -> None:
    rng, leader = random.Random(seed), await Leader.open(take_over)
    model: dict[bytes, bytes | None] = {}
    sequence = written_count = interrupted_count = 0
    for step in range(25):
        for _ in range(rng.randrange(20)):
            # Many keys are written only once or twice, so that old segments stay large and are not merged.
            key, value = b"%d" % rng.randrange(40), None if rng.random() < 0.3 else b"%0150d" % written_count
            written_count += 1
            if rng.random() < 0.7:
                await leader.put(key, value)
                model[key] = value
                continue
            producer, is_abort = {"producer_id": 1, "producer_epoch": 0}, rng.random() < 0.6
            await leader.put(key, value, base_sequence=sequence, is_transactional=True, **producer)
            sequence += 1
            if rng.random() < 0.3:
                await leader.offload()
            marker = build_marker(is_abort=is_abort, timestamp=NOW, coordinator_epoch=0, **producer)
            await leader.node.append(leader.owned, bytes(marker), AppendOrigin.COORDINATOR)
            if not is_abort:
                model[key] = value
        if rng.random() < 0.8:
            await leader.offload()
        leader.clean()
        for _ in range(rng.choice([0, 1, 3, 100, 100])):
            await leader.uploader.run_once()
        if rng.random() < 0.5:
            await leader.offload()
            await leader.check_catalog()
            interrupted_count += bool(leader.log.compaction.outdated_offsets)
            leader = await Leader.open(take_over)
        assert read_committed_table(leader.log) == {key: value for key, value in model.items() if value}, step
    await leader.upload_all()
    await leader.offload()
    leader.clean()
    await leader.upload_all()
    await leader.check_catalog()
    assert interrupted_count and leader.owned.remote.size_bytes < written_count * 150 / 2
    content, node = read_all(leader.log), await take_over()
    assert await node.read_all(await node.open(INTERNAL, COMPACTED)) == content


async def test_cleaner_offset_is_inherited_only_with_the_cleaned_records(take_over: TakeOver) -> None:
    leader = await Leader.open(take_over)
    for number in range(40):
        await leader.put(b"%d" % (number % 5), bytes(100))
    assert not leader.clean(), "nothing is offloaded"
    await leader.offload()
    for is_uploaded in (False, True):
        assert leader.clean()
        assert plan_cleaning(leader.log, NOW, 0) is None, "the catalog is outdated"
        cleaner_offset = leader.cleaner_offsets[leader.log.tp]
        await (leader.upload_all() if is_uploaded else leader.uploader.run_once())
        await leader.offload()
        leader = await Leader.open(take_over)
        first_dirty_offset = leader.log.compaction.compute_dirty_range(None, NOW).first_dirty_offset
        assert first_dirty_offset == (cleaner_offset if is_uploaded else 0)


async def test_cleaned_segments_are_not_evicted_before_their_upload(take_over: TakeOver) -> None:
    leader = await Leader.open(take_over, "changelog")  # a coordinator's topic is never evicted
    for _ in range(20):
        await leader.put(b"k", bytes(100))
    await leader.offload()
    assert leader.clean()
    leader.log.config = CACHE
    assert run_retention(leader.log, NOW) == 0
    await leader.upload_all()
    assert run_retention(leader.log, NOW) > 0
    await leader.check_catalog()


async def test_small_segments_of_the_active_segment_are_merged(take_over: TakeOver) -> None:
    leader = await Leader.open(take_over)
    leader.log.config = replace(COMPACTED, segment_bytes=1 << 20)
    for number in range(2 * MERGE_COUNT):
        await leader.put(b"%d" % number, b"v")
        await leader.offload()
        await leader.upload_all()
        assert len(leader.owned.remote) < MERGE_COUNT
    await leader.check_catalog()
    content, leader = read_all(leader.log), await Leader.open(take_over)
    assert (read_all(leader.log), leader.node.store.get_count) == (content, 2)


async def test_rejected_replacement_changes_nothing(take_over: TakeOver) -> None:
    leader = await Leader.open(take_over)
    for _ in range(20):
        await leader.put(b"k", bytes(100))
    await leader.offload()
    rows = list(leader.owned.remote)
    assert leader.clean()
    leader.node.store.before_put = lambda: leader.node.database.release_partitions({leader.owned.id: 0})
    with pytest.raises(PreconditionFailed):
        await leader.uploader.run_once()
    assert list(leader.owned.remote) == rows and leader.log.compaction.outdated_offsets.start == 0
    await leader.check_catalog()


async def test_topic_that_becomes_compacted_is_hydrated_across_a_merged_segment(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hydration, "SCAN_INTERVAL_S", 0.01)
    node = await take_over()
    owned = await node.open(config=replace(CACHE, segment_bytes=1 << 20))
    for _ in range(20):
        await node.append(owned, batch())
    await node.offloader.offload([owned])
    whole, content = list(owned.remote), read_all(owned.partition.log)
    # Split the segment, hydrate only its second half, and restore it: it now crosses the local log start.
    halves = [source for ends in [(0, 10), (10, 20)] for source in plan_segments(owned.id, owned.partition.log, *ends)]
    async with upload_segments(node.context, halves) as packs:
        await node.database.replace_segments(objects=packs.objects, removed=whole, added=packs.segments)
    node = await take_over()
    leader = Leader(node, await node.open(config=replace(CACHE, delivery_mode="scheduled")))
    leader.log.delivery.reset_to(10)
    hydrator = LogHydrator(node.context)
    await hydrator.prepare_log(leader.owned)
    assert leader.log.local_log_start_offset == 10
    await node.database.replace_segments(objects=[], removed=packs.segments, added=whole)
    leader.owned.remote.replace(packs.segments, whole)

    leader.log.config = COMPACTED
    assert not leader.clean(), "the log is not hydrated"
    hydrator.start()
    await wait_until(lambda: leader.log.local_log_start_offset == 0)
    await node.context.tasks.close()
    assert read_all(leader.log) == content
    assert leader.clean()
    await leader.upload_all()
    await leader.check_catalog()
    content, node = read_all(leader.log), await take_over()
    assert await node.read_all(await node.open()) == content


@pytest.mark.parametrize("value_bytes", [300, 900_000])
async def test_hydration_rejects_damaged_downloads_and_builds_valid_indexes(
    take_over: TakeOver, tmp_path: Path, value_bytes: int, caplog: pytest.LogCaptureFixture
) -> None:
    node, config = await take_over(), replace(COMPACTED, segment_bytes=1 << 30)
    owned = await node.open(INTERNAL, config)
    for number in range(7):
        await node.append(owned, batch(value=bytes(value_bytes), timestamp=NOW + number))
    await node.offloader.offload([owned])
    content, path = read_all(owned.partition.log), tmp_path / "store" / owned.remote.find(0).pack_key
    pack = path.read_bytes()
    path.write_bytes(pack[: len(content) - 5] + b"x" + pack[len(content) - 4 :])
    node = await take_over()
    owned, hydrator = await node.open(INTERNAL, config), LogHydrator(node.context)
    log, names = owned.partition.log, file_names(owned.partition.log)

    with pytest.raises(hydration.DamagedSegment, match="offsets 0 to 6"):
        await hydrator.prepare_log(owned)
    assert (log.local_log_start_offset, file_names(log)) == (7, names)
    path.write_bytes(pack)
    await hydrator.prepare_log(owned)
    assert read_all(log) == content
    assert offset_for_timestamp(log, NOW + 5, max_offset=7).offset == 5
    caplog.clear()
    SegmentCheck(log._state, log.first_segment).run()
    assert not caplog.records


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_hydration_downloads_a_shared_pack_once(take_over: TakeOver, tmp_path: Path, is_damaged: bool) -> None:
    node, topics = await take_over(), (INTERNAL, "__transaction_state", "__share_group_state")
    partitions = [await node.open(topic, COMPACTED) for topic in topics]
    for number in range(2):
        for owned in partitions:
            await node.append(owned, batch(value=f"{owned.id} {number}".encode()))
        await node.offloader.offload(partitions)
    contents = [read_all(owned.partition.log) for owned in partitions]
    node = await take_over()
    partitions = [await node.open(topic, COMPACTED) for topic in topics]
    hydrator = LogHydrator(node.context, read_from_block=node.reader.read_from_block)
    if is_damaged:
        pack = (path := tmp_path / "store" / partitions[2].remote.find(0).pack_key).read_bytes()
        path.write_bytes(pack[:-1])
        with pytest.raises(hydration.DamagedSegment):
            await hydrator.prepare_log(partitions[2])
        await hydrator.prepare_log(partitions[0])  # caches the damaged block
        path.write_bytes(pack)
    with patch.object(SegmentIndex, "check_chunk", autospec=True, side_effect=SegmentIndex.check_chunk) as check:
        await asyncio.gather(*map(hydrator.prepare_log, partitions))
    assert [read_all(owned.partition.log) for owned in partitions] == contents
    assert is_damaged or (node.store.get_count, check.call_count) == (2, 6)


async def test_scheduled_log_is_hydrated_from_its_watermark(take_over: TakeOver) -> None:
    config = replace(CACHE, delivery_mode="scheduled", delivery_schedule_monotonic=True, segment_bytes=200)
    node = await take_over()
    owned, now_ms = await node.open(config=config), node.host.clock.now_ms()
    for delay_ms in [-9000] * 4 + [100_000, 100_000, 200_000]:
        await node.append(owned, batch(timestamp=now_ms + delay_ms))
    await node.offloader.offload([owned])
    node = await take_over()
    owned = await node.open(config=config)
    await LogHydrator(node.context).prepare_log(owned)
    log = owned.partition.log
    assert log.local_log_start_offset == 4
    with pytest.raises(InvalidTimestamp):
        await node.append(owned, batch(timestamp=now_ms + 150_000))
    for delay_ms, watermark in [(0, 4), (150_000, 6), (250_000, 7)]:
        search_until_caught_up(log, now_ms + delay_ms)
        assert log.delivery.watermark == watermark


async def test_coordinator_topic_is_local_even_if_it_is_not_compacted(take_over: TakeOver) -> None:
    node = await take_over()
    owned = await node.open(INTERNAL, CACHE)
    for _ in range(20):
        await node.append(owned, batch(value=bytes(100)))
    await node.offloader.offload([owned])
    content = read_all(owned.partition.log)
    node = await take_over()
    owned = await node.open(INTERNAL, CACHE)
    await LogHydrator(node.context).prepare_log(owned)
    assert run_retention(owned.partition.log, NOW) == 0
    assert read_all(owned.partition.log, 0) == content


async def test_lost_object_is_reported_once_and_delays_no_other_partition(
    take_over: TakeOver, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hydration, "SCAN_INTERVAL_S", 0.01)
    monkeypatch.setattr(hydration, "MAX_BACKGROUND_LOGS", 1)
    node = await take_over()
    for topic in ("damaged", "intact"):
        owned = await node.open(topic, COMPACTED)
        await node.append(owned, batch())
        await node.offloader.offload([owned])
    node = await take_over()
    damaged, intact = await node.open("damaged", COMPACTED), await node.open("intact", COMPACTED)
    (tmp_path / "store" / damaged.remote.find(0).pack_key).unlink()
    (hydrator := LogHydrator(node.context)).start()
    await wait_until(lambda: hydrator.failure_count >= 2 and intact.partition.log.local_log_start_offset == 0)
    await node.context.tasks.close()
    [error] = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert "damaged-0" in error and not node.failures


async def test_only_hydration_for_the_cleaner_waits_for_free_space(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hydration, "SCAN_INTERVAL_S", 0.01)
    node = await take_over()
    for topic in ("t", INTERNAL):
        owned = await node.open(topic, COMPACTED)
        await node.append(owned, batch())
        await node.offloader.offload([owned])
    node, spare_bytes = await take_over(), 0
    compacted, internal = await node.open("t", COMPACTED), await node.open(INTERNAL, COMPACTED)
    hydrator = LogHydrator(node.context, lambda _: spare_bytes)
    await hydrator.prepare_log(internal)
    hydrator.start()
    await wait_until(lambda: hydrator.failure_count)
    assert [owned.partition.log.local_log_start_offset for owned in (compacted, internal)] == [1, 0]
    spare_bytes = compacted.remote.size_bytes
    await wait_until(lambda: compacted.partition.log.local_log_start_offset == 0)
    await node.context.tasks.close()
