"""The decisions of strict retention: where a log must start, when to check it again, and what prevents its deadline.

Strict retention applies the usual limits to whole segments of both tiers, whether or not they have been uploaded. It is
precise because the segments are small (`LogConfig.strict_segment_ms`), and because it only has to advance the log start
offset, which waits for neither a disk, the cleaner nor an object store.
"""

from __future__ import annotations

from enum import Enum
from itertools import pairwise
from typing import NamedTuple

from odradek.config.constants import LONG_MAX
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import MAX_SEGMENTS_PER_DECISION, decide_retention
from odradek.storage.log.state import LogState
from odradek.storage.log.tiering import find_remote_retention_start, measure_both_tiers
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.segment.segment import LogSegment

RETRY_MS = 1_000


class Obstacle(Enum):
    """Why a log exceeds the bounds of strict retention, or is going to. The value is shown to the operator."""

    FUTURE_TIMESTAMP = "a record with a future timestamp keeps all later records"
    LARGE_SEGMENT = "an older, larger segment also has records that must be kept"
    PENDING_RECORDS = "scheduled records are kept until they are due"
    NO_CATALOG = "the catalog of remote segments is unavailable"
    DISK = "the disk is not responding, or a segment cannot be read"
    DATABASE = "PostgreSQL is not responding, or its clock disagrees with the broker's"


class StrictDecision(NamedTuple):
    """The log start offset that retention requires, and when to check again if nothing is appended (or LONG_MAX)."""

    start_offset: int
    due_ms: int
    obstacle: Obstacle | None = None


def find_start_by_size(log: PartitionLog, max_offset: int) -> int:
    """Return the start offset that retention.bytes requires of the sealed segments up to `max_offset`, without I/O."""
    state, limits = log._state, get_retention_limits(log.config)
    if limits.retention_bytes is None:
        return log.log_start_offset
    start_offset = find_remote_retention_start(state, now_ms=0)
    segments = state.segments.from_offset(start_offset)
    later_bytes = sum(segment.size for segment in segments)
    for segment, successor in pairwise(segments):
        later_bytes -= segment.size
        if not limits.is_excess(later_bytes) or successor.base_offset > max_offset:
            break
        start_offset = successor.base_offset
    return start_offset


def decide_strict_retention(log: PartitionLog, now_ms: int) -> StrictDecision:
    """Apply both limits without changing the log. Blocks on index reads, and may raise StorageError."""
    return log._state.with_storage_errors("apply retention to", lambda: _decide(log._state, now_ms))


def _decide(state: LogState, now_ms: int) -> StrictDecision:
    start_offset = find_remote_retention_start(state, now_ms)
    if state.remote is None and state.config.has_remote_tier and start_offset < state.local_log_start_offset:
        return StrictDecision(start_offset, now_ms + RETRY_MS, Obstacle.NO_CATALOG)
    if state.remote and start_offset < state.remote.end_offset:
        [remote] = state.remote.from_offset(start_offset, 1)
        # The segments of a cache have other boundaries than the remote ones.
        local = None if state.config.is_cache else state.segments.floor(start_offset)
        oldest = _OldestSegment(remote.end_offset, remote.size, remote.max_timestamp, local)
        size_bytes = measure_both_tiers(state) - sum(each.size for each in state.remote.overlapping(0, start_offset))
    else:
        segments = [segment for segment in state.segments.from_offset(start_offset) if segment.size]
        if count := len(decide_retention(state, segments, now_ms).reasons):
            start_offset = state.segment_end_offset(segments[count - 1])
        if count == len(segments):
            return StrictDecision(start_offset, LONG_MAX)
        if count == MAX_SEGMENTS_PER_DECISION:
            return StrictDecision(start_offset, now_ms)
        local = segments[count]
        oldest = _OldestSegment(state.segment_end_offset(local), local.size, local.retention_timestamp(), local)
        size_bytes = sum(segment.size for segment in segments[count:])
    limits = get_retention_limits(state.config)
    due_ms = LONG_MAX if limits.retention_ms is None else limits.expiry_ms(oldest.timestamp) + 1
    if due_ms <= now_ms or limits.is_excess(size_bytes - oldest.size):
        # The segment waits for an integrity check, the high watermark or its delivery time.
        due_ms = max(now_ms, oldest.timestamp if state.config.is_scheduled else 0) + RETRY_MS
    return StrictDecision(start_offset, due_ms, _find_obstacle(state, oldest, size_bytes, now_ms))


class _OldestSegment(NamedTuple):
    """The oldest segment that remains in either tier."""

    end_offset: int
    size: int
    timestamp: int
    local: LogSegment | None


def _find_obstacle(state: LogState, oldest: _OldestSegment, size_bytes: int, now_ms: int) -> Obstacle | None:
    config = state.config
    margin_ms, margin_bytes = 2 * config.strict_segment_ms, 2 * config.strict_segment_bytes
    if size_bytes > config.retention_bytes + margin_bytes:
        if config.is_scheduled and oldest.timestamp > now_ms:
            return Obstacle.PENDING_RECORDS
        if oldest.size > max(margin_bytes, config.max_message_bytes):
            return Obstacle.LARGE_SEGMENT
    later_timestamps = [segment.largest_timestamp for segment in state.segments.from_offset(oldest.end_offset)]
    if not config.is_scheduled and max(oldest.timestamp, *later_timestamps) > now_ms + margin_ms:
        return Obstacle.FUTURE_TIMESTAMP
    if oldest.local is not None and 0 <= oldest.local.first_timestamp() < oldest.timestamp - margin_ms:
        return Obstacle.LARGE_SEGMENT
    return None
