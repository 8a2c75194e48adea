"""Compares the coordinators' records with the logs that have survived a crash. Performs no I/O.

Without a journal, a power failure or a file copy keeps a different prefix of each log. Startup repairs the results, and
`odradek verify` reports them. See docs/design/adr/0020-non-destructive-recovery.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import itemgetter
from typing import NamedTuple

from odradek.broker.coordinator.group import records as group_records
from odradek.broker.coordinator.group.offsets import OffsetMetadataManager
from odradek.broker.coordinator.group.records import CommittedOffset
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord
from odradek.broker.coordinator.transaction.records import parse_key, parse_value
from odradek.broker.coordinator.transaction.state import (
    PREPARED_STATES,
    TRANSACTION_VERSION_2,
    TransactionMetadata,
    TransactionState,
)
from odradek.protocol.errors import ProtocolError
from odradek.protocol.records.batch import NO_PRODUCER_ID
from odradek.protocol.records.varint import read_int64
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition

MAX_DECISIONS = 100
"""Per open transaction. Abort markers are flushed, so a longer series of lost markers has only commits."""
COMMIT_STATES = (TransactionState.PREPARE_COMMIT, TransactionState.COMPLETE_COMMIT)


class OpenTransaction(NamedTuple):
    """A producer's records in one partition that no marker follows."""

    tp: TopicPartition
    producer_id: int
    epoch: int
    first_offset: int


class SurvivingLog(NamedTuple):
    """The state of a log after recovery."""

    topic_id: bytes | None
    end_offset: int
    transactions: list[OpenTransaction]

    def ends_before(self, committed: CommittedOffset) -> bool:
        """Return whether the offset `committed` belongs to this topic and is beyond the log end."""
        return committed.offset > self.end_offset and committed.topic_id in (ZERO_UUID, self.topic_id)


def describe_log(log: PartitionLog) -> SurvivingLog | None:
    """Return the state of `log`, or None if it is damaged or mirrored and therefore proves nothing."""
    if log.config.mirror_name or log.damaged_ranges():
        return None
    transactions = [
        OpenTransaction(log.tp, each.producer_id, each.producer_epoch, each.current_txn_first_offset)
        for each in log.transactions.list_open()
    ]
    return SurvivingLog(log.topic_id, log.log_end_offset, transactions)


class StoredOffsets:
    """Replays only the offsets in a partition of `__consumer_offsets`.

    An active segment can hold millions of commits, so a plain commit is decoded only if no later one replaces it.
    """

    def __init__(self) -> None:
        self._offsets = OffsetMetadataManager()
        self._undecoded: dict[bytes, tuple[int, CoordinatorRecord]] = {}

    def decode(self) -> OffsetMetadataManager:
        """Return the result of the records so far. Raises ProtocolError if one cannot be decoded."""
        self._apply_undecoded()
        return self._offsets

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """See `Replayable`."""
        if producer_id < 0 and record.value is not None:
            self._undecoded[record.key] = offset, record
        else:
            self._apply_undecoded()
            self._apply(record, offset, producer_id)

    def _apply_undecoded(self) -> None:
        if self._undecoded:
            for offset, record in sorted(self._undecoded.values(), key=itemgetter(0)):  # a key has two encodings
                self._apply(record, offset, NO_PRODUCER_ID)
            self._undecoded.clear()

    def _apply(self, record: CoordinatorRecord, offset: int, producer_id: int) -> None:
        if 0 <= group_records.parse_type_or_version(record.key) <= group_records.OFFSET_TYPE:
            committed = None
            if record.value is not None:
                committed = group_records.parse_offset_value(record.value, record_offset=offset, headers=record.headers)
            self._offsets.replay(group_records.parse_offset_key(record.key), committed, producer_id)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """See `Replayable`."""
        self.decode().replay_end_transaction(producer_id, is_commit=is_commit)


class TransactionHistory:
    """Replays the records of `__transaction_state` that concern the producers of some open transactions.

    Attributes:
        transactional_ids: By producer id.
    """

    def __init__(self, transactions: Iterable[OpenTransaction]) -> None:
        self.transactional_ids: dict[int, str] = {}
        self._oldest: dict[int, TransactionMetadata] = {}
        self._latest: dict[str, TransactionMetadata] = {}
        self._keys: set[bytes] = set()
        self._decisions: dict[int, dict[OpenTransaction, deque[TransactionMetadata]]] = {}
        for each in transactions:
            self._decisions.setdefault(each.producer_id, {})[each] = deque(maxlen=MAX_DECISIONS)

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """See `Replayable`. Raises ProtocolError if a relevant record cannot be decoded."""
        value = record.value or b""
        is_relevant = len(value) >= 10 and read_int64(value, 2) in self._decisions  # the producer id is the first field
        if not (is_relevant or record.key in self._keys) or (transactional_id := parse_key(record.key)) is None:
            return
        if not is_relevant:  # the transactional id has expired, or has another producer id
            self._latest.pop(transactional_id, None)
            return
        if (stored := parse_value(value)) is None:
            raise ProtocolError(f"the transaction state at offset {offset} has an unknown version")
        self._keys.add(record.key)
        self.transactional_ids[stored.producer_id] = transactional_id
        self._oldest.setdefault(stored.producer_id, stored)
        self._latest[transactional_id] = stored
        for transaction, decisions in self._decisions[stored.producer_id].items():
            if _may_decide(stored, transaction):
                decisions.append(stored)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Do nothing: this topic is written outside of transactions."""

    def find_current(self, producer_id: int) -> TransactionMetadata | None:
        """Return the state that the coordinator loads for `producer_id`, if any."""
        current = self._latest.get(self.transactional_ids.get(producer_id, ""))
        return current if current is not None and current.producer_id == producer_id else None

    def is_known(self, transaction: OpenTransaction) -> bool:
        """Return whether the coordinator has an unfinished transaction in the partition and epoch of `transaction`."""
        current = self.find_current(transaction.producer_id)
        if current is None or transaction.tp not in current.partitions:
            return False
        is_ongoing = current.state is TransactionState.ONGOING and current.producer_epoch == transaction.epoch
        return is_ongoing or _may_decide(current, transaction)

    def shares_epoch(self, transaction: OpenTransaction) -> bool:
        """Return whether a transaction may have ended without ending the producer epoch of `transaction`."""
        decisions = self._decisions[transaction.producer_id][transaction]
        is_compacted = self.may_lack_decision(transaction, None)
        return is_compacted or any(each.producer_epoch == transaction.epoch for each in decisions)

    def find_decision(self, transaction: OpenTransaction, after_ms: int) -> TransactionMetadata | None:
        """Return the oldest commit or abort whose marker is missing, which is the one that has ended `transaction`.

        Args:
            after_ms: Separates the transactions of one epoch. Those that were decided by then have their markers.
        """
        found = None
        for decision in reversed(self._decisions[transaction.producer_id][transaction]):
            if decision.producer_epoch == transaction.epoch and decision.updated_ms <= after_ms:
                break
            found = decision
        return found

    def may_lack_decision(self, transaction: OpenTransaction, marker_ms: int | None) -> bool:
        """Return whether compaction may have removed the record that has ended `transaction`.

        Args:
            marker_ms: The time of the producer's previous marker in the partition, if known.
        """
        if (oldest := self._oldest.get(transaction.producer_id)) is None:
            return False
        if oldest.producer_epoch != transaction.epoch:
            return oldest.producer_epoch > transaction.epoch
        may_share_epoch = oldest.state is not TransactionState.EMPTY and not _bumps_epoch(oldest)
        return may_share_epoch and (marker_ms is None or marker_ms <= oldest.started_ms)


def _bumps_epoch(stored: TransactionMetadata) -> bool:
    return stored.client_transaction_version >= TRANSACTION_VERSION_2


def _may_decide(stored: TransactionMetadata, transaction: OpenTransaction) -> bool:
    """Return whether a record commits or aborts a transaction in the same partition and producer epoch."""
    epoch_bump = stored.producer_epoch - transaction.epoch
    is_prepared = stored.state in PREPARED_STATES and transaction.tp in stored.partitions
    if _bumps_epoch(stored):  # compaction may have left only the completion, which lists no partitions
        return epoch_bump == 1 and (is_prepared or stored.state is TransactionState.COMPLETE_COMMIT)
    is_fencing = epoch_bump == 1 and stored.state is TransactionState.PREPARE_ABORT
    return is_prepared and (epoch_bump == 0 or is_fencing)
