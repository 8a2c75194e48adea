"""Consumer lag metrics match the positions that real consumers report."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import pytest
from confluent_kafka import Consumer
from kafka import KafkaConsumer, KafkaProducer
from kafka.structs import TopicPartition

from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.metrics_scraper import scrape
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually

pytestmark = pytest.mark.skipif(is_reference_run(), reason="requires Odradek's metrics endpoint")

PROPERTIES = {"group.initial.rebalance.delay.ms": "0", "offsets.topic.num.partitions": "5"}
PARTITIONS, PER_PARTITION = 2, 30
AGE_SECONDS = 600

GroupMetrics = Callable[[str], dict[tuple[str, ...], float]]


@pytest.fixture
def topic(broker: BrokerProcess, client: RawClient, make_name: Callable[[str], str]) -> str:
    """A topic with record timestamps that start ten minutes ago and are one second apart."""
    name = make_name("topic")
    client.create_topic(name, PARTITIONS)
    first_ms = int(time.time() * 1000) - AGE_SECONDS * 1000
    producer = KafkaProducer(bootstrap_servers=broker.bootstrap, linger_ms=0)
    for number in range(PER_PARTITION):
        for partition in range(PARTITIONS):
            producer.send(name, b"x", partition=partition, timestamp_ms=first_ms + number * 1000)
        producer.flush()
    producer.close()
    return name


@pytest.fixture
def consumer(broker: BrokerProcess, topic: str, make_name: Callable[[str], str]) -> Iterator[KafkaConsumer]:
    consumer = KafkaConsumer(
        topic,
        bootstrap_servers=broker.bootstrap,
        group_id=make_name("group"),
        auto_offset_reset="earliest",
        enable_auto_commit=False,
        max_poll_records=7,
    )
    consumer.partitions_for_topic(topic)  # a group leader that joins before it has metadata assigns nothing
    yield consumer
    consumer.close()


def scrape_group(broker: BrokerProcess, group: str) -> GroupMetrics:
    """Scrape the broker and return a lookup of the group's series, keyed by their other label values."""
    scraped = scrape(broker)

    def series(name: str) -> dict[tuple[str, ...], float]:
        found = {}
        for labels, value in scraped.get(name, {}).items():
            by_name = dict(labels)
            if by_name.pop("consumergroup", None) == group:
                found[tuple(by_name[label] for label in sorted(by_name, reverse=True))] = value
        return found

    return series


def test_lag_matches_consumer_positions(broker: BrokerProcess, topic: str, consumer: KafkaConsumer) -> None:
    group = consumer.config["group_id"]
    partitions = [TopicPartition(topic, number) for number in range(PARTITIONS)]
    read, deadline = 0, time.monotonic() + 60
    while read < 2 * PER_PARTITION:
        assert time.monotonic() < deadline, f"timed out after reading {read} records"
        read += sum(map(len, consumer.poll(500).values()))
        consumer.commit()
        positions = {partition: consumer.position(partition) for partition in partitions}
        ends = consumer.end_offsets(partitions)
        exported = scrape_group(broker, group)
        lags = {(topic, str(tp.partition)): ends[tp] - positions[tp] for tp in partitions}
        assert exported("kafka_consumergroup_lag") == lags
        assert exported("kafka_consumergroup_lag_sum") == {(topic,): sum(lags.values())}
        assert exported("odradek_consumer_group_max_lag") == {(): max(lags.values())}
        assert exported("kafka_consumergroup_current_offset_sum") == {(topic,): sum(positions.values())}
        assert exported("kafka_consumergroup_members") == {(): 1}
        seconds = exported("odradek_consumer_group_lag_seconds")
        for tp in partitions:
            lag_seconds = seconds[topic, str(tp.partition)]
            if lags[topic, str(tp.partition)]:
                assert AGE_SECONDS - positions[tp] <= lag_seconds < AGE_SECONDS - positions[tp] + 60
            else:
                assert lag_seconds == 0
        assert exported("odradek_consumer_group_max_lag_seconds") == {(): max(seconds.values())}


def test_empty_group_reports_lag_until_deleted(
    broker: BrokerProcess, client: RawClient, topic: str, consumer: KafkaConsumer
) -> None:
    group = consumer.config["group_id"]
    eventually(lambda: consumer.poll(200), what="records")
    consumer.commit()
    consumer.close()
    exported = scrape_group(broker, group)
    assert exported("kafka_consumergroup_members") == {(): 0}
    assert exported("odradek_consumer_group_state") == {("classic", "Empty"): 1}
    assert sum(exported("kafka_consumergroup_lag").values()) == 2 * PER_PARTITION - 7
    assert min(exported("odradek_consumer_group_last_commit_timestamp_seconds").values()) > time.time() - 60
    response = client.request("delete_groups", 2, groups_names=[group])
    assert response.results[0].error_code == 0
    exported = scrape_group(broker, group)
    for name in ("kafka_consumergroup_members", "kafka_consumergroup_lag", "odradek_consumer_group_lag_seconds"):
        assert exported(name) == {}


def test_topic_deletion_removes_its_series(
    broker: BrokerProcess, client: RawClient, topic: str, make_name: Callable[[str], str]
) -> None:
    group = make_name("group")
    commit(client, group, topic, 4)
    exported = scrape_group(broker, group)
    assert exported("kafka_consumergroup_lag") == {(topic, "0"): PER_PARTITION - 4, (topic, "1"): -1}
    assert f'topic="{topic}"' in broker.http_get("/metrics")
    client.delete_topic(topic)
    assert f'topic="{topic}"' not in broker.http_get("/metrics")


def test_consumer_protocol_group_exports_same_metrics(
    broker: BrokerProcess, topic: str, make_name: Callable[[str], str]
) -> None:
    group = make_name("group")
    consumer = Consumer(
        {
            "bootstrap.servers": broker.bootstrap,
            "group.id": group,
            "group.protocol": "consumer",
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "log_level": 0,
        }
    )
    consumer.subscribe([topic])
    for _ in range(5):
        message = eventually(lambda: consumer.poll(0.2), what="a record")
    consumer.commit(message, asynchronous=False)
    exported = scrape_group(broker, group)
    committed = {(topic, str(message.partition())): message.offset() + 1.0}
    committed[topic, str(1 - message.partition())] = -1
    assert exported("kafka_consumergroup_current_offset") == committed
    assert exported("kafka_consumergroup_members") == {(): 1}
    assert exported("odradek_consumer_group_state") == {("consumer", "Stable"): 1}
    assert min(exported("odradek_consumer_group_epoch").values()) >= 2
    consumer.close()
    assert scrape_group(broker, group)("kafka_consumergroup_members") == {(): 0}


def test_partition_offset_metrics_match_client_view(broker: BrokerProcess, topic: str, consumer: KafkaConsumer) -> None:
    partitions = [TopicPartition(topic, number) for number in range(PARTITIONS)]
    scraped = scrape(broker)

    def by_partition(name: str) -> dict[int, float]:
        series = scraped[f"kafka_topic_partition_{name}"].items()
        return {int(dict(labels)["partition"]): value for labels, value in series if dict(labels)["topic"] == topic}

    ends, starts = consumer.end_offsets(partitions), consumer.beginning_offsets(partitions)
    assert by_partition("current_offset") == {tp.partition: ends[tp] for tp in partitions}
    assert by_partition("oldest_offset") == {tp.partition: starts[tp] for tp in partitions}
    oldest = scraped["odradek_log_oldest_timestamp_seconds"]
    ages = [time.time() - oldest[frozenset({("topic", topic), ("partition", str(n))})] for n in range(PARTITIONS)]
    assert all(AGE_SECONDS <= age < AGE_SECONDS + 60 for age in ages)
    assert scraped["kafka_brokers"] == {frozenset(): 1}
    [labels] = scraped["kafka_broker_info"]
    assert dict(labels)["address"] == broker.bootstrap
