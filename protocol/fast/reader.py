"""Reads Kafka's primitive types for request headers and the specialised Produce and Fetch codecs.

The limits and errors are those of the declared codec (`protocol/codec/primitives.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from odradek.protocol.codec.primitives import BYTES_PER_ELEMENT, MAX_ARRAY_LENGTH, MAX_STRING_BYTES, offer_gil
from odradek.protocol.codec.reader import read_tags
from odradek.protocol.errors import MessageTooLarge, ProtocolError

if TYPE_CHECKING:
    from mypy_extensions import i64

UUID_SIZE: Final = 16
_MAX_FREE_STRING_BYTES: Final = 255
"""Longer strings, which cannot be topic names, count as several elements."""
_WINDOW_BYTES: Final = 448
"""Small enough for Python's small object allocator."""


class Reader:
    """Reads the fields of a message in order. Every method raises ProtocolError if the data is malformed.

    Compiled code indexes `bytes` much faster than a memoryview, but a Produce frame is too large to copy. Fields are
    therefore read from a window, a small copy of the frame at the current position.

    Args:
        position: Position of the first field.
        is_flexible: Whether the version has compact lengths and tagged fields (KIP-482).
        max_elements: Limit on array elements and tagged fields, above which MessageTooLarge is raised.
    """

    __slots__ = (
        "_elements_left",
        "_frame",
        "_size",
        "_window",
        "_window_count",
        "_window_start",
        "is_flexible",
        "position",
    )

    def __init__(self, frame: memoryview, position: int, is_flexible: bool, max_elements: int) -> None:
        self._elements_left = max_elements
        self._frame = frame
        self._size = len(frame)
        self._window = frame.tobytes() if self._size <= _WINDOW_BYTES else b""
        self._window_start = 0
        self._window_count = 0
        self.position = position
        self.is_flexible = is_flexible

    def _advance(self, size: int) -> int:
        """Consume `size` bytes and return their index in the window, which this call may replace."""
        start = self.position
        self.position = start + size
        index = start - self._window_start
        if index + size <= len(self._window):
            return index
        if self.position > self._size:
            raise ProtocolError("truncated request")
        self._window = self._frame[start : start + max(size, _WINDOW_BYTES)].tobytes()
        self._window_start = start
        self._window_count += 1
        if not self._window_count & 63:  # a large request is decoded in an executor
            offer_gil()
        return 0

    def _charge(self, count: int) -> None:
        self._elements_left -= count
        if self._elements_left < 0:
            raise MessageTooLarge("too many elements")

    def _integer(self, size: i64) -> int:
        index: i64 = self._advance(size)
        window, end = self._window, index + size
        value: i64 = -1 if window[index] >= 0x80 else 0  # sign extension
        while index < end:
            value = value * 256 + window[index]
            index += 1
        return value

    def int8(self) -> int:
        """Read a signed byte."""
        return self._integer(1)

    def int16(self) -> int:
        """Read a signed 16-bit integer."""
        return self._integer(2)

    def int32(self) -> int:
        """Read a signed 32-bit integer."""
        return self._integer(4)

    def int64(self) -> int:
        """Read a signed 64-bit integer."""
        return self._integer(8)

    def uvarint(self) -> int:
        """Read an unsigned varint of at most 32 bits."""
        value = 0
        for shift in range(0, 35, 7):
            index = self._advance(1)
            byte = self._window[index]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                if value >> 32:
                    break
                return value
        raise ProtocolError("varint longer than 32 bits")

    def raw(self, size: int) -> bytes:
        """Read `size` bytes that have no length prefix, such as a UUID."""
        index = self._advance(size)
        return self._window[index : index + size]

    def nullable_string(self) -> str | None:
        """Read a UTF-8 string, or None for null."""
        size = self.uvarint() - 1 if self.is_flexible else self.int16()
        if size < 0:
            return None
        if size > MAX_STRING_BYTES:
            raise ProtocolError(f"string length {size} exceeds the limit")
        if size > _MAX_FREE_STRING_BYTES:
            self._charge(size // BYTES_PER_ELEMENT)
        try:
            return self.raw(size).decode()
        except UnicodeDecodeError as error:
            raise ProtocolError("string is not UTF-8") from error

    def string(self) -> str:
        """Read a UTF-8 string that must not be null."""
        value = self.nullable_string()
        if value is None:
            raise ProtocolError("string must not be null")
        return value

    def array_length(self) -> int:
        """Read the element count of an array that must not be null."""
        length = self.uvarint() - 1 if self.is_flexible else self.int32()
        if length <= self._size - self.position:
            self._charge(length)
        if not 0 <= length <= min(MAX_ARRAY_LENGTH, self._size - self.position):
            raise ProtocolError(f"invalid array length {length}")
        return length

    def records(self) -> memoryview | None:
        """Read a records field as a view of the frame, or None for null."""
        size = self.uvarint() - 1 if self.is_flexible else self.int32()
        if size < 0:
            return None
        start = self.position
        self.position = start + size
        if self.position > self._size:
            raise ProtocolError("truncated request")
        return self._frame[start : self.position]

    def skip_tags(self) -> bool:
        """Skip the tagged fields that end a struct in a flexible version, and return whether there were any."""
        if not self.is_flexible:
            return False
        self.position += 1
        if self.position <= self._size and not self._frame[self.position - 1]:  # not worth moving the window
            return False
        try:
            fields, self.position = read_tags(self._frame, self.position - 1, self._size)
        except IndexError as error:
            raise ProtocolError("truncated request") from error
        self._charge(len(fields))
        return bool(fields)
