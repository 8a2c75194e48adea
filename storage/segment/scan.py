"""The recovery scan of a `.log`: validates lengths, CRCs and offsets, and collects index entries.

The file is read once in large chunks (windows), with no per-record work and little per-batch work. The caller's
`on_batch` callback receives only the batches needed to rebuild the leader epochs and the producer state: the first
batch of a leader epoch, producer or transaction, control batches, and the most recent batches of each producer.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.protocol.records.batch import (
    CONTROL_BIT,
    CRC_DATA_START,
    HEADER,
    NO_TIMESTAMP,
    TRANSACTIONAL_BIT,
)
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET, OFFSET_ENTRY, TIME_ENTRY, OffsetIndex, TimeIndex
from odradek.storage.segment.log_file import (
    BatchCallback,
    BatchView,
    LogFile,
    ProducerBatchFilter,
    has_valid_crc,
)
from odradek.storage.stats import LoadProgress

WINDOW_BYTES = 1 << 20  # a window larger than the CPU caches gains nothing


class OffsetOverflow(Exception):
    """A batch's relative offset exceeds 2^31 - 1 and cannot be indexed, so the segment must be split.

    Args:
        base_offset: Base offset of the segment.
        last_offset: Last offset of the batch that does not fit.
    """

    def __init__(self, base_offset: int, last_offset: int) -> None:
        super().__init__(f"offset {last_offset} overflows the segment with base offset {base_offset}")
        self.base_offset = base_offset


class IndexBuilder:
    """Collects offset and time index entries during a scan and writes them together.

    Entries beyond segment.index.bytes are dropped, which makes lookups slower but still correct.

    Args:
        offset_index: The offset index whose entries `write` replaces.
        time_index: The time index whose entries `write` replaces.
        interval_bytes: The value of index.interval.bytes.
    """

    __slots__ = (
        "_interval_bytes",
        "_last_timestamp",
        "_offset_entries",
        "_offset_index",
        "_time_entries",
        "_time_index",
        "base_offset",
        "largest_timestamp",
        "next_entry_position",
        "offset_of_largest_timestamp",
    )

    def __init__(self, offset_index: OffsetIndex, time_index: TimeIndex, interval_bytes: int) -> None:
        self._offset_index = offset_index
        self._time_index = time_index
        self.base_offset = offset_index.base_offset
        self._interval_bytes = interval_bytes
        self._offset_entries = bytearray()
        self._time_entries = bytearray()
        self._last_timestamp = NO_TIMESTAMP  # The timestamp in the last time index entry.
        self.next_entry_position = interval_bytes  # the first batch after this position is indexed
        self.largest_timestamp = NO_TIMESTAMP
        self.offset_of_largest_timestamp = self.base_offset

    def add_batch(self, position: int, last_offset: int, max_timestamp: int) -> None:
        """Update the largest timestamp, and index the batch if it is more than index.interval.bytes past the last
        entry.

        Raises:
            OffsetOverflow: `last_offset` is too far above the base offset to be indexed.
        """
        if last_offset - self.base_offset > MAX_RELATIVE_OFFSET:
            raise OffsetOverflow(self.base_offset, last_offset)
        if max_timestamp > self.largest_timestamp:
            self.largest_timestamp, self.offset_of_largest_timestamp = max_timestamp, last_offset
        if position > self.next_entry_position:
            self._add_entry(position, last_offset)

    def _add_entry(self, position: int, last_offset: int) -> None:
        """Add index entries for a batch unless the index is full."""
        if len(self._offset_entries) >= self._offset_index.file.max_entries * OFFSET_ENTRY.size:
            return
        self.next_entry_position = position + self._interval_bytes
        self._offset_entries += OFFSET_ENTRY.pack(last_offset - self.base_offset, position)
        # Keep a slot free for the entry that `write` adds.
        if len(self._time_entries) < (self._time_index.file.max_entries - 1) * TIME_ENTRY.size:
            self._add_time_entry()

    def write(self) -> None:
        """Write both indexes, including the final time index entry. Blocks on disk I/O."""
        self._add_time_entry()
        self._offset_index.replace(self._offset_entries)
        self._time_index.replace(self._time_entries)

    def _add_time_entry(self) -> None:
        if self.largest_timestamp > self._last_timestamp:
            self._last_timestamp = self.largest_timestamp
            self._time_entries += TIME_ENTRY.pack(
                self.largest_timestamp, self.offset_of_largest_timestamp - self.base_offset
            )


class SegmentScanResult(NamedTuple):
    """The valid prefix of a segment. `corruption` is the reason the scan stopped early, or empty."""

    valid_bytes: int
    next_offset: int
    corruption: str
    truncated_bytes: int = 0  # set by recover_segment


def scan_segment(
    log: LogFile, index_builder: IndexBuilder, on_batch: BatchCallback, progress: LoadProgress, *, latest_epoch: int
) -> SegmentScanResult:
    """Read a segment up to the first invalid batch. Blocks on disk I/O.

    Args:
        log: The segment's `.log` file.
        index_builder: A new builder, which receives the index entries of the valid batches.
        on_batch: Called for valid batches that affect producer state or start a leader epoch.
        progress: Receives the number of bytes scanned.
        latest_epoch: The latest leader epoch already known; -1 for none.

    Returns:
        The size and next offset of the valid batches, and a description of the first invalid batch, if any.

    Raises:
        OffsetOverflow: The segment must be split.
        OSError: A read failed.
    """
    batch_filter = ProducerBatchFilter(on_batch)
    position = reported_bytes = 0
    next_offset = index_builder.base_offset
    corruption = ""
    batches = log.batches(window_bytes=WINDOW_BYTES, max_buffered_bytes=WINDOW_BYTES)
    while position < log.size:
        try:
            batch = next(batches, None)
            if batch is None:
                raise CorruptBatch("torn batch")
            if not _has_valid_crc(log, batch):
                raise CorruptBatch("wrong CRC")
            if batch.last_offset < next_offset:
                raise CorruptBatch(f"offset {batch.last_offset} is not above {next_offset - 1}")
        except CorruptBatch as error:
            corruption = f"{error} at byte {position}"
            break
        index_builder.add_batch(position, batch.last_offset, batch.max_timestamp)
        if batch.producer_id >= 0 or batch.leader_epoch > latest_epoch:
            key = ~batch.producer_id if batch.attributes & TRANSACTIONAL_BIT else batch.producer_id
            headers = batch_filter.headers_by_producer.get(key)
            if headers is not None and batch.leader_epoch <= latest_epoch and not batch.attributes & CONTROL_BIT:
                headers.append(HEADER.unpack_from(batch.buffer, batch.start))
            else:
                batch_filter.emit(batch.header(), batch.data())
                latest_epoch = max(latest_epoch, batch.leader_epoch)
        position, next_offset = position + batch.size, batch.last_offset + 1
        if batch.start == 0:  # once per read
            progress.scanned_bytes += position - reported_bytes
            reported_bytes = position
    progress.scanned_bytes += log.size - reported_bytes
    batch_filter.drain_all()
    return SegmentScanResult(position, next_offset, corruption)


def _has_valid_crc(log: LogFile, batch: BatchView) -> bool:
    """Check the CRC of a batch. One that exceeds its buffer is read in chunks, because its length may be corrupt."""
    if batch.start + batch.size <= len(batch.buffer):
        return batch.has_valid_crc()
    if batch.is_legacy:
        return has_valid_crc(batch.header(), memoryview(log.read(batch.position, batch.size)))
    buffered = batch.data()
    crc, end = crc32c(buffered[CRC_DATA_START:]), batch.position + batch.size
    for position in range(batch.position + len(buffered), end, WINDOW_BYTES):
        crc = crc32c(log.read(position, min(WINDOW_BYTES, end - position)), crc)
    return crc == batch.header().crc
