"""Structural validation of the records in a produced batch, optimized for speed.

The general path parses one record at a time. The fast path relies on records in a batch often having the same layout,
meaning the same size for every field. It takes the last parsed record as a template and treats the data after it as a
table, with one row per record and one column per byte. A strided slice, `data[position::record_size]`, extracts a whole
column in a single C call. The length fields must equal the template's, the offset deltas must match a precomputed
sequence, and the timestamp deltas must occupy as many bytes as the template's.

A row whose length fields match the template's is a well-formed record of the same size, so the next row also starts at
a record boundary. Matching rows therefore need no parsing. The general path resumes at the first mismatch.
"""

from struct import unpack
from typing import Final

from odradek.protocol.records import Buffer
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.varint import read_varint, read_varlong

RecordScan = tuple[int, int, int]
"""(min timestamp delta, max timestamp delta, index of the first null key or -1).

A NamedTuple would add about 10% to the cost of validating a small batch.
"""

_COPY_THRESHOLD_BYTES_PER_RECORD: Final = 4096
"""Records are copied to `bytes`, which is faster to index than a memoryview, if their average size is below this.

For larger records, the copy costs more time than it saves.
"""
_MIN_RECORD_SIZE: Final = 7
_MIN_RUN_LENGTH: Final = 4
"""Minimum number of consecutive records with the same layout (a run) for which the fast path is faster."""
_MAX_FAST_PATH_BACKOFF_RECORDS: Final = 256
_INT64_MIN: Final = -(1 << 63)
_INT64_MAX: Final = (1 << 63) - 1

# The expected bytes of the offset deltas 0, 1, 2, ... as zigzag varints, with one column per byte of the varint. Deltas
# below 64 take one byte, and deltas below 8192 take two. In three-byte varints, the first two bytes encode delta % 8192
# and the third byte is delta // 8192.
_ONE_BYTE_DELTA_LIMIT: Final = 64
_TWO_BYTE_DELTA_LIMIT: Final = 8192
_THREE_BYTE_DELTA_LIMIT: Final = 1 << 20
_SINGLE_BYTE_COLUMN: Final = bytes(range(0, 128, 2))
_FIRST_BYTE_COLUMN: Final = bytes(range(128, 256, 2)) * 128
_SECOND_BYTE_FINAL_COLUMN: Final = b"".join([bytes((value,)) * 64 for value in range(128)])
_SECOND_BYTE_CONTINUED_COLUMN: Final = b"".join([bytes((value,)) * 64 for value in range(128, 256)])

_CONTINUATION_BYTES: Final = bytes(range(128, 256))
_FINAL_BYTES: Final = bytes(range(128))
_EVEN_BYTES: Final = bytes(range(0, 256, 2))


def scan_records(buffer: Buffer, count: int, position: int = 0) -> RecordScan:
    """Validate that a batch's records are well-formed and have consecutive offset deltas from 0.

    Takes about 50 ns per record if the records have the same layout, otherwise about 1 microsecond.

    Args:
        buffer: Data that ends with the uncompressed records of one batch.
        count: Expected number of records, at least 1.
        position: Position of the first record.

    Returns:
        The min and max timestamp deltas, and the index of the first record with a null key or -1.

    Raises:
        InvalidBatch: A record is malformed. The message describes the first error.
    """
    size = len(buffer)
    if count * _MIN_RECORD_SIZE > size - position:
        raise InvalidBatch(f"{count} records cannot fit in {size - position} bytes")
    if count == 1:
        single = _scan_single(buffer, position, size)
        if single is not None:
            return single
    try:
        if type(buffer) is bytes:
            return _scan(buffer, count, position, size, True)
        if size - position < count * _COPY_THRESHOLD_BYTES_PER_RECORD:
            return _scan(bytes(memoryview(buffer)[position:]), count, 0, size - position, True)
        return _scan(buffer, count, position, size, False)
    except IndexError:
        raise InvalidBatch("record runs past the end of the batch") from None


def _scan_single(data: Buffer, position: int, size: int) -> RecordScan | None:
    """Validate a single record with a short key and no headers, or return None to use the general path."""
    raw = data[position]
    position += 1
    if raw >= 0x80:
        byte = data[position]
        if byte >= 0x80:
            return None
        raw = raw & 0x7F | byte << 7
        position += 1
    if raw & 1 or position + (raw >> 1) != size or data[position + 1] or data[position + 2]:
        return None  # wrong length, or a non-zero timestamp or offset delta
    raw = data[position + 3]
    position += 4
    first_null_key_index = -1
    if raw == 1:
        first_null_key_index = 0
    elif raw & 0x81:
        return None
    else:
        position += raw >> 1
    if position + 2 > size:
        return None
    raw = data[position]
    position += 1
    if raw >= 0x80:
        byte = data[position]
        if byte >= 0x80:
            return None
        raw = raw & 0x7F | byte << 7
        position += 1
    if raw & 1:
        return None
    position += raw >> 1
    if position + 1 != size or data[position]:
        return None
    return 0, 0, first_null_key_index


def _scan(data: Buffer, count: int, position: int, size: int, allow_fast_path: bool) -> RecordScan:
    index = 0
    min_timestamp_delta, max_timestamp_delta = _INT64_MAX, _INT64_MIN
    first_null_key_index = -1
    next_fast_path_index, backoff_records = 1 if allow_fast_path else count, 1
    while index < count:
        start = position
        raw = data[position]
        position += 1
        if raw >= 0x80:
            byte = data[position]
            if byte < 0x80:
                raw = raw & 0x7F | byte << 7
                position += 1
            else:
                raw, position = _to_zigzag(read_varint(data, start))
        if raw & 1:
            raise InvalidBatch(f"record {index} has a negative length")
        length_end = position
        end = position + (raw >> 1)
        if end > size:
            raise InvalidBatch(f"record {index} runs past the end of the batch")
        position += 1  # attributes: reserved, Kafka ignores them too

        raw = data[position]
        timestamp_position = position
        position += 1
        if raw < 0x80:
            timestamp_delta = (raw >> 1) ^ -(raw & 1)
        else:
            byte = data[position]
            if byte < 0x80:
                raw = raw & 0x7F | byte << 7
                position += 1
                timestamp_delta = (raw >> 1) ^ -(raw & 1)
            else:
                timestamp_delta, position = read_varlong(data, timestamp_position)
        if timestamp_delta > max_timestamp_delta:
            max_timestamp_delta = timestamp_delta
        if timestamp_delta < min_timestamp_delta:
            min_timestamp_delta = timestamp_delta

        offset_delta_position = position
        raw = data[position]
        position += 1
        if raw >= 0x80:
            byte = data[position]
            if byte < 0x80:
                raw = raw & 0x7F | byte << 7
                position += 1
            else:
                raw, position = _to_zigzag(read_varint(data, offset_delta_position))
        if raw != index << 1:
            raise InvalidBatch(f"record {index} has offset delta {(raw >> 1) ^ -(raw & 1)}")

        key_position = position
        raw = data[position]
        position += 1
        if raw >= 0x80:
            raw, position = _to_zigzag(read_varint(data, key_position))
        key_length_end = position
        if not raw & 1:
            position += raw >> 1
        elif raw == 1:
            if first_null_key_index < 0:
                first_null_key_index = index
        else:
            raise InvalidBatch(f"record {index} has a key of negative length")

        value_position = position
        raw = data[position]
        position += 1
        if raw >= 0x80:
            byte = data[position]
            if byte < 0x80:
                raw = raw & 0x7F | byte << 7
                position += 1
            else:
                raw, position = _to_zigzag(read_varint(data, value_position))
        value_length_end = position
        if not raw & 1:
            position += raw >> 1
        elif raw != 1:
            raise InvalidBatch(f"record {index} has a value of negative length")

        headers_position = position
        if data[position]:
            position = _skip_headers(data, position, end, index)
        else:
            position += 1
        if position != end:
            raise InvalidBatch(f"record {index} does not match its declared length")
        index += 1

        if index >= next_fast_path_index and index + _MIN_RUN_LENGTH <= count and data[end] == data[start]:
            length_byte_positions = [
                *range(start, length_end),
                *range(key_position, key_length_end),
                *range(value_position, value_length_end),
            ]
            if end - headers_position == 1:
                length_byte_positions.append(headers_position)
            else:
                length_byte_positions += _header_length_positions(data, headers_position)
            assert isinstance(data, bytes), "only bytes are sliced with a stride"
            row_count, run_min, run_max = _scan_uniform_run(
                data,
                end - start,
                length_byte_positions,
                timestamp_position,
                offset_delta_position,
                key_position,
                index,
                count,
            )
            if row_count:
                index += row_count
                position = end + row_count * (end - start)
                min_timestamp_delta = min(min_timestamp_delta, run_min)
                max_timestamp_delta = max(max_timestamp_delta, run_max)
                backoff_records = 1
            else:
                backoff_records = min(backoff_records * 2, _MAX_FAST_PATH_BACKOFF_RECORDS)
                next_fast_path_index = index + backoff_records
    if position != size:
        raise InvalidBatch(f"{size - position} bytes follow the last record")
    return min_timestamp_delta, max_timestamp_delta, first_null_key_index


def _scan_uniform_run(
    data: bytes,
    record_size: int,
    length_byte_positions: list[int],
    timestamp_position: int,
    offset_delta_position: int,
    offset_delta_end: int,
    index: int,
    count: int,
) -> tuple[int, int, int]:
    """Count the records after the template record that have the same layout.

    Args:
        data: The batch's uncompressed records.
        record_size: Size of the template, including its length prefix.
        length_byte_positions: Positions of the template's length bytes, which must be the same in every record.
        timestamp_position: Position of the template's timestamp delta.
        offset_delta_position: Position of the template's offset delta.
        offset_delta_end: Position after the template's offset delta.
        index: Index in the batch of the first record after the template.
        count: Number of records in the batch.

    Returns:
        (record count, min timestamp delta, max timestamp delta). The count is 0 if the run is too short.
    """
    row_count = min(count - index, (len(data) - length_byte_positions[0]) // record_size - 1)
    width = offset_delta_end - offset_delta_position
    if width == 1:
        row_count = min(row_count, _ONE_BYTE_DELTA_LIMIT - index)
    elif width == 2:
        row_count = min(row_count, _TWO_BYTE_DELTA_LIMIT - index)
    elif width == 3 and index < _THREE_BYTE_DELTA_LIMIT:
        row_count = min(row_count, _TWO_BYTE_DELTA_LIMIT - index % _TWO_BYTE_DELTA_LIMIT)
    else:
        return 0, 0, 0
    if row_count < _MIN_RUN_LENGTH:
        return 0, 0, 0

    span = (row_count + 1) * record_size
    for position in length_byte_positions:
        column = data[position : position + span : record_size]  # the template's byte, then one byte per row
        template_byte = column[:1]
        if column != template_byte * len(column):
            row_count = min(row_count, len(column) - len(column.lstrip(template_byte)) - 1)
            if row_count < _MIN_RUN_LENGTH:
                return 0, 0, 0
            span = (row_count + 1) * record_size
    for byte_index, expected in enumerate(_expected_offset_delta_columns(width, index, row_count)):
        position = offset_delta_position + byte_index + record_size
        column = data[position : position + row_count * record_size : record_size]
        if column != expected[:row_count]:
            row_count = _common_prefix_length(column, expected)
            if row_count < _MIN_RUN_LENGTH:
                return 0, 0, 0
    return _scan_timestamp_deltas(
        data, timestamp_position + record_size, offset_delta_position - timestamp_position, record_size, row_count
    )


def _scan_timestamp_deltas(
    data: bytes, position: int, width: int, record_size: int, row_count: int
) -> tuple[int, int, int]:
    """Return (row count, min delta, max delta) for the leading rows whose timestamp delta is `width` bytes long."""
    columns = [
        data[position + byte_index : position + byte_index + row_count * record_size : record_size]
        for byte_index in range(width)
    ]
    for column in columns[:-1]:
        row_count = min(row_count, len(column) - len(column.lstrip(_CONTINUATION_BYTES)))
    last_column = columns[-1]
    if not last_column.isascii():
        row_count = min(row_count, len(last_column) - len(last_column.lstrip(_FINAL_BYTES)))
    if row_count < _MIN_RUN_LENGTH:
        return 0, 0, 0
    zigzag_values: set[int]
    if width == 1:
        last_column = last_column[:row_count]
        zigzag_values = {last_column[0]} if last_column == last_column[:1] * row_count else set(last_column)
    elif width == 2:
        # Every low byte has the continuation bit set, so (high, low) pairs sort like the zigzag values.
        pairs = bytearray(2 * row_count)
        pairs[0::2] = last_column[:row_count]
        pairs[1::2] = columns[0][:row_count]
        words = unpack(f">{row_count}H", pairs)
        if not columns[0][:row_count].translate(None, _EVEN_BYTES):
            words = (min(words), max(words))  # zigzag preserves the order of non-negative deltas
        zigzag_values = {word >> 8 << 7 | word & 0x7F for word in words}
    else:
        zigzag_values = {
            _combine_varint_bytes(varint_bytes)
            for varint_bytes in set(zip(*[column[:row_count] for column in columns], strict=True))
        }
    deltas = [(raw >> 1) ^ -(raw & 1) for raw in zigzag_values]
    return row_count, min(deltas), max(deltas)


def _combine_varint_bytes(varint_bytes: tuple[int, ...]) -> int:
    raw = 0
    for byte in reversed(varint_bytes):
        raw = raw << 7 | byte & 0x7F
    if raw > 0xFFFFFFFFFFFFFFFF:
        raise InvalidBatch("varlong does not fit 64 bits")
    return raw


def _expected_offset_delta_columns(width: int, index: int, row_count: int) -> tuple[bytes, ...]:
    """Return the expected varint byte columns for consecutive offset deltas starting at `index`."""
    if width == 1:
        return (_SINGLE_BYTE_COLUMN[index : index + row_count],)
    column_start = index % _TWO_BYTE_DELTA_LIMIT
    low = _FIRST_BYTE_COLUMN[column_start : column_start + row_count]
    if width == 2:
        return low, _SECOND_BYTE_FINAL_COLUMN[column_start : column_start + row_count]
    return (
        low,
        _SECOND_BYTE_CONTINUED_COLUMN[column_start : column_start + row_count],
        bytes((index // _TWO_BYTE_DELTA_LIMIT,)) * row_count,
    )


def _common_prefix_length(left: bytes, right: bytes) -> int:
    for byte_index, (left_byte, right_byte) in enumerate(zip(left, right, strict=False)):
        if left_byte != right_byte:
            return byte_index
    return min(len(left), len(right))


def _to_zigzag(decoded: tuple[int, int]) -> tuple[int, int]:
    """Convert the value in a `read_varint` result back to zigzag form, in which the callers check varints."""
    value, position = decoded
    return (value << 1) ^ (value >> 31), position


def _skip_headers(data: Buffer, position: int, end: int, index: int) -> int:
    raw = data[position]
    position += 1
    if raw >= 0x80:
        raw, position = _to_zigzag(read_varint(data, position - 1))
    if raw & 1:
        raise InvalidBatch(f"record {index} has a negative header count")
    count = raw >> 1
    if count > end - position:
        raise InvalidBatch(f"record {index} declares more headers than it has bytes")
    for _ in range(count):
        raw = data[position]
        position += 1
        if raw >= 0x80:
            raw, position = _to_zigzag(read_varint(data, position - 1))
        if raw & 1:
            raise InvalidBatch(f"record {index} has a header without a key")
        position += raw >> 1
        raw = data[position]
        position += 1
        if raw >= 0x80:
            raw, position = _to_zigzag(read_varint(data, position - 1))
        if not raw & 1:
            position += raw >> 1
        elif raw != 1:
            raise InvalidBatch(f"record {index} has a header value of negative length")
    return position


def _header_length_positions(data: Buffer, position: int) -> list[int]:
    """Return the positions of the count and length bytes in a validated record's headers."""
    start = position
    count, position = read_varint(data, position)
    positions = [*range(start, position)]
    for _ in range(2 * count):
        start = position
        size, position = read_varint(data, position)
        positions += range(start, position)
        position += max(size, 0)
    return positions


def max_record_body_size(record_data: Buffer, count: int) -> int:
    """Return the size in bytes of the largest record, excluding its length prefix.

    Args:
        record_data: Uncompressed records already validated by scan_records.
        count: Number of records.
    """
    largest = position = 0
    for _ in range(count):
        length, position = read_varint(record_data, position)
        largest = max(largest, length)
        position += length
    return largest
