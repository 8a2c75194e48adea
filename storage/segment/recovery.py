"""Segment recovery: rebuilding the indexes and truncating at the first invalid batch."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress

from odradek.protocol.records.batch import NO_LEADER_EPOCH
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.fs import File
from odradek.storage.segment.log_file import BatchCallback
from odradek.storage.segment.scan import WINDOW_BYTES, SegmentScanResult, scan_segment
from odradek.storage.segment.segment import LogSegment
from odradek.storage.stats import LoadProgress

PADDING_PROBE_BYTES = 4096
"""`repair_rolled_segment` treats the space after the last batch as padding if it starts with this many zeros."""

logger = logging.getLogger(__name__)


def recover_segment(
    segment: LogSegment,
    on_batch: BatchCallback,
    progress: LoadProgress,
    *,
    latest_epoch: int = NO_LEADER_EPOCH,
    before_truncate: Callable[[], None] | None = None,
) -> SegmentScanResult:
    """Rebuild the offset and time indexes and truncate at the first invalid batch.

    Reads the whole segment. The caller rebuilds the transaction index.

    Args:
        segment: The segment to recover.
        on_batch: Called for valid batches that affect producer state or start a leader epoch.
        progress: Receives the recovery counters.
        latest_epoch: The latest leader epoch already known; -1 for none.
        before_truncate: Called before any bytes are truncated.

    Returns:
        The valid size, the next offset and the number of bytes truncated.

    Raises:
        OffsetOverflow: The segment must be split. Its files are unchanged.
    """
    index_builder = segment.start_index_rebuild()
    result = scan_segment(segment.log, index_builder, on_batch, progress, latest_epoch=latest_epoch)
    segment.bytes_since_index = 0
    file = segment.log.open()
    truncated_bytes = max(file.size(), segment.log.size) - result.valid_bytes
    if truncated_bytes:
        is_padding = _is_zero_from(file, result.valid_bytes)
        logger.log(
            logging.INFO if is_padding else logging.WARNING,
            "truncating segment path=%s valid_bytes=%d truncated_bytes=%d reason=%s",
            *(
                segment.log.path,
                result.valid_bytes,
                truncated_bytes,
                "unused space" if is_padding else result.corruption,
            ),
        )
        if not is_padding:
            progress.truncated_bytes += truncated_bytes
        if before_truncate is not None:
            before_truncate()
    if truncated_bytes or segment.log.preallocation is not None:
        segment.log.truncate(result.valid_bytes)  # also frees preallocated space
    segment.finish_index_rebuild(index_builder)
    progress.recovered_segments += 1
    return result._replace(truncated_bytes=truncated_bytes)


def _is_zero_from(file: File, position: int) -> bool:
    """Return whether the rest of the file is zeros. Reads in chunks, as this can be a whole segment."""
    zeros = bytes(min(WINDOW_BYTES, file.size() - position))
    chunk = bytearray(zeros)
    while bytes_read := file.read_into(memoryview(chunk), position):
        del chunk[bytes_read:]  # The last chunk may be shorter.
        if chunk != zeros[:bytes_read]:  # much faster than any() or comparing memory views, which go byte by byte
            return False
        position += bytes_read
    return True


def repair_rolled_segment(segment: LogSegment, next_base_offset: int) -> None:
    """Redo the changes made when a segment rolled, which a machine crash may have lost. Blocks on disk I/O.

    A roll trims the `.log` and writes the final time index entry. If all of the segment's records were flushed before
    the roll, recovery starts at the next segment and would not notice that those two changes were lost. This function
    scans from the last offset index entry to repeat both.

    Args:
        segment: The last segment before those that are recovered.
        next_base_offset: Base offset of the following segment.

    Raises:
        OffsetOverflow: The segment must be split.
    """
    segment.ensure_indexes_loaded()
    log_file = segment.log
    valid_bytes, next_offset = segment.last_indexed_position(), segment.base_offset
    with suppress(CorruptBatch):
        for position, header in log_file.headers(valid_bytes):
            if header.last_offset >= next_base_offset:
                break
            valid_bytes, next_offset = position + header.size_bytes, header.next_offset
            if header.max_timestamp > segment.largest_timestamp:
                segment.largest_timestamp = header.max_timestamp
                segment.offset_of_largest_timestamp = header.last_offset
    if segment.largest_timestamp > segment.time_index.last_timestamp:
        logger.warning("appending missing time index entry path=%s", segment.time_index.file.path)
        segment.time_index.file.ensure_free_slot()
        segment.write_final_time_entry()
    trailing_bytes = log_file.size - valid_bytes
    if trailing_bytes and (next_offset == next_base_offset or not any(log_file.read(valid_bytes, PADDING_PROBE_BYTES))):
        logger.warning(
            "trimming unused space path=%s valid_bytes=%d truncated_bytes=%d",
            log_file.path,
            valid_bytes,
            trailing_bytes,
        )
        log_file.truncate(valid_bytes)
