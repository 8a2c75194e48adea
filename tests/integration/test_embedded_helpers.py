"""Declared topics and the record helpers of `EmbeddedBroker`."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from odradek.testing import BrokerFailed, EmbeddedBroker, Record, Topic

TIMEOUT_S = 30
WITHOUT_SERVER_CODE = """
import sys
from odradek.testing import EmbeddedBroker

with EmbeddedBroker(secure=True, topics=["t"]) as broker:
    broker.faults.disconnect("Produce")
    assert not {"odradek.broker", "odradek.protocol"} & set(sys.modules)
    assert broker.produce("t", "a") == broker.read("t")
assert not {"odradek.broker.server", "odradek.broker.api", "odradek.storage.log", "kafka"} & set(sys.modules)
"""


@pytest.fixture(scope="module")
def embedded() -> Iterator[EmbeddedBroker]:
    config = {"offsets.topic.num.partitions": 1, "transaction.state.log.num.partitions": 1}
    with EmbeddedBroker(config, in_process=True) as broker:
        yield broker


def commit(broker: EmbeddedBroker, group: str, partition: TopicPartition) -> None:
    with closing(Consumer({"bootstrap.servers": broker.bootstrap_servers, "group.id": group})) as consumer:
        consumer.commit(offsets=[partition], asynchronous=False)


def test_declared_topics_are_created_once(tmp_path: Path):
    topics = ["plain", Topic("table", 3, config={"cleanup.policy": "compact,delete"})]
    with EmbeddedBroker(topics=topics, data_dir=tmp_path, in_process=True) as broker:
        assert broker.read("plain") == []
        with pytest.raises(BrokerFailed, match="key"):
            broker.produce("table", "no key")
        broker.produce("table", Record("v", key="k", partition=2))
    with EmbeddedBroker(topics=[Topic("table", 1)], data_dir=tmp_path, in_process=True) as broker:
        assert [record.partition for record in broker.read("table")] == [2]


def test_invalid_declared_topic_stops_startup_and_creates_nothing(tmp_path: Path):
    broker = EmbeddedBroker(topics=["good", Topic("bad", config={"nope": 1})], data_dir=tmp_path, in_process=True)
    with pytest.raises(BrokerFailed, match=r"bad.*nope"), broker:
        pass
    assert not list(tmp_path.glob("good-*"))


def test_records_round_trip(embedded: EmbeddedBroker, unique: str):
    records = [Record("ä", key="k", headers=[("h", "1"), ("h", None)], timestamp_ms=5), Record(None), Record(b"")]
    records += [Record(bytes(400_000))] * 3  # more than max.message.bytes in total
    produced = embedded.produce(unique, *records)
    read = embedded.read(unique)
    assert read == records
    assert [vars(record) for record in read] == [vars(record) for record in produced]
    assert [record.offset for record in read] == list(range(6))
    assert (read[0].text, read[0].timestamp_ms, read[1].json()) == ("ä", 5, None)


def test_keys_are_partitioned_as_in_java(embedded: EmbeddedBroker, unique: str):
    embedded.create_topic(unique, 5)
    producer = Producer({"bootstrap.servers": embedded.bootstrap_servers, "partitioner": "murmur2"})
    for key in "abcdefgh":
        producer.produce(unique, key=key)
    producer.flush(TIMEOUT_S)
    expected = {record.key: record.partition for record in embedded.read(unique, at_least=8)}
    produced = embedded.produce(unique, *(Record("v", key=key) for key in expected))
    assert {record.key: record.partition for record in produced} == expected


def test_mistakes_are_reported(embedded: EmbeddedBroker, unique: str):
    with pytest.raises(BrokerFailed, match="UNKNOWN_TOPIC_OR_PARTITION"):
        embedded.read(unique)
    with pytest.raises(TimeoutError, match="does not exist"):
        embedded.read(unique, at_least=1, timeout_s=0)
    embedded.produce(unique, "a")
    with pytest.raises(TimeoutError, match="has 1"):
        embedded.read(unique, at_least=2, timeout_s=0.05)
    with pytest.raises(BrokerFailed, match="no partition 1"):
        embedded.produce(unique, Record("a", partition=1))
    with pytest.raises(BrokerFailed, match="already exists"):
        embedded.create_topic(unique)
    with pytest.raises(TypeError):
        embedded.produce(unique, ["a", "b"])


def test_group_needs_no_commit_for_markers_aborted_records_or_empty_partitions(embedded: EmbeddedBroker, unique: str):
    embedded.create_topic(unique, 2)
    producer = Producer({"bootstrap.servers": embedded.bootstrap_servers, "transactional.id": unique})
    producer.init_transactions(TIMEOUT_S)
    for value, end in (("committed", producer.commit_transaction), ("aborted", producer.abort_transaction)):
        producer.begin_transaction()
        producer.produce(unique, value, partition=0)
        producer.flush(TIMEOUT_S)
        end(TIMEOUT_S)
    assert embedded.read(unique, at_least=1) == [Record("committed")]
    assert embedded.read(unique, uncommitted=True) == [Record("committed"), Record("aborted")]
    with pytest.raises(TimeoutError, match=f"{unique}-0"):
        embedded.wait_for_group(unique, unique, timeout_s=0)
    commit(embedded, unique, TopicPartition(unique, 0, 1))
    embedded.wait_for_group(unique, unique, timeout_s=0)


def test_helpers_log_in_and_load_no_server_code():
    result = subprocess.run([sys.executable, "-c", WITHOUT_SERVER_CODE], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("config", [{}, {"odradek.log.journal.enable": True}], ids=["default", "enabled"])
def test_journal_is_written_only_if_enabled(config):
    with EmbeddedBroker(config, topics=["t"], in_process=True) as broker:
        for value in "abc":  # the first append to a new log is flushed in its segment
            broker.produce("t", value)
        assert any(broker.data_dir.glob("*.journal")) == bool(config)
