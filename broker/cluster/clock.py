"""The wall clock of a cluster member, which follows a large jump only after PostgreSQL has confirmed it.

Retention, compaction, the expiry of offsets and scheduled delivery can all read the clock between a jump and the next
heartbeat. They get the last confirmed time plus the monotonic time since then, so none needs a check of its own.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from odradek.broker.cluster.database import ClusterDatabase
from odradek.storage.env.clock import Clock

logger: Final = logging.getLogger(__name__)

RETRY_INTERVAL_S: Final = 1.0


class ClusterClock:
    """Implements `Clock`, and keeps the writer's `clock_error` up to date.

    Args:
        system: The machine's clocks.
        database: Provides the time to compare with.
        max_skew_ms: The value of odradek.cluster.clock.max.skew.ms.

    Attributes:
        skew_ms: How far the machine's clock was at least ahead of PostgreSQL's, or behind if negative.
    """

    def __init__(self, system: Clock, database: ClusterDatabase, max_skew_ms: int) -> None:
        self._system = system
        self._database = database
        self._writer = database.writer
        self._max_skew_ms = max_skew_ms
        self._origin_ms = system.now_ms() - self._uptime_ms()  # the confirmed time at which the lease clock was 0
        self.monotonic_ns = system.monotonic_ns
        self.skew_ms = 0

    def now_ms(self) -> int:
        """See `Clock`."""
        now_ms, expected_ms = self._system.now_ms(), self._origin_ms + self._uptime_ms()
        return now_ms if abs(now_ms - expected_ms) <= self._max_skew_ms else expected_ms

    def compare(self, database_time_ms: int, sent_s: float) -> None:
        """Compare the clocks, given the result of a call that was sent at `sent_s` on the lease clock."""
        writer, now_ms, uptime_ms = self._writer, self._system.now_ms(), self._uptime_ms()
        ahead_ms, round_trip_ms = now_ms - database_time_ms, uptime_ms - int(sent_s * 1000)
        self.skew_ms = min(ahead_ms, max(0, ahead_ms - round_trip_ms))  # a slow response is not skew
        if abs(self.skew_ms) > self._max_skew_ms:
            if writer.clock_error is None:
                logger.error("clock disagrees with PostgreSQL; synchronize both clocks skew_ms=%d", self.skew_ms)
            direction = "ahead of" if self.skew_ms > 0 else "behind"
            writer.clock_error = f"the broker's clock is {abs(self.skew_ms) / 1000:.0f} s {direction} PostgreSQL's"
            return
        if writer.clock_error is not None:
            logger.info("clock agrees with PostgreSQL again")
        writer.clock_error, self._origin_ms = None, now_ms - uptime_ms

    async def wait_until_confirmed(self) -> None:
        """Return once a comparison that began after this call has found that the clocks agree."""
        while True:
            sent_s = self._writer.lease_clock_s()
            self.compare(await self._database.read_time_ms(), sent_s)
            if self._writer.clock_error is not None:
                await asyncio.sleep(RETRY_INTERVAL_S)
            elif (self._writer.lease_clock_s() - sent_s) * 1000 <= self._max_skew_ms:  # otherwise it proves nothing
                return

    def _uptime_ms(self) -> int:
        return int(self._writer.lease_clock_s() * 1000)
