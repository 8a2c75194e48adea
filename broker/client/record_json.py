"""The JSON form of a record, as written by `odradek consume --json` and read by `odradek produce --json`.

A key, value or header value is null, a string for UTF-8 text, or `{"base64": "..."}` for other bytes. On input, any
other JSON value stands for its own text, and headers can also be an object.

A value that was decoded with a schema is accompanied by `valueSchemaId` and `valueOriginal`, and a key likewise.
Decoding loses details, such as the order of Protobuf fields, so `valueOriginal` holds the stored bytes. It also holds a
checksum of the decoded value, which reveals whether the value has been edited and must be encoded again.
"""

from __future__ import annotations

import base64
import json
from binascii import crc32
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek._json import COMPACT, has_own_spelling, parse_number, serialize_json
from odradek.protocol.records.batch import NO_TIMESTAMP, TimestampType
from odradek.protocol.records.schema_id import SCHEMA_ID_HEADERS

if TYPE_CHECKING:
    from odradek.broker.client.consumer import ConsumerRecord

TIMESTAMP_TYPE_NAMES = {TimestampType.CREATE_TIME: "CreateTime", TimestampType.LOG_APPEND_TIME: "LogAppendTime"}
DATA_FIELDS = ("key", "value")
INPUT_FIELDS = (*DATA_FIELDS, "headers", "timestamp", "partition")
KNOWN_FIELDS = {*INPUT_FIELDS, "topic", "offset", "timestampType", "leaderEpoch"} | {
    field + suffix for field in DATA_FIELDS for suffix in ("SchemaId", "Original", "Error")
}
_CHECKSUM_ENCODER = json.JSONEncoder(sort_keys=True)

SchemaEncoder = Callable[[str, int | None, bytes], bytes | None]
"""Encodes the JSON text of a "key" or "value", given its schema id if known. Returns None if it has no schema."""
SchemaReencoder = Callable[[str, object, bytes | None, list[tuple[str, bytes | None]], bytes], bytes | None]
"""Also gets the original data and the headers, and encodes like the original. Returns None if that does not apply."""


class InvalidRecordJson(ValueError):
    """A JSON document does not describe a record."""


class ParsedRecord(NamedTuple):
    """A record to produce. `timestamp` (epoch milliseconds) and `partition` are None if they were omitted."""

    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]
    timestamp: int | None = None
    partition: int | None = None


def format_json(message: ConsumerRecord, **overrides: object) -> bytes:
    """Return a record as one line of JSON. For a decoded value, pass `value=<parsed JSON>, valueSchemaId=<id>`."""
    record = message.record
    document = {
        "topic": message.partition.topic,
        "partition": message.partition.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
        "timestampType": TIMESTAMP_TYPE_NAMES[message.timestamp_type],
        "leaderEpoch": message.leader_epoch,
        "key": bytes_to_json(record.key),
        "value": bytes_to_json(record.value),
        "headers": [[name, bytes_to_json(value)] for name, value in record.headers],
        **overrides,
    }
    for field in DATA_FIELDS:
        if f"{field}SchemaId" in overrides:
            stored = base64.b64encode(getattr(record, field)).decode()
            document[f"{field}Original"] = {"base64": stored, "checksum": _checksum(document, field)}
    text = serialize_json(document) if overrides else COMPACT.encode(document)
    return text.encode(errors="backslashreplace") + b"\n"


def record_from_json(
    document: object,
    encode: SchemaEncoder | None = None,
    always_encode: Collection[str] = (),
    reencode: SchemaReencoder | None = None,
) -> ParsedRecord:
    """Convert parsed JSON to a record, or raise InvalidRecordJson.

    Args:
        encode: Called for keys and values that were edited after decoding, or that are neither null, text nor Base64.
        always_encode: The fields for which `encode` is also called with text and with unedited data.
        reencode: Called first for edited keys and values.
    """
    if not isinstance(document, dict) or "value" not in document:
        raise InvalidRecordJson('expected an object with a "value" field, such as {"key": "k", "value": "v"}')
    if unknown := document.keys() - KNOWN_FIELDS:
        raise InvalidRecordJson(f"unknown field {min(unknown)[:80]!r}: expected {', '.join(INPUT_FIELDS)}")
    headers = headers_from_json(document.get("headers"))

    def parse_data(field: str) -> bytes | None:
        data, schema_id, original = (document.get(field + suffix) for suffix in ("", "SchemaId", "Original"))
        is_unedited = isinstance(original, dict) and original.get("checksum") == _checksum(document, field)
        if isinstance(original, dict) and field not in always_encode:
            stored = bytes_from_json({"base64": original.get("base64")})
            if is_unedited:
                return stored
            if reencode and data is not None:
                edited = reencode(field, schema_id, stored, headers, _dump_exactly(data))
                if edited is not None:
                    return edited
        is_text = isinstance(data, str) and (field not in always_encode or f"{field}Error" in document)
        is_literal = is_text or _is_base64(data)
        if (data is None and not is_unedited) or (schema_id is None and is_literal):
            return bytes_from_json(data)
        if encode and (
            encoded := encode(field, schema_id if isinstance(schema_id, int) else None, _dump_exactly(data))
        ):
            # The new schema id is a prefix of the data, and a header would take precedence over it.
            headers[:] = [header for header in headers if header[0] != SCHEMA_ID_HEADERS[field]]
            return encoded
        if schema_id is not None and field not in always_encode:
            raise InvalidRecordJson(f"a schema registry is required to encode a new {field} with {field}SchemaId")
        return bytes_from_json(data)

    timestamp = _parse_integer(document, "timestamp", range(NO_TIMESTAMP, (1 << 63) - 1))
    partition = _parse_integer(document, "partition", range(1 << 31))
    return ParsedRecord(parse_data("key"), parse_data("value"), headers, timestamp, partition)


def is_original(document: dict[str, Any], field: str, data: object) -> bool:
    """Return whether `data` is the decoded key or value that a document had before any edit."""
    checksum: object = document[f"{field}Original"].get("checksum")
    return checksum == _checksum(document | {field: data}, field)


def bytes_to_json(data: bytes | None) -> Any:
    """Return the JSON form of a key, value or header value."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"base64": base64.b64encode(data).decode()}


def bytes_from_json(data: Any) -> bytes | None:
    """Return the bytes of a key, value or header value, or raise InvalidRecordJson."""
    if data is None:
        return None
    try:
        if _is_base64(data):
            return base64.b64decode(data["base64"], validate=True)
        return data.encode(errors="surrogateescape") if isinstance(data, str) else _dump_exactly(data)
    except (TypeError, ValueError) as error:
        raise InvalidRecordJson(f"invalid {'text' if isinstance(data, str) else 'Base64'}: {error}") from None


def headers_from_json(headers: object) -> list[tuple[str, bytes | None]]:
    """Return the names and values of a record's headers, or raise InvalidRecordJson."""
    if headers is None:
        return []
    pairs = list(headers.items()) if isinstance(headers, dict) else headers
    parsed = []
    for pair in pairs if isinstance(pairs, list) else [pairs]:
        match pair:
            case [str(name), value] | {"key": str(name), "value": value}:
                bytes_from_json(name)  # rejects unpaired surrogates
                parsed.append((name, bytes_from_json(value)))
            case _:
                raise InvalidRecordJson("headers must be an object or a list of [name, value] pairs")
    return parsed


def _parse_integer(document: dict[str, Any], field: str, valid: range) -> int | None:
    number = document.get(field)
    if number is None or (type(number) is int and number in valid):
        return number
    raise InvalidRecordJson(f"{field} must be an integer between {valid.start} and {valid.stop - 1}")


def _is_base64(data: object) -> bool:
    return isinstance(data, dict) and data.keys() == {"base64"}


def _checksum(document: dict[str, Any], field: str) -> int:
    """Ignore what other JSON tools change: white space, the order of names, and the spelling of a fraction."""
    content = [document.get(field), document.get(f"{field}SchemaId")]
    if has_own_spelling(content):
        content = json.loads(serialize_json(content), parse_float=parse_number)
    return crc32(serialize_json(content, _CHECKSUM_ENCODER).encode())


def _dump_exactly(data: object) -> bytes:
    return serialize_json(data).encode(errors="backslashreplace")
