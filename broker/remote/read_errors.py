"""Logs failed remote reads and maintains `RemoteStats.damaged_segments`.

Damage is a missing or corrupt object, or an offset for which the catalog has no segment. Other failures, such as
timeouts, do not indicate damage and are only logged.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from odradek.broker.partition.partition import Partition
from odradek.broker.remote.stats import RemoteStats
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import CorruptRemoteObject, RemoteObjectMissing, RemoteStorageError
from odradek.storage.remote.metadata import RemoteSegment, TopicIdPartition

logger: Final = logging.getLogger(__name__)

LOG_INTERVAL_S: Final = 10.0
MAX_DAMAGED_SEGMENTS: Final = 1024


def is_readable(partition: Partition, segment: RemoteSegment) -> bool:
    """Return whether a segment is still part of a partition, so that its objects must exist."""
    log = partition.log
    if partition.is_deleted or log.remote is None or segment.end_offset <= log.log_start_offset:
        return False
    listed = log.remote.find(segment.base_offset)
    return listed is not None and listed.segment_id == segment.segment_id


def _is_in_gap(partition: Partition, offset: int) -> bool:
    log = partition.log
    if partition.is_deleted or not log.log_start_offset <= offset < log.local_log_start_offset:
        return False
    return log.remote is None or log.remote.find(offset) is None


class _Damage(NamedTuple):
    still_applies: Callable[[], bool]
    chunk_numbers: set[int]


class ReadErrorReporter:
    """Reports the failures of remote reads.

    Args:
        stats: Holds the damaged segments.
        now_s: Returns monotonic time in seconds.
    """

    def __init__(self, stats: RemoteStats, now_s: Callable[[], float]) -> None:
        self._stats = stats
        self._now_s = now_s
        self._damage: dict[tuple[TopicIdPartition, int], _Damage] = {}
        self._failure_log = LogRateLimiter(LOG_INTERVAL_S)

    def on_failure(self, partition: Partition, segment: RemoteSegment, number: int, error: RemoteStorageError) -> None:
        """Report that the index or a chunk of a readable segment could not be downloaded or verified.

        Args:
            number: The chunk's number in the index, or -1 for the index itself.
            error: The failure. Only RemoteObjectMissing and CorruptRemoteObject count as damage.
        """
        key = (segment.partition, segment.base_offset)
        if isinstance(error, (RemoteObjectMissing, CorruptRemoteObject)):
            self._record(key, str(error), partial(is_readable, partition, segment)).chunk_numbers.add(number)
        else:
            self._log(logging.WARNING, "remote read failed", key, str(error))

    def on_success(self, segment: RemoteSegment, number: int) -> None:
        """Clear a segment's damage once every part that had failed has been read."""
        key = (segment.partition, segment.base_offset)
        if (damage := self._damage.get(key)) is not None:
            damage.chunk_numbers.discard(number)
            if not damage.chunk_numbers:
                self._clear(key)

    def on_gap(self, partition: Partition, offset: int) -> RemoteStorageError:
        """Report that the catalog has no segment for an offset in the remote tier, and return the error to raise."""
        log = partition.log
        start_offset, reason = log.log_start_offset, "the catalog of remote segments is not available"
        if log.remote is not None:
            start_offset = max(start_offset, log.remote.end_offset_before(offset))
            reason = f"the catalog has no segment for offset {start_offset}"
        key = (TopicIdPartition(partition.topic_id, *partition.tp), start_offset)
        self._record(key, reason, partial(_is_in_gap, partition, start_offset))
        return RemoteStorageError(reason) if log.remote is None else RemoteObjectMissing(reason)

    def expire(self) -> None:
        """Clear the damage that has been deleted or replaced."""
        for key in [key for key, damage in self._damage.items() if not damage.still_applies()]:
            self._clear(key)

    def _record(self, key: tuple[TopicIdPartition, int], reason: str, still_applies: Callable[[], bool]) -> _Damage:
        self._log(logging.ERROR, "remote segment is missing or corrupt", key, reason)
        damage = self._damage.get(key) or _Damage(still_applies, set())
        if key in self._damage or len(self._damage) < MAX_DAMAGED_SEGMENTS:
            self._damage[key] = damage
            self._stats.damaged_segments[key] = reason
        return damage

    def _clear(self, key: tuple[TopicIdPartition, int]) -> None:
        del self._damage[key]
        self._stats.damaged_segments.pop(key, None)

    def _log(self, level: int, event: str, key: tuple[TopicIdPartition, int], reason: str) -> None:
        if self._failure_log.allow(self._now_s(), level):
            logger.log(level, "%s partition=%s base_offset=%d reason=%s", event, *key, reason)
