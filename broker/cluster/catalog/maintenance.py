"""The periodic maintenance of the catalog and the object store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from odradek.broker.cluster.catalog.garbage import GarbageCollector
from odradek.broker.cluster.catalog.merge import SegmentMerger
from odradek.broker.cluster.catalog.retention import TotalRetention
from odradek.broker.cluster.clock import ClusterClock
from odradek.broker.cluster.context import ClusterContext
from odradek.broker.cluster.database import Membership
from odradek.broker.cluster.snapshots.snapshotter import Snapshotter
from odradek.broker.runtime.expiry_clock import ExpiryClock
from odradek.broker.runtime.timeouts import loop_time_s, timeout

URGENT_PAUSE_S: Final = 1.0
URGENT_PAUSE_FACTOR: Final = 4
"""An urgent job also pauses for this multiple of its duration, which limits the load on a large catalog."""


class StoreMaintenance:
    """Runs retention, merging, garbage collection and snapshots, each in its own task, so that none delays another.

    Args:
        context: The shared state. The work ends with its tasks.
        membership: Returns the live writers.
    """

    def __init__(
        self,
        context: ClusterContext,
        clock: ClusterClock,
        expiry_clock: ExpiryClock,
        membership: Callable[[], Membership],
    ) -> None:
        self._context = context
        self._clock = clock
        self._expiry_clock = expiry_clock
        self.retention = TotalRetention(context, expiry_clock)
        self.merger = SegmentMerger(context)
        self.collector = GarbageCollector(context, clock, membership)
        self.snapshotter = Snapshotter(context)

    def start(self, retention_check_interval_ms: int, initial_delay_ms: int, is_full: asyncio.Event) -> None:
        """Start the tasks, given log.retention.check.interval.ms and log.initial.task.delay.ms.

        While `is_full` is set, producers wait for retention and garbage collection, so these run more often.
        """
        tasks, interval_ms = self._context.tasks, self._context.config.maintenance_interval_ms
        retention_interval_ms = min(interval_ms, retention_check_interval_ms)
        tasks.spawn("retention", _repeat(self.retention.run_once, retention_interval_ms, is_full, initial_delay_ms))
        tasks.spawn("merge", _repeat(self.merger.run_once, interval_ms, asyncio.Event()))
        tasks.spawn("snapshots", self.snapshotter.run())
        tasks.spawn("garbage collection", _repeat(self._collect_garbage, interval_ms, is_full))

    async def _collect_garbage(self) -> None:
        await self._clock.wait_until_confirmed()  # PostgreSQL's clock measures the deletion delay
        if not self._expiry_clock.get_ignored_step_ms():  # otherwise both clocks have jumped
            await self.collector.run_once()


async def _repeat(
    run: Callable[[], Awaitable[None]], interval_ms: int, is_urgent: asyncio.Event, initial_delay_ms: int = 0
) -> None:
    await asyncio.sleep(max(0, initial_delay_ms - interval_ms) / 1000)
    duration_s = 0.0
    while True:
        with suppress(TimeoutError):
            async with timeout(interval_ms / 1000):
                await is_urgent.wait()
                await asyncio.sleep(URGENT_PAUSE_S + URGENT_PAUSE_FACTOR * duration_s)
        started_s = loop_time_s()
        await run()
        duration_s = loop_time_s() - started_s
