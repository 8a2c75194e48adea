"""Exported lag metrics match kafka-consumer-groups for every kind of committed offset."""

from __future__ import annotations

import time
from contextlib import suppress

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.raw_client import eventually
from tests.support.clients.tool_host import KafkaTools

pytestmark = pytest.mark.jvm

RECORDS = 10
COMMITTED = {0: 0, 1: 4, 2: RECORDS, 3: RECORDS + 5, 4: 2}
"""Committed offset by partition.

The offset of partition 3 is past the log end, and that of partition 4 is below the log start. Partition 5 has no
committed offset, and partition 6 has an open transaction.
"""
DELETE_RECORDS_OFFSET = 6


@pytest.fixture
def topic(shared_broker: BrokerProcess, unique: str) -> str:
    with shared_broker.connect() as client:
        client.create_topic(unique, 7)
    producer = Producer({"bootstrap.servers": shared_broker.bootstrap, "log_level": 0})
    for _ in range(RECORDS):
        for partition in range(6):
            producer.produce(unique, b"x", partition=partition)
    assert producer.flush(30) == 0
    return unique


def make_consumer(shared_broker: BrokerProcess, group: str, **options: str) -> Consumer:
    config = {"bootstrap.servers": shared_broker.bootstrap, "group.id": group, "enable.auto.commit": False}
    return Consumer({**config, "auto.offset.reset": "earliest", "log_level": 0, **options})


def lag_from_tool(tools: KafkaTools, group: str) -> dict[int, tuple[float, float]]:
    """Return (offset, lag) by partition from kafka-consumer-groups, with -1 for missing values."""
    lags = {}
    for line in tools.run("kafka-consumer-groups", "--describe", "--group", group).splitlines():
        cells = line.split()
        if cells[:1] == [group]:
            current, lag = (-1.0 if cell == "-" else float(cell) for cell in (cells[3], cells[5]))
            lags[int(cells[2])] = current, lag
    return lags


def lag_from_metrics(broker: BrokerProcess, group: str) -> dict[int, tuple[float, float]]:
    """Return (offset, lag) by partition from the metrics endpoint."""
    scraped, lags = scrape(broker.coordinator_of(group)), {}
    for labels, lag in scraped["kafka_consumergroup_lag"].items():
        if ("consumergroup", group) in labels:
            current = scraped["kafka_consumergroup_current_offset"][labels]
            lags[int(dict(labels)["partition"])] = current, lag
    return lags


def assert_lag_metrics(broker: BrokerProcess, group: str, expected: dict[int, tuple[float, float]]) -> None:
    """A single node is always current, whereas a coordinator polls the end offsets of other brokers."""
    if len(broker.nodes) > 1:
        with suppress(AssertionError):  # the assertion below shows the difference
            eventually(lambda: lag_from_metrics(broker, group) == expected, interval_s=0.2)
    assert lag_from_metrics(broker, group) == expected


def test_lag_matches_kafka_tool(shared_broker: BrokerProcess, tools: KafkaTools, topic: str, unique: str) -> None:
    group = f"simple-{unique}"
    consumer = make_consumer(shared_broker, group)
    consumer.commit(offsets=[TopicPartition(topic, *entry) for entry in COMMITTED.items()], asynchronous=False)
    producer = Producer({"bootstrap.servers": shared_broker.bootstrap, "transactional.id": unique, "log_level": 0})
    producer.init_transactions(30)
    producer.begin_transaction()
    producer.produce(topic, b"x", partition=6)
    assert producer.flush(30) == 0
    consumer.commit(offsets=[TopicPartition(topic, 6, 0)], asynchronous=False)
    with shared_broker.connect() as client:
        rows = [{"partition_index": 4, "offset": DELETE_RECORDS_OFFSET}]
        client.request("delete_records", 2, topics=[{"name": topic, "partitions": rows}], timeout_ms=10_000)
    expected = {0: (0, 10), 1: (4, 6), 2: (10, 0), 3: (15, -5), 4: (2, 8), 5: (-1, -1), 6: (0, 1)}
    exported = dict(expected)
    if shared_broker.leader_of(topic, 3) is not shared_broker.coordinator_of(group):
        exported[3] = (15, 0)  # another broker's end offset may be stale, so the lag is never negative
    assert_lag_metrics(shared_broker, group, exported)
    # The tool omits uncommitted partitions of an empty group.
    assert {**lag_from_tool(tools, group), 5: (-1, -1)} == expected
    producer.commit_transaction(30)
    assert_lag_metrics(shared_broker, group, {**exported, 6: (0, 2)})
    assert lag_from_tool(tools, group)[6] == (0, 2)
    consumer.close()


@pytest.mark.skipif(is_reference_run(), reason="Kafka has no scheduled topics")
def test_pending_scheduled_records_do_not_count_as_lag(
    shared_broker: BrokerProcess, tools: KafkaTools, unique: str
) -> None:
    with shared_broker.connect() as client:
        client.create_topic(unique, 2, **{"delivery.mode": "scheduled"})
    producer = Producer({"bootstrap.servers": shared_broker.bootstrap, "linger.ms": 0, "log_level": 0})
    now_ms = int(time.time() * 1000)
    for number, delay_ms in enumerate([-1_000] * 6 + [3_600_000] * 3 + [-1_000]):
        producer.produce(unique, b"x", partition=0, timestamp=now_ms + delay_ms)
        assert producer.flush(30) == 0, number  # one batch per record, so each is due independently
    group = f"scheduled-{unique}"
    consumer = make_consumer(shared_broker, group)
    consumer.commit(offsets=[TopicPartition(unique, *entry) for entry in ((0, 2), (1, 0))], asynchronous=False)
    expected = {0: (2, 4), 1: (0, 0)}
    assert lag_from_tool(tools, group) == expected
    assert_lag_metrics(shared_broker, group, expected)
    consumer.close()


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_active_group_lag_matches_kafka_tool(
    shared_broker: BrokerProcess, tools: KafkaTools, topic: str, unique: str, protocol: str
) -> None:
    group = f"{protocol}-{unique}"
    consumer = make_consumer(shared_broker, group, **{"group.protocol": protocol})
    consumer.subscribe([topic])
    for _ in range(17):
        message = eventually(lambda: consumer.poll(0.2), what="a record")
        consumer.commit(message, asynchronous=False)
    tool_output = lag_from_tool(tools, group)
    assert len(tool_output) == 7
    assert_lag_metrics(shared_broker, group, tool_output)
    assert sum(max(current, 0) for current, _ in tool_output.values()) == 17
    consumer.close()


def test_last_commit_timestamp_metric(shared_broker: BrokerProcess, topic: str, unique: str) -> None:
    group = f"dated-{unique}"
    consumer = make_consumer(shared_broker, group)
    before = time.time()
    consumer.commit(offsets=[TopicPartition(topic, 0, 1)], asynchronous=False)
    after = time.time()
    metrics = scrape(shared_broker.coordinator_of(group))["odradek_consumer_group_last_commit_timestamp_seconds"]
    assert before - 0.01 <= metrics[frozenset({("consumergroup", group)})] <= after
    consumer.close()
