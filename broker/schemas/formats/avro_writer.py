"""Converts the JSON values that docs/reference/schema-formats.md describes to Avro data."""

import re
import reprlib
import struct
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time
from decimal import Decimal
from functools import partial
from io import BytesIO
from typing import Any

from avro.constants import NAMED_TYPES
from avro.schema import Field
from fastavro import parse_schema, schemaless_writer

from odradek._json import ExactFloat
from odradek.broker.schemas.formats.avro_types import DECIMALS, EPOCH, TIME_UNITS, get_type_name, is_decimal
from odradek.broker.schemas.formats.model import InvalidValue
from odradek.broker.schemas.formats.text import fit_float

Converter = Callable[[Any, str], Any]
"""Converts a JSON value, given its path, to fastavro's form.

Raises ValueError or ArithmeticError if the value has another type, and InvalidValue if there is a more precise reason.
"""


class ValueWriter:
    """Reverses `ValueReader`. It checks and converts each value, and fastavro writes the result.

    By itself, fastavro would round numbers, accept a boolean as a number, and choose other branches of unions.
    """

    def __init__(self, schema: Any) -> None:
        self._schema = schema
        self._converters = {flag: Converters(truncate_times=flag) for flag in (False, True)}
        self._is_record = schema.type == "record"
        layout = _build_layout(schema, set())
        if not self._is_record:  # fastavro would parse any other type again for each value
            layout = {"type": "record", "name": "root", "fields": [{"name": "f0", "type": layout}]}
        self._layout = parse_schema(layout)

    def encode_all(self, values: Iterable[Any], *, truncate_times: bool = False) -> list[bytes]:
        """Return the payloads. A time that is more precise than its type is rejected, unless it may be truncated."""
        convert, payloads = self._converters[truncate_times].get(self._schema), []
        for value in values:
            try:
                data = convert(value, "")
            except (ValueError, ArithmeticError):
                raise _describe_mismatch(self._schema, value, "") from None
            if type(data) is bytes and self._schema.type == "bytes":  # Confluent's serializers omit the length
                payloads.append(data)
            else:
                schemaless_writer(stream := BytesIO(), self._layout, data if self._is_record else {"f0": data})
                payloads.append(stream.getvalue())
        return payloads


def has_valid_default(field: Field) -> bool:
    """Return whether a field has a default that matches its type."""
    return bool(field.has_default) and Converters(is_default=True).accepts(field.type, field.default)


def _get_layout_name(schema: Any) -> str:
    return f"t{id(schema)}" if schema.type in NAMED_TYPES else str(schema.type)


def _build_layout(schema: Any, defined: set[str]) -> Any:
    """Return a schema for fastavro with the same binary form, generated names, and no logical types or defaults."""
    name = _get_layout_name(schema)
    if name in defined:
        return name
    if schema.type in NAMED_TYPES:
        defined.add(name)
    match schema.type:
        case "union":
            return [_build_layout(branch, defined) for branch in schema.schemas]
        case "array":
            return {"type": "array", "items": _build_layout(schema.items, defined)}
        case "map":
            return {"type": "map", "values": _build_layout(schema.values, defined)}
        case "fixed":
            return {"type": "fixed", "name": name, "size": schema.size}
        case "enum":
            return {"type": "enum", "name": name, "symbols": [f"s{index}" for index in range(len(schema.symbols))]}
        case "record":
            types = [_build_layout(field.type, defined) for field in schema.fields]
            fields = [{"name": f"f{index}", "type": each} for index, each in enumerate(types)]
            return {"type": "record", "name": name, "fields": fields}
    return name


class Converters:
    """Creates a `Converter` for each type of a schema, because the library's attributes are slow to read.

    With `is_default`, values have neither union wrappers nor the notation of logical types.
    """

    def __init__(self, *, is_default: bool = False, truncate_times: bool = False) -> None:
        self._is_default = is_default
        self._truncate_times = truncate_times
        self._defaults = self if is_default else Converters(is_default=True)
        self._cache: dict[int, Converter] = {}  # by the id of the type, whose hash is slow

    def get(self, schema: Any) -> Converter:
        """Return the converter of a type. The type must outlive this object."""
        if id(schema) not in self._cache:
            self._cache[id(schema)] = self._create(schema)
        return self._cache[id(schema)]

    def accepts(self, schema: Any, value: Any) -> bool:
        """Return whether a value can be written as a type."""
        try:
            self.get(schema)(value, "")
        except (ValueError, ArithmeticError, InvalidValue):
            return False
        return True

    def _create(self, schema: Any) -> Converter:
        match schema.type:
            case "string":
                return _convert_string
            case "null":
                return partial(_require_type, type(None))
            case "boolean":
                return partial(_require_type, bool)
            case "int" | "long":
                return self._create_integer(schema)
            case "float" | "double":
                return self._create_float(is_double=schema.type == "double")
            case "enum":
                return partial(_convert_symbol, {symbol: f"s{index}" for index, symbol in enumerate(schema.symbols)})
            case "bytes" | "fixed":
                return lambda value, _: _parse_bytes(schema, value, is_default=self._is_default)
            case "array":
                return self._create_array(schema.items)
            case "map":
                return self._create_map(schema.values)
            case "union":
                return self._create_union(schema)
        return self._create_record(schema)

    def _create_integer(self, schema: Any) -> Converter:
        limit = 1 << (31 if schema.type == "int" else 63)
        kind, logical_type = schema.type, str(schema.get_prop("logicalType"))

        def convert(value: Any, path: str) -> int:
            if type(value) is int and -limit <= value < limit:
                return value
            if isinstance(value, str) and not self._is_default:
                return _parse_time(kind, logical_type, value, path, truncate=self._truncate_times)
            if isinstance(value, ExactFloat) and value.text == "-0":
                return 0
            raise ValueError

        return convert

    def _create_float(self, *, is_double: bool) -> Converter:
        def convert(value: Any, path: str) -> float:
            if not (isinstance(value, float) or type(value) is int or value in ("NaN", "Infinity", "-Infinity")):
                raise ValueError
            if not self._is_default:
                return fit_float(value, path, is_double=is_double)
            struct.pack("<d" if is_double else "<f", number := float(value))  # may raise OverflowError
            return number

        return convert

    def _create_array(self, item_type: Any) -> Converter:
        convert_item = self.get(item_type)

        def convert(value: Any, path: str) -> list[Any]:
            if not isinstance(value, list):
                raise ValueError
            items = []
            for index, item in enumerate(value):
                try:
                    items.append(convert_item(item, f"{path}/{index}"))
                except (ValueError, ArithmeticError):
                    raise _describe_mismatch(item_type, item, f"{path}/{index}") from None
            return items

        return convert

    def _create_map(self, item_type: Any) -> Converter:
        convert_item = self.get(item_type)

        def convert(value: Any, path: str) -> dict[str, Any]:
            if not isinstance(value, dict):
                raise ValueError
            items = {}
            for key, item in value.items():
                _convert_string(key, path)
                try:
                    items[key] = convert_item(item, f"{path}/{key}")
                except (ValueError, ArithmeticError):
                    raise _describe_mismatch(item_type, item, f"{path}/{key}") from None
            return items

        return convert

    def _create_record(self, record: Any) -> Converter:
        names = frozenset(record.fields_dict)
        fields: list[tuple[str, str, str, Converter, Any]] | None = None

        def convert(value: Any, path: str) -> dict[str, Any]:
            nonlocal fields
            if not isinstance(value, dict):
                raise ValueError
            if not (names.issuperset(value) or self._is_default):
                raise InvalidValue(f"{path}/{min(value.keys() - names)}: {record.fullname} has no such field")
            if fields is None:  # not before the first use, because a record can contain itself
                fields = [
                    (field.name, f"/{field.name}", f"f{index}", self.get(field.type), field)
                    for index, field in enumerate(record.fields)
                ]
            result = {}
            for name, suffix, layout_name, convert_field, field in fields:
                try:
                    if name in value:
                        result[layout_name] = convert_field(value[name], path + suffix)
                    elif field.has_default:
                        result[layout_name] = self._defaults.get(field.type)(field.default, path + suffix)
                    else:
                        raise InvalidValue(f"{path}{suffix}: the field is missing and has no default")
                except (ValueError, ArithmeticError):
                    raise _describe_mismatch(field.type, value.get(name, field.default), path + suffix) from None
            return result

        return convert

    def _create_union(self, union: Any) -> Converter:
        branches = [(_get_layout_name(branch), self.get(branch)) for branch in union.schemas]
        others = [branch for branch in branches if branch[0] != "null"]
        by_name: dict[str, tuple[str, Converter]] = {}
        for branch, attempt in zip(() if self._is_default else union.schemas, branches, strict=False):
            by_name.setdefault(get_type_name(branch), attempt)

        def convert(value: Any, path: str) -> tuple[str, Any]:
            if value is None and len(others) < len(branches):
                return "null", None
            attempts, content, nested_error = others, value, None
            if isinstance(value, dict) and len(value) == 1 and (wrapped := by_name.get(next(iter(value)))):
                attempts, [content] = [wrapped, *others], value.values()
            for name, convert_branch in attempts:
                try:
                    return name, convert_branch(content, path)
                except (ValueError, ArithmeticError):
                    pass
                except InvalidValue as error:
                    nested_error = nested_error or error
                content = value
            raise nested_error or ValueError

        return convert


def _require_type(expected: type, value: Any, _: str) -> Any:
    if type(value) is not expected:
        raise ValueError
    return value


def _convert_string(value: Any, _: str) -> str:
    if not isinstance(value, str):
        raise ValueError
    if not value.isascii():
        value.encode()  # rejects unpaired surrogates
    return value


def _convert_symbol(layout_names: dict[str, str], value: Any, _: str) -> str:
    if not isinstance(value, str) or value not in layout_names:
        raise ValueError
    return layout_names[value]


def _describe_mismatch(schema: Any, value: Any, path: str) -> InvalidValue:
    expected = " or ".join(map(_describe_type, getattr(schema, "schemas", [schema])))
    return InvalidValue(f"{path or '/'}: {reprlib.repr(value)} is not a valid {expected}")


def _describe_type(schema: Any) -> str:
    if is_decimal(schema):
        return f"decimal({schema.precision},{schema.scale})"
    return str(schema.get_prop("logicalType") or get_type_name(schema))


def _parse_time(kind: str, logical_type: str, text: str, path: str, *, truncate: bool) -> int:
    if logical_type == "date":
        moment = datetime.combine(date.fromisoformat(text), time())
    elif logical_type.startswith("time-"):
        moment = datetime.combine(EPOCH, time.fromisoformat(text))
    else:
        moment = datetime.fromisoformat(text)
    if moment.tzinfo and logical_type.startswith("timestamp-"):
        moment = moment.astimezone(UTC).replace(tzinfo=None)
    unit = TIME_UNITS.get((kind, logical_type))
    if not unit or moment.tzinfo:
        raise ValueError
    count, remainder = divmod(moment - EPOCH, unit)
    # fromisoformat drops the digits after the sixth.
    if (remainder and not truncate) or re.search(r"[.,]\d{6}0*[1-9]", text):
        raise InvalidValue(f"{path or '/'}: {text} is more precise than a {logical_type}")
    return count


def _parse_bytes(schema: Any, value: Any, *, is_default: bool = False) -> bytes:
    if is_decimal(schema) and not is_default:
        number = DECIMALS.quantize(Decimal(str(value)).scaleb(schema.scale, DECIMALS), 1)
        if number.adjusted() >= schema.precision:
            raise ValueError
        unscaled = int(number)
        return unscaled.to_bytes(getattr(schema, "size", max(unscaled, ~unscaled).bit_length() // 8 + 1), signed=True)
    if not isinstance(value, str) or (schema.type == "fixed" and len(value) != schema.size):
        raise ValueError
    return value.encode("latin-1")
