"""Transactional produce, markers and offset commits return the same error codes as in Kafka."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.groups import find_coordinator
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.transactional_producer import (
    RawProducer,
    describe_producers,
    fetch_offset,
    wait_for_markers,
    write_marker,
)
from tests.support.clients.wire import Struct

pytestmark = pytest.mark.jvm

EXPLICIT_ADD_VERSION, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION = 10, 11, 12
NOT_ENOUGH_REPLICAS, INVALID_TXN_STATE, CONCURRENT_TRANSACTIONS = 19, 48, 51


def _init_producer(client: RawClient, topic: str, *, partitions: int = 2, transactional_id: str = "") -> RawProducer:
    if topic not in client.topic_names():
        client.create_topic(topic, partitions)
    return RawProducer(client, transactional_id or f"{topic}-id").init()


def _producer_state(row: Struct, first_epoch: int = 0) -> tuple[int, ...]:
    return (
        row.producer_epoch - first_epoch,
        row.last_sequence,
        row.coordinator_epoch,
        row.current_txn_start_offset,
    )


def _error_message(response: Struct) -> str | None:
    """Return the message for INVALID_TXN_STATE, the only error for which Kafka sends one."""
    return getattr(response, "error_message", None) if response.error_code == INVALID_TXN_STATE else None


@pytest.mark.parametrize("version", [3, 8, EXPLICIT_ADD_VERSION, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION])
def test_produce_to_partition_not_in_transaction(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        producer = _init_producer(client, unique)
        without_transaction = producer.produce(unique, producer.batch("a"), version=version)
        assert producer.add_partitions(unique, 1) == [0]
        not_added = producer.produce(unique, producer.batch("a"), version=version)
        added_offset = producer.send(unique, "b", partition=1, version=version)
        end_code = producer.end(commit=True)
        wait_for_markers(client, unique, 1)
        late = producer.produce_with_retries(
            unique,
            producer.batch("c", sequence=1),
            1,
            version=version,
            retriable_errors=(NOT_ENOUGH_REPLICAS, CONCURRENT_TRANSACTIONS),
        )
        return (
            [
                (item.error_code, item.base_offset, _error_message(item))
                for item in (without_transaction, not_added, late)
            ],
            [added_offset, end_code, client.end_offset(unique), client.end_offset(unique, 1)],
        )

    pair.assert_same(run)


@pytest.mark.parametrize("version", [9, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION])
def test_producer_validation(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        producer = _init_producer(client, unique)
        observed: list[Any] = []

        def try_produce(batch: bytes, partition: int = 0, **fields: Any) -> None:
            result = producer.produce(unique, batch, partition, version=version, **fields)
            observed.append((result.error_code, result.base_offset))

        assert producer.add_partitions(unique, 0, 1) == [0, 0]
        try_produce(producer.batch("a"), transactional_id=None)
        try_produce(producer.batch("a"), transactional_id="unknown")
        try_produce(producer.batch("a", producer_id=producer.producer_id + 1))
        try_produce(producer.batch("a", producer_epoch=producer.epoch + 1))
        try_produce(producer.batch("a", producer_id=-1, producer_epoch=-1, base_sequence=-1))
        try_produce(producer.batch("a"))
        try_produce(producer.batch("a"))  # duplicate batch
        try_produce(producer.batch("b", sequence=2))
        try_produce(producer.batch("plain", sequence=1, attributes=0))
        try_produce(producer.batch("b", sequence=1))
        batches_by_partition = {
            0: producer.batch("c", sequence=2),
            1: producer.batch("c", producer_id=producer.producer_id + 1),
        }
        observed.append(producer.send_to_partitions(unique, batches_by_partition, version))
        other = RawProducer(client, producer.transactional_id).init()
        observed.append(other.epoch - producer.epoch)
        try_produce(producer.batch("c", sequence=2))
        try_produce(producer.batch("c", sequence=0), 1)
        wait_for_markers(client, unique)
        observed.append((client.end_offset(unique), client.end_offset(unique, 1)))
        return observed

    pair.assert_same(run)


@pytest.mark.parametrize("version", [9, ABORTABLE_ERROR_VERSION, IMPLICIT_ADD_VERSION])
def test_first_sequence_of_transaction(pair: BrokerPair, unique: str, version: int) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        producer = _init_producer(client, unique)
        assert producer.add_partitions(unique, 0, 1) == [0, 0]
        codes = []
        for partition, sequence in ((0, 5), (0, 0), (0, 1), (1, 3), (1, 2), (1, 0)):
            batch = producer.batch("v", sequence=sequence)
            codes.append(producer.produce(unique, batch, partition, version=version).error_code)
        end_code = producer.end(commit=True)
        wait_for_markers(client, unique)
        wait_for_markers(client, unique, 1)
        return codes, end_code, client.end_offset(unique), client.end_offset(unique, 1)

    pair.assert_same(run)


def test_failed_verification_preserves_batch_order(pair: BrokerPair, unique: str) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        producer = _init_producer(client, unique)
        codes = [producer.produce(unique, producer.batch("v", sequence=2), version=ABORTABLE_ERROR_VERSION).error_code]
        producer.add_partitions(unique, 0)
        for sequence in (4, 2, 3):
            batch = producer.batch("v", sequence=sequence)
            codes.append(producer.produce(unique, batch, version=ABORTABLE_ERROR_VERSION).error_code)
        return codes

    pair.assert_same(run)


def test_transaction_v1_then_v2(pair: BrokerPair, unique: str) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        producer = _init_producer(client, unique)
        first = producer.epoch
        observed: list[Any] = []
        for commit in (True, False, True):
            producer.add_partitions(unique, 0)
            observed.append(producer.send(unique, "old flow"))
            observed.append(producer.end(commit=commit, version=4))
            wait_for_markers(client, unique)
        producer.init()
        for commit in (False, True, False):
            observed.append(producer.send(unique, "new flow", version=IMPLICIT_ADD_VERSION))
            observed.append((producer.end(commit=commit, version=5), producer.epoch - first))
            wait_for_markers(client, unique)
        described = describe_producers(client, unique)
        observed.append([_producer_state(row, first) for row in described.active_producers])
        fetched = client.fetch(unique, 0, isolation=1)
        observed.append(
            [(row.producer_id == producer.producer_id, row.first_offset) for row in fetched.aborted_transactions]
        )
        return observed, fetched.last_stable_offset, fetched.high_watermark

    pair.assert_same(run)


@pytest.mark.parametrize("transaction_version", [None, 0, 1, 2])
def test_markers(pair: BrokerPair, unique: str, transaction_version: int | None) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        producer = _init_producer(client, unique)
        observed: list[Any] = []

        def marker(epoch: int, topic: str = unique, producer_id: int = producer.producer_id, **fields: Any) -> None:
            code = write_marker(client, topic, producer_id, epoch, transaction_version=transaction_version, **fields)
            rows = describe_producers(client, unique).active_producers
            observed.append((code, [_producer_state(row) for row in rows if row.producer_id == producer.producer_id]))

        marker(0, "nowhere-to-be-found")
        marker(0, partition=7)
        marker(3, producer_id=producer.producer_id + 1000)
        producer.add_partitions(unique, 0)
        producer.send(unique, "a")
        marker(producer.epoch, coordinator_epoch=5)
        marker(producer.epoch, coordinator_epoch=5)
        marker(producer.epoch + 1, coordinator_epoch=5)
        marker(producer.epoch, coordinator_epoch=5)
        marker(producer.epoch + 1, coordinator_epoch=4)
        marker(producer.epoch + 1, coordinator_epoch=6, commit=True)
        marker(producer.epoch + 2, coordinator_epoch=6)
        observed.append((client.end_offset(unique), client.list_offset(unique, -1, isolation=1).offset))
        late = producer.produce(unique, producer.batch("late", sequence=1))
        observed.append((late.error_code, client.end_offset(unique)))
        return observed

    pair.assert_same(run)


def test_describe_producers_errors(pair: BrokerPair, unique: str) -> None:
    def run(_: BrokerProcess, client: RawClient) -> Any:
        client.create_topic(unique)
        requested = [("bad name!", 0), ("", 0), (unique + "-missing", 0), (unique, 9), (unique, -1), (unique, 0)]
        rows = [describe_producers(client, topic, partition) for topic, partition in requested]
        return [(row.partition_index, row.error_code, row.active_producers) for row in rows]

    pair.assert_same(run)


@pytest.mark.parametrize("version", [0, 1, 2, 3, 4, 5])
def test_transactional_offset_commit(pair: BrokerPair, unique: str, version: int) -> None:
    group = f"{unique}-group"

    def run(_: BrokerProcess, client: RawClient) -> Any:
        find_coordinator(client, group)
        producer = _init_producer(client, unique)
        observed: list[Any] = []

        def observe_offsets() -> None:
            observed.append(
                [fetch_offset(client, group, unique, n, stable=stable) for n in (0, 1) for stable in (False, True)]
            )

        observed.append(producer.commit_offsets(group, [(unique, 0, 5)], version=version))
        if version < 5:
            observed.append(producer.add_group(group))
        observed.append(
            producer.commit_offsets(group, [(unique, 0, 5), (unique, 9, 5), ("missing", 0, 5)], version=version)
        )
        observe_offsets()
        observed.append(producer.commit_offsets(group, [(unique, 1, 6)], version=version, metadata="m" * 5000))
        observed.append(producer.commit_offsets(group, [(unique, 1, 6)], version=version, metadata=None))
        observe_offsets()
        observed.append(producer.commit_offsets("", [(unique, 1, 6)], version=version))
        assert producer.end(commit=True, version=5 if version >= 5 else 3) == 0
        eventually(lambda: fetch_offset(client, group, unique, stable=True) == (5, 0), what="offsets applied")
        observe_offsets()
        if version < 5:
            producer.add_group(group)
        observed.append(producer.commit_offsets(group, [(unique, 0, 7)], version=version))
        assert producer.end(commit=False, version=5 if version >= 5 else 3) == 0
        eventually(lambda: fetch_offset(client, group, unique, stable=True)[1] == 0, what="offsets dropped")
        observe_offsets()
        stale = RawProducer(client, producer.transactional_id)
        stale.producer_id, stale.epoch = producer.producer_id, producer.epoch
        producer.init()
        observed.append(stale.commit_offsets(group, [(unique, 0, 8)], version=version))
        stale.producer_id += 1
        observed.append(stale.commit_offsets(group, [(unique, 0, 8)], version=version))
        stale.transactional_id = "unknown"
        observed.append(stale.commit_offsets(group, [(unique, 0, 8)], version=version))
        observe_offsets()
        return observed

    pair.assert_same(run)


@pytest.mark.parametrize("version", [3, 4, 5])
def test_transactional_offset_commit_member_validation(pair: BrokerPair, unique: str, version: int) -> None:
    group = f"{unique}-group"

    def run(_: BrokerProcess, client: RawClient) -> Any:
        find_coordinator(client, group)
        producer = _init_producer(client, unique)
        if version < 5:
            producer.add_group(group)
        observed: list[Any] = []
        for member in (
            {"generation_id": 3},
            {"generation_id": 3, "member_id": "m"},
            {"member_id": "m"},
            {"group_instance_id": "i"},
            {},
            {"generation_id": 3},
            {"generation_id": 3, "member_id": "m"},
            {"member_id": "m"},
        ):
            observed.append(producer.commit_offsets(group, [(unique, 0, 5)], version=version, **member))
        return observed

    pair.assert_same(run)
