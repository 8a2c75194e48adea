"""Appending to a log and rolling segments.

A leader append runs these steps in order:

1. Validate, so that a rejected batch changes nothing. Then assign the log append time, if the topic uses it. The time
   of an earlier validation would not do, because other batches may have been appended since.
2. Check the size against segment.bytes, so that an oversized batch does not cause a roll.
3. On a topic with scheduled delivery, a batch's max timestamp is the time at which consumers may read it. Check
   that timestamp for a client batch, also before any roll. A duplicate is acknowledged regardless of its timestamp.
   The check stays valid until step 7, because no other append can happen in between.
4. Roll if needed. A roll writes a producer snapshot, which must not include the new batch. As in Kafka, the log
   rolls even if step 5 then rejects the batch, which is harmless. A duplicate does not roll the log.
5. Check the producer state. A duplicate returns its original offsets. The batch has not been written yet.
6. Assign the base offset and leader epoch, which the CRC does not cover.
7. Write. On failure truncate the file, so that the next append starts on a batch boundary.
8. Update the producer state, the log end offset and the state of scheduled delivery. This comes last, so that
   none of them includes a batch whose write failed.

Source: Kafka's UnifiedLog.append, LocalLog.roll.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from odradek._compiled import mypyc_attr
from odradek.config.views import LogConfig
from odradek.protocol.records.batch import (
    CONTROL_BIT,
    CRC_DATA_START,
    HEADER,
    HEADER_SIZE,
    LOG_APPEND_TIME_BIT,
    LOG_OVERHEAD,
    MAGIC_V2,
    MIN_BATCH_LENGTH,
    NO_TIMESTAMP,
    OFFSET_LENGTH_EPOCH,
    PARTIAL_HEADER,
    PREFIX_SIZE,
    TRANSACTIONAL_BIT,
    BatchHeader,
    header_from_fields,
    iter_batches,
    parse_prefix,
    patch_offset_and_epoch,
    patch_timestamps,
    to_bytes,
)
from odradek.protocol.records.control import EndTxnMarker
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch, InvalidBatch
from odradek.storage.checkpoints.flush_state import create_roll_marker
from odradek.storage.env.disk import Disk
from odradek.storage.env.fs import Buffer
from odradek.storage.errors import (
    CorruptIndex,
    CorruptRecord,
    InvalidRecord,
    InvalidTimestamp,
    LogClosed,
    RecordListTooLarge,
    StorageFailure,
)
from odradek.storage.log.producer_replay import apply_appended_batch, read_txn_marker
from odradek.storage.log.state import LogState
from odradek.storage.log.validator import ValidatedBatch, validate
from odradek.storage.producers.state import MANY_PRODUCERS, BatchMetadata
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET, BatchLocation
from odradek.storage.segment.log_file import ProducerBatchFilter, has_valid_crc, parse_header_any_magic
from odradek.storage.segment.segment import LogSegment, check_index_size
from odradek.storage.types import AppendOrigin

NO_LIMIT: Final = 1 << 62

_pack_offset_length_epoch_into: Final = OFFSET_LENGTH_EPOCH.pack_into
_CLIENT: Final = AppendOrigin.CLIENT
_RAFT: Final = AppendOrigin.RAFT
_REPLICATION: Final = AppendOrigin.REPLICATION


class BatchSet:
    """Offsets, epochs, timestamps and producer updates of consecutive batches about to be appended.

    Parsing modifies neither the log nor the buffer. To keep the cost per batch low, `producer_updates` holds only the
    batches that determine the final producer state: each producer's first batch, its control batches and its most
    recent batches.
    """

    __slots__ = ("batches", "end_offset", "epochs", "first_offset", "max_timestamp", "producer_updates", "size")

    def __init__(self, end_offset: int) -> None:
        self.batches: list[BatchLocation] = []  # (position, last offset, max timestamp)
        self.size = 0
        self.first_offset = end_offset
        self.end_offset = end_offset  # exclusive
        self.max_timestamp = -1
        self.epochs: list[tuple[int, int]] = []  # (leader epoch, start offset)
        self.producer_updates: list[tuple[BatchHeader, EndTxnMarker | None]] = []

    @property
    def last_offset(self) -> int:
        """The last offset of the last batch, inclusive."""
        return self.end_offset - 1

    def parse(self, data: memoryview, *, max_batches: int = NO_LIMIT) -> None:
        """Parse up to `max_batches` complete batches, ignoring a trailing partial batch.

        Raises:
            CorruptRecord: A batch has an invalid size or CRC.
            InvalidRecord: The offsets do not increase, or a control batch is malformed.
        """
        position, batch_filter = 0, ProducerBatchFilter(self._add_producer_update)
        try:
            while len(self.batches) < max_batches:
                position = self._parse_v2_batches(data, position, max_batches, batch_filter)
                batch_end = self._parse_legacy_batch(data, position) if len(self.batches) < max_batches else position
                if batch_end == position:
                    break
                position = batch_end
        except CorruptBatch as error:
            raise CorruptRecord(str(error)) from error
        except InvalidBatch as invalid_batch:
            raise InvalidRecord(f"malformed control batch: {invalid_batch}") from invalid_batch
        self.size = position
        batch_filter.drain_all()
        if self.batches:
            self.max_timestamp = max([timestamp for _, _, timestamp in self.batches])
            self.first_offset = self._first_offset(data)

    def _first_offset(self, data: memoryview) -> int:
        """Return a lower bound for the first offset. A legacy message stores only its last offset."""
        header = parse_header_any_magic(data, 0)
        if header.magic >= MAGIC_V2:
            return header.base_offset
        return max(self.first_offset, self.last_offset - MAX_RELATIVE_OFFSET)

    def _parse_legacy_batch(self, data: memoryview, position: int) -> int:
        """Parse a v0 or v1 batch. Return its end position, or `position` if the batch is incomplete."""
        if len(data) - position < PREFIX_SIZE:
            return position
        batch_end = position + parse_prefix(data, position).size_bytes
        if batch_end > len(data):
            return position
        header = parse_header_any_magic(data, position)
        if not has_valid_crc(header, data[position:batch_end]):
            raise CorruptRecord(f"batch at offset {header.base_offset} has a wrong CRC")
        if header.base_offset < self.end_offset:
            raise InvalidRecord(f"batch at offset {header.base_offset} is below the log end offset {self.end_offset}")
        self.batches.append((position, header.last_offset, header.max_timestamp))
        self.end_offset = header.next_offset
        return batch_end

    def _add_producer_update(self, header: BatchHeader, batch: memoryview) -> None:
        self.producer_updates.append((header, read_txn_marker(header, batch)))

    def _parse_v2_batches(
        self, data: memoryview, position: int, max_batches: int, batch_filter: ProducerBatchFilter
    ) -> int:
        """Parse until a partial batch, a legacy batch or `max_batches`, and return the position reached."""
        unpack, unpack_header, headers_by_producer = (
            PARTIAL_HEADER.unpack_from,
            HEADER.unpack_from,
            batch_filter.headers_by_producer,
        )
        batches, add_batch = self.batches, self.batches.append
        end_offset = self.end_offset
        latest_epoch = self.epochs[-1][0] if self.epochs else None
        size = len(data)
        max_header_position, remaining_batches = size - HEADER_SIZE, max_batches - len(batches)
        while position <= max_header_position and remaining_batches > 0:
            base_offset, length, epoch, magic, crc, attributes, last_offset_delta, max_timestamp, producer_id = unpack(
                data, position
            )
            batch_end = position + length + LOG_OVERHEAD
            if batch_end > size or magic != MAGIC_V2 or length < MIN_BATCH_LENGTH:
                break
            if crc32c(data[position + CRC_DATA_START : batch_end]) != crc:
                raise CorruptRecord(f"batch at offset {base_offset} has a wrong CRC")
            if base_offset < end_offset:
                raise InvalidRecord(f"batch at offset {base_offset} is below the log end offset {end_offset}")
            if epoch != latest_epoch:
                self.epochs.append((epoch, base_offset))
                latest_epoch = epoch
            if producer_id >= 0:
                key = producer_id if not attributes & TRANSACTIONAL_BIT else ~producer_id
                headers = headers_by_producer.get(key)
                if headers is not None and not attributes & CONTROL_BIT:
                    headers.append(unpack_header(data, position))
                else:
                    batch_filter.emit(header_from_fields(unpack_header(data, position)), data[position:batch_end])
            end_offset = base_offset + last_offset_delta + 1
            add_batch((position, end_offset - 1, max_timestamp))
            remaining_batches -= 1
            position = batch_end
        self.end_offset = end_offset
        return position


@mypyc_attr(acyclic=True, free_list_len=1)
class AppendResult:
    """The inclusive offset range of an append. For a duplicate, the range of the original batch.

    After a leader's append of one batch, `batch` is the buffer that was written. It may be the caller's own.
    """

    __slots__ = ("base_offset", "batch", "is_duplicate", "last_offset", "log_append_time_ms", "log_start_offset")

    def __init__(
        self,
        base_offset: int,
        last_offset: int,
        log_append_time_ms: int,
        log_start_offset: int,
        is_duplicate: bool,
        batch: Buffer = b"",
    ) -> None:
        self.base_offset = base_offset
        self.last_offset = last_offset
        self.log_append_time_ms = log_append_time_ms
        self.log_start_offset = log_start_offset
        self.is_duplicate = is_duplicate
        self.batch = batch


def should_roll(
    segment: LogSegment, config: LogConfig, *, size: int, last_offset: int, timestamp: int, now_ms: int
) -> bool:
    """Return whether a batch with this size, last offset and max timestamp needs a new segment."""
    if not 0 <= last_offset - segment.base_offset <= MAX_RELATIVE_OFFSET:
        return True
    segment_size = segment.log.size
    if segment_size > config.segment_bytes - size or segment.is_index_full:
        return True
    return (
        segment_size > 0
        and segment.time_waited_for_roll_ms(now_ms, timestamp) > config.max_segment_ms - segment.jitter_ms
    )


def should_roll_early(state: LogState, *, size: int, timestamp: int, now_ms: int) -> bool:
    """Return whether strict retention needs a new segment for a batch with this size and max timestamp."""
    config, segment = state.config, state.segments.active
    if not segment.log.size or state.skipped_roll_offset == state.offsets.log_end_offset:
        return False
    if segment.log.size + size > config.strict_segment_bytes:
        return True
    is_expired = 0 <= timestamp < now_ms - config.retention_ms  # such a batch delays no deletion
    return not is_expired and segment.time_waited_for_roll_ms(now_ms, timestamp) > config.strict_segment_ms


def roll(state: LogState, new_base_offset: int, *, end_offset: int | None = None) -> LogSegment:
    """Close the active segment to appends and create a new one. Blocks on file creation.

    Args:
        new_base_offset: Base offset of the new segment. An empty active segment with this base offset is recreated.
        end_offset: The offset after the last batch. None means the log end offset.

    Returns:
        The new active segment.

    Raises:
        IndexTooSmall: segment.index.bytes is too small. The log is unchanged.
        OSError: A file operation failed. The log stays readable, and the roll can be retried.
    """
    check_index_size(state.config)
    active = state.segments.active
    is_recreated = active.base_offset == new_base_offset
    segment = state.new_segment(new_base_offset)
    try:
        if is_recreated:
            assert active.log.size == 0, f"{active} is not empty, so it cannot be recreated"
            active.seal()
            active.release_files()
            segment.activate()
            state.segments.remove(active)
        else:
            active.seal()
            state.take_boundary_snapshot(new_base_offset)
            _mark_unflushed(state, active, state.offsets.log_end_offset if end_offset is None else end_offset)
            segment.create_files()
            state.segments.mark_used(active)
            # Record this segment's files for the next flush, which would otherwise skip them if the recovery point is
            # already at the end of the segment.
            state.unsynced_files += active.file_paths()
    except OSError:
        # The old segment may be partly sealed, so the next append must repeat the roll.
        active.is_active = active.is_index_full = True
        segment.release_files()
        if not is_recreated:
            with suppress(OSError):
                segment.unlink()
        raise
    state.segments.add(segment)
    state.is_dir_dirty = True
    state.stats.rolled_segments += 1
    if not is_recreated:
        state.on_rolled()
    return segment


def _mark_unflushed(state: LogState, segment: LogSegment, end_offset: int) -> None:
    """Create a roll marker if `segment` is journaled or mirrored, or may hold a transaction marker."""
    entries = state.producers.producers.values()
    has_transactions = len(entries) > MANY_PRODUCERS or any(
        entry.has_ongoing_transaction or entry.coordinator_epoch >= 0 for entry in entries
    )
    is_journaled = state.has_journal and state.offsets.recovery_point < end_offset
    if segment.size and (is_journaled or has_transactions or segment.txn_index.size or state.config.mirror_name):
        create_roll_marker(state.fs, state.path, end_offset, is_required=is_journaled)
        state.roll_markers += (end_offset,)


class LogAppender:
    """The append path of one log."""

    __slots__ = ("_config", "_disk", "_max_segment_bytes", "_max_segment_ms", "_state")

    def __init__(self, state: LogState, disk: Disk) -> None:
        self._state = state
        self._disk = disk
        self._config: LogConfig | None = None  # the config that the next two were derived from
        self._max_segment_bytes = 0
        self._max_segment_ms = 0

    def append(
        self,
        records: Buffer,
        *,
        leader_epoch: int,
        origin: AppendOrigin,
        validated: ValidatedBatch | None = None,
        max_coalesced_bytes: int = 0,
    ) -> AppendResult:
        """Atomically append one batch as the leader, without flushing. See `PartitionLog.append`."""
        state = self._state
        if state.is_closed:
            raise LogClosed(f"the log of {state.tp} is closed")
        config = state.config
        if validated is None:
            validated = validate(records, config=config, now_ms=state.clock.now_ms(), origin=origin)
        header, rewritten = validated.header, validated.buffer
        batch = records if rewritten is None else rewritten
        if isinstance(batch, bytes) or (not isinstance(batch, bytearray) and batch.readonly):
            batch = bytearray(batch)
        delivery, append_time_ms = state.delivery, NO_TIMESTAMP
        has_append_time = header.attributes & LOG_APPEND_TIME_BIT != 0
        now_ms = validated.time_ms
        if has_append_time or delivery is not None or not now_ms:  # the other uses need no exact time
            now_ms = state.clock.now_ms()
        if has_append_time:
            append_time_ms = now_ms
            if now_ms != header.max_timestamp:
                header = patch_timestamps(batch, 0, header, header.attributes, now_ms)
        size, segment_bytes = len(batch), config.segment_bytes
        if size > segment_bytes:
            raise RecordListTooLarge(size, segment_bytes)

        offsets = state.offsets
        base_offset = offsets.log_end_offset
        last_offset = base_offset + header.last_offset_delta
        max_timestamp = header.max_timestamp
        if delivery is not None or 4 * size > max_coalesced_bytes:  # copying would cost more than it saves
            max_coalesced_bytes = 0
        if delivery is not None and origin is _CLIENT:
            try:
                delivery.validate_timestamp(max_timestamp, now_ms)
            except InvalidTimestamp:
                duplicate = state.producers.check(header, origin, None)
                if duplicate is None:
                    raise
                return self._on_duplicate(header, duplicate)
        if config is not self._config:
            self._apply_config(config)
        segment = state.segments.active
        segment_size = segment.log.size
        first_timestamp = segment.rolling_timestamp
        if (
            segment_size > self._max_segment_bytes - size
            or first_timestamp < 0
            or max_timestamp - first_timestamp > self._max_segment_ms - segment.jitter_ms
            or segment.is_index_full
            or last_offset - segment.base_offset > MAX_RELATIVE_OFFSET
        ) and not (origin is _CLIENT and state.producers.is_duplicate(header)):
            try:
                segment = self._maybe_roll(size, base_offset, last_offset, max_timestamp)
            except StorageFailure:
                state.producers.on_append_failed(header, state.clock.now_ms())
                raise
            segment_size = segment.log.size

        has_producer = header.producer_id >= 0
        marker = read_txn_marker(header, batch) if has_producer and header.attributes & CONTROL_BIT else None
        if has_producer and (duplicate := state.producers.check(header, origin, marker)) is not None:
            return self._on_duplicate(header, duplicate)

        _pack_offset_length_epoch_into(batch, 0, base_offset, header.batch_length, leader_epoch)
        stored: Buffer = to_bytes(batch) if max_coalesced_bytes else batch  # shared by the segment and the journal
        epochs = state.epochs
        if leader_epoch != epochs.latest_epoch:
            epochs.assign(leader_epoch, base_offset)
        try:
            if marker is not None and marker.is_abort:
                self._prepare_abort(segment, header.producer_id)
            if size > state.write_queue.max_inline_bytes and origin is _CLIENT:
                self._prepare_large_append(segment, batch, validated)
            segment.append(stored, size, last_offset, max_timestamp, max_coalesced_bytes)
        except (OSError, CorruptIndex) as error:
            state.producers.on_append_failed(header, state.clock.now_ms())
            raise self._undo_append(segment, segment_size, base_offset, error) from error
        if marker is not None:
            written = header._replace(base_offset=base_offset, partition_leader_epoch=leader_epoch)
            self._update_producer_state(segment, written, marker)
        elif has_producer:
            state.producers.append_at(header, base_offset, now_ms)
        segment.appended_ms = now_ms
        offsets.log_end_offset = state.producers.map_end_offset = last_offset + 1
        if delivery is not None:
            delivery.on_append(segment, segment_size, base_offset, last_offset, max_timestamp, now_ms)
        state.stats.appended_batches += 1
        if segment_size + size >= segment.writeback_threshold:
            state.on_writeback_due()
        return AppendResult(
            base_offset, last_offset, append_time_ms, offsets.log_start_offset, is_duplicate=False, batch=stored
        )

    def append_batches(self, records: Buffer, *, leader_epoch: int, origin: AppendOrigin) -> AppendResult:
        """Append multiple metadata log batches, or replicated batches with their offsets preserved.

        A trailing partial batch in replicated data is ignored. On error the log is unchanged.

        Raises:
            CorruptRecord: A batch is corrupt.
            InvalidRecord: There is no complete batch, or the offsets do not increase.
            RecordListTooLarge: Metadata log batches exceed segment.bytes.
            StorageFailure: The write failed.
        """
        if origin is _RAFT:
            records = self._assign_offsets(bytearray(records), leader_epoch)
        batch_set = self.append_complete_batches(memoryview(records), origin=origin)
        if not batch_set.batches:
            raise InvalidRecord("no complete batch to append")
        return AppendResult(
            batch_set.first_offset, batch_set.last_offset, NO_TIMESTAMP, self._state.offsets.log_start_offset, False
        )

    def append_complete_batches(
        self, data: memoryview, *, origin: AppendOrigin = _REPLICATION, max_batches: int = NO_LIMIT
    ) -> BatchSet:
        """Append up to `max_batches` complete batches from the start of `data`.

        Raises the same errors as `append_batches`, except that finding no complete batch is not an error.
        """
        state = self._state
        state.ensure_open()
        batch_set = BatchSet(state.offsets.log_end_offset)
        batch_set.parse(data, max_batches=max_batches)
        if not batch_set.batches:
            return batch_set
        if batch_set.size > state.config.segment_bytes and origin is _RAFT:
            raise RecordListTooLarge(batch_set.size, state.config.segment_bytes)
        if state.config is not self._config:
            self._apply_config(state.config)
        first_offset, last_offset = batch_set.first_offset, batch_set.last_offset
        segment = self._maybe_roll(batch_set.size, first_offset, last_offset, batch_set.max_timestamp)
        segment_size = segment.log.size
        for epoch, base_offset in batch_set.epochs:
            state.epochs.assign(epoch, base_offset)
        try:
            if any(update[1] is not None and update[1].is_abort for update in batch_set.producer_updates):
                segment.txn_index.prepare_append()
            segment.append_batches(data[: batch_set.size], batch_set.batches)
        except (OSError, CorruptIndex) as error:
            raise self._undo_append(segment, segment_size, first_offset, error) from error
        for header, marker in batch_set.producer_updates:
            self._update_producer_state(segment, header, marker)
        state.producers.map_end_offset = batch_set.end_offset
        state.offsets.advance_log_end_offset(batch_set.end_offset)
        if state.delivery is not None:
            state.delivery.invalidate_largest_timestamp()
        state.stats.appended_batches += len(batch_set.batches)
        if segment.log.size >= segment.writeback_threshold:
            state.on_writeback_due()
        return batch_set

    def _assign_offsets(self, data: bytearray, leader_epoch: int) -> bytearray:
        """Assign offsets and the leader epoch to metadata log batches."""
        next_offset = self._state.offsets.log_end_offset
        try:
            for position, header in iter_batches(data):
                patch_offset_and_epoch(data, position, next_offset, leader_epoch)
                next_offset += header.last_offset_delta + 1
        except CorruptBatch as error:
            raise CorruptRecord(str(error)) from error
        return data

    def _on_duplicate(self, header: BatchHeader, duplicate: BatchMetadata) -> AppendResult:
        state = self._state
        state.producers.mark_used(header.producer_id, state.clock.now_ms())
        append_time = duplicate.timestamp if state.config.is_log_append_time else NO_TIMESTAMP
        return AppendResult(
            duplicate.first_offset,
            duplicate.last_offset,
            append_time,
            state.offsets.log_start_offset,
            is_duplicate=True,
        )

    def _prepare_abort(self, segment: LogSegment, producer_id: int) -> None:
        """Open the transaction index first. A marker without its index entry would expose the aborted records."""
        entry = self._state.producers.producers.get(producer_id)
        if entry is not None and entry.has_ongoing_transaction:
            segment.txn_index.prepare_append()

    def _update_producer_state(self, segment: LogSegment, header: BatchHeader, marker: EndTxnMarker | None) -> None:
        """Apply a written batch to the producer state.

        Only the write to the transaction index can fail. The batch then stays in the log, and recovery rebuilds the
        index.
        """
        try:
            apply_appended_batch(self._state.producers, segment, header, marker)
        except OSError as error:
            self._state.offsets.log_end_offset = header.next_offset
            raise StorageFailure(f"cannot index a transaction: {error}", segment.txn_index.path) from error

    def _apply_config(self, config: LogConfig) -> None:
        active = self._state.segments.active
        try:
            active.apply_config(config)
        except OSError as error:
            raise StorageFailure(f"cannot apply the log config: {error}", active.log.path) from error
        self._config = config
        self._max_segment_bytes = config.max_segment_bytes
        self._max_segment_ms = min(config.max_segment_ms, config.strict_segment_ms)

    def _maybe_roll(self, size: int, first_offset: int, last_offset: int, max_timestamp: int) -> LogSegment:
        state = self._state
        segment = state.segments.active
        config, now_ms = state.config, state.clock.now_ms()
        try:
            is_early = config.retention_strict and should_roll_early(
                state, size=size, timestamp=max_timestamp, now_ms=now_ms
            )
            if not is_early and not should_roll(
                segment, config, size=size, last_offset=last_offset, timestamp=max_timestamp, now_ms=now_ms
            ):
                return segment
            end_offset = state.offsets.log_end_offset
            if config.first_local_epoch and last_offset - end_offset <= MAX_RELATIVE_OFFSET:
                return roll(state, end_offset)  # between two segments, a mirrored gap would resemble lost batches
            return roll(state, max(first_offset, end_offset))
        except OSError as error:
            raise StorageFailure(f"cannot roll: {error}", state.path) from error

    def _prepare_large_append(self, segment: LogSegment, batch: Buffer, validated: ValidatedBatch) -> None:
        """Defer the write of a batch, or raise a transient StorageFailure if the disk has no space for it."""
        state = self._state
        try:
            self._disk.claim_space(len(batch))
        except StorageFailure:
            state.producers.on_append_failed(validated.header, state.clock.now_ms())
            raise
        state.write_queue.written_end_offset = state.written_end_offset  # stale while the queue is empty
        segment.log.prepare_large_append(batch)

    def _undo_append(
        self, segment: LogSegment, previous_segment_size: int, base_offset: int, error: Exception
    ) -> StorageFailure:
        """Truncate the segment after a failed write, and return the error for the caller to raise."""
        failure = StorageFailure(f"cannot append: {error}", segment.log.path)
        try:
            segment.undo_append(previous_segment_size, base_offset)
        except OSError as truncate_error:
            failure.add_note(f"truncating the partial write also failed: {truncate_error}")
        return failure
