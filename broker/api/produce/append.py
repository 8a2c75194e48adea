"""The state of each batch of a Produce request, from the lookup of its partition to its result."""

from __future__ import annotations

from typing import Any, Final

from odradek._compiled import mypyc_attr
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.errors import NotEnoughReplicas
from odradek.broker.partition.partition import Partition
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.produce import (
    BatchIndexAndErrorMessage,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceResponse,
)
from odradek.storage.errors import StorageError
from odradek.storage.log.validator import ValidatedBatch
from odradek.storage.producers.verification import VerificationGuard

FIRST_VERSION_WITH_TOPIC_IDS: Final = 13

# All results share these defaults, so they must be replaced instead of modified.
_NO_RECORD_ERRORS: Final[list[BatchIndexAndErrorMessage]] = []
_NO_ENDPOINTS: Final[list[NodeEndpoint]] = []
_NO_LEADER: Final = LeaderIdAndEpoch()


@mypyc_attr(acyclic=True)
class ProduceBatch:
    """The records for one partition, and its part of the response.

    Attributes:
        topic_name: The topic's name, or "" until its id has been resolved.
        topic_id: The topic's id, or None before v13.
        records: A view of the request frame, or None if the field is null or has been processed.
    """

    __slots__ = ("index", "records", "result", "topic_id", "topic_name")

    def __init__(self, topic_name: str, topic_id: bytes | None, index: int, records: Any) -> None:
        self.topic_name = topic_name
        self.topic_id = topic_id
        self.index = index
        self.records: memoryview | None = records
        self.result = PartitionProduceResponse(
            index=index, base_offset=-1, record_errors=_NO_RECORD_ERRORS, current_leader=_NO_LEADER
        )


class Append:
    """A batch for a hosted partition to which the client may write.

    Attributes:
        batch: Receives the result.
        config: The topic config. It is read on the event loop, because validation may run in an executor.
        is_internal: Whether the topic is an internal one.
        needs_executor: Whether the batch must not be validated on the event loop.
        validation: The valid batch, the reason for rejecting it, or None if it has not been validated yet.
        guard: Proves that the partition belongs to the transaction that the batch starts.
        end_offset: The offset after the batch, once it has been appended.
    """

    def __init__(self, batch: ProduceBatch, partition: Partition, records: memoryview, is_internal: bool) -> None:
        self.batch = batch
        self.partition = partition
        self.records = records
        self.config = partition.log.config
        self.is_internal = self.needs_executor = is_internal
        self.validation: ValidatedBatch | StorageError | NotEnoughReplicas | None = None
        self.guard: VerificationGuard | None = None
        self.end_offset = 0


class ProduceCall:
    """A Produce request that is being handled.

    Attributes:
        batches: All batches, in request order. `response` contains their results.
        appends: The batches that may be appended. The first `done_count` have been appended or rejected.
        unacknowledged: The appended batches whose responses had to wait. The first `resolved_count` have results now.
    """

    def __init__(self, request: ProduceRequest, context: RequestContext) -> None:
        self.context = context
        self.transactional_id = request.transactional_id
        self.acks = request.acks
        self.timeout_ms = request.timeout_ms
        self.batches: list[ProduceBatch] = []
        self.appends: list[Append] = []
        self.done_count = 0
        self.unacknowledged: list[Append] = []
        self.resolved_count = 0
        topics = []
        for topic in request.topic_data:
            topic_id = topic.topic_id if context.api_version >= FIRST_VERSION_WITH_TOPIC_IDS else None
            results = []
            for data in topic.partition_data:
                batch = ProduceBatch(topic.name, topic_id, data.index, data.records)
                self.batches.append(batch)
                results.append(batch.result)
            topics.append(TopicProduceResponse(name=topic.name, topic_id=topic.topic_id, partition_responses=results))
        request.topic_data.clear()  # only the batches may keep the frame alive
        self.response = ProduceResponse(responses=topics, node_endpoints=_NO_ENDPOINTS)


def copy_records(request: ProduceRequest, context: RequestContext) -> None:
    """Copy a request's records out of the shared receive buffer, so that they stay valid while the request waits."""
    if not context.owns_frame:
        context.owns_frame = True
        for topic in request.topic_data:
            for data in topic.partition_data:
                if isinstance(data.records, memoryview):
                    data.records = memoryview(bytearray(data.records))


def set_error(batch: ProduceBatch, code: ErrorCode, message: str | None) -> None:
    """Record an error in a batch's part of the response."""
    result = batch.result
    result.error_code, result.error_message = code, message
    result.base_offset = result.log_append_time_ms = result.log_start_offset = -1  # it may fail after its append


def reject_request(call: ProduceCall, code: ErrorCode, message: str | None) -> None:
    """Fail every batch of a request."""
    for batch in call.batches:
        batch.records = None
        set_error(batch, code, message)
