"""Text and JSON Lines output formats for `odradek dump-log`.

The text format must match Kafka's DumpLogSegments exactly, because scripts parse it.
"""

from __future__ import annotations

import codecs
from base64 import b64encode
from collections.abc import Mapping
from json import JSONEncoder
from typing import Any, NamedTuple, Protocol, TextIO

from odradek.broker.tools.dump.json_converter import serialize_json
from odradek.broker.tools.files import FileBatch
from odradek.protocol.records.batch import (
    DELETE_HORIZON_BIT,
    MAGIC_V2,
    MAX_SEQUENCE,
    NO_SEQUENCE,
    BatchHeader,
    TimestampType,
)
from odradek.protocol.records.compression import CompressionType
from odradek.protocol.records.record import Record

_CODEC_NAMES = {int(codec): codec.name.lower() for codec in CompressionType}
_JAVA_DECODE_ERROR_HANDLER = "odradek.java"
_SURROGATE_FIRST_BYTE = 0xED
_HEADINGS = {"log": "Log starting offset: {start}", "snapshot": "Snapshot end offset: {end}, epoch: {epoch}"}

_encode_json = JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


class OptionalLong(NamedTuple):
    """An optional integer that prints like Java's OptionalLong."""

    value: int | None

    def __str__(self) -> str:
        return "OptionalLong.empty" if self.value is None else f"OptionalLong[{self.value}]"


class DecodedControlRecord(NamedTuple):
    """A control record: `label` and `value` for text output, `fields` for JSON output."""

    label: str
    value: Any
    fields: Mapping[str, Any]


class DecodedRecord(NamedTuple):
    """A record with its batch header and decoded contents.

    `key` and `payload` are the decoded key and value. They are set only if `has_decoded_content` is true.
    """

    header: BatchHeader
    record: Record
    crc: int | None = None
    """Per-message CRC. `crc` and `is_crc_valid` apply only to message formats v0 and v1."""
    is_crc_valid: bool = True
    control: DecodedControlRecord | None = None
    has_decoded_content: bool = False
    key: Any = None
    payload: Any = None


class DumpPrinter(Protocol):
    """An output format for dumps."""

    def begin_file(self, path: str, kind: str, fields: Mapping[str, Any]) -> None:
        """Print the header for a new file. `fields` holds values parsed from the file name."""
        ...

    def print_batch(self, batch: FileBatch) -> None:
        """Print a batch header."""
        ...

    def print_record(self, decoded: DecodedRecord) -> None:
        """Print a record of the most recently printed batch."""
        ...

    def print_entry(self, fields: Mapping[str, Any]) -> None:
        """Print an index, snapshot or checkpoint entry, keyed by Kafka's field names."""
        ...

    def print_note(self, text: str, fields: Mapping[str, Any]) -> None:
        """Print a message about the whole file. Text output uses `text`, and JSON output uses `fields`."""
        ...

    def print_error(self, text: str) -> None:
        """Print a message to the error stream."""
        ...


def codec_name(header: BatchHeader) -> str:
    """Return the name of a batch's compression codec."""
    return _CODEC_NAMES.get(header.codec, str(header.codec))


def timestamp_type_name(header: BatchHeader) -> str:
    """Return the name of a batch's timestamp type."""
    if header.magic == 0:
        return "NoTimestampType"
    return "LogAppendTime" if header.timestamp_type is TimestampType.LOG_APPEND_TIME else "CreateTime"


def delete_horizon(header: BatchHeader) -> OptionalLong:
    """Return the time after which tombstones and markers may be removed, if the log cleaner set it."""
    return OptionalLong(header.base_timestamp if header.attributes & DELETE_HORIZON_BIT else None)


def record_sequence(header: BatchHeader, offset: int) -> int:
    """Return the sequence number of the record at an offset, or NO_SEQUENCE."""
    if header.base_sequence == NO_SEQUENCE:
        return NO_SEQUENCE
    return (header.base_sequence + offset - header.base_offset) & MAX_SEQUENCE


def decode_utf8_like_java(data: bytes) -> str:
    """Decode UTF-8, replacing malformed input. As in Java, an encoded surrogate becomes one U+FFFD."""
    # Python's much faster "replace" handler differs from Java only for surrogates.
    return data.decode("utf-8", _JAVA_DECODE_ERROR_HANDLER if _SURROGATE_FIRST_BYTE in data else "replace")


def _replace_malformed(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    start, data = error.start, error.object
    if data[start] != _SURROGATE_FIRST_BYTE or not 0xA0 <= _byte_at(data, start + 1) <= 0xBF:
        return "\ufffd", error.end
    return "\ufffd", start + (3 if 0x80 <= _byte_at(data, start + 2) <= 0xBF else 2)


def _byte_at(data: bytes, index: int) -> int:
    return data[index] if index < len(data) else -1


codecs.register_error(_JAVA_DECODE_ERROR_HANDLER, _replace_malformed)


class TextPrinter:
    """Prints the text format of Kafka's DumpLogSegments.

    Args:
        skip_record_metadata: Whether to print only the key and value of each record.
    """

    def __init__(self, out: TextIO, errors: TextIO, *, skip_record_metadata: bool = False) -> None:
        self._write = out.write
        self._error_stream = errors
        self._skip_record_metadata = skip_record_metadata
        self._timestamp_type = ""  # set by print_batch

    def begin_file(self, path: str, kind: str, fields: Mapping[str, Any]) -> None:
        """Print the header for a new file."""
        self._write(f"Dumping {path}\n")
        if kind == "bootstrap snapshot":
            self._write("KRaft bootstrap snapshot\n")
        elif kind in _HEADINGS and fields:
            self._write(_HEADINGS[kind].format(**fields) + "\n")

    def print_batch(self, batch: FileBatch) -> None:
        """Print a batch header."""
        header = batch.header
        self._timestamp_type = timestamp_type_name(header)
        if header.magic >= MAGIC_V2:
            prefix = (
                f"baseOffset: {header.base_offset} lastOffset: {header.last_offset} count: {header.record_count} "
                f"baseSequence: {header.base_sequence} lastSequence: {header.last_sequence} "
                f"producerId: {header.producer_id} producerEpoch: {header.producer_epoch} "
                f"partitionLeaderEpoch: {header.partition_leader_epoch} "
                f"isTransactional: {_format_bool(header.is_transactional)} isControl: "
                f"{_format_bool(header.is_control)} "
                f"deleteHorizonMs: {delete_horizon(header)}"
            )
        else:
            prefix = f"offset: {header.base_offset}"
        self._write(
            f"{prefix} position: {batch.position} {self._timestamp_type}: {header.max_timestamp} "
            f"size: {header.size_bytes} magic: {header.magic} compresscodec: {codec_name(header)} crc: {header.crc} "
            f"isvalid: {_format_bool(batch.is_crc_valid)}\n"
        )

    def print_record(self, decoded: DecodedRecord) -> None:
        """Print a record."""
        header, record = decoded.header, decoded.record
        parts = []
        if not self._skip_record_metadata:
            offset, timestamp, key, value, headers = record
            key_size = -1 if key is None else len(key)
            value_size = -1 if value is None else len(value)
            parts.append(
                f"offset: {offset} {self._timestamp_type}: {timestamp} keySize: {key_size} valueSize: {value_size}"
            )
            if header.magic >= MAGIC_V2:
                names = ",".join([name for name, _ in headers]) if headers else ""
                parts.append(f"sequence: {record_sequence(header, record.offset)} headerKeys: [{names}]")
            elif decoded.crc is not None:
                parts.append(f"isValid: {_format_bool(decoded.is_crc_valid)} crc: {decoded.crc}")
            if decoded.control is not None:
                parts.append(f"{decoded.control.label}{_format_value(decoded.control.value)}")
        if decoded.key is not None:
            parts.append(f"key: {_format_value(decoded.key)}")
        if decoded.payload is not None:
            parts.append(f"payload: {_format_value(decoded.payload)}")
        self._write(f"| {' '.join(parts)}\n" if parts else "\n")

    def print_entry(self, fields: Mapping[str, Any]) -> None:
        """Print an index, snapshot or checkpoint entry."""
        self._write(" ".join(f"{name}: {value}" for name, value in fields.items()) + "\n")

    def print_note(self, text: str, fields: Mapping[str, Any]) -> None:
        """Print a message about the whole file."""
        self._write(f"{text}\n")

    def print_error(self, text: str) -> None:
        """Print a message to the error stream."""
        self._error_stream.write(f"{text}\n")


def _format_bool(value: bool) -> str:
    return "true" if value else "false"


def _format_value(value: Any) -> str:
    if isinstance(value, bytes):
        return decode_utf8_like_java(value)
    return value if isinstance(value, str) else serialize_json(value)


class JsonPrinter:
    """Prints one JSON object per batch, record or entry, each including the file path.

    Keys and values are text if they are valid UTF-8 and Base64 otherwise, as indicated by `keyEncoding` and
    `valueEncoding`.
    """

    def __init__(self, out: TextIO, errors: TextIO) -> None:
        self._write = out.write
        self._error_stream = errors
        self._path = ""

    def begin_file(self, path: str, kind: str, fields: Mapping[str, Any]) -> None:
        """Print the header for a new file."""
        self._path = path
        self._print("file", {"kind": kind, **fields})

    def print_batch(self, batch: FileBatch) -> None:
        """Print a batch header."""
        header = batch.header
        fields: dict[str, Any] = {"position": batch.position}
        if header.magic >= MAGIC_V2:
            fields |= {
                "baseOffset": header.base_offset,
                "lastOffset": header.last_offset,
                "count": header.record_count,
                "baseSequence": header.base_sequence,
                "lastSequence": header.last_sequence,
                "producerId": header.producer_id,
                "producerEpoch": header.producer_epoch,
                "partitionLeaderEpoch": header.partition_leader_epoch,
                "isTransactional": header.is_transactional,
                "isControl": header.is_control,
                "deleteHorizonMs": delete_horizon(header),
                "baseTimestamp": header.base_timestamp,
            }
        else:
            fields["offset"] = header.base_offset
        fields |= {
            "timestampType": timestamp_type_name(header),
            "maxTimestamp": header.max_timestamp,
            "size": header.size_bytes,
            "magic": header.magic,
            "compression": codec_name(header),
            "crc": header.crc,
            "isValid": batch.is_crc_valid,
        }
        self._print("batch", fields)

    def print_record(self, decoded: DecodedRecord) -> None:
        """Print a record."""
        header, record = decoded.header, decoded.record
        fields: dict[str, Any] = {
            "offset": record.offset,
            "timestampType": timestamp_type_name(header),
            "timestamp": record.timestamp,
            "keySize": -1 if record.key is None else len(record.key),
            "valueSize": -1 if record.value is None else len(record.value),
        }
        if header.magic >= MAGIC_V2:
            fields["sequence"] = record_sequence(header, record.offset)
            fields["headers"] = [{"key": name, **_content_fields("value", value)} for name, value in record.headers]
        elif decoded.crc is not None:
            fields |= {"isValid": decoded.is_crc_valid, "crc": decoded.crc}
        if decoded.control is not None:
            fields |= decoded.control.fields
        if decoded.has_decoded_content:
            fields |= {**_content_fields("key", decoded.key), **_content_fields("value", decoded.payload)}
        self._print("record", fields)

    def print_entry(self, fields: Mapping[str, Any]) -> None:
        """Print an index, snapshot or checkpoint entry."""
        self._print("entry", fields)

    def print_note(self, text: str, fields: Mapping[str, Any]) -> None:
        """Print a message about the whole file."""
        self._print("note", fields)

    def print_error(self, text: str) -> None:
        """Print a message to the error stream."""
        self._error_stream.write(f"{text}\n")

    def _print(self, line_type: str, fields: Mapping[str, Any]) -> None:
        values = {name: value.value if isinstance(value, OptionalLong) else value for name, value in fields.items()}
        self._write(_encode_json({"file": self._path, "type": line_type, **values}) + "\n")


def _content_fields(name: str, value: Any) -> dict[str, Any]:
    if not isinstance(value, bytes):
        return {name: value}
    try:
        return {name: value.decode("utf-8"), f"{name}Encoding": "utf-8"}
    except UnicodeDecodeError:
        return {name: b64encode(value).decode("ascii"), f"{name}Encoding": "base64"}
