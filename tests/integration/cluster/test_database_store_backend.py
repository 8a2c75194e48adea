"""What the store in the database must do beyond the contract in tests/unit/broker/remote/test_store.py."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import closing

import asyncpg
import pytest

from odradek.broker.cluster.connection import DEFAULT_TIMEOUT_S
from odradek.broker.cluster.context import create_store
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.database_backend import KEYS_PER_PAGE, MAX_DELETED_BYTES, PART_BYTES
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.writer import Writer
from odradek.broker.remote.store import ObjectStore
from odradek.config.views import ClusterConfig
from odradek.storage.errors import RemoteStorageError
from tests.support.brokers.database_store import run_postgres
from tests.support.clients.raw_client import eventually
from tests.support.faults.proxies import TcpProxy
from tests.support.services.postgres import Postgres


@pytest.fixture(scope="module")
def own_postgres() -> Iterator[Postgres]:
    """A server whose default is an asynchronous commit."""
    with run_postgres({"synchronous_commit": "off"}) as postgres:
        yield postgres


@pytest.fixture
def proxy(own_postgres: Postgres) -> Iterator[TcpProxy]:
    with TcpProxy(own_postgres.port) as proxy:
        yield proxy


@pytest.fixture
async def session(own_postgres: Postgres) -> AsyncIterator[asyncpg.Connection]:
    session = await asyncpg.connect(own_postgres.url(own_postgres.create_database()))
    yield session
    await session.close()


@pytest.fixture
async def store(own_postgres: Postgres, proxy: TcpProxy, session: asyncpg.Connection) -> AsyncIterator[ObjectStore]:
    url = own_postgres.url(await session.fetchval("SELECT current_database()"), port=proxy.port)
    with closing(ClusterDatabase(url, Writer(1, 1, lambda _: None))) as database:
        await ensure_schema(database.metadata_connection, "cluster")
        store = create_store(ClusterConfig(), database)
        await store.claim("cluster", is_shared=True)
        yield store
        await store.close()


async def list_keys(store: ObjectStore) -> list[str]:
    return [info.key async for info in store.list("a")]


async def test_a_write_is_not_complete_without_the_standby(store: ObjectStore, own_postgres: Postgres) -> None:
    def set_standby_names(names: str) -> None:
        own_postgres.query(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        own_postgres.query("SELECT pg_reload_conf()")
        eventually(lambda: own_postgres.query("SHOW synchronous_standby_names") == [[names]])
        own_postgres.query("CHECKPOINT")  # the checkpointer applies this setting

    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    set_standby_names("missing")
    try:
        write = asyncio.create_task(store.put("a/1", b"x"))
        await asyncio.to_thread(eventually, lambda: write.done() or own_postgres.query(cancel))
        with pytest.raises(RemoteStorageError, match="synchronous replication"):
            await write
    finally:
        set_standby_names("")


@pytest.mark.parametrize("kind", ["read", "write"])
async def test_a_silent_connection_is_replaced(store: ObjectStore, session: asyncpg.Connection, kind: str) -> None:
    async def request() -> None:
        await (store.get("a/1") if kind == "read" else store.put("a/1", b"x"))

    for _ in range(2):  # opens all connections
        await store.put("a/1", b"x")
        await store.get("a/1")
    query = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND application_name ~ 'store'"
    pids = [pid for [pid] in await session.fetch(query)]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        async with asyncio.timeout(DEFAULT_TIMEOUT_S - 1):
            with pytest.raises(RemoteStorageError):
                await request()
            await request()
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


async def test_an_object_with_an_unknown_outcome_is_complete(store: ObjectStore, proxy: TcpProxy) -> None:
    content = os.urandom(2 * PART_BYTES + 1)

    async def stream() -> AsyncIterator[bytes]:
        yield content[:-1]
        yield content[-1:]

    proxy.lose_replies(b"a/unknown outcome")
    with pytest.raises(RemoteStorageError):
        await store.put("a/unknown outcome", stream())
    assert await store.get("a/unknown outcome", max_bytes=len(content)) == content
    await store.put("a/unknown outcome", b"repeated")
    assert await store.get("a/unknown outcome") == b"repeated"


@pytest.mark.parametrize("change", ["age", "lost part"])
async def test_an_upload_cannot_commit_without_its_earlier_parts(
    store: ObjectStore, session: asyncpg.Connection, change: str
) -> None:
    async def stream() -> AsyncIterator[bytes]:
        yield bytes(3 * PART_BYTES)
        if change == "age":
            await session.execute("UPDATE odradek.stored_objects SET modified_at = now() - interval '2 hours'")
            await store.remove_abandoned_writes()
        else:  # as after the promotion of a standby that lags
            await session.execute(f"""
                DELETE FROM odradek.object_parts WHERE start_position = {PART_BYTES};
                UPDATE odradek.stored_objects SET size = {PART_BYTES} WHERE key IS NULL
            """)

    with pytest.raises(RemoteStorageError, match="vanished"):
        await store.put("a/1", stream())
    assert not await list_keys(store) and await store.get_owner() == "cluster"


async def test_listing_continues_after_a_page(store: ObjectStore) -> None:
    keys = [f"a/{number:05}" for number in range(2 * KEYS_PER_PAGE + 1)]
    for key in (*keys, "b/1"):
        await store.put(key, b"x")
    assert await list_keys(store) == keys


async def test_a_large_deletion_takes_several_transactions(store: ObjectStore, session: asyncpg.Connection) -> None:
    keys = [f"a/{number}" for number in range(6)]
    for key in keys:
        await store.put(key, bytes(MAX_DELETED_BYTES // 2))
    await session.execute("""
        CREATE TABLE deletions (transaction_id bigint);
        CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN INSERT INTO deletions VALUES (txid_current()); RETURN NULL; END';
        CREATE TRIGGER record AFTER DELETE ON odradek.stored_objects FOR EACH ROW EXECUTE FUNCTION record()
    """)
    await store.delete(keys[1:])
    assert await list_keys(store) == keys[:1]
    assert await session.fetchval("SELECT count(DISTINCT transaction_id) FROM deletions") == 3
    assert await session.fetchval("SELECT count(DISTINCT upload_id) FROM odradek.object_parts") == 2  # and cluster.json
