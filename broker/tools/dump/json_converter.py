"""Converts stored messages to the JSON that Kafka's tools print.

Field names are camel case, bytes are Base64 and UUIDs are strings. Tagged fields with default values are omitted,
and so are Odradek's extensions. Mirrors Kafka's JsonConverterGenerator.
"""

from __future__ import annotations

import math
import re
from base64 import b64encode
from functools import cache
from json.encoder import encode_basestring
from typing import Any

from odradek.protocol.codec.primitives import BYTES, UUID, ArrayType, WireType
from odradek.protocol.codec.schema import FieldSpec, field_specs
from odradek.protocol.uuids import format_uuid

_ESCAPE_PATTERN = re.compile(r"\\(?:u00[0-9a-f]{2}|.)")
_DECIMAL_NOTATION_MIN, _DECIMAL_NOTATION_MAX = 1e-3, 1e7
_FIRST_EXTENSION_TAG = 10_000


@cache
def _fields(message_type: Any) -> list[tuple[str, str, FieldSpec]]:
    specs = field_specs(message_type).items()
    return [(name, camel_case(name), spec) for name, spec in specs if (spec.tag or 0) < _FIRST_EXTENSION_TAG]


@cache
def camel_case(name: str) -> str:
    """Convert a snake_case field name to camelCase."""
    first, *others = name.split("_")
    return first + "".join(word.capitalize() for word in others)


def to_json(message: Any, version: int) -> dict[str, Any]:
    """Convert a message of the given version to a JSON-serializable dict."""
    result: dict[str, Any] = {}
    for name, json_name, spec in _fields(message.__class__):
        if spec.exists_in(version):
            value = getattr(message, name)
            if spec.tag is None or value != spec.make_default():
                result[json_name] = _value_to_json(spec.codec, value, version)
    return result


def _value_to_json(codec: Any, value: Any, version: int) -> Any:
    if value is None:
        return None
    if isinstance(codec, ArrayType):
        return [_value_to_json(codec.element, element, version) for element in value]
    if not isinstance(codec, WireType):
        return to_json(value, version)
    if codec is UUID:
        return format_uuid(value)
    return b64encode(value).decode("ascii") if codec is BYTES else value


def serialize_json(value: Any) -> str:
    """Serialize compact JSON, formatting numbers and escapes like Jackson."""
    match value:
        case None:
            return "null"
        case bool():
            return "true" if value else "false"
        case str():
            return _ESCAPE_PATTERN.sub(_uppercase_hex, encode_basestring(value))
        case float():
            return format_java_double(value)
        case dict():
            return (
                "{" + ",".join(f"{serialize_json(key)}:{serialize_json(entry)}" for key, entry in value.items()) + "}"
            )
        case list():
            return "[" + ",".join(map(serialize_json, value)) + "]"
    return str(value)


def _uppercase_hex(escape: re.Match[str]) -> str:
    return f"\\u{escape[0][2:].upper()}" if escape[0].startswith("\\u") else escape[0]


def format_java_double(value: float) -> str:
    """Format like Java's Double.toString, which uses scientific notation outside [1e-3, 1e7).

    NaN and the infinities are returned in double quotes, because JSON has no such numbers.
    """
    if math.isnan(value) or math.isinf(value):
        return f'"{"NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"}"'
    if value == 0 or _DECIMAL_NOTATION_MIN <= abs(value) < _DECIMAL_NOTATION_MAX:
        return repr(float(value))
    mantissa, exponent = repr(float(value)), 0
    if "e" in mantissa:
        mantissa, power = mantissa.split("e")
        exponent = int(power)
    sign, digits = ("-", mantissa[1:]) if mantissa[0] == "-" else ("", mantissa)
    integer_part, _, fraction = digits.partition(".")
    exponent += len(integer_part) - 1
    digits = (integer_part + fraction).rstrip("0")
    stripped = digits.lstrip("0")
    exponent -= len(digits) - len(stripped)
    return f"{sign}{stripped[0]}.{stripped[1:] or '0'}E{exponent}"
