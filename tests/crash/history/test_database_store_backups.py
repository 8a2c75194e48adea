"""PostgreSQL's own backups, taken under an exactly-once bank, restore a cluster whose objects are in the database."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from odradek.broker.tools.cluster.restorer import LEADER_EPOCH_GAP, PRODUCER_ID_GAP
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.brokers.database_store import POSTGRES_URL, PROPERTIES, list_writers, run_postgres, run_tool
from tests.support.clients.bank import FREQUENT_MAINTENANCE, Bank, Endpoint, check_books
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches
from tests.support.runner.sweeps import sized
from tests.support.services.postgres import Postgres

pytestmark = [pytest.mark.full, pytest.mark.external]

BANK_PROPERTIES = PROPERTIES | FREQUENT_MAINTENANCE | {"odradek.cluster.wal.inline.bytes.per.second": "10000"}
"""Some commits of the WAL refer to objects, and unreferenced objects are deleted without a delay."""


@pytest.fixture
def servers() -> Iterator[ExitStack]:
    """Stops PostgreSQL servers. Request it before `cluster_factory`, so that they outlive the brokers."""
    with ExitStack() as stack:
        yield stack


def route(cluster: Cluster) -> Endpoint:
    return SimpleNamespace(bootstrap=cluster.bootstrap, connect=cluster.connect_routing)


def wait_for_maintenance(cluster: Cluster) -> None:
    def has_run() -> bool:
        scrapes = list(map(scrape, cluster.brokers.values()))
        names = ("odradek_cluster_deleted_objects_total", "odradek_log_cleaner_removed_records_total")
        with cluster.connect_routing() as client:
            has_expired = client.start_offset("expiring") > 0
        return has_expired and all(any(sum(each[name].values()) for each in scrapes) for name in names)

    eventually(has_run, timeout_s=TIMEOUT_S, interval_s=0.5, what="retention, compaction and garbage collection")


def restore_and_check(copy: Cluster, original: Cluster, acknowledged: Counter[str]) -> None:
    run_tool(copy[1], "restore", "--from-database")
    run_tool(copy[1], "verify", "--download")
    copy.start()
    with copy.connect_routing() as client:
        RawProducer(client, "bank").init()  # like a restart of the application, this aborts its open transaction
    check_books(route(copy), acknowledged)
    with copy.connect_routing() as client, original.connect() as original_client:
        assert client.producer_id() > original_client.producer_id() + PRODUCER_ID_GAP // 2
        epochs = [cluster.partitions("transfers")[0].leader_epoch for cluster in (original, copy)]
        assert epochs[1] > epochs[0] + LEADER_EPOCH_GAP // 2
        client.append("transfers", batches.from_values("only in the copy"))
        client.delete_topic("ledger")
    copy.close()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("run", range(sized(1, full=2)))
def test_each_dump_has_a_balanced_ledger(
    cluster_factory: ClusterFactory, postgres: Postgres, rng: random.Random, run: int
) -> None:
    cluster = cluster_factory(BANK_PROPERTIES, size=2)
    bank, dumps, writers = Bank(route(cluster), rng), {}, list_writers(cluster)
    with bank.run():
        wait_for_maintenance(cluster)
        for number in range(sized(2, full=5)):
            bank.wait_for_progress()
            dumps[path := postgres.directory / f"{cluster.database}-{number}.dump"] = bank.acknowledged.copy()
            postgres.run("pg_dump", "--format=custom", "--file", path, postgres.url(cluster.database))
    for path, acknowledged in dumps.items():
        copy = cluster_factory(PROPERTIES, size=1, start=False)
        postgres.run("pg_restore", "--exit-on-error", "--dbname", postgres.url(copy.database), path)
        path.unlink()
        restore_and_check(copy, cluster, acknowledged)
    check_books(route(cluster), bank.acknowledged)
    assert list_writers(cluster) == writers


@pytest.mark.full
def test_point_in_time_recovery_brings_back_a_deleted_ledger(
    servers: ExitStack, cluster_factory: ClusterFactory, rng: random.Random
) -> None:
    recovered = servers.enter_context(closing(Postgres()))
    archive = recovered.directory  # both servers have the same user
    settings = {"archive_mode": "on", "archive_command": f"cp %p {archive}/new && mv {archive}/new {archive}/%f"}
    primary = servers.enter_context(run_postgres(settings))
    cluster = cluster_factory(BANK_PROPERTIES, size=2, postgres=primary)
    bank = Bank(route(cluster), rng)
    with bank.run():
        bank.wait_for_progress()
        primary.run("pg_basebackup", "-cfast", "--no-sync", "-d", primary.url(), "-D", recovered.data_directory)
        wait_for_maintenance(cluster)
        bank.wait_for_progress()
        acknowledged = bank.acknowledged.copy()
        [[target_time]] = primary.query("SELECT now()")
        bank.wait_for_progress()
    with cluster.connect() as client:
        client.delete_topic("ledger")
    [[last_file]] = primary.query("SELECT pg_walfile_name(pg_switch_wal())")
    eventually((archive / last_file).exists, timeout_s=TIMEOUT_S)

    (recovered.data_directory / "recovery.signal").touch()
    recovered.settings |= {
        "restore_command": f"cp {archive}/%f %p",
        "recovery_target_time": target_time,
        "recovery_target_action": "promote",
    }
    recovered.start()
    eventually(lambda: recovered.query("SELECT pg_is_in_recovery()") == [["f"]], timeout_s=TIMEOUT_S)
    url = recovered.url(cluster.database)
    copy = cluster_factory(PROPERTIES | {POSTGRES_URL: url}, size=1, start=False, postgres=recovered)
    restore_and_check(copy, cluster, acknowledged)
