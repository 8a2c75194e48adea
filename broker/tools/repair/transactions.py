"""Decides the outcome of the transactions that are open where a log is damaged.

Without its marker, a transaction would merge with the producer's next one and take that one's outcome. A lost marker
is restored if the transaction index or the marker's own CRC proves its type. Every other transaction whose marker may
have been in the damaged bytes is aborted. A missing index entry does not prove a commit, because the index has no
checksum and may have been rebuilt since the damage occurred.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product

from odradek.protocol.records.batch import CRC_DATA_START, HEADER, HEADER_SIZE, BatchHeader, parse_header
from odradek.protocol.records.control import build_marker
from odradek.storage.producers.state import MAX_PRODUCER_EPOCH, ProducerStateEntry
from odradek.storage.segment.damage import DamagedRange

MARKER_BYTES = 78
_MARKER_RECORD_START = b"\x20\0\0\0\x08\0\0"  # length, attributes, two deltas, key length and key version
_COORDINATOR_EPOCH = slice(73, 77)


def is_data_batch(damage: DamagedRange, head: bytes, offset_count: int) -> bool:
    """Return whether a damaged range, which starts with `head`, is one data batch that has all the lost offsets."""
    header = damage.header
    if header is None or offset_count not in (header.record_count, header.last_offset_delta + 1):
        return False
    if header.is_control and head[HEADER_SIZE:].startswith(_MARKER_RECORD_START):
        return False
    return damage.size != MARKER_BYTES or (not header.is_control and header.base_sequence >= 0 < header.max_timestamp)


def restore_marker(data: bytes, producers: Iterable[ProducerStateEntry]) -> bytearray | None:
    """Return the marker of one of `producers` that a damaged batch of MARKER_BYTES was, if that is certain."""
    stored = BatchHeader._make(HEADER.unpack_from(data))
    stored_coordinator_epoch = int.from_bytes(data[_COORDINATOR_EPOCH], "big", signed=True)
    candidates = [
        build_marker(
            is_abort=is_abort,
            producer_id=producer.producer_id,
            producer_epoch=epoch,
            coordinator_epoch=coordinator_epoch,
            timestamp=timestamp,
        )
        for producer in producers
        for is_abort, epoch, coordinator_epoch, timestamp in product(
            (True, False),
            {producer.producer_epoch, min(producer.producer_epoch + 1, MAX_PRODUCER_EPOCH)},
            {stored_coordinator_epoch, max(producer.coordinator_epoch, 0)},
            {stored.base_timestamp, stored.max_timestamp},
        )
    ]
    # The CRC takes precedence, because one flipped bit turns an abort into a well-formed commit.
    matches = [marker for marker in candidates if parse_header(marker).crc == stored.crc] or [
        marker
        for marker in candidates
        if marker[CRC_DATA_START:] == data[CRC_DATA_START:]
        and (parse_header(marker).crc ^ stored.crc).to_bytes(4, "big").count(0) == 3  # one byte of the CRC is damaged
    ]
    return matches[0] if matches else None


def build_abort(producer: ProducerStateEntry) -> bytearray:
    """Build a marker that aborts a producer's open transaction without fencing the producer or its coordinator."""
    return build_marker(
        is_abort=True,
        producer_id=producer.producer_id,
        producer_epoch=producer.producer_epoch,
        coordinator_epoch=max(producer.coordinator_epoch, 0),
        timestamp=producer.last_timestamp,
    )
