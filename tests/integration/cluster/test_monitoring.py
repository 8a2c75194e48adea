"""Metrics and the console describe a cluster of three brokers correctly."""

from __future__ import annotations

import json
import math
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.monitoring.collectors.registry import list_metrics
from odradek.protocol.records.builder import build_batch
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.brokers.process import BrokerProcess
from tests.support.checkers.verdict import read_status
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.services import grafana
from tests.support.services.prometheus_server import Prometheus, promtool

PROPERTIES = {
    "auto.leader.rebalance.enable": "false",
    "min.insync.replicas": "2",
    "odradek.cluster.offload.interval.ms": "500",
}
REPLICATION_ALARMS = (
    *("kafka_server_replicamanager_underreplicatedpartitions", "kafka_topic_partition_under_replicated_partition"),
    *("kafka_server_replicamanager_underminisrpartitioncount", "kafka_server_replicamanager_atminisrpartitioncount"),
)
LOAD_PROBLEMS = ("event_loop_lags", "slow_disk", "low_disk")
"""These depend on the machine."""
ACTIVE_CONTROLLERS = "kafka_controller_kafkacontroller_activecontrollercount"


def fill_topic(cluster: Cluster) -> None:
    """Create the topic t, with one partition on each broker, and 3, 4 and 5 records."""
    cluster.create_topic("t", 3, replication_factor=3)
    for partition in range(3):
        with cluster.connect_to_leader("t", partition) as client:
            client.append(
                "t", build_batch([(None, b"x")] * (3 + partition), timestamp=int(time.time() * 1000)), partition
            )


@pytest.fixture(scope="module")
def cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    cluster = module_cluster_factory({**PROPERTIES, "odradek.cluster.session.timeout.ms": "60000"})
    fill_topic(cluster)
    return cluster


@pytest.fixture(scope="module")
def coordinator(cluster: Cluster) -> int:
    """The coordinator of the group g, which has committed offset 1 in each partition of t."""
    with cluster.connect() as client:
        [response] = eventually(
            lambda: [r for r in [client.request("find_coordinator", 1, key="g", key_type=0)] if not r.error_code]
        )
    with cluster.connect(response.node_id) as client:
        for partition in range(3):
            commit(client, "g", "t", 1, partition=partition)
    return int(response.node_id)


def values(cluster: Cluster, name: str, **labels: str) -> list[float]:
    """Return the matching samples of all running brokers, in ascending order."""
    samples = (sample for broker in cluster.running.values() for sample in scrape(broker).get(name, {}).items())
    return sorted(value for key, value in samples if labels.items() <= dict(key).items())


def status(cluster: Cluster, node_id: int) -> Any:
    return json.loads(cluster[node_id].http_get("/status.json"))


def test_each_series_comes_from_one_broker(cluster: Cluster) -> None:
    assert sorted(cluster.leaders("t")) == [1, 2, 3]
    assert values(cluster, ACTIVE_CONTROLLERS) == [0, 0, 1]
    assert values(cluster, "kafka_brokers") == values(cluster, "kafka_topic_partitions", topic="t") == [3]
    assert values(cluster, "kafka_topic_partition_leader", topic="t") == [1, 2, 3]
    for name in ("kafka_log_log_logendoffset", "kafka_topic_partition_current_offset"):
        assert values(cluster, name, topic="t") == [3, 4, 5]
    for name in REPLICATION_ALARMS:
        assert set(values(cluster, name)) == {0}, name


def test_cluster_metrics_follow_writes_and_offloads(cluster: Cluster) -> None:
    assert (
        values(cluster, "odradek_cluster_lease_held")
        == values(cluster, "odradek_cluster_postgres_available")
        == [1] * 3
    )
    assert min(values(cluster, "odradek_cluster_wal_committed_bytes_total", storage="inline")) > 0
    eventually(lambda: min(values(cluster, "odradek_remote_log_size_bytes", topic="t")) > 0, timeout_s=TIMEOUT_S)
    assert min(values(cluster, "odradek_cluster_offload_seconds_count")) > 0
    names = scrape(cluster[1]).keys()
    assert "odradek_remote_store_available" in names
    assert not [name for name in names if "copy" in name and "remote" in name]
    output = promtool("check", "metrics", stdin=cluster[1].http_get("/metrics"), expected=(0, 3))
    assert not [line for line in output.splitlines() if line.startswith("odradek_")]


def test_lag_includes_partitions_of_other_brokers(cluster: Cluster, coordinator: int) -> None:
    eventually(lambda: values(cluster, "kafka_consumergroup_lag") == [2, 3, 4], timeout_s=TIMEOUT_S)
    assert values(cluster, "kafka_consumergroup_lag_sum") == [9]
    assert values(cluster, "odradek_cluster_peer_log_start_offset") == [0, 0]
    [name] = [m.name for m in list_metrics() if m.is_per_partition and "group" in m.name and "seconds" in m.name]
    eventually(lambda: len([value for value in values(cluster, name) if value > 0]) == 3, timeout_s=TIMEOUT_S)
    for node_id in (1, 2, 3):
        assert [group["lag"] for group in status(cluster, node_id)["inventory"]["groups"]] == [9]
        assert "9 offsets" in cluster[node_id].http_get("/groups/g")


def test_console_shows_the_cluster(cluster: Cluster) -> None:
    overview = status(cluster, 2)
    brokers = overview["cluster"]["brokers"]
    assert [(row["node_id"], row["state"]) for row in brokers] == [(1, "active"), (2, "active"), (3, "active")]
    assert sum(row["leader_count"] for row in brokers) == sum(
        t["partition_count"] for t in overview["inventory"]["topics"]
    )
    [topic] = [row for row in overview["inventory"]["topics"] if row["name"] == "t"]
    assert (topic["offline_count"], topic["elsewhere_count"]) == (0, 0)

    def has_total_of_all_brokers() -> bool:
        traffic = status(cluster, 2)["cluster_traffic"]
        rates = [rate for row in traffic["brokers"] for rate in row["series"][3]["values"][-1:]]
        return len(rates) == 3 and traffic["totals"][3]["values"][-1] == sum(rates) > 0

    eventually(has_total_of_all_brokers, timeout_s=TIMEOUT_S, interval_s=0.5)
    assert 'id="brokers-table"' in cluster[2].http_get("/broker")
    page = cluster[2].http_get("/topics/t")
    assert "on broker" not in page and ">offline<" not in page


def test_every_dashboard_panel_has_data(cluster: Cluster, tmp_path: Path) -> None:
    prometheus = Prometheus(tmp_path, [], {"odradek": f"{cluster[1].host}:{cluster[1].http_port}"})
    variables = {"__rate_interval": "60s", "instance": ".+"}
    queries = [query.expression for query in grafana.panel_queries() if query.dashboard == "odradek-cluster"]
    absent = "postgres_stored_bytes" if "odradek.object.store.url" in cluster.properties else "snapshot_age"
    queries = [query for query in queries if absent not in query]
    assert queries

    def has_data() -> bool:
        cluster.create_topic(name := f"busy-{len(topics)}", 3)  # quantiles need new observations
        topics.append(name)
        with cluster.connect_to_leader(name, partition := cluster.leaders(name).index(1)) as client:
            client.append(name, build_batch([(None, b"x")], timestamp=int(time.time() * 1000)), partition)
        queries[:] = [
            query
            for query in queries
            if all(
                math.isnan(entry.value) for entry in prometheus.query(grafana.substitute_variables(query, variables))
            )
        ]
        return not queries

    topics: list[str] = []
    prometheus.start()
    try:
        prometheus.wait_until(lambda: bool(prometheus.query("odradek_cluster_lease_held")), what="a scrape")
        prometheus.wait_until(has_data, what="data in all panels", timeout_s=TIMEOUT_S)
    finally:
        prometheus.stop()


@pytest.mark.full
def test_failover_and_restart_are_counted(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES)
    fill_topic(cluster)
    cluster[1].pause()
    eventually(lambda: 1 not in cluster.leaders("t", via=2), timeout_s=TIMEOUT_S)
    row = eventually(lambda: [row for row in status(cluster, 2)["cluster"]["brokers"] if row["state"] == "fenced"])[0]
    assert (row["node_id"], row["leader_count"]) == (1, 0)
    assert 1 not in [row["node_id"] for row in status(cluster, 2)["cluster_traffic"]["brokers"]]
    assert 'id="missing-traffic">The traffic of broker 1' in cluster[2].http_get("/")
    survivors = (cluster[2], cluster[3])

    def total(name: str, **labels: str) -> float:
        return sum(
            v for b in survivors for k, v in scrape(b).get(name, {}).items() if labels.items() <= dict(k).items()
        )

    eventually(lambda: total("odradek_cluster_partition_open_seconds_count", cause="failover"), timeout_s=TIMEOUT_S)
    eventually(lambda: total(ACTIVE_CONTROLLERS) == 1, timeout_s=TIMEOUT_S)
    assert total("odradek_cluster_fencings_total") >= 1
    assert [total(name) for name in REPLICATION_ALARMS] == [0] * len(REPLICATION_ALARMS)
    cluster[1].resume()
    eventually(lambda: 1 in cluster.live_ids(via=2), timeout_s=TIMEOUT_S)
    assert min(scrape(cluster[1])["odradek_cluster_restarts_total"].values()) >= 1


def read_lines(broker: BrokerProcess, *names: str) -> list[tuple[str, str]]:
    """Return the level and the text of some lines of `odradek status`, which the broker's overview also shows."""
    report = read_status(f"--url=http://{broker.host}:{broker.http_port}", bootstrap=broker.bootstrap)
    return [(each["level"], each["detail"]) for each in report["checks"] if each["name"] in names]


@pytest.mark.full
def test_every_member_reports_a_stopped_member_and_a_missing_standby(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES)
    assert cluster[3].stop() == 0
    cluster.restart(2)

    def check(broker: BrokerProcess) -> bool:
        lines = read_lines(broker, "durable", "failover", "member")
        assert [level for level, _ in lines] == ["warning", "warning", "ok", "ok", "warning"], lines
        assert "no synchronous standby" in lines[0][1] and "Losing one machine" in lines[1][1]
        assert "has left the cluster" in lines[4][1]
        assert broker.http_get("/").count('data-kind="cluster_shrank"') == 1
        return True

    for node_id in (1, 2):
        eventually(partial(check, cluster[node_id]), timeout_s=TIMEOUT_S)


def test_database_outage_is_one_problem(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES, size=2)
    postgres, name = cluster.postgres, cluster.database
    postgres.query(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    try:
        postgres.query(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
        eventually(lambda: values(cluster, "odradek_cluster_lease_held") == [0, 0], timeout_s=TIMEOUT_S)
        assert values(cluster, "odradek_cluster_postgres_available") == values(cluster, ACTIVE_CONTROLLERS) == [0, 0]
        assert "PostgreSQL" in cluster[1].http_get("/healthz")
        for node_id in (1, 2):
            health = status(cluster, node_id)["broker"]["health"]
            first, *others = health["issues"]
            assert (health["level"], first["kind"], first["node_ids"]) == ("error", "database_unavailable", [1, 2])
            assert first["effects"] and {each["kind"] for each in others} <= set(LOAD_PROBLEMS)
            assert [level for level, _ in read_lines(cluster[node_id], "problem")].count("error") == 1
        assert ">expired<" in cluster[1].http_get("/broker")
    finally:
        postgres.query(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    eventually(lambda: sum(values(cluster, ACTIVE_CONTROLLERS)) == 1, timeout_s=TIMEOUT_S)
