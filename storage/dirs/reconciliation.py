"""Validates the log directories at startup and reconciles their logs with the cluster metadata.

The IDs in `meta.properties` and duplicate logs are checked before any log is opened. Topic ID conflicts and future logs
are resolved once the metadata provides the topics and directory assignments. See KAFKA-16234 and KIP-858.
"""

from __future__ import annotations

import logging
import os.path
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from odradek.protocol.uuids import format_uuid, random_uuid
from odradek.storage.checkpoints.first_flushes import was_never_written
from odradek.storage.checkpoints.metadata_files import is_same_topic_id, read_meta_properties, read_partition_metadata
from odradek.storage.dirs.errors import DuplicateLog, InconsistentDirs
from odradek.storage.dirs.future_logs import FutureLogManager
from odradek.storage.dirs.loader import LogDirLoader, LogToLoad, to_storage_failure
from odradek.storage.dirs.log_dir import LogDir, OfflineLog
from odradek.storage.dirs.placement import is_valid_directory_id
from odradek.storage.dirs.registry import FutureLog, LogRegistry
from odradek.storage.dirs.renames import LogRenamer
from odradek.storage.env.clock import Rng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint, StorageFailure
from odradek.storage.segment.names import (
    CLUSTER_METADATA_TOPIC,
    FUTURE_DIR_SUFFIX,
    META_PROPERTIES,
    QUORUM_STATE,
)
from odradek.storage.types import TopicPartition

IsAssignedReplica = Callable[[TopicPartition, bytes | None], bool]
"""Returns whether a partition with this topic ID is assigned to this broker. A None ID matches any topic ID."""

DirectoryIdLookup = Callable[[TopicPartition], bytes | None]
"""Returns the directory ID that the metadata assigns to a partition, or None."""

logger = logging.getLogger(__name__)


def ensure_distinct_dirs(fs: FileSystem, dirs: Sequence[LogDir]) -> None:
    """Raise InconsistentDirs if two configured paths resolve to the same directory."""
    seen: dict[str, str] = {}
    for log_dir in dirs:
        try:
            canonical = fs.realpath(log_dir.path)
        except OSError:  # opening the directory reports it
            continue
        if canonical in seen:
            raise InconsistentDirs(f"log directory {log_dir.path} is listed twice in log.dirs")
        seen[canonical] = log_dir.path


def ensure_formatted(fs: FileSystem, paths: Iterable[str]) -> None:
    """Raise InconsistentDirs if a directory is missing or unformatted. Creates no files. Blocks on disk I/O."""
    unformatted = []
    for path in dict.fromkeys(paths):
        with suppress(OSError, CorruptCheckpoint):  # opening the directory reports it
            if read_meta_properties(fs, path) is None:
                unformatted.append(path)
    if unformatted:
        raise InconsistentDirs(
            f"no {META_PROPERTIES} in {', '.join(unformatted)}, and odradek.log.dir.auto.format is false; nothing was "
            "changed. Check that all volumes are mounted. If the data is lost, restore a backup. Only a directory that "
            "is meant to start empty needs `odradek storage format --config FILE --ignore-formatted`, as the broker's "
            "user"
        )


def resolve_meta_properties(
    fs: FileSystem,
    rng: Rng,
    dirs: Sequence[LogDir],
    *,
    node_id: int,
    new_cluster_id: str | None,
    is_cache: bool = False,
) -> str:
    """Validate the directories' `meta.properties` and assign missing IDs in memory. Blocks on disk I/O.

    Args:
        dirs: The directories, whose `meta.properties` have been read.
        new_cluster_id: The ID to use if all directories are unformatted, or None for a random one.

    Returns:
        The cluster ID.

    Raises:
        InconsistentDirs: A cluster or node ID does not match, a directory ID is reserved or duplicated, or a
            directory is a cluster's cache although `is_cache` is false.
    """
    cluster_id = None
    directory_ids = set()
    for log_dir in dirs:
        if log_dir.is_cluster_cache and not is_cache:
            raise InconsistentDirs(
                f"log directory {log_dir.path} is the cache of a cluster, not its data; set "
                "odradek.cluster.postgres.url, or set log.dirs to another directory"
            )
        properties = log_dir.properties
        if properties is None:
            _ensure_safe_to_format(fs, log_dir)
            continue
        cluster_id = cluster_id or properties.cluster_id
        if properties.cluster_id != cluster_id:
            raise InconsistentDirs(
                f"log directory {log_dir.path} belongs to cluster {properties.cluster_id}, expected {cluster_id}"
            )
        if properties.node_id != node_id:
            raise InconsistentDirs(
                f"log directory {log_dir.path} belongs to node.id {properties.node_id}, expected {node_id}"
            )
        if properties.directory_id is not None and not is_valid_directory_id(properties.directory_id):
            # The metadata uses reserved IDs for unassigned and lost directories.
            raise InconsistentDirs(f"log directory {log_dir.path} has a reserved directory.id")
        if properties.directory_id is not None and properties.directory_id in directory_ids:
            raise InconsistentDirs(f"log directory {log_dir.path} has a duplicate directory.id")
        directory_ids.add(properties.directory_id)
    cluster_id = cluster_id or new_cluster_id or format_uuid(random_uuid(rng.random_bytes))
    for log_dir in dirs:
        log_dir.init_meta_properties(cluster_id, node_id, rng)
    return cluster_id


def _ensure_safe_to_format(fs: FileSystem, log_dir: LogDir) -> None:
    """Raise InconsistentDirs if a directory without `meta.properties` holds a cluster's metadata log.

    Formatting the directory could give that existing cluster a new cluster ID.
    """
    if fs.exists(os.path.join(log_dir.path, f"{CLUSTER_METADATA_TOPIC}-0", QUORUM_STATE)):
        raise InconsistentDirs(
            f"log directory {log_dir.path} holds the metadata of a cluster, but its {META_PROPERTIES} is missing "
            "or empty; restore it"
        )


def resolve_duplicate_logs(fs: FileSystem, loaders: Iterable[LogDirLoader]) -> None:
    """Handle partitions that have more than one current log or more than one future log.

    - Logs with different topic IDs are all loaded. They occur if a topic was recreated while a directory was offline.
    - Future logs in different directories are all loaded. They occur if a move began while a directory with an earlier
      future log was unmounted. `LogReconciler.reconcile_future_logs` keeps at most one.
    - A duplicate that was never written to is marked for deletion. It occurs if a directory failed while the log was
      being created, and the log was then created in another directory.
    - A log that cannot be read fails its loader. It may have records, so an unused duplicate does not replace it.

    Raises:
        DuplicateLog: Any other duplicate exists.
    """
    groups: dict[tuple[TopicPartition, bool], list[tuple[LogDirLoader, LogToLoad]]] = {}
    for loader in loaders:
        for log in loader.logs_to_load if loader.failure is None else ():
            groups.setdefault((log.tp, log.is_future), []).append((loader, log))
    for group in groups.values():
        if len(group) > 1:
            _resolve_duplicates([_read_duplicate(fs, loader, log) for loader, log in group])


class _Duplicate(NamedTuple):
    loader: LogDirLoader
    log: LogToLoad
    topic_id: bytes | None
    is_unused: bool


def _may_be_same_topic(first_id: bytes | None, second_id: bytes | None) -> bool:
    return first_id is None or second_id is None or is_same_topic_id(first_id, second_id)


def _read_duplicate(fs: FileSystem, loader: LogDirLoader, log: LogToLoad) -> _Duplicate:
    topic_id: bytes | None = None
    is_unused = False
    try:
        with suppress(CorruptCheckpoint):  # opening the log reports it
            topic_id = read_partition_metadata(fs, log.path)
        is_unused = was_never_written(fs, log.path) and log.tp not in loader.log_dir.journal_replay.postponed
    except OSError as error:
        loader.failure = to_storage_failure("load", error, log.path)
        loader.stop()
    return _Duplicate(loader, log, topic_id, is_unused)


def _resolve_duplicates(duplicates: Sequence[_Duplicate]) -> None:
    """Keep at most one log per topic ID, preferring those that were written to."""
    kept: list[_Duplicate] = []
    for duplicate in sorted(duplicates, key=lambda entry: entry.is_unused):
        rivals = [other for other in kept if _may_be_same_topic(other.topic_id, duplicate.topic_id)]
        if not rivals:
            kept.append(duplicate)
        elif duplicate.is_unused:
            duplicate.loader.discard_duplicate(duplicate.log)
        else:
            for other in rivals:
                is_other_move = duplicate.log.is_future and other.loader is not duplicate.loader
                if not is_other_move and other.loader.failure is None and duplicate.loader.failure is None:
                    raise DuplicateLog(duplicate.log.tp, other.log.path, duplicate.log.path)
            kept.append(duplicate)


class LogReconciler:
    """Reconciles the logs found at startup with the metadata, renaming obsolete ones to `-stray`."""

    __slots__ = ("_future_log_manager", "_registry", "_renamer")

    def __init__(self, registry: LogRegistry, renamer: LogRenamer, future_log_manager: FutureLogManager) -> None:
        self._registry = registry
        self._renamer = renamer
        self._future_log_manager = future_log_manager

    def unload_unused_duplicates(self, get_directory_id: DirectoryIdLookup) -> None:
        """Unload each empty log whose partition may have records elsewhere. Blocks on renames.

        Such a log may remain from an abandoned creation. Serving it would hide the records and reuse their offsets.

        - If the assigned directory holds the complete copy of the same topic's move, the empty log is marked as stray.
        - If the assigned directory may be one of the offline ones, the empty log stays offline.
        """
        registry = self._registry
        online_ids = [log_dir.directory_id for log_dir in registry.online_dirs()]

        def has_complete_copy(tp: TopicPartition, topic_id: bytes | None) -> bool:
            return any(
                copy.log.log_end_offset
                and copy.log_dir.directory_id == get_directory_id(tp)
                and _may_be_same_topic(topic_id, copy.log.topic_id)
                for copy in (registry.future_logs.get(tp), *registry.conflicting_future_logs)
                if copy is not None and copy.tp == tp
            )

        def is_assigned_to_offline_dir(tp: TopicPartition) -> bool:
            assigned_id = get_directory_id(tp) if len(online_ids) < len(registry.dirs) else None
            return assigned_id is not None and is_valid_directory_id(assigned_id) and assigned_id not in online_ids

        current_logs = [(tp, registry.dir_by_partition[tp], log) for tp, log in registry.logs.items()]
        for tp, log_dir, log in [*current_logs, *registry.conflicting_logs]:
            if not log.log_end_offset and (has_complete_copy(tp, log.topic_id) or is_assigned_to_offline_dir(tp)):
                if registry.logs.get(tp) is log:
                    registry.pop(tp)
                else:
                    registry.conflicting_logs.remove((tp, log_dir, log))
                log.close_without_flush()
                log_dir.offline_logs[tp] = OfflineLog(log.path, "", {}, None, log.topic_id, is_unused=True)
        for log_dir in registry.dirs:
            for tp, offline_log in list(log_dir.offline_logs.items()):
                if offline_log.is_unused and has_complete_copy(tp, offline_log.topic_id):
                    del log_dir.offline_logs[tp]
                    self._renamer.mark_unloaded_log_stray(tp, offline_log.path, log_dir)
                elif offline_log.is_unused and is_assigned_to_offline_dir(tp):
                    reason = f"{offline_log.path} is empty, and {tp} is assigned to an unavailable directory"
                    logger.error("unused duplicate log is not served partition=%s reason=%s", tp, reason)
                    log_dir.offline_logs[tp] = offline_log._replace(reason=reason, needed_bytes=None)

    def resolve_topic_id_conflicts(self, is_assigned_replica: IsAssignedReplica) -> None:
        """Resolve partitions that have several logs with different topic IDs.

        The log whose topic ID matches the metadata is kept, and the others are marked as stray.
        """
        registry = self._registry
        conflicts, registry.conflicting_logs = registry.conflicting_logs, []
        for tp, log_dir, log in conflicts:
            registered = registry.logs.get(tp)
            if registered is None or is_assigned_replica(tp, log.topic_id):
                removed = registry.pop(tp)  # also drops the cleaner checkpoint
                registry.add(tp, log, log_dir)
                if removed is None:
                    continue
                log, log_dir = removed
            self._renamer.mark_stray(log, log_dir)

    def reconcile_future_logs(
        self, is_assigned_replica: IsAssignedReplica, get_directory_id: DirectoryIdLookup
    ) -> None:
        """Resolve the future logs left by interrupted log directory moves.

        The first matching rule applies to each future log:

        - The topic was deleted or recreated, or the current log is in the same directory: mark the future log as stray.
        - It has neither a topic ID nor records, and no current log exists: mark it as stray. A power failure has lost
          the ID before the copy began, so it may belong to a deleted topic.
        - It has records but no topic ID, and a current log exists: mark it as stray. The ID is durable before the first
          record is copied, so it was damaged later, and the records may be those of a deleted topic.
        - The partition has several future logs, and this one is not in the assigned directory: mark it as stray.
        - A current log exists: keep the future log, so that the move resumes.
        - The metadata assigns the partition to another directory: keep the incomplete copy, but do not serve it.
        - A current log may exist, but is not loaded: keep the future log, but do not serve it. Promoting it would leave
          two current logs, which prevents the next startup.
        - Otherwise the copy is complete, so make it the current log.
        """
        registry = self._registry
        self._delete_unloadable_future_logs()
        found = [*registry.future_logs.values(), *registry.conflicting_future_logs]
        registry.future_logs.clear()
        registry.conflicting_future_logs = []
        candidates = [future_log for future_log in found if self._may_be_current_move(future_log, is_assigned_replica)]
        counts = Counter(future_log.tp for future_log in candidates)
        for future_log in candidates:
            if counts[future_log.tp] == 1 or future_log.log_dir.directory_id == get_directory_id(future_log.tp):
                registry.future_logs[future_log.tp] = future_log
        for future_log in [entry for entry in found if registry.future_logs.get(entry.tp) is not entry]:
            future_log.detach(partial(self._renamer.mark_stray, future_log.log, future_log.log_dir))
        for tp, future_log in list(registry.future_logs.items()):
            if tp in registry.logs:
                self._prepare_to_resume_move(future_log)
            elif future_log.log_dir.directory_id != get_directory_id(tp):
                logger.error("only an incomplete future log exists partition=%s dir=%s", tp, future_log.log.path)
            elif any(not log_dir.is_online or tp in log_dir.offline_logs for log_dir in registry.dirs):
                logger.error("future log waits for its source partition=%s dir=%s", tp, future_log.log.path)
            else:
                self._promote(future_log)

    def _may_be_current_move(self, future_log: FutureLog, is_assigned_replica: IsAssignedReplica) -> bool:
        """Return whether a future log may be a copy of the partition in the metadata, in another directory."""
        log, source_dir = future_log.log, self._registry.dir_by_partition.get(future_log.tp)
        if not is_assigned_replica(log.tp, log.topic_id) or source_dir is future_log.log_dir:
            return False
        if log.topic_id is not None:
            return True
        if source_dir is None:
            return log.size_bytes > 0  # it may be the only copy
        return log.size_bytes == 0

    def _delete_unloadable_future_logs(self) -> None:
        """Abandon the moves whose copy cannot be loaded, unless the current log is missing or damaged too."""
        for log_dir in self._registry.dirs:
            for tp, offline_log in list(log_dir.offline_logs.items()):
                log = self._registry.logs.get(tp)
                if not offline_log.path.endswith(FUTURE_DIR_SUFFIX) or log is None or log.damaged_ranges():
                    continue
                logger.warning("abandoning move partition=%s dir=%s", tp, offline_log.path)
                try:
                    self._renamer.delete_unloaded_log(tp, log_dir.offline_logs.pop(tp).path, log_dir, 0)
                except StorageFailure as failure:
                    self._registry.handle_log_dir_failure(log_dir, failure)

    def _prepare_to_resume_move(self, future_log: FutureLog) -> None:
        current_log = self._registry.logs[future_log.tp]
        logger.info(
            "found interrupted move partition=%s from=%s to=%s", future_log.tp, current_log.path, future_log.log.path
        )
        if future_log.log.topic_id is None and current_log.topic_id is not None:
            future_log.log.mark_for_recopy_from(0)  # it is empty, but may have a deleted topic's log start offset
            try:
                self._assign_topic_id_or_drop(future_log, current_log.topic_id)
            except StorageFailure as failure:
                self._registry.handle_log_dir_failure(future_log.log_dir, failure)

    def _assign_topic_id_or_drop(self, future_log: FutureLog, topic_id: bytes) -> None:
        try:
            future_log.log.assign_topic_id(topic_id)
        except StorageFailure as failure:
            if not failure.is_transient:
                raise
            logger.warning("abandoning move partition=%s dir=%s", future_log.tp, future_log.log.path)
            self._future_log_manager.drop_future_log(future_log.tp, delay_ms=0)

    def _promote(self, future_log: FutureLog) -> None:
        future_path = future_log.log.path
        try:
            log = self._future_log_manager.promote_future_log(future_log.tp)
        except StorageFailure as failure:
            logger.error("cannot promote future log partition=%s dir=%s reason=%s", future_log.tp, future_path, failure)
        else:
            self._renamer.deleted_logs.schedule_directory_fsync(future_log.log_dir)
            logger.info(
                "promoted future log partition=%s dir=%s log_end_offset=%d", future_log.tp, log.path, log.log_end_offset
            )
