"""Parsing, printing, comparing and converting Protobuf schemas."""

import base64
import importlib
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from google.rpc import error_details_pb2
from grpc_tools import protoc

from odradek.broker.schemas.formats.model import PROTOBUF, InvalidSchema, InvalidValue, SchemaSource
from odradek.broker.schemas.formats.protobuf import ProtobufSchema
from odradek.broker.schemas.formats.text import MAX_MESSAGE_LENGTH, MAX_REASONS
from odradek.broker.schemas.protoc import run_protoc
from tests.support.runner.sweeps import sampled

P2, P3, EDITION = 'syntax = "proto2";', 'syntax = "proto3";', 'edition = "2023";'
ROOTS = (Path(protoc.__file__).parent / "_proto", Path(error_details_pb2.__file__).parents[2])
INSTALLED_FILES = sorted(str(path.relative_to(root)) for root in ROOTS for path in root.glob("google/**/*.proto"))

SCHEMAS = {
    "proto2": r"""syntax = "proto2"; package a.b;
        import public "google/protobuf/any.proto"; import weak "google/protobuf/empty.proto";
        message M {
          message First {}
          required string s = 9 [default = "é\"\\\n\0'", json_name = "a\"b"];
          optional bytes b = 2 [default = "\xff\"\\1"];
          repeated group G = 3 [deprecated = true] { optional M m = 1; map<int32, M> inner = 2; }
          message Second { optional G g = 1; }
          optional G again = 4;
          oneof o { group H = 5 {} float f = 6 [default = -inf]; double _d_1 = 7 [default = nan]; }
          optional E e = 8 [default = LOW];
          repeated sint64 packed = 1 [packed = true];
          extensions 100 to 199, 1000 to max;
          extensions 200 [declaration = { number: 200 full_name: ".a.x" type: "int32" }];
          reserved 20, 10 to 19; reserved "z", "y";
          extend M { optional int32 nested = 100; }
        }
        extend M { optional group X = 102 {} repeated string tags = 101; }
        message Last {}
        enum E { option allow_alias = true; HIGH = 5; LOW = -1; TOP = 5; reserved -9 to -3, 7 to max; reserved "Q"; }
    """,
    "proto3": """syntax = "proto3";
        message M {
          optional int32 a = 7; map<string, M> z = 6; message Between {} map<bool, bytes> y = 5; message After {}
          oneof choice { string c = 4; After d = 1; } int32 e = 2;
        }
        service S { rpc B (stream M) returns (M) {} rpc A (M) returns (stream M) { option deprecated = true; } }
    """,
    "options": r"""syntax = "proto3"; package io.confluent;
        import "google/protobuf/descriptor.proto"; import "google/protobuf/any.proto"; import "confluent/meta.proto";
        option (.confluent.file_meta) = { doc: "ü\n" params: [{key: "b" value: "1"}, {key: "a" value: "2"}] };
        option java_package = "option map_entry = true;";  // option map_entry = true;
        extend google.protobuf.FieldOptions { repeated float f = 5001; optional bytes b = 5000; M m = 5002; }
        extend google.protobuf.OneofOptions { E e = 5000; google.protobuf.Any any = 5001; }
        enum E { ZERO = 0 [(confluent.enum_value_meta).tags = "x"]; }
        message M {
          int32 x = 1 [(f) = 0.1, (f) = -inf, (f) = nan, (b) = "\xff", (m).x = 1, (m).y = 0];
          oneof o { option (e) = ZERO; option (any) = { [type.googleapis.com/io.confluent.M] { x: 1 } }; int32 y = 2; }
        }
    """,
    "2023": """edition = "2023"; import "google/protobuf/cpp_features.proto";
        option features.enum_type = CLOSED; option features.(pb.cpp).string_type = VIEW;
        message M {
          int32 a = 1 [features.field_presence = LEGACY_REQUIRED]; M m = 2 [features.message_encoding = DELIMITED];
          map<string, string> p = 3 [features.utf8_validation = NONE]; reserved old;
        }
    """,
    "2024": """edition = "2024"; import option "confluent/meta.proto";
        local message M { export enum E { ZERO = 0; } int32 a = 1 [(confluent.field_meta).doc = "x"]; }
    """,
}


def parse(text, *dependencies):
    return ProtobufSchema(SchemaSource(PROTOBUF, text, dependencies), run_protoc)


def to_base64(file):
    return base64.b64encode(file.SerializeToString()).decode()


def to_descriptor(schema):
    return FileDescriptorProto.FromString(base64.b64decode(schema.serialized_text))


def list_messages(messages):
    return [None if each.options.map_entry else (each.name, list_messages(each.nested_type)) for each in messages]


def check_round_trip(text, *dependencies):
    schema = parse(text, *dependencies)
    assert parse(schema.canonical_text, *dependencies).canonical_text == schema.canonical_text
    from_descriptor = parse(schema.serialized_text, *dependencies)
    if to_descriptor(schema).edition:
        assert from_descriptor.canonical_text.startswith(P2) and not from_descriptor.find_incompatibilities(schema)
    else:
        assert from_descriptor.canonical_text == schema.canonical_text
    normalized = parse(schema.normalized_text, *dependencies)
    assert normalized.normalized_text == normalized.canonical_text == schema.normalized_text
    assert normalized.find_incompatibilities(schema) == schema.find_incompatibilities(normalized) == []
    assert list_messages(to_descriptor(normalized).message_type) == list_messages(to_descriptor(schema).message_type)
    return schema


@pytest.mark.parametrize("name", SCHEMAS)
def test_all_forms_of_a_schema_agree(name):
    check_round_trip(SCHEMAS[name])


@pytest.mark.parametrize("name", sampled(INSTALLED_FILES, one_in=4))
def test_printed_file_compiles_to_the_original_descriptor(name, tmp_path):
    def compile_file():
        paths = [f"-I{root}" for root in (tmp_path, *ROOTS)]
        assert protoc.main(["protoc", *paths, "--include_imports", "--retain_options", f"-o{tmp_path}/out", name]) == 0
        return FileDescriptorSet.FromString((tmp_path / "out").read_bytes()).file

    *imports, original = compile_file()
    for method in (method for service in original.service for method in service.method):
        if not method.options.ByteSize():  # it ends with "{}" instead of ";"
            method.ClearField("options")
    text = next(root / name for root in ROOTS if (root / name).exists()).read_text()
    schema = check_round_trip(text, *((file.name, to_base64(file)) for file in imports))
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text(schema.canonical_text)
    assert compile_file()[-1] == original


@pytest.mark.parametrize("name", ["google/rpc/error_details", "google/api/annotations"])
def test_descriptor_of_generated_code_matches_its_source(name):
    http = ("google/api/http.proto", (ROOTS[1] / "google/api/http.proto").read_text())
    generated = importlib.import_module(f"{name.replace('/', '.')}_pb2").DESCRIPTOR.serialized_pb
    source = parse((ROOTS[1] / f"{name}.proto").read_text(), http)
    assert parse(base64.b64encode(generated).decode(), http).canonical_text == source.canonical_text


def test_normalization_ignores_only_meaningless_order():
    first = parse(P2 + "message M { optional E a = 1; optional M b = 2; reserved 3 to 4; } enum E { A=3; B=1; C=2; }")
    second = parse(P2 + "enum E { A=3; C=2; B=1; } message M { reserved 4, 3; optional .M b = 2; optional E a = 1; }")
    assert first.canonical_text != second.canonical_text
    assert first.normalized_text == second.normalized_text
    assert to_descriptor(parse(first.normalized_text)).enum_type[0].value[0].name == "A"


def test_explicit_map_entries_are_kept_only_where_they_affect_an_index():
    entry = "repeated PEntry p = 1; message PEntry { option map_entry = true; string key = 1; int32 value = 2; }"
    expected = parse(P3 + "message M { message N {} map<string, int32> p = 1; }")
    assert parse(f"{P3} message M {{ message N {{}} {entry} }}").canonical_text == expected.canonical_text
    kept = parse(f"{P3} message M {{ {entry} message N {{}} }}").canonical_text
    assert kept.index("message PEntry") < kept.index("message N")
    assert parse(kept).canonical_text == kept
    assert parse(kept).decode(b"\0\x0a\x05\x0a\x01k\x10\x07") == {"p": {"k": 7}}
    assert "PEntry" not in parse(kept).normalized_text  # a normalizing Java serializer does not count the entry


@pytest.mark.parametrize(("field", "entry"), [("tags", "tagsEntry"), ("by_userID", "ByUseridEntry")])
def test_map_entry_of_a_dynamic_message_is_accepted(field, entry):
    members = "option map_entry = true; bool key = 1; M value = 2;"
    schema = parse(f"{P3} message M {{ repeated {entry} {field} = 1; message {entry} {{ {members} }} }}")
    assert schema.canonical_text == parse(f"{P3} message M {{ map<bool, M> {field} = 1; }}").canonical_text


def test_confluent_options_need_no_import():
    body = 'message M { int32 a = 1 [(confluent.field_meta) = { params: [{key: "connect.type", value: "int8"}] }]; } //'
    assert check_round_trip(P3 + body).lookup_text == parse(f'{P3} import "confluent/meta.proto"; {body}').lookup_text


# Confluent's Java serializer and its converter for Kafka Connect generate these forms, and its registry accepts them.
DIALECT = [
    *(
        (f"{P3} package {name}; message M {{ .{name}.M m = 1; }}", {"m": {}}, b"\x0a\0")
        for name in ("pg-main.public.orders", "1db.2024_x.3", "10.5", "-a..b-")
    ),
    (
        P3 + "message M { /* é */\tint32 line_1 = 1; optional int32 line1 = 2;\r\n\tint32 line__1 = 3; }",
        {"line_1": 1, "line1": 2, "line__1": 3},
        b"\x08\1\x10\2\x18\3",
    ),
    (P2 + "message M { optional int32 line1 = 1; optional int32 line_1 = 2; }", {"line1": 1}, b"\x08\1"),
    (P3 + "message M { oneof u { bool u = 1; } }", {"u": True}, b"\x08\1"),
    (
        P3 + "message M { repeated B X = 1; map<bool, B> m = 2; enum A { X=0; Y=1; } enum B { Y=0; X=1; y=2; } }",
        {"X": ["Y", "X", "y"], "m": {"true": "X"}},
        b"\x0a\3\0\1\2\x12\4\x08\1\x10\1",
    ),
    (P3 + "message M { E e = 1; } enum E { A = 0; a = 1; E_A = 2; }", {"e": "E_A"}, b"\x08\2"),
    (P3 + "message M { E e = 1; E f = 2; } enum E { A = 1; }", {"e": "A", "f": 0}, b"\x08\1"),
    (P3 + "message M { E e = 1; } enum E { A = 1; B = 0; } enum F { C = 0; D = 0; G = 0; }", {"e": "A"}, b"\x08\1"),
    (P3 + "message M { bool a = 1 [features.field_presence = EXPLICIT]; }", {"a": True}, b"\x08\1"),
    (
        """option features = { field_presence: IMPLICIT };
        message M {
          reserved "old";
          optional bool features = 1 [features = {}];
          optional .M m = 2 [json_name = "m", features = { message_encoding: DELIMITED }];
          repeated .M.PEntry p = 3 [features = { utf8_validation: NONE }];
          message PEntry {
            option map_entry = true;
            optional string key = 1 [features = { utf8_validation: NONE }];
            optional int32 value = 2 [features = { utf8_validation: NONE }];
          }
        }""",
        {"features": False, "m": {"features": True, "p": {}}, "p": {}},
        b"\x13\x08\1\x14",
    ),
]


@pytest.mark.parametrize(("text", "value", "data"), DIALECT, ids=range(len(DIALECT)))
def test_confluent_dialect_is_accepted_with_its_original_names(text, value, data):
    schema = parse(text)
    stored, name = parse(schema.canonical_text), f"{to_descriptor(schema).package}.M"
    assert stored.lookup_text == schema.lookup_text
    assert parse(schema.normalized_text).normalized_text == schema.normalized_text
    assert "edition" not in schema.canonical_text  # Java clients could not parse it
    assert stored.find_incompatibilities(schema) == []
    reasons = parse(P3).find_incompatibilities(stored)
    assert reasons[-1].endswith(name.removeprefix("."))
    assert "Odradek" not in f"{schema.canonical_text} {schema.normalized_text} {to_descriptor(schema)} {reasons}"
    assert stored.encode(value, name) == b"\0" + data
    assert stored.decode(b"\0" + data) == value
    importer = check_round_trip(f'{P3} import "d"; message I {{ {name} i = 1; }}', ("d", schema.canonical_text))
    assert importer.decode(bytes([0, 10, len(data)]) + data) == {"i": value}


def test_adapting_names_keeps_numbers_and_strings():
    defaults = [("double", "-1.5e-7"), ("float", "-inf"), ("double", "1e+9"), ("int32", "-0x1F"), ("string", '"1-a"')]
    body = "".join(f"optional {kind} f{i} = {i} [default = {value}];" for i, (kind, value) in enumerate(defaults, 1))
    adapted, valid = (check_round_trip(f"package {name}; message M {{ {body} }}") for name in ("a-b", "a_b"))
    assert adapted.canonical_text == valid.canonical_text.replace("a_b", "a-b")
    assert list_changes(adapted, valid) == "PACKAGE_CHANGED"


def test_descriptor_of_an_edition_matches_the_text_that_java_prints():
    edition = parse(EDITION + "message M { M m = 1 [features.message_encoding = DELIMITED]; reserved old; }")
    printed = parse('message M { reserved "old"; optional .M m = 1 [features = { message_encoding: DELIMITED }]; }')
    assert parse(edition.serialized_text).canonical_text == printed.canonical_text
    assert to_descriptor(printed) == to_descriptor(edition)


@pytest.mark.parametrize("header", [P3, "option features = { field_presence: IMPLICIT };"])
def test_enum_of_an_edition_that_looks_like_proto2_can_be_imported(header):
    text = f'{header} import "e"; message M {{ optional E e = 1; }}'
    assert check_round_trip(text, ("e", P2 + "enum E { A = 0; B = 1; }")).decode(b"\0\x08\1") == {"e": "B"}


def test_removed_option_needs_no_removal_error():
    support = "feature_support = { edition_introduced: EDITION_PROTO2, edition_removed: EDITION_2024 }"
    check_round_trip(f"message M {{ optional bool a = 1 [{support}]; }}")


def test_undefined_option_of_a_descriptor_is_omitted():
    file = FileDescriptorProto.FromString(b"\x42\x04\xc0\xb8\x02\x01")
    assert parse(to_base64(file)).canonical_text == parse(P2).canonical_text


def test_file_with_only_a_public_import_has_the_imported_messages():
    old, new = (
        check_round_trip(P3 + 'import public "d";', ("d", f"{P3} package p; message D {{ {kind} a = 1; }}"))
        for kind in ("int32", "string")
    )
    assert old.decode(old.encode({"a": 1}, "D")) == {"a": 1}
    assert new.find_incompatibilities(old)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "word",
        "\ud800",
        P3 + "\0",
        P3 + "message M { Missing m = 1; }",
        P3 + "option map_entry = true;",
        P3 + "message M { option map_entry = true; }",
        P3 + 'import "default";',
        pytest.param(P3 + "message M {" * 2000, id="deep"),
        pytest.param(P3 + f"message M {{ {'X' * 5000} m = 1; }}", id="long"),
        to_base64(FileDescriptorProto(message_type=[{"name": "A {} message B"}])),
        to_base64(FileDescriptorProto(public_dependency=[3])),
        P3 + "package a$b;",
        P3 + "package a-b; message M { .a-b.Missing m = 1; }",
        P3 + "message M { bool a = 1; bool a = 2; }",
        P3 + "message M {} message M {}",
        P3 + "enum E { A = 0; A = 1; }",
        base64.b64encode(b"\x1a\x14confluent/meta.proto\x42\x04\x82\x44\x01\x0a").decode(),  # a truncated option
        P3 + r'import "confluent/meta.proto"; option (confluent.file_meta).doc = "\xff";',
    ],
)
def test_invalid_schema_is_rejected(text):
    with pytest.raises(InvalidSchema) as raised:
        _ = parse(text).canonical_text
    assert len(str(raised.value)) <= MAX_MESSAGE_LENGTH
    assert "/proc/" not in str(raised.value) and "Odradek" not in str(raised.value)


@pytest.mark.parametrize(
    "name",
    ["x.proto", "{}/x.proto", "../x.proto", "google/type/../rpc/code.proto", "google/rpc/code.proto", "-ox:=", "@x"],
)
def test_names_are_never_paths(name, tmp_path, monkeypatch):
    name = name.format(tmp_path)
    (tmp_path / "x.proto").write_text(P3)
    monkeypatch.chdir(tmp_path)
    for text in (f'{P3} import "{name}";', to_base64(FileDescriptorProto(dependency=[name]))):
        with pytest.raises(InvalidSchema):
            parse(text)
    check_round_trip(f'{P3} import "{name}"; message M {{ D d = 1; }}', (name, P3 + "message D {}"))
    assert [path.read_text() for path in tmp_path.iterdir()] == [P3]


@pytest.mark.parametrize("name", ["default", "google/type/date.proto"])
def test_reference_takes_precedence_over_a_built_in_name(name):
    check_round_trip(f'{P3} import "{name}"; message M {{ D d = 1; }}', (name, P3 + "message D {}"))


def test_protoc_does_not_need_grpc():
    code = f"import sys; sys.modules['grpc'] = None; from {run_protoc.__module__} import *; run_protoc({P3!r}, {{}})"
    subprocess.run([sys.executable, "-c", code], check=True)


RECORDS = """syntax = "proto2"; package p;
    import "google/protobuf/any.proto"; import "google/protobuf/timestamp.proto"; import "google/type/date.proto";
    import "confluent/type/decimal.proto";
    message Z { required int64 order_id = 1; extensions 9; }
    message A {
      map<string, int32> m = 1;
      message N {
        optional google.protobuf.Any any = 1; optional google.protobuf.Timestamp at = 2;
        optional google.type.Date date = 3; optional confluent.type.Decimal price = 4;
      }
    }
    extend Z { optional bool flag = 9; }
"""


@pytest.mark.parametrize(
    ("message_name", "value", "payload"),
    [
        ("", {"order_id": "5", "[p.flag]": True}, b"\0\x08\x05\x48\x01"),
        ("p.A", {"m": {}}, b"\2\2"),
        ("A.N", {"at": "1970-01-01T00:00:01Z"}, b"\4\2\2\x12\2\x08\1"),
        ("A.N", {"price": {"value": "AQ==", "precision": 0, "scale": 2}}, b"\4\2\2\x22\5\x0a\1\1\x18\2"),
        (".p.A.N", {"any": {"@type": "x/p.Z", "order_id": "1"}}, b"\4\2\2\x0a\x0b\x0a\5x/p.Z\x12\2\x08\1"),
    ],
)
def test_record_conversion(message_name, value, payload):
    assert parse(RECORDS).encode(value, message_name) == payload
    assert parse(RECORDS).decode(payload) == value


def test_invalid_records_and_values_are_rejected():
    schema = parse(RECORDS)
    for payload in (b"", b"\0", b"\1", b"\2\1", b"\2\4", b"\4\2\0", b"\xff" * 9, b"\0\x08"):
        with pytest.raises(InvalidValue):
            schema.decode(payload)
    for value, name in (({}, ""), ([], "A"), ({"x": 1}, "A"), ({}, "B"), ({}, "A.MEntry"), ({"at": 1}, "A.N")):
        with pytest.raises(InvalidValue):
            schema.encode(value, name)


def test_confluent_client_uses_the_descriptor_and_the_same_indexes():
    schema = parse((ROOTS[1] / "google/rpc/error_details.proto").read_text())
    client = SchemaRegistryClient.new_client({"url": "mock://"})
    client.register_schema("t-value", Schema(schema.serialized_text, PROTOBUF))
    context = SerializationContext("t", MessageField.VALUE)
    message_class, value = error_details_pb2.Help, {"links": [{"url": "u"}]}
    serializer = ProtobufSerializer(message_class, client, {"auto.register.schemas": False, "use.latest.version": True})
    record = serializer(message_class(**value), context)
    assert record[5:] == schema.encode(value, "Help")
    assert ProtobufDeserializer(message_class, {}, client)(record, context) == message_class(**value)


def list_changes(reader, writer):
    return " ".join(reason.partition(":")[0] for reason in reader.find_incompatibilities(writer))


@pytest.mark.parametrize(
    ("syntax", "writer", "reader", "expected"),
    [
        (P3, "int32 a=1; bool b=2;", "uint64 renamed=1; float c=3;", ""),
        (P3, "E a=1; enum E { X=0; }", "int32 a=1;", ""),
        (P3, "string a=1; sint32 b=2; fixed64 c=3;", "bytes a=1; sint64 b=2; sfixed64 c=3;", ""),
        (P3, "int32 a=1;", "sint32 a=1;", "FIELD_SCALAR_KIND_CHANGED"),
        (P3, "float a=1;", "fixed32 a=1;", "FIELD_SCALAR_KIND_CHANGED"),
        (P3, "M a=1;", "bytes a=1;", "FIELD_KIND_CHANGED"),
        (P3, "M a=1;", "N a=1; message N {}", "FIELD_NAMED_TYPE_CHANGED"),
        (P3, "message A {} message B {}", "message B {} message A {}", ""),
        (P3, "message N {}", "", "MESSAGE_REMOVED"),
        (P3, "message N { bool a=1; }", "message N { bytes a=1; }", "FIELD_SCALAR_KIND_CHANGED"),
        (P3, "map<int32, M> a=1; map<bool, M> b=2;", "map<int64, M> c=1;", ""),
        (P3, "map<int32, M> a=1;", "map<string, M> b=1;", "FIELD_SCALAR_KIND_CHANGED"),
        (P3, "map<int32, M> a=1;", "repeated M a=1;", "FIELD_KIND_CHANGED"),
        (P3, "repeated int32 a=1;", "optional int32 a=1;", "FIELD_NUMERIC_LABEL_CHANGED"),
        (P3, "repeated int32 a=1; repeated string b=2;", "int32 a=1; optional string b=2;", ""),
        (P3, "bool a=1;", "oneof o { bool a=1; bool b=2; }", ""),
        (P3, "oneof o { bool a=1; bool b=2; }", "bool a=1;", ""),
        (P3, "oneof o { bool a=1; }", "oneof p { float a=1; }", "FIELD_SCALAR_KIND_CHANGED"),
        (P3, "oneof o { bool a=1; bool b=2; }", "oneof o { bool a=1; }", "ONEOF_FIELD_REMOVED"),
        (P3, "bool a=1; optional bool b=2;", "oneof o { bool a=1; bool b=2; }", "MULTIPLE_FIELDS_MOVED_TO_ONEOF"),
        (P3, "bool a=1; oneof o { bool b=2; }", "oneof o { bool a=1; bool b=2; }", "FIELD_MOVED_TO_EXISTING_ONEOF"),
        (P2, "", "required bool a=1;", "REQUIRED_FIELD_ADDED"),
        (P2, "oneof o { bool a=1; }", "required bool a=1;", "REQUIRED_FIELD_ADDED"),
        (P2, "required bool a=1;", "", "REQUIRED_FIELD_REMOVED"),
        (P2, "optional string a=1;", "required string a=1;", ""),
        (P2, "optional group G=1 {}", "optional G g=1; message G {}", "FIELD_KIND_CHANGED"),
        (EDITION, "", "bool a=1 [features.field_presence=LEGACY_REQUIRED];", "REQUIRED_FIELD_ADDED"),
        (EDITION, "M a=1;", "M a=1 [features.message_encoding=DELIMITED];", "FIELD_KIND_CHANGED"),
    ],
)
def test_compatibility(syntax, writer, reader, expected):
    assert list_changes(*(parse(f"{syntax} message M {{ {body} }}") for body in (reader, writer))) == expected


def test_package_and_referenced_messages_are_compared():
    reader, writer = (
        parse(f'{P3} package {t}; import "d"; message M {{ D d = 1; }}', ("d", f"{P3} message D {{ {t} a = 1; }}"))
        for t in ("bool", "bytes")
    )
    assert list_changes(reader, writer) == "PACKAGE_CHANGED FIELD_SCALAR_KIND_CHANGED"


def test_reasons_are_bounded():
    writer = parse(P3 + "".join(f"message M{i} {{}}" for i in range(100)))
    assert len(parse(P3).find_incompatibilities(writer)) == MAX_REASONS
