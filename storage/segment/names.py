"""Formatting and parsing of the file and directory names in a log directory.

Segment files are named after the base offset, padded to 20 digits. An extra suffix marks a file that is pending
deletion (`.deleted`), being written by the log cleaner (`.cleaned`) or being swapped in (`.swap`).

Partition directories are named `<topic>-<partition>`, where the topic may itself contain dashes. The directory of a
deleted, future or stray log is named `<topic>-<partition>.<32 hex digits>` followed by `-delete`, `-future` or
`-stray`.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from odradek.storage.types import TopicPartition

LOG_SUFFIX = ".log"
INDEX_SUFFIX = ".index"
TIME_INDEX_SUFFIX = ".timeindex"
TXN_INDEX_SUFFIX = ".txnindex"
SNAPSHOT_SUFFIX = ".snapshot"
DELETED_SUFFIX = ".deleted"
CLEANED_SUFFIX = ".cleaned"
SWAP_SUFFIX = ".swap"
UNFLUSHED_SUFFIX = ".unflushed"
TEMPORARY_SUFFIXES = (DELETED_SUFFIX, CLEANED_SUFFIX, SWAP_SUFFIX)
INDEX_SUFFIXES = (INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX)
SEGMENT_SUFFIXES = (LOG_SUFFIX, *INDEX_SUFFIXES)

META_PROPERTIES = "meta.properties"
QUORUM_STATE = "quorum-state"
LOCK_FILE = ".lock"
CLUSTER_CACHE_FILE = ".cluster-cache"
MIGRATED_FILE = ".migrated"
REPAIR_IN_PROGRESS_FILE = ".repair-in-progress"
RESTORE_IN_PROGRESS_FILE = ".restore-in-progress"
WRITE_PROBE = ".write-probe"
CLEAN_SHUTDOWN_FILE = ".kafka_cleanshutdown"
RECOVERY_POINT_CHECKPOINT = "recovery-point-offset-checkpoint"
HIGH_WATERMARK_CHECKPOINT = "replication-offset-checkpoint"
LOG_START_CHECKPOINT = "log-start-offset-checkpoint"
CLEANER_CHECKPOINT = "cleaner-offset-checkpoint"
FIRST_FLUSHES_FILE = "first-flushes"
LEADER_EPOCH_CHECKPOINT = "leader-epoch-checkpoint"
PARTITION_METADATA = "partition.metadata"
FLUSHED_OFFSET_FILE = "flushed-offset"
PRODUCER_TIMES_FILE = "producer-times"

CLUSTER_METADATA_TOPIC = "__cluster_metadata"
CONSUMER_OFFSETS_TOPIC = "__consumer_offsets"
TRANSACTION_STATE_TOPIC = "__transaction_state"
SHARE_GROUP_STATE_TOPIC = "__share_group_state"
SCHEMAS_TOPIC = "_schemas"
COORDINATOR_TOPICS = (CONSUMER_OFFSETS_TOPIC, TRANSACTION_STATE_TOPIC, SHARE_GROUP_STATE_TOPIC)
REMOTE_LOG_METADATA_TOPIC = "__remote_log_metadata"
REMOTE_INDEX_CACHE_DIR = "remote-log-index-cache"
MAX_NAME_LENGTH = 255  # The maximum length of one path component on common file systems.
MAX_TOPIC_LENGTH = 249
MAX_OFFSET = (1 << 63) - 1

DELETE_DIR_SUFFIX = "-delete"
FUTURE_DIR_SUFFIX = "-future"
STRAY_DIR_SUFFIX = "-stray"

_SEGMENT_FILE = re.compile(r"(\d{20})(\.log|\.index|\.timeindex|\.txnindex|\.snapshot)(\.deleted|\.cleaned|\.swap)?")
_PARTITION_DIR = re.compile(r"([a-zA-Z0-9._-]+)-(0|[1-9]\d{0,9})")
_SUFFIXED_DIR = re.compile(r"(.+)-(0|[1-9]\d{0,9})\.([0-9a-f]{32})(-delete|-future|-stray)")
_SHORTENED_DIR = re.compile(r"(.+)\.([0-9a-f]{32})(-delete|-stray)")


class SegmentFileName(NamedTuple):
    """A parsed segment file name. `suffix` is empty or one of TEMPORARY_SUFFIXES."""

    base_offset: int
    extension: str
    suffix: str


class PartitionDirName(NamedTuple):
    """A parsed partition directory name.

    `suffix` is empty for a current log. `tp` is None if the name was truncated and no longer identifies the partition.
    """

    tp: TopicPartition | None
    suffix: str


def resolve_index_path(path: str, extension: str) -> str:
    """Return the path of an index. The indexes of a segment share the string of its `.log`, which saves memory.

    Args:
        path: Path of the index, or of its segment's `.log`.
        extension: The type of the index, such as `.timeindex`.
    """
    return path.removesuffix(LOG_SUFFIX) + extension if path.endswith(LOG_SUFFIX) else path


def segment_file_name(base_offset: int, extension: str, suffix: str = "") -> str:
    """Return the name of one of a segment's files.

    Args:
        extension: The file type, such as `.log`.
        suffix: One of TEMPORARY_SUFFIXES, or empty for a live file.
    """
    return f"{base_offset:020d}{extension}{suffix}"


def parse_segment_file(name: str) -> SegmentFileName | None:
    """Parse the name of a segment file or producer snapshot.

    Args:
        name: A file name without its directory.

    Returns:
        The parts of the name, or None for any other kind of file.
    """
    match = _SEGMENT_FILE.fullmatch(name)
    if match is None or int(match[1]) > MAX_OFFSET:
        return None
    return SegmentFileName(int(match[1]), match[2], match[3] or "")


def is_kraft_snapshot(name: str) -> bool:
    """Return whether a file is a KRaft metadata snapshot, which log loading and recovery ignore.

    Args:
        name: A file name without its directory.
    """
    return ".checkpoint" in name


def partition_dir_name(tp: TopicPartition) -> str:
    """Return the directory name of a partition's current log."""
    return f"{tp.topic}-{tp.partition}"


def suffixed_dir_name(tp: TopicPartition, unique_hex: str, suffix: str) -> str:
    """Return the directory name of a future, deleted or stray log.

    For deleted and stray logs, the topic name is truncated so that the result fits MAX_NAME_LENGTH.

    Args:
        unique_hex: 32 hex digits that make the name unique.
        suffix: `-future`, `-delete` or `-stray`.
    """
    tail = f"-{tp.partition}.{unique_hex}{suffix}"
    topic = tp.topic if suffix == FUTURE_DIR_SUFFIX else tp.topic[: MAX_NAME_LENGTH - len(tail)]
    return topic + tail


def is_valid_topic_name(topic: str) -> bool:
    """Return whether a string is a valid topic name.

    Args:
        topic: The name to check against Kafka's rules for length and characters.
    """
    return (
        0 < len(topic) <= MAX_TOPIC_LENGTH
        and topic not in (".", "..")
        and re.fullmatch(r"[a-zA-Z0-9._-]+", topic) is not None
    )


def parse_partition_dir(name: str) -> PartitionDirName | None:
    """Parse a partition directory name.

    Args:
        name: A directory name without its parent path.

    Returns:
        The partition and suffix, or None if this is not the name of a partition directory.
    """
    if name.endswith((DELETE_DIR_SUFFIX, FUTURE_DIR_SUFFIX, STRAY_DIR_SUFFIX)):
        match = _SUFFIXED_DIR.fullmatch(name)
        if match is not None:
            return PartitionDirName(TopicPartition(match[1], int(match[2])), match[4])
        match = _SHORTENED_DIR.fullmatch(name)
        if match is not None:
            return PartitionDirName(None, match[3])
    match = _PARTITION_DIR.fullmatch(name)
    if match is None or not is_valid_topic_name(match[1]) or int(match[2]) >= 1 << 31:
        return None
    return PartitionDirName(TopicPartition(match[1], int(match[2])), "")
