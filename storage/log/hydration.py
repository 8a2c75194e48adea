"""Hydration: putting downloaded remote segments in front of a log's local segments (cluster mode).

The log grows backwards, one local segment at a time, so that it is contiguous at all times. Nothing is fsynced, because
the log is a cache. Producer state and leader epochs come from the offloaded state and are not affected.
"""

from __future__ import annotations

import itertools
from contextlib import suppress
from typing import Final

from odradek.storage.errors import RemoteStorageError
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.remote.chunks import SegmentIndex, VerifiedChunk
from odradek.storage.remote.metadata import RemoteSegment
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET, OFFSET_ENTRY, TIME_ENTRY
from odradek.storage.segment.segment import LogSegment
from odradek.storage.segment.txn_index import decode_aborted_txns

MAX_SOURCES: Final = 4096
"""Maximum remote segments per local segment, which bounds the time to plan it."""

_temporary_file_numbers = itertools.count()


def needs_hydration(log: PartitionLog) -> bool:
    """Return whether records that the broker itself must read are only in the remote tier."""
    return not log.is_closed and first_needed_offset(log) < log.first_segment.base_offset


def may_need_hydration(log: PartitionLog) -> bool:
    """Return whether the broker itself reads the records of a log, given its topic and current config."""
    return log._state.needs_all_records or log.config.is_scheduled


def first_needed_offset(log: PartitionLog) -> int:
    """Return the offset from which the broker itself reads the records of a log."""
    state = log._state
    if state.needs_all_records:
        return state.offsets.log_start_offset
    return state.offsets.log_end_offset if state.delivery is None else state.delivery.watermark


class SegmentHydration:
    """Builds the segment before the first local one. Create it on the event loop thread, if `needs_hydration`.

    Pass the index and the chunks of each source to `add_index` and `add_chunk`, in order. Then call `finish` and
    `install`, and `discard` unless that has returned True. All but `install` block and may run in any thread.

    Args:
        log: A log with a remote tier.

    Attributes:
        sources: The remote segments, in order. Only the last one can extend beyond the new segment, after merging.

    Raises:
        RemoteStorageError: The catalog has no segment for the offset before the first local segment.
    """

    def __init__(self, log: PartitionLog) -> None:
        self._state = state = log._state
        self._end_offset = state.segments.first().base_offset
        self.sources = _select_sources(log, self._end_offset)
        # The directory may meanwhile be renamed, and its path reused by the partition's next log.
        suffix = f".{next(_temporary_file_numbers)}.tmp"
        self._output = LogSegment(
            state.fs, state.path, self.sources[0].base_offset, state.config, created_ms=0, jitter_ms=0
        )
        self._output.set_file_suffix(suffix)
        self._index_builder = self._output.start_index_rebuild()

    def is_valid(self) -> bool:
        """Return whether the segment still fits. If not, ignore errors. Call on the event loop thread."""
        state = self._state
        is_in_place = not state.is_closed and state.path == self._output.directory
        return is_in_place and state.segments.first().base_offset == self._end_offset

    def are_sources_listed(self) -> bool:
        """Return False if a source has been merged or has expired, so that its object may have been deleted."""
        remote = self._state.remote
        return remote is not None and all(remote.find(source.base_offset) == source for source in self.sources)

    def add_index(self, index: SegmentIndex) -> None:
        """Add the aborted transactions that end in the next source. May raise StorageFailure."""
        base_offset, end_offset = index.segment.base_offset, min(index.segment.end_offset, self._end_offset)

        def write() -> None:
            for txn in decode_aborted_txns(index.aborted_txns):
                if base_offset <= txn.last_offset < end_offset:
                    self._output.txn_index.append(txn)

        self._state.with_storage_errors("hydrate", write)

    def add_chunk(self, chunk: VerifiedChunk) -> None:
        """Append the next chunk, without the batches beyond the end of the new segment. May raise StorageFailure."""
        table, log = chunk.table, self._output.log
        count = table.find_batch(self._end_offset)
        for batch in range(count):
            position = log.size + table.positions[batch]
            self._index_builder.add_batch(position, table.end_offsets[batch] - 1, table.max_timestamps[batch])
        data = chunk.data[: table.positions[count]]
        self._state.with_storage_errors("hydrate", lambda: log.open(create=True).write_at(data, log.size))
        log.size += len(data)

    def finish(self) -> None:
        """Write the indexes and close the files. May raise StorageFailure."""
        self._state.with_storage_errors("hydrate", self._finish)

    def _finish(self) -> None:
        output = self._output
        output.log.open(create=True)
        output.txn_index.write_pending()
        output.finish_index_rebuild(self._index_builder)
        output.release_files()
        # Retention and compaction use it for batches without timestamps.
        self._state.fs.set_mtime_ms(output.log.path, min(self.sources[-1].max_timestamp, self._state.clock.now_ms()))

    def install(self) -> bool:
        """Add the segment to the log, or return False if the log has changed. May raise StorageFailure."""
        state, output = self._state, self._output
        # The files of an evicted segment may have the same names, and be about to be deleted.
        if not self.is_valid() or any(offset <= output.base_offset for offset in state.pending_deletion_offsets):
            return False
        state.with_storage_errors("hydrate", output.remove_file_suffix)
        segment = state.new_segment(output.base_offset, output.size)
        segment.set_index_sizes(
            output.offset_index.file.count * OFFSET_ENTRY.size,
            output.time_index.file.count * TIME_ENTRY.size,
            output.txn_index.size,
        )
        state.segments.add(segment)
        state.may_have_been_compacted = True
        state.position_cache.clear()
        return True

    def discard(self) -> None:
        """Close and remove the files."""
        with suppress(OSError):
            self._output.unlink()


def _select_sources(log: PartitionLog, end_offset: int) -> list[RemoteSegment]:
    """Return the remote segments before `end_offset` that fit into one local segment."""
    remote, size, offset = log.remote, 0, end_offset
    sources: list[RemoteSegment] = []
    assert remote is not None
    first_offset, period_ms = first_needed_offset(log), log.config.strict_segment_ms
    while offset > first_offset and len(sources) < MAX_SOURCES and (source := remote.find(offset - 1)) is not None:
        size += source.size
        is_too_large = size > log.config.max_segment_bytes or end_offset - source.base_offset > MAX_RELATIVE_OFFSET
        # The dirty ratio counts whole segments, so clean and dirty records do not share one.
        if sources and (is_too_large or offset == remote.cleaner_offset):
            break
        if sources and source.max_timestamp // period_ms != sources[0].max_timestamp // period_ms:
            break  # the cleaner's output would replace them with one remote segment
        sources.append(source)
        offset = source.base_offset
    if not sources:
        raise RemoteStorageError(f"the catalog has no segment for offset {end_offset - 1}")
    return sources[::-1]
