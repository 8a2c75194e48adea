"""Validation of transactional requests and selection of the resulting state transition.

`init_producer_id`, `add_partitions` and `end_transaction` take the current metadata (None for an unknown transactional
id). They return the metadata to write, or None if the request succeeds without a write. Checks run in the same order as
in Kafka, because the order determines which error clients see.

A transition is "pending" while its record is being written, and while the transaction is in PrepareCommit or
PrepareAbort. Other requests for that transactional id then fail with CONCURRENT_TRANSACTIONS, and the client retries.

Mirrors Kafka's TransactionCoordinator; see KIP-890 for EndTxn v5 and later.
"""

from __future__ import annotations

from collections.abc import Collection

from odradek.broker.coordinator.transaction.errors import (
    ConcurrentTransactions,
    InvalidProducerIdMapping,
    InvalidTxnState,
    ProducerFenced,
    ProducerIdNeeded,
)
from odradek.broker.coordinator.transaction.state import (
    IDLE_STATES,
    MAX_USABLE_EPOCH,
    PREPARED_STATES,
    TRANSACTION_VERSION_2,
    ProducerIdAndEpoch,
    TransactionMetadata,
    TransactionState,
    prepare_abort_or_commit,
    prepare_add_partitions,
    prepare_fence_producer,
    prepare_increment_epoch,
)
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import NO_PRODUCER_EPOCH
from odradek.storage.types import TopicPartition


class TransitionContext:
    """Coordinator-side inputs to a state transition. `version` is the finalized transaction.version."""

    def __init__(self, now_ms: int, version: int, has_pending_transition: bool, new_producer_id: int | None) -> None:
        self.now_ms = now_ms
        self.transaction_version = version
        self.has_pending_transition = has_pending_transition
        self.new_producer_id = new_producer_id

    def effective_version(self, client_transaction_version: int) -> int:
        """Return the client's transaction version, or 0 if it is higher than the cluster's transaction.version."""
        return client_transaction_version if self.transaction_version >= client_transaction_version else 0


def init_producer_id(
    metadata: TransactionMetadata | None,
    expected: ProducerIdAndEpoch | None,
    timeout_ms: int,
    context: TransitionContext,
) -> TransactionMetadata:
    """Return the metadata for a new producer or, if a transaction is ongoing, the metadata that aborts it.

    Args:
        metadata: The current state, or None if the transactional id is new.
        expected: The producer id and epoch in the request (KIP-360), or None if it has none.
        timeout_ms: The producer's transaction.timeout.ms.

    Raises:
        ConcurrentTransactions: Another transition is pending.
        ProducerFenced: `expected` is outdated.
        ProducerIdNeeded: The transactional id is new or its epoch has reached the maximum. Call again with
            `context.new_producer_id` set.
    """
    if context.has_pending_transition:
        raise ConcurrentTransactions
    if metadata is None:
        if context.new_producer_id is None:
            raise ProducerIdNeeded
        metadata = TransactionMetadata(context.new_producer_id, timeout_ms, context.now_ms)
    if expected is not None and not _is_valid_producer_id(metadata, expected):
        raise ProducerFenced
    if metadata.state is TransactionState.ONGOING:
        return abort_and_fence(metadata, context)
    return prepare_increment_epoch(
        metadata,
        expected=expected,
        timeout_ms=timeout_ms,
        now_ms=context.now_ms,
        new_producer_id=context.new_producer_id,
    )


def _is_valid_producer_id(metadata: TransactionMetadata, expected: ProducerIdAndEpoch) -> bool:
    """Return whether the producer id in an InitProducerId request is valid. The epoch is checked later."""
    return (
        metadata.producer_epoch == NO_PRODUCER_EPOCH
        or expected.producer_id == metadata.producer_id
        or (expected.producer_id == metadata.previous_producer_id and expected.epoch >= MAX_USABLE_EPOCH)
    )


def add_partitions(
    metadata: TransactionMetadata | None,
    producer: ProducerIdAndEpoch,
    partitions: Collection[TopicPartition],
    client_transaction_version: int,
    context: TransitionContext,
) -> TransactionMetadata | None:
    """Add partitions to the transaction, starting it if necessary.

    Args:
        metadata: The current state, or None if the transactional id is unknown.
        client_transaction_version: The transaction protocol version of the request (KIP-890).

    Returns:
        The new metadata, or None if the ongoing transaction already has all the partitions.

    Raises:
        ConcurrentTransactions: Another transition is pending.
        InvalidProducerIdMapping: The producer id does not match the transactional id.
        ProducerFenced: The producer epoch is not current.
    """
    if context.has_pending_transition:
        # Check this before the producer id. After an epoch overflow, EndTxn returns a new producer id that becomes
        # current only when the transaction completes. A producer that already uses it must get a retriable error.
        raise ConcurrentTransactions
    current = _validate_producer(metadata, producer)
    if current.state is TransactionState.ONGOING and current.partitions.issuperset(partitions):
        return None
    return prepare_add_partitions(
        current, partitions, now_ms=context.now_ms, client_transaction_version=client_transaction_version
    )


def verify_partitions(
    metadata: TransactionMetadata | None, producer: ProducerIdAndEpoch, partitions: Collection[TopicPartition]
) -> dict[TopicPartition, ErrorCode]:
    """Return NONE for each partition in the transaction and TRANSACTION_ABORTABLE for the others.

    Raises:
        ConcurrentTransactions: The transaction is being completed.
        InvalidProducerIdMapping: The producer id does not match the transactional id.
        ProducerFenced: The producer epoch is not current.
    """
    current = _validate_producer(metadata, producer)
    if current.state in PREPARED_STATES:
        raise ConcurrentTransactions
    return {tp: ErrorCode.NONE if tp in current.partitions else ErrorCode.TRANSACTION_ABORTABLE for tp in partitions}


def _validate_producer(metadata: TransactionMetadata | None, producer: ProducerIdAndEpoch) -> TransactionMetadata:
    if metadata is None or metadata.producer_id != producer.producer_id:
        raise InvalidProducerIdMapping
    if metadata.producer_epoch != producer.epoch:
        raise ProducerFenced
    return metadata


def end_transaction(
    metadata: TransactionMetadata | None,
    producer: ProducerIdAndEpoch,
    *,
    is_commit: bool,
    client_transaction_version: int,
    context: TransitionContext,
) -> TransactionMetadata | None:
    """Return the PrepareCommit or PrepareAbort metadata, or None for a retry of a completed request.

    Args:
        metadata: The current state, or None if the transactional id is unknown.
        client_transaction_version: From version 2 on, ending a transaction bumps the producer epoch (KIP-890).

    Raises:
        ConcurrentTransactions: Another transition is pending.
        InvalidProducerIdMapping: The producer id does not match the transactional id.
        InvalidTxnState: The transaction cannot be committed or aborted in its current state.
        ProducerFenced: The producer epoch is not current.
        ProducerIdNeeded: The epoch has reached the maximum.
    """
    if metadata is None:
        raise InvalidProducerIdMapping
    bumps_epoch = client_transaction_version >= TRANSACTION_VERSION_2
    validate = _validate_end_with_epoch_bump if bumps_epoch else _validate_end_without_epoch_bump
    is_retry = validate(metadata, producer, is_commit=is_commit, has_pending_transition=context.has_pending_transition)
    if is_retry:
        return None
    return prepare_abort_or_commit(
        metadata,
        is_commit=is_commit,
        client_transaction_version=client_transaction_version,
        now_ms=context.now_ms,
        new_producer_id=context.new_producer_id,
    )


def _validate_end_without_epoch_bump(
    metadata: TransactionMetadata, producer: ProducerIdAndEpoch, *, is_commit: bool, has_pending_transition: bool
) -> bool:
    """Validate EndTxn under transaction versions 0 and 1, and return whether the request is a retry."""
    _validate_producer(metadata, producer)
    if has_pending_transition:
        raise ConcurrentTransactions
    if metadata.state is TransactionState.ONGOING:
        return False
    if metadata.state is not _completed_state_for(is_commit):
        raise InvalidTxnState
    return True


def _validate_end_with_epoch_bump(
    metadata: TransactionMetadata, producer: ProducerIdAndEpoch, *, is_commit: bool, has_pending_transition: bool
) -> bool:
    """Validate EndTxn under transaction version 2, and return whether the request is a retry.

    Every EndTxn bumps the epoch, so a retry carries the previous epoch. A request that has the current epoch while no
    transaction is ongoing refers to an empty transaction, which can be aborted but not committed.
    """
    if has_pending_transition:
        raise ConcurrentTransactions
    is_retry_after_epoch_overflow = (
        metadata.previous_producer_id == producer.producer_id
        and producer.epoch == MAX_USABLE_EPOCH
        and metadata.producer_epoch == 0
    )
    is_retry = metadata.producer_epoch == producer.epoch + 1 or is_retry_after_epoch_overflow
    if metadata.producer_id != producer.producer_id and not is_retry_after_epoch_overflow:
        raise InvalidProducerIdMapping
    is_complete = metadata.state in (TransactionState.COMPLETE_COMMIT, TransactionState.COMPLETE_ABORT)
    if metadata.producer_epoch != producer.epoch and not (is_complete and is_retry):
        raise ProducerFenced
    if metadata.state is TransactionState.ONGOING:
        return False
    if not is_retry:
        if is_commit:
            raise InvalidTxnState
        return False
    if metadata.state is not _completed_state_for(is_commit):
        # A commit after an abort by the coordinator needs an error that Kafka Streams survives (KAFKA-20785).
        raise ProducerFenced if is_commit else InvalidTxnState
    return True


def _completed_state_for(is_commit: bool) -> TransactionState:
    return TransactionState.COMPLETE_COMMIT if is_commit else TransactionState.COMPLETE_ABORT


def abort_and_fence(metadata: TransactionMetadata, context: TransitionContext) -> TransactionMetadata:
    """Return the metadata that aborts an ongoing transaction and fences its producer.

    Raises:
        ProducerIdNeeded: The epoch has reached the maximum.
    """
    return prepare_fence_producer(
        metadata,
        transaction_version=context.transaction_version,
        now_ms=context.now_ms,
        new_producer_id=context.new_producer_id,
    )


def can_expire(transaction: TransactionMetadata, used_before_ms: int) -> bool:
    """Return whether a transactional id has no unfinished transaction and has not been used after the given time."""
    return transaction.state in IDLE_STATES and transaction.updated_ms <= used_before_ms
