"""The handlers for the record list, a single record and its download."""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Hashable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from odradek.broker.client.record_filter import split_columns
from odradek.broker.runtime.lru import LruCache
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.security.acl import TOPIC_ALTER_CONFIGS, TOPIC_DESCRIBE, TOPIC_READ
from odradek.broker.share.dead_letter_records import (
    GROUP_HEADER,
    OFFSET_HEADER,
    PARTITION_HEADER,
    TOPIC_HEADER,
)
from odradek.broker.web.console.context import PageContext, PageRenderers
from odradek.broker.web.console.pagination import BAD_REQUEST, parse_params
from odradek.broker.web.console.records.client import TopicClient
from odradek.broker.web.console.records.content import Content, Preview, format_content, format_error, preview, to_text
from odradek.broker.web.console.records.decoding import RecordDecoder, find_schemas
from odradek.broker.web.console.records.download import MAX_DOWNLOAD_RECORDS, RecordDownload
from odradek.broker.web.console.records.query import (
    MAX_HEADERS,
    RecordFilter,
    RecordQuery,
    parse_number,
    parse_record_query,
    parse_time_ms,
    read_headers,
)
from odradek.broker.web.console.records.scan import (
    PAGE_SIZE,
    OffsetRange,
    OnRecord,
    RecordRow,
    RecordScanner,
    ScanState,
)
from odradek.broker.web.console.records.tail import Tail, TailView
from odradek.broker.web.console.schema_access import open_schemas
from odradek.broker.web.policy import require_data_access
from odradek.broker.web.server import HttpError, HttpResponse
from odradek.config.validation import is_scheduled
from odradek.protocol.messages.fetch import DEBUGGING_REPLICA_ID
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.records.batch import BatchHeader, TimestampType
from odradek.protocol.records.compression import CompressionType
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.view import RecordView

MAX_SCANS = 8
MAX_DOWNLOADS = 2
MAX_CURSOR_WEIGHT = 50_000
"""About 10 MB. A cursor weighs 1 per partition, and ROW_WEIGHT for itself and for each row."""
ROW_WEIGHT = 5
MIN_CURSORS = 8
"""This many cursors fit whatever they weigh."""
MAX_RECORD_ATTEMPTS = 10
"""The number of request budgets that reading one record may use, as when it must be downloaded."""
FIRST_RECORDS_TIME_S = 5.0
MAX_CLOCK_SKEW_MS = 1_000
MAX_SHOWN_ERRORS = 10
MAX_HEADER_BYTES = 1024
NOT_FOUND = "404 Not Found"


class RecordList(NamedTuple):
    """A page of records, or as much of it as one request has found."""

    rows: Sequence[RecordRow] = ()
    is_complete: bool = True
    """Whether the page is final. If not, `next_url` continues it."""
    next_url: str | None = None
    scanned_count: int = 0
    """The offsets that this and the previous pages have covered, out of `offset_count`."""
    offset_count: int = 0
    hidden_count: int = 0
    """Offsets of a scheduled topic that are not due and that the user may not read."""
    errors: Sequence[tuple[int, str]] = ()
    """The first partitions that could not be read, with the reason."""
    error_count: int = 0
    has_restarted: bool = False
    """Whether the cursor had expired."""
    unsearched_reason: str = ""
    """Why the search may have missed records whose contents it could not decode."""
    is_gap: bool = False
    """Whether the list is limited to the offsets that a live tail has skipped."""
    tail: TailView | None = None
    """Set in a live tail, whose `rows` are those since the previous poll."""


class DeadLetterSource(NamedTuple):
    """The record and the share group that the headers of a dead letter name. Any producer can set these headers."""

    topic: str
    partition: int
    offset: int
    group_id: str


class RecordDetail(NamedTuple):
    """One record with the metadata of its batch."""

    row: RecordRow
    batch: BatchHeader
    is_append_time: bool
    compression: str
    key: Content | None
    value: Content | None
    headers: Sequence[tuple[str, Preview | None]]
    has_more_headers: bool
    dead_letter_source: DeadLetterSource | None


class StoredRecord(NamedTuple):
    """A complete record, and the decoder that has its schemas."""

    row: RecordRow
    batch: BatchHeader
    record: RecordView
    decoder: RecordDecoder | None


class CursorCache:
    """The most recently used scan states. The positions in thousands of partitions would not fit into a URL."""

    def __init__(self) -> None:
        self._entries = LruCache[tuple[Hashable, str], ScanState | Tail](MAX_CURSOR_WEIGHT)

    def add(self, owner: Hashable, state: ScanState | Tail) -> str:
        """Store a state, which must not change afterwards, and return its cursor."""
        cursor = secrets.token_urlsafe(9)
        if isinstance(state, Tail):
            weight = len(state.positions) + len(state.skipped_ranges) + ROW_WEIGHT * (1 + len(state.unsettled_rows))
        else:
            weight = len(state.ranges) + ROW_WEIGHT * (1 + len(state.matches))
        self._entries.put((owner, cursor), state, min(weight, MAX_CURSOR_WEIGHT // MIN_CURSORS))
        return cursor

    def get(self, owner: Hashable, cursor: str) -> ScanState | Tail | None:
        """Return a stored state, or None if it has been evicted or belongs to another owner."""
        return self._entries.get((owner, cursor))

    def remove(self, owner: Hashable, cursor: str) -> None:
        """Forget a state, if it is stored."""
        self._entries.pop((owner, cursor))


class _Topic(NamedTuple):
    """A topic that the user may read."""

    topic_id: bytes
    partition_count: int
    is_scheduled: bool
    may_read_pending: bool
    client: TopicClient
    decoder: RecordDecoder | None
    principal: str
    now_ms: int

    def get_cursor_owner(self, query: RecordQuery) -> Hashable:
        return self.principal, self.topic_id, self.may_read_pending, query

    def create_scan(self, query: RecordQuery, partition_count: int) -> ScanState:
        state = ScanState(is_backward=query.is_newest_first)
        if state.is_backward or not self.is_scheduled:
            state.horizon_ms = self.now_ms + MAX_CLOCK_SKEW_MS
        state.finds_late_records = state.is_backward and partition_count > 1 and not self.is_scheduled
        return state

    def parse_partition(self, text: str) -> int:
        partition = parse_number(text, "partition")
        if partition >= self.partition_count:
            raise HttpError(NOT_FOUND, f"The topic has no partition {partition}.")
        return partition


class RecordBrowser:
    """Serves the record pages of all topics, and runs at most MAX_SCANS scans at a time."""

    def __init__(self) -> None:
        self._cursors = CursorCache()
        self._decode_lock = asyncio.Lock()
        self._scans = asyncio.Semaphore(MAX_SCANS)
        self._downloads = asyncio.Semaphore(MAX_DOWNLOADS)

    async def read_list(self, page: PageContext) -> PageRenderers | HttpResponse:
        """Serve /topics/NAME/records, with `download` as JSON Lines. An invalid parameter is shown next to the form."""
        topic = _open_topic(page)
        query, cursor = parse_record_query(page.request.query)
        records, status, error = RecordList(), "200 OK", ""
        try:
            if download := parse_params(page.request.query).get("download"):
                return await self._download(page, topic, query._replace(markers="", columns=""), download == "all")
            records = await (self._poll_tail if query.is_live else self._find_records)(page, topic, query, cursor)
        except HttpError as failure:
            if not page.request.accept.startswith("text/html"):
                raise
            status, error = failure.status, str(failure)
        html = page.page(
            "records.html",
            name=page.name,
            partition_count=topic.partition_count,
            query=query,
            max_download_records=MAX_DOWNLOAD_RECORDS,
            columns=split_columns(query.columns),
            is_first_page=not cursor,
            seek_ms=parse_time_ms(query.time, topic.now_ms) if query.time and not (error or cursor) else None,
            records=records,
            error=error,
        ).html
        return PageRenderers(html, lambda: records, status)

    async def _download(self, page: PageContext, topic: _Topic, query: RecordQuery, includes_all: bool) -> HttpResponse:
        """Export the records that a read_committed consumer sees, or else all that the list shows."""
        topic = topic._replace(may_read_pending=topic.may_read_pending and includes_all)
        async with self._downloads:
            state = await _start_scan(topic, query)
            state.includes_aborted = state.includes_unstable = includes_all
            download = RecordDownload(page, state, topic.decoder)
            body = await download.run(partial(self._scan, page, topic, query))
        file_name = f"{page.name}{'-partial' if download.is_partial else ''}.jsonl"
        return HttpResponse("200 OK", "application/x-ndjson", body, file_name=file_name)

    async def _find_records(self, page: PageContext, topic: _Topic, query: RecordQuery, cursor: str) -> RecordList:
        owner = topic.get_cursor_owner(query)
        previous = self._cursors.get(owner, cursor)
        state = previous.resume() if isinstance(previous, ScanState) else await _start_scan(topic, query)
        await self._scan(page, topic, query, state)
        has_more = not state.is_page_complete or state.count_remaining_offsets(includes_failed=False)
        next_url = query.url(cursor=self._cursors.add(owner, state)) if has_more else None
        return _build_list(state, next_url, has_restarted=bool(cursor) and previous is None)

    async def _poll_tail(self, page: PageContext, topic: _Topic, query: RecordQuery, cursor: str) -> RecordList:
        owner = topic.get_cursor_owner(query)
        if isinstance(previous := self._cursors.get(owner, cursor), Tail):
            self._cursors.remove(owner, previous.previous_cursor)  # its response has arrived
            tail = previous.resume(cursor)
        else:
            tail = Tail(has_restarted=bool(cursor))
        state = await _start_scan(topic, query)
        view = await tail.poll(
            topic.client,
            state,
            scan=partial(self._scan, page, topic, query),
            link=partial(self._link_ranges, topic, query._replace(start=""), state.delivery_watermarks),
            partition_count=topic.partition_count,
            includes_markers=bool(query.markers),
        )
        records = _build_list(state, query.url(cursor=self._cursors.add(owner, tail)), has_restarted=tail.has_restarted)
        return records._replace(is_complete=True, tail=view)

    def _link_ranges(
        self, topic: _Topic, query: RecordQuery, delivery_watermarks: dict[int, int], ranges: Mapping[int, range]
    ) -> str:
        state = topic.create_scan(query, len(ranges))
        state.is_gap = True
        state.ranges = {partition: OffsetRange(each.start, each.stop, window=1) for partition, each in ranges.items()}
        state.offset_count, state.delivery_watermarks = sum(map(len, ranges.values())), delivery_watermarks
        return query.url(cursor=self._cursors.add(topic.get_cursor_owner(query), state))

    async def _scan(
        self,
        page: PageContext,
        topic: _Topic,
        query: RecordQuery,
        state: ScanState,
        on_record: OnRecord | None = None,
    ) -> None:
        async with self._scans:
            await RecordScanner(
                state,
                topic.client,
                RecordFilter(query),
                includes_markers=bool(query.markers),
                run_in_executor=page.run_in_executor,
                decode_lock=self._decode_lock,
                decoder=topic.decoder,
                on_record=on_record,
            ).run()

    async def read_record(self, page: PageContext) -> PageRenderers | HttpResponse:
        """Serve /topics/NAME/record: the record at `partition` and `offset`, or with `download` its key or value."""
        topic, params = _open_topic(page), parse_params(page.request.query)
        if part := params.get("download"):
            topic = topic._replace(decoder=None)
        row, header, record, _ = await self._find_record(page, topic, params)
        if part:
            data = record.key() if part == "key" else record.value()
            return HttpResponse("200 OK", "application/octet-stream", data or b"")
        formats = {name: params.get(name, "") for name in ("key_format", "value_format")}
        key_item, value_item = find_schemas(record)
        key_preview, key = await _read_content(page, topic, record.key(), key_item, row.key, formats["key_format"])
        value_preview, value = await _read_content(
            page, topic, record.value(), value_item, row.value, formats["value_format"]
        )
        row = row._replace(key=key_preview, value=value_preview)
        detail = await page.run_in_executor(lambda: _describe_record(row, header, record, key=key, value=value))
        html = page.page("record.html", name=page.name, formats=formats, **detail._asdict()).html
        return PageRenderers(html, lambda: detail)

    async def find_record(self, page: PageContext, *, partition: str, offset: str) -> StoredRecord:
        """Read a record of the page's topic as the page's user, or raise HttpError."""
        return await self._find_record(page, _open_topic(page), {"partition": partition, "offset": offset})

    async def list_first_records(
        self, page: PageContext, ranges: Mapping[int, range], *, limit: int, includes_aborted: bool
    ) -> dict[int, tuple[RecordRow, ...]]:
        """Read up to `limit` records from a range of offsets in each of some partitions of the page's topic.

        Returns:
            The rows by partition, without transaction markers. A partition that cannot be read in time has one row
            with an error.
        """
        topic, rows = _open_topic(page), {}
        deadline_s = loop_time_s() + FIRST_RECORDS_TIME_S
        for partition, offsets in ranges.items():
            state = ScanState(is_backward=False, page_size=limit, includes_aborted=includes_aborted)
            state.ranges[partition] = OffsetRange(offsets.start, offsets.stop, window=1)
            while not state.is_page_complete and loop_time_s() < deadline_s:
                await self._scan(page, topic, RecordQuery(), state)
            rows[partition] = state.list_rows()
            if reason := _explain_failure(state, partition):
                rows[partition] = (RecordRow(partition, offsets.start, error=reason),)
        return rows

    async def _find_record(self, page: PageContext, topic: _Topic, params: Mapping[str, str]) -> StoredRecord:
        query = RecordQuery(partition=params.get("partition", ""), offset=params.get("offset", ""), markers="1")
        partition, offset = topic.parse_partition(query.partition), parse_number(query.offset, "offset")
        state = await _start_scan(topic, query)
        if remaining := state.ranges.get(partition):
            state.ranges[partition] = remaining._replace(end=min(remaining.end, offset + 1))
        found: list[tuple[BatchHeader, RecordView]] = []
        for _ in range(MAX_RECORD_ATTEMPTS):
            await self._scan(page, topic, query, state, lambda _, header, record: found.append((header, record)))
            if state.is_page_complete:
                break
        rows = state.list_rows()
        if reason := _explain_failure(state, partition):
            raise HttpError("503 Service Unavailable", reason)
        if not rows:
            raise HttpError(NOT_FOUND, _explain_absence(state, partition, offset))
        if rows[0].error:
            raise HttpError("422 Unprocessable Content", rows[0].error)
        header, record = found[0]
        return StoredRecord(rows[0], header, record, topic.decoder)


def _open_topic(page: PageContext) -> _Topic:
    """Check access before anything is read. Fetch checks it too, but a cursor may already hold records."""
    require_data_access(page.request)
    name, user, image = page.name, page.user, page.client.image
    topic = image.topics_by_name.get(name)
    if not user.is_authorized(TOPIC_DESCRIBE, name, is_audited=True) or topic is None:
        raise HttpError(NOT_FOUND, "topic not found")
    if not user.is_authorized(TOPIC_READ, name, is_audited=True):
        raise HttpError("403 Forbidden", f"{user.principal} needs the READ permission on this topic to see its records")
    return _Topic(
        topic_id=topic.topic_id,
        partition_count=len(topic.partitions),
        is_scheduled=is_scheduled(image.topic_config(name)),
        may_read_pending=user.is_authorized(TOPIC_ALTER_CONFIGS, name),
        client=TopicClient(page.client, name),
        decoder=RecordDecoder(access) if (access := open_schemas(page)) else None,
        principal=user.principal,
        now_ms=page.components.clock.now_ms(),
    )


def _build_list(state: ScanState, next_url: str | None, *, has_restarted: bool) -> RecordList:
    return RecordList(
        rows=state.list_rows(),
        is_complete=state.is_page_complete,
        next_url=next_url,
        scanned_count=state.offset_count - state.count_remaining_offsets(includes_failed=True),
        offset_count=state.offset_count,
        hidden_count=state.hidden_count,
        errors=sorted(state.errors.items())[:MAX_SHOWN_ERRORS],
        error_count=len(state.errors),
        has_restarted=has_restarted,
        is_gap=state.is_gap,
        unsearched_reason=state.unsearched_reason,
    )


async def _start_scan(topic: _Topic, query: RecordQuery) -> ScanState:
    """Find the offset ranges that a query covers."""
    partitions = [topic.parse_partition(query.partition)] if query.partition else range(topic.partition_count)
    client, state = topic.client, topic.create_scan(query, len(partitions))
    if bool(query.offset) + bool(query.time) + query.is_live > 1:
        raise HttpError(BAD_REQUEST, "Choose only one of an offset, a time and Live tail.")
    seek_offsets = {}
    if query.is_seek and query.offset:
        seek_offsets = dict.fromkeys(partitions, parse_number(query.offset, "offset"))
    elif query.is_seek:
        seek_offsets = await client.list_offsets(partitions, parse_time_ms(query.time, topic.now_ms), state.errors)
    starts = await client.list_offsets(partitions, EARLIEST, state.errors)
    ends = await client.list_offsets(partitions, LATEST, state.errors)
    if topic.is_scheduled:
        log_ends = await client.list_offsets(partitions, LATEST, state.errors, replica_id=DEBUGGING_REPLICA_ID)
        if topic.may_read_pending:
            state.delivery_watermarks, ends = ends, log_ends
        else:
            state.hidden_count = sum(end - ends[partition] for partition, end in log_ends.items())
    window = 1 + 2 * PAGE_SIZE // len(partitions)
    async for partition, end in sliced(ends.items()):
        start = starts[partition]
        if query.is_seek:
            position = end if seek_offsets[partition] < 0 else min(max(seek_offsets[partition], start), end)
            start, end = (start, position) if state.is_backward else (position, end)
        if start < end:
            state.ranges[partition] = OffsetRange(start, end, window)
            state.offset_count += end - start
    state.log_ends = ends
    return state


def _explain_failure(state: ScanState, partition: int) -> str:
    reason = state.errors.get(partition, "" if state.is_page_complete else "the read timed out")
    return f"Partition {partition} cannot be read: {reason}." if reason else ""


def _explain_absence(state: ScanState, partition: int, offset: int) -> str:
    if offset < state.log_ends[partition]:
        return f"Partition {partition} has no record at offset {offset:,}. It was deleted, compacted or lost."
    if offset < state.log_ends[partition] + state.hidden_count:
        return "This record is not due yet. Reading it early needs the ALTER_CONFIGS permission on the topic."
    return f"Partition {partition} has not reached offset {offset:,} yet."


async def _read_content(
    page: PageContext,
    topic: _Topic,
    data: bytes | None,
    item: Encoded | None,
    summary: Preview | None,
    requested_format: str,
) -> tuple[Preview | None, Content | None]:
    """Decode and format a key or value. Also return its preview, to which a failure is added."""
    decoded = b""
    if topic.decoder and item and summary and summary.schema_id and not summary.error:
        try:
            decoded = await topic.decoder.decode_for_display(item)
        except SchemaError as error:
            summary = summary._replace(error=format_error(error))
    key_type = summary.key_type if summary else ""
    return summary, await page.run_in_executor(lambda: format_content(data, requested_format, decoded, key_type))


def _describe_record(
    row: RecordRow, batch: BatchHeader, record: RecordView, *, key: Content | None, value: Content | None
) -> RecordDetail:
    try:
        headers = read_headers(record, MAX_HEADERS + 1)
    except InvalidBatch as error:
        headers, row = [], row._replace(error=f"The headers cannot be read: {error}.")
    if headers is None:
        headers, row = [], row._replace(error="The headers are too large to show.")
    return RecordDetail(
        row=row,
        batch=batch,
        is_append_time=batch.timestamp_type is TimestampType.LOG_APPEND_TIME,
        compression=CompressionType(batch.codec).name.lower(),
        key=key,
        value=value,
        headers=[
            (to_text(name, MAX_HEADER_BYTES), preview(value, MAX_HEADER_BYTES)) for name, value in headers[:MAX_HEADERS]
        ],
        has_more_headers=len(headers) > MAX_HEADERS,
        dead_letter_source=_find_dead_letter_source(dict(headers)),
    )


def _find_dead_letter_source(headers: Mapping[bytes, bytes | None]) -> DeadLetterSource | None:
    topic, partition, offset, group_id = (
        headers.get(name.encode()) or b"" for name in (TOPIC_HEADER, PARTITION_HEADER, OFFSET_HEADER, GROUP_HEADER)
    )
    if not re.fullmatch(rb"(?!\.\.? )[\w.-]{1,249} \d{1,10} \d{1,19}", b" ".join((topic, partition, offset))):
        return None
    return DeadLetterSource(topic.decode(), int(partition), int(offset), to_text(group_id, MAX_HEADER_BYTES))
