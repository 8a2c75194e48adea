"""Validation of transactional requests and selection of the resulting state transition.

The request functions take the current metadata (None for an unknown transactional id) and return the metadata to write,
or None if the request succeeds without a write. A transition is pending while its record is being written, and from
PrepareCommit or PrepareAbort until the last marker is written. Concurrent requests must retry. Checks run in the same
order as in Kafka, because the order determines which error clients see.

Mirrors Kafka's TransactionCoordinator; see KIP-890 for EndTxn v5 and later.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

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


class TransitionContext(NamedTuple):
    """Coordinator-side inputs to a state transition."""

    now_ms: int
    transaction_version: int
    """The finalized transaction.version."""
    is_pending: bool = False
    new_producer_id: int | None = None


def init_producer_id(
    metadata: TransactionMetadata | None,
    expected: ProducerIdAndEpoch | None,
    timeout_ms: int,
    context: TransitionContext,
) -> TransactionMetadata:
    """Return the metadata for a new producer, or PrepareAbort if a transaction is still ongoing.

    Raises:
        ConcurrentTransactions: Another transition is pending.
        ProducerFenced: `expected` is outdated.
        ProducerIdNeeded: The transactional id is new or its epoch is exhausted.
    """
    if context.is_pending:
        raise ConcurrentTransactions
    if metadata is None:
        if context.new_producer_id is None:
            raise ProducerIdNeeded
        metadata = TransactionMetadata(context.new_producer_id, timeout_ms, context.now_ms)
    if expected is not None and not _is_valid_producer_id(metadata, expected):
        raise ProducerFenced
    if metadata.state is TransactionState.ONGOING:
        return fence(metadata, context)
    return prepare_increment_epoch(
        metadata,
        expected=expected,
        timeout_ms=timeout_ms,
        now_ms=context.now_ms,
        new_producer_id=context.new_producer_id,
    )


def _is_valid_producer_id(metadata: TransactionMetadata, expected: ProducerIdAndEpoch) -> bool:
    """Return whether a reinitializing producer's id is valid. Its epoch is checked later."""
    return (
        metadata.producer_epoch == NO_PRODUCER_EPOCH
        or expected.producer_id == metadata.producer_id
        or (expected.producer_id == metadata.previous_producer_id and expected.epoch >= MAX_USABLE_EPOCH)
    )


def add_partitions(
    metadata: TransactionMetadata | None,
    producer: ProducerIdAndEpoch,
    partitions: Collection[TopicPartition],
    client_version: int,
    context: TransitionContext,
) -> TransactionMetadata | None:
    """Add partitions to the transaction, starting it if necessary.

    Raises:
        ConcurrentTransactions: Another transition is pending.
        InvalidProducerIdMapping: The producer id does not match the transactional id.
        ProducerFenced: The producer epoch is not current.
    """
    if context.is_pending:
        # Check this first: the producer may already be using a producer id that the pending transition will install.
        raise ConcurrentTransactions
    current = _validate_producer(metadata, producer)
    if current.state is TransactionState.ONGOING and current.partitions.issuperset(partitions):
        return None
    return prepare_add_partitions(current, partitions, now_ms=context.now_ms, client_version=client_version)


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
    client_version: int,
    context: TransitionContext,
) -> TransactionMetadata | None:
    """Return the PrepareCommit or PrepareAbort metadata, or None for a retry of a completed request.

    Raises:
        ConcurrentTransactions: Another transition is pending.
        InvalidProducerIdMapping: The producer id does not match the transactional id.
        InvalidTxnState: The current state does not allow this result.
        ProducerFenced: The producer epoch is not current.
        ProducerIdNeeded: The epoch is exhausted.
    """
    if metadata is None:
        raise InvalidProducerIdMapping
    if client_version >= TRANSACTION_VERSION_2:
        is_retry = _validate_end_v2(metadata, producer, is_commit=is_commit, is_pending=context.is_pending)
    else:
        is_retry = _validate_end_v1(metadata, producer, is_commit=is_commit, is_pending=context.is_pending)
    if is_retry:
        return None
    return prepare_abort_or_commit(
        metadata,
        is_commit=is_commit,
        client_version=client_version,
        now_ms=context.now_ms,
        new_producer_id=context.new_producer_id,
    )


def _validate_end_v1(
    metadata: TransactionMetadata, producer: ProducerIdAndEpoch, *, is_commit: bool, is_pending: bool
) -> bool:
    """Validate EndTxn under transaction versions 0 and 1, and return whether the request is a retry."""
    _validate_producer(metadata, producer)
    if is_pending:
        raise ConcurrentTransactions
    if metadata.state is TransactionState.ONGOING:
        return False
    if metadata.state is not _complete_state(is_commit):
        raise InvalidTxnState
    return True


def _validate_end_v2(
    metadata: TransactionMetadata, producer: ProducerIdAndEpoch, *, is_commit: bool, is_pending: bool
) -> bool:
    """Validate EndTxn under transaction version 2, and return whether the request is a retry.

    Every EndTxn bumps the epoch, so a retry carries the previous epoch. A request that has the current epoch while no
    transaction is ongoing refers to an empty transaction, which can be aborted but not committed.
    """
    if is_pending:
        raise ConcurrentTransactions
    is_retry_on_overflow = (
        metadata.previous_producer_id == producer.producer_id
        and producer.epoch == MAX_USABLE_EPOCH
        and metadata.producer_epoch == 0
    )
    is_retry = metadata.producer_epoch == producer.epoch + 1 or is_retry_on_overflow
    if metadata.producer_id != producer.producer_id and not is_retry_on_overflow:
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
    if metadata.state is not _complete_state(is_commit):
        raise InvalidTxnState
    return True


def _complete_state(is_commit: bool) -> TransactionState:
    return TransactionState.COMPLETE_COMMIT if is_commit else TransactionState.COMPLETE_ABORT


def fence(metadata: TransactionMetadata, context: TransitionContext) -> TransactionMetadata:
    """Abort an ongoing transaction and fence its producer. May raise ProducerIdNeeded."""
    return prepare_fence_producer(
        metadata,
        transaction_version=context.transaction_version,
        now_ms=context.now_ms,
        new_producer_id=context.new_producer_id,
    )


def is_expired(transaction: TransactionMetadata, *, now_ms: int, expiration_ms: int) -> bool:
    """Return whether a transactional id has been idle long enough to expire."""
    return transaction.state in IDLE_STATES and transaction.updated_ms <= now_ms - expiration_ms
