"""A live migration from Apache Kafka to three brokers, one of which crashes.

With FULL=1, Kafka has three nodes, which crash too.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, Cluster, ClusterFactory
from tests.support.brokers.process import BrokerProcess, KafkaProcess, start_kafka_cluster
from tests.support.clients import cli
from tests.support.clients.admin import describe_configs, set_configs
from tests.support.clients.client_host import ClientHost
from tests.support.clients.counting_streams import PARTITIONS as STREAMS_PARTITIONS
from tests.support.clients.counting_streams import Application, assert_exact, wait_until_processed
from tests.support.clients.feeder import Feeder
from tests.support.clients.mirror_workload import (
    FAST_RECONNECT,
    PARTITIONS,
    TIMEOUT_S,
    TransactionWriter,
    create_mirror,
    promote,
    read_values,
)
from tests.support.clients.raw_client import eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.stock import librdkafka, stock_clients
from tests.support.clients.stock.base import EARLIEST, StockClient
from tests.support.clients.stock.librdkafka import create_producer
from tests.support.clients.transactional_producer import wait_for_markers
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

pytestmark = [pytest.mark.jvm, pytest.mark.timeout(900)]

KAFKA_NODE_COUNT = sized(1, full=3)
CLEANER_PROPERTIES = {"log.cleaner.backoff.ms": "500", "log.initial.task.delay.ms": "100"}
KAFKA_PROPERTIES = {
    **CLEANER_PROPERTIES,
    "log.cleaner.dedupe.buffer.size": "4000000",
    # A loaded machine must not cause controller elections or failed startups.
    "controller.quorum.fetch.timeout.ms": "6000",
    "controller.quorum.request.timeout.ms": "6000",
    "initial.broker.registration.timeout.ms": "180000",
    "auto.leader.rebalance.enable": "false",
    "broker.heartbeat.interval.ms": "500",
    "offsets.topic.num.partitions": "3",
    "offsets.topic.replication.factor": str(KAFKA_NODE_COUNT),
    "transaction.state.log.num.partitions": "3",
    "transaction.state.log.replication.factor": str(KAFKA_NODE_COUNT),
}
MIN_INSYNC_REPLICAS = f"min.insync.replicas={KAFKA_NODE_COUNT // 2 + 1}"
COMPACTION = ("cleanup.policy=compact", "segment.ms=2000", "min.cleanable.dirty.ratio=0")
PLAIN, TRANSACTIONAL = "plain", "transactional"
COMPACTED = "compacted"
"""Each replica compacts it at different times, so only the remaining records can be compared."""
SPARSE = "sparse"
"""Its only replica is compacted before the mirror exists, and never again."""
STREAMS = "sums"
NO_PURGE = f"repartition.purge.interval.ms={2**62}"
"""Otherwise Streams may delete records while the two logs are being compared."""
NUMBERS_PER_STAGE = sized(200, full=2000)

wait_until = partial(eventually, timeout_s=TIMEOUT_S, interval_s=0.2)


@pytest.fixture
def kafka(tmp_path: Path) -> Iterator[list[KafkaProcess]]:
    node_ids = range(1, KAFKA_NODE_COUNT + 1)
    nodes = [KafkaProcess(tmp_path / f"kafka-{n}", {**KAFKA_PROPERTIES, "node.id": str(n)}) for n in node_ids]
    try:
        start_kafka_cluster(nodes)
        yield nodes
    finally:
        for node in nodes:
            if node.process is not None:
                node.kill()


def connect(nodes: Sequence[BrokerProcess]) -> RoutingClient:
    return RoutingClient(next((node.host, node.port) for node in nodes if node.process is not None))


def create_topic(
    kafka: Sequence[KafkaProcess],
    name: str,
    *configs: str,
    partitions: int = PARTITIONS,
    replicas: int = KAFKA_NODE_COUNT,
) -> None:
    """Create a topic, and wait until every node knows it and its leaders serve it."""
    options = [f"--partitions={partitions}", f"--replication-factor={replicas}", *(f"--config={c}" for c in configs)]
    # Kafka forwards the request again if its controller changes.
    cli.run("topics", "--create", "--if-not-exists", "--topic", name, *options, bootstrap=kafka[0].bootstrap)
    for node in kafka:
        with connect([node]) as client:
            client.wait_for_topic(name, partitions)


def create_sparse_topic(kafka: Sequence[KafkaProcess]) -> None:
    """Create a topic with offset gaps before, within and between its batches."""
    create_topic(kafka, SPARSE, *COMPACTION, replicas=1)
    with connect(kafka) as client:
        for index in range(PARTITIONS):
            for number, keys in enumerate(("aa", "abaca", "aa", "da", "e")):
                timestamp = 1 + number * 10_000  # rolls a segment
                records = [batches.Record(b"v", key.encode(), timestamp=timestamp) for key in keys]
                client.append(SPARSE, batches.build(records, codec=index), index)
        wait_until(lambda: all(len(batches.parse_records(client.fetch_all(SPARSE, n))) == 5 for n in range(PARTITIONS)))
        set_configs(client, SPARSE, min_compaction_lag_ms=str(2**60))
    key = "min.compaction.lag.ms"
    for node in kafka:  # the mirror may ask any node for the configs
        with node.connect() as client:
            wait_until(lambda: describe_configs(client, SPARSE, key)[key][0] == str(2**60))


@contextmanager
def run_load(bootstrap: str, writers: Sequence[TransactionWriter]) -> Iterator[None]:
    """Write transactions, records without keys, and updates and tombstones for a few keys."""
    producer = create_producer(
        bootstrap, enable_idempotence=True, compression_type="zstd", linger_ms=50, **FAST_RECONNECT
    )

    def feed(number: int) -> None:
        partition = number % PARTITIONS
        producer.produce(PLAIN, f"{number:0500}", partition=partition, headers={"number": str(number)})
        key = f"repeated-{number % 20}" if number % 11 else f"unique-{number}"
        producer.produce(COMPACTED, str(number) if number % 7 else None, key, partition=partition)
        producer.poll(0)  # delivery reports would fill the queue

    with ExitStack() as stack:
        for write in (feed, *(writer.write for writer in writers)):
            stack.enter_context(Feeder(write))
        yield
    assert producer.flush(TIMEOUT_S) == 0


def read_end_offsets(client: RoutingClient) -> list[int]:
    with client:
        return [client.end_offset(topic, n) for topic in (PLAIN, TRANSACTIONAL, COMPACTED) for n in range(PARTITIONS)]


def wait_for_new_copies(kafka: Sequence[KafkaProcess], cluster: Cluster) -> None:
    """Wait until every partition under load has copied records that the source does not have yet."""
    targets = [offset + sized(10, full=50) for offset in read_end_offsets(connect(kafka))]
    wait_until(lambda: all(map(int.__ge__, read_end_offsets(cluster.connect_routing()), targets)))


def crash_both_sides(kafka: Sequence[KafkaProcess], cluster: Cluster, turn: int) -> None:
    """Kill a source leader and a destination broker, and restart them once copying has continued without them."""

    def is_replicated() -> bool:
        with connect(kafka) as client:
            partitions = [partition for topic in client.metadata(None).topics for partition in topic.partitions]
        return all(len(each.isr_nodes) == len(each.replica_nodes) and each.leader_id > 0 for each in partitions)

    with connect(kafka) as client:
        leader = kafka[client.find_leader(TRANSACTIONAL, turn % PARTITIONS).node_id - 1]
    node_id = turn % 3 + 1  # the first is the mirror coordinator
    leader.kill()
    cluster.kill(node_id, wipe=turn % 2 == 0)
    wait_for_new_copies(kafka, cluster)
    leader.launch()
    cluster.start(node_id)
    leader.wait_ready()
    wait_until(is_replicated)


def assert_equal_logs(kafka: Sequence[KafkaProcess], cluster: Cluster) -> None:
    with connect(kafka) as source, cluster.connect_routing() as destination:
        for index in range(PARTITIONS):
            for topic in (PLAIN, TRANSACTIONAL, SPARSE):
                original, copy = (batches.parse(side.fetch_all(topic, index)) for side in (source, destination))
                assert original and copy == original, f"{topic}-{index}"
            original, copy = (batches.parse_records(side.fetch_all(COMPACTED, index)) for side in (source, destination))
            assert {record.key: record for record in copy} == {record.key: record for record in original}


def assert_equal_records(source: str, destination: str, java: StockClient) -> None:
    for isolation in ("read_committed", "read_uncommitted"):
        for topic in (PLAIN, TRANSACTIONAL, SPARSE):
            expected = read_values(source, topic, isolation)
            assert read_values(destination, topic, isolation) == expected
            records = java.read(destination, topic, len(expected), isolation_level=isolation, fetch_max_wait_ms=20)
            assert {(record.partition, record.offset): record.value for record in records} == expected


def consume(client: StockClient, bootstrap: str, group: str, count: int) -> list[bytes | None]:
    """Read at least `count` committed values as a group member, commit, and leave the group."""
    # When it closes, librdkafka's automatic commit can include prefetched records that it has not delivered.
    is_java = client is not librdkafka.CLIENT
    config = {"auto_offset_reset": EARLIEST, "isolation_level": "read_committed", "enable_auto_commit": is_java}
    with client.consumer(bootstrap, group_id=group, **config) as member:
        member.subscribe(TRANSACTIONAL)
        records = member.read(count)
        if not is_java:
            member.commit()
    while is_java and (remaining := member.poll()):
        records += remaining
    return [record.value for record in records]


def feed_streams(bootstrap: str, stage: int) -> None:
    producer = create_producer(bootstrap, enable_idempotence=True)
    for number in range(stage * NUMBERS_PER_STAGE, (stage + 1) * NUMBERS_PER_STAGE):
        producer.produce(f"{STREAMS}-in", str(number), partition=number // 10 % STREAMS_PARTITIONS)
    assert producer.flush(TIMEOUT_S) == 0


def test_applications_move_from_kafka_without_loss_or_repetition(
    kafka: list[KafkaProcess], cluster_factory: ClusterFactory, client_host: ClientHost, tmp_path: Path
) -> None:
    cluster = cluster_factory({**PRODUCTION_PROPERTIES, **CLEANER_PROPERTIES})
    source, destination = ",".join(node.bootstrap for node in kafka), cluster.bootstrap
    clients = {name: stock_clients(client_host)[name] for name in ("java", "librdkafka")}
    create_topic(kafka, PLAIN, MIN_INSYNC_REPLICAS)
    create_topic(kafka, TRANSACTIONAL, MIN_INSYNC_REPLICAS)
    create_topic(kafka, COMPACTED, *COMPACTION)
    create_sparse_topic(kafka)
    writers = [TransactionWriter(source, TRANSACTIONAL, name, "kafka") for name in "ab"]

    # 1. Copy under load and crashes. The groups stop before the producers, so they have a backlog when they move.
    with run_load(source, writers):
        create_mirror(tmp_path, source, destination, ".*")
        wait_for_new_copies(kafka, cluster)
        if KAFKA_NODE_COUNT == 1:
            cluster.kill(1, wipe=True)  # the mirror coordinator
            wait_for_new_copies(kafka, cluster)
            cluster.start(1)
        else:
            for turn in range(KAFKA_NODE_COUNT):
                crash_both_sides(kafka, cluster, turn)
        wait_until(lambda: writers[0].committed)
        consumed = {name: consume(client, source, name, len(writers[0].committed)) for name, client in clients.items()}
        wait_for_new_copies(kafka, cluster)
    with connect(kafka) as connection:
        for index in range(PARTITIONS):
            wait_for_markers(connection, TRANSACTIONAL, index)

    # 2. Run Streams on topics that are newer than the mirror, and leave it a backlog too.
    for suffix in ("in", "out"):
        create_topic(kafka, f"{STREAMS}-{suffix}", partitions=STREAMS_PARTITIONS)
    feed_streams(source, 0)
    with Application(tmp_path / "streams-source", kafka[0], STREAMS, NO_PURGE) as application:
        wait_until_processed(partial(connect, kafka), STREAMS, NUMBERS_PER_STAGE // 2)
        wait_until(lambda: read_end_offsets(connect(kafka)) == read_end_offsets(cluster.connect_routing()))
        assert_equal_records(source, destination, clients["java"])
        feed_streams(source, 1)
        application.process.terminate()
        application.process.wait(TIMEOUT_S)
    feed_streams(source, 2)

    # 3. Promote, and retire Kafka.
    promote(destination)
    assert_equal_logs(kafka, cluster)
    for node in kafka:
        node.kill()

    # 4. Continue with the same group ids and transactional ids. Streams restores its state from the changelog.
    with Application(tmp_path / "streams-destination", cluster, STREAMS):
        feed_streams(destination, 3)
        successor = TransactionWriter(destination, TRANSACTIONAL, "a", "odradek")
        for number in range(6):
            successor.write(number)
        assert successor.committed
        committed = sorted(value for writer in (*writers, successor) for value in writer.committed)
        for name, client in clients.items():
            remaining = consume(client, destination, name, len(committed) - len(consumed[name]))
            assert consumed[name] and sorted(consumed[name] + remaining) == committed, name
        total = 4 * NUMBERS_PER_STAGE
        assert_exact(wait_until_processed(cluster.connect_routing, STREAMS, total), total)
