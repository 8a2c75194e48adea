"""Control batches: transaction markers and KRaft control records.

A control record's key is an int16 version and an int16 type. Readers skip unknown types.
"""

from collections.abc import Iterable
from enum import IntEnum
from struct import Struct
from typing import NamedTuple

from odradek.protocol.records import Buffer
from odradek.protocol.records.batch import NO_LEADER_EPOCH, BatchHeader, parse_header
from odradek.protocol.records.errors import InvalidBatch
from odradek.protocol.records.key_value import build_key_value_batch
from odradek.protocol.records.record import iter_records, iter_uncompressed_records, read_uncompressed_records

_KEY = Struct(">hh")
_MARKER_VALUE = Struct(">hi")
_KEY_VERSION = 0
_MARKER_VERSION = 0


class ControlRecordType(IntEnum):
    """Control record type. Values from 2 up occur only in the metadata log."""

    ABORT = 0
    COMMIT = 1
    LEADER_CHANGE = 2
    SNAPSHOT_HEADER = 3
    SNAPSHOT_FOOTER = 4
    KRAFT_VERSION = 5
    KRAFT_VOTERS = 6


class EndTxnMarker(NamedTuple):
    """A marker that commits or aborts a producer's transaction on a partition."""

    control_type: ControlRecordType
    coordinator_epoch: int

    @property
    def is_abort(self) -> bool:
        """Whether the transaction was aborted, which hides its records from read_committed consumers."""
        return self.control_type is ControlRecordType.ABORT


def encode_control_key(control_type: int) -> bytes:
    """Encode the key of a control record."""
    return _KEY.pack(_KEY_VERSION, control_type)


def parse_control_type(key: bytes | None) -> int:
    """Return the type ID in a control record key, even if it is not a known ControlRecordType.

    Raises:
        InvalidBatch: The key is null, too short or has a negative version.
    """
    if key is None or len(key) < _KEY.size:
        raise InvalidBatch("control record has no valid key")
    version, control_type = _KEY.unpack_from(key)
    if version < 0:
        raise InvalidBatch(f"control record key has invalid version {version}")
    return int(control_type)


def parse_marker(buffer: Buffer, position: int = 0, header: BatchHeader | None = None) -> EndTxnMarker | None:
    """Read the transaction marker in a control batch.

    Args:
        header: The batch's header, or None to parse it.

    Returns:
        The marker, or None if compaction emptied the batch or its record is neither COMMIT nor ABORT.

    Raises:
        InvalidBatch: The record is malformed.
    """
    if header is None:
        header = parse_header(buffer, position)
    for record in iter_uncompressed_records(
        header, read_uncompressed_records(buffer, position, header), omit_headers=True
    ):
        record_type = parse_control_type(record.key)
        if record_type not in (ControlRecordType.ABORT, ControlRecordType.COMMIT):
            return None
        if record.value is None or len(record.value) < _MARKER_VALUE.size:
            raise InvalidBatch("transaction marker has no valid value")
        version, coordinator_epoch = _MARKER_VALUE.unpack_from(record.value)
        if version < 0:
            raise InvalidBatch(f"transaction marker has invalid version {version}")
        return EndTxnMarker(ControlRecordType(record_type), coordinator_epoch)
    return None


class AbortedBatchTracker:
    """Identifies the aborted batches in one partition of a Fetch response. Mirrors Kafka's CompletedFetch.

    Args:
        aborted_transactions: The response's (producer ID, first offset) pairs.
    """

    def __init__(self, aborted_transactions: Iterable[tuple[int, int]]) -> None:
        self._upcoming = sorted(((offset, producer_id) for producer_id, offset in aborted_transactions), reverse=True)
        self._aborted_producer_ids: set[int] = set()

    def is_aborted(self, buffer: Buffer, position: int, header: BatchHeader) -> bool:
        """Return whether a batch holds data of an aborted transaction. Call this for each batch, in offset order.

        Raises:
            RecordsError: A control batch is malformed.
        """
        while self._upcoming and self._upcoming[-1][0] <= header.last_offset:
            self._aborted_producer_ids.add(self._upcoming.pop()[1])
        if header.producer_id not in self._aborted_producer_ids:
            return False
        if not header.is_control:
            return header.is_transactional
        records = iter_records(buffer, position, header)
        if any(parse_control_type(record.key) == ControlRecordType.ABORT for record in records):
            self._aborted_producer_ids.remove(header.producer_id)
        return False


def build_marker(
    *,
    is_abort: bool,
    producer_id: int,
    producer_epoch: int,
    coordinator_epoch: int,
    timestamp: int,
    base_offset: int = 0,
    leader_epoch: int = NO_LEADER_EPOCH,
) -> bytearray:
    """Build a control batch that contains one transaction marker.

    Args:
        timestamp: Epoch milliseconds.
        leader_epoch: Partition leader epoch, or -1.

    Returns:
        A writable batch, so that the log can assign its offset and epoch in place.
    """
    record_type = ControlRecordType.ABORT if is_abort else ControlRecordType.COMMIT
    return build_key_value_batch(
        [(encode_control_key(record_type), _MARKER_VALUE.pack(_MARKER_VERSION, coordinator_epoch), None)],
        base_offset=base_offset,
        timestamp=timestamp,
        leader_epoch=leader_epoch,
        producer_id=producer_id,
        producer_epoch=producer_epoch,
        is_transactional=True,
        is_control=True,
    )
