"""Decoding of message formats v0 and v1, for searching and compacting logs from older brokers.

Layout: offset i64, size i32, crc u32, magic i8, attributes i8, timestamp i64 (v1 only), then key and value with i32
lengths.

A compressed wrapper message contains a set of inner messages. In v0, their offsets are absolute. In v1, their offsets
are relative, and the wrapper has the absolute offset of the last inner message. Old librdkafka versions wrote 0 as the
wrapper's offset; in that case the inner offsets are used unchanged. With LogAppendTime (attribute bit 3), the wrapper's
timestamp applies to all inner messages.

Source: Kafka's AbstractLegacyRecordBatch.
"""

from __future__ import annotations

from struct import Struct
from struct import error as StructError
from typing import NamedTuple
from zlib import crc32

from odradek.protocol.records.batch import CODEC_MASK, LOG_APPEND_TIME_BIT
from odradek.protocol.records.compression import CompressionType, decompress, fix_lz4_header_checksum
from odradek.protocol.records.errors import CorruptBatch
from odradek.protocol.records.record import Record

MAX_NESTED_BYTES = 1 << 28  # decompressed size limit, far above any legal message size

_HEADER = Struct(">qiIbb")
_CRC_OFFSET = 12
_CRC_DATA_START = 16
_UINT32 = Struct(">I")
_INT64 = Struct(">q")
_INT32 = Struct(">i")


class LegacyMessage(NamedTuple):
    """A top-level or inner legacy record, its stored CRC and whether the CRC matches."""

    record: Record
    crc: int
    is_valid: bool


class _MessageSet(NamedTuple):
    """Decoded records and the start position of each in `data`."""

    records: list[Record]
    data: bytes
    starts: list[int]


def decode_legacy_records(message: bytes) -> list[Record]:
    """Decode the records of one top-level message without checking CRCs.

    Args:
        message: The complete message, starting at its offset field.

    Returns:
        The message's own record, or the inner records of a compressed wrapper, with absolute offsets.

    Raises:
        CorruptBatch: The message is malformed.
        DecompressedTooLarge: The inner messages exceed MAX_NESTED_BYTES.
    """
    return _decode_message_set(message).records


def decode_legacy_messages(message: bytes) -> list[LegacyMessage]:
    """Decode a message like `decode_legacy_records`, and also check each record's CRC.

    Args:
        message: The complete message, starting at its offset field.

    Returns:
        Each record with its stored CRC and whether that CRC matches.

    Raises:
        CorruptBatch: The message is malformed.
        DecompressedTooLarge: The inner messages exceed MAX_NESTED_BYTES.
    """
    records, data, starts = _decode_message_set(message)
    messages = []
    for record, start, end in zip(records, starts, [*starts[1:], len(data)], strict=True):
        crc = _UINT32.unpack_from(data, start + _CRC_OFFSET)[0]
        messages.append(LegacyMessage(record, crc, crc32(data[start + _CRC_DATA_START : end]) == crc))
    return messages


def _decode_message_set(message: bytes) -> _MessageSet:
    """Decode a message and its inner messages, reporting truncated data as CorruptBatch."""
    try:
        return _unwrap_message(message)
    except StructError as error:
        raise CorruptBatch("legacy message is truncated") from error


def _unwrap_message(message: bytes) -> _MessageSet:
    wrapper, magic, attributes, _ = _decode_message(message, 0)
    codec = attributes & CODEC_MASK
    if not codec:
        return _MessageSet([wrapper], message, [0])
    if wrapper.value is None or codec >= CompressionType.ZSTD:
        raise CorruptBatch(
            f"a compressed legacy message at offset {wrapper.offset} has a null value or an unsupported codec ({codec})"
        )
    compressed = fix_lz4_header_checksum(wrapper.value) if not magic and codec == CompressionType.LZ4 else wrapper.value
    inner_data = bytes(decompress(codec, compressed, max_size=MAX_NESTED_BYTES))
    records, starts, position = [], [], 0
    while position < len(inner_data):
        starts.append(position)
        record, _, inner_attributes, position = _decode_message(inner_data, position)
        if inner_attributes & CODEC_MASK:
            raise CorruptBatch(f"an inner message of the wrapper at offset {wrapper.offset} is compressed too")
        records.append(record)
    if not records:
        raise CorruptBatch(f"a compressed legacy message at offset {wrapper.offset} is empty")
    if magic == 1:
        base_offset = wrapper.offset - records[-1].offset if wrapper.offset else 0
        if base_offset < 0:
            raise CorruptBatch(f"last inner offset {records[-1].offset} exceeds wrapper offset {wrapper.offset}")
        records = [record._replace(offset=record.offset + base_offset) for record in records]
        if attributes & LOG_APPEND_TIME_BIT:
            records = [record._replace(timestamp=wrapper.timestamp) for record in records]
    return _MessageSet(records, inner_data, starts)


def _decode_message(data: bytes, position: int) -> tuple[Record, int, int, int]:
    """Return (record, magic, attributes, position of the next message)."""
    offset, size, _, magic, attributes = _HEADER.unpack_from(data, position)
    end = position + 12 + size
    position += _HEADER.size
    timestamp = -1
    if magic == 1:
        timestamp = _INT64.unpack_from(data, position)[0]
        position += 8
    key, position = _read_nullable_bytes(data, position)
    value, position = _read_nullable_bytes(data, position)
    if position != end:
        raise CorruptBatch(f"a legacy message at offset {offset} does not match its size field")
    return Record(offset, timestamp, key, value), magic, attributes, end


def _read_nullable_bytes(data: bytes, position: int) -> tuple[bytes | None, int]:
    length = _INT32.unpack_from(data, position)[0]
    position += 4
    if length < 0:
        return None, position
    if position + length > len(data):
        raise CorruptBatch("a legacy field runs past its message")
    return data[position : position + length], position + length
