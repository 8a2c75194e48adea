"""Brokers join, leave, crash and hang, and no acknowledged record is lost."""

from __future__ import annotations

import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from confluent_kafka import Consumer, KafkaError, Message, Producer

from odradek.testing.postgres import USER
from tests.support.brokers.cluster import SESSION_TIMEOUT_MS, TIMEOUT_S, Cluster, ClusterFactory, open_cluster_factory
from tests.support.brokers.process import READY_LINE
from tests.support.checkers.history.nemesis import ReplicatedPostgres
from tests.support.clients.http_client import http_get
from tests.support.clients.raw_client import ConnectionClosed, eventually, produce_values
from tests.support.clients.stock.base import ProducerRecord
from tests.support.clients.stock.librdkafka import LibrdkafkaProducer
from tests.support.faults.network_namespace import run_in_private_network
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches
from tests.support.services.postgres import find_program
from tests.support.services.seaweedfs import SeaweedFS, require_weed

PARTITION_COUNT = 6


@pytest.fixture(scope="module")
def shared_cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    return module_cluster_factory(has_file_store=True)


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """Three running brokers, which have finished balancing."""
    if shared_cluster.running != shared_cluster.brokers:
        shared_cluster.start()
        shared_cluster.wait_until_balanced()
    return shared_cluster


def wait_until_balanced(cluster: Cluster, topic: str) -> None:
    expected = dict.fromkeys(cluster.running, PARTITION_COUNT // len(cluster.running))
    eventually(lambda: Counter(cluster.leaders(topic)) == expected, timeout_s=TIMEOUT_S)


def append_to_all(cluster: Cluster, topic: str, value: str) -> None:
    with LibrdkafkaProducer(cluster.bootstrap, enable_idempotence=True) as producer:
        producer.send_records([ProducerRecord(topic, value.encode(), index) for index in range(PARTITION_COUNT)])


def assert_all_contain(cluster: Cluster, topic: str, values: list[bytes]) -> None:
    for index in range(PARTITION_COUNT):
        [records] = eventually(lambda: [cluster.read_records(topic, index)], timeout_s=TIMEOUT_S)  # noqa: B023
        assert [record.value for record in records] == values


class Load:
    """An idempotent producer and a group consumer that commits its offsets."""

    def __init__(self, bootstrap: str, topic: str) -> None:
        self._topic = topic
        self.producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
        self.consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": topic, "auto.offset.reset": "earliest"})
        self.acknowledged: dict[int, list[bytes]] = defaultdict(list)
        self.received: dict[int, list[bytes]] = defaultdict(list)
        self.errors: list[KafkaError] = []
        self.is_producing = True
        self.is_consuming = True

    def run(self) -> None:
        self.consumer.subscribe([self._topic])
        number = 0
        while self.is_consuming:
            if self.is_producing:
                number += 1
                self.producer.produce(
                    self._topic, str(number), partition=number % PARTITION_COUNT, on_delivery=self._on_delivery
                )
            self.producer.poll(0)
            for message in self.consumer.consume(100, 0.01):
                self._record(self.received, message.error(), message)
        self.consumer.close()

    def wait_for_progress(self) -> None:
        counts = [len(self.received[index]) for index in range(PARTITION_COUNT)]
        eventually(lambda: all(len(self.received[i]) > count for i, count in enumerate(counts)), timeout_s=TIMEOUT_S)

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        self._record(self.acknowledged, error, message)

    def _record(self, values: dict[int, list[bytes]], error: KafkaError | None, message: Message) -> None:
        if error is None:
            values[message.partition()].append(message.value())
        else:
            self.errors.append(error)


@contextmanager
def run_load(cluster: Cluster, topic: str) -> Iterator[Load]:
    """Run a load, and check that the consumer has received exactly the acknowledged records, without any error."""
    load = Load(cluster.bootstrap, topic)
    thread = threading.Thread(target=load.run)
    thread.start()
    try:
        load.wait_for_progress()
        yield load
        load.wait_for_progress()
        load.is_producing = False
        eventually(lambda: not len(load.producer) and load.received == load.acknowledged, timeout_s=TIMEOUT_S)
    finally:
        load.is_consuming = False
        thread.join()
        assert not load.errors


def test_rolling_restart_under_load_shows_clients_no_error(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT, replication_factor=3)
    with run_load(cluster, unique) as load:
        for node_id, broker in cluster.brokers.items():
            assert broker.stop() == 0
            assert "handover complete" in broker.log_text()
            assert cluster.query(f"SELECT 1 FROM odradek.writers WHERE node_id = {node_id} AND is_live") == []
            load.wait_for_progress()
            cluster.start(node_id)
            wait_until_balanced(cluster, unique)
    eventually(
        lambda: all(p.leader_id == p.replica_nodes[0] and len(p.isr_nodes) == 3 for p in cluster.partitions(unique))
    )


def test_killed_broker_is_replaced_and_gets_partitions_when_it_returns(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    with run_load(cluster, unique) as load:
        cluster.kill(1, wipe=True)
        wait_until_balanced(cluster, unique)
        assert cluster.live_ids() == {2, 3}
        load.wait_for_progress()
        cluster.start(1)
        wait_until_balanced(cluster, unique)


def test_all_brokers_and_disks_are_lost(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    append_to_all(cluster, unique, "before")
    epochs = [partition.leader_epoch for partition in cluster.partitions(unique)]
    cluster.kill(wipe=True)
    cluster.start()
    append_to_all(cluster, unique, "after")
    assert_all_contain(cluster, unique, [b"before", b"after"])
    assert all(
        partition.leader_epoch > epoch for partition, epoch in zip(cluster.partitions(unique), epochs, strict=True)
    )


def test_suspended_broker_is_fenced_and_restarts_in_its_process(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    append_to_all(cluster, unique, "before")
    broker = cluster[3]
    start_count = broker.log_text().count(READY_LINE)
    index = eventually(lambda: [cluster.leaders(unique).index(3)])[0]
    with cluster.connect(3) as zombie:
        broker.pause()
        eventually(lambda: 3 not in cluster.leaders(unique), timeout_s=TIMEOUT_S)
        append_to_all(cluster, unique, "during")
        lookup = {"name": unique, "partitions": [{"partition_index": index, "timestamp": -1}]}
        zombie.send("list_offsets", 5, replica_id=-1, topics=[lookup])
        zombie.send("produce", 9, **produce_values(unique, {index: batches.from_values("stale")}, -1, None))
        broker.resume()
        with suppress(ConnectionClosed, OSError):  # it may shut down first
            assert zombie.receive("list_offsets", 5)[1].topics[0].partitions[0].error_code != 0
            assert zombie.receive("produce", 9)[1].responses[0].partition_responses[0].error_code != 0
    eventually(lambda: broker.log_text().count(READY_LINE) > start_count, timeout_s=TIMEOUT_S)
    wait_until_balanced(cluster, unique)
    assert_all_contain(cluster, unique, [b"before", b"during"])


def test_manual_reassignment_holds_until_the_membership_changes(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    targets = [{"partition_index": index, "replicas": [1]} for index in range(PARTITION_COUNT)]
    with cluster.connect() as client:
        client.request("alter_partition_reassignments", 0, topics=[{"name": unique, "partitions": targets}])
    append_to_all(cluster, unique, "record")
    assert cluster.leaders(unique) == [1] * PARTITION_COUNT
    assert cluster[3].stop() == 0
    wait_until_balanced(cluster, unique)


def test_shutdown_without_the_store_leaves_the_records_to_the_wal(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    append_to_all(cluster, unique, "record")
    leader = cluster[cluster.leader_of(unique)]
    hidden = cluster.store_directory.rename(cluster.directory / "unmounted")
    cluster.store_directory.touch()
    try:
        assert leader.stop() == 0
        assert "handover incomplete" in leader.log_text()
        append_to_all(cluster, unique, "later")
    finally:
        cluster.store_directory.unlink()
        hidden.rename(cluster.store_directory)
    assert_all_contain(cluster, unique, [b"record", b"later"])


def test_broker_with_a_failed_log_directory_fences_itself(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    append_to_all(cluster, unique, "record")
    cluster[2].data_directory.rename(cluster.directory / "failed")
    assert cluster[2].wait(timeout_s=TIMEOUT_S) == 1
    cluster[2].log_path.unlink()  # it has logged the failure
    assert cluster.query("SELECT 1 FROM odradek.writers WHERE node_id = 2 AND is_live") == []
    assert_all_contain(cluster, unique, [b"record"])


def test_last_broker_offloads_and_releases(cluster: Cluster, unique: str) -> None:
    cluster.create_topic(unique, PARTITION_COUNT)
    append_to_all(cluster, unique, "record")
    assert_all_contain(cluster, unique, [b"record"])
    cluster.close()
    assert cluster.query("SELECT 1 FROM odradek.writers WHERE is_live") == []
    assert cluster.query("SELECT 1 FROM odradek.partitions WHERE owner IS NOT NULL") == []
    cluster.query("DELETE FROM odradek.wal")
    cluster.start(2)
    assert_all_contain(cluster, unique, [b"record"])


@pytest.mark.full
def test_database_outage_ends_the_lease_and_fences_no_broker(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(size=0)
    with TcpProxy(cluster.postgres.port) as proxy:
        url = cluster.properties["odradek.cluster.postgres.url"]
        cluster.properties["odradek.cluster.postgres.url"] = url.replace(
            f":{cluster.postgres.port}/", f":{proxy.port}/"
        )
        cluster.start(cluster.add(start=False), cluster.add(start=False))
        cluster.create_topic("a", PARTITION_COUNT)

        def wait_for_readiness(status: int) -> None:
            ports = [broker.http_port for broker in cluster.brokers.values()]
            eventually(lambda: all(http_get(port, "/readyz").status == status for port in ports), timeout_s=TIMEOUT_S)

        proxy.blackhole()
        wait_for_readiness(503)
        time.sleep(SESSION_TIMEOUT_MS / 2000)  # the lease has lasted for two thirds of the session
        proxy.heal()
        wait_for_readiness(200)
        append_to_all(cluster, "a", "record")
        assert cluster.query("SELECT is_live FROM odradek.writers") == [["t"], ["t"]]

        proxy.reset(refuse=True)
        assert cluster[1].stop() == 0  # without a handover
        proxy.heal()
        assert_all_contain(cluster, "a", [b"record"])

        cluster.query("UPDATE odradek.cluster SET metadata_end_offset = 1")
        assert cluster[2].wait(timeout_s=TIMEOUT_S) == 1
        [error] = cluster[2].logged_errors()
        assert "PostgreSQL has lost committed changes" in error
        cluster[2].log_path.unlink()


@pytest.mark.external
def test_nothing_is_lost_when_a_silent_primary_is_replaced(tmp_path: Path) -> None:
    """The simulator checks the time limit, which would depend on the machine's load here."""
    require_weed()
    find_program("initdb")
    run_in_private_network(replace_silent_primary, tmp_path)


def replace_silent_primary(drop_packets: Callable[[int], None], tmp_path: Path) -> None:
    with ExitStack() as stack:
        servers = ReplicatedPostgres(stack)
        old, new = servers.primary, servers.standby
        store = SeaweedFS(tmp_path / "seaweedfs")  # the shared server is outside the namespace
        stack.callback(store.stop)
        store.start()
        cluster = stack.enter_context(open_cluster_factory(tmp_path, old))(size=0, start=False, s3=store.new_location())
        url = f"postgresql://{USER}@127.0.0.1:{old.port},127.0.0.1:{new.port}/{cluster.database}?connect_timeout=10"
        for _ in range(2):
            cluster.add({"odradek.cluster.postgres.url": url})
        cluster.create_topic("orders", PARTITION_COUNT)
        with run_load(cluster, "orders") as load:
            drop_packets(old.port)
            with pytest.raises(TimeoutError):
                socket.create_connection(("127.0.0.1", old.port), timeout=3)
            new.query("ALTER SYSTEM SET synchronous_standby_names = ''")
            promoted_s = time.monotonic()
            new.query("SELECT pg_reload_conf(), pg_promote()")
            load.wait_for_progress()
            print(f"all partitions were written and read {time.monotonic() - promoted_s:.1f} s after the promotion")
        cluster.kill(wipe=True)
        cluster.start(1)
        for index, values in load.acknowledged.items():
            cluster.connect_to_leader("orders", index).close()
            assert [record.value for record in cluster.read_records("orders", index)] == values
