"""Producers, transactions and records survive in offloads when a broker is killed and its disk is lost."""

from __future__ import annotations

from confluent_kafka import Producer

from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactions import read_committed
from tests.support.formats import batches

TIMESTAMP = 1_700_000_000_000
MAX_TIMESTAMP, EARLIEST_LOCAL = -3, -4


def wait_for_offload(cluster: Cluster) -> None:
    eventually(
        lambda: cluster.query("SELECT count(*) FROM odradek.wal JOIN odradek.heartbeats USING (writer_id)") == [["0"]],
        timeout_s=TIMEOUT_S,
    )


def lose_disk(cluster: Cluster) -> None:
    wait_for_offload(cluster)
    cluster.kill(wipe=True)
    cluster.query("SELECT odradek.fence_writer(writer_id, NULL) FROM odradek.members")  # instead of the session timeout
    cluster.start()


def test_offloads_replace_a_lost_disk(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory({"odradek.cluster.offload.interval.ms": "100"}, size=1)
    cluster.create_topic("idempotent", retention_ms="-1")
    cluster.create_topic("transactional")
    cluster.create_topic("evicted", retention_ms="-1", local_retention_bytes="0")
    with cluster.connect_to_leader("idempotent") as client:
        producer = {"producer_id": client.producer_id(), "producer_epoch": 0}
        sent = [batches.from_values("v", timestamp=TIMESTAMP + n, base_sequence=n, **producer) for n in range(5)]
        for batch in sent:
            client.append("idempotent", batch)
        content = client.fetch_all("idempotent")
    with cluster.connect_to_leader("evicted") as client:
        client.append("evicted", batches.from_values("evicted"))
        eventually(lambda: client.list_offset("evicted", EARLIEST_LOCAL, version=8).offset == 1, timeout_s=TIMEOUT_S)
        assert [record.value for record in read_committed(client, "evicted")] == [b"evicted"]
    transactional = Producer(
        {"bootstrap.servers": cluster.bootstrap, "transactional.id": "id", "reconnect.backoff.max.ms": 200}
    )
    transactional.init_transactions(TIMEOUT_S)
    transactional.begin_transaction()
    for _ in range(2):
        transactional.produce("transactional", b"aborted")
        assert transactional.flush(TIMEOUT_S) == 0
        wait_for_offload(cluster)

    lose_disk(cluster)
    with cluster.connect_to_leader("idempotent") as client:
        assert client.list_offset("idempotent", EARLIEST_LOCAL, version=8).offset == 5
        assert [client.append("idempotent", batch) for batch in sent] == [0, 1, 2, 3, 4]
        assert (client.start_offset("idempotent"), client.fetch_all("idempotent")) == (0, content)
        assert client.list_offset("idempotent", TIMESTAMP + 2).offset == 2
        assert client.list_offset("idempotent", MAX_TIMESTAMP, version=7).offset == 4
    with cluster.connect_to_leader("transactional") as client:
        assert client.list_offset("transactional", -1, isolation=1).offset == 0
    transactional.abort_transaction(TIMEOUT_S)
    transactional.begin_transaction()
    transactional.produce("transactional", b"committed")
    transactional.commit_transaction(TIMEOUT_S)
    with cluster.connect_to_leader("transactional") as client:
        eventually(lambda: client.list_offset("transactional", -1, isolation=1).offset == 5, timeout_s=TIMEOUT_S)

    lose_disk(cluster)
    with cluster.connect_to_leader("transactional") as client:
        assert [record.value for record in read_committed(client, "transactional")] == [b"committed"]
