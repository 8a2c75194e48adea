"""The rules of a log that also has a remote tier (KIP-405, KIP-950).

The log start offset is the start of both tiers, and the local log start offset that of the local segments. The records
in between are only in the remote tier. Two things that a log otherwise derives from its segments must then be stored:

- The log start offset is always checkpointed, and is independent of the first segment's file name.
- The producer snapshot at the first segment's base offset is the only local record of the earlier producers.

Source: Kafka's UnifiedLog and RemoteLogManager.
"""

from __future__ import annotations

import logging
import os.path
from contextlib import closing, suppress
from itertools import islice
from typing import Final

from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptSnapshot, DiskFull
from odradek.storage.log.producer_replay import replay_batch
from odradek.storage.log.state import LogState
from odradek.storage.log.truncation import advance_log_start
from odradek.storage.producers.snapshot import decode_snapshot, encode_snapshot, read_snapshot, snapshot_path
from odradek.storage.producers.state import ProducerStateManager
from odradek.storage.remote.metadata import RemoteLog
from odradek.storage.segment.damage import iter_segment
from odradek.storage.segment.log_file import BatchView, LogFile
from odradek.storage.segment.names import LOG_SUFFIX, parse_segment_file, segment_file_name
from odradek.storage.segment.retention_limits import get_retention_limits
from odradek.storage.types import TopicPartition

MAX_REMOTE_SEGMENTS_PER_DECISION: Final = 10_000
"""Maximum remote segments examined per total retention check, which takes about 2 ms."""

logger: Final = logging.getLogger(__name__)


def attach_remote_log(state: LogState, remote: RemoteLog | None) -> None:
    """Set the remote segments and derive the log start offset. See `PartitionLog.attach_remote_log`."""
    state.remote = remote
    if state.delivery is not None:
        state.delivery.invalidate_largest_timestamp()
    if remote:
        advance_log_start(state, min(remote.start_offset, state.local_log_start_offset))
    elif remote is not None or not state.config.has_remote_tier:
        advance_log_start(state, state.local_log_start_offset)


def is_locally_deletable(state: LogState, base_offset: int, end_offset: int) -> bool:
    """Return whether each offset of a segment is in the remote tier or below the checkpointed log start offset.

    A log start offset that is only in memory does not count, because a crash would leave a hole between the tiers.
    Neither does a remote segment with an older leader epoch: the log then lost its end and reused these offsets.
    """
    start_offset = max(base_offset, min(state.checkpointed_log_start_offset, state.offsets.log_start_offset))
    while start_offset < end_offset:
        segment = None if state.remote is None else state.remote.find(start_offset)
        if segment is None:
            return False
        start_offset = min(segment.end_offset, end_offset)
        remote_epochs = [epoch for epoch, offset in segment.leader_epochs if offset < start_offset]
        if remote_epochs and remote_epochs[-1] < state.epochs.epoch_for_offset(start_offset - 1):
            return False
    return True


def measure_both_tiers(state: LogState) -> int:
    """Return a lower bound for the size of the remote segments and the local records after them, without I/O."""
    remote = state.remote
    assert remote is not None
    size = remote.size_bytes + sum(each.size for each in state.segments if each.base_offset >= remote.end_offset)
    shared = state.segments.floor(remote.end_offset - 1)  # an offload can end inside a local segment
    if state.config.retention_strict and shared is not None and not state.outdated_offsets:
        copies = remote.overlapping(shared.base_offset, remote.end_offset)
        if copies[0].base_offset <= shared.base_offset:
            size += max(shared.size - sum(copy.size for copy in copies), 0)
    return size


def find_remote_retention_start(state: LogState, now_ms: int) -> int:
    """Apply total retention to the remote segments. See `PartitionLog.remote_retention_start_offset`."""
    config, remote, log_start_offset = state.config, state.remote, state.offsets.log_start_offset
    if not remote or not config.is_delete:
        return log_start_offset
    limits = get_retention_limits(config)
    later_bytes = remote.size_bytes if limits.retention_bytes is None else measure_both_tiers(state)
    consumable_end_offset = state.consumable_end_offset
    for segment in islice(remote, MAX_REMOTE_SEGMENTS_PER_DECISION):
        later_bytes -= segment.size
        if segment.end_offset > log_start_offset:
            is_breached = limits.is_expired(segment.max_timestamp, now_ms) or limits.is_excess(later_bytes)
            if segment.end_offset > consumable_end_offset or not is_breached:
                break
            log_start_offset = segment.end_offset
    return log_start_offset


def ensure_snapshot(
    fs: FileSystem, directory: str, tp: TopicPartition, end_offset: int, first_local_epoch: int
) -> bytes:
    """Return the producer snapshot at the end of a sealed segment, and fsync its file. May run in any thread.

    A snapshot that is missing or corrupt is rebuilt, because a roll does not fail if there is no space for it. The
    caller must then fsync the directory. A full disk is not an error here either, because uploading and deleting the
    segments is what frees space. See `rebuild_snapshot` for the arguments.

    Raises:
        OSError: A file operation failed.
    """
    path = snapshot_path(directory, end_offset)
    if (data := read_snapshot(fs, directory, end_offset)) is not None:
        with suppress(DiskFull), closing(fs.open(path)) as file:
            file.sync()
        return data
    logger.info("rebuilding producer snapshot path=%s", path)
    data = rebuild_snapshot(fs, directory, tp, end_offset, first_local_epoch)
    with suppress(DiskFull):
        fs.write_file(path, data)
    return data


def rebuild_snapshot(
    fs: FileSystem, directory: str, tp: TopicPartition, end_offset: int, first_local_epoch: int
) -> bytes:
    """Return the producer snapshot at the end of a segment, by replaying the files after the latest valid snapshot.

    Reads whole segments, including those whose deletion is pending, and writes nothing.

    Args:
        directory: Path of the partition directory.
        end_offset: The end offset of a segment that receives no appends.
        first_local_epoch: See `LogConfig.first_local_epoch`.

    Raises:
        OSError: A read failed.
    """
    names = [parse_segment_file(entry.name) for entry in fs.list_dir(directory) if entry.name.endswith(LOG_SUFFIX)]
    base_offsets = [name.base_offset for name in names if name is not None and name.base_offset < end_offset]
    producers, start = ProducerStateManager(tp), 0
    producers.first_local_epoch = first_local_epoch
    for index in reversed(range(len(base_offsets))):
        with suppress(FileNotFoundError, CorruptSnapshot):
            entries = decode_snapshot(fs.read_file(snapshot_path(directory, base_offsets[index])))
            producers.load(entries, offset=base_offsets[index], now_ms=0)  # loading the result expires producers
            start = index
            break
    for base_offset in base_offsets[start:]:
        log_path = os.path.join(directory, segment_file_name(base_offset, LOG_SUFFIX))
        with closing(LogFile(fs, log_path, fs.file_size(log_path))) as log:
            for item in iter_segment(log, base_offset):
                if batch := item if isinstance(item, BatchView) else item.restored:
                    replay_batch(producers, batch.header(), batch.data())
    return encode_snapshot(producers.producers.values())
