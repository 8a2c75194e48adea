"""Lazy decoding of stored records with native integers. Keys, values and headers are copied only on request."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, final

from odradek.protocol.records.batch import LOG_APPEND_TIME_BIT, BatchHeader
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.varint import read_varint, read_varlong

if TYPE_CHECKING:
    from mypy_extensions import i64

Headers = tuple[tuple[str, bytes | None], ...]
RecordFields = tuple[int, int, bytes | None, bytes | None, Headers]
"""The fields of a `Record`, in its order."""


@final
class RecordView:
    """The deltas and field positions of one record. Everything but the headers is validated on construction.

    Args:
        data: Buffer that contains uncompressed records.
        position: Start of the record, not negative.
        limit: End of the batch's records, at most the size of `data`.

    Raises:
        InvalidBatch: The record is malformed.
    """

    def __init__(self, data: bytes, position: i64, limit: i64) -> None:
        self.start = position
        try:
            body_size, position = read_varint(data, position)
            end = position + body_size
            if body_size < 0 or end > limit:
                raise InvalidBatch(f"invalid record size {body_size} with {limit - position} bytes remaining")
            timestamp_delta, offset_delta_start = read_varlong(data, position + 1)  # skips the reserved attributes
            offset_delta, position = read_varint(data, offset_delta_start)
            key_start, key_end = _locate_field(data, position, end)
            value_start, value_end = _locate_field(data, key_end, end)
        except IndexError:
            raise InvalidBatch("record runs past the end of the batch") from None
        self.data = data
        self.body_size = body_size  # excludes the length prefix
        self.offset_delta_start = offset_delta_start
        self.end = end
        # The deltas are not native integers, so that adding a base offset or timestamp cannot wrap around.
        self.timestamp_delta: int = timestamp_delta
        self.offset_delta: int = offset_delta
        self.is_tombstone = value_start < 0
        self._key_start, self._key_end = key_start, key_end
        self._value_start, self._value_end = value_start, value_end

    def has_key(self) -> bool:
        """Return whether the key is not null."""
        return self._key_start >= 0

    def key(self) -> bytes | None:
        """Return a copy of the key."""
        return _copy_field(self.data, self._key_start, self._key_end)

    def value(self) -> bytes | None:
        """Return a copy of the value."""
        return _copy_field(self.data, self._value_start, self._value_end)

    def fields(self, header: BatchHeader, omit_headers: bool = False) -> RecordFields:
        """Decode the whole record, given the header of its batch. See `headers` for `omit_headers` and the errors."""
        has_append_time = header.attributes & LOG_APPEND_TIME_BIT
        timestamp = header.max_timestamp if has_append_time else header.base_timestamp + self.timestamp_delta
        return header.base_offset + self.offset_delta, timestamp, self.key(), self.value(), self.headers(omit_headers)

    def encoded_headers(self) -> bytes:
        """Return a copy of the header section, without validating it."""
        return self.data[int(self._value_end) : int(self.end)]

    def headers(self, validate_only: bool = False, max_count: int = -1) -> Headers:
        """Decode the headers.

        Args:
            validate_only: Return no headers. A header of two bytes would otherwise take 70 bytes of memory.
            max_count: Stop after this many headers, without validating the rest. -1 means no limit.

        Raises:
            InvalidBatch: The headers are malformed or do not exactly fill the rest of the record.
        """
        data, end = self.data, self.end
        headers: list[tuple[str, bytes | None]] = []
        try:
            count, position = read_varint(data, self._value_end)
            if not 0 <= count <= end - position:
                raise InvalidBatch(f"record declares {count} headers in {end - position} bytes")
            for _ in range(count):
                name_start, name_end = _locate_field(data, position, end)
                if name_start < 0:
                    raise InvalidBatch("record header has no key")
                start, position = _locate_field(data, name_end, end)
                if not validate_only:
                    if len(headers) == max_count:
                        return tuple(headers)
                    name = data[int(name_start) : int(name_end)].decode("utf-8", "surrogateescape")
                    headers.append((name, _copy_field(data, start, position)))
        except IndexError:
            raise InvalidBatch("record runs past the end of the batch") from None
        if position != end:
            raise InvalidBatch(f"record size differs from its declared length by {end - position} bytes")
        return tuple(headers)


def _locate_field(data: bytes, position: i64, end: i64) -> tuple[i64, i64]:
    """Return the start and end of a length-prefixed field. The start is -1 if the field is null."""
    size, position = read_varint(data, position)
    if size < -1 or position > end or position + size > end:
        raise InvalidBatch(f"invalid field size {size} with {end - position} bytes remaining in the record")
    if size < 0:
        return size, position
    return position, position + size


def _copy_field(data: bytes, start: int, end: int) -> bytes | None:
    return None if start < 0 else data[start:end]


def view_records(data: bytes, record_count: i64, position: i64, end: i64) -> Iterator[RecordView]:
    """Iterate over the records of a batch. Do not collect them: a small compressed batch can hold millions.

    Args:
        data: Buffer that contains uncompressed records.
        position: Start of the first record.
        end: End of the last record, exclusive.

    Yields:
        One view per record, in order.

    Raises:
        InvalidBatch: A record is malformed or the records do not exactly fill the range.
    """
    for _ in range(record_count):
        record = RecordView(data, position, end)
        yield record
        position = record.end
    if position != end:
        raise InvalidBatch(f"{end - position} bytes follow the last record")
