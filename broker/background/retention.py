"""Periodically deletes segments that breach retention.ms, retention.bytes or the log start offset.

Segments are removed from the log on the event loop. Their files are then renamed to `.deleted` and unlinked in the log
directory's executor. Logs with `cleanup.policy=compact,delete` are skipped while being compacted; the log cleaner
applies retention to them afterwards. Mirrors Kafka's LogManager.cleanupLogs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.scheduler import Scheduler
from odradek.broker.runtime.slicing import iter_snapshot, sliced
from odradek.broker.runtime.stalls import unless_stalled
from odradek.config.views import LogManagerConfig
from odradek.storage.env.clock import Clock
from odradek.storage.errors import StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.retention import SegmentDeletion
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

FULL_DISK_CHECK_INTERVAL_MS = 2_000


def _never_cleaning(tp: TopicPartition) -> bool:
    return False


class RetentionManager:
    """Enforces retention on all hosted partitions.

    Args:
        checkpoints: Called after each check to unlink the deleted files whose delay has expired.
        is_cleaning: Returns whether a partition is being compacted and must be skipped.

    Attributes:
        check_time_ms: Returns the time at which the periodic check measures the age of records.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        executors: Executors,
        clock: Clock,
        config: LogManagerConfig,
        checkpoints: CheckpointScheduler,
        *,
        is_cleaning: Callable[[TopicPartition], bool] = _never_cleaning,
    ) -> None:
        self._partitions = partitions
        self._executors = executors
        self._clock = clock
        self.check_time_ms: Callable[[], int] = clock.now_ms
        self._config = config
        self._checkpoints = checkpoints
        self._is_cleaning = is_cleaning
        self._renaming_logs: set[PartitionLog] = set()  # segments must be renamed oldest first
        # Deletions that wait for space. The next check continues them, so that they do not delay other logs.
        self._unfinished: dict[PartitionLog, SegmentDeletion] = {}
        # Written by run_once.
        self.last_run_duration_seconds = 0.0
        self.checked_count = 0  # logs checked by the current or most recent run
        self.total_count = 0

    def start(self, scheduler: Scheduler) -> None:
        """Register the periodic retention check with `scheduler`.

        Args:
            scheduler: Runs the check every log.retention.check.interval.ms.
        """
        config = self._config
        scheduler.schedule_periodic(
            "retention",
            config.retention_check_interval_ms,
            self.run_once,
            initial_delay_ms=config.initial_task_delay_ms,
        )
        scheduler.schedule_periodic(
            "retention-on-full-disks",
            FULL_DISK_CHECK_INTERVAL_MS,
            self._free_full_disks,
            initial_delay_ms=config.initial_task_delay_ms,
        )

    async def _free_full_disks(self) -> None:
        """Apply deletions of records and new retention settings early, because producers are waiting for the space."""
        if self._checkpoints.has_full_disk:
            async for partition in sliced(iter_snapshot(self._partitions)):
                if partition.log.disk.is_full:
                    await self.delete_old_segments(partition, lambda log: log.delete_old_segments(self.check_time_ms()))

    async def run_once(self) -> None:
        """Apply retention to every log, then unlink the files whose deletion delay has expired."""
        started_ns = self._clock.monotonic_ns()
        self._unfinished = {log: deletion for log, deletion in self._unfinished.items() if not log.is_closed}
        self.checked_count, self.total_count = 0, len(self._partitions)
        needs_checkpoint = False
        async for number, partition in sliced(enumerate(iter_snapshot(self._partitions), 1)):
            await self.delete_old_segments(partition, lambda log: log.delete_old_segments(self.check_time_ms()))
            needs_checkpoint = needs_checkpoint or partition.log.needs_log_start_checkpoint
            self.checked_count = number
        await self._checkpoints.after_retention_check()
        if needs_checkpoint:
            await self._checkpoints.checkpoint_log_start_offsets()
        self.last_run_duration_seconds = (self._clock.monotonic_ns() - started_ns) / 1e9

    async def delete_old_segments(
        self, partition: Partition, detach: Callable[[PartitionLog], SegmentDeletion | None] | None = None
    ) -> int:
        """Delete the segments that breach retention, unless the log is being compacted.

        An I/O error takes the log directory offline. Other storage errors are logged and affect only this log.

        Args:
            detach: Replaces `PartitionLog.delete_old_segments`, to delete segments by another rule.

        Returns:
            The number of segments deleted.
        """
        detach = detach or (lambda log: log.delete_old_segments(self._clock.now_ms()))
        log, deleted_count = partition.log, 0
        try:
            while (
                partition.failure is None  # the log of a released partition stays open for a while
                and not self._is_cleaning(log.tp)
                and not log.disk.is_stalled
                and log not in self._renaming_logs
                and (deletion := self._unfinished.pop(log, None) or detach(log))
            ):
                partition.wake_waiters()  # delayed fetches at a deleted offset must be completed
                self._renaming_logs.add(log)
                await unless_stalled(partial(self._rename, log, deletion), log.disk)
                deleted_count += deletion.segment_count
                if partition.strict_retention is not None:
                    await self._checkpoints.purge_if_low(log.tp)
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
        except StorageError as failure:  # the log is corrupt, or its config prevents a roll
            logger.error("cannot apply retention partition=%s reason=%s", partition.tp, failure)
        if partition.strict_retention is not None and (deleted_count or log.config.is_compact):
            partition.strict_retention.reschedule(partition)
        return deleted_count

    def is_renaming(self, tp: TopicPartition) -> bool:
        """Return whether an executor is renaming files in a partition's directory."""
        return any(log.tp == tp for log in self._renaming_logs)

    async def _rename(self, log: PartitionLog, deletion: SegmentDeletion) -> None:
        try:
            await self._executors.run(Pool.METADATA, deletion.rename, disk=log.disk)
        except StorageFailure as failure:
            self._unfinished[log] = deletion
            self._partitions.handle_storage_failure(failure)  # the caller may have stopped waiting
            raise
        finally:
            self._renaming_logs.discard(log)
        log.complete_deletion(deletion)
