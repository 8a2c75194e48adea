"""A broker that alone is cut off from a service gives its partitions up, and rejoins when it has recovered."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from odradek.broker.server import cluster as cluster_mode
from odradek.testing import EmbeddedBroker
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.clients.raw_client import RawClient, eventually, produce_values
from tests.support.formats import batches


def connect(broker: EmbeddedBroker) -> RawClient:
    host, port = broker.bootstrap_servers.rsplit(":", 1)
    return RawClient((host, int(port)))


def count_brokers(broker: EmbeddedBroker) -> int:
    with connect(broker) as client:
        return len(client.metadata([]).brokers)


@contextmanager
def unmount_store(cluster: Cluster) -> Iterator[None]:
    link = cluster.directory / "link"
    link.unlink()
    yield
    link.symlink_to(cluster.store_directory)


@contextmanager
def reject_commits(cluster: Cluster) -> Iterator[None]:
    cluster.query(
        "CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE too_many_connections; END $$;"
        "CREATE TRIGGER reject BEFORE INSERT ON odradek.wal FOR EACH STATEMENT "
        "WHEN (current_setting('application_name') = 'odradek-2 wal') EXECUTE FUNCTION reject()"
    )
    yield
    cluster.query("DROP TRIGGER reject ON odradek.wal")


def test_idle_peer_takes_over(
    cluster_factory: ClusterFactory, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(cluster_mode, "WATCHDOG_INTERVAL_MS", 100)
    cluster = cluster_factory({"odradek.cluster.offload.interval.ms": "100"}, size=0, has_file_store=True)
    (link := cluster.directory / "link").symlink_to(cluster.store_directory)

    def read_end_offset(broker: EmbeddedBroker) -> int:
        with connect(broker) as client:
            return client.end_offset("a")

    def check_takeover(leader: EmbeddedBroker, successor: EmbeddedBroker) -> None:
        caplog.clear()
        with connect(leader) as client:
            client.send("produce", 9, **produce_values("a", {0: batches.from_values("record")}, -1, None))
            eventually(lambda: "waiting to rejoin" in caplog.text, timeout_s=TIMEOUT_S)
        assert eventually(lambda: read_end_offset(successor), timeout_s=TIMEOUT_S) == 1
        assert cluster.query("SELECT count(*) FROM odradek.members") == [["1"]]
        assert caplog.text.count("restarting") == 1

    own = {"node.id": "1", "odradek.object.store.url": link.as_uri()}
    with EmbeddedBroker(cluster.properties | own, in_process=True) as first:
        with connect(first) as client:
            client.create_topic("a")
        with EmbeddedBroker(cluster.properties | {"node.id": "2"}, in_process=True) as second:
            with unmount_store(cluster):  # the record is committed, but not offloaded
                check_takeover(first, second)
            eventually(lambda: count_brokers(first) == 2, timeout_s=TIMEOUT_S)
            with reject_commits(cluster):  # the record is never committed
                check_takeover(second, first)
            eventually(lambda: count_brokers(second) == 2, timeout_s=TIMEOUT_S)
