"""Checks producer snapshots and transaction indexes against the batches of a log.

Every batch is replayed into a `ProducerStateManager`, as in the broker. The initial state comes from the snapshot at
the first segment's base offset, which reflects the batches that retention has deleted. If there is no such snapshot,
the replay starts with no producers.
"""

from __future__ import annotations

from typing import NamedTuple

from odradek.broker.tools.verify.context import LogCheckContext
from odradek.broker.tools.verify.findings import FindingCollector
from odradek.protocol.records.batch import MAX_SEQUENCE, NO_PRODUCER_EPOCH, BatchHeader
from odradek.protocol.records.control import EndTxnMarker
from odradek.storage.env.fs import FileSystem
from odradek.storage.errors import CorruptSnapshot
from odradek.storage.producers.snapshot import decode_snapshot, find_ended_txns, snapshot_path
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager
from odradek.storage.segment.txn_index import ENTRY, VERSION

_PLACEHOLDER_NOW_MS = 0


class _AbortMarker(NamedTuple):
    """An abort marker's producer id and its transaction's first offset (None if unknown)."""

    producer_id: int
    first_offset: int | None


class ProducerStateChecker:
    """Replays and checks the producer state of one log."""

    def __init__(
        self, fs: FileSystem, context: LogCheckContext, findings: FindingCollector, snapshot_offsets: list[int]
    ) -> None:
        self._fs = fs
        self._context = context
        self._findings = findings
        self._replayed_state = ProducerStateManager(context.tp)
        self._replayed_state.first_local_epoch = context.config.first_local_epoch
        self._unchecked_snapshots = {offset: self._read_snapshot(offset) for offset in snapshot_offsets}
        self._first_segment_base_offset = 0
        self._log_start_offset = 0
        # Abort markers found so far in the current segment, by marker offset.
        self._abort_markers: dict[int, _AbortMarker] = {}
        self._open_ids: set[int] = set()  # producers with transactional records that no marker follows
        # Set to False once the log is known to be corrupt. The replayed state is then incomplete, and comparing against
        # it would only report consequences of the same corruption.
        self.is_replayed_state_valid = True

    def _read_snapshot(self, offset: int) -> list[ProducerStateEntry] | None:
        path = snapshot_path(self._context.directory, offset)
        try:
            return decode_snapshot(self._fs.read_file(path))
        except CorruptSnapshot as error:
            # A crash can corrupt a snapshot that was not fsynced yet. The broker then rebuilds the state from the log.
            self._findings.add_error("snapshot", path, str(error), is_harmless=self._context.may_have_crashed)
            return None

    def load_initial_state(self, first_segment_base_offset: int) -> None:
        """Load the snapshot at the first segment's base offset, if there is one."""
        self._first_segment_base_offset = first_segment_base_offset
        self._log_start_offset = max(first_segment_base_offset, self._context.log_start_offset)
        self._replayed_state.load(
            self._unchecked_snapshots.get(first_segment_base_offset) or (),
            offset=first_segment_base_offset,
            now_ms=_PLACEHOLDER_NOW_MS,
        )

    def check_batch(self, path: str, position: int, header: BatchHeader, marker: EndTxnMarker | None) -> None:
        """Check and replay the next batch. `marker` is set for transaction control batches."""
        if header.producer_id < 0:
            return
        entry = self._replayed_state.producers.get(header.producer_id)
        if entry is not None and self.is_replayed_state_valid:
            self._check_epoch_and_sequence(path, position, header, entry)
        if marker is not None and marker.is_abort:
            first_offset = entry.current_txn_first_offset if entry is not None else -1
            self._abort_markers[header.base_offset] = _AbortMarker(
                header.producer_id, first_offset if first_offset >= 0 else None
            )
        if header.is_control:
            self._open_ids.discard(header.producer_id)
        elif header.is_transactional and header.record_count:
            self._open_ids.add(header.producer_id)
        self._replayed_state.append(header, marker)

    def check_gap(self, path: str, first_offset: int, end_offset: int) -> None:
        """Report the markers that are missing in a gap before the segment at `path`, even if the log is compacted."""
        context = self._context
        if not context.may_have_gaps or end_offset <= self._log_start_offset:
            return  # the gap itself is reported
        ended_ids = find_ended_txns(self._fs, context.directory, self._open_ids, first_offset, end_offset)
        self._open_ids -= ended_ids
        for producer_id in sorted(ended_ids):
            description = (
                f"offsets {first_offset} to {end_offset - 1} are missing, with a marker of producer {producer_id}"
            )
            self._findings.add_error("segment-gap", path, description, 0)

    def _check_epoch_and_sequence(
        self, path: str, position: int, header: BatchHeader, entry: ProducerStateEntry
    ) -> None:
        producer = f"producer {header.producer_id}"
        if header.producer_epoch < entry.producer_epoch:
            description = f"{producer} epoch decreases from {entry.producer_epoch} to {header.producer_epoch}"
            self._findings.add_error("producer-epoch", path, description, position)
            return
        continues_sequence = (
            entry.batches and header.producer_epoch == entry.producer_epoch and header.base_sequence > 0
        )
        if header.is_control or not continues_sequence:
            return  # sequence 0 is always accepted, because old clients restart there after UNKNOWN_PRODUCER_ID
        if header.producer_epoch == NO_PRODUCER_EPOCH:
            return  # the broker accepts any sequence number, as Kafka does
        expected_sequence = (entry.last_sequence + 1) & MAX_SEQUENCE
        if header.base_sequence < expected_sequence:
            description = f"{producer} repeats sequence {header.base_sequence} after {entry.last_sequence}"
            self._findings.add_error("producer-sequence", path, description, position)
        elif header.base_sequence > expected_sequence and not self._context.may_have_gaps:
            description = f"{producer} skips to sequence {header.base_sequence} after {entry.last_sequence}"
            self._findings.add_info("producer-sequence", path, description, position)

    # --- snapshots

    def check_snapshot_at(self, offset: int) -> None:
        """Compare the replayed state with the snapshot at this offset, if there is one."""
        entries = self._unchecked_snapshots.pop(offset, None)
        if entries is None or offset == self._first_segment_base_offset or not self.is_replayed_state_valid:
            return
        path = snapshot_path(self._context.directory, offset)
        snapshot_entries = {entry.producer_id: entry for entry in entries}
        for entry in entries:
            self._check_snapshot_entry(path, offset, entry)
        if self._context.may_have_gaps:
            return  # compaction may have removed the marker that ended a transaction
        for producer_id, replayed in self._replayed_state.producers.items():
            if replayed.current_txn_first_offset >= self._log_start_offset and producer_id not in snapshot_entries:
                description = (
                    f"producer {producer_id} is missing, but has an open transaction at "
                    f"{replayed.current_txn_first_offset}"
                )
                self._report_snapshot_mismatch(path, offset, description)

    def _check_snapshot_entry(self, path: str, offset: int, entry: ProducerStateEntry) -> None:
        producer = f"producer {entry.producer_id}"
        if entry.last_offset >= offset or entry.current_txn_first_offset >= offset:
            self._report_snapshot_mismatch(
                path,
                offset,
                f"{producer} has offset {max(entry.last_offset, entry.current_txn_first_offset)}, which is not below "
                f"the snapshot offset",
            )
            return
        if entry.last_offset < self._first_segment_base_offset or self._context.may_have_gaps:
            return  # retention or compaction may have removed the producer's last batch
        replayed = self._replayed_state.producers.get(entry.producer_id)
        snapshot_state = _comparable_state(entry)
        log_state = None if replayed is None else _comparable_state(replayed)
        if replayed is not None and any(
            0 <= state.current_txn_first_offset < self._log_start_offset for state in (entry, replayed)
        ):
            # Ignore the transaction's first offset, because its first batch may have been deleted.
            snapshot_state, log_state = snapshot_state[:-1], _comparable_state(replayed)[:-1]
        if log_state != snapshot_state:
            legend = "(epoch, last sequence, last offset, transaction first offset)"
            self._report_snapshot_mismatch(
                path, offset, f"{producer} has state {snapshot_state}, but the log has {log_state} {legend}"
            )

    def _report_snapshot_mismatch(self, path: str, offset: int, description: str) -> None:
        self._findings.add_error("snapshot-state", path, description, is_harmless=self._context.may_have_crashed)

    def finish(self, end_offset: int) -> None:
        """Report snapshots beyond the log end offset."""
        for offset in self._unchecked_snapshots:
            if offset > end_offset and self.is_replayed_state_valid:
                path = snapshot_path(self._context.directory, offset)
                description = f"snapshot offset is {offset}, but the log ends at {end_offset}"
                self._findings.add_error("snapshot", path, description, is_harmless=self._context.may_have_crashed)

    # --- aborted transactions

    def check_txn_index(self, path: str, base_offset: int, end_offset: int, data: bytes | None) -> None:
        """Check a segment's `.txnindex` against its abort markers. `data` is None if there is no file."""
        abort_markers, self._abort_markers = self._abort_markers, {}
        trailing_bytes = len(data or b"") % ENTRY.size
        if trailing_bytes:
            description = f"size {len(data or b'')} is not a multiple of {ENTRY.size}"
            self._findings.add_error("txnindex", path, description, len(data or b"") - trailing_bytes)
            return
        previous_offset = base_offset - 1
        for entry_index, (version, producer_id, first_offset, last_offset, last_stable_offset) in enumerate(
            ENTRY.iter_unpack(data or b"")
        ):
            mismatch = ""
            if version != VERSION:
                mismatch = f"has version {version}"
            elif not (
                first_offset < last_offset
                and previous_offset < last_offset < end_offset
                and 0 <= last_stable_offset <= last_offset + 1
            ):
                mismatch = "is out of order or outside of its segment"
            elif self.is_replayed_state_valid and not self._context.may_have_gaps:
                mismatch = self._describe_marker_mismatch(
                    abort_markers.pop(last_offset, None), producer_id, first_offset
                )
            previous_offset = last_offset
            if mismatch:
                description = f"transaction {first_offset} to {last_offset} of producer {producer_id} {mismatch}"
                self._findings.add_error("txnindex", path, description, entry_index * ENTRY.size)
                return
        if self.is_replayed_state_valid and not self._context.may_have_gaps:
            for offset, abort_marker in abort_markers.items():
                if abort_marker.first_offset is not None and abort_marker.first_offset >= self._log_start_offset:
                    description = (
                        f"missing aborted transaction {abort_marker.first_offset} to {offset} of producer "
                        f"{abort_marker.producer_id}"
                    )
                    self._findings.add_error("txnindex", path, description)

    def _describe_marker_mismatch(self, abort_marker: _AbortMarker | None, producer_id: int, first_offset: int) -> str:
        """Return how a transaction index entry differs from its abort marker, or an empty string if they match."""
        if abort_marker is None or abort_marker.producer_id != producer_id:
            return "has no matching abort marker"
        txn_first_offset = abort_marker.first_offset
        if (
            txn_first_offset is not None
            and txn_first_offset != first_offset
            and min(txn_first_offset, first_offset) >= self._log_start_offset
        ):
            return f"actually began at offset {txn_first_offset}"
        return ""


def _comparable_state(entry: ProducerStateEntry) -> tuple[int, ...]:
    return entry.producer_epoch, entry.last_sequence, entry.last_offset, entry.current_txn_first_offset
