"""Storage operations of a log directory move: create, drop and promote future logs.

The future log replaces the current log in three steps, which run while appends are paused and the future log is
complete and flushed:

1. `retire_current_log` adds the `-delete` suffix to the current log's directory. The log continues to serve reads.
2. `LogDir.sync` makes that rename durable.
3. `promote_future_log` renames the future log to the partition's name and makes it the current log.

A crash therefore leaves either both logs or only the future log, but never two logs with the partition's name. Before
step 1 the caller must assign the partition to the destination in the metadata, so that startup promotes the future log
if no current log can exist. If step 3 fails, `restore_retired_log` undoes step 1.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable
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


class FutureLogCreation(NamedTuple):
    """A plan for creating a future log. Pass its result to `FutureLogManager.finish_creation`."""

    current_log: PartitionLog
    log_dir: LogDir
    run: Callable[[], PartitionLog]
    """Creates the log, or raises StorageFailure. Blocking; may run in any thread."""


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

    def plan_creation(self, tp: TopicPartition, log_dir: LogDir, config: LogConfig) -> FutureLogCreation:
        """Plan the creation of a future log. See `LogManager.plan_future_log`."""
        current_log = self._registry.logs.get(tp)
        if current_log is None or self._registry.dir_by_partition.get(tp) is log_dir:
            raise LogClosed(str(tp))
        assert tp not in self._registry.future_logs, tp
        if log_dir.disk.is_unresponsive:  # an abandoned creation may yet remove a directory with this partition's name
            raise log_dir.disk.unavailable_error()
        if current_log.path in current_log.disk.postponed_renames:  # a crash would leave two future logs
            raise current_log.disk.unavailable_error()
        path = os.path.join(log_dir.path, self._renamer.unique_dir_name(tp, FUTURE_DIR_SUFFIX))
        create = partial(
            self._log_factory.create_future_log, path, tp, config, current_log.topic_id, current_log.log_start_offset
        )
        run = partial(self._create, create, tp, path, log_dir, self._unsynced_drops.get(tp))
        return FutureLogCreation(current_log, log_dir, run)

    def _create(
        self,
        create: Callable[[], PartitionLog],
        tp: TopicPartition,
        path: str,
        log_dir: LogDir,
        previous_dir: LogDir | None,
    ) -> PartitionLog:
        # Fsync the rename of the last dropped future log, so that a power failure cannot leave two future logs.
        if previous_dir is not None and previous_dir.is_online:
            previous_dir.sync()
            if self._renamer.deleted_logs.has_postponed_renames(previous_dir):
                raise previous_dir.disk.unavailable_error()
        log_dir.ensure_present()
        self._renamer.deleted_logs.ensure_name_is_free(log_dir, tp)
        try:
            return create()
        except StorageFailure:
            with suppress(OSError):  # or startup would resume the rejected move
                remove_log_files(self._fs, path)
            raise

    def finish_creation(self, creation: FutureLogCreation, log: PartitionLog) -> FutureLog:
        """Register a new future log. See `LogManager.finish_future_log`."""
        log_dir = creation.log_dir
        if not log_dir.is_online:
            log.close_without_flush()
            raise StorageFailure(f"log directory {log_dir.path} went offline", log_dir.path)
        if self._registry.logs.get(log.tp) is not creation.current_log or log.tp in self._registry.future_logs:
            self._unsynced_drops[log.tp] = log_dir
            self._renamer.delete(log, log_dir, 0)
            raise LogClosed(str(log.tp))
        self._unsynced_drops.pop(log.tp, None)
        future_log = self._registry.future_logs[log.tp] = FutureLog(self._fs, log, log_dir)
        return future_log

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
        future_log.log.on_promoted()
        self._registry.add(tp, future_log.log, future_log.log_dir)
        del self._registry.future_logs[tp]  # last, or a concurrent checkpoint could miss the log
        self._unsynced_drops.pop(tp, None)
        if retired is not None:
            retired.log.close_without_flush()  # in-flight reads keep their files open
            if retired.log_dir.is_online:
                self._renamer.schedule_deletion(retired.log, retired.log_dir, retired.log.config.file_delete_delay_ms)
        return future_log.log
