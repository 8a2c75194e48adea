"""Iteration over the records in a batch, and record lookup by timestamp."""

from collections.abc import Iterator
from typing import NamedTuple

from odradek.protocol.records import Buffer
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, TimestampType, parse_header
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES, decompress
from odradek.protocol.records.errors import CorruptBatch, InvalidBatch, RecordBodyTooLarge
from odradek.protocol.records.view import Headers, RecordView


class Record(NamedTuple):
    """One record with its absolute offset and timestamp."""

    offset: int
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: Headers = ()


MAX_INT32 = (1 << 31) - 1
_new_record = tuple.__new__


def read_uncompressed_records(
    buffer: Buffer, position: int, header: BatchHeader, *, max_size: int = MAX_DECOMPRESSED_BYTES, pooled: bool = False
) -> Buffer:
    """Return a batch's encoded records, decompressing them if necessary.

    Args:
        max_size: Limit on the decompressed size, in bytes.
        pooled: Whether the caller runs in a shared thread pool.

    Returns:
        A view of `buffer` for an uncompressed batch, otherwise a new buffer.

    Raises:
        CorruptBatch: The batch is truncated or its payload is corrupt.
        DecompressedTooLarge: The decompressed records exceed `max_size`.
        PoolLimitExceeded: `pooled` is set and the batch is too expensive.
    """
    end = position + header.size_bytes
    if end > len(buffer):
        raise CorruptBatch(f"truncated batch: expected {header.size_bytes} bytes, found {len(buffer) - position}")
    record_data = memoryview(buffer)[position + HEADER_SIZE : end]
    return decompress(header.codec, record_data, max_size=max_size, pooled=pooled) if header.codec else record_data


def iter_records(
    buffer: Buffer,
    position: int = 0,
    header: BatchHeader | None = None,
    *,
    max_size: int = MAX_DECOMPRESSED_BYTES,
) -> Iterator[Record]:
    """Iterate over the records in a batch, decompressing it if necessary.

    Compacted batches may have offset gaps or be empty. With LogAppendTime, every record has the batch's max timestamp.

    Args:
        header: The batch's header, or None to parse it.
        max_size: Limit on the decompressed size, in bytes.

    Returns:
        An iterator of records with absolute offsets and timestamps.

    Raises:
        InvalidBatch: A record is malformed or there are trailing bytes.
        CorruptBatch: The batch is truncated or its payload is corrupt.
        DecompressedTooLarge: The decompressed records exceed `max_size`.
    """
    if header is None:
        header = parse_header(buffer, position)
    return iter_uncompressed_records(header, read_uncompressed_records(buffer, position, header, max_size=max_size))


def iter_uncompressed_records(
    header: BatchHeader, record_data: Buffer, *, omit_headers: bool = False
) -> Iterator[Record]:
    """Iterate over records that are already decompressed.

    Args:
        record_data: The batch's uncompressed records.
        omit_headers: Validate the record headers without returning them.

    Yields:
        Records with absolute offsets and timestamps.

    Raises:
        InvalidBatch: A record is malformed or there are trailing bytes.
    """
    data = record_data if isinstance(record_data, bytes) else bytes(record_data)
    position = 0
    for _ in range(header.record_count):
        view = RecordView(data, position, len(data))
        yield _new_record(Record, view.fields(header, omit_headers))
        position = view.end
    if position != len(data):
        raise InvalidBatch(f"{len(data) - position} bytes follow the last record")


def find_by_timestamp(
    header: BatchHeader, record_data: Buffer, timestamp: int, start_offset: int, *, max_body_bytes: int = MAX_INT32
) -> tuple[int, int] | None:
    """Find the first record whose timestamp is at least `timestamp` and whose offset is at least `start_offset`.

    Skips keys, values and headers, so it is several times faster than iter_records.

    Args:
        record_data: The batch's uncompressed records.
        timestamp: Minimum timestamp, in epoch milliseconds.
        start_offset: Minimum offset.
        max_body_bytes: Size limit for each record, excluding its length prefix.

    Returns:
        The record's (timestamp, offset), or None if no record matches.

    Raises:
        InvalidBatch: A record is malformed.
        RecordBodyTooLarge: The matching record or an earlier one exceeds `max_body_bytes`.
    """
    data = record_data if isinstance(record_data, bytes) else bytes(record_data)
    size = len(data)
    has_append_time = header.timestamp_type is TimestampType.LOG_APPEND_TIME
    if has_append_time and header.max_timestamp < timestamp:
        return None
    position = 0
    for _ in range(header.record_count):
        view = RecordView(data, position, size)
        if view.body_size > max_body_bytes:
            raise RecordBodyTooLarge(view.body_size, max_body_bytes)
        record_timestamp = header.max_timestamp if has_append_time else header.base_timestamp + view.timestamp_delta
        if record_timestamp >= timestamp and header.base_offset + view.offset_delta >= start_offset:
            return record_timestamp, header.base_offset + view.offset_delta
        position = view.end
    return None
