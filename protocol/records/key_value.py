"""Building of the simple batches that coordinators write. Unlike `builder`, this module is compiled."""

from collections.abc import Sequence
from functools import lru_cache
from struct import Struct
from typing import Final

from odradek.protocol.records.batch import (
    CONTROL_BIT,
    CRC_DATA_START,
    CRC_OFFSET,
    HEADER,
    HEADER_SIZE,
    LOG_OVERHEAD,
    MAGIC_V2,
    NO_LEADER_EPOCH,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    TRANSACTIONAL_BIT,
)
from odradek.protocol.records.crc import crc32c
from odradek.protocol.records.varint import encode_varint

_pack_header_into: Final = HEADER.pack_into
_pack_crc_into: Final = Struct(">I").pack_into
_varint: Final = lru_cache(maxsize=4096)(encode_varint)


def build_key_value_batch(
    records: Sequence[tuple[bytes | None, bytes | None, bytes | None]],
    *,
    timestamp: int,
    base_offset: int = 0,
    leader_epoch: int = NO_LEADER_EPOCH,
    producer_id: int = NO_PRODUCER_ID,
    producer_epoch: int = NO_PRODUCER_EPOCH,
    base_sequence: int = NO_SEQUENCE,
    is_transactional: bool = False,
    is_control: bool = False,
) -> bytearray:
    """Build an uncompressed batch with one timestamp, several times faster than build_batch.

    Args:
        records: One or more 3-tuples of a key, a value and the encoded headers with their count. Each may be None.
        timestamp: Epoch milliseconds for all records.
        leader_epoch: Partition leader epoch, or -1.
        producer_id: Producer ID, or -1.
        producer_epoch: Producer epoch, or -1.
        base_sequence: Sequence number of the first record, or -1.

    Returns:
        A writable batch.
    """
    assert records, "a batch holds at least one record"
    batch = bytearray(HEADER_SIZE)
    for offset_delta, (key, value, headers) in enumerate(records):
        encoded_key = _varint(-1) if key is None else _varint(len(key)) + key
        encoded_value = _varint(-1) if value is None else _varint(len(value)) + value
        # The attributes and the timestamp delta are one zero byte each.
        record = b"".join([b"\0\0", _varint(offset_delta), encoded_key, encoded_value, headers or b"\0"])
        batch += _varint(len(record))
        batch += record
    attributes = (TRANSACTIONAL_BIT if is_transactional else 0) | (CONTROL_BIT if is_control else 0)
    _pack_header_into(
        batch, 0, base_offset, len(batch) - LOG_OVERHEAD, leader_epoch, MAGIC_V2, 0, attributes, len(records) - 1,
        timestamp, timestamp, producer_id, producer_epoch, base_sequence, len(records),
    )  # fmt: skip
    _pack_crc_into(batch, CRC_OFFSET, crc32c(memoryview(batch)[CRC_DATA_START:]))
    return batch
