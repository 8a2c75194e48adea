"""Replaces a partition's current log with its future log at the end of a log directory move.

This replacement is called the swap (see docs/design/adr/0009-log-directory-swap-order.md). Its steps are:

1. Flush the future log while appends continue, repeating until little remains to be copied. This keeps the pause in
   step 2 short.
2. Pause appends, wait for those that still await a write or flush, then copy and flush the remaining data. Both logs
   are now complete.
3. Assign the partition to the destination in the metadata, so that a startup that finds only the future log knows that
   it is complete and can promote it to the current log.
4. Wait for the current log's background I/O, which would fail if its directory were renamed.
5. Durably rename the current log to `-delete`, because startup rejects two logs with the same name.
6. Rename the future log to the partition's name, serve it and resume appends.
7. Within a second, make that rename durable and write both directories' checkpoint files.

A crash before step 5 leaves both logs, and the move resumes. A later crash leaves only the future log, which is
promoted. If the destination fails, steps 5 and 3 are rolled back. If the source fails, the partition goes offline and
stays assigned to the destination; every log that the next startup finds is complete.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.durability import DurabilityManager
from odradek.broker.background.moves.move import CopyStepRunner, LogDirMove
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.runtime.batching import BatchingJob, CoalescingJob
from odradek.broker.runtime.executors import Executors
from odradek.storage.dirs.future_logs import RetiredLog
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.types import TopicPartition

AssignDirectories = Callable[[Mapping[TopicPartition, bytes]], Awaitable[None]]
"""Commits a mapping from partitions to directory IDs and returns once it is durable."""

MAX_CATCH_UP_FLUSHES = 3
CATCH_UP_THRESHOLD_BYTES = 128 * 1024
"""Appends may be paused once this little remains; copying and syncing it takes about as long as any fsync."""


class LogDirSyncer:
    """Fsyncs log directories in their executors. Requests that arrive during an fsync share the next one."""

    def __init__(self, executors: Executors) -> None:
        self._executors = executors
        self._syncs: dict[LogDir, CoalescingJob] = {}

    async def sync(self, log_dir: LogDir) -> None:
        """Wait until all earlier renames in the directory are durable.

        Raises:
            StorageFailure: The directory has failed.
        """
        sync = self._syncs.get(log_dir)
        if sync is None:
            sync = self._syncs[log_dir] = CoalescingJob(partial(self._executors.run_io, log_dir.path, log_dir.sync))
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
        assign: AssignDirectories,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._logs = logs
        self._partitions = partitions
        self._cleaner = cleaner
        self._durability = durability
        self._checkpoints = checkpoints
        self._dir_syncer = dir_syncer
        self._step_runner = step_runner
        self._assign = assign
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
        await self._catch_up(move, chunk_bytes)
        checkpointed_offset = await self._checkpoint_log_start_offset(move)
        partition = move.partition
        paused_since_ns = self._monotonic_ns()
        partition.durability.begin_log_replacement()
        try:
            await self._copy_remaining(move, chunk_bytes)
            await self._checkpoint_log_start_offset(move, checkpointed_offset)
            if move.is_stopped:
                return None
            move.is_swapping = True
            try:
                await self._replace(move)
            finally:
                move.is_swapping = False
        finally:
            partition.durability.end_log_replacement()
        paused_ns = self._monotonic_ns() - paused_since_ns
        self._logs.deleted_logs.mark_unsynced(move.destination)
        self._checkpoints.on_log_moved()
        if self._logs.cleaner_checkpoint(move.tp) is not None:
            await self._cleaner.write_checkpoints()
        return paused_ns

    async def _catch_up(self, move: LogDirMove, chunk_bytes: int) -> None:
        """Copy and flush a bounded number of times, until the remaining lag is small."""
        for _ in range(MAX_CATCH_UP_FLUSHES):
            await self._step_runner.run(move, chunk_bytes, should_flush=True)
            if move.is_stopped or move.remaining_bytes <= CATCH_UP_THRESHOLD_BYTES:
                return

    async def _copy_remaining(self, move: LogDirMove, chunk_bytes: int) -> None:
        """Copy and flush the remaining data while appends are paused."""
        await move.partition.durability.wait_until_durable(move.log.log_end_offset)
        while not move.is_stopped and not move.copier.is_complete:
            await self._step_runner.run(move, chunk_bytes, should_flush=True)
            if move.copier.is_caught_up:
                break

    async def _checkpoint_log_start_offset(
        self, move: LogDirMove, checkpointed_offset: int | None = None
    ) -> int | None:
        """Checkpoint the future log's start offset if it changed and its segment names do not imply it.

        A startup that finds only the future log has no other source for this offset.
        """
        log_start_offset = move.future_log.log.log_start_to_checkpoint
        if log_start_offset not in (None, checkpointed_offset) and not move.is_stopped:
            await self._checkpoints.checkpoint_log_start_offsets()
        return log_start_offset

    async def _replace(self, move: LogDirMove) -> None:
        await self._assign_batched((move.tp, move.destination))
        try:
            await self._durability.drain(move.partition)
            self._ensure_logs_available(move)
            await self._promote(move, self._logs.retire(move.tp))
        except (StorageFailure, LogClosed) as failure:
            if isinstance(failure, StorageFailure):
                self._partitions.handle_storage_failure(failure)
            if not move.log.is_closed:
                await self._assign_batched((move.tp, move.source))
            raise

    async def _assign_all(self, assignments: Sequence[tuple[TopicPartition, LogDir]]) -> Sequence[None]:
        await self._assign({tp: log_dir.directory_id for tp, log_dir in assignments})
        return [None] * len(assignments)

    async def _promote(self, move: LogDirMove, retired: RetiredLog) -> None:
        try:
            await self._dir_syncer.sync(move.source)
            self._ensure_logs_available(move)
            log = self._logs.promote(move.tp, retired)
        except (StorageFailure, LogClosed) as failure:
            if isinstance(failure, StorageFailure):
                self._partitions.handle_storage_failure(failure)
            if not move.log.is_closed:
                self._logs.restore(move.tp, retired)
                await self._dir_syncer.sync(move.source)
            raise
        if move.is_resumed and log.config.is_compact:
            # The source may have been compacted while the future log was offline, so the copied data may still be
            # dirty.
            self._logs.set_cleaner_checkpoint(move.tp, log.log_start_offset)
        move.partition.replace_log(log)

    def _ensure_logs_available(self, move: LogDirMove) -> None:
        """Raise LogClosed unless both the current log and the future log are still available."""
        if move.is_obsolete or self._partitions.find(move.tp) is not move.partition:
            raise LogClosed(f"{move.tp} or its future log is no longer available")
