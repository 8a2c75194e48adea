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
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek._json import COMPACT, has_own_spelling, parse_number, serialize_json
from odradek.broker.client.record_columns import Headers, RecordColumns
from odradek.protocol.records.batch import NO_TIMESTAMP, TimestampType
from odradek.protocol.records.schema_id import SCHEMA_ID_HEADERS

if TYPE_CHECKING:
    from odradek.broker.client.consumer import ConsumerBatch

TIMESTAMP_TYPE_NAMES = {TimestampType.CREATE_TIME: "CreateTime", TimestampType.LOG_APPEND_TIME: "LogAppendTime"}
DATA_FIELDS = ("key", "value")
INPUT_FIELDS = (*DATA_FIELDS, "headers", "timestamp", "partition")
KNOWN_FIELDS = {*INPUT_FIELDS, "topic", "offset", "timestampType", "leaderEpoch"} | {
    field + suffix for field in DATA_FIELDS for suffix in ("SchemaId", "Original", "Error")
}
_CHECKSUM_ENCODER = json.JSONEncoder(sort_keys=True)
_LINE_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=("\n", ":"))
"""Writes each element of an array on a line, because a line break in a string is escaped."""


class EditedData(NamedTuple):
    """A key or value that was decoded with a schema and then edited. `text` is the new JSON."""

    schema_id: object
    original: bytes | None
    headers: Headers
    text: bytes


SchemaEncoder = Callable[[str, int | None, Iterable[bytes]], list[bytes] | None]
"""Encodes JSON texts of the "key" or "value", given their schema id if known. Returns None if they have no schema."""
SchemaReencoder = Callable[[str, Mapping[int, EditedData]], dict[int, bytes]]
"""Encodes edits, given by their index, like their originals. Omits those to which that does not apply."""


class InvalidRecordJson(ValueError):
    """A JSON document does not describe a record."""


class ParsedRecord(NamedTuple):
    """A record to produce. `timestamp` (epoch milliseconds) and `partition` are None if they were omitted."""

    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int | None = None
    partition: int | None = None


def format_json(batch: ConsumerBatch, overrides: Sequence[Mapping[str, object]] = ()) -> bytes:
    """Return each record as one line of JSON.

    Args:
        overrides: If given, the further members of each record. For a decoded value, they are `value`, which is parsed
            JSON, and `valueSchemaId`.
    """
    if not (records := batch.list_fields()):
        return b""
    offsets, timestamps, stored_keys, stored_values, header_lists = zip(*records, strict=True)
    keys, values = _format_data(stored_keys), _format_data(stored_values)
    pairs = list(chain.from_iterable(header_lists))
    names, contents = _encode_elements([name for name, _ in pairs]), _format_data([data for _, data in pairs])
    headers = iter([f"[{name},{content}]" for name, content in zip(names, contents, strict=True)])
    endings = [f"[{','.join(islice(headers, len(each)))}]" if each else "[]" for each in header_lists]
    for index, members in enumerate(overrides):
        further = {name: member for name, member in members.items() if name not in DATA_FIELDS}
        for field, texts, originals in (("key", keys, stored_keys), ("value", values, stored_values)):
            if f"{field}SchemaId" in members:
                texts[index] = serialize_json(members[field])
                stored = base64.b64encode(originals[index]).decode()
                further[f"{field}Original"] = {"base64": stored, "checksum": _checksum(members, field)}
        if further:
            endings[index] += f",{COMPACT.encode(further)[1:-1]}"
    topic, partition = COMPACT.encode(batch.partition.topic), batch.partition.partition
    location = f'"topic":{topic},"partition":{partition}'
    timestamp_type, epoch = batch.batch_headers[0].timestamp_type, batch.batch_headers[0].partition_leader_epoch
    metadata = f'"timestampType":"{TIMESTAMP_TYPE_NAMES[timestamp_type]}","leaderEpoch":{epoch}'
    lines = [
        f'{{{location},"offset":{offset},"timestamp":{timestamp},{metadata},'
        f'"key":{key},"value":{value},"headers":{ending}}}\n'
        for offset, timestamp, key, value, ending in zip(offsets, timestamps, keys, values, endings, strict=True)
    ]
    return "".join(lines).encode(errors="backslashreplace")


def _format_data(items: Sequence[bytes | None]) -> list[str]:
    return _encode_elements(list(map(bytes_to_json, items)))


def _encode_elements(elements: list[Any]) -> list[str]:
    """Return the JSON text of each element, with one call of the encoder. An element has at most one member."""
    return _LINE_ENCODER.encode(elements)[1:-1].split("\n") if elements else []


def record_from_json(document: object) -> ParsedRecord:
    """Convert parsed JSON to a record, or raise InvalidRecordJson."""
    _, [value], [key], [headers], [timestamp], [partition] = records_from_json([document], [1])
    return ParsedRecord(key, value, list(headers or ()), timestamp, partition)


def records_from_json(
    documents: Sequence[Any],
    line_numbers: Sequence[int],
    encode: SchemaEncoder | None = None,
    always_encode: Collection[str] = (),
    reencode: SchemaReencoder | None = None,
) -> RecordColumns:
    """Convert parsed JSON to records, or raise InvalidRecordJson for any one of the invalid documents.

    Args:
        encode: Called for keys and values that were edited after decoding, or that are neither null, text nor Base64.
        always_encode: The fields for which `encode` is also called with text and with unedited data.
        reencode: Called first for edited keys and values.
    """
    if not all([isinstance(document, dict) and "value" in document for document in documents]):
        raise InvalidRecordJson('expected an object with a "value" field, such as {"key": "k", "value": "v"}')
    names: set[str] = set().union(*documents)
    if unknown := names - KNOWN_FIELDS:
        raise InvalidRecordJson(f"unknown field {min(unknown)[:80]!r}: expected {', '.join(INPUT_FIELDS)}")

    def get_column(name: str) -> list[Any]:
        return [document.get(name) for document in documents] if name in names else [None] * len(documents)

    headers: list[Headers] = [
        () if each is None or each == [] else headers_from_json(each) for each in get_column("headers")
    ]

    def parse_data(field: str) -> list[bytes | None]:
        column, is_forced = get_column(field), field in always_encode
        id_name, original_name = f"{field}SchemaId", f"{field}Original"
        if not is_forced and id_name not in names and original_name not in names:
            with suppress(AttributeError, UnicodeError):  # the fast path is for valid text
                return [None if data is None else data.encode() for data in column]
        schema_ids = get_column(id_name)
        results: dict[int, bytes | None] = {}
        edits, unedited = {}, set()
        for index, original in enumerate(get_column(original_name)):
            if isinstance(original, dict):
                if original.get("checksum") == _checksum(documents[index], field):
                    unedited.add(index)
                if not is_forced:
                    stored = bytes_from_json({"base64": original.get("base64")})
                    if index in unedited:
                        results[index] = stored
                    elif reencode and column[index] is not None:
                        edits[index] = EditedData(
                            schema_ids[index], stored, headers[index], _dump_exactly(column[index])
                        )
        if reencode and edits:
            results.update(reencode(field, edits))
        by_schema_id: dict[str, list[int]] = {}  # an invalid id can be any JSON value
        for index, (data, schema_id) in enumerate(zip(column, schema_ids, strict=True)):
            if index in results:
                continue
            is_text = isinstance(data, str) and (not is_forced or f"{field}Error" in documents[index])
            if (data is None and index not in unedited) or (schema_id is None and (is_text or _is_base64(data))):
                results[index] = bytes_from_json(data)
            else:
                by_schema_id.setdefault(repr(schema_id), []).append(index)
        for indexes in by_schema_id.values():
            schema_id, texts = schema_ids[indexes[0]], (_dump_exactly(column[index]) for index in indexes)
            if encode and (encoded := encode(field, schema_id if isinstance(schema_id, int) else None, texts)):
                results.update(zip(indexes, encoded, strict=True))
                for index in indexes:  # a header would take precedence over the new schema id in the data
                    headers[index] = [header for header in headers[index] if header[0] != SCHEMA_ID_HEADERS[field]]
            elif schema_id is not None and not is_forced:
                raise InvalidRecordJson(f"a schema registry is required to encode a new {field} with {field}SchemaId")
            else:
                results.update((index, bytes_from_json(column[index])) for index in indexes)
        return [results[index] for index in range(len(column))]

    timestamps = _check_integers(get_column("timestamp"), "timestamp", range(NO_TIMESTAMP, (1 << 63) - 1))
    partitions = _check_integers(get_column("partition"), "partition", range(1 << 31))
    keys = parse_data("key")
    return RecordColumns(line_numbers, parse_data("value"), keys, headers, timestamps, partitions)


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


def _check_integers(column: list[Any], field: str, valid: range) -> list[int | None]:
    numbers = [number for number in column if number is not None]
    if numbers and (set(map(type, numbers)) != {int} or min(numbers) not in valid or max(numbers) not in valid):
        raise InvalidRecordJson(f"{field} must be an integer between {valid.start} and {valid.stop - 1}")
    return column


def _is_base64(data: object) -> bool:
    return isinstance(data, dict) and data.keys() == {"base64"}


def _checksum(document: Mapping[str, Any], field: str) -> int:
    """Ignore what other JSON tools change: white space, the order of names, and the spelling of a fraction."""
    content = [document.get(field), document.get(f"{field}SchemaId")]
    if has_own_spelling(content):
        content = json.loads(serialize_json(content), parse_float=parse_number)
    return crc32(serialize_json(content, _CHECKSUM_ENCODER).encode())


def _dump_exactly(data: object) -> bytes:
    return serialize_json(data).encode(errors="backslashreplace")
