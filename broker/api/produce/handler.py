"""Handler for Produce (key 0), versions 3 to 13. Versions 0 to 2 are advertised but rejected (see `Route`).

- v3 adds magic 2 batches and the transactional id, v5 the log start offset, v7 zstd and v8 record errors. v9 is
  flexible. v10 adds leader hints, v11 and v12 change the transaction protocol, and v13 adds topic ids.
- With acks=0 there is no response. An error closes the connection so that the producer refreshes its metadata.
- If an append triggers a flush (flush.messages, odradek.log.flush.on.append), the response waits for it.
- On a topic with delivery.mode=scheduled, a batch's timestamp is the time at which consumers may see it. A batch that
  violates delivery.max.delay.ms or delivery.schedule.monotonic is rejected with INVALID_TIMESTAMP.
- A transaction's first batch on a partition waits for verification by the transaction coordinator (KIP-890).
- Each partition succeeds or fails independently.

The fast path serves a request without message objects or a coroutine, provided that every batch can be appended without
waiting. All other requests take the general path, `ProduceApi.produce`. "Inline" means directly on the event loop
thread, without awaiting an executor or the disk.

See KafkaApis.handleProduceRequest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.validation import (
    ATTRIBUTES_LOW_BYTE_OFFSET,
    DecompressionBudget,
    MultipleProducersError,
    extract_transaction,
    get_transaction_supported_operation,
    is_transactional,
    map_verification_error,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import FALLBACK, FastPath, RequestContext, Route
from odradek.broker.partition.errors import UnknownTopicId
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.transactions import TransactionVerifier, VerificationResult
from odradek.broker.runtime.executors import Executors
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.fast.produce import (
    TOPIC_IDS_SINCE,
    FastProduceRequest,
    FastProduceTopic,
    decode_produce_request,
    encode_produce_response,
)
from odradek.protocol.messages.produce import (
    BatchIndexAndErrorMessage,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionProduceData,
    PartitionProduceResponse,
    ProduceRequest,
    ProduceResponse,
    TopicProduceData,
    TopicProduceResponse,
)
from odradek.protocol.records.batch import CODEC_MASK, TRANSACTIONAL_BIT
from odradek.protocol.records.compression import FastPathDecompressor
from odradek.storage.errors import InvalidRecord, RecordValidationError
from odradek.storage.log.append import AppendResult
from odradek.storage.log.validator import ValidatedBatch
from odradek.storage.types import TopicPartition

FIRST_VERSION_WITH_CURRENT_LEADER: Final = 10
VALID_ACKS: Final = (-1, 0, 1)
INTERNAL_TOPICS_CLIENT_ID: Final = "__admin_client"
"""The only client id that may write to internal topics, as in Kafka."""

ValidationOutcome = ValidatedBatch | Exception
"""A batch that is ready to append, or the validation error."""


_NOT_APPENDED: Final = AppendResult(-1, -1, -1, -1, is_duplicate=False)
_NO_VERIFICATIONS: Mapping[TopicPartition, VerificationResult] = {}


class _RequestError(NamedTuple):
    """An error that applies to every partition in the request."""

    code: ErrorCode
    message: str


_MULTIPLE_PRODUCERS_ERROR: Final = _RequestError(
    ErrorCode.INVALID_PRODUCER_ID_MAPPING, "All transactional batches of a request must come from one producer."
)
_MISSING_TRANSACTIONAL_ID_ERROR: Final = _RequestError(
    ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    "A request with transactional batches must specify a transactional id.",
)


class _ResponseAwaitingFlush(NamedTuple):
    """A partition response that cannot be sent until the log is flushed up to `end_offset`.

    The response is `partition_responses[position]`. It is replaced by an error response if the flush fails.
    """

    partition_responses: list[PartitionProduceResponse]
    position: int
    partition: Partition
    end_offset: int


class ProduceApi:
    """Handles Produce.

    Args:
        partitions: The partitions hosted by this broker.
        image: Returns the current metadata image.
        leader_hints: Supplies leader hints for error responses.
        executors: Runs the batch validations that are too expensive for the event loop.
        verifier: Asks the transaction coordinator whether a partition is part of a producer's transaction.
        internal_topics: Topics that ordinary clients may not write to.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        image: Callable[[], MetadataImage],
        leader_hints: LeaderHints,
        executors: Executors,
        verifier: TransactionVerifier,
        internal_topics: frozenset[str],
    ) -> None:
        self._partitions = partitions
        self._image = image
        self._leader_hints = leader_hints
        self._executors = executors
        self._verifier = verifier
        self._internal_topics = internal_topics
        self._decompressor = FastPathDecompressor()

    def routes(self) -> tuple[Route, ...]:
        """Return the routes for the APIs that this handler serves."""
        return (
            Route(
                ApiKey.PRODUCE,
                0,
                13,
                self.produce,
                FastPath(decode_produce_request, self.produce_fast_path),
                reject_below_version=3,
            ),
        )

    async def produce(self, request: ProduceRequest, context: RequestContext) -> ProduceResponse | None:
        """Append every batch of the request."""
        acks, version = request.acks, context.api_version
        request_error = self._validate_request(request)
        has_errors = records_copied = False
        topics: list[TopicProduceResponse] = []
        responses_awaiting_flush: list[_ResponseAwaitingFlush] = []
        decompression_budget = DecompressionBudget(self._decompressor)
        verifications = _NO_VERIFICATIONS
        if request.transactional_id is not None and request_error is None:
            try:
                transaction = extract_transaction(
                    request, version, self._find_partition, self._verifier.needs_verification
                )
            except MultipleProducersError:
                request_error = _MULTIPLE_PRODUCERS_ERROR
            else:
                if transaction is not None and transaction.unverified_partitions:
                    _copy_records(request)
                    records_copied = context.continues_after_disconnect = True
                    verifications = await self._verifier.verify(*transaction)
        for topic in request.topic_data:
            name: str | None = topic.name
            if version >= TOPIC_IDS_SINCE:
                topic_image = self._image().topics_by_id.get(topic.topic_id)
                name = topic_image.name if topic_image is not None else None
            partition_responses: list[PartitionProduceResponse] = []
            for data in topic.partition_data:
                partition = self._partitions.find((name, data.index)) if name is not None else None
                validation_outcome: ValidationOutcome | None = None
                if request_error is None and partition is not None:
                    can_validate_inline, decompressed = decompression_budget.try_decompress(data.records, partition)
                    if decompressed is not None:
                        assert isinstance(data.records, memoryview), "only in-memory records can be decompressed"
                        validation_outcome = _try_validate(
                            partition.plan_validation(data.records, version, decompressed)
                        )
                    if not can_validate_inline or not partition.durability.has_append_capacity:
                        if not records_copied:
                            _copy_records(request)
                            records_copied = context.continues_after_disconnect = True
                        if not can_validate_inline:
                            validation_outcome = await self._validate_in_executor(partition, data.records, version)
                        await partition.durability.wait_for_append_capacity()
                        # the partition may have been deleted during the await
                        partition = self._partitions.find(partition.tp)
                if request_error is not None:
                    partition_response = _build_error_response(data.index, *request_error)
                else:
                    partition_response = self._append(
                        name, partition, data, validation_outcome, verifications, acks, context
                    )
                if partition_response.error_code:
                    has_errors = True
                elif partition is not None and not partition.can_append_inline:
                    responses_awaiting_flush.append(
                        _ResponseAwaitingFlush(
                            partition_responses, len(partition_responses), partition, partition.log.log_end_offset
                        )
                    )
                partition_responses.append(partition_response)
            topics.append(
                TopicProduceResponse(name=topic.name, topic_id=topic.topic_id, partition_responses=partition_responses)
            )
        for pending_response in responses_awaiting_flush if acks else ():
            has_errors |= not await self._await_flush(pending_response, context)
        return self._build_response(topics, acks, has_errors, context)

    def produce_fast_path(self, request: FastProduceRequest, context: RequestContext) -> Any:
        """Serve a request synchronously, or return FALLBACK without appending anything.

        FALLBACK sends the request to the general path. It is returned if acks is invalid, or if a batch is
        transactional, is for an internal or unknown topic partition, or cannot be appended inline.
        """
        version, correlation_id, _, acks, topics = request
        appends = self._prepare_fast_path_appends(topics, version)
        if not appends or acks not in VALID_ACKS:
            return FALLBACK
        results: list[AppendResult] = []
        failures: dict[int, Exception] = {}
        for partition, records, decompressed in appends:
            validated_batch = None
            try:
                if decompressed is not None:
                    validated_batch = partition.plan_validation(records, version, decompressed)()
                result = partition.append(records, acks=acks, request_version=version, validated=validated_batch)
                results.append(result)
            except Exception as failure:
                self._partitions.topic_stats.record_produce_error(partition.tp[0], failure)
                failures[len(results)] = failure
                results.append(_NOT_APPENDED)
        if failures or context.request_quotas is not None:
            partition_responses = [
                self._build_exception_response(*partition.tp, failures[position], context)
                if position in failures
                else _build_success_response(partition.tp.partition, results[position])
                for position, (partition, _, _) in enumerate(appends)
            ]
            return self._build_response(_group_by_topic(topics, partition_responses), acks, bool(failures), context)
        return encode_produce_response(version, correlation_id, topics, results) if acks else None

    def _prepare_fast_path_appends(
        self, topics: list[FastProduceTopic], version: int
    ) -> list[tuple[Partition, memoryview, bytes | None]]:
        """Return (partition, batch, decompressed records) tuples, or [] if any batch needs the general path."""
        appends: list[tuple[Partition, memoryview, bytes | None]] = []
        decompression_budget: DecompressionBudget | None = None
        for name, topic_id, _, batches in topics:
            if version >= TOPIC_IDS_SINCE:
                topic = self._image().topics_by_id.get(topic_id)
                if topic is None:
                    return []
                name = topic.name
            if name in self._internal_topics:
                return []
            for partition_index, records in batches:
                partition = self._partitions.find((name, partition_index))
                attributes = records[ATTRIBUTES_LOW_BYTE_OFFSET]
                if partition is None or not partition.can_append_inline or attributes & TRANSACTIONAL_BIT:
                    return []
                decompressed = None
                if attributes & CODEC_MASK or partition.has_broker_side_compression:
                    decompression_budget = decompression_budget or DecompressionBudget(self._decompressor)
                    can_validate_inline, decompressed = decompression_budget.try_decompress(records, partition)
                    if not can_validate_inline:
                        return []
                appends.append((partition, records, decompressed))
        return appends

    def _build_response(
        self, topics: list[TopicProduceResponse], acks: int, has_errors: bool, context: RequestContext
    ) -> ProduceResponse | None:
        """Record quota usage and build the response.

        With acks=0, return None instead, and mark the connection for closing if any partition failed.
        """
        if context.request_quotas is not None:
            context.request_quotas.record_produce(expects_response=acks != 0)
        if acks == 0:
            context.should_close = has_errors
            return None
        response = ProduceResponse(responses=topics)
        if has_errors and context.api_version >= FIRST_VERSION_WITH_CURRENT_LEADER:
            leader_ids = {
                partition_response.current_leader.leader_id
                for topic_response in topics
                for partition_response in topic_response.partition_responses
                if partition_response.current_leader.leader_id >= 0
            }
            response.node_endpoints = self._leader_hints.build_node_endpoints(leader_ids, NodeEndpoint, context)
        return response

    def _validate_request(self, request: ProduceRequest) -> _RequestError | None:
        """Return the error that applies to the whole request, or None."""
        if request.acks not in VALID_ACKS:
            reason = f"acks must be -1 (all), 0 or 1, but it is {request.acks}."
            return _RequestError(ErrorCode.INVALID_REQUIRED_ACKS, reason)
        if request.transactional_id is None:
            for topic in request.topic_data:
                for data in topic.partition_data:
                    if is_transactional(data.records):
                        return _MISSING_TRANSACTIONAL_ID_ERROR
        return None

    async def _validate_in_executor(self, partition: Partition, records: Any, version: int) -> ValidationOutcome:
        """Decompress and validate a batch in the CPU executor. Return any exception instead of raising it."""
        try:
            return await self._executors.run_cpu(partition.plan_validation(records, version))
        except Exception as failure:
            return failure

    async def _await_flush(self, pending_response: _ResponseAwaitingFlush, context: RequestContext) -> bool:
        """Wait for the flush. If it fails, replace the partition response with the error and return False."""
        try:
            await pending_response.partition.durability.wait_until_durable(pending_response.end_offset)
        except Exception as failure:
            topic, partition_index = pending_response.partition.tp
            pending_response.partition_responses[pending_response.position] = self._build_exception_response(
                topic, partition_index, failure, context
            )
            return False
        return True

    def _append(
        self,
        topic: str | None,
        partition: Partition | None,
        data: PartitionProduceData,
        validation_outcome: ValidationOutcome | None,
        verifications: Mapping[TopicPartition, VerificationResult],
        acks: int,
        context: RequestContext,
    ) -> PartitionProduceResponse:
        partition_index = data.index
        try:
            if partition is None:
                partition = self._get_partition_or_raise(topic, partition_index)
            if topic in self._internal_topics and context.client_id != INTERNAL_TOPICS_CLIENT_ID:
                return _build_error_response(
                    partition_index, ErrorCode.INVALID_TOPIC_EXCEPTION, f"Clients are not allowed to write to {topic}."
                )
            records = data.records
            if not isinstance(records, memoryview):
                raise InvalidRecord("The request has no records for the partition")
            verification = verifications.get(partition.tp) if verifications else None
            if isinstance(verification, ErrorCode):
                return _build_error_response(
                    partition_index,
                    *map_verification_error(verification, get_transaction_supported_operation(context.api_version)),
                )
            if isinstance(validation_outcome, Exception):
                raise validation_outcome
            version = context.api_version
            if verification is None:
                result = partition.append(records, acks=acks, request_version=version, validated=validation_outcome)
            else:
                with partition.log.transactions.use_guard(verification):
                    result = partition.append(records, acks=acks, request_version=version, validated=validation_outcome)
        except Exception as failure:
            self._partitions.topic_stats.record_produce_error(topic, failure)
            return self._build_exception_response(topic, partition_index, failure, context)
        return _build_success_response(partition_index, result)

    def _find_partition(self, topic: TopicProduceData, partition_index: int, version: int) -> Partition | None:
        resolved_topic = self._image().topics_by_id.get(topic.topic_id) if version >= TOPIC_IDS_SINCE else topic
        return self._partitions.find((resolved_topic.name, partition_index)) if resolved_topic is not None else None

    def _get_partition_or_raise(self, topic: str | None, partition_index: int) -> Partition:
        if topic is None:
            raise UnknownTopicId
        return self._partitions.get(topic, partition_index)

    def _build_exception_response(
        self, topic: str | None, partition_index: int, failure: Exception, context: RequestContext
    ) -> PartitionProduceResponse:
        code = to_error_code(failure, context)
        partition_response = _build_error_response(partition_index, code, str(failure) or code.text)
        if isinstance(failure, RecordValidationError):
            partition_response.record_errors = [
                BatchIndexAndErrorMessage(batch_index=error.batch_index, batch_index_error_message=error.message)
                for error in failure.record_errors
            ]
        leader = self._leader_hints.get_current_leader(topic, partition_index, failure)
        if leader is not None:
            partition_response.current_leader = LeaderIdAndEpoch(leader_id=leader[0], leader_epoch=leader[1])
        return partition_response


def _try_validate(validate: Callable[[], ValidatedBatch]) -> ValidationOutcome:
    try:
        return validate()
    except Exception as failure:
        return failure


def _copy_records(request: ProduceRequest) -> None:
    """Copy all batches out of the receive buffer, which may be reused once the handler suspends."""
    for topic in request.topic_data:
        for data in topic.partition_data:
            if isinstance(data.records, memoryview):
                data.records = memoryview(bytearray(data.records))


def _group_by_topic(
    topics: list[FastProduceTopic], partition_responses: list[PartitionProduceResponse]
) -> list[TopicProduceResponse]:
    """Group a fast path request's partition responses by topic."""
    response_iter = iter(partition_responses)
    return [
        TopicProduceResponse(name=name, topic_id=topic_id, partition_responses=[next(response_iter) for _ in batches])
        for name, topic_id, _, batches in topics
    ]


def _build_success_response(partition_index: int, result: AppendResult) -> PartitionProduceResponse:
    return PartitionProduceResponse(
        index=partition_index,
        base_offset=result.base_offset,
        log_append_time_ms=result.log_append_time_ms,
        log_start_offset=result.log_start_offset,
    )


def _build_error_response(partition_index: int, code: ErrorCode, message: str) -> PartitionProduceResponse:
    return PartitionProduceResponse(
        index=partition_index,
        error_code=code,
        error_message=message,
        base_offset=-1,
        log_append_time_ms=-1,
        log_start_offset=-1,
    )
