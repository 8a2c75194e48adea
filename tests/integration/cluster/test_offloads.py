"""Offloads, restored logs and remote reads, with a real database, WAL and object store in the test's process."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.cluster import database
from odradek.broker.cluster.catalog import offloader, packs
from odradek.broker.cluster.catalog.merge import plan_merges
from odradek.broker.cluster.catalog.offloaded_state import restore_log
from odradek.broker.cluster.catalog.offloader import Offloader
from odradek.broker.cluster.catalog.packs import PlannedSegment, plan_segments, upload_segments
from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.wal import log as wal
from odradek.broker.cluster.wal.log import WriteAheadLog
from odradek.broker.cluster.wal.reader import read_wal
from odradek.broker.cluster.writer import Writer
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.errors import BrokerStopping
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ClusterConfig, LogConfig
from odradek.protocol.records.control import build_marker
from odradek.storage.errors import CorruptRecord, RemoteStorageError, StorageFailure
from odradek.storage.log import direct_writes
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.upload import MemoryUpload, OffsetRange
from odradek.storage.remote.metadata import ObjectRange, TopicIdPartition
from odradek.storage.types import AppendOrigin
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost, topic_id_for
from tests.support.harnesses.remote_reader import TieredHost
from tests.support.runner.sweeps import sized
from tests.support.runner.waiting import wait_until
from tests.support.services.postgres import Postgres
from tests.support.sim.logs import (
    NOW,
    TP,
    batch,
    batch_headers,
    offset_for_timestamp,
    offset_of_max_timestamp,
    read_all,
    run_retention,
)
from tests.support.sim.rng import SeededRng

CACHE = LogConfig(is_cache=True, segment_bytes=1000, index_interval_bytes=100, retention_ms=-1, local_retention_bytes=0)


class Store(ObjectStore):
    """Calls `before_put` before each upload, and counts the requests."""

    before_put: Callable[[], Awaitable[object]] | None = None
    get_count = put_count = 0

    async def put(self, key: str, data: bytes | AsyncIterable[bytes], **options: bool) -> None:
        if self.before_put is not None:
            await self.before_put()
        await super().put(key, data, **options)
        self.put_count += 1

    async def get_partial_range(self, location: ObjectRange) -> memoryview:
        self.get_count += 1
        return await super().get_partial_range(location)


class Node:
    """The storage components of one writer, which start with an empty disk."""

    def __init__(self, directory: Path, url: str, number: int) -> None:
        self.epoch = number
        self.host = PartitionHost(directory / f"disk-{number}")
        self.store = Store((directory / "store").as_uri())
        self.database = ClusterDatabase(url, Writer(number + 1, NODE_ID, lambda _: None))
        self.failures: list[BaseException] = []
        self.context = ClusterContext(
            config=ClusterConfig(store_url=self.store.url, offload_interval_ms=3_600_000),
            writer=self.database.writer,
            database=self.database,
            store=self.store,
            executors=self.host.executors,
            tasks=TaskOwner("test", self.failures.append),
            image=self.host.image,
        )
        self.wal = WriteAheadLog(self.context, lambda: self.offloader.request())
        self.offloader: Offloader = Offloader(self.context, self.wal, lambda partition: asyncio.sleep(0))
        tiered = TieredHost(self.host)
        tiered.store.get_range, tiered.store.get_partial_range = self.store.get_range, self.store.get_partial_range
        self.reader = tiered.reader

    async def start(self) -> None:
        await ensure_schema(self.database.catalog_connection, "cluster")
        while (other := await self.database.register(6_000)) != self.database.writer.id:
            await self.database.fence(other, None)
        await self.store.claim("cluster")
        self.wal.start()
        self.offloader.start()

    async def close(self) -> None:
        for component in (self.offloader, self.wal, self.reader, self.store):
            await component.close()
        self.database.close()
        self.host.executors.close()

    async def open(self, topic: str = "t", config: LogConfig = CACHE) -> OwnedPartition:
        partition_id = TopicIdPartition(topic_id_for(topic), topic, 0)
        assert await self.database.acquire_partitions({partition_id: self.epoch}, 0)
        stored = (await self.database.read_partitions([partition_id]))[partition_id]
        partition = self.host.create(topic, config=config)
        log = partition.log
        log.truncate_fully_and_start_at(stored.offloaded_offset)
        log._state.producers.verifications.is_required = False
        remote = restore_log(log, stored)
        for source in stored.source_writers[:-1]:
            async for entry in read_wal(self.context, source, {(partition_id.topic_id, 0): log.log_end_offset}):
                log.append(entry.data, leader_epoch=-1, origin=AppendOrigin.REPLICATION)
        log.advance_high_watermark(log.log_end_offset)
        self.host.set_leader(topic, NODE_ID, self.epoch)
        self.wal.attach(partition_id, partition)
        owned = OwnedPartition(partition_id, partition, remote, stored.offloaded_offset, len(stored.source_writers) > 1)
        self.context.owned[partition_id] = owned
        self.context.watch_if_needed(owned)
        return owned

    async def append(self, owned: OwnedPartition, data: bytes, origin: AppendOrigin = AppendOrigin.CLIENT) -> Any:
        result = owned.partition.append(bytearray(data), origin=origin)
        await self.wal.wait_committed(owned.partition, result.last_offset + 1)
        return result

    async def offload_all(self) -> None:
        """Run a periodic round, which must have something to do."""
        count = self.offloader.duration_seconds.count
        self.offloader.request()
        await wait_until(lambda: self.offloader.duration_seconds.count > count or self.failures)
        assert not self.failures

    async def count_wal_rows(self) -> int:
        query = "SELECT count(*) FROM odradek.wal WHERE writer_id = $1"
        return int((await self.database.catalog_connection.fetch(query, self.database.writer.id))[0][0])

    async def read_remote(self, owned: OwnedPartition, offset: int) -> tuple[bytes, list[tuple[int, int]]]:
        """Return the batch at an offset, and the aborted transactions that overlap it."""
        options = {"max_bytes": 1, "max_offset": 1 << 60, "min_one_batch": True, "include_aborted": True}
        async with asyncio.timeout(20):
            while (result := self.reader.read(owned.partition, offset, **options)).region is None:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        data = bytes(result.region.read())
        result.region.release()
        return data, result.aborted_transactions

    async def read_all(self, owned: OwnedPartition) -> bytes:
        log, data, offset = owned.partition.log, b"", 0
        while offset < log.local_log_start_offset:
            part, _ = await self.read_remote(owned, offset)
            data, offset = data + part, batch_headers(part)[-1].next_offset
        return data + read_all(log, offset)


TakeOver = Callable[[], Awaitable[Node]]


@pytest.fixture
async def take_over(postgres: Postgres, tmp_path: Path) -> AsyncIterator[TakeOver]:
    """Return a function that ends the current node, if any, and starts its successor."""
    url, nodes = postgres.url(postgres.create_database()), []
    (tmp_path / "store").mkdir()

    async def start() -> Node:
        if nodes:
            await nodes[-1].close()
        nodes.append(Node(tmp_path, url, len(nodes)))
        await nodes[-1].start()
        return nodes[-1]

    yield start
    await nodes[-1].close()


@pytest.fixture
def object_wal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Commit all batches in objects, and link segments from 200 bytes on."""
    monkeypatch.setattr(wal.InlineBudget, "admit", lambda *_, is_forced: is_forced)
    monkeypatch.setattr(wal, "OBJECT_LINGER_S", 0)
    monkeypatch.setattr(wal, "UPLOAD_TIMEOUT_S", 600)
    monkeypatch.setattr(packs, "LARGE_SEGMENT_BYTES", 200)
    monkeypatch.setattr(packs, "MIN_LINKED_CHUNK_BYTES", 0)


def describe_state(log: PartitionLog) -> tuple[object, ...]:
    producers = {
        entry.producer_id: (repr(entry), [(repr(meta), meta.offset_delta) for meta in entry.batches])
        for entry in log.active_producers()
    }
    offsets = log.log_start_offset, log.last_stable_offset, log.high_watermark, log.log_end_offset
    return offsets, producers, [log.epoch_for_offset(offset) for offset in range(log.log_end_offset)]


@pytest.mark.parametrize("seed", range(sized(1, full=3)))
async def test_restored_log_equals_an_uninterrupted_one(
    take_over: TakeOver, tmp_path: Path, seed: int, request: pytest.FixtureRequest
) -> None:
    if seed == 0:
        request.getfixturevalue("object_wal")
    rng, node = random.Random(seed), await take_over()
    owned = await node.open()
    expected = PartitionLog.open(node.host.fs, node.host.clock, SeededRng(1), str(tmp_path / "t-0"), TP, LogConfig())
    sent: dict[int, list[bytes]] = {producer: [] for producer in range(5)}  # 2 to 4 are transactional
    sequences, epochs = dict.fromkeys(sent, 0), dict.fromkeys(sent, 0)

    async def append(data: bytes, origin: AppendOrigin = AppendOrigin.CLIENT) -> None:
        result = await node.append(owned, data, origin)
        reference = expected.append(bytearray(data), leader_epoch=node.epoch, origin=origin)
        expected.advance_high_watermark(expected.log_end_offset)
        assert (result.base_offset, result.is_duplicate) == (reference.base_offset, reference.is_duplicate)

    async def compare_remote_reads() -> None:
        offset = 0
        while offset < owned.partition.log.local_log_start_offset:
            data, aborted = await node.read_remote(owned, offset)
            end_offset = batch_headers(data)[-1].next_offset
            assert aborted == expected.transactions.collect_aborted(offset, end_offset), offset
            offset = end_offset
        assert await node.read_all(owned) == read_all(expected)

    for step in range(160):
        producer, action = rng.randrange(5), rng.random()
        if action < 0.6:
            count, fields = rng.randint(1, 3), {"producer_id": producer, "producer_epoch": epochs[producer]}
            fields |= {"base_sequence": sequences[producer], "is_transactional": producer >= 2}
            sent[producer].append(bytes(batch(count, timestamp=NOW + rng.randrange(1000), **fields)))
            sequences[producer] += count
            await append(sent[producer][-1])
        elif action < 0.68 and sent[producer]:
            await append(rng.choice(sent[producer][-5:]))
        elif action < 0.82 and producer >= 2:
            if rng.random() < 0.3:
                epochs[producer], sequences[producer], sent[producer] = epochs[producer] + 1, 0, []
            fields = {"producer_id": producer, "producer_epoch": epochs[producer], "coordinator_epoch": step}
            marker = build_marker(is_abort=rng.random() < 0.7, timestamp=NOW, **fields)
            await append(bytes(marker), AppendOrigin.COORDINATOR)
        elif 0.82 <= action < 0.95:
            if owned.offloaded_offset < expected.log_end_offset and rng.random() < 0.5:
                await node.offload_all()
                assert await node.count_wal_rows() == 0
            await node.offloader.offload([owned])
            if rng.random() < 0.5:
                run_retention(owned.partition.log, NOW)
        elif action >= 0.95:
            await compare_remote_reads()
            node = await take_over()
            owned = await node.open()
        assert describe_state(owned.partition.log) == describe_state(expected), step
    await compare_remote_reads()
    await node.offloader.offload([owned])
    node = await take_over()
    owned = await node.open()
    await compare_remote_reads()
    search, end_offset = node.reader.timestamps, expected.log_end_offset
    for timestamp in range(NOW, NOW + 1100, 50):
        reference = offset_for_timestamp(expected, timestamp, max_offset=end_offset)
        assert await search.find_offset(owned.partition, timestamp, "tenant") == reference
    assert await search.find_max_timestamp(owned.partition, 0, "tenant") == offset_of_max_timestamp(
        expected, end_offset
    )
    expected.close()


async def test_idle_partitions_cost_nothing_but_inherited_ones_are_offloaded(take_over: TakeOver) -> None:
    node = await take_over()
    await node.offloader.offload([await node.open()])
    assert node.offloader.duration_seconds.count == 0
    node = await take_over()
    owned = await node.open()
    await node.offload_all()
    assert (await node.database.read_partitions([owned.id]))[owned.id].source_writers == [node.database.writer.id]
    await node.offloader.offload([owned])
    assert (node.offloader.duration_seconds.count, node.offloader.uploaded_bytes) == (1, 0)


async def test_small_segments_share_a_pack_and_need_one_download(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packs, "LARGE_SEGMENT_BYTES", 2 << 20)
    node, config = await take_over(), replace(CACHE, segment_bytes=1 << 30)
    small, other, large = [await node.open(topic, config) for topic in ("small", "other", "large")]
    for owned, size in [(small, 1), (large, 900_000), (large, 900_000), (large, 900_000), (other, 1)]:
        await node.append(owned, batch(value=bytes(size)))
    contents = [await node.read_all(owned) for owned in (small, large)]
    await node.offload_all()
    assert small.remote.find(0).pack_key == other.remote.find(0).pack_key != large.remote.find(0).pack_key
    node = await take_over()
    assert await node.read_all(await node.open("small")) == contents[0]
    assert node.store.get_count == 1
    assert await node.read_all(await node.open("large")) == contents[1]


@pytest.mark.usefixtures("object_wal")
async def test_linked_segments_keep_their_wal_objects_instead_of_copying_them(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await take_over()
    owned = await node.open(config=replace(CACHE, segment_bytes=25_000))

    def append() -> None:
        owned.partition.append(batch(value=bytes(10_000)))

    # The first object spans a segment roll and an offload, and is closed by its size.
    with monkeypatch.context() as patch:
        patch.setattr(wal, "OBJECT_LINGER_S", 600)
        patch.setattr(wal, "MAX_OBJECT_BYTES", 40_000)
        for _ in range(3):
            append()
        wait_committed = node.wal.wait_committed
        patch.setattr(node.wal, "wait_committed", lambda *arguments: append() or wait_committed(*arguments))
        await node.offloader.offload([owned])
    await node.append(owned, batch(value=bytes(1000)))
    await node.offload_all()
    assert [segment.end_offset for segment in owned.remote] == [2, 3, 5]
    assert owned.remote.find(0).pack_key == owned.remote.find(2).pack_key
    assert node.offloader.uploaded_bytes < 1000 and await node.count_wal_rows() == 0
    assert not plan_merges(list(owned.remote), CACHE, (), (), packs.LARGE_SEGMENT_BYTES)
    assert not await node.database.find_shared_segments([owned.id.topic_id], 0, 10)

    content, node = read_all(owned.partition.log), await take_over()
    owned = await node.open()
    assert await node.read_all(owned) == content
    monkeypatch.setattr(database, "MAX_MARKED_OBJECTS", 2)
    for start_offset, wal_object_count in [(3, 0), (5, 2)]:
        await node.database.advance_log_starts({owned.id: start_offset})
        await node.database.mark_garbage()
        assert sum(key.startswith("wal/") for key in await node.database.list_garbage(0, 10)) == wal_object_count


@pytest.mark.usefixtures("object_wal")
@pytest.mark.parametrize("obstacle", ["inline batch", "other topic", "small chunks", "compaction"])
async def test_other_segments_are_uploaded(take_over: TakeOver, monkeypatch: pytest.MonkeyPatch, obstacle: str) -> None:
    node, policy = await take_over(), "compact" if obstacle == "compaction" else "delete"
    owned, other = await node.open(config=LogConfig(is_cache=True, cleanup_policy={policy})), await node.open("other")
    if obstacle == "small chunks":
        monkeypatch.setattr(packs, "MIN_LINKED_CHUNK_BYTES", 2000)
    for index in range(3):
        is_inline = (obstacle, index) == ("inline batch", 1)
        monkeypatch.setattr(wal.InlineBudget, "admit", lambda *_, result=is_inline, **__: result)
        if (obstacle, index) == ("other topic", 1):
            other.partition.append(batch())
        await node.append(owned, batch(value=bytes(1000)))
    await node.offloader.offload([owned])
    assert node.offloader.uploaded_bytes > 3000


@pytest.mark.parametrize(("min_idle_s", "is_parallel"), [(0, False), (600, True)])
async def test_only_offloads_that_fall_behind_upload_in_parallel(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch, min_idle_s: float, is_parallel: bool
) -> None:
    monkeypatch.setattr(offloader, "MIN_IDLE_S", min_idle_s)
    monkeypatch.setattr(packs, "LARGE_SEGMENT_BYTES", 1)
    node = await take_over()
    stored_counts: list[int] = []

    async def count_stored_packs() -> None:
        stored_counts.append(node.store.put_count)

    node.store.before_put = count_stored_packs
    for topic in "abc":
        await node.append(await node.open(topic), batch())
    await node.offload_all()
    assert stored_counts == ([0, 0, 0] if is_parallel else [0, 1, 2])


@pytest.mark.parametrize("reason", ["move", "disk space", "WAL size"])
async def test_an_offload_continues_in_parallel_once_it_is_urgent(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch, reason: str
) -> None:
    monkeypatch.setattr(offloader, "MIN_IDLE_S", 0)
    monkeypatch.setattr(packs, "LARGE_SEGMENT_BYTES", 1)
    node = await take_over()
    stored_counts: list[int] = []
    moves: list[asyncio.Task[None]] = []

    async def become_urgent() -> None:
        stored_counts.append(node.store.put_count)
        if len(stored_counts) > 1:
            return
        if reason == "move":
            moves.append(asyncio.create_task(node.offloader.offload(node.context.owned.values())))
        elif reason == "disk space":
            node.offloader.free_space()
        else:
            monkeypatch.setattr(type(node.wal.capacity), "max_bytes", 2 * node.wal.capacity.size_bytes)

    node.store.before_put = become_urgent
    for topic in "abc":
        await node.append(await node.open(topic), batch())
    await node.offload_all()
    await asyncio.gather(*moves)
    assert stored_counts == [0, 1, 1]


async def test_wal_is_kept_while_the_store_is_down(take_over: TakeOver) -> None:
    async def fail() -> None:
        raise RemoteStorageError("down")

    node = await take_over()
    owned = await node.open()
    await node.append(owned, batch())
    node.store.before_put = fail
    node.offloader.request()
    await wait_until(lambda: node.offloader.failure_count >= 2)
    assert run_retention(owned.partition.log, NOW) == 0
    assert await node.count_wal_rows() == 1
    node.store.before_put = None
    await wait_until(lambda: owned.offloaded_offset == 1)
    assert await node.count_wal_rows() == 0


@pytest.mark.parametrize("is_periodic_round_older", [True, False])
async def test_concurrent_rounds_register_each_record_once(take_over: TakeOver, is_periodic_round_older: bool) -> None:
    node = await take_over()
    moved, other = await node.open("moved"), await node.open("other")
    gates: list[asyncio.Event] = []

    async def wait_at_gate() -> None:
        gates.append(asyncio.Event())
        if len(gates) <= 2:
            await gates[-1].wait()

    node.store.before_put = wait_at_gate
    await node.append(other, batch())
    rounds = []
    for is_periodic in (is_periodic_round_older, not is_periodic_round_older):
        await node.append(moved, batch())
        if is_periodic:
            node.offloader.request()
        else:
            rounds.append(asyncio.ensure_future(node.offloader.offload([moved])))
        count = len(gates)
        await wait_until(lambda: len(gates) > count)  # noqa: B023
    gates[is_periodic_round_older].set()
    await rounds[0]  # without waiting for the periodic round
    assert (moved.offloaded_offset, await node.count_wal_rows()) == (1 + is_periodic_round_older, 3)
    gates[not is_periodic_round_older].set()
    await wait_until(lambda: (moved.offloaded_offset, other.offloaded_offset) == (2, 1))
    content = await node.read_all(moved)
    node = await take_over()
    assert await node.read_all(await node.open("moved")) == content


async def test_a_move_does_not_repeat_the_upload_of_a_periodic_round(take_over: TakeOver) -> None:
    node, gate, uploads = await take_over(), asyncio.Event(), []
    moved = await node.open()
    await node.append(moved, batch())
    node.store.before_put = lambda: uploads.append(None) or gate.wait()
    node.offloader.request()
    await wait_until(lambda: uploads)
    move = asyncio.ensure_future(node.offloader.offload([moved]))
    await node.append(moved, batch())  # meanwhile, the move starts
    gate.set()
    await move
    assert (moved.offloaded_offset, len(uploads)) == (2, 2)


async def test_a_topic_that_is_deleted_during_the_upload_is_skipped(take_over: TakeOver) -> None:
    async def delete() -> None:
        node.host.delete("deleted")

    node = await take_over()
    deleted, kept = await node.open("deleted"), await node.open("kept")
    for owned in (deleted, kept):
        await node.append(owned, batch())
    node.store.before_put = delete
    await node.offload_all()
    assert (deleted.offloaded_offset, kept.offloaded_offset, await node.count_wal_rows()) == (0, 1, 0)


async def test_a_damaged_segment_ends_the_writer_and_the_wal_has_the_records(take_over: TakeOver) -> None:
    node = await take_over()
    owned = await node.open()
    await node.append(owned, batch())
    content = await node.read_all(owned)
    (path,) = Path(owned.partition.log.path).glob("*.log")  # noqa: ASYNC240
    path.write_bytes(content[:-2] + b"xx")
    node.offloader.request()
    await wait_until(lambda: node.failures)
    assert isinstance(node.failures[0], CorruptRecord)
    node = await take_over()
    assert await node.read_all(await node.open()) == content


async def test_an_offline_directory_is_not_reported_again_by_an_offload(take_over: TakeOver) -> None:
    node = await take_over()
    owned = await node.open()
    await node.append(owned, batch())
    node.host.manager.handle_storage_failure(StorageFailure("not responding", owned.partition.log.path))
    with pytest.raises(BrokerStopping):
        await node.offloader.offload([owned])
    assert not node.failures


async def test_a_lost_write_to_a_transaction_index_is_not_offloaded(take_over: TakeOver) -> None:
    node = await take_over()
    owned = await node.open()
    await node.append(owned, batch(producer_id=7, producer_epoch=0, base_sequence=0, is_transactional=True))
    marker = build_marker(is_abort=True, timestamp=NOW, producer_id=7, producer_epoch=0, coordinator_epoch=0)
    await node.append(owned, marker, AppendOrigin.COORDINATOR)
    (path,) = Path(owned.partition.log.path).glob("*.txnindex")  # noqa: ASYNC240
    path.write_bytes(bytes(path.stat().st_size))
    node.offloader.request()
    await wait_until(lambda: node.failures or owned.offloaded_offset)
    assert [type(failure) for failure in node.failures] == [CorruptRecord]
    node = await take_over()
    owned = await node.open()
    await node.offload_all()
    assert (await node.read_remote(owned, 0))[1] == [(7, 0)]


async def test_inner_ranges_and_buffers_can_replace_segments(take_over: TakeOver) -> None:
    node = await take_over()
    owned = await node.open()
    for _ in range(12):
        await node.append(owned, batch(2))
    await node.offloader.offload([owned])
    log = owned.partition.log
    content = read_all(log)
    head = MemoryUpload(content[: len(content) // 6], OffsetRange(0, 4), log.epoch_entries(), NOW)
    planned = [
        PlannedSegment(owned.id, head),
        *plan_segments(owned.id, log, 4, 10),
        *plan_segments(owned.id, log, 10, 24),
    ]
    async with upload_segments(node.context, planned) as uploaded:
        await node.database.replace_segments(objects=uploaded.objects, removed=owned.remote, added=uploaded.segments)
    node = await take_over()
    owned = await node.open()
    assert [segment.base_offset for segment in owned.remote][:3] == [0, 4, 10]
    assert await node.read_all(owned) == content


async def test_very_large_batch_is_offloaded_as_soon_as_it_is_committed(
    take_over: TakeOver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct_writes, "MAX_INLINE_WRITE_BYTES", 0)
    node = await take_over()  # it never runs a deferred write, like a broker whose executor is busy
    owned = await node.open()
    result = await node.append(owned, bytes(batch(3)))
    await node.offload_all()
    node = await take_over()
    assert await node.read_all(await node.open()) == result.batch


async def test_successor_inherits_idle_times_but_no_expired_producers(take_over: TakeOver) -> None:
    node, count = await take_over(), 2 * offloader.MAX_INLINE_PRODUCERS
    owned = await node.open(config=replace(CACHE, segment_bytes=1 << 30))
    for producer_id in range(count):
        owned.partition.append(bytearray(batch(producer_id=producer_id, producer_epoch=0, base_sequence=0)))
    log, used_ms = owned.partition.log, node.host.clock.now_ms()
    log.save_producer_times()
    await node.offloader.offload([owned])
    assert log.producer_state.expire_early(0, used_ms + 1, used_ms + 1)
    await node.offloader.offload([owned])
    state = (await (await take_over()).open()).partition.log.producer_state
    assert state.list_ids() == list(range(1, count))
    assert state.find_idle_since_ms(1, used_ms + 60_000) == used_ms
