"""The command-line tools work against three brokers, and the offline tools reject a broker's cache."""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from odradek.protocol.records.builder import build_batch
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.clients import cli
from tests.support.clients.raw_client import eventually

PROPERTIES = {
    "auto.leader.rebalance.enable": "false",
    "group.initial.rebalance.delay.ms": "0",
    "log.retention.ms": "-1",
    "odradek.cluster.session.timeout.ms": "60000",
}


@pytest.fixture(scope="module")
def cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    return module_cluster_factory(PROPERTIES)


def create_filled_topic(cluster: Cluster, name: str) -> None:
    """Create a topic with one partition on each broker, and two records in each."""
    cluster.create_topic(name, 3)
    for partition in range(3):
        with cluster.connect_to_leader(name, partition) as client:
            client.append(name, build_batch([(None, b"a"), (None, b"b")], timestamp=1), partition)


def test_topics_produce_consume_and_groups(cluster: Cluster) -> None:
    run = partial(cli.run, bootstrap=cluster[2].bootstrap)
    run("topics", "--create", "--topic", "t", "--partitions", "6", "--replication-factor", "3")
    assert run("topics", "--describe", "--topic", "t").count("Leader: ") == 6
    command = [sys.executable, "-m", "odradek", "produce", "--topic", "t", "--bootstrap-server", cluster[3].bootstrap]
    lines = "".join(f"k{number}\t{number}\n" for number in range(60))
    subprocess.run([*command, "--property", "parse.key=true"], input=lines.encode(), check=True, timeout=120)
    ends = [int(line.rpartition(":")[2]) for line in run("get-offsets", "--topic", "t").splitlines()]
    assert sum(ends) == 60 and len(ends) == 6 and all(ends)
    groups = ["a", "b", "c"]  # in consecutive partitions of the offsets topic
    for group in groups:
        consumed = run("consume", "--topic", "t", "--group", group, "--from-beginning", "--max-messages", "60")
        assert sorted(map(int, consumed.split())) == list(range(60))
    assert run("groups", "--list").split() == groups
    run("groups", "--reset-offsets", "--all-groups", "--all-topics", "--to-earliest", "--execute")
    rows = [line.split() for line in run("groups", "--describe", "--all-groups").splitlines()]
    assert sum(int(row[5]) for row in rows if row[1:2] == ["t"]) == 180
    run("groups", "--delete", "--all-groups")
    assert not run("groups", "--list").split()


def test_configs(cluster: Cluster) -> None:
    run = partial(cli.run, "configs", bootstrap=cluster[1].bootstrap)
    cluster.create_topic("configured")
    for entity, setting in ((("--topic", "configured"), "retention.ms=77"), (("--broker", "3"), "max.connections=777")):
        run("--alter", *entity, "--add-config", setting)
        eventually(lambda: setting in run("--describe", *entity))  # noqa: B023


def test_delete_records_log_dirs_and_reassignment(cluster: Cluster, tmp_path: Path) -> None:
    run, path = partial(cli.run, bootstrap=cluster[1].bootstrap), tmp_path / "plan.json"
    create_filled_topic(cluster, "m")

    def write_plan(**fields: object) -> str:
        partitions = [{"topic": "m", "partition": index, **fields} for index in range(3)]
        path.write_text(json.dumps({"version": 1, "partitions": partitions}))
        return str(path)

    run("delete-records", "--offset-json-file", write_plan(offset=1))
    brokers = json.loads(run("log-dirs", "--describe", "--topic-list", "m").splitlines()[-1])["brokers"]
    assert [len(broker["logDirs"][0]["partitions"]) for broker in brokers] == [1, 1, 1]
    run("reassign-partitions", "--execute", "--reassignment-json-file", write_plan(replicas=[2]))
    assert run("reassign-partitions", "--verify", "--reassignment-json-file", str(path)).count("is completed") == 3
    eventually(lambda: cluster.leaders("m") == [2, 2, 2], timeout_s=TIMEOUT_S)
    assert run("get-offsets", "--topic", "m", "--time", "earliest").split() == ["m:0:1", "m:1:1", "m:2:1"]


def test_describe_cluster_and_offline_tools(cluster: Cluster, tmp_path: Path) -> None:
    create_filled_topic(cluster, "d")
    assert cluster[3].stop() == 0
    try:
        eventually(lambda: cluster.live_ids() == {1, 2}, timeout_s=TIMEOUT_S)
        described = cli.run_json("cluster", "describe", bootstrap=cluster[1].bootstrap)
        rows = [(row["id"], row["state"], row["leaderCount"] > 0) for row in described["brokers"]]
        assert rows == [(1, "active", True), (2, "active", True), (3, "fenced", False)]
        assert described["partitionCount"] == sum(row["leaderCount"] for row in described["brokers"])
        text = cli.run("cluster", "describe", bootstrap=cluster[1].bootstrap)
        assert ["3", cluster[3].bootstrap, "-", "fenced", "0"] in [line.split() for line in text.splitlines()]

        [directory] = cluster[3].log_directories
        files = sorted(directory.rglob("*"))
        store = f"--override=odradek.object.store.url={tmp_path.as_uri()}"
        restore = (
            "restore",
            store,
            "--override=remote.log.storage.system.enable=true",
            f"--override=log.dirs={directory}",
        )
        for arguments in (
            ("verify", str(directory)),
            ("repair", "--execute", "--accept-metadata-loss", str(directory)),
            (*restore, "--catalog-only"),
            (*restore, "--override=odradek.cluster.postgres.url=postgresql://db/d"),
        ):
            result = cli.run_unchecked(*arguments)
            assert result.code == 2 and "cache" in result.err, result
        assert sorted(directory.rglob("*")) == files
    finally:
        cluster.start(3)
