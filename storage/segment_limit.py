"""The broker-wide limit on small segments, `odradek.max.small.segments`.

Every segment takes memory, and topic configs and record timestamps can make each append roll one. The limit rejects
nothing. A log that has reached it keeps appending to its active segment until that has SMALL_SEGMENT_BYTES, so the
memory of segments can then grow only in proportion to the stored data.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from odradek.storage.limits import UNKNOWN_TENANT, ResourceLimit

SMALL_SEGMENT_BYTES: Final = 32 * 1024 * 1024
"""A segment is small if it has fewer bytes."""
REMOTE_SEGMENTS_PER_SEGMENT: Final = 4
"""A remote segment takes about a quarter of the memory of a local one."""
MIN_SEGMENTS_PER_LOG: Final = 2
"""Compaction leaves one sealed segment, and must be able to get another one to make progress."""


class SegmentLimit:
    """Decides whether a log may get another small segment.

    A log's segments count towards the tenant of its topic. Two further rules apply to each log:

    1. It may always have an equal part of a tenth of the limit, and at least MIN_SEGMENTS_PER_LOG. One tenant often
       creates the topics of all applications. Retention and compaction must continue in the logs with few segments
       when another log has used that tenant's share.
    2. It may never have more than 2 % of the limit, because some operations, such as deleting the log, process all its
       segments in one step of the event loop. A very low limit still allows MIN_SEGMENTS_PER_LOG.

    Args:
        limit: The maximum and the usage, which the broker corrects periodically. None means no limit.
        find_tenant: Returns the tenant of a topic name.
        count_logs: Returns the number of logs that share the limit.
    """

    __slots__ = ("_count_logs", "_find_tenant", "_limit")

    def __init__(
        self,
        limit: ResourceLimit | None = None,
        *,
        find_tenant: Callable[[str], str] = lambda topic: UNKNOWN_TENANT,
        count_logs: Callable[[], int] = lambda: 1,
    ) -> None:
        self._limit = limit or ResourceLimit()
        self._find_tenant = find_tenant
        self._count_logs = count_logs

    def check(self, topic: str, count: int) -> bool:
        """Return whether a log of this topic that has `count` small segments may get another. If not, record a hit."""
        limit, tenant = self._limit, self._find_tenant(topic)
        guaranteed = max(limit.maximum // 10 // max(self._count_logs(), 1), MIN_SEGMENTS_PER_LOG)
        ceiling = max(limit.maximum // 50, min(limit.maximum, MIN_SEGMENTS_PER_LOG))
        if count < ceiling and (count < guaranteed or limit.available(tenant) > 0):
            return True
        limit.record_hit(tenant)
        return False

    def try_acquire(self, topic: str, count: int) -> bool:
        """Like `check`, but also count the new segment."""
        if not self.check(topic, count):
            return False
        self._limit.add(1, self._find_tenant(topic))
        return True
