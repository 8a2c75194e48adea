"""A delivery scheduler with fake partitions, clock, timers and disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from fractions import Fraction
from typing import Any

from odradek.broker.partition.delivery import DeliveryScheduler
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.instruments import DeliveryStats
from odradek.storage.delivery.search import PendingSearchResult
from odradek.storage.env.disk import Disk
from tests.support.harnesses.clocks import ManualClock
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS
from tests.support.runner.waiting import settle


class FakeScheduledPartition:
    """A fake partition with one batch that is not yet due. Each `release_due_records` call takes 0.4 ms."""

    def __init__(self, tp: str, harness: DeliverySchedulerHarness, due_ms: int) -> None:
        self.tp = tp
        self.harness = harness
        self.due_ms: int | None = due_ms
        self.next_due_ms: int | None = None  # due time after the next release
        self.is_lagging = False
        self.keeps_lagging = False  # if set, searches never bring the delivery watermark up to date
        self.has_read_error = False
        self.log = self
        self.delivery: FakeScheduledPartition | None = self
        self.fails = False
        self.path = f"/{tp}"
        self.disk = Disk("/")

    def plan_search(self, now_ms: int) -> FakeScheduledPartition | None:
        return self if self.is_lagging else None

    def run(self) -> PendingSearchResult:
        self.harness.searched.append(self.tp)
        if self.fails:
            raise RuntimeError("injected failure")
        return PendingSearchResult(0, None, None, None)

    def apply_search_result(self, search: FakeScheduledPartition, found: PendingSearchResult) -> bool:
        self.is_lagging = self.keeps_lagging
        return False

    def release_due_records(self) -> None:
        self.harness.clock.wall_ms += Fraction("0.4")
        self.harness.released.append(self.tp)
        if self.fails:
            raise RuntimeError("injected failure")
        self.due_ms = self.next_due_ms
        self.harness.scheduler.reschedule(self)  # type: ignore[arg-type]


class DeliverySchedulerHarness:
    """A delivery scheduler over fake partitions, with manually fired timers."""

    def __init__(self) -> None:
        self.clock = ManualClock(0)
        self.pending_timers: list[tuple[float, Callable[[], None]]] = []
        self.stats = DeliveryStats()
        self.released: list[str] = []
        self.searched: list[str] = []
        self.running_count = self.max_running = 0  # concurrent searches
        self.scheduler = DeliveryScheduler(self, self.clock, self, CLOCK_UNCERTAINTY_MS, self.stats)

    async def run(self, pool: Pool, call: Callable[[], Any], **disks: Disk) -> Any:
        self.running_count += 1
        self.max_running = max(self.max_running, self.running_count)
        try:
            result = call()
            await asyncio.sleep(0)
            return result
        finally:
            self.running_count -= 1

    async def wait_for_searches(self) -> None:
        """Run the event loop until all searches have finished."""
        await settle()
        assert not self.scheduler._searcher._worker_count

    def call_later(self, delay_ms: float, callback: Callable[[], None]) -> DeliverySchedulerHarness:
        self.pending_timers.append((delay_ms, callback))
        return self

    def cancel(self) -> None:
        self.pending_timers.pop()

    def add_partition(self, due_ms: int) -> FakeScheduledPartition:
        partition = FakeScheduledPartition(f"t-{len(self.scheduler)}", self, due_ms)
        self.scheduler.reschedule(partition)  # type: ignore[arg-type]
        return partition

    def fire_next_timer(self) -> float:
        ((delay_ms, callback),) = self.pending_timers
        self.pending_timers.clear()
        self.clock.wall_ms += Fraction(int(delay_ms * 1_000_000), 1_000_000)
        callback()
        return delay_ms
