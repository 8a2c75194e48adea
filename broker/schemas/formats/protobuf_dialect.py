"""Adapts Confluent's dialect of Protobuf, which has fewer rules than protoc and the Protobuf library.

A name that protoc rejects gets a marker, which remains in the descriptors that are imported, compared and used for
records. The markers are removed from everything that a user sees. A text that protoc accepts is never changed.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import EDITION_2023, DescriptorProto, FileDescriptorProto
from google.protobuf.message import Message

from odradek.broker.schemas.formats.model import InvalidSchema
from odradek.broker.schemas.formats.text import replace_code
from odradek.protocol.records.varint import encode_uvarint

DESCRIPTOR_FILE = "google/protobuf/descriptor.proto"
_META_FILE = "confluent/meta.proto"

MARKER_PREFIX = "OdradekMarker"
_HYPHEN = MARKER_PREFIX + "Hyphen"
_PADDING = MARKER_PREFIX + "{}X"
UNCHECKED_FEATURES = "features" + _PADDING.format(0)
"""Replaces the option `features` in a file without an edition. Confluent prints an edition like proto2."""
_UNCHECKED_FEATURES_NUMBER = 900  # unused, and below the range of custom options

_NUMBER = re.compile(r"(?i)-?(inf|infinity|nan|0x\w+|\d*\.?\d*(e-?\d*)?f?)")
_NAMES = ("package", "name", "type_name", "extendee", "input_type", "output_type")
_REPLACEMENTS = {  # for the name of a field or an enum value, by a part of protoc's error
    "is already defined": "{name}{padding}",
    "conflicts with the default JSON name": "{name}{padding}",
    "if you ignore case": "{name}{padding}",
    "first enum value must be zero": "{padding} = 0; {name}",
    "uses the same enum value": "option allow_alias = true; {name}",
}


def escape_name(name: str) -> str:
    """Mark the hyphens of a dotted name, and the parts that are empty or start with a digit."""
    return re.sub(r"\b(?=\d)|(?<=\.)(?=\.)", _PADDING.format(0), name.replace("-", _HYPHEN))


def remove_markers(text: str) -> str:
    """Restore the original names in a text."""
    return re.sub(_PADDING.format(r"\d+"), "", text).replace(_HYPHEN, "-") if MARKER_PREFIX in text else text


def adapt_text(text: str, errors: str) -> str:
    """Work around those of protoc's `errors` that Confluent does not report. The result may reveal further errors."""
    adapted = _adapt_declarations(text, errors)
    adapted = replace_code(
        r"(?:package\s+)?[\w.-]+", lambda word: word if _NUMBER.fullmatch(word) else escape_name(word), adapted
    )
    if "Features are only valid under editions" in errors:
        pattern = r"(?:\boption\s|[\[,])\s*features(?=(?:\.\w+)?\s*=)"
        adapted = replace_code(pattern, lambda start: start.replace("features", UNCHECKED_FEATURES), adapted)
    if "does not specify a removal error" in errors:  # Java omits it
        adapted = replace_code(r"\bedition_removed:", lambda key: f'removal_error: "Removed." {key}', adapted)
    if 'Option "(.confluent.' in errors and _META_FILE not in text:  # the converter for Kafka Connect omits the import
        adapted += f'\nimport "{_META_FILE}";'
    return adapted


def _adapt_declarations(text: str, errors: str) -> str:
    lines = text.split("\n")
    located = re.findall(rf"(?m)^line (\d+):(\d+): .*({'|'.join(_REPLACEMENTS)})", errors)
    for row, column, error in sorted({(int(row), int(column), error) for row, column, error in located}, reverse=True):
        line = lines[row - 1]
        for match in re.finditer(r"(\w+)\s*=\s*", line):
            # protoc reports the position of the name or the number, in bytes.
            if column - 1 in (len(line[:position].encode().expandtabs()) for position in match.span()):
                name = _REPLACEMENTS[error].format(name=match[1], padding=_PADDING.format(f"{row}{column:07}"))
                lines[row - 1] = line[: match.start()] + name + line[match.end(1) :]
                if "allow_alias" in name:  # the next error may be in the same enum, which cannot repeat the option
                    return "\n".join(lines)
    return "\n".join(lines)


def iter_declarations(declaration: Message) -> Iterator[Any]:
    """Yield a part of a descriptor and all the parts in it, except options."""
    yield declaration
    for field, children in declaration.ListFields():
        if field.message_type and field.is_repeated:
            for child in children:
                yield from iter_declarations(child)


def rename_declarations(
    file: FileDescriptorProto, rename: Callable[[str], str], attributes: tuple[str, ...] = _NAMES
) -> None:
    """Change each name that a file declares or uses."""
    for declaration in iter_declarations(file):
        for field, value in declaration.ListFields():
            if field.name in attributes:
                setattr(declaration, field.name, rename(value))


def rename_map_entries(message: DescriptorProto) -> None:
    """Use the names that protoc requires. For a DynamicMessage, Confluent names the entry of `tags` `tagsEntry`."""
    entries = {(message.name, each.name): each for each in message.nested_type if each.options.map_entry}
    for field in message.field:
        scope, _, name = field.type_name.rpartition(".")
        if entry := entries.get((scope.rpartition(".")[2], name)):
            entry.name = "".join(word[:1].upper() + word[1:] for word in field.name.split("_")) + "Entry"
            field.type_name = f"{scope}.{entry.name}"


def restore_declarations(file: FileDescriptorProto) -> None:
    """Remove the markers and the added enum values. Raises InvalidSchema if the markers hid a real duplicate."""
    rename_declarations(file, remove_markers, (*_NAMES, "json_name"))
    for declaration in iter_declarations(file):
        if (values := getattr(declaration, "value", None)) and not values[0].name:
            del values[0]
            if len({value.number for value in values}) == len(values):
                declaration.options.ClearField("allow_alias")
        names = [each.name for kind in ("field", "extension", "value") for each in getattr(declaration, kind, ())]
        if len(set(names)) < len(names):
            raise InvalidSchema(f'"{max(names, key=names.count)}" is defined twice')


def remove_custom_options(file: FileDescriptorProto) -> None:
    """Remove the options that Confluent loses when it receives a descriptor."""
    for declaration in iter_declarations(file):
        for field, _ in declaration.options.ListFields() if hasattr(declaration, "options") else ():
            if field.is_extension and field.file.name != _META_FILE:
                declaration.options.ClearExtension(field)


def define_unchecked_features(descriptor_file: FileDescriptorProto) -> None:
    """Add the option to descriptor.proto, with the features of edition 2023 but without their restrictions."""
    unchecked = descriptor_file.message_type.add(name="UncheckedFeatureSet")
    for message in descriptor_file.message_type:
        if message.name == "FeatureSet":
            for field in message.field:
                if field.options.feature_support.edition_introduced == EDITION_2023:
                    unchecked.field.add(name=field.name, number=field.number, type_name=field.type_name)
        elif message.name.endswith("Options"):
            message.field.add(name=UNCHECKED_FEATURES, number=_UNCHECKED_FEATURES_NUMBER, type_name=unchecked.name)


def remove_edition(file: FileDescriptorProto) -> None:
    """Convert an edition to proto2 with unchecked features, because Confluent's Java clients cannot parse editions."""
    for declaration in iter_declarations(file):
        if isinstance(declaration, DescriptorProto) and declaration.options.map_entry:
            for member in declaration.field:
                member.ClearField("options")  # they repeat the features of the map
        for field, value in declaration.ListFields():
            if field.name in ("syntax", "edition", "visibility", "option_dependency"):
                declaration.ClearField(field.name)
            elif field.name == "options" and value.HasField("features"):
                data, tag = value.features.SerializeToString(), _UNCHECKED_FEATURES_NUMBER << 3 | 2  # length-delimited
                value.ClearField("features")
                value.MergeFromString(encode_uvarint(tag) + encode_uvarint(len(data)) + data)


def open_enums(references: Iterable[FileDescriptorProto], errors: str) -> bool:
    """Restore the edition of the references whose enums a proto3 file uses. Return whether there were any."""
    names = re.findall(r'"([\w.]+)" is not an open enum', errors)
    files = [file for file in references if not file.edition and any(_defines(file, name) for name in names)]
    for file in files:
        file.syntax, file.edition = "editions", EDITION_2023
    return bool(files)


def _defines(file: FileDescriptorProto, full_name: str) -> bool:
    prefixes = (f"{file.package}.{each.name}.".lstrip(".") for each in (*file.message_type, *file.enum_type))
    return f"{full_name}.".startswith(tuple(prefixes))


def apply_features(file: FileDescriptorProto) -> None:
    """Convert a proto2 file that has unchecked features to the edition that it was printed from."""
    for declaration in iter_declarations(file):
        options: Any = getattr(declaration, "options", None)
        if hasattr(options, UNCHECKED_FEATURES) and options.HasField(UNCHECKED_FEATURES):
            if file.syntax != "proto3":
                options.features.MergeFromString(getattr(options, UNCHECKED_FEATURES).SerializeToString())
                file.syntax, file.edition = "editions", EDITION_2023
            options.ClearField(UNCHECKED_FEATURES)


def rename_json(value: Any, message: Descriptor, *, adds_markers: bool) -> Any:
    """Add or remove the markers of the field names and enum values in the JSON form of a message."""

    def rename(name: str, declarations: Any) -> str:
        if adds_markers:
            return next((each.name for each in declarations if remove_markers(each.name) == name), name)
        return remove_markers(name)

    def convert(item: Any, field: FieldDescriptor | None) -> Any:
        if isinstance(item, list):
            return [convert(each, field) for each in item]
        if field and field.enum_type and isinstance(item, str):
            return rename(item, field.enum_type.values) or 0  # an added value has no name
        if not (field and field.message_type and isinstance(item, dict)):
            return item
        if field.message_type.GetOptions().map_entry:
            return {key: convert(each, field.message_type.fields_by_name["value"]) for key, each in item.items()}
        return rename_json(item, field.message_type, adds_markers=adds_markers)

    fields = {key: each for each in message.fields for key in (each.name, remove_markers(each.name))}
    return {rename(key, message.fields): convert(item, fields.get(key)) for key, item in value.items()}
