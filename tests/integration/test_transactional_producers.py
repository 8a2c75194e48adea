"""Producer id allocation, fencing, EndTxn retries and partition verification."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from confluent_kafka import KafkaError, KafkaException, Producer

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import (
    RawProducer,
    fetch_markers,
    find_transaction_coordinator,
    init_producer_id,
    stable_offset,
    wait_for_markers,
)
from tests.support.clients.transactions import read_committed
from tests.support.formats import batches

PROPERTIES = {
    "transaction.state.log.num.partitions": "1",
    "offsets.topic.num.partitions": "1",
    "transaction.max.timeout.ms": "900000",
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": "1000",
}
ABORT_TIMEOUT_S = 6.0
INVALID_REQUEST, INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE, INVALID_PRODUCER_ID_MAPPING, INVALID_TIMEOUT = (
    42,
    47,
    48,
    49,
    50,
)
CONCURRENT_TRANSACTIONS, FENCED, ABORTABLE = 51, 90, 120


# --- InitProducerId


@pytest.mark.parametrize("version", range(6))
def test_init_producer_id_validates_timeout_and_id(
    client: RawClient, make_name: Callable[..., str], version: int
) -> None:
    name = make_name("txn")
    find_transaction_coordinator(client, name)
    codes = [init_producer_id(client, name, version, timeout_ms=ms).error_code for ms in (0, -1, 900_001, 900_000)]
    assert codes == [INVALID_TIMEOUT] * 3 + [0]
    assert init_producer_id(client, "", version).error_code == INVALID_REQUEST


def test_producer_ids_are_unique_across_crash(broker: BrokerProcess, client: RawClient) -> None:
    before = [init_producer_id(client, None) for _ in range(2)]
    broker.kill()
    broker.start()
    with RawClient(address(broker)) as new_client:
        responses = [*before, init_producer_id(new_client, None)]
    assert [(response.error_code, response.producer_epoch) for response in responses] == [(0, 0)] * 3
    ids = [response.producer_id for response in responses]
    assert len(set(ids)) == 3
    assert ids == sorted(ids)


# --- timeouts


@pytest.mark.parametrize("is_killed", [False, True], ids=["without restart", "after a kill"])
def test_abandoned_transaction_is_aborted_and_producer_fenced(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str], is_killed: bool
) -> None:
    topic = make_name()
    client.create_topic(topic)
    abandoned = RawProducer(client, make_name("txn"), timeout_ms=2000).init()
    abandoned.add_partitions(topic, 0)
    abandoned.send(topic, "lost", "lost too")
    client.append(topic, batches.from_values("plain"))
    assert [record.value for record in read_committed(client, topic)] == []
    if is_killed:
        broker.kill()
        broker.start()
    with RawClient(address(broker)) as new_client:
        eventually(
            lambda: stable_offset(new_client, topic) == new_client.end_offset(topic) == 4,
            timeout_s=ABORT_TIMEOUT_S,
            what="abort of the abandoned transaction",
        )
        [marker] = fetch_markers(new_client, topic)
        assert not marker.is_commit
        abandoned.client = new_client
        for version in new_client.supported_versions("produce", 3, 8, 11, 12):
            late = abandoned.produce_with_retries(topic, abandoned.batch("late", sequence=2), version=version)
            assert late.error_code == INVALID_PRODUCER_EPOCH, version
        for version in new_client.supported_versions("end_txn"):
            expected = FENCED if version >= 2 else INVALID_PRODUCER_EPOCH
            assert abandoned.finish(commit=True, version=version) == expected, version
        successor = RawProducer(new_client, abandoned.transactional_id).init()
        assert successor.producer_id == abandoned.producer_id
        successor.add_partitions(topic, 0)
        successor.send(topic, "found")
        assert successor.end(commit=True) == 0
        wait_for_markers(new_client, topic)
        assert [record.value for record in read_committed(new_client, topic)] == [b"plain", b"found"]


# --- EndTxn


def _begin(client: RawClient, make_name: Callable[..., str], topic: str | None = None) -> tuple[str, RawProducer]:
    if topic is None:
        topic = make_name()
        client.create_topic(topic, 2)
    producer = RawProducer(client, make_name("txn")).init()
    _write_to_both_partitions(producer, topic)
    return topic, producer


def _write_to_both_partitions(producer: RawProducer, topic: str) -> None:
    assert producer.add_partitions(topic, 0, 1) == [0, 0]
    for partition in (0, 1):
        producer.send(topic, "x", partition=partition)


def _outcomes(client: RawClient, topic: str) -> list[list[bool]]:
    """Wait for open transactions to end and return the marker results of each partition."""
    for partition in (0, 1):
        wait_for_markers(client, topic, partition)
    return [[marker.is_commit for marker in fetch_markers(client, topic, partition)] for partition in (0, 1)]


@pytest.mark.parametrize("version", range(5))
def test_end_txn_retry_succeeds_only_with_same_result(
    client: RawClient, make_name: Callable[..., str], version: int
) -> None:
    topic, producer = _begin(client, make_name)
    codes = [producer.finish(commit=commit, version=version) for commit in (True, True, False, True)]
    assert codes == [0, 0, INVALID_TXN_STATE, 0]
    assert _outcomes(client, topic) == [[True], [True]]
    _write_to_both_partitions(producer, topic)
    codes = [producer.finish(commit=commit, version=version) for commit in (False, False, True, False)]
    assert codes == [0, 0, INVALID_TXN_STATE, 0]
    assert _outcomes(client, topic) == [[True, False], [True, False]]


@pytest.mark.parametrize("is_commit", [True, False], ids=["commit", "abort"])
def test_end_txn_v5_retry_returns_bumped_epoch(
    client: RawClient, make_name: Callable[..., str], is_commit: bool
) -> None:
    topic, producer = _begin(client, make_name)
    before = producer.epoch
    for _ in range(2):
        producer.epoch = before
        assert producer.finish(commit=is_commit, version=5) == 0
        assert producer.epoch == before + 1
    producer.epoch = before
    assert producer.finish(commit=not is_commit, version=5) == (INVALID_TXN_STATE if is_commit else FENCED)
    assert _outcomes(client, topic) == [[is_commit], [is_commit]]


@pytest.mark.parametrize("version", [3, 5])
def test_concurrent_end_txn_requests_write_one_marker(
    client: RawClient, connect: Callable[..., RawClient], make_name: Callable[..., str], version: int
) -> None:
    topic, producer = _begin(client, make_name)
    connections = (client, connect())
    for sender in connections:
        sender.send(
            "end_txn",
            version,
            transactional_id=producer.transactional_id,
            producer_id=producer.producer_id,
            producer_epoch=producer.epoch,
            committed=True,
        )
    codes = sorted(sender.receive("end_txn", version)[1].error_code for sender in connections)
    assert codes in ([0, 0], [0, CONCURRENT_TRANSACTIONS])
    assert _outcomes(client, topic) == [[True], [True]]


# --- verification


@pytest.mark.parametrize("version", range(3, 12))
def test_produce_to_partition_outside_transaction_is_rejected(
    client: RawClient, make_name: Callable[..., str], version: int
) -> None:
    if not client.supports("produce", version):
        pytest.skip(f"Produce v{version} is not supported")
    topic = make_name()
    client.create_topic(topic, 2)
    expected_code = ABORTABLE if version >= 11 else INVALID_TXN_STATE
    producer = RawProducer(client, make_name("txn")).init()

    def assert_rejected(code: int, partition: int = 0, **batch: int) -> None:
        end = client.end_offset(topic, partition)
        response = producer.produce(topic, producer.batch("x", **batch), partition, version=version)
        assert response.error_code == code
        assert client.end_offset(topic, partition) == end

    assert_rejected(expected_code)
    producer.add_partitions(topic, 1)
    assert_rejected(expected_code)
    producer.send(topic, "in it", partition=1, version=version)
    assert_rejected(INVALID_TXN_STATE, 1, sequence=1, attributes=0)
    assert producer.finish(commit=True) == 0
    wait_for_markers(client, topic, 1)
    assert_rejected(expected_code, 1, sequence=1)
    assert [stable_offset(client, topic, partition) for partition in (0, 1)] == [0, 2]


# --- fencing


def test_old_producer_is_fenced_on_every_api(client: RawClient, make_name: Callable[..., str]) -> None:
    topic, group = make_name(), make_name("group")
    client.create_topic(topic)
    find_coordinator(client, group)
    old = RawProducer(client, make_name("txn")).init()
    new = RawProducer(client, old.transactional_id).init()
    assert (new.producer_id, new.epoch) == (old.producer_id, old.epoch + 1)

    def fenced_code(version: int) -> int:
        return FENCED if version >= 2 else INVALID_PRODUCER_EPOCH

    new.add_partitions(topic, 0)
    new.send(topic, "new")
    for version in client.supported_versions("produce", *range(3, 13)):
        assert old.produce(topic, old.batch("old"), version=version).error_code == INVALID_PRODUCER_EPOCH, version
    for version in client.supported_versions("add_partitions_to_txn", 0, 1, 2, 3):
        assert old.add_partitions(topic, 0, version=version) == [fenced_code(version)], version
    for version in client.supported_versions("add_offsets_to_txn"):
        assert old.add_group(group, version=version) == fenced_code(version), version
    for version in client.supported_versions("end_txn"):
        assert old.finish(commit=True, version=version) == fenced_code(version), version
    for version in client.supported_versions("txn_offset_commit"):
        codes = old.commit_offsets(group, [(topic, 0, 1)], version=version)
        assert codes[0] in (INVALID_PRODUCER_EPOCH, FENCED), version
    assert new.finish(commit=True) == 0
    wait_for_markers(client, topic)
    assert [record.value for record in read_committed(client, topic)] == [b"new"]
    for version in client.supported_versions("init_producer_id", 3, 4, 5):
        identity = {"producer_id": old.producer_id, "epoch": old.epoch}
        response = init_producer_id(client, old.transactional_id, version, **identity)
        assert response.error_code == (FENCED if version >= 4 else INVALID_PRODUCER_EPOCH), version


def test_mismatched_ids_return_invalid_producer_id_mapping(client: RawClient, make_name: Callable[..., str]) -> None:
    topic, producer = _begin(client, make_name)
    wrong_transactional_id = RawProducer(client, make_name("unknown-id"))
    wrong_transactional_id.producer_id, wrong_transactional_id.epoch = producer.producer_id, producer.epoch
    wrong_producer_id = RawProducer(client, producer.transactional_id)
    wrong_producer_id.producer_id, wrong_producer_id.epoch = producer.producer_id + 1000, producer.epoch
    for sender in (wrong_transactional_id, wrong_producer_id):
        for version in client.supported_versions("end_txn"):
            assert sender.finish(commit=True, version=version) == INVALID_PRODUCER_ID_MAPPING, version
    assert producer.finish(commit=True) == 0
    assert _outcomes(client, topic) == [[True], [True]]


def test_librdkafka_reports_fatal_fenced_error(
    broker: BrokerProcess, client: RawClient, make_name: Callable[..., str]
) -> None:
    topic = make_name()
    client.create_topic(topic)
    config = {"bootstrap.servers": broker.bootstrap, "transactional.id": make_name("txn")}
    old, new = Producer(config), Producer(config)
    old.init_transactions(30)
    old.begin_transaction()
    old.produce(topic, b"old")
    old.flush(30)
    new.init_transactions(30)
    with pytest.raises(KafkaException) as caught:
        old.commit_transaction(30)
    error = caught.value.args[0]
    assert error.fatal()
    assert error.code() == KafkaError._FENCED
    wait_for_markers(client, topic)
    assert [record.value for record in read_committed(client, topic)] == []
