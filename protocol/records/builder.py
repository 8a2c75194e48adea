"""Building of v2 record batches, for records that the broker writes or re-encodes."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import repeat
from operator import itemgetter
from struct import Struct
from typing import Any

from odradek.protocol.records.batch import (
    CONTROL_BIT,
    CRC_DATA_START,
    CRC_OFFSET,
    HEADER,
    HEADER_SIZE,
    LOG_APPEND_TIME_BIT,
    LOG_OVERHEAD,
    MAGIC_V2,
    NO_LEADER_EPOCH,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    NO_TIMESTAMP,
    TRANSACTIONAL_BIT,
    BatchHeader,
    TimestampType,
)
from odradek.protocol.records.compression import compress
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.varint import encode_varint

HeaderList = Iterable[tuple[str, bytes | None]]
RecordTuple = (
    tuple[bytes | None, bytes | None]
    | tuple[bytes | None, bytes | None, HeaderList | None]
    | tuple[bytes | None, bytes | None, HeaderList | None, int]
)
"""(key, value[, headers[, timestamp]]). The defaults are no headers and the batch's timestamp."""

_COPY_CHUNK_BYTES = 1024 * 1024
_UINT32 = Struct(">I")
_MAX_ONE_BYTE_VARINT, _MAX_TWO_BYTE_VARINT = 63, 8191


class _Cache(dict[int, bytes]):
    """Keeps the encodings of small numbers. A hit needs no Python call."""

    def __init__(self, encode: Callable[[int], bytes]) -> None:
        self._encode = encode

    def __missing__(self, number: int) -> bytes:
        encoded = self._encode(number)
        if -1 <= number <= _MAX_TWO_BYTE_VARINT:
            self[number] = encoded
        return encoded


_varint = _Cache(encode_varint).__getitem__


def build_batch(
    records: Sequence[RecordTuple],
    *,
    base_offset: int = 0,
    timestamp: int = NO_TIMESTAMP,
    leader_epoch: int = NO_LEADER_EPOCH,
    codec: int = 0,
    level: int | None = None,
    timestamp_type: TimestampType = TimestampType.CREATE_TIME,
    producer_id: int = NO_PRODUCER_ID,
    producer_epoch: int = NO_PRODUCER_EPOCH,
    base_sequence: int = NO_SEQUENCE,
    is_transactional: bool = False,
    is_control: bool = False,
) -> bytearray:
    """Build a batch of records with consecutive offsets.

    Args:
        records: At least one record.
        timestamp: Epoch milliseconds for records that have no timestamp.
        leader_epoch: Partition leader epoch, or -1.
        codec: CompressionType ID.
        level: Compression level, or None for Kafka's default.
        producer_id: Producer ID, or -1.
        producer_epoch: Producer epoch, or -1.
        base_sequence: Sequence number of the first record, or -1.

    Returns:
        A writable batch, so that the log can assign its offset and epoch in place.
    """
    assert records, "a batch holds at least one record"
    timestamps = [record[3] if len(record) > 3 else timestamp for record in records]
    encoded_records = encode_records(
        [record[0] for record in records],
        [record[1] for record in records],
        [record[2] if len(record) > 2 else None for record in records],
        timestamps,
    )
    attributes = codec
    if timestamp_type is TimestampType.LOG_APPEND_TIME:
        attributes |= LOG_APPEND_TIME_BIT
    if is_transactional:
        attributes |= TRANSACTIONAL_BIT
    if is_control:
        attributes |= CONTROL_BIT
    header = BatchHeader(
        base_offset=base_offset,
        batch_length=0,
        partition_leader_epoch=leader_epoch,
        magic=MAGIC_V2,
        crc=0,
        attributes=attributes,
        last_offset_delta=len(records) - 1,
        base_timestamp=timestamps[0],
        max_timestamp=max(timestamps),
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        base_sequence=base_sequence,
        record_count=len(records),
    )
    return assemble_batch(header, compress(codec, encoded_records, level) if codec else encoded_records)


def assemble_batch(header: BatchHeader, payload: bytes | bytearray | memoryview) -> bytearray:
    """Combine a header and encoded records into a writable batch.

    Args:
        header: Header fields. The batch length and CRC are recomputed.
        payload: Records, already compressed with the header's codec.

    Returns:
        The complete batch in a new buffer.
    """
    batch = bytearray(HEADER.pack(header.base_offset, HEADER_SIZE + len(payload) - LOG_OVERHEAD, *list(header)[2:]))
    view = memoryview(payload)
    for start in range(0, len(view), _COPY_CHUNK_BYTES):  # one large copy would hold the GIL throughout
        batch += view[start : start + _COPY_CHUNK_BYTES]
    _UINT32.pack_into(batch, CRC_OFFSET, crc32c(memoryview(batch)[CRC_DATA_START:]))
    return batch


def build_placeholder(offset_count: int, *, base_offset: int = 0, leader_epoch: int = 0) -> bytearray:
    """Return an empty batch that stands for offsets without records, like those that compaction leaves."""
    header = BatchHeader(base_offset, 0, leader_epoch, MAGIC_V2, 0, 0, offset_count - 1, -1, -1, -1, -1, -1, 0)
    return assemble_batch(header, b"")


def encode_record(
    offset_delta: int,
    timestamp_delta: int,
    key: bytes | None,
    value: bytes | None,
    headers: HeaderList | None = None,
) -> bytes:
    """Encode a record, including its length prefix.

    Args:
        offset_delta: Offset relative to the batch's base offset.
        timestamp_delta: Milliseconds relative to the batch's base timestamp.
        value: Record value, or None for a tombstone.
    """
    fields = (_varint(timestamp_delta), _varint(offset_delta), _encode_bytes(key), _encode_bytes(value))
    body = b"".join((b"\0", *fields, _encode_headers(headers)))
    return _varint(len(body)) + body


def encode_records(
    keys: Sequence[bytes | None],
    values: Sequence[bytes | None],
    headers: Sequence[HeaderList | None],
    timestamps: Sequence[int],
) -> bytes:
    """Like `encode_record` for all records of a batch, which are given in columns. The first has the base timestamp."""
    count, base_timestamp = len(values), timestamps[0]
    columns: list[Iterable[bytes]]
    if timestamps.count(base_timestamp) == count:
        if _MAX_ONE_BYTE_VARINT + 2 < count <= _MAX_TWO_BYTE_VARINT and keys.count(None) == count and not any(headers):
            with suppress(TypeError):  # a value is null
                return _encode_values(values)
        columns = [repeat(b"\0\0")]  # the attributes and the timestamp delta
    else:
        columns = [repeat(b"\0"), [_varint(timestamp - base_timestamp) for timestamp in timestamps]]
    columns += (map(_varint, range(count)), *_encode_column(keys), *_encode_column(values))
    columns.append(map(_encode_headers, headers) if any(headers) else repeat(b"\0"))
    parts = [b""] * (2 * count)
    parts[1::2] = bodies = list(map(b"".join, zip(*columns, strict=False)))
    parts[::2] = map(_varint, map(len, bodies))
    return b"".join(parts)


def _encode_start(offset_delta_size: int, value_size: int) -> bytes:
    """Return the previous record's header count, and the length, attributes and timestamp delta of a plain value."""
    return b"\0%b\0\0" % encode_varint(4 + offset_delta_size + len(encode_varint(value_size)) + value_size)


_FIRST_STARTS, _LATER_STARTS = _Cache(partial(_encode_start, 1)), _Cache(partial(_encode_start, 2))
_NULL_KEY_AND_LENGTH = _Cache(lambda value_size: encode_varint(-1) + encode_varint(value_size))


def _encode_values(values: Sequence[Any]) -> bytes:
    """The fast path for values without keys, headers or timestamps, whose framing depends only on their size."""
    sizes, split = list(map(len, values)), _MAX_ONE_BYTE_VARINT + 1
    parts = [b"\0"] * (4 * len(sizes) + 1)
    parts[0:-1:4] = itemgetter(*sizes[:split])(_FIRST_STARTS) + itemgetter(*sizes[split:])(_LATER_STARTS)
    parts[1::4] = _list_offset_deltas(len(sizes).bit_length())[: len(sizes)]
    parts[2::4] = itemgetter(*sizes)(_NULL_KEY_AND_LENGTH)
    parts[3::4] = values
    parts[0] = parts[0][1:]
    return b"".join(parts)


@cache
def _list_offset_deltas(bits: int) -> list[bytes]:
    return list(map(encode_varint, range(1 << bits)))


def _encode_column(column: Sequence[Any]) -> tuple[Iterable[bytes], ...]:
    """Return columns whose concatenation is `_encode_bytes` of each item."""
    try:
        return map(_varint, list(map(len, column))), column
    except TypeError:  # there is a null
        return (repeat(_varint(-1)) if column.count(None) == len(column) else map(_encode_bytes, column),)


def _encode_bytes(content: bytes | None) -> bytes:
    return _varint(-1) if content is None else _varint(len(content)) + content


def _encode_headers(headers: HeaderList | None) -> bytes:
    pairs = [
        _encode_bytes(name.encode("utf-8", "surrogateescape")) + _encode_bytes(content)
        for name, content in headers or ()
    ]
    return _varint(len(pairs)) + b"".join(pairs)
