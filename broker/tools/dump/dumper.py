"""Dumps segments, indexes, snapshots and checkpoints, selecting the format by file name."""

from __future__ import annotations

import json
import os.path
import re
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from struct import Struct
from typing import Any, NamedTuple

from odradek.broker.tools.dump.decoders import RecordDecoder, decode_kraft_control_value
from odradek.broker.tools.dump.printers import DecodedControlRecord, DecodedRecord, DumpPrinter, OptionalLong
from odradek.broker.tools.dump.reader import BatchFileReader
from odradek.broker.tools.files import (
    KRAFT_CONTROL_TYPES,
    MAX_BUFFERED_BYTES,
    METADATA_SNAPSHOT_NAME_PATTERN,
    TXN_MARKER_TYPES,
    FileBatch,
)
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.batch import MAGIC_V2, MAX_SEQUENCE, NO_TIMESTAMP
from odradek.protocol.records.control import ControlRecordType, parse_control_type
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.records.legacy import decode_legacy_messages
from odradek.protocol.records.record import Record, iter_records
from odradek.protocol.uuids import format_uuid
from odradek.storage.checkpoints.checkpoint_file import read_leader_epochs, read_offsets
from odradek.storage.checkpoints.metadata_files import read_meta_properties, read_partition_metadata
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptCheckpoint, CorruptSnapshot
from odradek.storage.producers.snapshot import decode_snapshot
from odradek.storage.segment.indexes import OFFSET_ENTRY, TIME_ENTRY
from odradek.storage.segment.log_file import HEADER_WINDOW_BYTES
from odradek.storage.segment.names import (
    CLEAN_SHUTDOWN_FILE,
    CLEANER_CHECKPOINT,
    HIGH_WATERMARK_CHECKPOINT,
    INDEX_SUFFIX,
    LEADER_EPOCH_CHECKPOINT,
    LOG_START_CHECKPOINT,
    LOG_SUFFIX,
    META_PROPERTIES,
    PARTITION_METADATA,
    QUORUM_STATE,
    RECOVERY_POINT_CHECKPOINT,
    SNAPSHOT_SUFFIX,
    TEMPORARY_SUFFIXES,
    TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX,
    segment_file_name,
)
from odradek.storage.segment.txn_index import ENTRY as TXN_ENTRY

OFFSET_CHECKPOINT_NAMES = (
    RECOVERY_POINT_CHECKPOINT,
    HIGH_WATERMARK_CHECKPOINT,
    LOG_START_CHECKPOINT,
    CLEANER_CHECKPOINT,
)
_JSON_FILES = (QUORUM_STATE, CLEAN_SHUTDOWN_FILE)
TEXT_FILE_NAMES = (*OFFSET_CHECKPOINT_NAMES, LEADER_EPOCH_CHECKPOINT, PARTITION_METADATA, META_PROPERTIES, *_JSON_FILES)

KRAFT_SNAPSHOT_SUFFIX = ".checkpoint"
BOOTSTRAP_SNAPSHOT = "bootstrap.checkpoint"
_BASE_OFFSET_PATTERN = re.compile(r"(\d{1,19})\.|(0\d{19})\.")


class IndexDumper:
    """Dumps indexes and collects mismatches with the log, using the same checks as Kafka's tool.

    Args:
        sanity_only: Whether to check only each index's size and last entry (--index-sanity-check).
        verify_only: Whether to compare the entries with the log without printing them (--verify-index-only).
    """

    def __init__(self, fs: FileSystem, printer: DumpPrinter, *, sanity_only: bool, verify_only: bool) -> None:
        self._fs = fs
        self._printer = printer
        self._sanity_only = sanity_only
        self._verify_only = verify_only
        self._offset_mismatches: dict[str, list[tuple[int, int]]] = {}
        self._timestamp_mismatches: dict[str, list[tuple[int, int]]] = {}
        self._out_of_order_timestamps: dict[str, list[tuple[int, int]]] = {}
        self._missing_offsets: dict[str, list[tuple[int, int]]] = {}

    def dump_offset_index(self, path: str, base_offset: int) -> bool:
        """Dump a `.index` file.

        Returns:
            False if the sanity check fails, an entry points to no batch, or the file holds only a partial entry. Offset
            mismatches are only collected for `format_mismatches`.

        Raises:
            OSError: A file cannot be read.
        """
        entries, has_partial_entry = self._read_entries(path, OFFSET_ENTRY)
        if not entries:
            self._printer.print_note(f"{path} is empty.", {"entries": 0})
            return not has_partial_entry
        if self._sanity_only:
            return self._report_sanity_check(
                path, has_partial_entry, entries[-1][0] < 0, "the last offset is below the base offset"
            )
        log_path = self._find_log_file(path, base_offset)
        is_readable = True
        for entry_index, (relative_offset, position) in enumerate(entries):
            if not relative_offset and entry_index:
                break  # the rest is preallocated space, which is zero-filled
            offset = base_offset + relative_offset
            batch = self._read_batch_at(log_path, position)
            if batch is None:
                is_readable = False
                self._printer.print_error(f"{path}: offset {offset}: no batch at position {position}")
            elif batch.header.last_offset != offset:
                self._offset_mismatches.setdefault(path, []).append((offset, batch.header.last_offset))
            if not self._verify_only:
                self._printer.print_entry({"offset": offset, "position": position})
        return is_readable

    def dump_time_index(self, path: str, base_offset: int) -> bool:
        """Dump a `.timeindex` file. Return False if the sanity check fails; raise OSError if unreadable."""
        entries, has_partial_entry = self._read_entries(path, TIME_ENTRY)
        if self._sanity_only:
            is_invalid = bool(entries) and (entries[-1][0] < entries[0][0] or entries[-1][1] < 0)
            return self._report_sanity_check(
                path, has_partial_entry, is_invalid, "the last entry is below the first one or the base offset"
            )
        log_path = self._find_log_file(path, base_offset)
        index_path = os.path.join(os.path.dirname(path), segment_file_name(base_offset, INDEX_SUFFIX))
        offset_index_entries = self._read_entries(index_path, OFFSET_ENTRY)[0] if self._fs.exists(index_path) else []
        previous_timestamp = NO_TIMESTAMP
        for entry_index, (timestamp, relative_offset) in enumerate(entries):
            if not relative_offset and entry_index:
                break
            self._check_time_entry(
                path,
                log_path,
                offset_index_entries,
                (timestamp, base_offset + relative_offset, relative_offset),
                previous_timestamp,
            )
            if not self._verify_only:
                self._printer.print_entry({"timestamp": timestamp, "offset": base_offset + relative_offset})
            previous_timestamp = timestamp
        return True

    def dump_txn_index(self, path: str) -> bool:
        """Dump a `.txnindex` file. Return False if it is truncated; raise OSError if it is unreadable."""
        entries, has_partial_entry = self._read_entries(path, TXN_ENTRY)
        names = ("version", "producerId", "firstOffset", "lastOffset", "lastStableOffset")
        for entry in entries:
            self._printer.print_entry(dict(zip(names, entry, strict=True)))
        if has_partial_entry:
            self._printer.print_error(f"{path}: the last entry is truncated")
        return not has_partial_entry

    def format_mismatches(self) -> Sequence[str]:
        """Return the error lines for all collected mismatches."""
        lines: list[str] = []
        for path, pairs in self._offset_mismatches.items():
            lines.append(f"Mismatches in :{path}")
            lines += [
                f"  Index offset: {index_value}, log offset: {log_value}"
                for index_value, log_value in sorted(pairs, reverse=True)
            ]
        for path, pairs in self._timestamp_mismatches.items():
            lines.append(f"Found timestamp mismatch in :{path}")
            lines += [
                f"  Index timestamp: {index_value}, log timestamp: {log_value}" for index_value, log_value in pairs
            ]
        for path, pairs in self._out_of_order_timestamps.items():
            lines.append(f"Found out of order timestamp in :{path}")
            lines += [
                f"  Index timestamp: {time}, Previously indexed timestamp: {previous}" for time, previous in pairs
            ]
        for path, pairs in self._missing_offsets.items():
            lines.append(f"The following indexed offsets are not found in :{path}")
            lines += [
                f"Indexed offset: {index_value}, found log offset: {log_value}" for index_value, log_value in pairs
            ]
        return lines

    def _report_sanity_check(self, path: str, has_partial_entry: bool, is_invalid: bool, reason: str) -> bool:
        if has_partial_entry or is_invalid:
            self._printer.print_error(
                f"{path}: {'size is not a multiple of the entry size' if has_partial_entry else reason}"
            )
            return False
        self._printer.print_note(f"{path} passed sanity check.", {"passed": True})
        return True

    def _read_entries(self, path: str, entry_struct: Struct) -> tuple[list[tuple[int, ...]], bool]:
        """Read a whole index. Return its complete entries and whether the file ends with a partial entry."""
        data = self._fs.read_file(path)
        aligned_size = len(data) - len(data) % entry_struct.size
        return list(entry_struct.iter_unpack(data[:aligned_size])), aligned_size != len(data)

    def _find_log_file(self, path: str, base_offset: int) -> str | None:
        """Return the path of the `.log` file that belongs to an index. If it is missing, print an error and return
        None.
        """
        log_path = os.path.join(os.path.dirname(path), segment_file_name(base_offset, LOG_SUFFIX))
        if self._fs.exists(log_path):
            return log_path
        self._printer.print_error(f"{path}: log file {os.path.basename(log_path)} not found")
        return None

    def _read_batch_at(self, log_path: str | None, position: int) -> FileBatch | None:
        if log_path is None or position < 0:
            return None
        return next(iter(BatchFileReader(self._fs, log_path, start=position, buffer_bytes=HEADER_WINDOW_BYTES)), None)

    def _check_time_entry(
        self,
        path: str,
        log_path: str | None,
        offset_index_entries: Sequence[tuple[int, ...]],
        entry: tuple[int, int, int],
        previous_timestamp: int,
    ) -> None:
        if log_path is None:
            return
        timestamp, offset, relative_offset = entry
        entry_index = bisect_right(offset_index_entries, relative_offset, key=lambda pair: pair[0]) - 1
        start = max(offset_index_entries[entry_index][1], 0) if entry_index >= 0 else 0
        for batch in BatchFileReader(self._fs, log_path, start=start, buffer_bytes=HEADER_WINDOW_BYTES):
            if batch.header.last_offset >= offset:
                break
        else:
            self._missing_offsets.setdefault(path, []).append((offset, -1))
            return
        if batch.header.last_offset != offset:
            self._missing_offsets.setdefault(path, []).append((offset, batch.header.last_offset))
            return
        max_timestamp = _max_record_timestamp(batch)
        if max_timestamp != timestamp:
            self._timestamp_mismatches.setdefault(path, []).append((timestamp, max_timestamp))
        if previous_timestamp >= timestamp:
            self._out_of_order_timestamps.setdefault(path, []).append((timestamp, previous_timestamp))


def _max_record_timestamp(batch: FileBatch) -> int:
    """Return the largest record timestamp, or the header's value if the records are unreadable."""
    if batch.data is None or batch.header.magic < 2:
        return batch.header.max_timestamp
    try:
        return max((record.timestamp for record in iter_records(batch.data, 0, batch.header)), default=NO_TIMESTAMP)
    except RecordsError:
        return batch.header.max_timestamp


class SegmentDumper:
    """Dumps the batches, and optionally the records, of log segments and metadata snapshots."""

    def __init__(
        self,
        fs: FileSystem,
        printer: DumpPrinter,
        on_progress: Callable[[int], None],
        *,
        deep_iteration: bool,
        decoder: RecordDecoder | None,
        max_bytes: int | None,
    ) -> None:
        self._fs = fs
        self._on_progress = on_progress
        self._printer = printer
        self._deep_iteration = deep_iteration
        self._decoder = decoder
        self._max_bytes = max_bytes
        # Pairs of non-consecutive record offsets, by file path.
        self.offset_gaps: dict[str, list[tuple[int, int]]] = {}

    def dump(self, path: str, file_name: str) -> bool:
        """Dump a file. Return False if part of it cannot be parsed; raise OSError on I/O errors."""
        reader = BatchFileReader(self._fs, path, end=self._max_bytes)
        last_offset: int | None = None
        is_readable = True
        for batch in reader:
            self._printer.print_batch(batch)
            if self._deep_iteration:
                try:
                    for decoded in self._iter_decoded_records(batch):
                        offset = decoded.record.offset
                        if last_offset is not None and offset != last_offset + 1:
                            self.offset_gaps.setdefault(path, []).append((last_offset, offset))
                        last_offset = offset
                        self._printer.print_record(decoded)
                except (RecordsError, ProtocolError) as error:
                    is_readable = False
                    self._printer.print_error(f"{path}: the batch at position {batch.position} cannot be read: {error}")
            self._on_progress(batch.header.size_bytes)
        trailing_bytes = reader.file_size - reader.end_position
        if trailing_bytes and self._max_bytes is None:
            fields = {
                "invalidBytes": trailing_bytes,
                "validBytes": reader.end_position,
                "reason": reader.corruption_reason,
            }
            self._printer.print_note(f"Found {trailing_bytes} invalid bytes at the end of {file_name}", fields)
            if not reader.has_incomplete_batch:
                is_readable = False
                self._printer.print_error(
                    f"{path}: no batch at position {reader.end_position}: {reader.corruption_reason}"
                )
        return is_readable

    def _iter_decoded_records(self, batch: FileBatch) -> Iterator[DecodedRecord]:
        header = batch.header
        if batch.data is None:
            raise RecordsError(f"batch of {header.size_bytes} bytes is too large to load")
        if header.magic < MAGIC_V2:
            for message in decode_legacy_messages(bytes(batch.data)):
                yield self._decode_record(batch, message.record, None, crc=message.crc, is_crc_valid=message.is_valid)
            return
        for record in iter_records(batch.data, 0, header, max_size=MAX_BUFFERED_BYTES):
            yield self._decode_record(batch, record, _decode_control_record(record) if header.is_control else None)

    def _decode_record(
        self,
        batch: FileBatch,
        record: Record,
        control: DecodedControlRecord | None,
        *,
        crc: int | None = None,
        is_crc_valid: bool = True,
    ) -> DecodedRecord:
        if self._decoder is None or batch.header.is_control:
            return DecodedRecord(batch.header, record, crc, is_crc_valid, control)
        key, payload = self._decoder(record)
        return DecodedRecord(batch.header, record, crc, is_crc_valid, control, True, key, payload)


def _decode_control_record(record: Record) -> DecodedControlRecord:
    control_type = parse_control_type(record.key)
    value = record.value or b""
    if control_type in TXN_MARKER_TYPES:
        name, epoch = ControlRecordType(control_type).name, int.from_bytes(value[2:6], "big", signed=True)
        label = f"endTxnMarker: {name} coordinatorEpoch: {epoch}"
        return DecodedControlRecord(label, "", {"endTxnMarker": name, "coordinatorEpoch": epoch})
    if control_type not in KRAFT_CONTROL_TYPES:
        return DecodedControlRecord(f"controlType: UNKNOWN({control_type})", "", {"controlType": control_type})
    label, name, message_type = KRAFT_CONTROL_TYPES[control_type]
    decoded = decode_kraft_control_value(message_type, value)
    return DecodedControlRecord(label, decoded, {name: decoded})


def format_offset_gaps(gaps: dict[str, list[tuple[int, int]]]) -> Sequence[str]:
    """Return the report of non-consecutive offsets, which are normal after compaction."""
    lines = []
    for path, pairs in gaps.items():
        lines.append(f"Non-consecutive offsets in {path}")
        lines += [f"  {first} is followed by {second}" for first, second in pairs]
    return lines


def dump_producer_snapshot(fs: FileSystem, printer: DumpPrinter, path: str) -> bool:
    """Dump a producer snapshot. As in Kafka, corruption is reported but does not count as failure."""
    try:
        entries = decode_snapshot(fs.read_file(path))
    except CorruptSnapshot as error:
        printer.print_error(f"{path}: {error}")
        return True
    for entry in entries:
        first_offset = entry.current_txn_first_offset
        fields: dict[str, Any] = {
            "producerId": entry.producer_id,
            "producerEpoch": entry.producer_epoch,
            "coordinatorEpoch": entry.coordinator_epoch,
            "currentTxnFirstOffset": OptionalLong(None if first_offset < 0 else first_offset),
            "lastTimestamp": entry.last_timestamp,
        }
        if entry.batches:
            batch = entry.batches[-1]
            first_sequence = (
                -1 if batch.last_sequence < 0 else (batch.last_sequence - batch.offset_delta) & MAX_SEQUENCE
            )
            fields |= {
                "firstSequence": first_sequence,
                "lastSequence": batch.last_sequence,
                "lastOffset": batch.last_offset,
                "offsetDelta": batch.offset_delta,
                "timestamp": batch.timestamp,
            }
        printer.print_entry(fields)
    return True


def dump_text_file(fs: FileSystem, printer: DumpPrinter, path: str) -> bool:
    """Dump one of the files in TEXT_FILE_NAMES, such as an offset checkpoint. Return False if it is malformed."""
    try:
        for fields in _read_text_file_entries(fs, path):
            printer.print_entry(fields)
    except (CorruptCheckpoint, ValueError) as error:
        printer.print_error(str(error) if isinstance(error, CorruptCheckpoint) else f"{path}: {error}")
        return False
    return True


def _read_text_file_entries(fs: FileSystem, path: str) -> list[Mapping[str, Any]]:
    directory, name = os.path.split(path)
    if name in OFFSET_CHECKPOINT_NAMES:
        return [
            {"topic": tp.topic, "partition": tp.partition, "offset": offset}
            for tp, offset in read_offsets(fs, path).items()
        ]
    if name == LEADER_EPOCH_CHECKPOINT:
        return [{"epoch": epoch, "startOffset": offset} for epoch, offset in read_leader_epochs(fs, path)]
    if name == PARTITION_METADATA:
        topic_id = read_partition_metadata(fs, directory)
        return [] if topic_id is None else [{"topicId": format_uuid(topic_id)}]
    if name == META_PROPERTIES:
        properties = read_meta_properties(fs, directory)
        if properties is None:
            return []
        directory_id = None if properties.directory_id is None else format_uuid(properties.directory_id)
        return [{"clusterId": properties.cluster_id, "nodeId": properties.node_id, "directoryId": directory_id}]
    content = json.loads(fs.read_file(path))
    if not isinstance(content, dict):
        raise ValueError("not a JSON object")
    return [content]


class DumpOptions(NamedTuple):
    """Output options, corresponding to those of kafka-dump-log.sh."""

    decoder: RecordDecoder | None = None
    """Decoder for keys and values. None omits them."""
    deep_iteration: bool = False
    verify_index_only: bool = False
    index_sanity_check: bool = False
    max_bytes: int | None = None


class FileDumper:
    """Dumps files one at a time. Call `finish` afterwards to report inconsistencies."""

    def __init__(
        self,
        fs: FileSystem,
        printer: DumpPrinter,
        options: DumpOptions,
        on_progress: Callable[[int], None] = lambda count: None,
    ) -> None:
        self._fs = fs
        self._printer = printer
        deep_iteration = options.deep_iteration or options.decoder is not None
        self._segment_dumper = SegmentDumper(
            fs,
            printer,
            on_progress,
            deep_iteration=deep_iteration,
            decoder=options.decoder,
            max_bytes=options.max_bytes,
        )
        self._index_dumper = IndexDumper(
            fs, printer, sanity_only=options.index_sanity_check, verify_only=options.verify_index_only
        )

    def dump(self, path: str) -> bool:
        """Dump one file. Print an error and return False if it cannot be read completely."""
        try:
            return self._dump(path)
        except BrokenPipeError:
            raise  # an output error, not a problem with the file
        except OSError as error:
            self._printer.print_error(f"cannot read {path}: {error.strerror}")
            return False

    def finish(self) -> None:
        """Report the collected index mismatches and offset gaps."""
        for line in (*self._index_dumper.format_mismatches(), *format_offset_gaps(self._segment_dumper.offset_gaps)):
            self._printer.print_error(line)

    def _dump(self, path: str) -> bool:
        name = os.path.basename(path)
        base_name = next(
            (
                name.removesuffix(temporary_suffix)
                for temporary_suffix in TEMPORARY_SUFFIXES
                if name.endswith(temporary_suffix)
            ),
            name,
        )
        suffix = os.path.splitext(base_name)[1]
        match = _BASE_OFFSET_PATTERN.match(base_name)
        base_offset = int(match[1] or match[2]) if match else None
        if suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX) and base_offset is None:
            self._printer.print_error(f"{path}: index file name must start with the segment's base offset")
            return False
        if suffix == LOG_SUFFIX:
            self._printer.begin_file(path, "log", {} if base_offset is None else {"start": base_offset})
            return self._segment_dumper.dump(path, name)
        if suffix == KRAFT_SNAPSHOT_SUFFIX:
            self._begin_kraft_snapshot(path, name)
            return self._segment_dumper.dump(path, name)
        if suffix == INDEX_SUFFIX:
            self._printer.begin_file(path, "index", {})
            return self._index_dumper.dump_offset_index(path, base_offset or 0)
        if suffix == TIME_INDEX_SUFFIX:
            self._printer.begin_file(path, "timeindex", {})
            return self._index_dumper.dump_time_index(path, base_offset or 0)
        if suffix == SNAPSHOT_SUFFIX:
            self._printer.begin_file(path, "producers", {})
            return dump_producer_snapshot(self._fs, self._printer, path)
        if suffix == TXN_INDEX_SUFFIX:
            self._printer.begin_file(path, "txnindex", {})
            return self._index_dumper.dump_txn_index(path)
        if name in TEXT_FILE_NAMES:
            self._printer.begin_file(path, name, {})
            return dump_text_file(self._fs, self._printer, path)
        self._printer.begin_file(path, "unknown", {})
        self._printer.print_error(f"Ignoring unknown file {path}")
        return True

    def _begin_kraft_snapshot(self, path: str, name: str) -> None:
        match = METADATA_SNAPSHOT_NAME_PATTERN.fullmatch(name)
        if name == BOOTSTRAP_SNAPSHOT:
            self._printer.begin_file(path, "bootstrap snapshot", {})
        else:
            self._printer.begin_file(path, "snapshot", {"end": int(match[1]), "epoch": int(match[2])} if match else {})


def dump_files(
    fs: FileSystem,
    printer: DumpPrinter,
    paths: Sequence[str],
    options: DumpOptions,
    on_progress: Callable[[int], None] = lambda count: None,
) -> bool:
    """Dump files, then report any inconsistencies.

    Args:
        paths: Files to dump, in order.
        on_progress: Called with the size in bytes of each dumped batch.

    Returns:
        Whether every file could be read completely.
    """
    dumper = FileDumper(fs, printer, options, on_progress)
    succeeded_per_file = [dumper.dump(path) for path in paths]
    dumper.finish()
    return all(succeeded_per_file)
