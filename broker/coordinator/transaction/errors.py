"""Transaction coordinator exceptions."""

from __future__ import annotations

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.protocol.errors import ErrorCode


class InvalidTransactionalRequest(CoordinatorError, code=ErrorCode.INVALID_REQUEST):
    """The transactional id is empty."""


class InvalidTransactionTimeout(CoordinatorError, code=ErrorCode.INVALID_TRANSACTION_TIMEOUT):
    """The transaction timeout is not positive, or longer than the broker allows."""


class InvalidProducerIdMapping(CoordinatorError, code=ErrorCode.INVALID_PRODUCER_ID_MAPPING):
    """The transactional id is unknown, or belongs to another producer id."""


class ProducerFenced(CoordinatorError, code=ErrorCode.PRODUCER_FENCED):
    """A newer producer has this transactional id, or the coordinator aborted the transaction."""


class ConcurrentTransactions(CoordinatorError, code=ErrorCode.CONCURRENT_TRANSACTIONS):
    """Another state transition is pending for this transactional id. The client should retry."""


class InvalidTxnState(CoordinatorError, code=ErrorCode.INVALID_TXN_STATE):
    """The requested commit or abort is not valid in the transaction's current state."""


class TransactionalIdNotFound(CoordinatorError, code=ErrorCode.TRANSACTIONAL_ID_NOT_FOUND):
    """The transactional id was never used or has expired."""


class ProducerIdNeeded(Exception):
    """Internal signal that the state transition must be retried with a newly allocated producer id."""
