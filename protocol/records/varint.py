"""Zigzag varints as used in records, and the fixed-size integers of batch headers.

The readers use mypyc's `i64`, which is a machine integer when compiled and an ordinary `int` otherwise. No intermediate
value leaves the int64 range, so both builds return the same results.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from odradek.protocol.records import Buffer
from odradek.protocol.records.errors import InvalidBatch

if TYPE_CHECKING:
    from mypy_extensions import i64

MAX_VARINT_SIZE: Final = 5
SINGLE_BYTES: Final = [bytes([value]) for value in range(256)]


def read_varint(buffer: Buffer, position: i64) -> tuple[i64, i64]:
    """Read a signed 32-bit varint.

    Args:
        buffer: The data. Compiled code reads `bytes` about ten times faster than other buffers.
        position: Position of the varint. Must not be negative, which would index from the end.

    Returns:
        (value, next position).

    Raises:
        InvalidBatch: The varint exceeds 32 bits or 5 bytes.
        IndexError: The buffer ends inside the varint.
    """
    if isinstance(buffer, bytes):
        first: i64 = buffer[position]
        if first < 0x80:
            return (first >> 1) ^ -(first & 1), position + 1
        second: i64 = buffer[position + 1]
        if second < 0x80:
            return ((first & 0x7F) >> 1 | second << 6) ^ -(first & 1), position + 2
    value, end = read_varlong(buffer, position)
    if end - position > MAX_VARINT_SIZE or value < -0x80000000 or value > 0x7FFFFFFF:
        raise InvalidBatch("varint does not fit 32 bits")
    return value, end


def read_varlong(buffer: Buffer, position: i64) -> tuple[i64, i64]:
    """Read a signed 64-bit varint.

    Args:
        buffer: The data. Compiled code reads `bytes` about ten times faster than other buffers.
        position: Position of the varint. Must not be negative, which would index from the end.

    Returns:
        (value, next position).

    Raises:
        InvalidBatch: The varint exceeds 64 bits or 10 bytes.
        IndexError: The buffer ends inside the varint.
    """
    # The sign is split off first, so that the other 63 bits fit a signed integer.
    byte = read_byte(buffer, position)
    sign: i64 = -(byte & 1)
    magnitude: i64 = (byte & 0x7F) >> 1
    shift: i64 = 6
    while byte >= 0x80:
        position += 1
        byte = read_byte(buffer, position)
        if shift == 62 and byte > 1:
            raise InvalidBatch("varint does not fit 64 bits")
        magnitude |= (byte & 0x7F) << shift
        shift += 7
    return magnitude ^ sign, position + 1


def read_byte(buffer: Buffer, position: i64) -> i64:
    """Read an unsigned byte, or raise IndexError."""
    if isinstance(buffer, bytes):
        return buffer[position]  # compiles to a bounds check and a load
    return buffer[position]


def read_int32(data: bytes, position: i64) -> i64:
    """Read a big-endian int32. When compiled, this is about ten times faster than `struct`.

    Args:
        position: Position of the first byte, not negative.

    Raises:
        IndexError: The buffer ends inside the integer.
    """
    first: i64 = data[position]
    second: i64 = data[position + 1]
    third: i64 = data[position + 2]
    fourth: i64 = data[position + 3]
    return ((first ^ 0x80) << 24 | second << 16 | third << 8 | fourth) - 0x80000000


def read_int64(data: bytes, position: i64) -> i64:
    """Read a big-endian int64. See `read_int32` for the arguments."""
    return read_int32(data, position) * 0x100000000 + (read_int32(data, position + 4) & 0xFFFFFFFF)


def encode_varint(value: int) -> bytes:
    """Encode a value of up to 64 bits in zigzag form.

    Args:
        value: A signed integer in the int64 range.

    Returns:
        The varint, 1 to 10 bytes long.
    """
    return encode_uvarint((value << 1) ^ (value >> 63))


def encode_uvarint(value: int) -> bytes:
    """Encode an unsigned varint.

    Args:
        value: A non-negative integer.

    Returns:
        The varint, with seven bits per byte and the least significant bits first.
    """
    prefix = b""
    while value >= 0x80:
        prefix = prefix + SINGLE_BYTES[value & 0x7F | 0x80]
        value >>= 7
    return prefix + SINGLE_BYTES[value] if len(prefix) else SINGLE_BYTES[value]
