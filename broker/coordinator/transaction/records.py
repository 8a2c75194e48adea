"""Serialization of `__transaction_state` records.

A key is int16 0 followed by the transactional id. A value is an int16 version followed by its fields; a null value is a
tombstone. Value version 0 is written while transaction.version is 0. Otherwise version 1 is written, which adds the
previous and next producer ids. Both can be read.

Mirrors Kafka's TransactionLog.
"""

from __future__ import annotations

from collections.abc import Collection
from struct import Struct
from typing import Final

from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.runtime.internal_topics import VERSION_SIZE, prefix_version
from odradek.broker.coordinator.transaction.state import NO_PARTITIONS, TransactionMetadata, TransactionState
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.stored.transaction import PartitionsSchema, TransactionLogKey, TransactionLogValue
from odradek.storage.types import TopicPartition

_FIRST_FLEXIBLE_VERSION: Final = 1
_pack_type_and_length: Final = Struct(">hh").pack


def transaction_record(
    transactional_id: str, transaction: TransactionMetadata, *, transaction_version: int
) -> CoordinatorRecord:
    """Build the record for a transactional id's metadata."""
    value_version = min(transaction_version, _FIRST_FLEXIBLE_VERSION)
    value = TransactionLogValue(
        producer_id=transaction.producer_id,
        producer_epoch=transaction.producer_epoch,
        transaction_timeout_ms=transaction.timeout_ms,
        transaction_status=transaction.state,
        transaction_partitions=_to_partitions_schema(transaction),
        transaction_last_update_timestamp_ms=transaction.updated_ms,
        transaction_start_timestamp_ms=transaction.started_ms,
    )
    if value_version >= _FIRST_FLEXIBLE_VERSION:
        value.previous_producer_id = transaction.previous_producer_id
        value.next_producer_id = transaction.next_producer_id
        value.client_transaction_version = transaction.client_transaction_version
    return CoordinatorRecord(
        _encode_key(transactional_id), prefix_version(value_version, encode_bytes(value, value_version))
    )


def transaction_tombstone(transactional_id: str) -> CoordinatorRecord:
    """Build the tombstone for a transactional id."""
    return CoordinatorRecord(_encode_key(transactional_id), None)


def parse_key(key: bytes) -> str | None:
    """Return the transactional id in a key, or None for an unknown key type.

    Raises:
        ProtocolError: The key is malformed.
    """
    if _parse_type_or_version(key) != TransactionLogKey.RECORD_TYPE:
        return None
    return decode(TransactionLogKey, 0, key, VERSION_SIZE).transactional_id


def parse_value(value: bytes) -> TransactionMetadata | None:
    """Return the metadata in a value, or None for an unsupported version.

    Raises:
        ProtocolError: The value is malformed.
    """
    version = _parse_type_or_version(value)
    if not TransactionLogValue.MIN_VERSION <= version <= TransactionLogValue.MAX_VERSION:
        return None
    parsed = decode(TransactionLogValue, version, value, VERSION_SIZE)
    try:
        state = TransactionState(parsed.transaction_status)
    except ValueError as error:
        raise ProtocolError(f"unknown transaction state {parsed.transaction_status}") from error
    return TransactionMetadata(
        producer_id=parsed.producer_id,
        timeout_ms=parsed.transaction_timeout_ms,
        updated_ms=parsed.transaction_last_update_timestamp_ms,
        producer_epoch=parsed.producer_epoch,
        state=state,
        partitions=frozenset(
            TopicPartition(topic.topic, partition)
            for topic in parsed.transaction_partitions or ()
            for partition in topic.partition_ids
        )
        or NO_PARTITIONS,
        started_ms=parsed.transaction_start_timestamp_ms,
        previous_producer_id=parsed.previous_producer_id,
        next_producer_id=parsed.next_producer_id,
        client_transaction_version=parsed.client_transaction_version,
    )


def group_by_topic(partitions: Collection[TopicPartition]) -> dict[str, list[int]]:
    """Return partition ids by topic, with topics and partitions sorted."""
    grouped: dict[str, list[int]] = {}
    for topic, partition in partitions:
        grouped.setdefault(topic, []).append(partition)
    return {topic: sorted(grouped[topic]) for topic in sorted(grouped)}


def _to_partitions_schema(transaction: TransactionMetadata) -> list[PartitionsSchema] | None:
    if transaction.state is TransactionState.EMPTY:
        return None
    return [
        PartitionsSchema(topic=topic, partition_ids=partition_ids)
        for topic, partition_ids in group_by_topic(transaction.partitions).items()
    ]


def _encode_key(transactional_id: str) -> bytes:
    encoded_id = transactional_id.encode()
    return _pack_type_and_length(TransactionLogKey.RECORD_TYPE, len(encoded_id)) + encoded_id


def _parse_type_or_version(data: bytes) -> int:
    if len(data) < VERSION_SIZE:
        raise ProtocolError(f"record data of {len(data)} bytes is too short to contain a version")
    return int.from_bytes(data[:VERSION_SIZE], "big", signed=True)
