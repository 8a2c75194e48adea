"""Finding the transactions that are open at the start of a segment, in order to check its transaction index."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptSnapshot
from odradek.storage.log.state import LogState
from odradek.storage.producers.snapshot import iter_snapshot_entries, snapshot_path
from odradek.storage.segment.damage import (
    MISSING_BATCHES,
    WINDOW_BYTES,
    DamagedRange,
    iter_segment,
)
from odradek.storage.segment.log_file import BatchView, LogFile
from odradek.storage.segment.names import MAX_OFFSET
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.txn_check import TxnIndexChecker
from odradek.storage.segment.txn_index import AbortedTxn


def create_txn_checker(
    fs: FileSystem,
    directory: str,
    base_offset: int,
    stored: Sequence[AbortedTxn],
    open_txns: Sequence[tuple[int, int]] | None = None,
) -> TxnIndexChecker:
    """Return a checker that starts from the producer snapshot and the previous segment's `open_txns`, if they exist."""
    producers = open_txns
    if base_offset:
        with suppress(FileNotFoundError, CorruptSnapshot):
            entries = iter_snapshot_entries(fs.read_file(snapshot_path(directory, base_offset)))
            producers = [(entry.producer_id, entry.current_txn_first_offset) for entry in entries]
            if open_txns is not None:  # a snapshot still lists the transactions that compaction has removed
                remaining = dict(open_txns)
                producers = [
                    (producer_id, offset if offset < 0 else max(offset, remaining[producer_id]))
                    for producer_id, offset in producers
                    if offset < 0 or producer_id in remaining
                ]
    return TxnIndexChecker(base_offset, stored, producers)


class TxnRescan:
    """Derives the transactions of a segment that has no producer snapshot by also reading the segments before it.

    Args:
        segment: The segment whose transaction index is needed.
    """

    def __init__(self, state: LogState, segment: LogSegment) -> None:
        segments = [segment]
        previous = state.segments.floor(segment.base_offset - 1)
        while previous is not None and previous.open_txns is None:
            segments.append(previous)
            previous = state.segments.floor(previous.base_offset - 1)
        self._fs, self._directory = state.fs, state.path
        self._open_txns = () if previous is None else previous.open_txns
        self._sources = [(source, source.log.path, source.log.size) for source in segments]  # newest first
        if self._open_txns:
            first_offset = min([offset for _, offset in self._open_txns])
            segments += reversed(state.segments.overlapping(first_offset, segments[-1].base_offset))
        # The sources, and the earlier segments that may have records of the transactions that are open in them.
        self._record_sources = [(source, source.log.path, source.log.size) for source in segments]
        self._end_offsets = {
            source.base_offset: following.base_offset
            for source in segments
            if (following := state.segments.next_segment(source)) is not None
        }
        self.is_started = False  # set by a caller that uses `is_valid`

    def is_valid(self, state: LogState) -> bool:
        """Return whether the segments that may have been read are still part of the log."""
        return not self.is_started or all(
            state.segments.floor(source.base_offset) is source for source, _, _ in self._record_sources
        )

    def find_open_records(self, start_offset: int, first_offsets: dict[int, int]) -> Iterator[bool]:
        """Find the transactional records that no marker follows, yielding after about each MiB. Blocks.

        Snapshots are not used, because they also list the transactions that compaction has removed.

        Args:
            start_offset: Segments that end at or below this offset are skipped.
            first_offsets: Receives the first offset of such records by producer ID.

        Yields:
            True.
        """
        count = 1 + sum([source.base_offset > start_offset for source, _, _ in self._record_sources])
        for source, path, size in reversed(self._record_sources[:count]):
            for item in self._scan(source, path, size):
                if item is None:
                    yield True
                elif isinstance(item, BatchView):
                    header = item.header()
                    if header.is_control:
                        first_offsets.pop(header.producer_id, None)
                    elif header.is_transactional and header.record_count:
                        first_offsets.setdefault(header.producer_id, header.base_offset)
            yield True

    def run(self, stored: Sequence[AbortedTxn]) -> Iterator[TxnIndexChecker]:
        """Yield the current checker after about each MiB. The last has checked the `stored` entries. Blocks."""
        start, open_txns = 0, self._open_txns
        for source, _, _ in self._sources[:-1]:
            if create_txn_checker(self._fs, self._directory, source.base_offset, ()).ongoing() is not None:
                open_txns = None  # start from this segment's snapshot
                break
            start += 1
        for index in range(start, -1, -1):
            source, path, size = self._sources[index]
            txns = create_txn_checker(self._fs, self._directory, source.base_offset, () if index else stored, open_txns)
            for item in self._scan(source, path, size):
                if item is None:
                    yield txns
                elif isinstance(item, BatchView):
                    txns.on_batch(item.header(), item.data())
                elif item.may_hold_marker:
                    txns.on_damage(item.first_offset, item.end_offset or MAX_OFFSET)
            for damage in source.damage:
                if damage.reason == MISSING_BATCHES:
                    txns.on_damage(damage.first_offset, damage.end_offset or 0)
            open_txns = txns.ongoing()
            yield txns

    def _scan(self, source: LogSegment, path: str, size: int) -> Iterator[BatchView | DamagedRange | None]:
        """Yield a segment's intact or restored batches and its unreadable ranges, and None after about each MiB."""
        log, step_position = LogFile(self._fs, path, size), 0
        try:
            for item in iter_segment(log, source.base_offset, self._end_offsets.get(source.base_offset)):
                yield item if isinstance(item, BatchView) or item.restored is None else item.restored
                if item.position - step_position >= WINDOW_BYTES:
                    step_position = item.position
                    log.close()  # the caller may discard the generator
                    yield None
        finally:
            log.close()
