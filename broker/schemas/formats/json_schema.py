"""JSON Schema, drafts 4 to 2020-12. References resolve only within the schema, its dependencies and the metaschemas."""

from graphlib import CycleError, TopologicalSorter
from itertools import groupby
from typing import Any, Self
from urllib.parse import urljoin

import jsonschema
from jsonschema.exceptions import best_match
from jsonschema.validators import SPECIFICATIONS
from referencing import Registry, Resource
from referencing.exceptions import Unresolvable
from referencing.jsonschema import specification_with

from odradek._json import parse_json
from odradek.broker.schemas.formats.json_compatibility import (
    ANYTHING,
    NOTHING,
    SCHEMA_KEYWORDS,
    SCHEMA_LIST_KEYWORDS,
    SCHEMA_MAP_KEYWORDS,
    Node,
    NodeValidator,
    find_incompatibilities,
)
from odradek.broker.schemas.formats.model import InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.text import dump_json, load_json, parse_finite, report_as

_DRAFTS = {
    "draft-04": jsonschema.Draft4Validator,
    "draft-06": jsonschema.Draft6Validator,
    "draft-07": jsonschema.Draft7Validator,
    "2019-09": jsonschema.Draft201909Validator,
    "2020-12": jsonschema.Draft202012Validator,
}


class JsonSchema:
    """A `ParsedSchema` for JSON Schema. The constructor raises InvalidSchema."""

    def __init__(self, source: SchemaSource) -> None:
        with report_as(InvalidSchema):
            document = load_json(source.text, str)  # like Confluent, store a default of NaN as a string
            self.canonical_text = self.lookup_text = dump_json(document)
            self.normalized_text = dump_json(document, sort_keys=True)
            self._dependencies = dict(source.dependencies)
            draft = _get_draft(document, jsonschema.Draft7Validator)
            _check_schema(document, draft)
            root = _create_resource(document, draft)
            registry = _create_registry(root, self._dependencies, draft)
            linker = _Linker()
            self._root = linker.link(document, registry.resolver_with_root(root), draft)
            linker.check_cycles()
            self._has_dynamic_references = linker.has_dynamic_references
            # The library applies the referrer's draft to a fragment of another document, so prefer the linked schema.
            # Without an explicit registry, it would download references.
            self._validator = (
                draft(document, registry=registry)
                if self._has_dynamic_references
                else NodeValidator(self._root, registry=Registry())
            )

    def find_incompatibilities(self, writer: Self) -> list[str]:
        """See `ParsedSchema.find_incompatibilities`."""
        if self.normalized_text == writer.normalized_text and self._dependencies == writer._dependencies:
            return []
        if self._has_dynamic_references or writer._has_dynamic_references:
            return ["#: changes to a schema with $dynamicRef or $recursiveRef cannot be checked"]
        with report_as(InvalidSchema):
            return find_incompatibilities(self._root, writer._root)

    def decode(self, payload: bytes) -> Any:
        """See `ParsedSchema.decode`. The value is not validated, so that users can inspect invalid records."""
        with report_as(InvalidValue):
            return parse_json(payload.decode(), parse_constant=parse_finite)

    def read_message_name(self, payload: bytes) -> str:
        """Return no name, because the schema has one root type."""
        return ""

    def encode(self, value: Any, message_name: str = "") -> bytes:
        """See `ParsedSchema.encode`."""
        with report_as(InvalidValue):
            if error := best_match(self._validator.iter_errors(value)):
                raise InvalidValue(_describe(error))
            return dump_json(value).encode()


def _describe(error: Any) -> str:
    message = "the schema does not allow this property or item" if error.schema is NOTHING else error.message
    return f"/{'/'.join(map(str, error.absolute_path))}: {message}"


def _get_draft(schema: Any, default: Any) -> Any:
    """Return the validator class for `$schema`, tolerating variants of the URL."""
    url = str(schema.get("$schema")) if isinstance(schema, dict) else ""
    return next((draft for name, draft in _DRAFTS.items() if name in url), default)


def _check_schema(schema: Any, draft: Any) -> None:
    for error in draft(draft.META_SCHEMA, registry=Registry()).iter_errors(schema):
        if not _is_harmless(error):
            raise InvalidSchema(_describe(error))


def _is_harmless(error: Any) -> bool:
    """Return whether a violation of the metaschema leaves the meaning clear. Generated schemas often have these."""
    if error.context:
        branches = groupby(error.context, key=lambda cause: cause.schema_path[0])
        return any(all(map(_is_harmless, causes)) for _, causes in branches)
    match list(error.schema_path):
        case [*_, "uniqueItems"] | [*_, "required", "minItems"] | [*_, "title" | "description" | "examples", "type"]:
            return True
    return False


def _create_resource(schema: Any, default_draft: Any) -> Resource[Any]:
    return specification_with(_get_draft(schema, default_draft).META_SCHEMA["$schema"]).create_resource(schema)


def _create_registry(root: Resource[Any], dependencies: dict[str, str], draft: Any) -> Registry[Any]:
    """Register each dependency under its reference name, which may be relative to any of the documents."""
    named = {name: _create_resource(load_json(text), draft) for name, text in dependencies.items()}
    ids = [resource.id() or "" for resource in (*named.values(), root)]
    bases = dict.fromkeys(urljoin(base, "_") for base in (*named, *ids, *(urljoin(ids[-1], name) for name in named)))
    resolved = {urljoin(base, name): resource for base in bases for name, resource in named.items()}
    resolved |= {urljoin(ids[-1], name): resource for name, resource in named.items()}  # the root takes precedence
    metaschemas: Registry[Any] = SPECIFICATIONS
    return metaschemas.with_resources((resolved | named).items())


def _upgrade(schema: dict[str, Any], draft: Any) -> dict[str, Any]:
    """Return the keywords that `draft` validates, as draft 2020-12 spells them. Subschemas are unchanged."""
    is_legacy = "dependencies" in draft.VALIDATORS  # draft 7 or older
    if is_legacy and "$ref" in schema:
        return {"$ref": schema["$ref"]}
    node = {key: value for key, value in schema.items() if key in draft.VALIDATORS and key != "format"}
    modifiers = ["then", "else"] if "if" in node else []
    modifiers += ["minContains", "maxContains"] if "contains" in node and not is_legacy else []
    node |= {key: schema[key] for key in modifiers if key in schema}
    for inclusive, exclusive in (("minimum", "exclusiveMinimum"), ("maximum", "exclusiveMaximum")):
        if schema.get(exclusive) is True:
            node[exclusive] = node.pop(inclusive)
    additional_items = node.pop("additionalItems", None)
    if isinstance(node.get("items"), list):
        node["prefixItems"] = node.pop("items")
        if additional_items is not None:
            node["items"] = additional_items
    for name, dependency in node.pop("dependencies", {}).items():
        keyword = "dependentRequired" if isinstance(dependency, list) else "dependentSchemas"
        node.setdefault(keyword, {})[name] = dependency
    if not node.keys() & {"$ref", "$dynamicRef", "$recursiveRef", *_IN_PLACE_KEYWORDS}:
        if "unevaluatedProperties" in node:
            node.setdefault("additionalProperties", node.pop("unevaluatedProperties"))
        if "unevaluatedItems" in node and "contains" not in node:
            node.setdefault("items", node.pop("unevaluatedItems"))
    return node


# The keywords whose subschemas apply to the value itself, and not to its items or properties.
_IN_PLACE_KEYWORDS = ("allOf", "anyOf", "oneOf", "not", "if", "then", "else", "dependentSchemas")


class _Linker:
    """Converts schemas to `Node`s, and thereby checks that all their references resolve."""

    def __init__(self) -> None:
        self.has_dynamic_references = False
        self._nodes: dict[int, Node] = {id(True): ANYTHING, id(False): NOTHING}
        self._pending: list[tuple[Any, Any, Any]] = []
        self._in_place_edges: TopologicalSorter[int] = TopologicalSorter()

    def link(self, schema: Any, resolver: Any, draft: Any) -> Node:
        root = self._add(schema, resolver, draft)
        while self._pending:  # recursion would limit the length of a chain of references
            self._fill(*self._pending.pop())
        return root

    def check_cycles(self) -> None:
        try:
            self._in_place_edges.prepare()
        except CycleError:
            raise InvalidSchema("a $ref refers to itself without a property or an item in between") from None

    def _add(self, schema: Any, resolver: Any, draft: Any) -> Node:
        if id(schema) not in self._nodes:
            self._nodes[id(schema)] = Node()
            self._pending.append((schema, resolver, draft))
        return self._nodes[id(schema)]

    def _fill(self, schema: dict[str, Any], resolver: Any, draft: Any) -> None:
        def add_child(keyword: str, child: Any) -> Node:
            if isinstance(child, bool):
                return self._nodes[id(child)]
            if keyword in _IN_PLACE_KEYWORDS:
                self._in_place_edges.add(id(schema), id(child))
            return self._add(child, resolver.in_subresource(_create_resource(child, draft)), draft)

        node = self._nodes[id(schema)]
        node.has_default = "default" in schema
        for keyword, value in _upgrade(schema, draft).items():
            if keyword in SCHEMA_KEYWORDS:
                value = add_child(keyword, value)
            elif keyword in SCHEMA_LIST_KEYWORDS:
                value = [add_child(keyword, child) for child in value]
            elif keyword in SCHEMA_MAP_KEYWORDS:
                value = {name: add_child(keyword, child) for name, child in value.items()}
            node[keyword] = value
        parts = [Node({keyword: node.pop(keyword)}) for keyword in ("anyOf", "oneOf") if keyword in node]
        for keyword in ("$ref", "$dynamicRef", "$recursiveRef"):
            if keyword in node:
                self.has_dynamic_references |= keyword != "$ref"
                parts.append(self._add_target(schema, node.pop(keyword), resolver, draft))
        if parts:
            node.setdefault("allOf", []).extend(parts)

    def _add_target(self, referrer: Any, reference: str, resolver: Any, draft: Any) -> Node:
        try:
            document = resolver.lookup(reference.partition("#")[0] + "#").contents
            try:
                target = resolver.lookup(reference)
            except Unresolvable:  # Confluent also searches the older keyword
                target = resolver.lookup(reference.replace("#/$defs/", "#/definitions/"))
        except (Unresolvable, TypeError, ValueError):  # the last two for a pointer into a number or an array
            raise InvalidSchema(f"$ref {reference} is not defined in the schema or its references") from None
        draft = _get_draft(document, draft)
        if id(target.contents) not in self._nodes:
            _check_schema(target.contents, draft)  # the metaschema does not cover every place that a $ref can name
        self._in_place_edges.add(id(referrer), id(target.contents))
        return self._add(target.contents, target.resolver, draft)
