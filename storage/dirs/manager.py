"""Loads, creates, deletes and closes a broker's logs across its log directories.

Startup requires distinct, unlocked directories with matching cluster and node IDs and unique directory IDs. Unusable
directories go offline, and at least one must remain. Unrecognized files and directories are never modified.

LogManager is a facade over `registry` (log locations and checkpoints), `loader` (opening and closing), `placement`
(directory selection), `creation`, `future_logs` (log directory moves), `renames` (deletion), `retained` (deleted
topics) and `reconciliation` (startup checks).

Unless stated otherwise, methods that modify the logs must be called on one thread, which in the broker is the event
loop thread. See Kafka's LogManager, KIP-112 and KIP-858.
"""

from __future__ import annotations

import logging
import os.path
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import ClassVar

from odradek.config.views import LogConfig
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.checkpoints.metadata_files import holds_log
from odradek.storage.dirs.creation import CreationResult, LogCreation, NewLog, PostponedRecovery
from odradek.storage.dirs.errors import InconsistentDirs, NoUsableDir
from odradek.storage.dirs.future_logs import FutureLogCreation, FutureLogManager, RetiredLog
from odradek.storage.dirs.loader import (
    CHECKPOINT_FILES,
    LogDirCloser,
    LogDirLoader,
    LogFactory,
    LogToLoad,
    is_loadable_partition_dir,
)
from odradek.storage.dirs.log_dir import DATA_LOGS, LogDir, OfflineLog
from odradek.storage.dirs.offset_checkpoint import OffsetCheckpoint
from odradek.storage.dirs.placement import LogDirSelector
from odradek.storage.dirs.reconciliation import (
    DirectoryIdLookup,
    IsAssignedReplica,
    LogReconciler,
    ensure_distinct_dirs,
    resolve_duplicate_logs,
    resolve_meta_properties,
)
from odradek.storage.dirs.registry import FutureLog, LogRegistry
from odradek.storage.dirs.renames import LogRenamer
from odradek.storage.env.clock import Clock, Rng, monotonic_ms
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import (
    CorruptCheckpoint,
    CorruptRecord,
    NoSpaceForRecovery,
    StorageError,
    StorageFailure,
)
from odradek.storage.log.deletion_queue import FileDeletionQueue, unlink_files
from odradek.storage.log.page_cache import PageCacheBudget
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.state import DEFAULT_PRODUCER_ID_EXPIRATION_MS
from odradek.storage.segment.names import (
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    RECOVERY_POINT_CHECKPOINT,
    partition_dir_name,
)
from odradek.storage.segment.open_files import OpenSegmentCache
from odradek.storage.stats import LoadProgress, StorageStats
from odradek.storage.types import TopicPartition

LogConfigProvider = Callable[[TopicPartition], LogConfig]

logger = logging.getLogger(__name__)


class LogManager:
    """Manages all logs of one broker.

    Args:
        dirs: The paths in `log.dirs`.
        producer_id_expiration_ms: Idle time after which producer state is removed.
        stats: Statistics shared by all logs; None creates new ones.
        page_cache: Limit on the written data kept in the page cache, shared by all logs; None uses the default.
        open_files: Open file cache shared by all logs; None uses the default.
    """

    __slots__ = (
        "_clock",
        "_dir_selector",
        "_fs",
        "_future_log_manager",
        "_log_factory",
        "_reconciler",
        "_registry",
        "_renamer",
        "_rng",
        "deleted_logs",
        "dirs",
        "file_deletion_queue",
        "future_logs",
        "loaders",
        "logs",
        "open_files",
        "page_cache",
        "retained_logs",
        "stats",
    )

    _log_factory_type: ClassVar[type[LogFactory]] = LogFactory

    def __init__(
        self,
        fs: FileSystem,
        clock: Clock,
        rng: Rng,
        dirs: Sequence[str],
        *,
        producer_id_expiration_ms: int = DEFAULT_PRODUCER_ID_EXPIRATION_MS,
        stats: StorageStats | None = None,
        page_cache: PageCacheBudget | None = None,
        open_files: OpenSegmentCache | None = None,
    ) -> None:
        self._fs = fs
        self._clock = clock
        self._rng = rng
        self.dirs = [LogDir(fs, normalize_path(path)) for path in dirs]
        self.stats = stats or StorageStats()
        self.page_cache = page_cache or PageCacheBudget()  # use only on the event loop thread
        self.open_files = OpenSegmentCache() if open_files is None else open_files
        self._log_factory = self._log_factory_type(fs, clock, rng, producer_id_expiration_ms=producer_id_expiration_ms)
        # Deleted segment files of all logs that are waiting to be unlinked. Use only on the event loop thread.
        self.file_deletion_queue = FileDeletionQueue()
        self._registry = LogRegistry(self.dirs, self._attach_shared_resources)
        self.logs: Mapping[TopicPartition, PartitionLog] = self._registry.logs  # current logs
        self.future_logs: Mapping[TopicPartition, FutureLog] = self._registry.future_logs
        self._renamer = LogRenamer(fs, clock, rng, self._registry)
        self.deleted_logs = self._renamer.deleted_logs
        self.retained_logs = self._renamer.retained_logs
        self._future_log_manager = FutureLogManager(fs, self._registry, self._log_factory, self._renamer)
        self._dir_selector = LogDirSelector(self._registry)
        self._reconciler = LogReconciler(self._registry, self._renamer, self._future_log_manager)
        self.loaders: list[LogDirLoader] = []  # set by begin_loading

    def _attach_shared_resources(self, log: PartitionLog) -> None:
        """Share the resources with a current log. They are not thread-safe, and executor threads use the other logs."""
        log.attach_shared_resources(
            stats=self.stats, deletions=self.file_deletion_queue, page_cache=self.page_cache, open_files=self.open_files
        )

    def set_producer_id_expiration_ms(self, expiration_ms: int) -> None:
        """Update producer.id.expiration.ms for existing logs and logs created later.

        Args:
            expiration_ms: Idle time after which a producer's state is removed.
        """
        self._log_factory.producer_id_expiration_ms = expiration_ms
        for log in [*self.logs.values(), *(future_log.log for future_log in self.future_logs.values())]:
            log.set_producer_id_expiration_ms(expiration_ms)

    # --- startup ---

    def open_dirs(self, node_id: int, new_cluster_id: str | None = None, *, is_cache: bool = False) -> str:
        """Create, lock and validate the log directories. On failure all locks are released.

        Args:
            node_id: ID of this broker, which must match `meta.properties`.
            new_cluster_id: Cluster ID to use if all directories are unformatted; None generates one.

        Returns:
            The cluster ID.

        Raises:
            InconsistentDirs: The directories conflict with each other or with `node_id`.
            DirLocked: Another process has locked a directory.
            NoUsableDir: No directory could be opened.
        """
        try:
            ensure_distinct_dirs(self._fs, self.dirs)
            failures = self._open_each()
            if len(failures) == len(self.dirs):
                reasons = "; ".join(str(failure) for _, failure in failures)
                raise NoUsableDir(f"log.dirs: {reasons}") from failures[0][1]
            for log_dir, failure in failures:
                log_dir.fail(failure)
            return resolve_meta_properties(
                self._fs,
                self._rng,
                list(self.online_dirs()),
                node_id=node_id,
                new_cluster_id=new_cluster_id,
                is_cache=is_cache,
            )
        except StorageError:
            self.release_locks()
            raise

    def _open_each(self) -> list[tuple[LogDir, StorageFailure]]:
        """Open every directory and return those that failed, with their errors."""
        failures = []
        for log_dir in self.dirs:
            try:
                log_dir.open()
            except StorageFailure as failure:
                failures.append((log_dir, failure))
            except CorruptCheckpoint as error:
                raise InconsistentDirs(str(error)) from error
        return failures

    def online_dirs(self) -> Iterator[LogDir]:
        """Iterate over the directories that have not failed.

        Returns:
            An iterator in the order of `log.dirs`.
        """
        return self._registry.online_dirs()

    # --- loading: see storage.dirs.loader ---

    def has_logs(self) -> bool:
        """Return whether any online directory contains a log. Blocks on disk I/O.

        Raises:
            OSError: A directory could not be listed.
        """
        return any(
            entry.is_dir
            and is_loadable_partition_dir(entry.name)
            and holds_log(self._fs, os.path.join(log_dir.path, entry.name))
            for log_dir in self.online_dirs()
            for entry in self._fs.list_dir(log_dir.path)
        )

    def load_all(self, config_for: LogConfigProvider) -> None:
        """Load all logs in the calling thread. An I/O error takes the affected directory offline.

        Raises:
            DuplicateLog: Two directories hold a log of the same partition.
            CorruptRecord: A log is corrupt and cannot be recovered.
        """
        for loader in self.begin_loading(config_for):
            loader.discover_logs()
            loader.replay_journal()
        self.resolve_duplicate_logs()
        for loader in self.loaders:
            loader.mark_in_use()
            loader.run_worker(loader.add_worker())
        self.finish_loading()

    def begin_loading(self, config_for: LogConfigProvider) -> list[LogDirLoader]:
        """Create the loaders for parallel loading.

        Returns:
            One loader per online directory. See `load_all` for the required call order.
        """

        def open_log(log_to_load: LogToLoad, loader: LogDirLoader, progress: LoadProgress) -> PartitionLog:
            parameters = loader.load_parameters(log_to_load.tp, is_future=log_to_load.is_future)
            return self._log_factory.load(log_to_load, config_for(log_to_load.tp), parameters, progress)

        self.loaders = [LogDirLoader(self._fs, log_dir, open_log) for log_dir in self.online_dirs()]
        return self.loaders

    def resolve_duplicate_logs(self) -> None:
        """Check the discovered logs for duplicates, and mark those that were never written to for deletion.

        Blocks on disk I/O if there are duplicates. An I/O error is stored in the loader's `failure`.

        Raises:
            DuplicateLog: Two directories hold a log of the same partition, both logs have been written to, and their
                topic IDs are equal or unknown.
        """
        resolve_duplicate_logs(self._fs, self.loaders)

    def finish_loading(self) -> None:
        """Register the loaded logs and take directories with I/O errors offline.

        If a checkpointed recovery point exceeds its log's end offset, the checkpoint is rewritten immediately, which
        blocks on disk I/O. Without that rewrite, recovery after a crash would treat new records below the stale
        recovery point as flushed.
        """
        for loader in self.loaders:
            for progress in loader.worker_progress:
                self.stats.record_load(progress)
            failure = loader.first_failure()
            if isinstance(failure, StorageFailure):
                self.handle_log_dir_failure(loader.log_dir, failure)
            elif failure is not None:
                raise failure
            elif not loader.is_stopped:
                self._register_loaded_logs(loader)
                self._delete_duplicate_logs(loader)
        for loader in self.loaders:
            kept, copies = self.retained_logs.claim(loader.log_dir, loader.paths_to_delete), loader.missing_logs.copies
            loader.missing_logs.copies = {
                key: others for key, paths in copies.items() if (others := [each for each in paths if each not in kept])
            }
            kept.update(*copies.values())
            self._resume_deletions(loader.log_dir, [path for path in loader.paths_to_delete if path not in kept])
        if any(loader.has_stale_recovery_points for loader in self.loaders):
            self._registry.write_to_online_dirs(partial(self.write_checkpoints, RECOVERY_POINT_CHECKPOINT))

    def _register_loaded_logs(self, loader: LogDirLoader) -> None:
        for log_to_load in loader.logs_to_load:
            if log_to_load.log is None:
                self._register_offline_log(log_to_load, loader)
                continue
            if loader.recovery_points.get(log_to_load.tp, 0) > log_to_load.log.log_end_offset:
                loader.has_stale_recovery_points = True
            if log_to_load.is_future:
                self._register_future_log(FutureLog(self._fs, log_to_load.log, loader.log_dir))
            else:
                self._register_current_log(log_to_load.tp, log_to_load.log, loader)
        loader.log_dir.mark_loaded(DATA_LOGS)
        loader.drop_log_references()

    def _delete_duplicate_logs(self, loader: LogDirLoader) -> None:
        """Rename unused duplicate logs now, because a new log may be created at the same path before the purge."""
        try:
            for duplicate in loader.duplicate_logs:
                self._renamer.delete_unloaded_log(duplicate.tp, duplicate.path, loader.log_dir, 0)
        except StorageFailure as failure:
            self.handle_log_dir_failure(loader.log_dir, failure)

    def _register_offline_log(self, log_to_load: LogToLoad, loader: LogDirLoader) -> None:
        tp, files = log_to_load.tp, (loader.recovery_points, loader.log_start_offsets, loader.high_watermarks)
        entries = {name: file[tp] for name, file in zip(CHECKPOINT_FILES, files, strict=False) if tp in file}
        error = log_to_load.corruption
        needed = error.needed_bytes if isinstance(error, NoSpaceForRecovery) and not log_to_load.is_future else None
        loader.log_dir.offline_logs[tp] = OfflineLog(
            log_to_load.path, str(error), entries, needed, log_to_load.topic_id, log_to_load.is_unused
        )

    def is_recovery_postponed(self, tp: TopicPartition) -> bool:
        """Return whether a log waits for disk space to be recovered."""
        return any((log := log_dir.offline_logs.get(tp)) and log.needed_bytes is not None for log_dir in self.dirs)

    def has_offline_log(self, tp: TopicPartition) -> bool:
        """Return whether a partition has a log on disk that is damaged, waits for space or is an unused duplicate."""
        return any(tp in log_dir.offline_logs for log_dir in self.dirs)

    def plan_recovery(self, tp: TopicPartition) -> list[PostponedRecovery]:
        """Plan another attempt to load a partition's log from each directory in which it waits for disk space."""
        return [
            PostponedRecovery(loader, tp, log.path, log.needed_bytes)
            for loader in self.loaders
            if (log := loader.log_dir.offline_logs.get(tp)) is not None and log.needed_bytes is not None
        ]

    def finish_recovery(self, recovery: PostponedRecovery, loaded: LogToLoad) -> None:
        """Register a recovered log, or record why it stays offline.

        Args:
            recovery: A result of `plan_recovery`.
            loaded: The result of its `run`. The caller must handle `loaded.failure`.
        """
        log_dir = recovery.loader.log_dir
        if loaded.corruption is not None:
            self._register_offline_log(loaded, recovery.loader)
        elif loaded.log is not None and not log_dir.is_online:
            loaded.log.close_without_flush()
        elif loaded.log is not None:
            self._register_current_log(loaded.tp, loaded.log, recovery.loader)
            del log_dir.offline_logs[loaded.tp]

    def _resume_deletions(self, log_dir: LogDir, paths: Sequence[str]) -> None:
        """Schedule deletions interrupted by the last shutdown, unless a directory is offline.

        A crash during a log directory move can leave the old log renamed to `-delete` while its replacement is in the
        offline directory. The old log may then be the only readable copy.
        """
        if paths and any(not other.is_online for other in self.dirs):
            logger.warning("postponing pending log deletions while a log directory is offline count=%d", len(paths))
            return
        for path in paths:
            self.deleted_logs.schedule(monotonic_ms(self._clock), log_dir, path)

    def reconcile_deleted_logs(self, topic_names: Mapping[bytes | None, str]) -> None:
        """Resume the deletion of the `-delete` directories that have records, except the copies of unavailable logs.

        Must be called after the current and future logs have been reconciled.

        Args:
            topic_names: The topics in the metadata, by topic ID.
        """
        for loader in self.loaders:
            obsolete = []
            for (topic_id, index), paths in loader.missing_logs.copies.items():
                if topic_id not in topic_names or (tp := TopicPartition(topic_names[topic_id], index)) in self.logs:
                    obsolete += paths
                else:
                    self._keep_copies(tp, paths)
            self._resume_deletions(loader.log_dir, obsolete)

    def _keep_copies(self, tp: TopicPartition, paths: Sequence[str]) -> None:
        target = partition_dir_name(tp)
        for log_dir in self.dirs:
            if (log := log_dir.offline_logs.get(tp)) is not None and log.needed_bytes is None:
                target = os.path.join(log_dir.path, partition_dir_name(tp))
                # The copy may end earlier, and repair fills a log that has segments only up to the recovery point.
                offsets = dict(log.checkpoints)
                offsets[RECOVERY_POINT_CHECKPOINT] = max(
                    offsets.get(name, 0) for name in (RECOVERY_POINT_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT)
                )
                log_dir.offline_logs[tp] = log._replace(checkpoints=offsets)
        for path in paths:
            logger.error(
                "keeping an earlier copy of an unavailable log; if the log is lost, stop the broker, move the copy to "
                "the target and run `odradek repair --execute`; later records are lost, and their offsets are reused "
                "unless repair lists them partition=%s copy=%s target=%s",
                tp,
                path,
                os.path.join(os.path.dirname(path), target),
            )

    def _register_current_log(self, tp: TopicPartition, log: PartitionLog, loader: LogDirLoader) -> None:
        self.stats.record_damage(log.stats)
        if tp in self.logs:
            self._registry.conflicting_logs.append((tp, loader.log_dir, log))
            return
        self._registry.add(tp, log, loader.log_dir)
        journal = loader.log_dir.first_flushes
        needs_entry = tp in journal.offsets or loader.missing_logs.has_leftover(tp)
        if needs_entry and journal.topic_ids.get(tp) != log.topic_id:  # Kafka may have created the log
            with suppress(OSError):  # as after a flush
                journal.append(tp, log.recovery_point, log.topic_id)
        # A checkpoint beyond the end of a truncated log would mark newly appended records as clean.
        if (offset := loader.cleaner_offsets.get(tp)) is not None and offset <= log.log_end_offset:
            self._registry.cleaner_offsets[tp] = offset

    def _register_future_log(self, future_log: FutureLog) -> None:
        if future_log.tp in self.future_logs:
            self._registry.conflicting_future_logs.append(future_log)
        else:
            self._registry.future_logs[future_log.tp] = future_log

    def resolve_topic_id_conflicts(self, is_assigned_replica: IsAssignedReplica) -> None:
        """Choose between logs of one partition with different topic IDs, and mark the others as stray.

        Args:
            is_assigned_replica: Returns whether the metadata assigns a partition with that topic ID to this broker.
        """
        self._reconciler.resolve_topic_id_conflicts(is_assigned_replica)

    def unload_unused_duplicates(self, get_directory_id: DirectoryIdLookup) -> None:
        """Unload each empty log whose partition may have records in another directory. Blocks on renames.

        Args:
            get_directory_id: Returns the directory ID that the metadata assigns to a partition.
        """
        self._reconciler.unload_unused_duplicates(get_directory_id)

    def reconcile_offline_logs(self, is_assigned_replica: IsAssignedReplica) -> None:
        """Mark the logs of deleted topics as stray if they are not loaded. Blocks on renames.

        Args:
            is_assigned_replica: Returns whether the metadata assigns a partition with that topic ID to this broker.
        """
        for log_dir in self.dirs:
            for tp, log in list(log_dir.offline_logs.items()):
                if not is_assigned_replica(tp, log.topic_id):
                    del log_dir.offline_logs[tp]
                    self._renamer.mark_unloaded_log_stray(tp, log.path, log_dir, log.topic_id)

    def reconcile_future_logs(
        self, is_assigned_replica: IsAssignedReplica, get_directory_id: DirectoryIdLookup
    ) -> None:
        """Keep, promote or mark as stray each future log found at startup. Blocks on renames.

        Must be called after the current logs have been reconciled.

        Args:
            is_assigned_replica: Returns whether the metadata assigns a partition with that topic ID to this broker.
            get_directory_id: Returns the directory ID that the metadata assigns to a partition, or None.
        """
        self._reconciler.reconcile_future_logs(is_assigned_replica, get_directory_id)

    # --- create and delete ---

    def set_preferred_dir(self, tp: TopicPartition, path: str) -> None:
        """Set the directory in which the partition's log will be created, replacing any earlier preference.

        Args:
            tp: The partition, which need not exist yet.
            path: A path from `log.dirs`.
        """
        self._dir_selector.set_preferred_dir(tp, path)

    @property
    def preferred_dirs(self) -> Mapping[TopicPartition, str]:
        """Preferred directory paths of logs that do not exist yet."""
        return self._dir_selector.preferred_dirs

    @property
    def cordoned_paths(self) -> frozenset[str]:
        """Paths of the directories that accept no new logs (cordoned.log.dirs). Dynamically reconfigurable."""
        return self._dir_selector.cordoned_paths

    @cordoned_paths.setter
    def cordoned_paths(self, paths: frozenset[str]) -> None:
        self._dir_selector.cordoned_paths = paths

    def ensure_safe_to_recreate(self, tp: TopicPartition, directory_id: bytes, topic_id: bytes | None = None) -> None:
        """Verify that creating an empty log for an existing partition would not hide its data.

        Args:
            tp: The partition whose log is missing.
            directory_id: The directory that the metadata assigns to it.
            topic_id: The topic ID, or None if unknown.

        Raises:
            StorageFailure: The data may be in a future or `-delete` log, or an offline or unconfigured directory. Or
                the log had records and its directory was removed; an empty one then marks the log as damaged.
            OSError: That directory could not be created.
        """
        if self.retained_logs.find(topic_id, tp.partition) is not None:
            return  # the creation completes an undeletion
        # The assigned directory comes first, even if another one is offline, or the next checkpoint would drop the
        # log's offsets. After a move, the source may list the log too, with an older offset.
        for loader in self.loaders:
            if loader.log_dir.directory_id == directory_id:
                self._ensure_not_lost(tp, topic_id, loader)
        self._dir_selector.ensure_safe_to_recreate(tp, directory_id)
        for loader in self.loaders:
            self._ensure_not_lost(tp, topic_id, loader)
        if any((topic_id, tp.partition) in loader.missing_logs.copies for loader in self.loaders):
            raise StorageFailure(f"only a `-delete` directory exists for {tp}")

    def _ensure_not_lost(self, tp: TopicPartition, topic_id: bytes | None, loader: LogDirLoader) -> None:
        if not loader.log_dir.is_online or not loader.missing_logs.includes(tp, topic_id):
            return
        if tp in self.future_logs or self.has_offline_log(tp):
            return
        for other in self.loaders:
            other.missing_logs.remove(tp)
        missing = LogToLoad(os.path.join(loader.log_dir.path, partition_dir_name(tp)), tp, is_future=False)
        missing.corruption = CorruptRecord(f"the partition directory is missing: path={missing.path}")
        self._register_offline_log(missing, loader)
        self._fs.make_dirs(missing.path)
        raise StorageFailure(str(missing.corruption))

    def create(
        self, tp: TopicPartition, topic_id: bytes | None, config: LogConfig, *, directory_id: bytes = ZERO_UUID
    ) -> PartitionLog:
        """Create a partition's log in the calling thread. A directory that fails is taken offline.

        Args:
            tp: The partition, which must not have a log yet.
            topic_id: The topic ID, or None if unknown.
            directory_id: The directory assigned by the metadata, or the zero UUID if there is none.

        Returns:
            The new log.

        Raises:
            StorageFailure: The log could not be created in any eligible directory.
            InconsistentTopicId: The partition directory belongs to another topic.
        """
        result = self.plan_creation([NewLog(tp, topic_id, config, directory_id)]).run()
        for log_dir, failure in result.dir_failures.items():
            self.handle_log_dir_failure(log_dir, failure)
        if errors := self.finish_creation(result):
            raise errors[tp]
        return self.logs[tp]

    def plan_creation(self, new_logs: Sequence[NewLog]) -> LogCreation:
        """Plan the creation of logs. Run the plan in any thread, and pass its result to `finish_creation`.

        Args:
            new_logs: Their partitions must not get a log in any other way until then.
        """
        assert not any(new_log.tp in self.logs for new_log in new_logs)
        return LogCreation(
            self._fs,
            self._log_factory,
            [self._place(new_log) for new_log in new_logs],
            log_counts=self._registry.log_counts() if len(self.dirs) > 1 else Counter(),
            has_log=lambda tp: tp in self.future_logs or tp in self.logs,
            deleted_logs=self.deleted_logs,
        )

    def _place(self, new_log: NewLog) -> tuple[NewLog, Sequence[LogDir]]:
        if (retained := self.retained_logs.find(new_log.topic_id, new_log.tp.partition)) is not None:
            return new_log._replace(retained_path=retained.path), [retained.log_dir]
        return new_log, self._dir_selector.eligible_dirs(new_log.tp, new_log.directory_id)

    def finish_creation(self, result: CreationResult) -> dict[TopicPartition, StorageError]:
        """Register the created logs and clear their preferred directories.

        Args:
            result: The result of `LogCreation.run`.

        Returns:
            The error of each partition that has no log, including those whose directory has failed in the meantime.
        """
        errors = dict(result.errors)
        for tp, (log, log_dir) in result.logs.items():
            if log_dir.is_online:
                self._registry.add(tp, log, log_dir)
                self._dir_selector.preferred_dirs.pop(tp, None)
                if log.topic_id is not None and self.retained_logs.find(log.topic_id, tp.partition) is not None:
                    self.retained_logs.remove(log.topic_id, tp.partition)
                    self.set_cleaner_checkpoint(tp, 0)  # without an entry, startup takes compaction's gaps for damage
            else:
                log.close_without_flush()
                errors[tp] = StorageFailure(f"log directory {log_dir.path} went offline", log_dir.path)
        return errors

    def log_sizes(self) -> Iterator[tuple[str, int]]:
        """Yield (log directory, size in bytes) for each current and future log; tolerates concurrent changes."""
        return self._registry.log_sizes()

    def dir_for_partition(self, tp: TopicPartition) -> LogDir | None:
        """Return the directory that holds a partition's current log, or None if it has no online log.

        Args:
            tp: The partition. Its future log, if any, is ignored.
        """
        return self._registry.dir_by_partition.get(tp)

    def delete(self, tp: TopicPartition, *, delay_ms: int = 0) -> None:
        """Close a partition's current and future logs, rename them to `-delete` and schedule their deletion.

        The rename becomes durable with the next purge of `deleted_logs`. If power fails before then, startup finds
        the log under its old name and deletes it again. In-flight reads keep their files open and can complete.

        Args:
            delay_ms: Delay before the files are unlinked.

        Raises:
            StorageFailure: A rename failed.
        """
        removed = self._registry.pop(tp)
        try:
            if removed is not None:
                self._renamer.delete(*removed, delay_ms)
            for log_dir in self.online_dirs():
                if tp in log_dir.offline_logs:
                    self._renamer.delete_unloaded_log(tp, log_dir.offline_logs.pop(tp).path, log_dir, delay_ms)
        finally:
            self.drop_future_log(tp, delay_ms=delay_ms)

    def release_retained_logs(self, topic_id: bytes) -> None:
        """Schedule the immediate deletion of a topic's retained logs, if it has any."""
        self.retained_logs.topic_ids.discard(topic_id)
        for log in self.retained_logs.by_topic.pop(topic_id, {}).values():
            self.deleted_logs.schedule(0, log.log_dir, log.path)

    def mark_stray(self, tp: TopicPartition) -> None:
        """Close a log that is not in the metadata and rename it to `-stray`, keeping its files.

        Args:
            tp: The partition. Nothing happens if it has no current log.
        """
        removed = self._registry.pop(tp)
        if removed is not None:
            self._renamer.mark_stray(*removed)

    # --- log directory moves: see storage.dirs.future_logs ---

    def plan_future_log(self, tp: TopicPartition, log_dir: LogDir, config: LogConfig) -> FutureLogCreation:
        """Plan an empty future log at the current log's start offset.

        Its directory entry becomes durable with the next `LogDir.sync` or its first flush.

        Args:
            tp: The partition to move, which must not have a future log.

        Returns:
            A plan to run in any thread. Pass its result to `finish_future_log`.

        Raises:
            LogClosed: The partition has no current log, or it is already in `log_dir`.
            StorageFailure: A disk is stalled or full.
        """
        return self._future_log_manager.plan_creation(tp, log_dir, config)

    def finish_future_log(self, creation: FutureLogCreation, log: PartitionLog) -> FutureLog:
        """Register the future log that a plan has created, and clear the partition's preferred directory.

        Raises:
            LogClosed: The current log has been deleted or has gone offline in the meantime.
            StorageFailure: The destination has failed in the meantime.
        """
        future_log = self._future_log_manager.finish_creation(creation, log)
        self._dir_selector.preferred_dirs.pop(log.tp, None)
        return future_log

    def drop_future_log(self, tp: TopicPartition, *, delay_ms: int = 0) -> None:
        """Rename the partition's future log, if any, to `-delete` and unlink it after `delay_ms`.

        Args:
            delay_ms: Delay before the files are unlinked.

        Raises:
            StorageFailure: The rename failed.
        """
        self._future_log_manager.drop_future_log(tp, delay_ms=delay_ms)

    def retire_current_log(self, tp: TopicPartition) -> RetiredLog:
        """Rename the partition's current log to `-delete` while it continues to serve reads.

        Args:
            tp: The partition whose future log is about to replace its current log. Appends must be paused.

        Returns:
            A handle to pass to `promote_future_log` or `restore_retired_log`.

        Raises:
            StorageFailure: The rename failed.
        """
        return self._future_log_manager.retire_current_log(tp)

    def restore_retired_log(self, tp: TopicPartition, retired: RetiredLog) -> None:
        """Undo `retire_current_log` by renaming the log back to the partition's name.

        Args:
            tp: The partition whose future log could not be promoted.
            retired: The result of `retire_current_log`.

        Raises:
            StorageFailure: The rename failed.
        """
        self._future_log_manager.restore_retired_log(tp, retired)

    def promote_future_log(self, tp: TopicPartition, retired: RetiredLog) -> PartitionLog:
        """Close the retired log and replace it with the partition's future log.

        Args:
            tp: The partition, whose future log must be complete and flushed.
            retired: The result of `retire_current_log`. That log is unlinked after file.delete.delay.ms.

        Returns:
            The new current log.

        Raises:
            StorageFailure: The future log's directory has failed.
        """
        return self._future_log_manager.promote_future_log(tp, retired)

    def list_deleted_paths(self, log_dir: LogDir) -> list[str]:
        """Return the logs and segment files in a directory that wait for their deletion delay."""
        return self.deleted_logs.list_paths(log_dir) + self.file_deletion_queue.list_paths(log_dir.path)

    def take_due_deletions(self, now_ms: int) -> list[tuple[LogDir, Callable[[], None]]]:
        """Dequeue the deleted segment files whose delay has expired. Call on the event loop thread.

        Args:
            now_ms: Monotonic time.

        Returns:
            For each affected online directory, a function that unlinks its files. It may run in any thread and raises
            StorageFailure on error.
        """
        paths_by_dir: dict[str, tuple[LogDir, list[str]]] = {}
        for path in self.file_deletion_queue.pop_due(now_ms):
            log_dir = self.dir_for_path(path)
            if log_dir is not None and log_dir.is_online:
                paths_by_dir.setdefault(log_dir.path, (log_dir, []))[1].append(path)
        return [(log_dir, partial(unlink_files, self._fs, paths)) for log_dir, paths in paths_by_dir.values()]

    # --- checkpoints ---

    def plan_checkpoint(self, log_dir: LogDir, name: str) -> OffsetCheckpoint:
        """Return a write of the offset checkpoint file `name` that can run in another thread."""
        return OffsetCheckpoint(self._registry, log_dir, name)

    def write_checkpoints(self, *names: str) -> None:
        """Write offset checkpoint files of all online directories in the calling thread.

        Raises:
            StorageFailure: The first failure, after the other directories have been written. The caller must take its
                directory offline.
        """
        failures = []
        for log_dir in self.online_dirs():
            try:
                for name in names:
                    checkpoint = self.plan_checkpoint(log_dir, name)
                    list(checkpoint.read_offsets())
                    if checkpoint.write():
                        checkpoint.complete()
            except StorageFailure as failure:
                failures.append(failure)
        if failures:
            raise failures[0]

    def cleaner_checkpoint(self, tp: TopicPartition) -> int | None:
        """Return a log's first dirty offset, or None if it was never cleaned."""
        return self._registry.cleaner_offsets.get(tp)

    def set_cleaner_checkpoint(self, tp: TopicPartition, offset: int) -> None:
        """Set a log's first dirty offset in memory; the next cleaner checkpoint persists it.

        Args:
            tp: The log's partition. Nothing happens if it has no current log.
            offset: The offset below which the log has been compacted.
        """
        if tp in self.logs:
            self._registry.cleaner_offsets[tp] = offset

    # --- failure and shutdown ---

    def handle_log_dir_failure(self, log_dir: LogDir, failure: StorageFailure) -> list[TopicPartition]:
        """Take a directory offline because of `failure` and close its logs.

        Args:
            log_dir: The directory. It may already be offline.
            failure: The cause, which is logged if it is the directory's first failure.

        Returns:
            The partitions whose current log was in the directory.
        """
        return self._registry.handle_log_dir_failure(log_dir, failure)

    def dir_for_path(self, path: str | None) -> LogDir | None:
        """Return the log directory that contains `path`, or None if there is none.

        Args:
            path: An absolute path, typically `StorageFailure.path`. None matches no directory.
        """
        return self._registry.dir_for_path(path)

    def close(self, *, clean: bool = True, broker_epoch: int = -1) -> None:
        """Close all logs in the calling thread and release the directory locks.

        Args:
            clean: If False, nothing is written and the next startup runs recovery.
            broker_epoch: Epoch for the clean shutdown file, or -1 if unknown.
        """
        if not clean:
            for log in [*self.logs.values(), *(future_log.log for future_log in self.future_logs.values())]:
                log.close_without_flush()
            self.release_locks()
            return
        for closer in self.begin_closing():
            closer.run_worker()
            try:
                self.plan_final_checkpoints(closer, broker_epoch=broker_epoch)()
            except StorageFailure as failure:
                self.handle_log_dir_failure(closer.log_dir, failure)

    def begin_closing(self) -> list[LogDirCloser]:
        """Return one closer per online directory. Run them in any threads, then `plan_final_checkpoints`."""
        self.open_files.disable_eviction()
        self.page_cache.close()
        for log_dir in self.dirs:
            if not log_dir.is_online:
                log_dir.release()
        return [
            LogDirCloser(log_dir, self._registry.all_logs_in(log_dir), self._close_log)
            for log_dir in self.online_dirs()
        ]

    def _close_log(self, log: PartitionLog) -> None:
        log.close()

    def plan_final_checkpoints(self, closer: LogDirCloser, *, broker_epoch: int = -1) -> Callable[[], None]:
        """Plan the last step of closing a directory: its checkpoints, its clean shutdown file and releasing its lock.

        Args:
            closer: The finished closer of the directory.
            broker_epoch: Epoch for the clean shutdown file, or -1 if unknown.

        Returns:
            A blocking function that may run in any thread. If it raises StorageFailure, which it does if the closer has
            failed, the caller must take the directory offline. That also releases the lock.
        """
        names = RECOVERY_POINT_CHECKPOINT, LOG_START_CHECKPOINT, HIGH_WATERMARK_CHECKPOINT
        checkpoints = [self.plan_checkpoint(closer.log_dir, name) for name in names]
        for checkpoint in checkpoints:
            list(checkpoint.read_offsets())

        def run() -> None:
            if closer.failure is not None:
                raise closer.failure
            for checkpoint in checkpoints:
                checkpoint.write()
            closer.log_dir.mark_clean_shutdown(broker_epoch)
            closer.log_dir.release()

        return run

    def release_locks(self) -> None:
        """Unlock all log directories. No log may be open."""
        for log_dir in self.dirs:
            log_dir.release()

    def __repr__(self) -> str:
        return f"LogManager({self.dirs}, logs={len(self.logs)}, futures={len(self.future_logs)})"


def normalize_path(path: str) -> str:
    """Return the absolute path without a trailing slash, as used for comparison and display.

    Args:
        path: A configured directory, absolute or relative to the working directory. Symlinks are not resolved.
    """
    return os.path.abspath(path)
