"""The commands for lost objects. See also tests/simulation/test_lost_objects.py."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.brokers.cluster import TIMEOUT_S, ClusterFactory
from tests.support.brokers.process import BrokerFactory
from tests.support.clients import cli
from tests.support.clients.http_client import http_get
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches


def test_damaged_cluster_is_exported_and_repaired(
    cluster_factory: ClusterFactory, broker_factory: BrokerFactory
) -> None:
    common = {"offsets.topic.num.partitions": "1", "log.retention.ms": "-1"}
    wal = {"odradek.cluster.offload.interval.ms": "3600000", "odradek.cluster.wal.inline.bytes.per.second": "0"}
    cluster = cluster_factory(common | wal, size=1, has_file_store=True)
    cluster.create_topic("a", 3)
    broker, groups = cluster[1], ("earlier", "corrupt", "later")

    def run(action: str, *options: str) -> tuple[int, list[tuple[str, str, int | None]]]:
        result = cli.run_unchecked("cluster", action, *map(str, options), "--json")
        lines = [
            line for line in map(json.loads, result.out.splitlines()) if line["type"] not in ("summary", "rebuilt")
        ]
        return result.code, sorted((line["type"], line["path"], line.get("firstOffset")) for line in lines)

    def check_records(client: RawClient) -> None:
        assert [fetch_committed(client, group, "a")[0] for group in groups] == [5, -1, 5]
        eventually(lambda: client.fetch("a", 0).records, timeout_s=TIMEOUT_S)
        assert [record.value for record in batches.parse_records(client.fetch_all("a"))] == [b"kept"]
        assert client.end_offset("a") == 3

    def wait_for_damaged_count(count: int) -> None:
        line = f"\nodradek_remote_damaged_segments {count}"
        eventually(lambda: line in http_get(broker.http_port, "/metrics").text, timeout_s=TIMEOUT_S)

    with cluster.connect() as client:
        for group in groups:
            commit(client, group, "a", 5)
    cluster.restart(1)
    with cluster.connect_to_leader("a") as client:
        client.append("a", batches.from_values("kept"))
        client.append("a", batches.from_values("deleted", "deleted"))
    config = broker.properties_path
    assert run("verify", config) == (0, []) and run("verify", config, "--topic=unknown") == (2, [])
    cluster.kill(1, wipe=True)  # with its copies of the packs
    for path in cluster.store_directory.glob("*/*/*"):
        path.write_bytes(path.read_bytes().replace(b"corrupt", b"CORRUPT"))
        if b"deleted" in path.read_bytes():
            path.unlink()
    # A slow upload falls back to the database.
    cluster.query("UPDATE odradek.wal SET payload = '' WHERE position('deleted' IN payload) > 0")
    assert run("verify", config) == (1, [("error", "__consumer_offsets-0", 0), ("error", "a-0", 1)])
    losses = [("lost", "__consumer_offsets-0", 1), ("lost", "a-0", 1)]

    cluster.query("UPDATE odradek.partitions SET state = 'x' WHERE partition = 2")
    node = broker_factory(common, start=False)
    node.prepare()
    urls = [f"--override={key}={value}" for key, value in cluster.properties.items() if key.endswith(".url")]
    report = 1, [*losses, ("unrepaired", "a-2", None)]
    assert run("export", node.properties_path, *urls) == run("repair", config) == report
    node.start()
    with RawClient((node.host, node.port)) as client:
        check_records(client)

    cluster.query("UPDATE odradek.partitions SET state = NULL WHERE partition = 2")
    assert run("activate", config) == (0, [])
    broker.start()
    wait_for_damaged_count(1)
    assert run("repair", config, "--execute") == (0, losses)
    with cluster.connect_to_leader("a") as client:
        check_records(client)
    wait_for_damaged_count(0)
    assert broker.stop() == 0
    assert any("odradek cluster repair" in error for error in broker.logged_errors())
    broker.log_path.unlink()


@pytest.mark.full
def test_outdated_database_is_restored_and_then_repaired(cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    cluster = cluster_factory(
        {"odradek.cluster.snapshot.interval.ms": "1000", "log.retention.ms": "-1"}, size=1, has_file_store=True
    )
    cluster.create_topic("a")
    with cluster.connect_to_leader("a") as client:
        client.append("a", batches.from_values("deleted"))
    cluster.restart(1)
    with cluster.connect_to_leader("a") as client:
        client.append("a", batches.from_values("kept"))
    [[time]] = cluster.query("SELECT odradek.advance_logical_time()")
    query = f"SELECT key FROM odradek.snapshots WHERE is_complete AND logical_time > {time}"
    eventually(lambda: cluster.query(query), timeout_s=TIMEOUT_S)
    cluster.kill(1, wipe=True)  # with its copies of the packs
    for path in cluster.store_directory.glob("packs/*/*"):
        if b"deleted" in path.read_bytes():
            path.unlink()

    def run(action: str, *options: str) -> tuple[int, str]:
        result = cli.run_unchecked("cluster", action, str(cluster[1].properties_path), *options)
        return result.code, result.text

    def check_refused(reason: str) -> None:
        status, text = run("verify")
        assert status == 1 and reason in text and "cluster restore" in text and "cluster repair" not in text, text
        for status, text in (run("repair", "--execute"), run("export", f"--override=log.dirs={tmp_path}/export")):
            assert status == 2 and reason in text, text
        assert cluster.query("SELECT is_active FROM odradek.cluster") == [["t"]]

    cluster.query(f"UPDATE odradek.cluster SET logical_time = {time}")
    check_refused("older than")
    cluster.query("DROP TABLE odradek.migrations; ALTER TABLE odradek.cluster DROP logical_time, DROP generation")
    check_refused("older than")

    cluster.query("DROP SCHEMA odradek CASCADE")
    assert run("restore", "--allow-missing-objects")[0] == 1, "damage remains"
    status, text = run("repair", "--execute")
    assert status == 0 and " 1 lost offsets" in text, text
    cluster.start(1)
    assert [record.value for record in cluster.read_records("a")] == [b"kept"]
    assert cluster[1].stop() == 0
    cluster.query("UPDATE odradek.cluster SET generation = 0")
    check_refused("replaced")
