"""Per-partition producer state: sequence validation, duplicate detection and ongoing transactions.

An append calls `check` before writing and `append` afterwards, so a failed write leaves the state unchanged. Recovery
calls only `append`, since stored batches were already validated.

Source: Kafka's ProducerStateManager, ProducerAppendInfo, ProducerStateEntry; KIP-98, KIP-360, KIP-890.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple, final

from odradek._compiled import mypyc_attr
from odradek.protocol.records import Buffer
from odradek.protocol.records.batch import (
    CONTROL_BIT,
    MAX_SEQUENCE,
    NO_PRODUCER_EPOCH,
    NO_SEQUENCE,
    NO_TIMESTAMP,
    TRANSACTIONAL_BIT,
    BatchHeader,
    iter_batches,
)
from odradek.protocol.records.control import EndTxnMarker, parse_marker
from odradek.storage.errors import (
    InvalidProducerEpoch,
    InvalidTxnState,
    OutOfOrderSequence,
    TransactionCoordinatorFenced,
)
from odradek.storage.producers.times import NO_TIMES, TimeSample
from odradek.storage.producers.verification import VerificationRequest, VerificationTracker
from odradek.storage.types import BATCHES_TO_RETAIN, NO_OFFSET, AppendOrigin, TopicPartition

NO_COORDINATOR_EPOCH: Final = -1

logger: Final = logging.getLogger(__name__)


DEFAULT_PRODUCER_ID_EXPIRATION_MS: Final = 86_400_000
MAX_PRODUCER_EPOCH: Final = 32_767
_TRANSACTIONAL_OR_CONTROL: Final = TRANSACTIONAL_BIT | CONTROL_BIT
MANY_PRODUCERS: Final = 10_000
"""Above this number, a partition avoids work and memory that are proportional to its producers."""
MAX_VERIFICATION_MS: Final = 300_000
"""A verification counts as pending for this long after the producer's latest attempt."""

_NO_TXNS: Final[dict[int, int]] = {}
"""Shared by the partitions without transactions, and never modified. An emptied dict would keep its table."""
_CLIENT: Final = AppendOrigin.CLIENT
_COORDINATOR: Final = AppendOrigin.COORDINATOR
_REPLICATION: Final = AppendOrigin.REPLICATION


@final
@mypyc_attr(acyclic=True, free_list_len=1)
class BatchMetadata:
    """The fields of an appended batch that duplicate detection needs.

    Unlike a tuple, a compiled class stores its integers inline, which matters with thousands of partitions.

    Args:
        last_sequence: Sequence number of the last record, which is lower if the sequence has wrapped around.
        offset_delta: The last offset minus the base offset.
        timestamp: The batch's largest timestamp, in epoch milliseconds.
    """

    __slots__ = ("first_sequence", "last_offset", "last_sequence", "offset_delta", "timestamp")

    def __init__(
        self, first_sequence: int, last_sequence: int, last_offset: int, offset_delta: int, timestamp: int
    ) -> None:
        self.first_sequence = first_sequence
        self.last_sequence = last_sequence
        self.last_offset = last_offset
        self.offset_delta = offset_delta
        self.timestamp = timestamp

    def __repr__(self) -> str:
        return (
            f"BatchMetadata(sequences={self.first_sequence}-{self.last_sequence}, "
            f"offsets={self.first_offset}-{self.last_offset}, timestamp={self.timestamp})"
        )

    @property
    def first_offset(self) -> int:
        """The base offset the batch was appended at."""
        return self.last_offset - self.offset_delta


def batch_metadata_from_snapshot(
    last_sequence: int, last_offset: int, offset_delta: int, timestamp: int
) -> BatchMetadata:
    """Build batch metadata from snapshot fields, deriving the first sequence with wraparound."""
    return BatchMetadata(
        (last_sequence - offset_delta) & MAX_SEQUENCE, last_sequence, last_offset, offset_delta, timestamp
    )


class ProducerStateEntry:
    """One producer's epoch, recent batches and ongoing transaction. Owned by `ProducerStateManager`.

    Args:
        producer_epoch: The latest producer epoch; -1 if unknown.
        coordinator_epoch: Coordinator epoch of the latest transaction marker; -1 if there is none.
        last_timestamp: Max timestamp of the latest batch or marker in epoch milliseconds, used for expiry.
        current_txn_first_offset: First offset of the ongoing transaction; -1 if there is none.
    """

    __slots__ = (
        "batches",
        "coordinator_epoch",
        "current_txn_first_offset",
        "generation",
        "last_timestamp",
        "last_used_ms",
        "producer_epoch",
        "producer_id",
    )

    def __init__(
        self,
        producer_id: int,
        producer_epoch: int = NO_PRODUCER_EPOCH,
        coordinator_epoch: int = NO_COORDINATOR_EPOCH,
        last_timestamp: int = NO_TIMESTAMP,
        current_txn_first_offset: int = NO_OFFSET,
    ) -> None:
        self.producer_id = producer_id
        self.generation = 0  # see ProducerStateManager.freeze_entries
        self.last_used_ms = 0  # on the broker's clock; 0 if the entry was loaded
        # Written by every append and marker of this producer.
        self.producer_epoch = producer_epoch
        self.coordinator_epoch = coordinator_epoch
        self.last_timestamp = last_timestamp
        self.current_txn_first_offset = current_txn_first_offset
        self.batches: list[BatchMetadata] = []  # the last BATCHES_TO_RETAIN, oldest first

    @property
    def last_sequence(self) -> int:
        """Sequence of the last record, -1 if none is known at this epoch."""
        return self.batches[-1].last_sequence if self.batches else NO_SEQUENCE

    @property
    def last_offset(self) -> int:
        """Offset of the last data record, -1 if none is known at this epoch."""
        return self.batches[-1].last_offset if self.batches else NO_OFFSET

    @property
    def last_offset_delta(self) -> int:
        """The last offset delta of the last batch, or 0 if there is none."""
        return self.batches[-1].offset_delta if self.batches else 0

    @property
    def has_ongoing_transaction(self) -> bool:
        """Whether the producer has transactional records in this partition without a marker."""
        return self.current_txn_first_offset >= 0

    def find_duplicate(self, producer_epoch: int, first_sequence: int, last_sequence: int) -> BatchMetadata | None:
        """Return the retained batch with this epoch and sequence range, or None."""
        if producer_epoch == self.producer_epoch:
            for batch in self.batches:
                if batch.first_sequence == first_sequence and batch.last_sequence == last_sequence:
                    return batch
        return None

    def maybe_update_epoch(self, producer_epoch: int) -> None:
        """Set the producer epoch. A change clears the retained batches, since sequences restart."""
        if producer_epoch != self.producer_epoch:
            self.batches.clear()
            self.producer_epoch = producer_epoch

    def __repr__(self) -> str:
        return (
            f"ProducerStateEntry({self.producer_id}, epoch={self.producer_epoch}, last_sequence={self.last_sequence}, "
            f"last_offset={self.last_offset}, coordinator_epoch={self.coordinator_epoch}, "
            f"txn_first_offset={self.current_txn_first_offset}, last_timestamp={self.last_timestamp})"
        )


class CompletedTxn(NamedTuple):
    """A transaction completed by a marker. Aborted ones are added to the transaction index."""

    producer_id: int
    first_offset: int
    last_offset: int
    """Offset of the marker."""
    is_aborted: bool
    last_stable_offset: int
    """First offset of the oldest transaction still ongoing, or the offset after the marker if there is none."""


def _is_expired(entry: ProducerStateEntry, now_ms: int, expiration_ms: int) -> bool:
    return not entry.has_ongoing_transaction and now_ms - entry.last_timestamp >= expiration_ms


def _may_end_with_marker(entry: ProducerStateEntry) -> bool:
    """Return whether `last_timestamp` may be that of a marker, whose offset is not stored."""
    return entry.coordinator_epoch >= 0 or not entry.batches


def _put(txns: dict[int, int], first_offset: int, value: int) -> dict[int, int]:
    """Add a transaction and return the dict, which is a new one if `txns` was empty and may be shared."""
    txns = txns or {}
    txns[first_offset] = value
    return txns


class ProducerStateManager:
    """The producer state of one partition. Not thread-safe.

    Args:
        topic_partition: The partition, for error messages.
        expiration_ms: Idle time after which a producer without an ongoing transaction is removed.
    """

    __slots__ = (
        "_generation",
        "_load_time_ms",
        "_needs_time_sample",
        "_ongoing_txns",
        "_prune_count",
        "_unreplicated_txns",
        "expiration_ms",
        "expired_count",
        "first_local_epoch",
        "last_snapshot_offset",
        "map_end_offset",
        "producers",
        "times",
        "topic_partition",
        "verifications",
    )

    def __init__(
        self, topic_partition: TopicPartition, *, expiration_ms: int = DEFAULT_PRODUCER_ID_EXPIRATION_MS
    ) -> None:
        self.topic_partition = topic_partition
        self.expiration_ms = expiration_ms
        # See LogConfig. A mirrored producer is kept only during a transaction, because a local one may have its id.
        self.first_local_epoch = 0
        self.producers: dict[int, ProducerStateEntry] = {}
        # The state reflects all batches below this offset. Kafka calls it mapEndOffset.
        self.map_end_offset = 0
        # Offset of the latest snapshot. Updated when one is written or loaded.
        self.last_snapshot_offset = 0
        # First offset -> producer ID. Insertion order is ascending, since transactions start at the log end.
        self._ongoing_txns = _NO_TXNS
        # First offset -> marker offset, for completed transactions whose marker may not be below the high watermark
        # yet.
        self._unreplicated_txns = _NO_TXNS
        self.verifications = VerificationTracker()
        self.times = NO_TIMES
        self.expired_count = 0
        self._needs_time_sample = False  # producers were added after the latest sample
        self._generation = 0
        self._load_time_ms = 0
        self._prune_count = 0  # while the log is loading, the number of producers at which expired ones are removed

    def is_new(self, producer_id: int) -> bool:
        """Return whether a batch or a verification with this producer id would add state."""
        return producer_id >= 0 and producer_id not in self.producers and producer_id not in self.verifications

    def list_ids(self) -> list[int]:
        """Return the producer ids, including those whose first batch is not appended yet."""
        ids = list(self.producers)
        if len(self.verifications):
            ids += [producer_id for producer_id in self.verifications.guards if producer_id not in self.producers]
        return ids

    def list_open(self) -> list[ProducerStateEntry]:
        """Return the producers with an ongoing transaction, beginning with the oldest transaction."""
        return [self.producers[producer_id] for producer_id in self._ongoing_txns.values()]

    def list_last_records(self, end_offset: int) -> list[int]:
        """Return the id, epoch and last offset of each producer without records from `end_offset` on, in one list."""
        fields: list[int] = []
        for entry in self.producers.values():
            if (last_offset := entry.last_offset) < end_offset:
                fields.extend((entry.producer_id, entry.producer_epoch, last_offset))
        return fields

    def freeze_entries(self) -> list[ProducerStateEntry]:
        """Return the entries for encoding in another thread. Later appends change copies of them."""
        self._generation += 1
        return list(self.producers.values())

    def _get_writable_entry(self, producer_id: int) -> ProducerStateEntry:
        """Return a producer's entry, after creating it or replacing a frozen one."""
        previous = self.producers.get(producer_id)
        if previous is None:
            entry = ProducerStateEntry(producer_id)
            self.verifications.invalidate(producer_id)
            self._needs_time_sample = True
        elif previous.generation == self._generation:
            return previous
        else:
            entry = ProducerStateEntry(
                producer_id,
                previous.producer_epoch,
                previous.coordinator_epoch,
                previous.last_timestamp,
                previous.current_txn_first_offset,
            )
            entry.last_used_ms = previous.last_used_ms
            entry.batches.extend(previous.batches)
        entry.generation = self._generation
        self.producers[producer_id] = entry
        return entry

    def mark_used(self, producer_id: int, now_ms: int) -> None:
        """Record that a producer has sent a batch that was not appended."""
        if producer_id in self.producers:
            self._get_writable_entry(producer_id).last_used_ms = now_ms

    def on_append_failed(self, header: BatchHeader, now_ms: int) -> None:
        """Keep a new producer's later batches from overtaking a batch that it will retry.

        Args:
            header: The batch that failed with a retriable error.
            now_ms: Current time in epoch milliseconds.
        """
        producer_id = header.producer_id
        self.mark_used(producer_id, now_ms)
        if producer_id >= 0 and producer_id not in self.producers and not header.attributes & _TRANSACTIONAL_OR_CONTROL:
            request = VerificationRequest(producer_id, header.producer_epoch, header.base_sequence, False)
            self.verifications.get_or_create_guard(request, now_ms)

    # --- appends ---

    def check(
        self, header: BatchHeader, origin: AppendOrigin = _CLIENT, marker: EndTxnMarker | None = None
    ) -> BatchMetadata | None:
        """Validate a batch against the producer state without changing it.

        Args:
            header: The batch header. Batches without a producer ID always pass.
            origin: Source of the batch. Errors are not raised for REPLICATION, since the leader has accepted it.
            marker: The transaction marker if this is a control batch.

        Returns:
            The metadata of the original batch if this one is a duplicate and must not be written, otherwise None.

        Raises:
            InvalidProducerEpoch: The producer epoch is stale.
            OutOfOrderSequence: The sequence number is not the expected one.
            InvalidTxnState: The transaction is unverified, or a non-transactional batch arrived during one.
            TransactionCoordinatorFenced: The marker's coordinator epoch is stale.
        """
        producer_id, producer_epoch, first_sequence = header.producer_id, header.producer_epoch, header.base_sequence
        if producer_id < 0:
            return None
        entry = self.producers.get(producer_id)
        if entry is None and origin in (_CLIENT, _COORDINATOR) and not header.attributes & _TRANSACTIONAL_OR_CONTROL:
            self.verifications.check_sequence(header, producer_has_batches=False)  # see on_append_failed
        if header.attributes & _TRANSACTIONAL_OR_CONTROL == TRANSACTIONAL_BIT and origin in (_CLIENT, _COORDINATOR):
            duplicate = self._check_transactional(entry, header, origin)
            if duplicate is not None:
                return duplicate
        if entry is None:
            return None  # the state may have been lost to retention or expiry, so accept any sequence
        if origin is _CLIENT:
            if producer_epoch == entry.producer_epoch:
                expected_sequence = (entry.batches[-1].last_sequence + 1) & MAX_SEQUENCE if entry.batches else 0
                if first_sequence != expected_sequence:
                    last_sequence = (first_sequence + header.last_offset_delta) & MAX_SEQUENCE
                    duplicate = entry.find_duplicate(producer_epoch, first_sequence, last_sequence)
                    if duplicate is not None:
                        return duplicate
                    self._handle_out_of_order_sequence(entry, header)
            else:
                self._check_new_epoch(entry, header)
        elif producer_epoch < entry.producer_epoch:
            self._handle_stale_producer_epoch(entry, header, origin)
        if header.attributes & CONTROL_BIT:
            if marker is not None and marker.coordinator_epoch < entry.coordinator_epoch:
                self._handle_stale_coordinator_epoch(entry, marker, origin)
        elif (
            entry.current_txn_first_offset >= 0
            and not header.attributes & TRANSACTIONAL_BIT
            and origin is not _REPLICATION
        ):
            raise InvalidTxnState(
                f"Expected a transactional write from producer {producer_id} in {self.topic_partition}, "
                f"its transaction is open since offset {entry.current_txn_first_offset}"
            )
        return None

    def is_duplicate(self, header: BatchHeader) -> bool:
        """Return whether a client's batch has the epoch and the sequences of a retained batch."""
        entry = self.producers.get(header.producer_id)
        last_sequence = (header.base_sequence + header.last_offset_delta) & MAX_SEQUENCE
        return (
            entry is not None
            and header.base_sequence != (entry.last_sequence + 1) & MAX_SEQUENCE
            and entry.find_duplicate(header.producer_epoch, header.base_sequence, last_sequence) is not None
        )

    def _check_transactional(
        self, entry: ProducerStateEntry | None, header: BatchHeader, origin: AppendOrigin
    ) -> BatchMetadata | None:
        """Validate a batch that may start a transaction. Returns and raises like `check`."""
        if self.has_ongoing_transaction(header.producer_id, header.producer_epoch):
            return None
        first_sequence = header.base_sequence
        if entry is not None and origin is _CLIENT:
            last_sequence = (first_sequence + header.last_offset_delta) & MAX_SEQUENCE
            duplicate = entry.find_duplicate(header.producer_epoch, first_sequence, last_sequence)
            if duplicate is not None:
                return duplicate
        # Check the epoch before the guard, because more clients can recover from INVALID_PRODUCER_EPOCH.
        if entry is not None and header.producer_epoch < entry.producer_epoch:
            self._handle_stale_producer_epoch(entry, header, origin)
        self.verifications.check_guard(header)
        if origin is _CLIENT:
            self.verifications.check_sequence(header, producer_has_batches=entry is not None and bool(entry.batches))
        return None

    def check_marker_epoch(self, producer_id: int, producer_epoch: int, transaction_version: int) -> None:
        """Reject a late marker from a previous transaction (KIP-1228). `check` handles older epochs.

        From transaction version 2 the coordinator bumps the epoch before ending a transaction, so a marker with the
        current epoch is stale. It is still accepted if no transaction is ongoing (a harmless retry) or the epoch is
        already the maximum.

        Args:
            producer_epoch: The producer epoch in the marker.
            transaction_version: The transaction version that the coordinator sent with the marker.

        Raises:
            InvalidProducerEpoch: The marker has the same epoch as the ongoing transaction.
        """
        if (
            transaction_version >= 2
            and producer_epoch < MAX_PRODUCER_EPOCH
            and self.has_ongoing_transaction(producer_id, producer_epoch)
        ):
            raise InvalidProducerEpoch(
                f"Epoch of producer {producer_id} in {self.topic_partition} is {producer_epoch}, "
                "which is not above the epoch of the ongoing transaction"
            )

    def append(self, header: BatchHeader, marker: EndTxnMarker | None = None) -> CompletedTxn | None:
        """Apply a batch that has been written to the log.

        Args:
            header: The batch header with its final offsets and leader epoch.
            marker: The transaction marker, or None for a data batch or a control batch emptied by compaction.

        Returns:
            The transaction that the marker completes, if it has records in this partition, otherwise None.
        """
        if 0 < self._prune_count < len(self.producers):
            self._prune()
        is_copied = self.first_local_epoch != 0 and header.partition_leader_epoch < self.first_local_epoch
        if is_copied and not header.attributes & TRANSACTIONAL_BIT and header.producer_id not in self.producers:
            self.map_end_offset = header.base_offset + header.last_offset_delta + 1
            return None
        self.append_at(header, header.base_offset)
        completed = None
        if marker is not None and header.producer_id >= 0 and header.attributes & CONTROL_BIT:
            completed = self._end_transaction(header, marker)
        if is_copied:
            entry = self.producers.get(header.producer_id)
            if entry is not None and not entry.has_ongoing_transaction:
                del self.producers[header.producer_id]
        return completed

    def append_at(self, header: BatchHeader, base_offset: int, now_ms: int = 0) -> None:
        """Apply a written batch that is not a transaction marker.

        Args:
            header: The batch header, whose base offset is ignored.
            base_offset: The offset at which the batch was written.
            now_ms: Current time in epoch milliseconds, or 0 if the batch is replayed.
        """
        attributes, last_offset_delta = header.attributes, header.last_offset_delta
        self.map_end_offset = base_offset + last_offset_delta + 1
        producer_id = header.producer_id
        if producer_id < 0 or attributes & CONTROL_BIT:
            return
        entry = self._get_writable_entry(producer_id)
        entry.last_used_ms = now_ms
        timestamp, producer_epoch, first_sequence = header.max_timestamp, header.producer_epoch, header.base_sequence
        if producer_epoch != entry.producer_epoch:
            entry.maybe_update_epoch(producer_epoch)
        last_sequence = (first_sequence + last_offset_delta) & MAX_SEQUENCE if first_sequence >= 0 else first_sequence
        if len(entry.batches) == BATCHES_TO_RETAIN:
            del entry.batches[0]
        entry.batches.append(
            BatchMetadata(first_sequence, last_sequence, base_offset + last_offset_delta, last_offset_delta, timestamp)
        )
        entry.last_timestamp = timestamp
        if attributes & TRANSACTIONAL_BIT:
            self.verifications.invalidate(producer_id)
            if entry.current_txn_first_offset < 0:
                entry.current_txn_first_offset = base_offset
                self._ongoing_txns = _put(self._ongoing_txns, base_offset, producer_id)

    def replay(self, buffer: Buffer) -> Iterator[CompletedTxn]:
        """Apply the complete batches in `buffer` in order and yield the transactions they complete.

        Raises:
            CorruptBatch: A batch is corrupt.
            InvalidBatch: A control batch is malformed.
        """
        for position, header in iter_batches(buffer):
            marker = parse_marker(buffer, position, header) if header.is_control else None
            completed = self.append(header, marker)
            if completed is not None:
                yield completed

    def _end_transaction(self, header: BatchHeader, marker: EndTxnMarker) -> CompletedTxn | None:
        entry = self._get_writable_entry(header.producer_id)
        entry.last_used_ms = header.max_timestamp  # a broker has set it
        self.verifications.invalidate(header.producer_id)
        first_offset = entry.current_txn_first_offset
        # If the epoch is unchanged the batches are retained, because sequences continue across transactions.
        entry.maybe_update_epoch(header.producer_epoch)
        entry.coordinator_epoch = marker.coordinator_epoch
        entry.current_txn_first_offset = NO_OFFSET
        entry.last_timestamp = header.max_timestamp
        if first_offset < 0:
            return None
        self._ongoing_txns.pop(first_offset, None)
        self._ongoing_txns = self._ongoing_txns or _NO_TXNS
        self._unreplicated_txns = _put(self._unreplicated_txns, first_offset, header.base_offset)
        last_stable_offset = next(iter(self._ongoing_txns), header.base_offset + 1)
        return CompletedTxn(entry.producer_id, first_offset, header.base_offset, marker.is_abort, last_stable_offset)

    # --- validation errors ---

    def _check_new_epoch(self, entry: ProducerStateEntry, header: BatchHeader) -> None:
        if header.producer_epoch < entry.producer_epoch:
            self._handle_stale_producer_epoch(entry, header, _CLIENT)
        if header.base_sequence != 0 and entry.producer_epoch != NO_PRODUCER_EPOCH:
            raise OutOfOrderSequence(
                f"Invalid sequence number for new epoch of producer {entry.producer_id} in {self.topic_partition}: "
                f"{header.producer_epoch} (request epoch), {header.base_sequence} (seq. number), "
                f"{entry.producer_epoch} (current producer epoch)"
            )

    def _handle_out_of_order_sequence(self, entry: ProducerStateEntry, header: BatchHeader) -> None:
        """Raise OutOfOrderSequence, unless the producer's epoch is unknown."""
        if entry.producer_epoch == NO_PRODUCER_EPOCH:
            return
        raise OutOfOrderSequence(
            f"Out of order sequence number for producer {entry.producer_id} in {self.topic_partition}: "
            f"{header.base_sequence} (incoming seq. number), {entry.last_sequence} (current end sequence number)"
        )

    def _handle_stale_producer_epoch(
        self, entry: ProducerStateEntry, header: BatchHeader, origin: AppendOrigin
    ) -> None:
        """Raise InvalidProducerEpoch, or only log it for a replicated batch."""
        message = (
            f"Epoch of producer {entry.producer_id} in {self.topic_partition} is {header.producer_epoch}, "
            f"which is smaller than the last seen epoch {entry.producer_epoch}"
        )
        if origin is not _REPLICATION:
            raise InvalidProducerEpoch(message)
        logger.warning("replicated batch has an old producer epoch: %s", message)

    def _handle_stale_coordinator_epoch(
        self, entry: ProducerStateEntry, marker: EndTxnMarker, origin: AppendOrigin
    ) -> None:
        """Raise TransactionCoordinatorFenced, or only log it for a replicated marker."""
        message = (
            f"Invalid coordinator epoch for producer {entry.producer_id} in {self.topic_partition}: "
            f"{marker.coordinator_epoch} (zombie), {entry.coordinator_epoch} (current)"
        )
        if origin is not _REPLICATION:
            raise TransactionCoordinatorFenced(message)
        logger.info("replicated marker has an old coordinator epoch: %s", message)

    # --- ongoing transactions ---

    def has_ongoing_transaction(self, producer_id: int, producer_epoch: int) -> bool:
        """Return whether a producer has an ongoing transaction in this partition at this epoch.

        Args:
            producer_epoch: The epoch that the transaction must have.
        """
        entry = self.producers.get(producer_id)
        return entry is not None and entry.current_txn_first_offset >= 0 and entry.producer_epoch == producer_epoch

    @property
    def first_undecided_offset(self) -> int | None:
        """Start of the oldest transaction without a marker."""
        return next(iter(self._ongoing_txns), None)

    @property
    def first_unstable_offset(self) -> int | None:
        """Start of the oldest transaction that has no marker or whose marker is not below the high watermark."""
        if not self._unreplicated_txns:
            return next(iter(self._ongoing_txns), None)
        oldest = min(self._unreplicated_txns)
        return min(oldest, next(iter(self._ongoing_txns), oldest))

    @property
    def has_unstable_transactions(self) -> bool:
        """Whether any transaction holds back the last stable offset. Checked on every append."""
        return bool(self._ongoing_txns or self._unreplicated_txns)

    def unreplicated_transactions(self) -> dict[int, int]:
        """Return first offset -> marker offset of the completed transactions not yet below the high watermark.

        Snapshots do not store these, so a caller that rebuilds the state must save and restore them.
        """
        return dict(self._unreplicated_txns)

    def restore_unreplicated_transactions(self, transactions: Mapping[int, int], *, end_offset: int) -> None:
        """Restore the unreplicated transactions whose marker is below `end_offset`.

        Args:
            transactions: The result of `unreplicated_transactions` from before the state was rebuilt.
            end_offset: The log end offset after the truncation.
        """
        for first_offset, marker_offset in transactions.items():
            if marker_offset < end_offset:
                self._unreplicated_txns = _put(self._unreplicated_txns, first_offset, marker_offset)

    def on_high_watermark_updated(self, high_watermark: int) -> None:
        """Remove completed transactions whose marker is below the high watermark."""
        if self._unreplicated_txns:
            self._unreplicated_txns = {
                first_offset: marker_offset
                for first_offset, marker_offset in self._unreplicated_txns.items()
                if marker_offset >= high_watermark
            } or _NO_TXNS

    def on_log_start_incremented(self, log_start_offset: int) -> None:
        """Remove transactions completed below the new log start offset. Idle producers keep their state."""
        self.on_high_watermark_updated(log_start_offset)
        self.map_end_offset = max(self.map_end_offset, log_start_offset)

    # --- lifecycle ---

    def load(self, entries: Iterable[ProducerStateEntry], *, offset: int, now_ms: int) -> None:
        """Replace the state with a snapshot taken at `offset`, skipping expired producers.

        Args:
            entries: The decoded snapshot.
            offset: Offset of the snapshot, which covers all batches below it.
            now_ms: Current time in epoch milliseconds.
        """
        self.reset(offset)
        self.last_snapshot_offset = offset
        self._needs_time_sample = True
        for entry in entries:
            if not _is_expired(entry, now_ms, self.expiration_ms):
                entry.generation = self._generation
                self.producers[entry.producer_id] = entry
        ongoing = [entry for entry in self.producers.values() if entry.has_ongoing_transaction]
        for entry in sorted(ongoing, key=lambda producer: producer.current_txn_first_offset):
            self._ongoing_txns = _put(self._ongoing_txns, entry.current_txn_first_offset, entry.producer_id)

    def reset(self, offset: int) -> None:
        """Clear the state and set `map_end_offset` to `offset`.

        Args:
            offset: The offset from which batches will be applied next.
        """
        self.producers.clear()
        self._ongoing_txns = self._unreplicated_txns = _NO_TXNS
        self.map_end_offset = offset
        self.last_snapshot_offset = 0

    def inherit_from(self, previous: "ProducerStateManager") -> None:
        """Take over the producers of the log that this one replaces in a log directory move.

        The copy lacks the batches that compaction or retention has removed. Unless their retries are still recognized,
        clients send them again with a new epoch, which duplicates the records.
        """
        self.producers, self._generation = previous.producers, previous._generation
        self._ongoing_txns = previous._ongoing_txns
        self.times, self._needs_time_sample = previous.times, previous._needs_time_sample
        self.verifications.inherit_from(previous.verifications)

    def begin_loading(self, now_ms: int) -> None:
        """Remove expired producers during the replay, because one segment can have more than fit into memory."""
        self._load_time_ms, self._prune_count = now_ms, MANY_PRODUCERS

    def finish_loading(self) -> None:
        """Remove the loaded producers that had expired early."""
        if self.times.expired.time_ms:
            self._prune()
        self._prune_count = 0

    def _prune(self) -> None:
        expired = self.times.expired
        for entry in list(self.producers.values()):
            if _is_expired(entry, self._load_time_ms, self.expiration_ms) or (
                entry.last_offset < expired.end_offset
                and not entry.has_ongoing_transaction
                and (entry.last_timestamp <= expired.time_ms or not _may_end_with_marker(entry))
            ):
                del self.producers[entry.producer_id]
        self._prune_count = len(self.producers) * 5 // 4 + MANY_PRODUCERS

    # --- expiry ---

    def sample_time(self, now_ms: int) -> None:
        """Add the current offset to `times` if there are new producers."""
        if self._needs_time_sample and self.producers:
            self._needs_time_sample = False
            self.times = self.times.with_sample(self.map_end_offset, now_ms)

    def find_idle_since_ms(self, producer_id: int, now_ms: int) -> int | None:
        """Return the latest time at which a producer may have been used, or None if it is in use or unknown."""
        entry, guard = self.producers.get(producer_id), self.verifications.guards.get(producer_id)
        if guard is not None and now_ms - guard.last_used_ms < MAX_VERIFICATION_MS:
            return None
        if entry is None:
            return None if guard is None else guard.last_used_ms
        if entry.has_ongoing_transaction:
            return None
        if not entry.last_used_ms:
            batch_ms = self.times.find_time_ms(entry.last_offset, now_ms) if entry.batches else 0
            entry.last_used_ms = min(now_ms, max(batch_ms, entry.last_timestamp if _may_end_with_marker(entry) else 0))
        return max(entry.last_used_ms, 0 if guard is None else guard.last_used_ms)

    def expire_early(self, producer_id: int, used_before_ms: int, now_ms: int) -> bool:
        """Remove a producer if it has been idle since before a time, and return whether it was removed."""
        used_ms = self.find_idle_since_ms(producer_id, now_ms)
        if used_ms is None or used_ms >= used_before_ms:
            return False
        self.verifications.invalidate(producer_id)
        entry = self.producers.pop(producer_id, None)
        if entry is not None:
            self.expired_count += 1
            expired = self.times.expired
            expired = TimeSample(max(expired.end_offset, entry.last_offset + 1), max(expired.time_ms, used_ms))
            self.times = self.times._replace(expired=expired)
        return True

    def remove_if_unused(self, producer_id: int) -> None:
        """Remove a producer that has neither batches nor an ongoing transaction."""
        entry = self.producers.get(producer_id)
        if entry is not None and not entry.batches and not entry.has_ongoing_transaction:
            del self.producers[producer_id]

    def remove_expired(self, now_ms: int, producer_ids: list[int] | None = None) -> int:
        """Remove expired producers without an ongoing transaction, and expired verifications.

        A producer's `last_timestamp` is first lowered to `now_ms` if it is in the future. Otherwise one record with a
        timestamp far in the future would keep the producer from expiring.

        Args:
            now_ms: Current time in epoch milliseconds.
            producer_ids: The producers to check, or None for all.

        Returns:
            The number of producers removed.
        """
        previous_count = self.expired_count
        for producer_id in self.list_ids() if producer_ids is None else producer_ids:
            entry, guard = self.producers.get(producer_id), self.verifications.guards.get(producer_id)
            if guard is not None and now_ms - guard.last_used_ms >= self.expiration_ms:
                self.verifications.invalidate(producer_id)
            if entry is not None and entry.last_timestamp > now_ms:
                self._get_writable_entry(producer_id).last_timestamp = now_ms
            elif entry is not None and _is_expired(entry, now_ms, self.expiration_ms):
                del self.producers[producer_id]
                self.expired_count += 1
        return self.expired_count - previous_count

    @property
    def is_empty(self) -> bool:
        """Whether there are no producers."""
        return not self.producers
