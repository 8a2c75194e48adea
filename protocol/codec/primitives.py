"""Kafka's primitive wire types, implemented with the `construct` binary parsing library.

A wire type such as `STRING` or `array(INT32)` is version-independent. It yields a construct (a parser and builder) for
each version, with compact lengths in flexible versions. Parsers check every length against the remaining input and
raise only ProtocolError or ConstructError. See KIP-482 for compact lengths and tagged fields, and KIP-893 for nullable
structs.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, Protocol

from construct import Bytes, Construct, FormatField, SizeofError, stream_read, stream_size, stream_write

from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.varint import encode_uvarint

MAX_ARRAY_LENGTH: Final = 1_000_000
"""Longer arrays are rejected before any element is read."""
UNLIMITED_ELEMENTS: Final = 2**30 - 1
"""The default limit on the elements of a message: its array elements and tagged fields, at any depth."""
BYTES_PER_ELEMENT: Final = 128
"""A limit on elements also limits the data other than records, to this many bytes per allowed element."""
MAX_TAGGED_FIELDS: Final = 10_000
MAX_STRING_BYTES: Final = 0x7FFF
"""Compact strings have the same limit as strings with an int16 length."""
MAX_UVARINT_BYTES: Final = 5
UVARINT_VALUE_MASK: Final = 0x7F


class Blob(Protocol):
    """Data that is not in memory, such as a file region. The encoder needs only its length."""

    def __len__(self) -> int:
        """Return the length in bytes."""
        ...


RecordData = bytes | bytearray | memoryview | Blob
"""Value of a records field. `serde.decode` returns it as a memoryview of the input buffer."""


def remaining_bytes(stream: Any) -> int:
    """Return the number of unread bytes in the stream."""
    size: int = stream_size(stream)
    return size - int(stream.tell())


class UVarInt(Construct):  # type: ignore[misc]  # construct is untyped
    """An unsigned varint of at most 32 bits in at most five bytes."""

    def _parse(self, stream: Any, context: Any, path: str) -> int:
        value = 0
        for index in range(MAX_UVARINT_BYTES):
            byte = int(stream_read(stream, 1, path)[0])
            value |= (byte & UVARINT_VALUE_MASK) << 7 * index
            if byte <= UVARINT_VALUE_MASK:
                if value >= 1 << 32:
                    break
                return value
        raise ProtocolError("varint longer than 32 bits")

    def _build(self, obj: int, stream: Any, context: Any, path: str) -> int:
        encoded = encode_uvarint(obj)
        stream_write(stream, encoded, len(encoded), path)
        return obj

    def _sizeof(self, context: Any, path: str) -> int:
        raise SizeofError("varints have no fixed size", path=path)


class Boolean(FormatField):  # type: ignore[misc]  # construct is untyped
    """One byte; zero is false and anything else true."""

    def __init__(self) -> None:
        super().__init__(">", "?")


UVARINT = UVarInt()
INT8_FIELD = FormatField(">", "b")
INT16_FIELD = FormatField(">", "h")
INT32_FIELD = FormatField(">", "l")


class LengthPrefixedField(Construct):  # type: ignore[misc]  # construct is untyped
    """A value prefixed by an int16 or int32 length (-1 for null) or a varint of length + 1 (0 for null)."""

    def __init__(self, length_field: Any, *, compact: bool, nullable: bool) -> None:
        super().__init__()
        self.length_field = length_field
        self.compact = compact
        self.nullable = nullable

    def read_length(self, stream: Any, path: str) -> int | None:
        """Read the length prefix, returning None for null if the field is nullable."""
        if self.compact:
            length = UVARINT._parse(stream, None, path) - 1
        else:
            length = self.length_field._parse(stream, None, path)
        if length >= 0:
            return int(length)
        if not self.nullable:
            raise ProtocolError(f"null is not allowed here: {path}")
        return None

    def write_length(self, length: int | None, stream: Any, path: str) -> None:
        """Write the length prefix. None means null and requires a nullable field."""
        if length is None:
            if not self.nullable:
                raise ValueError(f"null is not allowed here: {path}")
            length = -1
        if self.compact:
            UVARINT._build(length + 1, stream, None, path)
        else:
            self.length_field._build(length, stream, None, path)


class StringField(LengthPrefixedField):
    """A UTF-8 string."""

    def __init__(self, *, compact: bool, nullable: bool) -> None:
        super().__init__(INT16_FIELD, compact=compact, nullable=nullable)

    def _parse(self, stream: Any, context: Any, path: str) -> str | None:
        length = self.read_length(stream, path)
        if length is None:
            return None
        if length > min(MAX_STRING_BYTES, remaining_bytes(stream)):
            raise ProtocolError(f"string length {length} exceeds the limit or the remaining input: {path}")
        try:
            return str(stream_read(stream, length, path), "utf-8")
        except UnicodeDecodeError as error:
            raise ProtocolError(f"string is not UTF-8: {path}") from error

    def _build(self, obj: str | None, stream: Any, context: Any, path: str) -> str | None:
        if obj is None:
            self.write_length(None, stream, path)
            return obj
        encoded = obj.encode()
        if len(encoded) > MAX_STRING_BYTES:
            raise ValueError(f"string of {len(encoded)} bytes is too long: {path}")
        self.write_length(len(encoded), stream, path)
        stream_write(stream, encoded, len(encoded), path)
        return obj


class BytesField(LengthPrefixedField):
    """A bytes or records field. Parsing copies the records, whereas the decoders from `compiler.py` return a view."""

    def __init__(self, *, compact: bool, nullable: bool, is_records: bool = False) -> None:
        super().__init__(INT32_FIELD, compact=compact, nullable=nullable)
        self.is_records = is_records

    def _parse(self, stream: Any, context: Any, path: str) -> bytes | memoryview | None:
        length = self.read_length(stream, path)
        if length is None:
            return None
        if length > remaining_bytes(stream):
            raise ProtocolError(f"{length} bytes declared, {remaining_bytes(stream)} left: {path}")
        data = bytes(stream_read(stream, length, path))
        return memoryview(data) if self.is_records else data

    def _build(self, obj: Any, stream: Any, context: Any, path: str) -> Any:
        self.write_length(None if obj is None else len(obj), stream, path)
        if obj is not None:
            stream_write(stream, obj, len(obj), path)
        return obj


class ArrayField(LengthPrefixedField):
    """An array of elements of one type."""

    def __init__(self, element: Any, *, compact: bool, nullable: bool) -> None:
        super().__init__(INT32_FIELD, compact=compact, nullable=nullable)
        self.element = element

    def _parse(self, stream: Any, context: Any, path: str) -> list[Any] | None:
        length = self.read_length(stream, path)
        if length is None:
            return None
        if length > min(MAX_ARRAY_LENGTH, remaining_bytes(stream)):
            raise ProtocolError(f"array length {length} exceeds the limit or the remaining input: {path}")
        return [self.element._parsereport(stream, context, path) for _ in range(length)]

    def _build(self, obj: list[Any] | None, stream: Any, context: Any, path: str) -> list[Any] | None:
        self.write_length(None if obj is None else len(obj), stream, path)
        for element in obj or ():
            self.element._build(element, stream, context, path)
        return obj


class NullableStruct(Construct):  # type: ignore[misc]  # construct is untyped
    """A struct preceded by a presence byte. Null is -1, or 0 in a tagged field."""

    def __init__(self, struct: Any, *, is_tagged: bool) -> None:
        super().__init__()
        self.struct = struct
        self.is_tagged = is_tagged

    def _parse(self, stream: Any, context: Any, path: str) -> Any:
        presence = INT8_FIELD._parse(stream, context, path)
        if presence == 0 if self.is_tagged else presence < 0:
            return None
        return self.struct._parsereport(stream, context, path)

    def _build(self, obj: Any, stream: Any, context: Any, path: str) -> Any:
        null_marker = 0 if self.is_tagged else -1
        INT8_FIELD._build(null_marker if obj is None else 1, stream, context, path)
        if obj is not None:
            self.struct._build(obj, stream, context, path)
        return obj


@dataclass(frozen=True, slots=True)
class TaggedField:
    """The definition of a tagged field."""

    tag: int
    name: str
    subcon: Any
    make_default: Callable[[], Any]


class TaggedSection(Construct):  # type: ignore[misc]  # construct is untyped
    """The tagged fields at the end of a flexible struct. Unknown tags are skipped."""

    def __init__(self, fields: Iterable[TaggedField]) -> None:
        super().__init__()
        self.fields = tuple(sorted(fields, key=lambda field: field.tag))
        self.by_tag = {field.tag: field for field in self.fields}
        assert len(self.by_tag) == len(self.fields), "tag numbers are unique"

    def _parse(self, stream: Any, context: Any, path: str) -> dict[str, Any]:
        count = UVARINT._parse(stream, context, path)
        if count > MAX_TAGGED_FIELDS:
            raise ProtocolError(f"too many tagged fields ({count}): {path}")
        values = {field.name: field.make_default() for field in self.fields}
        previous_tag = -1
        for _ in range(count):
            previous_tag = self._parse_field(values, previous_tag, stream, context, path)
        return values

    def _parse_field(self, values: dict[str, Any], previous_tag: int, stream: Any, context: Any, path: str) -> int:
        tag = int(UVARINT._parse(stream, context, path))
        if tag <= previous_tag:
            raise ProtocolError(f"tagged fields are out of order: tag {tag} follows tag {previous_tag}: {path}")
        size = UVARINT._parse(stream, context, path)
        if size > remaining_bytes(stream):
            raise ProtocolError(f"tag {tag} declares {size} bytes, but only {remaining_bytes(stream)} remain: {path}")
        end = stream.tell() + size
        field = self.by_tag.get(tag)
        if field is None:
            stream_read(stream, size, path)
        else:
            values[field.name] = field.subcon._parsereport(stream, context, path)
        if stream.tell() != end:
            raise ProtocolError(f"tag {tag} does not match its declared size of {size} bytes: {path}")
        return tag

    def _build(self, obj: dict[str, Any], stream: Any, context: Any, path: str) -> dict[str, Any]:
        non_default_fields = [
            (field.tag, payload) for field in self.fields if (payload := self._encode_payload(field, obj)) is not None
        ]
        UVARINT._build(len(non_default_fields), stream, context, path)
        for tag, payload in non_default_fields:
            UVARINT._build(tag, stream, context, path)
            UVARINT._build(len(payload), stream, context, path)
            stream_write(stream, payload, len(payload), path)
        return obj

    @staticmethod
    def _encode_payload(field: TaggedField, values: dict[str, Any]) -> bytes | None:
        """Encode a tagged field's value, or return None if it equals the default and is omitted."""
        value, default = values[field.name], field.make_default()
        if value is None or default is None:
            return None if value is default else bytes(field.subcon.build(value))
        payload = bytes(field.subcon.build(value))
        return None if payload == field.subcon.build(default) else payload


@dataclass(frozen=True, slots=True)
class WireType:
    """A version-independent field type. `make_construct(flexible, nullable)` returns its construct for one version."""

    name: str
    default: Any
    make_construct: Callable[[bool, bool], Any]


@dataclass(frozen=True, slots=True)
class ArrayType:
    """An array of a wire type or of a message struct."""

    element: Any


def array(element: Any) -> ArrayType:
    """Declare an array of a wire type or of a message struct.

    Args:
        element: A WireType or a class declared with @message.

    Returns:
        The array type, to be passed to `field`.
    """
    return ArrayType(element)


def _fixed_size_type(name: str, default: Any, subcon: Any) -> WireType:
    return WireType(name, default, lambda flexible, nullable: subcon)


BOOL = _fixed_size_type("bool", False, Boolean())
INT8 = _fixed_size_type("int8", 0, INT8_FIELD)
INT16 = _fixed_size_type("int16", 0, INT16_FIELD)
INT32 = _fixed_size_type("int32", 0, INT32_FIELD)
INT64 = _fixed_size_type("int64", 0, FormatField(">", "q"))
UINT16 = _fixed_size_type("uint16", 0, FormatField(">", "H"))
UINT32 = _fixed_size_type("uint32", 0, FormatField(">", "L"))
FLOAT64 = _fixed_size_type("float64", 0.0, FormatField(">", "d"))
UUID = _fixed_size_type("uuid", bytes(16), Bytes(16))
STRING = WireType("string", "", lambda flexible, nullable: StringField(compact=flexible, nullable=nullable))
BYTES = WireType("bytes", b"", lambda flexible, nullable: BytesField(compact=flexible, nullable=nullable))
RECORDS = WireType(
    "records", b"", lambda flexible, nullable: BytesField(compact=flexible, nullable=nullable, is_records=True)
)
