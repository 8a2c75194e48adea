"""A reference model of a log as a plain list of batches.

Every expected result is recomputed from the list in the simplest way, without indexes, caches or incremental state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from odradek.config.constants import LONG_MAX
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import BatchHeader, has_valid_crc, iter_batches
from odradek.protocol.records.control import ControlRecordType, parse_control_type
from odradek.protocol.records.record import Record, iter_records


class StoredBatch(NamedTuple):
    """A batch as stored in the log."""

    header: BatchHeader
    data: bytes
    records: tuple[Record, ...]

    @property
    def base(self) -> int:
        return self.header.base_offset

    @property
    def last(self) -> int:
        return self.header.last_offset


def stored_batches(data: bytes) -> list[StoredBatch]:
    """Split bytes into batches and assert that each is valid."""
    result = []
    for position, header in iter_batches(data):
        assert has_valid_crc(data, position, header), header
        end = position + header.size_bytes
        result.append(StoredBatch(header, data[position:end], tuple(iter_records(data, position, header))))
    assert sum(len(batch.data) for batch in result) == len(data), (result and result[-1].header, len(data))
    return result


@dataclass
class ModelProducer:
    """Producer state derived by replay."""

    epoch: int
    last_sequence: int = -1
    last_offset: int = -1
    txn_first_offset: int = -1


class ModelTransaction(NamedTuple):
    """A completed transaction, with its first offset and the offset of its marker."""

    producer_id: int
    first: int
    marker: int
    is_abort: bool


@dataclass
class ReplayResult:
    """The outcome of a replay."""

    producers: dict[int, ModelProducer] = field(default_factory=dict)
    completed: list[ModelTransaction] = field(default_factory=list)
    aborted_batches: set[int] = field(default_factory=set)  # base offsets


def replay(batches: Iterable[StoredBatch]) -> ReplayResult:
    """Derive producer and transaction state from batches in offset order."""
    result = ReplayResult()
    pending: dict[int, list[int]] = {}
    for batch in batches:
        header = batch.header
        if header.producer_id < 0:
            continue
        producer = result.producers.get(header.producer_id)
        if producer is None or producer.epoch != header.producer_epoch:
            txn_first = producer.txn_first_offset if producer is not None else -1
            producer = result.producers[header.producer_id] = ModelProducer(
                header.producer_epoch, txn_first_offset=txn_first
            )
        if not header.is_control:
            producer.last_offset = batch.last
            producer.last_sequence = header.base_sequence + header.last_offset_delta
            if header.is_transactional:
                pending.setdefault(header.producer_id, []).append(batch.base)
                if producer.txn_first_offset < 0:
                    producer.txn_first_offset = batch.base
        elif batch.records:
            is_abort = parse_control_type(batch.records[0].key) == ControlRecordType.ABORT
            if producer.txn_first_offset >= 0:
                result.completed.append(
                    ModelTransaction(header.producer_id, producer.txn_first_offset, batch.base, is_abort)
                )
            bases = pending.pop(header.producer_id, [])
            if is_abort:
                result.aborted_batches.update(bases)
            producer.txn_first_offset = -1
    return result


class SegmentSummary(NamedTuple):
    """The segment attributes that retention depends on."""

    base: int
    size: int
    timestamp: int  # largest record timestamp, or else the file's mtime


@dataclass
class ModelConsumer:
    """A consumer's position and read history."""

    is_read_committed: bool
    position: int = 0
    seen: list[StoredBatch] = field(default_factory=list)
    skipped: list[range] = field(default_factory=list)  # offsets deleted before they were consumed

    def consume(self, batch: StoredBatch) -> None:
        """Record a batch, asserting that it is in order and not a duplicate."""
        assert not self.seen or batch.base > self.seen[-1].last, batch.header
        self.seen.append(batch)
        self.position = batch.last + 1

    def skip_to(self, log_start: int) -> None:
        """Skip deleted offsets."""
        if log_start > self.position:
            self.skipped.append(range(self.position, log_start))
            self.position = log_start

    def truncate(self, offset: int) -> None:
        """Rewind to a truncation offset."""
        self.position = min(self.position, offset)
        self.seen = [batch for batch in self.seen if batch.last < offset]
        self.skipped = [range(item.start, min(item.stop, offset)) for item in self.skipped]

    def has_missed(self, batch: StoredBatch) -> bool:
        """Return whether the consumer moved past an existing batch without reading it."""
        is_skipped = any(batch.base in item for item in self.skipped)
        return batch.last < self.position and not is_skipped and batch.data not in {item.data for item in self.seen}


class LogModel:
    """The expected batches and offsets of a log."""

    def __init__(self) -> None:
        self.appended: list[StoredBatch] = []  # all untruncated batches in their original form, for replay
        self.stored: list[StoredBatch] = []  # current contents, including batches below the log start
        self.history: dict[int, set[bytes]] = {}  # every version of the batch at each base offset
        self.start = 0
        self.end = 0
        self.high_watermark = 0
        self.durable = 0  # end offset of the last completed flush
        # With scheduled delivery, consumers can read only below the delivery watermark. These are the highest value
        # that the watermark may have and the highest value observed so far.
        self.releasable = 0
        self.released = 0
        self.readers: list[ModelConsumer] = []
        self.retention_limit = LONG_MAX  # retention keeps offsets at or above this

    # --- mutations ---

    def add(self, batches: Sequence[StoredBatch]) -> None:
        for batch in batches:
            assert batch.base >= self.end, (batch.header, self.end)
            self.appended.append(batch)
            self.stored.append(batch)
            self.record_version(batch)
            self.end = batch.last + 1

    def record_version(self, batch: StoredBatch) -> None:
        self.history.setdefault(batch.base, set()).add(batch.data)

    def truncate(self, offset: int) -> None:
        """Truncate to `offset`."""
        if offset < self.end:
            self.appended = [batch for batch in self.appended if batch.last < offset]
            self.stored = [batch for batch in self.stored if batch.last < offset]
            self.end = offset
        self.start = min(self.start, offset)
        self.high_watermark = min(self.high_watermark, offset)
        self.durable = min(self.durable, offset)
        self.releasable, self.released = min(self.releasable, offset), min(self.released, offset)
        for reader in self.readers:
            reader.truncate(offset)

    def truncate_fully_and_start_at(self, offset: int) -> None:
        """Discard all batches and continue at `offset`."""
        self.appended, self.stored = [], []
        self.start = self.end = self.high_watermark = self.durable = offset
        self.releasable = self.released = offset
        for reader in self.readers:
            reader.truncate(0)
            reader.position = offset

    def drop_below(self, base: int) -> None:
        """Drop the batches of deleted segments below `base`."""
        self.stored = [batch for batch in self.stored if batch.base >= base]

    # --- queries ---

    def visible(self) -> list[StoredBatch]:
        """Return the batches that end at or above the log start offset."""
        return [batch for batch in self.stored if batch.last >= self.start]

    def readable(self, offset: int, bound: int) -> list[StoredBatch]:
        """Return the batches that a read from `offset` may return."""
        return [batch for batch in self.stored if batch.last >= offset and batch.last < bound]

    def last_stable(self, replayed: ReplayResult) -> range:
        """Return the valid last stable offsets: one value, unless the start of a transaction was deleted."""
        undecided = [item.txn_first_offset for item in replayed.producers.values() if item.txn_first_offset >= 0]
        undecided += [txn.first for txn in replayed.completed if txn.marker >= self.high_watermark]
        min_offset = max(min([self.high_watermark, *undecided]), self.start)
        max_offset = min([self.high_watermark, *(first for first in undecided if first >= self.start)])
        return range(min_offset, max_offset + 1)

    def find_by_timestamp(self, timestamp: int) -> Record | None:
        """Return the first record at or after `timestamp`, if it is below the high watermark."""
        for batch in self.visible():
            for record in batch.records:
                if record.timestamp >= timestamp and record.offset >= self.start:
                    return record if record.offset < self.high_watermark else None
        return None

    def first_pending(self, offset: int, limit: int) -> int:
        """Return the offset of the first batch from `offset` with a timestamp above `limit`, or the log end."""
        for batch in self.stored:
            if batch.last >= offset and batch.header.max_timestamp > limit:
                return max(batch.base, offset)
        return self.end

    def next_batch(self, offset: int) -> int:
        """Return the first offset at or after `offset` that is in a batch, skipping gaps."""
        return next((max(batch.base, offset) for batch in self.stored if batch.last >= offset), self.end)

    def latest_values(self, aborted_batches: set[int]) -> dict[bytes, tuple[int, bytes]]:
        """Return the latest committed (offset, value) per key, omitting deleted keys."""
        result: dict[bytes, tuple[int, bytes]] = {}
        for batch in self.stored:
            if batch.header.is_control or batch.base in aborted_batches:
                continue
            for record in batch.records:
                assert record.key is not None
                result.pop(record.key, None)
                if record.value is not None and record.offset >= self.start:
                    result[record.key] = (record.offset, record.value)
        return result

    def segment(self, base: int, end: int, size: int, mtime_ms: Callable[[], int]) -> SegmentSummary:
        batches = [batch for batch in self.stored if base <= batch.base < end]
        assert sum(len(batch.data) for batch in batches) == size, (base, end, size)
        newest = max([batch.header.max_timestamp for batch in batches], default=-1)
        return SegmentSummary(base, size, newest if newest >= 0 else mtime_ms())

    def first_retained_offset(self, segments: list[SegmentSummary], config: LogConfig, now_ms: int) -> int:
        """Return the base offset of the oldest retained segment, or the log end if all are deleted."""
        remaining = list(segments)
        while len(remaining) > 1 and remaining[1].base <= self.start and remaining[1].base <= self._removable_end:
            del remaining[0]
        if "delete" in config.cleanup_policy:
            total = sum(item.size for item in remaining)
            while (
                config.retention_bytes >= 0
                and self._can_delete_oldest(remaining)
                and total - remaining[0].size >= config.retention_bytes
            ):
                total -= remaining[0].size
                del remaining[0]
            while (
                config.retention_ms >= 0
                and self._can_delete_oldest(remaining)
                and now_ms - remaining[0].timestamp > config.retention_ms
            ):
                del remaining[0]
        return remaining[0].base if remaining else self.end

    @property
    def _removable_end(self) -> int:
        return min(self.high_watermark, self.retention_limit)

    def _can_delete_oldest(self, remaining: list[SegmentSummary]) -> bool:
        if not remaining:
            return False
        next_base = remaining[1].base if len(remaining) > 1 else self.end
        return next_base <= self._removable_end and (len(remaining) > 1 or remaining[0].size > 0)
