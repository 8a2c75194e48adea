"""Opens the metadata log at startup, after checking its integrity.

The check runs before log recovery, which would skip or truncate damage. Metadata records are flushed before they are
acknowledged, so a crash can only tear the records after the last flush. Any other damage, or an empty log after the
first quorum epoch, therefore means that committed metadata was lost. Continuing would drop topics and treat their logs
as stray logs, so startup fails and an operator must intervene.

The `flushed-offset` file is not fsynced, so it can be stale after a power failure. If the disk has also zeroed
committed records above that offset, the damage is indistinguishable from a torn write. Log recovery then truncates the
log at the damage, and saves the truncated bytes in the partition's quarantine directory.
"""

from __future__ import annotations

import logging
import os.path
from collections.abc import Callable, Sequence
from contextlib import closing

from odradek.broker.metadata.controller.quorum_controller import SnapshotPolicy
from odradek.broker.metadata.controller.topics import TopicControlContext
from odradek.broker.metadata.errors import CorruptMetadata, UnsupportedCluster
from odradek.broker.metadata.features import METADATA_VERSION, check_feature_levels, feature_levels
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.log import (
    MetadataLog,
    QuorumState,
    Voter,
    format_metadata_dir,
    read_quorum_state,
    replay_as_sole_voter,
)
from odradek.broker.metadata.replay import list_segments
from odradek.broker.metadata.snapshot import MetadataRetention, list_snapshots, read_bootstrap_records
from odradek.broker.metadata.takeover import check_can_serve_alone
from odradek.config.builders import (
    build_group_coordinator_config,
    build_share_coordinator_config,
    build_transaction_config,
)
from odradek.config.resolver import ConfigResolver
from odradek.config.views import BrokerConfig, LogConfig
from odradek.storage.checkpoints.flush_state import FlushedOffset, read_flushed_offset
from odradek.storage.checkpoints.metadata_files import has_clean_shutdown, has_zookeeper_format
from odradek.storage.checkpoints.rewrite import rewrite_unflushed
from odradek.storage.dirs.errors import InconsistentDirs
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.dirs.manager import LogManager
from odradek.storage.dirs.reconciliation import resolve_meta_properties
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import StorageFailure
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.producers.snapshot import list_snapshot_offsets
from odradek.storage.segment.damage import (
    DamagedRange,
    find_trailing_zeros,
    is_torn_write,
    iter_segment,
)
from odradek.storage.segment.log_file import LogFile
from odradek.storage.stats import StorageStats
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

_REMEDY = "restore the file or the directory from a backup, or run odradek repair"

METADATA_PARTITION = TopicPartition("__cluster_metadata", 0)
METADATA_LOG_KIND = "metadata log"
METADATA_LOG_MAX_MESSAGE_BYTES = 16 * 1024 * 1024
"""The metadata partition's `max.message.bytes`. MetadataLog.append enforces a lower limit of 8 MiB per batch."""


def verify_and_check_has_records(fs: FileSystem, directory: str) -> bool:
    """Verify the segments of the metadata log before it is opened, and find out whether it has records.

    Returns:
        True if the log or a snapshot contains records, and False if both are empty.

    Raises:
        CorruptMetadata: Committed records are corrupt or missing.
    """
    segments = list_segments(fs, directory)
    had_clean_shutdown = has_clean_shutdown(fs, os.path.dirname(directory))
    # A clean shutdown leaves a producer snapshot that is named after the log end offset.
    flushed_offset = max(list_snapshot_offsets(fs, directory), default=0) if had_clean_shutdown else 0
    recorded = None if had_clean_shutdown else read_flushed_offset(fs, directory)
    if recorded is not None:
        flushed_offset = recorded.offset
    end_offset = 0
    for name in segments:
        path = os.path.join(directory, name)
        end_offset = _verify_segment(fs, path, recorded, is_last=name == segments[-1]) or end_offset
    end_offset = max([end_offset, *(snapshot.end_offset for snapshot in list_snapshots(fs, directory))])
    if 0 < end_offset < flushed_offset:
        raise CorruptMetadata(
            f"{directory} has lost the committed offsets {end_offset}-{flushed_offset - 1}; {_REMEDY}"
        )
    if end_offset:
        return True
    state = read_quorum_state(fs, directory)
    if state is not None and state.leader_epoch > 1:
        raise _lost_log_error(directory, state)
    if recorded is not None and recorded.offset:
        raise CorruptMetadata(
            f"{directory} holds no records, but was flushed up to offset {recorded.offset}; {_REMEDY}"
        )
    return False


def check_log_not_lost(fs: FileSystem, directory: str, *, has_partition_logs: bool) -> None:
    """Raise CorruptMetadata if partition logs exist. Call this only if the metadata log is empty.

    The metadata volume may just not be mounted. If startup continued, every partition log would be treated as a stray
    log, that is, a log of an unknown topic. Blocks on disk I/O.
    """
    if not has_partition_logs:
        return
    state = read_quorum_state(fs, directory)
    if state is not None:
        raise _lost_log_error(directory, state)
    raise CorruptMetadata(
        f"{directory} has no topic metadata, but log.dirs contain partition logs; "
        "mount or restore the metadata directory, or remove these logs"
    )


def _lost_log_error(directory: str, state: QuorumState) -> CorruptMetadata:
    return CorruptMetadata(
        f"{directory} holds no records, but its quorum-state is at epoch {state.leader_epoch}; restore the metadata log"
    )


def _verify_segment(fs: FileSystem, path: str, flushed: FlushedOffset | None, *, is_last: bool) -> int:
    """Return the offset after the segment's last batch, or 0 if it has none."""
    base_offset, end_offset = int(os.path.basename(path).partition(".")[0]), 0
    with closing(LogFile(fs, path, fs.file_size(path))) as log:
        log.file = fs.open(path, writable=False)
        for item in iter_segment(log, base_offset):
            if isinstance(item, DamagedRange):
                # A power failure can keep a later batch of one flush and lose an earlier one.
                is_unflushed = flushed is not None and (end_offset or base_offset) >= flushed.offset
                is_at_end = item.end_position >= find_trailing_zeros(log)
                if is_last and (is_unflushed or is_at_end) and is_torn_write(log, item):
                    if not is_at_end:
                        logger.error("metadata after a torn write is discarded path=%s %s", path, item.describe())
                    break
                detail = item.describe()
            elif item.base_offset != (end_offset or base_offset):
                detail = f"offset {item.base_offset} leaves a gap"
            else:
                end_offset = item.last_offset + 1
                continue
            raise CorruptMetadata(
                f"{path} is corrupt at byte {item.position}, before committed records ({detail}); {_REMEDY}"
            )
    return end_offset


def find_metadata_dir(fs: FileSystem, logs: LogManager, config: BrokerConfig) -> LogDir:
    """Return the directory of the metadata log: one of `logs.dirs`, or a dedicated one that is not open yet."""
    directory = logs.dir_for_path(config.metadata_log_dir) or LogDir(fs, config.metadata_log_dir, METADATA_LOG_KIND)
    directory.register_log_kind(METADATA_LOG_KIND)
    return directory


def open_dedicated_dir(fs: FileSystem, rng: Rng, directory: LogDir, node_id: int, cluster_id: str) -> None:
    """Lock a metadata directory that is not one of `log.dirs`. The caller must release it. Blocks on disk I/O.

    Raises:
        InconsistentDirs: The directory belongs to another cluster or node.
        DirLocked: Another process holds the lock.
        StorageFailure: An I/O error occurred.
        CorruptCheckpoint: A metadata file in the directory cannot be parsed.
    """
    directory.open()
    try:
        stored_id = resolve_meta_properties(fs, rng, [directory], node_id=node_id, new_cluster_id=cluster_id)
        if stored_id != cluster_id:
            raise InconsistentDirs(
                f"metadata log directory {directory.path} belongs to cluster {stored_id}, expected {cluster_id}"
            )
    except InconsistentDirs:
        directory.release()
        raise


def metadata_log_path(directory: LogDir) -> str:
    """Return the path of the `__cluster_metadata-0` directory.

    Args:
        directory: The log directory that holds the metadata log.
    """
    return os.path.join(directory.path, str(METADATA_PARTITION))


def open_metadata_log(
    fs: FileSystem,
    clock: Clock,
    rng: Rng,
    directory: LogDir,
    cluster_id: str,
    config: BrokerConfig,
    stats: StorageStats,
    has_partition_logs: Callable[[], bool],
    bootstrap: Sequence[object] = (),
    *,
    rewrites_log: bool = True,
) -> MetadataLog:
    """Verify and open the metadata log, formatting it if it is new. Blocks while reading the whole log.

    Args:
        directory: The open result of `find_metadata_dir`.
        has_partition_logs: Returns whether partition logs exist. If they do, an empty metadata log is an error.
        bootstrap: The bootstrap records to store if the directory is new. The default is the latest feature levels.
        rewrites_log: False for a prediction, which would take the writes of `rewrite_unflushed` for repairs.

    Returns:
        The open log, ready for `load`.

    Raises:
        MetadataError: Committed metadata is corrupt, missing or unsupported. No file was modified.
        StorageError: The log cannot be opened.
    """
    voter = Voter(config.node_id, directory.directory_id)
    path = metadata_log_path(directory)
    is_new = not fs.exists(path)
    is_empty = is_new or not verify_and_check_has_records(fs, path)
    if is_empty:
        if has_zookeeper_format(fs, directory.path):
            raise UnsupportedCluster(
                f"{directory.path} belongs to a ZooKeeper-based broker and has no topic metadata; "
                "migrate it to KRaft with Apache Kafka 3.9 first"
            )
        check_log_not_lost(fs, path, has_partition_logs=has_partition_logs())
    replayed = None if is_new else replay_as_sole_voter(fs, path, cluster_id, config.node_id)
    if replayed is None or METADATA_VERSION not in replayed.image.features:
        check_feature_levels(feature_levels(read_bootstrap_records(fs, path)))
    if replayed is not None:
        check_can_serve_alone(fs, replayed.image, config)
    # Nothing has been written up to here.
    directory.begin_loading(METADATA_LOG_KIND)
    if rewrites_log and not is_new and not directory.had_clean_shutdown:
        try:
            rewrite_unflushed(fs, path)
        except OSError as error:
            raise StorageFailure(f"cannot rewrite the log {path}: {error}", path) from error
    if is_empty:  # also completes an interrupted formatting
        replayed = None
        directory.persist_meta_properties()
        format_metadata_dir(fs, clock, directory.path, path, voter, bootstrap)
    log = PartitionLog.open(
        fs,
        clock,
        rng,
        path,
        METADATA_PARTITION,
        LogConfig(
            journal_enable=False,
            validate_on_open=False,  # every batch has just been checked
            segment_bytes=config.metadata_log_segment_bytes,
            segment_ms=config.metadata_log_segment_ms,
            max_message_bytes=METADATA_LOG_MAX_MESSAGE_BYTES,
            # Segments are deleted only when a snapshot covers them, never by age or size alone.
            retention_ms=-1,
            retention_bytes=-1,
            file_delete_delay_ms=config.metadata_delete_delay_ms,
        ),
        clean=directory.had_clean_shutdown,
        stats=stats,
    )
    return MetadataLog(fs, clock, log, voter, cluster_id, replayed)


def build_snapshot_policy(config: BrokerConfig) -> SnapshotPolicy:
    """Return the policy for creating and deleting metadata snapshots."""
    return SnapshotPolicy(
        config.metadata_log_max_record_bytes_between_snapshots,
        config.metadata_log_max_snapshot_interval_ms,
        retention=MetadataRetention(config.metadata_max_retention_bytes, config.metadata_max_retention_ms),
    )


def build_topic_policy(
    resolver: ConfigResolver,
    config: BrokerConfig,
    effective_config: Callable[[MetadataImage], ConfigResolver],
    accepts_replicas: Callable[[MetadataImage], bool],
) -> TopicControlContext:
    """Collect the config that governs topic creation.

    Args:
        resolver: Static config, for the internal topics.
        effective_config: Returns the config that topics inherit in a given image.
        accepts_replicas: Returns whether an uncordoned log directory exists in a given image.

    Returns:
        The policy to pass to the controller.
    """
    return TopicControlContext(
        config,
        build_group_coordinator_config(resolver),
        effective_config,
        accepts_replicas,
        build_transaction_config(resolver),
        share_config=build_share_coordinator_config(resolver),
    )
