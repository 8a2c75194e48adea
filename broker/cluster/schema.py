"""Creation, version check and migration of the PostgreSQL schema. See "Upgrades" in docs/design/cluster.md."""

from __future__ import annotations

import asyncio
import logging
from importlib import resources
from typing import Final, NamedTuple

import asyncpg

from odradek.broker.cluster.connection import DatabaseConnection, transaction
from odradek.broker.cluster.errors import ClusterError
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s

logger: Final = logging.getLogger(__name__)

_DIRECTORY: Final = resources.files(__package__) / "migrations"
MIGRATIONS: Final = {int(file.name[:3]): file for file in _DIRECTORY.iterdir() if file.name.endswith(".sql")}
FIRST_VERSION: Final = min(MIGRATIONS)
SCHEMA_VERSION: Final = max(MIGRATIONS)

LOCK_TIMEOUT_MS: Final = 100
"""Brokers queue behind a migration that waits for a table. This is also far below PostgreSQL's deadlock_timeout."""
MIGRATION_TIMEOUT_S: Final = 3600.0
MIN_BACKOFF_S: Final = 0.1
MAX_BACKOFF_S: Final = 2.0
PROGRESS_INTERVAL_S: Final = 10.0

_OWN_TABLES: Final = """
    (SELECT oid, relname AS tablename FROM pg_class WHERE relnamespace = 'odradek'::regnamespace AND relkind = 'r'
        AND relname ~ '^[a-z0-9_]+$' AND (has_table_privilege(oid, 'SELECT')
            OR relowner = (SELECT relowner FROM pg_class WHERE oid = 'odradek.cluster'::regclass))) own_tables
"""
"""Omits an administrator's tables if they cannot be read, or if their names would need quotes."""
_LOCK_TABLES: Final = f"""
    SELECT string_agg(format('LOCK odradek.%I IN %s EXCLUSIVE MODE;', tablename,
        CASE tablename WHEN 'migrations' THEN 'ACCESS' ELSE 'SHARE UPDATE' END), '' ORDER BY tablename <> 'migrations')
    FROM {_OWN_TABLES} WHERE tablename = 'migrations' OR has_table_privilege(oid, 'UPDATE')
"""
"""Returns statements that wait for backups and interrupt autovacuum. Their locks block no call of a running broker."""
_IS_FIRST_VERSION: Final = (
    "SELECT 1 FROM pg_proc WHERE pronamespace = 'odradek'::regnamespace AND proname = 'probe_wal'"
)
"""Earlier schemas also had the number 2. This function was the last addition."""
_TABLE_EXISTS: Final = "SELECT 1 FROM pg_tables WHERE schemaname = 'odradek' AND tablename = $1"
_TABLES_BY_PRIVILEGES: Final = {
    "SELECT": "members migrations origin",
    "SELECT UPDATE": "cluster",
    "SELECT INSERT": "linked_objects",
    "SELECT INSERT UPDATE": "writers",
    "SELECT INSERT DELETE": "metadata_log metadata_snapshots object_parts repair_requests segments",
    "SELECT INSERT UPDATE DELETE": "health_reports heartbeats objects partitions snapshots stored_objects wal",
}
_MISSING_PRIVILEGES: Final = """
    SELECT privilege || ' ON ' || string_agg('odradek.' || name, ', ')
    FROM unnest($1::text[], $2::text[]) t (privileges, names),
        regexp_split_to_table(privileges, ' ') privilege, regexp_split_to_table(names, ' ') name
    WHERE NOT has_table_privilege(to_regclass('odradek.' || name), privilege) GROUP BY privilege
    UNION ALL SELECT 'EXECUTE ON FUNCTION ' || string_agg(oid::regprocedure::text, ', ') FROM pg_proc
    WHERE (pronamespace = 'odradek'::regnamespace OR proname = 'pg_notify' OR proname LIKE 'pg%advisory_xact_lock%')
        AND NOT has_function_privilege(oid, 'EXECUTE') HAVING count(*) > 0
"""


class ClusterInfo(NamedTuple):
    """The identity and the state of the cluster that a database holds."""

    cluster_id: str
    is_active: bool
    """False during an import and after an export."""
    is_store_claimed: bool
    """Whether an object store prefix already belongs to the cluster, so that an empty prefix is the wrong one."""
    generation: int
    """Increases with each restore."""
    min_producer_id: int
    """Lower producer ids were assigned before the latest restore."""


async def ensure_schema(connection: DatabaseConnection, cluster_id: str, *, is_active: bool = True) -> ClusterInfo:
    """Create the schema unless it exists, but never upgrade it. Several brokers may call this at the same time.

    Args:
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
        if not await read_version(session):
            async with transaction(session):
                await migrate(session, cluster_id, is_active=is_active)
        await require_version(session, SCHEMA_VERSION)
        row = await session.fetchrow("SELECT * FROM odradek.cluster")
        return ClusterInfo(*(row[field] for field in ClusterInfo._fields))

    return await connection.run(create)


async def require_version(session: asyncpg.Connection, min_version: int) -> None:
    """Raise ClusterError if the schema is incompatible or older than `min_version`."""
    if (version := await read_version(session)) < min_version:
        raise ClusterError(
            f"the database has schema version {version}, but this command needs version {min_version}; "
            "upgrade a broker first, or use the brokers' release"
        )


async def read_version(session: asyncpg.Connection) -> int:
    """Return the number of the latest applied migration, which may exceed SCHEMA_VERSION, or 0 without a schema.

    Raises:
        ClusterError: This release can neither use nor migrate the schema.
    """
    if not await session.fetchval(_TABLE_EXISTS, "cluster"):
        return 0
    version = min_version = await session.fetchval("SELECT schema_version FROM odradek.cluster")
    if version is None:
        raise ClusterError("the table odradek.cluster is empty; a restore of the database may be incomplete")
    if await session.fetchval(_TABLE_EXISTS, "migrations"):
        version = await session.fetchval("SELECT max(version) FROM odradek.migrations")
        if version is None:
            raise ClusterError("the table odradek.migrations is empty; a restore of the database may be incomplete")
    elif not await session.fetchval(_IS_FIRST_VERSION):
        raise ClusterError(
            f"the database has a development schema with version {version}, which cannot be migrated to this release's "
            f"version {SCHEMA_VERSION}; export the cluster with the release that created it, and import it again"
        )
    if min_version > SCHEMA_VERSION:
        raise ClusterError(
            f"the database needs a release with schema version {min_version} or later, but this release has version "
            f"{SCHEMA_VERSION}; upgrade the broker"
        )
    return int(version)


async def check_store_kind(session: asyncpg.Connection, *, is_store_in_database: bool) -> None:
    """Raise ClusterError if the database holds a cluster that has another kind of store than the caller's config."""
    if not await session.fetchval(_TABLE_EXISTS, "cluster"):
        return
    for row in await session.fetch("SELECT * FROM odradek.cluster WHERE is_store_claimed"):
        if row.get("is_store_in_database", False) != is_store_in_database:  # older schemas lack this column
            advice = (
                "an object store, but odradek.object.store.url is not set; set it to the URL of the cluster's store"
                if is_store_in_database
                else "its database, but odradek.object.store.url is set; remove that setting, or override it with an "
                "empty value"
            )
            raise ClusterError(f"cluster {row['cluster_id']} keeps its records in {advice}")


async def is_loaded_from_dump(session: asyncpg.Connection) -> bool:
    """Return whether the tables were copied after the last `record_origin`. An older schema cannot show that."""
    query = "SELECT 1 FROM odradek.origin WHERE table_oid = tableoid AND transaction_id = xmin"
    return bool(await session.fetchval(_TABLE_EXISTS, "origin")) and not await session.fetchval(query)


async def check_privileges(connection: DatabaseConnection) -> None:
    """Raise ClusterError, with the GRANT statements, if the role lacks a privilege that a running broker needs."""
    if missing := await connection.fetch(_MISSING_PRIVILEGES, *zip(*_TABLES_BY_PRIVILEGES.items(), strict=True)):
        [[role]] = await connection.fetch("SELECT quote_ident(current_user)")
        grants = " ".join(f"GRANT {row[0]} TO {role};" for row in missing)
        raise ClusterError(f"the PostgreSQL user lacks privileges; as an administrator, run: {grants}")


async def list_tables(session: asyncpg.Connection) -> list[str]:
    """Return the unqualified names of the schema's tables, except for the one whose content must not be copied."""
    query = f"SELECT tablename FROM {_OWN_TABLES} WHERE tablename <> 'origin' ORDER BY tablename"
    return [row[0] for row in await session.fetch(query)]


async def lock_schema(session: asyncpg.Connection) -> None:
    """Keep other sessions from creating or changing the schema until the caller's transaction ends."""
    await session.execute("SELECT pg_advisory_xact_lock(hashtext('odradek'), 0)")


async def migrate(
    session: asyncpg.Connection, cluster_id: str, *, is_active: bool = True, version: int = SCHEMA_VERSION
) -> None:
    """Apply the missing migrations up to `version` in the caller's transaction, while no broker is running."""
    await lock_schema(session)
    current = await read_version(session)
    for number in sorted(number for number in MIGRATIONS if current < number <= version):
        script = _read_script(number)
        if await session.fetchval("SELECT 1 FROM pg_namespace WHERE nspname = 'odradek'"):
            script = script.replace("CREATE SCHEMA IF NOT EXISTS odradek;", "")  # it needs CREATE on the database
        await session.execute(script)
        if number == FIRST_VERSION:
            query = "INSERT INTO odradek.cluster (cluster_id, schema_version, is_active) VALUES ($1, $2, $3)"
            await session.execute(query, cluster_id, number, is_active)


async def upgrade_schema(connection: DatabaseConnection) -> None:
    """Apply the migrations that an existing schema lacks, while other brokers use it. Raises like `ensure_schema`."""
    while 0 < (version := await connection.run(read_version)) < SCHEMA_VERSION:
        await _apply_online(connection, min(number for number in MIGRATIONS if number > version))


async def _apply_online(connection: DatabaseConnection, number: int) -> None:
    """Apply a migration in its own transaction, which is repeated until it gets its locks."""
    started_s, lock_timeout_count = loop_time_s(), 0

    async def attempt(session: asyncpg.Connection) -> bool:
        try:
            async with transaction(session):
                await lock_schema(session)
                if await read_version(session) < number:
                    # One message locks the tables and commits, so losing this broker cannot leave them locked.
                    await session.execute(
                        f"{await session.fetchval(_LOCK_TABLES)} SET LOCAL lock_timeout = '{LOCK_TIMEOUT_MS}ms';"
                        f"{_read_script(number)}; COMMIT AND CHAIN"
                    )
        except (asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError):
            return False
        return True

    async def log_progress() -> None:
        while True:
            elapsed_s = loop_time_s() - started_s
            logger.info(
                "migrating the schema version=%d elapsed_s=%d lock_timeouts=%d", number, elapsed_s, lock_timeout_count
            )
            await asyncio.sleep(PROGRESS_INTERVAL_S)

    backoff, tasks = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S), TaskOwner("schema")
    tasks.spawn("progress", log_progress())
    try:
        while not await connection.run(attempt, timeout_s=MIGRATION_TIMEOUT_S):
            lock_timeout_count += 1
            await backoff.sleep()
    finally:
        await tasks.close()
    logger.info("schema migrated version=%d elapsed_ms=%d", number, (loop_time_s() - started_s) * 1000)


def _read_script(number: int) -> str:
    script = MIGRATIONS[number].read_text(encoding="utf-8")
    return script if number == FIRST_VERSION else f"{script}\n; INSERT INTO odradek.migrations VALUES ({number})"
