"""Data is readable under every Protobuf schema that is accepted as compatible, apart from the documented exceptions."""

from typing import NamedTuple

from hypothesis import given, settings
from hypothesis import strategies as st

from odradek.broker.schemas.formats.model import PROTOBUF, SchemaSource
from odradek.broker.schemas.formats.protobuf import ProtobufSchema
from odradek.broker.schemas.protoc import run_protoc
from tests.support.runner.sweeps import sized

# One value in the JSON form of each type. It fits all of them, because narrowing is a documented exception.
VALUES = {
    **dict.fromkeys(("int32", "uint32", "sint32", "fixed32", "sfixed32", "float", "double"), 1),
    **dict.fromkeys(("int64", "uint64", "sint64", "fixed64", "sfixed64", "string"), "1"),
    "bytes": "MQ==",
    "bool": True,
    "E": "ONE",
    "A": {"x": 1},
    "B": {"x": "1"},
}
ONEOFS = ("first", "second")


class Field(NamedTuple):
    type: str
    form: str  # a label, "map" or the name of a oneof


def build_schema(syntax, fields, is_imported):
    def declare(number, field):
        if field.form == "map":
            return f"map<string, {field.type}> f{number} = {number};"
        return f"{'' if field.form in ONEOFS else field.form} {field.type} f{number} = {number};"

    body = "".join(declare(*item) for item in fields.items() if item[1].form not in ONEOFS)
    for oneof in ONEOFS:
        if members := "".join(declare(*item) for item in fields.items() if item[1].form == oneof):
            body += f"oneof {oneof} {{ {members} }}"
    header, root = f'syntax = "{syntax}";', "message Root { optional M m = 1; }"
    types = f"message M {{ {body} }} enum E {{ ZERO = 0; ONE = 1; }}"
    types += "message A { optional int32 x = 1; } message B { optional string x = 1; }"
    if is_imported:
        source = SchemaSource(PROTOBUF, f'{header} import "types"; {root}', (("types", header + types),))
    else:
        source = SchemaSource(PROTOBUF, header + root + types)
    return ProtobufSchema(source, run_protoc)


def create_value(field):
    value = VALUES[field.type]
    return {"repeated": [value], "map": {"key": value}}.get(field.form, value)


def is_documented_exception(reader, writer):
    """See "Compatible Protobuf changes that can lose data" in docs/reference/schema-formats.md."""
    pairs = [(reader[number], writer[number]) for number in reader.keys() & writer.keys()]
    for read, written in pairs:
        if written.type in ("string", "bytes", "A", "B"):
            if read.form == "required" and written.form in ("optional", "repeated"):
                return True
        elif written.form == "repeated" and read.form in ("", *ONEOFS):
            return True
    return any({written.form for read, written in pairs if read.form == oneof} >= set(ONEOFS) for oneof in ONEOFS)


@st.composite
def evolutions(draw):
    syntax = draw(st.sampled_from(("proto2", "proto3")))
    forms = st.sampled_from(("optional", "repeated", "map", *ONEOFS, "required" if syntax == "proto2" else ""))
    types, numbers = st.sampled_from(list(VALUES)), st.integers(1, 4)
    writer = draw(st.dictionaries(numbers, st.builds(Field, types, forms), min_size=3))
    reader = dict(writer)
    for number in draw(st.sets(numbers, min_size=1, max_size=2)):
        old = reader.pop(number, None) or Field(draw(types), draw(forms))
        if new := draw(st.sampled_from((old._replace(form=draw(forms)), old._replace(type=draw(types)), None))):
            reader[number] = new
    return syntax, reader, writer


@settings(max_examples=sized(60, full=300))
@given(evolutions(), st.booleans())
def test_compatible_reader_sees_every_common_field(evolution, is_imported):
    syntax, reader_fields, writer_fields = evolution
    reader, writer = (build_schema(syntax, fields, is_imported) for fields in (reader_fields, writer_fields))
    if reader.find_incompatibilities(writer) or is_documented_exception(reader_fields, writer_fields):
        return
    for mask in range(0, 32, 2):
        present = {n: field for n, field in writer_fields.items() if mask >> n & 1 or field.form == "required"}
        if any(sum(field.form == oneof for field in present.values()) > 1 for oneof in ONEOFS):
            continue
        decoded = reader.decode(writer.encode({"m": {f"f{n}": create_value(field) for n, field in present.items()}}))
        for number in present.keys() & reader_fields.keys():
            assert decoded["m"][f"f{number}"] == create_value(reader_fields[number])
