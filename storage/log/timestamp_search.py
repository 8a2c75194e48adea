"""Lookups from timestamp to offset and from offset to timestamp.

A lookup is created ("planned") on the event loop thread, which captures the state of the candidate segments (see
`odradek.storage.segment.snapshots`). It then runs in any thread, opening the files by path, while the log stays in use.
Afterwards the event loop thread checks `is_valid` and discards the result if the segments have changed.

A timestamp search reads the `.log` in chunks of odradek.log.timestamp.scan.window.bytes and reads only matching
batches in full. Indexes provide a starting point; if one is missing or corrupt, the scan starts earlier, at
worst at the beginning of the segment.

Source: Kafka's LogSegment.findOffsetByTimestamp, UnifiedLog.fetchOffsetByTimestamp.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from odradek.config.views import NO_DECOMPRESSED_LIMIT, LogConfig
from odradek.protocol.records.batch import (
    DELETE_HORIZON_BIT,
    HEADER_SIZE,
    LOG_APPEND_TIME_BIT,
    MAGIC_V2,
    NO_TIMESTAMP,
    BatchHeader,
)
from odradek.protocol.records.errors import (
    CorruptBatch,
    DecompressedTooLarge,
    InvalidBatch,
    PoolLimitExceeded,
    RecordBodyTooLarge,
)
from odradek.protocol.records.legacy import decode_legacy_records
from odradek.protocol.records.record import find_by_timestamp, read_uncompressed_records
from odradek.storage.env.fs import File, FileSystem, read_incrementally
from odradek.storage.errors import CorruptRecord, InvalidRecord, LogClosed, StorageFailure
from odradek.storage.log.state import LogState
from odradek.storage.segment.log_file import LogFile, intact_span, parse_header_any_magic
from odradek.storage.segment.names import LOG_SUFFIX
from odradek.storage.segment.segment import LogSegment, SegmentSnapshot
from odradek.storage.segment.snapshots import LogSnapshot, lookup_position, open_time_index

UNKNOWN_TIMESTAMP = -1
"""Reported for v0 records, which have no timestamp, and for a producer timestamp of 0."""

_MAX_POOLED_RECORDS = 10_000
_MAX_MATCHING_SEGMENTS = 100
"""A search captures only this many segments whose largest timestamp is known to match. Kafka searches only one."""
_Match = tuple[int, int] | None


class _LookupTarget(NamedTuple):
    """An offset to look up and where to search for it.

    `segment_number` is an index into the list of captured segments. `position` is the byte position to scan from, or
    None if it must still be read from the offset index.
    """

    offset: int
    segment_number: int
    position: int | None


class RecordTimestampLookup:
    """A lookup of the timestamps at the given offsets, which reads only batch headers.

    The result for an offset is the `batch_timestamp` of the batch that contains it. An offset removed by compaction
    resolves to the next batch.

    The constructor searches the active segment's index, whose newest entries are not on disk yet. That search rarely
    blocks, because fetches keep the index in the page cache. `run` reads the indexes of older segments and all batch
    headers.

    Args:
        offsets: The offsets to look up, in any order.
    """

    __slots__ = ("_fs", "_log_snapshot", "_targets")

    def __init__(self, state: LogState, offsets: Iterable[int]) -> None:
        """Plan the lookup. May block on an index page of the active segment."""
        self._fs = state.fs
        segments: list[LogSegment] = []
        segment_numbers: dict[int, int] = {}
        self._targets: list[_LookupTarget] = []
        for offset in offsets:
            segment = state.segments.floor(offset) or state.segments.first()
            segment_number = segment_numbers.get(segment.base_offset)
            if segment_number is None:
                segment_number = segment_numbers[segment.base_offset] = len(segments)
                segments += _with_next_segment(state, segment)
            position = segment.offset_index.lookup(offset) if segment.is_active else None
            self._targets.append(_LookupTarget(offset, segment_number, position))
        self._log_snapshot = LogSnapshot(state, segments)

    def is_valid(self, state: LogState) -> bool:
        """Return whether the captured segments are unchanged. Call on the event loop thread."""
        return self._log_snapshot.is_valid(state)

    def run(self) -> dict[int, int | None]:
        """Look up the timestamps. Blocks on disk I/O; may run in any thread.

        Returns:
            Epoch milliseconds by offset. The value is None if there is no batch at or after the offset, and
            UNKNOWN_TIMESTAMP if the batch has no timestamp.

        Raises:
            LogClosed: A segment file no longer exists.
            StorageFailure: A read failed.
            CorruptRecord: A batch header is corrupt.
        """
        timestamps: dict[int, int | None] = {}
        files: dict[int, LogFile] = {}
        try:
            for target in self._targets:
                header = self._find_header(files, target)
                timestamps[target.offset] = None if header is None else batch_timestamp(header)
        except FileNotFoundError as error:
            raise LogClosed(f"{self._log_snapshot.path}: {error}") from error
        except OSError as error:
            raise StorageFailure(
                f"cannot read timestamps from {self._log_snapshot.path}: {error}", self._log_snapshot.path
            ) from error
        except CorruptBatch as error:
            raise CorruptRecord(f"{self._log_snapshot.path}: {error}") from error
        finally:
            for file in files.values():
                file.close()
        return timestamps

    def _find_header(self, files: dict[int, LogFile], target: _LookupTarget) -> BatchHeader | None:
        """Return the header of the first batch that ends at or above the offset, in its segment or the one after."""
        snapshots = self._log_snapshot.segment_snapshots
        for segment_number in (target.segment_number, target.segment_number + 1):
            if segment_number >= len(snapshots):
                break
            snapshot = snapshots[segment_number]
            file = files.get(segment_number)
            if file is None:
                file = files[segment_number] = LogFile(
                    self._fs, snapshot.path(LOG_SUFFIX), snapshot.log_bytes, holes=snapshot.holes
                )
            position = file.find_batch(target.offset, self._start_position(snapshot, target, segment_number))
            if position is not None:
                return file.header_at(position)
        return None

    def _start_position(self, snapshot: SegmentSnapshot, target: _LookupTarget, segment_number: int) -> int:
        if segment_number == target.segment_number and target.position is not None:
            return target.position
        return lookup_position(self._fs, snapshot, target.offset)


def _with_next_segment(state: LogState, segment: LogSegment) -> list[LogSegment]:
    """Return a segment and the next non-empty one, in case compaction removed the end of the first."""
    next_segment = state.segments.next_segment(segment)
    while next_segment is not None and not next_segment.size:
        next_segment = state.segments.next_segment(next_segment)
    return [segment] if next_segment is None else [segment, next_segment]


def batch_timestamp(header: BatchHeader) -> int:
    """Return the timestamp of a batch's first record, as far as the header shows it.

    This is normally the base timestamp. With LogAppendTime, every record has the batch's max timestamp. If the cleaner
    has replaced the base timestamp with a delete horizon, the max timestamp serves as an approximation.
    """
    if header.attributes & (LOG_APPEND_TIME_BIT | DELETE_HORIZON_BIT):
        return header.max_timestamp
    return header.base_timestamp if header.base_timestamp > 0 else UNKNOWN_TIMESTAMP


class TimestampAndOffset(NamedTuple):
    """The result of a timestamp search."""

    timestamp: int
    offset: int
    leader_epoch: int


class TimestampSearch:
    """A search for a record by timestamp. It captures its inputs on creation and may run in any thread.

    Args:
        segments: The segments to search, oldest first.
        timestamp: Target time in epoch milliseconds, or None to find the largest timestamp.
        start_offset: Inclusive lower bound of the result.
        max_offset: Exclusive upper bound of the result.

    Attributes:
        run_expensive: Runs the decoding of a batch that is too expensive for a shared thread pool, by default in the
            calling thread. If None, `run` raises PoolLimitExceeded at such a batch.
    """

    __slots__ = (
        "_config",
        "_fs",
        "_log_snapshot",
        "_max_offset",
        "_start_offset",
        "_timestamp",
        "run_expensive",
    )

    def __init__(
        self,
        state: LogState,
        segments: Sequence[LogSegment],
        timestamp: int | None,
        *,
        start_offset: int,
        max_offset: int,
    ) -> None:
        self._fs: FileSystem = state.fs
        self._config: LogConfig = state.config
        self._timestamp = timestamp  # None searches for the largest timestamp
        self._start_offset = start_offset
        self._max_offset = max_offset
        self.run_expensive: Callable[[Callable[[], _Match]], _Match] | None = lambda decode: decode()
        self._log_snapshot = LogSnapshot(state, segments)

    def is_valid(self, state: LogState) -> bool:
        """Return whether the captured segments and log start offset still apply. Call on the event loop thread."""
        if self._timestamp is not None and state.offsets.log_start_offset > self._start_offset:
            return False
        return self._log_snapshot.is_valid(state)

    def run(self) -> TimestampAndOffset | None:
        """Run the search. Blocks on disk I/O and CPU; may run in any thread.

        Returns:
            The matching record, or None if there is none below the maximum offset.

        Raises:
            InvalidRecord: A record that must be decoded exceeds the decompression limit.
            LogClosed: A segment file no longer exists.
            StorageFailure: A read failed.
            CorruptRecord: A batch is corrupt.
        """
        path = self._log_snapshot.path
        try:
            result = self._find_max_timestamp() if self._timestamp is None else self._find_first(self._timestamp)
        except FileNotFoundError as error:
            raise LogClosed(f"{path}: {error}") from error
        except OSError as error:
            raise StorageFailure(f"cannot search by time in {path}: {error}", path) from error
        except (RecordBodyTooLarge, DecompressedTooLarge) as error:
            raise InvalidRecord(str(error)) from error
        except (CorruptBatch, InvalidBatch) as error:
            raise CorruptRecord(f"{path}: {error}") from error
        return result if result is not None and result.offset < self._max_offset else None

    def _find_first(self, timestamp: int) -> TimestampAndOffset | None:
        for snapshot in self._log_snapshot.segment_snapshots:
            lower_bound = snapshot.base_offset
            with open_time_index(self._fs, snapshot) as time_index:
                if time_index is not None:
                    if snapshot.largest_timestamp is None and time_index.last_timestamp < timestamp:
                        continue
                    lower_bound = time_index.lookup(timestamp)[1]
            result = self._scan(snapshot, max(lower_bound, self._start_offset), timestamp)
            if result is not None:
                return result
        return None

    def _find_max_timestamp(self) -> TimestampAndOffset | None:
        max_timestamp_snapshot, timestamp, offset = None, NO_TIMESTAMP, 0
        for snapshot in self._log_snapshot.segment_snapshots:
            segment_timestamp, segment_offset = self._segment_max_timestamp(snapshot)
            if segment_timestamp > timestamp:
                max_timestamp_snapshot, timestamp, offset = snapshot, segment_timestamp, segment_offset
        return self._scan(max_timestamp_snapshot, offset, timestamp) if max_timestamp_snapshot is not None else None

    def _segment_max_timestamp(self, snapshot: SegmentSnapshot) -> tuple[int, int]:
        """Return a segment's largest timestamp and the last offset of the first batch that has it."""
        if snapshot.largest_timestamp is not None:
            return snapshot.largest_timestamp, snapshot.offset_of_largest_timestamp
        with open_time_index(self._fs, snapshot) as time_index:
            if time_index is not None:
                return time_index.last_timestamp, time_index.last_offset
        timestamp, offset = NO_TIMESTAMP, snapshot.base_offset

        def track_max(header: BatchHeader) -> bool:
            nonlocal timestamp, offset
            if header.max_timestamp > timestamp:
                timestamp, offset = header.max_timestamp, header.last_offset
            return False

        for _ in self._iter_batches(snapshot, 0, track_max):
            raise AssertionError("the predicate must not match any batch")
        return timestamp, offset

    # --- one segment ---

    def _scan(self, snapshot: SegmentSnapshot, from_offset: int, timestamp: int) -> TimestampAndOffset | None:
        """Return the first matching record in the batches that end at or above `from_offset`."""
        position = lookup_position(self._fs, snapshot, from_offset)
        start_offset = self._start_offset

        def may_match(header: BatchHeader) -> bool:
            return header.max_timestamp >= timestamp and header.last_offset >= from_offset

        for header, batch in self._iter_batches(snapshot, position, may_match):
            find = partial(find_in_batch, header, batch, timestamp, start_offset, self._config)
            try:
                result = find(pooled=True)
            except PoolLimitExceeded:
                if self.run_expensive is None:
                    raise
                result = self.run_expensive(find)
            if result is not None:
                return TimestampAndOffset(*result, header.partition_leader_epoch)
        return None

    def _iter_batches(
        self, snapshot: SegmentSnapshot, position: int, predicate: Callable[[BatchHeader], bool]
    ) -> Iterator[tuple[BatchHeader, bytes]]:
        config = self._config
        file = self._fs.open(snapshot.path(LOG_SUFFIX), writable=False)
        try:
            while position < snapshot.log_bytes:
                start, position = intact_span(snapshot.holes, position, snapshot.log_bytes)
                yield from _iter_matching_batches(
                    file,
                    start,
                    position,
                    predicate,
                    window_bytes=config.timestamp_scan_window_bytes,
                    buffer_bytes=config.read_buffer_cap_bytes,
                )
        finally:
            file.close()


def find_in_batch(
    header: BatchHeader, batch: bytes, timestamp: int, start_offset: int, config: LogConfig, *, pooled: bool = False
) -> _Match:
    """Find the first record of a batch that is at or after both a timestamp and an offset.

    Args:
        batch: The whole batch, in any message format.
        timestamp: The lowest timestamp that matches, in epoch milliseconds.
        start_offset: The lowest offset that matches.
        pooled: Whether the call runs in a shared thread pool.

    Returns:
        The record's timestamp and offset, or None if no record matches.

    Raises:
        PoolLimitExceeded: `pooled` is set and the batch is too expensive for a shared thread pool.
        RecordsError: The batch is malformed or exceeds the decompression limits in `config`.
    """
    if pooled and (header.record_count > _MAX_POOLED_RECORDS or (header.magic < MAGIC_V2 and header.codec)):
        raise PoolLimitExceeded
    if header.magic < MAGIC_V2:
        for record in decode_legacy_records(batch):
            if record.timestamp >= timestamp and record.offset >= start_offset:
                return record.timestamp, record.offset
        return None
    max_size = max(config.max_decompressed_size, config.max_request_bytes)  # a higher limit may have accepted the batch
    record_bytes = read_uncompressed_records(batch, 0, header, max_size=max_size, pooled=pooled)
    limit = config.max_decompressed_message_bytes if header.codec else NO_DECOMPRESSED_LIMIT
    return find_by_timestamp(header, record_bytes, timestamp, start_offset, max_body_bytes=limit)


def _iter_matching_batches(
    file: File,
    position: int,
    end: int,
    predicate: Callable[[BatchHeader], bool],
    *,
    window_bytes: int,
    buffer_bytes: int,
) -> Iterator[tuple[BatchHeader, bytes]]:
    """Yield the batches in [position, end) whose header matches `predicate`. Blocks on disk I/O.

    Raises:
        CorruptBatch: A header is corrupt, or the file is shorter than `end`.
    """
    window_bytes = max(min(window_bytes, buffer_bytes), HEADER_SIZE)
    while position < end:
        chunk = file.read_at(min(window_bytes, end - position), position)
        if not chunk:
            raise CorruptBatch(f"unexpected end of file at byte {position} of {end}")
        chunk_pos = 0
        while chunk_pos < len(chunk):
            if len(chunk) - chunk_pos < HEADER_SIZE and position + len(chunk) < end:
                break  # The header is incomplete, so the next read starts with it.
            header = parse_header_any_magic(chunk, chunk_pos)
            batch_end = chunk_pos + header.size_bytes
            if position + batch_end > end:
                return
            if predicate(header):
                batch = chunk[chunk_pos:batch_end]
                missing_bytes = batch_end - chunk_pos - len(batch)
                if missing_bytes:
                    batch += read_incrementally(file, missing_bytes, position + len(chunk), initial_bytes=buffer_bytes)
                yield header, batch
            chunk_pos = batch_end
        if not chunk_pos:
            raise CorruptBatch(f"incomplete batch header ({len(chunk)} bytes) at position {position}, file size {end}")
        position += chunk_pos


def plan_timestamp_search(state: LogState, timestamp: int, max_offset: int) -> TimestampSearch | None:
    """Plan a search for the first record at or after a timestamp.

    Args:
        state: The log. The search begins at its log start offset, and covers only local segments.
        timestamp: The lowest timestamp that matches, in epoch milliseconds.
        max_offset: Exclusive end of the search.

    Returns:
        The search, or None if no record can match.
    """
    start_offset = state.offsets.log_start_offset
    segments, match_count = [], 0
    for segment in state.segments.from_offset(start_offset):
        if segment.base_offset >= max_offset or match_count == _MAX_MATCHING_SEGMENTS:
            break
        if segment.may_contain_timestamp(timestamp):
            segments.append(segment)
            match_count += segment.is_largest_timestamp_known and not segment.damage
    return (
        TimestampSearch(state, segments, timestamp, start_offset=start_offset, max_offset=max_offset)
        if segments
        else None
    )


def plan_max_timestamp_search(state: LogState, max_offset: int) -> TimestampSearch | None:
    """Plan a search for the first record with the largest timestamp. Return None for an empty log."""
    max_timestamp_segment: LogSegment | None = None
    segments_with_unknown_timestamp = []
    for segment in state.segments:
        if not segment.log.size:
            continue
        if segment.is_largest_timestamp_known:
            if max_timestamp_segment is None or segment.largest_timestamp > max_timestamp_segment.largest_timestamp:
                max_timestamp_segment = segment
        else:
            segments_with_unknown_timestamp.append(segment)
    segments = sorted(
        [max_timestamp_segment, *segments_with_unknown_timestamp]
        if max_timestamp_segment is not None
        else segments_with_unknown_timestamp,
        key=lambda segment: segment.base_offset,
    )
    return TimestampSearch(state, segments, None, start_offset=0, max_offset=max_offset) if segments else None
