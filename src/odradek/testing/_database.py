"""The SQL statements of `EmbeddedCluster`. They interpret a URL exactly as the brokers do. Imported on first use."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import asyncpg

from odradek.broker.cluster.connector import Connector
from odradek.broker.cluster.postgres_url import InvalidParameter, replace_database
from odradek.testing._messages import COMMAND_TIMEOUT_S, BrokerFailed


def create_database(url: str, name: str) -> str:
    """Create an empty database on the server at `url`, and return its own URL."""
    _execute(url, f"CREATE DATABASE {name} TEMPLATE template0", "create a database")
    return replace_database(url, name)


def drop_database(url: str, name: str) -> None:
    """Drop a database, even if the server has not yet noticed that its clients have exited."""
    _execute(url, f"DROP DATABASE IF EXISTS {name} WITH (FORCE)", f"drop database {name}")


def fence_brokers(url: str, node_ids: list[int]) -> None:
    """End the sessions of brokers that have exited, as the other brokers would after the session timeout."""
    statement = "SELECT odradek.fence_writer(writer_id, NULL) FROM odradek.members WHERE node_id = $1"
    for node_id in node_ids:  # separate transactions, which lock in the same order as those of a broker
        _execute(url, statement, "fence a broker", node_id)


def _execute(url: str, statement: str, purpose: str, *arguments: object) -> None:
    async def execute() -> None:
        connection, _ = await Connector(url).connect("odradek-testing")
        try:
            await connection.execute("SET statement_timeout = 0; SET lock_timeout = 0", timeout=COMMAND_TIMEOUT_S)
            await connection.execute(statement, *arguments, timeout=COMMAND_TIMEOUT_S)
        finally:
            connection.terminate()

    try:
        with ThreadPoolExecutor(1) as thread:  # the caller's thread may be running an event loop
            thread.submit(asyncio.run, execute()).result()
    except InvalidParameter as error:
        raise BrokerFailed(f"cannot use the postgresql:// URL: {error}") from None
    except (OSError, ValueError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
        raise BrokerFailed(f"cannot {purpose} in PostgreSQL: {str(error) or type(error).__name__}") from None
