"""Current clients read segments written by brokers before Kafka 0.11."""

from __future__ import annotations

import pytest

from tests.support.brokers.process import BrokerFactory, BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.clients.stock.kafka_python import KafkaPythonConsumer
from tests.support.clients.stock.librdkafka import LibrdkafkaConsumer
from tests.support.faults.disk import partition_dir
from tests.support.formats.batches import from_values
from tests.support.formats.legacy_message_sets import APPEND_TIME_MS, BASE_OFFSET, GOLDEN, RECORDS, TIMESTAMPS

pytestmark = pytest.mark.single_node("puts segment files into the log directory of one node")

V2_BATCH_TIMESTAMP_MS = 1_700_000_020_000


def topic_name(key: tuple[int, str, bool]) -> str:
    """Return the name of the topic that holds a golden message set."""
    magic, codec, has_append_time = key
    return f"v{magic}-{codec}-{has_append_time}"


def expected_timestamps(key: tuple[int, str, bool]) -> list[int]:
    """Return the record timestamps of a golden message set."""
    magic, _, has_append_time = key
    return [-1] * 3 if not magic else [APPEND_TIME_MS] * 3 if has_append_time else list(TIMESTAMPS)


@pytest.fixture
def old_broker(broker_factory: BrokerFactory) -> BrokerProcess:
    """A broker whose logs each contain a golden message set followed by one v2 batch."""
    broker = broker_factory()
    with RawClient((broker.host, broker.port)) as client:
        for key in GOLDEN:
            client.create_topic(topic_name(key))
    broker.kill()
    for key, content in GOLDEN.items():
        directory = partition_dir(broker, topic_name(key))
        for path in directory.glob("0*"):
            path.unlink()
        (directory / f"{BASE_OFFSET:020}.log").write_bytes(content)
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        for key in GOLDEN:
            assert client.append(topic_name(key), from_values("today", timestamp=V2_BATCH_TIMESTAMP_MS)) == 103
    return broker


def test_librdkafka_reads_and_searches_legacy_segments(old_broker: BrokerProcess) -> None:
    with LibrdkafkaConsumer(old_broker.bootstrap, check_crcs=True) as consumer:
        for key in GOLDEN:
            consumer.seek(topic_name(key), 0, 100)
            records, timestamps = consumer.read(4), expected_timestamps(key)
            assert [record.offset for record in records] == [100, 101, 102, 103], key
            assert [(record.key, record.value) for record in records[:3]] == list(RECORDS), key
            assert not key[0] or [record.timestamp_ms for record in records[:3]] == timestamps, key
            later = [100 + index for index, timestamp in enumerate(timestamps) if timestamp > TIMESTAMPS[0]]
            assert consumer.offset_for_time(topic_name(key), 0, TIMESTAMPS[0] + 1) == (later[0] if later else 103), key


def test_kafka_python_reads_and_searches_legacy_segments(old_broker: BrokerProcess) -> None:
    with KafkaPythonConsumer(old_broker.bootstrap, auto_offset_reset="earliest") as consumer:
        for key in GOLDEN:
            consumer.seek(topic_name(key), 0, 101)
            records = consumer.read(3)
            assert [record.offset for record in records] == [101, 102, 103], key
            assert [(record.key, record.value) for record in records[:2]] == list(RECORDS[1:]), key
            assert consumer.offset_for_time(topic_name(key), 0, APPEND_TIME_MS) == (100 if key[2] else 103), key
