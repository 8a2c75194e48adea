"""Rebuilds the cluster metadata from the files of `__cluster_metadata-0` without modifying them.

Opening the log would run recovery, which writes. Startup replays first, so that it can reject a directory unchanged.
"""

from __future__ import annotations

import logging
import os.path
from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.serde import iter_metadata_batches
from odradek.broker.metadata.snapshot import QuorumRecords, decode_snapshot, list_snapshots
from odradek.protocol.records.batch import HEADER_SIZE, BatchHeader, has_valid_crc, parse_header
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.stored.raft import KRaftVersionRecord, LeaderChangeMessage, VotersRecord
from odradek.storage.env.fs import File, FileSystem
from odradek.storage.segment.names import LOG_SUFFIX, parse_segment_file

logger = logging.getLogger(__name__)


class ReplayedMetadata(NamedTuple):
    """The state at the end of the metadata log."""

    image: MetadataImage
    quorum_records: QuorumRecords
    voter_ids: frozenset[int]
    """The latest voter set. Empty if the quorum is static and there was no election after the snapshot."""
    has_open_transaction: bool
    snapshot_end_offset: int
    bytes_since_snapshot: int
    removed_ids: frozenset[bytes]
    """The topics that were deleted after the snapshot."""
    removed_tiered_ids: frozenset[bytes]
    """Those of them whose configs show that they may have been tiered."""


def replay_metadata(fs: FileSystem, directory: str, cluster_id: str) -> ReplayedMetadata:
    """Load the latest snapshot and replay the log after it, up to a torn tail. Blocks on disk I/O.

    Raises:
        CorruptMetadata: Records are missing or cannot be replayed.
    """
    base, quorum = _load_latest_snapshot(fs, directory, cluster_id)
    builder = MetadataImageBuilder(base)
    end_offset, epoch, timestamp_ms = base.end_offset, base.epoch, base.last_timestamp_ms
    size_bytes = 0
    voter_ids: frozenset[int] = frozenset()
    for header, messages in _read_batches(fs, directory, base.end_offset):
        end_offset, epoch, timestamp_ms = header.next_offset, header.partition_leader_epoch, header.max_timestamp
        size_bytes += header.size_bytes
        for offset, message in messages:
            if isinstance(message, KRaftVersionRecord):
                quorum = quorum._replace(kraft_version=message.k_raft_version)
            elif isinstance(message, VotersRecord):
                quorum = quorum._replace(voters=message)
            elif isinstance(message, LeaderChangeMessage):
                voter_ids = frozenset(voter.voter_id for voter in message.voters)
            elif not header.is_control and offset >= base.end_offset:
                builder.replay(message, offset)
    if quorum.voters is not None:
        voter_ids = frozenset(voter.voter_id for voter in quorum.voters.voters)
    return ReplayedMetadata(
        image=builder.build(end_offset=end_offset, epoch=epoch, timestamp_ms=timestamp_ms)[0],
        quorum_records=quorum,
        voter_ids=voter_ids,
        has_open_transaction=builder.transaction_start_offset >= 0,
        snapshot_end_offset=base.end_offset,
        bytes_since_snapshot=size_bytes,
        removed_ids=frozenset(builder.removed_ids),
        removed_tiered_ids=frozenset(builder.removed_tiered_ids),
    )


def list_segments(fs: FileSystem, directory: str) -> list[str]:
    """Return the names of the `.log` files in offset order."""
    names = []
    for entry in fs.list_dir(directory):
        parsed = parse_segment_file(entry.name)
        if parsed is not None and parsed.extension == LOG_SUFFIX and not parsed.suffix:
            names.append(entry.name)
    return sorted(names)


def iter_valid_batches(file: File, start_offset: int | None = None) -> Iterator[bytes]:
    """Yield a segment's batches up to the first invalid one. Those before `start_offset` are skipped unchecked."""
    position, size = 0, file.size()
    while position + HEADER_SIZE <= size:
        try:
            header = parse_header(file.read_at(HEADER_SIZE, position))
        except RecordsError:
            return
        if position + header.size_bytes > size:
            return
        if start_offset is None or header.next_offset > start_offset:
            batch = file.read_at(header.size_bytes, position)
            if not has_valid_crc(batch, 0, header):
                return
            yield batch
        position += header.size_bytes


def _load_latest_snapshot(fs: FileSystem, directory: str, cluster_id: str) -> tuple[MetadataImage, QuorumRecords]:
    for snapshot_id in list_snapshots(fs, directory):
        try:
            return decode_snapshot(fs.read_file(f"{directory}/{snapshot_id.file_name}"), snapshot_id, cluster_id)
        except CorruptMetadata as error:
            logger.warning("skipping corrupt snapshot dir=%s reason=%s", directory, error)
    return MetadataImage(cluster_id), QuorumRecords(0, None)


def _read_batches(
    fs: FileSystem, directory: str, offset: int
) -> Iterator[tuple[BatchHeader, list[tuple[int, object]]]]:
    """Yield consecutive batches, starting with the one that contains `offset`."""
    names = list_segments(fs, directory)
    base_offsets = [int(name.removesuffix(LOG_SUFFIX)) for name in names]
    if names and base_offsets[0] > offset:
        raise CorruptMetadata(
            f"{directory} starts at offset {base_offsets[0]}, but its snapshot ends at offset {offset}; "
            "no snapshot covers the earlier records"
        )
    for name in names[bisect_right(base_offsets, offset) - 1 :]:
        file = fs.open(os.path.join(directory, name), writable=False)
        try:
            for batch in iter_valid_batches(file, offset):
                for header, messages in iter_metadata_batches(batch):
                    if not header.base_offset <= offset < header.next_offset:
                        return
                    yield header, messages
                    offset = header.next_offset
        finally:
            file.close()
