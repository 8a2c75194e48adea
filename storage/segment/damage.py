"""Iteration over the intact batches and damaged ranges of a `.log`, with resynchronisation after damage.

The CRC does not cover the base offset, length, leader epoch or magic. The length and magic are restored by finding the
end at which the CRC matches, and the other two are checked against the neighbouring batches. A base offset that moves
within a gap left by compaction cannot be detected. Damage can extend into the base offset of the next batch, so that
batch is part of the damaged range if its offset is in doubt and its neighbours do not determine it.

A producer's control batch whose record is not a transaction marker is damage even if its CRC is valid, because the
outcome of the transaction is unknown. Kafka fails to recover such a log.

A record value may itself contain valid batches. The end of a damaged batch is therefore taken from its CRC, its length
or its record lengths where possible. A search is the last resort, and it skips batches that do not fit their
surroundings. The work is linear in the file size: when the budget is spent, the rest is one damaged range.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from odradek.protocol.records.batch import (
    CODEC_MASK,
    CONTROL_BIT,
    CRC_DATA_START,
    CRC_OFFSET,
    HEADER,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_OFFSET,
    MAGIC_V2,
    NO_SEQUENCE,
    OFFSET_LENGTH_EPOCH,
    PREFIX_SIZE,
    BatchHeader,
    header_from_fields,
)
from odradek.protocol.records.compression import MAX_DECOMPRESSED_BYTES
from odradek.protocol.records.control import parse_marker
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.errors import CorruptBatch, RecordsError
from odradek.protocol.records.varint import encode_varint, read_int32, read_int64, read_varint, read_varlong
from odradek.storage.env.sectors import has_bad_block
from odradek.storage.segment.indexes import MAX_RELATIVE_OFFSET
from odradek.storage.segment.log_file import HEADER_WINDOW_BYTES, MIN_LEGACY_SIZE, BatchView, LogFile
from odradek.storage.segment.names import MAX_OFFSET

if TYPE_CHECKING:
    from mypy_extensions import i64

WINDOW_BYTES: Final = 1 << 20  # a window larger than the CPU caches gains nothing
MAX_EPOCH: Final = (1 << 31) - 1
UNUSED_SPACE: Final = "unused space"
"""The reason of a range of zeros at the end of the file, as preallocation leaves after a crash."""
MISSING_BATCHES: Final = "missing batches"
"""The reason of an empty range that stands for flushed batches that are no longer in the file."""
TORN_BATCH: Final = "torn batch"
MALFORMED_MARKER: Final = "malformed transaction marker"
BAD_SECTOR: Final = "bad sector"
SECTOR_BYTES: Final = 512
MAX_RECORDS_PER_BYTE: Final = 16
"""Overestimates the offsets in a damaged tail. zstd packs about two empty records into a byte."""

_MARKER_BYTES: Final = 78
_MAX_MARKER_ATTEMPTS: Final = 100
_SEARCH_BYTES: Final = 1 << 14
_MAX_END_CANDIDATES: Final = 16
_SMALL_BATCH_BYTES: Final = 2048
_MAX_STREAM_RANGES: Final = 1000  # the last range includes all later ones
_MAX_EMBEDDED_BYTES: Final = 16 << 20  # a longer run of batches is not taken for a record value
_CANDIDATE_COST: Final = 256  # the budget charged for each header that a search examines, in bytes
# A marker's record: its length, three zero fields, the key (ABORT or COMMIT), the value and no headers.
_USUAL_MARKER: Final = re.compile(rb"\x20\0\0\0\x08\0\0\0[\0\x01]\x0c\0\0....\0", re.DOTALL)
# The magic, CRC and attributes of a v2 batch; or the length, CRC, magic and attributes of a legacy message.
_V2_PATTERN: Final = re.compile(rb"\x02(?=....\x00[\x00-\x7f]{2})", re.DOTALL)
_ANY_PATTERN: Final = re.compile(
    _V2_PATTERN.pattern + rb"|[\x00\x01](?<=\x00(?!\x00\x00[\x00-\x0d])........)(?=[\x00-\x03\x08-\x0b])", re.DOTALL
)


class DamagedRange(NamedTuple):
    """Consecutive bytes of a `.log` that are not valid batches."""

    position: int
    size: int
    first_offset: int
    """The offset after the previous intact batch."""
    end_offset: int | None
    """The offset after the affected ones, or None if nothing intact follows and the segment's end is unknown."""
    reason: str
    header: BatchHeader | None = None
    """The unverified header, if the range is exactly one batch."""
    restored: BatchView | None = None
    """The corrected batch, if only fields outside the CRC, or one byte of a transaction marker, were damaged."""

    @property
    def end_position(self) -> int:
        """The position after the range."""
        return self.position + self.size

    @property
    def may_hold_marker(self) -> bool:
        """Whether a transaction marker may have been lost, as opposed to one data batch."""
        return self.header is None or _resembles_marker(self.header)

    def describe(self) -> str:
        """Return the location and cause as `key=value` pairs. The offset range is inclusive."""
        offsets = f"{self.first_offset}-{'unknown' if self.end_offset is None else self.end_offset - 1}"
        offsets = "none" if self.first_offset == self.end_offset else offsets
        return f"position={self.position} bytes={self.size} offsets={offsets} reason={self.reason}"


def _resembles_marker(header: BatchHeader) -> bool:
    is_data = not header.is_control and header.has_producer_id != (header.base_sequence == NO_SEQUENCE)
    return header.size_bytes == _MARKER_BYTES and not (is_data and header.record_count == 1)


def find_trailing_zeros(log: LogFile) -> int:
    """Return the position from which `log` contains only zeros. Blocks on disk I/O."""
    for end in range(log.size, 0, -WINDOW_BYTES):
        start = max(end - WINDOW_BYTES, 0)
        data = log.salvage(start, end - start)
        if data != bytes(len(data)):
            return start + len(data.rstrip(b"\0"))
    return 0


def is_torn_write(log: LogFile, damage: DamagedRange) -> bool:
    """Return whether a crash can explain damage: the file ends early, or a missing write or sector reads as zeros.

    Args:
        log: The file. It is read, which blocks.
        damage: One of its ranges.
    """
    if damage.restored is not None or damage.reason == BAD_SECTOR:
        return False
    position, end = damage.position, damage.end_position
    if damage.reason == TORN_BATCH and end == log.size:
        data = log.salvage(position, PREFIX_SIZE)
        if len(data) < PREFIX_SIZE or data[MAGIC_OFFSET] <= MAGIC_V2:
            return True
    zeros = bytes(LOG_OVERHEAD)
    if damage.reason == UNUSED_SPACE or zeros in (log.salvage(position, len(zeros)), log.salvage(end - 1, len(zeros))):
        return True
    for start in range(position - position % SECTOR_BYTES + SECTOR_BYTES, end, SECTOR_BYTES):
        if not log.salvage(start, SECTOR_BYTES).strip(b"\0"):
            return True
    return False


def count_damaged_offsets(log: LogFile, position: int, end_position: int) -> tuple[int, int]:
    """Add up the offsets of consecutive damaged batches, as far as their headers can be trusted. Blocks on disk I/O.

    Args:
        position: The start of the first batch.
        end_position: The end of the damage.

    Returns:
        The number of offsets, and the position after the last complete batch that was counted.
    """
    total = 0
    while position + HEADER_SIZE <= end_position:
        header = header_from_fields(HEADER.unpack(log.salvage(position, HEADER_SIZE)))
        if header.magic != MAGIC_V2 or not HEADER_SIZE <= header.size_bytes <= end_position - position:
            break
        count = header.record_count
        if count != header.last_offset_delta + 1:
            count = _restore_count(log, position, header)
        if count <= 0:
            break
        total, position = total + count, position + header.size_bytes
    return total, position


def _restore_count(log: LogFile, position: int, header: BatchHeader) -> int:
    """Return whichever of a header's two counts the CRC confirms when both fields have it, or 0."""
    records = log.salvage(position + HEADER_SIZE, header.size_bytes - HEADER_SIZE)
    for count in (header.record_count, header.last_offset_delta + 1):
        if 0 < count <= MAX_RELATIVE_OFFSET:
            corrected = HEADER.pack(*header._replace(last_offset_delta=count - 1, record_count=count))
            if crc32c(records, crc32c(corrected[CRC_DATA_START:])) == header.crc:
                return count
    return 0


def iter_segment(
    log: LogFile,
    base_offset: int,
    end_offset: int | None = None,
    *,
    position: int = 0,
    max_epoch: int = MAX_EPOCH,
    likely_end_offset: int = -1,
) -> Iterator[BatchView | DamagedRange]:
    """Yield the intact batches and damaged ranges that together cover a `.log`. Blocks on disk I/O; never writes.

    Args:
        log: The file, with its size set.
        base_offset: The lowest offset that the first batch may have.
        end_offset: An offset above all batches, such as the next segment's base offset; None if unknown.
        position: Batch boundary to start from.
        max_epoch: The highest leader epoch that a batch can have, if known.
        likely_end_offset: A recorded, possibly stale log end offset, used to restore the last batch's base offset.

    Returns:
        The items in file order, with increasing offsets. Only the header of an intact batch larger than WINDOW_BYTES
        is in its buffer; read the rest with `log.read`.

    Raises:
        OSError: A read failed, other than at a bad sector, which is damage.
    """
    scanner = _Scanner(log, base_offset, MAX_OFFSET if end_offset is None else end_offset, max_epoch, likely_end_offset)
    pending: DamagedRange | None = None
    while position < log.size:
        item = scanner.read_item(position)
        batch = item if isinstance(item, BatchView) else item.restored
        if batch is not None and batch.attributes & CONTROL_BIT and _is_malformed_marker(batch):
            item = DamagedRange(position, batch.size, batch.base_offset, None, MALFORMED_MARKER)
        if log.bad_blocks and has_bad_block(log.bad_blocks, position, item.size):  # even if it could be restored
            first_offset = item.base_offset if isinstance(item, BatchView) else item.first_offset
            pending = pending or DamagedRange(position, 0, first_offset, None, BAD_SECTOR)
            position += item.size
            pending = _extend(pending, position)._replace(reason=BAD_SECTOR)
            continue
        if isinstance(item, BatchView):
            position += item.size
            first_offset = item.base_offset
        else:
            position += item.size
            first_offset = item.first_offset
            if item.restored is None and item.reason != UNUSED_SPACE:
                pending = item if pending is None else _extend(pending, position)
                continue
            if item.restored is None:
                yield from _with_end(pending, end_offset)
                pending = item
                continue
        if pending is not None:
            yield from _with_end(pending, first_offset)
            pending = None
        yield item
    yield from _with_end(pending, end_offset)


class StreamChecker:
    """Finds the damaged offsets of a log that can be read only once, in order. It buffers no more than a header.

    It is less exact than `iter_segment`: after a corrupt length or base offset, a range can include intact batches.

    Args:
        end_offset: The log end offset.
        is_contiguous: Whether missing offsets are damage, because the log was neither compacted nor mirrored.
    """

    def __init__(self, end_offset: int, *, is_contiguous: bool) -> None:
        self._is_contiguous = is_contiguous
        self._end_offset = end_offset
        self._ranges: list[range] = []
        self._next_offset = 0
        self._follows_damage = self._follows_zeros = False
        self._unread_bytes = 0  # of the segment
        self._buffer = b""
        self._open_batch: BatchView | None = None  # continues in the next chunk
        self._missing_bytes = self._crc = 0  # of that batch

    def begin_segment(self, base_offset: int, size: int) -> None:
        """Announce the next `.log`, whose bytes must all be passed to `update`."""
        if base_offset < self._next_offset:
            self._ranges.append(range(base_offset, self._next_offset))
        self._advance(base_offset, base_offset)
        self._unread_bytes = size

    def update(self, chunk: bytes) -> None:
        """Check the next bytes of the segment."""
        self._unread_bytes -= len(chunk)
        data = self._buffer + chunk if self._buffer else chunk
        start = self._continue_batch(data, 0)
        while start < len(data) and (start + HEADER_SIZE <= len(data) or not self._unread_bytes):
            batch = self._parse_header(data, start)
            if batch is not None and start + batch.size > len(data):
                checked_start = MAGIC_OFFSET if batch.is_legacy else CRC_DATA_START
                self._open_batch, self._missing_bytes, self._crc = batch, batch.size - checked_start, 0
                start = self._continue_batch(data, start + checked_start)
            elif batch is not None and batch.has_valid_crc():
                self._advance(batch.base_offset, batch.last_offset + 1)
                start = self._skip_small_batches(data, start + batch.size)
            else:
                match = _V2_PATTERN.search(data, start + 1 + MAGIC_OFFSET)
                end = max(start + 1, len(data) - HEADER_SIZE) if match is None else match.start() - MAGIC_OFFSET
                if match is None and data.count(0, start, end) == end - start:
                    self._follows_zeros = True  # preallocated space, unless offsets are missing
                else:
                    self._follows_damage = True
                start = end
        self._buffer = data[start:]

    def finish(self) -> list[range]:
        """Return the ranges of offsets that have damage, in ascending order."""
        self._advance(self._end_offset, self._end_offset)
        return self._ranges

    def _skip_small_batches(self, data: bytes, start: i64) -> int:
        """Fast path: return the position after the intact v2 batches that continue the offsets, without a BatchView."""
        size: i64 = len(data)
        while start + _SMALL_BATCH_BYTES <= size and data[start + MAGIC_OFFSET] == MAGIC_V2:
            length, count = LOG_OVERHEAD + read_int32(data, start + 8), int(read_int32(data, start + 23)) + 1
            if not (
                HEADER_SIZE <= length <= _SMALL_BATCH_BYTES
                and int(read_int64(data, start)) == self._next_offset
                and 0 < count <= self._end_offset - self._next_offset
                and crc32c(data[start + CRC_DATA_START : start + length])
                == int(read_int32(data, start + CRC_OFFSET) & 0xFFFFFFFF)
            ):
                break
            self._next_offset += count
            start += length
        return start

    def _parse_header(self, data: bytes, start: int) -> BatchView | None:
        try:
            batch = BatchView(data, start)
        except CorruptBatch:
            return None
        is_in_range = self._next_offset <= batch.base_offset <= batch.last_offset < self._end_offset
        return batch if is_in_range and start + batch.size <= len(data) + self._unread_bytes else None

    def _continue_batch(self, data: bytes, start: int) -> int:
        """Consume the bytes of the open batch, if there is one, and return the position after them."""
        batch, end = self._open_batch, min(start + self._missing_bytes, len(data))
        if batch is not None:
            part = memoryview(data)[start:end]
            self._crc = crc32(part, self._crc) if batch.is_legacy else crc32c(part, self._crc)
            self._missing_bytes -= len(part)
            if not self._missing_bytes:
                self._open_batch = None
                if self._crc == batch.header().crc:
                    self._advance(batch.base_offset, batch.last_offset + 1)
                else:
                    self._follows_damage = True
        return end

    def _advance(self, intact_offset: int, next_offset: int) -> None:
        """End any damaged range before `intact_offset`. Damaged bytes count as one offset even if none is missing."""
        is_loss = intact_offset > self._next_offset and (self._is_contiguous or self._follows_zeros)
        if self._follows_damage or is_loss:
            start = self._ranges.pop().start if len(self._ranges) >= _MAX_STREAM_RANGES else self._next_offset
            self._ranges.append(range(start, max(intact_offset, start + 1)))
        self._next_offset = next_offset
        self._follows_damage = self._follows_zeros = False


def _is_malformed_marker(batch: BatchView) -> bool:
    """Check a control batch. Those of the metadata log have no producer, and compaction can leave an empty one."""
    if batch.producer_id < 0:
        return False
    is_single_record = batch.record_count == 1 and not batch.attributes & CODEC_MASK
    if is_single_record and _USUAL_MARKER.fullmatch(batch.buffer, batch.start + HEADER_SIZE, batch.start + batch.size):
        return False  # fast path
    try:
        return parse_marker(batch.data()) is None and batch.record_count != 0
    except RecordsError:
        return True


def _extend(damage: DamagedRange, end_position: int) -> DamagedRange:
    return damage._replace(size=end_position - damage.position, header=None)


def _with_end(damage: DamagedRange | None, end_offset: int | None) -> list[DamagedRange]:
    return [] if damage is None else [damage._replace(end_offset=end_offset)]


def _correct_one_byte(content: memoryview, crc: int) -> None:
    for index, original in enumerate(bytes(content)):
        for value in range(256):
            content[index] = value
            if crc32c(content) == crc:
                return
        content[index] = original


class _Scanner:
    """Classifies the bytes at successive positions, tracking the expected offset and leader epoch."""

    def __init__(self, log: LogFile, next_offset: int, end_offset: int, max_epoch: int, likely_end_offset: int) -> None:
        self._likely_end_offset = likely_end_offset
        self._log = log
        self._next_offset = next_offset
        self._end_offset = end_offset
        self._max_epoch = max_epoch
        self._epoch = -1
        self._is_contiguous = True  # no offsets have been skipped
        self._follows_damage = False  # the previous bytes are not a valid batch
        self._damaged_count = 0  # the offsets that the previous batch claims from _next_offset, if it is damaged
        self._has_seen_v2 = False
        self._window = b""
        self._window_position = 0
        self._budget = 64 * log.size + (16 << 20)
        self._zeros_position = -1
        self._marker_attempts = 0

    def read_item(self, position: int) -> BatchView | DamagedRange:
        """Return the batch or the damage that starts at `position`."""
        batch = self._batch_at(position, WINDOW_BYTES)
        reason = ""
        if batch is not None and position + batch.size <= self._log.size:
            if batch.start + batch.size > len(batch.buffer) and batch.size <= WINDOW_BYTES:
                # Large batches are read one at a time, because a partial batch at the end of a window is read twice.
                self._fill(position, batch.size + HEADER_SIZE if batch.size > WINDOW_BYTES // 8 else WINDOW_BYTES)
                batch = BatchView(self._window, 0, position)
            if not self._has_valid_crc(batch):
                reason = "wrong CRC"
        else:
            reason = "invalid header" if batch is None and position + HEADER_SIZE <= self._log.size else TORN_BATCH
        if reason or batch is None:
            return self._read_damage(position, reason)
        if (
            batch.base_offset == self._next_offset
            and batch.leader_epoch == self._epoch
            and not self._follows_damage
            and batch.base_offset <= batch.last_offset < self._end_offset
        ):
            self._next_offset = batch.last_offset + 1
            return batch
        return self._check_prefix(batch, "")

    # --- fields outside the CRC ---

    def _check_prefix(self, batch: BatchView, reason: str) -> BatchView | DamagedRange:
        """Check the base offset and leader epoch of a batch that has a valid CRC."""
        following = self._batch_after(batch)
        base_offset = self._infer_base_offset(batch, following)
        self._follows_damage, self._damaged_count = False, 0
        if base_offset < 0:
            return DamagedRange(batch.position, batch.size, self._next_offset, None, "wrong offset", batch.header())
        self._is_contiguous = self._is_contiguous and base_offset == self._next_offset
        epoch = self._infer_epoch(batch, following)
        self._next_offset = base_offset + batch.last_offset - batch.base_offset + 1
        self._epoch, self._has_seen_v2 = epoch, not batch.is_legacy
        if base_offset != batch.base_offset:
            reason = "wrong offset"
        elif epoch != batch.leader_epoch:
            reason = "wrong leader epoch"
        if not reason:
            return batch
        prefix = OFFSET_LENGTH_EPOCH.pack(base_offset, batch.size - LOG_OVERHEAD, epoch) + bytes([MAGIC_V2])
        prefix = prefix[:LOG_OVERHEAD] if batch.is_legacy else prefix
        restored = self._with_prefix(batch.position, batch.size, prefix + bytes(batch.data()[len(prefix) :]))
        return DamagedRange(
            batch.position, batch.size, base_offset, self._next_offset, reason, restored.header(), restored
        )

    def _infer_base_offset(self, batch: BatchView, following: BatchView | None) -> int:
        """Return the true base offset, or -1 if the stored one is wrong and the neighbours do not determine it."""
        expected, limit, count = self._next_offset, self._end_offset, batch.last_offset - batch.base_offset + 1
        if count <= 0:
            return -1
        if self._follows_damage and self._is_offset_in_doubt(batch, following):
            end_offset = expected + self._damaged_count + count
            ends = [limit, self._likely_end_offset] if following is None else [following.base_offset]
            return end_offset - count if self._damaged_count and end_offset in ends and end_offset <= limit else -1
        is_in_range = expected <= batch.base_offset and batch.last_offset < limit
        if following is None and not batch.is_legacy and self._is_contiguous:
            flipped = (batch.base_offset ^ expected) & ((1 << 64) - 1)
            if expected + count == self._likely_end_offset or (flipped >> 33 and flipped.bit_count() == 1):
                return expected
        if following is not None and expected + count <= following.base_offset < limit:
            limit = following.base_offset
            if is_in_range and batch.last_offset >= limit:  # one of the two batches is wrong
                third = self._batch_after(following)
                space = (self._end_offset if third is None else third.base_offset) - batch.last_offset - 1
                is_in_range = space == following.last_offset - limit + 1 or (
                    expected + count != limit and not self._has_valid_crc(following)
                )
        if is_in_range:
            return batch.base_offset
        return expected if expected + count == limit else -1

    def _is_offset_in_doubt(self, batch: BatchView, following: BatchView | None) -> bool:
        """Return whether the damage before a batch may have changed its base offset to another possible one.

        The offset is in doubt if it leaves no offsets for the damaged bytes, or if zeros precede the batch and may have
        replaced the offset's leading bytes. Other data in those bytes makes the offset negative or too high for the
        segment's indexes.
        """
        base_offset, end_offset = batch.base_offset, batch.last_offset + 1
        if base_offset < self._next_offset or (following is not None and following.base_offset == end_offset):
            return False
        if base_offset - self._next_offset > MAX_RELATIVE_OFFSET:
            return True
        min_increase = 1
        if base_offset > self._next_offset:
            is_confirmed = base_offset == self._next_offset + self._damaged_count
            is_confirmed = is_confirmed or self._likely_end_offset in (base_offset, end_offset)
            # A single zero byte is no evidence, because every record without headers ends with a zero byte.
            if is_confirmed or self._log.salvage(max(batch.position - 2, 0), 2) != bytes(2):
                return False
            min_increase = 1 << ((base_offset.bit_length() + 7) // 8 * 8)
        next_intact = self._batch_at(self._find_batch(batch.position + batch.size))
        return end_offset + min_increase <= (self._end_offset if next_intact is None else next_intact.base_offset)

    def _infer_epoch(self, batch: BatchView, following: BatchView | None) -> int:
        """Return the stored leader epoch if it is in order, otherwise that of a neighbour."""
        epoch, previous, limit = batch.leader_epoch, self._epoch, self._max_epoch
        if epoch in (previous, -1):
            return epoch
        neighbour = previous
        if following is not None and previous < epoch == following.leader_epoch:
            return epoch  # two batches outweigh the checkpoint that `limit` comes from
        if following is not None and 0 <= epoch <= following.leader_epoch < previous:
            return epoch  # the epochs started again, as in a log that was copied from another cluster
        if following is not None and max(previous, 0) <= following.leader_epoch <= limit:
            third = self._batch_after(following)
            if (third is None or third.leader_epoch != epoch) and self._has_valid_crc(following):
                limit = following.leader_epoch
                neighbour = previous if previous >= 0 else limit
        return epoch if previous <= epoch <= limit else neighbour

    def _with_prefix(self, position: int, size: int, prefix: bytes) -> BatchView:
        return BatchView(prefix + self._log.salvage(position + len(prefix), size - len(prefix)), 0, position)

    # --- finding the end of damage ---

    def _read_damage(self, position: int, reason: str) -> BatchView | DamagedRange:
        size = self._log.size
        if position >= self._find_trailing_zeros():
            return DamagedRange(position, size - position, self._next_offset, None, UNUSED_SPACE)
        data = self._log.salvage(position, HEADER_SIZE)
        if len(data) < HEADER_SIZE or self._budget < 0:
            return DamagedRange(position, size - position, self._next_offset, None, reason)
        header = header_from_fields(HEADER.unpack(data))
        records_end = self._skip_records(position + HEADER_SIZE)
        restored = self._restore_framing(position, header, records_end)
        if restored is not None:
            return self._check_prefix(restored, "wrong length" if header.magic == MAGIC_V2 else "wrong magic")
        if _resembles_marker(header) and header.magic == MAGIC_V2 and position + _MARKER_BYTES <= size:
            restored = self._restore_marker(position, header.crc)
            if restored is not None:
                return self._check_prefix(restored, reason)
        self._is_contiguous = False
        batch = self._batch_at(position)
        end = position + header.size_bytes
        has_records = records_end > position + HEADER_SIZE
        if has_records and records_end < end and self._is_valid_batch(records_end):
            end = records_end
        elif batch is None or not self._is_in_range(batch) or batch.is_legacy:
            end = records_end if has_records else position + 1
            end = end if has_records and self._is_valid_batch(end) else self._search(end)
        is_one_batch = batch is not None and position + batch.size == end <= size
        stored_header = batch.header() if batch is not None and is_one_batch else None
        self._follows_damage, self._damaged_count = True, 0
        if stored_header is not None and stored_header.base_offset == self._next_offset:
            self._damaged_count = max(stored_header.last_offset_delta + 1, 0)
        return DamagedRange(position, min(end, size) - position, self._next_offset, None, reason, stored_header)

    def _restore_framing(self, position: int, header: BatchHeader, records_end: int) -> BatchView | None:
        """Return the v2 batch at `position` with the length at which its CRC matches, if there is one."""
        if not 0 <= header.record_count <= header.last_offset_delta + 1 or header.attributes >> 7:
            return None
        ends = [records_end, position + header.size_bytes]
        if header.codec:
            end = position + HEADER_SIZE
            for _ in range(_MAX_END_CANDIDATES):
                end = self._find_batch(end + 1)
                ends.append(end)
            if end == self._log.size:  # the batch may end in zeros and be followed by unused space
                ends += range(self._zeros_position, self._zeros_position + _MAX_END_CANDIDATES)
        crc, start = 0, position + CRC_DATA_START
        for end in sorted(set(ends)):
            if not position + HEADER_SIZE <= end <= self._log.size:
                continue
            crc, start = self._checksum(start, end, crc, False), end
            if crc == header.crc:
                length = end - position - LOG_OVERHEAD
                prefix = OFFSET_LENGTH_EPOCH.pack(header.base_offset, length, header.partition_leader_epoch)
                batch = self._with_prefix(position, end - position, prefix + bytes([MAGIC_V2]))
                try:
                    batch.records(MAX_DECOMPRESSED_BYTES)  # a producer can make a part of a batch match the CRC
                except RecordsError:
                    continue
                return batch
        return None

    def _restore_marker(self, position: int, crc: int) -> BatchView | None:
        """Correct one wrong byte in a transaction marker, which is short enough for its CRC to identify the byte."""
        data = bytearray(self._log.salvage(position, _MARKER_BYTES))
        content = memoryview(data)[CRC_DATA_START:]
        if (crc32c(content) ^ crc).to_bytes(4, "big").count(0) == 3:
            content_crc = crc32c(content).to_bytes(4, "big")
            data = data[:CRC_OFFSET] + content_crc + data[CRC_DATA_START:]
        elif self._marker_attempts < _MAX_MARKER_ATTEMPTS:
            self._marker_attempts += 1
            _correct_one_byte(content, crc)
        batch = BatchView(bytes(data), 0, position)
        return batch if batch.has_valid_crc() and batch.header().is_control else None

    def _skip_records(self, position: int) -> int:
        """Return the end of the uncompressed records at `position`, without relying on their batch header."""
        previous_delta = -1
        while position < self._log.size:
            start = self._buffer(position, HEADER_WINDOW_BYTES)
            try:
                length, body = read_varint(self._window, start)
                delta: int = read_varint(self._window, read_varlong(self._window, body + 1)[1])[0]
            except (RecordsError, IndexError):
                break
            end = position + int(body) - start + int(length)
            if length < 6 or self._window[body] or delta <= previous_delta or end > self._log.size:
                break
            position, previous_delta = end, delta
            self._budget -= PREFIX_SIZE
        return position

    def _search(self, position: int) -> int:
        """Return the position of the next batch that is not part of a record value, or the file size."""
        size = self._log.size
        start = self._find_batch(position)
        while start < size:
            end, next_offset = start, 0
            batch = self._batch_at(start)
            while batch is not None and batch.base_offset >= next_offset and self._is_valid_batch(end):
                end, next_offset = end + batch.size, batch.last_offset + 1
                if end == size or end - start > _MAX_EMBEDDED_BYTES:
                    return start
                batch = self._batch_at(end)
            # The run of batches ends either at further damage, or at the end of the value that contains it.
            next_start = self._find_batch(max(end, start + 1))
            following = self._batch_at(next_start)
            value_length = encode_varint(end - start)
            is_embedded = (
                self._log.salvage(max(start - len(value_length), 0), len(value_length)) == value_length
                or 0 < next_start - end < MIN_LEGACY_SIZE
                or (next_start > end and following is not None and following.base_offset < next_offset)
            )
            if not is_embedded:
                break
            start = next_start
        return start

    def _find_batch(self, position: int) -> int:
        """Return the first position with a valid CRC and possible offsets, or the file size."""
        pattern = _V2_PATTERN if self._has_seen_v2 else _ANY_PATTERN
        while position < self._find_trailing_zeros() and self._budget >= 0:
            data = self._log.salvage(position, _SEARCH_BYTES + HEADER_SIZE)
            if data.count(0) < len(data):
                for match in pattern.finditer(data, MAGIC_OFFSET):
                    self._budget -= _CANDIDATE_COST
                    candidate = position + match.start() - MAGIC_OFFSET
                    if self._budget >= 0 and self._is_valid_batch(candidate):
                        return candidate
            position += _SEARCH_BYTES
            self._budget -= _SEARCH_BYTES
        return self._log.size

    def _find_trailing_zeros(self) -> int:
        if self._zeros_position < 0:
            self._zeros_position = find_trailing_zeros(self._log)
        return self._zeros_position

    # --- reading ---

    def _is_in_range(self, batch: BatchView) -> bool:
        return self._next_offset <= batch.base_offset < min(self._end_offset, self._next_offset + (1 << 32))

    def _is_valid_batch(self, position: int) -> bool:
        batch = self._batch_at(position)
        return batch is not None and self._is_in_range(batch) and self._has_valid_crc(batch)

    def _has_valid_crc(self, batch: BatchView) -> bool:
        """Check the CRC. A batch that exceeds its buffer is read in chunks, because its length may be corrupt."""
        if batch.start + batch.size <= len(batch.buffer):
            self._budget -= batch.size
            return batch.has_valid_crc()
        start, end = batch.position + (MAGIC_OFFSET if batch.is_legacy else CRC_DATA_START), batch.position + batch.size
        return end <= self._log.size and self._checksum(start, end, 0, batch.is_legacy) == batch.header().crc

    def _checksum(self, start: int, end: int, crc: int, is_legacy: bool) -> int:
        self._budget -= end - start
        for position in range(start, end, WINDOW_BYTES):
            data = self._log.salvage(position, min(WINDOW_BYTES, end - position))
            crc = crc32(data, crc) if is_legacy else crc32c(data, crc)
        return crc

    def _batch_after(self, batch: BatchView) -> BatchView | None:
        return self._batch_at(batch.position + batch.size)

    def _batch_at(self, position: int, read_bytes: int = HEADER_WINDOW_BYTES) -> BatchView | None:
        """Return the unverified batch at `position`, or None if its header is invalid."""
        if position >= self._log.size:
            return None
        start = self._buffer(position, read_bytes)
        try:
            return BatchView(self._window, start, position)
        except CorruptBatch:
            return None

    def _buffer(self, position: int, read_bytes: int) -> int:
        """Make the window cover a header at `position`, and return its position in the window."""
        start = position - self._window_position
        if start >= 0 and start + min(HEADER_SIZE, self._log.size - position) <= len(self._window):
            return start
        self._fill(position, read_bytes)
        return 0

    def _fill(self, position: int, size: int) -> None:
        self._window, self._window_position = self._log.salvage(position, size), position
