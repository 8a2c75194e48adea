"""Segment recovery: rebuilding the indexes and truncating where the caller decides."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress

from odradek.protocol.records.batch import NO_LEADER_EPOCH
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.sectors import BadSector
from odradek.storage.segment.damage import UNUSED_SPACE, WINDOW_BYTES, DamagedRange, iter_segment
from odradek.storage.segment.log_file import BatchCallback, BatchView
from odradek.storage.segment.scan import DamageCallback, SegmentScan, SegmentScanResult
from odradek.storage.segment.segment import LogSegment
from odradek.storage.stats import LoadProgress

logger = logging.getLogger(__name__)


def recover_segment(
    segment: LogSegment,
    on_batch: BatchCallback,
    progress: LoadProgress,
    *,
    latest_epoch: int = NO_LEADER_EPOCH,
    items: Iterator[BatchView | DamagedRange] | None = None,
    on_damage: DamageCallback,
) -> SegmentScanResult:
    """Rebuild the offset and time indexes and truncate at the first damaged range that `on_damage` rejects.

    Reads the whole segment. The caller rebuilds the transaction index.

    Args:
        on_batch: Called for valid batches that affect producer state or start a leader epoch.
        latest_epoch: The latest leader epoch already known; -1 for none.
        items: The result of `iter_segment`, if the caller knows bounds to pass to it.
        on_damage: Returns whether to keep a range. If not, it must first save the rest of the file.

    Returns:
        The valid size, the next offset and the number of bytes truncated.

    Raises:
        OffsetOverflow: The segment must be split. Its files are unchanged.
    """
    index_builder = segment.start_index_rebuild()
    items = items or iter_segment(segment.log, segment.base_offset)
    scan = SegmentScan(items, index_builder, on_batch, on_damage, progress, latest_epoch=latest_epoch)
    while scan.run(WINDOW_BYTES):
        pass
    progress.scanned_bytes += segment.log.size - scan.position
    result = SegmentScanResult(scan.position, scan.next_offset, scan.stop_reason)
    segment.bytes_since_index = 0
    file = segment.log.open()
    truncated_bytes = max(file.size(), segment.log.size) - result.valid_bytes
    if truncated_bytes:
        is_padding = result.corruption == UNUSED_SPACE
        logger.log(
            logging.INFO if is_padding else logging.WARNING,
            "truncating segment path=%s valid_bytes=%d truncated_bytes=%d reason=%s",
            *(segment.log.path, result.valid_bytes, truncated_bytes, result.corruption),
        )
        if not is_padding:
            progress.truncated_bytes += truncated_bytes
    if truncated_bytes or segment.log.preallocation is not None:
        segment.log.truncate(result.valid_bytes)  # also frees preallocated space
        if truncated_bytes and result.corruption != UNUSED_SPACE:
            file.sync()  # bytes that reappeared after a roll would look like damage in a flushed segment
    segment.finish_index_rebuild(index_builder)
    progress.recovered_segments += 1
    return result._replace(truncated_bytes=truncated_bytes)


def repair_rolled_segment(segment: LogSegment, next_base_offset: int) -> bool:
    """Redo the changes made when a segment rolled, which a machine crash may have lost. Blocks on disk I/O.

    A roll trims the `.log` and writes the final time index entry. If all of the segment's records were flushed before
    the roll, recovery starts at the next segment and would not notice that those two changes were lost. This function
    scans from the last offset index entry to repeat both.

    Args:
        segment: The last segment before those that are recovered.

    Returns:
        False, without changing anything, if the end of the segment may be damaged.

    Raises:
        OffsetOverflow: The segment must be split.
    """
    segment.ensure_indexes_loaded()
    log_file = segment.log
    valid_bytes, next_offset = segment.last_indexed_position(), segment.base_offset
    largest = segment.largest_timestamp, segment.offset_of_largest_timestamp
    with suppress(CorruptBatch, BadSector):
        for position, header in log_file.headers(valid_bytes):
            if not next_offset <= header.last_offset < next_base_offset:
                break
            valid_bytes, next_offset = position + header.size_bytes, header.next_offset
            if header.max_timestamp > largest[0]:
                largest = header.max_timestamp, header.last_offset
    trailing_bytes = log_file.size - valid_bytes
    if largest[1] < segment.time_index.last_offset or (
        trailing_bytes and not _is_padded(segment, valid_bytes, next_base_offset)
    ):
        return False
    segment.largest_timestamp, segment.offset_of_largest_timestamp = largest
    if segment.largest_timestamp > segment.time_index.last_timestamp:
        logger.warning("appending missing time index entry path=%s", segment.time_index.file.path)
        segment.time_index.file.ensure_free_slot()
        segment.write_final_time_entry()
    if trailing_bytes:
        logger.warning(
            "trimming unused space path=%s valid_bytes=%d truncated_bytes=%d",
            log_file.path,
            valid_bytes,
            trailing_bytes,
        )
        log_file.truncate(valid_bytes)
    return True


def _is_padded(segment: LogSegment, position: int, end_offset: int) -> bool:
    """Return whether intact batches reach `end_offset` at `position`, and only zeros follow."""
    items = iter_segment(segment.log, segment.base_offset, end_offset, position=segment.last_indexed_position())
    damage = next((item for item in items if isinstance(item, DamagedRange)), None)
    return damage == DamagedRange(position, segment.size - position, end_offset, end_offset, UNUSED_SPACE)
