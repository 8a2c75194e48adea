"""Decides the outcome of transactions whose markers may be among the lost offsets. Performs no I/O.

Without its marker, a transaction would stay open, or take the outcome of its producer's next one.

- Below the offloaded offset, the catalog and the read indexes list the aborted transactions, and the offloaded state
  lists the open ones. All others were committed, so their markers can be written again.
- A write-ahead log (WAL) has no such lists. A transaction that is open at a gap is aborted, unless the transaction log
  proves that it was committed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from odradek.broker.coordinator.transaction.state import (
    IDLE_STATES,
    TRANSACTION_VERSION_2,
    TransactionMetadata,
    TransactionState,
)
from odradek.broker.tools.cluster.salvage import Batch
from odradek.protocol.records.batch import BatchHeader, parse_header
from odradek.protocol.records.control import build_marker, parse_marker
from odradek.storage.log.cluster_state import StoredState
from odradek.storage.producers.state import ProducerStateEntry, ProducerStateManager
from odradek.storage.segment.txn_index import AbortedTxn
from odradek.storage.types import TopicPartition


@dataclass(slots=True)
class _Run:
    """Transactional batches of one producer, between which there is neither a gap nor one of its markers."""

    first_offset: int
    last: BatchHeader
    gap_count: int  # before the run
    is_indexed: bool = False  # whether an abort of the run would be known


class OffloadedTransactions:
    """Receives all batches and gaps below the offloaded offset in order, and then `resolve` fills in the attributes.

    Attributes:
        aborts: The aborted transactions by marker offset. The caller adds those of the catalog and the read indexes.
        markers: The markers to write, by offset.
        discarded: The producer id and the offsets of batches whose outcome was only in a lost read index.
    """

    def __init__(self) -> None:
        self.aborts: dict[int, AbortedTxn] = {}
        self.markers: dict[int, bytearray] = {}
        self.discarded: list[tuple[int, range]] = []
        self._gaps: list[range] = []
        self._open: dict[int, list[_Run]] = {}  # the runs since each producer's latest marker, oldest first
        self._interrupted: list[tuple[list[_Run], int, bool]] = []  # with the next offset and whether it is committed

    def add_gap(self, offsets: range) -> None:
        """Record lost offsets."""
        if offsets:
            self._gaps.append(offsets)

    def add_batch(self, batch: Batch, *, is_indexed: bool) -> None:
        """Record a batch. `is_indexed` is whether the read index of its segment is intact."""
        header, offset = batch.header, batch.header.base_offset
        if not (header.is_transactional and header.record_count):
            return
        if not header.is_control:
            runs = self._open.setdefault(header.producer_id, [])
            if not runs or runs[-1].gap_count < len(self._gaps):
                runs.append(_Run(offset, header, len(self._gaps)))
            runs[-1].last = header
            runs[-1].is_indexed |= is_indexed
        elif (marker := parse_marker(batch.data)) and (runs := self._open.pop(header.producer_id, [])):
            first_offset = runs.pop().first_offset if runs[-1].gap_count == len(self._gaps) else offset
            if marker.is_abort and first_offset < offset and offset not in self.aborts:
                # Readers stop searching at this offset, and a transaction may have begun in a gap.
                starts = [each[0].first_offset for each in self._open.values()] + [gap.start for gap in self._gaps[:1]]
                self.aborts[offset] = AbortedTxn(header.producer_id, first_offset, offset, min([offset + 1, *starts]))
            if runs:
                self._interrupted.append((runs, first_offset, not marker.is_abort))

    def resolve(self, state: StoredState) -> None:
        """Decide the runs that a gap separates from their producer's next marker."""
        open_offsets = {p.producer_id: p.current_txn_first_offset for p in state.producers if p.has_ongoing_transaction}
        aborts, commits = defaultdict(list), []
        for txn in self.aborts.values():
            aborts[txn.producer_id].append(txn)
        unended = [(runs, state.end_offset, False) for runs in self._open.values()]
        for runs, limit, is_next_committed in self._interrupted + unended:
            for run in reversed(runs):
                producer_id, offset, is_committed = run.last.producer_id, run.first_offset, False
                if abort := next((t for t in aborts[producer_id] if t.first_offset <= offset < t.last_offset), None):
                    if self._is_lost(abort.last_offset):
                        self.markers.setdefault(abort.last_offset, _build_marker(run.last, is_abort=True))
                elif offset < open_offsets.get(producer_id, state.end_offset):
                    if not run.is_indexed:
                        self.discarded.append((producer_id, range(offset, run.last.next_offset)))
                        continue
                    is_committed = True
                    if not is_next_committed:
                        commits.append((limit, run))
                limit, is_next_committed = offset, is_committed
        # An entry without a marker would hide the producer's later transactions.
        self.aborts = {key: txn for key, txn in self.aborts.items() if key in self.markers or not self._is_lost(key)}
        # The original markers fitted into the gaps, so these do if the most urgent ones are placed first.
        for limit, run in sorted(commits, key=lambda commit: commit[0]):
            free = (offset for gap in self._gaps[run.gap_count :] for offset in gap if offset not in self.markers)
            if (offset := next(free, limit)) < limit:
                self.markers[offset] = _build_marker(run.last, is_abort=False)

    def _is_lost(self, offset: int) -> bool:
        return any(offset in gap for gap in self._gaps)


def _build_marker(header: BatchHeader, *, is_abort: bool) -> bytearray:
    return build_marker(
        is_abort=is_abort,
        producer_id=header.producer_id,
        producer_epoch=header.producer_epoch,
        coordinator_epoch=0,
        timestamp=header.max_timestamp,
    )


class TransactionOutcomes:
    """Receives the records of `__transaction_state` in any order.

    Those records have no offsets, so they identify a transaction only if its commit has ended the producer epoch
    (KIP-890). A producer could have aborted another one in that epoch with the older protocol. Compaction has not
    removed such an abort if the record that began the epoch is still there.

    Attributes:
        producer_ids: All producer ids in the records.
    """

    def __init__(self) -> None:
        self.producer_ids: set[int] = set()
        # Bit sets of epochs by producer id, because the log can have millions of transactions.
        self._begun, self._aborted, self._committed = (defaultdict[int, int](int) for _ in range(3))

    def add(self, transaction: TransactionMetadata) -> None:
        """Apply a record."""
        producer_id, state, bit = transaction.producer_id, transaction.state, 1 << max(transaction.producer_epoch, 0)
        bumps_epoch = transaction.client_transaction_version >= TRANSACTION_VERSION_2
        self.producer_ids.add(producer_id)
        if state is TransactionState.EMPTY or (state in IDLE_STATES and bumps_epoch):
            self._begun[producer_id] |= bit
        elif state is TransactionState.PREPARE_ABORT and not bumps_epoch:
            self._aborted[producer_id] |= bit
        elif state is TransactionState.PREPARE_COMMIT and bumps_epoch:
            self._committed[producer_id] |= bit >> 1

    def is_committed(self, producer_id: int, epoch: int) -> bool:
        """Return whether all records of a producer epoch are certainly committed."""
        epochs = self._begun[producer_id] & self._committed[producer_id] & ~self._aborted[producer_id]
        return bool(epochs >> epoch & 1)


class WalTransactions:
    """Receives the batches and gaps above the offloaded offset in order. Takes over the producers of `state`.

    Attributes:
        producers: The producer state so far.
        aborts: All aborted transactions, in the order of their markers.
        markers: The markers to write, by offset. One may replace an intact marker.
        outcomes: The caller sets it before a gap at which a transaction is open.
    """

    def __init__(self, tp: TopicPartition, state: StoredState) -> None:
        self.producers = ProducerStateManager(tp)
        self.producers.load(state.producers, offset=state.end_offset, now_ms=0)
        self.aborts: list[AbortedTxn] = []
        self.markers: dict[int, bytearray] = {}
        self.outcomes = TransactionOutcomes()
        # Whether to commit, by producer id, if no lost offset was left for a marker.
        self._pending: dict[int, bool] = {}

    def list_open(self) -> list[ProducerStateEntry]:
        """Return the producers that have an open transaction."""
        return [each for each in self.producers.producers.values() if each.has_ongoing_transaction]

    def add_gap(self, offsets: range) -> None:
        """End the open transactions."""
        if offsets:
            for producer in self.list_open():
                self._add_pending(producer.producer_id, producer.producer_epoch)
            self._end_pending(offsets)

    def add_batch(self, batch: Batch) -> None:
        """Apply a batch."""
        header, data = batch
        if header.producer_id in self._pending:
            if header.is_control:
                self._end(header.producer_id, header.producer_epoch, header.base_offset)
                return
            self._add_pending(header.producer_id, header.producer_epoch)
        self._apply(header, data)

    def finish(self, end_offset: int) -> int:
        """Append the markers that are still missing, and return the new end offset."""
        offsets = range(end_offset, end_offset + len(self._pending))
        self._end_pending(offsets)
        return offsets.stop

    def _add_pending(self, producer_id: int, epoch: int) -> None:
        is_committed = self.outcomes.is_committed(producer_id, epoch)
        self._pending[producer_id] = is_committed and self._pending.get(producer_id, True)

    def _end_pending(self, offsets: Iterable[int]) -> None:
        for producer_id, offset in zip(list(self._pending), offsets, strict=False):
            self._end(producer_id, self.producers.producers[producer_id].producer_epoch, offset)

    def _end(self, producer_id: int, producer_epoch: int, offset: int) -> None:
        producer = self.producers.producers[producer_id]
        marker = self.markers[offset] = build_marker(
            is_abort=not self._pending.pop(producer_id),
            producer_id=producer_id,
            producer_epoch=producer_epoch,
            coordinator_epoch=max(producer.coordinator_epoch, 0),
            timestamp=producer.last_timestamp,
            base_offset=offset,
        )
        self._apply(parse_header(marker), bytes(marker))

    def _apply(self, header: BatchHeader, data: bytes) -> None:
        txn = self.producers.append(header, parse_marker(data) if header.is_control else None)
        if txn is not None and txn.is_aborted:
            self.aborts.append(AbortedTxn(txn.producer_id, txn.first_offset, txn.last_offset, txn.last_stable_offset))
