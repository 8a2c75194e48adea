"""Checks that a reader's JSON schema accepts every value that a writer's schema accepts.

Each of the reader's constraints must follow from the writer's, so a change without a rule is incompatible.
docs/reference/schema-formats.md lists the exceptions, which follow Confluent.
"""

import re
from collections.abc import Iterable, Iterator
from fractions import Fraction
from itertools import islice, product
from typing import Any

from jsonschema import Draft202012Validator, ValidationError, validators

from odradek.broker.schemas.formats.text import MAX_REASONS, dump_json, limit_reasons


class Node(dict[str, Any]):
    """The validating keywords of a schema in draft 2020-12, with nodes as subschemas.

    The target of a `$ref` is a member of `allOf`, so nodes can form cycles. An `anyOf` or `oneOf` is also a member of
    `allOf`, as a node without other keywords.
    """

    has_default = False

    def __repr__(self) -> str:
        """Omit the subschemas from validation errors, because shared nodes would expand exponentially."""
        return f"the schema with {', '.join(self)}" if self else "the schema"


ANYTHING = Node()
NOTHING = Node({"not": ANYTHING})

_UNEVALUATED = ("unevaluatedItems", "unevaluatedProperties")
SCHEMA_KEYWORDS = {
    "additionalProperties",
    "propertyNames",
    "items",
    "contains",
    "not",
    "if",
    "then",
    "else",
    *_UNEVALUATED,
}
SCHEMA_LIST_KEYWORDS = {"allOf", "anyOf", "oneOf", "prefixItems"}
SCHEMA_MAP_KEYWORDS = {"properties", "patternProperties", "dependentSchemas"}

_MAX_STEPS = 100_000
_TYPES = {name: Node(type=name) for name in ("null", "boolean", "integer", "number", "string", "array", "object")}
_SIZE_SUFFIXES = {"string": "Length", "array": "Items", "object": "Properties"}


def _is_multiple(number: float, divisor: float) -> bool:
    """Divide in decimal, because 19.99 is not a multiple of 0.01 in binary floating point."""
    return not Fraction(str(number)) % Fraction(str(divisor))


def _check_multiple(validator: Any, divisor: float, value: Any, schema: Node) -> Iterator[ValidationError]:
    if validator.is_type(value, "number") and not _is_multiple(value, divisor):
        yield ValidationError(f"{value} is not a multiple of {divisor}")


NodeValidator = validators.extend(Draft202012Validator, {"multipleOf": _check_multiple})


class _TooComplex(Exception):
    pass


def find_incompatibilities(reader: Node, writer: Node) -> list[str]:
    """Return the reasons why `reader` may reject a value that `writer` accepts."""
    try:
        return _Comparison().compare(reader, _flatten([writer]), "#")
    except (_TooComplex, RecursionError):
        return ["#: the schemas are too complex to compare"]
    except re.error as error:
        return limit_reasons([f"#: the pattern {error.pattern!r} cannot be evaluated: {error}"])


class _Comparison:
    """In all methods, `writers` is a flattened list of nodes that all accept the written value."""

    def __init__(self) -> None:
        self._steps = 0
        self._accepted: dict[object, None] = {}  # includes the comparisons in progress, which ends recursion
        self._rejected: dict[object, list[str]] = {}

    def compare(self, reader: Node, writers: list[Node], path: str) -> list[str]:
        self._steps += 1
        if self._steps > _MAX_STEPS:
            raise _TooComplex
        key = (id(reader), frozenset(map(id, writers)))
        if not reader or key in self._accepted:
            return []
        if key not in self._rejected:
            accepted_count = len(self._accepted)
            self._accepted[key] = None
            if not (reasons := limit_reasons(islice(self._compare(reader, writers, path), MAX_REASONS))):
                return []
            while len(self._accepted) > accepted_count:  # these results assumed that this comparison succeeds
                self._accepted.popitem()
            self._rejected[key] = reasons
        return self._rejected[key]

    def _compare(self, reader: Node, writers: list[Node], path: str) -> Iterator[str]:
        types = set(_TYPES).intersection(*map(_get_types, writers))
        if not types or any(_is_equal(reader, writer) for writer in writers):
            return
        if (values := _list_values(writers, types)) is not None:
            for value in values:
                if not _accepts(reader, value) and all(_accepts(writer, value) for writer in writers):
                    yield f"{path}: the reader does not accept the writer's value {dump_json(value)}"
            return
        for part in reader.get("allOf", ()):
            yield from self.compare(part, writers, path)
        if reader.keys() == {"allOf"}:
            return
        if union := next(filter(_get_branches, writers), None):
            if len(reader.get("oneOf", ())) > 1 and len(union.get("anyOf", ())) > 1:
                yield f"{path}: the reader has a oneOf, but a value may match several branches of the writer's anyOf"
            others = [writer for writer in writers if writer is not union]
            for branch in _get_branches(union):
                yield from self.compare(reader, others + _flatten([branch]), path)
        elif reader is NOTHING:
            yield f"{path}: the writer allows a value here, but the reader does not (closed content model)"
        elif branches := _get_branches(reader):
            for name in sorted(types):
                yield from self._compare_branches(branches, writers, name, path)
        elif missing := types - _get_types(reader):
            names = "values of any type" if len(types) == len(_TYPES) else f"type {', '.join(sorted(missing))}"
            yield f"{path}: the reader's type {dump_json(reader['type'])} does not accept the writer's {names}"
        else:
            for keyword in _find_stricter_keywords(reader, writers, types):
                value = "" if keyword in SCHEMA_KEYWORDS else f" {dump_json(reader[keyword])}"
                yield f"{path}: the writer does not guarantee the reader's {keyword}{value}"
            if "not" in reader:
                excluded = _flatten([reader["not"]])
                if all(self.compare(node, excluded, f"{path}/not") for node in _collect(writers, "not")):
                    yield f"{path}/not: the reader excludes values that the writer may allow"
            if "if" in reader:
                yield from self._compare_conditional(reader, writers, path)
            if "array" in types:
                yield from self._compare_items(reader, writers, path)
                yield from self._compare_contains(reader, writers, path)
            if "object" in types:
                yield from self._compare_properties(reader, writers, path)
                yield from self._compare_requirements(reader, writers, path)

    def _compare_branches(self, branches: list[Node], writers: list[Node], type_name: str, path: str) -> list[str]:
        """Find a branch for the writer's values of one type. Like Confluent, assume that a oneOf has no overlaps."""
        failures = []
        for branch in branches:
            if all(type_name in _get_types(part) for part in _flatten([branch])):
                if not (reasons := self.compare(branch, [*writers, _TYPES[type_name]], path)):
                    return []
                failures.append(reasons)
        return min(failures, key=len, default=[f"{path}: the reader has no branch for the writer's type {type_name}"])

    def _compare_conditional(self, reader: Node, writers: list[Node], path: str) -> Iterator[str]:
        same_condition = [writer for writer in writers if _is_equal(reader["if"], writer.get("if"))]
        for keyword in ("then", "else"):
            written = _flatten(_collect(same_condition, keyword))
            yield from self.compare(reader.get(keyword, ANYTHING), writers + written, f"{path}/{keyword}")

    def _compare_contains(self, reader: Node, writers: list[Node], path: str) -> Iterator[str]:
        """A wider `contains` counts more items, so it keeps the writer's minimum. A narrower one keeps the maximum."""
        if "contains" not in reader:
            return
        location = f"{path}/contains"
        minimums, maximums = [0], _collect(writers, "maxItems")
        for writer in (writer for writer in writers if "contains" in writer):
            if not self.compare(reader["contains"], _flatten([writer["contains"]]), location):
                minimums.append(writer.get("minContains", 1))
            if "maxContains" in writer and not self.compare(
                writer["contains"], _flatten([reader["contains"]]), location
            ):
                maximums.append(writer["maxContains"])
        if (minimum := reader.get("minContains", 1)) > max(minimums):
            yield f"{location}: the writer does not guarantee the reader's minContains {minimum}"
        if "maxContains" in reader and all(bound > reader["maxContains"] for bound in maximums):
            yield f"{location}: the writer does not guarantee the reader's maxContains {reader['maxContains']}"

    def _compare_items(self, reader: Node, writers: list[Node], path: str) -> Iterator[str]:
        prefix_length = max(map(len, _collect([reader, *writers], "prefixItems")), default=0)
        for index in range(int(min([prefix_length + 1, *_collect(writers, "maxItems")]))):
            written = _flatten(_get_item(writer, index) for writer in writers)
            suffix = f"/{index}" if index < prefix_length else ""
            yield from self.compare(_get_item(reader, index), written, f"{path}/items{suffix}")

    def _compare_properties(self, reader: Node, writers: list[Node], path: str) -> Iterator[str]:
        declared = {name for properties in _collect(writers, "properties") for name in properties}
        for name in sorted(declared.union(reader.get("properties", ()))):
            written = _flatten(node for writer in writers for node in _get_property(writer, name))
            location = f"{path}/properties/{name}"
            for node in _get_property(reader, name):
                reasons = self.compare(node, written, location)
                if reasons and not written and name not in declared:
                    yield (
                        f"{location}: the reader adds a property to an open content model; without "
                        '"additionalProperties": false, the writer allows any value for it'
                    )
                else:
                    yield from reasons
        patterns = reader.get("patternProperties", {})
        for pattern, node in (*patterns.items(), (None, reader.get("additionalProperties", ANYTHING))):
            location = f"{path}/additionalProperties" if pattern is None else f"{path}/patternProperties/{pattern}"
            for nodes in product(*(_list_undeclared(writer, pattern, patterns) for writer in writers)):
                yield from self.compare(node, _flatten(nodes), location)
        names = _flatten([_TYPES["string"], *_collect(writers, "propertyNames")])
        yield from self.compare(reader.get("propertyNames", ANYTHING), names, f"{path}/propertyNames")

    def _compare_requirements(self, reader: Node, writers: list[Node], path: str) -> Iterator[str]:
        required = {name for names in _collect(writers, "required") for name in names}
        for name in reader.get("required", ()):
            # Like Confluent, assume that the consumer fills in defaults.
            if name not in required and not reader.get("properties", {}).get(name, ANYTHING).has_default:
                yield f"{path}/required: the reader requires '{name}' without a default, but the writer may omit it"
        for name, names in reader.get("dependentRequired", {}).items():
            if missing := set(names).difference(required, *_collect(_collect(writers, "dependentRequired"), name)):
                yield f"{path}/dependencies/{name}: the reader requires '{min(missing)}', but the writer may omit it"
        for name, node in reader.get("dependentSchemas", {}).items():
            written = _flatten([_TYPES["object"], *_collect(_collect(writers, "dependentSchemas"), name)])
            yield from self.compare(node, writers + written, f"{path}/dependencies/{name}")


def _find_stricter_keywords(reader: Node, writers: list[Node], types: set[str]) -> Iterator[str]:
    """Check the keywords that need no recursive comparison."""
    yield from (keyword for keyword in ("enum", "const", *_UNEVALUATED) if keyword in reader)
    for type_name, keyword in (("string", "pattern"), ("array", "uniqueItems")):
        if type_name in types and reader.get(keyword) and reader[keyword] not in _collect(writers, keyword):
            yield keyword
    for suffix in (suffix for name, suffix in _SIZE_SUFFIXES.items() if name in types):
        lower, upper = f"min{suffix}", f"max{suffix}"
        if reader.get(lower, 0) > max(_collect(writers, lower), default=0):
            yield lower
        if upper in reader and all(bound > reader[upper] for bound in _collect(writers, upper)):
            yield upper
    if "integer" not in types:
        return
    for sign, keywords in ((1, ("minimum", "exclusiveMinimum")), (-1, ("maximum", "exclusiveMaximum"))):
        bounds = [
            (sign * Fraction(str(bound)), rank) for rank, key in enumerate(keywords) for bound in _collect(writers, key)
        ]
        for rank, keyword in enumerate(keywords):  # of two equal bounds, the exclusive one is stricter
            if keyword in reader and all(bound < (sign * Fraction(str(reader[keyword])), rank) for bound in bounds):
                yield keyword
    divisor = reader.get("multipleOf")
    if divisor and not any(_is_multiple(step, divisor) for step in _collect(writers, "multipleOf")):
        yield "multipleOf"


def _collect(mappings: Iterable[dict[str, Any]], key: str) -> list[Any]:
    return [mapping[key] for mapping in mappings if key in mapping]


def _flatten(nodes: Iterable[Node]) -> list[Node]:
    """Return the nodes and, recursively, the members of their allOf, if they have constraints of their own."""
    found: dict[int, Node] = {}
    pending = list(nodes)
    while pending:
        if id(node := pending.pop()) not in found:
            found[id(node)] = node
            pending += node.get("allOf", ())
    return [node for node in found.values() if node.keys() - {"allOf"}]


def _is_equal(first: Any, second: Any) -> bool:
    """Like `==`, but supports cycles and distinguishes true from 1."""
    pending, seen = [(first, second)], set()
    for left, right in pending:
        if (id(left), id(right)) in seen:
            continue
        seen.add((id(left), id(right)))
        if isinstance(left, dict) and isinstance(right, dict) and left.keys() == right.keys():
            pending.extend((left[key], right[key]) for key in left)
        elif isinstance(left, list) and isinstance(right, list) and len(left) == len(right):
            pending.extend(zip(left, right, strict=True))
        elif isinstance(left, dict | list) or left != right or isinstance(left, bool) != isinstance(right, bool):
            return False
    return True


def _accepts(node: Node, value: Any) -> bool:
    return bool(NodeValidator(node).is_valid(value))


def _list_values(writers: list[Node], types: set[str]) -> list[Any] | None:
    """Return a superset of the writer's values, or None if they cannot be enumerated."""
    if types <= {"null", "boolean"}:
        return [None, False, True]
    enums = _collect(writers, "enum")
    return _collect(writers, "const") or (enums[0] if enums else None)


def _get_types(node: Node) -> set[str]:
    declared = () if node is NOTHING else node.get("type", _TYPES)
    types = {declared} if isinstance(declared, str) else set(declared)
    return types | {"integer"} if "number" in types else types


def _get_branches(node: Node) -> list[Node]:
    return node.get("anyOf") or node.get("oneOf") or []


def _get_item(node: Node, index: int) -> Node:
    prefix = node.get("prefixItems", ())
    item: Node = prefix[index] if index < len(prefix) else node.get("items", ANYTHING)
    return item


def _get_property(node: Node, name: str) -> list[Node]:
    """Return all subschemas that apply to a property."""
    matches = [child for pattern, child in node.get("patternProperties", {}).items() if re.search(pattern, name)]
    return _collect([node.get("properties", {})], name) + matches or [node.get("additionalProperties", ANYTHING)]


def _list_undeclared(writer: Node, pattern: str | None, reader_patterns: dict[str, Node]) -> list[Node]:
    """Return subschemas of which at least one applies to a property that is not in `properties`.

    The property's name matches `pattern` or, if that is None, none of `reader_patterns`.
    """
    patterns = writer.get("patternProperties", {})
    if pattern in patterns:
        return [patterns[pattern]]
    candidates = [node for other, node in patterns.items() if pattern is not None or other not in reader_patterns]
    return [*candidates, writer.get("additionalProperties", ANYTHING)]
