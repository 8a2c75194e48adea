"""Scheduled delivery: makes records visible when they become due, with one timer for all partitions.

In a scheduled topic (`delivery.mode=scheduled`), a batch's due time is its largest timestamp plus the assumed maximum
clock error. Consumers read only below the delivery watermark, which is the offset of the first batch that is not yet
due. A batch is released when the watermark advances past it.

The timer only serves to wake delayed fetches. Every fetch checks the clock itself, so correctness does not depend on
the timer. Due times use the wall clock and the timer uses the monotonic clock. The timer fires at least once per second
to detect wall clock jumps, and is off while there is no scheduled topic.

If finding the new watermark would block the event loop for too long, the log is searched in an executor. Until that
search finishes the watermark lags, which delays records but never exposes them early.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from typing import Protocol

from odradek.broker.partition.errors import DeliveryWatermarkTimeout
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.instruments import DeliveryStats
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner, start_inline
from odradek.config.constants import LONG_MAX
from odradek.storage.env.clock import Clock, monotonic_ms
from odradek.storage.env.sectors import BadSector
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.log.bad_sectors import create_read_failure

MAX_CONCURRENT_SEARCHES = 2
MAX_SEARCH_ATTEMPTS = 4
"""Maximum number of consecutive searches of one log that make no progress."""


logger = logging.getLogger(__name__)

MIN_SLEEP_MS = 1
MAX_SLEEP_MS = 1_000
RETRY_BACKOFF_MS = 1_000
"""Delay before retrying a log that could not be read or that changes faster than it can be searched."""
CLOCK_ROUNDING_MS = 2
"""Rounding error to tolerate when comparing elapsed wall clock time with elapsed monotonic time."""
STALE_HEAP_ENTRY_ALLOWANCE = 1_024
NEVER = LONG_MAX
IMMEDIATELY = 0
"""A check time that is in the past even if the wall clock is set back."""


class DeliverySearcher:
    """Searches logs for their delivery watermark in I/O executors. Partitions with waiting requests go first.

    The watermark advances as soon as a search returns, and a log that changed during its search is searched again.
    """

    def __init__(
        self,
        executors: Executors,
        clock: Clock,
        tasks: TaskOwner,
        on_caught_up: Callable[[Partition], None],
        on_stalled: Callable[[Partition], None],
    ) -> None:
        self._executors = executors
        self._clock = clock
        self._tasks = tasks
        self._on_caught_up = on_caught_up  # called when the watermark is up to date
        self._on_stalled = on_stalled  # called when a search gives up
        self._waiters: dict[Partition, list[asyncio.Future[bool]]] = {}  # has an entry per queued or running search
        self._search_queue: deque[Partition] = deque()  # searches that have not started
        self._worker_count = 0

    def __contains__(self, partition: Partition) -> bool:
        return partition in self._waiters

    def request_search(self, partition: Partition) -> None:
        """Queue a search unless one is already queued or running."""
        if partition in self._waiters:
            return
        self._waiters[partition] = []
        self._search_queue.append(partition)
        if self._worker_count < MAX_CONCURRENT_SEARCHES:
            self._worker_count += 1
            self._tasks.spawn("searches", self._run_worker())

    async def wait_for_search(self, partition: Partition, deadline: float | None = None) -> None:
        """Move a partition's search to the front of the queue and wait for it to finish.

        Raises:
            DeliveryWatermarkTimeout: `deadline` (event loop time, in seconds) passed first.
        """
        self.request_search(partition)
        if partition in self._search_queue:
            self._search_queue.remove(partition)
            self._search_queue.appendleft(partition)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bool] = loop.create_future()
        self._waiters[partition].append(future)
        timer = None if deadline is None else loop.call_at(deadline, _notify_waiters, (future,), False)
        try:
            if not await future:
                raise DeliveryWatermarkTimeout(str(partition.tp))
        finally:
            if timer is not None:
                timer.cancel()

    async def _run_worker(self) -> None:
        try:
            while self._search_queue:
                await self._run_search(self._search_queue.popleft())
        finally:
            self._worker_count -= 1

    async def _run_search(self, partition: Partition) -> None:
        is_caught_up = False
        try:
            is_caught_up = await self._search_until_caught_up(partition)
        except Exception as failure:
            self._tasks.report_failure(str(partition.tp), failure)
        finally:
            _notify_waiters(self._waiters.pop(partition), True)
            if is_caught_up:
                self._on_caught_up(partition)
            else:
                self._on_stalled(partition)

    async def _search_until_caught_up(self, partition: Partition) -> bool:
        """Search a log repeatedly and return whether its watermark is now up to date."""
        attempts_left = MAX_SEARCH_ATTEMPTS
        while attempts_left:
            attempts_left -= 1
            log, delivery = partition.log, partition.delivery
            if delivery is None:
                return True
            try:
                search = delivery.plan_search(self._clock.now_ms())
                if search is None:
                    return True
                run_search = partial(self._executors.run, Pool.READ, search.run, disk=log.disk)
                outcome = await unless_stalled(run_search, log.disk)
            except StorageFailure:
                return False  # the disk is stalled or full
            except LogClosed:
                continue  # a segment file was renamed meanwhile
            if isinstance(outcome.error, BadSector):  # after the check, searches skip the damage
                partition.fail_log_dir(create_read_failure(outcome.error.filename))
            if delivery.apply_search_result(search, outcome):
                attempts_left = MAX_SEARCH_ATTEMPTS  # progress was made
                partition.wake_waiters()
            partition.release_due_records()
            if delivery.has_read_error:
                return False  # the failure has already been logged
        return False

    async def close(self) -> None:
        """Cancel running searches and wake all waiters."""
        self._search_queue.clear()
        await self._tasks.close()
        for waiters in self._waiters.values():
            _notify_waiters(waiters, True)
        self._waiters.clear()


def _notify_waiters(waiters: Iterable[asyncio.Future[bool]], has_finished: bool) -> None:
    for future in waiters:
        if not future.done():
            future.set_result(has_finished)


class TimerHandle(Protocol):
    """A handle to a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class TimerService(Protocol):
    """The timer interface of Scheduler, which tests replace with virtual time."""

    def call_later(self, delay_ms: float, callback: Callable[[], None], /) -> TimerHandle:
        """Call `callback` once after `delay_ms`, never synchronously."""
        ...


class DeliveryScheduler:
    """Schedules checks for due batches on each scheduled partition that this broker leads.

    Args:
        uncertainty_ms: The assumed maximum wall clock error. The scheduler warns about larger clock jumps. It does not
            add this value to due times, because the logs have already done so.
    """

    def __init__(
        self,
        timers: TimerService,
        clock: Clock,
        executors: Executors,
        uncertainty_ms: int,
        stats: DeliveryStats,
    ) -> None:
        self._timers = timers
        self._clock = clock
        self.uncertainty_ms = uncertainty_ms
        self._stats = stats
        self._next_check_ms: dict[Partition, int] = {}  # next check per partition, in epoch milliseconds
        self._heap: list[tuple[int, int, Partition]] = []  # ordered by check time; may contain stale entries
        self._heap_tiebreaker = count()
        self._due_partitions: deque[Partition] = deque()  # due partitions that are waiting to be processed
        self._timer: TimerHandle | None = None
        self._timer_deadline_ms = 0  # monotonic time
        self._timer_started_ms = (0, 0)  # (wall, monotonic) time at the start of the current sleep
        self._tasks = TaskOwner("delivery")
        self._searcher = DeliverySearcher(executors, clock, self._tasks, self.reschedule, self._schedule_retry)
        self._stalled: dict[Partition, None] = {}  # partitions whose last search failed
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._next_check_ms)

    @property
    def stalled_partitions(self) -> list[Partition]:
        """The partitions whose last search failed, usually because the log is unreadable."""
        return list(self._stalled)

    # --- tracking ---

    def reschedule(self, partition: Partition) -> None:
        """Schedule a partition's next check for due batches.

        Stops tracking the partition if its topic no longer uses scheduled delivery, or if this broker is no longer its
        leader.

        Args:
            partition: A partition whose pending batches, config or leadership may have changed.
        """
        delivery = partition.delivery
        if delivery is None or self._is_closed:
            if self._next_check_ms.pop(partition, None) is not None:
                self._stalled.pop(partition, None)
                if not self._next_check_ms:
                    self._stop_timer()
            return
        if not delivery.is_lagging:
            self._stalled.pop(partition, None)
            due_ms = delivery.due_ms
            self._schedule_check(partition, NEVER if due_ms is None else due_ms)
        elif partition in self._searcher:
            self._schedule_check(partition, NEVER)
        elif partition not in self._stalled:
            self._schedule_check(partition, IMMEDIATELY)

    def _schedule_check(self, partition: Partition, check_ms: int) -> None:
        if self._next_check_ms.get(partition) == check_ms:
            return
        self._next_check_ms[partition] = check_ms
        if check_ms < NEVER:
            heapq.heappush(self._heap, (check_ms, next(self._heap_tiebreaker), partition))
            if len(self._heap) > STALE_HEAP_ENTRY_ALLOWANCE + 2 * len(self._next_check_ms):
                self._heap = [entry for entry in self._heap if self._is_live_heap_entry(entry)]
                heapq.heapify(self._heap)
        if not self._due_partitions:
            self._arm_timer()

    def _is_live_heap_entry(self, entry: tuple[int, int, Partition]) -> bool:
        return self._next_check_ms.get(entry[2]) == entry[0]

    # --- timer ---

    def _arm_timer(self) -> None:
        """Set the timer for the earliest check time, unless it already fires sooner."""
        heap = self._heap
        while heap and not self._is_live_heap_entry(heap[0]):
            heapq.heappop(heap)
        delay_ms = MAX_SLEEP_MS
        if heap:
            delay_ms = max(MIN_SLEEP_MS, min(heap[0][0] - self._clock.now_ms(), MAX_SLEEP_MS))
        deadline_ms = monotonic_ms(self._clock) + delay_ms
        if self._timer is None:
            self._timer_started_ms = self._clock.now_ms(), monotonic_ms(self._clock)
        elif self._timer_deadline_ms <= deadline_ms:
            return
        else:
            self._timer.cancel()
        self._timer_deadline_ms = deadline_ms
        self._timer = self._timers.call_later(delay_ms, self._on_timer)

    def _stop_timer(self) -> None:
        self._heap.clear()
        self._due_partitions.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._stats.wakeups += 1
        self._detect_clock_jump()
        now_ms = self._clock.now_ms()
        heap = self._heap
        while heap and heap[0][0] <= now_ms:
            entry = heapq.heappop(heap)
            if self._is_live_heap_entry(entry):
                self._due_partitions.append(entry[2])
        self._timer = None
        is_done, continuation = start_inline(self._process_due_partitions())
        if not is_done:
            self._tasks.spawn("release", continuation)

    async def _process_due_partitions(self) -> None:
        time_slice = TimeSlice(self._clock.monotonic_ns)
        while self._due_partitions:
            self._process_partition(self._due_partitions.popleft())
            await time_slice.maybe_yield()
        if self._next_check_ms:
            self._arm_timer()

    def _process_partition(self, partition: Partition) -> None:
        """Release a partition's due records. A failure does not affect other partitions."""
        if partition not in self._next_check_ms:
            return
        self._next_check_ms[partition] = NEVER  # so that _schedule_check adds a heap entry even for the same time
        try:
            partition.release_due_records()
            delivery = partition.delivery
            if delivery is not None and delivery.is_lagging:
                self._searcher.request_search(partition)
            self.reschedule(partition)
        except Exception as failure:
            self._tasks.report_failure(str(partition.tp), failure)
            self._schedule_retry(partition)

    def _schedule_retry(self, partition: Partition) -> None:
        if partition in self._next_check_ms:
            self._stalled[partition] = None
            self._schedule_check(partition, self._clock.now_ms() + RETRY_BACKOFF_MS)

    def _detect_clock_jump(self) -> None:
        """Warn if the wall clock jumped by more than `uncertainty_ms`, the assumed maximum clock error."""
        wall_ms, monotonic = self._clock.now_ms(), monotonic_ms(self._clock)
        last_wall_ms, last_monotonic = self._timer_started_ms
        jump_ms = (wall_ms - last_wall_ms) - (monotonic - last_monotonic)
        if abs(jump_ms) > self.uncertainty_ms + CLOCK_ROUNDING_MS:
            logger.warning(
                "the wall clock has jumped jump_ms=%d uncertainty_ms=%d: scheduled records may be visible too %s",
                jump_ms,
                self.uncertainty_ms,
                "early" if jump_ms > 0 else "late",
            )
            for partition in self.stalled_partitions:
                self._schedule_retry(partition)  # the retry time was computed before the jump

    # --- searches ---

    async def catch_up(self, partition: Partition, deadline: float | None = None) -> None:
        """Wait until a partition's delivery watermark is up to date or the search fails.

        Args:
            partition: The partition whose log is searched if necessary.
            deadline: Event loop time in seconds, or None for no timeout.

        Raises:
            DeliveryWatermarkTimeout: The deadline passed first.
        """
        partition.release_due_records()
        delivery = partition.delivery
        if delivery is not None and delivery.is_lagging and partition in self._next_check_ms:
            await self._searcher.wait_for_search(partition, deadline)

    async def close(self) -> None:
        """Stop the timer and cancel all searches."""
        self._is_closed = True
        self._next_check_ms.clear()
        self._stop_timer()
        await self._searcher.close()
