"""Restores a cluster's database from a snapshot, or continues with a database that was restored by other means.

All changes are one transaction, so an interrupted restore leaves the database as it was, and a dry run is a rollback.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final, NamedTuple

import asyncpg

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.controller import EPOCH, read_image
from odradek.broker.cluster.schema import FIRST_VERSION, SCHEMA_VERSION, list_tables, lock_schema, migrate, read_version
from odradek.broker.cluster.snapshots.format import END, Frame, Snapshot, list_snapshots, read_frames
from odradek.broker.cluster.snapshots.generations import (
    begin_generation,
    list_generations,
    publish_generation,
    read_store_time,
)
from odradek.broker.cluster.writer import parse_object_key
from odradek.broker.metadata.features import METADATA_VERSION
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.metadata.schema_ids import SCHEMA_ID_GAP, skip_schema_ids
from odradek.broker.metadata.snapshot import encode_snapshot, image_records
from odradek.broker.remote.store import ObjectStore
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.tools.cluster.session import (
    TOOL_NODE_ID,
    MigrationError,
    check_config,
    read_cluster,
)
from odradek.broker.tools.inventory import DAMAGE, Progress
from odradek.config.resolver import POSTGRES_URL_KEY
from odradek.storage.errors import CorruptRemoteObject
from odradek.storage.remote.layout import CLUSTER_KEY, decode_document, encode_owner

# Clients may know values that were assigned after the snapshot, or after an earlier restore. A restore therefore skips
# this many values for its own generation, and for each other generation since the snapshot.
LEADER_EPOCH_GAP: Final = 100_000
PRODUCER_ID_GAP: Final = 10**12
METADATA_OFFSET_GAP: Final = 10**9

TIMEOUT_S: Final = 4 * 3600.0
PROGRESS_TIMEOUT_S: Final = 900.0
"""The longest time without a download or a listing. It includes the waits for locks, and the joins of large tables."""
MIN_BROKER_VERSION: Final = 4
"""Brokers with an earlier schema version would not fence the producers of the lost history."""
KEYS_PER_INSERT: Final = 10_000

_BEGIN: Final = "BEGIN; SET LOCAL lock_timeout = '10min'; SET LOCAL idle_in_transaction_session_timeout = '5min'"
"""A repeated restore waits until the server has rolled back an interrupted one."""
_EMPTY_SCHEMA: Final = """
    SELECT string_agg(format('DROP %s IF EXISTS %s CASCADE;', type, identity), '')
    FROM pg_depend, pg_identify_object(classid, objid, 0)
    WHERE refclassid = 'pg_namespace'::regclass AND refobjid = 'odradek'::regnamespace AND deptype = 'n'
"""
"""Returns statements that keep the schema itself, because the role may not be allowed to create it again."""
_FOREIGN_KEYS: Final = """
    SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname) AS drop,
        format('ALTER TABLE %s ADD CONSTRAINT %I %s', conrelid::regclass, conname, pg_get_constraintdef(oid)) AS add
    FROM pg_constraint WHERE contype = 'f' AND connamespace = 'odradek'::regnamespace
"""
_COUNT_MISSING: Final = """
    SELECT count(*), min(key) FROM odradek.objects o
    WHERE NOT EXISTS (SELECT FROM odradek.listed_objects l WHERE l.key = o.key AND l.size >= o.size) AND key IN (
        SELECT object_key FROM odradek.segments UNION ALL SELECT object_key FROM odradek.linked_objects
        UNION ALL SELECT unnest(object_keys) FROM odradek.wal
            WHERE writer_id IN (SELECT unnest(source_writers) FROM odradek.partitions))
"""
_REGISTER_LISTED: Final = f"""
    INSERT INTO odradek.objects (key, size) SELECT key, size FROM odradek.listed_objects l
    WHERE writer_id IS NOT NULL AND NOT EXISTS (SELECT FROM odradek.objects WHERE key = l.key);
    INSERT INTO odradek.writers (writer_id, node_id, is_live, session_timeout_ms)
    SELECT DISTINCT writer_id, {TOOL_NODE_ID}, false, 0 FROM odradek.listed_objects WHERE writer_id IS NOT NULL
    ON CONFLICT DO NOTHING;
    DROP TABLE odradek.listed_objects
"""


class RestoreSummary(NamedTuple):
    """The result of a restore. `snapshot` is None if the database's own content was used."""

    snapshot: Snapshot | None
    image: MetadataImage
    missing_object_count: int


async def read_cluster_id(store: ObjectStore) -> str:
    """Return the id of the cluster that owns a store, or raise MigrationError or RemoteStorageError."""
    if (cluster_id := await store.get_owner()) is not None:
        return cluster_id
    for snapshot in reversed(await list_snapshots(store)):
        with suppress(*DAMAGE):
            async for frame in read_frames(store, snapshot, lambda _: None):
                with decode_document(frame.data) as header:
                    content = encode_owner(header["cluster_id"]).decode().strip()
                raise MigrationError(f"{store.url} has lost {CLUSTER_KEY}; create it with the content {content}")
    raise MigrationError(f"{store.url} has no {CLUSTER_KEY} and no snapshot; check odradek.object.store.url")


@dataclass(frozen=True)
class DatabaseRestore:
    """One run of `odradek cluster restore`.

    Attributes:
        context: The database and the store. The writer is not used.
        progress: Creates a progress bar.
        snapshot_name: The snapshot to load, or None for the latest.
        keeps_database: Whether to use the database's content instead of a snapshot.
        allows_missing_objects: Whether to proceed although objects with records are missing.
        is_dry_run: Whether to leave the database and the store unchanged.
    """

    context: ClusterContext
    progress: Progress
    snapshot_name: str | None = None
    keeps_database: bool = False
    allows_missing_objects: bool = False
    is_dry_run: bool = False

    async def run(self) -> RestoreSummary:
        """Restore the database, after which brokers can start.

        Raises:
            MigrationError, MetadataError: The database or the snapshot is unfit.
            ClusterError, RemoteStorageError: The database or the store has failed. Run the restore again.
        """
        connection = self.context.database.metadata_connection
        if self.keeps_database:
            await read_cluster(self.context.database, FIRST_VERSION)
            await check_config(self.context)
        try:
            return await connection.run(self._restore, timeout_s=TIMEOUT_S, transfer_s=TIMEOUT_S)
        finally:
            connection.close()  # rolls back after a failure

    async def _restore(self, session: asyncpg.Connection) -> RestoreSummary:
        async with timeout(PROGRESS_TIMEOUT_S) as scope:
            return await self._run_steps(session, lambda: scope.reschedule(loop_time_s() + PROGRESS_TIMEOUT_S))

    async def _run_steps(self, session: asyncpg.Connection, extend_deadline: Callable[[], None]) -> RestoreSummary:
        store, snapshot = self.context.store, None
        cluster_id, store_time = await read_cluster_id(store), await read_store_time(store)
        await session.execute(_BEGIN)
        await lock_schema(session)
        generations = set(await list_generations(store))
        if self.keeps_database:
            await _check_stopped(session, cluster_id)
        else:
            await _check_empty(session)
            snapshot = await self._load_chosen_snapshot(session, cluster_id, extend_deadline)
        await migrate(session, cluster_id)
        await session.execute("SELECT odradek.record_origin()")
        await session.execute("SELECT odradek.fence_writer(writer_id, NULL) FROM odradek.writers WHERE is_live")
        missing_count = await self._compare_objects(session, extend_deadline)
        image = await self._rewrite_metadata(session, cluster_id)
        generation = await begin_generation(session, store)
        if snapshot is not None:
            await session.execute("UPDATE odradek.snapshots SET is_complete = true WHERE key = $1", snapshot.key)
            await _check_retained(store, snapshot, "choose a later one")
        elif not self.is_dry_run and await read_store_time(store) != store_time:
            raise MigrationError(f"brokers of another database are changing {store.url}; stop them first")
        if not self.is_dry_run:
            await store.claim(cluster_id, is_shared=True)
            await _check_generations(store, generations)
            await publish_generation(store, generation)
            await _check_generations(store, generations | {generation})
            if snapshot is not None:  # `delete_expired_snapshots` explains why this is checked again
                advice = "all brokers stop, so choose a later one, or return to the old database with --from-database"
                await _check_retained(store, snapshot, advice)
        await session.execute("ROLLBACK" if self.is_dry_run else "COMMIT")
        return RestoreSummary(snapshot, image, missing_count)

    async def _load_chosen_snapshot(
        self, session: asyncpg.Connection, cluster_id: str, extend_deadline: Callable[[], None]
    ) -> Snapshot:
        store = self.context.store
        snapshots = await list_snapshots(store)
        if not snapshots:
            raise MigrationError(f"{store.url} has no cluster snapshots; restore a backup of the database instead")
        snapshot = max((each for each in snapshots if self.snapshot_name in (None, each.name)), default=None)
        if snapshot is None:
            raise MigrationError(f"there is no snapshot {self.snapshot_name}; see `odradek cluster snapshots`")
        try:
            with self.progress("loading the snapshot", snapshot.size_bytes) as counter:

                def on_read(size: int) -> None:
                    counter.advance(size)
                    extend_deadline()

                await _load_tables(session, read_frames(store, snapshot, on_read), cluster_id)
        except DAMAGE as error:
            previous = max((each for each in snapshots if each < snapshot), default=None)
            advice = f"restore the previous one with --snapshot {previous.name}" if previous else "it is the oldest one"
            raise MigrationError(f"snapshot {snapshot.name} is damaged: {error}; {advice}") from None
        return snapshot

    async def _compare_objects(self, session: asyncpg.Connection, extend_deadline: Callable[[], None]) -> int:
        """Register the objects of the lost history for garbage collection, and return how many objects are missing."""
        await session.execute("CREATE UNLOGGED TABLE odradek.listed_objects (key text, size bigint, writer_id bigint)")
        insert = "INSERT INTO odradek.listed_objects SELECT * FROM unnest($1::odradek.listed_objects[])"
        rows: list[tuple[str, int, int | None]] = []
        total = await session.fetchval("SELECT count(*) FROM odradek.objects")
        with self.progress("listing objects", total) as counter:
            async for info in self.context.store.list():
                parsed = parse_object_key(info.key)
                rows.append((info.key, info.size, parsed[0] if parsed else None))
                if len(rows) == KEYS_PER_INSERT:
                    await session.execute(insert, rows)
                    counter.advance(len(rows))
                    extend_deadline()
                    rows.clear()
            await session.execute(insert, rows)
        await session.execute(f"ANALYZE {await _join_tables(session)}")
        count, example = await session.fetchrow(_COUNT_MISSING)
        if count and not self.allows_missing_objects:
            other = "restore a snapshot into an empty database" if self.keeps_database else "put the objects back"
            raise MigrationError(
                f"{count} objects with records are missing or incomplete, such as {example}; {other}, or add "
                "--allow-missing-objects and then run `odradek cluster repair`"
            )
        await session.execute(_REGISTER_LISTED)
        return int(count)

    async def _rewrite_metadata(self, session: asyncpg.Connection, cluster_id: str) -> MetadataImage:
        """Remove the brokers and the leaders, and skip the epochs and ids that the lost history may have used."""
        generation = await session.fetchval("SELECT generation FROM odradek.cluster")
        gap_count = 1 + sum(other > generation for other in await list_generations(self.context.store))
        image, epoch_gap, topics = await read_image(session, cluster_id), gap_count * LEADER_EPOCH_GAP, {}
        for topic_id, topic in image.topics_by_id.items():
            moved = (p._replace(leader=NO_LEADER, leader_epoch=p.leader_epoch + epoch_gap) for p in topic.partitions)
            topics[topic_id] = topic._replace(partitions=tuple(moved))
        producer_id = max(image.next_producer_id, 0) + gap_count * PRODUCER_ID_GAP
        end_offset = image.end_offset + gap_count * METADATA_OFFSET_GAP
        image = image.without_deleted_topics()
        records = image_records(replace(image, topics_by_id=topics, brokers={}, next_producer_id=producer_id))
        data = encode_snapshot(
            chain(records, skip_schema_ids(image, gap_count * SCHEMA_ID_GAP)),
            metadata_version=image.features[METADATA_VERSION],
            epoch=EPOCH,
            last_timestamp_ms=image.last_timestamp_ms,
            now_ms=image.last_timestamp_ms,
        )
        await session.execute("DELETE FROM odradek.metadata_log; DELETE FROM odradek.metadata_snapshots")
        await session.execute("INSERT INTO odradek.metadata_snapshots VALUES ($1, $2)", end_offset, data)
        query = """
            UPDATE odradek.cluster SET is_active = true, metadata_end_offset = $1, ownership_offset = $1,
                min_producer_id = $2, schema_version = greatest(schema_version, $3)
        """
        await session.execute(query, end_offset, producer_id, MIN_BROKER_VERSION)
        return image


async def _check_generations(store: ObjectStore, expected: set[int]) -> None:
    if not expected.issuperset(await list_generations(store)):
        raise MigrationError(f"another restore of {store.url} has run meanwhile; run this one again to replace it")


async def _check_retained(store: ObjectStore, snapshot: Snapshot, advice: str) -> None:
    if all(each.key != snapshot.key for each in await list_snapshots(store)):
        raise MigrationError(f"snapshot {snapshot.name} has expired during the restore; {advice}")


async def _check_empty(session: asyncpg.Connection) -> None:
    """A broker that was started too early has created the schema, but has then been refused the store."""
    if await read_version(session):
        row = await session.fetchrow("SELECT cluster_id, is_store_claimed FROM odradek.cluster FOR UPDATE")
        if row["is_store_claimed"]:
            raise MigrationError(
                f"the database already holds cluster {row['cluster_id']}; set {POSTGRES_URL_KEY} to an empty database"
            )
        await session.execute(await session.fetchval(_EMPTY_SCHEMA))


async def _check_stopped(session: asyncpg.Connection, cluster_id: str) -> None:
    query = "SELECT cluster_id FROM odradek.cluster WHERE metadata_end_offset > 0"
    if not await read_version(session) or await session.fetchval(query) != cluster_id:
        raise MigrationError(f"the database does not hold cluster {cluster_id}; check {POSTGRES_URL_KEY}")
    query = "SELECT writer_id, counter, session_timeout_ms FROM odradek.members ORDER BY writer_id"
    members = await session.fetch(query)
    await asyncio.sleep(max((row["session_timeout_ms"] for row in members), default=0) / 1000)
    if await session.fetch(query) != members:
        raise MigrationError("stop all brokers of this database first")


async def _load_tables(session: asyncpg.Connection, frames: AsyncIterator[Frame], cluster_id: str) -> None:
    with decode_document((await anext(frames)).data) as header:
        owner, version = header["cluster_id"], int(header["schema_version"])
    if owner != cluster_id:
        raise MigrationError(f"the snapshot belongs to cluster {owner}, but the object store to cluster {cluster_id}")
    if version > SCHEMA_VERSION:
        raise MigrationError(
            f"the snapshot has schema version {version}, but this release has {SCHEMA_VERSION}; use a newer release"
        )
    await migrate(session, cluster_id, version=version)
    await session.execute(f"TRUNCATE {await _join_tables(session)}")
    # Without foreign keys, the tables can be loaded in any order, and each key is checked by one join.
    foreign_keys = await session.fetch(_FOREIGN_KEYS)
    await session.execute(";".join(row["drop"] for row in foreign_keys))
    frame = await anext(frames)

    async def read_table(name: str) -> AsyncIterator[bytes]:
        nonlocal frame
        while frame.name == name:
            yield frame.data
            frame = await anext(frames)

    remaining = set(await list_tables(session))
    while (name := frame.name) != END:
        if name in remaining:
            remaining.remove(name)
            await session.copy_to_table(name, schema_name="odradek", source=read_table(name), format="binary")
        else:  # an administrator's table
            frame = await anext(frames)
    if remaining:
        raise CorruptRemoteObject(f"it lacks the table {min(remaining)}")
    await session.execute(";".join(row["add"] for row in foreign_keys))


async def _join_tables(session: asyncpg.Connection) -> str:
    return ", ".join(f"odradek.{table}" for table in await list_tables(session))
