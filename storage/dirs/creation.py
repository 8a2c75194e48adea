"""Creates logs in three phases, so that only the event loop thread changes the registry.

`LogManager.plan_creation` lists the eligible directories of each log, `LogCreation.run` does the disk I/O in any
thread, and `LogManager.finish_creation` registers the logs. See Kafka's LogManager.getOrCreateLog.
"""

from __future__ import annotations

import os.path
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from odradek.config.views import LogConfig
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.checkpoints.metadata_files import read_partition_metadata
from odradek.storage.dirs.loader import LogDirLoader, LogFactory, LogToLoad
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.renames import LogDeletionQueue
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint, InconsistentTopicId, StorageError, StorageFailure
from odradek.storage.log.deletion_queue import remove_log_files
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import partition_dir_name
from odradek.storage.stats import LoadProgress
from odradek.storage.types import TopicPartition


class NewLog(NamedTuple):
    """A log to create for a partition that has none."""

    tp: TopicPartition
    topic_id: bytes | None
    config: LogConfig
    directory_id: bytes = ZERO_UUID
    """The directory assigned by the metadata, or the zero UUID if there is none."""
    initialize: Callable[[PartitionLog], object] | None = None
    """Called with the new log in the thread that creates it. A StorageError fails the creation."""
    start_offset: int = 0
    """The base offset of the first segment."""
    retained_path: str = ""
    """The retained log that is reopened instead of creating an empty one."""


class CreationResult(NamedTuple):
    """The logs that `LogCreation.run` has opened, which are not registered yet."""

    logs: dict[TopicPartition, tuple[PartitionLog, LogDir]]
    errors: dict[TopicPartition, StorageError]
    """Why a log was not created. The error is transient if the disks were full or stalled."""
    dir_failures: dict[LogDir, StorageFailure]
    """The caller must take these directories offline."""


class LogCreation:
    """A plan for creating logs.

    Args:
        new_logs: Each log with the directories that may hold it.
        log_counts: The number of logs by directory path.
        has_log: Returns whether a partition has a current or future log. Called from `run`.
        deleted_logs: Knows the names that deleted and stray logs still occupy.
    """

    def __init__(
        self,
        fs: FileSystem,
        log_factory: LogFactory,
        new_logs: Sequence[tuple[NewLog, Sequence[LogDir]]],
        *,
        log_counts: Counter[str],
        has_log: Callable[[TopicPartition], bool],
        deleted_logs: LogDeletionQueue,
    ) -> None:
        self._fs = fs
        self._log_factory = log_factory
        self._new_logs = new_logs
        self._log_counts = log_counts
        self._has_log = has_log
        self._deleted_logs = deleted_logs

    def run(self) -> CreationResult:
        """Create each log in the eligible directory with the fewest logs. Blocking; may run in any thread.

        Ties keep the order of `log.dirs`, and full directories come last. If a directory fails, the next one is tried.
        """
        result, counts = CreationResult({}, {}, {}), Counter(self._log_counts)
        for new_log, log_dirs in self._new_logs:
            ranked = sorted(log_dirs, key=lambda log_dir: (log_dir.disk.is_full, counts[log_dir.path]))
            try:
                _, log_dir = result.logs[new_log.tp] = self._create(new_log, ranked, result.dir_failures)
                counts[log_dir.path] += 1
            except StorageError as error:
                result.errors[new_log.tp] = error
        return result

    def _create(
        self, new_log: NewLog, log_dirs: Sequence[LogDir], dir_failures: dict[LogDir, StorageFailure]
    ) -> tuple[PartitionLog, LogDir]:
        cause: BaseException | None = None
        for log_dir in log_dirs:
            if not log_dir.is_online or log_dir in dir_failures:
                continue
            try:
                create = partial(self._create_in, log_dir, new_log)
                if new_log.retained_path:
                    return log_dir.disk.run_unless_stalled(create, lambda _: None, is_long=True), log_dir
                return log_dir.disk.run_unless_stalled(create, self._discard_new_log), log_dir
            except StorageFailure as failure:
                if failure.path is None:  # a name collision, which is not a fault of the directory
                    raise
                if failure.is_transient:
                    cause = failure.os_error
                else:
                    dir_failures[log_dir] = failure
        raise StorageFailure(f"no log directory available for {new_log.tp}") from cause

    def _create_in(self, log_dir: LogDir, new_log: NewLog) -> PartitionLog:
        log_dir.ensure_present()  # recreating a removed log directory would hide the data loss
        self._deleted_logs.ensure_name_is_free(log_dir, new_log.tp)
        path = os.path.join(log_dir.path, partition_dir_name(new_log.tp))
        is_new_path = not self._fs.exists(path)
        if not is_new_path:
            self._check_topic_id(path, new_log.topic_id)
            self._check_exact_name(path)
        try:
            # After a crash, a deleted log's offsets would apply to this one.
            if log_dir.has_checkpointed_offset(new_log.tp):
                log_dir.retain_checkpoint_entries(self._has_log)
            if new_log.retained_path:
                return self._log_factory.undelete(
                    new_log.retained_path, path, new_log.tp, new_log.config, new_log.topic_id
                )
            log = self._log_factory.create(path, new_log.tp, new_log.config, new_log.topic_id, new_log.start_offset)
        except StorageFailure:
            if is_new_path and not new_log.retained_path:
                self._undo_creation(path)
            raise
        if new_log.initialize is not None:
            try:
                new_log.initialize(log)
            except StorageError:
                log.close_without_flush()
                self._undo_creation(path)
                raise
        return log

    def _discard_new_log(self, log: PartitionLog) -> None:
        """Remove a log that a stalled disk created too late. A new log has no open files."""
        if not log.log_end_offset or log.config.is_cache:
            self._undo_creation(log.path)

    def _check_topic_id(self, path: str, topic_id: bytes | None) -> None:
        """Raise InconsistentTopicId if `path` holds another topic's log, before recovery can modify that log.

        On a case-insensitive file system, the default on macOS, `Orders-0` may resolve to the open log `orders-0`.
        """
        with suppress(OSError, CorruptCheckpoint):  # reported when the log is loaded
            stored_id = read_partition_metadata(self._fs, path)
            if topic_id is not None and stored_id is not None and stored_id != topic_id:
                raise InconsistentTopicId(path, topic_id, stored_id)

    def _check_exact_name(self, path: str) -> None:
        """Raise StorageFailure if `path` resolves to a directory whose name differs in case.

        `_check_topic_id` misses this collision if the directory has no `partition.metadata`.
        """
        parent, name = os.path.split(path)
        try:
            entries = self._fs.list_dir(parent)
        except OSError as error:
            raise StorageFailure(f"cannot list {parent}: {error}", parent) from error
        if all(entry.name != name for entry in entries):
            raise StorageFailure(f"{path} collides with a directory whose name differs only in case")

    def _undo_creation(self, path: str) -> None:
        """Remove a partially created log, ignoring errors."""
        with suppress(OSError):
            if self._fs.exists(path):
                remove_log_files(self._fs, path)


class PostponedRecovery(NamedTuple):
    """A plan for loading a log that lacked disk space at startup. Pass the result to `LogManager.finish_recovery`."""

    loader: LogDirLoader
    tp: TopicPartition
    path: str
    needed_bytes: int

    def run(self) -> LogToLoad:
        """Load the log if there is enough space now. Blocking; may run in any thread.

        Returns:
            A result with the log or its error. Both are unset if the disk is still full.
        """
        try:
            loaded: LogToLoad = self.loader.log_dir.disk.run_unless_stalled(self._load, lambda _: None, is_long=True)
        except StorageFailure as failure:
            loaded = LogToLoad(self.path, self.tp, is_future=False)
            loaded.failure = failure
        return loaded

    def _load(self) -> LogToLoad:
        log_dir, log_to_load = self.loader.log_dir, LogToLoad(self.path, self.tp, is_future=False)
        if log_dir.is_online and not log_dir.disk.is_full and log_dir.disk_space().usable_bytes >= self.needed_bytes:
            self.loader.load(log_to_load, LoadProgress())
        return log_to_load
