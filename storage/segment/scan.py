"""The recovery scan of a `.log`: validates lengths, CRCs and offsets, and collects index entries.

The file is read once in large chunks (windows), with no per-record work and little per-batch work. The caller's
`on_batch` callback receives only the batches needed to rebuild the leader epochs and the producer state: the first
batch of a leader epoch, producer or transaction, control batches, and the most recent batches of each producer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from odradek.protocol.records.batch import (
    CONTROL_BIT,
    HEADER,
    NO_TIMESTAMP,
    TRANSACTIONAL_BIT,
)
from odradek.storage.segment.damage import DamagedRange
from odradek.storage.segment.indexes import (
    MAX_INDEX_INTERVAL_BYTES,
    MAX_RELATIVE_OFFSET,
    OFFSET_ENTRY,
    TIME_ENTRY,
    OffsetIndex,
    TimeIndex,
)
from odradek.storage.segment.log_file import (
    BatchCallback,
    BatchView,
    ProducerBatchFilter,
)
from odradek.storage.stats import LoadProgress

DamageCallback = Callable[[DamagedRange], bool]
"""Returns whether the scan continues after the range."""


class OffsetOverflow(Exception):
    """A batch's relative offset exceeds 2^31 - 1 and cannot be indexed, so the segment must be split."""

    def __init__(self, base_offset: int, last_offset: int) -> None:
        super().__init__(f"offset {last_offset} overflows the segment with base offset {base_offset}")
        self.base_offset = base_offset


class IndexBuilder:
    """Collects offset and time index entries during a scan and writes them together.

    Beyond segment.index.bytes, the offset index gets an entry only every MAX_INDEX_INTERVAL_BYTES, and the time index
    gets only its final entry. That makes lookups slower but still correct.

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
        """Update the largest timestamp, and index the batch if index.interval.bytes have passed since the last entry.

        Args:
            position: Start of the batch in the segment, in bytes.
            last_offset: Offset of its last record.
            max_timestamp: Its largest timestamp in epoch milliseconds, or -1 if it has none.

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
        self._offset_entries += OFFSET_ENTRY.pack(last_offset - self.base_offset, position)
        is_full = len(self._offset_entries) >= self._offset_index.file.max_entries * OFFSET_ENTRY.size
        self.next_entry_position = position + (MAX_INDEX_INTERVAL_BYTES if is_full else self._interval_bytes)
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
    """The part of a segment that is kept. `corruption` is the reason the scan stopped early, or empty."""

    valid_bytes: int
    next_offset: int
    corruption: str
    truncated_bytes: int = 0  # set by recover_segment


class SegmentScan:
    """A resumable scan of one segment.

    Args:
        items: The result of `iter_segment`.
        index_builder: A new builder, which receives the index entries of the intact and restored batches.
        on_batch: Called for those batches that affect producer state or start a leader epoch.
        on_damage: Called for each damaged range, after `on_batch` has received the batches before it.
        progress: Receives the number of bytes scanned.
        latest_epoch: The latest leader epoch already known; -1 for none.
    """

    def __init__(
        self,
        items: Iterator[BatchView | DamagedRange],
        index_builder: IndexBuilder,
        on_batch: BatchCallback,
        on_damage: DamageCallback,
        progress: LoadProgress,
        *,
        latest_epoch: int,
    ) -> None:
        self._items = items
        self._index_builder = index_builder
        self._batch_filter = ProducerBatchFilter(on_batch)
        self._on_damage = on_damage
        self._progress = progress
        self._latest_epoch = latest_epoch
        self.position = 0
        self.next_offset = index_builder.base_offset
        self.stop_reason = ""  # of the damage at which the scan stopped

    def run(self, max_bytes: int) -> bool:
        """Scan about `max_bytes` and return whether more may remain. Blocks on disk I/O.

        Raises:
            OffsetOverflow: The segment must be split.
            OSError: A read failed.
        """
        start, has_more = self.position, False
        for item in self._items:
            if isinstance(item, BatchView):
                self._add_batch(item)
            else:
                self._batch_filter.drain_all()
                if not self._on_damage(item):
                    self.stop_reason = item.reason
                    break
                if item.restored is not None:
                    self._add_batch(item.restored)
                self.position = item.end_position
            if self.position - start >= max_bytes:
                has_more = True
                break
        if not has_more:
            self._batch_filter.drain_all()
        self._progress.scanned_bytes += self.position - start
        return has_more

    def _add_batch(self, batch: BatchView) -> None:
        self._index_builder.add_batch(batch.position, batch.last_offset, batch.max_timestamp)
        if batch.producer_id >= 0 or batch.leader_epoch > self._latest_epoch:
            key = ~batch.producer_id if batch.attributes & TRANSACTIONAL_BIT else batch.producer_id
            headers = self._batch_filter.headers_by_producer.get(key)
            if headers is not None and batch.leader_epoch <= self._latest_epoch and not batch.attributes & CONTROL_BIT:
                headers.append(HEADER.unpack_from(batch.buffer, batch.start))
            else:
                self._batch_filter.emit(batch.header(), batch.data())
                self._latest_epoch = max(self._latest_epoch, batch.leader_epoch)
        self.position, self.next_offset = batch.position + batch.size, batch.last_offset + 1
