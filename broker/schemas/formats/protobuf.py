"""Protobuf schemas. An injected protoc parses them, and the Protobuf library converts their records."""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from typing import Any, Self

from google.protobuf.descriptor import Descriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

from odradek.broker.schemas.formats import protobuf_dialect as dialect
from odradek.broker.schemas.formats.model import InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.protobuf_compatibility import iter_incompatibilities
from odradek.broker.schemas.formats.protobuf_printer import ProtoPrinter, is_in_oneof, iter_messages
from odradek.broker.schemas.formats.protobuf_values import message_from_json, message_to_json
from odradek.broker.schemas.formats.text import limit_reasons, replace_code, report_as
from odradek.protocol.records.varint import encode_varint, read_varint

RunProtoc = Callable[[str | FileDescriptorProto, Mapping[str, FileDescriptorProto]], list[FileDescriptorProto]]
"""See `odradek.broker.schemas.protoc.run_protoc`."""

_MAX_ERRORS = 3
_MAX_ADAPTATIONS = 20
_BASE64 = re.compile(r"(?!//)[A-Za-z0-9+/\r\n]+={0,2}")
_MAP_ENTRY_MARKER = "OdradekMapEntryMarker"


class ProtobufSchema:
    """A `ParsedSchema` for a .proto file or a FileDescriptorProto in base64.

    Args:
        keeps_edition: Do not convert a descriptor of an edition to proto2.
    """

    def __init__(self, source: SchemaSource, run_protoc: RunProtoc, *, keeps_edition: bool = False) -> None:
        self._run_protoc = run_protoc
        self._source = source
        self._keeps_edition = keeps_edition
        references: dict[str, FileDescriptorProto] = {}
        # A reference may have features without importing their definition.
        option_files: list[FileDescriptorProto] = []
        for name, text in source.dependencies:
            if name != dialect.DESCRIPTOR_FILE:  # protoc and the printer rely on the built-in definition
                with report_as(InvalidSchema, f"invalid Protobuf reference {name[:100]!r}"):
                    *imports, references[name] = self._compile(text, references)
                    references[name].name = name
                    option_files += (each for each in imports if each.name == dialect.DESCRIPTOR_FILE)
        with report_as(InvalidSchema, "invalid Protobuf schema"):
            *self._imports, self._file = self._compile(source.text, references)
            self._pool, self._file_class, self._has_markers = DescriptorPool(), FileDescriptorProto, False
            for file in {each.name: each for each in (*option_files, *self._imports, self._file)}.values():
                self._descriptor = self._add_to_pool(file)
            if not self._file.message_type and len(self._file.dependency) == len(self._file.public_dependency) == 1:
                self._descriptor = self._descriptor.dependencies[0]  # records use the messages of the imported file

    @cached_property
    def canonical_text(self) -> str:
        """The schema as a .proto file without comments. Raises InvalidSchema if no such file has the same meaning."""
        with report_as(InvalidSchema, "cannot convert the schema to a .proto file"):
            file = self._restore(self._file)
            text = ProtoPrinter(
                file, self._imports, is_normalized=False, has_explicit_maps=self._needs_explicit_maps()
            ).print_file()
            printed = self._restore(self._compile(text, {each.name: each for each in self._imports})[-1])
            if printed.SerializeToString(deterministic=True) != file.SerializeToString(deterministic=True):
                raise InvalidSchema("it has a declaration that cannot be printed")
            return text

    @cached_property
    def normalized_text(self) -> str:
        """Like `canonical_text`, with everything sorted except the messages.

        Map entries are never explicit, because Java serializers omit them from the indexes when they normalize.
        """
        with report_as(InvalidSchema, "cannot normalize the schema"):
            file = self._restore(self._file)
            return ProtoPrinter(file, self._imports, is_normalized=True, has_explicit_maps=False).print_file()

    @cached_property
    def lookup_text(self) -> str:
        """Like `canonical_text`, with the oneofs after the other fields, where other registries store them."""
        with report_as(InvalidSchema, "cannot convert the schema to a .proto file"):
            file = self._restore(self._file)
            for message in iter_messages(file.message_type):
                if all(field.type != field.TYPE_GROUP for field in message.field):  # a group's position is its index
                    message.field.sort(key=is_in_oneof)
            return ProtoPrinter(
                file, self._imports, is_normalized=False, has_explicit_maps=self._needs_explicit_maps()
            ).print_file()

    @property
    def serialized_text(self) -> str:
        """The FileDescriptorProto in base64."""
        with report_as(InvalidSchema, "invalid Protobuf schema"):
            file = self._restore(self._file)
        file.name = self._file.name
        dialect.apply_features(file)
        return base64.b64encode(file.SerializeToString()).decode()

    def list_other_texts(self, is_normalized: bool) -> list[str]:
        """Return the texts that a descriptor may be stored as: its source, and what Confluent converts it to."""
        if not _BASE64.fullmatch(self._source.text.strip()):
            return []
        file = self._restore(self._file)
        dialect.remove_custom_options(file)
        if is_normalized:
            for message in iter_messages(file.message_type):
                message.nested_type.sort(key=lambda nested: not nested.options.map_entry)
        texts = [ProtoPrinter(file, self._imports, is_normalized=False, has_explicit_maps=True).print_file()]
        with suppress(InvalidSchema):
            texts.insert(0, ProtobufSchema(self._source, self._run_protoc, keeps_edition=True).canonical_text)
        return texts

    def find_incompatibilities(self, writer: Self) -> list[str]:
        """Return the first reasons why this schema cannot read all data that was written with `writer`."""
        with report_as(InvalidSchema, "cannot compare the schemas"):
            return limit_reasons(
                map(dialect.remove_markers, iter_incompatibilities(self._descriptor, writer._descriptor))
            )

    def decode(self, payload: bytes) -> Any:
        """Convert message indexes and a message to a JSON value, or raise InvalidValue."""
        with report_as(InvalidValue, "invalid Protobuf record", dialect.remove_markers):
            descriptor, position = self._read_message_indexes(payload)
            message = GetMessageClass(descriptor).FromString(payload[position:])
            if not message.IsInitialized():
                raise InvalidValue(f"required fields are missing: {', '.join(message.FindInitializationErrors())}")
            value = message_to_json(message, self._pool)
            return dialect.rename_json(value, descriptor, adds_markers=False) if self._has_markers else value

    def read_message_name(self, payload: bytes) -> str:
        """Return the full name of a payload's message type, or raise InvalidValue."""
        with report_as(InvalidValue, "invalid Protobuf record", dialect.remove_markers):
            return dialect.remove_markers(self._read_message_indexes(payload)[0].full_name)

    def encode(self, value: Any, message_name: str = "") -> bytes:
        """Reverse `decode`, or raise InvalidValue. `message_name` may omit the package."""
        with report_as(InvalidValue, "invalid Protobuf value", dialect.remove_markers):
            descriptor, indexes = self._find_message(dialect.escape_name(message_name))
            if self._has_markers and isinstance(value, dict):
                value = dialect.rename_json(value, descriptor, adds_markers=True)
            message = message_from_json(value, descriptor, self._pool)
            header = [0] if indexes == [0] else [len(indexes), *indexes]
            return b"".join([*map(encode_varint, header), message.SerializeToString(deterministic=True)])

    def _compile(self, text: str, references: Mapping[str, FileDescriptorProto]) -> list[FileDescriptorProto]:
        if not text.strip():
            raise InvalidSchema("it is empty")
        if _BASE64.fullmatch(text.strip()):
            with report_as(InvalidSchema, "it is neither a .proto file nor a descriptor in base64"):
                file = FileDescriptorProto.FromString(base64.b64decode(text))
            dialect.rename_declarations(file, dialect.escape_name)
            if file.syntax != "editions" or self._keeps_edition:
                return self._compile_dialect(file, references)
            dialect.remove_edition(file)
            option_file, _ = self._run_protoc(FileDescriptorProto(dependency=[dialect.DESCRIPTOR_FILE]), {})
            return [option_file, *self._run_protoc(file, references)]
        # Confluent prints its options without a leading dot, even in a package such as io.confluent that hides them.
        text = replace_code(r"\((?=confluent\.(?:file|message|field|enum|enum_value)_meta\))", lambda _: "(.", text)
        marked = _mark_map_entries(text)
        files = self._compile_dialect(marked, references)
        if marked == text:
            return files
        for message in iter_messages(files[-1].message_type):
            if any(nested.name == _MAP_ENTRY_MARKER for nested in message.nested_type):
                if len(message.nested_type) > 1:
                    raise InvalidSchema(f"the map entry {message.name} has a nested message")
                message.ClearField("nested_type")
                message.options.map_entry = True
                message.DiscardUnknownFields()  # the key and the value repeat the features of the map
        if any(message.name == _MAP_ENTRY_MARKER for message in files[-1].message_type):
            raise InvalidSchema("map_entry is not a file option")
        for message in iter_messages(files[-1].message_type):
            dialect.rename_map_entries(message)
        return [*files[:-1], self._run_protoc(files[-1], references)[-1]]

    def _compile_dialect(
        self, source: str | FileDescriptorProto, references: Mapping[str, FileDescriptorProto]
    ) -> list[FileDescriptorProto]:
        for _ in range(_MAX_ADAPTATIONS):
            try:
                return self._run_protoc(source, references)
            except InvalidSchema as error:
                errors = str(error)
            if isinstance(source, str) and (adapted := dialect.adapt_text(source, errors)) != source:
                source = adapted
            elif not dialect.open_enums(references.values(), errors):
                break
        raise InvalidSchema(dialect.remove_markers(" ".join(errors.splitlines()[:_MAX_ERRORS])))

    def _add_to_pool(self, file: FileDescriptorProto) -> FileDescriptor:
        file = self._file_class.FromString(file.SerializeToString())
        dialect.apply_features(file)
        for message in iter_messages(file.message_type):
            names = [name for field in message.field for name in {field.name, field.json_name}]
            if len(set(names)) < len(names):  # protoc allows this in proto2, but the library does not
                for field in message.field:
                    field.json_name = field.name
        descriptor = self._pool.AddSerializedFile(data := file.SerializeToString())
        if file.name == dialect.DESCRIPTOR_FILE:
            self._file_class = GetMessageClass(descriptor.message_types_by_name["FileDescriptorProto"])
        else:
            self._has_markers |= dialect.MARKER_PREFIX.encode() in data
        return descriptor

    def _needs_explicit_maps(self) -> bool:
        """Return whether `map<>` would change an index for Java clients, which count only the messages in the text."""
        return _mark_map_entries(self._source.text) != self._source.text and any(
            first.options.map_entry and not second.options.map_entry
            for message in iter_messages(self._file.message_type)
            for first, second in pairwise(message.nested_type)
        )

    def _restore(self, file: FileDescriptorProto) -> FileDescriptorProto:
        """Return an unnamed copy with the original declarations, in which custom options are extensions."""
        copy = self._file_class.FromString(file.SerializeToString())
        copy.ClearField("name")
        copy.DiscardUnknownFields()  # like Confluent, omit a descriptor's options that no import defines
        dialect.restore_declarations(copy)
        for declaration in dialect.iter_declarations(copy):
            if hasattr(declaration, "options") and not declaration.options.ByteSize():
                declaration.ClearField("options")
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


def _mark_map_entries(text: str) -> str:
    """Replace the option with which Confluent prints map entries, because protoc accepts it only in a descriptor."""
    return replace_code(r"\boption\s+map_entry\s*=\s*true\s*;", lambda _: f"message {_MAP_ENTRY_MARKER} {{}}", text)
