"""Structural validation of a batch's records in one pass, without creating objects.

Compiled and pure Python agree because a position only advances, by less than 2^32 between two bounds-checked reads. It
can therefore neither overflow `i64` nor become a negative index.
"""

from __future__ import annotations

import time
from io import BytesIO
from typing import TYPE_CHECKING, Final

from odradek.protocol.records import Buffer
from odradek.protocol.records.errors import InlineLimitExceeded, InvalidBatch
from odradek.protocol.records.schema_id import GUID_BYTES, SCHEMA_ID_HEADERS, SchemaId, parse_schema_header
from odradek.protocol.records.varint import read_varint, read_varlong

if TYPE_CHECKING:
    from mypy_extensions import i64

_IS_PURE_PYTHON: Final = hasattr(read_varint, "__code__")
MAX_INLINE_ITEMS: Final = 1000 if _IS_PURE_PYTHON else 40_000
"""Number of records plus headers that are scanned on the event loop, in 1 to 2 ms."""
_ITEMS_PER_GIL_RELEASE: Final = 40_000
_MIN_RECORD_SIZE: Final = 7
_COPY_CHUNK_SIZE: Final = 2 * 1024 * 1024
_COPY_THRESHOLD_BYTES_PER_RECORD: Final = 8192
"""Below this average size, copying the records to `bytes` costs less than indexing another type of buffer."""
NO_SCHEMA_ID: Final = -1
MAX_SCHEMA_IDS: Final = 1000
_SCHEMA_PREFIX_SIZE: Final = 5


class SchemaIds:
    """Collects the schema ids of a batch's keys or values.

    A key or value starts with a zero byte and a non-negative int32, unless a header names its schema. Only the last
    header counts, because Java's serializers append theirs to those that Kafka Streams forwards from the input record.

    Attributes:
        field: "key" or "value".
        first_indexes: The index of the first record with each id, or with NO_SCHEMA_ID. It stops growing when it has
            more than MAX_SCHEMA_IDS entries.
    """

    def __init__(self, field: str) -> None:
        self.field = field
        self.first_indexes: dict[SchemaId, int] = {}
        self._previous_id: i64 = NO_SCHEMA_ID - 1
        self._header_name = SCHEMA_ID_HEADERS[field].encode()
        self._header: bytes | None = None
        self._parsed_headers: set[bytes] = set()  # one for each id, because formatting a GUID is slow
        self._index: i64 = -1  # of the latest key or value that is not null
        self._prefix_id: i64 = self._previous_id  # waits for `flush`, because a header may replace it

    def add(self, data: Buffer, position: i64, length: i64, index: i64) -> None:
        """Read the id of the key or value at `position`. Raises IndexError if the data ends too early."""
        self.flush()
        schema_id: i64 = NO_SCHEMA_ID
        if length >= _SCHEMA_PREFIX_SIZE:
            if isinstance(data, bytes):
                schema_id = _read_schema_id(data, position)
            else:
                schema_id = _read_schema_id(_slice(data, position, _SCHEMA_PREFIX_SIZE), 0)
        self._prefix_id = schema_id
        self._header = None
        self._index = index

    def add_header(self, data: Buffer, name_start: i64, name_length: i64, start: i64, length: i64, index: i64) -> None:
        """Inspect a header of the record at `index`. `start` and `length` locate the header's value."""
        if index != self._index or name_length != len(self._header_name):
            return
        if _slice(data, name_start, name_length) == self._header_name:
            self._header = _slice(data, start, min(int(length), GUID_BYTES)) if length >= 0 else None

    def flush(self) -> None:
        """Collect the id of the latest key or value, once its record's headers have been added."""
        header = self._header
        if header is None:
            if self._prefix_id != self._previous_id and len(self.first_indexes) <= MAX_SCHEMA_IDS:
                self._previous_id = self._prefix_id
                self.first_indexes.setdefault(int(self._prefix_id), int(self._index))
        elif header not in self._parsed_headers and len(self.first_indexes) <= MAX_SCHEMA_IDS:
            parsed_id = parse_schema_header(header)[0]
            schema_id: SchemaId = NO_SCHEMA_ID if parsed_id is None else parsed_id
            if schema_id not in self.first_indexes:
                self.first_indexes[schema_id] = int(self._index)
                self._parsed_headers.add(header)


def _slice(data: Buffer, start: int, length: int) -> bytes:
    return data[start : start + length] if isinstance(data, bytes) else bytes(data[start : start + length])


def _read_schema_id(data: bytes, position: i64) -> i64:
    prefix: i64 = 0
    for offset in range(position, position + _SCHEMA_PREFIX_SIZE):
        byte: i64 = data[offset]
        prefix = prefix << 8 | byte
    if prefix > 0x7FFFFFFF:  # mypyc would box a conditional expression
        return NO_SCHEMA_ID
    return prefix


def scan_records(
    data: Buffer,
    count: i64,
    position: i64 = 0,
    inline: bool = False,
    key_ids: SchemaIds | None = None,
    value_ids: SchemaIds | None = None,
) -> tuple[int, int, int]:
    """Validate that a batch's records are well-formed and have consecutive offset deltas from 0.

    Args:
        data: Buffer that ends with the uncompressed records of one batch.
        count: Expected number of records, from 1 to 2^31-1.
        position: Position of the first record, not negative.
        inline: Whether the caller is the event loop.
        key_ids: Receives the keys that are not null.
        value_ids: Receives the values that are not null.

    Returns:
        The min and max timestamp deltas, and the index of the first record with a null key or -1.

    Raises:
        InvalidBatch: A record is malformed. The message describes the first error.
        InlineLimitExceeded: `inline` is set and the batch has too many records or headers.
    """
    size: i64 = len(data)
    if count * _MIN_RECORD_SIZE > size - position:
        raise InvalidBatch(f"{count} records cannot fit in {size - position} bytes")
    if not isinstance(data, bytes) and size < count * _COPY_THRESHOLD_BYTES_PER_RECORD:
        data = _copy(data)
    try:
        return _scan(data, count, position, size, inline, key_ids, value_ids)
    except IndexError:
        raise InvalidBatch("record runs past the end of the batch") from None


def _scan(
    data: Buffer,
    count: i64,
    position: i64,
    size: i64,
    inline: bool,
    key_ids: SchemaIds | None,
    value_ids: SchemaIds | None,
) -> tuple[int, int, int]:
    min_timestamp_delta: i64 = 0
    max_timestamp_delta: i64 = 0
    first_null_key_index: i64 = -1
    item_count: i64 = 0
    max_inline_items: i64 = MAX_INLINE_ITEMS
    collects_ids = key_ids is not None or value_ids is not None
    for index in range(count):
        length, position = read_varint(data, position)
        end = position + length

        timestamp_delta, position = read_varlong(data, position + 1)  # skips the attributes, which Kafka ignores too
        if index == 0 or timestamp_delta < min_timestamp_delta:
            min_timestamp_delta = timestamp_delta
        if index == 0 or timestamp_delta > max_timestamp_delta:
            max_timestamp_delta = timestamp_delta

        offset_delta, position = read_varint(data, position)
        if offset_delta != index:
            raise InvalidBatch(f"record {index} has offset delta {offset_delta}")

        length, position = read_varint(data, position)
        if length >= 0:
            if key_ids is not None:
                key_ids.add(data, position, length, index)
            position += length
        elif length != -1:
            raise InvalidBatch(f"record {index} has a key of negative length")
        elif first_null_key_index < 0:
            first_null_key_index = index

        length, position = read_varint(data, position)
        if length >= 0:
            if value_ids is not None:
                value_ids.add(data, position, length, index)
            position += length
        elif length != -1:
            raise InvalidBatch(f"record {index} has a value of negative length")

        header_count, position = read_varint(data, position)
        if header_count < 0:
            raise InvalidBatch(f"record {index} has a negative header count")
        # Extrapolating from each record bounds the total, and usually decides at the first record.
        if inline and count * (1 + header_count) > max_inline_items:
            raise InlineLimitExceeded
        for _header in range(header_count):  # mypyc would box `_`
            name_length, name_start = read_varint(data, position)
            if name_length < 0:
                raise InvalidBatch(f"record {index} has a header without a key")
            length, position = read_varint(data, name_start + name_length)
            if collects_ids:
                if key_ids is not None:
                    key_ids.add_header(data, name_start, name_length, position, length, index)
                if value_ids is not None:
                    value_ids.add_header(data, name_start, name_length, position, length, index)
            if length >= 0:
                position += length
            elif length != -1:
                raise InvalidBatch(f"record {index} has a header value of negative length")
            item_count = item_count + 1 if item_count < _ITEMS_PER_GIL_RELEASE else _release_gil()

        if position != end:
            raise InvalidBatch(f"record {index} does not match its declared length")
        item_count = item_count + 1 if item_count < _ITEMS_PER_GIL_RELEASE else _release_gil()
    if position > size:
        raise InvalidBatch("record runs past the end of the batch")
    if position < size:
        raise InvalidBatch(f"{size - position} bytes follow the last record")
    if key_ids is not None:
        key_ids.flush()
    if value_ids is not None:
        value_ids.flush()
    return min_timestamp_delta, max_timestamp_delta, first_null_key_index


def _copy(data: bytearray | memoryview) -> bytes:
    """Copy a buffer without holding the GIL for long."""
    if len(data) <= _COPY_CHUNK_SIZE:
        return bytes(data) if isinstance(data, bytearray) else data.tobytes()
    copy = BytesIO()
    for start in range(0, len(data), _COPY_CHUNK_SIZE):
        copy.write(memoryview(data)[start : start + _COPY_CHUNK_SIZE])
        _release_gil()
    return copy.getvalue()


def _release_gil() -> i64:
    """Release the GIL briefly, because compiled loops are not preempted. Return 0 to reset the caller's counter."""
    time.sleep(0)  # noqa: TID251 - only releases the GIL
    return 0


def max_record_body_size(record_data: Buffer, count: i64) -> int:
    """Return the size in bytes of the largest record, excluding its length prefix.

    Args:
        record_data: Uncompressed records.

    Raises:
        InvalidBatch: A record length is invalid.
        IndexError: The data ends before the last record.
    """
    largest: i64 = 0
    position: i64 = 0
    item_count: i64 = 0
    for index in range(count):
        length, position = read_varint(record_data, position)
        if length < 0:
            raise InvalidBatch(f"record {index} has a negative length")
        largest = max(largest, length)
        position += length
        item_count = item_count + 1 if item_count < _ITEMS_PER_GIL_RELEASE else _release_gil()
    return largest
