"""Confluent's wire format for keys and values: a magic byte, a big-endian schema id, and the payload."""

from collections.abc import Iterable
from typing import NamedTuple

from odradek.protocol.records.schema_id import (
    ID_BYTES,
    SCHEMA_ID_HEADERS,
    SchemaId,
    parse_schema_header,
    read_schema_id,
)


class Encoded(NamedTuple):
    """A key or value that has a schema. `message_indexes` is None unless a record header names the schema."""

    schema_id: SchemaId
    data: bytes
    message_indexes: bytes | None = None

    @property
    def payload(self) -> bytes:
        """The input of `ParsedSchema.decode`."""
        return self.data[ID_BYTES:] if self.message_indexes is None else self.message_indexes + self.data

    def frame(self, payload: bytes) -> bytes:
        """Return the key or value for another payload of the same schema and message type."""
        if self.message_indexes is None:
            return self.data[:ID_BYTES] + payload
        return payload.removeprefix(self.message_indexes)


def find_schema(field: str, data: bytes | None, headers: Iterable[tuple[str, bytes | None]] = ()) -> Encoded | None:
    """Find the schema of a record's "key" or "value" as Java's deserializers do: in the last header, or in a prefix."""
    header = dict(headers).get(SCHEMA_ID_HEADERS[field]) if headers else None
    if data is None or (header is None and not data.startswith(b"\0")):
        return None
    schema_id, indexes = (read_schema_id(data), None) if header is None else parse_schema_header(header)
    return None if schema_id is None else Encoded(schema_id, data, indexes)


def add_header(schema_id: int, payload: bytes) -> bytes:
    """Return the key or value for a payload that was encoded with the given schema."""
    return schema_id.to_bytes(ID_BYTES) + payload
