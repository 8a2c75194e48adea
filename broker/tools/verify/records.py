"""Checks the records in a batch, including control records and internal topic records."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from odradek.broker.tools.dump.decoders import (
    decode_kraft_control_value,
)
from odradek.broker.tools.files import KRAFT_CONTROL_TYPES, MAX_BUFFERED_BYTES, TXN_MARKER_TYPES, FileBatch
from odradek.broker.tools.verify.context import LogContentType
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.batch import MAGIC_V2, BatchHeader, TimestampType
from odradek.protocol.records.control import ControlRecordType, EndTxnMarker, parse_control_type
from odradek.protocol.records.errors import DecompressedTooLarge, RecordsError
from odradek.protocol.records.legacy import decode_legacy_records
from odradek.protocol.records.record import Record, iter_uncompressed_records, read_uncompressed_records
from odradek.protocol.records.scan import scan_records
from odradek.protocol.stored.coordinator import (
    decode_coordinator_record,
    group_record_types,
    share_state_record_types,
    transaction_record_types,
)
from odradek.protocol.stored.framing import UnknownRecord, decode_metadata_record

_MARKER_VALUE_BYTES = 6

_RECORD_TYPES = {
    LogContentType.GROUP_COORDINATOR: group_record_types,
    LogContentType.TRANSACTION_COORDINATOR: transaction_record_types,
    LogContentType.SHARE_COORDINATOR: share_state_record_types,
}


class RecordChecker:
    """Checks the records in the batches of one file."""

    def __init__(self, path: str, content_type: LogContentType, findings: FindingCollector) -> None:
        self._path = path
        self._content_type = content_type
        self._findings = findings
        # Results for the most recently checked batch: its transaction marker and, in the metadata log, its (offset,
        # decoded record) pairs. A KRaft control record is represented by its ControlRecordType.
        self.marker: EndTxnMarker | None = None
        self.metadata_records: list[tuple[int, object]] = []
        self.malformed_offsets: list[int] = []  # records of an internal topic that cannot be decoded

    def check(self, batch: FileBatch) -> int | None:
        """Check a batch with a valid CRC. Return its record count, or None if it is unreadable."""
        self.marker = None
        self.metadata_records = []
        self.malformed_offsets = []
        if batch.data is None:
            self._findings.add_info("records", self._path, "batch is too large to check its records", batch.position)
            return batch.header.record_count
        try:
            if batch.header.magic < MAGIC_V2:
                return len(decode_legacy_records(bytes(batch.data)))
            return self._check_v2_batch(batch, batch.data)
        except DecompressedTooLarge:
            self._findings.add_info("records", self._path, "batch is too large to check its records", batch.position)
            return batch.header.record_count
        except RecordsError as error:
            self._findings.add_error("records", self._path, str(error), batch.position)
        return None

    def _check_v2_batch(self, batch: FileBatch, data: memoryview) -> int | None:
        header = batch.header
        if not 0 <= header.record_count <= header.last_offset_delta + 1:
            description = (
                f"invalid record count {header.record_count} for a batch of {header.last_offset_delta + 1} offsets"
            )
            self._findings.add_error("records-count", self._path, description, batch.position)
            return None
        records_data = read_uncompressed_records(data, 0, header, max_size=MAX_BUFFERED_BYTES)
        is_contiguous = header.record_count == header.last_offset_delta + 1
        if is_contiguous and not header.is_control and self._content_type is LogContentType.USER_DATA:
            _, max_timestamp_delta, _ = scan_records(records_data, header.record_count)
            self._check_max_timestamp(batch, header.base_timestamp + max_timestamp_delta)
            return header.record_count
        records = partial(iter_uncompressed_records, header, bytes(records_data), omit_headers=True)
        previous_offset = header.base_offset - 1
        max_timestamp = header.max_timestamp
        for record in records():
            if not previous_offset < record.offset <= header.last_offset:
                description = (
                    f"a record has offset {record.offset} after {previous_offset}, in a batch ending at "
                    f"{header.last_offset}"
                )
                self._findings.add_error("records", self._path, description, batch.position)
                return None
            previous_offset = record.offset
            max_timestamp = max(max_timestamp, record.timestamp)
        self._check_max_timestamp(batch, max_timestamp)
        if header.is_control:
            if not self._check_control(batch.position, header, list(records())):
                return None
        elif self._content_type is not LogContentType.USER_DATA:
            self._decode_internal_records(batch.position, records())
        return header.record_count

    def _check_max_timestamp(self, batch: FileBatch, max_timestamp: int) -> None:
        header = batch.header
        if header.timestamp_type is TimestampType.CREATE_TIME and max_timestamp > header.max_timestamp:
            description = f"record timestamp {max_timestamp} exceeds the batch's max timestamp {header.max_timestamp}"
            self._findings.add_error("record-timestamps", self._path, description, batch.position)

    def _check_control(self, position: int, header: BatchHeader, records: list[Record]) -> bool:
        """Check control records. Return False if their effect on transactions cannot be determined."""
        is_valid = True
        if header.is_transactional and len(records) > 1:
            is_valid = False
            self._findings.add_error("control", self._path, f"{len(records)} markers in one batch", position)
        for record in records:
            control_type = parse_control_type(record.key)
            if control_type in TXN_MARKER_TYPES:
                is_valid &= self._check_marker(position, header, ControlRecordType(control_type), record.value or b"")
            elif control_type in KRAFT_CONTROL_TYPES and self._content_type is LogContentType.METADATA:
                try:
                    decode_kraft_control_value(KRAFT_CONTROL_TYPES[control_type][2], record.value or b"")
                    self.metadata_records.append((record.offset, ControlRecordType(control_type)))
                except (ProtocolError, ValueError) as error:
                    self.malformed_offsets.append(record.offset)
                    self._findings.add_error("record-decode", self._path, f"offset {record.offset}: {error}", position)
            elif control_type in KRAFT_CONTROL_TYPES:
                is_valid = False
                description = f"offset {record.offset}: control type {control_type} belongs to the metadata log"
                self._findings.add_error("control", self._path, description, position)
        return is_valid

    def _check_marker(self, position: int, header: BatchHeader, control_type: ControlRecordType, value: bytes) -> bool:
        if len(value) < _MARKER_VALUE_BYTES:
            self._findings.add_error(
                "control", self._path, f"transaction marker is too short: {len(value)} bytes", position
            )
        elif not header.is_transactional or not header.has_producer_id:
            self._findings.add_error(
                "control", self._path, "marker batch is not transactional or has no producer id", position
            )
        else:
            self.marker = EndTxnMarker(control_type, int.from_bytes(value[2:6], "big", signed=True))
            return True
        return False

    def _decode_internal_records(self, position: int, records: Iterable[Record]) -> None:
        for record in records:
            try:
                if self._content_type is LogContentType.METADATA:
                    self.metadata_records.append((record.offset, decode_metadata_record(record.value or b"")[0]))
                else:
                    decode_coordinator_record(record, _RECORD_TYPES[self._content_type]())
            except UnknownRecord:
                continue  # written by a newer release
            except (ProtocolError, ValueError) as error:
                self.malformed_offsets.append(record.offset)
                self._findings.add_error("record-decode", self._path, f"offset {record.offset}: {error}", position)
