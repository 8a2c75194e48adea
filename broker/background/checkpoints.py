"""Periodic checkpoints of recovery points, log start offsets and high watermarks.

Data is always flushed before the recovery point that covers it is written. Otherwise recovery after a power failure
would skip data that never reached the disk.

This module also schedules the purge, which unlinks deleted logs and segments once file.delete.delay.ms has expired.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from odradek.broker.background.durability import LogFlusher
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.batching import CoalescingJob
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.scheduler import Scheduler
from odradek.config.views import LONG_MAX, LogManagerConfig
from odradek.storage.dirs.manager import LogManager
from odradek.storage.env.clock import Clock, monotonic_ms
from odradek.storage.errors import StorageFailure

logger = logging.getLogger(__name__)

CHECKPOINT_POOL = "checkpoints"

CHECKPOINT_REQUEST_POLL_INTERVAL_MS = 1_000
"""Interval between checks whether a segment roll or a log directory move has requested an early checkpoint."""

PURGE_INTERVAL_MS = 1_000
"""Interval between checks for deleted files whose file.delete.delay.ms has expired."""


class CheckpointScheduler:
    """Schedules checkpoint writes, delayed file deletion and producer expiration.

    Args:
        logs: Log manager that writes the checkpoint files.
        partitions: Hosted partitions; notified when a log directory fails.
        flusher: Flushes logs before their recovery points are written.
        executors: Executors for disk I/O.
        clock: Time source for deletion delays and producer expiration.
        config: Task intervals.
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
        self.checkpoint_log_start_offsets = CoalescingJob(self._write_log_start_offsets)
        self.checkpoint_high_watermarks = CoalescingJob(self._write_high_watermarks)
        self._checkpoint_recovery_points = CoalescingJob(self._write_recovery_points)
        self.purge = CoalescingJob(self._purge)
        # Changes since the last checkpoint; set by on_future_log_flushed and on_log_moved.
        self._has_flushed_future_logs = False
        self._has_moved_logs = False

    def start(self, scheduler: Scheduler) -> None:
        """Register the periodic checkpoint, flush, purge and producer expiration tasks.

        Args:
            scheduler: Runs the tasks until shutdown.
        """
        if not all(log_dir.had_clean_shutdown or log_dir.is_new for log_dir in self._logs.dirs):
            self.on_log_moved()  # A crash right after a log directory move may have left stale checkpoint entries.
        config = self._config
        initial_delay_ms = config.initial_task_delay_ms
        scheduler.schedule_periodic(
            "recovery-points",
            config.flush_offset_checkpoint_interval_ms,
            self.flush_and_checkpoint,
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
        scheduler.schedule_periodic("purge", PURGE_INTERVAL_MS, self.purge)
        scheduler.schedule_periodic("producers", config.producer_id_expiration_check_interval_ms, self.expire_producers)

    async def flush_and_checkpoint(self) -> None:
        """Flush every log, then checkpoint the recovery points."""
        for partition in tuple(self._partitions):
            if partition.log.durability.has_unflushed_data and not partition.log.is_closed:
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

    async def _write_recovery_points(self) -> None:
        await self._try_io(self._logs.checkpoint_recovery_points)

    def flush_dirty_logs(self) -> None:
        """Request a flush of each log whose flush.ms has elapsed."""
        self._flusher.flush_dirty_logs(tuple(self._partitions))

    async def checkpoint_all(self) -> None:
        """Checkpoint recovery points, log start offsets and high watermarks, dropping stale entries."""
        await self._checkpoint_recovery_points()
        await self.checkpoint_log_start_offsets()
        await self.checkpoint_high_watermarks()

    async def _write_high_watermarks(self) -> None:
        await self._try_io(self._logs.checkpoint_high_watermarks)

    async def _write_log_start_offsets(self) -> None:
        """Checkpoint the log start offsets that cannot be derived from segment file names.

        On return, every log start offset set before the call is durable or its directory is offline.
        """
        for _ in self._logs.dirs:
            if await self._try_io(self._logs.checkpoint_log_start_offsets):
                # All directories were written. After a failure, one directory is taken offline and the loop retries.
                return

    async def after_retention_check(self) -> None:
        """Unlink the deleted files whose delay has expired.

        If the periodic checkpoint of log start offsets is disabled (its interval is 0), also write that checkpoint.
        """
        await self.purge()
        if not self._config.flush_start_offset_checkpoint_interval_ms:
            await self.checkpoint_log_start_offsets()

    async def _purge(self) -> None:
        """Fsync the renames of deleted logs, then unlink the deleted logs and segments whose delay has expired.

        Purges never run concurrently.
        """
        due_ms = self._logs.deleted_logs.next_purge_ms()
        now_ms = monotonic_ms(self._clock)
        if due_ms is not None and due_ms <= now_ms:
            await self._try_io(lambda: self._logs.deleted_logs.purge(now_ms))
        for log_dir, unlink in self._logs.take_due_deletions(now_ms):
            await self._try_io(unlink, pool=log_dir.path)

    def expire_producers(self) -> None:
        """Remove producers that have been idle for longer than producer.id.expiration.ms."""
        now_ms = self._clock.now_ms()
        for partition in self._partitions:
            partition.log.expire_producers(now_ms)

    async def _try_io(self, operation: Callable[[], object], *, pool: str = CHECKPOINT_POOL) -> bool:
        """Run a storage operation in an executor and return whether it succeeded.

        On failure the log directory is taken offline here, on the event loop thread, because no other thread may modify
        the logs.
        """
        try:
            await self._executors.run_io(pool, operation)
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
            return False
        return True
