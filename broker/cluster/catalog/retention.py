"""Total retention: each leader applies retention.ms and retention.bytes to its partitions' remote segments.

A new log start offset is committed before it is exposed, so that deleted records never reappear after a failover. The
objects are deleted later, by garbage collection. No lock is needed against merging and compaction: catalog operations
run one at a time, each caller applies its result without yielding, and a replacement fails if a segment has expired.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from odradek.broker.cluster.context import ClusterContext, OwnedPartition
from odradek.broker.cluster.errors import PreconditionFailed
from odradek.broker.runtime.slicing import sliced
from odradek.storage.env.clock import Clock

logger: Final = logging.getLogger(__name__)

MAX_PARTITIONS_PER_COMMIT: Final = 500


class TotalRetention:
    """Raises the log start offsets of the partitions that this broker leads.

    Args:
        clock: Decides which records have expired.

    Attributes:
        expired_segment_count: The remote segments that retention has removed from the catalog.
    """

    def __init__(self, context: ClusterContext, clock: Clock) -> None:
        self._context = context
        self._clock = clock
        self.expired_segment_count = 0

    async def run_once(self) -> None:
        """Check all partitions, and return when nothing more has expired."""
        remaining = list(self._context.owned.values())
        while remaining and self._context.writer.clock_error is None:
            offsets: dict[OwnedPartition, int] = {}
            async for owned in sliced(remaining):
                if self._context.is_leading(owned):
                    log = owned.partition.log
                    if (offset := log.remote_retention_start_offset(self._clock.now_ms())) > log.log_start_offset:
                        offsets[owned] = offset
            remaining = list(offsets)  # one check examines a limited number of segments
            for start in range(0, len(remaining), MAX_PARTITIONS_PER_COMMIT):
                group = filter(self._context.is_leading, remaining[start : start + MAX_PARTITIONS_PER_COMMIT])
                try:
                    await self._commit({owned: offsets[owned] for owned in group})
                except PreconditionFailed:
                    return  # a partition has just been released; the next check finds the others again

    async def expire(self, owned: OwnedPartition) -> None:
        """Apply retention to a partition that is not served yet. If the caller is cancelled, the commit continues."""
        log = owned.partition.log

        async def commit(offset: int) -> None:
            with suppress(PreconditionFailed):  # it has been released
                await self._commit({owned: offset})

        offset = log.log_start_offset
        while self._context.writer.clock_error is None and offset < (
            offset := log.remote_retention_start_offset(self._clock.now_ms())
        ):
            await asyncio.wait([self._context.tasks.spawn("retention", commit(offset))])

    async def _commit(self, offsets: Mapping[OwnedPartition, int]) -> None:
        await self._context.database.advance_log_starts({owned.id: offset for owned, offset in offsets.items()})
        for owned, offset in offsets.items():  # also if it was demoted meanwhile, since it may be promoted again
            self.expired_segment_count += owned.remote.remove_before(offset)
            if owned.partition.log.increment_log_start_offset(offset):
                logger.info("remote segments expired partition=%s log_start_offset=%d", owned.id, offset)
                owned.partition.wake_waiters()
