"""`odradek cluster import`, `export` and `activate`, between real brokers."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.brokers.cluster import Cluster, ClusterFactory
from tests.support.brokers.process import ROOT, BrokerFactory, BrokerProcess, BrokerStartupError
from tests.support.brokers.tiered import (
    append_numbered,
    create_tiered_topic,
    read_numbered,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients import admin, cli, offsets
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.share_state import call_state_api, read_share_state
from tests.support.clients.transactional_producer import RawProducer
from tests.support.clients.transactions import read_committed
from tests.support.faults.killed_command import STOPPED
from tests.support.formats import batches
from tests.support.formats.batches import Record

COMMON = {
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    "share.coordinator.state.topic.num.partitions": "2",
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "log.retention.ms": "-1",
    "log.cleaner.backoff.ms": "50",
}
PARTITIONS = [("plain", 0), ("plain", 1), ("txn", 0), ("tiered", 0), ("compacted", 0)]
HOUR_MS = 3_600_000


def migrate(
    action: str, broker: BrokerProcess, cluster: Cluster, *, kill: str = "never"
) -> subprocess.CompletedProcess:
    broker.prepare()
    urls = ("odradek.cluster.postgres.url", "odradek.object.store.url")
    command = [
        sys.executable,
        "-m",
        "tests.support.faults.killed_command",
        kill,
        "cluster",
        action,
        broker.properties_path,
    ]
    command += [f"--override={key}={cluster.properties[key]}" for key in urls if key in cluster.properties]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=240, check=False)


def assert_fails(result: subprocess.CompletedProcess, reason: str) -> None:
    assert result.returncode == 2 and reason in result.stderr and result.stderr.count("\n") == 1, result


def read_files(broker: BrokerProcess) -> dict[Path, bytes]:
    paths = broker.directory.glob("*/**/*")
    return {path: path.read_bytes() for path in paths if path.is_file() and path.name != ".migrated"}


def read_visible(client: RawClient) -> list[bytes | None]:
    eventually(lambda: client.fetch("txn", 0, isolation=1).records)  # transaction indexes are checked on first use
    return [record.value for record in read_committed(client, "txn")]


def describe(client: RawClient, bootstrap: str) -> dict[object, object]:
    """Return everything that a migration must preserve."""
    found: dict[object, object] = {"cluster": client.metadata([]).cluster_id}
    for topic, index in PARTITIONS:
        start = client.start_offset(topic, index)
        stable = client.list_offset(topic, -1, index, isolation=1).offset
        found[topic, index] = (client.topic(topic).topic_id, start, stable, client.fetch_all(topic, index, start))
    found["visible"] = read_visible(client)
    eventually(lambda: client.end_offset("scheduled") == 1)
    found["offset"] = offsets.fetch_committed(client, "group", "plain")
    found["share"] = read_share_state(client, "share", client.topic("plain").topic_id)
    found["acls"] = cli.run("acls", "--list", bootstrap=bootstrap)
    found["users"] = cli.run("configs", "--describe", "--entity-type", "users", bootstrap=bootstrap)
    found["configs"] = cli.run("configs", "--describe", "--topic", "compacted", bootstrap=bootstrap)
    return found


def fill(client: RawClient, broker: BrokerProcess) -> RawProducer:
    """Create the topics, and return a producer with an open transaction."""
    client.create_topic("plain", 2, segment_ms="1")
    append_numbered(client, "plain", 6)
    cli_options = {"bootstrap": broker.bootstrap}
    admin.delete_records(client, "plain", 3)
    create_tiered_topic(client, "tiered", segment_ms="1")
    wait_until_remote_only(broker, "tiered", append_numbered(client, "tiered", 5))
    client.create_topic("compacted", cleanup_policy="compact", segment_ms="1", min_cleanable_dirty_ratio="0")
    for number in range(6):
        key = b"last" if number == 5 else b"key"
        client.append("compacted", batches.build([Record(b"%d" % number, key, timestamp=1000 * number + 1)]))
    eventually(lambda: len(batches.parse_records(client.fetch_all("compacted"))) == 2)
    client.create_topic("scheduled", delivery_mode="scheduled", message_timestamp_after_max_ms=str(2 * HOUR_MS))
    for delay_ms in (-HOUR_MS, HOUR_MS):
        client.append("scheduled", batches.from_values("later", timestamp=int(time.time() * 1000) + delay_ms))
    offsets.commit(client, "group", "plain", 4, metadata="note")
    assert call_state_api(client, "initialize", "share", client.topic("plain").topic_id, start_offset=3).error_code == 0
    cli.run("acls", "--add", "--allow-principal", "User:a", "--operation", "Read", "--topic", "plain", **cli_options)
    for config in ("SCRAM-SHA-256=[password=secret]", "producer_byte_rate=12345"):
        cli.run("configs", "--alter", "--user", "a", "--add-config", config, **cli_options)
    client.create_topic("txn", segment_ms="1")
    producer = RawProducer(client, "transactional", timeout_ms=900_000).init()
    for value in ("aborted", "committed", "open"):
        assert producer.add_partitions("txn", 0) == [0]
        producer.send("txn", value)
        producer.send("txn", value)
        assert value == "open" or producer.finish(commit=value == "committed") == 0
    return producer


@pytest.mark.timeout(900)  # it starts more than twenty processes
def test_round_trip_with_kills(cluster_factory: ClusterFactory, broker_factory: BrokerFactory) -> None:
    maintenance = {"odradek.cluster.maintenance.interval.ms": "100", "odradek.cluster.object.deletion.delay.ms": "0"}
    maintenance["odradek.cluster.snapshot.interval.ms"] = "0"  # snapshots would keep the garbage
    cluster = cluster_factory(
        {**COMMON, **maintenance, "odradek.cluster.offload.interval.ms": "3600000"},
        size=1,
        start=False,
        has_file_store=True,
    )
    tiering = tiered_properties(cluster.store_directory)
    node = broker_factory({**COMMON, **tiering, "node.id": "7"}, start=False)
    node.properties["log.dirs"] = f"{node.directory / 'a'},{node.directory / 'b'}"
    node.properties["metadata.log.dir"] = str(node.directory / "metadata")
    node.start()
    with RawClient((node.host, node.port)) as client:
        producer = fill(client, node)
    node.stop()

    # An import that is abandoned leaves a usable node, and must not be continued afterwards.
    assert migrate("import", node, cluster, kill="_store_states").returncode == STOPPED
    assert_fails(migrate("activate", node, cluster), "incomplete")
    node.start()
    with RawClient((node.host, node.port)) as client:
        admin.delete_records(client, "tiered", 2)
        wait_until_remote_only(node, "tiered", append_numbered(client, "tiered", 2))
        producer_id = client.producer_id()
        retried = batches.from_values(
            "once", producer_id=producer_id, producer_epoch=0, base_sequence=0, timestamp=int(time.time() * 1000)
        )
        assert client.append("plain", retried) == 6
        expected = describe(client, node.bootstrap)
    node.stop()
    files, tiered_keys = read_files(node), {key for key in cluster.object_keys() if key.endswith(".log")}
    result = migrate("import", node, cluster, kill="-")
    assert result.returncode == 0 and "kills=0" not in result.stdout, result
    assert " retention.ms=-1" in result.stderr
    assert read_files(node) == files
    with pytest.raises(BrokerStartupError, match="imported into a cluster"):
        node.start()

    cluster.start()
    for topic, index in [*PARTITIONS, ("scheduled", 0)]:
        cluster.connect_to_leader(topic, index).close()

    def has_only_referenced_objects() -> bool:
        stems = {key.partition(".")[0] for [key] in cluster.query("SELECT object_key FROM odradek.segments")}
        return stems == {key.partition(".")[0] for key in cluster.object_keys() if not key.startswith(("cl", "last"))}

    eventually(has_only_referenced_objects)
    assert cluster.object_keys() & tiered_keys
    with cluster.connect() as producer.client:
        client = producer.client
        assert describe(client, cluster.bootstrap) == expected and "__remote_log_metadata" not in client.topic_names()
        assert client.append("plain", retried) == 6 and client.producer_id() > producer_id
        assert producer.finish(commit=False) == 0
        assert producer.add_partitions("txn", 0) == [0]
        producer.send("txn", "second")
        offsets.commit(client, "group", "plain", 5)
        assert call_state_api(client, "write", "share", client.topic("plain").topic_id, start_offset=5).error_code == 0
        admin.delete_records(client, "plain", append_numbered(client, "plain", 2, 1), partition=1)
        expected = describe(client, cluster.bootstrap)

    target = broker_factory({**COMMON, "node.id": "9", "num.partitions": "5"}, start=False)
    target.properties["log.dirs"] = f"{target.directory / 'a'},{target.directory / 'b'}"
    assert_fails(migrate("export", target, cluster), "stop all brokers")
    cluster.kill(wipe=True)
    keys, wal_rows = cluster.object_keys(), cluster.query("SELECT count(*) FROM odradek.wal")
    assert wal_rows != [["0"]]
    assert migrate("export", target, cluster, kill="write_metadata_log").returncode == STOPPED
    with pytest.raises(BrokerStartupError, match="interrupted"):
        target.start()
    result = migrate("export", target, cluster, kill="-")
    assert result.returncode == 0 and "starts: num.partitions=1\n" in result.stderr, result
    assert (cluster.object_keys(), cluster.query("SELECT count(*) FROM odradek.wal")) == (keys, wal_rows)
    with pytest.raises(BrokerStartupError, match="not active"):
        cluster.start()
    cli.run("verify", "--jobs", "1", *map(os.fspath, target.log_directories))
    target.start()
    with RawClient((target.host, target.port)) as producer.client:
        client = producer.client
        assert describe(client, target.bootstrap) == expected
        assert client.append("plain", retried) == 6
        assert producer.finish(commit=True) == 0
        eventually(lambda: read_visible(client) == [b"committed"] * 2 + [b"second"])
    target.stop()
    cli.run("verify", "--jobs", "1", *map(os.fspath, target.log_directories))
    assert_fails(migrate("export", target, cluster), "not empty")

    assert migrate("activate", target, cluster).returncode == 0
    cluster.start()
    for topic, index in [*PARTITIONS, ("scheduled", 0)]:
        cluster.connect_to_leader(topic, index).close()
    with cluster.connect() as client:
        assert describe(client, cluster.bootstrap) == expected


@pytest.mark.full
def test_unfit_input_is_rejected_and_a_tiered_topic_stays_tiered(
    cluster_factory: ClusterFactory, broker_factory: BrokerFactory
) -> None:
    cluster, other = (cluster_factory(size=0, start=False, has_file_store=True) for _ in range(2))
    node = broker_factory(tiered_properties(cluster.store_directory))
    with RawClient((node.host, node.port)) as client:
        create_tiered_topic(client, "t", segment_ms="1")
        wait_until_remote_only(node, "t", append_numbered(client, "t", 3))
        client.create_topic("scheduled", delivery_mode="scheduled")
        append_numbered(client, "scheduled", 1)
    assert_fails(migrate("export", broker_factory(start=False), cluster), "holds no cluster")
    assert_fails(migrate("import", node, cluster), "in use")
    node.kill()
    assert_fails(migrate("import", node, cluster), "not shut down cleanly")
    node.start()
    node.stop()
    (kept_journal := node.data_directory / f"{1:020}.journal.kept").touch()
    assert_fails(migrate("import", node, cluster), "not fully replayed")
    kept_journal.unlink()
    (segment,) = node.data_directory.glob("scheduled-0/*.log")
    content = segment.read_bytes()
    segment.write_bytes(content[:-1] + b"x")
    assert_fails(migrate("import", node, cluster), "CRC")
    segment.write_bytes(content)
    assert_fails(migrate("import", node, other), "cluster.json is missing")
    (snapshot := cluster.store_directory / "snapshots/0-1").parent.mkdir()
    snapshot.touch()
    assert_fails(migrate("import", node, cluster), "has been used with another database")
    snapshot.unlink()
    assert "2 topics, 2 partitions" in migrate("import", node, cluster).stdout
    assert "already been imported" in migrate("import", node, cluster).stderr
    assert_fails(migrate("import", node, other), "another database")
    (node.data_directory / ".migrated").unlink()
    assert_fails(migrate("import", node, cluster), "already holds")

    target = broker_factory(tiered_properties(other.store_directory), start=False)
    min(cluster.store_directory.rglob("*.indexes")).unlink()
    result = migrate("export", target, cluster)
    assert result.returncode == 1 and "rebuilt: t-0" in result.stdout and "lost:" not in result.stdout, result
    target.start()
    with RawClient((target.host, target.port)) as client:
        wait_until_remote_only(target, "t", append_numbered(client, "t", 2))
        assert read_numbered(client, "t") == range(5)
        assert read_numbered(client, "scheduled") == range(1), "records that were delivered before the export"
