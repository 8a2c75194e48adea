"""Brokers refuse a loaded dump, accept PostgreSQL's physical copies, and keep their connections across its restarts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.integration.cluster.test_backup import URL_KEY, append, assert_startup_fails, read, run
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.checkers.history.nemesis import ReplicatedPostgres
from tests.support.clients.raw_client import eventually
from tests.support.services.postgres import Postgres, find_program

pytestmark = pytest.mark.external

PROPERTIES = {"log.retention.ms": "-1"}
COMMAND = "odradek cluster restore --from-database"


@pytest.fixture
def servers() -> Iterator[ExitStack]:
    """Stops servers. Request it before `cluster_factory`, so that they outlive the brokers."""
    with ExitStack() as stack:
        yield stack


def start_server(servers: ExitStack) -> Postgres:
    server = servers.enter_context(closing(Postgres()))
    server.start()
    return server


def move_to(cluster: Cluster, server: Postgres) -> None:
    cluster.postgres, cluster[1].properties[URL_KEY] = server, server.url(cluster.database)


def test_a_loaded_dump_is_refused_until_it_is_restored(servers: ExitStack, cluster_factory: ClusterFactory) -> None:
    cluster, table_oids = cluster_factory(PROPERTIES, size=1), set()
    cluster.create_topic("t")
    append(cluster, "t", "in the dump")
    for _ in range(2):  # both new servers assign the same OIDs
        assert cluster[1].stop() == 0
        dump, server = cluster.postgres.directory / f"{cluster.database}.dump", start_server(servers)
        cluster.postgres.run("pg_dump", "--format=custom", "--file", dump, cluster.postgres.url(cluster.database))
        server.query(f"CREATE DATABASE {cluster.database}")
        server.run("pg_restore", "--single-transaction", "--dbname", server.url(cluster.database), dump)
        move_to(cluster, server)
        table_oids.add(cluster.query("SELECT tableoid FROM odradek.cluster")[0][0])
        assert_startup_fails(cluster, COMMAND)
        run(cluster, "cluster restore", "--from-database", "--dry-run")
        assert COMMAND in run(cluster, "cluster verify", status=1)
        run(cluster, "cluster restore", "--from-database")
        cluster.start()
    assert len(table_oids) == 1
    assert read(cluster, "t") == [b"in the dump"]


@pytest.mark.full
def test_brokers_start_on_a_promoted_standby(servers: ExitStack, cluster_factory: ClusterFactory) -> None:
    pair = ReplicatedPostgres(servers)
    cluster = cluster_factory(PROPERTIES, size=1, postgres=pair.primary)
    cluster.create_topic("t")
    append(cluster, "t", "before the promotion")
    assert cluster[1].stop() == 0
    pair.promote()
    pair.rebuild_standby()
    move_to(cluster, pair.primary)
    cluster.start()
    assert read(cluster, "t") == [b"before the promotion"]


@pytest.mark.full
def test_brokers_start_after_vacuum_full_and_pg_upgrade(servers: ExitStack, cluster_factory: ClusterFactory) -> None:
    old, new = start_server(servers), start_server(servers)
    cluster = cluster_factory(PROPERTIES, size=1, postgres=old)
    cluster.create_topic("t")
    append(cluster, "t", "before the upgrade")
    assert cluster[1].stop() == 0
    cluster.query("VACUUM (FULL, FREEZE)")
    [[user]] = old.query("SELECT current_user")
    old.stop(is_graceful=True)
    new.stop(is_graceful=True)
    programs = Path(find_program("pg_upgrade")).parent
    new.run(
        *("pg_upgrade", "-U", user, "-b", programs, "-B", programs, "-d", old.data_directory, "-D", new.data_directory),
        *("-p", old.port, "-P", new.port, "-s", new.directory, "-o", "-cfsync=off", "-O", "-cfsync=off"),
        cwd=new.directory,
    )
    new.start()
    move_to(cluster, new)
    cluster.start()
    assert read(cluster, "t") == [b"before the upgrade"]


def test_idle_connections_reopen_after_a_restart(servers: ExitStack, cluster_factory: ClusterFactory) -> None:
    server = start_server(servers)
    cluster = cluster_factory(PROPERTIES, size=1, postgres=server)
    query = "SELECT count(DISTINCT application_name) FROM pg_stat_activity WHERE application_name ~ '^odradek'"
    for is_graceful in (True, False):
        server.stop(is_graceful=is_graceful)
        server.start()
        eventually(lambda: int(cluster.query(query)[0][0]) >= 8, timeout_s=TIMEOUT_S / 2)
