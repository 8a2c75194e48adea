"""Runs one cleaning pass over a log's segment files. Mirrors Kafka's Cleaner.

1. Build the offset map from the first dirty offset, until the dirty range ends or the map is full.
2. Group the segments below the map's end offset, merging small ones.
3. Filter each group into a `.cleaned` segment, preserving offsets.

The pass only reads source segments and writes `.cleaned` files, so it can run in another process. The caller installs
the result: it uses SegmentSwap to replace the source segments with the cleaned ones.
"""

from __future__ import annotations

import os.path
from array import array
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Final

from odradek.config.constants import INT_MAX
from odradek.protocol.records.batch import (
    CODEC_MASK,
    CONTROL_BIT,
    DELETE_HORIZON_BIT,
)
from odradek.protocol.records.control import parse_control_type
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.view import RecordView
from odradek.storage.compaction.batch_filter import (
    BatchFilter,
    BatchRetention,
    BatchRetentionResult,
    CleanedTransactionMetadata,
)
from odradek.storage.compaction.batches import UNCHANGED, build_empty_batch, rebuild_batch
from odradek.storage.compaction.legacy import filter_legacy, read_legacy_keys
from odradek.storage.compaction.offset_map import SLOT_BYTES, OffsetMap
from odradek.storage.compaction.output import CleanedSegmentBuilder, remove_cleaned
from odradek.storage.compaction.plan import SegmentSizes, group_segments
from odradek.storage.compaction.source import SourceSegmentReader
from odradek.storage.compaction.split import split_segment
from odradek.storage.compaction.task import (
    CleanedGroup,
    CleaningProgress,
    CleaningResult,
    CleaningStats,
    CleaningTask,
    LastRecord,
    SourceSegment,
)
from odradek.storage.env.clock import Clock
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptIndex, UncleanableLog
from odradek.storage.segment.indexes import TIME_ENTRY, OffsetIndex
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.names import (
    INDEX_SUFFIX,
    LOG_SUFFIX,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    segment_file_name,
)
from odradek.storage.segment.txn_index import AbortedTxn, TransactionIndex

_SLOTS_PER_OFFSET: Final = 2  # a half-full table has few collisions


def clean_segments(
    task: CleaningTask,
    fs: FileSystem,
    clock: Clock,
    *,
    report: Callable[[CleaningProgress], None],
) -> CleaningResult:
    """Run one cleaning pass. Blocks on disk I/O and is CPU-bound.

    On failure the files of the unfinished group are removed. The caller owns the groups already reported as completed
    and must install them or call `remove_cleaned`.

    Args:
        report: Called after each buffer read and each completed group. It may sleep to throttle the pass.

    Returns:
        The cleaned groups, the new cleaner checkpoint and statistics.

    Raises:
        UncleanableLog: The data is corrupt or exceeds a configured limit.
        OSError: An I/O error occurred.
    """
    # Stale `.cleaned` files would break the recovery of `.swap` files after a crash; see odradek.storage.log.swap.
    remove_cleaned(fs, task.directory)
    try:
        return split_segment(task, fs, report) if task.is_split else _Cleaner(task, fs, clock, report).run()
    except (RecordsError, CorruptIndex) as error:
        raise UncleanableLog(str(error)) from error


class _Cleaner:
    """The state of one pass."""

    def __init__(
        self,
        task: CleaningTask,
        fs: FileSystem,
        clock: Clock,
        report: Callable[[CleaningProgress], None],
    ) -> None:
        self._task = task
        self._fs = fs
        self._clock = clock
        self._report = report
        self._compression_levels = dict(task.compression_levels)
        base_offsets = [source.base_offset for source in task.sources]
        self._end_offsets = dict(zip(base_offsets, [*base_offsets[1:], task.first_uncleanable_offset], strict=True))
        self._aborted_txns = list(self._read_aborted_transactions())
        # Computed up front, because it reads a source file that the caller may rename during the pass.
        self._legacy_delete_horizon_ms = self._compute_legacy_delete_horizon_ms()
        self._started_ns = clock.monotonic_ns()
        dirty_offset_count = task.first_uncleanable_offset - task.first_dirty_offset
        # There is at most one key per dirty offset, so the map never needs more slots than this.
        max_needed_slots = int(dirty_offset_count * max(_SLOTS_PER_OFFSET, 1 / task.load_factor)) + 2
        self._dedupe_buffer_slots = max(task.dedupe_buffer_bytes // SLOT_BYTES, 1)
        self._offset_map = OffsetMap(
            SLOT_BYTES * min(self._dedupe_buffer_slots, max_needed_slots),
            task.first_dirty_offset,
            dict_bytes=task.dedupe_buffer_bytes // 4,
        )
        # Statistics, updated while building the offset map and while copying the segments.
        self._map_bytes_read = 0
        self._copy_bytes_read = 0
        self._bytes_to_read = 0
        self._bytes_written = 0
        self._records_read = 0
        self._records_written = 0

    def run(self) -> CleaningResult:
        task = self._task
        with closing(self._offset_map):
            self._build_offset_map()
            map_build_ns = self._clock.monotonic_ns() - self._started_ns
            end_offset = self._offset_map.latest_offset + 1
            sources = [source for source in task.sources if source.base_offset < end_offset]
            self._bytes_to_read = self._map_bytes_read + sum(source.log_bytes for source in sources)
            transactions = CleanedTransactionMetadata(self._aborted_txns)
            batch_filter = BatchFilter(
                transactions,
                map(LastRecord, task.active_producers[::3], task.active_producers[1::3], task.active_producers[2::3]),
                now_ms=task.now_ms,
                upper_bound_offset=task.retained_end_offset,
            )
            groups = []
            for group_sources in self._group_segments(sources):
                group = self._clean_group(group_sources, batch_filter, transactions)
                groups.append(group)
                self._report_progress(group)
            stats = CleaningStats(
                map_bytes_read=self._map_bytes_read,
                map_entries=self._offset_map.entry_count,
                map_slots=self._dedupe_buffer_slots,
                copy_bytes_read=self._copy_bytes_read,
                bytes_written=self._bytes_written,
                records_read=self._records_read,
                records_written=self._records_written,
                map_build_ns=map_build_ns,
            )
        return CleaningResult(task.tp, task.truncation_count, tuple(groups), end_offset, stats)

    def _report_progress(self, completed_group: CleanedGroup | None = None) -> None:
        self._report(
            CleaningProgress(
                self._map_bytes_read + self._copy_bytes_read, self._bytes_to_read, self._bytes_written, completed_group
            )
        )

    def _path(self, base_offset: int, extension: str) -> str:
        return os.path.join(self._task.directory, segment_file_name(base_offset, extension))

    def _open(self, source: SourceSegment, on_read: Callable[[int], None]) -> SourceSegmentReader:
        return SourceSegmentReader(
            self._fs,
            self._task.directory,
            source,
            end_offset=self._end_offsets[source.base_offset],
            buffer_bytes=self._task.io_buffer_bytes,
            on_read=on_read,
        )

    def _read_aborted_transactions(self) -> Iterator[AbortedTxn]:
        for base_offset, size in self._task.txn_indexes:
            index = TransactionIndex(self._fs, self._path(base_offset, TXN_INDEX_SUFFIX), base_offset)
            index.load(size)
            with closing(index):
                yield from index.entries()

    # --- 1. building the offset map ---

    def _build_offset_map(self) -> None:
        task = self._task
        max_entries = int(self._offset_map.slot_count * task.load_factor)
        if max_entries < 1:
            raise UncleanableLog(f"offset map of {task.dedupe_buffer_bytes} bytes cannot hold one key")
        start_offset = task.first_dirty_offset
        transactions = CleanedTransactionMetadata(
            [txn for txn in self._aborted_txns if txn.last_offset >= start_offset]
        )
        dirty_sources = [source for source in task.sources if self._end_offsets[source.base_offset] > start_offset]
        # Dirty segments are read twice: once to build the offset map and once to copy them.
        self._bytes_to_read = sum(source.log_bytes for source in (*dirty_sources, *task.sources))
        for source in dirty_sources:
            position = self._lookup_position(start_offset, source) if source.base_offset < start_offset else 0
            self._bytes_to_read -= position
            if self._build_offset_map_for_segment(source, position, max_entries, transactions):
                return
            # The map also covers any offset gap at the end of the segment.
            self._offset_map.latest_offset = self._end_offsets[source.base_offset] - 1

    def _lookup_position(self, offset: int, source: SourceSegment) -> int:
        """Return the file position to scan from for `offset`, or 0 if the index is missing or corrupt."""
        size = self._index_size(source.base_offset, INDEX_SUFFIX)
        if not size:
            return 0
        index = OffsetIndex(self._fs, self._path(source.base_offset, INDEX_SUFFIX), source.base_offset, size)
        with closing(index.file):
            try:
                index.load(size)
                position = index.lookup(offset)
            except CorruptIndex:
                return 0
        return position if 0 <= position < source.log_bytes else 0

    def _build_offset_map_for_segment(
        self, source: SourceSegment, position: int, max_entries: int, transactions: CleanedTransactionMetadata
    ) -> bool:
        """Add a segment's keys to the offset map; return True if the map filled up first."""
        offset_map, start_offset = self._offset_map, self._task.first_dirty_offset
        with closing(self._open(source, self._on_map_bytes_read)) as reader:
            for batch in reader.batches(position):
                if not offset_map.latest_offset < batch.base_offset <= batch.last_offset:
                    offset_map.disable_bitmap()
                if batch.attributes & CONTROL_BIT:
                    transactions.on_control_batch_read(batch, self._control_type(batch))
                elif (
                    not transactions.on_batch_read(batch)
                    and batch.last_offset >= start_offset
                    and not self._try_put_batch(batch, max_entries)
                ):
                    return True
                if batch.last_offset >= start_offset:
                    offset_map.latest_offset = batch.last_offset
        return False

    def _try_put_batch(self, batch: BatchView, max_entries: int) -> bool:
        """Add a batch's dirty keys to the offset map; return False if the map filled up first."""
        if batch.is_legacy:
            self._offset_map.disable_bitmap()  # the header has no first offset to check the records against
            return all(self._try_put(key, offset, max_entries) for offset, key in read_legacy_keys(bytes(batch.data())))
        has_space, previous_delta = True, -1
        for record in batch.records(INT_MAX):
            self._check_record_size(batch, record)
            if not previous_delta < record.offset_delta <= batch.last_offset - batch.base_offset:
                self._offset_map.disable_bitmap()
            previous_delta = record.offset_delta
            has_space = has_space and self._try_put(record.key(), batch.base_offset + record.offset_delta, max_entries)
        return has_space

    def _try_put(self, key: bytes | None, offset: int, max_entries: int) -> bool:
        if key is not None and offset >= self._task.first_dirty_offset:
            if self._offset_map.entry_count >= max_entries:
                return False
            self._offset_map.put(key, offset)
        return True

    def _on_map_bytes_read(self, size: int) -> None:
        self._map_bytes_read += size
        self._report_progress()

    # --- 2. grouping the segments ---

    def _group_segments(self, sources: list[SourceSegment]) -> list[list[SourceSegment]]:
        task = self._task
        sizes = [
            SegmentSizes(
                source,
                self._index_size(source.base_offset, INDEX_SUFFIX),
                self._index_size(source.base_offset, TIME_INDEX_SUFFIX),
                period,
            )
            for source, period in zip(sources, self._find_periods(sources), strict=True)
        ]
        return group_segments(
            sizes,
            segment_bytes=task.segment_bytes,
            segment_index_bytes=task.segment_index_bytes,
            end_offset=self._end_offsets[sources[-1].base_offset],
        )

    def _find_periods(self, sources: list[SourceSegment]) -> list[int]:
        """Return each segment's period under strict retention. An empty segment has that of its predecessor."""
        period_ms, period = self._task.period_ms, 0
        periods: list[int] = []
        for source in sources:
            if period_ms is not None and source.log_bytes:
                period = self._read_retention_timestamp(source.base_offset) // period_ms
            periods.append(period)
        return periods

    def _read_retention_timestamp(self, base_offset: int) -> int:
        timestamp = -1
        if (size := self._index_size(base_offset, TIME_INDEX_SUFFIX)) >= TIME_ENTRY.size:
            entries = self._fs.read_file(self._path(base_offset, TIME_INDEX_SUFFIX))
            timestamp = TIME_ENTRY.unpack_from(entries, size - TIME_ENTRY.size)[0]
        return timestamp if timestamp >= 0 else self._fs.mtime_ms(self._path(base_offset, LOG_SUFFIX))

    def _index_size(self, base_offset: int, extension: str) -> int:
        path = self._path(base_offset, extension)
        return self._fs.file_size(path) if self._fs.exists(path) else 0

    # --- 3. writing the cleaned segments ---

    def _clean_group(
        self, group_sources: list[SourceSegment], batch_filter: BatchFilter, transactions: CleanedTransactionMetadata
    ) -> CleanedGroup:
        task = self._task
        mtime_ms = self._fs.mtime_ms(self._path(group_sources[-1].base_offset, LOG_SUFFIX))
        builders = [CleanedSegmentBuilder(self._fs, task, group_sources[0].base_offset)]
        try:
            for source in group_sources:
                retain_legacy_tombstones = (
                    self._fs.mtime_ms(self._path(source.base_offset, LOG_SUFFIX)) > self._legacy_delete_horizon_ms
                )
                self._clean_segment(source, batch_filter, transactions, builders, retain_legacy_tombstones)
            segments = tuple(builder.finish(mtime_ms) for builder in builders)
        except BaseException:
            for builder in builders:
                builder.discard()
            raise
        self._fs.sync_dir(task.directory)
        return CleanedGroup(tuple(group_sources), segments)

    def _compute_legacy_delete_horizon_ms(self) -> int:
        """Return the delete horizon for v0 and v1 tombstones.

        Such a tombstone is retained if its segment was last modified after the horizon.
        """
        clean_sources = [source for source in self._task.sources if source.base_offset < self._task.first_dirty_offset]
        if not clean_sources:
            return 0
        return self._fs.mtime_ms(self._path(clean_sources[-1].base_offset, LOG_SUFFIX)) - self._task.delete_retention_ms

    def _clean_segment(
        self,
        source: SourceSegment,
        batch_filter: BatchFilter,
        transactions: CleanedTransactionMetadata,
        builders: list[CleanedSegmentBuilder],
        retain_legacy_tombstones: bool,
    ) -> None:
        with closing(self._open(source, self._on_copy_bytes_read)) as reader:
            for batch in reader.batches():
                decision = batch_filter.check_batch_retention(
                    batch, self._control_type(batch), retain_legacy_tombstones=retain_legacy_tombstones
                )
                self._clean_batch(batch, decision, builders)
                if transactions.retained_aborted_txns:
                    for txn in transactions.retained_aborted_txns:
                        builders[-1].append_aborted_txn(txn)
                    transactions.retained_aborted_txns.clear()

    def _clean_batch(
        self, batch: BatchView, decision: BatchRetentionResult, builders: list[CleanedSegmentBuilder]
    ) -> None:
        """Filter one batch and write the retained part."""
        record_count = batch.record_count
        filtered: bytes | bytearray | None
        if decision.retention is BatchRetention.DROP_ALL or not batch.record_count:
            filtered = None
        elif batch.is_legacy:
            filtered, record_count, retained_count = filter_legacy(
                bytes(batch.data()),
                self._is_latest_for_key,
                retain_tombstones=decision.retain_tombstones,
                compression_levels=self._compression_levels,
            )
            self._records_written += retained_count
        else:
            filtered = self._filter_v2_batch(batch, decision)
        self._records_read += record_count
        if filtered is None:
            if not decision.retain_empty:
                return
            filtered = build_empty_batch(batch.header())
        builder = builders[-1]
        size = batch.size if filtered is UNCHANGED else len(filtered)
        if not builder.can_append(size, batch.last_offset):
            builder = CleanedSegmentBuilder(self._fs, self._task, builder.next_base_offset(batch.last_offset))
            builders.append(builder)
        if filtered is UNCHANGED:
            builder.append_unchanged(batch)
        else:
            builder.append_rebuilt(BatchView(bytes(filtered)))
        self._bytes_written += size

    def _filter_v2_batch(self, batch: BatchView, decision: BatchRetentionResult) -> bytes | bytearray | None:
        """Filter a v2 batch; return UNCHANGED, a rebuilt batch, or None if no record is retained."""
        offset_map = self._offset_map
        # Record offsets were checked only in the batches that the offset map covers.
        is_mapped = self._task.first_dirty_offset <= batch.last_offset <= offset_map.latest_offset
        if is_mapped and offset_map.is_replaced(batch.base_offset, batch.last_offset):
            return None
        is_in_bitmap = is_mapped and offset_map.is_in_bitmap(batch.base_offset, batch.last_offset)
        retained = array("I")  # positions in `data`; a list of views would take 30 times the memory
        data, has_tombstone = b"", False
        for record in batch.records(INT_MAX):
            self._check_record_size(batch, record)
            if decision.retention is BatchRetention.FILTER:
                offset = batch.base_offset + record.offset_delta
                if is_mapped and offset_map.is_replaced(offset, offset):
                    continue
                # The map has seen every key of a mapped batch, so a record that it did not replace is the latest.
                is_latest = is_in_bitmap or self._is_latest_for_key(record.key(), offset)
                is_expired = record.is_tombstone and not decision.retain_tombstones
                if offset <= offset_map.latest_offset and (is_expired or not is_latest):
                    continue
            retained.append(record.start)
            data, has_tombstone = record.data, has_tombstone or record.is_tombstone
        if not retained:
            return None
        self._records_written += len(retained)
        has_horizon = batch.attributes & DELETE_HORIZON_BIT
        needs_horizon = not has_horizon and (decision.needs_delete_horizon or has_tombstone)
        if len(retained) == batch.record_count and not needs_horizon:
            return UNCHANGED
        codec = batch.attributes & CODEC_MASK
        return rebuild_batch(
            batch.header(),
            data,
            retained,
            new_horizon_ms=self._task.now_ms + self._task.delete_retention_ms if needs_horizon else None,
            compression_level=self._compression_levels.get(codec),
        )

    def _is_latest_for_key(self, key: bytes | None, offset: int) -> bool:
        # A record without a key predates the compaction policy. Kafka drops it, although nothing has replaced it.
        return key is None or offset > self._offset_map.latest_offset or offset >= self._offset_map.get(key)

    def _on_copy_bytes_read(self, size: int) -> None:
        self._copy_bytes_read += size
        self._report_progress()

    # --- records ---

    def _check_record_size(self, batch: BatchView, record: RecordView) -> None:
        limit = self._task.max_decompressed_message_bytes
        if record.body_size > limit and batch.attributes & CODEC_MASK:
            raise UncleanableLog(
                f"a compressed record of {record.body_size} bytes exceeds the configured limit of {limit}"
            )

    def _control_type(self, batch: BatchView) -> int | None:
        if not batch.attributes & CONTROL_BIT or batch.record_count <= 0:
            return None
        return parse_control_type(next(batch.records(INT_MAX)).key())
