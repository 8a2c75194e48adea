"""Compares two Protobuf files by the rules in docs/reference/schema-formats.md."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping

from google.protobuf.descriptor import Descriptor, FieldDescriptor, FileDescriptor
from google.protobuf.descriptor_pb2 import DescriptorProto

from odradek.broker.schemas.formats.protobuf_printer import get_scalar_name, is_in_oneof

_SAME_ENCODING_AS = {
    **dict.fromkeys(("int32", "uint32", "uint64", "bool", "enum"), "int64"),
    "sint32": "sint64",
    "sfixed32": "fixed32",
    "sfixed64": "fixed64",
    "string": "bytes",
}


def iter_incompatibilities(reader: FileDescriptor, writer: FileDescriptor) -> Iterator[str]:
    """Yield the reasons why `reader` cannot read the data of `writer`. Each starts with Confluent's name for it."""
    if reader.package != writer.package:
        yield f"PACKAGE_CHANGED: the reader's package is '{reader.package}', but the writer's is '{writer.package}'"
    pending = deque(_pair_by_name(reader.message_types_by_name, writer.message_types_by_name))
    visited = set()
    while pending:
        read, written = pending.popleft()
        if read is None:
            yield f"MESSAGE_REMOVED: the reader lacks the writer's message {written.full_name}"
        elif (read.full_name, written.full_name) not in visited:
            visited.add((read.full_name, written.full_name))
            yield from _compare_messages(read, written)
            pending += _pair_by_name(read.nested_types_by_name, written.nested_types_by_name)
            pending += (
                (field.message_type, other.message_type)
                for field, other in _pair_by_number(read, written)
                if field.message_type and not _find_type_change(field, other)
            )


def _pair_by_name(
    reader: Mapping[str, Descriptor], writer: Mapping[str, Descriptor]
) -> list[tuple[Descriptor | None, Descriptor]]:
    return [(reader.get(name), message) for name, message in writer.items() if not message.GetOptions().map_entry]


def _pair_by_number(reader: Descriptor, writer: Descriptor) -> list[tuple[FieldDescriptor, FieldDescriptor]]:
    return [(field, other) for field in reader.fields if (other := writer.fields_by_number.get(field.number))]


def _compare_messages(reader: Descriptor, writer: Descriptor) -> Iterator[str]:
    reader_oneofs, writer_oneofs = _get_oneof_names(reader), _get_oneof_names(writer)
    for field in reader.fields:
        if field.is_required and (field.number not in writer.fields_by_number or field.number in writer_oneofs):
            yield f"REQUIRED_FIELD_ADDED: the reader requires {_describe(field)}, which the writer may omit"
    remaining_oneofs = set(reader_oneofs.values())
    for field in writer.fields:
        if field.is_required and field.number not in reader.fields_by_number:
            yield f"REQUIRED_FIELD_REMOVED: the reader lacks {_describe(field)}, which the writer requires"
        oneof = writer_oneofs.get(field.number)
        if oneof in remaining_oneofs and reader_oneofs.get(field.number) != oneof:
            yield f"ONEOF_FIELD_REMOVED: the reader's oneof {oneof} lacks the writer's {_describe(field)}"

    common_members = defaultdict(list)
    for read, written in _pair_by_number(reader, writer):
        if read.number in reader_oneofs:
            common_members[read.containing_oneof.full_name].append(read)
        if change := _find_type_change(read, written):
            yield _describe_change(change, read, _get_type_name(read), _get_type_name(written))
        elif not read.message_type and _get_encoding(read) != "bytes":
            labels = _get_label(read, reader_oneofs), _get_label(written, writer_oneofs)
            if all(labels) and labels[0] != labels[1]:
                yield _describe_change("FIELD_NUMERIC_LABEL_CHANGED", read, *labels)
    for name, members in common_members.items():
        moved = [field for field in members if field.number not in writer_oneofs]
        if moved and len(members) > 1:
            change = "MULTIPLE_FIELDS_MOVED_TO_ONEOF" if len(moved) > 1 else "FIELD_MOVED_TO_EXISTING_ONEOF"
            names = ", ".join(field.name for field in members)
            yield f"{change}: the reader's oneof {name} keeps one field, but the writer may set several of {names}"


def _find_type_change(reader: FieldDescriptor, writer: FieldDescriptor) -> str | None:
    if _get_encoding(reader) != _get_encoding(writer):
        return "FIELD_KIND_CHANGED" if reader.message_type or writer.message_type else "FIELD_SCALAR_KIND_CHANGED"
    if reader.message_type and _get_type_name(reader) != _get_type_name(writer):
        return "FIELD_NAMED_TYPE_CHANGED"
    return None


def _get_encoding(field: FieldDescriptor) -> str:
    if field.message_type and field.message_type.GetOptions().map_entry:
        return "map"
    name = get_scalar_name(field.type)
    return _SAME_ENCODING_AS.get(name, name)


def _get_type_name(field: FieldDescriptor) -> str:
    """Return the field's type without its package."""
    if _get_encoding(field) == "map":
        return "map"
    if named := field.message_type or field.enum_type:
        return f"{get_scalar_name(field.type)} {named.full_name.removeprefix(named.file.package + '.')}"
    return get_scalar_name(field.type)


def _get_label(field: FieldDescriptor, oneofs: Mapping[int, str]) -> str:
    if field.is_repeated:
        return "repeated"
    if field.is_required:
        return "required"
    return "optional" if field.has_presence and field.number not in oneofs else ""


def _get_oneof_names(message: Descriptor) -> dict[int, str]:
    """Return the name of the oneof of each field number that is in one."""
    proto = DescriptorProto()
    message.CopyToProto(proto)
    return {field.number: proto.oneof_decl[field.oneof_index].name for field in proto.field if is_in_oneof(field)}


def _describe(field: FieldDescriptor) -> str:
    return f"field {field.number} ({field.full_name})"


def _describe_change(change: str, field: FieldDescriptor, read: str, written: str) -> str:
    return f"{change}: {_describe(field)} is {read} for the reader, but {written} for the writer"
