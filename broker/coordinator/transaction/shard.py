"""The transaction coordinator's state machine for one partition of `__transaction_state`.

An operation is a method that the coordinator runtime calls to get the records to write and a response. While the record
for a transactional id is being written, other operations on that id fail with CONCURRENT_TRANSACTIONS. No operation can
therefore depend on an unwritten record, which makes it safe to write several operations in one batch.

After a successful write, the operation's `on_written` callback stores the new metadata. Replaying the record instead
would lose the producer's previous epoch, which is needed to recognize retries but is not part of the record.

Mirrors Kafka's TransactionStateManager and TransactionCoordinator.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import TypeVar

from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult, bulk_result
from odradek.broker.coordinator.transaction import rules
from odradek.broker.coordinator.transaction.errors import ConcurrentTransactions, ProducerFenced
from odradek.broker.coordinator.transaction.memory import TransactionMemory, estimate_id_bytes
from odradek.broker.coordinator.transaction.records import (
    parse_key,
    parse_value,
    transaction_record,
    transaction_tombstone,
)
from odradek.broker.coordinator.transaction.rules import TransitionContext
from odradek.broker.coordinator.transaction.state import (
    IDLE_STATES,
    PREPARED_STATES,
    ProducerIdAndEpoch,
    TransactionMetadata,
    TransactionState,
    prepare_complete,
    producer_after_completion,
    retire_producer_ids,
)
from odradek.broker.runtime.state_budget import IdleId
from odradek.protocol.errors import ErrorCode
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

R = TypeVar("R")

PreparedCallback = Callable[["TransactionShard", str], None]
"""Called once a PrepareCommit or PrepareAbort record is stored. Must write the markers, then call `complete`."""


class TransactionShard:
    """The transactional ids stored in one partition of `__transaction_state`.

    Operations raise the exceptions of the corresponding functions in `rules`.

    Attributes:
        transactions: Updated by replay, and by operations after their records are committed.
        unfinished: The entries of `transactions` that are not idle. Frequent scans read only these.
        state_counts: The number of transactional ids in each state.
    """

    def __init__(
        self,
        partition: int,
        now_ms: Callable[[], int],
        transaction_version: Callable[[], int],
        on_prepared: PreparedCallback,
        memory: TransactionMemory,
        min_producer_id: int = 0,
    ) -> None:
        self._min_producer_id = min_producer_id
        self.timeouts_start_ms = 0  # a transaction that started earlier times out as if it had started then
        self._memory = memory
        self.partition = partition
        self._now_ms = now_ms
        self._transaction_version = transaction_version
        self._on_prepared = on_prepared
        self.transactions: dict[str, TransactionMetadata] = {}
        self.unfinished: dict[str, TransactionMetadata] = {}
        self.state_counts = dict.fromkeys(TransactionState, 0)
        self._ids_being_written: set[str] = set()
        self.is_closed = False

    # -- replay -----------------------------------------------------------------------------------------------------

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """Apply a record, skipping unknown key types and value versions."""
        transactional_id = parse_key(record.key)
        transaction = None
        if transactional_id is not None:
            if record.value is None:
                self._store(transactional_id, None)
                return
            transaction = parse_value(record.value)
        if transactional_id is None or transaction is None:
            logger.warning(
                "skipping transaction state record with unknown type or version partition=%d offset=%d",
                self.partition,
                offset,
            )
        else:
            self._store(transactional_id, retire_producer_ids(transaction, self._min_producer_id))

    def _store(self, transactional_id: str, transaction: TransactionMetadata | None) -> None:
        """Replace the metadata of a transactional id. None deletes the id."""
        if (previous := self.transactions.get(transactional_id)) is not None:
            self.state_counts[previous.state] -= 1
        if transaction is None:
            self.transactions.pop(transactional_id, None)
        else:
            self.transactions[transactional_id] = transaction
            self.state_counts[transaction.state] += 1
        if transaction is None or transaction.state in IDLE_STATES:
            self.unfinished.pop(transactional_id, None)
        else:
            self.unfinished[transactional_id] = transaction

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Do nothing: this topic is written outside of transactions."""

    def on_loaded(self) -> None:
        """Resume completing the transactions that were prepared before the load."""
        for transactional_id, transaction in self.unfinished.copy().items():
            self._memory.set_partitions(transactional_id, transaction.partitions)
            if transaction.state in PREPARED_STATES:
                logger.info(
                    "completing a transaction after load transactional_id=%s state=%s",
                    transactional_id,
                    transaction.state.label,
                )
                self._on_prepared(self, transactional_id)

    def on_unloaded(self) -> None:
        """Close the shard. The partition's next leader completes any prepared transactions."""
        self.is_closed = True
        for transactional_id in (*self.unfinished, *self._ids_being_written):
            self._memory.set_partitions(transactional_id, ())

    # -- reading ----------------------------------------------------------------------------------------------------

    def verify(
        self, transactional_id: str, producer: ProducerIdAndEpoch, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, ErrorCode]:
        """Return an error code per partition. See `rules.verify_partitions` for the codes and exceptions."""
        return rules.verify_partitions(self._find_transaction(transactional_id, producer), producer, partitions)

    def is_ending(self, transactional_id: str) -> bool:
        """Return whether a transaction is in the PrepareCommit or PrepareAbort state."""
        current = self.transactions.get(transactional_id)
        return current is not None and current.state in PREPARED_STATES

    def measure_ids(self) -> Iterator[tuple[str, int]]:
        """Return the ids that exist now with their estimated memory. The budget has already counted later ones."""
        keys = list(self.transactions)
        return zip(keys, map(estimate_id_bytes, keys), strict=True)

    def list_idle_ids(self, used_before_ms: int) -> Iterator[IdleId | None]:
        """Yield the ids that can expire, and None for the others. The shard may change between two items."""
        for key, transaction in self.transactions.copy().items():
            if rules.can_expire(transaction, used_before_ms):
                yield IdleId(key, transaction.updated_ms, estimate_id_bytes(key), self.partition)
            else:
                yield None

    def timed_out_ids(self) -> list[str]:
        """Return the transactional ids whose ongoing transactions have timed out."""
        now_ms = self._now_ms()
        return [key for key, metadata in self.unfinished.items() if self._is_timed_out(metadata, now_ms)]

    def _is_timed_out(self, transaction: TransactionMetadata, now_ms: int) -> bool:
        return transaction.is_timed_out(now_ms) and self.timeouts_start_ms + transaction.timeout_ms < now_ms

    def _find_transaction(
        self, transactional_id: str, producer: ProducerIdAndEpoch | None
    ) -> TransactionMetadata | None:
        """Return the state for a producer's request, or raise ProducerFenced if a restore has retired its id."""
        if producer is not None and 0 <= producer.producer_id < self._min_producer_id:
            raise ProducerFenced
        return self.transactions.get(transactional_id)

    def _transition_context(self, transactional_id: str, new_producer_id: int | None = None) -> TransitionContext:
        is_pending = transactional_id in self._ids_being_written or self.is_ending(transactional_id)
        return TransitionContext(self._now_ms(), self._transaction_version(), is_pending, new_producer_id)

    # -- operations ---------------------------------------------------------------------------------------------------

    def init_producer_id(
        self,
        transactional_id: str,
        expected: ProducerIdAndEpoch | None,
        timeout_ms: int,
        new_producer_id: int | None,
        principal: str,
    ) -> CoordinatorResult[ProducerIdAndEpoch | None]:
        """Initialize a producer. The response is None if an ongoing transaction must be aborted first.

        Args:
            expected: The producer id and epoch in the request (KIP-360), or None if it has none.
            timeout_ms: The producer's transaction.timeout.ms.
            new_producer_id: An unused producer id, or None unless an earlier attempt has raised ProducerIdNeeded.

        Raises:
            ApiError: The transactional id is new, and does not fit into the state budget.
            CoordinatorError: See `rules.init_producer_id`.
            ProducerIdNeeded: The call must be repeated with `new_producer_id`.
        """
        context = self._transition_context(transactional_id, new_producer_id)
        updated = rules.init_producer_id(
            self._find_transaction(transactional_id, expected), expected, timeout_ms, context
        )
        if transactional_id not in self.transactions:
            self._memory.admit_id(transactional_id, principal)
        return self._begin_transition(
            transactional_id, updated, context, None if updated.state in PREPARED_STATES else updated.producer
        )

    def add_partitions(
        self,
        transactional_id: str,
        producer: ProducerIdAndEpoch,
        partitions: Collection[TopicPartition],
        client_transaction_version: int,
        principal: str,
    ) -> CoordinatorResult[None]:
        """Add partitions to a transaction, starting it if necessary.

        Args:
            partitions: The partitions to add. Nothing is written if the ongoing transaction has all of them.
            client_transaction_version: That of the request. It counts as 0 if it exceeds transaction.version.

        Raises:
            CoordinatorLoadInProgress: The partitions do not fit into the state budget.
            CoordinatorError: See `rules.add_partitions`.
        """
        current = self._find_transaction(transactional_id, producer)
        context = self._transition_context(transactional_id)
        version = context.effective_version(client_transaction_version)
        updated = rules.add_partitions(current, producer, partitions, version, context)
        if updated is None:
            return CoordinatorResult(None)
        self._memory.admit_partitions(transactional_id, updated.partitions, principal)
        return self._begin_transition(transactional_id, updated, context, None)

    def end_transaction(
        self,
        transactional_id: str,
        producer: ProducerIdAndEpoch,
        *,
        is_commit: bool,
        client_transaction_version: int,
        new_producer_id: int | None,
    ) -> CoordinatorResult[ProducerIdAndEpoch]:
        """Prepare a commit or abort, responding with the producer id and epoch for the next transaction.

        Args:
            client_transaction_version: That of the request. It counts as 0 if it exceeds transaction.version.
            new_producer_id: An unused producer id, or None unless an earlier attempt has raised ProducerIdNeeded.

        Raises:
            CoordinatorError: See `rules.end_transaction`.
            ProducerIdNeeded: The call must be repeated with `new_producer_id`.
        """
        current = self._find_transaction(transactional_id, producer)
        context = self._transition_context(transactional_id, new_producer_id)
        version = context.effective_version(client_transaction_version)
        updated = rules.end_transaction(
            current, producer, is_commit=is_commit, client_transaction_version=version, context=context
        )
        if updated is None:
            assert current is not None
            return CoordinatorResult(current.producer)
        return self._begin_transition(transactional_id, updated, context, producer_after_completion(updated))

    def abort_if_timed_out(self, transactional_id: str, new_producer_id: int | None) -> CoordinatorResult[bool]:
        """Abort the transaction if it is still timed out, responding with whether it was aborted."""
        current = self.transactions.get(transactional_id)
        context = self._transition_context(transactional_id, new_producer_id)
        if current is None or context.has_pending_transition or not self._is_timed_out(current, context.now_ms):
            return CoordinatorResult(False)
        return self._begin_transition(transactional_id, rules.abort_and_fence(current, context), context, True)

    def complete(self, transactional_id: str) -> CoordinatorResult[None]:
        """Complete a prepared transaction after all its markers are written. Does nothing in any other state.

        Raises:
            ConcurrentTransactions: Another transition is being written.
        """
        current = self.transactions.get(transactional_id)
        if current is None or current.state not in PREPARED_STATES:
            return CoordinatorResult(None)
        if transactional_id in self._ids_being_written:
            raise ConcurrentTransactions
        context = self._transition_context(transactional_id)
        completed = prepare_complete(current, now_ms=context.now_ms)
        result = self._begin_transition(transactional_id, completed, context, None)
        # If the record is lost, the markers are written again. The next transaction's first record syncs it.
        result.needs_sync = False
        return result

    def expire(self, transactional_ids: Iterable[str], used_before_ms: int) -> CoordinatorResult[int]:
        """Delete those of the ids that can still expire, responding with their number. Must not share a batch."""
        expired_ids = [
            key
            for key in transactional_ids
            if key in self.transactions
            and key not in self._ids_being_written
            and rules.can_expire(self.transactions[key], used_before_ms)
        ]
        return bulk_result(len(expired_ids), map(transaction_tombstone, expired_ids))

    def _begin_transition(
        self, transactional_id: str, updated: TransactionMetadata, context: TransitionContext, response: R
    ) -> CoordinatorResult[R]:
        """Mark the id as being written, and return a result that writes `updated` and then stores it in memory."""
        self._ids_being_written.add(transactional_id)
        record = transaction_record(transactional_id, updated, transaction_version=context.transaction_version)
        return CoordinatorResult(
            response,
            (record,),
            on_written=lambda code: self._on_transition_written(transactional_id, updated, code),
            replay_records=False,
            timestamp_ms=context.now_ms,
        )

    def _on_transition_written(self, transactional_id: str, updated: TransactionMetadata, code: ErrorCode) -> None:
        self._ids_being_written.discard(transactional_id)
        if self.is_closed:
            return
        if code is not ErrorCode.NONE:
            current = self.unfinished.get(transactional_id)
            self._memory.set_partitions(transactional_id, () if current is None else current.partitions)
            return
        self._store(transactional_id, updated)
        if updated.state in IDLE_STATES:
            self._memory.set_partitions(transactional_id, ())
        elif updated.state in PREPARED_STATES:
            self._on_prepared(self, transactional_id)
