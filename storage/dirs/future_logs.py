"""Storage operations of a log directory move: create, drop and promote future logs.

The future log replaces the current log in three steps, which run while appends are paused and the future log is
complete and flushed:

1. `retire_current_log` adds the `-delete` suffix to the current log's directory. The log continues to serve reads.
2. `LogDir.sync` makes that rename durable.
3. `promote_future_log` renames the future log to the partition's name and makes it the current log.

A crash therefore leaves either both logs or only the future log, but never two logs with the partition's name. Before
step 1 the caller must assign the partition to the destination in the metadata, so that startup promotes the future log
if it finds no current log. If step 3 fails, `restore_retired_log` undoes step 1.
"""

from __future__ import annotations

import os.path
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from odradek.config.views import LogConfig
from odradek.storage.dirs.loader import LogFactory
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.registry import FutureLog, LogRegistry
from odradek.storage.dirs.renames import LogRenamer
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import LogClosed, StorageFailure
from odradek.storage.log.deletion_queue import remove_log_files
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import DELETE_DIR_SUFFIX, FUTURE_DIR_SUFFIX, partition_dir_name
from odradek.storage.types import TopicPartition


class RetiredLog(NamedTuple):
    """A current log that has been renamed to `-delete` but still serves reads."""

    log: PartitionLog
    log_dir: LogDir


class FutureLogManager:
    """Creates, drops and promotes future logs."""

    __slots__ = ("_fs", "_log_factory", "_registry", "_renamer", "_unsynced_drops")

    def __init__(self, fs: FileSystem, registry: LogRegistry, log_factory: LogFactory, renamer: LogRenamer) -> None:
        self._fs = fs
        self._registry = registry
        self._log_factory = log_factory
        self._renamer = renamer
        # Directory of each partition's last dropped future log, whose rename may not be durable yet.
        self._unsynced_drops: dict[TopicPartition, LogDir] = {}

    def create_future_log(self, tp: TopicPartition, log_dir: LogDir, config: LogConfig) -> FutureLog:
        """Create a future log at the current log's start offset. Blocking; may run in any thread.

        Its directory entry becomes durable with the next `LogDir.sync` or its first flush. The caller must drop the
        result if the partition is deleted or either directory fails concurrently.

        Args:
            tp: The partition to move.
            log_dir: The destination directory.
            config: The partition's log config.

        Raises:
            LogClosed: The partition has no current log, or it is already in `log_dir`.
            StorageFailure: No future log was created. The caller must take the directory offline on the event loop
                thread.
        """
        current_log = self._registry.logs.get(tp)
        if current_log is None or self._registry.dir_by_partition.get(tp) is log_dir:
            raise LogClosed(str(tp))
        assert tp not in self._registry.future_logs, tp
        if log_dir.disk.is_unresponsive:  # an abandoned creation may yet remove a directory with this partition's name
            raise log_dir.disk.unavailable_error()
        if current_log.path in current_log.disk.postponed_renames:  # a crash would leave two future logs
            raise current_log.disk.unavailable_error()
        self._sync_previous_drop(tp)
        path = os.path.join(log_dir.path, self._renamer.unique_dir_name(tp, FUTURE_DIR_SUFFIX))
        log_dir.ensure_present()
        try:
            log = self._log_factory.create_future_log(path, config, current_log)
        except StorageFailure:
            with suppress(OSError):  # or startup would resume the rejected move
                remove_log_files(self._fs, path)
            raise
        future_log = FutureLog(self._fs, log, log_dir)
        self._registry.future_logs[tp] = future_log
        if (
            not log_dir.is_online and self._registry.future_logs.pop(tp, None) is not None
        ):  # raced with handle_log_dir_failure
            log.close_without_flush()
        if not log_dir.is_online:
            raise StorageFailure(f"log directory {log_dir.path} went offline", log_dir.path)
        return future_log

    def _sync_previous_drop(self, tp: TopicPartition) -> None:
        """Fsync the rename of the last dropped future log, so that a power failure cannot leave two future logs."""
        previous_dir = self._unsynced_drops.get(tp)
        if previous_dir is None:
            return
        if previous_dir.is_online:
            previous_dir.sync()
            if self._renamer.deleted_logs.has_postponed_renames(previous_dir):
                raise previous_dir.disk.unavailable_error()
        self._unsynced_drops.pop(tp, None)

    def drop_future_log(self, tp: TopicPartition, *, delay_ms: int) -> None:
        """Unregister a future log, rename it to `-delete` and unlink it after `delay_ms`.

        If an executor thread is copying data into the log, the rename is deferred until it finishes. No new future log
        may be created for the partition until then.

        Raises:
            StorageFailure: The rename failed.
        """
        future_log = self._registry.future_logs.pop(tp, None)
        if future_log is None:
            return
        self._unsynced_drops[tp] = future_log.log_dir
        future_log.detach(partial(self._renamer.delete, future_log.log, future_log.log_dir, delay_ms))

    # --- replacing the current log ---

    def retire_current_log(self, tp: TopicPartition) -> RetiredLog:
        """Rename the current log to `-delete`. Raises StorageFailure if the rename fails."""
        log, log_dir = self._registry.logs[tp], self._registry.dir_by_partition[tp]
        self._renamer.rename(log, log_dir, self._renamer.unique_dir_name(tp, DELETE_DIR_SUFFIX))
        return RetiredLog(log, log_dir)

    def restore_retired_log(self, tp: TopicPartition, retired: RetiredLog) -> None:
        """Undo `retire_current_log` if the directory is online. Raises StorageFailure if the rename fails."""
        if retired.log_dir.is_online and not retired.log.is_closed:
            self._renamer.rename(retired.log, retired.log_dir, partition_dir_name(tp))

    def promote_future_log(self, tp: TopicPartition, retired: RetiredLog | None = None) -> PartitionLog:
        """Rename the future log to the partition's name and return it as the new current log.

        The retired log is closed and deleted after file.delete.delay.ms. If `retired` is None, the partition must have
        no current log. The cleaner checkpoint carries over.

        Raises:
            StorageFailure: The future log's directory has failed. Nothing else has changed.
        """
        future_log = self._registry.future_logs.get(tp)
        if future_log is None or future_log.is_detached:
            raise StorageFailure(f"the future log of {tp} is in an offline directory")
        assert not future_log.is_step_running and (retired is not None or tp not in self._registry.logs), future_log
        self._renamer.rename(future_log.log, future_log.log_dir, partition_dir_name(tp))
        future_log.is_detached = True
        self._log_factory.attach_shared_resources(future_log.log)
        self._registry.add(tp, future_log.log, future_log.log_dir)
        del self._registry.future_logs[tp]  # last, or a concurrent checkpoint could miss the log
        self._unsynced_drops.pop(tp, None)
        if retired is not None:
            retired.log.close_without_flush()  # in-flight reads keep their files open
            if retired.log_dir.is_online:
                self._renamer.schedule_deletion(retired.log, retired.log_dir, retired.log.config.file_delete_delay_ms)
        return future_log.log
