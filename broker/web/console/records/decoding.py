"""Decodes keys and values with the schemas that one user may read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.schemas.client import RegistryRequestError
from odradek.broker.schemas.formats.framing import read_schema_id
from odradek.broker.schemas.formats.model import SchemaError, SchemaSource
from odradek.broker.web.console.records.content import format_error, guess_schema_id
from odradek.broker.web.console.records.matching import (
    NOT_DECODED,
    ContentFilter,
    Decoded,
    decode_and_match,
    decode_for_display,
)
from odradek.broker.web.console.schema_access import SchemaAccess

MAX_ENCODED_BYTES = 1 << 20
CALL_BYTES, CALL_ITEMS = 256 << 10, 1000
"""One call to a schema process ends with the key or value that reaches either limit."""
DECODE_TIME_S = 10.0
"""`RecordDecoder.decode` starts no further call after this time."""
MAX_LOOKUPS = 200
MAX_CACHED_CHARS = 2 << 20


class RecordDecoder:
    """Serves one HTTP request. Its schemas are never shared, so the registry checks the ACLs for every request.

    Attributes:
        registry_error: Why the registry is unavailable. While this is set, no schema is looked up.
    """

    def __init__(self, access: SchemaAccess) -> None:
        self._access = access
        self._sources: dict[int, SchemaSource] = {}
        self._errors: dict[int, str] = {}
        self._unknown_ids: set[int] = set()
        self._lookup_count = self._cached_chars = 0
        self.registry_error = ""

    @property
    def is_exhausted(self) -> bool:
        """Whether a scan should continue in another request, before it reaches MAX_LOOKUPS."""
        return self._lookup_count >= MAX_LOOKUPS // 2

    async def decode(self, items: Iterable[bytes | None], conditions: ContentFilter) -> dict[bytes | None, Decoded]:
        """Return the result for each key or value that has a schema id. A failure is a result too."""
        results: dict[bytes | None, Decoded] = {}
        items_by_id: dict[int, list[bytes]] = defaultdict(list)
        async for data in sliced(items):
            if data and (schema_id := read_schema_id(data)) and data not in results:
                results[data] = NOT_DECODED
                if len(data) <= MAX_ENCODED_BYTES:
                    items_by_id[schema_id].append(data)
                else:
                    results[data] = Decoded(error=f"it is larger than {MAX_ENCODED_BYTES >> 20} MiB")
        deadline_s = loop_time_s() + DECODE_TIME_S
        # Low ids come first, because binary keys look like many high ids and can use up the lookups.
        async for schema_id, remaining in sliced(sorted(items_by_id.items())):
            while chunk := _pop_chunk(remaining):
                try:
                    if loop_time_s() >= deadline_s:
                        raise SchemaError(self.registry_error or "decoding takes too long")
                    source = await self._resolve(schema_id)
                    decoded = await self._access.run(decode_and_match, source, chunk, conditions)
                    results.update(zip(chunk, decoded, strict=True))
                except SchemaError as error:
                    failure = Decoded(error=format_error(error))
                    async for data in sliced(chunk):
                        if schema_id not in self._unknown_ids or guess_schema_id(data):  # it may be a binary number
                            results[data] = failure
        return results

    async def decode_for_display(self, schema_id: int, data: bytes) -> bytes:
        """Return the JSON of a key or value that `decode` has accepted, or raise SchemaError."""
        return await self._access.run(decode_for_display, await self._resolve(schema_id), data)

    async def _resolve(self, schema_id: int) -> SchemaSource:
        if source := self._sources.get(schema_id):
            return source
        if reason := self._errors.get(schema_id, self.registry_error):
            raise SchemaError(reason)
        if self._lookup_count >= MAX_LOOKUPS:
            raise SchemaError("the records have too many different schema ids")
        self._lookup_count += 1
        try:
            source = await self._access.registry.resolve_id(schema_id)
        except SchemaError as error:
            reason = self._errors[schema_id] = format_error(error)
            if isinstance(error, RegistryRequestError) and error.status >= 500:
                self.registry_error = reason
            elif isinstance(error, RegistryRequestError) and error.status == 404:
                self._unknown_ids.add(schema_id)
            raise
        size = source.length
        if self._cached_chars + size > MAX_CACHED_CHARS:
            self._sources, self._cached_chars = {}, 0
        self._sources[schema_id] = source
        self._cached_chars += size
        return source


def _pop_chunk(items: list[bytes]) -> list[bytes]:
    chunk: list[bytes] = []
    size_bytes = 0
    while items and size_bytes < CALL_BYTES and len(chunk) < CALL_ITEMS:
        chunk.append(items.pop())
        size_bytes += len(chunk[-1])
    return chunk
