"""A connection finds the primary with every form of URL, and tells a slow call from a silent connection."""

from __future__ import annotations

import asyncio
import ssl
import tempfile
from contextlib import ExitStack, closing
from typing import Any

import asyncpg
import pytest

from odradek.broker.cluster import connection as connection_module
from odradek.broker.cluster.connection import DatabaseConnection, transaction
from odradek.broker.cluster.connector import Connector
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.errors import ClusterError, DatabaseUnavailable
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.writer import Writer
from odradek.broker.runtime import addresses
from odradek.broker.tools.cluster.session import TOOL_NODE_ID, begin_import, complete_import
from odradek.testing.postgres import USER
from tests.support.checkers.history.nemesis import ReplicatedPostgres
from tests.support.faults.proxies import TcpProxy
from tests.support.services.postgres import Postgres


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://{user}@127.0.0.1:{silent},127.0.0.1:{port}/postgres",
        "postgresql:///postgres?user={user}&host=/nonexistent,127.0.0.1,127.0.0.1&port=1,{silent},{port}",
        "postgresql://{user}@/postgres",
    ],
)
async def test_a_silent_host_is_skipped(postgres: Postgres, monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    with TcpProxy(postgres.port) as proxy:
        proxy.blackhole()
        monkeypatch.setenv("PGHOST", "127.0.0.1,127.0.0.1")
        if url.endswith("@/postgres"):
            monkeypatch.setenv("PGPORT", f"{proxy.port},{postgres.port}")
        connector = Connector(url.format(user=USER, silent=proxy.port, port=postgres.port))
        with closing(DatabaseConnection(connector, "test")) as connection:
            assert await connection.fetch_once("SELECT 1") == [(1,)]


async def test_a_unix_socket_can_be_one_of_several_hosts() -> None:
    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        accepted.append(writer)
        writer.close()

    accepted: list[asyncio.StreamWriter] = []
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # the path of a socket must be short
        connector = Connector(f"postgresql:///postgres?user={USER}&host={directory},127.0.0.1&port=2,1")
        async with await asyncio.start_unix_server(accept, f"{directory}/.s.PGSQL.2"):
            with pytest.raises(DatabaseUnavailable):
                await DatabaseConnection(connector, "test").fetch_once("SELECT")
    assert accepted


@pytest.mark.external
async def test_a_replaced_primary_is_not_used_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "NEXT_HOST_DELAY_S", 60)
    with ExitStack() as stack:
        servers = ReplicatedPostgres(stack)
        old, new = servers.primary, servers.standby
        connector = Connector(f"postgresql://{USER}@127.0.0.1:{old.port},127.0.0.1:{new.port}/postgres")
        first, second = (stack.enter_context(closing(DatabaseConnection(connector, name))) for name in "ab")
        assert await first.fetch("SELECT inet_server_port()") == [(old.port,)]
        new.query("SELECT pg_promote()")
        for host_index, connection in enumerate((second, first)):
            connector.try_last(host_index)
            assert await connection.fetch("SELECT inet_server_port()") == [(new.port,)]
        with pytest.raises(DatabaseUnavailable, match="timeline 1"):
            await DatabaseConnection(Connector(old.url()), "rejoined").fetch_once("SELECT")


async def test_a_slow_call_is_not_abandoned(postgres: Postgres, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "MIN_CHECK_INTERVAL_S", 0.2)
    with closing(DatabaseConnection(Connector(postgres.url()), "slow")) as connection:
        await connection.fetch_once("SELECT pg_sleep(1.5)")


async def abandon_call(connection: DatabaseConnection, timeout_s: float) -> None:
    """Make a call during which the server only waits for the client, as it does on a silent connection."""
    with pytest.raises(DatabaseUnavailable, match="no response"):
        await asyncio.wait_for(connection.run(lambda _: asyncio.Event().wait(), timeout_s=timeout_s), 20)


@pytest.mark.parametrize("is_host_responsive", [True, False])
async def test_another_host_is_preferred_only_after_a_call_has_reached_its_deadline(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, is_host_responsive: bool
) -> None:
    monkeypatch.setattr(connection_module, "MIN_CHECK_INTERVAL_S", 0.05 if is_host_responsive else 60)
    monkeypatch.setattr(addresses, "NEXT_HOST_DELAY_S", 60)
    with TcpProxy(postgres.port) as proxy:
        connector = Connector(f"postgresql://{USER}@127.0.0.1:{postgres.port},127.0.0.1:{proxy.port}/postgres")
        connection = DatabaseConnection(connector, "preferred")
        await connection.fetch_once("SELECT")
        await abandon_call(connection, 60 if is_host_responsive else 0.1)
        session, host_index = await connector.connect("preferred")
        session.terminate()
    assert host_index == (0 if is_host_responsive else 1)


async def test_silence_is_detected_if_the_user_has_another_default_role(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, unique: str
) -> None:
    monkeypatch.setattr(connection_module, "MIN_CHECK_INTERVAL_S", 0.05)
    postgres.query(f"CREATE ROLE {unique}_owner; CREATE USER {unique} IN ROLE {unique}_owner")
    postgres.query(f"ALTER USER {unique} SET role = {unique}_owner")
    await abandon_call(DatabaseConnection(Connector(postgres.url().replace(USER, unique)), "default role"), 60)


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (ssl.SSLCertVerificationError("self-signed certificate"), "certificate is not trusted"),
        (asyncpg.InvalidPasswordError("password authentication failed"), "rejected the connection"),
        (asyncpg.ClientConfigurationError("root certificate file does not exist"), "url is invalid"),
    ],
)
async def test_unusable_settings_are_fatal_only_before_the_first_connection(
    postgres: Postgres, monkeypatch: pytest.MonkeyPatch, error: Exception, message: str
) -> None:
    async def fail(*_: object, **__: object) -> None:
        raise error

    used = Connector(postgres.url())
    with closing(DatabaseConnection(used, "first")) as connection:
        await connection.fetch_once("SELECT")
    monkeypatch.setattr(asyncpg, "connect", fail)
    for connector, expected in ((Connector(postgres.url()), ClusterError), (used, DatabaseUnavailable)):
        with pytest.raises(ClusterError, match=message) as raised:
            await DatabaseConnection(connector, "second").fetch_once("SELECT")
        assert raised.type is expected


@pytest.fixture
def slow_transfers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay each query that mentions a snapshot, while the server waits for the client."""

    def slow_down(method: Any) -> Any:
        async def call(session: asyncpg.Connection, query: str, *arguments: object) -> Any:
            await asyncio.sleep(1 if query.startswith("SELECT") and "snapshot" in query else 0)
            return await method(session, query, *arguments)

        return call

    monkeypatch.setattr(connection_module, "MIN_CHECK_INTERVAL_S", 0.05)
    for name in ("fetch", "execute"):
        monkeypatch.setattr(asyncpg.Connection, name, slow_down(getattr(asyncpg.Connection, name)))


@pytest.mark.usefixtures("slow_transfers")
async def test_a_long_transfer_completes_between_short_calls(postgres: Postgres) -> None:
    with closing(DatabaseConnection(Connector(postgres.url()), "transfer")) as connection:
        async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
            transfer = tasks.create_task(connection.fetch("SELECT 'snapshot'"))
            while not transfer.done():
                await connection.fetch("SELECT")
                await asyncio.sleep(0.01)


async def test_an_import_completes_despite_a_long_transfer(postgres: Postgres, request: pytest.FixtureRequest) -> None:
    writer = Writer(1, TOOL_NODE_ID, lambda _: None)
    with closing(ClusterDatabase(postgres.url(postgres.create_database()), writer)) as database:
        await ensure_schema(database.catalog_connection, "cluster", is_active=False)
        await begin_import(database, "source")
        # The calls above make one attempt, so with the short check interval a busy CPU would look like silence to them.
        request.getfixturevalue("slow_transfers")
        database.metadata_connection._check_interval_s = connection_module.MIN_CHECK_INTERVAL_S
        await complete_import(database, 1, b"metadata")
        assert await database.catalog_connection.fetch("SELECT is_active FROM odradek.cluster") == [(True,)]


async def test_a_transaction_on_a_silent_connection_ends_at_its_deadline(postgres: Postgres) -> None:
    async def action(session: asyncpg.Connection) -> None:
        async with transaction(session):
            proxy.blackhole()
            await session.execute("SELECT")

    with TcpProxy(postgres.port) as proxy:
        connection = DatabaseConnection(Connector(f"postgresql://{USER}@127.0.0.1:{proxy.port}/postgres"), "test")
        with pytest.raises(DatabaseUnavailable, match="no response"):
            await asyncio.wait_for(connection.run(action, timeout_s=0.5), 10)
