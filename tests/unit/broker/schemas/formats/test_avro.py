"""Avro's canonical text, references, compatibility and JSON values."""

import io
import json
from datetime import UTC, date, datetime, time
from decimal import Decimal

import fastavro
import pytest

from odradek.broker.schemas.formats.avro import AvroSchema
from odradek.broker.schemas.formats.model import AVRO, InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.text import MAX_MESSAGE_LENGTH, MAX_REASONS


def parse(schema, *dependencies):
    named = tuple((str(index), json.dumps(item)) for index, item in enumerate(dependencies))
    return AvroSchema(SchemaSource(AVRO, json.dumps(schema), named))


def record(*fields, name="R", **attributes):
    return {"type": "record", "name": name, **attributes, "fields": list(fields)}


def field(kind, name="a", **attributes):
    return {"name": name, "type": kind, **attributes}


def enum(symbols, **attributes):
    return {"type": "enum", "name": "E", "symbols": list(symbols), **attributes}


def fixed(size):
    return {"type": "fixed", "name": "F", "size": size}


def logical(kind, name):
    return {"type": kind, "logicalType": name}


def array(items):
    return {"type": "array", "items": items}


DECIMAL = logical("bytes", "decimal") | {"precision": 38, "scale": 2}
TIMESTAMP = logical("long", "timestamp-millis")
LINKED_LIST = record(field(["null", "R"]))
ANNOTATED = record(
    field(DECIMAL | {"x": 1}, doc="é", default="\0", order="ignore", aliases=["b"], pii=True),
    field(enum("AB", default="A", x=[1]), "e"),
    field(logical("int", "unknown"), "u"),
    doc="text",
) | {"owner": {"z": 1, "a": 2}, "aliases": ["old.R"]}
NULL_NAMESPACE = record(field(record(name="S", namespace="")), field("S", "b"), namespace="n")


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        ({"type": "string"}, "string"),
        (ANNOTATED, ANNOTATED),
        (enum("ÅÖ"), enum("ÅÖ")),
        (record(field("double", default="1")), record(field("double", default=1.0))),
        (record(field("double", default="NaN")), record(field("double", default="NaN"))),
        (NULL_NAMESPACE, NULL_NAMESPACE),
        ({"fields": [], "doc": None, "name": "my-db.R", "type": "error"}, record(namespace="my-db", type="error")),
        (
            record(field(["null", {"type": "n.R"}], order="ascending"), name="n.R"),
            record(field(["null", "R"]), namespace="n"),
        ),
        (record(field(enum("A", namespace="n")), namespace="n"), record(field(enum("A")), namespace="n")),
    ],
)
def test_canonical_text(schema, expected):
    text = json.dumps(expected, separators=(",", ":"), ensure_ascii=False)
    assert parse(schema).canonical_text == parse(expected).canonical_text == text


NESTED = record(field(array(["null", enum("AB"), "S"])), name="S")


@pytest.mark.parametrize(
    ("first", "changes"),
    [
        (enum("AB"), {}),
        (enum("AB", default="B"), {"default": "A", "doc": "d", "aliases": ["Z"], "name": "n.E"}),
        (enum("AB", namespace=""), {}),
        (enum("AB", name="other.E"), {}),
        (fixed(4), {}),
        (NESTED, {}),
        (record(field("int"), name="S"), {"fields": [field({"type": "int"}, doc="d", aliases=["z"])]}),
    ],
)
def test_equal_redefinition_becomes_a_reference(first, changes):
    repeated, referenced = (
        parse(record(field(first), field(["null", second], "b"), namespace="n"))
        for second in (first | changes, first["name"])
    )
    assert (repeated.canonical_text, repeated.lookup_text) == (referenced.canonical_text, referenced.lookup_text)
    assert not repeated.find_incompatibilities(referenced)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (enum("AB"), enum("BA")),
        (enum("AB"), enum("AB", x=1)),
        (enum("AB"), fixed(4) | {"name": "E"}),
        (fixed(4), fixed(5)),
        (NESTED, record(field(array(["null", enum("A"), "S"])), name="S")),
        (record(field("int"), name="S"), record(field("int", default=1), name="S")),
    ],
)
def test_different_redefinition_is_invalid(first, second):
    with pytest.raises(InvalidSchema):
        parse(record(field(first), field(second, "b")))


def test_comments_are_ignored():
    plain = record(field("E"), doc='" // /* kept */')
    text = f"/* The owner's \"licence\n */ // more\n{json.dumps(plain)} // end"
    schema = AvroSchema(SchemaSource(AVRO, text, (("e", "/**/" + json.dumps(enum("A"))),)))
    assert json.loads(schema.canonical_text) == plain
    assert schema.lookup_text == parse(plain, enum("A")).lookup_text


@pytest.mark.parametrize("attributes", [{"scale": 127}, {"scale": -127}, {"precision": 0}, {"scale": "2"}])
def test_invalid_decimal_of_a_database_column_is_read_as_bytes(attributes):
    schema = parse(record(field(["null", DECIMAL | attributes], default="x"), namespace="1db.my-schema.a$b"))
    assert schema.canonical_text and schema.decode(b"\2\2a") == {"a": "a"}


def test_decimal_beyond_its_precision_is_decoded():
    assert parse(DECIMAL | {"precision": 2}).decode((12345).to_bytes(2)) == "123.45"


def test_normalization_sorts_properties_but_not_fields():
    assert parse(record(x=1, y=2)).normalized_text == parse(record(y=2, x=1)).normalized_text
    assert json.loads(parse(ANNOTATED).normalized_text) == ANNOTATED


@pytest.mark.parametrize("schema", ["n.Outer", ["null", "n.Outer"], record(field("n.E"))])
def test_references_are_resolved_but_not_inlined(schema):
    outer = record(field("E"), name="n.Outer")
    old, new = (parse(schema, *[enum(symbols, namespace="n")] * 2, outer) for symbols in ("A", "AB"))
    assert json.loads(new.canonical_text) == schema
    assert new.decode(new.encode({"a": "B"})) == {"a": "B"}
    assert old.find_incompatibilities(new) and not new.find_incompatibilities(old)


@pytest.mark.parametrize(
    "schema",
    [
        None,
        {},
        "Missing",
        "array",
        {"type": "record", "name": "R"},
        ["int", "int"],
        [["int"]],
        [record(), "R"],
        [enum("A"), enum("A")],
        record(field(record())),
        record(field("int"), field("int")),
        record(name="1" * 9999),
        record(aliases="S"),
        record(x=float("nan")),
        enum("AA"),
        enum("A", default="B"),
        enum("A") | {"symbols": "AB"},
        fixed(-1),
    ],
)
def test_invalid_schema(schema):
    with pytest.raises(InvalidSchema) as raised:
        _ = parse(schema).canonical_text
    assert len(str(raised.value)) <= MAX_MESSAGE_LENGTH


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (record(field("int", "a-b")), {"a-b": 0}),
        (record(field("int"), name="my-db.my-table"), {"a": 0}),
        (record(field(enum(["n/a"], default="n/a"))), {"a": "n/a"}),
    ],
)
def test_migrated_schema_with_an_invalid_name_is_usable_but_cannot_be_registered(schema, value):
    migrated = parse(schema)
    assert migrated.decode(migrated.encode(value)) == value
    assert not parse(record(aliases=[schema["name"]])).find_incompatibilities(migrated)
    with pytest.raises(InvalidSchema):
        _ = migrated.canonical_text


def test_lookup_text_includes_enum_symbols_and_defaults():
    assert len({parse(each).lookup_text for each in (enum("A"), enum("B"), enum("A", default="A"))}) == 3


@pytest.mark.parametrize(
    ("old", "new", "is_backward", "is_forward"),
    [
        ("int", "long", True, False),
        ("string", "bytes", True, True),
        ("int", ["null", "double"], True, False),
        (array("float"), array("double"), True, False),
        (fixed(1), fixed(2), False, False),
        (enum("A"), enum("AB"), True, False),
        (enum("A", default="A"), enum("AB"), True, True),
        (record(), record(field("int")), False, True),
        (record(), record(field("int", default=0)), True, True),
        (record(), record(field("float", default="0.0")), True, True),
        (record(), record(field(DECIMAL, default="\0")), True, True),
        (record(), record(field(enum("A", default="A"))), False, True),
        (record(field("int")), record(field("int", "b", aliases=["a"])), True, False),
        (record(name="m.R"), record(name="n.R"), True, True),
        (LINKED_LIST, record(field(["null", "R", "int"])), True, False),
        (DECIMAL, DECIMAL | {"scale": 3}, True, True),
        # The library alone gets the following cases wrong.
        (record(name="n.R"), record(name="n.S", aliases=["R"]), True, False),
        (record(type="error"), record(field("int"), type="error"), False, True),
        (record(), record(field("string", default=None)), False, True),
        (record(name="n.R"), [record(name="m.R"), record(field("int"), name="n.R")], False, True),
    ],
)
def test_compatibility(old, new, is_backward, is_forward):
    assert (not parse(new).find_incompatibilities(parse(old))) == is_backward
    assert (not parse(old).find_incompatibilities(parse(new))) == is_forward


def test_reasons_have_paths_and_are_bounded():
    added = [field("int", f"f{index}" + "x" * 999) for index in range(50)]
    old, new = (parse(record(field(["null", record(*fields, name="S")]))) for fields in ([], added))
    reasons = new.find_incompatibilities(old)
    assert reasons[0].startswith("/a/f0")
    assert len(reasons) == MAX_REASONS and max(map(len, reasons)) <= MAX_MESSAGE_LENGTH


@pytest.mark.parametrize(
    ("kind", "native", "value"),
    [
        ("bytes", b"a\xff", "aÿ"),
        ("float", 0.1, 0.1),
        ("float", 3.4028234663852886e38, 3.4028235e38),
        ("float", float("-inf"), "-Infinity"),
        ("double", float("nan"), "NaN"),
        (DECIMAL, Decimal("9" * 36 + ".01"), "9" * 36 + ".01"),
        (DECIMAL | fixed(16), Decimal("-0.50"), "-0.50"),
        (TIMESTAMP, datetime(1969, 5, 6, 7, 8, 9, 1000, UTC), "1969-05-06T07:08:09.001Z"),
        (TIMESTAMP, 2**63 - 1, 2**63 - 1),
        (logical("long", "local-timestamp-micros"), datetime(2024, 1, 2), "2024-01-02T00:00:00.000000"),
        (logical("int", "date"), date(2024, 2, 29), "2024-02-29"),
        (logical("int", "time-millis"), time(23, 59), "23:59:00.000"),
        (logical("int", "time-millis"), -1, -1),
        (["null", "int", "string"], "x", "x"),
        (["int", "long"], ("long", 1), {"long": 1}),
        (["string", enum("A")], ("E", "A"), {"E": "A"}),
        (["int", {"type": "map", "values": "int"}], {"int": 1}, {"map": {"int": 1}}),
    ],
)
def test_values_match_fastavro(kind, native, value):
    schema, stream = record(field(kind)), io.BytesIO()
    fastavro.schemaless_writer(stream, schema, {"a": native})
    assert parse(schema).decode(stream.getvalue()) == {"a": value}
    assert parse(schema).encode({"a": value}) == stream.getvalue()


def test_top_level_bytes_have_no_length():
    assert (parse("bytes").encode("ab"), parse("bytes").decode(b"ab")) == (b"ab", "ab")


@pytest.mark.parametrize(
    ("schema", "value", "decoded"),
    [
        (["null", "string"], {"string": "x"}, "x"),
        (["null", record(name="n.R")], {"n.R": {}}, {}),
        (DECIMAL, 1.1, "1.10"),
        (TIMESTAMP, "2024-01-01T00:00:00.001000000Z", "2024-01-01T00:00:00.001Z"),
        (TIMESTAMP, "2024-01-01T02:00+02:00", "2024-01-01T00:00:00.000Z"),
        (record(field(DECIMAL, default="1")), {}, {"a": "0.49"}),
    ],
)
def test_alternative_input(schema, value, decoded):
    assert parse(schema).decode(parse(schema).encode(value)) == decoded


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("int", 2**31),
        ("int", True),
        ("long", "2024-01-01"),
        ("float", 1e300),
        ("bytes", "€"),
        (fixed(2), "a"),
        (enum("A"), "B"),
        (DECIMAL, "0.001"),
        (DECIMAL, "1e36"),
        (DECIMAL, "NaN"),
        (["null", "int"], "x"),
        (["null", "R"], {}),
        (["null", "R"], {"a": None, "typo": 1}),
    ],
)
def test_invalid_value_is_reported_with_its_path(kind, value):
    with pytest.raises(InvalidValue, match=r"^/a"):
        parse(record(field(kind))).encode({"a": value})


@pytest.mark.parametrize(
    ("schema", "payload"),
    [
        ("int", b"\x80"),
        ("int", b"\0\0"),
        ("int", b"\xff\xff\xff\xff\x7f"),
        ("string", b"\x04a"),
        ("string", b"\x01a"),
        ("string", b"\x02\xff"),
        (fixed(2), b"a"),
        (["int", "null"], b"\x01"),
        (enum("A"), b"\x01"),
        (array("null"), b"\xfe\xff\x7f\0"),
        pytest.param(LINKED_LIST, b"\x02" * 200_000, id="deep"),
    ],
)
def test_invalid_payload(schema, payload):
    with pytest.raises(InvalidValue):
        parse(schema).decode(payload)
