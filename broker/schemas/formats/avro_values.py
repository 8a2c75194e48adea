"""Converts Avro data to the JSON values that docs/reference/schema-formats.md describes.

This module drives fastavro's binary decoder. Its `schemaless_reader` does not report the branch of every
union, accepts negative indexes, and overflows the C stack on deeply nested data.
"""

import json
import math
import struct
from collections.abc import Callable
from decimal import Decimal
from io import BytesIO
from typing import Any

from avro.schema import Schema
from fastavro.io.binary_decoder import BinaryDecoder

from odradek.broker.schemas.formats.avro_types import (
    DECIMALS,
    EPOCH,
    MILLISECOND,
    TIME_UNITS,
    get_type_name,
    is_decimal,
)
from odradek.broker.schemas.formats.avro_writer import Converters
from odradek.broker.schemas.formats.model import InvalidValue

# Nulls and records occupy no bytes, so a short payload can declare any number of them.
_MAX_VALUES_PER_BYTE, _MAX_EXTRA_VALUES = 16, 10_000
_DECIMAL_LIMIT = 10**DECIMALS.prec


def _find_wrapped_branch(union: Any, value: Any) -> int | None:
    """Return the index of the branch that a value such as `{"string": "a"}` names."""
    if isinstance(value, dict) and len(value) == 1:
        return next((index for index, branch in enumerate(union.schemas) if get_type_name(branch) in value), None)
    return None


class ValueReader:
    """Converts payloads to JSON values, with one function for each type of the schema. Not thread-safe."""

    def __init__(self, schema: Schema) -> None:
        self._schema = schema
        self._stream = BytesIO()
        self._decoder: Any = BinaryDecoder(self._stream)  # type: ignore[no-untyped-call]
        self._remaining_values = 0
        self._converters = Converters()
        self._record_readers: dict[int, Callable[[], Any]] = {}  # by the identity of the type, which may be recursive
        self._incomplete_records: list[tuple[Any, list[tuple[str, Callable[[], Any]]]]] = []
        self._read_root = self._create_reader(schema)
        while self._incomplete_records:
            record, fields = self._incomplete_records.pop()
            fields += [(field.name, self._create_reader(field.type)) for field in record.fields]

    def read(self, payload: bytes) -> Any:
        """Convert a whole payload to a JSON value."""
        if self._schema.type == "bytes":  # Confluent's serializers omit the length
            return _format_bytes(self._schema, payload)
        stream = self._stream
        stream.write(payload)
        stream.seek(0)
        self._remaining_values = _MAX_VALUES_PER_BYTE * len(payload) + _MAX_EXTRA_VALUES - 1
        try:
            value = self._read_root()
            if stream.tell() < len(payload):
                raise InvalidValue(f"the payload has {len(payload) - stream.tell()} bytes after the value")
        except (EOFError, TypeError, struct.error):  # fastavro raises TypeError within a varint
            raise InvalidValue("the payload ends within a value") from None
        finally:
            stream.truncate(stream.seek(0))
        return value

    def _count_values(self, count: int) -> None:
        self._remaining_values -= count
        if self._remaining_values < 0:
            raise InvalidValue("the payload has too many values for its size")

    def _create_reader(self, schema: Any) -> Callable[[], Any]:
        decoder = self._decoder
        match schema.type:
            case "string":
                return lambda: decoder.read_bytes().decode()
            case "int" | "long":
                return self._create_integer_reader(schema)
            case "union":
                return self._create_union_reader(schema)
            case "record":
                return self._record_readers.get(id(schema)) or self._create_record_reader(schema)
            case "boolean":
                return lambda: decoder.read_boolean()
            case "float" | "double":
                read = decoder.read_double if schema.type == "double" else lambda: _round_float(decoder.read_float())
                return lambda: number if math.isfinite(number := read()) else json.dumps(number)
            case "enum":
                symbols = schema.symbols
                return lambda: symbols[self._read_index(len(symbols))]
            case "bytes":
                return lambda: _format_bytes(schema, decoder.read_bytes())
            case "fixed":
                return lambda: _format_bytes(schema, decoder.read_fixed(schema.size))
            case "array":
                return self._create_array_reader(self._create_reader(schema.items))
            case "map":
                return self._create_map_reader(self._create_reader(schema.values))
        return lambda: None

    def _create_integer_reader(self, schema: Any) -> Callable[[], int | str]:
        read_long, limit = self._decoder.read_long, 1 << (31 if schema.type == "int" else 63)
        is_time = (schema.type, str(schema.get_prop("logicalType"))) in TIME_UNITS

        def read() -> int | str:
            number: int = read_long()
            if not -limit <= number < limit:
                raise InvalidValue(f"a number is out of range for {schema.type}")
            return _format_time(schema, number) if is_time else number

        return read

    def _create_record_reader(self, record: Any) -> Callable[[], dict[str, Any]]:
        fields: list[tuple[str, Callable[[], Any]]] = []

        def read() -> dict[str, Any]:
            self._count_values(len(fields))
            return {name: read_field() for name, read_field in fields}

        self._record_readers[id(record)] = read
        self._incomplete_records.append((record, fields))
        return read

    def _create_array_reader(self, read_item: Callable[[], Any]) -> Callable[[], list[Any]]:
        def read() -> list[Any]:
            items = []
            self._decoder.read_array_start()
            for _ in self._decoder.iter_array():
                self._count_values(1)
                items.append(read_item())
            return items

        return read

    def _create_map_reader(self, read_value: Callable[[], Any]) -> Callable[[], dict[str, Any]]:
        def read() -> dict[str, Any]:
            members = {}
            self._decoder.read_map_start()
            for _ in self._decoder.iter_map():
                name = self._decoder.read_utf8()
                self._count_values(1)
                members[name] = read_value()
            return members

        return read

    def _create_union_reader(self, union: Any) -> Callable[[], Any]:
        """Wrap a value only if `ValueWriter` could otherwise select another branch."""
        readers = [self._create_reader(branch) for branch in union.schemas]
        first_non_null = next((index for index, branch in enumerate(union.schemas) if branch.type != "null"), 0)

        def read() -> Any:
            index = self._read_index(len(readers))
            self._count_values(1)
            value = readers[index]()
            if value is None or (index == first_non_null and not isinstance(value, dict)):
                return value
            is_ambiguous = _find_wrapped_branch(union, value) is not None or any(
                branch.type != "null" and self._converters.accepts(branch, value) for branch in union.schemas[:index]
            )
            return {get_type_name(union.schemas[index]): value} if is_ambiguous else value

        return read

    def _read_index(self, count: int) -> int:
        index: int = self._decoder.read_long()
        if not 0 <= index < count:
            raise InvalidValue("the index of a union branch or an enum symbol is out of range")
        return index


def _round_float(number: float) -> float:
    """Remove the digits that a 32-bit float does not hold, so that 0.1 is not shown as 0.10000000149011612."""
    for digits in range(6, 10):
        if struct.pack("<f", rounded := float(f"{number:.{digits}g}")) == struct.pack("<f", number):
            return rounded
    return number


def _format_time(schema: Any, number: int) -> int | str:
    """Return ISO 8601, or the number if it is out of range."""
    logical_type = str(schema.get_prop("logicalType"))
    unit = TIME_UNITS[schema.type, logical_type]
    try:
        text = (EPOCH + number * unit).isoformat(timespec="milliseconds" if unit == MILLISECOND else "microseconds")
    except OverflowError:
        return number
    day, _, time_of_day = text.partition("T")
    if logical_type == "date":
        return day
    if logical_type.startswith("time-"):
        return time_of_day if day == "1970-01-01" else number
    return text if logical_type.startswith("local-") else f"{text}Z"


def _format_bytes(schema: Any, data: bytes) -> str:
    if not is_decimal(schema):
        return data.decode("latin-1")
    unscaled = int.from_bytes(data, signed=True)
    if abs(unscaled) >= _DECIMAL_LIMIT:  # as in Java, only writers check the schema's precision
        raise InvalidValue("a decimal has too many digits")
    return f"{Decimal(unscaled).scaleb(-schema.scale, DECIMALS):f}"
