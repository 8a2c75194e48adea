"""Transactions that are open or ending when the broker stops or crashes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient
from tests.support.clients.transactional_producer import (
    RawProducer,
    fetch_markers,
    find_transaction_coordinator,
    stable_offset,
    wait_for_markers,
)
from tests.support.clients.transactions import read_committed

PROPERTIES = {"transaction.state.log.num.partitions": "1", "offsets.topic.num.partitions": "1"}
PARTITIONS = (0, 1, 2)


def begin(client: RawClient, make_name: Callable[..., str]) -> tuple[str, RawProducer]:
    topic = make_name()
    client.create_topic(topic, len(PARTITIONS))
    producer = RawProducer(client, make_name("txn")).init()
    assert producer.add_partitions(topic, *PARTITIONS) == [0, 0, 0]
    send(producer, topic, "a")
    return topic, producer


def send(producer: RawProducer, topic: str, value: str) -> None:
    for partition in PARTITIONS:
        producer.send(topic, value, partition=partition)


def values(client: RawClient, topic: str) -> list[list[bytes | None]]:
    return [[record.value for record in read_committed(client, topic, partition=partition)] for partition in PARTITIONS]


def test_open_transaction_survives_stop_and_kill(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str]
) -> None:
    topic, producer = begin(client, make_name)
    for stop, value in ((broker.stop, "b"), (broker.kill, "c")):
        stop()
        broker.start()
        producer.client = RawClient(address(broker))
        producer.client.wait_for_topic(topic, len(PARTITIONS))
        find_transaction_coordinator(producer.client, producer.transactional_id)
        assert [stable_offset(producer.client, topic, partition) for partition in PARTITIONS] == [0, 0, 0]
        send(producer, topic, value)
    with producer.client as new_client:
        assert producer.finish(commit=True) == 0
        assert [wait_for_markers(new_client, topic, partition) for partition in PARTITIONS] == [4, 4, 4]
        assert values(new_client, topic) == [[b"a", b"b", b"c"]] * 3


@pytest.mark.parametrize("version", [3, 5])
def test_kill_during_end_txn_leaves_consistent_outcome(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str], version: int
) -> None:
    topic, producer = begin(client, make_name)
    client.send(
        "end_txn",
        version,
        transactional_id=producer.transactional_id,
        producer_id=producer.producer_id,
        producer_epoch=producer.epoch,
        committed=True,
    )
    broker.kill()
    broker.start()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, len(PARTITIONS))
        successor = RawProducer(new_client, producer.transactional_id).init()
        assert successor.producer_id == producer.producer_id
        assert successor.epoch > producer.epoch
        for partition in PARTITIONS:
            wait_for_markers(new_client, topic, partition)
        outcomes = [
            [marker.is_commit for marker in fetch_markers(new_client, topic, partition)] for partition in PARTITIONS
        ]
        is_committed = outcomes[0][0]
        # A coordinator that was killed before it recorded the completion writes the commit markers again.
        expected = ([True], [True, True]) if is_committed else ([False],)
        assert all(outcome in expected for outcome in outcomes), outcomes
        assert values(new_client, topic) == ([[b"a"]] * 3 if is_committed else [[]] * 3)
