"""Log directory moves through kafka-python's admin client."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.errors import LogDirNotFoundError, NoError

from tests.support.brokers.log_dirs import create_in, log_dirs, new_directories
from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually

pytestmark = pytest.mark.single_node("moves partitions between the log directories of one node")


@pytest.fixture
def two_disks(broker_factory: BrokerFactory, tmp_path: Path) -> BrokerProcess:
    return broker_factory(log_dirs(*new_directories(tmp_path, 2)))


@pytest.fixture
def admin(two_disks: BrokerProcess) -> Iterator[KafkaAdminClient]:
    client = KafkaAdminClient(bootstrap_servers=two_disks.bootstrap)
    yield client
    client.close()


def describe_replicas(admin: KafkaAdminClient, topic: str) -> dict[str, list[tuple[int, bool]]]:
    """Return the topic's (partition, is_future) pairs for each log directory."""
    [node] = admin.describe_log_dirs()
    assert node["broker"] == 1
    return {
        entry["log_dir"]: [
            (row["partition_index"], row["is_future_key"])
            for topic_entry in entry["topics"]
            if topic_entry["name"] == topic
            for row in topic_entry["partitions"]
        ]
        for entry in node["log_dirs"]
    }


def test_kafka_python_describes_directories_and_moves_a_partition(
    two_disks: BrokerProcess, admin: KafkaAdminClient
) -> None:
    a, b = map(str, two_disks.log_directories)
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", Path(a))
    producer = KafkaProducer(bootstrap_servers=two_disks.bootstrap)
    for number in range(100):
        producer.send("t", b"%d" % number)
    producer.flush()
    assert describe_replicas(admin, "t") == {a: [(0, False)], b: []}
    [code] = admin.alter_replica_log_dirs({("t", 0, 1): b}).values()
    assert code is NoError
    eventually(
        lambda: describe_replicas(admin, "t") == {a: [], b: [(0, False)]},
        what="the partition to move to the second log directory",
    )
    producer.send("t", b"100")
    producer.close()
    consumer = KafkaConsumer(bootstrap_servers=two_disks.bootstrap, consumer_timeout_ms=20_000)
    consumer.assign([TopicPartition("t", 0)])
    consumer.seek_to_beginning()
    assert [int(next(consumer).value) for _ in range(101)] == list(range(101))
    consumer.close()


def test_kafka_python_receives_move_errors(two_disks: BrokerProcess, admin: KafkaAdminClient) -> None:
    a, b = two_disks.log_directories
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", a)
    results = admin.alter_replica_log_dirs({("t", 0, 1): "/nowhere", ("unknown", 0, 1): str(b)})
    found = {replica.topic: code for replica, code in results.items()}
    assert found["t"] is LogDirNotFoundError
    assert found["unknown"].errno == 3


def test_kafka_python_no_op_reassignment_completes_immediately(
    two_disks: BrokerProcess, admin: KafkaAdminClient
) -> None:
    with RawClient((two_disks.host, two_disks.port)) as client:
        create_in(client, "t", two_disks.log_directories[0])
    assert admin.alter_partition_reassignments({TopicPartition("t", 0): [1]}) == {TopicPartition("t", 0): None}
    assert admin.list_partition_reassignments() == {}
