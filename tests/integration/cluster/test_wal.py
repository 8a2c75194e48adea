"""The write-ahead log on a real PostgreSQL: nothing is acknowledged or visible before a successor could replay it."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import ClusterDatabase, WalRow
from odradek.broker.cluster.errors import WriterFenced
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.wal import limits as wal_limits
from odradek.broker.cluster.wal import log as wal_module
from odradek.broker.cluster.wal import reader as wal_reader
from odradek.broker.cluster.wal.format import decode_directory
from odradek.broker.cluster.wal.log import WriteAheadLog
from odradek.broker.cluster.wal.reader import CorruptWal, read_wal
from odradek.broker.cluster.writer import Writer
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.broker.partition.acknowledgement import PENDING
from odradek.broker.partition.errors import NotEnoughReplicas, NotLeader, UnknownPartition
from odradek.broker.partition.partition import Partition, TransactionMarker
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import ClusterConfig, LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.storage.errors import RemoteStorageError
from odradek.storage.remote.metadata import ObjectRange, TopicIdPartition
from odradek.storage.types import AppendOrigin
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches
from tests.support.harnesses.partition_host import OTHER_ID, PartitionHost
from tests.support.harnesses.produce_pipeline import ProducePeer, ProduceServer, produce, read_values
from tests.support.runner.waiting import wait_until
from tests.support.services.postgres import Postgres
from tests.support.sim.logs import read_all


class GatedStore(ObjectStore):
    """While `is_gated`, each upload waits for the test to complete or fail its future in `uploads`."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self.is_gated = False
        self.uploads: list[asyncio.Future[None]] = []
        self.reads: list[ObjectRange] = []
        self.failing_read_count = 0

    async def put(self, key: str, data: bytes) -> None:
        if self.is_gated:
            self.uploads.append(asyncio.get_running_loop().create_future())
            await self.uploads[-1]
        await super().put(key, data)

    async def get_range(self, location: ObjectRange) -> memoryview:
        if self.failing_read_count:
            self.failing_read_count -= 1
            raise RemoteStorageError("injected")
        self.reads.append(location)
        return await super().get_range(location)


class Leader:
    """Partitions and the Produce handler on a WAL, which reaches PostgreSQL through `proxy`."""

    def __init__(self, directory: Path, postgres: Postgres, proxy: TcpProxy, **settings: int) -> None:
        self.proxy = proxy
        self.database_name = postgres.create_database()
        url = postgres.url(self.database_name).replace(f":{postgres.port}/", f":{proxy.port}/")
        self.host = PartitionHost(directory / "logs")
        self.server = ProduceServer(self.host)
        self.store_path = directory / "store"
        self.store_path.mkdir()
        self.store = GatedStore(f"file://{self.store_path}")
        self.failures: list[BaseException] = []
        self.writer = Writer(7, 1, lambda _: None)
        self.database = ClusterDatabase(url, self.writer)
        tasks = TaskOwner("test", self.failures.append)
        config = ClusterConfig(store_url=self.store.url, **settings)
        self.context = ClusterContext(
            config, self.writer, self.database, self.store, self.host.executors, tasks, self.host.image
        )
        self.offload_requests: list[int] = []  # the committed sequence at each
        self.wal: WriteAheadLog = WriteAheadLog(
            self.context, lambda: self.offload_requests.append(self.wal.committed_sequence)
        )

    async def start(self) -> None:
        await ensure_schema(self.database.catalog_connection, "cluster")
        await self.database.register(6_000)
        await self.store.claim("cluster")
        self.wal.start()

    async def close(self) -> None:
        await self.server.close()
        await self.wal.close()
        await self.context.tasks.close()
        await self.store.close()
        self.database.close()
        self.host.executors.close()
        assert not self.failures

    def create(self, topic: str, config: LogConfig | None = None) -> Partition:
        partition = self.host.create(topic, config=config)
        self.wal.attach(TopicIdPartition(partition.topic_id, topic, 0), partition)
        return partition

    def send(self, *requests: bytes) -> ProducePeer:
        peer = self.server.connect()
        peer.queue(*requests)
        peer.write()
        return peer

    async def read_rows(self) -> list[WalRow]:
        return await self.database.read_wal(self.writer.id, 0, 1 << 30)

    async def replay(self, offsets: dict[Partition, int]) -> dict[Partition, bytes]:
        partitions = {partition.topic_id: partition for partition in offsets}
        wanted = {(partition.topic_id, 0): offset for partition, offset in offsets.items()}
        replayed: dict[Partition, bytes] = defaultdict(bytes)
        async for entry in read_wal(self.context, self.writer.id, wanted):
            assert entry.base_offset == batches.parse(bytes(entry.data))[0].base_offset
            replayed[partitions[entry.topic_id]] += entry.data
        return replayed

    async def check_replay(self, *partitions: Partition) -> None:
        """Wait for all commits, and check that the WAL holds exactly the local logs."""
        for partition in partitions:
            await self.wal.wait_committed(partition, partition.log.log_end_offset)
            assert partition.log.high_watermark == partition.log.log_end_offset
        assert await self.replay(dict.fromkeys(partitions, 0)) == {p: read_all(p.log) for p in partitions}
        assert self.wal.capacity.uncommitted_bytes == 0


Start = Callable[..., Awaitable[Leader]]


@pytest.fixture
async def start(tmp_path: Path, postgres: Postgres, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Start]:
    monkeypatch.setattr(wal_module, "UPLOAD_TIMEOUT_S", 600)
    monkeypatch.setattr(wal_limits, "MAX_PAUSE_S", 600)
    async with AsyncExitStack() as stack:

        async def start_leader(server: Postgres = postgres, **config: int) -> Leader:
            leader = Leader(tmp_path, server, stack.enter_context(TcpProxy(server.port)), **config)
            stack.push_async_callback(leader.close)
            await leader.start()
            return leader

        yield start_leader


async def results(peer: ProducePeer, count: int) -> list[tuple[int, int]]:
    await wait_until(lambda: peer.read() or len(peer.results) >= count)
    return peer.results


async def test_acknowledgements_and_the_high_watermark_wait_for_the_commit_only(start: Start) -> None:
    leader = await start()
    partition = leader.create("t", LogConfig(flush_messages=1))
    leader.proxy.blackhole()
    idempotent = produce("t", acks=1, producer_id=5, producer_epoch=0, base_sequence=0)
    peers = [leader.send(request) for request in (idempotent, idempotent, produce("t"))]
    await wait_until(lambda: partition.stats.produce_requests == 3)
    waits = [
        asyncio.ensure_future(wait) for wait in (partition.acknowledgement.sync(), partition.acknowledgement.wait(1))
    ]
    partition.maybe_increment_high_watermark()
    for peer in peers:
        await peer.exchange()
    assert not any(wait.done() for wait in waits)
    assert partition.log.high_watermark == 0 and not any(peer.results for peer in peers)

    leader.proxy.heal()
    original, duplicate, other = [await results(peer, 1) for peer in peers]
    assert original == duplicate and sorted(original + other) == [(0, 0), (0, 1)]
    await asyncio.gather(*waits)
    await leader.check_replay(partition)
    assert leader.host.recording_disk.requests == []


@pytest.mark.parametrize("inline_bytes_per_second", [0, 8_000_000])
async def test_the_wal_holds_the_stamped_bytes_of_every_origin(start: Start, inline_bytes_per_second: int) -> None:
    leader = await start(inline_bytes_per_second=inline_bytes_per_second)
    plain = leader.create("plain")
    rewritten = leader.create("rewritten", LogConfig(compression_type="gzip", message_timestamp_type="LogAppendTime"))
    for partition in (plain, rewritten):
        partition.append(batches.from_values("immutable", "batch"))
        reused = bytearray(batches.from_values("reused"))
        partition.append(memoryview(reused), origin=AppendOrigin.COORDINATOR)
        reused[:] = bytes(len(reused))
        partition.append_marker(TransactionMarker(5, 0, False, 0, 1))
    await leader.check_replay(plain, rewritten)
    (row,) = await leader.read_rows()
    assert [(entry.base_offset, entry.end_offset) for entry in decode_directory(row.directory)] == [(0, 4), (0, 4)]
    assert bool(row.payload) == bool(inline_bytes_per_second) != bool(row.object_keys)
    tail = b"".join(batch.raw for batch in batches.parse(read_all(plain.log))[1:])
    assert await leader.replay({plain: 2, rewritten: 4}) == {plain: tail}


async def test_a_row_holds_one_mebibyte_or_one_larger_batch(start: Start) -> None:
    leader = await start()
    first, second = (leader.create(topic, LogConfig(max_message_bytes=1 << 21)) for topic in "ab")
    for partition, size in [
        (first, 400_000),
        (second, 400_000),
        (first, 1_500_000),
        (first, 600_000),
        (first, 600_000),
    ]:
        partition.append(batches.of_size(size))
    await leader.check_replay(first, second)
    assert [len(row.payload) for row in await leader.read_rows()] == [800_000, 1_500_000, 600_000, 600_000]


async def test_queued_appends_succeed_after_a_demotion(start: Start) -> None:
    leader = await start()
    partition = leader.create("t")
    leader.proxy.blackhole()
    peer = leader.send(produce("t"), produce("t", acks=1))
    await wait_until(lambda: partition.log.log_end_offset == 2)
    leader.host.set_leader("t", OTHER_ID, 1, (OTHER_ID,))
    await peer.exchange(produce("t"))
    leader.proxy.heal()
    await leader.wal.wait_committed(partition, 2)
    leader.wal.detach(partition)
    assert await results(peer, 3) == [(0, 0), (0, 1), (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1)]


async def test_appends_fail_once_the_writer_is_fenced(start: Start) -> None:
    leader = await start()
    partition = leader.create("t")
    assert await leader.database.fence(leader.writer.id, None)
    assert await results(leader.send(produce("t", acks=1)), 1) == [(ErrorCode.NOT_LEADER_OR_FOLLOWER, -1)]
    with pytest.raises(WriterFenced):
        await leader.wal.wait_committed(partition, 1)
    with pytest.raises(NotLeader):
        partition.append_marker(TransactionMarker(5, 0, False, 0, 1))
    assert (partition.log.high_watermark, partition.log.log_end_offset) == (0, 1)
    assert isinstance(leader.writer.failure, WriterFenced)


@pytest.mark.parametrize("inline_bytes_per_second", [0, 8_000_000])
async def test_a_deleted_topic_is_not_committed(start: Start, inline_bytes_per_second: int) -> None:
    leader = await start(inline_bytes_per_second=inline_bytes_per_second)
    deleted, kept = leader.create("deleted"), leader.create("kept")
    for partition in (deleted, kept):
        partition.append(batches.from_values("v"))
    leader.host.delete("deleted")
    leader.wal.detach(deleted)
    with pytest.raises(UnknownPartition):
        await leader.wal.wait_committed(deleted, 1)
    await leader.check_replay(kept)
    assert not await leader.replay({deleted: 0})


@pytest.mark.parametrize("inline_bytes_per_second", [0, 8_000_000])
async def test_a_commit_with_lost_replies_is_stored_once(start: Start, inline_bytes_per_second: int) -> None:
    leader = await start(inline_bytes_per_second=inline_bytes_per_second)
    partition = leader.create("t")
    leader.proxy.lose_replies(partition.topic_id, count=3)
    assert await results(leader.send(produce("t"), produce("t")), 2) == [(0, 0), (0, 1)]
    assert leader.proxy.lost_reply_count == 3
    await leader.check_replay(partition)


@pytest.fixture
def own_postgres() -> Iterator[Postgres]:
    server = Postgres()
    try:
        server.start()
        yield server
    finally:
        server.close()


async def test_a_cancelled_wait_for_the_standby_is_not_a_commit(own_postgres: Postgres, start: Start) -> None:
    leader = await start(own_postgres)
    partition = leader.create("t")

    def require_standby(name: str) -> None:
        own_postgres.query(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
        own_postgres.query("SELECT pg_reload_conf()")

    async def find_waiting() -> list[list[str]]:
        # Running psql on the event loop would delay each step of the broker's reconnection until it times out.
        statement = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        return await asyncio.to_thread(own_postgres.query, statement)

    require_standby("missing")
    while not (waiting := await find_waiting()):  # the setting takes effect asynchronously
        if partition.log.high_watermark == partition.log.log_end_offset:
            partition.append(batches.from_values("v"))
        await asyncio.sleep(0.01)
    end_offset = partition.log.log_end_offset
    own_postgres.query(f"SELECT pg_cancel_backend({waiting[0][0]})")
    async with asyncio.timeout(60):
        while await find_waiting() in ([], waiting):  # until the commit is repeated on a new connection
            assert partition.acknowledgement.check(end_offset, 1) == PENDING
    assert partition.acknowledgement.check(end_offset, 1) == PENDING and partition.log.high_watermark < end_offset
    assert own_postgres.query("SELECT count(*) FROM odradek.wal", leader.database_name) == [[str(end_offset)]]
    require_standby("")
    await leader.check_replay(partition)


# --- limits ---


@pytest.mark.parametrize("limit", ["bytes", "batches"])
async def test_producers_wait_for_an_offload(start: Start, monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    if limit == "batches":
        monkeypatch.setattr(wal_limits, "OFFLOAD_BATCHES", 2)
    leader = await start(offload_bytes=2_000 if limit == "bytes" else 1 << 30)
    partition, requests = leader.create("t"), leader.offload_requests
    values = [b"%01000d" % number for number in range(10)]
    peer = leader.send(*(produce("t", value=value) for value in values))
    await results(peer, 8)
    partition.append_marker(TransactionMarker(5, 0, False, 0, 1))
    await partition.acknowledgement.sync()
    await peer.exchange()
    assert (len(peer.results), partition.log.log_end_offset, len(requests)) == (8, 9, 1)

    leader.wal.on_trimmed(leader.wal.committed_sequence)
    assert await results(peer, 10) == [(0, offset) for offset in (*range(8), 9, 10)]
    assert len(requests) == 2 and leader.wal.capacity.batch_count == 2


async def test_memory_is_bounded_while_the_database_is_down(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_limits, "MAX_UNCOMMITTED_BYTES", 3_000)
    monkeypatch.setattr(wal_limits, "RESERVE_BYTES", 1_000)
    monkeypatch.setattr(wal_limits, "MAX_PAUSE_S", 0.05)
    leader = await start()
    partition = leader.create("t")
    leader.proxy.reset(refuse=True)
    leader.send(*[produce("t", value=bytes(1_000), acks=0)] * 10)
    await wait_until(lambda: leader.wal.capacity.is_full)
    first, second = (produce("t", value=b"%d" % n, producer_id=5, producer_epoch=0, base_sequence=n) for n in (0, 1))
    assert await results(leader.send(first), 1) == [(ErrorCode.NOT_ENOUGH_REPLICAS, -1)]
    assert partition.log.log_end_offset == 3
    partition.append(batches.of_size(1_000), origin=AppendOrigin.COORDINATOR)
    with pytest.raises(NotEnoughReplicas):
        partition.append(batches.of_size(1_000), origin=AppendOrigin.COORDINATOR)

    leader.proxy.heal()
    await partition.acknowledgement.sync()
    outcomes = await results(leader.send(second, first, second), 3)
    assert [code for code, _ in outcomes] == [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, 0, 0]
    assert read_values(partition.log)[-2:] == [b"0", b"1"]


def test_the_busiest_partitions_leave_the_inline_budget() -> None:
    budget, inline_bytes = wal_limits.InlineBudget(100_000), defaultdict(int)
    for tick in range(300):
        sizes = {"busy": 5_000 if tick < 200 else 100, "medium": 500, "quiet": 10, "internal": 100}
        for name, size in sizes.items():
            if budget.admit(name, size, tick / 100, is_forced=name == "internal"):
                inline_bytes[tick // 100, name] += size
    assert sum(inline_bytes[0, name] for name in sizes) < 125_000
    assert (inline_bytes[0, "quiet"], inline_bytes[0, "internal"]) == (1_000, 10_000)
    assert (inline_bytes[1, "busy"], inline_bytes[1, "medium"]) == (0, 50_000)
    assert budget.admit("busy", 100, 3.0, is_forced=False)


# --- objects ---


async def test_a_pending_upload_delays_only_its_own_partitions(start: Start) -> None:
    leader = await start(inline_bytes_per_second=0)
    slow, fast, internal = (leader.create(topic) for topic in ("slow", "fast", CONSUMER_OFFSETS))
    leader.store.is_gated = True
    for count, partition in enumerate((slow, slow, fast), 1):
        partition.append(batches.from_values("v"))
        await wait_until(lambda count=count: len(leader.store.uploads) == count)
        internal.append(batches.from_values("v"))
        await internal.acknowledgement.sync()
        if count > 1:
            leader.store.uploads[-1].set_result(None)
    await fast.acknowledgement.sync()
    await wait_until(lambda: leader.wal.upload_seconds.count == 2)
    assert slow.log.high_watermark == 0 and leader.writer.object_floor == 0
    leader.store.uploads[0].set_result(None)
    await leader.check_replay(slow, fast, internal)
    assert [len(row.object_keys) for row in await leader.read_rows()] == [0, 0, 0, 1, 2]
    assert leader.writer.object_floor == 3


@pytest.mark.parametrize("has_failed", [False, True])
async def test_an_object_stays_open_while_the_store_is_busy(
    start: Start, monkeypatch: pytest.MonkeyPatch, has_failed: bool
) -> None:
    monkeypatch.setattr(wal_module, "OBJECT_LINGER_S", 0)
    leader = await start(inline_bytes_per_second=0)
    partitions = [leader.create(topic) for topic in "abcd"]
    internal, uploads = leader.create(CONSUMER_OFFSETS), leader.store.uploads
    leader.store.is_gated = True
    for partition in partitions:
        for each in (partition, internal):
            each.append(batches.from_values("v"))
        await internal.acknowledgement.sync()  # the linger ends meanwhile
    assert len(uploads) == 2
    if has_failed:
        uploads[0].set_exception(RemoteStorageError("injected"))
    else:
        uploads[0].set_result(None)
        await wait_until(lambda: len(uploads) == 3)
        uploads[2].set_result(None)
    for partition in (partitions[0], *partitions[2:]):
        await partition.acknowledgement.sync()
    uploads[1].set_result(None)
    await leader.check_replay(*partitions)
    assert len(uploads) == (2 if has_failed else 3)


async def test_a_full_object_is_uploaded_at_once(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal_module, "OBJECT_LINGER_S", 600)
    leader = await start(inline_bytes_per_second=0)
    wanted, other = leader.create("wanted"), leader.create("other")
    for partition in (wanted, other) * 8:
        partition.append(batches.of_size(512 * 1024))
    await wanted.acknowledgement.sync()
    leader.store.failing_read_count = 3
    assert await leader.replay({wanted: 0}) == {wanted: read_all(wanted.log)}
    assert [read.size for read in leader.store.reads] == [4 << 20]


@pytest.mark.parametrize("is_slow", [False, True])
async def test_a_failed_upload_falls_back_to_inline(
    start: Start, monkeypatch: pytest.MonkeyPatch, is_slow: bool
) -> None:
    monkeypatch.setattr(wal_module, "UPLOAD_BACKOFF_S", 600)
    if is_slow:
        monkeypatch.setattr(wal_module, "UPLOAD_TIMEOUT_S", 0.05)
    leader = await start(inline_bytes_per_second=0)
    partition = leader.create("t")
    leader.store.is_gated = True
    partition.append(batches.from_values("v"))
    await wait_until(lambda: leader.store.uploads)
    if not is_slow:
        leader.store.uploads[0].set_exception(RemoteStorageError("injected"))
    await partition.acknowledgement.sync()
    partition.append(batches.from_values("v"))
    await leader.check_replay(partition)
    assert (len(leader.store.uploads), leader.wal.object_bytes) == (1, 0)
    await wait_until(lambda: leader.writer.object_floor == 1)


@pytest.mark.parametrize("seed", range(3))
async def test_order_survives_random_faults(start: Start, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(wal_module, "OBJECT_LINGER_S", 0.005)
    monkeypatch.setattr(wal_module, "UPLOAD_BACKOFF_S", 0)
    monkeypatch.setattr(wal_reader, "PAGE_BYTES", 2_000)
    rng = random.Random(seed)
    monkeypatch.setattr(wal_limits.InlineBudget, "admit", lambda *_, is_forced: is_forced or rng.random() < 0.7)
    leader = await start()
    partitions = [leader.create(topic) for topic in "abcde"]
    leader.store.is_gated = True
    for number in range(400):
        partitions[number if number < 5 else rng.randrange(5)].append(batches.from_values(str(number)))
        pending = [upload for upload in leader.store.uploads if not upload.done()]
        if pending and rng.random() < 0.1:
            upload = rng.choice(pending)
            upload.set_result(None) if rng.random() < 0.8 else upload.set_exception(RemoteStorageError("injected"))
        if rng.random() < 0.01:
            leader.proxy.reset()
        await asyncio.sleep(rng.choice([0, 0.002]))
    leader.store.is_gated = False
    for upload in leader.store.uploads:
        if not upload.done():
            upload.set_result(None)
    await leader.check_replay(*partitions)


@pytest.mark.parametrize("damage", ["payload", "directory", "object", "missing object"])
async def test_damage_is_reported_for_its_partitions(start: Start, postgres: Postgres, damage: str) -> None:
    leader = await start(inline_bytes_per_second=0 if "object" in damage else 8_000_000)
    damaged, intact = leader.create("damaged"), leader.create("intact")
    for partition in (damaged, intact, damaged):
        partition.append(batches.from_values("v"))
        await partition.acknowledgement.sync()
    path = leader.store_path / "wal" / f"{leader.writer.id:016x}" / "0"
    if damage == "object":
        path.write_bytes(b"\1" + path.read_bytes()[1:])  # the base offset, which the batch's own CRC does not cover
    elif damage == "missing object":
        path.unlink()
    else:
        statement = f"UPDATE odradek.wal SET {damage} = set_byte({damage}, 30, 99) WHERE sequence = 1"
        postgres.query(statement, leader.database_name)
    wanted, replayed = {(partition.topic_id, 0): 0 for partition in (damaged, intact)}, []
    with pytest.raises(CorruptWal) as failure:
        async for entry in read_wal(leader.context, leader.writer.id, wanted):
            replayed.append((entry.topic_id, 0))
    assert replayed == ([] if damage == "directory" else [(intact.topic_id, 0)])
    assert failure.value.partitions == wanted.keys() - set(replayed)
