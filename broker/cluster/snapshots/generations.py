"""Detects a database that no longer matches the object store.

Each restore begins a *generation*, and records it in the store. A database of an earlier generation has been replaced.
The store also records the logical time of each snapshot and of the latest deletion. A database whose logical time is
earlier is a backup, or a standby that was not current.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import asyncpg

from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.errors import ClusterError, DatabaseOutdated, DatabaseReplaced
from odradek.broker.cluster.schema import is_loaded_from_dump
from odradek.broker.cluster.snapshots.format import MAX_TIME_DIGITS, list_snapshots
from odradek.broker.remote.store import ObjectStore
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.layout import decode_document, encode_document

GENERATIONS_PREFIX: Final = "generations"
LAST_DELETION_KEY: Final = "last-deletion.json"
CHECK_INTERVAL_S: Final = 10.0


async def list_generations(store: ObjectStore) -> list[int]:
    """Return the generations that restores have begun, or raise RemoteStorageError."""
    names = [info.key.partition("/")[2] async for info in store.list(GENERATIONS_PREFIX)]
    return [int(name) for name in names if name.isdecimal() and len(name) <= MAX_TIME_DIGITS]


async def check_generation(store: ObjectStore, generation: int) -> None:
    """Raise DatabaseReplaced if the store has a later generation, or RemoteStorageError."""
    if max(await list_generations(store), default=0) > generation:
        raise DatabaseReplaced(
            f"the cluster in {store.url} has been restored, which has replaced this broker's database; "
            "start the broker with the restored database in odradek.cluster.postgres.url"
        )


async def watch_generation(store: ObjectStore, generation: int, on_replaced: Callable[[str], None]) -> None:
    """Pass an error message to `on_replaced` after the next restore. Works without the database, which may be lost."""
    try:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            with suppress(RemoteStorageError):  # the store reports its failures
                await check_generation(store, generation)
    except DatabaseReplaced as error:
        on_replaced(str(error))


async def check_database_is_current(context: ClusterContext, generation: int) -> None:
    """Raise DatabaseOutdated if the database is replaced, older than the store or a loaded dump. Does not retry."""
    await check_generation(context.store, generation)
    store_time = await read_store_time(context.store, generation)  # first, because running brokers advance both times
    [row] = await context.database.metadata_connection.fetch_once("SELECT * FROM odradek.cluster")
    if row.get("logical_time", 0) < store_time:  # `odradek cluster verify` accepts a schema without this column
        raise DatabaseOutdated(
            f"the database is older than {context.store.url}, as after restoring a backup, and may refer to deleted "
            "objects; run `odradek cluster restore` on an empty database to restore the latest snapshot, or "
            "`odradek cluster restore --from-database` to check this database and continue with it"
        )
    if await context.database.metadata_connection.run(is_loaded_from_dump):
        raise DatabaseOutdated(
            "the database was loaded from a dump, so it would reuse producer ids and lose records; "
            "stop all brokers, and run `odradek cluster restore --from-database` with a broker's config"
        )


async def read_store_time(store: ObjectStore, min_generation: int = 0) -> int:
    """Return the latest logical time of a snapshot or a deletion, or 0. Raises RemoteStorageError."""
    times = [(snapshot.generation, snapshot.logical_time) for snapshot in await list_snapshots(store)]
    with (
        suppress(RemoteObjectMissing, CorruptRemoteObject),
        decode_document(await store.get(LAST_DELETION_KEY)) as document,
    ):
        times.append((int(document["generation"]), int(document["logical_time"])))
    return max((logical_time for generation, logical_time in times if generation >= min_generation), default=0)


async def record_deletion(context: ClusterContext) -> None:
    """Mark all existing backups of the database as older than the store. Call before deleting garbage.

    Raises like `check_generation`.
    """
    generation, logical_time = await context.database.advance_logical_time()
    await check_generation(context.store, generation)
    document = encode_document({"generation": generation, "logical_time": logical_time})
    with suppress(RemoteStorageError):  # a full store rejects writes, and needs the deletion
        await context.store.put(LAST_DELETION_KEY, document)


async def begin_generation(session: asyncpg.Connection, store: ObjectStore) -> int:
    """Move a database to a new generation and return it. Call `publish_generation` before committing.

    The database does not know which objects the snapshots of other databases need. It therefore keeps all objects that
    are registered by now until those snapshots have expired.
    """
    store_time = max([await read_store_time(store), *await list_generations(store)])
    if store_time > 0.9 * 10**MAX_TIME_DIGITS:  # the names of later snapshots could be too long
        raise ClusterError(f"{store.url} has an object with the impossible time {store_time}; delete it")
    await session.execute("UPDATE odradek.cluster SET logical_time = greatest(logical_time, $1)", store_time)
    generation: int = await session.fetchval("SELECT odradek.advance_logical_time()")
    await session.execute("UPDATE odradek.cluster SET generation = logical_time, logical_time = logical_time + 1")
    await session.execute("DELETE FROM odradek.snapshots")
    query = "INSERT INTO odradek.snapshots (key, logical_time) SELECT unnest($1::text[]), $2"
    await session.execute(query, [snapshot.key for snapshot in await list_snapshots(store)], generation)
    await session.execute("UPDATE odradek.objects SET unreferenced_at = NULL WHERE unreferenced_at IS NOT NULL")
    return generation


async def publish_generation(store: ObjectStore, generation: int) -> None:
    """Stop the brokers of all earlier generations, or raise RemoteStorageError."""
    await store.put(f"{GENERATIONS_PREFIX}/{generation}", encode_document({}))
