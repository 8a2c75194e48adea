"""Transaction APIs: isolation, fencing, adding partitions, ending, listing and describing."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from confluent_kafka import Producer

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.stock.librdkafka import read_to_end
from tests.support.clients.transactional_producer import (
    RawProducer,
    describe_producers,
    fetch_markers,
    find_transaction_coordinator,
    init_producer_id,
    stable_offset,
    wait_for_markers,
)
from tests.support.clients.transactions import read_committed
from tests.support.clients.wire import Struct

PROPERTIES = {"transaction.state.log.num.partitions": "1", "offsets.topic.num.partitions": "1"}
UNKNOWN_PARTITION, INVALID_TXN_STATE, CONCURRENT, NOT_ATTEMPTED, NO_SUCH_ID = 3, 48, 51, 55, 105


@pytest.fixture
def topic(client: RawClient, make_name: Callable[..., str]) -> Iterator[str]:
    name = make_name()
    client.create_topic(name, 2)
    yield name


@pytest.fixture
def producer(client: RawClient, make_name: Callable[..., str]) -> RawProducer:
    return RawProducer(client, make_name("txn")).init()


def describe_transactions(client: RawClient, *names: str) -> list[Struct]:
    """Describe transactions once none of them is in a Prepare state."""

    def attempt() -> list[Struct] | None:
        rows = client.request("describe_transactions", 0, transactional_ids=list(names)).transaction_states
        return None if any(row.transaction_state.startswith("Prepare") for row in rows) else rows

    return eventually(attempt, what="transactions to leave the Prepare states")


def consume(broker: BrokerProcess, topic: str, isolation: str) -> list[bytes]:
    return [record.value for record in read_to_end(broker.bootstrap, topic, isolation_level=isolation)[0]]


def test_read_committed_consumer_sees_only_committed_records(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic)
    producer = Producer({"bootstrap.servers": broker.bootstrap, "transactional.id": make_name("txn")})
    producer.init_transactions(30)
    for outcome in ("first", "aborted", "second"):
        producer.begin_transaction()
        for number in range(100):
            producer.produce(topic, f"{outcome}-{number}")
        (producer.abort_transaction if outcome == "aborted" else producer.commit_transaction)(30)
        # Aborted records must have been sent, or there is nothing to filter.
        wait_for_markers(client, topic)
    sent = {name: [f"{name}-{number}".encode() for number in range(100)] for name in ("first", "aborted", "second")}
    assert consume(broker, topic, "read_committed") == sent["first"] + sent["second"]
    uncommitted = consume(broker, topic, "read_uncommitted")
    assert set(uncommitted) - set(sent["aborted"]) == {*sent["first"], *sent["second"]}
    assert client.end_offset(topic) == len(uncommitted) + len(fetch_markers(client, topic))
    found = client.fetch(topic, 0, isolation=1)
    assert len(found.aborted_transactions) <= 1, "an aborted transaction is listed once"


def test_fetch_lists_aborted_transaction_once(client: RawClient, topic: str, producer: RawProducer) -> None:
    producer.add_partitions(topic, 0)
    first, *_ = (producer.send(topic, f"{number}") for number in range(5))
    assert producer.finish(commit=False) == 0
    wait_for_markers(client, topic)
    found = client.fetch(topic, 0, isolation=1)
    assert [(row.producer_id, row.first_offset) for row in found.aborted_transactions] == [
        (producer.producer_id, first)
    ]
    assert client.fetch(topic, 0, isolation=0).aborted_transactions is None


@pytest.mark.parametrize("version", range(6))
def test_init_producer_id_waits_for_abort_of_open_transaction(
    client: RawClient, topic: str, producer: RawProducer, version: int
) -> None:
    producer.add_partitions(topic, 0)
    producer.send(topic, "old")
    identity = {"producer_id": -1, "producer_epoch": -1} if version >= 3 else {}
    first_attempt = client.request(
        "init_producer_id",
        version,
        transactional_id=producer.transactional_id,
        transaction_timeout_ms=60_000,
        **identity,
    )
    assert (first_attempt.error_code, first_attempt.producer_id, first_attempt.producer_epoch) == (CONCURRENT, -1, -1)
    response = init_producer_id(client, producer.transactional_id, version)
    assert (response.error_code, response.producer_id) == (0, producer.producer_id)
    assert response.producer_epoch > producer.epoch
    assert wait_for_markers(client, topic) == 2
    assert read_committed(client, topic) == []


@pytest.mark.parametrize("version", range(4))
def test_add_partitions_is_atomic(
    client: RawClient, topic: str, producer: RawProducer, make_name: Callable[..., str], version: int
) -> None:
    missing = make_name("missing")
    response = client.request(
        "add_partitions_to_txn",
        version,
        v3_and_below_transactional_id=producer.transactional_id,
        v3_and_below_producer_id=producer.producer_id,
        v3_and_below_producer_epoch=producer.epoch,
        v3_and_below_topics=[{"name": name, "partitions": [0]} for name in (topic, missing)],
    )
    codes = {
        row.name: [entry.partition_error_code for entry in row.results_by_partition]
        for row in response.results_by_topic_v3_and_below
    }
    assert codes == {topic: [NOT_ATTEMPTED], missing: [UNKNOWN_PARTITION]}
    [row] = describe_transactions(client, producer.transactional_id)
    assert (row.error_code, row.transaction_state, row.topics) == (0, "Empty", [])


def test_v2_producer_adds_partitions_implicitly(client: RawClient, topic: str, producer: RawProducer) -> None:
    before = producer.epoch
    for partition in (0, 1):
        producer.send(topic, "v", partition=partition, version=12)
    [row] = describe_transactions(client, producer.transactional_id)
    assert row.transaction_state == "Ongoing"
    assert {entry.topic: sorted(entry.partitions) for entry in row.topics} == {topic: [0, 1]}
    assert producer.finish(commit=True, version=5) == 0
    assert producer.epoch == before + 1
    for partition in (0, 1):
        wait_for_markers(client, topic, partition)
        assert [record.value for record in read_committed(client, topic, partition=partition)] == [b"v"]


@pytest.mark.parametrize("version", range(5))
def test_end_txn_requires_ongoing_transaction(
    client: RawClient, topic: str, producer: RawProducer, version: int
) -> None:
    assert [producer.finish(commit=commit, version=version) for commit in (True, False)] == [INVALID_TXN_STATE] * 2
    producer.add_partitions(topic, 0)
    assert [producer.finish(commit=commit, version=version) for commit in (True, False)] == [0, INVALID_TXN_STATE]


def test_transaction_open_at_crash_is_aborted_by_next_producer(
    broker: BrokerProcess, topic: str, producer: RawProducer
) -> None:
    producer.add_partitions(topic, 0)
    producer.send(topic, "lost")
    broker.kill()
    broker.start()
    with RawClient(address(broker)) as new_client:
        new_client.wait_for_topic(topic, 2)
        assert stable_offset(new_client, topic) == 0
        successor = RawProducer(new_client, producer.transactional_id).init()
        assert successor.producer_id == producer.producer_id
        assert successor.epoch > producer.epoch
        assert wait_for_markers(new_client, topic) == 2
        assert read_committed(new_client, topic) == []


def test_list_and_describe_transactions(
    client: RawClient, topic: str, producer: RawProducer, make_name: Callable[..., str]
) -> None:
    idle = RawProducer(client, make_name("txn")).init()
    producer.add_partitions(topic, 1)
    producer.send(topic, "v", partition=1)
    unknown = make_name("unknown-id")
    find_transaction_coordinator(client, unknown)
    rows = describe_transactions(client, producer.transactional_id, idle.transactional_id, unknown)
    assert [(row.error_code, row.transaction_state) for row in rows] == [(0, "Ongoing"), (0, "Empty"), (NO_SUCH_ID, "")]
    assert (rows[0].producer_id, rows[0].producer_epoch, rows[0].transaction_timeout_ms) == (
        producer.producer_id,
        producer.epoch,
        producer.timeout_ms,
    )
    assert [(entry.topic, entry.partitions) for entry in rows[0].topics] == [(topic, [1])]
    listing = client.request("list_transactions", 0, state_filters=["Ongoing"], producer_id_filters=[])
    found = {row.transactional_id: (row.producer_id, row.transaction_state) for row in listing.transaction_states}
    assert found[producer.transactional_id] == (producer.producer_id, "Ongoing")
    assert idle.transactional_id not in found
    [active] = describe_producers(client, topic, 1).active_producers
    assert (active.producer_id, active.producer_epoch, active.current_txn_start_offset) == (
        producer.producer_id,
        producer.epoch,
        0,
    )
    assert producer.finish(commit=False) == 0
    wait_for_markers(client, topic, 1)
    assert describe_producers(client, topic, 1).active_producers[0].current_txn_start_offset == -1
