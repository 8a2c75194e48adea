"""The state of each batch of a Produce request, from the lookup of its partition to its result."""

from __future__ import annotations

from odradek.broker.partition.errors import NotEnoughReplicas
from odradek.broker.partition.partition import Partition
from odradek.protocol.errors import ErrorCode
from odradek.protocol.fast.produce import ProduceBatch, ProduceCall
from odradek.protocol.messages.produce import PartitionProduceResponse
from odradek.storage.errors import StorageError
from odradek.storage.log.validator import ValidatedBatch
from odradek.storage.producers.verification import VerificationGuard


class Append:
    """A batch for a hosted partition to which the client may write.

    Attributes:
        batch: Receives the result.
        config: The topic config. It is read on the event loop, because validation may run in an executor.
        is_internal: Whether the topic is an internal one.
        needs_executor: Whether the batch must not be validated on the event loop.
        validation: The valid batch, the reason for rejecting it, or None if it has not been validated yet.
        guard: Proves that the partition belongs to the transaction that the batch starts.
    """

    __slots__ = ("batch", "config", "guard", "is_internal", "needs_executor", "partition", "records", "validation")

    def __init__(self, batch: ProduceBatch, partition: Partition, records: memoryview, is_internal: bool) -> None:
        self.batch = batch
        self.partition = partition
        self.records = records
        self.config = partition.log.config
        self.is_internal = self.needs_executor = is_internal
        self.validation: ValidatedBatch | StorageError | NotEnoughReplicas | None = None
        self.guard: VerificationGuard | None = None


def set_error(batch: ProduceBatch, code: ErrorCode, message: str | None) -> PartitionProduceResponse:
    """Fail a batch, and return its part of the response."""
    error = PartitionProduceResponse(index=batch.index, error_code=code, error_message=message, base_offset=-1)
    batch.error = error
    return error


def reject_request(call: ProduceCall, code: ErrorCode, message: str | None) -> None:
    """Fail every batch of a request."""
    error = PartitionProduceResponse(error_code=code, error_message=message, base_offset=-1)
    for batch in call.batches:
        batch.records, batch.error = None, error
