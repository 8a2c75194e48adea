"""Compacted, internal and scheduled topics across failovers and planned moves of real brokers."""

from __future__ import annotations

import random
import time

import pytest
from confluent_kafka import Producer

from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.clients import offsets
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.formats import batches
from tests.support.harnesses.clocks import now_ms

PROPERTIES = {
    "odradek.cluster.offload.interval.ms": "200",
    "log.cleaner.backoff.ms": "100",
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
}
INVALID_TIMESTAMP = 32


@pytest.fixture(scope="module")
def shared_cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    return module_cluster_factory(PROPERTIES, size=2)


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    shared_cluster.start()
    shared_cluster.wait_until_balanced()
    return shared_cluster


def read_committed(cluster: Cluster, topic: str) -> list[tuple[bytes, bytes | None]]:
    return [(record.key, record.value) for record in read_to_end(cluster.bootstrap, topic)[0]]


def describe_catalog(cluster: Cluster, topic_id: bytes) -> tuple[int, int]:
    """Return the end offset and the size of a topic's remote segments."""
    columns = "coalesce(max(end_offset), 0), coalesce(sum(size), 0)"
    [row] = cluster.query(f"SELECT {columns} FROM odradek.segments WHERE topic_id = '\\x{topic_id.hex()}'")
    return int(row[0]), int(row[1])


def test_compacted_topic_keeps_its_latest_values_across_failovers(cluster: Cluster) -> None:
    configs = {"segment_ms": "100", "delete_retention_ms": "0", "min_cleanable_dirty_ratio": "0.01"}
    topic_id = cluster.create_topic("table", cleanup_policy="compact", **configs)
    rng, model, written_bytes = random.Random(1), {}, 0
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "transactional.id": "writer", "linger.ms": 0})
    producer.init_transactions(TIMEOUT_S)

    def write_transactions() -> None:
        nonlocal written_bytes
        for number in range(12):
            changes = {b"%d" % rng.randrange(20): rng.choice([None, rng.randbytes(1000)]) for _ in range(10)}
            producer.begin_transaction()
            for key, value in changes.items():
                producer.produce("table", key=key, value=value, timestamp=now_ms() + 1000 * number)
                written_bytes += len(value or b"")
            assert producer.flush(TIMEOUT_S) == 0
            if number % 3 == 1:
                producer.abort_transaction(TIMEOUT_S)
            else:
                producer.commit_transaction(TIMEOUT_S)
                model.update(changes)

    def check_table() -> None:
        table = dict(read_committed(cluster, "table"))
        assert {key: value for key, value in table.items() if value} == {k: v for k, v in model.items() if v}

    def is_catalog_compacted() -> bool:
        with cluster.connect_to_leader("table") as client:
            end_offset, size = describe_catalog(cluster, topic_id)
            return end_offset == client.end_offset("table") and size < 35_000

    for waits_for_upload in (True, False):
        write_transactions()
        if waits_for_upload:
            eventually(is_catalog_compacted, timeout_s=TIMEOUT_S)
        leader = cluster.leader_of("table")
        cluster.kill(leader, wipe=True)
        check_table()
        cluster.start(leader)
    write_transactions()
    eventually(is_catalog_compacted, timeout_s=TIMEOUT_S)
    assert written_bytes > 100_000
    check_table()


def connect_to_coordinator(cluster: Cluster, group: str) -> RawClient:
    def find() -> list[int]:
        with cluster.connect() as client:
            response = client.request("find_coordinator", 1, key=group, key_type=0)
        return [] if response.error_code else [response.node_id]

    return cluster.connect(eventually(find, timeout_s=TIMEOUT_S)[0])


def test_committed_offsets_survive_the_loss_of_all_disks_and_are_compacted(cluster: Cluster) -> None:
    cluster.create_topic("consumed")
    assert cluster[2].stop() == 0  # so that the coordinator does not move during the commits
    with connect_to_coordinator(cluster, "group") as client:
        offsets.commit(client, "idle", "consumed", 7)
        for offset in range(200):
            offsets.commit(client, "group", "consumed", offset, metadata="m" * 1000)
        topic_id = client.topic("__consumer_offsets").topic_id
        live_wal = "SELECT sequence FROM odradek.wal JOIN odradek.writers USING (writer_id) WHERE is_live"
        eventually(lambda: not cluster.query(live_wal), timeout_s=TIMEOUT_S)
        assert describe_catalog(cluster, topic_id)[1] > 200_000
        offsets.commit(client, "group", "consumed", 200)  # probably only in the WAL
    for _ in range(2):  # the second broker loads what the first one has compacted
        cluster.kill(wipe=True)
        cluster.start(1)
        with connect_to_coordinator(cluster, "group") as client:
            committed = [offsets.fetch_committed(client, group, "consumed")[0] for group in ("idle", "group")]
        assert committed == [7, 200]
        eventually(lambda: describe_catalog(cluster, topic_id)[1] < 5_000, timeout_s=TIMEOUT_S)


def test_scheduled_records_stay_pending_across_a_failover_and_a_planned_move(cluster: Cluster) -> None:
    topic_id = cluster.create_topic("later", delivery_mode="scheduled", delivery_schedule_monotonic="true")
    soon_ms, tomorrow_ms = now_ms() + 4_000, now_ms() + 86_400_000
    with cluster.connect_to_leader("later") as client:
        for value, timestamp in [("past", now_ms() - 10_000), ("soon", soon_ms), ("tomorrow", tomorrow_ms)]:
            client.append("later", batches.from_values(value, timestamp=timestamp))
    eventually(lambda: describe_catalog(cluster, topic_id)[0] == 3, timeout_s=TIMEOUT_S)

    def is_soon_released() -> bool:
        with cluster.connect_to_leader("later") as client:
            result = client.produce("later", batches.from_values("overtaking", timestamp=tomorrow_ms - 1))
            assert result.error_code == INVALID_TIMESTAMP
            end_offset = client.end_offset("later")
            data = b"".join(client.fetch_across_tiers("later", offset).records or b"" for offset in range(end_offset))
        values = {record.value for record in batches.parse_records(data)}
        if now_ms() < soon_ms:
            assert (end_offset, values) == (1, {b"past"})
        return (end_offset, values) == (2, {b"past", b"soon"})

    first = cluster.leader_of("later")
    assert cluster[first].stop() == 0
    while not is_soon_released():
        assert now_ms() < soon_ms + TIMEOUT_S * 1000
        time.sleep(0.2)
    second = cluster.leader_of("later")
    cluster.kill(second, wipe=True)
    cluster.start(first)
    eventually(is_soon_released, timeout_s=TIMEOUT_S)
