"""Scanning a segment for the first pending batch, and verifying the time index used to skip ahead.

On a topic with scheduled delivery, a batch is due (may be shown to consumers) if its max timestamp is at or below a
cutoff derived from the current time. Otherwise the batch is pending.

A scan reads a bounded number of batch headers. It stops at a read error or an invalid header. Due batches before that
point become visible, and all later batches stay hidden.

A time index restored from a backup or copied from another log may understate timestamps, which would expose pending
batches early. Full verification would read whole logs at startup, so the index is only spot-checked:

- The batch that the last index entry points to must have that entry's timestamp.
- The next few batches, and a few near the end of the segment, must not have a larger timestamp.

Indexes built by this process are not checked.
"""

from __future__ import annotations

import logging
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from odradek.protocol.records.batch import (
    CONTROL_BIT,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    BatchHeader,
)
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.segment.log_file import HEADER_WINDOW_BYTES, LogFile, intact_span, parse_header_any_magic
from odradek.storage.segment.segment import LogSegment, TimeIndexState

SPOT_CHECK_BATCHES: Final = 8
"""The number of batches checked after the last indexed batch, and again at the end of the segment."""

logger: Final = logging.getLogger(__name__)

STEPS_PER_READ: Final = 8
"""The cost of one read in steps, where one step is the cost of checking one header."""
UNLIMITED_STEPS: Final = 1 << 62
_HEADER_FIELDS: Final = Struct(">qi4xb4xhi8xq")  # base offset, length, magic, attributes, delta, max timestamp


def verify_largest_timestamp(segment: LogSegment, end_offset: int) -> bool:
    """Return whether a segment's largest timestamp can be trusted, spot-checking it on first use.

    `end_offset` is the exclusive bound of the segment's offsets. The first call may block on disk I/O and raise OSError
    or CorruptIndex.
    """
    segment.ensure_indexes_loaded()
    if segment.time_index_state is TimeIndexState.UNVERIFIED:
        largest_timestamp, offset = segment.largest_timestamp, segment.offset_of_largest_timestamp
        positions = segment.offset_index.lookup(offset), segment.last_indexed_position()
        if is_time_index_inconsistent(segment.log, end_offset, (largest_timestamp, offset), positions):
            logger.warning(
                "time index is inconsistent with segment, scanning all batches path=%s largest_timestamp=%d",
                segment.time_index.file.path,
                largest_timestamp,
            )
            segment.time_index_state = TimeIndexState.INVALID
        else:
            segment.time_index_state = TimeIndexState.VERIFIED
    return segment.time_index_state is TimeIndexState.VERIFIED


def is_time_index_inconsistent(
    log_file: LogFile, end_offset: int, last_entry: tuple[int, int], positions: tuple[int, int]
) -> bool:
    """Return whether sampled batches contradict the last time index entry. May block on disk I/O.

    Corrupt or unreadable batches do not count as a contradiction.

    Args:
        end_offset: Exclusive upper bound of the segment's offsets.
        last_entry: The entry's (timestamp, offset). The timestamp is -1 if the index is empty. Unless the `.log` is
            empty too, that counts as a contradiction, because the index entries may have been lost.
        positions: A batch boundary at or before the entry's batch, and one near the end of the file.
    """
    timestamp, offset = last_entry
    position, last_position = positions
    if timestamp < 0 or offset >= end_offset:
        return log_file.size > 0
    try:
        batch_position = log_file.find_batch(offset, position)
        if batch_position is None:
            return False
        indexed_header, *later_headers = _read_headers(log_file, batch_position, 1 + SPOT_CHECK_BATCHES)
        if indexed_header.last_offset >= end_offset:
            return False
        if indexed_header.base_offset > offset or indexed_header.max_timestamp != timestamp:
            return True
        if last_position > batch_position:
            later_headers += _read_headers(log_file, last_position, SPOT_CHECK_BATCHES)
    except (OSError, CorruptBatch):
        return False
    return any(header.max_timestamp > timestamp for header in later_headers)


def _read_headers(log_file: LogFile, position: int, count: int) -> list[BatchHeader]:
    headers = [header for _, header in islice(log_file.headers(position), count)]
    if not headers:
        raise CorruptBatch(f"no complete batch at byte {position} of {log_file.path}")
    return headers


class TimestampScanResult(NamedTuple):
    """The point at which a scan stopped."""

    position: int
    """Position of the pending or next unscanned batch, or the file size if none remains."""
    next_offset: int
    """The offset after the last due batch."""
    pending_timestamp: int | None
    """Max timestamp of the pending batch at `position`, or None if none was found."""
    remaining_steps: int
    failure: Exception | None
    """The error if the batch at `position` could not be read."""


class ScanBounds(NamedTuple):
    """The limits of a scan."""

    cutoff_ms: int
    """The largest timestamp that is due."""
    end_offset: int
    """Exclusive upper bound of the offsets to scan. A batch that reaches it stops the scan with CorruptBatch."""


def scan_until_pending(
    log_file: LogFile,
    position: int,
    next_offset: int,
    bounds: ScanBounds,
    steps: int,
    due_timestamps: list[int] | None = None,
) -> TimestampScanResult:
    """Scan batch headers until one has a max timestamp above the cutoff. May block on disk I/O.

    Args:
        position: Position of the first batch.
        next_offset: Offset after the previous batch. A batch that ends below it is corrupt.
        steps: Approximate work limit, where checking one header costs one step.
        due_timestamps: If given, receives the timestamp of each due batch. Transaction markers are left out, since they
            carry the commit time and not a delivery time.

    Returns:
        The point at which the scan stopped, including any read error.
    """
    chunk_pos = 0
    cutoff_ms, end_offset = bounds
    unpack = _HEADER_FIELDS.unpack_from
    try:
        while position < log_file.size and steps > 0:
            chunk_pos = 0
            position, end = intact_span(log_file.holes, position, log_file.size)
            if position == end:
                break
            chunk = log_file.read(position, min(HEADER_WINDOW_BYTES, end - position))
            size = len(chunk)
            steps -= STEPS_PER_READ
            while chunk_pos < size:
                if size - chunk_pos >= HEADER_SIZE:
                    base_offset, length, magic, attributes, last_offset_delta, timestamp = unpack(chunk, chunk_pos)
                elif position + size < end:
                    break  # The header is incomplete, so the next read starts with it.
                else:
                    length, magic, attributes = 0, 0, 0
                if magic != MAGIC_V2 or length < MIN_BATCH_LENGTH:
                    header = parse_header_any_magic(chunk, chunk_pos)
                    base_offset, length, last_offset_delta = header.base_offset, header.batch_length, 0
                    timestamp = header.max_timestamp
                last_offset = base_offset + last_offset_delta
                batch_end = chunk_pos + length + LOG_OVERHEAD
                if not next_offset <= last_offset < end_offset or position + batch_end > end:
                    raise CorruptBatch(f"invalid batch at byte {position + chunk_pos} of {log_file.path}")
                if timestamp > cutoff_ms:
                    return TimestampScanResult(position + chunk_pos, next_offset, timestamp, steps, None)
                if due_timestamps is not None and not attributes & CONTROL_BIT:
                    due_timestamps.append(timestamp)
                next_offset = last_offset + 1
                chunk_pos = batch_end
                steps -= 1
                if steps <= 0:
                    break
            if not chunk_pos:
                raise CorruptBatch(f"incomplete batch header ({size} bytes) at position {position} of {log_file.path}")
            position += chunk_pos
    except (OSError, CorruptBatch) as error:
        return TimestampScanResult(position + chunk_pos, next_offset, None, steps, error)
    return TimestampScanResult(position, next_offset, None, steps, None)


class ScanStart(NamedTuple):
    """A point to resume scanning from. All batches before `position` are due and below `next_offset`."""

    position: int
    next_offset: int


def resolve_time_index_entry(log_file: LogFile, position: int, entry: tuple[int, int]) -> ScanStart | None:
    """Locate the batch that a time index entry refers to, searching forward from `position`.

    Returns None if no batch matches, meaning the entry or position does not belong to this file. May block on disk I/O
    and raise OSError or CorruptBatch.
    """
    timestamp, offset = entry
    batch_position = log_file.find_batch(offset, position)
    if batch_position is None:
        return None
    header = log_file.header_at(batch_position)
    if header.base_offset > offset or header.max_timestamp != timestamp:
        return None
    return ScanStart(batch_position, header.base_offset)
