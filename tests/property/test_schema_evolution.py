"""Data written under an Avro or JSON schema is readable under every schema that is accepted as compatible.

Each example is a family of related schemas, of which all pairs are compared. The oracles are fastavro's schema
resolution and jsonschema's validator. The generators avoid the exceptions in docs/reference/schema-formats.md.
"""

import io
import json
from collections import Counter
from itertools import permutations
from random import Random

import fastavro
import jsonschema
from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.schemas.formats.avro import AvroSchema
from odradek.broker.schemas.formats.json_schema import JsonSchema
from odradek.broker.schemas.formats.model import AVRO, JSON, SchemaSource
from tests.support.runner.sweeps import sized

EXAMPLES = sized(50, full=400)


def create_family(seed, generate):
    """Generate schemas that differ in a few choices. A choice is identified by its path, so the others stay equal."""
    random = Random(seed)

    def choose(path, options):
        return (random if random.random() < 0.15 else Random(f"{seed}{path}")).choice(options)

    return list(dict.fromkeys(json.dumps(generate(choose)) for _ in range(6)))


def run_examples(check_family):
    """Run a generator that yields a verdict for each pair, and require many verdicts of both kinds."""
    verdicts = Counter()

    @settings(max_examples=EXAMPLES)
    @given(st.integers(0, 2**32))
    def run(seed):
        verdicts.update(check_family(seed))

    run()
    assert min(verdicts[True], verdicts[False]) > EXAMPLES, verdicts


PRIMITIVES = {
    "null": [None],
    "boolean": [True],
    "int": [0, -(2**31)],
    "long": [1, 2**63 - 1],
    "float": [0.1, float("inf")],
    "double": [0.5, 1e300, float("nan")],
    "string": ["A", "NaN", "€"],
    "bytes": [b"A", "é".encode()],
}


def generate_avro(choose, path="R", kind="record"):
    kinds = [*PRIMITIVES, "enum", "fixed", *(["record", "array", "map"] * 2 if len(path) < 4 else [])]
    kind = kind or choose(path, kinds + ["union"] * 5)
    named = {"type": kind, "name": path + kind}
    if kind == "union":
        branches = dict.fromkeys(choose(f"{path}{index}", kinds) for index in range(3))
        return [generate_avro(choose, path, branch) for branch in branches]
    if kind == "enum":
        return named | {"symbols": list(choose(f"{path}.s", ["A", "BA"]))} | choose(f"{path}.d", [{}, {"default": "A"}])
    if kind == "fixed":
        return named | {"size": choose(f"{path}.z", [1, 2])}
    if kind in ("array", "map"):
        return {"type": kind, "items" if kind == "array" else "values": generate_avro(choose, path + kind[0], None)}
    if kind != "record":
        return kind
    fields = [
        {"name": name, "type": generate_avro(choose, path + name, None)}
        for name in choose(f"{path}.f", ["x", "xy", "yx"])
    ]
    extra = choose(f"{path}.e", [{}, {"default": 0}, {"name": "w", "aliases": ["z"]}, {"name": "v", "default": 0}])
    return named | {"fields": [*fields, {"name": "z", "type": "int"} | extra]}


def generate_datum(random, schema):
    match schema:
        case list():
            branch = random.choice(schema)
            name = branch if isinstance(branch, str) else branch.get("name", branch["type"])
            return name, generate_datum(random, branch)
        case {"fields": fields}:
            return {field["name"]: generate_datum(random, field["type"]) for field in fields}
        case {"items": items}:
            return [generate_datum(random, items) for _ in range(random.randrange(3))]
        case {"values": values}:
            return {key: generate_datum(random, values) for key in random.sample(["x", "int"], random.randrange(3))}
        case {"symbols": symbols}:
            return random.choice(symbols)
        case {"size": size}:
            return b"A" * size
    return random.choice(PRIMITIVES[schema])


def check_avro_family(seed):
    random = Random(seed)
    family = {text: AvroSchema(SchemaSource(AVRO, text)) for text in create_family(seed, generate_avro)}
    for text, writer in family.items():
        readers = [other for other in family if other != text and not family[other].find_incompatibilities(writer)]
        schema = json.loads(text)
        for _ in range(6):
            fastavro.schemaless_writer(stream := io.BytesIO(), schema, generate_datum(random, schema))
            payload = stream.getvalue()
            assert writer.encode(json.loads(json.dumps(writer.decode(payload), allow_nan=False))) == payload
            for reader in readers:
                fastavro.schemaless_reader(io.BytesIO(payload), schema, json.loads(reader))
        yield from (other in readers for other in family if other != text)


def test_avro_data_round_trips_and_is_readable_under_compatible_schemas():
    run_examples(check_avro_family)


SCALARS = [None, True, 0, 1, 2, 3, 1.5, "", "a", "b", "ab"]
MEMBERS = [None, 1, 2, 1.5, "", "ab", [], [1], {}, {"a": 1}]
VALUES = [
    *SCALARS,
    [],
    {},
    ["", 1, None],
    *(value for x in MEMBERS for value in ([x], [1, x], {"a": x}, {"b": x}, {"ab": x}, {"c": x}, {"a": 1, "b": x})),
]
CONSTANTS = {
    "type": ["integer", "number", "string", "array", "object", ["null", "string"], ["boolean", "object"]],
    "enum": [[1], [True], [1, "a"], [1, "a", {}]],
    "pattern": ["a", "b"],
    "minContains": [0, 1, 2],
    "uniqueItems": [True, False],
    "required": [["a"], ["b"], ["a", "b"]],
    "dependencies": [{"a": ["b"]}, {"b": ["a"]}, {"a": {"maxProperties": 1}}],
}
# Keywords that interact are generated together. Those that are neither above nor subschemas have numbers as values.
LEAF_GROUPS = [
    "type",
    "type enum const",
    "minimum exclusiveMinimum maximum exclusiveMaximum multipleOf",
    "pattern minLength maxLength",
]
GROUPS = [
    "properties patternProperties additionalProperties",
    "properties required dependencies propertyNames minProperties",
    "properties allOf unevaluatedProperties",
    "items prefixItems additionalItems maxItems unevaluatedItems",
    "contains minContains maxContains uniqueItems minItems unevaluatedItems",
    "type anyOf allOf oneOf not",
    "if then else",
]


def generate_json(choose, path=(), *, may_recurse=False):
    if path and choose((path, "is trivial"), [True, False, False]):
        return choose((path, "trivial"), [True, False, {"$ref": "#"} if may_recurse else {}])
    group = choose(path, LEAF_GROUPS + (GROUPS if len(path) < 2 else [])).split()
    keywords = [keyword for keyword in group if choose((path, keyword, "is present"), [True, True, False])]
    return {keyword: generate_keyword(choose, path, keyword) for keyword in keywords}


def generate_keyword(choose, path, keyword):
    def child(name=""):
        return generate_json(choose, (*path, keyword + name), may_recurse=keyword in ("properties", "items"))

    if keyword in CONSTANTS or keyword.startswith(("min", "max", "exclusive", "multiple", "const")):
        return choose((path, keyword), CONSTANTS.get(keyword, [1, 2]))
    names = choose((path, keyword), ["a", "b", "ab"])
    if keyword in ("properties", "patternProperties"):
        return {name: child(name) for name in names}
    if keyword == "oneOf":
        return [{"type": "number" if name == "a" else "object", "allOf": [child(name)]} for name in names]
    if keyword == "items":  # jsonschema fails on a boolean next to additionalItems
        return {"allOf": [child()]}
    return list(map(child, names)) if keyword in ("anyOf", "allOf", "prefixItems") else child()


def check_json_family(seed):
    draft = Random(seed).choice([jsonschema.Draft7Validator, jsonschema.Draft202012Validator])
    texts = create_family(seed, lambda choose: generate_json(choose) | {"$schema": draft.META_SCHEMA["$schema"]})
    family = {text: JsonSchema(SchemaSource(JSON, text)) for text in texts}
    valid = {text: set(map(json.dumps, filter(draft(json.loads(text)).is_valid, VALUES))) for text in texts}
    for reader, writer in permutations(texts, 2):
        is_compatible = not family[reader].find_incompatibilities(family[writer])
        assert not is_compatible or valid[writer] <= valid[reader], (reader, writer)
        if valid[writer] and valid[writer] != valid[reader]:
            yield is_compatible


def test_json_values_are_valid_under_compatible_schemas():
    run_examples(check_json_family)
