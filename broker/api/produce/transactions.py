"""Transactional Produce requests: authorization, and verification by the transaction coordinator.

See KIP-890 and Kafka's ReplicaManager.handleProduceAppend.
"""

from __future__ import annotations

from collections.abc import Awaitable
from functools import partial

from odradek.broker.api.produce.append import ProduceCall, reject_request, set_error
from odradek.broker.partition.admission import wait_for_disk
from odradek.broker.partition.transactions import (
    TransactionalProducer,
    TransactionSupportedOperation,
    TransactionVerifier,
    VerificationResults,
)
from odradek.broker.runtime.state_budget import STATE_BUDGET_KEY
from odradek.broker.runtime.waiting import catch, then
from odradek.broker.security.acl import TRANSACTIONAL_ID_WRITE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import (
    ATTRIBUTES_LOW_BYTE_OFFSET,
    HEADER,
    HEADER_SIZE,
    MAGIC_V2,
    TRANSACTIONAL_BIT,
    header_from_fields,
)
from odradek.storage.errors import StorageError
from odradek.storage.types import TopicPartition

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


def authorize_transaction(call: ProduceCall) -> bool:
    """Reject the request and return False if it has a transactional batch without WRITE on a transactional id."""
    for batch in call.batches:
        if batch.records is not None and _is_transactional(batch.records):
            message = None
            if call.transactional_id is None:
                message = "A request with transactional batches must specify a transactional id."
            elif call.context.is_authorized(TRANSACTIONAL_ID_WRITE, call.transactional_id):
                return True
            reject_request(call, ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message)
            return False
    return True


def verify_transaction(verifier: TransactionVerifier, call: ProduceCall) -> Awaitable[None] | None:
    """Verify the partitions that are new to the request's transaction, and remove the rejected appends."""
    appends, context = call.appends, call.context
    if call.transactional_id is None or not appends:
        return None
    producers: set[tuple[int, int]] = set()
    first_sequences: dict[TopicPartition, int] = {}
    operation = get_transaction_supported_operation(context.api_version)
    awaits_markers = verifier.awaits_markers(call.transactional_id, operation)
    for append in appends:
        header = header_from_fields(HEADER.unpack_from(append.records)) if _is_transactional(append.records) else None
        if header is not None and header.magic == MAGIC_V2 and header.producer_id >= 0:
            producers.add((header.producer_id, header.producer_epoch))
            state = append.partition.log.producer_state
            if awaits_markers or not state.has_ongoing_transaction(header.producer_id, header.producer_epoch):
                first_sequences.setdefault(append.partition.tp, header.base_sequence)
    if len(producers) > 1:
        message = "All transactional batches of a request must come from one producer."
        reject_request(call, ErrorCode.INVALID_PRODUCER_ID_MAPPING, message)
        appends.clear()
    if not appends or not first_sequences:
        return None
    producer = TransactionalProducer(
        call.transactional_id, *producers.pop(), operation, context.principal, context.client_id
    )
    results = verifier.verify(producer, first_sequences)
    if not isinstance(results, dict) and (disk := verifier.find_isolated_disk(call.transactional_id)) is not None:
        wait = partial(wait_for_disk, disk, sum([len(append.records) for append in appends]), results)
        unavailable: VerificationResults = dict.fromkeys(first_sequences, ErrorCode.COORDINATOR_NOT_AVAILABLE)
        results = catch(StorageError, wait, lambda _: unavailable)
    return then(results, partial(_apply_results, call, operation))


def _apply_results(call: ProduceCall, operation: TransactionSupportedOperation, results: VerificationResults) -> None:
    unverified, call.appends = call.appends, []
    for append in unverified:
        result = results.get(append.partition.tp)
        if isinstance(result, ErrorCode):
            set_error(append.batch, *_map_error(result, operation))
        else:
            append.guard = result
            call.appends.append(append)


def _is_transactional(records: memoryview) -> bool:
    return len(records) >= HEADER_SIZE and bool(records[ATTRIBUTES_LOW_BYTE_OFFSET] & TRANSACTIONAL_BIT)


def _map_error(code: ErrorCode, supported_operation: TransactionSupportedOperation) -> tuple[ErrorCode, str]:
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
