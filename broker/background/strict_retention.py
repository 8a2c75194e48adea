"""Applies strict retention to a partition when it starts a segment, and when its oldest segment expires.

A check advances the log start offset, as DeleteRecords does. `RetentionManager` then deletes the local segments in
another task, so that a slow disk delays no deadline. The periodic tasks of the remote tier delete its objects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.retention import RetentionManager
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition, wait_for_high_watermarks
from odradek.broker.runtime.batching import CoalescingJob
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.config.constants import LONG_MAX
from odradek.storage.env.clock import Clock
from odradek.storage.errors import StorageError, StorageFailure
from odradek.storage.log.strict_retention import (
    RETRY_MS,
    Obstacle,
    StrictDecision,
    decide_strict_retention,
    find_start_by_size,
)
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

MIN_INTERVAL_MS = 100
MAX_SLEEP_MS = 2_000
"""Due times are wall clock times, so a jump of the clock is noticed within this time."""
CHANGE_DELAY_MS = 500
"""From a change of a log to its check. Otherwise each batch that arrives expired would get a segment of its own."""
MAX_PARTITIONS_PER_COMMIT = 500
COMMIT_TIMEOUT_S = 5.0
MAX_BACKLOG_BYTES = 4 * 1024 * 1024
"""A partition's producers wait for a running deletion if more than this has become deletable meanwhile."""


class StrictRetention:
    """Enforces retention.strict on the hosted partitions.

    Attributes:
        is_clock_trusted: Returns whether records may expire. A cluster member replaces it.
        run_due: Checks the partitions that are due, and returns when their expired records are unreadable.
    """

    def __init__(
        self, partitions: PartitionManager, retention: RetentionManager, checkpoints: CheckpointScheduler, clock: Clock
    ) -> None:
        self._partitions = partitions
        self._retention = retention
        self._checkpoints = checkpoints
        self._clock = clock
        self._tasks = TaskOwner("strict retention")
        self._due_ms: dict[TopicPartition, int] = {}
        self._next_due_ms = LONG_MAX
        self._is_rescheduled = asyncio.Event()
        self._deleting: set[Partition] = set()
        self._expired: dict[Partition, None] = {}  # deleted one at a time, because thousands can expire together
        self._obstacles: dict[TopicPartition, Obstacle] = {}
        self._logged: set[tuple[str, Obstacle]] = set()  # by topic, because its partitions tend to be alike
        self._is_closed = False
        self.is_clock_trusted: Callable[[], bool] = lambda: True
        self.run_due = CoalescingJob(self._run_due)
        partitions.on_changed = self._watch

    def start(self, scheduler: Scheduler) -> None:
        """Start the checks, without log.initial.task.delay.ms."""
        scheduler.schedule_periodic("strict retention", MIN_INTERVAL_MS, self._run_when_due, initial_delay_ms=0)

    async def close(self) -> None:
        """Cancel the deletions. The checks stop with the scheduler."""
        self._is_closed = True
        await self._tasks.close()

    def _watch(self, partition: Partition) -> None:
        tp = partition.tp
        if partition.log.config.has_strict_retention and self._partitions.find(tp) is partition:
            partition.strict_retention = self
            self._schedule(tp, 0)
        elif partition.strict_retention is not None:
            partition.strict_retention = None
            self._due_ms.pop(tp, None)
            self._obstacles.pop(tp, None)
            self._logged -= {(tp.topic, obstacle) for obstacle in Obstacle}

    def get_obstacle(self, partition: Partition) -> str | None:
        """See `StrictRetentionService`."""
        obstacle = self._obstacles.get(partition.tp)
        return None if obstacle is None else obstacle.value

    def reschedule(self, partition: Partition) -> None:
        """See `StrictRetentionService`."""
        self._schedule(partition.tp, self._clock.now_ms() + CHANGE_DELAY_MS)

    def on_segment_started(self, partition: Partition) -> None:
        """See `StrictRetentionService`."""
        log = partition.log
        self.reschedule(partition)
        offset = find_start_by_size(log, log.consumable_end_offset)
        if log.config.is_cache:  # the offset must be committed first
            if offset > log.log_start_offset:
                self._schedule(partition.tp, 0)
        elif not self._is_closed and log.increment_log_start_offset(offset):
            partition.wake_waiters()
            if partition not in self._deleting:
                self._deleting.add(partition)
                self._tasks.spawn("deletion", self._delete(partition))
            elif log.size_bytes - sum(segment.size for segment in log.log_segments(offset)) > MAX_BACKLOG_BYTES:
                partition.admission.pause_for_retention()
        if log.config.journal_enable and not self._is_closed:
            required_offset = find_start_by_size(log, log.log_end_offset)
            if partition.acknowledgement.is_pending(required_offset):
                partition.admission.pause_for_retention()
                self._tasks.spawn("sync", _resume_when_durable(partition, required_offset))

    def _schedule(self, tp: TopicPartition, due_ms: int) -> None:
        if due_ms < self._due_ms.get(tp, LONG_MAX):
            self._due_ms[tp] = due_ms
        if due_ms < self._next_due_ms:
            self._next_due_ms = due_ms
            self._is_rescheduled.set()

    async def _run_when_due(self) -> None:
        while (delay_ms := self._next_due_ms - self._clock.now_ms()) > 0:
            self._is_rescheduled.clear()
            with suppress(TimeoutError):
                async with timeout(min(delay_ms, MAX_SLEEP_MS) / 1000 if self._next_due_ms < LONG_MAX else None):
                    await self._is_rescheduled.wait()
        await self.run_due()

    async def _run_due(self) -> None:
        now_ms = self._clock.now_ms()
        due = [tp for tp, due_ms in self._due_ms.items() if due_ms <= now_ms]
        offsets: dict[Partition, int] = {}
        async for tp in sliced(due):
            if self._due_ms.pop(tp, None) is None or (partition := self._partitions.find(tp)) is None:
                continue
            decision = self._decide(partition)
            self._schedule(tp, decision.due_ms)
            self._report(partition, decision.obstacle)
            if not partition.log.config.is_cache:
                if partition.log.increment_log_start_offset(decision.start_offset):
                    partition.wake_waiters()
                    self._queue_deletion(partition)
            elif decision.start_offset > partition.log.log_start_offset:
                offsets[partition] = decision.start_offset
                if len(offsets) == MAX_PARTITIONS_PER_COMMIT:
                    await self._commit_log_starts(offsets)
                    offsets = {}
        if offsets:
            await self._commit_log_starts(offsets)
        self._next_due_ms = min(self._due_ms.values(), default=LONG_MAX)

    def _decide(self, partition: Partition) -> StrictDecision:
        log, now_ms = partition.log, self._clock.now_ms()
        obstacle = None
        if not self.is_clock_trusted():
            obstacle = Obstacle.DATABASE
        elif log.disk.is_stalled:
            obstacle = Obstacle.DISK
        elif not log.is_closed:  # otherwise a move is replacing it
            try:
                return decide_strict_retention(log, now_ms)
            except StorageFailure as failure:
                self._partitions.handle_storage_failure(failure)
            except StorageError:
                obstacle = Obstacle.DISK
        return StrictDecision(log.log_start_offset, now_ms + RETRY_MS, obstacle)

    def _report(self, partition: Partition, obstacle: Obstacle | None) -> None:
        tp = partition.tp
        if obstacle is None:
            self._obstacles.pop(tp, None)
            return
        self._obstacles[tp] = obstacle
        if (tp.topic, obstacle) not in self._logged:
            self._logged.add((tp.topic, obstacle))
            logger.warning("strict retention cannot be met partition=%s reason=%s", tp, obstacle.value)

    async def _commit_log_starts(self, offsets: dict[Partition, int]) -> None:
        advanced = set(await self._partitions.hosting.advance_log_starts(offsets, COMMIT_TIMEOUT_S))
        for partition in offsets:
            if partition in advanced:
                self._queue_deletion(partition)
            elif partition.strict_retention is not None:
                self._report(partition, Obstacle.DATABASE if partition.is_leader else None)
                self.reschedule(partition)

    def _queue_deletion(self, partition: Partition) -> None:
        if not self._expired and not self._is_closed:
            self._tasks.spawn("deletion", self._delete_expired())
        self._expired[partition] = None

    async def _delete_expired(self) -> None:
        try:
            while self._expired:
                await asyncio.sleep(0)
                if (partition := next(iter(self._expired))) not in self._deleting:
                    self._deleting.add(partition)
                    await self._delete(partition)
                del self._expired[partition]  # last, because a new task starts when there is no entry
        finally:
            self._expired.clear()

    async def _delete(self, partition: Partition) -> None:
        """Delete the local segments below the log start offset of a partition that is in `_deleting`."""
        try:
            start_offset = -1
            while start_offset < partition.log.log_start_offset:
                start_offset = partition.log.log_start_offset
                if partition.log.needs_log_start_checkpoint:
                    await self._checkpoints.checkpoint_log_start_offsets()
                await self._retention.delete_old_segments(partition)
        finally:
            self._deleting.remove(partition)
            partition.admission.resume_after_retention()


async def _resume_when_durable(partition: Partition, end_offset: int) -> None:
    """Retention stops at the high watermark, so producers with acks=1 must not get further ahead of the disk."""
    try:
        await wait_for_high_watermarks({partition: end_offset})
    finally:
        partition.admission.resume_after_retention()
