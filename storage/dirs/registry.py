"""The registry of logs and their directories, shared by the components of LogManager.

A partition has at most one current log, which serves clients, and one future log in another directory. The logs of a
failed directory are removed from the registry.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.deletion_queue import unlink_files
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    MAX_OFFSET,
)
from odradek.storage.types import TopicPartition


class FutureLog:
    """A copy of a partition's log that is being built in another log directory (KIP-113).

    Data is copied into it in sequential steps of bounded size. During a step only an executor thread may access the
    log, and between steps only the event loop thread. Closing is deferred until the step ends, because a descriptor
    closed during a write could be reused for another file.

    Until it is promoted to the current log, a future log has its own statistics, deletion queue and open file cache.
    All methods except `unlink_deleted_segments` and `record_flush` must be called on the event loop thread.

    Args:
        log: The open log in the partition's `-future` directory.
        log_dir: The destination log directory.
    """

    __slots__ = ("_deferred_cleanup", "_fs", "is_detached", "is_step_running", "log", "log_dir")

    def __init__(self, fs: FileSystem, log: PartitionLog, log_dir: LogDir) -> None:
        self._fs = fs
        self.log = log
        self.log_dir = log_dir
        self.is_step_running = False
        self.is_detached = False  # promoted, dropped or offline; no further step may start
        self._deferred_cleanup: Callable[[], object] | None = None  # runs when the current step ends

    @property
    def tp(self) -> TopicPartition:
        """The partition."""
        return self.log.tp

    def begin_step(self) -> None:
        """Transfer ownership of the log to an executor thread for one copy step."""
        assert not self.is_step_running and not self.is_detached, self
        self.is_step_running = True

    def end_step(self) -> None:
        """Reclaim ownership of the log and run any deferred cleanup.

        Raises:
            StorageFailure: A deferred deletion failed.
        """
        self.is_step_running = False
        deferred, self._deferred_cleanup = self._deferred_cleanup, None
        if deferred is not None:
            deferred()

    def close_without_flush(self) -> None:
        """Close the log after any running step, without writing or deleting files."""
        self.detach(self.log.close_without_flush)

    def detach(self, cleanup: Callable[[], object]) -> None:
        """Prevent further steps and call `cleanup`, either immediately or when the running step ends."""
        assert not self.is_detached, self
        self.is_detached = True
        if self.is_step_running:
            self._deferred_cleanup = cleanup
        else:
            cleanup()

    def unlink_deleted_segments(self) -> None:
        """Unlink deleted segments without delay, since a future log has no readers. Call during a step.

        Raises:
            StorageFailure: A file could not be removed.
        """
        unlink_files(self._fs, self.log.deletions.pop_due(MAX_OFFSET))

    def record_flush(self) -> None:
        """Record the flushed offset in the destination, whose checkpoints lag behind the swap. Call during a step."""
        journal, offset = self.log_dir.first_flushes, self.log.recovery_point
        recorded = journal.offsets.get(self.tp, 0), journal.topic_ids.get(self.tp, self.log.topic_id)
        if recorded != (offset, self.log.topic_id) and not self.is_detached:
            with suppress(OSError):  # as after any flush, the data itself is durable
                journal.append(self.tp, offset, self.log.topic_id)

    def __repr__(self) -> str:
        state = "detached" if self.is_detached else "busy" if self.is_step_running else "idle"
        return f"FutureLog({self.tp}, {self.log_dir.path!r}, end={self.log.log_end_offset}, {state})"


class LogRegistry:
    """Maps partitions to their logs and log directories.

    Only the event loop thread changes or iterates over the registry. Other threads may look up one partition.
    """

    __slots__ = (
        "_attach_shared_resources",
        "cleaner_offsets",
        "conflicting_future_logs",
        "conflicting_logs",
        "dir_by_partition",
        "dirs",
        "future_logs",
        "logs",
    )

    def __init__(self, dirs: Sequence[LogDir], attach_shared_resources: Callable[[PartitionLog], None]) -> None:
        self.dirs = dirs
        self._attach_shared_resources = attach_shared_resources
        self.logs: dict[TopicPartition, PartitionLog] = {}  # current logs
        self.dir_by_partition: dict[TopicPartition, LogDir] = {}  # current logs only
        self.future_logs: dict[TopicPartition, FutureLog] = {}
        # First dirty offset of each log that has been cleaned before.
        self.cleaner_offsets: dict[TopicPartition, int] = {}
        # Additional logs of a partition, held from loading until reconciliation.
        self.conflicting_logs: list[tuple[TopicPartition, LogDir, PartitionLog]] = []
        self.conflicting_future_logs: list[FutureLog] = []

    def online_dirs(self) -> Iterator[LogDir]:
        """Iterate over the online directories in configured order."""
        return (log_dir for log_dir in self.dirs if log_dir.is_online)

    def dir_for_path(self, path: str | None) -> LogDir | None:
        """Return the log directory that contains `path`, or None."""
        if path is None:
            return None
        parents = [log_dir for log_dir in self.dirs if path == log_dir.path or path.startswith(log_dir.path + os.sep)]
        return max(parents, key=lambda log_dir: len(log_dir.path), default=None)  # log directories may be nested

    def add(self, tp: TopicPartition, log: PartitionLog, log_dir: LogDir) -> None:
        """Register a current log."""
        self._attach_shared_resources(log)
        log.durability.record_first_flush_in(log_dir.first_flushes)
        self.logs[tp] = log
        self.dir_by_partition[tp] = log_dir

    def pop(self, tp: TopicPartition) -> tuple[PartitionLog, LogDir] | None:
        """Remove and return a current log and its directory, or None if there is none."""
        log = self.logs.pop(tp, None)
        if log is None:
            return None
        self.cleaner_offsets.pop(tp, None)
        return log, self.dir_by_partition.pop(tp)

    def has_log_in(self, log_dir: LogDir, tp: TopicPartition) -> bool:
        """Return whether a directory holds the future or current log of a partition. Thread-safe."""
        future_log = self.future_logs.get(tp)  # first, because a promoted log is added before it is removed here
        return (future_log is not None and future_log.log_dir is log_dir) or self.dir_by_partition.get(tp) is log_dir

    def contains(self, log: PartitionLog) -> bool:
        """Return whether a log is registered as a future or current log. Thread-safe."""
        future_log = self.future_logs.get(log.tp)  # first, as in `has_log_in`
        return (future_log is not None and future_log.log is log) or self.logs.get(log.tp) is log

    def current_logs_in(self, log_dir: LogDir) -> list[tuple[TopicPartition, PartitionLog]]:
        """Return the current logs in a directory."""
        return [(tp, self.logs[tp]) for tp, owner in self.dir_by_partition.items() if owner is log_dir]

    def future_logs_in(self, log_dir: LogDir) -> list[FutureLog]:
        """Return the future logs in a directory."""
        return [future_log for future_log in self.future_logs.values() if future_log.log_dir is log_dir]

    def all_logs_in(self, log_dir: LogDir) -> list[PartitionLog]:
        """Return the future logs in a directory, followed by its current logs."""
        logs = [self.logs[tp] for tp, owner in self.dir_by_partition.items() if owner is log_dir]
        return [future_log.log for future_log in self.future_logs_in(log_dir)] + logs

    def log_counts(self) -> Counter[str]:
        """Return the number of current and future logs per directory path."""
        counts = Counter(log_dir.path for log_dir in self.dir_by_partition.values())
        counts.update(future_log.log_dir.path for future_log in self.future_logs.values())
        return counts

    def log_sizes(self) -> Iterator[tuple[str, int]]:
        """Yield (log directory, size in bytes) for each current and future log; tolerates concurrent changes."""
        for tp, log_dir in list(self.dir_by_partition.items()):
            log = self.logs.get(tp)
            if log is not None:
                yield log_dir.path, log.size_bytes
        for future_log in list(self.future_logs.values()):
            yield future_log.log_dir.path, future_log.log.size_bytes

    def handle_log_dir_failure(self, log_dir: LogDir, failure: StorageFailure) -> list[TopicPartition]:
        """Take a directory offline, close its logs and return the partitions that lost their current log."""
        offline_logs = self.current_logs_in(log_dir)
        log_dir.fail(failure, partition_count=len(offline_logs))
        self.conflicting_logs = [conflict for conflict in self.conflicting_logs if conflict[1] is not log_dir]
        self.conflicting_future_logs = [
            future_log for future_log in self.conflicting_future_logs if future_log.log_dir is not log_dir
        ]
        offline_partitions = []
        for tp, log in offline_logs:
            log.close_without_flush()
            self.pop(tp)
            offline_partitions.append(tp)
        for future_log in self.future_logs_in(log_dir):
            self.future_logs.pop(future_log.tp, None)
            future_log.close_without_flush()
        log_dir.release()
        return offline_partitions

    def write_to_online_dirs(self, write: Callable[[], None]) -> None:
        """Call `write` until it succeeds. After each failure, take the affected directory offline."""
        while True:
            try:
                return write()
            except StorageFailure as failure:
                log_dir = self.dir_for_path(failure.path)
                assert log_dir is not None, failure
                self.handle_log_dir_failure(log_dir, failure)
