"""Finds a page of records in several partitions, in bounded steps that a later request can continue.

A page holds the first records, in the order of a merge by timestamp that keeps each partition in offset order. Each
step fetches from the partition that is furthest behind in that order, until no partition can improve the page. A log is
read backwards in windows whose size adapts to the record size.

In the merge, a record has the latest timestamp that its partition had reached. A late record, whose own timestamp is
older, therefore stays among its neighbors instead of moving all earlier records to a later page.

Batches are searched on the event loop in very short time slices. A thread would compete for the GIL, which costs the
loop a switch interval after each of its system calls. Only large batches are decompressed in a thread, which releases
the GIL.

Records with a schema id need the registry and a schema process. They are copied out of their batches and decoded
together after the decode lock is released, so that a slow schema or registry does not delay other scans.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from heapq import heapify, heappop, heappush, nsmallest
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.slicing import SLICE_NS, sliced
from odradek.broker.runtime.threads import current_threads
from odradek.broker.schemas.formats.framing import Encoded
from odradek.broker.web.console.client import QuotaExceeded
from odradek.broker.web.console.records.client import PartitionUnavailable, TopicClient
from odradek.broker.web.console.records.content import (
    MAX_PREVIEW_BYTES,
    Preview,
    is_cheap_to_parse,
    preview_content,
    preview_key,
    to_text,
)
from odradek.broker.web.console.records.decoding import RecordDecoder, find_schemas
from odradek.broker.web.console.records.matching import ASSUMED_MATCH, NOT_DECODED, Decoded, preview_columns
from odradek.broker.web.console.records.query import RecordFilter
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import PartitionData
from odradek.protocol.messages.list_offsets import EARLIEST, EARLIEST_LOCAL, MAX_TIMESTAMP
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, TimestampType, has_valid_crc, iter_batches
from odradek.protocol.records.compression import decompress
from odradek.protocol.records.control import AbortedBatchTracker, ControlRecordType, parse_control_type
from odradek.protocol.records.errors import CorruptBatch, InlineLimitExceeded, RecordsError
from odradek.protocol.records.schema_id import ID_BYTES, guess_schema_id
from odradek.protocol.records.view import RecordView, view_records

PAGE_SIZE = 50
REQUEST_TIME_S = 1.0
REQUEST_BYTES = 256 << 20
"""A request starts no further fetch after this time, or after fetching and decompressing this much."""
BATCH_TIME_S = 5.0
"""A batch that takes longer to search is reported as unreadable."""
MIN_TIME_SLICE_S, MAX_TIME_SLICE_S = 0.00005, SLICE_NS / 1e9
BUSY_TIME_SLICE_RATIO = 0.25
"""On a busy broker, a time slice lasts this fraction of the time that other work took since the previous time slice.

A list without a filter is short work, and always uses the longest time slice.
"""
MIN_FETCH_BYTES, MAX_FETCH_BYTES = 32 << 10, 128 << 10
"""Receiving a response is not sliced. At 512 KiB, it more than doubled the produce p99 in the console benchmark."""
PREFETCH_PARTITIONS = 32
"""A list without a filter needs little from each partition, so its first fetches are combined."""
FIND_CHUNK_BYTES = 64 << 10
MAX_INLINE_INPUT_BYTES, MAX_INLINE_OUTPUT_BYTES = 16 << 10, 128 << 10
MAX_DECOMPRESSED_BYTES = 15 << 20
"""As large as a stored batch may be. It also bounds a download, which is copied on the event loop."""
MAX_CANDIDATE_WEIGHT = 2 << 20
"""A step ends with the record that exceeds this. A record weighs its size, but at least one of the following."""
MATCH_WEIGHT, POSSIBLE_MATCH_WEIGHT = MAX_CANDIDATE_WEIGHT // PAGE_SIZE, 400
MAX_EMPTY_FETCHES = 3
EMPTY_FETCH_BACKOFF_S = 0.02
LATE_MS, SEARCH_LATE_MS = 1_000, 60_000
"""A fetch that goes back further in time is checked for late records.

The check costs more than a fetch, so a search also requires twice the step of its previous fetch.
"""
_BEFORE_ALL_TIMES = -(2**65)
_RANK = attrgetter("rank")
_MARK_BY_CONTROL_TYPE: dict[int, str] = {ControlRecordType.COMMIT: "commit", ControlRecordType.ABORT: "abort"}

OnRecord = Callable[[int, BatchHeader, RecordView], None]
Rank = tuple[int, int, int]
"""The sort key of a record: (time, partition, offset). Time and offset are negated when reading backwards."""


class RecordRow(NamedTuple):
    """A record in a list, or a range of offsets that could not be read."""

    partition: int
    offset: int
    timestamp: int | None = None
    key: Preview | None = None
    value: Preview | None = None
    producer_id: int = -1
    marks: tuple[str, ...] = ()
    """Keys of MARKS in record_macros.html."""
    error: str = ""
    cells: tuple[str, ...] = ()
    """The chosen columns. Empty if the value is null or too large to parse."""


class Match(NamedTuple):
    """A row, with its sort key and the offset that follows it in the log."""

    rank: Rank
    row: RecordRow
    next_offset: int


class OffsetRange(NamedTuple):
    """The offsets of a partition that remain to be read."""

    start: int
    end: int
    window: int
    """The number of offsets that the next backward fetch covers."""
    time_rank: int = _BEFORE_ALL_TIMES
    """No remaining record ranks before this time."""
    fetch_bytes: int = MIN_FETCH_BYTES
    empty_fetches: int = 0


@dataclass
class ScanState:
    """The progress of a scan. It holds nothing that belongs to one HTTP request."""

    is_backward: bool
    ranges: dict[int, OffsetRange] = field(default_factory=dict)
    log_ends: dict[int, int] = field(default_factory=dict)
    """The end offsets when the scan began."""
    delivery_watermarks: dict[int, int] = field(default_factory=dict)
    """By partition; empty unless the scan includes records that are not yet due."""
    hidden_count: int = 0
    """The offsets that are left out because they are not yet due."""
    errors: dict[int, str] = field(default_factory=dict)
    """The partitions that were given up, with the reason."""
    offset_count: int = 0
    """The initial size of all ranges."""
    matches: list[Match] = field(default_factory=list)
    """The best candidates for the page, in order."""
    is_page_complete: bool = False
    is_gap: bool = False
    """Whether the ranges are those that a live tail has skipped."""
    horizon_ms: int = 2**63 - 1
    """Later timestamps are in the future, and do not affect the order of other records."""
    finds_late_records: bool = False
    """Whether a backward scan looks up the timestamps before the batches that it has fetched."""
    unsearched_reason: str = ""
    """Why the search may have missed records whose contents it could not decode."""
    registry_error: str = ""
    """Why the registry is unavailable. The remaining requests for this page do not wait for it again."""
    page_size: int = PAGE_SIZE
    includes_aborted: bool = True
    includes_unstable: bool = True
    """Whether to include the records at and after an open transaction."""

    def list_rows(self) -> tuple[RecordRow, ...]:
        """Return the rows of the page."""
        return tuple(match.row for match in self.matches)

    def count_remaining_offsets(self, *, includes_failed: bool) -> int:
        """Return the number of offsets that neither this nor an earlier page has covered."""
        return sum(
            max(remaining.end - remaining.start, 0)
            for partition, remaining in self.ranges.items()
            if includes_failed or partition not in self.errors
        )

    def resume(self) -> ScanState:
        """Return a copy that continues this page, or begins the next one if this one is complete."""
        matches = [] if self.is_page_complete else list(self.matches)
        ranges, errors = dict(self.ranges), dict(self.errors)
        state = replace(self, ranges=ranges, errors=errors, matches=matches, is_page_complete=False)
        return replace(state, unsearched_reason="", registry_error="") if self.is_page_complete else state


class FetchedBatch(NamedTuple):
    """A batch at `position` in the `data` of a fetch response."""

    data: bytes
    position: int
    header: BatchHeader
    is_aborted: bool
    is_stable: bool
    reached_ms: int = _BEFORE_ALL_TIMES
    """The latest known timestamp before the batch."""


class _Candidates(NamedTuple):
    """The records of a batch that match, or that may match once they are decoded, in reading order."""

    batch: FetchedBatch
    records: Sequence[RecordView] = ()
    weight: int = 0
    needs_decoding: bool = False
    is_partial: bool = False
    """Whether the rest of the batch, after the last of the records, remains to be read."""
    error: str = ""


class RecordScanner:
    """Advances a scan during one HTTP request.

    Args:
        state: Updated in place.
        includes_markers: Whether to list control records.
        run_in_executor: Runs the decompression of large batches.
        decode_lock: Shared by all scans, so that neither their time slices nor their decompressed batches add up.
        decoder: None if the broker has no schema registry.
        on_record: Called with the partition and batch of each record that becomes a candidate for the page.
    """

    def __init__(
        self,
        state: ScanState,
        client: TopicClient,
        record_filter: RecordFilter,
        *,
        includes_markers: bool,
        run_in_executor: RunInExecutor,
        decode_lock: asyncio.Lock,
        decoder: RecordDecoder | None = None,
        on_record: OnRecord | None = None,
    ) -> None:
        self._state = state
        self._ranges = state.ranges
        self._client = client
        self._filter = record_filter
        self._includes_markers = includes_markers
        self._run_in_executor = run_in_executor
        self._decode_lock = decode_lock
        self._decoder = decoder
        self._needles = record_filter.content.find_needles(decodes_schemas=decoder is not None)
        self._plain_needles = record_filter.content.find_needles(decodes_schemas=False)
        self._on_record = on_record
        self._now_s = current_threads.get().monotonic_s
        self._min_time_slice_s = MIN_TIME_SLICE_S if record_filter.is_search else MAX_TIME_SLICE_S
        self._sign = -1 if state.is_backward else 1
        self._deadline_s = self._time_slice_end_s = 0.0
        self._bytes_read = 0
        self._match_weight = MATCH_WEIGHT * PAGE_SIZE // max(state.page_size, PAGE_SIZE)
        self._spans_ms: dict[int, int] = {}  # by partition, how far the previous fetch went back
        self._newest_offsets: dict[int, int] | None = None
        self._reached: dict[int, tuple[int, int]] = {}  # by partition, a timestamp and the offset that reached it

    async def run(self) -> None:
        """Scan until the page is complete or the limits of one request are reached. Each call makes some progress.

        Raises:
            QuotaExceeded: The user is throttled, and nothing could be read.
        """
        state = self._state
        self._deadline_s, self._bytes_read = self._now_s() + REQUEST_TIME_S, 0
        queue = [self._next_rank(partition) async for partition in sliced(self._ranges) if self._is_needed(partition)]
        heapify(queue)
        unread = set() if self._filter.is_search else {partition for _, partition, _ in queue}
        while queue and self._fits_page(queue[0]):
            if queue[0][1] in unread and len(unread) > 1:
                upcoming = [partition for _, partition, _ in nsmallest(PREFETCH_PARTITIONS, queue)]
                offsets = {partition: self._fetch_offset(partition) for partition in upcoming if partition in unread}
                await self._client.prefetch(offsets, MIN_FETCH_BYTES)
                unread.difference_update(offsets)
            partition = queue[0][1]
            try:
                await self._read(partition)
            except PartitionUnavailable as error:
                state.errors[partition] = str(error)
            except QuotaExceeded:
                if not self._bytes_read:
                    raise
                break
            heappop(queue)
            if self._is_needed(partition):
                heappush(queue, self._next_rank(partition))
            if self._is_exhausted():
                break
        state.is_page_complete = not (queue and self._fits_page(queue[0]))
        if self._filter.has_skipped_values:
            state.unsearched_reason = "a value is too large for this filter"
        await self._mark_open_transactions()

    def _is_exhausted(self) -> bool:
        if self._decoder is not None and self._decoder.is_exhausted:
            return True
        return self._now_s() >= self._deadline_s or self._bytes_read >= REQUEST_BYTES

    async def _maybe_yield(self) -> None:
        """Like `TimeSlice.maybe_yield`, whose whole millisecond would multiply produce latency during a search."""
        if (paused_s := self._now_s()) < self._time_slice_end_s:
            return
        await asyncio.sleep(0)
        now_s = self._now_s()
        self._time_slice_end_s = now_s + min(
            max(BUSY_TIME_SLICE_RATIO * (now_s - paused_s), self._min_time_slice_s), MAX_TIME_SLICE_S
        )

    # --- the page and the remaining ranges

    def _next_rank(self, partition: int) -> Rank:
        remaining = self._ranges[partition]
        return remaining.time_rank, partition, 1 - remaining.end if self._state.is_backward else remaining.start

    def _fits_page(self, rank: Rank) -> bool:
        matches = self._state.matches
        return len(matches) < self._state.page_size or rank < matches[-1].rank

    def _is_needed(self, partition: int) -> bool:
        """Return whether a partition may still have a record for this page."""
        remaining = self._ranges[partition]
        is_readable = remaining.start < remaining.end and partition not in self._state.errors
        return is_readable and self._fits_page(self._next_rank(partition))

    def _update(self, partition: int, **changes: int) -> None:
        self._ranges[partition] = self._ranges[partition]._replace(**changes)

    def _advance(self, partition: int, start: int, end: int, time_rank: int, matches: Sequence[Match] = ()) -> None:
        """Mark offsets as read and add their matches. Matches that drop off the page become unread again."""
        remaining, page, is_backward = self._ranges[partition], self._state.matches, self._state.is_backward
        if is_backward:
            self._update(partition, end=min(start, remaining.end), time_rank=time_rank)
        else:
            self._update(partition, start=max(end, remaining.start), time_rank=time_rank)
        for match in matches:
            insort(page, match, key=_RANK)
        while len(page) > self._state.page_size:
            rank, row, next_offset = page.pop()
            bound = {"end": next_offset} if is_backward else {"start": row.offset}
            self._update(row.partition, time_rank=rank[0], **bound)

    def _skip_unreadable(self, partition: int, start: int, end: int, reason: str) -> None:
        remaining = self._ranges[partition]
        start = max(start, remaining.start)
        end = max(min(end, remaining.end), start + 1)
        offsets = f"Offsets {start:,} to {end - 1:,}" if end - start > 1 else f"Offset {start:,}"
        row = RecordRow(partition, start, error=f"{offsets} cannot be read: {reason}.")
        match = Match((remaining.time_rank, partition, self._sign * start), row, end)
        self._advance(partition, start, end, remaining.time_rank, [match])

    # --- fetching

    def _fetch_offset(self, partition: int) -> int:
        remaining = self._ranges[partition]
        return max(remaining.start, remaining.end - remaining.window) if self._state.is_backward else remaining.start

    async def _read(self, partition: int) -> None:
        """Fetch once from a partition, and update its range and the page."""
        remaining, offset = self._ranges[partition], self._fetch_offset(partition)
        await self._maybe_yield()
        result = await self._client.fetch(partition, offset, remaining.fetch_bytes)
        if result is None:
            return
        if result.error_code == ErrorCode.OFFSET_OUT_OF_RANGE:
            log_start_offset = await self._client.get_offset(partition, EARLIEST)
            if log_start_offset <= offset:
                raise PartitionUnavailable(ErrorCode.OFFSET_OUT_OF_RANGE.name)
            self._update(partition, start=log_start_offset)
        elif result.error_code == ErrorCode.CORRUPT_MESSAGE and result.high_watermark > offset:
            lost = range(result.log_start_offset, result.high_watermark)
            if self._state.is_backward and lost.stop < remaining.end:
                self._update(partition, window=remaining.end - lost.stop)
            elif not self._state.is_backward and lost.start >= remaining.end:
                self._update(partition, start=remaining.end)
            else:
                self._skip_unreadable(partition, min(lost.start, remaining.end - 1), lost.stop, "the log is damaged")
        elif result.error_code:
            raise PartitionUnavailable(ErrorCode.for_code(result.error_code).name)
        elif result.high_watermark < remaining.end:
            self._update(partition, end=result.high_watermark)
            self._state.log_ends = self._state.log_ends | {partition: result.high_watermark}
        elif result.records:
            self._update(partition, fetch_bytes=min(4 * remaining.fetch_bytes, MAX_FETCH_BYTES), empty_fetches=0)
            reached_ms = _BEFORE_ALL_TIMES
            if self._state.finds_late_records and (first := next(iter_fetched_batches(result), None)):
                with suppress(PartitionUnavailable):
                    reached_ms = await self._find_reached_time(partition, first.header)
            async with self._decode_lock:
                deferred = await self._read_batches(partition, offset, result, reached_ms)
            if deferred:
                await self._decode_and_add(partition, deferred)
        else:
            await self._handle_empty_fetch(partition, offset)

    async def _find_reached_time(self, partition: int, header: BatchHeader) -> int:
        """Return the latest timestamp before a batch if it is much later than the batch's first one."""
        reached_ms, offset = self._reached.get(partition, (0, header.base_offset))
        if offset < header.base_offset:
            return reached_ms
        high_ms = min(-self._ranges[partition].time_rank, self._state.horizon_ms)
        first_ms = _get_first_timestamp(header)
        low_ms = first_ms + LATE_MS
        if self._filter.is_search:
            low_ms = first_ms + max(SEARCH_LATE_MS, 2 * self._spans_ms.get(partition, 0))
            is_first_fetch = self._ranges[partition].time_rank == _BEFORE_ALL_TIMES
            self._spans_ms[partition] = 0 if is_first_fetch else high_ms - first_ms
        if not 0 <= low_ms < high_ms or header.base_offset == 0:
            return _BEFORE_ALL_TIMES
        if self._newest_offsets is None:  # saves a lookup for each idle partition
            many = self._ranges if len(self._ranges) > PREFETCH_PARTITIONS else ()
            self._newest_offsets = await self._client.list_offsets(many, MAX_TIMESTAMP, {})
        if (
            header.max_timestamp < low_ms
            and header.base_offset <= self._newest_offsets.get(partition, -1) < header.next_offset
        ):
            return _BEFORE_ALL_TIMES

        async def is_reached(time_ms: int) -> bool:
            offset = await self._client.get_offset(partition, time_ms)
            if is_earlier := 0 <= offset < header.base_offset:
                self._reached[partition] = time_ms, offset
            return is_earlier

        if not await is_reached(low_ms):
            return _BEFORE_ALL_TIMES
        self._spans_ms.pop(partition, None)
        if await is_reached(self._state.horizon_ms):  # a future timestamp conceals the others from lookups
            self._reached[partition] = _BEFORE_ALL_TIMES, self._reached[partition][1]
            return _BEFORE_ALL_TIMES
        while low_ms < high_ms:
            middle_ms = (low_ms + high_ms + 1) // 2
            low_ms, high_ms = (middle_ms, high_ms) if await is_reached(middle_ms) else (low_ms, middle_ms - 1)
        return low_ms

    async def _handle_empty_fetch(self, partition: int, offset: int) -> None:
        """Wait for a download from the remote tier. In the local log, the rest is damaged or the disk is stalled."""
        remaining = self._ranges[partition]
        is_local = offset >= await self._client.get_offset(partition, EARLIEST_LOCAL)
        if remaining.empty_fetches + is_local < MAX_EMPTY_FETCHES:
            self._update(partition, empty_fetches=remaining.empty_fetches + is_local)
            await asyncio.sleep(EMPTY_FETCH_BACKOFF_S)
        else:
            self._update(partition, empty_fetches=0, window=4 * remaining.window)
            self._skip_unreadable(partition, offset, remaining.end, "the log is damaged or its disk is not responding")

    async def _read_batches(
        self, partition: int, offset: int, result: PartitionData, reached_ms: int
    ) -> list[_Candidates]:
        """Search the fetched batches. Return the candidates from the first batch that needs decoding onwards."""
        await self._maybe_yield()
        remaining, is_backward = self._ranges[partition], self._state.is_backward
        batches, end = await self._list_batches(result, remaining.end, reached_ms)
        if end <= offset:
            raise PartitionUnavailable(f"the batch header at offset {offset:,} is corrupt")
        if is_backward and end < remaining.end:  # the window was too large, or it spans two segments
            missed = remaining.end - end
            self._update(partition, window=min(missed, max(missed // 2, (end - offset) * 3 // 4, 1)))
            return []
        start = min(offset, batches[0].header.base_offset) if batches else offset
        used_bytes = batches[-1].position + batches[-1].header.size_bytes if batches else 1
        self._update(partition, window=1 + int((end - start) * min(4, 0.8 * remaining.fetch_bytes / used_bytes)))
        deferred: list[_Candidates] = []
        weight = 0
        for batch in reversed(batches) if is_backward else batches:
            header = batch.header
            if is_backward and not deferred:
                time_rank = max(
                    self._ranges[partition].time_rank, self._rank_time(header.max_timestamp, batch.reached_ms)
                )
                if not self._fits_page((time_rank, partition, -header.last_offset)):
                    self._advance(partition, header.next_offset, header.next_offset, time_rank)
                    return []
            try:
                found = await self._find_candidates(batch, self._ranges[partition])
            except RecordsError as error:
                found = _Candidates(batch, error=str(error))
            if deferred or found.needs_decoding:
                found = found._replace(records=[copy_record(record) async for record in sliced(found.records)])
                deferred.append(found)
                weight += found.weight
            else:
                await self._add_matches(partition, found, {})
            is_full = found.is_partial or weight > MAX_CANDIDATE_WEIGHT
            del found  # frees the decompressed batch before the next one is read
            if is_full or not self._is_needed(partition) or self._is_exhausted():
                return deferred
        if not deferred:
            self._advance(partition, start, end, self._ranges[partition].time_rank)
        return deferred

    async def _decode_and_add(self, partition: int, deferred: Sequence[_Candidates]) -> None:
        assert self._decoder is not None
        items = (item for found in deferred for record in found.records for item in find_schemas(record))
        self._decoder.registry_error = self._state.registry_error
        decoded = await self._decoder.decode(items, self._filter.content)
        self._state.registry_error = self._decoder.registry_error
        async with self._decode_lock:
            for found in deferred:
                await self._maybe_yield()
                await self._add_matches(partition, found, decoded)
                if not self._is_needed(partition):
                    return

    async def _list_batches(
        self, result: PartitionData, end_offset: int, reached_ms: int
    ) -> tuple[list[FetchedBatch], int]:
        """Return the fetched batches that begin below `end_offset`, and the offset up to which they are complete."""
        assert isinstance(result.records, bytes | bytearray | memoryview)
        self._bytes_read += len(result.records)
        batches: list[FetchedBatch] = []
        end = -1
        for batch in iter_fetched_batches(result):
            await self._maybe_yield()
            if batch.header.base_offset >= end_offset:
                return batches, end_offset
            batches.append(batch._replace(reached_ms=reached_ms))
            end, reached_ms = batch.header.next_offset, self._reach(reached_ms, batch.header.max_timestamp)
        return batches, min(end, end_offset)

    def _reach(self, reached_ms: int, timestamp: int) -> int:
        return timestamp if reached_ms < timestamp <= self._state.horizon_ms else reached_ms

    def _rank_time(self, timestamp: int, reached_ms: int) -> int:
        return -max(timestamp, reached_ms) if self._state.is_backward else self._reach(reached_ms, timestamp)

    # --- searching one batch

    async def _add_matches(self, partition: int, found: _Candidates, decoded: Mapping[Encoded | None, Decoded]) -> None:
        """Add the candidates that match to the page, and mark their part of the batch as read."""
        header, time_rank = found.batch.header, self._ranges[partition].time_rank
        batch_rank = self._rank_time(header.max_timestamp, found.batch.reached_ms)
        reached_ms = self._reach(found.batch.reached_ms, _get_first_timestamp(header))
        reached_times = [reached_ms] * len(found.records)
        if self._state.is_backward:
            time_rank = max(time_rank, batch_rank)
            timestamps = [_get_timestamp(header, record) async for record in sliced(reversed(found.records))]
            reached_times = list(accumulate(timestamps, self._reach, initial=reached_ms))[:0:-1]
        matches: list[Match] = []
        error, key, value = found.error, NOT_DECODED, NOT_DECODED
        try:
            for record, reached_ms in zip(found.records, reached_times, strict=True):
                await self._maybe_yield()
                if found.needs_decoding:
                    key, value = (decoded.get(item, NOT_DECODED) for item in find_schemas(record))
                    if key.error and _may_be_long(record.key() or b"") and not self._state.registry_error:
                        key = NOT_DECODED
                    if not self._filter.matches(record, key, value):
                        self._report_unsearched(record, key, value)
                        continue
                row = self._build_row(partition, found.batch, record, key, value)
                time_rank = max(time_rank, self._rank_time(row.timestamp or 0, reached_ms))
                matches.append(Match((time_rank, partition, self._sign * row.offset), row, row.offset + 1))
                if len(matches) > self._state.page_size or not self._fits_page(matches[-1].rank):
                    break  # this match drops off the page, which shows where the next page begins
                if self._on_record is not None:
                    self._on_record(partition, header, record)
        except RecordsError as failure:
            error = str(failure)
        if error:
            self._skip_unreadable(partition, header.base_offset, header.next_offset, error)
        elif found.is_partial:
            offset = header.base_offset + found.records[-1].offset_delta
            self._advance(partition, offset, offset + 1, time_rank, matches)
        else:
            time_rank = max(time_rank, batch_rank)
            self._advance(partition, header.base_offset, header.next_offset, time_rank, matches)

    def _report_unsearched(self, record: RecordView, key: Decoded, value: Decoded) -> None:
        """Keep the first decoding error without which a record might have matched."""
        if self._state.unsearched_reason or not (key.error or value.error):
            return
        if self._filter.matches(record, ASSUMED_MATCH if key.error else key, ASSUMED_MATCH if value.error else value):
            self._state.unsearched_reason = value.error or key.error

    async def _find_candidates(self, batch: FetchedBatch, remaining: OffsetRange) -> _Candidates:
        """Return a batch's first candidates in reading order, or raise RecordsError."""
        data, position, header = batch.data, batch.position, batch.header
        await self._maybe_yield()
        if not has_valid_crc(data, position, header):
            raise CorruptBatch("the batch has a wrong CRC")
        if header.record_count <= 0 or (header.is_control and not self._includes_markers):
            return _Candidates(batch)
        if batch.is_aborted and not self._state.includes_aborted:
            return _Candidates(batch)
        if not (batch.is_stable or self._state.includes_unstable):
            self._state.unsearched_reason = "a transaction is open"
            return _Candidates(batch)
        start, end = position + HEADER_SIZE, position + header.size_bytes
        if header.codec:
            data = await self._decompress(header.codec, memoryview(data)[start:end])
            start, end = 0, len(data)
        if (searched_end := await self._find_needle_chunk(data, start, end)) is None:
            return _Candidates(batch)
        found: deque[RecordView] = deque()
        weights: deque[int] = deque()
        weight, needs_decoding, is_partial = 0, False, False
        key = value = NOT_DECODED
        finds_schemas = self._decoder is not None and not header.is_control
        deadline_s = self._now_s() + BATCH_TIME_S
        irrelevant_end = searched_end  # a record that ends by this position can match only once it is decoded
        for record in view_records(data, header.record_count, start, end):
            offset = header.base_offset + record.offset_delta
            if offset >= remaining.end:
                break
            if weight > MAX_CANDIDATE_WEIGHT and not self._state.is_backward:
                is_partial = True
                break
            if self._plain_needles is not None and record.start >= searched_end:
                searched_end = min(record.start + FIND_CHUNK_BYTES, end)
                if not self._plain_needles.occur_in(data, record.start, searched_end):
                    irrelevant_end = searched_end
            if finds_schemas and offset >= remaining.start:
                key_item, value_item = find_schemas(record)
                key, value = ASSUMED_MATCH if key_item else NOT_DECODED, ASSUMED_MATCH if value_item else NOT_DECODED
            has_schema = key is ASSUMED_MATCH or value is ASSUMED_MATCH
            if (
                offset >= remaining.start
                and (has_schema or (record.end > irrelevant_end and self._may_match(record)))
                and self._filter.matches(record, key, value)
            ):
                needs_decoding |= has_schema
                min_weight = POSSIBLE_MATCH_WEIGHT if has_schema and self._filter.is_search else self._match_weight
                found.append(record)
                weights.append(max(record.body_size, min_weight))
                weight += weights[-1]
                while self._state.is_backward and weight - weights[0] > MAX_CANDIDATE_WEIGHT:
                    found.popleft()
                    weight -= weights.popleft()
                    is_partial = True
            if self._now_s() >= self._time_slice_end_s:
                if self._now_s() >= deadline_s:
                    raise RecordsError(f"the batch of {header.record_count:,} records takes too long to decode")
                await self._maybe_yield()
        if self._state.is_backward:
            found.reverse()
        return _Candidates(batch, found, weight, needs_decoding=needs_decoding, is_partial=is_partial)

    async def _decompress(self, codec: int, payload: memoryview) -> bytes:
        data = None
        if len(payload) <= MAX_INLINE_INPUT_BYTES:
            with suppress(InlineLimitExceeded):
                data = decompress(codec, payload, max_size=MAX_INLINE_OUTPUT_BYTES, inline=True)
        if data is None:
            data = await self._run_in_executor(lambda: decompress(codec, payload, max_size=MAX_DECOMPRESSED_BYTES))
        self._bytes_read += len(data)
        return data

    async def _find_needle_chunk(self, data: bytes, start: int, end: int) -> int | None:
        """Return the start of the first chunk that may have a match, or None."""
        for position in range(start, end, FIND_CHUNK_BYTES):
            await self._maybe_yield()
            if self._needles is None or self._needles.occur_in(data, position, min(position + FIND_CHUNK_BYTES, end)):
                return position
        return None

    def _may_match(self, record: RecordView) -> bool:
        """Return False if a record without a schema cannot match. A large one is not searched twice."""
        needles = self._plain_needles if record.body_size <= FIND_CHUNK_BYTES else None
        return needles is None or needles.occur_in(record.data, record.start, record.end)

    def _build_row(
        self, partition: int, batch: FetchedBatch, record: RecordView, decoded_key: Decoded, decoded_value: Decoded
    ) -> RecordRow:
        header, key, value = batch.header, record.key(), record.value()
        offset = header.base_offset + record.offset_delta
        timestamp = _get_timestamp(header, record)
        if header.is_control:
            mark = _MARK_BY_CONTROL_TYPE.get(parse_control_type(key), "control")
            return RecordRow(partition, offset, timestamp, producer_id=header.producer_id, marks=(mark,))
        cells = decoded_value.cells
        if value and not decoded_value.preview and is_cheap_to_parse(value):
            cells = preview_columns(self._filter.content, value)
        conditions = {
            "tombstone": value is None,
            "aborted": batch.is_aborted,
            "unstable": not (batch.is_stable or batch.is_aborted),
            "pending": offset >= self._state.delivery_watermarks.get(partition, offset + 1),
        }
        return RecordRow(
            partition=partition,
            offset=offset,
            timestamp=timestamp,
            key=_build_preview(key, decoded_key, is_key=True),
            value=_build_preview(value, decoded_value, is_key=False),
            cells=cells,
            producer_id=header.producer_id,
            marks=tuple(mark for mark, is_set in conditions.items() if is_set),
        )

    async def _mark_open_transactions(self) -> None:
        """Among the records above the last stable offset, tell those of open transactions from those that wait."""
        matches = self._state.matches
        partitions = {match.row.partition for match in matches if "unstable" in match.row.marks}
        transactions = await self._client.find_open_transactions(partitions) if partitions else {}
        async for index, (rank, row, next_offset) in sliced(enumerate(matches)):
            if row.offset >= transactions.get(row.partition, {}).get(row.producer_id, next_offset):
                marks = tuple("open" if mark == "unstable" else mark for mark in row.marks)
                matches[index] = Match(rank, row._replace(marks=marks), next_offset)


def iter_fetched_batches(result: PartitionData) -> Iterator[FetchedBatch]:
    """Yield the batches of a result that has records. A corrupt one ends the list; the next fetch starts there."""
    assert isinstance(result.records, bytes | bytearray | memoryview)
    data = bytes(result.records)
    tracker = AbortedBatchTracker((txn.producer_id, txn.first_offset) for txn in result.aborted_transactions or ())
    with suppress(RecordsError):
        for position, header in iter_batches(data):
            is_aborted = tracker.is_aborted(data, position, header)
            yield FetchedBatch(data, position, header, is_aborted, header.base_offset < result.last_stable_offset)


def _get_timestamp(header: BatchHeader, record: RecordView) -> int:
    is_append_time = header.timestamp_type is TimestampType.LOG_APPEND_TIME
    return header.max_timestamp if is_append_time else header.base_timestamp + record.timestamp_delta


def _get_first_timestamp(header: BatchHeader) -> int:
    """The base timestamp of a compacted batch may be its delete horizon, which is later than its records."""
    is_append_time = header.timestamp_type is TimestampType.LOG_APPEND_TIME
    return header.max_timestamp if is_append_time else min(header.base_timestamp, header.max_timestamp)


def copy_record(record: RecordView) -> RecordView:
    """Return a view that does not keep the decompressed batch in memory."""
    data = record.data[record.start : record.end]
    return RecordView(data, 0, len(data))


def _may_be_long(key: bytes) -> bool:
    """Return whether a key may be a 64-bit integer. Those from 2^24 upwards begin like a schema id."""
    return len(key) == 8 and key[0] == 0


def _build_preview(data: bytes | None, decoded: Decoded, *, is_key: bool) -> Preview | None:
    if data is None or decoded.preview:
        return decoded.preview
    schema_id = decoded.schema_id or guess_schema_id(data)
    if schema_id is None:
        return preview_key(data) if is_key else preview_content(data)
    start = 0 if is_key or decoded.error else ID_BYTES  # a key's text must work as a filter
    text = to_text(data[start : start + MAX_PREVIEW_BYTES + 1], MAX_PREVIEW_BYTES)
    return Preview(text, len(data), schema_id, error=decoded.error)
