"""Live migrations from Apache Kafka, under crashes and under routine events.

With FULL=1, Kafka has three nodes, which crash too, and an application also returns to Kafka.
"""

from __future__ import annotations

import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus
from tests.support.brokers.cluster import PRODUCTION_PROPERTIES, Cluster, ClusterFactory
from tests.support.brokers.mirrors import MirrorAdmin
from tests.support.brokers.process import BrokerProcess, KafkaProcess, start_kafka_cluster
from tests.support.checkers.guides import Terminal
from tests.support.clients import cli
from tests.support.clients.admin import describe_configs, set_configs
from tests.support.clients.client_host import ClientHost
from tests.support.clients.counting_streams import PARTITIONS as STREAMS_PARTITIONS
from tests.support.clients.counting_streams import Application, assert_exact, wait_until_processed
from tests.support.clients.feeder import Feeder
from tests.support.clients.mirror_workload import (
    FAST_RECONNECT,
    MIRROR,
    PARTITIONS,
    TIMEOUT_S,
    TransactionWriter,
    create_mirror,
    promote,
    read_values,
)
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import eventually
from tests.support.clients.routing_client import RoutingClient
from tests.support.clients.stock import librdkafka, stock_clients
from tests.support.clients.stock.base import EARLIEST, StockClient
from tests.support.clients.stock.librdkafka import create_producer
from tests.support.clients.transactional_producer import committed_records, wait_for_markers
from tests.support.formats import batches
from tests.support.runner.sweeps import IS_FULL_SIZE, sized
from tests.support.services.mirror_maker import build_reverse_config, guide_code, running_mirror_maker

pytestmark = [pytest.mark.full, pytest.mark.jvm, pytest.mark.timeout(900)]

KAFKA_NODE_COUNT = sized(1, full=3)
CLEANER_PROPERTIES = {"log.cleaner.backoff.ms": "500", "log.initial.task.delay.ms": "100"}
KAFKA_PROPERTIES = {
    **CLEANER_PROPERTIES,
    "log.cleaner.dedupe.buffer.size": "4000000",
    "log.retention.check.interval.ms": "1000",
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


def is_replicated(nodes: Sequence[BrokerProcess]) -> bool:
    with connect(nodes) as client:
        partitions = [partition for topic in client.metadata(None).topics for partition in topic.partitions]
    return all(len(each.isr_nodes) == len(each.replica_nodes) and each.leader_id > 0 for each in partitions)


def crash_both_sides(kafka: Sequence[KafkaProcess], cluster: Cluster, turn: int) -> None:
    """Kill a source leader and a destination broker, and restart them once copying has continued without them."""
    with connect(kafka) as client:
        leader = kafka[client.find_leader(TRANSACTIONAL, turn % PARTITIONS).node_id - 1]
    node_id = turn % 3 + 1  # the first is the mirror coordinator
    leader.kill()
    cluster.kill(node_id, wipe=turn % 2 == 0)
    wait_for_new_copies(kafka, cluster)
    leader.launch()
    cluster.start(node_id)
    leader.wait_ready()
    wait_until(lambda: is_replicated(kafka))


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


# --- routine events

LIMITED = "limited"
"""It is at its retention.bytes."""
REPARTITION, CHANGELOG = f"{STREAMS}-digits-repartition", f"{STREAMS}-sums-changelog"
STREAMS_TOPICS = (f"{STREAMS}-in", f"{STREAMS}-out", REPARTITION, CHANGELOG)
TOPICS = (*STREAMS_TOPICS, COMPACTED, LIMITED)
GROUP_TOPICS = {STREAMS: f"{STREAMS}-in", "reader": COMPACTED, "abandoned": LIMITED}
THROTTLE_BYTES_PER_SECOND = 240_000
KEY_COUNT = sized(200, full=2000)
RECORD_AGE_S = 3 * 24 * 3600
"""Exceeds the default delete.retention.ms."""


class Workload:
    """The input of the Streams application, the compacted topic and the topic at its retention limit.

    Attributes:
        is_heavy: Whether the writes exceed the mirror's throttle. The first copy then lasts as long as the test needs,
            while retention and compaction bound its backlog.
        number_count: The numbers written for the Streams application.
        table: The latest value of each key of the compacted topic.
    """

    def __init__(self) -> None:
        self.is_heavy = True
        self.number_count = 0
        self.table: dict[bytes, bytes | None] = {}

    @contextmanager
    def run(self, nodes: Sequence[BrokerProcess]) -> Iterator[None]:
        producer = create_producer(join_addresses(nodes), enable_idempotence=True, linger_ms=500, **FAST_RECONNECT)

        def feed(_: int) -> None:
            number, timestamp = self.number_count, int((time.time() - RECORD_AGE_S) * 1000)
            self.number_count += 1
            producer.produce(f"{STREAMS}-in", str(number), partition=number // 10 % STREAMS_PARTITIONS)
            value = str(number).encode().zfill(4000 if self.is_heavy else 0)
            producer.produce(LIMITED, value, partition=number % PARTITIONS)
            # Most keys are updated repeatedly. The others are written once and deleted for good a little later.
            updates = {b"repeated-%d" % (number % KEY_COUNT): value}
            if number % 10 == 0:
                updates |= {b"unique-%d" % (number + KEY_COUNT): b"v", b"unique-%d" % number: None}
            for key, update in updates.items():
                producer.produce(COMPACTED, update, key, timestamp=timestamp)
            self.table |= updates
            producer.poll(0)

        with Feeder(feed):
            yield
        assert producer.flush(TIMEOUT_S) == 0

    def wait_for_progress(self, nodes: Sequence[BrokerProcess]) -> None:
        wait_until_processed(partial(connect, nodes), STREAMS, self.number_count + 1)

    def assert_results(self, nodes: Sequence[BrokerProcess]) -> None:
        assert_exact(wait_until_processed(partial(connect, nodes), STREAMS, self.number_count), self.number_count)
        assert {key: value for (_, key), value in read_latest(nodes, COMPACTED).items()} == self.table


def join_addresses(nodes: Sequence[BrokerProcess]) -> str:
    return ",".join(node.bootstrap for node in nodes)


def list_partitions(*topics: str) -> list[tuple[str, int]]:
    return [(t, n) for t in topics for n in range(STREAMS_PARTITIONS if t in STREAMS_TOPICS else PARTITIONS)]


def read_latest(nodes: Sequence[BrokerProcess], topic: str) -> dict[tuple[int, bytes | None], bytes | None]:
    """Return the latest committed value by partition and key."""
    records, _ = librdkafka.read_partitions(join_addresses(nodes), list_partitions(topic))
    return {(record.partition, record.key): record.value for record in records}


def commit_end_offsets(nodes: Sequence[BrokerProcess]) -> None:
    with connect(nodes) as client:
        for index in range(PARTITIONS):
            commit(client, "reader", COMPACTED, client.end_offset(COMPACTED, index), partition=index)


def read_group_offsets(nodes: Sequence[BrokerProcess], group: str) -> dict[tuple[str, int], int]:
    with connect(nodes) as client:
        response = client.request("offset_fetch", 7, group_id=group, topics=None)
    assert response.error_code == 0
    return {(t.name, each.partition_index): each.committed_offset for t in response.topics for each in t.partitions}


@contextmanager
def run_streams(directory: Path, nodes: Sequence[BrokerProcess], protocol: str) -> Iterator[None]:
    """Run the application, which purges its repartition topic after every commit, and stop it cleanly."""
    settings = [f"bootstrap.servers={join_addresses(nodes)}", f"replication.factor={len(nodes)}"]
    settings += ["commit.interval.ms=500", "repartition.purge.interval.ms=0", "consumer.max.poll.records=1000"]
    with Application(directory / "streams", nodes[0], STREAMS, f"group.protocol={protocol}", *settings) as application:
        yield
        application.process.terminate()
        application.process.wait(TIMEOUT_S)


def has_deleted_records(kafka: Sequence[KafkaProcess]) -> bool:
    """Return whether retention, purging and compaction have each removed the first record of their partitions."""
    with connect(kafka) as client:
        starts = [client.start_offset(*partition) for partition in list_partitions(LIMITED, REPARTITION)]
        for index in range(PARTITIONS):
            records = batches.parse_records(client.fetch_all(COMPACTED, index))
            starts.append(records and records[-1].offset >= len(records))
    return all(starts)


def describe_without_alerts(odradek: Sequence[BrokerProcess], *topics: str) -> list[MirrorPartitionStatus]:
    """Return the status of some topics. Failures and warnings are permanent, so none goes unnoticed between calls."""
    statuses = MirrorAdmin(join_addresses(odradek), MIRROR).describe().partitions
    if alerts := [status for status in statuses if status.state != "MIRRORING" or status.warning]:
        pytest.fail(f"the mirror needs an operator: {alerts}")
    return [status for status in statuses if status.topic in topics]


def wait_for_backlog(odradek: Sequence[BrokerProcess]) -> None:
    """Wait until the mirror has copied a part of a compacted partition, and is several batches behind."""
    describe = partial(describe_without_alerts, odradek, COMPACTED)
    wait_until(lambda: any(status.end_offset > 0 and status.lag_records > 50 for status in describe()))


def wait_until_caught_up(odradek: Sequence[BrokerProcess]) -> None:
    options = ("--describe", "--mirror", MIRROR, "--wait", f"--timeout={3 * TIMEOUT_S * 1000}")
    cli.run("mirrors", *options, bootstrap=join_addresses(odradek))
    describe_without_alerts(odradek)


def assert_equal_partition(source: RoutingClient, destination: RoutingClient, topic: str, index: int) -> bool:
    start_offset = source.start_offset(topic, index)
    assert destination.end_offset(topic, index) == source.end_offset(topic, index), f"{topic}-{index}"
    sides = source, destination
    if topic in (COMPACTED, CHANGELOG):  # each side compacts at different times
        original, copy = ({record.key: record for record in committed_records(side, topic, index)} for side in sides)
    else:
        original, copy = (side.fetch_all(topic, index, start_offset) for side in sides)
    is_equal = copy == original  # too large for a diff
    assert is_equal, f"{topic}-{index}"
    return True


def return_to_kafka(
    kafka: Sequence[KafkaProcess], odradek: Sequence[BrokerProcess], workload: Workload, directory: Path, protocol: str
) -> None:
    """Follow the guide, with this application's names and Kafka's replication factor."""
    terminal, topics = Terminal(directory), [topic for topic in TOPICS if topic != REPARTITION]
    config = build_reverse_config(kafka[0], odradek[0]).replace("orders,payments", ",".join(topics))
    config = config.replace("replication.factor=1", f"replication.factor={len(kafka)}")
    deletions, describe, reset, _ = guide_code("live-migration", "sh", "Go back", kafka[0], odradek[0])
    delete_offsets, delete_topics = deletions.splitlines()

    def has_caught_up() -> bool:
        output = terminal.run(describe)
        rows = re.findall(rf"^(?:{STREAMS}|reader) +(\S+) +(\d+) +\d+ +\d+ +0 ", output, re.MULTILINE)
        consumed = list_partitions(COMPACTED) + (list_partitions(f"{STREAMS}-in") if protocol == "classic" else [])
        assert {(topic, int(index)) for topic, index in rows} == set(consumed), output
        # This is stricter than the guide's comparison of the last records.
        return all(read_latest(kafka, topic) == read_latest(odradek, topic) for topic in topics)

    with ExitStack() as stack:
        with run_streams(directory, odradek, protocol):
            with workload.run(odradek):
                for group, topic in GROUP_TOPICS.items():
                    terminal.run(delete_offsets.replace("billing", group).replace("orders --topic payments", topic))
                terminal.run(delete_topics.replace("orders|payments", "|".join(TOPICS)))
                stack.enter_context(running_mirror_maker(config, directory))
                with connect(kafka) as client:
                    wait_until(lambda: all(client.end_offset(topic) for topic in topics), timeout_s=3 * TIMEOUT_S)
            workload.assert_results(odradek)
        commit_end_offsets(odradek)
        wait_until(has_caught_up, interval_s=1)
    shutil.rmtree(directory / "streams" / "state")
    if protocol == "streams":
        terminal.run(reset.replace("billing", STREAMS).replace("orders", f"{STREAMS}-in"))
    with run_streams(directory, kafka, protocol):
        with workload.run(kafka):
            workload.wait_for_progress(kafka)
        workload.assert_results(kafka)


@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("mode", "protocol"), [("standalone", "classic"), ("cluster", "classic"), ("cluster", "streams")]
)
def test_routine_events_need_no_operator(
    kafka: list[KafkaProcess], mode: str, protocol: str, request, tmp_path: Path
) -> None:
    if mode == "cluster":
        odradek = list(request.getfixturevalue("cluster_factory")(PRODUCTION_PROPERTIES).brokers.values())
    else:
        odradek = [request.getfixturevalue("broker_factory")({})]
    workload, destination = Workload(), join_addresses(odradek)
    create_topic(kafka, COMPACTED, *COMPACTION)
    create_topic(kafka, LIMITED, "retention.bytes=200000", "segment.ms=1000")
    for suffix in ("in", "out"):
        create_topic(kafka, f"{STREAMS}-{suffix}", partitions=STREAMS_PARTITIONS)

    with workload.run(kafka), run_streams(tmp_path, kafka, protocol):
        # 1. The source has a history, and a group whose records have expired.
        workload.wait_for_progress(kafka)
        wait_until(lambda: has_deleted_records(kafka), interval_s=2)
        with connect(kafka) as client:
            commit(client, "abandoned", LIMITED, 0)
        commit_end_offsets(kafka)

        # 2. Every node restarts during the first copy, and retention and purging overtake the copy.
        throttle = f"--throttle={THROTTLE_BYTES_PER_SECOND // len(odradek)}"
        create_mirror(tmp_path, join_addresses(kafka), destination, ".*", throttle)
        for node in (*kafka, *odradek):
            wait_for_backlog(odradek)
            node.restart()
            wait_until(lambda: is_replicated(kafka))
        wait_for_backlog(odradek)
        describe = partial(describe_without_alerts, odradek, LIMITED, REPARTITION)
        wait_until(lambda: {status.topic for status in describe() if status.gap_end_offset} == {LIMITED, REPARTITION})
        workload.is_heavy = False
        wait_until_caught_up(odradek)

        # 3. Every node restarts again.
        for node in sized((), full=(*kafka, *odradek)):
            node.restart()
            wait_until(lambda: is_replicated(kafka))
        workload.wait_for_progress(kafka)
        wait_until_caught_up(odradek)

    # 4. Promote, compare both sides, and continue with the local state that the application has.
    promote(destination)
    assert not any(status.warning for status in MirrorAdmin(destination, MIRROR).describe().partitions)
    with connect(kafka) as source, connect(odradek) as copy:
        for partition in list_partitions(*TOPICS):
            wait_until(partial(assert_equal_partition, source, copy, *partition))  # retention may interrupt a read
    for group in GROUP_TOPICS:
        assert wait_until(partial(read_group_offsets, odradek, group)) == read_group_offsets(kafka, group)
    cli.run("mirrors", "--delete", "--mirror", MIRROR, bootstrap=destination)
    with run_streams(tmp_path, odradek, protocol):
        with workload.run(odradek):
            workload.wait_for_progress(odradek)
        workload.assert_results(odradek)

    if IS_FULL_SIZE:
        return_to_kafka(kafka, odradek, workload, tmp_path, protocol)
