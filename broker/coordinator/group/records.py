"""Serialization of offset commits and classic group metadata in `__consumer_offsets`.

A key is an int16 record type (0 or 1 for offsets, 2 for groups) followed by its fields. A value is an int16 version
followed by its fields; a null value is a tombstone.

Values are written with the same versions as in Kafka 4.2: v3 for groups and v4 for offsets. An offset with an explicit
expiration time uses v1, the only version that has that field. All older versions can be read. This module does not
handle the records of other group types.

Mirrors Kafka's GroupCoordinatorRecordHelpers and GroupCoordinatorRecordSerde.
"""

from __future__ import annotations

from functools import lru_cache
from struct import Struct
from typing import Final, NamedTuple

from odradek.broker.coordinator.runtime.interfaces import NO_HEADERS, CoordinatorRecord
from odradek.broker.coordinator.runtime.internal_topics import MAX_CACHED_KEY_LENGTH, VERSION_SIZE, prefix_version
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.varint import encode_uvarint, read_int32, read_int64
from odradek.protocol.stored.framing import decode_versioned
from odradek.protocol.stored.group import GroupMetadataKey, GroupMetadataValue, OffsetCommitKey, OffsetCommitValue
from odradek.protocol.uuids import ZERO_UUID

LEGACY_OFFSET_TYPE: Final = 0
OFFSET_TYPE: Final = 1
GROUP_TYPE: Final = 2

OFFSET_VALUE_VERSION: Final = 4
OFFSET_VALUE_VERSION_WITH_EXPIRY: Final = 1
GROUP_VALUE_VERSION: Final = 3

NO_TIMESTAMP: Final = -1
NO_RECORD_OFFSET: Final = -1

_OFFSET_VALUE_PREFIX: Final = Struct(">hqi")
_OFFSET_VALUE_WITHOUT_METADATA: Final = Struct(">hqibq")
_LONG: Final = Struct(">q")
_INT: Final = Struct(">i")
_NO_TAGS: Final = b"\x00"
_TOPIC_ID_TAG: Final = b"\x01\x00\x10"
"""Tagged field header: one field, tag 0, 16 bytes."""
_MIRROR_HEADER: Final = b"\x0ctenant\x0emirrors"
"""The last record header of an offset that a mirror has copied. Earlier releases read and write the same header."""
_MIRROR_HEADERS: Final = b"\x02" + _MIRROR_HEADER


class OffsetKey(NamedTuple):
    """The group and partition that a committed offset belongs to."""

    group_id: str
    topic: str
    partition: int


class CommittedOffset:
    """A committed offset and its metadata.

    `record_offset` is the offset of the commit record in `__consumer_offsets`, or -1 until that record is written.
    `is_mirrored` is True if a mirror has copied the offset from its source (ADR 37).
    """

    __slots__ = (
        "commit_timestamp_ms",
        "expire_timestamp_ms",
        "is_mirrored",
        "leader_epoch",
        "metadata",
        "offset",
        "record_offset",
        "topic_id",
    )

    def __init__(
        self,
        offset: int,
        leader_epoch: int,
        metadata: str,
        commit_timestamp_ms: int = NO_TIMESTAMP,
        expire_timestamp_ms: int = NO_TIMESTAMP,
        topic_id: bytes = ZERO_UUID,
        is_mirrored: bool = False,
        record_offset: int = NO_RECORD_OFFSET,
    ) -> None:
        self.offset = offset
        self.leader_epoch = leader_epoch
        self.metadata = metadata
        self.commit_timestamp_ms = commit_timestamp_ms
        self.expire_timestamp_ms = expire_timestamp_ms
        self.topic_id = topic_id
        self.is_mirrored = is_mirrored
        self.record_offset = record_offset


def offset_record(key: OffsetKey, committed: CommittedOffset) -> CoordinatorRecord:
    """Build an offset commit record. Its parsed form is the pair of the arguments."""
    headers = _MIRROR_HEADERS if committed.is_mirrored else NO_HEADERS
    offset, leader_epoch, timestamp_ms = committed.offset, committed.leader_epoch, committed.commit_timestamp_ms
    if committed.expire_timestamp_ms != NO_TIMESTAMP:
        return CoordinatorRecord(_encode_offset_key(key), _encode_expiring_offset(committed), None, headers)
    # This is an OffsetCommitValue at OFFSET_VALUE_VERSION, encoded several times faster than by the generic codec.
    if committed.metadata:
        metadata = committed.metadata.encode()
        value = _OFFSET_VALUE_PREFIX.pack(OFFSET_VALUE_VERSION, offset, leader_epoch)
        value += encode_uvarint(len(metadata) + 1) + metadata + _LONG.pack(timestamp_ms)
    else:
        value = _OFFSET_VALUE_WITHOUT_METADATA.pack(OFFSET_VALUE_VERSION, offset, leader_epoch, 1, timestamp_ms)
    value += _NO_TAGS if committed.topic_id == ZERO_UUID else _TOPIC_ID_TAG + committed.topic_id
    return CoordinatorRecord(_encode_offset_key(key), value, (key, committed), headers)


def _encode_expiring_offset(committed: CommittedOffset) -> bytes:
    value = OffsetCommitValue(
        offset=committed.offset,
        metadata=committed.metadata,
        commit_timestamp=committed.commit_timestamp_ms,
        expire_timestamp=committed.expire_timestamp_ms,
    )
    return prefix_version(OFFSET_VALUE_VERSION_WITH_EXPIRY, encode_bytes(value, OFFSET_VALUE_VERSION_WITH_EXPIRY))


def offset_tombstone(key: OffsetKey) -> CoordinatorRecord:
    """Build the tombstone for a committed offset."""
    return CoordinatorRecord(_encode_offset_key(key), None)


def classic_group_record(group_id: str, value: GroupMetadataValue) -> CoordinatorRecord:
    """Build the record that stores a classic group's metadata."""
    return CoordinatorRecord(
        _encode_group_key(group_id), prefix_version(GROUP_VALUE_VERSION, encode_bytes(value, GROUP_VALUE_VERSION))
    )


def classic_group_tombstone(group_id: str) -> CoordinatorRecord:
    """Build the tombstone for a classic group."""
    return CoordinatorRecord(_encode_group_key(group_id), None)


def parse_type_or_version(data: bytes) -> int:
    """Return the int16 prefix of a record: the type of a key, or the version of a value.

    Raises:
        ProtocolError: The data is shorter than the prefix.
    """
    if len(data) < VERSION_SIZE:
        raise ProtocolError(f"record key or value of {len(data)} bytes is too short to contain a type or version")
    return ((data[0] ^ 0x80) << 8 | data[1]) - 0x8000


def parse_offset_key(key: bytes) -> OffsetKey:
    """Decode an offset commit key, raising ProtocolError if it is malformed."""
    try:
        group_id, position = _read_string(key, VERSION_SIZE)
        topic, position = _read_string(key, position)
        return OffsetKey(group_id, topic, read_int32(key, position))
    except (IndexError, UnicodeDecodeError) as error:
        raise ProtocolError(f"malformed OffsetCommitKey: {error}") from error


def _read_string(data: bytes, position: int) -> tuple[str, int]:
    """Read a string with an int16 length. If it is truncated, the returned position is beyond the data."""
    if data[position] >= 0x80:
        raise ProtocolError("string has a negative length")
    end = position + 2 + (data[position] << 8 | data[position + 1])
    return data[position + 2 : end].decode(), end


def parse_offset_value(value: bytes, *, record_offset: int, headers: bytes = NO_HEADERS) -> CommittedOffset:
    """Decode an offset commit value, raising ProtocolError if it is malformed."""
    version = parse_type_or_version(value)
    # Nearly all values have the layout of _OFFSET_VALUE_WITHOUT_METADATA, which needs no generic decoding.
    has_topic_id = len(value) == 42 and value[23:26] == _TOPIC_ID_TAG
    if version == OFFSET_VALUE_VERSION and (has_topic_id or value[23:] == _NO_TAGS) and value[14] == 1:
        offset, leader_epoch, timestamp_ms = read_int64(value, 2), read_int32(value, 10), read_int64(value, 15)
        metadata, expiry_ms, topic_id = "", NO_TIMESTAMP, value[26:] if has_topic_id else ZERO_UUID
    else:
        parsed = decode_versioned(OffsetCommitValue, value)[0]
        offset, leader_epoch, timestamp_ms = parsed.offset, parsed.leader_epoch, parsed.commit_timestamp
        metadata, expiry_ms, topic_id = parsed.metadata, parsed.expire_timestamp, parsed.topic_id
    topic_id, is_mirrored = _intern_topic_id(topic_id), headers.endswith(_MIRROR_HEADER)
    return CommittedOffset(
        offset, leader_epoch, metadata, timestamp_ms, expiry_ms, topic_id, is_mirrored, record_offset
    )


def parse_group_key(key: bytes) -> str:
    """Decode a group metadata key, raising ProtocolError if it is malformed."""
    return decode(GroupMetadataKey, 0, key, VERSION_SIZE).group


def parse_group_value(value: bytes) -> GroupMetadataValue:
    """Decode a group metadata value, raising ProtocolError if it is malformed."""
    return decode_versioned(GroupMetadataValue, value)[0]


def _encode_offset_key(key: OffsetKey) -> bytes:
    group_id, topic, partition = key
    encode_prefix = _cached_offset_key_prefix if len(group_id) <= MAX_CACHED_KEY_LENGTH else _offset_key_prefix
    return encode_prefix(group_id, topic) + _INT.pack(partition)


def _offset_key_prefix(group_id: str, topic: str) -> bytes:
    """Encode an offset commit key without its trailing partition field."""
    body = encode_bytes(OffsetCommitKey(group=group_id, topic=topic, partition=0), 0)
    return prefix_version(OFFSET_TYPE, body[: -_INT.size])


_cached_offset_key_prefix: Final = lru_cache(maxsize=8192)(_offset_key_prefix)
_intern_topic_id = lru_cache(maxsize=8192)(bytes)  # a copy per loaded offset would be a fifth of its memory


def _encode_group_key(group_id: str) -> bytes:
    return prefix_version(GROUP_TYPE, encode_bytes(GroupMetadataKey(group=group_id), 0))
