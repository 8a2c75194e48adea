"""Creation and version check of the PostgreSQL schema."""

from __future__ import annotations

from importlib import resources
from typing import Final, NamedTuple

import asyncpg

from odradek.broker.cluster.connection import DatabaseConnection, transaction
from odradek.broker.cluster.errors import ClusterError

_MIGRATIONS: Final = {int(file.name[:3]): file for file in (resources.files(__package__) / "migrations").iterdir()}
FIRST_VERSION: Final = min(_MIGRATIONS)
SCHEMA_VERSION: Final = max(_MIGRATIONS)
_TABLE_EXISTS: Final = "SELECT 1 FROM pg_tables WHERE schemaname = 'odradek' AND tablename = $1"


class ClusterInfo(NamedTuple):
    """The identity and the state of the cluster that a database holds."""

    cluster_id: str
    is_active: bool
    """False during an import and after an export."""
    is_store_claimed: bool
    """Whether an object store prefix already belongs to the cluster, so that an empty prefix is the wrong one."""


async def ensure_schema(connection: DatabaseConnection, cluster_id: str, *, is_active: bool = True) -> ClusterInfo:
    """Create the schema unless it exists. Several brokers may call this at the same time.

    Args:
        connection: The database.
        cluster_id: The id for a new cluster.
        is_active: Whether brokers may join a new cluster.

    Returns:
        The new or existing cluster.

    Raises:
        DatabaseUnavailable: The call may be repeated.
        ClusterError: The schema has another version, or the role lacks a privilege.
    """

    async def create(session: asyncpg.Connection) -> ClusterInfo:
        # The lock is only for changes: a broker that is cut off while it holds it would delay others for a minute.
        if await read_version(session) < SCHEMA_VERSION:
            async with transaction(session):
                await migrate(session, cluster_id, is_active=is_active)
        row = await session.fetchrow("SELECT * FROM odradek.cluster")
        if row["schema_version"] > SCHEMA_VERSION:
            raise ClusterError(
                f"the database has schema version {row['schema_version']}, but this release supports version "
                f"{SCHEMA_VERSION}; upgrade the broker"
            )
        return ClusterInfo(row["cluster_id"], row["is_active"], row["is_store_claimed"])

    return await connection.run(create)


async def read_version(session: asyncpg.Connection) -> int:
    """Return the number of the latest applied migration, or 0 if the database has no schema."""
    if await session.fetchval(_TABLE_EXISTS, "migrations"):
        return int(await session.fetchval("SELECT max(version) FROM odradek.migrations"))
    return FIRST_VERSION if await session.fetchval(_TABLE_EXISTS, "cluster") else 0


async def lock_schema(session: asyncpg.Connection) -> None:
    """Keep other sessions from creating or changing the schema until the caller's transaction ends."""
    await session.execute("SELECT pg_advisory_xact_lock(hashtext('odradek'), 0)")


async def migrate(
    session: asyncpg.Connection, cluster_id: str, *, is_active: bool = True, version: int = SCHEMA_VERSION
) -> None:
    """Apply the missing migrations up to `version` in the caller's transaction. See `ensure_schema`."""
    await lock_schema(session)
    current = await read_version(session)
    for number in sorted(number for number in _MIGRATIONS if current < number <= version):
        await session.execute(_MIGRATIONS[number].read_text())
        if number == FIRST_VERSION:
            query = "INSERT INTO odradek.cluster (cluster_id, schema_version, is_active) VALUES ($1, $2, $3)"
            await session.execute(query, cluster_id, number, is_active)
        else:
            await session.execute("INSERT INTO odradek.migrations (version) VALUES ($1)", number)
