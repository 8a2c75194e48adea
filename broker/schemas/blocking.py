"""Converts keys and values to and from JSON for the command-line tools and the test fixture."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor  # noqa: TID251 - only the tools use this
from functools import lru_cache
from itertools import accumulate
from typing import Any, cast

from odradek.broker.schemas import operations
from odradek.broker.schemas.client import RegistryClient, RegistryRequestError
from odradek.broker.schemas.formats.framing import Encoded, add_header
from odradek.broker.schemas.formats.model import SchemaError, SchemaSource
from odradek.broker.schemas.interfaces import (
    RestRequest,
    RestResponse,
    SchemaLimitExceeded,
    SchemaProcessUnavailable,
    T,
)
from odradek.broker.schemas.process import SchemaProcess
from odradek.broker.schemas.transport import HttpTransport
from odradek.protocol.records.schema_id import SchemaId

MAX_CACHED_SCHEMAS = 64
MAX_ENCODED_BATCH = 4096
MAX_CALL_BYTES, MAX_CALL_ITEMS = 1 << 20, 10_000
"""One call to decode ends with the payload that reaches either limit, to stay well within the limits of the process."""
MIN_PARALLEL_ITEMS = 4000
"""A second schema process decodes half of this many payloads or more. For fewer, it is not worth starting."""
_SCHEMA_STATUSES = (403, 404, 422)
"""The HTTP errors that concern one schema, and not the whole registry."""


def run_blocking(call: Coroutine[Any, Any, T]) -> T:
    """Complete a call of `SchemaCodec.client`. It never suspends, so it works with or without a running event loop."""
    try:
        call.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("a blocking call has suspended")


def _split_payloads(payloads: list[bytes]) -> Iterator[list[bytes]]:
    positions, start = list(accumulate(map(len, payloads), initial=0)), 0
    while start < len(payloads):
        end = min(bisect_left(positions, positions[start] + MAX_CALL_BYTES, start), start + MAX_CALL_ITEMS)
        yield payloads[start:end]
        start = end


class SchemaCodec:
    """A registry client, a cache of its schemas, and schema processes that start on first use."""

    def __init__(self, transport: HttpTransport) -> None:
        async def send(request: RestRequest) -> RestResponse:
            return transport.send(request)

        self.client = RegistryClient(send)
        self._process, self._second_process = SchemaProcess(), SchemaProcess()
        self._second_thread = ThreadPoolExecutor(1, "schema-decoder")
        self.get_source = lru_cache(MAX_CACHED_SCHEMAS)(self._load_source)

    def close(self) -> None:
        """End the schema processes."""
        self._process.close()
        self._second_process.close()
        self._second_thread.shutdown()

    def encode(
        self, schema_id: int, json_texts: Sequence[bytes], message_name: str = "", *, truncate_times: bool = False
    ) -> list[bytes]:
        """Return keys or values in the wire format, or raise SchemaError. See `ParsedSchema.encode`."""
        payloads = self._encode_all(operations.encode_all, schema_id, json_texts, message_name, truncate_times)
        return [add_header(schema_id, payload) for payload in payloads]

    def encode_like(self, edits: Sequence[tuple[Encoded, bytes]]) -> list[bytes]:
        """Encode edited JSON texts with the schema, message type and framing of their originals. Raises SchemaError."""
        pairs_by_id: dict[SchemaId, list[tuple[bytes, bytes]]] = {}
        for item, json_text in edits:
            pairs_by_id.setdefault(item.schema_id, []).append((item.payload, json_text))
        payloads = {key: self._encode_all(operations.reencode_all, key, pairs) for key, pairs in pairs_by_id.items()}
        return [item.frame(next(payloads[item.schema_id])) for item, _ in edits]

    def _encode_all(
        self, operation: Callable[..., list[bytes]], schema_id: SchemaId, items: Sequence[Any], *args: object
    ) -> Iterator[bytes]:
        """Run an operation on batches of items. The limits of the schema process apply to a single item."""
        for start in range(0, len(items), MAX_ENCODED_BATCH):
            source, batch = self.get_source(schema_id), items[start : start + MAX_ENCODED_BATCH]
            try:
                yield from self._process.run(operation, source, batch, *args)
            except SchemaLimitExceeded:
                if len(batch) == 1:
                    raise
                for item in batch:
                    yield from self._process.run(operation, source, [item], *args)

    def decode(self, items: Sequence[Encoded | None]) -> list[bytes | SchemaError | None]:
        """Return for each key or value its JSON text, the reason why it is undecodable, or None if it has no schema id.

        Raises:
            SchemaError: The registry or the schema process is unavailable, so the data may well be valid.
        """
        payloads_by_id: defaultdict[SchemaId, dict[int, bytes]] = defaultdict(dict)
        for index, item in enumerate(items):
            if item is not None:
                payloads_by_id[item.schema_id][index] = item.payload
        results: dict[int, bytes | SchemaError] = {}
        for schema_id, payloads in payloads_by_id.items():  # each schema is needed once, so the caches do not thrash
            try:
                decoded = self._decode_payloads(self.get_source(schema_id), list(payloads.values()))
            except SchemaProcessUnavailable:
                raise
            except SchemaError as error:
                if isinstance(error, RegistryRequestError) and error.status not in _SCHEMA_STATUSES:
                    raise
                decoded = [error] * len(payloads)
            results.update(zip(payloads, decoded, strict=True))
        return list(map(results.get, range(len(items))))

    def _load_source(self, schema_id: SchemaId) -> SchemaSource:
        source = run_blocking(self.client.resolve_id(schema_id))
        self._process.run(operations.decode, source, [])  # a schema that exceeds a limit is not retried per record
        return source

    def _decode_payloads(self, source: SchemaSource, payloads: list[bytes]) -> list[bytes | SchemaError]:
        if len(payloads) < MIN_PARALLEL_ITEMS:
            return _decode_in(self._process, source, payloads)
        middle = len(payloads) // 2
        second_half = self._second_thread.submit(_decode_in, self._second_process, source, payloads[middle:])
        return _decode_in(self._process, source, payloads[:middle]) + second_half.result()


def _decode_in(process: SchemaProcess, source: SchemaSource, payloads: list[bytes]) -> list[bytes | SchemaError]:
    results: list[bytes | SchemaError] = []
    for chunk in _split_payloads(payloads):
        try:
            results += process.run(operations.decode, source, chunk)
        except SchemaLimitExceeded as error:
            results += [error] if len(chunk) == 1 else [_decode_in(process, source, [each])[0] for each in chunk]
    return results
