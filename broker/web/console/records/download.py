"""Writes the results of a search in the format of `odradek consume --json`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from odradek._json import parse_json
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.consumer import ConsumerBatch
from odradek.broker.client.record_json import DATA_FIELDS, format_json
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.web.console.context import PageContext
from odradek.broker.web.console.records.decoding import RecordDecoder, find_schemas
from odradek.broker.web.console.records.query import read_all_headers
from odradek.broker.web.console.records.scan import MAX_DECOMPRESSED_BYTES, OnRecord, RecordRow, ScanState, copy_record
from odradek.broker.web.server import HttpError
from odradek.protocol.records.batch import BatchHeader
from odradek.protocol.records.view import RecordView

MAX_DOWNLOAD_RECORDS = 1000
MAX_DOWNLOAD_BYTES = MAX_DECOMPRESSED_BYTES
DOWNLOAD_TIME_S = 30.0


class RecordDownload:
    """Collects the first MAX_DOWNLOAD_RECORDS results of a scan. An unreadable batch or partition is an error.

    Attributes:
        is_partial: Whether results may be missing, because of the limit, an open transaction, records that are not yet
            due, or a value that could not be searched.
    """

    def __init__(self, page: PageContext, state: ScanState, decoder: RecordDecoder | None) -> None:
        self.is_partial = state.hidden_count > 0
        self._page = page
        self._state = state
        self._decoder = decoder
        self._candidates: dict[tuple[int, int], tuple[BatchHeader, RecordView]] = {}  # by partition and offset

    async def run(self, scan: Callable[[ScanState, OnRecord], Awaitable[None]]) -> bytes:
        """Return the lines with the oldest first, so that producing them keeps their order. Raises HttpError."""
        lines: list[bytes] = []
        deadline_s = loop_time_s() + DOWNLOAD_TIME_S
        while True:
            state = self._state
            await scan(state, self._add_candidate)
            rows = state.list_rows()
            if reason := next(filter(None, [*state.errors.values(), *(row.error for row in rows)]), ""):
                raise _build_error(reason.removesuffix("."))
            if state.is_page_complete:
                records = (self._candidates[row.partition, row.offset][1] for row in rows)
                items = [item async for record in sliced(records) for item in find_schemas(record) if item]
                decoded = await self._decoder.decode_completely(items) if self._decoder else {}
                lines += await self._page.run_in_executor(partial(self._format, rows, decoded, sum(map(len, lines))))
                has_more = state.count_remaining_offsets(includes_failed=False) > 0
                is_full = len(lines) >= MAX_DOWNLOAD_RECORDS
                self.is_partial |= bool(state.unsearched_reason) or (is_full and has_more)
                if is_full or not has_more:
                    break
            if loop_time_s() >= deadline_s:
                raise _build_error("the search takes too long")
            self._state = state.resume()
        return await self._page.run_in_executor(lambda: b"".join(lines[::-1] if self._state.is_backward else lines))

    def _add_candidate(self, partition: int, batch: BatchHeader, record: RecordView) -> None:
        on_page = {(row.partition, row.offset) for row in self._state.list_rows()}
        self._candidates = {key: each for key, each in self._candidates.items() if key in on_page or each[0] is batch}
        _check_size(record.body_size + sum(each.body_size for _, each in self._candidates.values()))
        self._candidates[partition, batch.base_offset + record.offset_delta] = batch, copy_record(record)

    def _format(self, rows: Sequence[RecordRow], decoded: Mapping[Encoded, bytes], size_bytes: int) -> list[bytes]:
        lines = []
        for row in rows:
            batch, view = self._candidates[row.partition, row.offset]
            overrides: dict[str, object] = {}
            for field, item in zip(DATA_FIELDS, find_schemas(view), strict=True):
                if item and (text := decoded.get(item)):
                    with suppress(ValueError, RecursionError):
                        overrides |= {field: parse_json(text), f"{field}SchemaId": item.schema_id}
            read_all_headers(view)  # rejects those that are malformed or too large
            single = ConsumerBatch(TopicPartition(self._page.name, row.partition), [view], [batch])
            lines.append(format_json(single, [overrides]))
            size_bytes += len(lines[-1])
            _check_size(size_bytes)
        return lines


def _check_size(size_bytes: int) -> None:
    if size_bytes > MAX_DOWNLOAD_BYTES:
        raise _build_error(f"they are larger than {MAX_DOWNLOAD_BYTES >> 20} MiB")


def _build_error(reason: str) -> HttpError:
    advice = "Narrow the search, or use odradek consume --json."
    return HttpError("422 Unprocessable Content", f"The records cannot be downloaded: {reason}. {advice}")
