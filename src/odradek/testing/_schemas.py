"""The schema helpers of `EmbeddedKafka`. Imported on first use."""

from __future__ import annotations

import base64
import datetime
import json
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any
from uuid import UUID

from odradek._json import parse_number, serialize_json
from odradek.broker.schemas.blocking import SchemaCodec, run_blocking
from odradek.broker.schemas.formats.framing import find_schema
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.schemas.transport import HttpTransport
from odradek.protocol.stored.schema_registry import SchemaDefinition, SchemaReference
from odradek.testing._messages import BrokerFailed
from odradek.testing.records import Record

_lock = threading.Lock()
"""A codec is not thread-safe, and `aio` may run several helpers concurrently."""


@contextmanager
def _report_errors() -> Iterator[None]:
    try:
        with _lock:
            yield
    except SchemaError as error:
        raise BrokerFailed(str(error)) from None


def _to_json(schema_type: str, value: object) -> str:
    """Return the notation of a schema format for a Python value that JSON lacks."""
    match value:
        case datetime.datetime(tzinfo=None) if schema_type == "PROTOBUF":
            return f"{value.isoformat()}Z"
        case datetime.date() | datetime.time():
            return value.isoformat()
        case datetime.timedelta() if schema_type == "PROTOBUF":
            return f"{Decimal(value // value.resolution).scaleb(-6):f}s"
        case Decimal() | UUID():
            return str(value)
        case Enum():
            return value.name
        case bytes() | bytearray():
            return value.decode("latin-1") if schema_type == "AVRO" else base64.b64encode(value).decode()
    raise TypeError(f"a value of type {type(value).__name__} cannot be encoded as {schema_type}")


class SchemaHelper:
    """See the corresponding methods of `EmbeddedKafka`."""

    def __init__(self, url: str, user_info: str, ca_file: str) -> None:
        with _report_errors():
            self._codec = SchemaCodec(HttpTransport(url, user_info=user_info, ca_file=ca_file))

    @_report_errors()
    def close(self) -> None:
        self._codec.close()

    @_report_errors()
    def register(self, subject: str, schema: object, schema_type: str, references: Mapping[str, str]) -> int:
        client = self._codec.client
        resolved = tuple(
            SchemaReference(name, target, run_blocking(client.get_version(target)).version)
            for name, target in references.items()
        )
        text = schema if isinstance(schema, str) else json.dumps(schema)
        return run_blocking(client.register(subject, SchemaDefinition(schema_type, text, resolved)))

    @_report_errors()
    def encode(self, schema: str | int, values: Sequence[object], message_name: str = "") -> list[bytes | None]:
        if isinstance(schema, str):
            schema = run_blocking(self._codec.client.get_version(schema)).id
        encoder = json.JSONEncoder(default=partial(_to_json, self._codec.get_source(schema).schema_type))
        texts = [serialize_json(value, encoder).encode() for value in values if value is not None]
        # A datetime always has microseconds, which Avro's libraries drop for a field of milliseconds.
        encoded = iter(self._codec.encode(schema, texts, message_name, truncate_times=True))
        return [None if value is None else next(encoded) for value in values]

    @_report_errors()
    def decode(self, records: Sequence[Record]) -> list[Any]:
        values: list[Any] = []
        items = [find_schema("value", record.value, record.headers) for record in records]
        for record, result in zip(records, self._codec.decode(items), strict=True):
            if record.value is None:
                values.append(None)
            elif isinstance(result, bytes):
                values.append(json.loads(result, parse_float=parse_number))
            else:
                raise BrokerFailed(f"cannot decode {record.value[:100]!r}: {result or 'it has no schema id'}")
        return values
