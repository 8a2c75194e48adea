"""Checks sealed segments for damage: immediately when an operation waits for it, and otherwise slowly in passes."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.segment_check import run_check
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import iter_snapshot, sliced
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import LogManagerConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageFailure
from odradek.storage.log.integrity import SegmentCheck
from odradek.storage.types import TopicPartition

PASS_INTERVAL_MS = 7 * 24 * 3_600_000

logger = logging.getLogger(__name__)


class LogScrubber:
    """Runs the segment checks of all hosted partitions, independently for each log directory."""

    def __init__(
        self, logs: LogManager, partitions: PartitionManager, executors: Executors, config: LogManagerConfig
    ) -> None:
        self._logs = logs
        self._partitions = partitions
        self._executors = executors
        self._config = config
        self._tasks = TaskOwner("scrubber")
        self._requested: set[TopicPartition] = set()
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)  # one requested check per directory
        self._scrubbed_dirs: set[str] = set()
        logs.stats.request_check = self._request_check

    def start(self, scheduler: Scheduler) -> None:
        """Register the periodic passes with `scheduler`."""
        if self._config.scrub_bytes_per_second:
            for log_dir in self._logs.dirs:
                job, delay_ms = partial(self._scrub, log_dir.disk), self._config.initial_task_delay_ms
                scheduler.schedule_periodic("scrub", PASS_INTERVAL_MS, job, initial_delay_ms=delay_ms)

    async def close(self) -> None:
        """Stop the requested checks. Passes stop with the scheduler."""
        self._logs.stats.request_check = lambda tp: None
        await self._tasks.close()

    def _request_check(self, tp: TopicPartition) -> None:
        if tp not in self._requested and self._partitions.find(tp) is not None:
            self._requested.add(tp)
            self._tasks.spawn(f"check {tp}", self._run_requested_checks(tp))

    async def _run_requested_checks(self, tp: TopicPartition) -> None:
        try:
            while (partition := self._partitions.find(tp)) is not None and not partition.log.is_closed:
                check = next(partition.log.plan_checks(lambda segment: segment.is_check_requested), None)
                if check is None:
                    break
                disk = partition.log.disk
                async with self._locks[disk.path]:
                    await run_check(check, partial(self._run_step, disk, check, 0))
                partition.wake_waiters()
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
        finally:
            self._requested.discard(tp)

    async def _scrub(self, disk: Disk) -> None:
        """Check the segments of one directory. The first pass skips those that this process has written or scanned."""
        is_repeat, checked_bytes = disk.path in self._scrubbed_dirs, 0
        self._scrubbed_dirs.add(disk.path)
        async for partition in sliced(iter_snapshot(self._partitions)):
            if partition.log.disk.path != disk.path:
                continue
            for check in partition.log.plan_checks(lambda segment: is_repeat or not segment.is_trusted):
                try:
                    await run_check(check, partial(self._run_step, disk, check, self._config.scrub_bytes_per_second))
                except StorageFailure as failure:  # a segment that no client needs must not stop a single node
                    logger.error("cannot check segment partition=%s reason=%s", partition.tp, failure)
                    if partition.log.config.is_cache:
                        self._partitions.handle_storage_failure(failure)
                checked_bytes += check.checked_bytes
                partition.wake_waiters()
        if checked_bytes:
            logger.info("segments checked dir=%s bytes=%d", disk.path, checked_bytes)

    async def _run_step(self, disk: Disk, check: SegmentCheck, bytes_per_second: int, step: Callable[[], bool]) -> bool:
        start = check.checked_bytes
        has_more = await self._executors.run(Pool.READ, step, disk=disk)
        self._logs.stats.scrubbed_bytes += check.checked_bytes - start
        if bytes_per_second:
            await asyncio.sleep((check.checked_bytes - start) / bytes_per_second)
        return has_more
