"""Compaction of v0 and v1 messages.

Messages keep their magic value, and a wrapper message is recompressed when inner messages are removed. A wrapper's
offset is that of its last inner message. Inner offsets are absolute in v0 and relative to the first retained message in
v1. Mirrors Kafka's MemoryRecordsBuilder and LegacyRecord.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from struct import Struct
from typing import NamedTuple
from zlib import crc32

from odradek.protocol.records.batch import CODEC_MASK, LOG_APPEND_TIME_BIT, MAGIC_OFFSET
from odradek.protocol.records.compression import compress
from odradek.protocol.records.legacy import decode_legacy_records
from odradek.protocol.records.record import Record
from odradek.storage.compaction.batches import UNCHANGED

_ATTRIBUTES_OFFSET = 17
_TIMESTAMP_OFFSET = 18
_HEADER = Struct(">qiI")
_MAGIC_AND_ATTRIBUTES = Struct(">bb")
_INT64 = Struct(">q")
_INT32 = Struct(">i")
_CRC_SIZE = 4
_NULL_LENGTH = _INT32.pack(-1)


def read_legacy_keys(message: bytes) -> list[tuple[int, bytes | None]]:
    """Return the (offset, key) of every record in a top-level message."""
    return [(record.offset, record.key) for record in decode_legacy_records(message)]


class LegacyFilterResult(NamedTuple):
    """A filtered message and its record counts, which a legacy header does not store."""

    message: bytes | None
    """UNCHANGED, a smaller wrapper, or None if no record is retained."""
    records_read: int
    records_retained: int


def filter_legacy(
    message: bytes,
    is_latest: Callable[[bytes | None, int], bool],
    *,
    retain_tombstones: bool,
    compression_levels: Mapping[int, int],
) -> LegacyFilterResult:
    """Remove the obsolete records from a top-level message."""
    records = decode_legacy_records(message)
    retained = [
        record
        for record in records
        if is_latest(record.key, record.offset) and (record.value is not None or retain_tombstones)
    ]
    if not retained:
        return LegacyFilterResult(None, len(records), 0)
    filtered = UNCHANGED if len(retained) == len(records) else _build_wrapper(message, retained, compression_levels)
    return LegacyFilterResult(filtered, len(records), len(retained))


def _build_wrapper(message: bytes, retained: Sequence[Record], compression_levels: Mapping[int, int]) -> bytes:
    magic, attributes = message[MAGIC_OFFSET], message[_ATTRIBUTES_OFFSET]
    codec = attributes & CODEC_MASK
    first_offset = retained[0].offset if magic else 0
    inner_attributes = attributes & LOG_APPEND_TIME_BIT if magic else 0
    inner_messages = b"".join(
        _encode_message(record._replace(offset=record.offset - first_offset), magic, inner_attributes)
        for record in retained
    )
    if magic and attributes & LOG_APPEND_TIME_BIT:
        timestamp: int = _INT64.unpack_from(message, _TIMESTAMP_OFFSET)[0]
    else:
        timestamp = max(record.timestamp for record in retained)
    wrapper = Record(
        retained[-1].offset, timestamp, None, compress(codec, inner_messages, compression_levels.get(codec))
    )
    return _encode_message(wrapper, magic, codec | inner_attributes)


def _encode_message(record: Record, magic: int, attributes: int) -> bytes:
    parts = [_MAGIC_AND_ATTRIBUTES.pack(magic, attributes)]
    if magic:
        parts.append(_INT64.pack(record.timestamp))
    for field in (record.key, record.value):
        parts += (_NULL_LENGTH,) if field is None else (_INT32.pack(len(field)), field)
    body = b"".join(parts)
    return _HEADER.pack(record.offset, len(body) + _CRC_SIZE, crc32(body)) + body
