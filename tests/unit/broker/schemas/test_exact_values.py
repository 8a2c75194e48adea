"""A value is encoded exactly or rejected, and an edit changes nothing else in a record."""

import json
import struct
from decimal import Decimal
from io import BytesIO

import fastavro
import pytest

from odradek.broker.client.record_filter import ContentFilter
from odradek.broker.schemas import operations
from odradek.broker.schemas.formats.model import AVRO, JSON, PROTOBUF, InvalidSchema, InvalidValue, SchemaSource
from odradek.protocol.records.varint import encode_uvarint

LONG_FRACTION = "1.123456789012345678"
DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18}
IMPORTS = "".join(
    f'import "google/protobuf/{name}.proto";' for name in ("any", "duration", "struct", "timestamp", "wrappers")
)


def avro(kind: object) -> SchemaSource:
    return SchemaSource(AVRO, json.dumps({"type": "record", "name": "R", "fields": [{"name": "a", "type": kind}]}))


def avro_time(logical_type: str) -> SchemaSource:
    return avro({"type": "long", "logicalType": logical_type})


def protobuf(kind: str, syntax: str = "proto3") -> SchemaSource:
    types = "enum E { X = 0; Y = 1; } message N { optional int32 n = 1; optional int32 long_name = 3; }"
    message = f"message M {{ {kind.replace('$', 'google.protobuf.')} a = 1; optional int32 b = 2; }}"
    return SchemaSource(PROTOBUF, f'syntax = "{syntax}"; {IMPORTS} {message} {types}')


def json_schema(constraints: str) -> SchemaSource:
    return SchemaSource(JSON, f'{{"properties":{{"a":{{{constraints}}}}}}}')


def encode(source: SchemaSource, text: str) -> bytes:
    return operations.encode(source, f'{{"a":{text}}}'.encode())


def nest(data: bytes, number: int = 1) -> bytes:
    return bytes([number << 3 | 2, len(data)]) + data


@pytest.mark.parametrize(
    ("kind", "text", "native"),
    [
        (DECIMAL, LONG_FRACTION, Decimal(LONG_FRACTION)),
        (["null", DECIMAL], "1234567890123456789.1e-17", Decimal("12.345678901234567891")),
        (["double", DECIMAL], LONG_FRACTION, ("bytes", Decimal(LONG_FRACTION))),
        (["float", "double"], "16777217", ("double", 16777217.0)),
        (["double", "long"], "9007199254740993", ("long", 9007199254740993)),
        ("double", "-0", -0.0),
        ("long", "-0", 0),
        ("double", "0.10000000000000001", 0.1),
        ("double", "5.684341886080802e-14", 2.0**-44),
        ("float", "0.10000000149011612", 0.1),
    ],
)
def test_avro_number_is_exact(kind, text, native):
    expected = BytesIO()
    fastavro.schemaless_writer(expected, json.loads(avro(kind).text), {"a": native})
    assert encode(avro(kind), text) == expected.getvalue()


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        ("int64", "9007199254740993.0", b"\x08" + encode_uvarint(2**53 + 1)),
        ("uint64", '"1.8446744073709551615e19"', b"\x08" + encode_uvarint(2**64 - 1)),
        ("$Int64Value", "9.007199254740993e15", nest(b"\x08" + encode_uvarint(2**53 + 1))),
        ("float", "3.4028235e38", b"\x0d\xff\xff\x7f\x7f"),
        ("double", "-0", b"\x09" + struct.pack("<d", -0.0)),
        ("double", "NaN", b"\x09" + struct.pack("<d", float("nan"))),
        ("bytes", '"-_8"', nest(b"\xfb\xff")),
    ],
)
def test_protobuf_value_is_exact(kind, text, expected):
    assert encode(protobuf(kind), text) == b"\0" + expected


@pytest.mark.parametrize("text", [LONG_FRACTION, "10.50", "1E+400", "1e-400", "-0", "-0.0", str(2**80)])
def test_json_number_keeps_its_text(text):
    payload = f'{{"a":{text}}}'.encode()
    assert encode(json_schema('"type":"number"'), text) == payload
    assert operations.decode(json_schema(""), [payload]) == [payload]


@pytest.mark.parametrize(
    ("source", "text"),
    [
        (avro(DECIMAL), "1.0000000000000000001"),
        (avro(DECIMAL), "1e-400"),
        (avro("double"), LONG_FRACTION),
        (avro("double"), "9007199254740993"),
        (avro("double"), "1e400"),
        (avro(["null", "double"]), "1e-400"),
        (avro("float"), "16777217"),
        (avro("float"), "1e-50"),
        (avro("int"), '1,"a":2'),
        (avro_time("timestamp-millis"), '"2024-01-01T00:00:00.0019Z"'),
        (avro_time("timestamp-micros"), '"2024-01-01T00:00:00.0000001Z"'),
        (avro_time("time-micros"), '"00:00:00.0000001"'),
        (protobuf("int32"), "1.0000000000000000001"),
        (protobuf("int64"), '"1.0000000000000000001"'),
        (protobuf("E"), "1.5"),
        (protobuf("E"), "true"),
        (protobuf("double"), LONG_FRACTION),
        (protobuf("double"), '"1e400"'),
        (protobuf("repeated float"), "[16777217]"),
        (protobuf("float"), str(10**39)),
        (protobuf("bytes"), '"not Base64!!!"'),
        (protobuf("map<int32, float>"), '{"1":0.1000000001}'),
        (protobuf("map<int32, int32>"), '{"1":1,"01":2}'),
        (protobuf("N"), '{"long_name":1,"longName":2}'),
        (protobuf("N"), '{"n":1,"@unknown":"CAI="}'),
        (protobuf("N"), '""'),
        (protobuf("$FloatValue"), "16777217"),
        (protobuf("$Struct"), '{"id":[9007199254740993]}'),
        (protobuf("$Duration"), '"1.0000000001s"'),
        (protobuf("$Any"), '{"@type":"x/N","n":1.0000000000000000001}'),
        (protobuf("$Any"), '{"@type":"x/google.protobuf.Duration","value":"1s","other":1}'),
        (json_schema('"type":"integer"'), "1.0000000000000000001"),
        (json_schema('"maximum":0.1'), "0.1000000000000000001"),
        (json_schema('"maximum":99999999999999999.99'), str(10**17)),
        (json_schema('"multipleOf":0.01'), "0.0100000000000000001"),
        (json_schema(f'"const":{LONG_FRACTION}'), "1.123456789012345679"),
        (json_schema(""), '1,"a":2'),
    ],
)
def test_value_that_would_change_is_rejected(source, text):
    operations.canonicalize(source)
    with pytest.raises(InvalidValue):
        encode(source, text)


@pytest.mark.parametrize(
    ("source", "payload"),
    [
        (json_schema(""), b'{"a":1,"a":2}'),
        (protobuf("optional string", "proto2"), b"\0" + nest(b"\xff")),
        (protobuf("map<int32, string>", "proto2"), b"\0" + nest(nest(b"\xff", 2))),
        (protobuf("$Timestamp"), b"\0" + nest(b"\x48\7")),
    ],
)
def test_payload_that_json_cannot_represent_is_not_decoded(source, payload):
    assert isinstance(operations.decode(source, [payload])[0], InvalidValue)


UNKNOWN = b"\x48\7"


@pytest.mark.parametrize(
    ("source", "before", "after"),
    [
        (protobuf("N"), b"", UNKNOWN),
        (protobuf("N"), nest(b"\x08\1" + UNKNOWN), b""),
        (protobuf("repeated N"), nest(b"") + nest(UNKNOWN), UNKNOWN),
        (protobuf("map<bool, N>"), nest(b"\x08\1" + nest(UNKNOWN, 2)), b""),
        (protobuf("$Any"), nest(nest(b"x/N") + nest(b"\x08\1" + UNKNOWN, 2)), b""),
        (protobuf("optional E", "proto2"), b"", b"\x08\7"),  # a value that a closed enum lacks
    ],
)
def test_edit_keeps_unknown_protobuf_fields(source, before, after):
    payload, expected = (b"\0" + before + bytes([0x10, number]) + after for number in (1, 2))
    (text,) = operations.decode(source, [payload])
    edited = text.replace(b'"b":1', b'"b":2')
    assert operations.reencode(source, payload, edited) == operations.encode(source, edited) == expected
    with pytest.raises(InvalidValue, match="@unknown"):
        operations.reencode(source, payload, b'{"b":2}')


def test_edit_of_a_late_digit_is_not_ignored():
    with pytest.raises(InvalidValue):
        operations.reencode(avro("double"), struct.pack("<d", 0.1), b'{"a":0.1000000000000000001}')


def test_schema_keeps_its_digits_and_equal_numbers_have_one_text():
    for source in (
        json_schema(f'"default":{LONG_FRACTION}'),
        SchemaSource(AVRO, f'{{"type":"int","x":{LONG_FRACTION}}}'),
    ):
        assert operations.canonicalize(source).canonical == source.text
    assert operations.canonicalize(json_schema('"default":1.10')).canonical == json_schema('"default":1.1').text
    narrow, wide = (json_schema(f'"maximum":0.100000000000000000{digit}') for digit in "12")
    assert operations.find_incompatibilities(narrow, wide) and not operations.find_incompatibilities(wide, narrow)


def test_filters_and_columns_use_all_digits():
    data = f'{{"a":{LONG_FRACTION}}}'.encode()
    assert ContentFilter(columns="a,[a]").select_columns(data) == [data[5:-1], b"[%b]" % data[5:-1]]
    for field, matches in ((f"a={LONG_FRACTION}", True), ("a=1.123456789012345679", False), ("ceil(a)=2", True)):
        assert ContentFilter(field=field).has_field(data) is matches


def test_lite_runtime_is_accepted():
    lite = 'syntax = "proto3"; option optimize_for = LITE_RUNTIME; '
    source = SchemaSource(PROTOBUF, lite + 'import "d"; message M { D a = 1; }', (("d", lite + "message D {}"),))
    assert "LITE_RUNTIME" in operations.canonicalize(source).canonical
    assert encode(source, "{}") == b"\0" + nest(b"")
    with pytest.raises(InvalidSchema, match="LITE_RUNTIME"):
        operations.canonicalize(source._replace(text='syntax = "proto3"; import "d";'))
