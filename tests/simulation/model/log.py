"""The expected content of a partition, and the responses that it allows. Shares no code with the broker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from tests.simulation.runtime.kernel import Violation
from tests.simulation.simulation import Simulation
from tests.simulation.workloads.producer import ProducerBatch
from tests.simulation.workloads.records import Fetched
from tests.support.checkers.history.model import Partition
from tests.support.clients.transactions import is_abort
from tests.support.clients.wire import Struct
from tests.support.formats import batches
from tests.support.formats.batches import Batch, Record

MARKER_BYTES = 78


@dataclass(eq=False)
class Transaction:
    is_open: bool = True
    is_aborted: bool = False


NO_TRANSACTION = Transaction(is_open=False)


@dataclass
class Entry:
    """An acknowledged record.

    Attributes:
        batch: The batch as it was sent, with the acknowledged base offset.
        min_leader_epoch: The leader epoch before it was sent.
        leader_epoch: None until the record is first read.
    """

    record: Record
    batch: Batch = field(repr=False)
    transaction: Transaction
    sent_ms: float
    min_leader_epoch: int
    leader_epoch: int | None = None


class LogModel:
    """A partition whose writes are all known. Every offset without an entry belongs to a transaction marker.

    Attributes:
        entries: By offset, including the records that may have been removed.
        empty_batches: By offset, the batches that were read after compaction had removed their content.
        empty_marker_offsets: By producer id, the last empty marker that was read, even if it has been removed since.
        deleted_offset: The highest offset of DeleteRecords.
        end_offset: The highest known end. A restarted coordinator may repeat a marker at any time.
        leader_epoch: The highest known epoch.
    """

    def __init__(self, simulation: Simulation, partition: Partition, configs: Mapping[str, object]) -> None:
        self.partition = partition
        self.entries: dict[int, Entry] = {}
        self.empty_batches: dict[int, Batch] = {}
        self.empty_marker_offsets: dict[int, int] = {}
        self.deleted_offset = self.end_offset = self.leader_epoch = 0
        self.is_compacted = "compact" in configs.get("cleanup.policy", "")
        self._simulation = simulation
        self._configs = configs

    def require(self, condition: object, claim: str, *evidence: object) -> None:
        if not condition:
            raise Violation(f"{self.partition}: expected that {claim}: {', '.join(map(str, evidence))}")

    def append(self, sent: ProducerBatch, transaction: Transaction) -> None:
        self.observe_end(sent.offset)
        batch = replace(batches.parse(sent.data)[0], base_offset=sent.offset)
        for record in batch.records():
            self.entries[record.offset] = Entry(record, batch, transaction, sent.first_sent_ms, self.leader_epoch)
        self.end_offset = batch.next_offset

    def select(self, start_offset: int, end_offset: int) -> list[Entry]:
        return [self.entries[offset] for offset in range(start_offset, end_offset) if offset in self.entries]

    def find_visible_end(self, *, is_committed: bool) -> int:
        """Return the last stable offset or the high watermark."""
        unstable = (offset for offset, entry in self.entries.items() if entry.transaction.is_open)
        return next(unstable, self.end_offset) if is_committed else self.end_offset

    def is_removable(self, entry: Entry) -> bool:
        """Return whether compaction may have removed a record."""
        record = entry.record
        if not self.is_compacted or record.offset >= (stable_offset := self.find_visible_end(is_committed=True)):
            return False
        has_expired = self._simulation.now_ms() >= entry.sent_ms + self._configs["delete.retention.ms"]
        if entry.transaction.is_aborted or (record.value is None and has_expired):
            return True
        later = self.select(record.offset + 1, stable_offset)
        return any(each.record.key == record.key and not each.transaction.is_aborted for each in later)

    def observe_end(self, offset: int) -> None:
        self.require(offset >= self.end_offset, "the end offset never decreases", offset, self.end_offset)
        self.end_offset = offset

    def check_start(self, offset: int) -> None:
        self.require(offset >= self.deleted_offset, "deleted records stay deleted", offset, self.deleted_offset)
        self.require(self.may_be_deleted(offset - 1), "nothing is deleted early", offset)

    def may_be_deleted(self, offset: int) -> bool:
        if offset < self.deleted_offset or "retention.bytes" not in self._configs:
            return offset < self.deleted_offset
        later = self.select(offset + 1, self.end_offset)
        marker_count = self.end_offset - offset - 1 - len(later)
        size = sum(len(batch.raw) for batch in {entry.batch for entry in later}) + marker_count * MARKER_BYTES
        return size >= self._configs["retention.bytes"]

    def check_offsets(self, row: Struct) -> None:
        """Check the offsets in the response to a Fetch that was not concurrent with a write."""
        self.observe_end(row.high_watermark)
        self.check_start(row.log_start_offset)
        stable_offset = max(row.log_start_offset, self.find_visible_end(is_committed=True))
        self.require(
            row.last_stable_offset == stable_offset,
            f"the last stable offset is {stable_offset}",
            row.last_stable_offset,
        )

    def check_records(self, offset: int, fetched: Fetched, *, is_committed: bool) -> None:
        """Check the batches of a Fetch, and the records that are left after applying its aborted transactions."""
        position = offset
        for index, batch in enumerate(batches.parse(fetched.row.records or b"")):
            is_ordered = (batch.base_offset if index else batch.last_offset) >= position
            self.require(is_ordered, f"the batch follows offset {position}", batch)
            self._check_batch(batch)
            position = batch.next_offset
        returned = {record.offset: record for record in fetched.records}
        what = f"a {'read_committed' if is_committed else 'read_uncommitted'} fetch at {offset}"
        for entry in self.select(offset, position):
            record = returned.pop(entry.record.offset, None)
            if is_committed and entry.transaction.is_aborted:
                self.require(not record, f"{what} hides aborted records", entry, fetched.row.aborted_transactions)
            elif is_committed and entry.transaction.is_open:
                self.require(False, f"{what} ends before an open transaction", entry)
            elif record or not self.is_removable(entry):
                self.require(record == entry.record, f"{what} returns the record", entry, record)
        self.require(not returned, f"{what} returns only written records", returned)

    def _check_batch(self, batch: Batch) -> None:
        entries = self.select(batch.base_offset, batch.next_offset)
        if not batch.count:
            self.empty_batches[batch.base_offset] = batch
        if batch.attributes & batches.CONTROL:
            self.require(not entries, "no marker replaces a record", entries)
            own = [each for each in self.select(0, batch.base_offset) if each.batch.producer_id == batch.producer_id]
            if not batch.count:
                offset = self.empty_marker_offsets.get(batch.producer_id, -1)
                self.empty_marker_offsets[batch.producer_id] = max(offset, batch.base_offset)
            elif own:
                self.require(is_abort(batch) == own[-1].transaction.is_aborted, "the marker has the outcome", batch)
            return
        self.require(entries, "the batch was written", batch)
        for name in ("base_offset", "last_offset", "producer_id", "producer_epoch", "base_sequence"):
            self.require(getattr(batch, name) == getattr(entries[0].batch, name), f"a batch keeps its {name}", batch)
        for entry in entries:
            self.observe_epoch(entry, batch.partition_leader_epoch)

    def observe_epoch(self, entry: Entry, epoch: int) -> None:
        is_possible = epoch >= entry.min_leader_epoch and entry.leader_epoch in (None, epoch)
        self.require(is_possible, "a record keeps its leader epoch", entry, epoch)
        entry.leader_epoch = epoch

    def check_search(self, timestamp: int, row: Struct, start_offset: int, *, is_committed: bool) -> None:
        """Check that ListOffsets has returned the first record or marker with at least this timestamp."""
        end_offset, what = self.find_visible_end(is_committed=is_committed), f"the lookup of {timestamp}"
        if row.offset >= 0:
            is_match = row.offset < end_offset and row.timestamp >= timestamp
            self.require(is_match, f"{what} returns a visible match", row)
            end_offset = row.offset
        if entry := self.entries.get(row.offset):
            self.require(row.timestamp == entry.record.timestamp, f"{what} returns the record's timestamp", row, entry)
            if row.offset >= start_offset:
                self.observe_epoch(entry, row.leader_epoch)
        for entry in self.select(start_offset, end_offset):
            is_skippable = entry.record.timestamp < timestamp or self.is_removable(entry)
            self.require(is_skippable, f"{what} skips no match", row, entry)

    def check_epoch_end(self, epoch: int, row: Struct, start_offset: int) -> None:
        """Check that OffsetForLeaderEpoch has separated the records up to an epoch from the later ones."""
        claim = f"the end of epoch {epoch} is correct"
        self.require(row.leader_epoch <= epoch and 0 <= row.end_offset <= self.end_offset, claim, row)
        for entry in self.select(start_offset, self.end_offset):
            if entry.leader_epoch is not None and not self.is_removable(entry):
                is_before = entry.record.offset < row.end_offset
                is_correct = entry.leader_epoch <= row.leader_epoch if is_before else entry.leader_epoch > epoch
                self.require(is_correct, claim, row, entry)
