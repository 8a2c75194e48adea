"""A migration's access to the database and the object store.

A migration runs only while the cluster is inactive, so no broker can register. It uses the brokers' stored functions,
as a writer with the node id -1 and no heartbeats. Each run fences the previous one, and so does activation. A delayed
call of a killed run therefore has no effect, and an export notices that the cluster has been activated.

An inactive cluster without metadata is being imported. An inactive cluster with metadata has been exported.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

import asyncpg

from odradek.broker.cluster.connection import transaction
from odradek.broker.cluster.context import ClusterContext, create_store
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.schema import FIRST_VERSION, SCHEMA_VERSION, check_store_kind, require_version
from odradek.broker.cluster.snapshots.format import list_snapshots
from odradek.broker.cluster.snapshots.generations import check_database_is_current
from odradek.broker.cluster.writer import Writer
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.tools.repair.plan import Change
from odradek.config.builders import build_cluster_config
from odradek.config.resolver import POSTGRES_URL_KEY, ConfigResolver
from odradek.storage.env.clock import SystemRng

TOOL_NODE_ID: Final = -1
POLL_INTERVAL_S: Final = 0.1

_FENCE_TOOLS: Final = f"""
    SELECT odradek.fence_writer(writer_id, NULL) FROM odradek.writers WHERE node_id = {TOOL_NODE_ID} AND is_live
"""


class MigrationError(Exception):
    """The migration cannot run. The message includes the remedy."""


class MigrationSummary(NamedTuple):
    """The totals of a migration, including those of interrupted runs."""

    cluster_id: str
    topic_count: int
    partition_count: int
    size_bytes: int
    changes: Sequence[Change] = ()
    """How an export has changed its copies of damaged partitions."""


class ClusterState(NamedTuple):
    """The row of `odradek.cluster`."""

    cluster_id: str
    is_active: bool
    has_metadata: bool
    import_source: str | None
    generation: int


def single_node_config(resolver: ConfigResolver) -> ConfigResolver:
    """Return a config without cluster mode, in which metadata.log.dir and tiered storage have their effect."""
    return ConfigResolver({name: value for name, value in resolver.static.items() if name != POSTGRES_URL_KEY})


@asynccontextmanager
async def connect(resolver: ConfigResolver) -> AsyncIterator[ClusterContext]:
    """Yield the cluster's components for a writer that is not registered yet."""
    writer = Writer(int.from_bytes(SystemRng().random_bytes(8), "big") >> 1, TOOL_NODE_ID, lambda _: None)
    config, database = build_cluster_config(resolver), ClusterDatabase(resolver.get(POSTGRES_URL_KEY), writer)
    context = ClusterContext(
        config=config,
        writer=writer,
        database=database,
        store=create_store(config, database),
        executors=Executors(),
        tasks=TaskOwner("migration"),
        image=lambda: MetadataImage(""),
    )
    try:
        yield context
    finally:
        await context.tasks.close()
        await context.store.close()
        context.database.close()
        context.executors.close()


async def check_config(context: ClusterContext) -> None:
    """Raise ClusterError if the database holds a cluster with another kind of store than the configured one."""
    check = partial(check_store_kind, is_store_in_database=context.config.is_store_in_database)
    await context.database.metadata_connection.run(check)


async def read_cluster(database: ClusterDatabase, min_version: int = SCHEMA_VERSION) -> ClusterState:
    """Return the state of an existing cluster, without creating or migrating its schema.

    Raises:
        MigrationError: The database holds no cluster.
        ClusterError: The database is unavailable, or its schema is incompatible or older than `min_version`.
    """
    connection = database.metadata_connection
    if not (await connection.fetch_once("SELECT to_regclass('odradek.cluster') IS NOT NULL"))[0][0]:
        raise MigrationError(f"the database holds no cluster; check {POSTGRES_URL_KEY}")
    await connection.run(lambda session: require_version(session, min_version))
    query = """
        SELECT cluster_id, is_active, metadata_end_offset > 0, import_source,
            coalesce((to_jsonb(c) ->> 'generation')::bigint, 0)  -- older schemas lack this column
        FROM odradek.cluster c
    """
    return ClusterState(*(await connection.fetch_once(query))[0])


async def read_complete_cluster(context: ClusterContext) -> ClusterState:
    """Like `read_cluster`, but also raise MigrationError if the cluster has no metadata, or another object store."""
    cluster = await read_cluster(context.database, FIRST_VERSION)
    if not cluster.has_metadata:
        raise MigrationError(
            "the database has no metadata: the cluster has never run, its import is incomplete, or it needs "
            "`odradek cluster restore`"
        )
    await check_config(context)
    if await context.store.get_owner() != cluster.cluster_id:
        raise MigrationError(f"{context.store.url} is not the object store of cluster {cluster.cluster_id}")
    return cluster


async def read_current_cluster(context: ClusterContext) -> ClusterState:
    """Like `read_complete_cluster`, but also raise ClusterError if the database is replaced or older than the store.

    Such a database refers to deleted objects whose records are not lost.
    """
    cluster = await read_complete_cluster(context)
    await check_database_is_current(context, cluster.generation)  # first, because no broker would upgrade its schema
    return await read_cluster(context.database)


async def check_store_is_current(context: ClusterContext) -> None:
    """Raise MigrationError if the store lacks the latest snapshot, so that missing objects may exist elsewhere."""
    query = "SELECT key FROM odradek.snapshots WHERE is_complete ORDER BY logical_time DESC LIMIT 1"
    for [key] in await context.database.catalog_connection.fetch(query):
        if context.config.snapshot_interval_ms and all(each.key != key for each in await list_snapshots(context.store)):
            raise MigrationError(
                f"{context.store.url} lacks {key}, so it may be an outdated copy of the cluster's store; if it is the "
                "right store, add `--override odradek.cluster.snapshot.interval.ms=0`"
            )


async def begin_import(database: ClusterDatabase, source: str) -> bool:
    """Register the writer, and return whether the work of an import from another `source` has been discarded."""

    async def begin(session: asyncpg.Connection) -> bool:
        async with transaction(session):
            await _register(session, database.writer)
            row = await session.fetchrow("SELECT * FROM odradek.cluster")
            if row["is_active"] or row["metadata_end_offset"]:
                raise MigrationError("another import has completed meanwhile")
            if row["import_source"] == source:
                return False
            # The packs become garbage. The segments of tiered storage still belong to the single node.
            await session.execute("DELETE FROM odradek.partitions")
            await session.execute("DELETE FROM odradek.objects WHERE key NOT LIKE 'packs/%'")
            await session.execute("UPDATE odradek.cluster SET import_source = $1", source)
            return row["import_source"] is not None

    return await database.metadata_connection.run(begin, timeout_s=600)


async def complete_import(database: ClusterDatabase, metadata_end_offset: int, snapshot: bytes) -> None:
    """Atomically store the metadata and activate the cluster, or raise WriterFenced."""

    async def complete(session: asyncpg.Connection) -> None:
        async with transaction(session):
            query = "SELECT odradek.save_metadata_snapshot($1, $2, $3)"
            await session.execute(query, database.writer.id, metadata_end_offset, snapshot)
            query = "UPDATE odradek.cluster SET is_active = true, metadata_end_offset = $1"
            await session.execute(query, metadata_end_offset)
            await session.execute("UPDATE odradek.writers SET is_live = false WHERE writer_id = $1", database.writer.id)

    await database.metadata_connection.run(complete, timeout_s=600, transfer_s=600)


async def fence_crashed_brokers(database: ClusterDatabase) -> None:
    """Fence all brokers if none sends a heartbeat within its session timeout. A running broker fences the others."""
    loop = asyncio.get_running_loop()
    members = await database.list_members()
    deadline_s = loop.time() + max((member.session_timeout_ms for member in members), default=0) / 1000
    while loop.time() < deadline_s and set(await database.list_members()) <= set(members):  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)
    if loop.time() >= deadline_s:
        for member in members:
            await database.fence(member.writer_id, member.heartbeat_counter)


async def register_writer(database: ClusterDatabase) -> None:
    """Register the writer without deactivating the cluster, and fence the writer of any other command."""

    async def register(session: asyncpg.Connection) -> None:
        async with transaction(session):
            await _register(session, database.writer)

    await database.metadata_connection.run(register)


async def deactivate(database: ClusterDatabase) -> None:
    """Keep brokers from joining, and register the writer. Waits for the sessions of crashed brokers to expire.

    Raises:
        MigrationError: A broker is running. The cluster stays active.
    """
    await fence_crashed_brokers(database)

    async def update(session: asyncpg.Connection) -> None:
        async with transaction(session):
            await _register(session, database.writer)
            await session.execute("UPDATE odradek.cluster SET is_active = false")  # first: registrations lock this row
            if node_ids := [
                str(row[0]) for row in await session.fetch("SELECT node_id FROM odradek.members ORDER BY 1")
            ]:
                raise MigrationError(f"stop all brokers first; these may be running: {', '.join(node_ids)}")

    await database.metadata_connection.run(update)


async def activate(resolver: ConfigResolver) -> str:
    """Reactivate an exported cluster so that brokers can register, and return the cluster id.

    Raises:
        MigrationError: There is no cluster, or its import is incomplete.
        ClusterError: The database is unavailable.
    """

    async def update(session: asyncpg.Connection) -> None:
        async with transaction(session):
            await session.execute(_FENCE_TOOLS)
            await session.execute("UPDATE odradek.cluster SET is_active = true")

    async with connect(resolver) as context:
        cluster = await read_cluster(context.database)
        if not (cluster.is_active or cluster.has_metadata):
            raise MigrationError("the import is incomplete; run `odradek cluster import` again")
        await context.database.metadata_connection.run(update)
        return cluster.cluster_id


async def _register(session: asyncpg.Connection, writer: Writer) -> None:
    await session.execute(_FENCE_TOOLS)
    query = "INSERT INTO odradek.writers (writer_id, node_id, session_timeout_ms) VALUES ($1, $2, 0)"
    await session.execute(query, writer.id, TOOL_NODE_ID)
