"""Serialization of coordinator and metadata records.

In `__consumer_offsets` and `__transaction_state`, a key is an int16 record type followed by the key message in version
0, and a value is an int16 version followed by the value message. In `__cluster_metadata`, a value is three unsigned
varints (frame version 1, record type, record version) followed by the message.

Mirrors Kafka's CoordinatorRecordSerde and MetadataRecordSerde.
"""

from collections.abc import Iterable, Mapping
from struct import Struct
from typing import Any, TypeVar

from odradek.protocol.codec.reader import read_uvarint
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.varint import encode_uvarint
from odradek.protocol.stored.cluster import RECORDS

M = TypeVar("M")

METADATA_FRAME_VERSION = 1
_INT16 = Struct(">h")


class UnknownRecord(ProtocolError):
    """A well-formed record has a type or version that this release does not support."""


def encode_key(key: Any) -> bytes:
    """Encode a coordinator record key, prefixed with its int16 record type.

    Args:
        key: A key message, such as OffsetCommitKey.

    Returns:
        The bytes to use as the record's key.
    """
    return _INT16.pack(key.RECORD_TYPE) + encode_bytes(key, 0)


def decode_key(data: bytes | memoryview, key_types: Iterable[Any]) -> Any:
    """Decode a coordinator record key.

    Args:
        key_types: Accepted key message classes.

    Returns:
        An instance of the class in `key_types` that has the encoded record type.

    Raises:
        UnknownRecord: The record type is not in `key_types`.
        ProtocolError: The key is malformed.
    """
    record_type = _read_int16(data)
    for key_type in key_types:
        if record_type == key_type.RECORD_TYPE:
            return decode(key_type, 0, data, _INT16.size)
    raise UnknownRecord(f"unknown record key type {record_type}")


def encode_versioned(value: Any, version: int) -> bytes:
    """Encode a message, prefixed with its int16 version.

    Args:
        value: A coordinator record value or consumer protocol payload.

    Returns:
        The version followed by the encoded message.
    """
    return _INT16.pack(version) + encode_bytes(value, version)


def decode_versioned(value_type: type[M], data: bytes | memoryview) -> tuple[M, int]:
    """Decode a message that is prefixed with an int16 version.

    Returns:
        (message, version).

    Raises:
        UnknownRecord: The version is not supported.
        ProtocolError: The value is malformed.
    """
    version = _read_int16(data)
    _check_version(value_type, version)
    return decode(value_type, version, data, _INT16.size), version


def encode_metadata_record(record: Any, version: int | None = None) -> bytes:
    """Encode a `__cluster_metadata` record value.

    Args:
        version: Schema version, or None for the latest.

    Returns:
        The frame version, record type and record version, followed by the encoded message.
    """
    version = record.MAX_VERSION if version is None else version
    header = bytes([METADATA_FRAME_VERSION]) + encode_uvarint(record.RECORD_TYPE) + encode_uvarint(version)
    return header + encode_bytes(record, version)


def decode_metadata_record(data: bytes | memoryview, record_classes: Mapping[int, Any] = RECORDS) -> tuple[Any, int]:
    """Decode a `__cluster_metadata` record value.

    Args:
        record_classes: Record classes by type ID.

    Returns:
        (record, version).

    Raises:
        UnknownRecord: The frame version, record type or record version is not supported.
        ProtocolError: The value is malformed.
    """
    try:
        frame_version, position = read_uvarint(data, 0)
        record_type, position = read_uvarint(data, position)
        version, position = read_uvarint(data, position)
    except IndexError as error:
        raise ProtocolError("truncated metadata record header") from error
    if frame_version != METADATA_FRAME_VERSION or record_type not in record_classes:
        raise UnknownRecord(f"unsupported metadata record: frame version {frame_version}, type {record_type}")
    _check_version(record_classes[record_type], version)
    return decode(record_classes[record_type], version, data, position), version


def _read_int16(data: bytes | memoryview) -> int:
    if len(data) < _INT16.size:
        raise ProtocolError("record is too short to contain its int16 type or version prefix")
    return int(_INT16.unpack_from(data)[0])


def _check_version(message_type: Any, version: int) -> None:
    if not message_type.MIN_VERSION <= version <= message_type.MAX_VERSION:
        raise UnknownRecord(f"{message_type.__name__} version {version} is not supported")
