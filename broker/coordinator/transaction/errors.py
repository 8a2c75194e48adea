"""Transaction coordinator exceptions. All except ProducerIdNeeded correspond to a Kafka error code."""

from __future__ import annotations

from odradek.broker.coordinator.errors import CoordinatorError


class InvalidTransactionalRequest(CoordinatorError):
    """The transactional id is empty."""


class InvalidTransactionTimeout(CoordinatorError):
    """The transaction timeout is not positive, or longer than the broker allows."""


class InvalidProducerIdMapping(CoordinatorError):
    """The transactional id is unknown, or belongs to another producer id."""


class ProducerFenced(CoordinatorError):
    """A newer producer has this transactional id, or the coordinator aborted the transaction."""


class ConcurrentTransactions(CoordinatorError):
    """Another state transition is pending for this transactional id. The client should retry."""


class InvalidTxnState(CoordinatorError):
    """The requested commit or abort is not valid in the transaction's current state."""


class TransactionalIdNotFound(CoordinatorError):
    """The transactional id was never used or has expired."""


class ProducerIdNeeded(Exception):
    """Internal signal that the state transition must be retried with a newly allocated producer id."""
