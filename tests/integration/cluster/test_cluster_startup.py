"""Bad input stops startup with one clear error and deletes nothing. Unavailable services are awaited."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.brokers.process import READY_LINE, BrokerFactory, BrokerProcess
from tests.support.clients.http_client import http_get
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches

POSTGRES_URL = "odradek.cluster.postgres.url"
STORE_URL = "odradek.object.store.url"


@pytest.fixture(scope="module")
def cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    """One running broker, which has a record."""
    cluster = module_cluster_factory(size=1, has_file_store=True)
    cluster.create_topic("kept")
    with cluster.connect_to_leader("kept") as client:
        client.append("kept", batches.from_values("record"))
    return cluster


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file() and path.name != ".lock"}


def assert_rejected(broker: BrokerProcess, text: str) -> None:
    before = read_files(broker.data_directory)
    broker.launch()
    assert broker.wait(timeout_s=TIMEOUT_S) == 1, broker.log_tail()
    [error] = [line for line in broker.log_text().splitlines() if line.startswith("odradek: ")]
    assert text in error
    assert read_files(broker.data_directory) == before


def new_member(factory: BrokerFactory, cluster: Cluster, properties: Mapping[str, str] | None = None) -> BrokerProcess:
    return factory({**cluster.properties, "node.id": "2", **(properties or {})}, start=False)


def copy_cache(cluster: Cluster, broker: BrokerProcess) -> None:
    shutil.copytree(cluster[1].data_directory, broker.data_directory, ignore=shutil.ignore_patterns("*.tmp"))


def test_duplicate_node_id(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    twin = new_member(broker_factory, cluster, {"node.id": "1"})
    copy_cache(cluster, twin)
    assert_rejected(twin, "node.id 1 is in use")
    assert cluster.query("SELECT is_live FROM odradek.writers WHERE node_id = 1") == [["t"]]


def test_store_of_another_cluster(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    url = cluster.postgres.url(cluster.postgres.create_database())
    assert_rejected(new_member(broker_factory, cluster, {POSTGRES_URL: url}), "belongs to cluster")


def test_store_of_another_cluster_with_the_same_id(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    cluster.restart(1)  # uploads a pack
    [[cluster_id]] = cluster.query("SELECT cluster_id FROM odradek.cluster")
    url = cluster.postgres.url(cluster.postgres.create_database())
    broker = new_member(broker_factory, cluster, {POSTGRES_URL: url, "odradek.cluster.id": cluster_id})
    assert_rejected(broker, "the database is new")


def test_empty_store(cluster: Cluster, broker_factory: BrokerFactory, tmp_path: Path) -> None:
    (store := tmp_path / "store").mkdir()
    assert_rejected(new_member(broker_factory, cluster, {STORE_URL: store.as_uri()}), "has no cluster.json")
    assert not list(store.iterdir())


def test_cache_of_another_cluster(cluster: Cluster, broker_factory: BrokerFactory, tmp_path: Path) -> None:
    url = cluster.postgres.url(cluster.postgres.create_database())
    broker = new_member(broker_factory, cluster, {"node.id": "1", POSTGRES_URL: url, STORE_URL: tmp_path.as_uri()})
    copy_cache(cluster, broker)
    assert_rejected(broker, "are the cache of cluster")


@pytest.mark.parametrize(
    ("change", "undo", "text"),
    [
        ("schema_version = schema_version + 99", "schema_version = schema_version - 99", "upgrade the broker"),
        ("is_active = false", "is_active = true", "is not active"),
    ],
)
def test_unusable_database(cluster: Cluster, broker_factory: BrokerFactory, change: str, undo: str, text: str) -> None:
    cluster.query(f"UPDATE odradek.cluster SET {change}")
    try:
        assert_rejected(new_member(broker_factory, cluster), text)
    finally:
        cluster.query(f"UPDATE odradek.cluster SET {undo}")


def test_rejected_login_does_not_log_the_password(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    url = cluster.properties[POSTGRES_URL].replace("//odradek@", "//unknown:hunter2@")
    broker = new_member(broker_factory, cluster, {POSTGRES_URL: url})
    assert_rejected(broker, "PostgreSQL rejected the connection")
    assert "hunter2" not in broker.log_text()


def test_differing_topic_defaults_are_only_a_warning(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    broker = new_member(broker_factory, cluster, {"log.retention.hours": "1", "auto.leader.rebalance.enable": "false"})
    broker.launch()
    eventually(lambda: READY_LINE in broker.log_text(), timeout_s=TIMEOUT_S)
    assert broker.stop() == 0
    [warning] = [line for line in broker.log_text().splitlines() if "topic defaults" in line]
    assert warning.endswith("other.node.id=1 retention.ms=3600000")
    assert "topic defaults" not in cluster[1].log_text()


def test_single_node_data(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        client.create_topic("local")
    broker.stop()
    broker.properties.update(cluster.properties)
    assert_rejected(broker, "has not been imported")


def test_single_node_rejects_a_cache(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    broker = broker_factory(start=False)
    copy_cache(cluster, broker)
    assert_rejected(broker, "is the cache of a cluster")


def test_startup_waits_for_postgres_until_sigterm(cluster: Cluster, broker_factory: BrokerFactory) -> None:
    with TcpProxy(cluster.postgres.port) as proxy:
        url = cluster.properties[POSTGRES_URL].replace(f":{cluster.postgres.port}/", f":{proxy.port}/")
        broker = new_member(broker_factory, cluster, {POSTGRES_URL: url})
        proxy.reset(refuse=True)
        for is_interrupted in (True, False):
            broker.launch()
            eventually(lambda: "waiting for PostgreSQL" in broker.log_text(), timeout_s=TIMEOUT_S)
            assert http_get(broker.http_port, "/readyz").status == 503
            if is_interrupted:
                assert broker.stop() == 0
                assert READY_LINE not in broker.log_text()
        proxy.heal()
        broker.wait_ready(timeout_s=TIMEOUT_S)
        assert "fsync=off" in broker.log_text()
        assert broker.stop() == 0
