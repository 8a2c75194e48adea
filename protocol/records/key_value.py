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

_pack_header: Final = HEADER.pack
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
    parts: list[bytes] = []
    for offset_delta, (key, value, headers) in enumerate(records):
        encoded_key = _varint(-1) if key is None else _varint(len(key)) + key
        encoded_value = _varint(-1) if value is None else _varint(len(value)) + value
        # The attributes and the timestamp delta are one zero byte each.
        record = b"".join([b"\0\0", _varint(offset_delta), encoded_key, encoded_value, headers or b"\0"])
        parts.append(_varint(len(record)) + record)
    body = b"".join(parts)
    attributes = (TRANSACTIONAL_BIT if is_transactional else 0) | (CONTROL_BIT if is_control else 0)
    data: bytes = _pack_header(
        base_offset, HEADER_SIZE + len(body) - LOG_OVERHEAD, leader_epoch, MAGIC_V2, 0, attributes, len(parts) - 1,
        timestamp, timestamp, producer_id, producer_epoch, base_sequence, len(parts),
    ) + body  # fmt: skip
    batch = bytearray(data)
    _pack_crc_into(batch, CRC_OFFSET, crc32c(data[CRC_DATA_START:]))
    return batch
