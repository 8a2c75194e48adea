"""Structural validation of the records in a produced batch, optimized for speed.

The general path parses one record at a time. The fast path exploits the fact that records in a batch often have the
same layout. It takes the last parsed record as a template, treats the data after it as a table with one record per row,
and checks whole columns with strided slices, each a single C call. Length bytes must equal the template's, offset
deltas must match a precomputed sequence, and timestamp deltas must have the same width.

If all columns match for n rows, then by induction each of those records ends exactly where the next begins, which is
all that parsing would establish. The general path resumes at the first mismatch.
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
"""Bytes are faster to index than a memoryview, but above this average record size copying costs more."""
_MIN_RECORD_SIZE: Final = 7
_MIN_RUN_LENGTH: Final = 4
"""Minimum number of consecutive records with the same layout (a run) for which the fast path is faster."""
_MAX_FAST_PATH_BACKOFF_RECORDS: Final = 256
_INT64_MIN: Final = -(1 << 63)
_INT64_MAX: Final = (1 << 63) - 1

# The expected bytes of the offset deltas 0, 1, 2, ... as zigzag varints, with one column per byte of the varint. Deltas
# below 64 take one byte, and deltas below 8192 take two. In three-byte varints, the first two bytes repeat every 8192
# deltas, and the third byte increases by one each time they do.
_ONE_BYTE_LIMIT: Final = 64
_PERIOD: Final = 8192
_THREE_BYTE_LIMIT: Final = 1 << 20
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
    first_null_key = -1
    if raw == 1:
        first_null_key = 0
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
    return 0, 0, first_null_key


def _scan(data: Buffer, count: int, position: int, size: int, allow_strided: bool) -> RecordScan:
    index = 0
    min_delta, max_delta = _INT64_MAX, _INT64_MIN
    first_null_key = -1
    next_attempt_index, backoff = 1 if allow_strided else count, 1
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
            delta = (raw >> 1) ^ -(raw & 1)
        else:
            byte = data[position]
            if byte < 0x80:
                raw = raw & 0x7F | byte << 7
                position += 1
                delta = (raw >> 1) ^ -(raw & 1)
            else:
                delta, position = read_varlong(data, timestamp_position)
        if delta > max_delta:
            max_delta = delta
        if delta < min_delta:
            min_delta = delta

        offset_position = position
        raw = data[position]
        position += 1
        if raw >= 0x80:
            byte = data[position]
            if byte < 0x80:
                raw = raw & 0x7F | byte << 7
                position += 1
            else:
                raw, position = _to_zigzag(read_varint(data, offset_position))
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
            if first_null_key < 0:
                first_null_key = index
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

        if index >= next_attempt_index and index + _MIN_RUN_LENGTH <= count and data[end] == data[start]:
            columns = [
                *range(start, length_end),
                *range(key_position, key_length_end),
                *range(value_position, value_length_end),
            ]
            if end - headers_position == 1:
                columns.append(headers_position)
            else:
                columns += _header_length_positions(data, headers_position)
            assert isinstance(data, bytes), "only bytes are sliced with a stride"
            rows, run_min, run_max = _scan_uniform_run(
                data, end - start, columns, timestamp_position, offset_position, key_position, index, count
            )
            if rows:
                index += rows
                position = end + rows * (end - start)
                min_delta = min(min_delta, run_min)
                max_delta = max(max_delta, run_max)
                backoff = 1
            else:
                backoff = min(backoff * 2, _MAX_FAST_PATH_BACKOFF_RECORDS)
                next_attempt_index = index + backoff
    if position != size:
        raise InvalidBatch(f"{size - position} bytes follow the last record")
    return min_delta, max_delta, first_null_key


def _scan_uniform_run(
    data: bytes,
    stride: int,
    columns: list[int],
    timestamp_position: int,
    offset_position: int,
    offset_end: int,
    index: int,
    count: int,
) -> tuple[int, int, int]:
    """Count the records after the template record that have the same layout.

    All positions refer to the template. `columns` lists those whose bytes must be equal in every record.

    Returns:
        (record count, min timestamp delta, max timestamp delta). The count is 0 if the run is too short.
    """
    rows = min(count - index, (len(data) - columns[0]) // stride - 1)
    width = offset_end - offset_position
    if width == 1:
        rows = min(rows, _ONE_BYTE_LIMIT - index)
    elif width == 2:
        rows = min(rows, _PERIOD - index)
    elif width == 3 and index < _THREE_BYTE_LIMIT:
        rows = min(rows, _PERIOD - index % _PERIOD)
    else:
        return 0, 0, 0
    if rows < _MIN_RUN_LENGTH:
        return 0, 0, 0

    span = (rows + 1) * stride
    for position in columns:
        column = data[position : position + span : stride]  # the template's byte, then one byte per row
        template_byte = column[:1]
        if column != template_byte * len(column):
            rows = min(rows, len(column) - len(column.lstrip(template_byte)) - 1)
            if rows < _MIN_RUN_LENGTH:
                return 0, 0, 0
            span = (rows + 1) * stride
    for byte_index, expected in enumerate(_offset_columns(width, index, rows)):
        position = offset_position + byte_index + stride
        column = data[position : position + rows * stride : stride]
        if column != expected[:rows]:
            rows = _common_prefix_length(column, expected)
            if rows < _MIN_RUN_LENGTH:
                return 0, 0, 0
    return _scan_timestamp_deltas(data, timestamp_position + stride, offset_position - timestamp_position, stride, rows)


def _scan_timestamp_deltas(data: bytes, position: int, width: int, stride: int, rows: int) -> tuple[int, int, int]:
    """Return (count, min, max) for the leading rows whose timestamp delta has the expected width."""
    columns = [
        data[position + byte_index : position + byte_index + rows * stride : stride] for byte_index in range(width)
    ]
    for column in columns[:-1]:
        rows = min(rows, len(column) - len(column.lstrip(_CONTINUATION_BYTES)))
    last = columns[-1]
    if not last.isascii():
        rows = min(rows, len(last) - len(last.lstrip(_FINAL_BYTES)))
    if rows < _MIN_RUN_LENGTH:
        return 0, 0, 0
    zigzag_values: set[int]
    if width == 1:
        last = last[:rows]
        zigzag_values = {last[0]} if last == last[:1] * rows else set(last)
    elif width == 2:
        # Every low byte has the continuation bit set, so (high, low) pairs sort like the zigzag values.
        pairs = bytearray(2 * rows)
        pairs[0::2] = last[:rows]
        pairs[1::2] = columns[0][:rows]
        words = unpack(f">{rows}H", pairs)
        if not columns[0][:rows].translate(None, _EVEN_BYTES):
            words = (min(words), max(words))  # zigzag preserves the order of non-negative deltas
        zigzag_values = {word >> 8 << 7 | word & 0x7F for word in words}
    else:
        zigzag_values = {
            _combine_varint_bytes(digits) for digits in set(zip(*[column[:rows] for column in columns], strict=True))
        }
    deltas = [(raw >> 1) ^ -(raw & 1) for raw in zigzag_values]
    return rows, min(deltas), max(deltas)


def _combine_varint_bytes(digits: tuple[int, ...]) -> int:
    raw = 0
    for digit in reversed(digits):
        raw = raw << 7 | digit & 0x7F
    if raw > 0xFFFFFFFFFFFFFFFF:
        raise InvalidBatch("varlong does not fit 64 bits")
    return raw


def _offset_columns(width: int, index: int, rows: int) -> tuple[bytes, ...]:
    """Return the expected varint byte columns for consecutive offset deltas starting at `index`."""
    if width == 1:
        return (_SINGLE_BYTE_COLUMN[index : index + rows],)
    phase = index % _PERIOD
    low = _FIRST_BYTE_COLUMN[phase : phase + rows]
    if width == 2:
        return low, _SECOND_BYTE_FINAL_COLUMN[phase : phase + rows]
    return low, _SECOND_BYTE_CONTINUED_COLUMN[phase : phase + rows], bytes((index // _PERIOD,)) * rows


def _common_prefix_length(left: bytes, right: bytes) -> int:
    for byte_index, (left_byte, right_byte) in enumerate(zip(left, right, strict=False)):
        if left_byte != right_byte:
            return byte_index
    return min(len(left), len(right))


def _to_zigzag(decoded: tuple[int, int]) -> tuple[int, int]:
    """Convert a decoded value back to zigzag form, so that long and short varints share the same checks."""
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
