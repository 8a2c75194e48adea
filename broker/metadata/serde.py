"""Serialization of metadata records and KRaft control records as uncompressed v2 record batches.

A metadata record has no key. Its value is the frame version, record type, record version and fields. A control record
has the key (version 0, type) and a KRaft message as its value.

Source: MetadataRecordSerde, ControlRecordUtils, ControlRecordType.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence

from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.features import LATEST_RELEASE, record_version
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.batch import BatchHeader, has_valid_crc, iter_batches
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.errors import CorruptBatch, InvalidBatch
from odradek.protocol.records.record import iter_records
from odradek.protocol.stored.framing import UnknownRecord, decode_metadata_record, encode_metadata_record
from odradek.protocol.stored.raft import (
    KRaftVersionRecord,
    LeaderChangeMessage,
    SnapshotFooterRecord,
    SnapshotHeaderRecord,
    VotersRecord,
)

ControlMessage = LeaderChangeMessage | SnapshotHeaderRecord | SnapshotFooterRecord | KRaftVersionRecord | VotersRecord

_CONTROL_KEY = struct.Struct(">hh")
_CONTROL_TYPES: dict[type, int] = {
    LeaderChangeMessage: 2,
    SnapshotHeaderRecord: 3,
    SnapshotFooterRecord: 4,
    KRaftVersionRecord: 5,
    VotersRecord: 6,
}
_CONTROL_CLASSES: dict[int, type] = {type_id: message for message, type_id in _CONTROL_TYPES.items()}
_CONTROL_VERSION = 0

MAX_BATCH_VALUE_BYTES = 1024 * 1024
"""Keeps a batch below Kafka's maximum KRaft batch size of 8 MiB, including the overhead of each record."""


def build_data_batch(
    records: Sequence[object], *, metadata_version: int, base_offset: int, epoch: int, timestamp_ms: int
) -> bytearray:
    """Build a batch of metadata records.

    Args:
        records: The records in replay order.
        metadata_version: Feature level that selects the record versions.
        timestamp_ms: Timestamp of the records, in epoch milliseconds.
    """
    values = [encode_metadata_record(record, record_version(record, metadata_version)) for record in records]
    return build_batch_from_values(values, base_offset=base_offset, epoch=epoch, timestamp_ms=timestamp_ms)


def build_batch_from_values(values: Sequence[bytes], *, base_offset: int, epoch: int, timestamp_ms: int) -> bytearray:
    """Like `build_data_batch`, but for records that are already encoded."""
    records = [(None, value) for value in values]
    return build_batch(records, base_offset=base_offset, leader_epoch=epoch, timestamp=timestamp_ms)


def encode_in_chunks(records: Iterable[object], metadata_version: int) -> Iterator[list[bytes]]:
    """Encode metadata records that need not be atomic, and divide them among batches.

    Args:
        records: The records in replay order.
        metadata_version: Feature level that selects the record versions.

    Yields:
        The record values of each batch. They have at most MAX_BATCH_VALUE_BYTES, unless a single record is larger.
    """
    values: list[bytes] = []
    size_bytes = 0
    for record in records:
        value = encode_metadata_record(record, record_version(record, metadata_version))
        if values and size_bytes + len(value) > MAX_BATCH_VALUE_BYTES:
            yield values
            values, size_bytes = [], 0
        values.append(value)
        size_bytes += len(value)
    if values:
        yield values


def build_control_batch(
    messages: Sequence[ControlMessage], *, base_offset: int, epoch: int, timestamp_ms: int
) -> bytearray:
    """Build a batch of KRaft control records."""
    records = [
        (_CONTROL_KEY.pack(0, _CONTROL_TYPES[type(message)]), encode_bytes(message, _CONTROL_VERSION))
        for message in messages
    ]
    return build_batch(records, base_offset=base_offset, leader_epoch=epoch, timestamp=timestamp_ms, is_control=True)


def iter_metadata_batches(data: bytes | memoryview) -> Iterator[tuple[BatchHeader, list[tuple[int, object]]]]:
    """Decode metadata batches, skipping control records of unknown types.

    Args:
        data: Bytes of the metadata log or a snapshot, starting at a batch boundary.

    Yields:
        The header and the (offset, message) pairs of each complete batch.

    Raises:
        CorruptMetadata: A batch fails its CRC check or cannot be decoded.
    """
    try:
        for position, header in iter_batches(data):
            if not has_valid_crc(data, position, header):
                raise CorruptMetadata(f"the batch at offset {header.base_offset} fails its CRC check")
            yield header, list(_decode_messages(data, position, header))
    except (CorruptBatch, InvalidBatch) as error:
        raise CorruptMetadata(f"the metadata cannot be read: {error}") from error


def _decode_messages(data: bytes | memoryview, position: int, header: BatchHeader) -> Iterator[tuple[int, object]]:
    for record in iter_records(data, position, header):
        try:
            if header.is_control:
                _, type_id = _CONTROL_KEY.unpack(record.key or b"")
                message_type = _CONTROL_CLASSES.get(type_id)
                if message_type is not None:
                    # Later versions of a control record only append fields, so all of them can be decoded as version 0.
                    yield record.offset, decode(message_type, _CONTROL_VERSION, record.value or b"")
            else:
                yield record.offset, decode_metadata_record(record.value or b"")[0]
        except UnknownRecord as error:
            raise CorruptMetadata(
                f"the record at offset {record.offset} cannot be read, as it needs a release after Kafka "
                f"{LATEST_RELEASE}: {error}"
            ) from error
        except (ProtocolError, KeyError, ValueError, struct.error) as error:
            raise CorruptMetadata(f"the record at offset {record.offset} cannot be read: {error}") from error
