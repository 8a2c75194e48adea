"""The segments that the disk budget may delete before their retention ends, and the disk space that logs use."""

from __future__ import annotations

import os.path
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice, takewhile
from typing import NamedTuple

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptRecord, IndexTooSmall, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import (
    MAX_SEGMENTS_PER_DECISION,
    RetentionDecision,
    SegmentDeletion,
    SegmentDeletionReason,
    apply_decision,
)
from odradek.storage.log.state import LogState
from odradek.storage.log.tiering import is_locally_deletable
from odradek.storage.segment.names import INDEX_SUFFIX, SCHEMAS_TOPIC, TIME_INDEX_SUFFIX
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.segment.segment import LogSegment, check_index_size

LOG_OVERHEAD_BYTES = 3 * 4096
"""One block each for the partition directory, the topic ID and the leader epochs."""
SEGMENT_OVERHEAD_BYTES = 3 * 4096
"""The partly used blocks of a segment's files."""
LOG_BYTES_PER_INDEX_BYTE = 200
SNAPSHOT_BYTES_PER_PRODUCER = 46
MIN_SPLIT_BYTES = 1024 * 1024
SEGMENTS_PER_SPLIT = 16


class ReclaimableSegment(NamedTuple):
    """A segment that may be deleted together with all earlier segments of its log."""

    end_offset: int
    size_bytes: int
    """The estimated disk space of all its files."""
    timestamp_ms: int
    """The time of the newest record in this segment or an earlier one."""
    is_only_copy: bool
    """False if the records stay readable in the remote tier."""
    arrival_ms: int
    """Like `timestamp_ms`, but back-dated records count from their append, if its time is known."""


class OversizedSegment(NamedTuple):
    """A segment from before the budget whose deletion would remove recent records together with old ones."""

    offsets: range
    size_bytes: int
    first_timestamp_ms: int
    last_timestamp_ms: int

    @property
    def part_bytes(self) -> int:
        """The size of the segments that replace this one."""
        return self.size_bytes // SEGMENTS_PER_SPLIT

    def estimate_parts(self) -> Iterator[ReclaimableSegment]:
        """Yield the segments that a split would create if the records had arrived at a constant rate."""
        count, span_ms = SEGMENTS_PER_SPLIT, self.last_timestamp_ms - self.first_timestamp_ms
        for number in range(1, count + 1):
            time_ms = self.first_timestamp_ms + span_ms * number // count
            end_offset = self.offsets.start + len(self.offsets) * number // count
            yield ReclaimableSegment(end_offset, self.part_bytes, time_ms, is_only_copy=True, arrival_ms=time_ms)


def allows_early_deletion(topic: str, config: LogConfig) -> bool:
    """Return whether the disk budget may delete a topic's records, and not only local copies of them."""
    is_internal = topic.startswith("__") or topic == SCHEMAS_TOPIC
    limits = get_retention_limits(config)
    is_unlimited = limits.retention_ms in (None, LONG_MAX) and limits.retention_bytes in (None, LONG_MAX)
    return not (is_internal or is_unlimited or "compact" in config.cleanup_policy or config.has_remote_tier)


def iter_reclaimable(log: PartitionLog, *, min_age_ms: int) -> Iterator[ReclaimableSegment]:
    """Yield the oldest segments that are not protected. May block on index pages. The log may change between two items.

    Args:
        min_age_ms: Records that arrived more recently are protected, unless the remote tier has them.

    Raises:
        StorageFailure: A file operation failed.
    """
    segments = _iter_reclaimable(log._state, min_age_ms)
    with suppress(CorruptRecord, IndexTooSmall):  # this segment cannot be deleted, so other logs must free the space
        while segment := log._state.with_storage_errors("list the segments of", lambda: next(segments, None)):
            yield segment


def detach_reclaimable(log: PartitionLog, *, end_offset: int, min_age_ms: int) -> SegmentDeletion | None:
    """Like `PartitionLog.delete_old_segments`, for the segments below `end_offset` that are still not protected."""
    segments = takewhile(lambda segment: segment.end_offset <= end_offset, iter_reclaimable(log, min_age_ms=min_age_ms))
    reasons = tuple(SegmentDeletionReason.DISK_BUDGET for _ in islice(segments, MAX_SEGMENTS_PER_DECISION))
    decision = RetentionDecision(reasons, len(reasons) == log.segment_count, None)
    return log._state.with_storage_errors("delete segments of", lambda: apply_decision(log._state, decision))


def _iter_reclaimable(state: LogState, min_age_ms: int) -> Iterator[ReclaimableSegment]:
    is_only_copy, now_ms, newest_ms = not state.config.has_remote_tier, state.clock.now_ms(), 0
    if is_only_copy and not allows_early_deletion(state.tp.topic, state.config):
        return
    segment: LogSegment | None = state.segments.first()
    while segment is not None and not state.is_closed:
        successor, end_offset = state.segments.next_segment(segment), state.segment_end_offset(segment)
        if (successor is None and not segment.size) or _is_needed(state, segment.base_offset, end_offset):
            return
        if successor is None:
            check_index_size(state.config)  # the log must roll first
        timestamp_ms = segment.retention_timestamp()
        if timestamp_ms > now_ms:  # a producer's wrong clock must not make other topics lose their records instead
            timestamp_ms = now_ms if successor is None else successor.created_ms
        newest_ms = max(newest_ms, timestamp_ms)
        if is_only_copy and min_age_ms and now_ms - _get_readable_since_ms(state, segment) < min_age_ms:
            return
        size_bytes, arrival_ms = _estimate_segment_bytes(state, segment), max(newest_ms, segment.appended_ms)
        yield ReclaimableSegment(end_offset, size_bytes, newest_ms, is_only_copy, arrival_ms)
        segment = state.segments.next_segment(segment)  # `successor` may have been deleted meanwhile


def _get_readable_since_ms(state: LogState, segment: LogSegment) -> int:
    """Return when a segment's last record arrived or, if it was scheduled, became due."""
    due_ms = segment.retention_timestamp() if state.config.is_scheduled else 0
    if not segment.appended_ms:  # the last append was before startup; this reads the disk once, like an index page
        segment.appended_ms = state.fs.mtime_ms(segment.log.path)
    return max(segment.appended_ms, due_ms)


def find_oversized(log: PartitionLog, max_bytes: int, budget_set_ms: int) -> list[OversizedSegment]:
    """Return the segments that exceed a quarter of their log or of the budget, and span more than half of their age.

    May block on index pages, and raises StorageFailure if a file operation fails.

    Args:
        budget_set_ms: Later segments are ignored, because the budget has chosen their size.
    """
    state, oversized = log._state, []
    min_bytes = max(min(log.size_bytes, max_bytes) // 4, MIN_SPLIT_BYTES)

    def find() -> None:
        for segment in state.segments.ascending():
            if segment.size > min_bytes and segment.created_ms <= budget_set_ms:
                offsets = range(segment.base_offset, state.segment_end_offset(segment))
                last_ms, first_ms = segment.retention_timestamp(), segment.first_timestamp()
                if first_ms >= 0 and last_ms - first_ms > state.clock.now_ms() - last_ms:
                    oversized.append(OversizedSegment(offsets, segment.size, first_ms, last_ms))

    if log.size_bytes > min_bytes and not state.is_closed and allows_early_deletion(state.tp.topic, state.config):
        with suppress(CorruptRecord):
            state.with_storage_errors("list the segments of", find)
    return oversized


def estimate_reclaimable(
    log: PartitionLog, splits: list[OversizedSegment], *, min_age_ms: int
) -> Iterator[ReclaimableSegment]:
    """Like `iter_reclaimable`, but assume that the given segments have been split."""
    parts = {each.offsets.start: each.estimate_parts() for each in splits}
    base_offset = log._state.segments.first().base_offset
    for segment in iter_reclaimable(log, min_age_ms=min_age_ms):  # the parts inherit the segment's modification time
        yield from parts.get(base_offset, [segment])
        base_offset = segment.end_offset


def get_age_ms(log: PartitionLog, segment: ReclaimableSegment) -> int:
    """Return the time since the arrival of a segment's newest record."""
    return max(log._state.clock.now_ms() - segment.arrival_ms, 0)


def _is_needed(state: LogState, base_offset: int, end_offset: int) -> bool:
    """Return whether a segment has pending scheduled records, an open transaction or records that await upload."""
    if end_offset > state.consumable_end_offset:
        return True
    if state.config.is_cache:
        return end_offset > state.offloaded_offset or state.needs_all_records or bool(state.outdated_offsets)
    if state.config.has_remote_tier:
        return not is_locally_deletable(state, base_offset, end_offset)
    return end_offset > state.offsets.last_stable_offset


def estimate_disk_bytes(log: PartitionLog) -> int:
    """Estimate the disk space of a log's segments, indexes and producer snapshots, without I/O."""
    state = log._state
    return LOG_OVERHEAD_BYTES + sum(_estimate_segment_bytes(state, segment) for segment in state.segments.ascending())


def _estimate_segment_bytes(state: LogState, segment: LogSegment) -> int:
    if not (size := segment.size):
        return 0
    snapshot_bytes = min(len(state.producers.producers) * SNAPSHOT_BYTES_PER_PRODUCER, size)
    return size + size // LOG_BYTES_PER_INDEX_BYTE + snapshot_bytes + SEGMENT_OVERHEAD_BYTES


def measure_paths(fs: FileSystem, paths: Iterable[str]) -> int:
    """Return the size of files and directory trees, except indexes, which may be sparse. May run in any thread.

    Raises:
        StorageFailure: A file operation failed. Missing paths are ignored.
    """
    size_bytes = 0
    for path in paths:
        try:
            with suppress(FileNotFoundError):
                if fs.is_dir(path):
                    entries = fs.list_dir(path)
                    size_bytes += sum(entry.size_bytes for entry in entries if not _is_index(entry.name))
                    size_bytes += measure_paths(fs, [os.path.join(path, each.name) for each in entries if each.is_dir])
                elif not _is_index(os.path.basename(path)):
                    size_bytes += fs.file_size(path)
        except OSError as error:
            raise StorageFailure(f"cannot measure {path}: {error}", path) from error
    return size_bytes


def _is_index(file_name: str) -> bool:
    return INDEX_SUFFIX in file_name or TIME_INDEX_SUFFIX in file_name
