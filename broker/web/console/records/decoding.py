"""Decodes keys and values with the schemas that one user may read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress

from odradek.broker.client.record_filter import ContentFilter
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.schemas.client import RegistryRequestError
from odradek.broker.schemas.formats.framing import Encoded, find_schema
from odradek.broker.schemas.formats.model import SchemaError, SchemaSource
from odradek.broker.schemas.operations import reencode
from odradek.broker.web.console.records.content import format_error
from odradek.broker.web.console.records.matching import (
    NOT_DECODED,
    Decoded,
    decode_and_match,
    decode_completely,
    decode_for_display,
)
from odradek.broker.web.console.records.query import MAX_HEADERS, MAX_HEADERS_SIZE_BYTES
from odradek.broker.web.console.schema_access import SchemaAccess
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.schema_id import SchemaId, guess_schema_id
from odradek.protocol.records.view import Headers, RecordView

MAX_ENCODED_BYTES = 1 << 20
CALL_BYTES, CALL_ITEMS = 256 << 10, 1000
"""One call to a schema process ends with the key or value that reaches either limit."""
DECODE_TIME_S = 10.0
"""`RecordDecoder.decode` starts no further call after this time."""
MAX_LOOKUPS = 200
MAX_CACHED_CHARS = 2 << 20


def find_schemas(record: RecordView) -> tuple[Encoded | None, Encoded | None]:
    """Return the key and the value of a record, each if it has a schema. An id of 0 is taken for binary data."""
    headers: Headers = ()
    if len(section := record.encoded_headers()) <= MAX_HEADERS_SIZE_BYTES and b"_schema_id" in section:
        with suppress(InvalidBatch):
            headers = record.headers(max_count=MAX_HEADERS)
    key, value = find_schema("key", record.key(), headers), find_schema("value", record.value(), headers)
    return key if key and key.schema_id else None, value if value and value.schema_id else None


class RecordDecoder:
    """Serves one HTTP request. Its schemas are never shared, so the registry checks the ACLs for every request.

    Attributes:
        registry_error: Why the registry is unavailable. While this is set, no schema is looked up.
    """

    def __init__(self, access: SchemaAccess) -> None:
        self._access = access
        self._sources: dict[SchemaId, SchemaSource] = {}
        self._errors: dict[SchemaId, str] = {}
        self._unknown_ids: set[SchemaId] = set()
        self._lookup_count = self._cached_chars = 0
        self.registry_error = ""

    @property
    def is_exhausted(self) -> bool:
        """Whether a scan should continue in another request, before it reaches MAX_LOOKUPS."""
        return self._lookup_count >= MAX_LOOKUPS // 2

    async def decode(self, items: Iterable[Encoded | None], conditions: ContentFilter) -> dict[Encoded | None, Decoded]:
        """Return the result for each key or value that has a schema id. A failure is a result too."""
        results: dict[Encoded | None, Decoded] = {}
        items_by_id: dict[SchemaId, list[Encoded]] = defaultdict(list)
        async for item in sliced(items):
            if item and item not in results:
                results[item] = NOT_DECODED
                if len(item.payload) <= MAX_ENCODED_BYTES:
                    items_by_id[item.schema_id].append(item)
                else:
                    reason = f"it is larger than {MAX_ENCODED_BYTES >> 20} MiB"
                    results[item] = Decoded(error=reason, schema_id=item.schema_id)
        deadline_s = loop_time_s() + DECODE_TIME_S
        # GUIDs and low ids come first, because binary keys look like many high ids and can use up the lookups.
        async for schema_id in sliced(sorted(items_by_id, key=lambda each: 0 if isinstance(each, str) else each)):
            while chunk := _pop_chunk(items_by_id[schema_id]):
                try:
                    if loop_time_s() >= deadline_s:
                        raise SchemaError(self.registry_error or "decoding takes too long")
                    source = await self._resolve(schema_id)
                    decoded = await self._access.run(decode_and_match, source, chunk, conditions)
                    results.update(zip(chunk, decoded, strict=True))
                except SchemaError as error:
                    failure = Decoded(error=format_error(error), schema_id=schema_id)
                    async for item in sliced(chunk):
                        may_be_number = item.message_indexes is None and not guess_schema_id(item.data)
                        if schema_id not in self._unknown_ids or not may_be_number:
                            results[item] = failure
        return results

    async def decode_for_display(self, item: Encoded) -> bytes:
        """Return the JSON of a key or value that `decode` has accepted, or raise SchemaError."""
        return await self._access.run(decode_for_display, await self._resolve(item.schema_id), item)

    async def decode_completely(self, items: Iterable[Encoded]) -> dict[Encoded, bytes]:
        """Return the JSON of the keys and values of one page. It is empty or missing for those that fail."""
        results: dict[Encoded, bytes] = {}
        items_by_id: dict[SchemaId, list[Encoded]] = defaultdict(list)
        for item in items:
            if len(item.payload) <= MAX_ENCODED_BYTES:
                items_by_id[item.schema_id].append(item)
        deadline_s = loop_time_s() + DECODE_TIME_S
        for schema_id, remaining in items_by_id.items():
            with suppress(SchemaError):
                while loop_time_s() < deadline_s and (chunk := _pop_chunk(remaining)):
                    texts = await self._access.run(decode_completely, await self._resolve(schema_id), chunk)
                    results.update(zip(chunk, texts, strict=True))
        return results

    async def encode_like(self, item: Encoded, json_text: bytes) -> bytes:
        """Encode JSON with the schema and framing of a stored key or value, or raise SchemaError."""
        payload = await self._access.run(reencode, await self._resolve(item.schema_id), item.payload, json_text)
        return item.frame(payload)

    async def _resolve(self, schema_id: SchemaId) -> SchemaSource:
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


def _pop_chunk(items: list[Encoded]) -> list[Encoded]:
    chunk: list[Encoded] = []
    size_bytes = 0
    while items and size_bytes < CALL_BYTES and len(chunk) < CALL_ITEMS:
        chunk.append(items.pop())
        size_bytes += len(chunk[-1].payload)
    return chunk
