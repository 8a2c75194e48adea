"""Starts, cancels, redirects and resumes log directory moves while the partitions stay online.

A move copies a partition's log into a future log in the destination directory, one chunk per step. Its last step, the
swap, replaces the current log with the future log (see the `swap` module). The log cleaner is paused for the partition
throughout. See KIP-113 and Kafka's ReplicaManager.alterReplicaLogDirs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import TypeVar
from weakref import WeakValueDictionary

from odradek.broker.background.checkpoints import CheckpointScheduler
from odradek.broker.background.cleaner.log_cleaner import LogCleaner
from odradek.broker.background.log_io import DurabilityManager
from odradek.broker.background.moves.move import CopyStepRunner, LogDirMove
from odradek.broker.background.moves.swap import AssignDirectories, FutureLogSwapper, LogDirSyncer
from odradek.broker.background.moves.worker import MoveThrottle, MoveWorker, worker_index
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.partition.admission import wait_for_disk_budget
from odradek.broker.partition.errors import (
    FutureLogNameTooLong,
    LogDirCordoned,
    LogDirNotFound,
    LogDirOffline,
    NotLeader,
    PartitionError,
    ReplicaNotAvailable,
    UnknownPartition,
)
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.runtime.batching import BatchingJob
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.views import AlterLogDirsConfig
from odradek.storage.dirs.future_logs import FutureLogCreation
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.dirs.registry import FutureLog
from odradek.storage.errors import LogClosed, StorageError, StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import FUTURE_DIR_SUFFIX, MAX_NAME_LENGTH, suffixed_dir_name
from odradek.storage.types import TopicPartition

MAX_CONCURRENT_SWAPS = 8
"""Maximum number of swaps that run at the same time.

Concurrent swaps share their fsyncs of the metadata log and the log directories, but a higher limit would pause each
partition's appends for longer.
"""

T = TypeVar("T")

BUSY_RETRY_MS = 10
"""An isolated disk opens each closed segment in the background, which is not an error."""

logger = logging.getLogger(__name__)


class FutureLogCreator:
    """Creates future logs. Concurrent requests for a directory share one thread and one directory fsync."""

    def __init__(self, logs: LogManager, executors: Executors) -> None:
        self._logs = logs
        self._executors = executors
        self._batchers: dict[LogDir, BatchingJob[PartitionLog, FutureLog]] = {}

    async def create(self, source_log: PartitionLog, log_dir: LogDir) -> FutureLog:
        """Create a future log and make its directory entry durable. Raises like LogManager.plan_future_log."""
        batcher = self._batchers.get(log_dir)
        if batcher is None:
            batcher = self._batchers[log_dir] = BatchingJob("creations", partial(self._run, log_dir))
        return await batcher(source_log)

    def _plan(self, source_log: PartitionLog, log_dir: LogDir) -> FutureLogCreation:
        if self._logs.logs.get(source_log.tp) is not source_log:  # the topic has been deleted, and possibly recreated
            raise LogClosed(str(source_log.tp))
        return self._logs.plan_future_log(source_log.tp, log_dir, source_log.config)

    async def _run(self, log_dir: LogDir, source_logs: Sequence[PartitionLog]) -> Sequence[FutureLog | StorageError]:
        # The batch registers the logs, because a caller may be cancelled while its log is being created.
        plans = [_attempt(partial(self._plan, source_log, log_dir)) for source_log in source_logs]

        def create_all() -> tuple[list[PartitionLog | StorageError], StorageError | None]:
            logs = [plan if isinstance(plan, StorageError) else _attempt(plan.run) for plan in plans]
            return logs, _attempt(log_dir.sync)

        logs, sync_failure = await self._executors.run(Pool.METADATA, create_all, disk=log_dir.disk)
        results: list[FutureLog | StorageError] = []
        for plan, log in zip(plans, logs, strict=True):
            if isinstance(log, StorageError):
                results.append(log)
            else:
                assert not isinstance(plan, StorageError)
                future_log = _attempt(partial(self._logs.finish_future_log, plan, log))
                results.append(sync_failure or future_log)
        return results


def _attempt(call: Callable[[], T]) -> T | StorageError:
    try:
        return call()
    except StorageError as error:
        return error


class AlterLogDirsManager:
    """Manages all log directory moves of a broker. All methods run on the event loop.

    Args:
        cleaner: Paused for a partition while it moves.
        durability: Used to wait for a log's in-flight writes and flushes before the log is replaced.
        assign_directories: Commits directory assignments to the metadata log.
        ensure_fits: Raises StorageFailure if a partition does not fit into the disk budget of a directory.
    """

    def __init__(
        self,
        *,
        logs: LogManager,
        partitions: PartitionManager,
        cleaner: LogCleaner,
        durability: DurabilityManager,
        checkpoints: CheckpointScheduler,
        executors: Executors,
        monotonic_ns: Callable[[], int],
        config: AlterLogDirsConfig,
        assign_directories: AssignDirectories,
        ensure_fits: Callable[[Partition, LogDir], Awaitable[None]],
    ) -> None:
        self._ensure_fits = ensure_fits
        self._logs = logs
        self._partitions = partitions
        self._cleaner = cleaner
        self._checkpoints = checkpoints
        self._executors = executors
        self._creator = FutureLogCreator(logs, executors)
        self._step_runner = CopyStepRunner(executors)
        self._dir_syncer = LogDirSyncer(executors)
        self._swapper = FutureLogSwapper(
            logs=logs,
            partitions=partitions,
            cleaner=cleaner,
            durability=durability,
            checkpoints=checkpoints,
            dir_syncer=self._dir_syncer,
            step_runner=self._step_runner,
            assign_directories=assign_directories,
            monotonic_ns=monotonic_ns,
        )
        self._swap_slots = asyncio.Semaphore(MAX_CONCURRENT_SWAPS)
        self.monotonic_ns = monotonic_ns
        self._config = config  # replaced by reconfigure
        self._image: MetadataImage | None = None  # replaced by on_metadata_update
        self._tasks = TaskOwner("moves")
        # Serializes the requests for each partition.
        self._partition_locks: WeakValueDictionary[TopicPartition, asyncio.Lock] = WeakValueDictionary()
        self._moves: dict[TopicPartition, LogDirMove] = {}
        self.throttle = MoveThrottle(config.max_bytes_per_second)
        self._workers = [MoveWorker(self.throttle, monotonic_ns, self._advance) for _ in range(config.threads)]
        self.copied_bytes = 0
        self.completed_count = 0

    # --- status and control ---

    def active_moves(self) -> Collection[LogDirMove]:
        """Return the moves in progress."""
        return self._moves.values()

    @property
    def failing_count(self) -> int:
        """Number of moves whose last attempt failed."""
        return sum(bool(move.last_error) for move in self._moves.values())

    def reconfigure(self, config: AlterLogDirsConfig) -> None:
        """Apply a new config, including to moves in progress.

        Args:
            config: The new rate limit, chunk size and retry backoff. The number of workers does not change.
        """
        self._config = config
        self.throttle.set_limit(config.max_bytes_per_second, self.monotonic_ns())
        for worker in self._workers:
            worker.wake()

    def on_metadata_update(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Abort the moves whose partition was removed or whose log directory is offline.

        Args:
            delta: The committed metadata change, already applied by the partition manager.
        """
        self._image = image
        if delta.deleted_topics or delta.brokers_changed:
            self.abort_obsolete_moves()

    def abort_obsolete_moves(self) -> None:
        """Abort the moves whose partition was removed or whose log directory is offline."""
        for move in tuple(self._moves.values()):
            if move.is_obsolete and not move.is_busy:
                self._finish(move, move.obsolete_reason)

    # --- requests ---

    async def alter(self, tp: TopicPartition, path: str) -> None:
        """Start moving a partition to another log directory, without waiting for completion.

        If the partition is not hosted yet, the directory is stored as its preferred directory and an error is raised.

        Args:
            path: Destination from `log.dirs`. Passing the partition's current directory cancels a move in progress.

        Raises:
            FutureLogNameTooLong: The future log's directory name would be too long.
            LogDirNotFound: `path` is not in `log.dirs`.
            LogDirOffline: The destination, or a directory that may hold a future log, is offline.
            LogDirCordoned: The destination is cordoned.
            PartitionOffline: The partition's log directory is offline.
            UnknownPartition: The partition does not exist.
            ReplicaNotAvailable: The partition has no replica on this broker.
            StorageFailure: The future log could not be created, or the disk of the current log is stalled.
        """
        async with self._partition_locks.setdefault(tp, asyncio.Lock()):
            log_dir = self._resolve_destination(tp, path)
            self._find_partition(tp)
            await self._cancel_conflicting_move(tp, log_dir)
            partition = self._find_partition(tp)  # it may have been deleted during the await
            future_log, current_dir = self._logs.future_logs.get(tp), self._logs.dir_for_partition(tp)
            if current_dir is not log_dir and future_log is None:
                self._logs.set_preferred_dir(tp, path)
            if partition is None:
                if self._image is None or self._image.partition(tp) is None:
                    raise UnknownPartition(str(tp))
                raise ReplicaNotAvailable(f"{tp} has no replica on this broker")
            if current_dir is log_dir or (future_log is not None and tp in self._moves):
                return
            if future_log is None:
                future_log = await self._create_future_log(partition, log_dir)
            await self._start_move(partition, future_log)

    def _resolve_destination(self, tp: TopicPartition, path: str) -> LogDir:
        """Look up the destination directory and verify that it accepts new logs."""
        if len(suffixed_dir_name(tp, "0" * 32, FUTURE_DIR_SUFFIX)) > MAX_NAME_LENGTH:
            raise FutureLogNameTooLong(f"the future log directory name for {tp} would be too long")
        log_dir = next((log_dir for log_dir in self._logs.dirs if log_dir.path == path), None)
        if log_dir is None:
            raise LogDirNotFound(f"{path} is not in log.dirs")
        if not log_dir.is_online:
            raise LogDirOffline(f"log directory {path} is offline")
        if path in self._logs.cordoned_paths:
            raise LogDirCordoned(f"log directory {path} is cordoned")
        return log_dir

    def _find_partition(self, tp: TopicPartition) -> Partition | None:
        """Return the partition, or None if it is not hosted. Raises PartitionOffline if it is offline."""
        try:
            return self._partitions.get(*tp)
        except (UnknownPartition, NotLeader):
            return None

    async def _cancel_conflicting_move(self, tp: TopicPartition, log_dir: LogDir) -> None:
        """Cancel any move to a directory other than `log_dir`, and wait until that move has finished.

        A move that is already committing its swap completes instead. The wait is needed because `_finish` must resume
        the log cleaner and remove the partition's `_moves` entry before the next move starts.
        """
        move = self._moves.get(tp)
        if move is not None and (move.is_obsolete or move.destination is not log_dir):
            if not move.is_committing:
                self._stop(move, "cancelled" if log_dir is move.source else f"redirected to {log_dir.path}")
            await move.finished.wait()
        future_log = self._logs.future_logs.get(tp)
        if future_log is not None and future_log.log_dir is not log_dir:
            try:
                self._logs.drop_future_log(tp)
            except StorageFailure as failure:
                self._partitions.handle_storage_failure(failure)

    async def _create_future_log(self, partition: Partition, log_dir: LogDir) -> FutureLog:
        offline_paths = [directory.path for directory in self._logs.dirs if not directory.is_online]
        if offline_paths:
            raise LogDirOffline(
                f"{', '.join(offline_paths)} is offline and may already hold a future log for {partition.tp}"
            )
        if log_dir.disk.is_stalled or log_dir.disk.is_full:
            raise log_dir.disk.unavailable_error()
        await self._ensure_fits(partition, log_dir)
        if log_dir.may_have_checkpoint_entry(partition.tp):  # the future log must not inherit a stale recovery point
            await self._checkpoints.checkpoint_dir(log_dir)
        try:
            if (source := self._logs.dir_for_partition(partition.tp)) is not None:
                await unless_stalled(partial(self._sync_source, source, partition.log), source.disk)
            return await self._creator.create(partition.log, log_dir)
        except LogClosed as error:
            raise self._unavailable_error(partition, log_dir) from error
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
            raise

    async def _sync_source(self, source: LogDir, log: PartitionLog) -> None:
        """Make the directory entries of the source log durable before its future log exists.

        A power failure could otherwise lose the files of a log that was never flushed, and leave only an incomplete
        copy. It could also undo the rename that ended the previous move, and leave two future logs.
        """
        try:
            if not log.recovery_point:  # any completed flush has synced the partition directory
                await self._executors.run(Pool.WRITE, partial(source.sync_partition_dir, log.path), disk=source.disk)
            await self._dir_syncer.sync(source)
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)  # the caller may have stopped waiting
            raise

    async def _start_move(self, partition: Partition, future_log: FutureLog) -> None:
        """Start or resume a move. Raises PartitionError if the partition or destination is unavailable."""
        tp = partition.tp
        await self._cleaner.pause(tp)
        source = self._logs.dir_for_partition(tp)
        if self._partitions.find(tp) is not partition or source is None or future_log.is_detached:
            self._cleaner.resume(tp)
            if self._logs.future_logs.get(tp) is future_log and not future_log.is_detached:
                self._logs.drop_future_log(tp)
            raise self._unavailable_error(partition, future_log.log_dir)
        if future_log.log.size_bytes and self._may_be_outdated(future_log.log, partition.log):
            logger.info("log directory move starts over topic=%s partition=%d reason=its copy may be outdated", *tp)
            future_log.log.mark_for_recopy_from(0)
        move = self._moves[tp] = LogDirMove(partition, source, future_log, self.monotonic_ns())
        move.report_started()
        self._worker_for(move).add(move)

    def _may_be_outdated(self, future_log: PartitionLog, source_log: PartitionLog) -> bool:
        """Return whether the source may have been compacted or replaced while its move was interrupted.

        The cleaner runs while a destination is offline. The future log could then keep records whose tombstone or abort
        marker no longer exists.
        """
        return (
            source_log.config.is_compact
            or self._logs.cleaner_checkpoint(source_log.tp) is not None
            or source_log.topic_id != future_log.topic_id
        )

    def _unavailable_error(self, partition: Partition, log_dir: LogDir) -> PartitionError:
        """Return the error for a move whose partition was recreated or whose destination went offline.

        Raises:
            PartitionError: The partition is no longer hosted or is offline.
        """
        if self._partitions.get(*partition.tp) is not partition:
            return UnknownPartition(f"{partition.tp} was deleted and recreated")
        return LogDirOffline(f"log directory {log_dir.path} is offline")

    def _worker_for(self, move: LogDirMove) -> MoveWorker:
        return self._workers[worker_index(move.tp, len(self._workers))]

    def _stop(self, move: LogDirMove, reason: str) -> None:
        """Stop a move immediately, or after its running step."""
        if move.is_busy:
            move.stop_reason = reason
        else:
            self._finish(move, reason)

    def _finish(self, move: LogDirMove, reason: str) -> None:
        move.stop_reason = move.stop_reason or reason
        if self._moves.get(move.tp) is not move:
            return
        del self._moves[move.tp]
        self._worker_for(move).remove(move)
        move.copier.close()
        self._cleaner.resume(move.tp)
        if not move.has_succeeded:
            move.report_aborted()
        move.finished.set()

    # --- lifecycle ---

    async def start(self) -> None:
        """Resume interrupted moves and start the workers. Must be called before the log cleaner starts."""
        for tp, future_log in tuple(self._logs.future_logs.items()):
            partition = self._partitions.find(tp)
            if partition is not None and tp not in self._moves:
                await self._start_move(partition, future_log)
        for number, worker in enumerate(self._workers):
            self._tasks.spawn(f"worker {number}", worker.run())

    async def close(self) -> None:
        """Stop all moves after their current step. Future logs are kept and resumed at the next startup."""
        for worker in self._workers:
            worker.close()
        await self._tasks.join()
        for move in tuple(self._moves.values()):
            self._finish(move, "the broker is shutting down")

    # --- move execution ---

    async def _advance(self, move: LogDirMove) -> None:
        """Copy the next chunk, or start the swap if the future log has nearly caught up."""
        chunk_bytes = self.throttle.chunk_bytes(self._config.chunk_bytes)
        move.is_busy = True
        if move.copier.is_nearly_caught_up(chunk_bytes):
            await self._swap_slots.acquire()
            self._tasks.spawn(f"swap {move.tp}", self._swap_and_release_slot(move, chunk_bytes))
        else:
            await self._attempt(move, partial(self._step_runner.run, move, chunk_bytes))

    async def _swap_and_release_slot(self, move: LogDirMove, chunk_bytes: int) -> None:
        try:
            await self._attempt(move, partial(self._swap, move, chunk_bytes))
        finally:
            self._swap_slots.release()

    async def _swap(self, move: LogDirMove, chunk_bytes: int) -> None:
        paused_ns = await self._swapper.run(move, chunk_bytes)
        if paused_ns is not None:
            self.completed_count += 1
            move.report_completed(paused_ns, self.monotonic_ns())

    async def _attempt(self, move: LogDirMove, step: Callable[[], Awaitable[object]]) -> None:
        """Run one step unless the move is stopped, then record its progress or schedule a retry."""
        previous_copied_bytes, previous_recovery_point = move.copier.copied_bytes, move.future_log.log.recovery_point
        try:
            await wait_for_disk_budget(move.destination.disk)
            if not move.is_stopped:
                await step()
            move.last_error = ""
        except StorageFailure as failure:
            self._partitions.handle_storage_failure(failure)
            self._schedule_retry(move, failure)
        except (StorageError, PartitionError, MetadataError) as failure:
            self._schedule_retry(move, failure)
        except Exception as failure:  # An unexpected error must not stop the worker, which also drives other moves.
            logger.exception("log directory move step failed topic=%s partition=%d", *move.tp)
            self._schedule_retry(move, failure)
        finally:
            move.is_busy = False
            now_ns = self.monotonic_ns()
            step_bytes = move.copier.copied_bytes - previous_copied_bytes
            self.copied_bytes += step_bytes
            self.throttle.record(step_bytes, now_ns)
            move.record_progress(now_ns)
            if move.future_log.log.recovery_point != previous_recovery_point:
                # Request a checkpoint, because data above the checkpointed recovery point is copied again after a
                # crash.
                self._checkpoints.on_future_log_flushed()
        if move.has_succeeded or move.is_stopped:
            self._finish(move, move.obsolete_reason)

    def _schedule_retry(self, move: LogDirMove, failure: Exception) -> None:
        """Back off after a failure and log it, rate-limiting repeated errors."""
        now_ns = self.monotonic_ns()
        is_busy = isinstance(failure, StorageFailure) and failure.is_busy
        if is_busy and not (move.source.disk.is_stalled or move.destination.disk.is_stalled):
            move.retry_at_ns = now_ns + BUSY_RETRY_MS * 1_000_000
        else:
            move.retry_at_ns = now_ns + self._config.backoff_ms * 1_000_000
            message = str(failure)
            if move.error_log.allow(now_ns) or message != move.last_error:
                logger.warning("move delayed by error topic=%s partition=%d reason=%s", *move.tp, message)
            move.last_error = message or type(failure).__name__
        if self._moves.get(move.tp) is move:
            self._worker_for(move).delay(move)
