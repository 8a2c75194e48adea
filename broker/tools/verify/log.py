"""Verifies one partition log in a single pass over its batches.

The batches and the damaged ranges come from `iter_segment`, as in recovery. Each batch is compared with the indexes,
the producer state and the leader epoch checkpoint. The dry run of startup decides each finding's effect and severity.
"""

from __future__ import annotations

import os.path
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from typing import NamedTuple

from odradek.broker.tools.files import open_segment, read_batch
from odradek.broker.tools.verify.context import LogCheckContext, LogCheckResult, LogContentType
from odradek.broker.tools.verify.findings import Finding, FindingCollector, StartupAction
from odradek.broker.tools.verify.indexes import IndexToCheck, OffsetIndexChecker, TimeIndexChecker
from odradek.broker.tools.verify.overlay import read_sparse_file
from odradek.broker.tools.verify.producers import ProducerStateChecker
from odradek.broker.tools.verify.records import RecordChecker
from odradek.broker.tools.verify.startup import DERIVED_SUFFIXES, LoadOutcome, Location
from odradek.protocol.records.batch import NO_LEADER_EPOCH, BatchHeader
from odradek.protocol.uuids import ZERO_UUID, format_uuid
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs
from odradek.storage.checkpoints.metadata_files import is_same_topic_id, read_partition_metadata
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint
from odradek.storage.segment.damage import MALFORMED_MARKER, TORN_BATCH, UNUSED_SPACE, DamagedRange, iter_segment
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.log_file import BatchView, LogFile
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

_FINDINGS_BY_REASON = {
    MALFORMED_MARKER: ("control", MALFORMED_MARKER),
    "wrong CRC": ("batch-crc", "CRC mismatch"),
    "wrong offset": ("batch-offsets", "the base offset is out of order"),
    "wrong leader epoch": ("batch-epoch", "the leader epoch is out of order"),
    TORN_BATCH: ("batch-torn", "incomplete batch"),
    UNUSED_SPACE: ("unused-space", "zeros follow the last batch"),
}
_REPAIRS = (StartupAction.TRUNCATE, StartupAction.DISCARD, StartupAction.REMOVE, StartupAction.REBUILD)


def describe_damage(damage: DamagedRange) -> tuple[str, str]:
    """Return the kind and the description of the finding for a damaged range."""
    default_kind = "batch-structure" if damage.size else "segment-gap"
    kind, description = _FINDINGS_BY_REASON.get(damage.reason, (default_kind, damage.reason))
    if not damage.size:
        return kind, f"offsets {damage.first_offset} to {(damage.end_offset or 0) - 1} are missing"
    return kind, description if damage.header else f"{description}; {damage.size} bytes cannot be read"


def _find_overlap(log: LogFile, damage: DamagedRange, next_base_offset: int | None) -> int | None:
    """Return the end offset of a batch that is in order, and is rejected only because of the next segment's name."""
    if damage.reason != "wrong offset" or damage.restored is not None or next_base_offset is None:
        return None
    header = log.header_at(damage.position)
    is_in_order = header.base_offset == damage.first_offset
    return header.next_offset if is_in_order and header.next_offset > next_base_offset else None


class LogFindings(FindingCollector):
    """The findings in one partition directory, with the action and severity that follow from the dry run of startup.

    Damage is "info" if a crash can explain it and startup repairs it. It is an error if the broker reports it.
    """

    def __init__(self, context: LogCheckContext, outcome: LoadOutcome) -> None:
        super().__init__()
        self.outcome = outcome
        self._context = context
        self._reported: set[tuple[Location, StartupAction | None]] = set()

    def add_error(
        self, kind: str, path: str, description: str, position: int | None = None, *, is_harmless: bool = False
    ) -> None:
        """See `FindingCollector`."""
        action = None
        with suppress(OSError):  # the checks report an unreadable file
            action = self.outcome.find_action(path, position)
        self._reported.add((Location(path, position or 0), action))
        if action is None and path.endswith(".checkpoint"):
            action = StartupAction.IGNORE
        if action in _REPAIRS or (self.outcome.failure and path.endswith(DERIVED_SUFFIXES)):
            is_harmless = self._context.may_have_crashed
        elif action is not None:
            is_harmless = False
        if kind == "unused-space" and action is StartupAction.TRUNCATE and not self.outcome.has_quarantined_segments:
            action = StartupAction.REMOVE  # no record is lost
        self.add(Finding(not is_harmless, kind, path, position, description, action))

    def add_remaining_actions(self) -> None:
        """Report the startup actions that no check has explained, such as those due to a checkpoint. Call this last."""
        outcome = self.outcome
        for location, damage in outcome.damage.items():
            if (location, StartupAction.KEEP) not in self._reported:
                kind, description = describe_damage(damage)
                self.add(Finding(True, kind, *location, description, StartupAction.KEEP))
        for location in sorted(outcome.restored):
            if (location, StartupAction.RESTORE) not in self._reported:
                self.add_error("batch-structure", location.path, "the header is damaged", location.position)
        if (start := outcome.truncation) and (start, StartupAction.TRUNCATE) not in self._reported:
            description = f"the log is not used from here on, and continues at offset {outcome.offsets.stop}"
            self.add_error("unused-tail", start.path, description, start.position)
        if failure := outcome.failure:
            self.add_failure(
                Finding(True, "load-failure", self._context.directory, None, str(failure.error), failure.action),
                is_cause=lambda finding: finding.action is failure.action,
            )


class LeaderEpochChecker:
    """Checks batch leader epochs against a log's `leader-epoch-checkpoint` file."""

    def __init__(self, fs: FileSystem, context: LogCheckContext, findings: LogFindings) -> None:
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
            if self._context.may_have_crashed and self._is_recovered(header):
                self._findings.add(Finding(False, "batch-epoch", path, position, description, StartupAction.REBUILD))
            else:
                self._findings.add_error("batch-epoch", path, description, position)

    def _is_recovered(self, header: BatchHeader) -> bool:
        """Return whether the leader epochs match a batch after startup, or no longer include its offset."""
        outcome = self._findings.outcome
        index = bisect_right(outcome.leader_epochs, header.base_offset, key=lambda entry: entry[1]) - 1
        return header.base_offset < outcome.offsets.start or (
            index >= 0 and outcome.leader_epochs[index][0] == header.partition_leader_epoch
        )

    def finish(self, end_offset: int) -> None:
        """Report an epoch that starts after the log end offset."""
        if self._start_offsets and self._start_offsets[-1] > end_offset:
            description = (
                f"epoch {self._epochs[-1]} begins at {self._start_offsets[-1]}, but the log ends at {end_offset}"
            )
            self._findings.add_error(
                "leader-epochs", self._path, description, is_harmless=self._context.may_have_crashed
            )


class OffsetGap(NamedTuple):
    """Offsets that are missing before a batch, or between two segments."""

    finding_kind: str
    path: str
    position: int
    expected_offset: int
    actual_offset: int
    is_loss: bool = False
    """Whether the gap is reported even in a compacted log."""


class LogChecker:
    """Checks one log. For the metadata log, `run` also stores the decoded records in `metadata_records`."""

    def __init__(
        self, fs: FileSystem, context: LogCheckContext, findings: LogFindings, on_progress: Callable[[int], None]
    ) -> None:
        self._fs = fs
        self._context = context
        self._findings = findings
        self._on_progress = on_progress
        self._offsets_by_extension: dict[str, set[int]] = {
            suffix: set() for suffix in (*SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX)
        }
        self.metadata_records: list[tuple[int, object]] = []
        self._next_offset = 0
        self._gaps: list[OffsetGap] = []
        # If true, offset gaps alone are not reported. The flag is also set when a batch has fewer records than offsets,
        # because only compaction creates such a batch.
        self._may_have_gaps = context.may_have_gaps
        self._is_corrupt = False
        self._batch_count = self._record_count = self._size_bytes = 0
        # The current segment's index checkers. They are dropped at the first damage, as later entries would mismatch.
        self._offset_index: OffsetIndexChecker | None = None
        self._time_index: TimeIndexChecker | None = None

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
        self._producers = ProducerStateChecker(self._fs, context, findings, snapshot_offsets)
        self._epochs = LeaderEpochChecker(self._fs, context, findings)
        if base_offsets:
            self._next_offset = base_offsets[0]
            self._producers.load_initial_state(base_offsets[0])
        for base_offset, next_base_offset in zip(base_offsets, [*base_offsets[1:], None], strict=False):
            self._check_segment(base_offset, next_base_offset)
        self._producers.check_snapshot_at(self._next_offset)
        kept_damage = findings.outcome.damage.values()
        is_corrupt = self._is_corrupt or bool(kept_damage)
        if not is_corrupt:
            self._producers.finish(self._next_offset)
            self._epochs.finish(self._next_offset)
        self._report_gaps()
        return LogCheckResult(
            context.tp,
            context.directory,
            base_offsets[0] if base_offsets else 0,
            self._next_offset,
            is_corrupt,
            len(base_offsets),
            self._batch_count,
            self._record_count,
            self._size_bytes,
            self._may_have_gaps,
            None if findings.outcome.failure else max((kept.end_offset or 0 for kept in kept_damage), default=0),
            findings.outcome.is_emptied and not context.is_future,  # a move copies the records again
            findings.outcome.surviving,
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
        if topic_id is not None and expected_id is not None and topic_id != expected_id:
            description = f"topic id {format_uuid(topic_id)}, but the cluster metadata has {format_uuid(expected_id)}"
            action = None if is_same_topic_id(topic_id, expected_id) else StartupAction.MARK_STRAY
            self._findings.add(Finding(True, "partition-metadata", path, None, description, action))
        elif topic_id == ZERO_UUID:
            self._findings.add_error("partition-metadata", path, "topic id is not set")

    def _check_orphaned_indexes(self, base_offsets: list[int]) -> None:
        for suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX):
            for base_offset in sorted(self._offsets_by_extension[suffix].difference(base_offsets)):
                self._findings.add_error("segment-missing", self._path(base_offset, suffix), "no matching .log file")

    def _check_segment(self, base_offset: int, next_base_offset: int | None) -> None:
        path = self._path(base_offset, LOG_SUFFIX)
        if base_offset < self._next_offset:
            description = f"starts at {base_offset}, but the previous segment has offset {self._next_offset - 1}"
            self._findings.add_error("segment-overlap", path, description)
            self._mark_corrupt()
        else:
            if base_offset > self._next_offset and not self._is_corrupt:
                self._check_gap_before(path, base_offset)
            self._create_index_checkers(base_offset, is_active=next_base_offset is None)
        self._next_offset = base_offset
        self._producers.check_snapshot_at(base_offset)
        with closing(open_segment(self._fs, path)) as log:
            self._scan_segment(log, base_offset, next_base_offset)
        txn_path = self._path(base_offset, TXN_INDEX_SUFFIX)
        data = self._fs.read_file(txn_path) if base_offset in self._offsets_by_extension[TXN_INDEX_SUFFIX] else None
        self._producers.check_txn_index(txn_path, base_offset, self._next_offset, data)

    def _check_gap_before(self, path: str, base_offset: int) -> None:
        """Record the gap before a segment. The index checkers must still be those of the previous segment."""
        context, gap = self._context, range(self._next_offset, base_offset)
        was_flushed = gap.start < context.parameters.recovery_point and not context.is_future
        if not (self._batch_count or was_flushed):
            return
        # Compaction writes matching indexes. After a clean shutdown, the mismatch itself is an error.
        is_indexed = any(index and index.last_offset in gap for index in (self._offset_index, self._time_index))
        is_loss = was_flushed and is_indexed and context.may_have_crashed
        self._gaps.append(OffsetGap("segment-gap", path, 0, gap.start, gap.stop, is_loss))
        self._producers.check_gap(path, gap.start, gap.stop)

    def _scan_segment(self, log: LogFile, base_offset: int, next_base_offset: int | None) -> None:
        records, end_position = RecordChecker(log.path, self._context.content_type, self._findings), 0
        self._size_bytes += log.size
        end_offset = self._findings.outcome.offsets.stop if next_base_offset is None else -1
        for item in iter_segment(log, base_offset, next_base_offset, likely_end_offset=end_offset):
            self._on_progress(item.size)
            if isinstance(item, BatchView):
                self._check_batch(log, item, records, base_offset)
                end_position = item.position + item.size
            elif overlap_end := _find_overlap(log, item, next_base_offset):
                self._next_offset = overlap_end  # reported with the next segment
                self._mark_corrupt()
            else:
                self._report_damage(log.path, item)
                if item.restored is not None:
                    self._check_batch(log, item.restored, records, base_offset)
        if self._offset_index is not None:
            self._offset_index.finish(end_position)
        if self._time_index is not None:
            self._time_index.finish()

    def _report_damage(self, path: str, damage: DamagedRange) -> None:
        kind, description = describe_damage(damage)
        # A crash can leave preallocated space in a segment that was active, or whose trimmed size was not flushed.
        is_padding = damage.reason == UNUSED_SPACE
        self._findings.add_error(
            kind, path, description, damage.position, is_harmless=is_padding and self._context.may_have_crashed
        )
        if not is_padding:
            self._mark_corrupt()
            self._next_offset = damage.end_offset or self._next_offset

    def _check_batch(self, log: LogFile, view: BatchView, records: RecordChecker, base_offset: int) -> None:
        batch = read_batch(log, view)
        position, header = batch.position, batch.header
        self._batch_count += 1
        if header.last_offset > base_offset + MAX_RELATIVE_OFFSET:
            description = f"offset {header.last_offset} is too far above the segment's base offset to be indexed"
            self._findings.add_error("batch-offsets", log.path, description, position)
            self._mark_corrupt()
        if not view.is_legacy:  # a compressed legacy message stores only its last offset
            is_repair_placeholder = header.record_count == 0 and header.max_timestamp < 0
            if header.record_count < header.last_offset_delta + 1 and not is_repair_placeholder:
                self._may_have_gaps = True
            if header.base_offset > self._next_offset and not self._is_corrupt:
                self._gaps.append(OffsetGap("batch-offsets", log.path, position, self._next_offset, header.base_offset))
        self._next_offset = header.next_offset
        count = records.check(batch)
        if count is None:
            self._mark_corrupt()
        self._record_count += count or 0
        self.metadata_records += records.metadata_records
        if self._offset_index is not None:
            self._offset_index.check_batch(position, header)
        if self._time_index is not None:
            self._time_index.check_batch(header)
        self._producers.check_snapshot_at(header.base_offset)
        self._producers.check_batch(log.path, position, header, records.marker)
        self._epochs.check_batch(log.path, position, header)

    def _mark_corrupt(self) -> None:
        self._is_corrupt = True
        self._producers.is_replayed_state_valid = False
        self._offset_index = self._time_index = None

    def _create_index_checkers(self, base_offset: int, *, is_active: bool) -> None:
        # Kafka 4.4 does not trim the indexes of the metadata log at shutdown.
        is_metadata = self._context.content_type is LogContentType.METADATA
        may_be_preallocated = is_active and (self._context.may_have_crashed or is_metadata)
        indexes: list[IndexToCheck | None] = []
        for suffix, kind in ((INDEX_SUFFIX, "index"), (TIME_INDEX_SUFFIX, "timeindex")):
            path = self._path(base_offset, suffix)
            if base_offset in self._offsets_by_extension[suffix]:
                data, hole_bytes = read_sparse_file(self._fs, path)
                indexes.append(IndexToCheck(path, base_offset, data, self._findings, may_be_preallocated, hole_bytes))
            else:
                indexes.append(None)
                self._findings.add_error(
                    f"{kind}-missing", path, "file is missing", is_harmless=self._context.may_have_crashed
                )
        offset_index, time_index = indexes
        self._offset_index = None if offset_index is None else OffsetIndexChecker(offset_index)
        self._time_index = None if time_index is None else TimeIndexChecker(time_index)

    def _report_gaps(self) -> None:
        context = self._context
        for gap in self._gaps:
            if self._may_have_gaps and not gap.is_loss:
                continue
            description = f"offsets {gap.expected_offset} to {gap.actual_offset - 1} are missing"
            # A crash can undo the deletion of an old segment while the segment after it stays deleted. A resumed move
            # copies everything above the recovery point again.
            is_harmless = gap.actual_offset <= context.log_start_offset or (
                context.is_future and gap.expected_offset >= context.parameters.recovery_point
            )
            self._findings.add_error(gap.finding_kind, gap.path, description, gap.position, is_harmless=is_harmless)
