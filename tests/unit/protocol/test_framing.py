"""Serialization of coordinator and metadata records."""

import pytest

from odradek.protocol.errors import ProtocolError
from odradek.protocol.stored.cluster import FeatureLevelRecord, NoOpRecord
from odradek.protocol.stored.framing import (
    UnknownRecord,
    decode_key,
    decode_metadata_record,
    decode_versioned,
    encode_key,
    encode_metadata_record,
    encode_versioned,
)
from odradek.protocol.stored.group import GroupMetadataKey, OffsetCommitKey, OffsetCommitValue

KEYS = (OffsetCommitKey, GroupMetadataKey)


def test_key_is_prefixed_with_record_type() -> None:
    key = OffsetCommitKey(group="g", topic="t", partition=5)
    data = encode_key(key)
    assert data == bytes.fromhex("0001 0001 67 0001 74 00000005")
    assert decode_key(data, KEYS) == key


def test_value_is_prefixed_with_version() -> None:
    value = OffsetCommitValue(offset=9, leader_epoch=2, metadata="m", commit_timestamp=3)
    data = encode_versioned(value, 3)
    assert data == bytes.fromhex("0003 0000000000000009 00000002 0001 6d 0000000000000003")
    assert decode_versioned(OffsetCommitValue, data) == (value, 3)


def test_unknown_record_is_distinguished_from_corruption() -> None:
    with pytest.raises(UnknownRecord):
        decode_key(b"\0\x63", KEYS)
    with pytest.raises(UnknownRecord):
        decode_versioned(OffsetCommitValue, b"\0\x09")
    for corrupt in (b"", b"\0", b"\0\x03\0\0"):
        with pytest.raises(ProtocolError) as raised:
            decode_versioned(OffsetCommitValue, corrupt)
        assert raised.type is ProtocolError


def test_metadata_record_header() -> None:
    record = FeatureLevelRecord(name="metadata.version", feature_level=27)
    data = encode_metadata_record(record)
    assert data == b"\x01\x0c\x00" + b"\x11metadata.version" + b"\x00\x1b" + b"\x00"
    assert decode_metadata_record(data) == (record, 0)
    assert decode_metadata_record(encode_metadata_record(NoOpRecord())) == (NoOpRecord(), 0)


def test_newer_metadata_record_raises_unknown_record() -> None:
    for data in (b"\x02\x0c\x00", b"\x01\x7f\x00", b"\x01\x0c\x09"):
        with pytest.raises(UnknownRecord):
            decode_metadata_record(data)
    with pytest.raises(ProtocolError):
        decode_metadata_record(b"\x01\x0c")
