"""`__transaction_state` records match Kafka's serializer, and all versions can be read."""

from __future__ import annotations

import pytest

from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.transaction.memory import TransactionMemory
from odradek.broker.coordinator.transaction.records import (
    parse_key,
    parse_value,
    transaction_record,
    transaction_tombstone,
)
from odradek.broker.coordinator.transaction.shard import TransactionShard
from odradek.broker.coordinator.transaction.state import TransactionMetadata, TransactionState
from odradek.broker.runtime.state_budget import StateBudget
from odradek.protocol.errors import ProtocolError
from odradek.storage.types import TopicPartition
from tests.support.sim.transactions import copy_with, to_dict

ONGOING = TransactionMetadata(
    producer_id=4_000,
    timeout_ms=60_000,
    updated_ms=1_700_000_000_123,
    producer_epoch=5,
    state=TransactionState.ONGOING,
    partitions=frozenset({TopicPartition("orders", 3)}),
    started_ms=1_700_000_000_000,
    previous_producer_id=4_000,
    client_transaction_version=2,
)
EMPTY = TransactionMetadata(4_000, 60_000, 1_700_000_000_123, producer_epoch=0, previous_producer_id=4_000)
ENDED = copy_with(ONGOING, state=TransactionState.COMPLETE_ABORT, producer_epoch=6, partitions=frozenset())
OVERFLOWING = copy_with(
    ONGOING,
    state=TransactionState.PREPARE_COMMIT,
    producer_epoch=32_767,
    next_producer_id=9_000,
    previous_producer_id=3_999,
)

# Written by org.apache.kafka.coordinator.transaction.TransactionLog of Apache Kafka 4.3.1.
_ONGOING_0 = (
    "00000000000000000fa000050000ea60010000000100066f726465727300000001000000030000018bcfe5687b0000018bcfe56800"
)
_ONGOING_1 = (
    "00010000000000000fa000050000ea600102076f72646572730200000003000000018bcfe5687b0000018bcfe568000200080000000000000f"
    "a002020002"
)
_EMPTY_0 = "00000000000000000fa000000000ea6000ffffffff0000018bcfe5687bffffffffffffffff"
_EMPTY_1 = "00010000000000000fa000000000ea6000000000018bcfe5687bffffffffffffffff0100080000000000000fa0"
_OVERFLOWING_1 = (
    "00010000000000000fa07fff0000ea600202076f72646572730200000003000000018bcfe5687b0000018bcfe568000300080000000000000f"
    "9f0108000000000000232802020002"
)
_ENDED_1 = "00010000000000000fa000060000ea6005010000018bcfe5687b0000018bcfe568000200080000000000000fa002020002"
REFERENCE = [
    (copy_with(ONGOING, client_transaction_version=0), 0, _ONGOING_0),
    (ONGOING, 1, _ONGOING_1),
    (ONGOING, 2, _ONGOING_1),
    (EMPTY, 0, _EMPTY_0),
    (EMPTY, 1, _EMPTY_1),
    (EMPTY, 2, _EMPTY_1),
    (OVERFLOWING, 2, _OVERFLOWING_1),
    (ENDED, 2, _ENDED_1),
]


@pytest.mark.parametrize(("transaction", "server_version", "expected"), REFERENCE)
def test_record_matches_kafka_bytes(transaction: TransactionMetadata, server_version: int, expected: str) -> None:
    record = transaction_record("tx-é", transaction, transaction_version=server_version)
    assert record.key.hex() == "0000000574782dc3a9"
    assert record.value is not None
    assert record.value.hex() == expected


@pytest.mark.parametrize("transaction", [ONGOING, EMPTY, OVERFLOWING])
def test_record_round_trips(transaction: TransactionMetadata) -> None:
    record = transaction_record("tx", transaction, transaction_version=2)
    assert record.value is not None
    assert parse_key(record.key) == "tx"
    assert to_dict(parse_value(record.value)) == to_dict(transaction)
    oldest = transaction_record("tx", transaction, transaction_version=0)
    assert oldest.value is not None
    assert to_dict(parse_value(oldest.value)) == to_dict(
        copy_with(transaction, previous_producer_id=-1, next_producer_id=-1, client_transaction_version=0)
    )


def test_many_partitions_are_stored_by_topic() -> None:
    partitions = frozenset(TopicPartition(topic, number) for topic in ("b", "a") for number in (2, 0, 1))
    record = transaction_record("tx", copy_with(ONGOING, partitions=partitions), transaction_version=2)
    assert record.value is not None
    stored = parse_value(record.value)
    assert stored is not None
    assert stored.partitions == partitions


def test_tombstone_has_null_value() -> None:
    record = transaction_tombstone("tx")
    assert (record.key, record.value, record.parsed) == (
        transaction_record("tx", EMPTY, transaction_version=2).key,
        None,
        None,
    )


def test_unknown_key_type_parses_as_none() -> None:
    assert parse_key(b"\x00\x01anything") is None


def test_newer_value_version_parses_as_none() -> None:
    assert parse_value(b"\x00\x02anything") is None


@pytest.mark.parametrize("value", [b"", b"\x00", b"\x00\x00\x00", b"\x00\x01"])
def test_corrupt_value_is_rejected(value: bytes) -> None:
    with pytest.raises(ProtocolError):
        parse_value(value)


def test_unknown_state_is_rejected() -> None:
    record = transaction_record("tx", EMPTY, transaction_version=0)
    assert record.value is not None
    position = 2 + 8 + 2 + 4
    with pytest.raises(ProtocolError, match="state 9"):
        parse_value(record.value[:position] + b"\x09" + record.value[position + 1 :])


@pytest.mark.parametrize("value", [None, b"", b"v", bytes.fromhex(_EMPTY_1)])
def test_replay_skips_unknown_key_type(value: bytes | None) -> None:
    shard = TransactionShard(
        0, lambda: 0, lambda: 2, lambda shard, transactional_id: None, TransactionMemory(StateBudget())
    )
    shard.replay(CoordinatorRecord(b"\x00\x63later", value), offset=0, producer_id=-1)
    assert shard.transactions == {}
