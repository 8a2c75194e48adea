"""Groups and transactions whose coordinators and partitions are on different brokers."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaException, Message, Producer, TopicPartition

from odradek.protocol.errors import ErrorCode
from odradek.testing.certificates import CertificateAuthority
from tests.support.brokers.cluster import TIMEOUT_S, Cluster, ClusterFactory, open_cluster_factory
from tests.support.brokers.process import BrokerStartupError
from tests.support.clients.raw_client import eventually
from tests.support.clients.sasl import plain_jaas_config
from tests.support.clients.stock.librdkafka import read_partitions
from tests.support.clients.tls import store_properties
from tests.support.clients.transactional_producer import RawProducer, committed_records, wait_for_markers
from tests.support.runner.ports import free_port
from tests.support.services.postgres import Postgres

pytestmark = pytest.mark.external

GROUP_KEY, TRANSACTION_KEY = 0, 1
PARTITIONS = 3
PROPERTIES = {
    "auto.leader.rebalance.enable": "false",
    "group.consumer.min.heartbeat.interval.ms": "200",
    "group.consumer.heartbeat.interval.ms": "200",
}
FAST_RETRIES = {
    "reconnect.backoff.max.ms": 200,
    "retry.backoff.max.ms": 200,
    "topic.metadata.refresh.interval.ms": 1000,
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with a PostgreSQL server that tests may stop."""
    with closing(Postgres()) as server, open_cluster_factory(tmp_path_factory.mktemp("cluster"), server) as make:
        server.start()
        yield make(PROPERTIES)


def find_coordinator(cluster: Cluster, key: str, key_type: int) -> int:
    """Wait until all running brokers name the same running coordinator, and return it."""

    def find() -> int:
        node_ids = set()
        for via in cluster.running:
            with cluster.connect(via) as client:
                response = client.request("find_coordinator", 3, key=key, key_type=key_type)
            assert response.node_id in cluster.running and response.port == cluster[response.node_id].port, response
            node_ids.add(response.node_id)
        [node_id] = node_ids if len(node_ids) == 1 else [0]
        return int(node_id)

    return eventually(find, timeout_s=TIMEOUT_S)


def fetch_offsets(consumer: Consumer, topic: str) -> list[int] | None:
    """Return the committed offsets, or None if the coordinator has moved, which librdkafka can report as an error."""
    try:
        committed = consumer.committed([TopicPartition(topic, index) for index in range(PARTITIONS)], TIMEOUT_S)
    except KafkaException as error:
        if error.args[0].code() != ErrorCode.NOT_COORDINATOR:
            raise
        return None
    return [partition.offset for partition in committed]


def read_committed(config: dict[str, Any], topic: str) -> list[int]:
    """Return the sorted values of a topic, up to the last stable offsets."""
    partitions = [(topic, index) for index in range(PARTITIONS)]
    records, _ = read_partitions(config["bootstrap.servers"], partitions, 0, on_error=lambda _: None, **config)
    return sorted(int(record.value) for record in records)


def send(producer: Producer, topic: str, values: range | list[int]) -> None:
    for value in values:
        producer.produce(topic, str(value), partition=value % PARTITIONS)
    assert producer.flush(TIMEOUT_S) == 0


def poll(consumer: Consumer, count: int) -> list[Message]:
    messages: list[Message] = []
    deadline = time.monotonic() + TIMEOUT_S
    while len(messages) < count:
        assert time.monotonic() < deadline
        messages += [message for message in consumer.consume(count - len(messages), 0.1) if not message.error()]
    return messages


@pytest.mark.parametrize("version", [1, 2])
def test_raw_transactions_span_brokers_and_fence_zombies(cluster: Cluster, version: int) -> None:
    topic = name = f"raw-{version}"
    produce_version, end_version = (9, 3) if version == 1 else (12, 5)
    cluster.create_topic(topic, PARTITIONS)
    assert len(set(cluster.leaders(topic))) == PARTITIONS
    coordinator_id = find_coordinator(cluster, name, TRANSACTION_KEY)
    with ExitStack() as stack:
        leaders = [stack.enter_context(cluster.connect_to_leader(topic, index)) for index in range(PARTITIONS)]
        coordinator = stack.enter_context(cluster.connect(coordinator_id))
        producer = RawProducer(coordinator, name).init()

        def try_produce(index: int, value: str) -> tuple[int] | None:
            sequence = producer.sequences.get((topic, index), 0)
            batch = producer.batch(value, sequence=sequence)
            code = (
                leaders[index].produce(topic, batch, index, version=produce_version, transactional_id=name).error_code
            )
            producer.sequences[topic, index] = sequence + (code == 0)
            return None if code in (ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.CONCURRENT_TRANSACTIONS) else (code,)

        def produce(value: str) -> set[int]:
            return {eventually(lambda: try_produce(index, value))[0] for index in range(PARTITIONS)}  # noqa: B023

        if version == 1:
            assert produce("not added") == {ErrorCode.INVALID_TXN_STATE}
        for value, commit in (("first", True), ("aborted", False), ("second", True), ("fenced", None)):
            if version == 1:
                assert producer.add_partitions(topic, *range(PARTITIONS)) == [0] * PARTITIONS
            assert produce(value) == {0}
            if commit is not None:
                assert producer.finish(commit=commit, version=end_version) == 0
        RawProducer(coordinator, name).init()
        assert produce("zombie") == {ErrorCode.INVALID_PRODUCER_EPOCH}
        assert producer.end(commit=True, version=end_version) == ErrorCode.PRODUCER_FENCED
        for index, leader in enumerate(leaders):
            wait_for_markers(leader, topic, index)
            assert [record.value for record in committed_records(leader, topic, index)] == [b"first", b"second"]

    with cluster.connect(coordinator_id % 3 + 1) as other:
        [state] = other.request("describe_transactions", 0, transactional_ids=[name]).transaction_states
        assert state.error_code == ErrorCode.NOT_COORDINATOR


def test_member_and_transaction_outlive_a_database_outage(cluster: Cluster) -> None:
    name, timeout_ms = "outage", 10_000
    cluster.create_topic(name)

    def call(api: str, version: int, **fields: Any) -> Any:
        def attempt() -> Any:
            with cluster.connect(find_coordinator(cluster, name, GROUP_KEY)) as client:
                response = client.request(api, version, **fields)
            return None if response.error_code in (14, 15, 16) else response

        return eventually(attempt, timeout_s=TIMEOUT_S)

    protocols = [{"name": "range", "metadata": b""}]
    with cluster.connect(find_coordinator(cluster, name, TRANSACTION_KEY)) as client:
        producer = RawProducer(client, name, timeout_ms=timeout_ms).init()
    joined = call(
        "join_group", 3, group_id=name, session_timeout_ms=timeout_ms, rebalance_timeout_ms=timeout_ms, member_id="",
        protocol_type="test", protocols=protocols,
    )  # fmt: skip
    member = {"group_id": name, "generation_id": joined.generation_id, "member_id": joined.member_id}
    assert call("sync_group", 1, **member, assignments=[]).error_code == 0
    with (
        cluster.connect(find_coordinator(cluster, name, GROUP_KEY)) as group_client,
        cluster.connect(find_coordinator(cluster, name, TRANSACTION_KEY)) as producer.client,
    ):
        assert producer.add_partitions(name, 0) == [0]
        cluster.postgres.stop()
        try:
            eventually(lambda: group_client.request("heartbeat", 1, **member).error_code == 15, timeout_s=TIMEOUT_S)
            assert group_client.request("list_groups", 1).error_code == ErrorCode.COORDINATOR_NOT_AVAILABLE
            assert producer.end(commit=True) == ErrorCode.COORDINATOR_NOT_AVAILABLE
            time.sleep(timeout_ms / 1000)  # the outage must outlast both timeouts
        finally:
            cluster.postgres.start()
    assert call("leave_group", 1, group_id=name, member_id=joined.member_id).error_code == 0
    with cluster.connect(find_coordinator(cluster, name, TRANSACTION_KEY)) as producer.client:
        assert producer.finish(commit=True) == 0


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize(("protocol", "key_type"), [("classic", GROUP_KEY), ("consumer", TRANSACTION_KEY)])
def test_consume_transform_produce_survives_the_loss_of_a_coordinator(
    cluster: Cluster, protocol: str, key_type: int
) -> None:
    source, sink, name = f"{protocol}-in", f"{protocol}-out", f"{protocol}-app"
    for topic in (source, sink):
        cluster.create_topic(topic, PARTITIONS)
    config = {"bootstrap.servers": cluster.bootstrap, **FAST_RETRIES}
    send(Producer(config), source, range(30))
    producer = Producer({**config, "transactional.id": name})
    producer.init_transactions(TIMEOUT_S)
    group = {"group.id": name, "group.protocol": protocol, "auto.offset.reset": "earliest", "enable.auto.commit": False}
    with closing(Consumer(config | group)) as consumer:
        consumer.subscribe([source])
        for step in range(3):
            producer.begin_transaction()
            send(producer, sink, [-1, -2, -3])
            producer.abort_transaction(TIMEOUT_S)
            producer.begin_transaction()
            send(producer, sink, [int(message.value()) for message in poll(consumer, 10)])
            positions = [position for position in consumer.position(consumer.assignment()) if position.offset >= 0]
            producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), TIMEOUT_S)
            if step == 1:  # with records and offsets in the open transaction
                cluster.kill(find_coordinator(cluster, name, key_type), wipe=True)
            producer.commit_transaction(TIMEOUT_S)
        cluster.start()
        committed = eventually(lambda: fetch_offsets(consumer, source), timeout_s=TIMEOUT_S)
    assert committed == [10] * PARTITIONS
    eventually(lambda: read_committed(config, sink) == list(range(30)), timeout_s=TIMEOUT_S)


@pytest.mark.full
def test_a_new_cluster_checks_the_inter_broker_password_against_its_first_users(
    cluster_factory: ClusterFactory,
) -> None:
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    properties = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT",
        "inter.broker.listener.name": "PLAINTEXT",
        "sasl.enabled.mechanisms": "SCRAM-SHA-256",
        "sasl.mechanism.inter.broker.protocol": "SCRAM-SHA-256",
        "listener.name.plaintext.scram-sha-256.sasl.jaas.config": f'{module} required username="b" password="right";',
        "odradek.add.scram": "SCRAM-SHA-256=[name=b,password=wrong]",
    }
    broker = cluster_factory(properties, size=1, start=False)[1]
    with pytest.raises(BrokerStartupError, match="inter-broker password"):
        broker.start()
    broker.properties["odradek.add.scram"] = "SCRAM-SHA-256=[name=b,password=right]"
    broker.start()
    assert "need a SCRAM credential" not in broker.log_text()


def test_brokers_authenticate_and_authorize_each_other(cluster_factory: ClusterFactory, tmp_path: Path) -> None:
    jaas_key = "listener.name.internal.plain.sasl.jaas.config"
    passwords = {"broker": "secret", "nobody": "secret"}
    properties = store_properties(tmp_path, CertificateAuthority()) | {
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,INTERNAL:SASL_SSL",
        "inter.broker.listener.name": "INTERNAL",
        "sasl.enabled.mechanisms": "PLAIN",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        jaas_key: plain_jaas_config(passwords),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:broker;User:ANONYMOUS",
    }
    cluster = cluster_factory(PROPERTIES | properties, size=2, start=False)
    for broker in cluster.brokers.values():
        listeners = f"PLAINTEXT://{broker.bootstrap},INTERNAL://{broker.host}:{free_port()}"
        broker.properties |= {"listeners": listeners, "advertised.listeners": listeners}
    cluster.start()
    cluster.create_topic("t", PARTITIONS)
    config = {"bootstrap.servers": cluster.bootstrap, **FAST_RETRIES}
    producer = Producer({**config, "transactional.id": "x"})
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    send(producer, "t", range(6))
    producer.commit_transaction(TIMEOUT_S)
    assert read_committed(config, "t") == list(range(6))
    del producer

    def verify_on_other_broker(topic: str) -> None:
        """Have broker 2 verify a batch with a coordinator on broker 1."""
        name = next(name for name in map(str, range(100)) if find_coordinator(cluster, name, TRANSACTION_KEY) == 1)
        with cluster.connect() as client:
            assignments = [{"partition_index": 0, "broker_ids": [2]}]
            topics = [{"name": topic, "num_partitions": -1, "replication_factor": -1, "assignments": assignments}]
            assert client.request("create_topics", 7, topics=topics, timeout_ms=30_000).topics[0].error_code == 0
            raw_producer = RawProducer(client, name).init()
        with cluster.connect_to_leader(topic) as raw_producer.client:
            for _ in range(3):
                result = raw_producer.produce(topic, raw_producer.batch("v"), version=12)
                assert result.error_code == ErrorCode.NOT_ENOUGH_REPLICAS

    for event, login in (("authentication", {"broker": "wrong"}), ("authorization", {"nobody": "secret"})):
        cluster[2].properties[jaas_key] = plain_jaas_config(login)
        cluster.restart(2)
        verify_on_other_broker(event)
        log = cluster[2].log_text()
        assert log.count(f"inter-broker {event} failed") == 1 and "wrong" not in log
    assert len(cluster[2].logged_errors()) == 2 and cluster[2].stop() == 0
    cluster[2].log_path.unlink()  # the fixture would report these errors
