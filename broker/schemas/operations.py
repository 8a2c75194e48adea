"""The functions that run in a schema process. They import the schema libraries on first use, and raise SchemaError."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple, cast

from odradek._extras import require_extras
from odradek.broker.schemas.formats.model import (
    AVRO,
    JSON,
    PROTOBUF,
    InvalidSchema,
    InvalidValue,
    ParsedSchema,
    SchemaSource,
)
from odradek.protocol.stored.schema_registry import encode_json

if TYPE_CHECKING:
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
    results: list[bytes | InvalidValue] = []
    for payload in payloads:
        try:
            results.append(encode_json(schema.decode(payload)))
        except InvalidValue as error:
            results.append(error)
    return results


def reencode(source: SchemaSource, payload: bytes, json_text: bytes) -> bytes:
    """Encode the edited JSON of a payload. An unchanged payload is kept, because JSON can lose details of it."""
    if source.schema_type == "JSON":
        if json_text.translate(None, b"\r\n") == payload.translate(None, b"\r\n"):  # browsers change line breaks
            return payload
        encode(source, json_text)  # only validates, because the result has rounded numbers
        return json_text
    schema = _parse(source)
    with suppress(ValueError, RecursionError):  # `encode` reports invalid JSON
        if encode_json(json.loads(json_text)) == encode_json(schema.decode(payload)):
            return payload
    return encode(source, json_text, schema.read_message_name(payload))


def encode(source: SchemaSource, json_text: bytes, message_name: str = "") -> bytes:
    """Convert JSON to the bytes that follow the schema id. See `ParsedSchema.encode`."""
    try:
        value = json.loads(json_text)
    except (ValueError, RecursionError) as error:
        raise InvalidValue(f"the value is not JSON: {error}") from None
    return _parse(source).encode(value, message_name)
