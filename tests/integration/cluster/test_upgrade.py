"""Schema migrations, and a rolling upgrade from the previous release."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.request import urlopen

import asyncpg
import pytest

from odradek.broker.cluster import schema
from odradek.broker.cluster.connection import DatabaseConnection
from odradek.broker.cluster.connector import Connector
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.errors import ClusterError
from odradek.broker.cluster.schema import FIRST_VERSION, SCHEMA_VERSION, migrate, read_version
from odradek.broker.cluster.startup import open_cluster
from odradek.broker.cluster.writer import Writer
from odradek.broker.tools.cluster.session import read_cluster
from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, TIMEOUT_S, Cluster, ClusterFactory
from tests.support.brokers.previous_release import prepare_releases
from tests.support.checkers.history.nemesis import ReplicatedPostgres
from tests.support.clients.client_host import ClientHost
from tests.support.clients.raw_client import eventually
from tests.support.clients.upgrade_workload import PARTITION_COUNT, TOPICS, UpgradeWorkload
from tests.support.faults.proxies import TcpProxy
from tests.support.services.postgres import Postgres
from tests.support.services.seaweedfs import S3Location

PROPERTIES = {
    **PRODUCTION_PROPERTIES,
    "odradek.cluster.wal.inline.bytes.per.second": "0",
    "odradek.cluster.maintenance.interval.ms": "2000",
    "odradek.cluster.object.deletion.delay.ms": "2000",
    "odradek.cluster.snapshot.interval.ms": "10000",
}
"""The WAL objects of a snapshot soon become garbage."""
AddMigration = Callable[[str], None]
INTERFACE = """
    SELECT format('%s %s', oid::regprocedure, pg_get_function_result(oid))
    FROM pg_proc WHERE pronamespace = 'odradek'::regnamespace
    UNION SELECT format('%s %s %s %s %s', relname, attnum, attname, atttypid::regtype,
        CASE WHEN relkind = 'c' OR relname = 'segments' THEN relnatts END)
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    WHERE relnamespace = 'odradek'::regnamespace AND relkind <> 'i' AND attnum > 0
"""
"""The functions and columns. Rows that brokers send as arguments must also keep their number of columns."""


@pytest.fixture
def url(postgres: Postgres) -> str:
    return postgres.url(postgres.create_database())


@pytest.fixture
async def session(url: str) -> AsyncIterator[asyncpg.Connection]:
    """A connection to a database that has the first version of the schema."""
    session, _ = await Connector(url).connect("test")
    await migrate(session, "old", version=FIRST_VERSION)
    yield session
    await session.close()


@pytest.fixture
async def add_migration(session: asyncpg.Connection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AddMigration:
    """Brings the database up to date, and defines the next migration."""
    await migrate(session, "old")

    def add(script: str) -> None:
        (tmp_path / "next.sql").write_text(script)
        monkeypatch.setitem(schema.MIGRATIONS, SCHEMA_VERSION + 1, tmp_path / "next.sql")
        monkeypatch.setattr(schema, "SCHEMA_VERSION", SCHEMA_VERSION + 1)

    return add


async def start_broker(url: str) -> None:
    with closing(DatabaseConnection(Connector(url), "broker")) as connection:
        assert (await open_cluster(connection, "new")).cluster_id == "old"


async def wait_for_blocked_session(session: asyncpg.Connection) -> None:
    query = "SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    async with asyncio.timeout(60):
        while not await session.fetchval(query):  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_concurrent_brokers_apply_each_migration_once(url: str, session: asyncpg.Connection) -> None:
    await asyncio.gather(*(start_broker(url) for _ in range(3)))
    applied = await session.fetchval("SELECT array_agg(version ORDER BY version) FROM odradek.migrations")
    assert [FIRST_VERSION, *applied] == sorted(schema.MIGRATIONS)
    assert not await schema.is_loaded_from_dump(session)


async def test_migrations_keep_the_interface_of_every_version_that_may_join(session: asyncpg.Connection) -> None:
    interfaces = {}
    for version in sorted(schema.MIGRATIONS):
        await migrate(session, "old", version=version)
        interfaces[version] = {row[0] for row in await session.fetch(INTERFACE)}
    min_version = await session.fetchval("SELECT schema_version FROM odradek.cluster")
    for version, interface in interfaces.items():
        assert version < min_version or interface <= interfaces[SCHEMA_VERSION]


@pytest.mark.parametrize("version", [1, 2])
async def test_development_schemas_are_rejected(url: str, session: asyncpg.Connection, version: int) -> None:
    await session.execute(f"DROP FUNCTION odradek.probe_wal; UPDATE odradek.cluster SET schema_version = {version}")
    for attempt in (lambda: start_broker(url), lambda: migrate(session, "old")):
        with pytest.raises(ClusterError, match=f"version {version}.*version {SCHEMA_VERSION}"):
            await attempt()
    assert await session.fetchval("SELECT to_regclass('odradek.migrations')") is None


async def test_broker_starts_on_a_newer_compatible_schema(url: str, session: asyncpg.Connection) -> None:
    await migrate(session, "old")
    await session.execute("INSERT INTO odradek.migrations VALUES (999)")
    await start_broker(url)


async def test_tools_do_not_migrate(url: str, session: asyncpg.Connection) -> None:
    database = ClusterDatabase(url, Writer(1, -1, lambda _: None))
    with closing(database), pytest.raises(ClusterError, match=f"version {FIRST_VERSION}.*version {SCHEMA_VERSION}"):
        await read_cluster(database)
    with closing(database):
        assert (await read_cluster(database, FIRST_VERSION)).cluster_id == "old"
    assert await read_version(session) == FIRST_VERSION


async def test_failed_migration_changes_nothing(
    url: str, session: asyncpg.Connection, add_migration: AddMigration
) -> None:
    add_migration("DELETE FROM odradek.cluster; SELECT 1 / 0")
    with pytest.raises(ClusterError):
        await start_broker(url)
    assert await read_version(session) == SCHEMA_VERSION


async def test_migration_yields_to_a_transaction_with_the_opposite_lock_order(
    url: str, session: asyncpg.Connection, add_migration: AddMigration
) -> None:
    add_migration(
        "SET deadlock_timeout = '1h'; ALTER TABLE odradek.cluster ADD x int; ALTER TABLE odradek.objects ADD x int"
    )
    async with session.transaction():
        await session.execute("SET deadlock_timeout = '4s'; DELETE FROM odradek.objects")
        starting = asyncio.create_task(start_broker(url))
        await wait_for_blocked_session(session)
        await session.execute("UPDATE odradek.cluster SET is_active = true")
    await starting
    assert await read_version(session) == SCHEMA_VERSION + 1


async def test_migration_waits_for_a_backup_without_blocking_brokers(
    url: str, session: asyncpg.Connection, add_migration: AddMigration
) -> None:
    add_migration("ALTER TABLE odradek.objects ADD x int")
    async with session.transaction():
        await read_version(session)
        starting = asyncio.create_task(start_broker(url))
        await wait_for_blocked_session(session)
        await session.execute("LOCK odradek.objects IN ROW EXCLUSIVE MODE NOWAIT")
    await starting


async def test_broker_that_is_cut_off_during_a_migration_leaves_no_lock(
    postgres: Postgres, url: str, session: asyncpg.Connection, add_migration: AddMigration
) -> None:
    add_migration("ALTER TABLE odradek.cluster ADD x int; SET LOCAL lock_timeout = 0; SELECT pg_advisory_xact_lock(1)")
    await session.execute("SET lock_timeout = '30s'; SELECT pg_advisory_lock(1)")
    with TcpProxy(postgres.port) as proxy:
        starting = asyncio.create_task(start_broker(url.replace(f":{postgres.port}", f":{proxy.port}")))
        await wait_for_blocked_session(session)
        proxy.blackhole()
        await session.execute("SELECT pg_advisory_unlock(1)")
        assert await read_version(session) == SCHEMA_VERSION + 1
        proxy.reset()
        proxy.heal()
        await starting


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def run_command(cluster: Cluster, name: str, *options: str) -> None:
    command = [sys.executable, "-m", "odradek", "cluster", name, cluster[1].properties_path, *options]
    subprocess.run(command, env={**os.environ, **cluster.s3.environment}, check=True)


def wait_for_next_snapshot(cluster: Cluster) -> str:
    """Return the key of a snapshot that starts after this call."""
    [[latest]] = cluster.query("SELECT coalesce(max(key), '0') FROM odradek.snapshots")
    query = f"SELECT key FROM odradek.snapshots WHERE is_complete AND key > '{latest}'"
    return eventually(lambda: cluster.query(query), timeout_s=TIMEOUT_S, interval_s=0.5)[0][0]


def check_consoles(cluster: Cluster, *, is_upgraded: bool) -> None:
    """Request pages that need other brokers. A failure raises HTTPError."""
    paths = ["/", "/topics", "/groups", "/topics/source", "/topics/source/records"]
    if is_upgraded:
        paths.append("/groups/copier")  # needs a coordinator of the same version
    for broker in cluster.running.values():
        for path in paths:
            urlopen(f"http://{broker.host}:{broker.http_port}{path}", timeout=TIMEOUT_S).close()


@pytest.mark.full
@pytest.mark.jvm
@pytest.mark.timeout(900)
def test_applications_see_no_error_in_a_rolling_upgrade(
    tmp_path: Path,
    s3_location: S3Location,
    stack: ExitStack,
    cluster_factory: ClusterFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    previous, current = prepare_releases(tmp_path, monkeypatch)
    cluster = cluster_factory(
        PROPERTIES, postgres=ReplicatedPostgres(stack).primary, s3=s3_location, environment=previous
    )
    for topic in TOPICS:
        cluster.create_topic(topic, PARTITION_COUNT, replication_factor=3)

    with closing(ClientHost()) as host, closing(UpgradeWorkload(cluster.bootstrap, host)) as workload:
        workload.wait_for_progress()
        run_command(cluster, "verify")
        snapshot = wait_for_next_snapshot(cluster)
        # Broker 2 is rolled back once.
        steps = [(3, current), (2, current), (2, previous), (2, current), (1, current)]
        for node_id, release in steps:
            assert cluster[node_id].stop() == 0
            workload.wait_for_progress()
            cluster[node_id].environment = {**s3_location.environment, **release}
            cluster.start(node_id)
            cluster.wait_until_balanced()
            workload.wait_for_progress()
            check_consoles(cluster, is_upgraded=node_id == 1)
        workload.finish()

    run_command(cluster, "verify")
    assert cluster.query("SELECT max(version) FROM odradek.migrations") == [[str(SCHEMA_VERSION)]]
    assert cluster.query("SELECT count(*) FROM odradek.writers") == [[str(3 + len(steps))]], "a broker was fenced"

    # The current release restores a snapshot of the previous one.
    cluster.close()
    cluster[1].properties["odradek.cluster.postgres.url"] = cluster.postgres.url(cluster.postgres.create_database())
    cluster[1].prepare()
    run_command(cluster, "restore", "--snapshot", snapshot.removeprefix("snapshots/"))
    run_command(cluster, "verify")
