"""The functions that the generated decoders call for integers, tagged fields and errors."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

from odradek.protocol.codec.primitives import MAX_STRING_BYTES, MAX_TAGGED_FIELDS, UVARINT_VALUE_MASK
from odradek.protocol.errors import MessageTooLarge, ProtocolError
from odradek.protocol.records.varint import read_byte

if TYPE_CHECKING:
    from mypy_extensions import i64


def read_string(buffer: Any, position: i64, size: i64) -> str:
    """Decode `size` bytes as UTF-8."""
    if isinstance(buffer, bytes):
        return buffer[position : position + size].decode()
    return str(buffer[position : position + size], "utf-8")


def read_integer(buffer: Any, position: i64, size: i64) -> i64:
    """Read a signed big-endian integer of `size` bytes, or raise IndexError."""
    value: i64 = (read_byte(buffer, position) ^ 0x80) - 0x80  # sign extension
    for index in range(position + 1, position + size):
        value = value * 256 + read_byte(buffer, index)
    return value


def read_uvarint(buffer: Any, position: i64) -> tuple[i64, i64]:
    """Read an unsigned 32-bit varint.

    Returns:
        (value, next position).

    Raises:
        ProtocolError: The value exceeds 32 bits.
        IndexError: The buffer ends inside the varint.
    """
    value: i64 = 0
    shift: i64 = 0
    while shift < 32:
        byte = read_byte(buffer, position)
        position += 1
        value |= (byte & UVARINT_VALUE_MASK) << shift
        if byte <= UVARINT_VALUE_MASK and value < 1 << 32:
            return value, position
        shift += 7
    raise ProtocolError("varint longer than 32 bits")


def read_string_length(buffer: Any, position: i64) -> tuple[i64, i64]:
    """Read a compact string's varint prefix and check it against MAX_STRING_BYTES.

    Returns:
        (string length + 1, next position).
    """
    length, position = read_uvarint(buffer, position)
    if length > MAX_STRING_BYTES + 1:
        raise ProtocolError(f"string of {length - 1} bytes is too long")
    return length, position


def read_tags(buffer: Any, position: i64, end: i64) -> tuple[list[tuple[i64, i64, i64]], i64]:
    """Locate tagged fields without decoding them.

    Args:
        position: Position of the tagged field count.
        end: End position of the message, exclusive.

    Returns:
        A list of (tag, payload start, payload end), and the position after the last field.

    Raises:
        ProtocolError: There are too many fields, the tags are not ascending, or a field extends past `end`.
        IndexError: The buffer ends inside a varint.
    """
    count, position = read_uvarint(buffer, position)
    if count > MAX_TAGGED_FIELDS:
        raise ProtocolError(f"too many tagged fields: {count}")
    fields = []
    previous_tag: i64 = -1
    for _ in range(count):
        tag, position = read_uvarint(buffer, position)
        size, position = read_uvarint(buffer, position)
        if tag <= previous_tag:
            raise ProtocolError(f"tagged fields are out of order: tag {tag} follows tag {previous_tag}")
        if size > end - position:
            raise ProtocolError(f"tag {tag} declares {size} bytes, but only {end - position} remain")
        fields.append((tag, position, position + size))
        position += size
        previous_tag = tag
    return fields, position


def charge(budget: i64, count: i64) -> i64:
    """Return what is left of a budget after `count` elements, or raise MessageTooLarge."""
    if count > budget:
        raise MessageTooLarge("too many elements")
    return budget - count


def reject(reason: str) -> NoReturn:
    """Raise ProtocolError. A call compiles to much less code than a `raise` statement."""
    raise ProtocolError(reason)


def reject_array(length: i64, bytes_left: i64, budget: i64) -> NoReturn:
    """Raise MessageTooLarge if a plausible array length has made the budget negative, otherwise ProtocolError."""
    if budget < 0 and length <= bytes_left:
        raise MessageTooLarge("too many elements")
    raise ProtocolError(f"invalid array length {length}, {bytes_left} bytes left")
