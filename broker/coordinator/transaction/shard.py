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
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from sys import getsizeof
from typing import TypeVar

from odradek.broker.coordinator.runtime.admission import Admission
from odradek.broker.coordinator.runtime.interfaces import CoordinatorRecord, CoordinatorResult
from odradek.broker.coordinator.transaction import rules
from odradek.broker.coordinator.transaction.errors import ConcurrentTransactions, ProducerFenced
from odradek.broker.coordinator.transaction.records import (
    parse_key,
    parse_value,
    transaction_record,
    transaction_tombstone,
)
from odradek.broker.coordinator.transaction.rules import TransitionContext
from odradek.broker.coordinator.transaction.state import (
    PREPARED_STATES,
    ProducerIdAndEpoch,
    TransactionMetadata,
    prepare_complete,
    producer_after_completion,
    retire_producer_ids,
)
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.usage import Usage
from odradek.protocol.errors import ErrorCode
from odradek.storage.limits import UNKNOWN_TENANT
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

TRANSACTIONAL_ID_BYTES = 400
PARTITION_BYTES = 200
"""The estimated memory for one partition of an open transaction."""

R = TypeVar("R")

PreparedCallback = Callable[["TransactionShard", str], None]
"""Called once a PrepareCommit or PrepareAbort record is stored. Must write the markers, then call `complete`."""


class TransactionShard:
    """The transactional ids stored in one partition of `__transaction_state`.

    Operations raise the exceptions of the corresponding functions in `rules`.
    """

    def __init__(
        self,
        partition: int,
        now_ms: Callable[[], int],
        transaction_version: Callable[[], int],
        on_prepared: PreparedCallback,
        limits: ResourceLimits | None = None,
        min_producer_id: int = 0,
    ) -> None:
        self._min_producer_id = min_producer_id
        self.timeouts_start_ms = 0  # a transaction that started earlier times out as if it had started then
        self._limits = limits or ResourceLimits()
        self.partition = partition
        self._now_ms = now_ms
        self._transaction_version = transaction_version
        self._on_prepared = on_prepared
        # Updated by replay, and by operations after their records are committed.
        self.transactions: dict[str, TransactionMetadata] = {}
        self._ids_being_written: set[str] = set()
        self.is_closed = False

    # -- replay -----------------------------------------------------------------------------------------------------

    def replay(self, record: CoordinatorRecord, *, offset: int, producer_id: int) -> None:
        """Apply a record, skipping unknown key types and value versions."""
        transactional_id = parse_key(record.key)
        transaction = None
        if transactional_id is not None:
            if record.value is None:
                self.transactions.pop(transactional_id, None)
                return
            transaction = parse_value(record.value, record.tenants)
        if transactional_id is None or transaction is None:
            logger.warning(
                "skipping transaction state record with unknown type or version partition=%d offset=%d",
                self.partition,
                offset,
            )
        else:
            self.transactions[transactional_id] = retire_producer_ids(transaction, self._min_producer_id)

    def replay_end_transaction(self, producer_id: int, *, is_commit: bool) -> None:
        """Do nothing: this topic is written outside of transactions."""

    def on_loaded(self) -> None:
        """Resume completing the transactions that were prepared before the load."""
        for transactional_id in [
            key for key, metadata in self.transactions.items() if metadata.state in PREPARED_STATES
        ]:
            logger.info(
                "completing a transaction after load transactional_id=%s state=%s",
                transactional_id,
                self.transactions[transactional_id].state.label,
            )
            self._on_prepared(self, transactional_id)

    def on_unloaded(self) -> None:
        """Close the shard. The partition's next leader completes any prepared transactions."""
        self.is_closed = True

    # -- reading ----------------------------------------------------------------------------------------------------

    def verify(
        self, transactional_id: str, producer: ProducerIdAndEpoch, partitions: Collection[TopicPartition]
    ) -> dict[TopicPartition, ErrorCode]:
        """Return an error code per partition. See `rules.verify_partitions` for the codes and exceptions."""
        return rules.verify_partitions(self._find_transaction(transactional_id, producer), producer, partitions)

    def measure_usage(self) -> Iterator[Usage]:
        """Yield parts of the estimated memory. The shard may change between two parts."""
        for transactional_id, transaction in self.transactions.copy().items():
            yield (
                self._limits.transactional_ids,
                TRANSACTIONAL_ID_BYTES + getsizeof(transactional_id),
                transaction.tenant,
            )
            if size := PARTITION_BYTES * len(transaction.partitions):
                yield self._limits.open_transactions, size, transaction.producer_tenant

    def timed_out_ids(self) -> list[str]:
        """Return the transactional ids whose ongoing transactions have timed out."""
        now_ms = self._now_ms()
        return [key for key, metadata in self.transactions.items() if self._is_timed_out(metadata, now_ms)]

    def _is_timed_out(self, transaction: TransactionMetadata, now_ms: int) -> bool:
        return transaction.is_timed_out(now_ms) and self.timeouts_start_ms + transaction.timeout_ms < now_ms

    def _find_transaction(
        self, transactional_id: str, producer: ProducerIdAndEpoch | None
    ) -> TransactionMetadata | None:
        """Return the state for a producer's request, or raise ProducerFenced if a restore has retired its id."""
        if producer is not None and 0 <= producer.producer_id < self._min_producer_id:
            raise ProducerFenced
        return self.transactions.get(transactional_id)

    def _has_pending_transition(self, transactional_id: str) -> bool:
        current = self.transactions.get(transactional_id)
        return transactional_id in self._ids_being_written or (current is not None and current.state in PREPARED_STATES)

    def _transition_context(self, transactional_id: str, new_producer_id: int | None = None) -> TransitionContext:
        return TransitionContext(
            self._now_ms(), self._transaction_version(), self._has_pending_transition(transactional_id), new_producer_id
        )

    def _effective_transaction_version(self, client_transaction_version: int) -> int:
        """Return the transaction protocol version to use for a request.

        This is the client's version, or 0 if that is higher than the cluster's transaction.version.
        """
        return client_transaction_version if self._transaction_version() >= client_transaction_version else 0

    # -- operations ---------------------------------------------------------------------------------------------------

    def init_producer_id(
        self,
        transactional_id: str,
        expected: ProducerIdAndEpoch | None,
        timeout_ms: int,
        new_producer_id: int | None,
        tenant: str = UNKNOWN_TENANT,
    ) -> CoordinatorResult[ProducerIdAndEpoch | None]:
        """Initialize a producer. The response is None if an ongoing transaction must be aborted first.

        Args:
            expected: The producer id and epoch in the request (KIP-360), or None if it has none.
            timeout_ms: The producer's transaction.timeout.ms.
            new_producer_id: An unused producer id, or None unless an earlier attempt has raised ProducerIdNeeded.

        Raises:
            ApiError: The transactional id is new, and the tenant has used its share of their limit.
            CoordinatorError: See `rules.init_producer_id`.
            ProducerIdNeeded: The call must be repeated with `new_producer_id`.
        """
        context = self._transition_context(transactional_id, new_producer_id)
        updated = rules.init_producer_id(
            self._find_transaction(transactional_id, expected), expected, timeout_ms, context
        )
        if updated.state not in PREPARED_STATES:
            size = TRANSACTIONAL_ID_BYTES + getsizeof(transactional_id)
            previous_size = size if transactional_id in self.transactions else 0
            with Admission(self._limits, tenant) as admission:
                holder = admission.replace(
                    self._limits.transactional_ids, size, holder=updated.tenant, previous_size=previous_size
                )
            updated = updated._replace(tenant=holder, producer_tenant=tenant)
        return self._begin_transition(
            transactional_id, updated, None if updated.state in PREPARED_STATES else updated.producer
        )

    def add_partitions(
        self,
        transactional_id: str,
        producer: ProducerIdAndEpoch,
        partitions: Collection[TopicPartition],
        client_transaction_version: int,
        tenant: str = UNKNOWN_TENANT,
    ) -> CoordinatorResult[None]:
        """Add partitions to a transaction, starting it if necessary.

        Args:
            partitions: The partitions to add. Nothing is written if the ongoing transaction has all of them.
            client_transaction_version: That of the request. It counts as 0 if it exceeds transaction.version.
            tenant: The sender, which takes the transaction over. If it is unknown, the producer's tenant is charged.

        Raises:
            ApiError: The tenant has used its share of the limit for open transactions.
            CoordinatorError: See `rules.add_partitions`.
        """
        current = self._find_transaction(transactional_id, producer)
        version = self._effective_transaction_version(client_transaction_version)
        updated = rules.add_partitions(
            current, producer, partitions, version, self._transition_context(transactional_id)
        )
        if current is not None and updated is not None:
            with Admission(self._limits, tenant or current.producer_tenant) as admission:
                holder = admission.replace(
                    self._limits.open_transactions,
                    PARTITION_BYTES * len(updated.partitions),
                    holder=current.producer_tenant,
                    previous_size=PARTITION_BYTES * len(current.partitions),
                    code=ErrorCode.COORDINATOR_NOT_AVAILABLE,
                )
            if holder != updated.producer_tenant:
                updated = updated._replace(producer_tenant=holder)
        return CoordinatorResult(None) if updated is None else self._begin_transition(transactional_id, updated, None)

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
        version = self._effective_transaction_version(client_transaction_version)
        updated = rules.end_transaction(
            current, producer, is_commit=is_commit, client_transaction_version=version, context=context
        )
        if updated is None:
            assert current is not None
            return CoordinatorResult(current.producer)
        return self._begin_transition(transactional_id, updated, producer_after_completion(updated))

    def abort_if_timed_out(self, transactional_id: str, new_producer_id: int | None) -> CoordinatorResult[bool]:
        """Abort the transaction if it is still timed out, responding with whether it was aborted."""
        current = self.transactions.get(transactional_id)
        context = self._transition_context(transactional_id, new_producer_id)
        if current is None or context.has_pending_transition or not self._is_timed_out(current, context.now_ms):
            return CoordinatorResult(False)
        return self._begin_transition(transactional_id, rules.abort_and_fence(current, context), True)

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
        return self._begin_transition(transactional_id, prepare_complete(current, now_ms=self._now_ms()), None)

    def expire_idle_ids(self, expiration_ms: int, tenant_retention_ms: Mapping[str, int]) -> CoordinatorResult[int]:
        """Delete idle transactional ids, responding with the number deleted."""
        now_ms = self._now_ms()
        expired_ids = [
            key
            for key, metadata in self.transactions.items()
            if key not in self._ids_being_written
            and rules.is_expired(
                metadata, now_ms=now_ms, expiration_ms=tenant_retention_ms.get(metadata.producer_tenant, expiration_ms)
            )
        ]
        self._ids_being_written.update(expired_ids)
        return CoordinatorResult(
            len(expired_ids),
            [transaction_tombstone(key) for key in expired_ids],
            on_written=lambda code: self._on_tombstones_written(expired_ids, code),
            replay_records=False,
            is_atomic=False,
        )

    def _on_tombstones_written(self, transactional_ids: Iterable[str], code: ErrorCode) -> None:
        self._ids_being_written.difference_update(transactional_ids)
        if code is ErrorCode.NONE:
            for transactional_id in transactional_ids:
                del self.transactions[transactional_id]

    def _begin_transition(
        self, transactional_id: str, updated: TransactionMetadata, response: R
    ) -> CoordinatorResult[R]:
        """Mark the id as being written, and return a result that writes `updated` and then stores it in memory."""
        self._ids_being_written.add(transactional_id)
        record = transaction_record(transactional_id, updated, transaction_version=self._transaction_version())
        return CoordinatorResult(
            response,
            (record,),
            on_written=lambda code: self._on_transition_written(transactional_id, updated, code),
            replay_records=False,
        )

    def _on_transition_written(self, transactional_id: str, updated: TransactionMetadata, code: ErrorCode) -> None:
        self._ids_being_written.discard(transactional_id)
        if code is not ErrorCode.NONE:
            return
        self.transactions[transactional_id] = updated
        if updated.state in PREPARED_STATES and not self.is_closed:
            self._on_prepared(self, transactional_id)
