"""Iteration over the records in a batch, and record lookup by timestamp."""

from collections.abc import Iterator
from typing import NamedTuple

from odradek.protocol.records import Buffer
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, TimestampType, parse_header
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES, decompress
from odradek.protocol.records.errors import CorruptBatch, InvalidBatch, RecordBodyTooLarge
from odradek.protocol.records.varint import read_varint, read_varlong

Headers = tuple[tuple[str, bytes | None], ...]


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
    buffer: Buffer, position: int, header: BatchHeader, *, max_size: int = MAX_DECOMPRESSED_BYTES
) -> Buffer:
    """Return a batch's encoded records, decompressing them if necessary.

    Args:
        buffer: Data that contains the batch.
        position: Position of the batch in `buffer`.
        header: The batch's parsed header.
        max_size: Limit on the decompressed size, in bytes.

    Returns:
        A view of `buffer` for an uncompressed batch, otherwise a new buffer.

    Raises:
        CorruptBatch: The batch is truncated or its payload is corrupt.
        DecompressedTooLarge: The decompressed records exceed `max_size`.
    """
    end = position + header.size_bytes
    if end > len(buffer):
        raise CorruptBatch(f"truncated batch: expected {header.size_bytes} bytes, found {len(buffer) - position}")
    record_data = memoryview(buffer)[position + HEADER_SIZE : end]
    return decompress(header.codec, record_data, max_size=max_size) if header.codec else record_data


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
        buffer: Data that contains the batch.
        position: Position of the batch in `buffer`.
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


def iter_uncompressed_records(header: BatchHeader, record_data: Buffer) -> Iterator[Record]:
    """Iterate over records that are already decompressed.

    Args:
        header: Header of their batch.
        record_data: The batch's uncompressed records.

    Yields:
        Records with absolute offsets and timestamps.

    Raises:
        InvalidBatch: A record is malformed or there are trailing bytes.
    """
    data = record_data if isinstance(record_data, bytes) else bytes(record_data)
    append_time = header.max_timestamp if header.timestamp_type is TimestampType.LOG_APPEND_TIME else None
    position = 0
    try:
        for _ in range(header.record_count):
            record, position = _read_record(data, position, header.base_offset, header.base_timestamp)
            yield record if append_time is None else record._replace(timestamp=append_time)
    except IndexError:
        raise InvalidBatch("record runs past the end of the batch") from None
    if position != len(data):
        raise InvalidBatch(f"{len(data) - position} bytes follow the last record")


def find_by_timestamp(
    header: BatchHeader, record_data: Buffer, timestamp: int, start_offset: int, *, max_body_bytes: int = MAX_INT32
) -> tuple[int, int] | None:
    """Find the first record whose timestamp is at least `timestamp` and whose offset is at least `start_offset`.

    Skips keys, values and headers, so it is several times faster than iter_records.

    Args:
        header: Header of the batch.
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
    min_timestamp_delta = timestamp - header.base_timestamp
    min_offset_delta = start_offset - header.base_offset
    position = 0
    try:
        for _ in range(header.record_count):
            raw = data[position]
            if raw < 0x80:
                length = (raw >> 1) ^ -(raw & 1)
                position += 1
            else:
                length, position = read_varint(data, position)
            end = position + length
            if length < 0 or end > size:
                raise InvalidBatch(f"invalid record size {length} with {size - position} bytes remaining")
            if length > max_body_bytes:
                raise RecordBodyTooLarge(length, max_body_bytes)
            position += 1
            raw = data[position]
            if raw < 0x80:
                timestamp_delta = (raw >> 1) ^ -(raw & 1)
                position += 1
            else:
                timestamp_delta, position = read_varlong(data, position)
            if has_append_time or timestamp_delta >= min_timestamp_delta:
                offset_delta, _ = read_varint(data, position)
                if offset_delta >= min_offset_delta:
                    record_timestamp = (
                        header.max_timestamp if has_append_time else header.base_timestamp + timestamp_delta
                    )
                    return record_timestamp, header.base_offset + offset_delta
            position = end
    except IndexError:
        raise InvalidBatch("record runs past the end of the batch") from None
    return None


def _read_record(data: bytes, position: int, base_offset: int, base_timestamp: int) -> tuple[Record, int]:
    """Read one record, decoding the common one-byte varints inline."""
    length, position = read_varint(data, position)
    end = position + length
    if length < 0 or end > len(data):
        raise InvalidBatch(f"invalid record size {length} with {len(data) - position} bytes remaining")
    position += 1
    raw = data[position]
    if raw < 0x80:
        timestamp_delta = (raw >> 1) ^ -(raw & 1)
        position += 1
    else:
        timestamp_delta, position = read_varlong(data, position)
    raw = data[position]
    if raw < 0x80:
        offset_delta = (raw >> 1) ^ -(raw & 1)
        position += 1
    else:
        offset_delta, position = read_varint(data, position)
    key, position = _read_nullable_bytes(data, position, end)
    value, position = _read_nullable_bytes(data, position, end)
    headers: Headers = ()
    if data[position]:
        headers, position = _read_headers(data, position, end)
    else:
        position += 1
    if position != end:
        raise InvalidBatch(f"record size differs from its declared length by {end - position} bytes")
    fields = (base_offset + offset_delta, base_timestamp + timestamp_delta, key, value, headers)
    return _new_record(Record, fields), position


def _read_headers(data: bytes, position: int, end: int) -> tuple[Headers, int]:
    count, position = read_varint(data, position)
    if not 0 <= count <= end - position:
        raise InvalidBatch(f"record declares {count} headers in {end - position} bytes")
    headers: list[tuple[str, bytes | None]] = []
    for _ in range(count):
        name, position = _read_nullable_bytes(data, position, end)
        if name is None:
            raise InvalidBatch("record header has no key")
        content, position = _read_nullable_bytes(data, position, end)
        headers.append((name.decode("utf-8", "surrogateescape"), content))
    return tuple(headers), position


def _read_nullable_bytes(data: bytes, position: int, end: int) -> tuple[bytes | None, int]:
    raw = data[position]
    if raw < 0x80:
        size = (raw >> 1) ^ -(raw & 1)
        position += 1
    else:
        size, position = read_varint(data, position)
    next_position = position + size
    if size >= 0 and next_position <= end:
        return data[position:next_position], next_position
    if size == -1:
        return None, position
    raise InvalidBatch(f"invalid field size {size} with {end - position} bytes remaining in the record")
