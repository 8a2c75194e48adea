"""JSON Schema's drafts, references, compatibility and values."""

import json

import pytest

from odradek.broker.schemas.formats.json_schema import JsonSchema
from odradek.broker.schemas.formats.model import JSON, InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.text import MAX_MESSAGE_LENGTH, MAX_REASONS

STRING, INTEGER, NUMBER, NULL = ({"type": name} for name in ("string", "integer", "number", "null"))
DRAFT_4 = {"$schema": "http://json-schema.org/draft-04/schema#"}
DRAFT_2020 = {"$schema": "https://json-schema.org/draft/2020-12/schema"}
REQUIRED = {"required": ["a"]}


def parse(schema, dependencies=None):
    named = tuple((name, json.dumps(item)) for name, item in (dependencies or {}).items())
    return JsonSchema(SchemaSource(JSON, json.dumps(schema), named))


def opened(**properties):
    return {"type": "object", "properties": properties}


def closed(**properties):
    return opened(**properties) | {"additionalProperties": False}


def contains(schema, **bounds):
    return DRAFT_2020 | {"contains": schema} | bounds


def ref(target):
    return {"$ref": target}


def test_canonical_text_keeps_order_and_normalized_text_does_not():
    schema = parse({"title": "é\ud800", "$ref": "a"}, {"a": STRING})
    assert schema.canonical_text == r'{"title":"é\ud800","$ref":"a"}'
    assert schema.normalized_text == r'{"$ref":"a","title":"é\ud800"}'


@pytest.mark.parametrize(
    "schema",
    [
        1,
        [],
        {"type": "record"},
        {"required": "a"},
        {"items": {"examples": 1, "required": "a"}},
        opened(title={"anyOf": []}),
        opened(title=1),
        {"minimum": float("inf")},
        opened(a=ref("#/missing")),
        ref("#"),
        {"anyOf": [ref("#")]},
        ref("#/x") | {"x": {"type": 1}},
        DRAFT_2020 | {"items": [STRING]},
    ],
)
def test_invalid_schema(schema):
    with pytest.raises(InvalidSchema):
        parse(schema)


@pytest.mark.parametrize("keyword", ["$ref", "$dynamicRef"])
def test_urls_are_not_retrieved(tmp_path, keyword):
    (path := tmp_path / "schema.json").write_text("{}")
    with pytest.raises(InvalidSchema):
        parse(DRAFT_2020 | {keyword: path.as_uri()})


@pytest.mark.parametrize("base", [{}, {"$id": "https://example.com/x/root.json"}, {"$id": "urn:example:root"}])
@pytest.mark.parametrize("name", ["b.json", "./b.json", "common/b.json", "https://example.org/b.json"])
def test_indirect_references(base, name):
    middle = {"definitions": {"x": ref("#/definitions/y"), "y": ref("leaf")}}
    root = base | opened(a=ref(f"{name}#/definitions/x"))
    old, new = (parse(root, {"leaf": leaf, name: middle}) for leaf in (INTEGER, NUMBER))
    assert old.find_incompatibilities(new) and not new.find_incompatibilities(old)
    assert new.encode({"a": 0.5}) == b'{"a":0.5}'
    with pytest.raises(InvalidValue, match=r"^/a"):
        old.encode({"a": 0.5})


@pytest.mark.parametrize("base", [{}, {"$id": "https://example.com/root.json"}])
def test_references_with_the_same_file_name(base):
    schema = parse(base | opened(a=ref("c.json"), b=ref("v2/c.json")), {"c.json": STRING, "v2/c.json": INTEGER})
    assert schema.encode({"a": "", "b": 1})


@pytest.mark.parametrize("draft", [DRAFT_4, {}, DRAFT_2020])
def test_harmless_violations_of_the_metaschema_are_accepted(draft):
    item = {"required": [], "enum": [1, 1], "examples": 1, "description": None}
    assert parse(draft | {"items": item, "required": ["a", "a"]}).encode([1])


@pytest.mark.parametrize(
    "schema",
    [
        opened(a=ref("#id1")) | {"$id": "#id1"},
        opened(b={"oneOf": [NULL, opened() | {"$id": "#id2"}]}, a=ref("#id2")) | {"$id": "#id1"},
        opened(a=ref("#/definitions/Map(String,A$B)")) | {"definitions": {"Map(String,A$B)": opened()}},
        DRAFT_2020 | opened(a=ref("#/$defs/A")) | {"definitions": {"A": opened()}},
        opened(a=ref(DRAFT_4["$schema"])),
        opened(a=ref(DRAFT_2020["$schema"])),
        opened(a=opened(), b=NUMBER | {"default": float("inf")}),
    ],
)
def test_generated_schemas_that_confluent_accepts(schema):
    stored = parse(json.loads(parse(schema).canonical_text))
    assert stored.encode({"a": {}})
    with pytest.raises(InvalidValue, match=r"^/a"):
        stored.encode({"a": 1})


def test_multiples_are_decimal():
    price = parse(opened(a={"multipleOf": 0.01}))
    assert price.encode({"a": 19.99}) and price.encode({"a": "free"})
    assert not price.find_incompatibilities(parse(opened(a={"const": 19.99})))
    with pytest.raises(InvalidValue):
        price.encode({"a": 19.991})


def test_dependency_keeps_its_draft():
    positive = DRAFT_4 | {"definitions": {"x": {"minimum": 0, "exclusiveMinimum": True}}}
    schema = parse(DRAFT_2020 | ref("p#/definitions/x"), {"p": positive})
    assert schema.encode(1) == b"1"
    with pytest.raises(InvalidValue):
        schema.encode(0)


@pytest.mark.parametrize(
    ("narrow", "wide"),
    [
        (False, True),
        (INTEGER, NUMBER),
        (STRING, {"type": ["null", "string"]}),
        (STRING, {"oneOf": [NULL, STRING]}),
        (closed(), closed(a=STRING)),
        (closed(), opened()),
        (opened(a=STRING), opened()),
        (opened(a=STRING) | REQUIRED, opened(a=STRING)),
        (closed(a=STRING), {"additionalProperties": STRING}),
        (closed(ab=STRING), closed() | {"patternProperties": {"^a": STRING}}),
        ({"patternProperties": {"^a": INTEGER}}, {"patternProperties": {"^a": NUMBER}}),
        ({"propertyNames": {"maxLength": 1}}, {"propertyNames": {"maxLength": 2}}),
        ({"dependencies": {"a": ["b", "c"]}}, {"dependencies": {"a": ["b"]}}),
        ({"dependencies": {"b": REQUIRED}}, {}),
        ({"enum": ["a"]}, {"enum": ["b", "a"]}),
        ({"const": "a"}, STRING),
        ({"minLength": 2}, {"minLength": 1}),
        ({"pattern": r"\p{L}"}, {}),
        ({"maximum": 1}, {"maximum": 2}),
        ({"exclusiveMinimum": 1}, {"minimum": 1}),
        ({"multipleOf": 0.1}, {"multipleOf": 0.01}),
        ({"items": INTEGER}, {"items": NUMBER}),
        ({"items": [STRING, STRING]}, {"items": [STRING]}),
        ({"items": [STRING], "additionalItems": False}, {"items": [STRING, NULL], "additionalItems": False}),
        ({"uniqueItems": True}, {"uniqueItems": False}),
        ({"contains": STRING}, {}),
        (contains(STRING, minContains=3), contains(STRING, minContains=2)),
        (contains(STRING, minContains=2), contains(STRING)),
        (contains(STRING), contains(STRING, minContains=0)),
        (contains(STRING, maxContains=1), contains(STRING, maxContains=2)),
        (contains(STRING, maxContains=1), contains(STRING)),
        (contains(INTEGER), contains(NUMBER)),
        (contains(NUMBER, minContains=0, maxContains=1), contains(INTEGER, minContains=0, maxContains=1)),
        ({"if": STRING, "then": {"minLength": 2}}, {"if": STRING, "then": {"minLength": 1}}),
        ({"if": STRING, "else": INTEGER}, {"if": STRING, "else": NUMBER}),
        ({"if": STRING, "then": {"minLength": 1}}, {}),
        ({"not": NUMBER}, {"not": INTEGER}),
        ({"allOf": [opened(a=STRING), REQUIRED]}, {"allOf": [REQUIRED]}),
        ({"oneOf": [opened(a=STRING)]}, {"oneOf": [opened(b=STRING), opened(a=STRING)]}),
        ({"oneOf": [INTEGER, NUMBER]}, {"anyOf": [INTEGER, NUMBER]}),
        (closed(a=ref("#"), b=INTEGER), closed(a=ref("#"), b=NUMBER)),
        (DRAFT_2020 | {"unevaluatedProperties": False}, DRAFT_2020 | {"unevaluatedProperties": STRING}),
        (DRAFT_2020 | {"unevaluatedItems": False}, {}),
        (DRAFT_2020 | {"unevaluatedItems": INTEGER}, DRAFT_2020 | {"unevaluatedItems": NUMBER}),
        (DRAFT_2020 | {"unevaluatedItems": False}, DRAFT_2020 | {"prefixItems": [NULL], "unevaluatedItems": False}),
    ],
)
def test_compatible_in_one_direction(narrow, wide):
    assert not parse(wide).find_incompatibilities(parse(narrow))
    assert parse(narrow).find_incompatibilities(parse(wide))


@pytest.mark.parametrize(
    ("first", "second", "is_compatible"),
    [
        (STRING, STRING | {"title": "t", "format": "email", "connect.index": 1}, True),
        (opened(), opened(a={"description": "d"}), True),
        (opened(a=STRING), opened(a=STRING | {"default": ""}) | REQUIRED, True),
        ({"type": ["null", "string"]}, {"anyOf": [STRING, NULL]}, True),
        (STRING, ref("#/$defs/s") | {"$defs": {"s": STRING}, "maxLength": 1}, True),
        ({"items": [STRING]}, DRAFT_2020 | {"prefixItems": [STRING]}, True),
        (contains(STRING), contains(STRING, minContains=1), True),
        (contains(INTEGER, maxContains=1), contains(NUMBER, maxContains=1), False),
        ({"if": STRING, "then": False}, {"if": NULL, "then": False}, False),
        ({"const": 1}, {"const": True}, False),
        ({"pattern": "a"}, {"pattern": "b"}, False),
        (closed(), closed(a=STRING) | REQUIRED, False),
        ({"contains": ref("#/x"), "x": STRING}, {"contains": ref("#/x"), "x": NULL}, False),
        (DRAFT_2020 | {"$dynamicAnchor": "a", "items": {"$dynamicRef": "#a"}}, {}, False),
    ],
)
def test_same_verdict_in_both_directions(first, second, is_compatible):
    assert (not parse(first).find_incompatibilities(parse(second))) == is_compatible
    assert (not parse(second).find_incompatibilities(parse(first))) == is_compatible


def test_assumption_of_a_failed_recursive_comparison_is_not_reused():
    def create(leaf, first):
        types = {"x": closed(a=ref("#/y"), b=leaf), "y": closed(a=ref("#/x"))}
        return parse(closed(a=first, b=ref("#/y")) | types)

    assert create(INTEGER, {"anyOf": [ref("#/x"), opened()]}).find_incompatibilities(create(NUMBER, ref("#/x")))


def test_reasons_have_paths_and_are_bounded():
    added = {f"f{index}" + "x" * 999: STRING for index in range(50)}
    reasons = parse(opened(a=opened(**added))).find_incompatibilities(parse(opened(a=opened())))
    assert reasons[0].startswith("#/properties/a/properties/f0")
    assert len(reasons) == MAX_REASONS and max(map(len, reasons)) <= MAX_MESSAGE_LENGTH


def test_decoding_requires_only_json():
    assert parse(STRING).decode(b"[1]") == [1]
    for payload in (b"", b"NaN", b'"\xff"', b"[" * 100_000):
        with pytest.raises(InvalidValue):
            parse(STRING).decode(payload)


def test_items_after_a_tuple_are_unevaluated():
    draft = {"$schema": "https://json-schema.org/draft/2019-09/schema"}
    with pytest.raises(InvalidValue):
        parse(draft | {"items": [NULL], "unevaluatedItems": False}).encode([None, None])
