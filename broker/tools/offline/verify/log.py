"""Verifies one partition log in a single pass over its batches.

Each batch is compared with the indexes, the producer state and the leader epoch checkpoint.

Damage is "recoverable" if a crash explains it and the next startup repairs it. Recoverable damage is reported
with the severity "info", and all other damage with the severity "error".
"""

from __future__ import annotations

import os.path
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from odradek.broker.tools.offline.readers import BatchFileReader, FileBatch
from odradek.broker.tools.offline.verify.context import LogCheckContext, LogCheckResult, LogContentType
from odradek.broker.tools.offline.verify.findings import FindingCollector
from odradek.broker.tools.offline.verify.indexes import IndexToCheck, OffsetIndexChecker, TimeIndexChecker
from odradek.broker.tools.offline.verify.producers import ProducerStateChecker
from odradek.broker.tools.offline.verify.records import RecordChecker
from odradek.protocol.records.batch import MAGIC_V2, NO_LEADER_EPOCH, BatchHeader
from odradek.protocol.records.control import EndTxnMarker
from odradek.protocol.uuids import ZERO_UUID, format_uuid
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs
from odradek.storage.checkpoints.metadata_files import read_partition_metadata
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.names import (
    INDEX_SUFFIX,
    LEADER_EPOCH_CHECKPOINT,
    LOG_SUFFIX,
    PARTITION_METADATA,
    SEGMENT_SUFFIXES,
    SNAPSHOT_SUFFIX,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    parse_segment_file,
)


class LeaderEpochChecker:
    """Checks batch leader epochs against a log's `leader-epoch-checkpoint` file."""

    def __init__(self, fs: FileSystem, context: LogCheckContext, findings: FindingCollector) -> None:
        self._context = context
        self._findings = findings
        self._path = os.path.join(context.directory, LEADER_EPOCH_CHECKPOINT)
        self._start_offsets: list[int] = []
        self._epochs: list[int] = []
        self._last_epoch = -1
        self._is_readable = True
        try:
            entries = read_leader_epochs(fs, self._path)
        except CorruptCheckpoint as error:
            self._is_readable = False
            findings.add_error("leader-epochs", self._path, error.reason)
            return
        self._epochs = [epoch for epoch, _ in entries]
        self._start_offsets = [start for _, start in entries]

    def check_batch(self, path: str, position: int, header: BatchHeader) -> None:
        """Check the leader epoch of the next batch."""
        epoch = header.partition_leader_epoch
        if epoch == NO_LEADER_EPOCH:
            return
        is_recoverable = self._context.is_recoverable(header.base_offset)
        if not self._start_offsets:
            if epoch < self._last_epoch:
                description = (
                    f"leader epoch decreases from {self._last_epoch} to {epoch} at offset {header.base_offset}"
                )
                self._findings.add_error("batch-epoch", path, description, position)
            elif self._last_epoch < 0 and self._is_readable:
                description = f"no entries, but the log contains epoch {epoch}"
                self._findings.add_info("leader-epochs", self._path, description)
            self._last_epoch = max(epoch, self._last_epoch)
            return
        entry_index = bisect_right(self._start_offsets, header.base_offset) - 1
        # Records before the first checkpoint entry are below the log start offset. Their epoch is no longer in the
        # checkpoint, so check only that it is not higher than the first entry's epoch.
        checkpoint_epoch = self._epochs[max(entry_index, 0)]
        if checkpoint_epoch != epoch if entry_index >= 0 else epoch > checkpoint_epoch:
            description = (
                f"epoch {epoch} at offset {header.base_offset}, but {LEADER_EPOCH_CHECKPOINT} has {checkpoint_epoch}"
            )
            self._findings.add_error("batch-epoch", path, description, position, is_recoverable=is_recoverable)

    def finish(self, end_offset: int) -> None:
        """Report an epoch that starts after the log end offset."""
        if self._start_offsets and self._start_offsets[-1] > end_offset:
            description = (
                f"epoch {self._epochs[-1]} begins at {self._start_offsets[-1]}, but the log ends at {end_offset}"
            )
            self._findings.add_error(
                "leader-epochs", self._path, description, is_recoverable=not self._context.had_clean_shutdown
            )


class OffsetGap(NamedTuple):
    """Offsets that are missing before a batch, or between two segments."""

    finding_kind: str
    path: str
    position: int
    expected_offset: int
    actual_offset: int


class _PendingBatch(NamedTuple):
    """A batch whose index, producer and leader epoch checks wait until the next batch has been read.

    The CRC does not cover the base offset. If corruption made the base offset too large, it looks like an ordinary
    offset gap until the next batch turns out to have a lower offset.
    """

    position: int
    header: BatchHeader
    marker: EndTxnMarker | None
    expected_offset: int
    """The offset at which this batch was expected to start."""


class LogScanState:
    """State carried from one segment to the next while a log is checked."""

    def __init__(
        self,
        fs: FileSystem,
        context: LogCheckContext,
        findings: FindingCollector,
        producer_checker: ProducerStateChecker,
        epoch_checker: LeaderEpochChecker,
        on_progress: Callable[[int], None],
    ) -> None:
        self.fs = fs
        self.context = context
        self.findings = findings
        self.producer_checker = producer_checker
        self.epoch_checker = epoch_checker
        self.on_progress = on_progress
        self.next_offset = 0
        self.gaps: list[OffsetGap] = []
        # If true, offset gaps are not reported. The flag is also set when a batch has fewer records than offsets,
        # because only compaction creates such a batch.
        self.may_have_gaps = context.may_have_gaps
        self.is_corrupt = False
        self.batch_count = self.record_count = self.size_bytes = 0
        # (offset, decoded record) pairs, collected only for the metadata log.
        self.metadata_records: list[tuple[int, object]] = []
        self.collect_metadata_records = False


class SegmentChecker:
    """Checks one `.log` file."""

    def __init__(
        self,
        state: LogScanState,
        path: str,
        base_offset: int,
        offset_index_checker: OffsetIndexChecker | None,
        time_index_checker: TimeIndexChecker | None,
    ) -> None:
        self._state = state
        self._path = path
        self._base_offset = base_offset
        self._offset_index_checker = offset_index_checker
        self._time_index_checker = time_index_checker
        self._record_checker = RecordChecker(path, state.context.content_type, state.findings)
        self._is_corrupt = False
        self._pending_batch: _PendingBatch | None = None

    def run(self, *, is_active: bool) -> None:
        """Check the segment, raising OSError if it cannot be read."""
        state = self._state
        reader = BatchFileReader(state.fs, self._path)
        state.size_bytes += reader.file_size
        for batch in reader:
            state.on_progress(batch.header.size_bytes)
            state.batch_count += 1
            if not self._check_batch(batch):
                return  # recovery truncates the log here, so the rest is irrelevant
        if is_active:
            self._check_last_batch()
        self._process_pending_batch()
        if reader.end_position < reader.file_size:
            self._check_trailing_bytes(reader)
        if not self._is_corrupt:
            if self._offset_index_checker is not None:
                self._offset_index_checker.finish(reader.end_position)
            if self._time_index_checker is not None:
                self._time_index_checker.finish()

    def _check_batch(self, batch: FileBatch) -> bool:
        """Check a batch. Return False if recovery would truncate the log at it."""
        state, header = self._state, batch.header
        if not batch.is_crc_valid:
            self._process_pending_batch()
            is_recoverable = self._is_recoverable() and state.context.content_type is not LogContentType.METADATA
            state.findings.add_error(
                "batch-crc", self._path, "CRC mismatch", batch.position, is_recoverable=is_recoverable
            )
            self._mark_corrupt()
            if 0 <= header.last_offset - state.next_offset <= MAX_RELATIVE_OFFSET:
                state.next_offset = header.next_offset  # the header may be corrupt, but this offset is plausible
            return not is_recoverable
        expected_offset = state.next_offset
        if not self._check_offsets(batch.position, header):
            return True
        if header.magic >= MAGIC_V2:
            expected_offset = self._track_offset_gap(batch.position, header)
        self._process_pending_batch()
        count = self._record_checker.check(batch)
        if count is None:
            self._mark_corrupt()
        else:
            state.record_count += count
        if state.collect_metadata_records:
            state.metadata_records += self._record_checker.metadata_records
        self._pending_batch = _PendingBatch(batch.position, header, self._record_checker.marker, expected_offset)
        state.next_offset = header.next_offset
        return True

    def _check_last_batch(self) -> None:
        """Report a gap before the last batch if the batch would end at the recovery point without it."""
        pending, recovery_point = self._pending_batch, self._state.context.recovery_point
        if pending is None or self._is_corrupt or not self._state.may_have_gaps:
            return
        header = pending.header
        if pending.expected_offset + header.last_offset_delta + 1 == recovery_point < header.next_offset:
            description = f"expected offset {pending.expected_offset}, found {header.base_offset}"
            self._state.next_offset = pending.expected_offset
            self._report_invalid_offsets(pending.position, description)

    def _is_recoverable(self) -> bool:
        return self._state.context.is_recoverable(self._state.next_offset)

    def _check_offsets(self, position: int, header: BatchHeader) -> bool:
        """Check a batch's offsets. Return False if they are invalid and the batch must be skipped."""
        state, pending = self._state, self._pending_batch
        # A compressed legacy message stores only its last offset.
        first_offset = header.base_offset if header.magic >= MAGIC_V2 else header.last_offset
        is_in_range = header.base_offset <= header.last_offset <= self._base_offset + MAX_RELATIVE_OFFSET
        if is_in_range and first_offset >= state.next_offset:
            return True
        if is_in_range and pending is not None and pending.expected_offset <= first_offset:
            # This batch would be in order without the pending batch, so it is the pending batch's offset that is
            # corrupt.
            description = (
                f"offset {pending.header.base_offset} is out of order between {pending.expected_offset} and "
                f"{first_offset}"
            )
            self._report_invalid_offsets(pending.position, description)
            state.gaps = [gap for gap in state.gaps if (gap.path, gap.position) != (self._path, pending.position)]
            self._pending_batch = None
            state.next_offset = first_offset
            return True
        description = f"expected offset {state.next_offset}, found {header.base_offset} to {header.last_offset}"
        self._report_invalid_offsets(position, description)
        return False

    def _report_invalid_offsets(self, position: int, description: str) -> None:
        self._state.findings.add_error(
            "batch-offsets", self._path, description, position, is_recoverable=self._is_recoverable()
        )
        self._mark_corrupt()

    def _track_offset_gap(self, position: int, header: BatchHeader) -> int:
        """Add any offset gap before a batch to `state.gaps`. Return the base offset that the batch would have without a
        gap.
        """
        state = self._state
        expected_offset = state.next_offset
        is_repair_placeholder = header.record_count == 0 and header.max_timestamp < 0
        if header.record_count < header.last_offset_delta + 1 and not is_repair_placeholder:
            state.may_have_gaps = True
        if header.base_offset > expected_offset and not state.is_corrupt:
            state.gaps.append(OffsetGap("batch-offsets", self._path, position, expected_offset, header.base_offset))
        return expected_offset

    def _process_pending_batch(self) -> None:
        """Pass the pending batch to the index, producer and leader epoch checkers."""
        state, pending = self._state, self._pending_batch
        self._pending_batch = None
        if pending is None:
            return
        position, header, marker, _ = pending
        if not self._is_corrupt:
            if self._offset_index_checker is not None:
                self._offset_index_checker.check_batch(position, header)
            if self._time_index_checker is not None:
                self._time_index_checker.check_batch(header)
        state.producer_checker.check_snapshot_at(header.base_offset)
        state.producer_checker.check_batch(self._path, position, header, marker)
        state.epoch_checker.check_batch(self._path, position, header)

    def _mark_corrupt(self) -> None:
        self._is_corrupt = self._state.is_corrupt = True
        self._state.producer_checker.is_replayed_state_valid = False

    def _check_trailing_bytes(self, reader: BatchFileReader) -> None:
        state = self._state
        trailing_bytes = reader.file_size - reader.end_position
        state.on_progress(trailing_bytes)
        if reader.has_only_trailing_zeros(state.fs):
            # After a crash, a segment can still have its preallocated space: either the segment was active, or it was
            # trimmed but its new size had not been flushed.
            is_recoverable = not state.context.had_clean_shutdown
            description = f"{trailing_bytes} bytes of zeros follow the last batch"
            state.findings.add_error(
                "unused-space", self._path, description, reader.end_position, is_recoverable=is_recoverable
            )
            return
        kind = "batch-torn" if reader.has_incomplete_batch else "batch-structure"
        description = f"{reader.corruption_reason}; {trailing_bytes} bytes cannot be read"
        is_recoverable = self._is_recoverable()
        state.findings.add_error(kind, self._path, description, reader.end_position, is_recoverable=is_recoverable)
        self._mark_corrupt()


class LogChecker:
    """Checks one log. For the metadata log, `run` also stores the decoded records in `metadata_records`."""

    def __init__(
        self, fs: FileSystem, context: LogCheckContext, findings: FindingCollector, on_progress: Callable[[int], None]
    ) -> None:
        self._fs = fs
        self._context = context
        self._findings = findings
        self._on_progress = on_progress
        self._offsets_by_extension: dict[str, set[int]] = {
            suffix: set() for suffix in (*SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX)
        }
        self.metadata_records: list[tuple[int, object]] = []

    def run(self) -> LogCheckResult:
        """Check the log. I/O errors are recorded as findings instead of being raised."""
        try:
            return self._run()
        except OSError as error:
            self._findings.add_io_error(self._context.directory, error)
            return LogCheckResult(self._context.tp, self._context.directory, is_corrupt=True)

    def _run(self) -> LogCheckResult:
        context, findings = self._context, self._findings
        self._scan_directory()
        self._check_topic_id()
        base_offsets = sorted(self._offsets_by_extension[LOG_SUFFIX])
        self._check_orphaned_indexes(base_offsets)
        snapshot_offsets = sorted(self._offsets_by_extension[SNAPSHOT_SUFFIX])
        producer_checker = ProducerStateChecker(self._fs, context, findings, snapshot_offsets)
        state = LogScanState(
            self._fs,
            context,
            findings,
            producer_checker,
            LeaderEpochChecker(self._fs, context, findings),
            self._on_progress,
        )
        state.collect_metadata_records = context.content_type is LogContentType.METADATA
        if base_offsets:
            state.next_offset = base_offsets[0]
            producer_checker.load_initial_state(base_offsets[0])
        for next_index, base_offset in enumerate(base_offsets, 1):
            self._check_segment(
                state, base_offset, base_offsets[next_index] if next_index < len(base_offsets) else None
            )
        producer_checker.check_snapshot_at(state.next_offset)
        if not state.is_corrupt:
            producer_checker.finish(state.next_offset)
            state.epoch_checker.finish(state.next_offset)
            if state.next_offset < context.flushed_offset:
                description = f"flushed up to offset {context.flushed_offset}, but the log ends at {state.next_offset}"
                findings.add_error("segment-gap", context.directory, description)
        self._report_gaps(state)
        self.metadata_records = state.metadata_records
        return LogCheckResult(
            context.tp,
            context.directory,
            base_offsets[0] if base_offsets else 0,
            state.next_offset,
            state.is_corrupt,
            len(base_offsets),
            state.batch_count,
            state.record_count,
            state.size_bytes,
            state.may_have_gaps,
        )

    def _scan_directory(self) -> None:
        leftovers: Counter[str] = Counter()
        for entry in self._fs.list_dir(self._context.directory):
            parsed = parse_segment_file(entry.name)
            if parsed is None or not entry.is_file:
                continue
            if parsed.suffix:
                leftovers[parsed.suffix] += 1
            else:
                self._offsets_by_extension[parsed.extension].add(parsed.base_offset)
        for suffix, count in leftovers.items():
            self._findings.add_info("leftover", self._context.directory, f"{count} leftover {suffix} files")

    def _path(self, base_offset: int, suffix: str) -> str:
        return os.path.join(self._context.directory, f"{base_offset:020d}{suffix}")

    def _check_topic_id(self) -> None:
        path = os.path.join(self._context.directory, PARTITION_METADATA)
        try:
            topic_id = read_partition_metadata(self._fs, self._context.directory)
        except CorruptCheckpoint as error:
            self._findings.add_error("partition-metadata", path, error.reason)
            return
        expected_id = self._context.topic_id
        if topic_id == ZERO_UUID:
            self._findings.add_error("partition-metadata", path, "topic id is not set")
        elif topic_id is not None and expected_id is not None and topic_id != expected_id:
            description = f"topic id {format_uuid(topic_id)}, but the cluster metadata has {format_uuid(expected_id)}"
            self._findings.add_error("partition-metadata", path, description)

    def _check_orphaned_indexes(self, base_offsets: list[int]) -> None:
        for suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX):
            for base_offset in sorted(self._offsets_by_extension[suffix].difference(base_offsets)):
                path = self._path(base_offset, suffix)
                is_recoverable = not self._context.had_clean_shutdown
                self._findings.add_error(
                    "segment-missing", path, "no matching .log file", is_recoverable=is_recoverable
                )

    def _check_segment(self, state: LogScanState, base_offset: int, next_base_offset: int | None) -> None:
        path = self._path(base_offset, LOG_SUFFIX)
        is_overlapping = base_offset < state.next_offset
        if is_overlapping:
            description = f"starts at {base_offset}, but the previous segment ends at {state.next_offset}"
            is_recoverable = self._context.is_recoverable(base_offset)
            self._findings.add_error("segment-overlap", path, description, is_recoverable=is_recoverable)
            state.is_corrupt = True
            state.producer_checker.is_replayed_state_valid = False
        elif base_offset > state.next_offset and not state.is_corrupt and state.batch_count:
            state.gaps.append(OffsetGap("segment-gap", path, 0, state.next_offset, base_offset))
            state.producer_checker.check_gap(path, state.next_offset, base_offset)
        state.next_offset = base_offset
        state.producer_checker.check_snapshot_at(base_offset)
        offset_index_checker, time_index_checker = (
            (None, None) if is_overlapping else self._create_index_checkers(base_offset, next_base_offset)
        )
        SegmentChecker(state, path, base_offset, offset_index_checker, time_index_checker).run(
            is_active=next_base_offset is None
        )
        txn_path = self._path(base_offset, TXN_INDEX_SUFFIX)
        data = self._fs.read_file(txn_path) if base_offset in self._offsets_by_extension[TXN_INDEX_SUFFIX] else None
        is_recoverable = self._context.will_repair_indexes(next_base_offset)
        state.producer_checker.check_txn_index(
            txn_path, base_offset, state.next_offset, data, is_recoverable=is_recoverable
        )

    def _create_index_checkers(
        self, base_offset: int, next_base_offset: int | None
    ) -> tuple[OffsetIndexChecker | None, TimeIndexChecker | None]:
        """Return checkers for a segment's offset and time indexes, or None for a missing index."""
        context = self._context
        is_recoverable = context.will_repair_indexes(next_base_offset)
        may_be_preallocated = not context.had_clean_shutdown and next_base_offset is None
        indexes: list[IndexToCheck | None] = []
        for suffix, kind in ((INDEX_SUFFIX, "index"), (TIME_INDEX_SUFFIX, "timeindex")):
            path = self._path(base_offset, suffix)
            if base_offset in self._offsets_by_extension[suffix]:
                data = self._fs.read_file(path)
                indexes.append(
                    IndexToCheck(path, base_offset, data, self._findings, may_be_preallocated, is_recoverable)
                )
            else:
                indexes.append(None)
                self._findings.add_error(f"{kind}-missing", path, "file is missing", is_recoverable=is_recoverable)
        index, timeindex = indexes
        return (
            None if index is None else OffsetIndexChecker(index),
            None if timeindex is None else TimeIndexChecker(timeindex),
        )

    def _report_gaps(self, state: LogScanState) -> None:
        if state.may_have_gaps:
            return
        for gap in state.gaps:
            description = f"offsets {gap.expected_offset} to {gap.actual_offset - 1} are missing"
            # A gap below the log start offset is harmless. A crash can undo the deletion of an old segment while the
            # segment after it stays deleted.
            is_recoverable = (
                self._context.is_recoverable(gap.expected_offset) or gap.actual_offset <= self._context.log_start_offset
            )
            self._findings.add_error(
                gap.finding_kind, gap.path, description, gap.position, is_recoverable=is_recoverable
            )
