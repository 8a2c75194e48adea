"""Renames partition directories and, after a delay, removes those of deleted logs.

A rename adds the `-delete` or `-stray` suffix, or turns a future log into the current log. It is durable once the log
directory is fsynced. For deleted and stray logs, the next LogPurge performs that fsync.
"""

from __future__ import annotations

import errno
import logging
import os.path
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from odradek.storage.dirs.loader import to_storage_failure
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.registry import LogRegistry
from odradek.storage.dirs.retained import RetainedLog, RetainedLogs, seal
from odradek.storage.env.clock import Clock, Rng, monotonic_ms
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import DiskFull, StorageError, StorageFailure
from odradek.storage.log.deletion_queue import remove_log_files
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    DELETE_DIR_SUFFIX,
    FUTURE_DIR_SUFFIX,
    PARTITION_METADATA,
    STRAY_DIR_SUFFIX,
    partition_dir_name,
    suffixed_dir_name,
)
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)


class PurgeResult(NamedTuple):
    """The result of `LogPurge.run`."""

    is_synced: bool
    remaining_paths: Sequence[str]
    """The logs that were not removed."""
    failure: StorageFailure | None
    """The first error. The caller must take the directory offline unless it is transient."""


class LogPurge(NamedTuple):
    """A plan for removing the deleted logs of one directory. Pass its result to `LogDeletionQueue.finish_purge`."""

    fs: FileSystem
    log_dir: LogDir
    has_log: Callable[[TopicPartition], bool]
    paths: Sequence[str]
    needs_sync: bool
    postponed_renames: list[tuple[LogDir, str, str]]
    """Shared with the queue, because the thread of an isolated disk adds entries."""
    removes_journal: bool
    """Whether only deleted logs still wait for the journal's replay."""

    def run(self) -> PurgeResult:
        """Remove the logs. Blocking; may run in any thread, but not concurrently for the same directory."""
        paths = list(self.paths)
        renames = [entry for entry in list(self.postponed_renames) if entry[0] is self.log_dir]  # covered by step 1
        try:
            # 1. After a crash, an entry without its `-delete` directory would mark a recreated topic's log as lost.
            are_entries_removed = self._remove_checkpoint_entries()
            for _, path, target in renames:
                is_deleted = target.endswith(DELETE_DIR_SUFFIX)
                may_remove = are_entries_removed and is_deleted and not path.endswith(FUTURE_DIR_SUFFIX)
                if self._retry_rename(path, target, may_remove=may_remove) and is_deleted:
                    paths.append(target)
            # 2. Without a durable rename, a crash could restore a partially removed log.
            if self.needs_sync and self.log_dir.is_online:
                self.log_dir.sync()
        except StorageFailure as failure:
            return PurgeResult(False, paths, failure)
        failures: dict[str, StorageFailure] = {}
        for path in paths:
            try:
                if self.log_dir.is_online and self.fs.exists(path):
                    remove_log_files(self.fs, path)
            except OSError as error:
                failures[path] = to_storage_failure("remove", error, path)
        try:
            if self.removes_journal and self.log_dir.is_online and not failures:
                self.log_dir.journal_replay.remove_journal()
        except StorageFailure as failure:
            return PurgeResult(False, [], failure)
        return PurgeResult(True, list(failures), next(iter(failures.values()), None))

    def _remove_checkpoint_entries(self) -> bool:
        try:
            self.log_dir.retain_checkpoint_entries(self.has_log)
        except StorageFailure as failure:
            if not failure.is_transient:  # a full disk needs the purge
                raise
            return False
        return True

    def _retry_rename(self, path: str, target: str, *, may_remove: bool) -> bool:
        """Return whether `path` is gone. If `may_remove` is set, it is removed if the rename finds no space again."""
        try:
            try:
                self.fs.rename(path, target)
            except DiskFull:
                if not may_remove:
                    return False
                remove_log_files(self.fs, path)
        except FileNotFoundError:
            pass  # the operator has removed it to free space
        except OSError as error:
            raise to_storage_failure("rename", error, path) from error
        self.log_dir.sync()
        self.postponed_renames.remove((self.log_dir, path, target))
        return True


class LogDeletionQueue:
    """Logs that were renamed to `-delete` and are waiting for their deletion delay to expire.

    The rename is made durable before any file is unlinked. Deleted segments of live logs have a separate queue.

    Attributes:
        deleted_topic_ids: The topics whose deletion startup has found in the metadata log.
    """

    __slots__ = ("_fs", "_pending", "_postponed_renames", "_registry", "_unsynced_dirs", "deleted_topic_ids")

    def __init__(self, fs: FileSystem, registry: LogRegistry) -> None:
        self._fs = fs
        self._registry = registry
        self._pending: list[tuple[int, LogDir, str]] = []  # (monotonic due time, log directory, path)
        self._unsynced_dirs: set[LogDir] = set()  # directories with renames since their last fsync
        self._postponed_renames: list[tuple[LogDir, str, str]] = []  # (log directory, path, target)
        self.deleted_topic_ids: frozenset[bytes] = frozenset()

    def postpone_rename(self, log_dir: LogDir, path: str, target: str) -> None:
        """Defer a rename to `-delete` or `-stray` that failed with ENOSPC. A later purge retries it."""
        self._postponed_renames.append((log_dir, path, target))

    def has_postponed_renames(self, log_dir: LogDir) -> bool:
        """Return whether a deleted or stray log in `log_dir` still has its old name."""
        return any(entry[0] is log_dir for entry in list(self._postponed_renames))

    def has_unsynced_renames(self) -> bool:
        """Return whether a rename in an online directory waits for its fsync."""
        return any(log_dir.is_online for log_dir in list(self._unsynced_dirs))

    def ensure_name_is_free(self, log_dir: LogDir, tp: TopicPartition) -> None:
        """Raise a transient StorageFailure if a deleted or stray log still has the partition's name. Thread-safe.

        Call it after another operation on the directory, which waits for the queued deletions of an isolated disk.
        """
        path = os.path.join(log_dir.path, partition_dir_name(tp))
        if any(entry[1] == path for entry in list(self._postponed_renames)):
            failure = StorageFailure(f"The rename of the old log {path} waits for disk space.", log_dir.path)
            failure.__cause__ = DiskFull(errno.ENOSPC, "full")
            raise failure

    def schedule_directory_fsync(self, log_dir: LogDir) -> None:
        """Record a rename in `log_dir`, so that the next purge fsyncs the directory.

        Args:
            log_dir: The log directory in which a partition directory was renamed.
        """
        self._unsynced_dirs.add(log_dir)

    def schedule(self, due_ms: int, log_dir: LogDir, path: str) -> None:
        """Schedule the log at `path` for deletion at monotonic time `due_ms`."""
        self._pending.append((due_ms, log_dir, path))

    def list_paths(self, log_dir: LogDir) -> list[str]:
        """Return the queued logs of a log directory."""
        return [path for _, owner, path in self._pending if owner is log_dir]

    def expedite(self, log_dir: LogDir) -> None:
        """Make the queued logs of a log directory due now."""
        self._pending = [(0 if owner is log_dir else due_ms, owner, path) for due_ms, owner, path in self._pending]

    def next_purge_ms(self) -> int | None:
        """Return the monotonic time of the next purge: 0 if an fsync is pending, None if there is no work."""
        if self._unsynced_dirs or self._postponed_renames:
            return 0
        return min((due_ms for due_ms, _, _ in self._pending), default=None)

    def plan_purge(self, now_ms: int, log_dir: LogDir) -> LogPurge:
        """Take a directory's pending fsync, and its logs that are due at monotonic time `now_ms`, from the queue."""
        paths = [path for due_ms, owner, path in self._pending if owner is log_dir and due_ms <= now_ms]
        self._pending = [entry for entry in self._pending if entry[1] is not log_dir or entry[0] > now_ms]
        needs_sync = log_dir in self._unsynced_dirs
        self._unsynced_dirs.discard(log_dir)
        has_log = partial(self._registry.has_log_in, log_dir)
        removes_journal = bool(log_dir.journal_replay.postponed) and not log_dir.list_postponed_replays()
        return LogPurge(self._fs, log_dir, has_log, paths, needs_sync, self._postponed_renames, removes_journal)

    def finish_purge(self, purge: LogPurge, result: PurgeResult) -> None:
        """Queue the work that a purge has not completed again.

        Raises:
            StorageFailure: The first error of the purge.
        """
        if purge.needs_sync and not result.is_synced:
            self._unsynced_dirs.add(purge.log_dir)
        self._pending += [(0, purge.log_dir, path) for path in result.remaining_paths]
        if result.failure is not None:
            raise result.failure

    def __len__(self) -> int:
        """Return the number of logs awaiting deletion."""
        return len(self._pending)


class LogRenamer:
    """Renames partition directories. A failed rename takes the log directory offline, unless the disk is full."""

    __slots__ = ("_clock", "_fs", "_registry", "_rng", "deleted_logs", "retained_logs")

    def __init__(self, fs: FileSystem, clock: Clock, rng: Rng, registry: LogRegistry) -> None:
        self._fs = fs
        self._clock = clock
        self._rng = rng
        self._registry = registry
        self.deleted_logs = LogDeletionQueue(fs, registry)
        self.retained_logs = RetainedLogs(fs)

    def unique_dir_name(self, tp: TopicPartition, suffix: str) -> str:
        """Return a unique partition directory name with the given suffix."""
        return suffixed_dir_name(tp, self._rng.random_bytes(16).hex(), suffix)

    def rename(self, log: PartitionLog, log_dir: LogDir, name: str) -> None:
        """Rename a partition directory and update the log's path. Raises StorageFailure on I/O errors."""
        target = os.path.join(log_dir.path, name)
        self._rename(log, log_dir, target, partial(self._fs.rename, log.path, target))

    def _rename(self, log: PartitionLog, log_dir: LogDir, target: str, rename: Callable[[], None]) -> None:
        try:
            rename()
        except OSError as error:
            failure = to_storage_failure("rename", error, log.path)
            if not isinstance(error, DiskFull):
                self._registry.handle_log_dir_failure(log_dir, failure)
            raise failure from error
        log.on_directory_renamed(target)

    def delete(self, log: PartitionLog, log_dir: LogDir, delay_ms: int) -> None:
        """Close a log, rename it to `-delete`, and retain it or schedule its deletion. May raise StorageFailure."""
        retained_id, size_bytes = self._find_retained_id(log), log.size_bytes
        log.close_without_flush()
        if log_dir.is_online:
            target = kept = os.path.join(log_dir.path, self.unique_dir_name(log.tp, DELETE_DIR_SUFFIX))
            if retained_id is not None:
                kept = os.path.join(log_dir.path, suffixed_dir_name(log.tp, retained_id.hex(), DELETE_DIR_SUFFIX))
            self._rename(log, log_dir, kept, partial(self._rename_for_deletion, log_dir, log.path, target, kept))
            self.deleted_logs.schedule_directory_fsync(log_dir)
            if retained_id is None:
                self.schedule_deletion(log, log_dir, delay_ms)
            else:
                self.retained_logs.add(retained_id, log.tp.partition, RetainedLog(log_dir, kept, size_bytes))

    def _find_retained_id(self, log: PartitionLog) -> bytes | None:
        """Return the topic ID of a log that must be retained. A future log is only a partial copy."""
        is_retained = log.topic_id in self.retained_logs.topic_ids and not log.path.endswith(FUTURE_DIR_SUFFIX)
        return log.topic_id if is_retained else None

    def _rename_for_deletion(self, log_dir: LogDir, path: str, target: str, kept: str = "") -> None:
        """Rename a partition directory. If that finds no space, postpone the rename and free the log's space.

        Args:
            kept: Replaces `target`, unless the files are removed. A retained log must be complete.
        """
        queue = log_dir.disk.queue
        if queue is not None and queue.is_on_loop:
            queue.run(partial(self._rename_for_deletion, log_dir, path, target, kept), path)
            return
        if queue is not None:
            queue.cancel_creation(path)
        try:
            self._fs.rename(path, kept or target)
        except DiskFull:
            # A future log keeps its files, because a move would resume from a partly removed copy after a crash.
            # Any other log keeps its topic ID, so that startup does not apply its checkpoint entries to a new topic.
            if not path.endswith(FUTURE_DIR_SUFFIX):
                remove_log_files(self._fs, path, keep=PARTITION_METADATA)
            self.deleted_logs.postpone_rename(log_dir, path, target)

    def delete_unloaded_log(self, tp: TopicPartition, path: str, log_dir: LogDir, delay_ms: int) -> None:
        """Like `delete`, for the directory of a log that is not open."""
        target = os.path.join(log_dir.path, self.unique_dir_name(tp, DELETE_DIR_SUFFIX))
        try:
            self._rename_for_deletion(log_dir, path, target)
        except FileNotFoundError:
            return  # the operator has moved it away
        except OSError as error:
            raise to_storage_failure("rename", error, path) from error
        self.deleted_logs.schedule_directory_fsync(log_dir)
        self.deleted_logs.schedule(monotonic_ms(self._clock) + delay_ms, log_dir, target)

    def schedule_deletion(self, log: PartitionLog, log_dir: LogDir, delay_ms: int) -> None:
        """Schedule the deletion of a log that is already renamed to `-delete`."""
        self.deleted_logs.schedule(monotonic_ms(self._clock) + delay_ms, log_dir, log.path)

    def mark_stray(self, log: PartitionLog, log_dir: LogDir) -> None:
        """Close a log and rename it to `-stray`, later if the disk is full. A failure is logged instead of raised.

        If a crash has interrupted the deletion of the log's topic, the log is deleted instead. After a clean shutdown,
        an operator may have put it back, so it is kept. The log of a retained topic is retained in either case.
        """
        if self._find_retained_id(log) is not None:
            try:
                seal(log)
                log.flush()
                return self.delete(log, log_dir, 0)
            except StorageError as failure:
                logger.error("cannot retain the log of a deleted topic partition=%s reason=%s", log.tp, failure)
        log.close_without_flush()  # The log will not be served again, so it needs no flush.
        self.mark_unloaded_log_stray(log.tp, log.path, log_dir, log.topic_id)

    def mark_unloaded_log_stray(
        self, tp: TopicPartition, path: str, log_dir: LogDir, topic_id: bytes | None = None
    ) -> None:
        """Like `mark_stray`, for the directory of a log that is not open."""
        is_deleted = topic_id in self.deleted_logs.deleted_topic_ids and not log_dir.had_clean_shutdown
        if is_deleted:
            logger.info("deleting the log of a deleted topic partition=%s dir=%s", tp, path)
        else:
            logger.warning("renaming stray log partition=%s dir=%s", tp, path)
        if not log_dir.is_online:
            return
        target = os.path.join(
            log_dir.path, self.unique_dir_name(tp, DELETE_DIR_SUFFIX if is_deleted else STRAY_DIR_SUFFIX)
        )
        try:
            self._fs.rename(path, target)
            self.deleted_logs.schedule_directory_fsync(log_dir)
            if is_deleted:
                self.deleted_logs.schedule(0, log_dir, target)
        except OSError as error:
            logger.error("cannot rename stray log partition=%s reason=%s", tp, error)
            if isinstance(error, DiskFull):
                self.deleted_logs.postpone_rename(log_dir, path, target)
            else:
                self._registry.handle_log_dir_failure(log_dir, to_storage_failure("rename", error, path))
