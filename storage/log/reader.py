"""The read path: resolving an offset range to a file region, and finding aborted transactions.

A small cache maps the offset at which a read ended to its segment and file position, so a sequential consumer's next
read needs no index lookup. The cache is cleared when the log is truncated or segments are removed. It grows with each
miss, so that thousands of partitions with one consumer each need little memory.
"""

from __future__ import annotations

from typing import Final

from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.errors import CheckPending, LogClosed, OffsetOutOfRange, RecordsLost
from odradek.storage.log.integrity import ensure_trusted
from odradek.storage.log.state import LogState
from odradek.storage.segment.local_log import MAX_POSITION_CACHE_SIZE
from odradek.storage.segment.log_file import MIN_LEGACY_SIZE, intact_span
from odradek.storage.segment.region import Region
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.txn_index import AbortedTxn


class FetchDataInfo:
    """Complete batches from one segment. An empty result has region None and size 0.

    The caller must release the region. `is_size_limited` is True if the result is not empty and the segment has more
    readable bytes than the size limit.
    """

    __slots__ = ("is_size_limited", "region", "segment_base_offset", "size")

    def __init__(self, region: Region | None, size: int, segment_base_offset: int, is_size_limited: bool) -> None:
        self.region = region
        self.size = size
        self.segment_base_offset = segment_base_offset
        self.is_size_limited = is_size_limited


EMPTY_FETCH_DATA: Final = FetchDataInfo(None, 0, -1, False)
OFFSET_GAP: Final = FetchDataInfo(None, 0, -1, False)
"""The result if no batch has any of the requested offsets, for example because the last batches are damaged."""


class LogReader:
    """The read path of one log."""

    __slots__ = ("_cached_end_offset", "_position_cache", "_state")

    def __init__(self, state: LogState) -> None:
        self._state = state
        self._position_cache = state.position_cache
        self._cached_end_offset = -1  # lets repeated reads at the end of an idle log skip the cache update

    def read(
        self, start_offset: int, *, max_bytes: int, max_offset: int, min_one_batch: bool, stops_at_loss: bool
    ) -> FetchDataInfo:
        """Locate complete batches without reading them. See `PartitionLog.read`."""
        state = self._state
        if state.is_closed:
            raise LogClosed(f"the log of {state.tp} is closed")
        offsets = state.offsets
        log_end_offset = offsets.log_end_offset
        if not offsets.log_start_offset <= start_offset <= log_end_offset:
            raise OffsetOutOfRange(start_offset, offsets.log_start_offset, log_end_offset)
        if start_offset >= max_offset or (max_bytes < MIN_LEGACY_SIZE and not min_one_batch):
            if start_offset == log_end_offset and start_offset != self._cached_end_offset:
                self._cached_end_offset = log_end_offset
                active = state.segments.active
                state.cache_position(log_end_offset, active, active.log.size)
            return EMPTY_FETCH_DATA
        location = self._position_cache.get(start_offset)
        if location is None and state.position_cache_size < MAX_POSITION_CACHE_SIZE:
            state.position_cache_size += 1
        if location is None or location[1] >= location[0].log.size:
            state.ensure_local(start_offset)
            location = self._locate(start_offset)
            if location is None:
                if stops_at_loss:
                    self._ensure_no_loss(start_offset, log_end_offset)
                return OFFSET_GAP
        segment, position = location
        if stops_at_loss and (segment.damage or segment.base_offset > start_offset):
            self._ensure_no_loss(start_offset, min(segment.log.base_offset_at(position), max_offset))
        max_position = segment.log.size if max_offset >= log_end_offset else self._max_position(segment, max_offset)
        end_position = max_position
        if segment.log.holes:
            end_position = min(end_position, intact_span(segment.log.holes, position, segment.log.size)[1])
        is_size_limited = end_position - position > max_bytes
        if is_size_limited:
            end_position = min(end_position, segment.locate_end(position, max_bytes, min_one_batch=min_one_batch))
        if end_position <= position:
            is_gap = max_position <= position and segment.log.base_offset_at(position) >= max_offset
            return OFFSET_GAP if is_gap else EMPTY_FETCH_DATA
        is_end_cached = end_position == max_position < segment.log.size  # by `_max_position`
        if not is_end_cached:
            self._cache_end_position(segment, end_position, log_end_offset)
        region = segment.log.region(position, end_position)
        return FetchDataInfo(region, end_position - position, segment.base_offset, is_size_limited)

    def _ensure_no_loss(self, start_offset: int, end_offset: int) -> None:
        """Raise RecordsLost if a consumer may not skip these offsets, or CorruptBatch if a check must decide that."""
        state = self._state
        if start_offset >= end_offset:
            return
        for segment in state.segments.overlapping(start_offset, end_offset):
            for lost in self.find_lost_offsets(segment):
                if lost.start < end_offset and start_offset < lost.stop:
                    raise RecordsLost(lost)
            ends_in_gap = state.segment_end_offset(segment) <= end_offset
            if ends_in_gap and state.reports_gaps and _is_unchecked(segment):
                raise CorruptBatch(f"offsets are missing after {segment.log.path}")

    def find_lost_offsets(self, segment: LogSegment) -> list[range]:
        """Return the offsets in or after a segment at which consumers stop."""
        state, found = self._state, []
        for damage in segment.damage:
            end_offset = state.segment_end_offset(segment) if damage.end_offset is None else damage.end_offset
            found.append(state.filter_loss(range(damage.first_offset, end_offset)))
        return [lost for lost in (*found, state.gap_after(segment)) if lost]

    def _locate(self, offset: int) -> tuple[LogSegment, int] | None:
        """Locate the first batch that ends at or above `offset` and cache the result."""
        state = self._state
        segment = state.segments.floor(offset)
        if segment is not None and not segment.is_trusted:
            segment.locate_verified(offset, state.segment_end_offset(segment))
        location = state.locate_offset(offset)
        if location is not None:
            self._state.segments.mark_used(location[0])
            self._state.cache_position(offset, location[0], location[1])
        return location

    def _max_position(self, segment: LogSegment, max_offset: int) -> int:
        """Return the end position of the batches in `segment` that are entirely below `max_offset`."""
        location = self._position_cache.get(max_offset)
        if location is None or location[1] >= location[0].log.size:
            location = self._locate(max_offset)
        if location is None or location[0] is not segment:
            return segment.log.size if location is None or location[0].base_offset > segment.base_offset else 0
        return location[1]

    def _cache_end_position(self, segment: LogSegment, end_position: int, log_end_offset: int) -> None:
        """Cache the position at which a sequential consumer's next read will start."""
        if end_position < segment.log.size:
            if _is_hole(segment, end_position):
                return
            offset = (
                segment.log.base_offset_at(end_position)
                if segment.is_trusted
                else self._verify_boundary(segment, end_position)
            )
            self._state.cache_position(offset, segment, end_position)
        elif segment.is_active:
            self._state.cache_position(log_end_offset, segment, end_position)

    def _verify_boundary(self, segment: LogSegment, position: int) -> int:
        """Return the base offset of the batch at `position`, or raise CorruptBatch if a lookup disagrees."""
        offset = segment.log.header_at(position).base_offset
        if segment.locate_verified(offset, self._state.segment_end_offset(segment)) != position:
            raise CorruptBatch(f"inconsistent batch or index entry at position {position} of {segment.log.path}")
        return offset

    def find_suspect(self, start_offset: int, max_offset: int) -> LogSegment | None:
        """Return a sealed segment that a failed read may have used and that has not been checked."""
        segments = self._state.segments
        for segment in segments.from_offset(start_offset)[:2] + segments.from_offset(max_offset)[:1]:
            if _is_unchecked(segment):
                return segment
        return None

    # --- transactions ---

    def aborted_transactions_for_fetch(self, start_offset: int, fetch_data: FetchDataInfo) -> list[tuple[int, int]]:
        """Return (producer ID, first offset) of each aborted transaction that overlaps the result of a read.

        Finding the result's end offset can cost a read, so it is skipped if no transaction can be aborted.
        """
        segments, had_transactions = self._state.segments, self._state.stats.had_transactions
        if fetch_data.region is None or not any(
            candidate.txn_index.size or (had_transactions and not candidate.is_trusted)
            for candidate in segments.from_offset(start_offset)
        ):
            return []
        segment = segments.floor(fetch_data.segment_base_offset)
        assert segment is not None, fetch_data
        end_position = fetch_data.region.position + fetch_data.size
        if (segments.floor(start_offset) or segment).damage or segment.damage:
            # A consumer that does not receive an abort marker would also drop the producer's next transaction.
            start_offset = max(start_offset, segment.log.base_offset_at(fetch_data.region.position))
        if end_position < segment.log.size and not _is_hole(segment, end_position):
            upper_bound = segment.log.base_offset_at(end_position)
        else:
            upper_bound = self._state.segment_end_offset(segment)
        return self.aborted_transactions(start_offset, upper_bound)

    def aborted_transactions(self, start_offset: int, upper_bound: int) -> list[tuple[int, int]]:
        """Return (producer ID, first offset) of aborted transactions in [start_offset, upper_bound)."""
        aborted = [(txn.first_offset, txn.producer_id) for txn in self.aborted_txns(start_offset, upper_bound)]
        return [(producer_id, first_offset) for first_offset, producer_id in sorted(aborted)]

    def aborted_txns(self, start_offset: int, upper_bound: int) -> list[AbortedTxn]:
        """Return the index entries of the aborted transactions in [start_offset, upper_bound), in marker order."""
        state = self._state
        aborted: list[AbortedTxn] = []
        state.ensure_local(start_offset)
        check_count = 0
        may_be_open = True  # a transaction of the range may continue in the next segment
        for segment in state.segments.from_offset(start_offset):
            may_be_open = may_be_open or segment.base_offset < upper_bound
            needs_check = segment.txn_index.size > 0 or (may_be_open and state.stats.had_transactions)
            if needs_check and not segment.is_trusted:
                if not ensure_trusted(state, [segment], check_count):
                    raise CheckPending(segment.txn_index.path)
                check_count += 1
            if may_be_open and segment.open_txns is not None:
                may_be_open = any(first_offset < upper_bound for _, first_offset in segment.open_txns)
            transactions, is_complete = segment.txn_index.collect_aborted(start_offset, upper_bound)
            aborted += transactions
            if is_complete:
                break
        return aborted


def _is_unchecked(segment: LogSegment) -> bool:
    return not (segment.is_active or segment.is_checked or segment.has_pending_writes)


def _is_hole(segment: LogSegment, position: int) -> bool:
    return intact_span(segment.log.holes, position, segment.log.size)[0] != position
