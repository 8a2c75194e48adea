"""Confluent's wire format for keys and values: a magic byte, a big-endian schema id, and the payload."""

from collections.abc import Iterable
from typing import NamedTuple

from odradek.protocol.records.schema_id import SCHEMA_ID_HEADERS, SchemaId, parse_schema_header

MAGIC = b"\0"
HEADER_BYTES = 5
MAX_SCHEMA_ID = 2**31 - 1


class Encoded(NamedTuple):
    """A key or value that has a schema. `message_indexes` is None unless a record header names the schema."""

    schema_id: SchemaId
    data: bytes
    message_indexes: bytes | None = None

    @property
    def payload(self) -> bytes:
        """The input of `ParsedSchema.decode`."""
        return self.data[HEADER_BYTES:] if self.message_indexes is None else self.message_indexes + self.data


def find_schema(field: str, data: bytes | None, headers: Iterable[tuple[str, bytes | None]] = ()) -> Encoded | None:
    """Find the schema of a record's "key" or "value" as Java's deserializers do: in the last header, or in a prefix."""
    header = dict(headers).get(SCHEMA_ID_HEADERS[field])
    schema_id, indexes = (read_schema_id(data), None) if header is None else parse_schema_header(header)
    return None if data is None or schema_id is None else Encoded(schema_id, data, indexes)


def read_schema_id(data: bytes | memoryview | None) -> int | None:
    """Return the schema id of a key or value, or None if it has none. The payload is `data[HEADER_BYTES:]`."""
    if data is None or len(data) < HEADER_BYTES or data[:1] != MAGIC:
        return None
    schema_id = int.from_bytes(data[1:HEADER_BYTES])
    return schema_id if schema_id <= MAX_SCHEMA_ID else None


def add_header(schema_id: int, payload: bytes) -> bytes:
    """Return the key or value for a payload that was encoded with the given schema."""
    return MAGIC + schema_id.to_bytes(HEADER_BYTES - 1) + payload
