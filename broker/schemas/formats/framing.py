"""Confluent's wire format for keys and values: a magic byte, a big-endian schema id, and the payload."""

MAGIC = b"\0"
HEADER_BYTES = 5
MAX_SCHEMA_ID = 2**31 - 1


def read_schema_id(data: bytes | memoryview | None) -> int | None:
    """Return the schema id of a key or value, or None if it has none. The payload is `data[HEADER_BYTES:]`."""
    if data is None or len(data) < HEADER_BYTES or data[:1] != MAGIC:
        return None
    schema_id = int.from_bytes(data[1:HEADER_BYTES])
    return schema_id if schema_id <= MAX_SCHEMA_ID else None


def add_header(schema_id: int, payload: bytes) -> bytes:
    """Return the key or value for a payload that was encoded with the given schema."""
    return MAGIC + schema_id.to_bytes(HEADER_BYTES - 1) + payload
