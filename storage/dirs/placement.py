"""Selects the directory for a new log. See KIP-113, KIP-858, KIP-1066 and Kafka's LogManager.getOrCreateLog."""

from __future__ import annotations

from odradek.protocol.uuids import RESERVED_UUID_COUNT, ZERO_UUID, format_uuid
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.registry import LogRegistry
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition

MAX_PREFERRED_DIRS = 10_000
"""Bounds the stored preferences, because clients can name any number of nonexistent partitions."""
EVICTION_BATCH_SIZE = MAX_PREFERRED_DIRS // 10
"""Number of preferences evicted at the limit. Each eviction copies all keys, so many are evicted together."""


class LogDirSelector:
    """Selects the log directories that may hold a new log."""

    __slots__ = ("_registry", "cordoned_paths", "preferred_dirs")

    def __init__(self, registry: LogRegistry) -> None:
        self._registry = registry
        # An entry is added by set_preferred_dir and removed when the log is created.
        self.preferred_dirs: dict[TopicPartition, str] = {}
        self.cordoned_paths: frozenset[str] = frozenset()  # paths excluded from automatic placement; reconfigurable

    def set_preferred_dir(self, tp: TopicPartition, path: str) -> None:
        """Set the directory for a log that does not exist yet, evicting the oldest entries at the limit."""
        self.preferred_dirs.pop(tp, None)
        if len(self.preferred_dirs) >= MAX_PREFERRED_DIRS:
            for oldest in tuple(self.preferred_dirs)[:EVICTION_BATCH_SIZE]:
                self.preferred_dirs.pop(oldest, None)
        self.preferred_dirs[tp] = path

    def eligible_dirs(self, tp: TopicPartition, directory_id: bytes = ZERO_UUID) -> list[LogDir]:
        """Return the directories that may hold a new log, in the order of `log.dirs`.

        1. If AlterReplicaLogDirs has set a preferred directory for the partition, only that directory is used.
        2. Otherwise, if `directory_id` (assigned by the metadata) is a known directory, only that directory is used.
        3. Otherwise all online, uncordoned directories are eligible.

        In the first two cases, the directory is used even if it has been cordoned since it was chosen.
        """
        path = self.preferred_dirs.get(tp)
        if path is not None:
            return [log_dir for log_dir in self._registry.online_dirs() if log_dir.path == path]
        if is_valid_directory_id(directory_id):
            assigned = [log_dir for log_dir in self._registry.dirs if log_dir.directory_id == directory_id]
            if assigned:
                return [log_dir for log_dir in assigned if log_dir.is_online]
        online = list(self._registry.online_dirs())
        # If all directories are cordoned, use the first one. The controller assigns no new replicas to such a broker,
        # but it may have assigned this replica just before the last directory was cordoned.
        return [log_dir for log_dir in online if log_dir.path not in self.cordoned_paths] or online[:1]

    def ensure_safe_to_recreate(self, tp: TopicPartition, directory_id: bytes) -> None:
        """Raise StorageFailure if an existing partition's data may be in an unavailable location (KIP-858).

        `directory_id` is the directory that the metadata assigns to the partition.
        """
        for log_dir in self._registry.dirs:
            if tp in log_dir.offline_logs:
                raise StorageFailure(log_dir.offline_logs[tp].reason)
        future_log = self._registry.future_logs.get(tp)
        if future_log is not None:
            kind = "a complete" if future_log.log_dir.directory_id == directory_id else "an incomplete"
            raise StorageFailure(f"only {kind} future log is available for {tp}: {future_log.log.path}")
        offline_paths = [log_dir.path for log_dir in self._registry.dirs if not log_dir.is_online]
        if offline_paths:
            raise StorageFailure(f"no log found for {tp}, and log directories are offline: {', '.join(offline_paths)}")
        if is_valid_directory_id(directory_id) and all(
            log_dir.directory_id != directory_id for log_dir in self._registry.dirs
        ):
            raise StorageFailure(
                f"the log of {tp} is in the directory with directory.id {format_uuid(directory_id)}, "
                "which is not in log.dirs"
            )


def is_valid_directory_id(directory_id: bytes) -> bool:
    """Return whether an ID denotes an actual directory, not a reserved value such as unassigned or lost."""
    return int.from_bytes(directory_id, "big") >= RESERVED_UUID_COUNT
