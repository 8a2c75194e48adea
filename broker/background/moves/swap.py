"""Replaces a partition's current log with its future log at the end of a log directory move.

This replacement is called the swap (see docs/design/adr/0009-log-directory-swap-order.md). Its steps are:

1. Copy and flush while appends continue, repeating until little remains to be copied. This keeps the pause in step 2
   short.
2. Pause appends and wait for the pending writes and flushes of earlier appends. Then copy and flush the remaining data.
   Both logs are now complete.
3. Assign the partition to the destination directory in the metadata. If only the future log exists after a crash, this
   assignment proves that the future log is complete.
4. Wait for the current log's background I/O, which would fail if its directory were renamed.
5. Durably add the `-delete` suffix to the current log's directory, because startup fails if a partition has two current
   logs.
6. Rename the future log to the partition's name, serve it and resume appends.
7. Within a second, make that rename durable and write both directories' checkpoint files.

A crash before step 5 leaves both logs, and the move resumes. A later crash leaves only the future log, which becomes
the current log at a startup with all directories online. If the destination directory fails, steps 5 and 3 are rolled
back. If the source directory fails after step 3, the partition goes offline and stays assigned to the destination. No
data is lost, because both logs are complete.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.log_io import DurabilityManager
from odradek.broker.background.moves.move import CopyStepRunner, LogDirMove
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.batching import BatchingJob, CoalescingJob
from odradek.broker.runtime.descriptors import retry_transient, retry_transient_io
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.storage.dirs.future_logs import RetiredLog
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.types import TopicPartition

AssignDirectories = Callable[[Mapping[TopicPartition, bytes]], Awaitable[None]]
"""Commits a mapping from partitions to directory IDs and returns once it is durable."""

MAX_CATCH_UP_FLUSHES = 3
CATCH_UP_THRESHOLD_BYTES = 128 * 1024
"""Appends are paused once at most this many bytes remain to be copied.

Copying and syncing this amount takes little longer than the fsync alone.
"""


class LogDirSyncer:
    """Fsyncs log directories in their executors. Requests that arrive during an fsync share the next one."""

    def __init__(self, executors: Executors) -> None:
        self._executors = executors
        self._sync_jobs: dict[LogDir, CoalescingJob] = {}

    async def sync(self, log_dir: LogDir) -> None:
        """Wait until all earlier renames in the directory are durable.

        Raises:
            StorageFailure: The directory has failed.
        """
        sync = self._sync_jobs.get(log_dir)
        if sync is None:
            run_sync = partial(self._executors.run, Pool.WRITE, log_dir.sync, disk=log_dir.disk)
            sync = self._sync_jobs[log_dir] = CoalescingJob(run_sync)
        await sync()


class FutureLogSwapper:
    """Runs the swap protocol described in the module docstring."""

    def __init__(
        self,
        *,
        logs: LogManager,
        partitions: PartitionManager,
        cleaner: LogCleaner,
        durability: DurabilityManager,
        checkpoints: CheckpointScheduler,
        dir_syncer: LogDirSyncer,
        step_runner: CopyStepRunner,
        assign_directories: AssignDirectories,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._logs = logs
        self._partitions = partitions
        self._cleaner = cleaner
        self._durability = durability
        self._checkpoints = checkpoints
        self._dir_syncer = dir_syncer
        self._step_runner = step_runner
        self._assign_directories = assign_directories
        self._assign_batched: BatchingJob[tuple[TopicPartition, LogDir], None] = BatchingJob(
            "assignments", self._assign_all
        )
        self._monotonic_ns = monotonic_ns

    async def run(self, move: LogDirMove, chunk_bytes: int) -> int | None:
        """Replace the current log with the future log.

        After an error the current log is still served, unless its own directory has failed.

        Returns:
            Nanoseconds for which appends were paused, or None if the move was stopped before the metadata update.

        Raises:
            StorageError: A log was closed or a log directory failed.
            PartitionError: The partition became unavailable.
            MetadataError: The assignment could not be committed.
        """
        # If the log has been there before, the journal's entries refer to segments that no longer exist.
        destination = move.destination.disk
        await unless_stalled(partial(self._durability.remove_from_journal, move.partition, destination), destination)
        await self._catch_up(move, chunk_bytes)
        checkpointed_offset = await self._checkpoint_log_start_offset(move)
        partition = move.partition
        paused_since_ns = self._monotonic_ns()
        partition.admission.begin_log_replacement()
        try:
            await self._copy_remaining(move, chunk_bytes)
            await self._checkpoint_log_start_offset(move, checkpointed_offset)
            if move.is_stopped:
                return None
            move.is_committing = True
            try:
                await self._replace(move)
            finally:
                move.is_committing = False
        finally:
            partition.admission.end_log_replacement()
        paused_ns = self._monotonic_ns() - paused_since_ns
        self._logs.deleted_logs.schedule_directory_fsync(move.destination)
        self._checkpoints.on_log_moved()
        if self._logs.cleaner_checkpoint(move.tp) is not None:
            await self._cleaner.write_checkpoints()
        return paused_ns

    async def _catch_up(self, move: LogDirMove, chunk_bytes: int) -> None:
        """Copy and flush a bounded number of times, until the remaining lag is small."""
        for _ in range(MAX_CATCH_UP_FLUSHES):
            # A step copies from one segment only, and the log can roll many times during a long flush.
            for later_steps in reversed(range(move.copier.remaining_segment_count)):
                await self._step_runner.run(move, chunk_bytes, should_flush=not later_steps)
                if move.is_stopped:
                    return
            if move.copier.is_nearly_caught_up(CATCH_UP_THRESHOLD_BYTES):
                return

    async def _copy_remaining(self, move: LogDirMove, chunk_bytes: int) -> None:
        """Copy and flush the remaining data while appends are paused."""
        await move.partition.acknowledgement.wait(move.source_log.log_end_offset)
        while not move.is_stopped and not move.copier.is_complete:
            await self._step_runner.run(move, chunk_bytes, should_flush=True)
            if move.copier.is_caught_up:
                break

    async def _checkpoint_log_start_offset(
        self, move: LogDirMove, checkpointed_offset: int | None = None
    ) -> int | None:
        """Checkpoint the future log's start offset, unless it equals `checkpointed_offset` or needs no checkpoint.

        A start offset in the middle of a segment cannot be derived from the file names. Without a checkpoint, it would
        be lost if only the future log survived a crash.

        Returns:
            The start offset, or None if it needs no checkpoint.
        """
        log_start_offset = move.future_log.log.log_start_to_checkpoint
        if log_start_offset not in (None, checkpointed_offset) and not move.is_stopped:
            await self._checkpoints.checkpoint_log_start_offsets.run_in(move.destination)
        return log_start_offset

    async def _replace(self, move: LogDirMove) -> None:
        await self._assign_batched((move.tp, move.destination))
        try:
            await self._durability.drain(move.partition)
            self._ensure_logs_available(move)
            await self._promote(move, self._logs.retire_current_log(move.tp))
        except (StorageFailure, LogClosed) as failure:
            if isinstance(failure, StorageFailure):
                self._partitions.handle_storage_failure(failure)
            if not move.source_log.is_closed:
                await self._assign_batched((move.tp, move.source))
            raise

    async def _assign_all(self, assignments: Sequence[tuple[TopicPartition, LogDir]]) -> Sequence[None]:
        await self._assign_directories({tp: log_dir.directory_id for tp, log_dir in assignments})
        return [None] * len(assignments)

    async def _promote(self, move: LogDirMove, retired: RetiredLog) -> None:
        try:
            await self._sync_source_rename(move)
            self._ensure_logs_available(move)
            log = self._logs.promote_future_log(move.tp, retired)
        except (StorageFailure, LogClosed) as failure:
            if isinstance(failure, StorageFailure):
                self._partitions.handle_storage_failure(failure)
            if not move.source_log.is_closed:
                # Appends must stay paused while the log has a name that startup would delete.
                await retry_transient(lambda: self._logs.restore_retired_log(move.tp, retired))
                await retry_transient_io(partial(self._sync_source_rename, move))
            raise
        move.partition.replace_log(log)

    async def _sync_source_rename(self, move: LogDirMove) -> None:
        """Make the current log's rename durable, or raise a transient StorageFailure if it found no space."""
        await self._dir_syncer.sync(move.source)
        if move.source_log.path in move.source.disk.postponed_renames:
            raise move.source.disk.unavailable_error()

    def _ensure_logs_available(self, move: LogDirMove) -> None:
        """Raise LogClosed unless both the current log and the future log are still available."""
        if move.is_obsolete or self._partitions.find(move.tp) is not move.partition:
            raise LogClosed(f"{move.tp} or its future log is no longer available")
