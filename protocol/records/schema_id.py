"""How Confluent's serializers name a schema: in a prefix of the key or value, or in a record header."""

from uuid import UUID

SchemaId = int | str
"""A schema's id, or its GUID in the standard form."""

SCHEMA_ID_HEADERS = {"key": "__key_schema_id", "value": "__value_schema_id"}
ID_BYTES, GUID_BYTES = 5, 17
"""Each includes a magic byte: 0 before an id, and 1 before a GUID."""


def parse_schema_header(value: bytes) -> tuple[SchemaId | None, bytes]:
    """Return a header's schema, or None if it is malformed, and the Protobuf message indexes that follow it."""
    if len(value) >= GUID_BYTES and value[0] == 1:
        return str(UUID(bytes=value[1:GUID_BYTES])), value[GUID_BYTES:]
    return read_schema_id(value), value[ID_BYTES:]


def read_schema_id(data: bytes) -> int | None:
    """Return the schema id at the start of a key, value or header, or None if it has none."""
    schema_id = int.from_bytes(data[:ID_BYTES])
    return schema_id if len(data) >= ID_BYTES and schema_id < 2**31 else None


def guess_schema_id(data: bytes) -> int | None:
    """Return the schema id if it is plausible even though no registry has confirmed it.

    Eight bytes are more likely a big-endian long, and only a restore leads to ids as high as 2^24.
    """
    schema_id = read_schema_id(data)
    return schema_id if schema_id and schema_id < 2**24 and len(data) not in (ID_BYTES, 8) else None


def remove_schema_id(data: bytes) -> bytes:
    """Remove a plausible schema id. With JSON Schema, the rest is readable without a registry."""
    return data[ID_BYTES:] if guess_schema_id(data) else data
