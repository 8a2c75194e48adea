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
from odradek.protocol.records.keys import END, OFFSET_DELTA_START, START, TIMESTAMP_DELTA, KeyedRecord
from odradek.protocol.records.varint import encode_varint

UNCHANGED: Final = b""
"""Sentinel returned instead of a new batch when the original bytes are retained."""

_RECORD_ATTRIBUTES: Final = b"\x00"  # reserved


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
    records_buffer: bytes,
    retained: Sequence[KeyedRecord],
    *,
    new_horizon_ms: int | None,
    compression_level: int | None,
) -> bytearray:
    """Build a batch that contains only the retained records. CPU-bound.

    Args:
        header: Header of the original batch.
        records_buffer: Its uncompressed records.
        retained: The records to keep, as positions in `records_buffer`; must not be empty.
        new_horizon_ms: Delete horizon to set, or None to leave it unchanged.
        compression_level: Compression level, or None for the codec's default.
    """
    uses_log_append_time = header.attributes & LOG_APPEND_TIME_BIT != 0
    attributes = header.attributes
    if new_horizon_ms is not None:
        base_timestamp = new_horizon_ms
        attributes |= DELETE_HORIZON_BIT
    elif attributes & DELETE_HORIZON_BIT:
        base_timestamp = header.base_timestamp
    elif uses_log_append_time:
        base_timestamp = header.max_timestamp
    else:
        base_timestamp = header.base_timestamp + retained[0][TIMESTAMP_DELTA]
    if uses_log_append_time:
        max_timestamp = header.max_timestamp
        payload = _join_with_fixed_delta(records_buffer, retained, max_timestamp - base_timestamp)
    else:
        max_timestamp_delta = max([record[TIMESTAMP_DELTA] for record in retained])
        max_timestamp = max(header.base_timestamp + max_timestamp_delta, NO_TIMESTAMP)
        shift = header.base_timestamp - base_timestamp
        payload = (
            _join_with_shifted_deltas(records_buffer, retained, shift)
            if shift
            else _join_records(records_buffer, retained)
        )
    codec = attributes & CODEC_MASK
    return assemble_batch(
        header._replace(
            attributes=attributes,
            base_timestamp=base_timestamp,
            max_timestamp=max_timestamp,
            record_count=len(retained),
        ),
        compress(codec, payload, compression_level) if codec else payload,
    )


def _join_records(records_buffer: bytes, retained: Sequence[KeyedRecord]) -> bytes:
    """Concatenate records unchanged, copying adjacent ones as a single slice."""
    chunks = []
    start = end = retained[0][START]
    for record in retained:
        if record[START] != end:
            chunks.append(records_buffer[start:end])
            start = record[START]
        end = record[END]
    chunks.append(records_buffer[start:end])
    return b"".join(chunks)


def _join_with_shifted_deltas(records_buffer: bytes, retained: Sequence[KeyedRecord], shift: int) -> bytes:
    """Concatenate records, adding `shift` to each timestamp delta."""
    chunks: list[bytes] = []
    for record in retained:
        delta = encode_varint(record[TIMESTAMP_DELTA] + shift)
        remaining_fields = records_buffer[record[OFFSET_DELTA_START] : record[END]]
        chunks += (encode_varint(1 + len(delta) + len(remaining_fields)), _RECORD_ATTRIBUTES, delta, remaining_fields)
    return b"".join(chunks)


def _join_with_fixed_delta(records_buffer: bytes, retained: Sequence[KeyedRecord], timestamp_delta: int) -> bytes:
    """Concatenate records, giving them all the same timestamp delta."""
    prefix = _RECORD_ATTRIBUTES + encode_varint(timestamp_delta)
    chunks: list[bytes] = []
    for record in retained:
        remaining_fields = records_buffer[record[OFFSET_DELTA_START] : record[END]]
        chunks += (encode_varint(len(prefix) + len(remaining_fields)), prefix, remaining_fields)
    return b"".join(chunks)
