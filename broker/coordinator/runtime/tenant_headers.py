"""Stores the tenants of a coordinator record in its record headers.

Kafka and earlier releases ignore these headers. Unlike tagged fields, headers exist in every version of every record
type, and leave keys and values identical to Kafka's.

A record type defines the meaning of each position. The last tenant also applies to all later positions, so most records
have one header.
"""

from __future__ import annotations

from functools import lru_cache
from sys import intern
from typing import Final

from odradek.protocol.records.varint import encode_varint
from odradek.protocol.records.view import Headers
from odradek.storage.limits import UNKNOWN_TENANT

HEADER_KEY: Final = "tenant"
NO_TENANTS: Final[tuple[str, ...]] = (UNKNOWN_TENANT,)


def encode_tenants(tenants: tuple[str, ...]) -> bytes:
    """Return the header section of a record, including the header count."""
    return _encode_cached(tenants) if len(tenants) <= 2 else _encode(tenants)


def _encode(tenants: tuple[str, ...]) -> bytes:
    count = len(tenants)
    while count and tenants[count - 1] == (tenants[count - 2] if count > 1 else UNKNOWN_TENANT):
        count -= 1
    fields = [text.encode("utf-8", "surrogatepass") for tenant in tenants[:count] for text in (HEADER_KEY, tenant)]
    return encode_varint(count) + b"".join([encode_varint(len(field)) + field for field in fields])


_encode_cached = lru_cache(maxsize=1024)(_encode)


def parse_tenants(headers: Headers) -> tuple[str, ...]:
    """Return the tenants in a record's headers, or NO_TENANTS."""
    try:
        names = [(value or b"").decode("utf-8", "surrogatepass") for key, value in headers if key == HEADER_KEY]
    except UnicodeDecodeError:
        return NO_TENANTS
    return tuple(map(intern, names)) or NO_TENANTS
