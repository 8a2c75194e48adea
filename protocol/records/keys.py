"""Extraction of record keys and positions for log compaction. Values and headers are skipped."""

from typing import Final

from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.varint import read_varint, read_varlong

KeyedRecord = tuple[int, int, int, int, int, bytes | None, bool]
"""A record's location and key, indexed by the constants below. A NamedTuple would slow the scan by about a sixth."""
START: Final = 0  # byte position of the record
OFFSET_DELTA_START: Final = 1  # byte position of the offset delta, the first field after the timestamp delta
END: Final = 2  # byte position after the record
TIMESTAMP_DELTA: Final = 3
OFFSET_DELTA: Final = 4
KEY: Final = 5
HAS_VALUE: Final = 6


def scan_record_keys(data: bytes, record_count: int, position: int, end: int) -> list[KeyedRecord]:
    """Extract the key and position of each record. Takes about 1 microsecond per record.

    Args:
        data: Buffer that contains uncompressed records.
        record_count: Number of records.
        position: Start of the first record.
        end: End of the last record, exclusive.

    Returns:
        One KeyedRecord per record, in order.

    Raises:
        InvalidBatch: A record is malformed or the records do not exactly fill the range.
    """
    records: list[KeyedRecord] = []
    append = records.append
    try:
        for _ in range(record_count):
            start = position
            raw = data[position]
            position += 1
            if raw >= 0x80:
                byte = data[position]
                if byte < 0x80:
                    raw = raw & 0x7F | byte << 7
                    position += 1
                    record_length = (raw >> 1) ^ -(raw & 1)
                else:
                    record_length, position = read_varint(data, start)
            else:
                record_length = (raw >> 1) ^ -(raw & 1)
            next_position = position + record_length
            if record_length < 0 or next_position > end:
                raise InvalidBatch(f"invalid record size {record_length} with {end - position} bytes remaining")

            position += 1  # attributes: reserved
            raw = data[position]
            if raw < 0x80:
                timestamp_delta = (raw >> 1) ^ -(raw & 1)
                position += 1
            elif (byte := data[position + 1]) < 0x80:
                raw = raw & 0x7F | byte << 7
                timestamp_delta = (raw >> 1) ^ -(raw & 1)
                position += 2
            else:
                timestamp_delta, position = read_varlong(data, position)

            offset_delta_position = position
            raw = data[position]
            if raw < 0x80:
                offset_delta = (raw >> 1) ^ -(raw & 1)
                position += 1
            elif (byte := data[position + 1]) < 0x80:
                raw = raw & 0x7F | byte << 7
                offset_delta = (raw >> 1) ^ -(raw & 1)
                position += 2
            else:
                offset_delta, position = read_varint(data, position)

            raw = data[position]
            if raw < 0x80:
                key_length = (raw >> 1) ^ -(raw & 1)
                position += 1
            else:
                key_length, position = read_varint(data, position)
            if key_length >= 0:
                key_end = position + key_length
                key = data[position:key_end]
                position = key_end
            else:
                key = None
            # Only whether the value is null matters. A null value has length -1, and zigzag encoding puts the sign in
            # the lowest bit of the first byte.
            if position >= next_position:
                raise InvalidBatch("record ends before its value")
            raw = data[position]
            append((start, offset_delta_position, next_position, timestamp_delta, offset_delta, key, not raw & 1))
            position = next_position
    except IndexError:
        raise InvalidBatch("record runs past the end of the batch") from None
    if position != end:
        raise InvalidBatch(f"{end - position} bytes follow the last record")
    return records
