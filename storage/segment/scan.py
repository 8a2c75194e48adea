"""The recovery scan of a `.log`: validates lengths, CRCs and offsets, and collects index entries.

The file is read once into a reused buffer (the window), with no per-record work and little per-batch work. The caller's
`on_batch` callback receives only the batches needed to rebuild the leader epochs and the producer state: the first
batch of a leader epoch, producer or transaction, control batches, and the most recent batches of each producer.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.protocol.records.batch import (
    CONTROL_BIT,
    CRC_DATA_START,
    HEADER,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    NO_TIMESTAMP,
    PARTIAL_HEADER,
    TRANSACTIONAL_BIT,
    BatchHeader,
    header_from_fields,
)
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch
from odradek.storage.env.fs import File
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET, OFFSET_ENTRY, TIME_ENTRY, OffsetIndex, TimeIndex
from odradek.storage.segment.log_file import (
    BatchCallback,
    LogFile,
    ProducerBatchFilter,
    has_valid_crc,
    parse_header_any_magic,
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
        "_base_offset",
        "_interval_bytes",
        "_last_timestamp",
        "_offset_entries",
        "_offset_index",
        "_time_entries",
        "_time_index",
        "largest_timestamp",
        "next_entry_position",
        "offset_of_largest_timestamp",
    )

    def __init__(self, offset_index: OffsetIndex, time_index: TimeIndex, interval_bytes: int) -> None:
        self._offset_index = offset_index
        self._time_index = time_index
        self._base_offset = offset_index.base_offset
        self._interval_bytes = interval_bytes
        self._offset_entries = bytearray()
        self._time_entries = bytearray()
        self._last_timestamp = NO_TIMESTAMP  # The timestamp in the last time index entry.
        self.next_entry_position = interval_bytes  # the first batch after this position is indexed
        self.largest_timestamp = NO_TIMESTAMP
        self.offset_of_largest_timestamp = self._base_offset

    def add_batch(self, position: int, last_offset: int, max_timestamp: int) -> None:
        """Update the largest timestamp, and index the batch if it is more than index.interval.bytes past the last
        entry.

        Raises:
            OffsetOverflow: `last_offset` is too far above the base offset to be indexed.
        """
        if last_offset - self._base_offset > MAX_RELATIVE_OFFSET:
            raise OffsetOverflow(self._base_offset, last_offset)
        if max_timestamp > self.largest_timestamp:
            self.largest_timestamp, self.offset_of_largest_timestamp = max_timestamp, last_offset
        if position > self.next_entry_position:
            self.add_entry(position, last_offset)

    def add_entry(self, position: int, last_offset: int) -> None:
        """Add index entries for a batch unless the index is full."""
        if len(self._offset_entries) >= self._offset_index.file.max_entries * OFFSET_ENTRY.size:
            return
        self.next_entry_position = position + self._interval_bytes
        self._offset_entries += OFFSET_ENTRY.pack(last_offset - self._base_offset, position)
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
                self.largest_timestamp, self.offset_of_largest_timestamp - self._base_offset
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
    return _SegmentScanner(log, index_builder, on_batch, progress, latest_epoch).run()


class _SegmentScanner:
    """The state of one scan. For speed, `_scan_window` works on local copies of the attributes."""

    __slots__ = (
        "_base_offset",
        "_batch_filter",
        "_buffer",
        "_file",
        "_index_builder",
        "_last_offset",
        "_latest_epoch",
        "_log",
        "_log_size",
        "_progress",
        "_reported_bytes",
    )

    def __init__(
        self,
        log: LogFile,
        index_builder: IndexBuilder,
        on_batch: BatchCallback,
        progress: LoadProgress,
        latest_epoch: int,
    ) -> None:
        self._log = log
        self._file: File = log.open()
        self._log_size = log.size
        self._buffer = memoryview(bytearray(min(WINDOW_BYTES, log.size)))
        self._index_builder = index_builder
        self._base_offset = index_builder.offset_of_largest_timestamp
        self._progress = progress
        self._reported_bytes = 0  # already added to the progress counter
        self._latest_epoch = latest_epoch
        self._last_offset = self._base_offset - 1
        self._batch_filter = ProducerBatchFilter(on_batch)

    def run(self) -> SegmentScanResult:
        position, corruption = 0, ""
        while position < self._log_size and not corruption:
            window = self._buffer[: self._file.read_into(self._buffer[: self._log_size - position], position)]
            self._report_progress(position + len(window))
            window_pos, corruption = self._scan_window(window, 0, position)
            while not corruption:
                size, corruption = self._scan_single_batch(
                    window[window_pos:], position + window_pos, is_mid_window=window_pos > 0
                )
                if not size:
                    break
                window_pos, corruption = self._scan_window(window, window_pos + size, position)
            position += window_pos
            self._report_progress(position)
        self._batch_filter.drain_all()
        return SegmentScanResult(position, self._last_offset + 1, corruption)

    def _report_progress(self, end: int) -> None:
        """Report progress up to position `end`, without counting reread bytes twice."""
        if end > self._reported_bytes:
            self._progress.scanned_bytes += end - self._reported_bytes
            self._reported_bytes = end

    def _scan_window(self, window: memoryview, window_pos: int, window_start: int) -> tuple[int, str]:
        """Scan the complete v2 batches in a window. Return the position reached and any corruption.

        Stops without an error at a partial or legacy batch.
        """
        unpack, unpack_header = PARTIAL_HEADER.unpack_from, HEADER.unpack_from
        index_builder, headers_by_producer = self._index_builder, self._batch_filter.headers_by_producer
        last_offset, latest_epoch = self._last_offset, self._latest_epoch
        max_offset = self._base_offset + MAX_RELATIVE_OFFSET
        largest_timestamp = index_builder.largest_timestamp
        next_entry_position = index_builder.next_entry_position - window_start
        window_size, corruption = len(window), ""
        max_header_pos = window_size - HEADER_SIZE
        while window_pos <= max_header_pos:
            base_offset, length, epoch, magic, crc, attributes, delta, max_timestamp, producer_id = unpack(
                window, window_pos
            )
            batch_end = window_pos + length + LOG_OVERHEAD
            if batch_end > window_size or magic != MAGIC_V2 or length < MIN_BATCH_LENGTH:
                break
            if crc32c(window[window_pos + CRC_DATA_START : batch_end]) != crc:
                corruption = f"wrong CRC at byte {window_start + window_pos}"
                break
            batch_last_offset = base_offset + delta
            if batch_last_offset <= last_offset or batch_last_offset > max_offset:
                corruption = self._describe_invalid_offset(batch_last_offset, last_offset, window_start + window_pos)
                break
            last_offset = batch_last_offset
            if max_timestamp > largest_timestamp:
                largest_timestamp = index_builder.largest_timestamp = max_timestamp
                index_builder.offset_of_largest_timestamp = last_offset
            if window_pos > next_entry_position:
                index_builder.add_entry(window_start + window_pos, last_offset)
                next_entry_position = index_builder.next_entry_position - window_start
            if producer_id >= 0 or epoch > latest_epoch:
                headers = headers_by_producer.get(producer_id if not attributes & TRANSACTIONAL_BIT else ~producer_id)
                if headers is not None and epoch <= latest_epoch and not attributes & CONTROL_BIT:
                    headers.append(unpack_header(window, window_pos))
                else:
                    latest_epoch = self._emit_batch(
                        header_from_fields(unpack_header(window, window_pos)), window[window_pos:batch_end]
                    )
            window_pos = batch_end
        self._last_offset = last_offset
        return window_pos, corruption

    def _emit_batch(self, header: BatchHeader, batch: memoryview) -> int:
        """Pass a batch to `on_batch`, after any buffered headers of its producer. Return the latest leader epoch."""
        self._batch_filter.emit(header, batch)
        self._latest_epoch = max(self._latest_epoch, header.partition_leader_epoch)
        return self._latest_epoch

    def _describe_invalid_offset(self, offset: int, previous_offset: int, position: int) -> str:
        """Return the error message for an out-of-order offset, or raise OffsetOverflow if it is too large."""
        if offset > self._base_offset + MAX_RELATIVE_OFFSET:
            raise OffsetOverflow(self._base_offset, offset)
        return f"offset {offset} at byte {position} is not above {previous_offset}"

    def _scan_single_batch(self, window: memoryview, position: int, *, is_mid_window: bool) -> tuple[int, str]:
        """Scan the batch at which `_scan_window` stopped: a legacy batch, or one that is not entirely in the window.

        Returns:
            The batch's size, and a description of any corruption. The size is 0 if the batch is corrupt or must be read
            again at the start of a new window.
        """
        if is_mid_window and len(window) < HEADER_SIZE:
            return 0, ""
        try:
            header = parse_header_any_magic(window, 0)
        except CorruptBatch as error:
            return 0, f"{error} at byte {position}"
        size = header.size_bytes
        if size > len(window):
            if is_mid_window:
                return 0, ""
            if position + size > self._log_size:
                return 0, f"a batch of {size} bytes at byte {position} is torn"
        if not self._has_valid_crc(header, window, position):
            return 0, f"wrong CRC at byte {position}"
        last_offset = header.last_offset
        if not self._last_offset < last_offset <= self._base_offset + MAX_RELATIVE_OFFSET:
            return 0, self._describe_invalid_offset(last_offset, self._last_offset, position)
        self._last_offset = last_offset
        self._index_builder.add_batch(position, last_offset, header.max_timestamp)
        if header.producer_id >= 0 or header.partition_leader_epoch > self._latest_epoch:
            self._emit_batch(header, window[:size])
        return size, ""

    def _has_valid_crc(self, header: BatchHeader, window: memoryview, position: int) -> bool:
        """Check the CRC of a batch, reading it in chunks if it is larger than the window."""
        size = header.size_bytes
        if size <= len(window):
            return has_valid_crc(header, window[:size])
        if header.magic != MAGIC_V2:
            return has_valid_crc(header, memoryview(self._log.read(position, size)))
        crc, bytes_read = crc32c(window[CRC_DATA_START:]), len(window)
        buffer = memoryview(bytearray(min(WINDOW_BYTES, size - bytes_read)))
        while bytes_read < size:
            chunk_size = self._file.read_into(buffer[: size - bytes_read], position + bytes_read)
            if not chunk_size:
                return False
            crc, bytes_read = crc32c(buffer[:chunk_size], crc), bytes_read + chunk_size
            self._report_progress(position + bytes_read)
        return crc == header.crc
