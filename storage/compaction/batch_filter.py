"""Rules for which batches, records and transaction markers compaction retains. Performs no I/O.

- A record is retained unless a later record has the same key.
- A tombstone is retained until its batch's delete horizon (KIP-534). The first cleaning pass that encounters the
  tombstone sets the horizon.
- A transaction marker is treated like a tombstone once all data of its transaction has been removed.
- Aborted data is removed immediately.
- An empty batch is retained if it carries a producer's last sequence number or latest epoch, or is the last batch
  below the last stable offset (in a cluster, the last batch of the cleanable range).

Mirrors Kafka's Cleaner, CleanedTransactionMetadata and MemoryRecords.filterTo.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

from odradek.protocol.records.batch import CONTROL_BIT, DELETE_HORIZON_BIT, TRANSACTIONAL_BIT
from odradek.protocol.records.control import ControlRecordType
from odradek.storage.compaction.task import LastRecord
from odradek.storage.segment.log_file import BatchView
from odradek.storage.segment.txn_index import AbortedTxn


class BatchRetention(Enum):
    """How to treat a batch, decided before its data records are read."""

    FILTER = 0
    """A data batch whose records are filtered individually."""
    KEEP_ALL = 1
    """A control batch that is retained."""
    DROP_ALL = 2
    """Aborted data, or a transaction marker past its delete horizon."""


class BatchRetentionResult:
    """The retention decision for one batch. Not a NamedTuple, which compiled code creates much more slowly."""

    def __init__(
        self, retention: BatchRetention, retain_empty: bool, needs_delete_horizon: bool, retain_tombstones: bool
    ) -> None:
        self.retention = retention
        self.retain_empty = retain_empty  # keep the header even if all records are removed
        self.needs_delete_horizon = needs_delete_horizon  # a marker without one, whose transaction has no data left
        self.retain_tombstones = retain_tombstones


class CleanedTransactionMetadata:
    """Tracks transactions during a pass to identify aborted data and discardable markers."""

    __slots__ = (
        "_aborted_txns",
        "_next_aborted_index",
        "_ongoing_aborted",
        "_ongoing_committed",
        "_producers_with_aborted_data",
        "retained_aborted_txns",
    )

    def __init__(self, aborted_txns: Iterable[AbortedTxn]) -> None:
        self._aborted_txns = sorted(set(aborted_txns), key=lambda txn: (txn.first_offset, txn.last_offset))
        self._next_aborted_index = 0  # position in _aborted_txns of the first transaction not reached yet
        self._ongoing_aborted: dict[int, AbortedTxn] = {}  # by producer ID, until the abort marker is read
        self._producers_with_aborted_data: set[int] = set()  # producers with aborted data since their last marker
        self._ongoing_committed: set[int] = set()  # producers with non-aborted data since their last marker
        self.retained_aborted_txns: list[
            AbortedTxn
        ] = []  # entries for the new transaction index; drained by the builder

    def on_batch_read(self, batch: BatchView) -> bool:
        """Track a data batch and return whether its transaction was aborted."""
        if self._next_aborted_index < len(self._aborted_txns):
            self._consume_aborted_up_to(batch.last_offset)
        if not batch.attributes & TRANSACTIONAL_BIT:
            return False
        if self._is_aborted(batch.producer_id, batch.last_offset):
            self._producers_with_aborted_data.add(batch.producer_id)
            return True
        self._ongoing_committed.add(batch.producer_id)
        return False

    def on_control_batch_read(self, batch: BatchView, control_type: int | None) -> bool:
        """Track a control batch and return whether it can be discarded because its transaction has no data.

        `control_type` is None for an empty batch.
        """
        self._consume_aborted_up_to(batch.last_offset)
        if control_type is None:
            return True
        if control_type == ControlRecordType.ABORT:
            is_aborted = self._is_aborted(batch.producer_id, batch.last_offset)
            aborted_txn = self._ongoing_aborted.pop(batch.producer_id) if is_aborted else None
            if aborted_txn is None or batch.producer_id not in self._producers_with_aborted_data:
                return True
            self._producers_with_aborted_data.remove(batch.producer_id)
            self.retained_aborted_txns.append(aborted_txn)
            return False
        if control_type == ControlRecordType.COMMIT:
            if batch.producer_id not in self._ongoing_committed:
                return True
            self._ongoing_committed.remove(batch.producer_id)
        return False

    def _is_aborted(self, producer_id: int, offset: int) -> bool:
        txn = self._ongoing_aborted.get(producer_id)
        if txn is not None and txn.last_offset < offset:  # a crash has lost the marker
            del self._ongoing_aborted[producer_id]
            self._producers_with_aborted_data.discard(producer_id)
            return False
        return txn is not None

    def _consume_aborted_up_to(self, offset: int) -> None:
        while (
            self._next_aborted_index < len(self._aborted_txns)
            and self._aborted_txns[self._next_aborted_index].first_offset <= offset
        ):
            txn = self._aborted_txns[self._next_aborted_index]
            if not self._is_aborted(txn.producer_id, offset):
                self._ongoing_aborted[txn.producer_id] = txn
            self._next_aborted_index += 1


class BatchFilter:
    """Makes the batch-level retention decisions of one pass."""

    __slots__ = ("_last_records", "_now_ms", "_transactions", "_upper_bound_offset")

    def __init__(
        self,
        transactions: CleanedTransactionMetadata,
        last_records: Iterable[LastRecord],
        *,
        now_ms: int,
        upper_bound_offset: int,
    ) -> None:
        self._transactions = transactions
        self._last_records = {record.producer_id: record for record in last_records}
        self._now_ms = now_ms
        self._upper_bound_offset = upper_bound_offset

    def check_batch_retention(
        self, batch: BatchView, control_type: int | None, *, retain_legacy_tombstones: bool
    ) -> BatchRetentionResult:
        """Decide how to treat the next batch. Must be called for every batch, in offset order."""
        attributes = batch.attributes
        if batch.is_legacy:
            self._transactions.on_batch_read(batch)
            return BatchRetentionResult(BatchRetention.FILTER, False, False, retain_legacy_tombstones)
        retain_empty = batch.last_offset + 1 == self._upper_bound_offset or self._is_last_batch_of_producer(batch)
        has_horizon = attributes & DELETE_HORIZON_BIT != 0
        is_expired = has_horizon and batch.header().base_timestamp <= self._now_ms
        if not attributes & CONTROL_BIT:
            retention = BatchRetention.DROP_ALL if self._transactions.on_batch_read(batch) else BatchRetention.FILTER
            return BatchRetentionResult(retention, retain_empty, False, not is_expired)
        is_discardable = self._transactions.on_control_batch_read(batch, control_type)
        retention = BatchRetention.DROP_ALL if is_discardable and is_expired else BatchRetention.KEEP_ALL
        return BatchRetentionResult(retention, retain_empty, is_discardable and not has_horizon, not is_expired)

    def _is_last_batch_of_producer(self, batch: BatchView) -> bool:
        """Return whether this batch is needed to rebuild an active producer's state.

        The last data batch carries the last sequence number. If there is none, a marker carries the epoch for fencing.
        """
        if batch.producer_id < 0:
            return False
        last_record = self._last_records.get(batch.producer_id)
        if last_record is None:
            return False
        if last_record.last_data_offset >= 0:
            return batch.last_offset == last_record.last_data_offset
        return batch.attributes & CONTROL_BIT != 0 and batch.header().producer_epoch == last_record.producer_epoch
