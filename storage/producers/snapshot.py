"""Producer snapshot files, each holding a partition's producer state at the offset in its name.

A corrupt snapshot is deleted, and the log is replayed from the previous one. Snapshots are only an optimization, except
for the one at the first segment's base offset, which holds the producer state of the deleted segments.

Format (Kafka's ProducerSnapshot): version int16 = 1, CRC-32C of the remaining bytes, entry count, then 46 bytes per
producer.
"""

import logging
import os.path
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from struct import Struct

from odradek.protocol.records.crc import crc32c
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptSnapshot, DiskFull
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager, batch_metadata_from_snapshot
from odradek.storage.segment.names import SNAPSHOT_SUFFIX, SegmentFileName, parse_segment_file, segment_file_name

logger = logging.getLogger(__name__)

VERSION = 1
_HEADER = Struct(">hIi")
_CRC_DATA_START = 6
"""Byte position at which the data covered by the CRC starts. That data includes the entry count."""
_ENTRY = Struct(">qhiqiqiq")


def encode_snapshot(entries: Iterable[ProducerStateEntry]) -> bytes:
    """Encode a snapshot. Only the last batch of each producer is stored."""
    data = bytearray(_HEADER.size)
    pack, extend = _ENTRY.pack, data.extend
    for entry in entries:
        packed = pack(
            entry.producer_id,
            entry.producer_epoch,
            entry.last_sequence,
            entry.last_offset,
            entry.last_offset_delta,
            entry.last_timestamp,
            entry.coordinator_epoch,
            entry.current_txn_first_offset,
        )
        extend(packed)
    count = (len(data) - _HEADER.size) // _ENTRY.size
    _HEADER.pack_into(data, 0, VERSION, 0, count)
    _HEADER.pack_into(data, 0, VERSION, crc32c(memoryview(data)[_CRC_DATA_START:]), count)
    return bytes(data)


def decode_snapshot(data: bytes) -> list[ProducerStateEntry]:
    """Decode the content of a snapshot file.

    Args:
        data: The whole file.

    Returns:
        One entry per producer, with at most its last batch.

    Raises:
        CorruptSnapshot: The version, CRC or length is invalid.
    """
    return list(iter_snapshot_entries(data))


def iter_snapshot_entries(data: bytes) -> Iterator[ProducerStateEntry]:
    """Like `decode_snapshot`, but without holding all entries in memory. The first step checks the whole file."""
    if len(data) < _HEADER.size:
        raise CorruptSnapshot(f"{len(data)} bytes are too few for a producer snapshot")
    version, crc, count = _HEADER.unpack_from(data)
    if version != VERSION:
        raise CorruptSnapshot(f"producer snapshot has unknown version {version}")
    if crc32c(memoryview(data)[_CRC_DATA_START:]) != crc:
        raise CorruptSnapshot("producer snapshot has a wrong CRC")
    if count < 0 or len(data) != _HEADER.size + count * _ENTRY.size:
        raise CorruptSnapshot(f"producer snapshot of {count} entries has {len(data)} bytes")
    for fields in _ENTRY.iter_unpack(memoryview(data)[_HEADER.size :]):
        producer_id, epoch, last_sequence, last_offset, offset_delta, timestamp, coordinator_epoch, txn_first_offset = (
            fields
        )
        entry = ProducerStateEntry(producer_id, epoch, coordinator_epoch, timestamp, max(txn_first_offset, -1))
        if last_offset >= 0:
            entry.batches.append(batch_metadata_from_snapshot(last_sequence, last_offset, offset_delta, timestamp))
        yield entry


def snapshot_path(directory: str, offset: int) -> str:
    """Return the path of the snapshot file for an offset.

    Args:
        directory: Path of the partition directory.
        offset: Offset of the snapshot, which covers all batches below it.
    """
    return os.path.join(directory, segment_file_name(offset, SNAPSHOT_SUFFIX))


def read_snapshot(fs: FileSystem, directory: str, offset: int) -> bytes | None:
    """Return the content of a snapshot file, or None if it is missing or corrupt."""
    try:
        data = fs.read_file(snapshot_path(directory, offset))
        next(iter_snapshot_entries(data), None)
    except (FileNotFoundError, CorruptSnapshot):
        return None
    return data


def list_snapshot_offsets(fs: FileSystem, directory: str) -> list[int]:
    """List the offsets of the snapshot files of a partition, ascending."""
    names = [parse_segment_file(entry.name) for entry in fs.list_dir(directory) if entry.is_file]
    return filter_snapshot_offsets([name for name in names if name is not None])


def filter_snapshot_offsets(files: Iterable[SegmentFileName]) -> list[int]:
    """Return the offsets of the snapshots among parsed file names, ascending.

    Args:
        files: The parsed names of the files in a partition directory.
    """
    return sorted(name.base_offset for name in files if name.extension == SNAPSHOT_SUFFIX and not name.suffix)


def take_snapshot(fs: FileSystem, directory: str, manager: ProducerStateManager, *, sync: bool = True) -> bool:
    """Write a snapshot at the manager's `map_end_offset`.

    Args:
        directory: The partition directory.
        sync: Whether to fsync the file, which blocks on the disk.

    Returns:
        True if a snapshot was written, or False if the latest one is already up to date.
    """
    offset = manager.map_end_offset
    if offset <= manager.last_snapshot_offset:
        return False
    try:
        fs.write_file(snapshot_path(directory, offset), encode_snapshot(manager.producers.values()), sync=sync)
    except DiskFull:
        fs.unlink(snapshot_path(directory, offset))
        if sync:
            raise
        return False  # recovery, and the roll with which retention frees space, must not depend on it
    manager.last_snapshot_offset = offset
    return True


def truncate_and_reload(
    fs: FileSystem,
    directory: str,
    manager: ProducerStateManager,
    *,
    log_start_offset: int,
    log_end_offset: int,
    now_ms: int,
    snapshot_offsets: Sequence[int] | None = None,
) -> int:
    """Load the latest valid snapshot, deleting corrupt and out-of-range ones. Blocks on disk I/O.

    Args:
        directory: The partition directory.
        manager: Receives the state. Without a valid snapshot it is reset to `log_start_offset`.
        log_start_offset: Inclusive lower bound of usable snapshot offsets.
        log_end_offset: Inclusive upper bound of usable snapshot offsets.
        now_ms: Current time in epoch milliseconds, for expiring producers.
        snapshot_offsets: The existing snapshots, or None to list the directory.

    Returns:
        The offset from which the log must be replayed.
    """
    usable_offsets = []
    for offset in list_snapshot_offsets(fs, directory) if snapshot_offsets is None else snapshot_offsets:
        if log_start_offset <= offset <= log_end_offset:
            usable_offsets.append(offset)
        else:
            fs.unlink(snapshot_path(directory, offset))
    for offset in reversed(usable_offsets):
        path = snapshot_path(directory, offset)
        try:
            entries = decode_snapshot(fs.read_file(path))
        except CorruptSnapshot as error:
            # This is routine after a power failure between a roll and its flush.
            logger.info("replaying log instead of producer snapshot path=%s reason=%s", path, error)
            fs.unlink(path)
            continue
        manager.load(entries, offset=offset, now_ms=now_ms)
        return offset
    manager.reset(log_start_offset)
    manager.last_snapshot_offset = log_start_offset
    return log_start_offset


def remove_stray_snapshots(
    fs: FileSystem, directory: str, segment_base_offsets: Collection[int], snapshot_offsets: Sequence[int] | None = None
) -> list[int]:
    """Delete stray snapshots, whose offset is not the base offset of any segment.

    The latest one is kept if it is above every base offset, since a clean shutdown writes a snapshot at the log end.

    Args:
        directory: Path of the partition directory.
        segment_base_offsets: Base offsets of the log's segments.
        snapshot_offsets: Offsets of the existing snapshots in ascending order, or None to list the directory.

    Returns:
        The offsets of the remaining snapshots, ascending.
    """
    base_offsets = set(segment_base_offsets)
    offsets = list_snapshot_offsets(fs, directory) if snapshot_offsets is None else snapshot_offsets
    strays = [offset for offset in offsets if offset not in base_offsets]
    if strays and (not base_offsets or strays[-1] > max(base_offsets)):
        strays.pop()
    for offset in strays:
        fs.unlink(snapshot_path(directory, offset))
    return [offset for offset in offsets if offset not in strays]


def delete_snapshots_before(fs: FileSystem, directory: str, offset: int) -> None:
    """Delete the snapshot files below an offset.

    Args:
        directory: Path of the partition directory.
        offset: The lowest snapshot offset to keep.
    """
    for snapshot_offset in list_snapshot_offsets(fs, directory):
        if snapshot_offset < offset:
            fs.unlink(snapshot_path(directory, snapshot_offset))


def find_ended_txns(
    fs: FileSystem, directory: str, producer_ids: Collection[int], first_offset: int, end_offset: int
) -> set[int]:
    """Return the producers whose transaction ended in a gap, according to the producer snapshot after the gap.

    If records of such a transaction remain, its marker is lost, because compaction removes a marker only after them.
    A producer that is not listed proves nothing: Kafka replaces deleted snapshots with empty ones.

    Args:
        producer_ids: The producers that have an ongoing transaction before the gap.
        first_offset: First offset of the gap.
        end_offset: Base offset of the segment after the gap.
    """
    if producer_ids and first_offset < end_offset:
        with suppress(FileNotFoundError, CorruptSnapshot):
            return {
                entry.producer_id
                for entry in iter_snapshot_entries(fs.read_file(snapshot_path(directory, end_offset)))
                if entry.producer_id in producer_ids
                and entry.coordinator_epoch >= 0  # set by a marker
                and not 0 <= entry.current_txn_first_offset < first_offset
            }
    return set()


def read_open_txns(fs: FileSystem, directory: str, offset: int) -> dict[int, int]:
    """Return the first offset by producer ID of the ongoing transactions in a snapshot, or none if it is unusable."""
    try:
        entries = iter_snapshot_entries(fs.read_file(snapshot_path(directory, offset)))
        return {e.producer_id: e.current_txn_first_offset for e in entries if e.current_txn_first_offset >= 0}
    except (FileNotFoundError, CorruptSnapshot):
        return {}
