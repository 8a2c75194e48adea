"""Protobuf schemas. An injected protoc parses them, and the Protobuf library converts their records."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any, Self

from google.protobuf import json_format
from google.protobuf.descriptor import Descriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from odradek.broker.schemas.formats.model import InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.protobuf_compatibility import iter_incompatibilities
from odradek.broker.schemas.formats.protobuf_printer import ProtoPrinter, is_in_oneof, iter_messages
from odradek.broker.schemas.formats.text import limit_reasons, report_as
from odradek.protocol.records.varint import encode_varint, read_varint

RunProtoc = Callable[[str | FileDescriptorProto, Mapping[str, FileDescriptorProto]], list[FileDescriptorProto]]
"""See `odradek.broker.schemas.protoc.run_protoc`."""

_DESCRIPTOR_FILE = "google/protobuf/descriptor.proto"
_META_FILE = "confluent/meta.proto"
_BASE64 = re.compile(r"(?!//)[A-Za-z0-9+/\r\n]+={0,2}")

_STRING_OR_COMMENT = r""""(?:[^"\\]|\\.)*+"?|'(?:[^'\\]|\\.)*+'?|//[^\n]*|/\*.*?(?:\*/|\Z)"""
_MAP_ENTRY_MARKER = "OdradekMapEntryMarker"


class ProtobufSchema:
    """A `ParsedSchema` for a .proto file or a FileDescriptorProto in base64."""

    def __init__(self, source: SchemaSource, run_protoc: RunProtoc) -> None:
        self._run_protoc = run_protoc
        self._text = source.text
        references: dict[str, FileDescriptorProto] = {}
        for name, text in source.dependencies:
            if name != _DESCRIPTOR_FILE:  # protoc and the printer rely on the built-in definition
                with report_as(InvalidSchema, f"invalid Protobuf reference {name[:100]!r}"):
                    references[name] = self._compile(text, references)[-1]
                    references[name].name = name
        with report_as(InvalidSchema, "invalid Protobuf schema"):
            *self._imports, self._file = self._compile(source.text, references)
            self._pool = DescriptorPool()
            for file in self._imports:
                self._pool.Add(file)
            self._descriptor = self._pool.AddSerializedFile(self._file.SerializeToString())
            if not self._file.message_type and len(self._file.dependency) == len(self._file.public_dependency) == 1:
                self._descriptor = self._descriptor.dependencies[0]  # records use the messages of the imported file

    @cached_property
    def canonical_text(self) -> str:
        """The schema as a .proto file without comments. Raises InvalidSchema if no such file has the same meaning."""
        with report_as(InvalidSchema, "cannot convert the schema to a .proto file"):
            file = self._parse_options(self._file)
            text = ProtoPrinter(
                file, self._imports, is_normalized=False, has_explicit_maps=self._needs_explicit_maps()
            ).print_file()
            printed = self._parse_options(self._compile(text, {each.name: each for each in self._imports})[-1])
            if printed.SerializeToString(deterministic=True) != file.SerializeToString(deterministic=True):
                raise InvalidSchema("it has an option that no import defines, or a declaration that cannot be printed")
            return text

    @cached_property
    def normalized_text(self) -> str:
        """Like `canonical_text`, with everything sorted except the messages.

        Map entries are never explicit, because Java serializers omit them from the indexes when they normalize.
        """
        with report_as(InvalidSchema, "cannot normalize the schema"):
            file = self._parse_options(self._file)
            return ProtoPrinter(file, self._imports, is_normalized=True, has_explicit_maps=False).print_file()

    @cached_property
    def lookup_text(self) -> str:
        """Like `canonical_text`, with the oneofs after the other fields, where other registries store them."""
        with report_as(InvalidSchema, "cannot convert the schema to a .proto file"):
            file = self._parse_options(self._file)
            for message in iter_messages(file.message_type):
                if all(field.type != field.TYPE_GROUP for field in message.field):  # a group's position is its index
                    message.field.sort(key=is_in_oneof)
            return ProtoPrinter(
                file, self._imports, is_normalized=False, has_explicit_maps=self._needs_explicit_maps()
            ).print_file()

    @property
    def serialized_text(self) -> str:
        """The FileDescriptorProto in base64."""
        return base64.b64encode(self._file.SerializeToString()).decode()

    def find_incompatibilities(self, writer: Self) -> list[str]:
        """Return the first reasons why this schema cannot read all data that was written with `writer`."""
        with report_as(InvalidSchema, "cannot compare the schemas"):
            return limit_reasons(iter_incompatibilities(self._descriptor, writer._descriptor))

    def decode(self, payload: bytes) -> Any:
        """Convert message indexes and a message to a JSON value, or raise InvalidValue."""
        with report_as(InvalidValue, "invalid Protobuf record"):
            descriptor, position = self._read_message_indexes(payload)
            message = GetMessageClass(descriptor).FromString(payload[position:])
            if not message.IsInitialized():
                raise InvalidValue(f"required fields are missing: {', '.join(message.FindInitializationErrors())}")
            return json_format.MessageToDict(
                message,
                always_print_fields_with_no_presence=True,
                preserving_proto_field_name=True,
                descriptor_pool=self._pool,
            )

    def encode(self, value: Any, message_name: str = "") -> bytes:
        """Reverse `decode`, or raise InvalidValue. `message_name` may omit the package."""
        with report_as(InvalidValue, "invalid Protobuf value"):
            descriptor, indexes = self._find_message(message_name)
            # Only well-known types have other JSON forms, but json_format takes "" and [] for an empty message.
            if not isinstance(value, dict) and self._descriptor.package != "google.protobuf":
                raise InvalidValue(f"{descriptor.full_name} needs a JSON object")
            message = json_format.ParseDict(value, GetMessageClass(descriptor)(), descriptor_pool=self._pool)
            header = [0] if indexes == [0] else [len(indexes), *indexes]
            return b"".join([*map(encode_varint, header), message.SerializeToString(deterministic=True)])

    def _compile(self, text: str, references: Mapping[str, FileDescriptorProto]) -> list[FileDescriptorProto]:
        if not text.strip():
            raise InvalidSchema("it is empty")
        if _BASE64.fullmatch(text.strip()):
            with report_as(InvalidSchema, "it is neither a .proto file nor a descriptor in base64"):
                file = FileDescriptorProto.FromString(base64.b64decode(text))
            return self._run_protoc(file, references)
        # Confluent prints its options without a leading dot, even in a package such as io.confluent that hides them.
        text = _replace_code(r"\((?=confluent\.(?:file|message|field|enum|enum_value)_meta\))", "(.", text)
        marked = _mark_map_entries(text)
        try:
            files = self._run_protoc(marked, references)
        except InvalidSchema as error:
            if 'Option "(.confluent.' not in str(error) or _META_FILE in text:
                raise
            # Confluent's converter for Kafka Connect uses these options without an import.
            files = self._run_protoc(f'{marked}\nimport "{_META_FILE}";', references)
        if marked == text:
            return files
        for message in iter_messages(files[-1].message_type):
            if any(nested.name == _MAP_ENTRY_MARKER for nested in message.nested_type):
                if len(message.nested_type) > 1:
                    raise InvalidSchema(f"the map entry {message.name} has a nested message")
                message.ClearField("nested_type")
                message.options.map_entry = True
        if any(message.name == _MAP_ENTRY_MARKER for message in files[-1].message_type):
            raise InvalidSchema("map_entry is not a file option")
        return self._run_protoc(files[-1], references)

    def _needs_explicit_maps(self) -> bool:
        """Return whether `map<>` would change an index for Java clients, which count only the messages in the text."""
        return _mark_map_entries(self._text) != self._text and any(
            first.options.map_entry and not second.options.map_entry
            for message in iter_messages(self._file.message_type)
            for first, second in pairwise(message.nested_type)
        )

    def _parse_options(self, file: FileDescriptorProto) -> FileDescriptorProto:
        """Return an unnamed copy in which custom options are extensions instead of unknown fields."""
        file_class = FileDescriptorProto
        if any(each.name == _DESCRIPTOR_FILE for each in self._imports):
            file_class = GetMessageClass(self._pool.FindMessageTypeByName(FileDescriptorProto.DESCRIPTOR.full_name))
        copy = file_class.FromString(file.SerializeToString())
        copy.ClearField("name")
        _clear_empty_options(copy)
        return copy

    @cached_property
    def _messages(self) -> Sequence[Descriptor]:
        file = FileDescriptorProto.FromString(self._descriptor.serialized_pb)
        return [self._descriptor.message_types_by_name[message.name] for message in file.message_type]

    def _read_message_indexes(self, payload: bytes) -> tuple[Descriptor, int]:
        """Return the record's message type and the position of its data. An empty list of indexes means [0]."""
        with report_as(InvalidValue, "invalid message indexes"):
            count, position = read_varint(payload, 0)
            if count < 0:
                raise InvalidValue("their number is negative")
            candidates = self._messages
            for _ in range(count or 1):
                index, position = read_varint(payload, position) if count else (0, position)
                if not 0 <= index < len(candidates) or candidates[index].GetOptions().map_entry:
                    raise InvalidValue(f"the schema has no message at index {index}")
                descriptor = candidates[index]
                candidates = descriptor.nested_types
            return descriptor, position

    def _find_message(self, name: str) -> tuple[Descriptor, list[int]]:
        for descriptor, indexes in _iter_indexed_messages(self._messages, []):
            if not name or descriptor.full_name in (name.removeprefix("."), f"{self._descriptor.package}.{name}"):
                return descriptor, indexes
        raise InvalidValue(f"the schema has no message {name}".rstrip())


def _iter_indexed_messages(messages: Sequence[Descriptor], path: list[int]) -> Iterator[tuple[Descriptor, list[int]]]:
    for index, message in enumerate(messages):
        if not message.GetOptions().map_entry:
            yield message, [*path, index]
            yield from _iter_indexed_messages(message.nested_types, [*path, index])


def _replace_code(pattern: str, replacement: str, text: str) -> str:
    """Replace a pattern outside of strings and comments."""
    return re.sub(f"(?s)({pattern})|{_STRING_OR_COMMENT}", lambda match: replacement if match[1] else match[0], text)


def _mark_map_entries(text: str) -> str:
    """Replace the option with which Confluent prints map entries, because protoc accepts it only in a descriptor."""
    return _replace_code(r"\boption\s+map_entry\s*=\s*true\s*;", f"message {_MAP_ENTRY_MARKER} {{}}", text)


def _clear_empty_options(declaration: Message) -> None:
    for field, value in declaration.ListFields():
        if field.name == "options" and not value.ByteSize():
            declaration.ClearField("options")
        elif field.message_type and field.is_repeated:
            for child in value:
                _clear_empty_options(child)
