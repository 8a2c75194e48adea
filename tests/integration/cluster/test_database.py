"""The stored functions keep the ownership, fencing and garbage collection invariants on a real PostgreSQL."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from threading import get_ident
from unittest.mock import AsyncMock, Mock

import asyncpg
import pytest

from odradek.broker.cluster.connection import DatabaseConnection
from odradek.broker.cluster.connector import Connector
from odradek.broker.cluster.database import ClusterDatabase, OffloadedState
from odradek.broker.cluster.errors import (
    ClusterError,
    DatabaseRegressed,
    DatabaseUnavailable,
    PreconditionFailed,
    WriterFenced,
)
from odradek.broker.cluster.repair_requests import RepairRequestHandler
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.wal.format import DirectoryEntry, encode_directory
from odradek.broker.cluster.wal.reader import find_idle_partitions
from odradek.broker.cluster.writer import NewObject, Writer
from odradek.storage.remote import metadata
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition
from tests.support.runner.waiting import wait_until
from tests.support.services.postgres import Postgres

PARTITION = TopicIdPartition(b"t" * 16, "orders", 0)
Join = Callable[[int], Awaitable[ClusterDatabase]]


@pytest.fixture
async def join(postgres: Postgres) -> AsyncIterator[Join]:
    url, databases = postgres.url(postgres.create_database()), []

    async def register(node_id: int) -> ClusterDatabase:
        database = ClusterDatabase(url, Writer((1 << 62) + len(databases), node_id, lambda _: None))
        databases.append(database)
        assert (await ensure_schema(database.catalog_connection, f"cluster-{node_id}")).is_active
        await database.register(6_000)
        return database

    yield register
    for database in databases:
        database.close()


async def offload(database: ClusterDatabase, base: int, end: int, trim_sequence: int = 0) -> RemoteSegment:
    with database.writer.new_object("packs") as pack:
        segment_id = database.writer.next_segment_id()
        segment = RemoteSegment(PARTITION, segment_id, base, end, 7, ((1, base),), 90, 90, 10, 0, pack.key, b"aborts")
        await database.commit_offload(
            objects=[pack._replace(size=100)],
            segments=[segment],
            states=[OffloadedState(PARTITION, 1, end, b"state")],
            trim_sequence=trim_sequence,
        )
    return segment


async def collect_garbage(database: ClusterDatabase, delay_ms: int, max_count: int) -> list[str]:
    await database.mark_garbage()
    return await database.list_garbage(delay_ms, max_count)


async def test_a_node_id_has_one_live_writer(join: Join) -> None:
    first, other = await asyncio.gather(join(1), join(2))
    second = await join(1)
    assert await second.register(6_000) == first.writer.id
    await first.heartbeat(5)
    assert not await second.fence(first.writer.id, 0)
    assert await second.fence(first.writer.id, 1)
    assert await second.register(6_000) == second.writer.id
    assert {member.writer_id for member in (await other.heartbeat(5)).members} == {second.writer.id, other.writer.id}
    with pytest.raises(WriterFenced):
        await first.heartbeat(5)


async def test_a_successor_sees_exactly_the_acknowledged_commits(join: Join) -> None:
    successor = await join(0)
    for node_id in range(1, 11):
        zombie, acknowledged = await join(node_id), []

        async def commit(database: ClusterDatabase = zombie, acknowledged: list[int] = acknowledged) -> None:
            while True:
                await database.commit_wal(len(acknowledged) + 1, b"directory", bytes(50_000), ())
                acknowledged.append(len(acknowledged) + 1)

        await zombie.heartbeat(5)
        task = asyncio.ensure_future(commit())
        while len(acknowledged) < node_id:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert await successor.fence(zombie.writer.id, 1)
        with pytest.raises(WriterFenced):
            await task
        seen: list[int] = []
        while rows := await successor.read_wal(zombie.writer.id, len(seen), 120_000):
            assert len(rows) <= 3
            seen += [row.sequence for row in rows]
        assert seen[: len(acknowledged)] == acknowledged and len(seen) <= len(acknowledged) + 1  # one may be unknown


async def test_a_repeated_commit_is_stored_once_and_a_gap_is_fatal(join: Join) -> None:
    database, reader = await join(1), await join(2)
    for _ in range(2):
        await database.commit_wal(1, b"directory", b"payload", [NewObject("wal/a/0", 0, 5)])
    assert await reader.read_wal(database.writer.id, 0, 1) == [(1, b"directory", b"payload", ["wal/a/0"])]
    with pytest.raises(DatabaseRegressed):
        await database.commit_wal(3, b"", b"", ())


async def test_a_commit_reads_one_wal_row_even_if_it_was_planned_for_an_empty_table(join: Join) -> None:
    database = await join(1)
    connection = database.wal_connection
    await database.commit_wal(1, b"directory", b"payload", ())
    await connection.fetch("VACUUM ANALYZE odradek.wal")
    await connection.fetch("BEGIN")  # the statistics of a transaction are visible at once
    for sequence in range(2, 102):
        await database.commit_wal(sequence, b"directory", b"payload", ())
    query = "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'wal'"
    assert (await connection.fetch(query))[0][0] < 200


async def test_ownership_passes_only_by_release_or_fencing(join: Join) -> None:
    first, second, third = await join(1), await join(2), await join(3)
    assert await first.acquire_partitions({PARTITION: 1}, 0) == [PARTITION]
    assert await second.acquire_partitions({PARTITION: 2}, 0) == []
    with pytest.raises(PreconditionFailed):
        await first.release_partitions({PARTITION: 5})
    with pytest.raises(PreconditionFailed):
        await offload(second, 0, 5)
    segment = await offload(first, 0, 5)
    assert await first.append_metadata(b"a", 0, 3, b"batch") and await first.append_metadata(b"a", 0, 3, b"batch")
    assert not await second.append_metadata(b"b", 0, 1, b"other")
    assert await second.read_metadata(0, 10) == [b"batch"]
    await first.release_partitions({PARTITION: 5})
    assert await second.acquire_partitions({PARTITION: 2}, 0) == []  # it has seen less metadata than the first owner
    assert await second.acquire_partitions({PARTITION: 2}, 3) == [PARTITION]
    await third.fence(second.writer.id, None)
    assert await third.acquire_partitions({PARTITION: 3}, 3) == [PARTITION]
    sources = [second.writer.id, third.writer.id]
    assert await third.read_partitions([PARTITION]) == {PARTITION: (0, 5, b"state", sources, [segment])}


async def test_the_owner_loads_segments_in_pages(join: Join, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.cluster.database.SEGMENTS_PER_PAGE", 3)
    monkeypatch.setattr("odradek.storage.remote.metadata.decode_aborted_txns", lambda _: [])
    database, empty, deleted = await join(1), PARTITION._replace(partition=1), PARTITION._replace(partition=2)
    await database.acquire_partitions({PARTITION: 1, empty: 1}, 0)
    segments = [await offload(database, offset, offset + 2) for offset in range(0, 14, 2)]
    loaded = await database.load_partitions([empty, PARTITION, deleted])
    assert {key: (stored.state, list(stored.segments)) for key, stored in loaded.items()} == {
        PARTITION: (b"state", segments),
        empty: (None, []),
    }
    await (await join(2)).fence(database.writer.id, None)
    with pytest.raises(WriterFenced):  # a successor could merge segments across the end of a page
        await database.load_partitions([PARTITION])


async def test_reloading_a_repaired_catalog_decompresses_nothing_on_the_event_loop(
    join: Join, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metadata, "SEGMENTS_PER_BLOCK", 2)
    monkeypatch.setattr(metadata, "decode_aborted_txns", lambda _: [])
    database, decompress, threads = await join(1), metadata._decompress, set[int]()
    await database.acquire_partitions({PARTITION: 1}, 0)
    segments = [await offload(database, offset, offset + 1) for offset in range(9)]
    remote = metadata.RemoteLog([segments[0]._replace(size=1), *segments[1:-1], segments[-1]._replace(size=1)])
    remote.compress()
    monkeypatch.setattr(metadata, "_decompress", lambda block: threads.add(get_ident()) or decompress(block))
    owned, uploader = Mock(remote=remote), AsyncMock()
    context = Mock(
        database=database, owned={PARTITION: owned}, executors=Mock(run=lambda pool, call: asyncio.to_thread(call))
    )
    handler = RepairRequestHandler(context, AsyncMock(), uploader, Mock())
    assert await handler._handle(PARTITION, {segments[3].segment_id})
    assert get_ident() not in threads
    uploader.upload_if_cached.assert_awaited_once_with(owned, segments[3])
    assert (list(remote), len(remote), remote.size_bytes) == (segments, 9, 9 * segments[0].size)


async def test_a_damaged_wal_row_makes_no_partition_idle(join: Join) -> None:
    first, second, idle = await join(1), await join(2), PARTITION._replace(partition=1)
    await first.acquire_partitions({PARTITION: 1, idle: 1}, 0)
    await first.commit_wal(1, encode_directory([DirectoryEntry(PARTITION.topic_id, 0, 0, 1, 0, 0, 1, 0)]), b"x", ())
    await second.fence(first.writer.id, None)
    partitions, context = await second.acquire_partitions({PARTITION: 2, idle: 2}, 0), Mock(database=second)
    assert await find_idle_partitions(context, partitions) == {idle}
    await second.catalog_connection.fetch("UPDATE odradek.wal SET directory = directory || 'x'::bytea")
    assert await find_idle_partitions(context, partitions) == set()


async def test_garbage_is_what_no_partition_needs(join: Join) -> None:
    first, second = await join(1), await join(2)
    await first.acquire_partitions({PARTITION: 1}, 0)
    oldest = await offload(first, 0, 5)
    with first.writer.new_object("wal") as wal_object:
        await first.commit_wal(1, b"directory", b"", [wal_object])
    await second.fence(first.writer.id, None)
    await second.acquire_partitions({PARTITION: 2}, 0)
    assert await collect_garbage(second, 0, 10) == []
    newest = await offload(second, 5, 9)
    await second.advance_log_starts({PARTITION: 6})
    assert await collect_garbage(second, 3_600_000, 10) == []
    assert await collect_garbage(second, 2**63 - 1, 10) == []
    keys = await collect_garbage(second, 0, 10)
    assert set(keys) == {wal_object.key, oldest.pack_key}
    await second.forget_objects(keys)
    with pytest.raises(PreconditionFailed):
        await second.replace_segments(objects=[], removed=[oldest, newest], added=[])
    await second.delete_removed_topics([PARTITION.topic_id], 0)
    assert await collect_garbage(second, 0, 10) == []
    await second.delete_removed_topics([], 0)
    assert await collect_garbage(second, 0, 10) == [newest.pack_key]


async def test_an_object_below_the_floor_is_refused(join: Join) -> None:
    database = await join(1)
    with database.writer.new_object("wal") as abandoned:
        pass
    await database.heartbeat(5)
    with pytest.raises(PreconditionFailed):
        await database.commit_wal(1, b"", b"", [abandoned])


async def test_a_newer_schema_is_refused(join: Join) -> None:
    database = await join(1)
    await database.catalog_connection.fetch("UPDATE odradek.cluster SET schema_version = 99")
    with pytest.raises(ClusterError, match="version 99"):
        await join(2)


@pytest.mark.parametrize("condition", ["disk_full", "read_only_sql_transaction"])
async def test_a_commit_waits_while_the_database_cannot_write(join: Join, condition: str) -> None:
    database, operator = await join(1), await join(2)
    for statement in (
        f"CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE {condition}; END $$",
        "CREATE TRIGGER reject BEFORE INSERT ON odradek.wal EXECUTE FUNCTION reject()",
    ):
        await operator.catalog_connection.fetch(statement)
    commit = asyncio.ensure_future(database.commit_wal(1, b"directory", b"payload", ()))
    await wait_until(lambda: database.wal_connection.failure_count >= 2 or commit.done())
    assert not commit.done() and database.wal_connection.last_sqlstate in ("53100", "25006")
    await operator.catalog_connection.fetch("DROP TRIGGER reject ON odradek.wal")
    await commit
    assert await operator.read_wal(database.writer.id, 0, 100) == [(1, b"directory", b"payload", [])]


async def test_only_a_wraparound_warning_leaves_the_outcome_known(
    postgres: Postgres, caplog: pytest.LogCaptureFixture
) -> None:
    connection = DatabaseConnection(Connector(postgres.url()), "test")

    async def warn_of_wraparound(session: asyncpg.Connection) -> int:
        fields = {"V": "WARNING", "C": "01000", "M": "Datenbank muss gevacuumt werden", "R": "GetNewTransactionId"}
        session._process_log_message(fields, "")
        return int(await session.fetchval("SELECT 1"))

    try:
        assert [await connection.run(warn_of_wraparound) for _ in range(2)] == [1, 1]
        assert caplog.text.count("gevacuumt") == 1
        with pytest.raises(DatabaseUnavailable, match="other"):
            await connection.fetch_once("DO $$ BEGIN RAISE WARNING 'other'; END $$")
    finally:
        connection.close()


async def test_fencing_waits_for_a_session_that_it_may_not_terminate(join: Join) -> None:
    victim, successor = await join(1), await join(2)
    await successor.metadata_connection.fetch("SET ROLE pg_write_all_data")
    for privileges in ("ALL ON SCHEMA odradek", "ALL ON ALL TABLES IN SCHEMA odradek"):
        await victim.catalog_connection.fetch(f"GRANT {privileges} TO pg_write_all_data")
    await victim.wal_connection.fetch("BEGIN")
    await victim.commit_wal(1, b"directory", b"payload", ())
    fence = asyncio.ensure_future(successor.fence(victim.writer.id, None))
    waiting = "SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
    while not fence.done() and not await victim.catalog_connection.fetch(waiting):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await victim.wal_connection.fetch_once("COMMIT")
    assert await fence
    assert len(await successor.read_wal(victim.writer.id, 0, 100)) == 1


async def test_probe_leaves_no_row_and_heartbeats_publish_its_outcome(join: Join) -> None:
    observer, peer = await join(1), await join(2)
    await peer.probe()
    await peer.commit_wal(1, b"directory", b"payload", ())
    await peer.probe()
    assert [row[0] for row in await peer.catalog_connection.fetch("SELECT sequence FROM odradek.wal")] == [1]
    observer.writer.is_failing, peer.writer.passed_probe_count = True, 2
    await peer.heartbeat(60)
    members = (await observer.heartbeat(60)).members
    assert {m.node_id: (m.is_failing, m.passed_probe_count) for m in members} == {1: (True, 0), 2: (False, 2)}


@pytest.mark.parametrize(
    "read",
    [
        lambda db: db.read_wal(1, 0, 1000),
        lambda db: db.load_partitions([PARTITION]),
        lambda db: db.list_source_writers([PARTITION]),
    ],
    ids=["wal", "partitions", "sources"],
)
async def test_a_takeover_does_not_trust_a_server_that_cannot_commit(
    join: Join, read: Callable[[ClusterDatabase], Awaitable[object]]
) -> None:
    """Such a server may be a former primary, on which a WAL ends early and a new partition seems to be deleted."""
    database, blocker = await join(1), (await join(2)).metadata_connection
    await blocker.fetch("BEGIN")
    await blocker.fetch("SELECT FROM odradek.cluster FOR UPDATE")
    reading = asyncio.ensure_future(read(database))
    is_blocking = "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    while not await blocker.fetch(is_blocking):
        assert not reading.done()
    await blocker.fetch("ROLLBACK")
    assert not await reading
