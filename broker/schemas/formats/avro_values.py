"""Converts between Avro data and the JSON values that docs/reference/schema-formats.md describes.

This module drives fastavro's binary decoder and encoder. Its `schemaless_reader` does not report the branch of every
union, accepts negative indexes, and overflows the C stack on deeply nested data.
"""

import json
import math
import re
import reprlib
import struct
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from io import BytesIO
from typing import Any

from avro.schema import Field, Schema
from fastavro.io.binary_decoder import BinaryDecoder
from fastavro.io.binary_encoder import BinaryEncoder

from odradek._json import ExactFloat
from odradek.broker.schemas.formats.model import InvalidValue
from odradek.broker.schemas.formats.text import fit_float

# Nulls and records occupy no bytes, so a short payload can declare any number of them.
_MAX_VALUES_PER_BYTE, _MAX_EXTRA_VALUES = 16, 10_000
_DECIMALS = Context(prec=1000, traps=[Inexact, InvalidOperation])
_DECIMAL_LIMIT = 10**_DECIMALS.prec
_EPOCH = datetime(1970, 1, 1)
_MILLISECOND, _MICROSECOND = timedelta(milliseconds=1), timedelta(microseconds=1)
_TIME_UNITS = {
    ("int", "date"): timedelta(days=1),
    ("int", "time-millis"): _MILLISECOND,
    ("long", "time-micros"): _MICROSECOND,
    ("long", "timestamp-millis"): _MILLISECOND,
    ("long", "timestamp-micros"): _MICROSECOND,
    ("long", "local-timestamp-millis"): _MILLISECOND,
    ("long", "local-timestamp-micros"): _MICROSECOND,
}


def get_type_name(schema: Any) -> str:
    """Return the name that identifies a branch of a union."""
    return str(getattr(schema, "fullname", schema.type))


def encode_value(schema: Schema, value: Any, *, truncate_times: bool = False) -> bytes:
    """Reverse `ValueReader`. A time that is more precise than its type is rejected, unless it may be truncated."""
    stream = BytesIO()
    _Writer(stream, truncate_times=truncate_times).write(schema, value, "")
    return _parse_bytes(schema, value) if schema.type == "bytes" else stream.getvalue()


def has_valid_default(field: Field) -> bool:
    """Return whether a field has a default that matches its type."""
    return bool(field.has_default) and _is_writable(field.type, field.default, is_default=True)


def _is_writable(schema: Schema, value: Any, *, is_default: bool = False) -> bool:
    try:
        _Writer(BytesIO(), is_default=is_default).write(schema, value, "")
    except InvalidValue:
        return False
    return True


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
        is_time = (schema.type, str(schema.get_prop("logicalType"))) in _TIME_UNITS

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
        """Wrap a value only if `_Writer` could otherwise select another branch."""
        readers = [self._create_reader(branch) for branch in union.schemas]
        first_non_null = next((index for index, branch in enumerate(union.schemas) if branch.type != "null"), 0)

        def read() -> Any:
            index = self._read_index(len(readers))
            self._count_values(1)
            value = readers[index]()
            if value is None or (index == first_non_null and not isinstance(value, dict)):
                return value
            is_ambiguous = _find_wrapped_branch(union, value) is not None or any(
                branch.type != "null" and _is_writable(branch, value) for branch in union.schemas[:index]
            )
            return {get_type_name(union.schemas[index]): value} if is_ambiguous else value

        return read

    def _read_index(self, count: int) -> int:
        index: int = self._decoder.read_long()
        if not 0 <= index < count:
            raise InvalidValue("the index of a union branch or an enum symbol is out of range")
        return index


class _Writer:
    """Writes JSON values. With `is_default`, they have neither union wrappers nor the notation of logical types."""

    def __init__(self, stream: BytesIO, *, is_default: bool = False, truncate_times: bool = False) -> None:
        self._stream = stream
        self._encoder: Any = BinaryEncoder(stream)  # type: ignore[no-untyped-call]
        self._is_default = is_default
        self._truncate_times = truncate_times

    def write(self, schema: Any, value: Any, path: str) -> None:
        try:
            self._write(schema, value, path)
        except (ValueError, ArithmeticError):
            branches = getattr(schema, "schemas", [schema])
            expected = " or ".join(map(_describe_type, branches))
            raise InvalidValue(f"{path or '/'}: {reprlib.repr(value)} is not a valid {expected}") from None

    def _write(self, schema: Any, value: Any, path: str) -> None:
        encoder = self._encoder
        match schema.type, value:
            case "union", _:
                self._write_union(schema, value, path)
            case "null", None:
                pass
            case "boolean", bool():
                encoder.write_boolean(value)
            case _, bool():
                raise ValueError
            case "string", str():
                encoder.write_utf8(value)
            case "int" | "long", int() if _is_in_range(schema, value):
                encoder.write_long(value)
            case "int" | "long", ExactFloat(text="-0"):
                encoder.write_long(0)
            case "int" | "long", str() if not self._is_default:
                encoder.write_long(_parse_time(schema, value, path, truncate=self._truncate_times))
            case "float" | "double", int() | float() | "NaN" | "Infinity" | "-Infinity":
                is_double = schema.type == "double"
                number = float(value) if self._is_default else fit_float(value, path, is_double=is_double)
                (encoder.write_double if is_double else encoder.write_float)(number)
            case "enum", str():
                encoder.write_enum(schema.symbols.index(value))
            case "bytes" | "fixed", _:
                data = _parse_bytes(schema, value, is_default=self._is_default)
                (encoder.write_bytes if schema.type == "bytes" else encoder.write_fixed)(data)
            case "array", list():
                if value:
                    encoder.write_item_count(len(value))
                for index, item in enumerate(value):
                    self.write(schema.items, item, f"{path}/{index}")
                encoder.write_array_end()
            case "map", dict():
                if value:
                    encoder.write_item_count(len(value))
                for key, item in value.items():
                    encoder.write_utf8(key)
                    self.write(schema.values, item, f"{path}/{key}")
                encoder.write_map_end()
            case "record", dict():
                self._write_record(schema, value, path)
            case _:
                raise ValueError

    def _write_record(self, record: Any, value: dict[str, Any], path: str) -> None:
        if not self._is_default and (unknown := value.keys() - record.fields_dict):
            raise InvalidValue(f"{path}/{min(unknown)}: {record.fullname} has no such field")
        for field in record.fields:
            if field.name in value:
                self.write(field.type, value[field.name], f"{path}/{field.name}")
            elif field.has_default:
                _Writer(self._stream, is_default=True).write(field.type, field.default, f"{path}/{field.name}")
            else:
                raise InvalidValue(f"{path}/{field.name}: the field is missing and has no default")

    def _write_union(self, union: Any, value: Any, path: str) -> None:
        attempts = [(index, value) for index in range(len(union.schemas))]
        if not self._is_default and (wrapped := _find_wrapped_branch(union, value)) is not None:
            attempts.insert(0, (wrapped, next(iter(value.values()))))
        start = self._stream.tell()
        nested_error = None
        for index, content in attempts:
            self._encoder.write_long(index)
            try:
                with suppress(ValueError, ArithmeticError):
                    return self._write(union.schemas[index], content, path)
            except InvalidValue as error:
                nested_error = nested_error or error
            self._stream.truncate(self._stream.seek(start))
        raise nested_error or ValueError


def _describe_type(schema: Any) -> str:
    if _is_decimal(schema):
        return f"decimal({schema.precision},{schema.scale})"
    return str(schema.get_prop("logicalType") or get_type_name(schema))


def _is_in_range(schema: Any, number: int) -> bool:
    return max(number, ~number).bit_length() < (32 if schema.type == "int" else 64)


def _round_float(number: float) -> float:
    """Remove the digits that a 32-bit float does not hold, so that 0.1 is not shown as 0.10000000149011612."""
    for digits in range(6, 10):
        if struct.pack("<f", rounded := float(f"{number:.{digits}g}")) == struct.pack("<f", number):
            return rounded
    return number


def _format_time(schema: Any, number: int) -> int | str:
    """Return ISO 8601, or the number if it is out of range."""
    logical_type = str(schema.get_prop("logicalType"))
    unit = _TIME_UNITS[schema.type, logical_type]
    try:
        text = (_EPOCH + number * unit).isoformat(timespec="milliseconds" if unit == _MILLISECOND else "microseconds")
    except OverflowError:
        return number
    day, _, time_of_day = text.partition("T")
    if logical_type == "date":
        return day
    if logical_type.startswith("time-"):
        return time_of_day if day == "1970-01-01" else number
    return text if logical_type.startswith("local-") else f"{text}Z"


def _parse_time(schema: Any, text: str, path: str, *, truncate: bool) -> int:
    logical_type = str(schema.get_prop("logicalType"))
    if logical_type == "date":
        moment = datetime.combine(date.fromisoformat(text), time())
    elif logical_type.startswith("time-"):
        moment = datetime.combine(_EPOCH, time.fromisoformat(text))
    else:
        moment = datetime.fromisoformat(text)
    if moment.tzinfo and logical_type.startswith("timestamp-"):
        moment = moment.astimezone(UTC).replace(tzinfo=None)
    unit = _TIME_UNITS.get((schema.type, logical_type))
    if not unit or moment.tzinfo:
        raise ValueError
    count, remainder = divmod(moment - _EPOCH, unit)
    # fromisoformat drops the digits after the sixth.
    if (remainder and not truncate) or re.search(r"[.,]\d{6}0*[1-9]", text):
        raise InvalidValue(f"{path or '/'}: {text} is more precise than a {logical_type}")
    return count


def _is_decimal(schema: Any) -> bool:
    return getattr(schema, "logical_type", None) == "decimal" and schema.scale <= _DECIMALS.prec


def _format_bytes(schema: Any, data: bytes) -> str:
    if not _is_decimal(schema):
        return data.decode("latin-1")
    unscaled = int.from_bytes(data, signed=True)
    if abs(unscaled) >= _DECIMAL_LIMIT:  # as in Java, only writers check the schema's precision
        raise InvalidValue("a decimal has too many digits")
    return f"{Decimal(unscaled).scaleb(-schema.scale, _DECIMALS):f}"


def _parse_bytes(schema: Any, value: Any, *, is_default: bool = False) -> bytes:
    if _is_decimal(schema) and not is_default:
        number = _DECIMALS.quantize(Decimal(str(value)).scaleb(schema.scale, _DECIMALS), 1)
        if number.adjusted() >= schema.precision:
            raise ValueError
        unscaled = int(number)
        return unscaled.to_bytes(getattr(schema, "size", max(unscaled, ~unscaled).bit_length() // 8 + 1), signed=True)
    if not isinstance(value, str) or (schema.type == "fixed" and len(value) != schema.size):
        raise ValueError
    return value.encode("latin-1")
