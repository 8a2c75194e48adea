"""Rebuilds record batches after compaction has removed records or set a delete horizon.

A rebuilt batch keeps its base offset, last offset delta, leader epoch, producer fields and codec. As in Kafka, its base
timestamp is the delete horizon if it has one, otherwise the first record's timestamp. Timestamp deltas are adjusted so
that record timestamps do not change. Mirrors Kafka's MemoryRecords.filterTo and MemoryRecordsBuilder.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from odradek.protocol.records.batch import (
    CODEC_MASK,
    DELETE_HORIZON_BIT,
    LOG_APPEND_TIME_BIT,
    NO_TIMESTAMP,
    BatchHeader,
)
from odradek.protocol.records.builder import assemble_batch
from odradek.protocol.records.compression import compress
from odradek.protocol.records.varint import encode_varint
from odradek.protocol.records.view import RecordView

UNCHANGED: Final = b""
"""Sentinel returned instead of a new batch when the original bytes are retained."""

_RECORD_ATTRIBUTES: Final = b"\x00"  # reserved
_MAX_DELTA: Final = (1 << 63) - 1
_PLAUSIBLE_MS: Final = 1 << 60
"""Only timestamps beyond 36 million years can be too far from the base for a delta. They are moved within reach."""


def build_empty_batch(header: BatchHeader) -> bytearray:
    """Build a batch without records that preserves the offsets, sequence numbers and producer epoch."""
    return assemble_batch(
        header._replace(
            attributes=header.attributes & ~(CODEC_MASK | DELETE_HORIZON_BIT),
            base_timestamp=NO_TIMESTAMP,
            record_count=0,
        ),
        b"",
    )


def rebuild_batch(
    header: BatchHeader,
    data: bytes,
    retained: Sequence[int],
    *,
    new_horizon_ms: int | None,
    compression_level: int | None,
) -> bytearray:
    """Build a batch that contains only the retained records. CPU-bound.

    Args:
        header: Header of the original batch.
        data: Buffer that contains its uncompressed records.
        retained: Positions in `data` of the records to keep; must not be empty.
        new_horizon_ms: Delete horizon to set, or None to leave it unchanged.
        compression_level: Compression level, or None for the codec's default.
    """
    uses_log_append_time = header.attributes & LOG_APPEND_TIME_BIT != 0
    attributes = header.attributes
    if new_horizon_ms is not None:
        base_timestamp = min(new_horizon_ms, _PLAUSIBLE_MS)  # delete.retention.ms may be the largest int64
        attributes |= DELETE_HORIZON_BIT
    elif attributes & DELETE_HORIZON_BIT:
        base_timestamp = header.base_timestamp
    elif uses_log_append_time:
        base_timestamp = header.max_timestamp
    else:
        base_timestamp = header.base_timestamp + RecordView(data, retained[0], len(data)).timestamp_delta
        if abs(base_timestamp) > _PLAUSIBLE_MS:
            base_timestamp = header.base_timestamp
    max_timestamp = header.max_timestamp if uses_log_append_time else NO_TIMESTAMP
    payload = bytearray()
    view = memoryview(data)  # a slice of `data` would be a third copy of a large record
    for position in retained:
        record = RecordView(data, position, len(data))
        timestamp = header.max_timestamp if uses_log_append_time else header.base_timestamp + record.timestamp_delta
        if not -_PLAUSIBLE_MS < timestamp < _PLAUSIBLE_MS:
            timestamp = max(base_timestamp - _MAX_DELTA - 1, min(timestamp, base_timestamp + _MAX_DELTA))
        max_timestamp = max(max_timestamp, timestamp)
        delta = encode_varint(timestamp - base_timestamp)
        remaining_fields = view[int(record.offset_delta_start) : int(record.end)]
        payload += encode_varint(1 + len(delta) + len(remaining_fields)) + _RECORD_ATTRIBUTES + delta
        payload += remaining_fields
    codec = attributes & CODEC_MASK
    new_header = BatchHeader(  # three times faster than _replace
        header.base_offset, 0, header.partition_leader_epoch, header.magic, 0, attributes, header.last_offset_delta,
        base_timestamp, max_timestamp, header.producer_id, header.producer_epoch, header.base_sequence, len(retained),
    )  # fmt: skip
    return assemble_batch(new_header, compress(codec, payload, compression_level) if codec else payload)
