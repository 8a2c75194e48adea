"""Opening and releasing partitions: planned moves, failovers and the read lease."""

from __future__ import annotations

import ctypes
import itertools
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Producer

from odradek.protocol.errors import ErrorCode
from tests.crash import faulty_disk_broker
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory
from tests.support.clients import cli
from tests.support.clients.admin import delete_records, set_configs
from tests.support.clients.raw_client import RawClient, eventually, fetch_row, fetch_values, produce_values
from tests.support.clients.transactional_producer import describe_producers, write_marker
from tests.support.clients.wire import Struct
from tests.support.faults.proxies import TcpProxy
from tests.support.formats import batches
from tests.support.services.postgres import Postgres

NOT_LEADER = ErrorCode.NOT_LEADER_OR_FOLLOWER
PROPERTIES = {
    "auto.leader.rebalance.enable": "false",
    "odradek.cluster.offload.interval.ms": "3600000",
    "transaction.partition.verification.enable": "false",
    "log.retention.ms": "-1",
}


@pytest.fixture(scope="module")
def cluster(module_cluster_factory: ClusterFactory) -> Cluster:
    return module_cluster_factory(
        {**PROPERTIES, "odradek.cluster.session.timeout.ms": "60000"}, size=2, has_file_store=True
    )


def start_move(cluster: Cluster, topic: str, *replicas: int, partition: int = 0) -> None:
    """Retry while the move is rejected, as it is until a failed offload has been repeated."""
    rows = [{"name": topic, "partitions": [{"partition_index": partition, "replicas": list(replicas)}]}]
    with cluster.connect() as client:
        [result] = eventually(
            lambda: client.request("alter_partition_reassignments", 0, timeout_ms=30_000, topics=rows).responses,
            timeout_s=TIMEOUT_S,
        )
    assert result.partitions[0].error_code == 0, result


def reassign(cluster: Cluster, topic: str, *replicas: int, partition: int = 0) -> None:
    """Make the first replica the leader in the metadata of all brokers."""
    for target in (replicas[:1], replicas) if len(replicas) > 1 else (replicas,):
        start_move(cluster, topic, *target, partition=partition)
    for node_id in cluster.running:
        eventually(lambda: cluster.leaders(topic, via=node_id)[partition] == replicas[0])  # noqa: B023


def move(cluster: Cluster, topic: str, *replicas: int) -> RawClient:
    reassign(cluster, topic, *replicas)
    return cluster.connect_to_leader(topic)


def create_on(cluster: Cluster, topic: str, *replicas: int, **configs: str) -> RawClient:
    cluster.create_topic(topic, **configs)
    return move(cluster, topic, *replicas)


@contextmanager
def store_outage(cluster: Cluster) -> Iterator[None]:
    hidden = cluster.store_directory.rename(cluster.directory / "hidden-store")
    cluster.store_directory.touch()
    try:
        yield
    finally:
        cluster.store_directory.unlink()
        hidden.rename(cluster.store_directory)


@contextmanager
def pack_outage(cluster: Cluster) -> Iterator[None]:
    """Fail offloads and downloads, but not the probes that precede a move."""
    packs = cluster.store_directory / "packs"
    packs.mkdir(exist_ok=True)
    (obstacle := cluster.directory / "obstacle").symlink_to(packs)  # a loop, which is not a missing object
    exchange_paths(packs, obstacle)
    try:
        yield
    finally:
        exchange_paths(packs, obstacle)
        obstacle.unlink()


def exchange_paths(first: Path, second: Path) -> None:
    """Swap two paths atomically, because a broker creates a directory that is missing even briefly."""
    at_fdcwd, rename_exchange = -100, 2
    libc = ctypes.CDLL(None, use_errno=True)
    assert not libc.renameat2(at_fdcwd, bytes(first), at_fdcwd, bytes(second), rename_exchange), ctypes.get_errno()


@contextmanager
def reserved_partitions(cluster: Cluster) -> Iterator[None]:
    """Keep new leaders from acquiring their partitions, as a repair does."""
    cluster.query("UPDATE odradek.partitions SET reserved_until = 'infinity'")
    try:
        yield
    finally:
        cluster.query("UPDATE odradek.partitions SET reserved_until = DEFAULT")


def numbered(sequence: int, producer_id: int = 7, **options: object) -> bytes:
    return batches.from_values(
        str(sequence), producer_id=producer_id, producer_epoch=0, base_sequence=sequence, **options
    )


def read_values(client: RawClient, topic: str, offset: int = 0) -> list[bytes | None]:
    return [record.value for record in batches.parse_records(client.fetch_all(topic, offset=offset))]


def epoch_end(client: RawClient, topic: str, epoch: int) -> Struct:
    rows = [{"topic": topic, "partitions": [{"partition": 0, "current_leader_epoch": -1, "leader_epoch": epoch}]}]
    return client.request("offset_for_leader_epoch", 4, replica_id=-1, topics=rows).topics[0].partitions[0]


def receive_produce(client: RawClient) -> Struct:
    return client.receive("produce", 9)[1].responses[0].partition_responses[0]


class History:
    """Appends to a partition, and checks that a later leader has the same records and state."""

    def __init__(self, topic: str) -> None:
        self.topic = topic
        self.offsets: list[int] = []  # by sequence
        self.aborted: list[tuple[int, int]] = []
        self.epoch_ends: dict[int, int] = {}
        self.open_transaction: tuple[int, int] | None = None

    def extend(self, client: RawClient, count: int) -> None:
        """Abort the open transaction, append idempotent batches and leave another transaction open."""
        if self.open_transaction is not None:
            assert write_marker(client, self.topic, self.open_transaction[0], 0) == 0
            self.aborted.append(self.open_transaction)
        for _ in range(count):
            self.offsets.append(client.append(self.topic, numbered(len(self.offsets))))
        producer_id = 100 + len(self.aborted)
        batch = numbered(0, producer_id, attributes=batches.TRANSACTIONAL)
        self.open_transaction = producer_id, client.append(self.topic, batch, transactional_id="t")
        self.end_offset = client.end_offset(self.topic)
        self.epoch_ends[client.list_offset(self.topic, -1).leader_epoch] = self.end_offset
        self.producers = self._describe_producers(client)

    def _describe_producers(self, client: RawClient) -> list[Struct]:
        return sorted(describe_producers(client, self.topic).active_producers, key=lambda row: row.producer_id)

    def check_state(self, client: RawClient) -> None:
        assert self.open_transaction is not None
        for sequence in range(len(self.offsets))[-5:]:
            assert client.append(self.topic, numbered(sequence)) == self.offsets[sequence]
        gap = numbered(len(self.offsets) + 1)
        assert client.produce(self.topic, gap).error_code == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
        assert client.end_offset(self.topic) == self.end_offset
        assert client.list_offset(self.topic, -1, isolation=1).offset == self.open_transaction[1]
        assert self._describe_producers(client) == self.producers
        assert client.list_offset(self.topic, -1).leader_epoch > max(self.epoch_ends)
        assert {epoch: epoch_end(client, self.topic, epoch).end_offset for epoch in self.epoch_ends} == self.epoch_ends

    def check_records(self, client: RawClient) -> None:
        stored = batches.parse(client.fetch_all(self.topic))
        assert [batch.base_offset for batch in stored] == list(range(self.end_offset))
        assert [batch.base_offset for batch in stored if batch.producer_id == 7] == self.offsets
        for transaction in self.aborted:
            result = client.fetch_across_tiers(self.topic, transaction[1], isolation=1)
            assert transaction in [(row.producer_id, row.first_offset) for row in result.aborted_transactions]


def test_planned_moves_keep_records_producers_transactions_and_epochs(cluster: Cluster) -> None:
    history = History("moved")
    with create_on(cluster, "moved", 1) as client:
        history.extend(client, 7)
    for node_id in (2, 1, 2):
        with move(cluster, "moved", node_id) as client:
            history.check_state(client)
            history.check_records(client)
            history.extend(client, 2)
    eventually(lambda: not list(cluster[1].log_directories[0].glob("moved-0*")), what="the old log is deleted")


def test_former_leader_wakes_fetches_and_names_its_successor(cluster: Cluster) -> None:
    with create_on(cluster, "hints", 1) as client:
        topics = [{"topic_id": client.topic("hints").topic_id, "partitions": [fetch_row(0, 0)]}]
        client.send("fetch", 16, **fetch_values(topics, version=16, max_wait_ms=600_000))
        reassign(cluster, "hints", 2)
        response = client.receive("fetch", 16)[1]
        assert [endpoint.port for endpoint in response.node_endpoints] == [cluster[2].port]
        for result in (response.responses[0].partitions[0], client.produce("hints", numbered(0), version=10)):
            assert (result.error_code, result.current_leader.leader_id) == (NOT_LEADER, 2)
        assert client.produce("hints", numbered(0), 1).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


def test_requests_wait_in_order_for_a_partition_that_is_being_opened(cluster: Cluster) -> None:
    create_on(cluster, "empty", 1).close()
    with create_on(cluster, "delayed", 1) as old, cluster.connect(2) as producer, cluster.connect(2) as consumer:
        old.append("delayed", numbered(0))
        with pack_outage(cluster):
            move(cluster, "empty", 2).close()  # it needs no upload
        with reserved_partitions(cluster):
            reassign(cluster, "delayed", 2)
            set_configs(old, "delayed", message_timestamp_type="LogAppendTime")
            topics = [{"topic": "delayed", "partitions": [fetch_row(0, 1)]}]
            consumer.send("fetch", 11, **fetch_values(topics, version=11, max_wait_ms=600_000))
            for sequence in (1, 2, 3):
                producer.send("produce", 9, **produce_values("delayed", {0: numbered(sequence)}))
            producer.expect_silence(duration_s=0.2)
        results = [receive_produce(producer) for _ in range(3)]
        assert [(result.error_code, result.base_offset) for result in results] == [(0, 1), (0, 2), (0, 3)]
        assert results[0].log_append_time_ms > 0
        fetched = consumer.receive("fetch", 11)[1].responses[0].partitions[0]
        assert batches.parse_records(fetched.records)[0].value == b"1"


def test_second_batch_of_a_new_producer_cannot_overtake_a_refused_one(cluster: Cluster) -> None:
    create_on(cluster, "overtaken", 1).close()
    with cluster.connect(2) as client:
        assert client.produce("overtaken", numbered(0)).error_code == NOT_LEADER
    with move(cluster, "overtaken", 2) as client:
        assert client.produce("overtaken", numbered(1)).error_code == ErrorCode.NOT_ENOUGH_REPLICAS
        assert [client.append("overtaken", numbered(sequence)) for sequence in (0, 1)] == [0, 1]


def test_batches_in_flight_behind_a_rejected_one_get_a_retriable_error(cluster: Cluster) -> None:
    """OUT_OF_ORDER_SEQUENCE_NUMBER would make librdkafka bump its epoch, which defeats duplicate detection."""
    with create_on(cluster, "in-flight", 1) as client:
        client.append("in-flight", numbered(0))
    with cluster.connect(2) as client:
        assert [client.produce("in-flight", numbered(sequence)).error_code for sequence in (1, 2)] == [NOT_LEADER] * 2
    with move(cluster, "in-flight", 2) as client:
        codes = [client.produce("in-flight", numbered(sequence)).error_code for sequence in (3, 4, 3)]
        # The last one is a real gap: the producer has started its retries, but skipped two batches.
        assert codes == [*[ErrorCode.NOT_ENOUGH_REPLICAS] * 2, ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER]
        assert [client.append("in-flight", numbered(sequence)) for sequence in range(1, 6)] == [1, 2, 3, 4, 5]


def test_partition_that_returns_before_its_release_is_served_again(cluster: Cluster) -> None:
    history = History("flipped")
    with create_on(cluster, "flipped", 1) as client:
        history.extend(client, 3)
    with pack_outage(cluster):
        start_move(cluster, "flipped", 2)
        eventually(lambda: "took back partitions" in cluster[1].log_text(), timeout_s=TIMEOUT_S)
        with cluster.connect_to_leader("flipped", via=1) as client:
            history.check_state(client)
            history.extend(client, 3)
    with move(cluster, "flipped", 2) as client:
        history.check_state(client)
        history.check_records(client)


def test_partition_that_is_demoted_while_it_is_being_opened_is_released(cluster_factory: ClusterFactory) -> None:
    no_pack_copies = {"remote.log.index.file.cache.total.size.bytes": "1"}
    cluster = cluster_factory(
        {**PROPERTIES, **no_pack_copies, "odradek.cluster.session.timeout.ms": "60000"}, size=2, has_file_store=True
    )
    with create_on(cluster, "pending", 1, delivery_mode="scheduled") as client:
        client.append("pending", batches.from_values("x", timestamp=int(time.time() * 1000) + 3_600_000))
        topic_id = client.topic("pending").topic_id
    move(cluster, "pending", 2).close()
    owner = (
        "SELECT node_id FROM odradek.partitions JOIN odradek.writers ON owner = writer_id "
        f"WHERE topic_id = decode('{bytes(topic_id).hex()}', 'hex')"
    )
    with pack_outage(cluster):  # a new leader must download the pending record first
        cluster.restart(2)  # it would not release the partition voluntarily
        for node_id in (1, 2, 1):
            reassign(cluster, "pending", node_id)
            eventually(lambda: cluster.query(owner) == [[str(node_id)]], timeout_s=TIMEOUT_S)  # noqa: B023
    with cluster.connect_to_leader("pending") as client:
        result = client.fetch("pending", 0)
        assert (result.error_code, result.high_watermark, result.records or b"") == (0, 1, b"")


@pytest.mark.parametrize("successor", [1, 2])
def test_topic_is_recreated_while_its_partition_is_moving(cluster: Cluster, successor: int) -> None:
    topic = f"recreated-{successor}"
    with create_on(cluster, topic, 1) as client, pack_outage(cluster):
        client.append(topic, batches.from_values("old"))
        start_move(cluster, topic, 2)
        cli.run("topics", "delete", topic, "--permanently", bootstrap=cluster.bootstrap)
        with create_on(cluster, topic, successor) as leader:
            assert leader.append(topic, batches.from_values("new")) == 0
            assert read_values(leader, topic) == [b"new"]


def test_deleted_records_stay_deleted_after_a_move(cluster: Cluster) -> None:
    with create_on(cluster, "trimmed", 1) as client:
        for sequence in range(4):
            client.append("trimmed", numbered(sequence))
        assert delete_records(client, "trimmed", 1).low_watermark == 1
    with move(cluster, "trimmed", 2) as client:
        assert client.start_offset("trimmed") == 1
        assert read_values(client, "trimmed", 1) == [b"1", b"2", b"3"]
        assert delete_records(client, "trimmed", -1).low_watermark == 4
    with move(cluster, "trimmed", 1) as client:
        assert client.fetch("trimmed", 3).error_code == ErrorCode.OFFSET_OUT_OF_RANGE
        assert client.append("trimmed", numbered(4)) == 4


def test_log_directory_moves_are_rejected(cluster: Cluster) -> None:
    with create_on(cluster, "pinned", 1) as client:
        dirs = [{"path": "/elsewhere", "topics": [{"name": "pinned", "partitions": [0]}]}]
        response = client.request("alter_replica_log_dirs", 2, dirs=dirs)
    assert response.results[0].partitions[0].error_code == ErrorCode.POLICY_VIOLATION


def test_moves_under_load_neither_lose_nor_repeat_nor_reorder_records(cluster: Cluster) -> None:
    create_on(cluster, "busy", 1).close()
    producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "linger.ms": 0})
    errors: list[object] = []
    is_done, sent = threading.Event(), list[bytes]()

    def produce() -> None:
        while not is_done.is_set():
            if len(producer) < 200:
                sent.append(b"%d" % len(sent))
                producer.produce("busy", sent[-1], partition=0, on_delivery=lambda error, _: errors.append(error))
            producer.poll(0.001)

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        for number in range(6):
            target = len(errors) + 250
            eventually(lambda: len(errors) >= target, timeout_s=TIMEOUT_S)  # noqa: B023
            for node_id in (2, 1, 2) if number % 2 == 0 else (1,):  # also faster than partitions can be opened
                reassign(cluster, "busy", node_id)
    finally:
        is_done.set()
        thread.join()
    assert producer.flush(TIMEOUT_S) == 0
    assert errors == [None] * len(sent)
    with cluster.connect_to_leader("busy") as client:
        assert read_values(client, "busy") == sent


@pytest.mark.full
def test_two_failovers_before_an_offload_lose_nothing(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(
        {**PROPERTIES, "odradek.cluster.wal.inline.bytes.per.second": "500000"}, has_file_store=True
    )
    history, large = History("t"), batches.of_size(900_000)  # exceeds the inline budget, whenever it arrives
    with create_on(cluster, "t", 3) as client:
        history.extend(client, 3)
    with move(cluster, "t", 1, 2, 3) as client:
        history.extend(client, 2)
    with create_on(cluster, "trimmed", 1, 2, 3) as client:
        client.append("trimmed", batches.from_values("a", "b", "c"))
        assert delete_records(client, "trimmed", 2).low_watermark == 2  # above the offloaded offset
    with create_on(cluster, "scheduled", 1, 2, 3, delivery_mode="scheduled") as client:
        for delay_ms in (-60_000, 3_600_000, -60_000):
            client.append("scheduled", batches.from_values("x", timestamp=int(time.time() * 1000) + delay_ms))
    with create_on(cluster, "large", 1, 2, 3) as client:
        client.append("large", large)
        assert client.append("large", large) == 1
        assert any(key.startswith("wal/") for key in cluster.object_keys())

    with store_outage(cluster):  # "large" waits for the store, and the others do not wait for it
        for _ in range(2):
            cluster.kill(cluster.leader_of("t"), wipe=True)
            with cluster.connect_to_leader("t") as client:
                history.check_state(client)
                history.extend(client, 1)
        with cluster.connect_to_leader("trimmed") as client:
            assert (client.start_offset("trimmed"), client.end_offset("trimmed")) == (2, 3)
        with cluster.connect_to_leader("scheduled") as client:
            result = client.fetch("scheduled", 0)
            assert (len(batches.parse(result.records)), result.high_watermark) == (1, 3)
    with cluster.connect_to_leader("t") as client:
        history.check_records(client)
    with cluster.connect_to_leader("large") as client:
        assert [batch.section for batch in batches.parse(client.fetch_all("large"))] == [large[61:]] * 2
    sources = "SELECT max(cardinality(source_writers)) FROM odradek.partitions"
    eventually(lambda: cluster.query(sources) == [["1"]], timeout_s=TIMEOUT_S, what="the inherited WALs are unused")


def test_gap_in_the_wal_takes_only_its_partition_offline_until_it_is_filled(tmp_path: Path, postgres: Postgres) -> None:
    with closing(Cluster(tmp_path, postgres, PROPERTIES)) as cluster:
        cluster.add({"log.dirs": f"{tmp_path}/a,{tmp_path}/b"})
        for topic in ("damaged", "intact", "also-intact"):
            with create_on(cluster, topic, 1) as client:
                for sequence in range(3):
                    client.append(topic, numbered(sequence))
        cluster.kill(1)
        cluster.query("CREATE TABLE removed AS SELECT * FROM odradek.wal WHERE sequence = 2")
        cluster.query("DELETE FROM odradek.wal WHERE sequence = 2")
        cluster.start(1)
        for topic in ("intact", "also-intact"):
            with cluster.connect_to_leader(topic) as client:
                assert read_values(client, topic) == [b"0", b"1", b"2"]
        with cluster.connect() as client:
            eventually(lambda: client.produce("damaged", numbered(3)).error_code == ErrorCode.KAFKA_STORAGE_ERROR)
        sources = "SELECT cardinality(source_writers) > 1 FROM odradek.partitions ORDER BY 1"
        eventually(lambda: cluster.query(sources) == [["f"], ["f"], ["t"]], timeout_s=TIMEOUT_S)
        cluster.query("INSERT INTO odradek.wal SELECT * FROM removed")
        with cluster.connect() as client:
            eventually(lambda: client.produce("damaged", numbered(3)).error_code == 0, timeout_s=3 * TIMEOUT_S)
            assert read_values(client, "damaged") == [b"0", b"1", b"2", b"3"]
        [error] = cluster[1].logged_errors()
        assert "damaged-0" in error


def test_broker_without_a_lease_serves_records_but_no_end_offsets(cluster_factory: ClusterFactory) -> None:
    cluster = cluster_factory(PROPERTIES, size=0, start=False)
    with TcpProxy(cluster.postgres.port) as proxy:
        url = cluster.postgres.url(cluster.database).replace(f":{cluster.postgres.port}/", f":{proxy.port}/")
        cluster.add({"odradek.cluster.postgres.url": url})
        with create_on(cluster, "t", 1) as client, cluster.connect() as producer:
            client.append("t", numbered(0))
            epoch = client.list_offset("t", -1).leader_epoch
            topics = [{"topic": "t", "partitions": [fetch_row(0, 1)]}]
            session = client.request("fetch", 11, **fetch_values(topics, version=11, session_epoch=0)).session_id
            proxy.blackhole()
            producer.send("produce", 9, **produce_values("t", {0: numbered(1)}, acks=1))
            eventually(lambda: client.list_offset("t", -1).error_code == NOT_LEADER, timeout_s=TIMEOUT_S)
            assert [record.value for record in batches.parse_records(client.fetch("t", 0).records)] == [b"0"]
            results = [
                client.fetch("t", 1),
                client.fetch("t", 99),
                client.fetch("t", 0, version=12, last_fetched_epoch=epoch + 1),
                epoch_end(client, "t", epoch),
                delete_records(client, "t", 1),
                describe_producers(client, "t"),
            ]
            assert [result.error_code for result in results] == [NOT_LEADER] * len(results)
            epochs = itertools.count(1)

            def poll_idle_session() -> list[Struct]:
                values = fetch_values([], version=11, session_id=session, session_epoch=next(epochs))
                return list(client.request("fetch", 11, **values).responses)

            assert eventually(poll_idle_session)[0].partitions[0].error_code == NOT_LEADER
            proxy.heal()
            eventually(lambda: client.end_offset("t") == 2, timeout_s=TIMEOUT_S)
            assert client.fetch("t", 99).error_code == ErrorCode.OFFSET_OUT_OF_RANGE
        cluster.close()


@pytest.mark.full
def test_broker_with_a_hung_disk_exits_and_its_successor_has_the_records(
    tmp_path: Path, postgres: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"odradek.log.dir.stall.timeout.ms": "3000", "log.dir.failure.timeout.ms": "5000"}
    topic, large = faulty_disk_broker.TOPIC, batches.of_size(900_000)
    with closing(Cluster(tmp_path, postgres, PROPERTIES)) as cluster:
        settings |= {"log.dirs": f"{tmp_path}/a,{tmp_path}/b", "cordoned.log.dirs": f"{tmp_path}/a"}
        broker = cluster[cluster.add(settings, start=False)]
        command = [sys.executable, "-m", faulty_disk_broker.__name__, "serve", str(broker.properties_path)]
        monkeypatch.setattr(broker, "command", lambda: command)
        cluster.start()
        with create_on(cluster, topic, 1, segment_bytes="1048576") as client:
            client.append(topic, large)
            (broker.directory / faulty_disk_broker.STALL_SYNC).touch()
            client.append(topic, large)  # the first segment is rolled and flushed
        assert broker.wait(timeout_s=TIMEOUT_S) != 0
        assert any("is not responding" in error for error in broker.logged_errors())
        cluster.add()
        with cluster.connect_to_leader(topic) as client:
            assert len(batches.parse(client.fetch_all(topic))) == 2
