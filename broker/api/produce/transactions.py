"""Transactional Produce requests: behaviour by API version, and verification errors.

See KIP-890 and Kafka's ReplicaManager.handleProduceAppend.
"""

from __future__ import annotations

from odradek.broker.partition.transactions import TransactionSupportedOperation
from odradek.broker.runtime.state_budget import STATE_BUDGET_KEY
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import ATTRIBUTES_LOW_BYTE_OFFSET, HEADER_SIZE, TRANSACTIONAL_BIT

FIRST_VERSION_WITH_ABORTABLE_ERROR = 11
FIRST_VERSION_WITH_IMPLICIT_ADD_PARTITION = 12


_RETRIABLE_COORDINATOR_ERRORS = frozenset(
    {
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.NETWORK_EXCEPTION,
    }
)


def get_transaction_supported_operation(version: int) -> TransactionSupportedOperation:
    """Return the transaction protocol behaviour that a Produce version supports."""
    return TransactionSupportedOperation.for_version(
        version,
        abortable_error_since=FIRST_VERSION_WITH_ABORTABLE_ERROR,
        add_partition_since=FIRST_VERSION_WITH_IMPLICIT_ADD_PARTITION,
    )


def is_transactional(records: memoryview) -> bool:
    """Return whether a batch has a complete header with the transactional flag."""
    return len(records) >= HEADER_SIZE and bool(records[ATTRIBUTES_LOW_BYTE_OFFSET] & TRANSACTIONAL_BIT)


def map_verification_error(
    code: ErrorCode, supported_operation: TransactionSupportedOperation
) -> tuple[ErrorCode, str]:
    """Return the error code and message for a partition that failed transaction verification.

    Transient coordinator errors become NOT_ENOUGH_REPLICAS, which all clients retry without refreshing metadata.
    """
    if code in _RETRIABLE_COORDINATOR_ERRORS or (
        code is ErrorCode.CONCURRENT_TRANSACTIONS
        and supported_operation is not TransactionSupportedOperation.ADD_PARTITION
    ):
        reason = f"Unable to verify the partition has been added to the transaction. Underlying error: {code.name}"
        return ErrorCode.NOT_ENOUGH_REPLICAS, reason
    if code is ErrorCode.INVALID_TXN_STATE:
        return code, "Partition was not added to the transaction"
    if code is ErrorCode.POLICY_VIOLATION:
        return code, f"The producer would exceed the broker's memory budget {STATE_BUDGET_KEY}"
    return code, code.text
