"""The functions that run in a schema process. They import the schema libraries on first use, and raise SchemaError."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from odradek._extras import require_extras
from odradek._json import COMPACT, parse_json_texts, serialize_json
from odradek.broker.schemas.formats.model import (
    AVRO,
    JSON,
    PROTOBUF,
    UNKNOWN_FIELDS,
    InvalidSchema,
    InvalidValue,
    ParsedSchema,
    SchemaSource,
)
from odradek.broker.schemas.formats.text import dump_json
from odradek.protocol.stored.schema_registry import encode_json

if TYPE_CHECKING:
    from odradek.broker.schemas.formats.avro import AvroSchema
    from odradek.broker.schemas.formats.protobuf import ProtobufSchema


class SchemaTexts(NamedTuple):
    """See `ParsedSchema.canonical_text`, `normalized_text` and `lookup_text`."""

    canonical: str
    normalized: str
    lookup: str


@lru_cache(maxsize=64)
def _parse(source: SchemaSource) -> ParsedSchema:
    require_extras(schemas="schemas")  # otherwise a tool with an old library would report valid records as undecodable
    if source.schema_type == AVRO:
        from odradek.broker.schemas.formats.avro import AvroSchema

        return AvroSchema(source)
    if source.schema_type == JSON:
        from odradek.broker.schemas.formats.json_schema import JsonSchema

        return JsonSchema(source)
    if source.schema_type == PROTOBUF:
        from odradek.broker.schemas.formats.protobuf import ProtobufSchema
        from odradek.broker.schemas.protoc import run_protoc

        return ProtobufSchema(source, run_protoc)
    raise InvalidSchema(f"unknown schema type {source.schema_type[:100]}")


def canonicalize(source: SchemaSource) -> SchemaTexts:
    """Validate a schema and return its standard forms."""
    schema = _parse(source)
    return SchemaTexts(schema.canonical_text, schema.normalized_text, schema.lookup_text)


def serialize_descriptor(source: SchemaSource) -> str:
    """Return the FileDescriptorProto of a Protobuf schema in base64."""
    return cast("ProtobufSchema", _parse(source)).serialized_text


def list_other_texts(source: SchemaSource, is_normalized: bool) -> list[str]:
    """See `ProtobufSchema.list_other_texts`."""
    return cast("ProtobufSchema", _parse(source)).list_other_texts(is_normalized)


def find_incompatibilities(reader: SchemaSource, writer: SchemaSource) -> list[str]:
    """Return the reasons why `reader` cannot read all data that was written with `writer`."""
    if reader.schema_type != writer.schema_type:
        return [f"the reader's schema type is {reader.schema_type}, but the writer's is {writer.schema_type}"]
    return _parse(reader).find_incompatibilities(_parse(writer))


def decode(source: SchemaSource, payloads: Sequence[bytes]) -> list[bytes | InvalidValue]:
    """Convert the bytes after the schema id of each record to JSON in UTF-8, or to the reason why that fails."""
    schema = _parse(source)
    # Only JSON payloads have numbers with their own text, which the faster encoder would round.
    serialize = dump_json if source.schema_type == JSON else COMPACT.encode
    results: list[bytes | InvalidValue] = []
    for payload in payloads:
        try:
            value = schema.decode(payload)
            results.append(serialize(value).encode(errors="backslashreplace"))
        except InvalidValue as error:
            results.append(error)
        except RecursionError:
            results.append(InvalidValue("the nesting is too deep"))
    return results


def reencode(source: SchemaSource, payload: bytes, json_text: bytes) -> bytes:
    """Encode the edited JSON of a payload. An unchanged payload is kept, because JSON can lose details of it."""
    if source.schema_type == "JSON":
        if json_text.translate(None, b"\r\n") == payload.translate(None, b"\r\n"):  # browsers change line breaks
            return payload
        encode(source, json_text)  # only validates, so that the white space is kept
        return json_text
    schema, [value] = _parse(source), _parse_values([json_text])
    original, edited = encode_json(schema.decode(payload)), serialize_json(value).encode(errors="backslashreplace")
    if edited == original:
        return payload
    if (
        source.schema_type == PROTOBUF
        and (member := f'"{UNKNOWN_FIELDS}":'.encode()) in original
        and member not in edited
    ):
        raise InvalidValue(
            f'the original has fields that its schema does not define; keep its "{UNKNOWN_FIELDS}" members, '
            "or send the value as a new record"
        )
    return schema.encode(value, schema.read_message_name(payload))


def reencode_all(source: SchemaSource, edits: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
    """Apply `reencode` to pairs of a payload and its edited JSON."""
    return [reencode(source, *edit) for edit in edits]


def encode(source: SchemaSource, json_text: bytes, message_name: str = "", truncate_times: bool = False) -> bytes:
    """Convert JSON to the bytes that follow the schema id. See `ParsedSchema.encode`."""
    return encode_all(source, [json_text], message_name, truncate_times)[0]


def encode_all(
    source: SchemaSource, json_texts: Sequence[bytes], message_name: str = "", truncate_times: bool = False
) -> list[bytes]:
    """Like `encode` for many values. Raises InvalidValue for any one of those that are invalid."""
    schema, values = _parse(source), _parse_values(json_texts)
    if source.schema_type == AVRO:
        return cast("AvroSchema", schema).encode_all(values, truncate_times=truncate_times)
    return [schema.encode(value, message_name) for value in values]


def _parse_values(json_texts: Sequence[bytes]) -> list[Any]:
    try:
        return parse_json_texts(json_texts)
    except (ValueError, RecursionError) as error:
        raise InvalidValue(f"the value is not JSON: {error}") from None
