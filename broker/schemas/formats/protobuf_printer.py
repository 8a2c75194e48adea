"""Prints a descriptor as a .proto file, which the Protobuf library for Python cannot do."""

from __future__ import annotations

import io
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, NamedTuple, TypeVar

from google.protobuf import text_encoding, text_format
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    Edition,
    EnumDescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    ServiceDescriptorProto,
)
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message

from odradek.broker.schemas.formats.protobuf_dialect import remove_markers

T = TypeVar("T")

_MAX_FIELD_NUMBER = 2**29 - 1
_MAX_ENUM_NUMBER = 2**31 - 1
_VISIBILITY_KEYWORDS = ("", "local ", "export ")
_EMPTY_POOL = DescriptorPool()  # keeps text_format from expanding an Any into a type that the file does not import
_get_number = attrgetter("number")


def iter_messages(messages: Iterable[DescriptorProto]) -> Iterator[DescriptorProto]:
    """Yield the messages and all that are nested in them."""
    for message in messages:
        yield message
        yield from iter_messages(message.nested_type)


def get_scalar_name(field_type: int) -> str:
    """Return the keyword of a field type, such as `int32`."""
    return str(FieldDescriptorProto.Type.Name(field_type)).removeprefix("TYPE_").lower()


def is_in_oneof(field: FieldDescriptorProto) -> bool:
    """Return whether a field is in a oneof, other than one that protoc generates for `optional`."""
    return field.HasField("oneof_index") and not field.proto3_optional


class _Statement(NamedTuple):
    """A field, a oneof or an `extend` block, and the fields that it declares."""

    lines: list[str]
    fields: Sequence[FieldDescriptorProto]


class ProtoPrinter:
    """Prints one file with fully qualified type names. Messages keep their indexes, because records contain them.

    Args:
        file: A descriptor that protoc accepted, parsed by a class that knows its custom options.
        imports: Its direct and indirect imports.
        is_normalized: Sort the declarations whose order has no meaning.
        has_explicit_maps: Print a map as a repeated field and an entry message.
    """

    def __init__(
        self,
        file: FileDescriptorProto,
        imports: Sequence[FileDescriptorProto],
        *,
        is_normalized: bool,
        has_explicit_maps: bool,
    ) -> None:
        self._file = file
        self._is_normalized = is_normalized
        self._has_explicit_maps = has_explicit_maps
        self._inline_types: dict[str, DescriptorProto] = {}  # groups and map entries, which their fields declare
        self._inner_names: set[str] = set()  # names that may hide a top-level package
        for each in (*imports, file):
            self._inner_names.update(each.package.split(".")[1:])
            self._inner_names.update(message.name for message in iter_messages(each.message_type))

    def print_file(self) -> str:
        """Return the text of the file."""
        file = self._file
        if file.syntax == "editions":
            header = [f'edition = "{Edition.Name(file.edition).removeprefix("EDITION_")}";']
        else:
            header = [f'syntax = "{file.syntax or "proto2"}";']
        if file.package:
            header.append(f"package {file.package};")
        modifiers = dict.fromkeys(file.public_dependency, "public ") | dict.fromkeys(file.weak_dependency, "weak ")
        imports = self._sort(f"import {modifiers.get(i, '')}{_quote(name)};" for i, name in enumerate(file.dependency))
        imports += self._sort(f"import option {_quote(name)};" for name in file.option_dependency)
        types = self._print_scope(file, f".{file.package}" if file.package else "", file.message_type, ())
        services = [line for service in self._sort(map(self._print_service, file.service)) for line in service]
        return "\n".join(_join_sections(header, imports, self._print_options(file), types, services)) + "\n"

    def _sort(self, items: Iterable[T], key: Callable[[T], Any] = lambda item: item) -> list[T]:
        return sorted(items, key=key) if self._is_normalized else list(items)

    def _print_scope(
        self,
        scope: FileDescriptorProto | DescriptorProto,
        scope_name: str,
        messages: Sequence[DescriptorProto],
        fields: Sequence[FieldDescriptorProto],
    ) -> list[str]:
        groups = {field.type_name for field in (*fields, *scope.extension) if field.type == field.TYPE_GROUP}
        pending: deque[tuple[int, list[str]]] = deque()
        for index, message in enumerate(messages):
            name = f"{scope_name}.{message.name}"
            if name in groups or (message.options.map_entry and not self._has_explicit_maps):
                self._inline_types[name] = message
            else:
                heading = f"{_VISIBILITY_KEYWORDS[message.visibility]}message {message.name}"
                pending.append((index, _block(heading, self._print_message_body(message, name))))

        extensions = scope.extension
        if not groups:  # sorting would change the indexes of the groups
            fields = self._sort(fields, _get_number)
            extensions = self._sort(extensions, attrgetter("extendee", "number"))
        lines: list[str] = []
        next_index = 0
        for statement in (*self._print_fields(scope, fields), *self._print_extensions(extensions)):
            inline_count = sum(self._get_inline_type(field) is not None for field in statement.fields)
            while inline_count and pending and pending[0][0] <= next_index:
                lines += pending.popleft()[1]
                next_index += 1
            lines += statement.lines
            next_index += inline_count
        blocks = [block for _, block in pending] + self._sort(map(self._print_enum, scope.enum_type))
        return _join_sections(lines, [line for block in blocks for line in block])

    def _print_message_body(self, message: DescriptorProto, name: str) -> list[str]:
        ranges = [
            f"extensions {_format_range(span.start, span.end - 1)}{_bracket(self._format_options(span.options))};"
            for span in self._sort(message.extension_range, attrgetter("start"))
        ]
        return _join_sections(
            self._print_reserved(message, is_enum=False),
            self._print_options(message),
            self._print_scope(message, name, message.nested_type, message.field),
            ranges,
        )

    def _print_fields(self, message: DescriptorProto, fields: Sequence[FieldDescriptorProto]) -> Iterator[_Statement]:
        oneofs = defaultdict(list)
        for field in filter(is_in_oneof, fields):
            oneofs[field.oneof_index].append(field)
        for field in fields:
            if not is_in_oneof(field):
                yield _Statement(self._print_field(field), [field])
            elif members := oneofs.pop(field.oneof_index, None):
                oneof = message.oneof_decl[field.oneof_index]
                body = self._print_options(oneof) + [line for member in members for line in self._print_field(member)]
                yield _Statement(_block(f"oneof {oneof.name}", body), members)

    def _print_extensions(self, fields: Sequence[FieldDescriptorProto]) -> Iterator[_Statement]:
        for field in fields:
            yield _Statement(_block(f"extend {field.extendee}", self._print_field(field)), [field])

    def _get_inline_type(self, field: FieldDescriptorProto) -> DescriptorProto | None:
        message = self._inline_types.get(field.type_name)
        return message if message and (message.options.map_entry or field.type == field.TYPE_GROUP) else None

    def _print_field(self, field: FieldDescriptorProto) -> list[str]:
        options = []
        if field.HasField("default_value"):
            value = _quote(field.default_value) if field.type == field.TYPE_STRING else field.default_value
            options.append(f'default = "{value}"' if field.type == field.TYPE_BYTES else f"default = {value}")
        first, *others = field.name.split("_")
        if field.json_name != first + "".join(word[:1].upper() + word[1:] for word in others):
            options.append(f"json_name = {_quote(field.json_name)}")
        suffix = f"= {field.number}{_bracket(options + self._format_options(field.options))}"

        label = ""
        is_proto2 = self._file.syntax in ("", "proto2")
        if field.label != field.LABEL_OPTIONAL or field.proto3_optional or (is_proto2 and not is_in_oneof(field)):
            label = FieldDescriptorProto.Label.Name(field.label).removeprefix("LABEL_").lower() + " "
        inline = self._get_inline_type(field)
        if inline is None:
            return [f"{label}{_format_type(field)} {field.name} {suffix};"]
        if inline.options.map_entry:
            return [f"map<{', '.join(map(_format_type, inline.field))}> {field.name} {suffix};"]
        return _block(f"{label}group {inline.name} {suffix}", self._print_message_body(inline, field.type_name))

    def _print_enum(self, enum: EnumDescriptorProto) -> list[str]:
        default, *others = enum.value
        values = [
            f"{value.name} = {value.number}{_bracket(self._format_options(value.options))};"
            for value in (default, *self._sort(others, _get_number))
        ]
        body = self._print_reserved(enum, is_enum=True) + self._print_options(enum) + values
        return _block(f"{_VISIBILITY_KEYWORDS[enum.visibility]}enum {enum.name}", body)

    def _print_reserved(self, owner: DescriptorProto | EnumDescriptorProto, *, is_enum: bool) -> list[str]:
        spans: list[tuple[int, int]] = []
        for span in self._sort(owner.reserved_range, attrgetter("start")):
            is_merged = self._is_normalized and spans and spans[-1][1] + 1 == span.start
            spans.append((spans.pop()[0] if is_merged else span.start, span.end if is_enum else span.end - 1))
        numbers = [_format_range(*span, _MAX_ENUM_NUMBER if is_enum else _MAX_FIELD_NUMBER) for span in spans]
        names = self._sort(name if self._file.syntax == "editions" else _quote(name) for name in owner.reserved_name)
        return [f"reserved {', '.join(items)};" for items in (numbers, names) if items]

    def _print_service(self, service: ServiceDescriptorProto) -> list[str]:
        body = self._print_options(service)
        for method in self._sort(service.method, attrgetter("name")):
            request = ("stream " if method.client_streaming else "") + method.input_type
            response = ("stream " if method.server_streaming else "") + method.output_type
            heading = f"rpc {method.name} ({request}) returns ({response})"
            options = self._print_options(method)
            body += _block(heading, options) if options else [f"{heading};"]
        return _block(f"service {service.name}", body)

    def _print_options(self, owner: Message) -> list[str]:
        return [f"option {option};" for option in self._format_options(owner.options)]

    def _format_options(self, options: Message, prefix: str = "") -> list[str]:
        assignments = []
        for field, value in options.ListFields():
            name = field.name
            if field.is_extension:
                package, _, rest = field.full_name.partition(".")
                name = f"({field.full_name})" if rest and package not in self._inner_names else f"(.{field.full_name})"
            if field.message_type and not field.is_repeated and (prefix or name == "features"):
                assignments += self._format_options(value, f"{prefix}{name}.")
                continue
            for item in value if field.is_repeated else [value]:
                text = io.StringIO()
                if field.message_type:
                    text.write("{ ")
                    text_format.PrintMessage(item, text, as_utf8=True, as_one_line=True, descriptor_pool=_EMPTY_POOL)
                    text.write("}")
                else:
                    text_format.PrintFieldValue(field, item, text, as_utf8=True)
                assignments.append(remove_markers(f"{prefix}{name} = {text.getvalue()}"))
        return assignments


def _format_type(field: FieldDescriptorProto) -> str:
    return field.type_name or get_scalar_name(field.type)


def _format_range(first: int, last: int, maximum: int = _MAX_FIELD_NUMBER) -> str:
    return str(first) if first == last else f"{first} to {'max' if last == maximum else last}"


def _quote(text: str | bytes) -> str:
    return f'"{text_encoding.CEscape(text, as_utf8=isinstance(text, str))}"'


def _bracket(options: list[str]) -> str:
    return f" [{', '.join(options)}]" if options else ""


def _block(heading: str, body: list[str]) -> list[str]:
    return [f"{heading} {{", *(line and f"  {line}" for line in body), "}"] if body else [f"{heading} {{}}"]


def _join_sections(*sections: list[str]) -> list[str]:
    return [line for section in sections if section for line in ("", *section)][1:]
