"""Follows the end of a topic by offsets. Each new record is either listed once or counted as skipped.

A poll scans backwards from the log end offsets to those of the previous poll. Whatever exceeds its limits is skipped.
The browser keeps the rows, so a response holds only the new ones and those whose marks have changed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NamedTuple

from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.web.console.client import QuotaExceeded
from odradek.broker.web.console.records.client import TopicClient
from odradek.broker.web.console.records.scan import (
    MAX_FETCH_BYTES,
    PAGE_SIZE,
    PREFETCH_PARTITIONS,
    FetchedBatch,
    OffsetRange,
    RecordRow,
    ScanState,
    iter_fetched_batches,
)

ROWS_PER_SECOND = 500
"""A poll lists this many records for each second since the previous poll."""
MAX_ROWS = 2_000
"""The limit for one poll, and the number of rows that the browser keeps."""
SCAN_TIME_S = 5.0
HEADER_TIME_S, HEADER_BYTES = 2.0, 32 << 20
"""The limits for counting the skipped records, and again for updating marks."""
_UNSETTLED_MARKS = frozenset(("open", "unstable", "pending"))


class Skipped(NamedTuple):
    """Records that were not listed."""

    record_count: int = 0
    is_exact: bool = True
    """If not, the count includes offsets that may hold a transaction marker or no record."""
    url: str = ""


class TailView(NamedTuple):
    """The result of one poll, apart from its new rows: the counts, and the rows whose marks have changed."""

    is_first: bool
    shown_count: int
    skipped: Skipped
    total_skipped: Skipped
    updated_rows: Sequence[RecordRow]
    rows_per_second: int = ROWS_PER_SECOND
    max_rows: int = MAX_ROWS


@dataclass
class Tail:
    """The position of a live tail. A poll updates a copy, so that it can be repeated if its response is lost."""

    has_restarted: bool = False
    """Whether this tail replaces one whose cursor had expired."""
    previous_cursor: str = ""
    polled_s: float | None = None
    partition_count: int = 0
    positions: Mapping[int, int] = field(default_factory=dict)
    """The next offset by partition."""
    unsettled_rows: Sequence[RecordRow] = ()
    """The listed rows whose marks will change, newest first."""
    shown_count: int = 0
    skipped: Skipped = field(default_factory=Skipped)
    skipped_ranges: Mapping[int, range] = field(default_factory=dict)
    """By partition, from the first to the last skipped offset."""
    unsearched_reason: str = ""

    async def poll(
        self,
        client: TopicClient,
        state: ScanState,
        scan: Callable[[ScanState], Awaitable[None]],
        link: Callable[[Mapping[int, range]], str],
        *,
        partition_count: int,
        includes_markers: bool,
    ) -> TailView:
        """List the new records in `state`, and advance past them.

        Args:
            state: A new backward scan of the whole log.
            scan: Advances a scan.
            link: Returns the URL of a list of the records in some ranges of offsets.

        Raises:
            QuotaExceeded: The user is throttled, and nothing could be read.
        """
        is_first = self.polled_s is None
        deleted_count = await self._limit_scan(state)
        updated_rows = await self._update_marks(client, state.delivery_watermarks)
        deadline_s = loop_time_s() + SCAN_TIME_S
        await scan(state)
        with suppress(QuotaExceeded):
            while not state.is_page_complete and loop_time_s() < deadline_s:
                await scan(state)

        positions, gaps = {**self.positions, **state.log_ends}, {}
        async for partition, remaining in sliced(state.ranges.items()):
            if partition in state.errors and remaining.end == positions[partition]:
                positions[partition] = remaining.start  # nothing was read, so the next poll tries again
            elif remaining.start < remaining.end and not is_first:
                gaps[partition] = range(remaining.start, remaining.end)
        skipped = await _count_records(client, gaps, includes_markers)
        if deleted_count:
            skipped = Skipped(skipped.record_count + deleted_count, is_exact=False)
        if skipped.record_count:
            skipped = skipped._replace(url=link(gaps))
            self._add_skipped(skipped, gaps, link)

        rows = state.list_rows()
        self.positions, self.partition_count = positions, partition_count
        self.unsettled_rows = [*filter(_is_unsettled, rows), *self.unsettled_rows][:MAX_ROWS]
        self.shown_count += len(rows)
        self.unsearched_reason = state.unsearched_reason = state.unsearched_reason or self.unsearched_reason
        return TailView(is_first, self.shown_count, skipped, self.skipped, updated_rows)

    def resume(self, cursor: str) -> Tail:
        """Return a copy for the next poll."""
        return replace(self, previous_cursor=cursor)

    async def _limit_scan(self, state: ScanState) -> int:
        """Restrict a scan to the new offsets. Return the number of those that have already been deleted."""
        now_s, deleted_count = loop_time_s(), 0
        if self.polled_s is not None:
            state.page_size = min(int(ROWS_PER_SECOND * max(now_s - self.polled_s, 1)), MAX_ROWS)
            state.finds_late_records = False
        self.polled_s = now_s
        starts = {}
        async for partition, end in sliced(state.log_ends.items()):
            log_start = state.ranges[partition].start if partition in state.ranges else end
            position = self.positions.get(partition, 0 if 0 < self.partition_count <= partition else None)
            start = max(log_start, end - PAGE_SIZE if position is None else position)
            deleted_count += 0 if position is None else start - position
            if start < end:
                starts[partition] = start
        window = 1 + 2 * state.page_size // max(len(starts), 1)
        state.ranges = {each: OffsetRange(start, state.log_ends[each], window) for each, start in starts.items()}
        state.offset_count = state.count_remaining_offsets(includes_failed=True)
        return deleted_count

    def _add_skipped(
        self, skipped: Skipped, gaps: Mapping[int, range], link: Callable[[Mapping[int, range]], str]
    ) -> None:
        earlier = self.skipped_ranges
        extended = {partition: range(earlier.get(partition, gap).start, gap.stop) for partition, gap in gaps.items()}
        self.skipped_ranges = {**earlier, **extended}
        self.skipped = Skipped(
            record_count=self.skipped.record_count + skipped.record_count,
            is_exact=self.skipped.is_exact and skipped.is_exact,
            url=link(self.skipped_ranges),
        )

    async def _update_marks(self, client: TopicClient, delivery_watermarks: Mapping[int, int]) -> list[RecordRow]:
        """Return the listed rows whose transaction has ended or that have become due, with their new marks."""
        rows = {(row.partition, row.offset): row for row in self.unsettled_rows}
        transactions = await client.find_open_transactions({partition for partition, _ in rows})
        ended: defaultdict[int, list[int]] = defaultdict(list)
        async for (partition, offset), row in sliced(sorted(rows.items())):
            if offset < delivery_watermarks.get(partition, 0):
                rows[partition, offset] = row._replace(marks=tuple(mark for mark in row.marks if mark != "pending"))
            if (first_offsets := transactions.get(partition)) is None:
                continue
            is_open = first_offsets.get(row.producer_id, offset + 1) <= offset
            is_held_back = min(first_offsets.values(), default=offset + 1) <= offset
            if ("open" in row.marks and not is_open) or ("unstable" in row.marks and not is_held_back):
                ended[partition].append(offset)
        async for partition, batch in _read_batches(client, ended):
            offsets, header = ended[partition], batch.header
            for offset in offsets[bisect_left(offsets, header.base_offset) : bisect_left(offsets, header.next_offset)]:
                row = rows[partition, offset]
                marks = [mark for mark in row.marks if mark not in ("open", "unstable", "committed")]
                if batch.is_aborted:
                    marks.append("aborted")
                else:
                    marks += ["committed"] * header.is_transactional + ["unstable"] * (not batch.is_stable)
                rows[partition, offset] = row._replace(marks=tuple(marks))
        updated = [new for old, new in zip(self.unsettled_rows, rows.values(), strict=False) if new.marks != old.marks]
        self.unsettled_rows = list(filter(_is_unsettled, rows.values()))
        return updated


def _is_unsettled(row: RecordRow) -> bool:
    return not _UNSETTLED_MARKS.isdisjoint(row.marks)


async def _count_records(client: TopicClient, ranges: Mapping[int, range], includes_markers: bool) -> Skipped:
    """Count the records in ranges of offsets from their batch headers. An offset that is not read counts as one."""
    count = uncertain_count = sum(map(len, ranges.values()))
    async for partition, batch in _read_batches(client, ranges):
        offsets, header = ranges[partition], batch.header
        overlap = len(range(max(offsets.start, header.base_offset), min(offsets.stop, header.next_offset)))
        if header.is_control and not includes_markers:
            count -= overlap
        if header.record_count == header.next_offset - header.base_offset:  # not compacted
            uncertain_count -= overlap
    return Skipped(count, is_exact=not uncertain_count)


async def _read_batches(
    client: TopicClient, offsets: Mapping[int, Sequence[int]]
) -> AsyncIterator[tuple[int, FetchedBatch]]:
    """Yield the batches at the sorted `offsets` of each partition, as far as the limits and errors allow."""
    positions = {partition: wanted[0] for partition, wanted in offsets.items()}
    deadline_s, size_bytes = loop_time_s() + HEADER_TIME_S, 0
    while positions and size_bytes < HEADER_BYTES and loop_time_s() < deadline_s:
        chunk = {partition: positions.pop(partition) for partition in list(islice(positions, PREFETCH_PARTITIONS))}
        for partition, result in (await client.fetch_many(chunk, MAX_FETCH_BYTES // min(len(chunk), 4))).items():
            end = -1
            async for batch in sliced(iter_fetched_batches(result)):
                size_bytes += batch.header.size_bytes
                end = batch.header.next_offset
                yield partition, batch
            if chunk[partition] < end <= offsets[partition][-1]:
                positions[partition] = offsets[partition][bisect_left(offsets[partition], end)]
