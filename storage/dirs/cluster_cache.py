"""Log directories in cluster mode, whose logs are a cache that is discarded at startup.

A marker file distinguishes a cache from a single node's only copy. It is written only to an empty directory, and
before any other file. Nothing is ever deleted from a directory without it.

Startup trusts only the marker and `meta.properties`, so nothing else has to survive a crash. A `.log` file is synced
only as writeback, which limits its dirty pages and lets the page cache budget evict them.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable, Collection, Iterator
from typing import Final

from odradek.config.views import LogConfig
from odradek.storage.checkpoints.checkpoint_file import TMP_SUFFIX, replace_file
from odradek.storage.checkpoints.metadata_files import holds_log
from odradek.storage.dirs.errors import InconsistentDirs
from odradek.storage.dirs.loader import CHECKPOINT_FILES, LogDirCloser, LogFactory
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.dirs.offset_checkpoint import OffsetCheckpoint
from odradek.storage.env.fs import FileSystem
from odradek.storage.env.posix import RunSync
from odradek.storage.log.deletion_queue import remove_log_files
from odradek.storage.log.flush import FlushPlan, LogDurability
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.state import LogState
from odradek.storage.segment.local_log import LogOffsets
from odradek.storage.segment.names import (
    CLUSTER_CACHE_FILE,
    CLUSTER_METADATA_TOPIC,
    FIRST_FLUSHES_FILE,
    LOCK_FILE,
    LOG_SUFFIX,
    MIGRATED_FILE,
    WRITE_PROBE,
    parse_partition_dir,
)
from odradek.storage.types import TopicPartition

_METADATA_LOG: Final = f"{CLUSTER_METADATA_TOPIC}-0"
_IN_EMPTY_DIR: Final = frozenset((LOCK_FILE, WRITE_PROBE, CLUSTER_CACHE_FILE + TMP_SUFFIX, "lost+found"))
_MARKER_TEXT: Final = b"This directory is the cache of a broker in cluster mode. Its logs are deleted at startup.\n"


class _SkippedCheckpoint(OffsetCheckpoint):
    def read_offsets(self) -> Iterator[None]:
        return iter(())

    def write(self) -> bool:
        return False


class _CacheDurability(LogDurability):
    __slots__ = ()

    def plan_flush(self, up_to_offset: int | None = None, *, may_skip_indexes: bool = False) -> FlushPlan | None:
        plan = super().plan_flush(up_to_offset, may_skip_indexes=may_skip_indexes)
        if plan is not None:
            plan.reduce_to_writeback()
        return plan


class _CacheLogFactory(LogFactory):
    """Creates a log as a directory with only an empty `.log` file, because a new leader opens every idle partition."""

    __slots__ = ()

    def _create(
        self, path: str, tp: TopicPartition, config: LogConfig, topic_id: bytes | None, start_offset: int
    ) -> PartitionLog:
        def create(state: LogState) -> None:
            state.topic_id = topic_id
            state.offsets = LogOffsets(start_offset, start_offset, start_offset, start_offset)
            state.producers.reset(start_offset)
            state.segments.add(state.new_segment(start_offset))
            if self._fs.exists(path):  # a failed creation could not remove it
                remove_log_files(self._fs, path)
            self._fs.make_dirs(path)
            state.segments.active.create_log_file()

        expiration_ms = self.producer_id_expiration_ms
        log = PartitionLog.open(
            self._fs, self._clock, self._rng, path, tp, config, producer_id_expiration_ms=expiration_ms, create=create
        )
        log.durability = _CacheDurability(log._state)
        return log


class CacheLogManager(LogManager):
    """A LogManager that omits the files and flushes that only recovery needs."""

    __slots__ = ()

    _log_factory_type = _CacheLogFactory

    def plan_checkpoint(self, log_dir: LogDir, name: str) -> OffsetCheckpoint:
        """Return a checkpoint that does nothing."""
        return _SkippedCheckpoint(self._registry, log_dir, name)

    def _close_log(self, log: PartitionLog) -> None:
        log.close_without_flush()

    def plan_final_checkpoints(self, closer: LogDirCloser, *, broker_epoch: int = -1) -> Callable[[], None]:
        """Return a function that only releases the lock. A clean shutdown file would claim that logs are flushed."""
        return closer.log_dir.release


def skip_partition_syncs(run_sync: RunSync, log_dirs: Collection[str]) -> RunSync:
    """Return a RunSync that skips partition directories and their files, except for `.log` files.

    Args:
        run_sync: Runs the other syncs.
        log_dirs: The normalized paths of the log directories.
    """

    def is_partition_dir(path: str) -> bool:
        parent, name = os.path.split(path)
        return parent in log_dirs and path not in log_dirs and parse_partition_dir(name) is not None

    def run(sync: Callable[[int], None], fd: int, path: str) -> None:
        if path.endswith(LOG_SUFFIX) or not (is_partition_dir(path) or is_partition_dir(os.path.dirname(path))):
            run_sync(sync, fd, path)

    return run


def check_cache_dir(fs: FileSystem, path: str) -> None:
    """Raise InconsistentDirs unless a log directory is a cache, is empty or does not exist. Blocks on disk I/O."""
    names = {entry.name for entry in fs.list_dir(path)} - _IN_EMPTY_DIR if fs.is_dir(path) else set()
    if MIGRATED_FILE in names:
        raise InconsistentDirs(
            f"log directory {path} has been imported and is kept unchanged; set log.dirs to an empty directory"
        )
    if _METADATA_LOG in names:
        raise InconsistentDirs(
            f"log directory {path} holds the data of a single node or of Apache Kafka, which has not been imported "
            "into the cluster; run `odradek cluster import`, or set log.dirs to an empty directory"
        )
    if names and CLUSTER_CACHE_FILE not in names:
        raise InconsistentDirs(
            f"log directory {path} is not the cache of a cluster, and contains {min(names)!r}; "
            "set log.dirs to an empty directory"
        )


def reset_cache_dir(fs: FileSystem, path: str) -> None:
    """Mark a locked log directory as a cache, and delete its logs and their checkpoints. Other files are kept.

    Blocks on disk I/O.

    Raises:
        InconsistentDirs: The directory is neither empty nor a cache.
        OSError: An I/O error occurred.
    """
    check_cache_dir(fs, path)
    if not fs.exists(marker_path := os.path.join(path, CLUSTER_CACHE_FILE)):
        replace_file(fs, marker_path, _MARKER_TEXT)
    for name in (*CHECKPOINT_FILES, FIRST_FLUSHES_FILE):
        fs.unlink(os.path.join(path, name))
    for entry in fs.list_dir(path):
        log_path = os.path.join(path, entry.name)
        if entry.is_dir and parse_partition_dir(entry.name) and (holds_log(fs, log_path) or not fs.list_dir(log_path)):
            remove_log_files(fs, log_path)
