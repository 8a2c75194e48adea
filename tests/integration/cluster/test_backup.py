"""A cluster is restored from its object store or from a dump of its database, as the guide describes."""

from __future__ import annotations

import json
import subprocess
import sys

import asyncpg
import pytest

from odradek.broker.cluster.schema import list_tables, migrate
from odradek.protocol.errors import ErrorCode
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.brokers.process import BrokerStartupError
from tests.support.clients import offsets
from tests.support.clients.raw_client import eventually
from tests.support.clients.schema_ids import register_schema
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches
from tests.support.services.postgres import Postgres

URL_KEY = "odradek.cluster.postgres.url"
PROPERTIES = {
    "odradek.deleted.topic.retention.ms": "0",
    "log.retention.ms": "-1",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "odradek.cluster.offload.interval.ms": "200",
    "odradek.cluster.maintenance.interval.ms": "300",
    "odradek.cluster.object.deletion.delay.ms": "0",
    "odradek.cluster.snapshot.interval.ms": "500",
}


def run(cluster: Cluster, command: str, *options: str, status: int = 0) -> str:
    """Run a command with the config of the first broker, and return its output or its error message."""
    cluster[1].prepare()
    arguments = [sys.executable, "-m", "odradek", *command.split(), cluster[1].properties_path, *options]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == status and "Traceback" not in result.stderr, result
    return result.stderr if status == 2 else result.stdout


def replace_database(cluster: Cluster) -> None:
    cluster.database = cluster.postgres.create_database()
    cluster[1].properties[URL_KEY] = cluster.postgres.url(cluster.database)


def append(cluster: Cluster, topic: str, value: str) -> int:
    with cluster.connect_to_leader(topic) as client:
        return client.append(topic, batches.from_values(value))


def read(cluster: Cluster, topic: str) -> list[bytes]:
    return [record.value for record in cluster.read_records(topic)]


def wait_for_offload(cluster: Cluster) -> None:
    eventually(lambda: not cluster.query("SELECT 1 FROM odradek.wal"), timeout_s=TIMEOUT_S)


def delete_topic(cluster: Cluster, topic: str) -> None:
    with cluster.connect() as client:
        client.delete_topic(topic)


def discard_expected_errors(cluster: Cluster, phrase: str) -> None:
    assert [line for line in cluster[1].logged_errors() if phrase in line]
    cluster[1].log_path.write_text("")


def assert_startup_fails(cluster: Cluster, phrase: str) -> None:
    with pytest.raises(BrokerStartupError, match=phrase):
        cluster[1].start()
    cluster[1].log_path.write_text("")


def test_a_snapshot_brings_back_a_deleted_topic_and_the_restore_can_be_undone(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES, size=1, has_file_store=True)
    for topic in ("deleted", "kept", "transactional"):
        cluster.create_topic(topic)
        append(cluster, topic, "before")
        wait_for_offload(cluster)
    with cluster.connect() as client:
        offsets.commit(client, "group", "kept", 1)
        producer = RawProducer(client, "id").init()
        assert producer.add_partitions("transactional", 0) == [0]
        producer.send("transactional", "first half")
        chosen = cluster.wait_for_snapshot()
        producer.send("transactional", "second half")
    append(cluster, "kept", "after")
    delete_topic(cluster, "deleted")
    eventually(lambda: cluster.query("SELECT 1 FROM odradek.objects WHERE last_snapshot > 0"), timeout_s=TIMEOUT_S)
    wait_for_offload(cluster)
    later, old_url = cluster.wait_for_snapshot(), cluster[1].properties[URL_KEY]
    epochs = [cluster.partitions("kept")[0].leader_epoch]
    assert "already holds" in run(cluster, "cluster restore", status=2)
    assert "stop all brokers" in run(cluster, "cluster restore", "--from-database", status=2)

    replace_database(cluster)
    assert "topic deleted:" in run(cluster, "cluster restore", "--snapshot", chosen, "--dry-run")
    assert not cluster.query("SELECT 1 FROM pg_namespace WHERE nspname = 'odradek'")
    assert not any(key.startswith("generations/") for key in cluster.object_keys())
    run(cluster, "cluster restore", "--snapshot", chosen)
    assert cluster[1].wait(timeout_s=TIMEOUT_S) == 1
    discard_expected_errors(cluster, "has been restored")
    cluster.start()
    assert read(cluster, "deleted") == read(cluster, "kept") == [b"before"]
    assert append(cluster, "kept", "restored") == 1
    epochs.append(cluster.partitions("kept")[0].leader_epoch)
    with cluster.connect_routing() as producer.client:
        assert offsets.fetch_committed(producer.client, "group", "kept")[0] == 1
        for epoch in (producer.epoch, 32_765, 32_766):
            producer.epoch = epoch
            assert producer.finish(commit=True) == ErrorCode.PRODUCER_FENCED
        assert RawProducer(producer.client, "id").init().producer_id > producer.producer_id + 1_000
    eventually(lambda: cluster.query("SELECT 1 FROM odradek.objects WHERE last_snapshot > 0"), timeout_s=TIMEOUT_S)
    cluster.wait_for_snapshot()
    cluster.kill(wipe=True)
    cluster[1].properties[URL_KEY] = old_url
    assert_startup_fails(cluster, "has been restored")

    replace_database(cluster)
    run(cluster, "cluster restore", "--snapshot", later)
    cluster.start()
    assert read(cluster, "kept") == [b"before", b"after"]
    assert epochs[0] < epochs[1] < cluster.partitions("kept")[0].leader_epoch


@pytest.mark.full
def test_restores_never_reuse_a_schema_id(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES, size=1, has_file_store=True)
    without_topic = cluster.wait_for_snapshot()
    cluster.kill()
    url, ids = cluster[1].enable_schema_registry(), []

    def register() -> None:
        ids.append(register_schema(url, f"s{len(ids)}"))

    def restore(snapshot: str) -> None:
        cluster.kill(wipe=True)
        replace_database(cluster)
        run(cluster, "cluster restore", "--snapshot", snapshot)
        cluster.start()
        register()

    cluster.start()
    register()
    restore(without_topic)
    with_topic = cluster.wait_for_snapshot()
    register()
    restore(with_topic)
    restore(with_topic)
    assert ids == [1, 100_001, 100_002, 200_002, 300_002]


@pytest.mark.full
def test_errors_lead_from_a_lost_database_to_an_intact_snapshot(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(
        {**PROPERTIES, "odradek.cluster.offload.interval.ms": "3600000"}, size=1, has_file_store=True
    )
    cluster.create_topic("t")
    append(cluster, "t", "only in the database")
    for _ in range(2):
        cluster.wait_for_snapshot()
    cluster.kill(wipe=True)
    replace_database(cluster)
    single_node = (f"--override={URL_KEY}=", "--override=remote.log.storage.system.enable=true")
    assert "odradek cluster restore" in run(cluster, "restore", *single_node, status=2)
    assert_startup_fails(cluster, "odradek cluster restore")
    *_, previous, latest = (
        json.loads(line)["name"] for line in run(cluster, "cluster snapshots", "--json").splitlines()
    )
    path = cluster.store_directory / "snapshots" / latest
    data = path.read_bytes()
    for damaged in (data[:-1], data[:500] + bytes([data[500] ^ 1]) + data[501:]):
        path.write_bytes(damaged)
        assert f"--snapshot {previous}" in run(cluster, "cluster restore", status=2)
    assert not path.stat().st_mode & 0o007
    run(cluster, "cluster restore", "--snapshot", previous)
    assert latest in run(cluster, "cluster verify", "--download", status=1)
    cluster.start()
    assert read(cluster, "t") == [b"only in the database"]


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("interval_ms", ["0", "500"])
def test_a_dump_that_refers_to_deleted_objects_is_not_served(cluster_factory: ClusterFactory, interval_ms: str) -> None:
    snapshots = {"odradek.cluster.snapshot.interval.ms": interval_ms, "odradek.cluster.snapshot.retention.ms": "0"}
    cluster = cluster_factory(PROPERTIES | snapshots, size=1, has_file_store=True)
    postgres = cluster.postgres
    cluster.create_topic("t")
    append(cluster, "t", "in the dump")
    wait_for_offload(cluster)
    [[key]] = cluster.query("SELECT object_key FROM odradek.segments")
    path, dump = cluster.store_directory / key, postgres.directory / f"{cluster.database}.dump"
    content = path.read_bytes()
    postgres.run("pg_dump", "--format=custom", "--file", dump, postgres.url(cluster.database))
    delete_topic(cluster, "t")
    eventually(lambda: not path.exists(), timeout_s=TIMEOUT_S)
    assert cluster[1].stop() == 0
    replace_database(cluster)
    postgres.run("pg_restore", "--dbname", postgres.url(cluster.database), dump)
    assert_startup_fails(cluster, "the database is older")
    assert key in run(cluster, "cluster restore", "--from-database", status=2)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    run(cluster, "cluster restore", "--from-database")
    cluster.start()
    assert append(cluster, "t", "after the restore") == 1
    assert read(cluster, "t") == [b"in the dump", b"after the restore"]


async def test_only_foreign_tables_are_omitted_from_snapshots(postgres: Postgres) -> None:
    session = await asyncpg.connect(postgres.url(postgres.create_database()))
    try:
        await session.execute("BEGIN")  # so that the roles do not outlive the test
        await migrate(session, "cluster")
        tables = await list_tables(session)
        await session.execute("""
            CREATE ROLE administrator; CREATE ROLE unprivileged; GRANT USAGE ON SCHEMA odradek TO unprivileged;
            CREATE TABLE odradek."Backup-1" (); CREATE TABLE odradek.private ();
            ALTER TABLE odradek.private OWNER TO administrator; SET ROLE unprivileged
        """)
        assert "segments" in tables and await list_tables(session) == tables
    finally:
        await session.close()
