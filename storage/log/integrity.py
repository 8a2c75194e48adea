"""Checking sealed segments for damage, and recording the damage that a check or recovery finds.

Damaged bytes stay in their file, and are never read. A marker file in the quarantine makes the next startup find them
again. Startup reads few other sealed segments, so the rest are untrusted until they are checked: reads verify the batch
headers they rely on, and whatever could lose or expose records because of a wrong index waits for the check.

See docs/design/adr/0020-non-destructive-recovery.md.
"""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from odradek.storage.errors import DiskFull, StorageFailure
from odradek.storage.log.state import LogState
from odradek.storage.log.txn_rescan import TxnRescan, create_txn_checker
from odradek.storage.producers.snapshot import find_ended_txns, read_open_txns
from odradek.storage.segment.damage import (
    MAX_EPOCH,
    MISSING_BATCHES,
    UNUSED_SPACE,
    WINDOW_BYTES,
    DamagedRange,
    iter_segment,
)
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET, OFFSET_ENTRY, TIME_ENTRY
from odradek.storage.segment.log_file import BatchView, LogFile
from odradek.storage.segment.names import INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX
from odradek.storage.segment.quarantine import mark_damaged, quarantine
from odradek.storage.segment.scan import IndexBuilder, SegmentScan
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.snapshots import LogSnapshot
from odradek.storage.segment.txn_check import TxnIndexChecker
from odradek.storage.segment.txn_index import AbortedTxn, decode_aborted_txns, encode_aborted_txns
from odradek.storage.stats import LoadProgress

MAX_INLINE_CHECK_BYTES: Final = 1 << 16
"""A segment up to this size is checked in the calling thread, which costs about as much as loading its indexes."""
MAX_INLINE_CHECKS: Final = 2
"""Per operation. Planning a check can take time in proportion to the number of segments."""
_MAX_LOGGED_RANGES: Final = 20
_RESTORED_BYTES: Final = 128  # covers the fields outside the CRC, and a whole transaction marker

logger: Final = logging.getLogger(__name__)

_temporary_file_numbers = itertools.count()


class SegmentCheck:
    """A check of one sealed segment and its indexes. Create and apply it on the event loop thread.

    Args:
        segment: One of the log's sealed segments.
        expects_no_gap: Whether offsets missing at the end of the segment count as damage even if the indexes match.
    """

    def __init__(self, state: LogState, segment: LogSegment, *, expects_no_gap: bool = False) -> None:
        self._state = state
        self._segment = segment
        self._snapshot = LogSnapshot(state, [segment])
        self._log = LogFile(state.fs, segment.log.path, segment.log.size)
        self._end_offset = min(state.segment_end_offset(segment), segment.base_offset + MAX_RELATIVE_OFFSET + 1)
        self._log_start_offset = state.offsets.log_start_offset
        self._expects_no_gap = expects_no_gap or bool(segment.damage)
        self._may_have_gaps = state.may_have_gaps
        self._gap = range(0)  # the offsets that are missing at the end of the segment, unless they count as damage
        self._index_builder = self._create_index_builder()
        previous = state.segments.floor(segment.base_offset - 1)
        self._txns_at_start = () if previous is None else previous.open_txns
        self._rescan = TxnRescan(state, segment)
        self._txns_at_end: tuple[tuple[int, int], ...] | None = None
        self._new_txn_index_path = (
            f"{segment.txn_index.path}.{next(_temporary_file_numbers)}.tmp"  # checks may run concurrently
        )
        self._writes: deque[Callable[[], None]] = deque()  # filled at the end of the scan
        self._restored_count = 0
        self._damage: list[DamagedRange] = []
        self._has_valid_indexes = False
        self._new_txn_index: bytes | None = None
        self._progress = LoadProgress()
        self._steps = self._run()

    def _create_index_builder(self) -> IndexBuilder:
        return IndexBuilder(self._segment.offset_index, self._segment.time_index, self._segment.index_interval_bytes)

    @property
    def checked_bytes(self) -> int:
        """The number of bytes checked so far."""
        return self._progress.scanned_bytes

    def is_valid(self) -> bool:
        """Return whether the segment is still part of the log. If not, discard the check and its errors."""
        return not self._state.is_closed and self._snapshot.is_valid(self._state) and self._rescan.is_valid(self._state)

    def run_step(self) -> bool:
        """Check about 1 MiB or write one correction, and return whether more remains. Blocks; may run in any thread.

        Call `is_valid` before each step, because the scan of a file that was replaced must not lead to a write.

        Raises:
            StorageFailure: I/O failed. The step may be retried.
        """
        try:
            if self._writes:
                self._writes[0]()
                self._writes.popleft()
            elif next(self._steps, False):
                return True
            return bool(self._writes)
        except OSError as error:
            if not self._writes:  # the error has ended the generator
                self._damage, self._index_builder, self._steps = [], self._create_index_builder(), self._run()
            raise StorageFailure(f"cannot check {self._log.path}: {error}", self._log.path) from error
        finally:
            self._log.close()

    def _run(self) -> Iterator[bool]:
        base_offset, stored = self._segment.base_offset, self._read(TXN_INDEX_SUFFIX)
        txns = create_txn_checker(
            self._state.fs, self._snapshot.path, base_offset, decode_aborted_txns(stored), self._txns_at_start
        )
        writes: list[Callable[[], None]] = []

        def on_damage(damage: DamagedRange) -> bool:
            self._damage.append(damage)
            if damage.restored is None:
                txns.on_damage(damage.first_offset, damage.end_offset or 0)
            else:
                writes.append(partial(self._restore, damage, self._log.read(damage.position, _RESTORED_BYTES)))
            return True

        items = self._verify_indexes(iter_segment(self._log, base_offset, self._end_offset))
        scan = SegmentScan(items, self._index_builder, txns.on_batch, on_damage, self._progress, latest_epoch=MAX_EPOCH)
        while scan.run(WINDOW_BYTES):
            yield True
        next_offset = max([scan.next_offset, *[damage.end_offset or 0 for damage in self._damage]])
        has_unexplained_gap = next_offset < self._end_offset and not self._may_have_gaps
        if txns.needs_earlier_segments or (has_unexplained_gap and txns.ongoing() is None):
            self._rescan.is_started = True
            yield True
            for checker in self._rescan.run(decode_aborted_txns(stored)):
                txns = checker
                yield True
        has_lost_abort = has_abort_in(stored, next_offset, self._end_offset)
        if self._state.config.is_compact:
            is_gap_damage = self._expects_no_gap and has_lost_abort
        else:
            is_gap_damage = self._expects_no_gap or has_lost_abort or not self._has_valid_indexes
        lost_txns: dict[int, int] = {}
        yield from self._find_lost_txns(txns, next_offset, lost_txns)
        indexed_ids = {txn.producer_id for txn in decode_aborted_txns(stored) if txn.last_offset >= next_offset}
        for producer_id, first_offset in lost_txns.items():
            is_gap_damage = True
            if producer_id not in indexed_ids:  # the entry may have been lost together with a whole segment
                txns.abort_without_marker(producer_id, first_offset, self._end_offset - 1)
        if is_gap_damage and next_offset < self._end_offset:
            on_damage(DamagedRange(self._log.size, 0, next_offset, self._end_offset, MISSING_BATCHES))
        else:
            self._gap = range(next_offset, self._end_offset)
        if any(_is_loss(damage) for damage in self._damage):
            writes.append(self._mark_damaged)
        self._txns_at_end, content = txns.ongoing(), encode_aborted_txns(txns.entries())
        if content != stored:
            self._new_txn_index = content
            writes.append(partial(self._state.fs.write_file, self._new_txn_index_path, content))
        self._writes.extend(writes)

    def _find_lost_txns(self, txns: TxnIndexChecker, next_offset: int, lost_txns: dict[int, int]) -> Iterator[bool]:
        """Fill in the first offset by producer ID of each transaction whose marker is missing after the segment."""
        fs, path, ongoing = self._state.fs, self._snapshot.path, txns.first_offsets()
        if self._may_have_gaps or not ongoing or next_offset >= self._end_offset:
            ended_ids = find_ended_txns(fs, path, ongoing, next_offset, self._end_offset)
        else:  # nothing explains the gap, so only the snapshot can show that a transaction did not end in it
            open_txns = read_open_txns(fs, path, self._end_offset)
            ended_ids = {key for key in ongoing if open_txns.get(key, next_offset) >= next_offset}
        if ended_ids and self._end_offset > self._log_start_offset:
            self._rescan.is_started = True
            yield True
            remaining: dict[int, int] = {}
            yield from self._rescan.find_open_records(min([ongoing[key] for key in ended_ids]), remaining)
            lost_txns.update({key: max(offset, ongoing[key]) for key, offset in remaining.items() if key in ended_ids})

    def _restore(self, damage: DamagedRange, scanned: bytes) -> None:
        # The bytes differ if another check has restored them, or if compaction has just replaced the file.
        if self._log.read(damage.position, _RESTORED_BYTES) == scanned:
            restore_batch(self._state, self._log, damage)
            self._restored_count += 1

    def _mark_damaged(self) -> None:
        if self._state.fs.exists(self._log.path):  # do not recreate the directory of a deleted log
            with suppress(DiskFull):  # retention may be waiting for this check; the next one finds the damage again
                mark_damaged(self._state.fs, self._snapshot.path, self._segment.base_offset)

    def _read(self, extension: str) -> bytes:
        try:
            return self._state.fs.read_file(self._snapshot.segment_snapshots[0].path(extension))
        except FileNotFoundError:
            return b""

    def _verify_indexes(self, items: Iterator[BatchView | DamagedRange]) -> Iterator[BatchView | DamagedRange]:
        """Pass the items on, and find out whether each index entry matches a batch. Any density is valid."""
        offset_index, time_index = self._read(INDEX_SUFFIX), self._read(TIME_INDEX_SUFFIX)
        is_valid = not len(offset_index) % OFFSET_ENTRY.size and not len(time_index) % TIME_ENTRY.size
        offset_entries = OFFSET_ENTRY.iter_unpack(offset_index if is_valid else b"")
        time_entries = TIME_ENTRY.iter_unpack(time_index if is_valid else b"")
        offset_entry, time_entry = next(offset_entries, None), next(time_entries, None)
        base_offset, largest_timestamp, indexed_timestamp = self._segment.base_offset, -1, -1
        for item in items:
            yield item
            if not isinstance(item, BatchView):
                continue
            if offset_entry is not None and offset_entry[1] == item.position:
                is_valid = is_valid and item.base_offset <= base_offset + offset_entry[0] < self._end_offset
                offset_entry = next(offset_entries, None)
            is_newest = item.max_timestamp > largest_timestamp
            if is_newest:
                largest_timestamp = item.max_timestamp
            if time_entry is not None and base_offset + time_entry[1] <= item.last_offset:
                is_valid = is_valid and is_newest and time_entry[0] == largest_timestamp
                indexed_timestamp, time_entry = time_entry[0], next(time_entries, None)
        is_complete = offset_entry is None and time_entry is None and indexed_timestamp == largest_timestamp
        self._has_valid_indexes = is_valid and is_complete

    def apply(self) -> None:
        """Record the result of the completed steps. Replaces damaged indexes, but never fsyncs.

        Raises:
            StorageFailure: A write failed, or a cluster's cache is damaged. The cluster has an intact copy.
        """
        if self.is_valid():
            self._state.with_storage_errors("check", self._apply)

    def _apply(self) -> None:
        state, segment = self._state, self._segment
        if state.config.is_cache and any(damage.size and _is_loss(damage) for damage in self._damage):
            raise StorageFailure(f"the cached segment {segment.log.path} is damaged", segment.log.path)
        record_damage(state, segment, [damage for damage in self._damage if damage.restored is None])
        if self._gap and state.reports_gaps and self._gap not in state.gaps:
            state.gaps += (self._gap,)
            state.stats.damaged_partitions.add(state.tp)
            logger.error("segment is missing partition=%s offsets=%d-%d", state.tp, self._gap.start, self._gap[-1])
        if not self._has_valid_indexes:
            logger.warning("rebuilding indexes path=%s reason=they do not match the batches", segment.log.path)
            segment.finish_index_rebuild(self._index_builder)
            state.unsynced_files += segment.file_paths()
        if self._new_txn_index is not None:
            logger.warning("rebuilt index path=%s reason=it does not match the batches", segment.txn_index.path)
            segment.txn_index.replace_with_file(self._new_txn_index_path, len(self._new_txn_index))
            state.is_dir_dirty = True
        state.stats.restored_batches += self._restored_count
        segment.open_txns = None if segment.damage else self._txns_at_end
        if self._damage or not self._has_valid_indexes:
            state.position_cache.clear()
            state.segments.mark_used(segment)
        segment.is_trusted = segment.is_checked = True
        segment.is_check_requested = False

    def run(self) -> None:
        """Run all steps and apply the result. Blocks; may raise StorageFailure."""
        while self.run_step():
            pass
        self.apply()

    def run_unless_damaged(self) -> bool:
        """Like `run`, but return False instead of making a correction that needs an fsync or other segments."""
        while self.run_step():
            if self._writes or self._rescan.is_started:
                return False
        self.apply()
        return True


def ensure_trusted(state: LogState, segments: Iterable[LogSegment], check_count: int = 0) -> bool:
    """Return whether all `segments` are trusted. If not, a background check has been requested; try again after it.

    `check_count` is the number of segments that the caller's operation has already had checked.
    """
    request_check, is_trusted, inline_bytes = state.stats.request_check, True, 0
    for segment in segments:
        if segment.is_trusted:
            continue
        inline_bytes += segment.size
        check_count += 1
        if request_check is None:
            SegmentCheck(state, segment).run()
        elif (
            segment.is_check_requested
            or check_count > MAX_INLINE_CHECKS
            or inline_bytes > MAX_INLINE_CHECK_BYTES
            or not SegmentCheck(state, segment).run_unless_damaged()
        ):
            segment.is_check_requested, is_trusted = True, False
            request_check(state.tp)
    return is_trusted


def has_abort_in(txn_index: bytes, first_offset: int, end_offset: int) -> bool:
    """Return whether an index names a marker in the range. Compaction removes the entry before the marker."""
    return any(first_offset <= txn.last_offset < end_offset for txn in decode_aborted_txns(txn_index))


def correct_txn_index(state: LogState, segment: LogSegment, entries: Sequence[AbortedTxn]) -> None:
    """Replace the transaction index if it differs from `entries`."""
    if segment.txn_index.replace(entries):
        logger.warning("rebuilt index path=%s reason=it does not match the batches", segment.txn_index.path)
        state.is_dir_dirty = True


def restore_batch(state: LogState, log: LogFile, damage: DamagedRange) -> None:
    """Overwrite the wrong bytes of a batch whose content is known, after saving them."""
    assert damage.restored is not None
    data, position = damage.restored.data()[:_RESTORED_BYTES], damage.position
    file = log.open()
    quarantine(state.fs, log.path, position, position + len(data), max_bytes=state.config.quarantine_bytes)
    file.write_at(data, position)
    file.sync()
    logger.error("restored damaged batch path=%s %s", log.path, damage.describe())


def _is_loss(damage: DamagedRange) -> bool:
    return damage.restored is None and (damage.reason != UNUSED_SPACE or damage.first_offset != damage.end_offset)


def record_damage(state: LogState, segment: LogSegment, ranges: Sequence[DamagedRange]) -> None:
    """Make reads skip `ranges`, which are all of the segment's, and report them."""
    segment.log.holes = tuple([(damage.position, damage.end_position) for damage in ranges if damage.size])
    segment.damage = tuple([damage for damage in ranges if _is_loss(damage)])
    if segment.damage:
        state.stats.damaged_partitions.add(state.tp)
        for damage in segment.damage[:_MAX_LOGGED_RANGES]:
            logger.error("log is damaged partition=%s path=%s %s", state.tp, segment.log.path, damage.describe())
