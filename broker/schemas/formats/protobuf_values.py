"""Converts between Protobuf messages and the JSON values that docs/reference/schema-formats.md describes.

The library's `json_format` does the conversion. This module prevents its silent changes: it omits unknown fields,
rounds numbers and durations, skips invalid Base64, and prints a string that is not UTF-8 as a Python literal.
"""

import base64
import json
import math
import re
import reprlib
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

from odradek.broker.schemas.formats.model import UNKNOWN_FIELDS, InvalidValue
from odradek.broker.schemas.formats.text import fit_float

_ANY, _DURATION = "google.protobuf.Any", "google.protobuf.Duration"
_WRAPPERS_FILE = "google/protobuf/wrappers.proto"
_STRUCT_TYPES = {f"google.protobuf.{name}" for name in ("Struct", "Value", "ListValue")}
_SPECIAL_TYPES = {_ANY, _DURATION, *_STRUCT_TYPES, "google.protobuf.Timestamp", "google.protobuf.FieldMask"}


def message_to_json(message: Message, pool: DescriptorPool) -> Any:
    """Return the JSON value of a message. Raises InvalidValue if the value would lack some of the data."""
    value = json_format.MessageToDict(
        message, always_print_fields_with_no_presence=True, preserving_proto_field_name=True, descriptor_pool=pool
    )
    _visit_messages(message, value, pool, _export_unknown_fields)
    return value


def message_from_json(value: Any, descriptor: Descriptor, pool: DescriptorPool) -> Message:
    """Reverse `message_to_json`. Raises InvalidValue if a field cannot hold its value."""
    checker = _Checker(pool)
    value = checker.check_message(value, descriptor, "")
    message: Message = json_format.ParseDict(value, GetMessageClass(descriptor)(), descriptor_pool=pool)
    if checker.has_unknown_fields:
        _visit_messages(message, value, pool, _import_unknown_fields)
    return message


class _Object(dict[str, Any]):
    """The JSON object of a message, with its unknown fields hidden from `json_format`."""

    unknown_fields = b""


def _has_special_form(descriptor: Descriptor) -> bool:
    return descriptor.full_name in _SPECIAL_TYPES or descriptor.file.name == _WRAPPERS_FILE


def _is_map(field: FieldDescriptor) -> bool:
    return bool(field.is_repeated and field.message_type and field.message_type.GetOptions().map_entry)


def _get_name(field: FieldDescriptor) -> str:
    return f"[{field.full_name}]" if field.is_extension else str(field.name)


def _format_key(key: object) -> str:
    return key if isinstance(key, str) else json.dumps(key)


def _find_packed_type(type_url: str, pool: DescriptorPool) -> Descriptor:
    return pool.FindMessageTypeByName(type_url.rpartition("/")[2])


def _visit_messages(message: Any, value: Any, pool: DescriptorPool, visit: Callable[[Any, Any], None]) -> None:
    """Call `visit` with each nested message and its JSON object, and check the parts that have no such object."""
    descriptor = message.DESCRIPTOR
    if _has_special_form(descriptor):
        size = message.ByteSize()
        message.DiscardUnknownFields()
        if message.ByteSize() < size:
            raise InvalidValue(f"a {descriptor.full_name} has unknown fields")
        if descriptor.full_name == _ANY and size:
            packed = GetMessageClass(_find_packed_type(message.type_url, pool)).FromString(message.value)
            _visit_messages(packed, value["value"] if _has_special_form(packed.DESCRIPTOR) else value, pool, visit)
            message.value = packed.SerializePartialToString(deterministic=True)
        return
    for field, content in message.ListFields():
        if field.type == field.TYPE_STRING:
            _check_strings(field, content if field.is_repeated else [content])
        elif _is_map(field):
            _check_strings(field, content)
            if (value_field := field.message_type.fields_by_name["value"]).message_type:
                for key in content:
                    _visit_messages(content[key], value[field.name][_format_key(key)], pool, visit)
            elif value_field.type == field.TYPE_STRING:
                _check_strings(field, content.values())
        elif field.message_type:
            child = value[_get_name(field)]
            for pair in zip(content, child, strict=True) if field.is_repeated else [(content, child)]:
                _visit_messages(*pair, pool, visit)
    visit(message, value)


def _check_strings(field: FieldDescriptor, strings: Any) -> None:
    if bytes in map(type, strings):  # proto2 does not validate strings
        raise InvalidValue(f"{field.full_name} is not valid UTF-8")


def _export_unknown_fields(message: Any, value: dict[str, Any]) -> None:
    if len(UnknownFieldSet(message)):
        rest = type(message)()
        rest.CopyFrom(message)
        for field, _ in rest.ListFields():
            rest.ClearExtension(field) if field.is_extension else rest.ClearField(field.name)
        value[UNKNOWN_FIELDS] = base64.b64encode(rest.SerializePartialToString()).decode()


def _import_unknown_fields(message: Any, value: _Object) -> None:
    if value.unknown_fields:
        for field, _ in type(message).FromString(value.unknown_fields).ListFields():  # known to a newer schema
            if _get_name(field) in value:
                raise InvalidValue(f"{field.full_name} is also set in {UNKNOWN_FIELDS}")
        message.MergeFromString(value.unknown_fields)


class _Checker:
    """Copies a JSON value in a form that `json_format` reads exactly. It leaves other mistakes to the library."""

    def __init__(self, pool: DescriptorPool) -> None:
        self._pool = pool
        self.has_unknown_fields = False

    def check_message(self, value: Any, descriptor: Descriptor, path: str) -> Any:
        name = descriptor.full_name
        if descriptor.file.name == _WRAPPERS_FILE:
            return self._check_item(value, descriptor.fields_by_name["value"], path)
        if name in _STRUCT_TYPES:
            return _check_struct(value, path)
        if name == _DURATION and not re.fullmatch(r"-?\d+(\.\d{0,9}0*)?s", str(value)):
            raise InvalidValue(f"{path or '/'}: {reprlib.repr(value)} is not a duration in whole nanoseconds")
        if name == _ANY and isinstance(value, dict) and "@type" in value:
            members = dict(value)
            packed = _find_packed_type(type_url := members.pop("@type"), self._pool)
            if not _has_special_form(packed):
                result = self.check_message(members, packed, path)
            elif members.keys() == {"value"}:
                result = {"value": self.check_message(members["value"], packed, path)}
            else:
                raise InvalidValue(f'{path or "/"}: {packed.full_name} needs only "@type" and "value"')
            result["@type"] = type_url
            return result
        return value if name in _SPECIAL_TYPES else self._check_fields(value, descriptor, path)

    def _check_fields(self, value: Any, descriptor: Descriptor, path: str) -> _Object:
        if not isinstance(value, dict):  # json_format takes "" and [] for an empty message
            raise InvalidValue(f"{path or '/'}: {descriptor.full_name} needs a JSON object")
        result = _Object()
        for key, content in value.items():
            if key == UNKNOWN_FIELDS:
                result.unknown_fields, self.has_unknown_fields = base64.b64decode(content, validate=True), True
            elif (field := self._find_field(key, descriptor)) is None:
                result[key] = content
            elif (name := _get_name(field)) in result:
                raise InvalidValue(f"{path}/{key}: the field is set twice")
            else:
                result[name] = self._check_field(content, field, f"{path}/{key}")
        return result

    def _find_field(self, key: str, descriptor: Descriptor) -> FieldDescriptor | None:
        if field := descriptor.fields_by_name.get(key):
            return field
        if key.startswith("["):
            return self._pool.FindExtensionByName(key[1:-1])
        return next((field for field in descriptor.fields if field.json_name == key), None)

    def _check_field(self, content: Any, field: FieldDescriptor, path: str) -> Any:
        if not field.is_repeated:
            return self._check_item(content, field, path)
        if isinstance(content, list) and not _is_map(field):
            return [self._check_item(item, field, f"{path}/{index}") for index, item in enumerate(content)]
        if not (isinstance(content, dict) and _is_map(field)):
            return content
        key_field, value_field = (field.message_type.fields_by_name[name] for name in ("key", "value"))
        entries = {
            _format_key(self._check_item(key, key_field, path)): self._check_item(item, value_field, f"{path}/{key}")
            for key, item in content.items()
        }
        if len(entries) < len(content):
            raise InvalidValue(f"{path}: the map has a key twice")
        return entries

    def _check_item(self, item: Any, field: FieldDescriptor, path: str) -> Any:
        kind = field.cpp_type
        if item is None or kind == field.CPPTYPE_BOOL or field.type == field.TYPE_STRING:
            return item
        if kind == field.CPPTYPE_MESSAGE:
            return self.check_message(item, field.message_type, path)
        if kind == field.CPPTYPE_ENUM and isinstance(item, str):
            return item
        try:
            if field.type == field.TYPE_BYTES:
                if re.fullmatch(r"[\w+/\r\n-]*=*\s*", item, re.ASCII):
                    return item
            elif kind in (field.CPPTYPE_FLOAT, field.CPPTYPE_DOUBLE):
                number = fit_float(item, path, is_double=kind == field.CPPTYPE_DOUBLE)
                return number if math.isfinite(number) else json.dumps(number)
            elif (exact := Decimal(str(item))).copy_abs() < 1 << 64 and exact == int(exact):
                return int(exact)
        except (ValueError, ArithmeticError, TypeError):
            pass
        expected = "Base64" if field.type == field.TYPE_BYTES else "a number that the field can hold"
        raise InvalidValue(f"{path or '/'}: {reprlib.repr(item)} is not {expected}")


def _check_struct(value: Any, path: str) -> Any:
    """Check the numbers of a google.protobuf.Value, which are doubles."""
    if isinstance(value, dict):
        return {key: _check_struct(item, f"{path}/{key}") for key, item in value.items()}
    if isinstance(value, list):
        return [_check_struct(item, f"{path}/{index}") for index, item in enumerate(value)]
    if value is None or isinstance(value, str | bool):
        return value
    if not math.isfinite(number := fit_float(value, path, is_double=True)):
        raise InvalidValue(f"{path or '/'}: a google.protobuf.Value cannot hold {value}")
    return number
