"""A fuzz target for the parsers, compatibility checks, decoders and encoders of the three schema formats."""

from collections.abc import Iterator

from odradek.broker.schemas import operations
from odradek.broker.schemas.formats.model import AVRO, JSON, PROTOBUF, SchemaError, SchemaSource

_AVRO = """{"type":"record","name":"n.R","aliases":["S"],"fields":[
{"name":"a","type":{"type":"array","items":["null","float","string","E","R"]},"default":[]},
{"name":"b","type":{"type":"map","values":{"type":"long","logicalType":"timestamp-millis"}}},
{"name":"c","type":{"type":"fixed","name":"F","size":2,"logicalType":"decimal","precision":4,"scale":1}}]}"""
_JSON = """{"type":"object","required":["a"],"additionalProperties":false,"properties":{
"a":{"items":{"oneOf":[{"$ref":"#"},{"$ref":"e"},{"type":"number","minimum":0,"multipleOf":0.5}]},"maxItems":9},
"b":{"patternProperties":{"^k":{"not":{"const":1}}}},"c":{"$ref":"#/$defs/c"}},"$defs":{"c":{"pattern":"1"}}}"""
_PROTOBUF = """syntax="proto3";package n;import "e";
message R{repeated E a=1;map<string,int64> b=2;oneof o{double c=3;R d=4;}optional bytes e=5;message S{}reserved 9;}"""
_SOURCES = (
    SchemaSource(AVRO, _AVRO, (("e", '{"type":"enum","name":"n.E","symbols":["A"]}'),)),
    SchemaSource(JSON, _JSON, (("e", '{"enum":["A"]}'),)),
    SchemaSource(PROTOBUF, _PROTOBUF, (("e", 'syntax="proto3";enum E{A=0;}'),)),
)
_VALUE = b'{"a":["A"],"b":{"k":7},"c":"1.5"}'


def _fuzz_text(original: SchemaSource, data: bytes) -> None:
    source = original._replace(text=data.decode(errors="replace"))
    try:
        texts = operations.canonicalize(source)
    except SchemaError:
        return
    stored = source._replace(text=texts.canonical)
    assert operations.canonicalize(stored) == texts
    assert not operations.find_incompatibilities(stored, source)
    operations.find_incompatibilities(source, original)
    operations.find_incompatibilities(original, source)
    _fuzz_value(source, _VALUE)


def _fuzz_payload(source: SchemaSource, data: bytes) -> None:
    (decoded,) = operations.decode(source, [data])
    if isinstance(decoded, bytes) and source.schema_type != JSON:  # decoding does not validate JSON
        operations.encode(source, decoded)


def _fuzz_value(source: SchemaSource, data: bytes) -> None:
    try:
        payload = operations.encode(source, data)
    except SchemaError:
        return
    assert isinstance(operations.decode(source, [payload])[0], bytes)


def fuzz_schema(data: bytes) -> None:
    """The first byte selects the format, and the second whether the rest is a schema, a payload or a JSON value."""
    (_fuzz_text, _fuzz_payload, _fuzz_value)[sum(data[1:2]) % 3](_SOURCES[sum(data[:1]) % 3], data[2:])


def schema_seeds() -> Iterator[bytes]:
    for index, source in enumerate(_SOURCES):
        for kind, content in enumerate((source.text.encode(), operations.encode(source, _VALUE), _VALUE)):
            yield bytes([index, kind]) + content
        if source.schema_type == PROTOBUF:
            yield bytes([index, 0]) + operations.serialize_descriptor(source).encode()
