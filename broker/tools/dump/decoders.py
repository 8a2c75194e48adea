"""Decoders that convert record keys and values into printable form.

A decoder returns a (key, value) pair whose elements are None, bytes, str or JSON-serializable. For a corrupt record,
one element is an error message and the other is None, as in Kafka's DumpLogSegments.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any

from odradek.broker.tools.dump.json_converter import to_json
from odradek.protocol.codec.serde import decode
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.record import Record
from odradek.protocol.stored import remote_log
from odradek.protocol.stored.cluster import ConfigRecord
from odradek.protocol.stored.consumer_protocol import ConsumerProtocolAssignment, ConsumerProtocolSubscription
from odradek.protocol.stored.coordinator import (
    decode_coordinator_record,
    group_record_types,
    share_state_record_types,
    transaction_record_types,
)
from odradek.protocol.stored.framing import UnknownRecord, decode_metadata_record, decode_versioned
from odradek.protocol.stored.group import GroupMetadataValue
from odradek.protocol.stored.transaction import TransactionLogValue
from odradek.protocol.uuids import format_uuid

MIRROR_RESOURCE_TYPES = (100, 0)
"""MIRROR_RESOURCE of `broker.metadata.image`, and UNKNOWN, which replaces it in Kafka's snapshots."""

DecodedKeyValue = tuple[Any, Any]
RecordDecoder = Callable[[Record], DecodedKeyValue]

TOMBSTONE_LABEL = "<DELETE>"
_CONSUMER_PROTOCOL_TYPE = "consumer"
_TRANSACTION_STATES = dict(
    enumerate(
        (
            "Empty",
            "Ongoing",
            "PrepareCommit",
            "PrepareAbort",
            "CompleteCommit",
            "CompleteAbort",
            "Dead",
            "PrepareEpochFence",
        )
    )
)
_WORD_START = re.compile(r"(?<!^)(?=[A-Z])")


def raw_decoder(record: Record) -> DecodedKeyValue:
    """Return the key and value unchanged."""
    return record.key, record.value


def offsets_decoder(record: Record) -> DecodedKeyValue:
    """Return the printable key and value of a `__consumer_offsets` record."""
    return _coordinator_record_to_json(record, group_record_types())


def transaction_log_decoder(record: Record) -> DecodedKeyValue:
    """Return the printable key and value of a `__transaction_state` record."""
    return _coordinator_record_to_json(record, transaction_record_types())


def share_group_state_decoder(record: Record) -> DecodedKeyValue:
    """Return the printable key and value of a `__share_group_state` record."""
    return _coordinator_record_to_json(record, share_state_record_types())


def _coordinator_record_to_json(record: Record, types: dict[int, tuple[type, type]]) -> DecodedKeyValue:
    try:
        key, value, version = decode_coordinator_record(record, types)
    except UnknownRecord:
        record_type = int.from_bytes((record.key or b"")[:2], "big", signed=True)
        return f"Unknown record type {record_type} at offset {record.offset}, skipping.", None
    except (ProtocolError, ValueError) as error:
        return f"Error at offset {record.offset}, skipping. {error}", None
    key_json = {"type": str(key.RECORD_TYPE), "data": to_json(key, 0)}
    if value is None:
        return key_json, TOMBSTONE_LABEL
    data = to_json(value, version)
    if isinstance(value, GroupMetadataValue) and value.protocol_type == _CONSUMER_PROTOCOL_TYPE:
        for member, member_json in zip(value.members, data["members"], strict=True):
            _decode_embedded_field(member_json, "subscription", ConsumerProtocolSubscription, member.subscription)
            _decode_embedded_field(member_json, "assignment", ConsumerProtocolAssignment, member.assignment)
    elif isinstance(value, TransactionLogValue):
        data["transactionStatus"] = _TRANSACTION_STATES.get(value.transaction_status, str(value.transaction_status))
    return key_json, {"version": str(version), "data": data}


def _decode_embedded_field(member_json: dict[str, Any], name: str, message_type: Any, data: bytes) -> None:
    """Replace a Base64 field with its decoded form if it is a valid consumer protocol message."""
    try:
        message, version = decode_versioned(message_type, data)
    except (ProtocolError, ValueError):
        return
    member_json[name] = to_json(message, version)


def cluster_metadata_decoder(record: Record) -> DecodedKeyValue:
    """Return (None, printable value) for a `__cluster_metadata` record, which has no key."""
    try:
        message, version = decode_metadata_record(record.value or b"")
    except (ProtocolError, ValueError) as error:
        return None, f"Error at {record.offset}, skipping. {error}"
    is_mirror_config = isinstance(message, ConfigRecord) and message.resource_type in MIRROR_RESOURCE_TYPES
    if is_mirror_config and message.value and not message.name.startswith("mirror."):
        message.value = "[hidden]"  # a client property, which may be a credential for another cluster
    name = _WORD_START.sub("_", type(message).__name__).upper()
    return None, {"type": name, "version": version, "data": to_json(message, version)}


def remote_log_metadata_decoder(record: Record) -> DecodedKeyValue:
    """Return (None, text) for a `__remote_log_metadata` record, which Kafka prints with Java's toString."""
    try:
        return None, _format_remote_log_metadata(decode_metadata_record(record.value or b"", remote_log.RECORDS)[0])
    except (ProtocolError, ValueError) as error:
        return None, f"Error at offset {record.offset}, skipping. {error}"


def _format_remote_log_metadata(message: Any) -> str:
    if isinstance(message, remote_log.RemotePartitionDeleteMetadataRecord):
        return (
            f"RemotePartitionDeleteMetadata{{topicPartition={_format_partition(message.topic_id_partition)}, "
            f"state={remote_log.RemotePartitionDeleteState(message.remote_partition_delete_state).name}, "
            f"eventTimestampMs={message.event_timestamp_ms}, brokerId={message.broker_id}}}"
        )
    entry, custom = message.remote_log_segment_id, message.custom_metadata
    segment_id = (
        f"remoteLogSegmentId=RemoteLogSegmentId{{topicIdPartition={_format_partition(entry.topic_id_partition)}, "
        f"id={format_uuid(entry.id)}}}"
    )
    optional = "Optional.empty" if custom is None else f"Optional[CustomMetadata{{{len(custom)} bytes}}]"
    state = (
        f"customMetadata={optional}, state={remote_log.RemoteLogSegmentState(message.remote_log_segment_state).name}"
    )
    if isinstance(message, remote_log.RemoteLogSegmentMetadataUpdateRecord):
        return (
            f"RemoteLogSegmentMetadataUpdate{{{segment_id}, {state}, "
            f"eventTimestampMs={message.event_timestamp_ms}, brokerId={message.broker_id}}}"
        )
    epochs = {epoch.leader_epoch: epoch.offset for epoch in message.segment_leader_epochs}
    return (
        f"RemoteLogSegmentMetadata{{{segment_id}, startOffset={message.start_offset}, endOffset={message.end_offset}, "
        f"brokerId={message.broker_id}, maxTimestampMs={message.max_timestamp_ms}, "
        f"eventTimestampMs={message.event_timestamp_ms}, "
        f"segmentLeaderEpochs={{{', '.join(f'{epoch}={epochs[epoch]}' for epoch in sorted(epochs))}}}, "
        f"segmentSizeInBytes={message.segment_size_in_bytes}, {state}, "
        f"txnIdxEmpty={str(message.txn_index_empty).lower()}}}"
    )


def _format_partition(entry: remote_log.TopicIdPartitionEntry) -> str:
    return f"{format_uuid(entry.id)}:{entry.name}-{entry.partition}"


def decode_kraft_control_value(message_type: Any, data: bytes) -> dict[str, Any]:
    """Return the value of a KRaft control record as a JSON object.

    Args:
        message_type: Message class for the control type.
        data: Record value, which starts with its version.

    Raises:
        ProtocolError: The value is malformed.
    """
    version = int.from_bytes(data[:2], "big", signed=True)
    versions: Iterable[int] = range(message_type.MIN_VERSION, message_type.MAX_VERSION + 1)
    supported_version = version if version in versions else max(versions)
    return to_json(decode(message_type, supported_version, data), supported_version)
