"""Avro schemas. Apache's Python library parses and compares them, adjusted where it differs from the Java library."""

import json
import warnings
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import Any, Self

from avro import compatibility
from avro.compatibility import CompatibleResult, SchemaCompatibilityResult, SchemaIncompatibilityType
from avro.constants import NAMED_TYPES, PRIMITIVE_TYPES
from avro.name import Names
from avro.schema import NamedSchema, RecordSchema, Schema, make_avsc_object

from odradek.broker.schemas.formats.avro_types import get_type_name
from odradek.broker.schemas.formats.avro_values import ValueReader
from odradek.broker.schemas.formats.avro_writer import ValueWriter, has_valid_default
from odradek.broker.schemas.formats.model import InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.text import (
    COMMENT,
    dump_json,
    limit_reasons,
    load_json,
    parse_finite,
    replace_code,
    report_as,
)

# Java prints these attributes first, then custom properties, then the aliases of a type.
_TYPE_ATTRIBUTES = ("type", "name", "namespace", "doc", "fields", "symbols", "items", "values", "size", "default")
_FIELD_ATTRIBUTES = ("name", "type", "doc", "default", "order", "aliases")


class AvroSchema:
    """A `ParsedSchema` for Avro. The constructor and the texts raise InvalidSchema.

    Only the texts to store require valid names, so that a schema from a more lenient registry remains usable.
    """

    def __init__(self, source: SchemaSource) -> None:
        with report_as(InvalidSchema), warnings.catch_warnings(action="ignore"):  # unknown logical types are valid
            types: dict[str, NamedSchema] = {}
            self._definitions: dict[str, Any] = {}
            for _, text in source.dependencies:
                _parse(load_json(_remove_comments(text)), types, self._definitions)
            self._imported = list(types)
            self._text = _remove_comments(source.text)
            self._schema = _parse(load_json(self._text), types, self._definitions)

    @cached_property
    def canonical_text(self) -> str:
        """See `ParsedSchema.canonical_text`."""
        with report_as(InvalidSchema):
            return dump_json(_Formatter(self._imported).format(load_json(self._text)))

    @cached_property
    def normalized_text(self) -> str:
        """See `ParsedSchema.normalized_text`."""
        with report_as(InvalidSchema):
            sorted_text = dump_json(load_json(self._text), sort_keys=True)
            return dump_json(_Formatter(self._imported).format(load_json(sorted_text)))

    @cached_property
    def lookup_text(self) -> str:
        """See `ParsedSchema.lookup_text`."""
        with report_as(InvalidSchema):
            document = json.loads(self._text)  # defaults that round to the same double are equal
            qualified = _Formatter(self._imported, is_for_parser=True).format(document)
            return dump_json(_flatten(qualified, self._definitions), sort_keys=True)

    def find_incompatibilities(self, writer: Self) -> list[str]:
        """See `ParsedSchema.find_incompatibilities`."""
        checker = _Checker()
        with report_as(InvalidSchema):
            checker.get_compatibility(self._schema, writer._schema, "")
        return limit_reasons(checker.reasons)

    def decode(self, payload: bytes) -> Any:
        """See `ParsedSchema.decode`."""
        try:
            return self._reader.read(payload)
        except Exception:
            with report_as(InvalidValue):  # entering it for each payload would take a fifth of the time
                raise

    @cached_property
    def _reader(self) -> ValueReader:
        return ValueReader(self._schema)

    def read_message_name(self, payload: bytes) -> str:
        """Return no name, because the schema has one root type."""
        return ""

    def encode(self, value: Any, message_name: str = "", *, truncate_times: bool = False) -> bytes:
        """See `ParsedSchema.encode`."""
        return self.encode_all([value], truncate_times=truncate_times)[0]

    def encode_all(self, values: Iterable[Any], *, truncate_times: bool = False) -> list[bytes]:
        """See `ValueWriter.encode_all`."""
        with report_as(InvalidValue):
            return self._writer.encode_all(values, truncate_times=truncate_times)

    @cached_property
    def _writer(self) -> ValueWriter:
        return ValueWriter(self._schema)


class _FullNames(Names):
    """Ignores the enclosing namespace, which the library would also apply to types in the null namespace."""

    default_namespace: Any = property(lambda self: None, lambda self, namespace: None)

    def add_name(self, name_attr: str, space_attr: str | None, new_schema: NamedSchema) -> Any:
        self.names.pop(name_attr, None)  # several dependencies may contain the same type
        return super().add_name(name_attr, space_attr, new_schema)


def _remove_comments(text: str) -> str:
    return replace_code(COMMENT, lambda comment: " " + "\n" * comment.count("\n"), text)


def _parse(document: Any, types: dict[str, NamedSchema], definitions: dict[str, Any]) -> Schema:
    """Parse a schema that may refer to `types`, and add its own named types to them and their JSON to `definitions`."""
    formatter = _Formatter(types, is_for_parser=True)
    document = formatter.format(document)
    definitions.update(formatter.definitions)
    if isinstance(document, str) and document in types:
        return types[document]
    names = _FullNames(validate_names=False)
    names.names = types
    schema = make_avsc_object(document, names, validate_names=False)
    for name, node in formatter.definitions.items():
        if node["type"] == "enum":
            types[name].set_prop("symbols", node["symbols"])
            types[name].set_prop("default", node.get("default"))
    return schema


def _flatten(document: Any, definitions: dict[str, Any]) -> list[Any]:
    """List a schema and each named type that it uses. The result is the same for inline and referenced definitions."""
    nodes: list[dict[str, Any]] = []
    unused = dict(definitions)

    def to_name(node: Any) -> Any:
        if isinstance(node, list):
            return [to_name(branch) for branch in node]
        if isinstance(node, dict) and node["type"] not in NAMED_TYPES:
            return replace_children(node)
        name = node if isinstance(node, str) else node["name"]
        if name in unused:
            nodes.append(_order(unused.pop(name), ()))
        return name

    def replace_children(node: dict[str, Any]) -> dict[str, Any]:
        if node["type"] == "record":
            return node | {"fields": [field | {"type": to_name(field["type"])} for field in node["fields"]]}
        key = {"array": "items", "map": "values"}.get(node["type"])
        return node | {key: to_name(node[key])} if key else node

    return [to_name(document), *map(replace_children, nodes)]  # the list grows during the iteration


def _to_comparable(definition: dict[str, Any]) -> dict[str, Any]:
    """Reduce a named type to the attributes that Java's Schema.equals compares, with names for its nested types."""
    ignored = {"doc": None, "aliases": None}
    _, node = _flatten(definition["name"], {definition["name"]: definition})
    if node["type"] == "record":
        node["fields"] = [field | ignored for field in node["fields"]]
    elif node["type"] == "enum":
        node["default"] = None
    return {**node, **ignored}


def _qualify(name: str, namespace: str) -> str:
    return (name if "." in name else f"{namespace}.{name}").removeprefix(".")


def _get_list(node: dict[str, Any], key: str, item_type: type) -> list[Any]:
    items = node.get(key)
    if not isinstance(items, list) or not all(isinstance(item, item_type) for item in items):
        raise InvalidSchema(f"{node['name']} needs a list of {'strings' if item_type is str else 'objects'} as {key}")
    return items


def _order(node: dict[str, Any], attributes: Iterable[str]) -> dict[str, Any]:
    """Move `attributes` to the front, and remove the attributes that have no effect."""
    ordered = {key: node[key] for key in attributes if key in node} | node
    return dict(item for item in ordered.items() if item not in (("doc", None), ("aliases", [])))


class _Formatter:
    """Rewrites one document like Java's Schema.toString, and checks its names.

    The Python library's own output inlines references and loses attributes.

    Args:
        imported: The full names of the types in the dependencies.
        is_for_parser: Accept any name, write only full names, and write errors as records, which the checker requires.
    """

    def __init__(self, imported: Iterable[str], *, is_for_parser: bool = False) -> None:
        self._known = set(imported)
        self.definitions: dict[str, Any] = {}  # by full name
        self._is_for_parser = is_for_parser

    def format(self, node: Any, namespace: str = "") -> Any:
        if isinstance(node, list):
            branches = [self.format(branch, namespace) for branch in node]
            names = [item.get("name", item["type"]) if isinstance(item, dict) else str(item) for item in branches]
            if self._is_for_parser and len(set(names)) < len(names):
                raise InvalidSchema(f"a union contains a type twice: {names}")
            return branches
        node = dict(node) if isinstance(node, dict) else {"type": node}
        kind = node.get("type")
        if not isinstance(kind, str):
            raise InvalidSchema(f"expected a type, but found {dump_json(kind)}")
        if kind in NAMED_TYPES and len(node) > 1:
            name = self._format_definition(node, namespace)
            if self.definitions[name] is not node:
                return self._format_redefinition(name, node, namespace)
            if kind == "enum" and self._is_for_parser:
                # The library rejects some symbols that Java accepts, so `_parse` sets them afterwards.
                return {"type": kind, "name": node["name"], "symbols": [], "aliases": node.get("aliases", [])}
        elif kind in ("array", "map"):
            key = "items" if kind == "array" else "values"
            node[key] = self.format(node.get(key), namespace)
        elif kind not in PRIMITIVE_TYPES:
            name = _qualify(kind, namespace)
            if name not in self._known and (name := kind) not in self._known:
                raise InvalidSchema(f"the type {kind} is not defined in the schema or its references")
            return name if name == kind and "." not in name else self._abbreviate(name, namespace)
        return kind if len(node) == 1 else _order(node, _TYPE_ATTRIBUTES)

    def _is_valid_name(self, name: Any) -> bool:
        return isinstance(name, str) and (self._is_for_parser or name.isidentifier())

    def _abbreviate(self, full_name: str, enclosing: str) -> str:
        if self._is_for_parser:
            return full_name
        namespace, _, name = full_name.rpartition(".")
        is_reserved = name in (*PRIMITIVE_TYPES, "array", "map")
        return name if namespace == enclosing and not is_reserved else f"{namespace}.{name}"

    def _format_redefinition(self, full_name: str, node: dict[str, Any], enclosing: str) -> str:
        """Return a reference to the first definition of a type. Since Avro 1.12, Java accepts an equal second one."""
        if self._is_for_parser and _to_comparable(node) != _to_comparable(self.definitions[full_name]):
            raise InvalidSchema(f"the type {full_name} has two different definitions")
        return self._abbreviate(full_name, enclosing) if _qualify(full_name, enclosing) in self._known else full_name

    def _format_definition(self, node: dict[str, Any], enclosing: str) -> str:
        """Rewrite the definition of a named type in place, and return its full name."""
        name, namespace = node.get("name"), node.pop("namespace", None)
        if not isinstance(name, str) or not isinstance(namespace, str | None):
            raise InvalidSchema(f"the name and the namespace of each {node['type']} must be strings")
        full_name = _qualify(name, enclosing if namespace is None else namespace)
        namespace, _, name = full_name.rpartition(".")
        if not self._is_valid_name(name) or full_name.startswith("."):  # existing namespaces often contain hyphens
            raise InvalidSchema(f"{full_name!r} is not a valid type name")
        self.definitions.setdefault(full_name, node)
        self._known.add(full_name)
        if self._is_for_parser:
            node.update(name=full_name, type="record" if node["type"] == "error" else node["type"])
        else:
            node.update({} if namespace == enclosing else {"namespace": namespace}, name=name)
        if "aliases" in node:
            aliases = {_qualify(alias, namespace) for alias in _get_list(node, "aliases", str)}
            del node["aliases"]
            node["aliases"] = [self._abbreviate(alias, namespace) for alias in sorted(aliases)]
        if node["type"] == "enum":
            symbols = _get_list(node, "symbols", str)
            if len(set(filter(self._is_valid_name, symbols))) < len(symbols):
                raise InvalidSchema(f"the symbols of {full_name} must be distinct, valid names")
            if node.get("default") not in (None, *symbols):
                raise InvalidSchema(f"the default of {full_name} is not one of its symbols")
        elif node["type"] != "fixed":
            node["fields"] = [self._format_field(field, namespace) for field in _get_list(node, "fields", dict)]
        return full_name

    def _format_field(self, field: dict[str, Any], namespace: str) -> dict[str, Any]:
        if not self._is_valid_name(name := field.get("name")):
            raise InvalidSchema(f"{dump_json(name)} is not a valid field name")
        field = field | {"type": self.format(field.get("type"), namespace)}
        if field["type"] in ("float", "double") and isinstance(field.get("default"), str):
            with suppress(ValueError):
                field["default"] = parse_finite(field["default"])
        if "aliases" in field:
            field["aliases"] = sorted(_get_list(field, "aliases", str))
        if (order := str(field.pop("order", "ascending")).lower()) != "ascending":
            field["order"] = order
        return _order(field, _FIELD_ATTRIBUTES)


class _Checker(compatibility.ReaderWriterCompatibilityChecker):
    """Collects the incompatibilities in `reasons` instead of returning them.

    The library's results do not pair messages with locations, and omit the cause of a mismatch inside a union.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.reasons: list[str] = []

    def _report(self, location: list[str], message: str, kind: SchemaIncompatibilityType) -> None:
        self.reasons.append(f"/{'/'.join(filter(None, location))}: {message} ({kind.name.upper()})")

    def calculate_compatibility(self, reader: Any, writer: Any, location: list[str]) -> SchemaCompatibilityResult:
        if writer.type == "union":
            for branch in writer.schemas:
                self.get_compatibility(reader, branch, "", location)
        elif reader.type != "union":
            for kind in super().calculate_compatibility(reader, writer, location).incompatibilities:
                message = f"the reader's {_describe(reader)} cannot read the writer's {_describe(writer)}"
                if kind is SchemaIncompatibilityType.missing_enum_symbols:
                    missing = ", ".join(sorted(set(writer.symbols) - set(reader.symbols)))
                    message = f"the reader's {_describe(reader)} has no default and lacks {missing}"
                self._report(location, message, kind)
        elif branch := _select_branch(reader.schemas, writer):
            self.get_compatibility(branch, writer, "", location)
        else:
            message = f"the reader's union lacks the writer's {_describe(writer)}"
            self._report(location, message, SchemaIncompatibilityType.missing_union_branch)
        return CompatibleResult

    def check_reader_writer_record_fields(
        self, reader: RecordSchema, writer: RecordSchema, location: list[str]
    ) -> SchemaCompatibilityResult:
        written = writer.fields_dict  # the library rebuilds this for each field
        for field in reader.fields:
            names = [name for name in (field.name, *field.props.get("aliases", ())) if name in written]
            for name in names:  # implementations disagree on which of several matches they read
                self.get_compatibility(field.type, written[name].type, field.name, location)
            if not names and not has_valid_default(field):
                problem = "a default of the wrong type" if field.has_default else "no default"
                message = f"the reader's field '{field.name}' has {problem}, and the writer lacks the field"
                kind = SchemaIncompatibilityType.reader_field_missing_default_value
                self._report([*location, field.name], message, kind)
        return CompatibleResult


def _select_branch(branches: list[Any], writer: Any) -> Any:
    """Return the branch that a decoder selects, or None. The library would accept any compatible branch."""
    candidates = [branch for branch in branches if branch.type == writer.type]
    if writer.type in NAMED_TYPES:
        candidates = [branch for branch in candidates if compatibility.schema_name_equals(branch, writer)]
        candidates.sort(key=lambda branch: branch.fullname != writer.fullname)
    elif not candidates:
        checker = compatibility.ReaderWriterCompatibilityChecker()  # type: ignore[no-untyped-call]
        candidates = [branch for branch in branches if not checker.get_compatibility(branch, writer).incompatibilities]
    return candidates[0] if candidates else None


def _describe(schema: Any) -> str:
    kind = f"fixed({schema.size})" if schema.type == "fixed" else schema.type
    return f"{kind} {get_type_name(schema)}" if schema.type in NAMED_TYPES else kind
