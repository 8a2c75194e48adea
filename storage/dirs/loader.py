"""Opens, loads and closes the logs of a log directory, using any number of threads.

Loading has five phases:

1. `discover_logs` checks for the clean shutdown file, reads the checkpoints and lists the logs.
2. `replay_journal` rewrites what is not known to be durable, and restores what a power failure has removed. It precedes
   the check for duplicate logs, because a log that looks unused may have records in the journal.
3. `mark_in_use` runs once startup validation has passed. It writes `meta.properties` and removes the clean shutdown
   file.
4. `run_worker` loads logs from a queue in each worker thread. It needs no lock, because all operations on shared state
   are atomic.
5. LogManager.finish_loading registers the logs on the event loop thread, in the order of their directory names.

The caller provides the threads: LogManager.load_all uses the calling thread and the broker uses its executors. An I/O
error takes the directory offline, and unrecoverable corruption only its log. If several logs fail, the error of the
first one in name order is reported, so the result does not depend on thread timing.
"""

from __future__ import annotations

import logging
import os.path
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

from odradek.config.views import LogConfig
from odradek.storage.checkpoints.checkpoint_file import TMP_SUFFIX, move_aside
from odradek.storage.checkpoints.first_flushes import MissingLogs, select_lost_logs, was_never_written
from odradek.storage.checkpoints.metadata_files import holds_log, read_partition_metadata
from odradek.storage.dirs.log_dir import DATA_LOGS, LogDir
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import (
    CorruptCheckpoint,
    CorruptRecord,
    DiskFull,
    NoSpaceForRecovery,
    StorageError,
    StorageFailure,
)
from odradek.storage.journal.replay import ReplayTarget
from odradek.storage.log.loader import LoadParameters
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.segment.names import (
    CLEAN_SHUTDOWN_FILE,
    CLEANER_CHECKPOINT,
    CLUSTER_METADATA_TOPIC,
    DELETE_DIR_SUFFIX,
    FIRST_FLUSHES_FILE,
    FUTURE_DIR_SUFFIX,
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    LOG_SUFFIX,
    META_PROPERTIES,
    RECOVERY_POINT_CHECKPOINT,
    REMOTE_INDEX_CACHE_DIR,
    STRAY_DIR_SUFFIX,
    parse_partition_dir,
    parse_segment_file,
    suffixed_dir_name,
)
from odradek.storage.stats import LoadProgress
from odradek.storage.types import TopicPartition

CHECKPOINT_FILES = (RECOVERY_POINT_CHECKPOINT, LOG_START_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT, CLEANER_CHECKPOINT)
_OFFSET_FILES = (*CHECKPOINT_FILES, FIRST_FLUSHES_FILE)
_REPLACEABLE_FILES = frozenset(
    (*_OFFSET_FILES, *(name + TMP_SUFFIX for name in (*_OFFSET_FILES, META_PROPERTIES, CLEAN_SHUTDOWN_FILE)))
)
"""The files that the broker must be able to write, but can start without."""

logger = logging.getLogger(__name__)


class LogDirCloser:
    """A work queue for closing the logs of one directory.

    Closing a log takes several fsyncs, so it benefits from multiple threads.
    """

    def __init__(
        self, log_dir: LogDir, logs: Iterable[PartitionLog], close_log: Callable[[PartitionLog], None]
    ) -> None:
        self.log_dir = log_dir
        self._close_log = close_log
        self._queue = deque(logs)
        self.log_count = len(self._queue)  # initial count
        self.failure: StorageFailure | None = None  # first error; the remaining logs stay open

    def run_worker(self) -> None:
        """Close logs until the queue is empty. Blocking; may run in several threads concurrently."""
        while self.failure is None:
            try:
                log = self._queue.popleft()
            except IndexError:
                return
            try:
                self._close_log(log)
            except StorageFailure as failure:
                self.failure = failure


class LogToLoad:
    """A log found in a log directory, and the result of loading it."""

    __slots__ = ("corruption", "failure", "is_future", "is_unused", "log", "path", "topic_id", "tp")

    def __init__(self, path: str, tp: TopicPartition, *, is_future: bool) -> None:
        self.path = path
        self.tp = tp
        self.is_future = is_future
        # Set by the worker that loads the log.
        self.log: PartitionLog | None = None
        self.failure: StorageError | None = None
        self.corruption: CorruptRecord | None = None  # why the log stays offline, although its directory is usable
        self.topic_id: bytes | None = None  # set with `corruption`, if it is readable
        self.is_unused = False  # whether the log waits for disk space and was never written to


OpenLog = Callable[[LogToLoad, "LogDirLoader", LoadProgress], PartitionLog]


class LogDirLoader:
    """Loads the logs of one directory. Its progress may be read from any thread.

    Args:
        log_dir: The directory, already opened and locked.
        open_log: Opens and recovers one log. Called concurrently from the worker threads.
    """

    def __init__(self, fs: FileSystem, log_dir: LogDir, open_log: OpenLog) -> None:
        self._fs = fs
        self._open_log = open_log
        self.log_dir = log_dir
        # Set by discover_logs.
        self.had_clean_shutdown = False
        self.failure: StorageFailure | None = None  # directory-level failure
        self.logs_to_load: Sequence[LogToLoad] = ()
        self.log_count = 0
        self._unflushed_bytes = 0
        self.paths_to_delete: list[str] = []  # logs whose deletion was interrupted
        self.duplicate_logs: list[LogToLoad] = []  # set by discard_duplicate
        self.recovery_points: Mapping[TopicPartition, int] = {}
        self.log_start_offsets: Mapping[TopicPartition, int] = {}
        self.high_watermarks: Mapping[TopicPartition, int] = {}
        self.cleaner_offsets: Mapping[TopicPartition, int] = {}
        self.missing_logs = MissingLogs(fs, log_dir.path, (), {})
        self._non_regular_files: list[str] = []  # names from _REPLACEABLE_FILES
        # Set by LogManager if a checkpointed recovery point exceeds the end offset of its log.
        self.has_stale_recovery_points = False
        # Updated by run_worker.
        self._queue: deque[LogToLoad] = deque()
        self.worker_progress: list[LoadProgress] = []  # one per thread, written only by that thread
        self.is_stopped = False  # set on the first failure or when startup is aborted

    @property
    def remaining_log_count(self) -> int:
        """Number of logs that are not loaded yet."""
        return len(self._queue) + sum(progress.is_loading for progress in self.worker_progress)

    @property
    def bytes_to_scan(self) -> int:
        """The expected total of `scanned_bytes`. It grows while the journal is replayed."""
        return self._unflushed_bytes + self.log_dir.journal_replay.added_bytes

    @property
    def scanned_bytes(self) -> int:
        """Bytes read by recovery."""
        return sum(progress.scanned_bytes for progress in self.worker_progress)

    @property
    def truncated_bytes(self) -> int:
        """Bytes truncated by recovery."""
        return sum(progress.truncated_bytes for progress in self.worker_progress)

    # --- preparation ---

    def discover_logs(self) -> None:
        """Read the checkpoints and list the logs without modifying the directory.

        Blocking; may run in any thread. An I/O error is stored in `failure`.
        """
        log_dir = self.log_dir
        try:
            self.had_clean_shutdown = log_dir.check_clean_shutdown()
            self.recovery_points, self.log_start_offsets, self.high_watermarks, self.cleaner_offsets = map(
                log_dir.read_checkpoint, CHECKPOINT_FILES
            )
            self.logs_to_load = self._find_logs()
            if not self.had_clean_shutdown:
                self._unflushed_bytes = sum(map(self._compute_bytes_to_scan, self.logs_to_load))
        except (StorageFailure, OSError) as error:
            self.failure = to_storage_failure("load", error, log_dir.path)
            return
        self.log_count = len(self.logs_to_load)
        self._queue.extend(self.logs_to_load)

    def mark_in_use(self) -> None:
        """Write `meta.properties` and remove the clean shutdown file and stale temporary files.

        Blocking; may run in any thread. An I/O error is stored in `failure`.
        """
        if self.failure is not None:
            return
        try:
            for name in self._non_regular_files:
                move_aside(self._fs, self.log_dir.path, name)
            self.log_dir.persist_meta_properties()
            self.log_dir.begin_loading(DATA_LOGS)
            self.log_dir.remove_stale_tmp_files(_OFFSET_FILES)
            if not self.had_clean_shutdown:
                self.log_dir.first_flushes.rewrite()
        except (StorageFailure, OSError) as error:
            self.failure = to_storage_failure("load", error, self.log_dir.path)
            self.is_stopped = True

    def replay_journal(self, *, rewrites_logs: bool = True, on_rewrite: Callable[[], None] = lambda: None) -> None:
        """Run the steps of `plan_replay` in the calling thread."""
        for call in chain.from_iterable(self.plan_replay(rewrites_logs=rewrites_logs, on_rewrite=on_rewrite)):
            call()

    def plan_replay(
        self, thread_count: int = 1, *, rewrites_logs: bool = True, on_rewrite: Callable[[], None] = lambda: None
    ) -> Iterator[list[Callable[[], None]]]:
        """Yield the steps that replay the journal, even if it is now disabled. They block and fail like `mark_in_use`.

        Args:
            thread_count: The most calls in one step. They may run concurrently, and must end before the next step.
            rewrites_logs: False for a prediction, which only needs the content of the files.
            on_rewrite: Called for each log that is rewritten.
        """
        replay, new_topic_ids = self.log_dir.journal_replay, self.log_dir.first_flushes.new_topic_ids
        targets = [
            ReplayTarget(
                log.tp,
                log.path,
                recovery_point=self.recovery_points.get(log.tp, 0),
                cleaner_offset=self.cleaner_offsets.get(log.tp, 0),
                new_topic_id=new_topic_ids.get(log.tp),
                is_future=log.is_future,
            )
            for log in self.logs_to_load
        ]

        def plan(step: Callable[[], None], count: int = 1) -> list[Callable[[], None]]:
            return [partial(self._run_replay_step, step)] * min(count, thread_count) if self.failure is None else []

        if rewrites_logs and targets and not self.had_clean_shutdown:
            replay.plan_rewrites(targets)
            yield plan(self.log_dir.sync)
            yield plan(partial(replay.sync_logs, on_rewrite), len(replay.unsynced_logs))
        yield plan(partial(replay.restore, targets, had_clean_shutdown=self.had_clean_shutdown))
        yield plan(replay.sync_logs, len(replay.unsynced_logs))
        yield plan(replay.finish)

    def _run_replay_step(self, step: Callable[[], None]) -> None:
        try:
            step()
        except (StorageFailure, OSError) as error:
            self.failure = to_storage_failure("replay the journal of", error, self.log_dir.path)
            self.is_stopped = True

    def discard_duplicate(self, log_to_load: LogToLoad) -> None:
        """Mark a duplicate log for deletion instead of loading it. Must be called before the workers start."""
        logger.warning("removing unused duplicate log partition=%s dir=%s", log_to_load.tp, log_to_load.path)
        self.logs_to_load = [log for log in self.logs_to_load if log is not log_to_load]
        self._queue.remove(log_to_load)
        self.log_count -= 1
        self.duplicate_logs.append(log_to_load)

    def _find_logs(self) -> list[LogToLoad]:
        """List the directory's current and future logs, warning about unrecognized subdirectories."""
        entries = self._fs.list_dir(self.log_dir.path)
        self._non_regular_files = [e.name for e in entries if e.name in _REPLACEABLE_FILES and not e.is_file]
        names = [entry.name for entry in entries if entry.is_dir]
        self._apply_first_flushes(names)
        self.missing_logs = MissingLogs(self._fs, self.log_dir.path, names, self.recovery_points)
        return [
            log_to_load
            for name in names
            if name != REMOTE_INDEX_CACHE_DIR and (log_to_load := self._classify(name)) is not None
        ]

    def _apply_first_flushes(self, names: Sequence[str]) -> None:
        """Treat the first flush of a log that has no segment as checkpointed, so that the log counts as lost."""
        first_flushes = self.log_dir.first_flushes
        first_flushes.load()
        if self.had_clean_shutdown or not first_flushes.offsets:
            return
        lost = select_lost_logs(self._fs, self.log_dir.path, names, first_flushes.offsets)
        self.recovery_points, self.high_watermarks = (
            {**offsets, **{tp: max(offset, offsets.get(tp, 0)) for tp, offset in lost.items()}}
            for offsets in (self.recovery_points, self.high_watermarks)
        )

    def _classify(self, name: str) -> LogToLoad | None:
        """Return the log to load from a subdirectory, if any. A `-delete` directory is added to `paths_to_delete`."""
        path = os.path.join(self.log_dir.path, name)
        parsed = parse_partition_dir(name)
        if parsed is None:
            logger.warning("ignoring non-partition directory dir=%s", path)
            return None
        if parsed.suffix == DELETE_DIR_SUFFIX:
            self.paths_to_delete.append(path)
        elif parsed.suffix == STRAY_DIR_SUFFIX:
            logger.warning("ignoring stray log dir=%s", path)
        elif parsed.tp is not None and is_loadable_partition_dir(name):
            if parsed.suffix or parsed.tp in self.recovery_points or holds_log(self._fs, path):
                return LogToLoad(path, parsed.tp, is_future=parsed.suffix == FUTURE_DIR_SUFFIX)
            logger.warning("ignoring directory that holds no log dir=%s", path)
        return None

    def _compute_bytes_to_scan(self, log_to_load: LogToLoad) -> int:
        """Return the total size of the segments to recover, starting with the one at the recovery point."""
        segments = []
        for entry in self._fs.list_dir(log_to_load.path):
            parsed = parse_segment_file(entry.name)
            if parsed is not None and parsed.extension == LOG_SUFFIX and not parsed.suffix:
                segments.append((parsed.base_offset, entry.size_bytes))
        recovery_point = self.recovery_points.get(log_to_load.tp, 0)
        first_base_offset = max(
            (base_offset for base_offset, _ in segments if base_offset <= recovery_point), default=0
        )
        return sum(size for base_offset, size in segments if base_offset >= first_base_offset)

    # --- loading ---

    def load_parameters(self, tp: TopicPartition, *, is_future: bool) -> LoadParameters:
        """Return what `discover_logs` has found about the current or future log of `tp`."""
        return LoadParameters(
            self.recovery_points.get(tp, 0),
            self.log_start_offsets.get(tp, 0),
            self.high_watermarks.get(tp, 0),
            self.had_clean_shutdown,
            is_recovery_point_lost=RECOVERY_POINT_CHECKPOINT in self.log_dir.unreadable_checkpoints,
            # The checkpoint of a future log is still in the directory of its source.
            cleaner_offset=self.cleaner_offsets.get(tp, 0 if is_future else None),
            is_rewritten=not self.had_clean_shutdown,
        )

    def run_worker(self, progress: LoadProgress) -> None:
        """Load logs until the queue is empty. Blocking; may run in several threads concurrently.

        Args:
            progress: This thread's progress tracker, from `add_worker`.
        """
        while not self.is_stopped:
            progress.is_loading = True  # set before popping, so that remaining_log_count never undercounts
            try:
                log_to_load = self._queue.popleft()
            except IndexError:
                break
            self.load(log_to_load, progress)
            if log_to_load.failure is not None:
                self.is_stopped = True
            progress.remaining_segments = 0
        progress.is_loading = False

    def load(self, log_to_load: LogToLoad, progress: LoadProgress) -> None:
        """Load one log, counting in `progress`, and store the result or the error in `log_to_load`. Blocking."""
        try:
            if log_to_load.tp in self.log_dir.journal_replay.postponed:
                self._retry_replay(log_to_load.tp)
            log_to_load.log = self._open_log(log_to_load, self, progress)
        except CorruptRecord as corruption:
            log_to_load.corruption = corruption
        except StorageError as error:
            if isinstance(error, StorageFailure) and isinstance(error.os_error, DiskFull):
                log_to_load.corruption = NoSpaceForRecovery(str(error))
            else:
                log_to_load.failure = error
        except OSError as error:
            log_to_load.failure = to_storage_failure("load", error, log_to_load.path)
        if (reason := log_to_load.corruption) is not None:
            event = "waits for disk space" if isinstance(reason, NoSpaceForRecovery) else "is damaged and stays offline"
            logger.error("log %s partition=%s reason=%s", event, log_to_load.tp, reason)
            with suppress(OSError, CorruptCheckpoint):
                log_to_load.topic_id = read_partition_metadata(self._fs, log_to_load.path)
            has_entries = log_to_load.tp in self.log_dir.journal_replay.postponed
            if isinstance(reason, NoSpaceForRecovery) and not log_to_load.is_future and not has_entries:
                with suppress(OSError):
                    log_to_load.is_unused = was_never_written(self._fs, log_to_load.path)

    def _retry_replay(self, tp: TopicPartition) -> None:
        replay = self.log_dir.journal_replay
        if tp in self.log_dir.offline_logs:  # startup has ended, so no other thread is loading
            replay.run(self.log_dir.list_postponed_replays())
        if tp in replay.postponed:
            raise NoSpaceForRecovery("no space to replay the journal")

    def add_worker(self) -> LoadProgress:
        """Register a worker thread and return the progress tracker to pass to `run_worker`."""
        self.worker_progress.append(LoadProgress())
        return self.worker_progress[-1]

    def stop(self) -> None:
        """Stop the workers after the logs they are currently loading."""
        self.is_stopped = True

    def drop_log_references(self) -> None:
        """Drop the references to the loaded logs, keeping the statistics."""
        self.logs_to_load = ()

    def first_failure(self) -> StorageError | None:
        """Return the error that stopped loading, or None."""
        if self.failure is not None:
            return self.failure
        return next((log_to_load.failure for log_to_load in self.logs_to_load if log_to_load.failure is not None), None)


def is_loadable_partition_dir(name: str) -> bool:
    """Return whether a directory name denotes a current or future log that should be loaded."""
    parsed = parse_partition_dir(name)
    if parsed is None or parsed.tp is None or parsed.suffix in (DELETE_DIR_SUFFIX, STRAY_DIR_SUFFIX):
        return False
    return parsed.tp.topic != CLUSTER_METADATA_TOPIC


def to_storage_failure(operation: str, error: StorageFailure | OSError, path: str) -> StorageFailure:
    """Wrap an OSError in a StorageFailure whose path identifies the directory to take offline."""
    return error if isinstance(error, StorageFailure) else StorageFailure(f"cannot {operation} {path}: {error}", path)


class LogFactory:
    """Opens logs, in any thread. A log shares no resources with other logs until it is registered as a current log."""

    __slots__ = ("_clock", "_fs", "_rng", "producer_id_expiration_ms")

    def __init__(self, fs: FileSystem, clock: Clock, rng: Rng, *, producer_id_expiration_ms: int) -> None:
        self._fs = fs
        self._clock = clock
        self._rng = rng
        self.producer_id_expiration_ms = producer_id_expiration_ms  # dynamically reconfigurable

    def load(
        self, log_to_load: LogToLoad, config: LogConfig, parameters: LoadParameters, progress: LoadProgress
    ) -> PartitionLog:
        """Open and recover a log found at startup.

        Args:
            log_to_load: The partition directory.
            parameters: The result of `LogDirLoader.load_parameters`.

        Raises:
            StorageFailure: A file operation failed.
            CorruptRecord: The log is damaged and cannot be recovered.
        """
        log = self._open(log_to_load.path, log_to_load.tp, config, parameters, progress=progress)
        if log_to_load.is_future:
            # The data above the recovery point may have gaps, so the resumed move must copy it again. This is needed
            # even after a clean shutdown, because the gaps may date from an earlier crash.
            log.mark_for_recopy_from(parameters.recovery_point)
        return log

    def create(
        self, path: str, tp: TopicPartition, config: LogConfig, topic_id: bytes | None, start_offset: int = 0
    ) -> PartitionLog:
        """Create the log of a new partition.

        Args:
            path: The partition directory. If it exists and holds only unrelated files, it is renamed as a stray first.
            start_offset: The base offset of the first segment.

        Raises:
            StorageFailure: A file operation failed.
        """
        try:
            self._move_unrelated_files(path, tp)
        except OSError as error:
            raise to_storage_failure("create", error, path) from error
        return self._create(path, tp, config, topic_id, start_offset)

    def _move_unrelated_files(self, path: str, tp: TopicPartition) -> None:
        if self._fs.exists(path) and self._fs.list_dir(path) and not holds_log(self._fs, path):
            # Deleting the topic would otherwise delete the unrelated files in this directory.
            name = suffixed_dir_name(tp, self._rng.random_bytes(16).hex(), STRAY_DIR_SUFFIX)
            logger.warning("renaming directory that has the name of a new partition dir=%s to=%s", path, name)
            self._fs.rename(path, os.path.join(os.path.dirname(path), name))

    def undelete(
        self, retained_path: str, path: str, tp: TopicPartition, config: LogConfig, topic_id: bytes | None
    ) -> PartitionLog:
        """Rename a retained log to `path`, unless an earlier attempt has done so, and open it. Raises like `load`."""
        try:
            if self._fs.exists(retained_path):
                self._move_unrelated_files(path, tp)
                self._fs.rename(retained_path, path)
            elif not self._fs.exists(path):
                raise StorageFailure(f"the retained log {retained_path} has been removed")
            self._fs.sync_dir(os.path.dirname(path))  # the journal is not replayed into a `-delete` directory
            files = [parse_segment_file(entry.name) for entry in self._fs.list_dir(path)]
        except OSError as error:
            raise to_storage_failure("undelete", error, path) from error
        offset = max((f.base_offset for f in files if f and f.extension == LOG_SUFFIX and not f.suffix), default=0)
        parameters = LoadParameters(recovery_point=offset, high_watermark=offset, cleaner_offset=0, is_rewritten=True)
        return self._open(path, tp, config, parameters, topic_id=topic_id)

    def _create(
        self, path: str, tp: TopicPartition, config: LogConfig, topic_id: bytes | None, start_offset: int
    ) -> PartitionLog:
        parameters = LoadParameters(log_start_offset=start_offset, had_clean_shutdown=True)
        return self._open(path, tp, config, parameters, topic_id=topic_id)

    def create_future_log(
        self, path: str, tp: TopicPartition, config: LogConfig, topic_id: bytes | None, log_start_offset: int
    ) -> PartitionLog:
        """Create an empty future log. Raises StorageFailure on I/O errors."""
        parameters = LoadParameters(log_start_offset=log_start_offset, had_clean_shutdown=True)
        return self._open(path, tp, config, parameters, topic_id=topic_id)

    def _open(
        self,
        path: str,
        tp: TopicPartition,
        config: LogConfig,
        parameters: LoadParameters,
        *,
        topic_id: bytes | None = None,
        progress: LoadProgress | None = None,
    ) -> PartitionLog:
        return PartitionLog.open(
            self._fs,
            self._clock,
            self._rng,
            path,
            tp,
            config,
            topic_id=topic_id,
            recovery_point=None if parameters.is_recovery_point_lost else parameters.recovery_point,
            log_start_offset=parameters.log_start_offset,
            high_watermark=parameters.high_watermark,
            cleaner_offset=parameters.cleaner_offset,
            clean=parameters.had_clean_shutdown,
            is_rewritten=parameters.is_rewritten,
            producer_id_expiration_ms=self.producer_id_expiration_ms,
            progress=progress,
        )
