"""Periodic checkpoints of recovery points, log start offsets and high watermarks.

Data is always flushed before the recovery point that covers it is written. Otherwise recovery after a power failure
would skip data that never reached the disk.

This module also schedules the purge, which unlinks deleted logs and segments once file.delete.delay.ms has expired,
or as soon as their disk is full.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial

from odradek.broker.background.dir_monitor import LOW_SPACE_BYTES
from odradek.broker.background.log_io import LogFlusher
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import TimeSlice, iter_snapshot, sliced
from odradek.broker.runtime.stalls import PerDirJob, unless_stalled
from odradek.config.constants import LONG_MAX
from odradek.config.views import LogManagerConfig
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock, monotonic_ms
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.names import (
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
)
from odradek.storage.types import TopicPartition

CHECKPOINT_REQUEST_POLL_INTERVAL_MS = 1_000
"""Interval between checks whether a segment roll or a log directory move has requested an early checkpoint."""

PRODUCER_TIMES_INTERVAL_MS = 30_000
PRODUCERS_PER_STEP = 500

PURGE_INTERVAL_MS = 1_000
"""Interval between checks for deleted files whose file.delete.delay.ms has expired."""


def create_checkpoint_job(logs: LogManager, partitions: PartitionManager, executors: Executors, name: str) -> PerDirJob:
    """Return a job that writes each directory's checkpoint file, in a pool where it does not queue behind flushes."""

    async def write(log_dir: LogDir) -> None:
        checkpoint = logs.plan_checkpoint(log_dir, name)
        async for _ in sliced(checkpoint.read_offsets()):
            pass
        if await executors.run(Pool.METADATA, checkpoint.write, disk=log_dir.disk):
            checkpoint.complete()

    return PerDirJob(logs.dirs, write, partitions.handle_storage_failure)


class CheckpointScheduler:
    """Schedules checkpoint writes, delayed file deletion and producer expiration.

    Args:
        partitions: Hosted partitions; notified when a log directory fails.
    """

    def __init__(
        self,
        logs: LogManager,
        partitions: PartitionManager,
        flusher: LogFlusher,
        executors: Executors,
        clock: Clock,
        config: LogManagerConfig,
    ) -> None:
        self._logs = logs
        self._partitions = partitions
        self._executors = executors
        self._clock = clock
        self._config = config
        self._flusher = flusher
        create_job = partial(create_checkpoint_job, logs, partitions, executors)
        self.checkpoint_log_start_offsets = create_job(LOG_START_CHECKPOINT)
        self.checkpoint_high_watermarks = create_job(HIGH_WATERMARK_CHECKPOINT)
        self._checkpoint_recovery_points = create_job(RECOVERY_POINT_CHECKPOINT)
        self.purge = PerDirJob(logs.dirs, self._purge, partitions.handle_storage_failure)
        self._due_unlinks: defaultdict[LogDir, list[Callable[[], None]]] = defaultdict(list)
        # Changes since the last checkpoint; set by on_future_log_flushed and on_log_moved.
        self._has_flushed_future_logs = False
        self._has_moved_logs = False

    def start(self, scheduler: Scheduler) -> None:
        """Register the periodic checkpoint and flush tasks."""
        if not all(log_dir.had_clean_shutdown or log_dir.is_new for log_dir in self._logs.dirs):
            self.on_log_moved()  # A crash right after a log directory move may have left stale checkpoint entries.
        config = self._config
        initial_delay_ms = config.initial_task_delay_ms
        for log_dir in self._logs.dirs:
            scheduler.schedule_periodic(
                "recovery-points",
                config.flush_offset_checkpoint_interval_ms,
                partial(self.flush_and_checkpoint, log_dir),
                initial_delay_ms=initial_delay_ms,
            )
        scheduler.schedule_periodic(
            "recovery-points-after-rolls", CHECKPOINT_REQUEST_POLL_INTERVAL_MS, self.checkpoint_if_requested
        )
        if 0 < config.flush_scheduler_interval_ms < LONG_MAX:
            scheduler.schedule_periodic("flush.ms", config.flush_scheduler_interval_ms, self.flush_dirty_logs)
        scheduler.schedule_periodic(
            "high-watermarks", config.high_watermark_checkpoint_interval_ms, self.checkpoint_high_watermarks
        )
        if config.flush_start_offset_checkpoint_interval_ms:
            scheduler.schedule_periodic(
                "log-starts",
                config.flush_start_offset_checkpoint_interval_ms,
                self.checkpoint_log_start_offsets,
                initial_delay_ms=initial_delay_ms,
            )

    def start_cleanup(self, scheduler: Scheduler) -> None:
        """Register the periodic purge and producer expiration tasks with `scheduler`."""
        scheduler.schedule_periodic("purge", PURGE_INTERVAL_MS, self.purge)
        interval_ms = self._config.producer_id_expiration_check_interval_ms
        scheduler.schedule_periodic("producers", interval_ms, self.expire_producers)
        scheduler.schedule_periodic(
            "producer-times", PRODUCER_TIMES_INTERVAL_MS, self.save_producer_times, initial_delay_ms=5_000
        )

    async def flush_and_checkpoint(self, only: LogDir | None = None) -> None:
        """Flush the logs of one or all directories, then checkpoint the recovery points."""
        for partition in tuple(self._partitions):
            is_selected = only is None or self._logs.dir_for_partition(partition.tp) is only
            if is_selected and partition.log.durability.has_unflushed_data and not partition.log.is_closed:
                await self._flusher.flush(partition)
        await self.checkpoint_high_watermarks()  # recovery reserves missing offsets only if both checkpoints have them
        await self._checkpoint_recovery_points()

    async def checkpoint_if_requested(self) -> None:
        """Write the checkpoints that segment rolls and log directory moves have requested since the last call.

        An early checkpoint lets recovery skip the segments that were just flushed. The requests of all logs share one
        write, because a checkpoint of thousands of partitions is expensive.
        """
        has_flushed_sealed_segments = self._flusher.poll_sealed_segments_flushed()
        has_flushed_future_logs, self._has_flushed_future_logs = self._has_flushed_future_logs, False
        has_moved_logs, self._has_moved_logs = self._has_moved_logs, False
        if has_moved_logs:
            await self.checkpoint_all()
        elif has_flushed_sealed_segments or has_flushed_future_logs:
            await self._checkpoint_recovery_points()

    def on_future_log_flushed(self) -> None:
        """Request a recovery point checkpoint because a future log was flushed."""
        self._has_flushed_future_logs = True

    def on_log_moved(self) -> None:
        """Request a rewrite of all checkpoint files because a log moved to another directory."""
        self._has_moved_logs = True

    def flush_dirty_logs(self) -> None:
        """Request a flush of each log whose flush.ms has elapsed."""
        self._flusher.flush_dirty_logs(tuple(self._partitions))

    async def checkpoint_all(self) -> None:
        """Checkpoint recovery points, log start offsets and high watermarks, dropping stale entries."""
        await self._checkpoint_recovery_points()
        await self.checkpoint_log_start_offsets()
        await self.checkpoint_high_watermarks()

    async def checkpoint_dir(self, log_dir: LogDir) -> None:
        """Like `checkpoint_all` for one directory, but raise StorageFailure if its disk is stalled or full."""
        await self._checkpoint_recovery_points.run_in(log_dir)
        await self.checkpoint_log_start_offsets.run_in(log_dir)
        await self.checkpoint_high_watermarks.run_in(log_dir)

    async def after_retention_check(self) -> None:
        """Unlink the deleted files whose delay has expired.

        If the periodic checkpoint of log start offsets is disabled (its interval is 0), also write that checkpoint.
        """
        await self.purge()
        if not self._config.flush_start_offset_checkpoint_interval_ms:
            await self.checkpoint_log_start_offsets()

    async def purge_now(self, log_dir: LogDir) -> None:
        """Unlink a directory's deleted logs and segments before their delay. May raise a transient StorageFailure."""
        self._expedite(log_dir)
        await self.purge.run_in(log_dir)

    def _expedite(self, log_dir: LogDir) -> None:
        self._logs.deleted_logs.expedite(log_dir)
        self._logs.file_deletion_queue.expedite(log_dir.path)

    @property
    def has_full_disk(self) -> bool:
        """Whether an online log directory rejects producers for lack of free space."""
        return any(log_dir.disk.is_full for log_dir in self._logs.online_dirs())

    async def _purge(self, log_dir: LogDir) -> None:
        """Fsync the renames of deleted logs, then unlink the deleted logs and segments whose delay has expired.

        The purges of a directory never run concurrently.
        """
        if log_dir.disk.is_full:
            self._expedite(log_dir)
        due_ms = self._logs.deleted_logs.next_purge_ms()
        now_ms = monotonic_ms(self._clock)
        if due_ms is not None and due_ms <= now_ms:
            purge = self._logs.deleted_logs.plan_purge(now_ms, log_dir)
            result = await self._executors.run(Pool.METADATA, purge.run, disk=log_dir.disk)
            self._logs.deleted_logs.finish_purge(purge, result)
        for owner, unlink in self._logs.take_due_deletions(now_ms):
            self._due_unlinks[owner].append(unlink)
        unlinks = self._due_unlinks[log_dir]
        while unlinks:
            await self._executors.run(Pool.METADATA, unlinks[0], disk=log_dir.disk)
            del unlinks[0]

    async def purge_if_low(self, tp: TopicPartition) -> None:
        """Call `purge_now` if a partition's volume is low on space. May raise StorageFailure.

        This measures the space, because producers can fill a small volume between two checks of the directory monitor.
        """
        if (log_dir := self._logs.dir_for_partition(tp)) is not None:
            measure = partial(self._executors.run, Pool.METADATA, log_dir.disk_space, disk=log_dir.disk)
            space = await unless_stalled(measure, log_dir.disk)
            if log_dir.disk.is_low or space.usable_bytes < min(LOW_SPACE_BYTES, space.total_bytes // 2):
                await self.purge_now(log_dir)

    async def save_producer_times(self) -> None:
        """Save what early expiry needs after a restart. A broker that is far from its state budget writes nothing."""
        limit = self._partitions.budget.limit
        if limit.used < limit.maximum // 4:
            return
        async for partition in sliced(iter_snapshot(self._partitions)):
            try:
                partition.log.save_producer_times()
            except StorageFailure as failure:
                self._partitions.handle_storage_failure(failure)

    async def expire_producers(self) -> None:
        """Remove producers that have been idle for longer than producer.id.expiration.ms."""
        time_slice = TimeSlice()
        async for partition in sliced(iter_snapshot(self._partitions), time_slice):
            log = partition.log
            ids = log.producer_state.list_ids()
            async for start in sliced(range(0, len(ids), PRODUCERS_PER_STEP), time_slice):
                if not log.is_closed:
                    log.producer_state.remove_expired(self._clock.now_ms(), ids[start : start + PRODUCERS_PER_STEP])
