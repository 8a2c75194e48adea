"""Transaction metadata and its state transitions, as pure functions.

Each `prepare_*` function returns the metadata to write for one transition. The prefix comes from Kafka and does not
refer to the PrepareCommit and PrepareAbort states. The `rules` module validates requests and selects the transition.

Producers use epochs up to 32766. At that value the epoch is "exhausted", and the next bump gives the producer a new
producer id with epoch 0. Epoch 32767 is reserved for the markers that fence the old producer id.

Mirrors Kafka's TransactionState and TransactionMetadata (KIP-98, KIP-360, KIP-890).
"""

from __future__ import annotations

from collections.abc import Collection
from enum import IntEnum
from typing import Final, NamedTuple

from odradek.broker.coordinator.transaction.errors import ProducerFenced, ProducerIdNeeded
from odradek.protocol.records.batch import NO_PRODUCER_EPOCH, NO_PRODUCER_ID
from odradek.storage.types import TopicPartition

NO_START_TIMESTAMP: Final = -1
NO_PARTITIONS: Final[frozenset[TopicPartition]] = frozenset()
"""Shared by all idle transactional ids, because each empty set takes 200 bytes."""

MAX_EPOCH: Final = 32_767
MAX_USABLE_EPOCH: Final = MAX_EPOCH - 1
"""The highest epoch that is given to a producer."""

TRANSACTION_VERSION_2: Final = 2
"""The first transaction.version that bumps the producer epoch after every transaction."""


class TransactionState(IntEnum):
    """State of a transactional id. The values are persisted in the transaction log."""

    EMPTY = 0
    ONGOING = 1
    PREPARE_COMMIT = 2
    PREPARE_ABORT = 3
    COMPLETE_COMMIT = 4
    COMPLETE_ABORT = 5
    DEAD = 6
    PREPARE_EPOCH_FENCE = 7

    @property
    def label(self) -> str:
        """The state name used by admin APIs and tools, such as "PrepareCommit"."""
        return self.name.title().replace("_", "")


STATES_BY_LABEL: Final = {state.label: state for state in TransactionState}

PREPARED_STATES: Final = frozenset({TransactionState.PREPARE_COMMIT, TransactionState.PREPARE_ABORT})
"""States in which the decision to commit or abort is stored and the markers are being written."""

IDLE_STATES: Final = frozenset(
    {TransactionState.EMPTY, TransactionState.COMPLETE_COMMIT, TransactionState.COMPLETE_ABORT}
)
"""States without a transaction in progress. A new one can start, or the transactional id can expire."""


class ProducerIdAndEpoch(NamedTuple):
    """A producer id and its epoch."""

    producer_id: int = NO_PRODUCER_ID
    epoch: int = NO_PRODUCER_EPOCH


class TransactionMetadata:
    """The state of one transactional id. It is never modified once a transition has returned it.

    Args:
        previous_producer_id: Producer id before the last transition. Used to recognize a retried request that has the
            old producer id after epoch exhaustion.
        next_producer_id: Producer id to switch to once the markers are written, if the epoch is exhausted.
        last_producer_epoch: Previous epoch, used to detect retries. Not persisted, so it is lost on restart.
        client_transaction_version: Transaction version (KIP-890) that the last transition used. From version 2, EndTxn
            bumps the epoch.
    """

    def __init__(
        self,
        producer_id: int,
        timeout_ms: int,
        updated_ms: int,
        producer_epoch: int = NO_PRODUCER_EPOCH,
        state: TransactionState = TransactionState.EMPTY,
        partitions: frozenset[TopicPartition] = NO_PARTITIONS,
        started_ms: int = NO_START_TIMESTAMP,
        previous_producer_id: int = NO_PRODUCER_ID,
        next_producer_id: int = NO_PRODUCER_ID,
        last_producer_epoch: int = NO_PRODUCER_EPOCH,
        client_transaction_version: int = 0,
    ) -> None:
        self.producer_id = producer_id
        self.timeout_ms = timeout_ms
        self.updated_ms = updated_ms
        self.producer_epoch = producer_epoch
        self.state = state
        self.partitions = partitions
        self.started_ms = started_ms
        self.previous_producer_id = previous_producer_id
        self.next_producer_id = next_producer_id
        self.last_producer_epoch = last_producer_epoch
        self.client_transaction_version = client_transaction_version

    def copy(self) -> TransactionMetadata:
        """Return a copy for a transition to modify."""
        return TransactionMetadata(
            producer_id=self.producer_id,
            timeout_ms=self.timeout_ms,
            updated_ms=self.updated_ms,
            producer_epoch=self.producer_epoch,
            state=self.state,
            partitions=self.partitions,
            started_ms=self.started_ms,
            previous_producer_id=self.previous_producer_id,
            next_producer_id=self.next_producer_id,
            last_producer_epoch=self.last_producer_epoch,
            client_transaction_version=self.client_transaction_version,
        )

    @property
    def is_epoch_exhausted(self) -> bool:
        """Whether the next epoch bump requires a new producer id."""
        return self.producer_epoch >= MAX_USABLE_EPOCH

    @property
    def producer(self) -> ProducerIdAndEpoch:
        """The current producer id and epoch."""
        return ProducerIdAndEpoch(self.producer_id, self.producer_epoch)

    def is_timed_out(self, now_ms: int) -> bool:
        """Return whether the transaction is ongoing and has exceeded its timeout."""
        return self.state is TransactionState.ONGOING and self.started_ms + self.timeout_ms < now_ms


def prepare_increment_epoch(
    current: TransactionMetadata,
    *,
    expected: ProducerIdAndEpoch | None,
    timeout_ms: int,
    now_ms: int,
    new_producer_id: int | None,
) -> TransactionMetadata:
    """Bump the epoch for InitProducerId, or switch to `new_producer_id` if the epoch is exhausted.

    `expected` is the id and epoch sent by a producer that is recovering from an error, or None.

    Raises:
        ProducerFenced: The expected epoch is neither the current nor the previous one.
        ProducerIdNeeded: The epoch is exhausted and `new_producer_id` is None.
    """
    producer_id, epoch = current.producer_id, current.producer_epoch
    last_epoch = NO_PRODUCER_EPOCH if expected is None else epoch
    if expected is not None and epoch not in (NO_PRODUCER_EPOCH, expected.epoch):
        if expected.epoch != current.last_producer_epoch:
            raise ProducerFenced
        # The producer is retrying because it missed the response to its epoch bump. Return the same epoch again.
        last_epoch = expected.epoch
    elif not current.is_epoch_exhausted:
        epoch += 1
    elif new_producer_id is None:
        raise ProducerIdNeeded
    else:
        producer_id, epoch = new_producer_id, 0
    return TransactionMetadata(
        producer_id=producer_id,
        timeout_ms=timeout_ms,
        updated_ms=now_ms,
        producer_epoch=epoch,
        previous_producer_id=current.producer_id,
        next_producer_id=current.next_producer_id,
        last_producer_epoch=last_epoch,
        client_transaction_version=current.client_transaction_version,
    )


def _transition_to(state: TransactionState, current: TransactionMetadata, now_ms: int) -> TransactionMetadata:
    """Return a copy in another state. Leaving an idle state starts a transaction."""
    updated = current.copy()
    updated.state = state
    updated.previous_producer_id = current.producer_id
    updated.updated_ms = now_ms
    if current.state in IDLE_STATES:
        updated.started_ms = now_ms
    return updated


def prepare_add_partitions(
    current: TransactionMetadata,
    added_partitions: Collection[TopicPartition],
    *,
    now_ms: int,
    client_transaction_version: int,
) -> TransactionMetadata:
    """Add partitions, starting a transaction if none is ongoing."""
    updated = _transition_to(TransactionState.ONGOING, current, now_ms)
    updated.partitions = current.partitions.union(added_partitions)
    updated.client_transaction_version = client_transaction_version
    return updated


def prepare_abort_or_commit(
    current: TransactionMetadata,
    *,
    is_commit: bool,
    client_transaction_version: int,
    now_ms: int,
    new_producer_id: int | None,
) -> TransactionMetadata:
    """Transition to PrepareCommit or PrepareAbort. Transaction version 2 also bumps the epoch.

    Raises:
        ProducerIdNeeded: The epoch is exhausted and `new_producer_id` is None.
    """
    state = TransactionState.PREPARE_COMMIT if is_commit else TransactionState.PREPARE_ABORT
    updated = _transition_to(state, current, now_ms)
    updated.client_transaction_version = client_transaction_version
    if client_transaction_version >= TRANSACTION_VERSION_2:
        next_producer_id = new_producer_id if current.is_epoch_exhausted else NO_PRODUCER_ID
        if next_producer_id is None:
            raise ProducerIdNeeded
        updated.next_producer_id = next_producer_id
        updated.producer_epoch = min(current.producer_epoch + 1, MAX_EPOCH)
        updated.last_producer_epoch = current.producer_epoch
    return updated


def prepare_fence_producer(
    current: TransactionMetadata, *, transaction_version: int, now_ms: int, new_producer_id: int | None
) -> TransactionMetadata:
    """Transition to PrepareAbort with a bumped epoch, which fences the producer.

    Raises:
        ProducerIdNeeded: The epoch is exhausted and `new_producer_id` is None.
    """
    if transaction_version < TRANSACTION_VERSION_2:
        current = current.copy()
        current.producer_epoch = min(current.producer_epoch + 1, MAX_EPOCH)
        current.last_producer_epoch = NO_PRODUCER_EPOCH
        transaction_version = 0
    return prepare_abort_or_commit(
        current,
        is_commit=False,
        client_transaction_version=transaction_version,
        now_ms=now_ms,
        new_producer_id=new_producer_id,
    )


def prepare_complete(current: TransactionMetadata, *, now_ms: int) -> TransactionMetadata:
    """Transition to CompleteCommit or CompleteAbort after all markers are written."""
    is_commit = current.state is TransactionState.PREPARE_COMMIT
    state = TransactionState.COMPLETE_COMMIT if is_commit else TransactionState.COMPLETE_ABORT
    updated = _transition_to(state, current, now_ms)
    updated.next_producer_id = NO_PRODUCER_ID
    updated.partitions = NO_PARTITIONS
    if current.client_transaction_version >= TRANSACTION_VERSION_2 and current.next_producer_id != NO_PRODUCER_ID:
        updated.producer_id, updated.producer_epoch = current.next_producer_id, 0
    return updated


def producer_after_completion(prepared: TransactionMetadata) -> ProducerIdAndEpoch:
    """Return the producer id and epoch that apply once a prepared transaction completes."""
    return prepare_complete(prepared, now_ms=prepared.updated_ms).producer


def retire_producer_ids(current: TransactionMetadata, min_producer_id: int) -> TransactionMetadata:
    """Exhaust the epoch of a producer id below the minimum, so that the next producer gets a new id."""
    if current.producer_id >= min_producer_id:
        return current
    retired = current.copy()
    retired.producer_epoch = max(current.producer_epoch, MAX_USABLE_EPOCH)
    if current.next_producer_id < min_producer_id:
        retired.next_producer_id = NO_PRODUCER_ID
    return retired
