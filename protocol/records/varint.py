"""Zigzag varints as used in records. Performance-critical callers decode one-byte varints inline."""

from typing import Final

from odradek.protocol.records import Buffer
from odradek.protocol.records.errors import InvalidBatch

MAX_VARINT_SIZE: Final = 5
MAX_VARLONG_SIZE: Final = 10


def read_varint(buffer: Buffer, position: int) -> tuple[int, int]:
    """Read a signed 32-bit varint at `position`.

    Returns:
        (value, next position).

    Raises:
        InvalidBatch: The value exceeds 32 bits.
        IndexError: The buffer ends inside the varint.
    """
    raw, position = _read_unsigned(buffer, position, MAX_VARINT_SIZE)
    if raw > 0xFFFFFFFF:
        raise InvalidBatch("varint does not fit 32 bits")
    return (raw >> 1) ^ -(raw & 1), position


def read_varlong(buffer: Buffer, position: int) -> tuple[int, int]:
    """Read a signed 64-bit varint at `position`.

    Returns:
        (value, next position).

    Raises:
        InvalidBatch: The value exceeds 64 bits.
        IndexError: The buffer ends inside the varint.
    """
    raw, position = _read_unsigned(buffer, position, MAX_VARLONG_SIZE)
    if raw > 0xFFFFFFFFFFFFFFFF:
        raise InvalidBatch("varlong does not fit 64 bits")
    return (raw >> 1) ^ -(raw & 1), position


def _read_unsigned(buffer: Buffer, position: int, max_size: int) -> tuple[int, int]:
    value = shift = 0
    for _ in range(max_size):
        byte = buffer[position]
        position += 1
        if byte < 0x80:
            return value | byte << shift, position
        value |= (byte & 0x7F) << shift
        shift += 7
    raise InvalidBatch(f"variable-length integer is longer than {max_size} bytes")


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
    if value < 0x80:
        return _ONE_BYTE[value]
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


_ONE_BYTE: Final = tuple(bytes((value,)) for value in range(0x80))
