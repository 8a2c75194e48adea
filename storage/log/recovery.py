"""The decision, for each damaged range that startup finds, to keep it in place or to truncate the log there.

A log is truncated only where nothing shows that the data was flushed, and the damage is either what an interrupted
write leaves or has nothing intact after it. Truncated bytes are first saved to the quarantine.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping
from struct import Struct
from typing import NamedTuple

from odradek.storage.env.sectors import BadSector
from odradek.storage.errors import SPACE_ERRNOS, CorruptRecord, NoSpaceForRecovery
from odradek.storage.log.integrity import has_abort_in, record_damage, restore_batch
from odradek.storage.log.state import LogState
from odradek.storage.segment.damage import (
    BAD_SECTOR,
    MAX_EPOCH,
    MAX_RECORDS_PER_BYTE,
    MISSING_BATCHES,
    SECTOR_BYTES,
    UNUSED_SPACE,
    DamagedRange,
    count_damaged_offsets,
    find_trailing_zeros,
    is_torn_write,
    iter_segment,
)
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY
from odradek.storage.segment.log_file import BatchCallback
from odradek.storage.segment.names import INDEX_SUFFIX, LOG_SUFFIX, TIME_INDEX_SUFFIX
from odradek.storage.segment.quarantine import mark_damaged, move_to_quarantine, quarantine
from odradek.storage.segment.recovery import recover_segment
from odradek.storage.segment.scan import SegmentScanResult
from odradek.storage.segment.segment import LogSegment
from odradek.storage.stats import LoadProgress

logger = logging.getLogger(__name__)


class FlushEvidence(NamedTuple):
    """Bounds on a log's flushed and end offsets, derived from its checkpoints, snapshots and `flushed-offset`."""

    had_clean_shutdown: bool
    flushed_offset: int
    """Damage below this offset is not caused by the last shutdown."""
    min_end_offset: int
    """The log had been flushed up to here even if its files now end earlier. Needs stronger evidence."""
    likely_end_offset: int
    """The highest log end offset that was recorded."""
    batch_end_offset: int
    """A recorded offset that no truncation has made stale, so it cannot be inside a gap between two batches."""
    damaged_segments: Collection[int]
    """Base offsets of the segments in which damage was kept before."""
    cleaner_offset: int
    """The cleaner has written and flushed the segments that start below this offset."""
    open_txns: Mapping[int, Mapping[int, int]] = {}
    """The result of `read_open_txns` by offset, for the snapshots that recovery replaces."""


class SegmentRecovery:
    """The recovery of one segment during loading.

    Args:
        evidence: What is known to have been flushed.
        on_lost: Called in log order with the first and end offset of each unreadable range that is kept.
    """

    def __init__(
        self, state: LogState, segment: LogSegment, evidence: FlushEvidence, on_lost: Callable[[int, int], None]
    ) -> None:
        self._state = state
        self._segment = segment
        self._evidence = evidence
        self._on_lost = on_lost
        next_segment = state.segments.next_segment(segment)
        self._end_offset = None if next_segment is None else next_segment.base_offset
        self._is_flushed = (
            evidence.had_clean_shutdown
            or segment.base_offset in evidence.damaged_segments
            or (self._end_offset is not None and self._end_offset <= evidence.flushed_offset)
        )
        self._kept: list[DamagedRange] = []
        self._zeros_position = -1

    def run(self, on_batch: BatchCallback, progress: LoadProgress, *, latest_epoch: int) -> SegmentScanResult:
        """Recover the segment; see `recover_segment`. Raises CorruptRecord if the log end cannot be established."""
        state, segment, evidence = self._state, self._segment, self._evidence
        is_epoch_known = evidence.had_clean_shutdown and state.epochs.latest_epoch >= 0
        items = iter_segment(
            segment.log,
            segment.base_offset,
            self._end_offset,
            max_epoch=state.epochs.latest_epoch if is_epoch_known else MAX_EPOCH,
            likely_end_offset=evidence.batch_end_offset if self._end_offset is None else -1,
        )
        offset_entry = self._read_last_entry(INDEX_SUFFIX, OFFSET_ENTRY)  # before the indexes are rebuilt
        time_entry = self._read_last_entry(TIME_INDEX_SUFFIX, TIME_ENTRY)
        result = recover_segment(
            segment, on_batch, progress, latest_epoch=latest_epoch, items=items, on_damage=self._on_damage
        )
        next_offset = max([result.next_offset, *[damage.end_offset or 0 for damage in self._kept]])
        if segment is state.segments.active and next_offset < evidence.min_end_offset:
            self._keep(DamagedRange(segment.size, 0, next_offset, evidence.likely_end_offset, MISSING_BATCHES))
            next_offset = evidence.likely_end_offset
        elif segment is not state.segments.active and next_offset < (self._end_offset or 0):
            self._on_gap(
                DamagedRange(segment.size, 0, next_offset, self._end_offset, MISSING_BATCHES),
                has_matching_indexes=(offset_entry is None or offset_entry[1] < segment.size)
                and (time_entry is None or time_entry[0] == segment.largest_timestamp),
            )
        if self._kept:
            segment.log.open().sync()  # the next startup regards all of a damaged segment as flushed
        record_damage(state, segment, self._kept)
        if segment.damage:
            mark_damaged(state.fs, state.path, segment.base_offset)
        segment.is_trusted = True
        return result._replace(next_offset=next_offset)

    def _read_last_entry(self, suffix: str, entry: Struct) -> tuple[int, ...] | None:
        """Return the last entry of a sealed segment's index, -1s if it is empty, or None if it is no evidence."""
        if self._end_offset is None or self._segment.base_offset < self._evidence.cleaner_offset:
            return None
        try:
            data = self._state.fs.read_file(self._segment.log.path.removesuffix(LOG_SUFFIX) + suffix)
        except FileNotFoundError:
            return None
        return entry.unpack(data[-entry.size :]) if len(data) >= entry.size else (-1, -1)

    def _on_gap(self, gap: DamagedRange, *, has_matching_indexes: bool) -> None:
        """Handle offsets that are missing before the next segment. Compaction and replication also leave such gaps."""
        state, segment, end_offset = self._state, self._segment, gap.end_offset or 0
        was_damaged = segment.base_offset in self._evidence.damaged_segments
        is_flushed = self._is_flushed or gap.first_offset < self._evidence.flushed_offset
        rolled_offsets = [offset for offset in state.roll_markers if segment.base_offset < offset <= end_offset]
        if segment.base_offset < self._evidence.cleaner_offset:
            rolled_offsets = []  # Kafka's cleaner leaves the markers of the segments that it rewrites
        is_short = max(rolled_offsets, default=0) > gap.first_offset
        if rolled_offsets and not is_short and not was_damaged:
            return
        may_have_lost_txn_marker = self._may_have_lost_txn_marker()
        must_be_contiguous = may_have_lost_txn_marker or state.config.mirror_name or state.config.journal_enable
        if is_short and must_be_contiguous and not is_flushed:
            # Flushes are in offset order, so the later segments are unflushed too, as they are after a torn write.
            logger.warning("truncating log after lost writes path=%s %s", segment.log.path, gap.describe())
            quarantine_segments_after(state, segment.base_offset)
            return
        # The cleaner flushes a segment with its indexes, so they match unless batches were lost.
        has_index_evidence = not has_matching_indexes or has_abort_in(
            segment.txn_index.read_bytes(), gap.first_offset, end_offset
        )
        if may_have_lost_txn_marker:
            is_lost = is_short or has_index_evidence or not (state.may_have_gaps or self._do_txns_span(gap))
        else:
            is_lost = is_flushed and has_index_evidence
        if is_lost or (was_damaged and not state.config.is_compact):
            self._keep(gap)

    def _do_txns_span(self, gap: DamagedRange) -> bool:
        """Return whether the producer snapshot after a gap showed that no ongoing transaction ended in it."""
        open_txns = self._evidence.open_txns.get(gap.end_offset or 0, {})
        return all(
            open_txns.get(entry.producer_id, gap.first_offset) < gap.first_offset
            for entry in self._state.producers.producers.values()
            if entry.has_ongoing_transaction
        )

    def _may_have_lost_txn_marker(self) -> bool:
        """A crash can lose a rolled segment's last batches but keep later ones, whose commit would expose an abort."""
        state = self._state
        return any(entry.has_ongoing_transaction for entry in state.producers.producers.values()) and any(
            segment.size for segment in state.segments.from_offset(self._segment.base_offset)[1:]
        )

    def _on_damage(self, damage: DamagedRange) -> bool:
        """Return True to keep the range, or prepare the truncation and return False."""
        if self._zeros_position < 0:
            self._zeros_position = find_trailing_zeros(self._segment.log)
        is_tail = damage.end_position >= self._zeros_position
        if damage.reason == UNUSED_SPACE and self._kept and self._kept[-1].end_position == damage.position:
            self._kept[-1] = self._kept[-1]._replace(size=self._kept[-1].size + damage.size, header=None)
            self._on_lost(damage.first_offset, self._kept[-1].end_offset or 0)
            return True
        if not self._should_keep(damage, is_tail=is_tail):
            try:
                self._save_truncated_data(damage)
                return False
            except BadSector:  # the error may be transient, and the bytes that follow have no other copy
                self._is_flushed = True
        if damage.restored is not None:
            restore_batch(self._state, self._segment.log, damage)
            self._state.stats.restored_batches += 1
        elif damage.end_offset is None:
            self._keep(damage._replace(end_offset=self._find_log_end(damage)))
        else:
            self._keep(damage)
        return True

    def _keep(self, damage: DamagedRange) -> None:
        self._kept.append(damage)
        if damage.may_hold_marker:
            self._on_lost(damage.first_offset, damage.end_offset or 0)

    def _should_keep(self, damage: DamagedRange, *, is_tail: bool) -> bool:
        evidence, config = self._evidence, self._state.config
        if damage.reason == BAD_SECTOR:
            return True
        if damage.reason == UNUSED_SPACE:
            return damage.first_offset != self._end_offset and (
                damage.first_offset < evidence.min_end_offset or (self._is_flushed and self._end_offset is not None)
            )
        if damage.first_offset < evidence.flushed_offset:
            return True
        if evidence.had_clean_shutdown and is_tail and 0 < evidence.flushed_offset == damage.first_offset:
            return damage.header is not None  # otherwise these bytes follow the end of the log
        if self._is_flushed:
            return True
        if is_torn_write(self._segment.log, damage):
            return False
        # Flushes for producers are not checkpointed immediately, so even the last batch may have been flushed.
        return config.has_flush_policy or not is_tail or self._end_offset is not None

    def _find_log_end(self, damage: DamagedRange) -> int:
        """Return the offset after damage at the end of the log."""
        recorded_offset, log = self._evidence.likely_end_offset, self._segment.log
        is_recorded = recorded_offset > damage.first_offset
        if is_recorded and self._evidence.had_clean_shutdown:
            return recorded_offset
        count, position = count_damaged_offsets(log, damage.position, damage.end_position)  # flushed more recently
        if damage.reason == BAD_SECTOR:  # the batches may have been acknowledged, and may become readable again
            count += (damage.end_position - position) * MAX_RECORDS_PER_BYTE
        elif not is_recorded and position < damage.end_position:
            mark_damaged(self._state.fs, self._state.path, self._segment.base_offset)
            raise CorruptRecord(f"cannot establish the log end offset: path={log.path} {damage.describe()}")
        return max(recorded_offset, damage.first_offset + count)

    def _save_truncated_data(self, damage: DamagedRange) -> None:
        state, log = self._state, self._segment.log
        if damage.reason != UNUSED_SPACE:
            end = min(log.size, self._zeros_position + SECTOR_BYTES)  # a batch may end in zeros
            try:
                path = quarantine(state.fs, log.path, damage.position, end, max_bytes=state.config.quarantine_bytes)
            except OSError as error:
                if error.errno not in SPACE_ERRNOS:
                    raise
                raise NoSpaceForRecovery(
                    f"no space to save the end of the log: path={log.path} {damage.describe()}", end - damage.position
                ) from error
            logger.warning("saved unflushed data path=%s copy=%s %s", log.path, path, damage.describe())
        if damage.first_offset != self._end_offset:
            # Before the truncation. In the other order, a crash in between would leave valid segments with a gap
            # between them, which the next recovery could not detect.
            quarantine_segments_after(state, self._segment.base_offset, saved_bytes=log.size - damage.position)


def quarantine_segments_after(state: LogState, base_offset: int, *, saved_bytes: int = 0) -> None:
    """Durably move the segments above `base_offset` to the quarantine, where `saved_bytes` were just added."""
    segments = [segment for segment in state.segments if segment.base_offset > base_offset]
    paths = [segment.log.path for segment in segments if segment.size]
    move_to_quarantine(state.fs, paths, max_bytes=state.config.quarantine_bytes + saved_bytes)
    for segment in segments:
        state.segments.remove(segment)
        segment.unlink()
    if segments:
        state.fs.sync_dir(state.path)
