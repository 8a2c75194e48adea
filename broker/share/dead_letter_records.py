"""The records of a dead-letter queue (KIP-1191). Performs no I/O.

A dead letter has headers that identify its source record. It may also have that record's key and value, but never its
headers or timestamp.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from odradek.protocol.records.batch import HEADER_SIZE, MAGIC_V2, BatchHeader, has_valid_crc
from odradek.protocol.records.builder import build_batch, encode_record
from odradek.protocol.records.errors import PoolLimitExceeded, RecordsError
from odradek.protocol.records.legacy import decode_legacy_records
from odradek.protocol.records.record import Record, iter_uncompressed_records, read_uncompressed_records
from odradek.storage.segment.log_file import parse_header_any_magic
from odradek.storage.types import TopicPartition

TOPIC_HEADER: Final = "__dlq.errors.topic"
PARTITION_HEADER: Final = "__dlq.errors.partition"
OFFSET_HEADER: Final = "__dlq.errors.offset"
GROUP_HEADER: Final = "__dlq.errors.group"
DELIVERY_COUNT_HEADER: Final = "__dlq.errors.delivery.count"
MESSAGE_HEADER: Final = "__dlq.errors.message"

REJECTED_MESSAGE: Final = b"Offset rejected by client."
DELIVERY_LIMIT_MESSAGE: Final = b"Offset delivery count exceeded the threshold."

MAX_BATCH_BYTES: Final = 1024 * 1024
"""Only a batch with one dead letter can be larger."""
MAX_DECODED_BYTES: Final = 4 * 1024 * 1024
"""After this much, no further source batch is decoded for the same batch of dead letters."""
MAX_POOLED_RECORDS: Final = 20_000
"""A source batch with more records is too expensive for a shared thread pool."""


class DeadLetters(NamedTuple):
    """Consecutive records that a member has rejected, or else that have reached the delivery count limit."""

    offsets: range
    delivery_count: int
    is_rejected: bool


class DeadLetterBatch(NamedTuple):
    """An encoded batch, its number of dead letters, and how many of them have a copy of their source record."""

    data: bytearray
    letter_count: int
    copy_count: int


def build_dead_letter_batch(
    letters: Iterable[tuple[int, DeadLetters]],
    originals: Iterable[Record | None],
    *,
    group_id: str,
    source: TopicPartition,
    timestamp_ms: int,
    max_bytes: int,
) -> DeadLetterBatch:
    """Encode the first dead letter, and as many of the following ones as fit. CPU-bound.

    Args:
        letters: At least one offset, and the range that contains it.
        originals: The record to copy for each, or None. The batch ends where they end.
        source: The partition of the source records.
        max_bytes: The topic's max.message.bytes. A copy that exceeds it even in a batch of its own is omitted.
    """
    records: list[tuple[bytes | None, bytes | None, list[tuple[str, bytes | None]]]] = []
    size, copy_count = HEADER_SIZE, 0
    for (offset, letter), original in zip(letters, originals, strict=False):
        headers: list[tuple[str, bytes | None]] = [
            (TOPIC_HEADER, source.topic.encode()),
            (PARTITION_HEADER, b"%d" % source.partition),
            (OFFSET_HEADER, b"%d" % offset),
            (GROUP_HEADER, group_id.encode("utf-8", "surrogateescape")),
            (DELIVERY_COUNT_HEADER, b"%d" % letter.delivery_count),
            (MESSAGE_HEADER, REJECTED_MESSAGE if letter.is_rejected else DELIVERY_LIMIT_MESSAGE),
        ]
        key, value = (None, None) if original is None else (original.key, original.value)
        record_size = len(encode_record(len(records), 0, key, value, headers))
        is_copied = original is not None and HEADER_SIZE + record_size <= max_bytes
        size += record_size
        if records and size > min(max_bytes, MAX_BATCH_BYTES):
            break
        records.append((key, value, headers) if is_copied else (None, None, headers))
        copy_count += is_copied
    return DeadLetterBatch(build_batch(records, timestamp=timestamp_ms), len(records), copy_count)


def find_originals(data: bytes, offsets: Sequence[int], *, pooled: bool) -> Iterator[Record | None]:
    """Yield the record at the first offset, and at each following one that is cheap to reach. CPU-bound.

    Args:
        data: Whole batches. The first one ends after the first offset.
        offsets: In ascending order.
        pooled: Whether the caller runs in a shared thread pool.

    Yields:
        The record, or None if it was compacted away, is a transaction marker or cannot be decoded.

    Raises:
        PoolLimitExceeded: `pooled` is set and the first batch is too expensive.
    """
    position = index = decoded_bytes = 0
    with suppress(RecordsError):  # an invalid batch header
        while position < len(data) and index < len(offsets) and decoded_bytes < MAX_DECODED_BYTES:
            header = parse_header_any_magic(data, position)
            batch = data[position : position + header.size_bytes]
            position += header.size_bytes
            if wanted := offsets[index : bisect_left(offsets, header.next_offset)]:
                try:
                    found, size = _decode_batch(batch, header, set(wanted), pooled)
                except PoolLimitExceeded:
                    if index:
                        return
                    raise
                index += len(wanted)
                decoded_bytes += size
                yield from map(found.get, wanted)
    if not index:
        yield None


def _decode_batch(
    batch: bytes, header: BatchHeader, offsets: Collection[int], pooled: bool
) -> tuple[dict[int, Record], int]:
    """Return the records at the offsets, and the uncompressed size of the batch."""
    records: Iterable[Record]
    if pooled and (header.magic != MAGIC_V2 or header.record_count > MAX_POOLED_RECORDS):
        raise PoolLimitExceeded
    try:
        if header.magic != MAGIC_V2:
            records = decode_legacy_records(batch)
            size = sum(HEADER_SIZE + len(record.key or b"") + len(record.value or b"") for record in records)
        elif header.is_control or not has_valid_crc(batch, 0, header):
            return {}, len(batch)
        else:
            uncompressed = read_uncompressed_records(batch, 0, header, pooled=pooled)
            records, size = iter_uncompressed_records(header, uncompressed, omit_headers=True), len(uncompressed)
        return {record.offset: record for record in records if record.offset in offsets}, size
    except RecordsError:
        return {}, MAX_DECODED_BYTES
