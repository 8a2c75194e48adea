"""Handler for Produce (key 0), versions 3 to 13. Versions 0 to 2 are advertised but rejected (see `Route`).

- v3 adds magic 2 batches and the transactional id, v5 the log start offset, v7 zstd and v8 record errors. v9 is
  flexible. v10 adds leader hints, v11 and v12 change the transaction protocol, and v13 adds topic ids.
- With acks=0 there is no response. An error closes the connection so that the producer refreshes its metadata.
- The response waits in a `DelayedProduce` for any flush that the topic config requires and, with acks=all, for the high
  watermark. Meanwhile, the connection's later Produce requests are appended.
- On a topic with delivery.mode=scheduled, a batch's timestamp is the time at which consumers may see it. A batch that
  violates delivery.max.delay.ms or delivery.schedule.monotonic is rejected with INVALID_TIMESTAMP.
- A transaction's first batch on a partition waits for verification by the transaction coordinator (KIP-890).
- On a topic that validates schemas, a batch waits for the registry unless its schema ids are cached.
- In a cluster, `odradek.broker.api.clustered` wraps this handler.
- Each partition succeeds or fails independently, except that a transactional batch without WRITE on the transactional
  id fails the whole request.

Batches are appended in request order. A request yields to the event loop between them, because its size bounds neither
the time to decompress them nor the time to write them.

See KafkaApis.handleProduceRequest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.append import Append, ProduceBatch, ProduceCall, set_error
from odradek.broker.api.produce.delayed import DelayedProduce, expedite_writes, record_results, request_commits
from odradek.broker.api.produce.schema_validation import MAX_WAIT_S, SchemaIdVerifier, are_ids_cached, verify_ids
from odradek.broker.api.produce.transactions import authorize_transaction, verify_transaction
from odradek.broker.api.produce.validation import (
    RECOMPRESSION_SLOTS,
    ExecutorValidator,
    is_worth_cpu_pool,
    try_validate,
    validate_inline,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.topic_names import REMOTE_LOG_METADATA
from odradek.broker.network.route import TIME_SLICE_NS, RequestContext
from odradek.broker.partition.acknowledgement import DONE
from odradek.broker.partition.errors import (
    NotEnoughReplicas,
    NotLeader,
    PartitionError,
    UnknownPartition,
    UnknownTopicId,
)
from odradek.broker.partition.log_budget import SEGMENT_BYTES
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.purgatory import Purgatory
from odradek.broker.partition.transactions import TransactionVerifier
from odradek.broker.runtime.executors import Executors
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.state_budget import StateBudgetExceeded
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.runtime.waiting import MaybeAwaitable
from odradek.broker.security.acl import TOPIC_WRITE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.produce import (
    BatchIndexAndErrorMessage,
    LeaderIdAndEpoch,
    NodeEndpoint,
    ProduceRequest,
    ProduceResponse,
)
from odradek.storage.env.clock import Clock
from odradek.storage.errors import InvalidRecord, InvalidSchemaId, RecordValidationError, StorageError
from odradek.storage.log.validator import ValidatedBatch
from odradek.storage.segment.direct_io import MAX_COPIED_BYTES

INTERNAL_TOPICS_CLIENT_ID: Final = "__admin_client"
"""The only client id that may write to internal topics, as in Kafka."""

ProduceResult = ProduceResponse | DelayedProduce | None
"""The response, an operation that delivers it later, or None for a success with acks=0."""


class ProduceApi:
    """Handles Produce.

    Args:
        executors: Runs the batch validations that are too expensive for the event loop.
        verifier: Asks the transaction coordinator whether a partition is part of a producer's transaction.
        internal_topics: Topics that ordinary clients may not write to.
        on_rejected: Called with the context, a rejected batch, its records and the reason. Returns the error to report.
        recompression_slots: Limits the requests that hold batches which recompression has enlarged.
        schema_verifier: None if the broker has no schema registry.
    """

    def __init__(
        self,
        partitions: PartitionManager,
        image: Callable[[], MetadataImage],
        leader_hints: LeaderHints,
        executors: Executors,
        verifier: TransactionVerifier,
        internal_topics: frozenset[str],
        clock: Clock,
        on_rejected: Callable[[RequestContext, ProduceBatch, memoryview | None, Exception], Exception] | None = None,
        recompression_slots: FairSemaphore | None = None,
        schema_verifier: SchemaIdVerifier | None = None,
    ) -> None:
        self._partitions = partitions
        self._budget = partitions.budget
        self._state_limit: ResourceLimit = partitions.budget.limit
        self._image = image
        self._leader_hints = leader_hints
        self._executors = executors
        self._verifier = verifier
        self._internal_topics = internal_topics
        self._clock = clock
        self._purgatory = Purgatory(asyncio.get_running_loop())
        self._on_rejected = on_rejected
        self._recompression_slots = recompression_slots or FairSemaphore(RECOMPRESSION_SLOTS)
        self._schema_verifier = schema_verifier

    def produce(self, message: ProduceRequest, context: RequestContext) -> MaybeAwaitable[ProduceResult]:
        """Append every batch of the request."""
        context.continues_after_disconnect = True
        call = ProduceCall(message, context)
        if authorize_transaction(call):
            self._resolve_partitions(call)
        verification = verify_transaction(self._verifier, call)
        if verification is None:
            self._append_batches(call, is_first_ready=False)
        if call.done_count == len(call.appends):
            return self._respond(call)
        if not context.owns_frame:  # other connections will overwrite the shared receive buffer
            context.owns_frame = True
            for append in call.appends[call.done_count :]:
                append.records = memoryview(bytearray(append.records))
        return self._wait_and_append(call, verification)

    def _resolve_partitions(self, call: ProduceCall) -> None:
        """Add the batches that may be appended to `call.appends`, and record an error for each of the others."""
        context, topics_by_id = call.context, self._image().topics_by_id
        checked_topic: str | None = None
        is_topic_allowed = False
        for batch in call.batches:
            records, batch.records = batch.records, None  # a delayed response must not keep the frame alive
            if batch.topic_id is not None:
                topic = topics_by_id.get(batch.topic_id)
                if topic is None:
                    self._reject(call, batch, records, UnknownTopicId())
                    continue
                batch.topic_name = topic.name
            name = batch.topic_name
            if name is not checked_topic:
                checked_topic, is_topic_allowed = name, context.is_authorized(TOPIC_WRITE, name)
            partition, is_internal = self._partitions.find((name, batch.index)), name in self._internal_topics
            if not is_topic_allowed:
                set_error(batch, ErrorCode.TOPIC_AUTHORIZATION_FAILED, None)
            elif partition is None:
                self._reject(call, batch, records, self._partitions.explain_absence(name, batch.index))
            elif not -1 <= call.acks <= 1:
                message = f"acks must be -1 (all), 0 or 1, but it is {call.acks}."
                set_error(batch, ErrorCode.INVALID_REQUIRED_ACKS, message)
            elif is_internal and (context.client_id != INTERNAL_TOPICS_CLIENT_ID or name == REMOTE_LOG_METADATA):
                set_error(batch, ErrorCode.INVALID_TOPIC_EXCEPTION, f"Clients are not allowed to write to {name}.")
            elif records is None:
                self._reject(call, batch, None, InvalidRecord("The request has no records for the partition"))
            else:
                call.appends.append(Append(batch, partition, records, is_internal))

    def _append_batches(self, call: ProduceCall, *, is_first_ready: bool) -> None:
        """Validate and append batches until none is left, one has to wait, or the connection's time slice has ended."""
        appends, context = call.appends, call.context
        for index in range(call.done_count, len(appends)):
            if appends[index].validation is None:
                validate_inline(appends, index, context, self._clock)
            if not (is_first_ready or self._is_ready(appends[index], context)):
                break
            self._append(call, appends[index])
            call.done_count += 1
            is_first_ready = False
            if call.done_count < len(appends) and self._clock.monotonic_ns() >= context.time_slice_end_ns:
                break

    def _is_ready(self, append: Append, context: RequestContext) -> bool:
        """Return whether a batch needs none of the waits in `_wait_and_append`."""
        validation = append.validation
        if not isinstance(validation, ValidatedBatch):
            return validation is not None
        ids = validation.unverified_ids
        if ids is not None and not are_ids_cached(self._schema_verifier, append.batch.topic_name, ids, context):
            return False
        return append.partition.admission.has_append_capacity and not _is_written_in_place(append)

    async def _wait_and_append(self, call: ProduceCall, verification: Awaitable[None] | None) -> ProduceResult:
        """Finish a request that has to wait. This is the only place where the handler suspends."""
        context, size_bytes = call.context, sum([len(append.records) for append in call.appends])
        validator = ExecutorValidator(self._executors, self._recompression_slots, self._clock, context)
        registry_deadline_s = 0.0
        try:
            if verification is not None:
                await verification
            while call.done_count < len(call.appends):
                if call.done_count > 0:  # other connections get a turn between time slices
                    await asyncio.sleep(0)
                append = call.appends[call.done_count]
                # 1. Validation.
                if append.validation is None and not is_worth_cpu_pool(append):
                    try_validate(append, context.api_version, self._clock.now_ms(), inline=True)
                if append.validation is None:
                    await validator.validate(call.appends, call.done_count)
                # 2. The schema registry.
                if isinstance(append.validation, ValidatedBatch) and (ids := append.validation.unverified_ids):
                    topic = append.batch.topic_name
                    if not are_ids_cached(self._schema_verifier, topic, ids, context):
                        registry_deadline_s = registry_deadline_s or loop_time_s() + MAX_WAIT_S
                        if error := await verify_ids(self._schema_verifier, topic, ids, context, registry_deadline_s):
                            self._invalidate(append, error, context)
                # 3. Backpressure. It is last, because an admitted batch must be appended without suspending.
                admission = append.partition.admission
                if isinstance(append.validation, ValidatedBatch) and not admission.has_append_capacity:
                    try:
                        await admission.wait_to_produce(size_bytes)
                    except StorageError as failure:
                        self._invalidate(append, failure.with_traceback(None), context)
                is_written_in_place = _is_written_in_place(append)
                context.time_slice_end_ns = self._clock.monotonic_ns() + TIME_SLICE_NS
                self._append_batches(call, is_first_ready=True)
                # 4. The request keeps its memory and its slot for as long as the log uses its buffer.
                if is_written_in_place and append.partition.log.direct_writes.has_unwritten:
                    with suppress(StorageError):  # the delayed response reports the failure
                        await admission.wait_to_produce(0)
        finally:
            validator.close()
        return self._respond(call)

    def _append(self, call: ProduceCall, append: Append) -> None:
        """Append or reject a batch that has been validated, and record the result."""
        batch, partition, context, acks = append.batch, append.partition, call.context, call.acks
        validation, append.validation = append.validation, None
        assert validation is not None
        log, limit = partition.log, self._state_limit
        active_segment = log.active_segment
        try:
            # The partition may have been deleted or gone offline while the handler was suspended.
            if partition.failure is not None and self._partitions.get(batch.topic_name, batch.index) is not partition:
                if not partition.is_deleted:  # it was released and has been opened again
                    raise NotLeader(partition.leader_id, partition.leader_epoch)
                raise UnknownPartition(f"Topic {batch.topic_name} was deleted.")
            partition.ensure_leader()
            if not isinstance(validation, ValidatedBatch):
                self._reject(call, batch, append.records, validation)
                return
            if log.producer_state.is_new(validation.header.producer_id) or limit.used + SEGMENT_BYTES > limit.maximum:
                self._budget.admit_batch(log, validation.header, context.principal, context.client_id)
            if append.guard is None:
                result = partition.append(append.records, acks=acks, validated=validation, is_urgent=False)
            else:
                with log.transactions.use_guard(append.guard):
                    result = partition.append(append.records, acks=acks, validated=validation, is_urgent=False)
        except (PartitionError, StorageError, StateBudgetExceeded) as failure:
            self._reject(call, batch, append.records, failure)
            return
        finally:
            if log.active_segment is not active_segment:  # a rejected batch can roll the log too
                self._budget.on_rolled(log, context.principal)
        batch.result.base_offset = result.base_offset
        batch.result.log_append_time_ms = result.log_append_time_ms
        batch.result.log_start_offset = result.log_start_offset
        append.end_offset = result.last_offset + 1
        if partition.check_replicas(append.end_offset, acks) != DONE:
            call.unacknowledged.append(append)

    def _respond(self, call: ProduceCall) -> ProduceResult:
        context = call.context
        request_commits(call)
        if context.request_quotas is not None:
            context.request_quotas.record_produce(expects_response=call.acks != 0)
        if call.acks == 0:
            context.should_close = any(batch.result.error_code for batch in call.batches)
            return call.response if context.should_close else None  # the dispatcher only counts its errors
        if call.unacknowledged:
            expedite_writes(call)
            if (partition := record_results(call, self._set_exception)) is not None:
                return DelayedProduce(self._purgatory, call, partition, self._set_exception)
        return call.response

    def _invalidate(self, append: Append, failure: StorageError | NotEnoughReplicas, context: RequestContext) -> None:
        """Make `_append` reject a valid batch. If the producer will retry it, later batches cannot overtake it."""
        validated, partition = append.validation, append.partition
        assert isinstance(validated, ValidatedBatch)
        append.validation = failure
        if not isinstance(failure, InvalidSchemaId) and partition.failure is None:
            self._budget.on_append_failed(partition.log, validated.header, context.principal, context.client_id)

    def _reject(self, call: ProduceCall, batch: ProduceBatch, records: memoryview | None, failure: Exception) -> None:
        if self._on_rejected is not None:
            failure = self._on_rejected(call.context, batch, records, failure)
        self._partitions.topic_stats.record_produce_error(batch.topic_name or None, failure)
        self._set_exception(call, batch, failure)

    def _set_exception(self, call: ProduceCall, batch: ProduceBatch, failure: Exception) -> None:
        context = call.context
        code = to_error_code(failure, context)
        set_error(batch, code, str(failure) or code.text)
        if isinstance(failure, RecordValidationError):
            batch.result.record_errors = [
                BatchIndexAndErrorMessage(batch_index=record.batch_index, batch_index_error_message=record.message)
                for record in failure.record_errors
            ]
        leader = self._leader_hints.get_current_leader(batch.topic_name, batch.index, failure)
        if leader is not None:
            batch.result.current_leader = LeaderIdAndEpoch(leader_id=leader[0], leader_epoch=leader[1])
            known_ids = {endpoint.node_id for endpoint in call.response.node_endpoints}
            if leader[0] not in known_ids:
                known_ids.add(leader[0])
                call.response.node_endpoints = self._leader_hints.build_node_endpoints(known_ids, NodeEndpoint, context)


def _is_written_in_place(append: Append) -> bool:
    """Return whether a valid batch is so large that an executor writes it from the request's own buffer."""
    validated = append.validation
    return isinstance(validated, ValidatedBatch) and len(validated.buffer or append.records) > MAX_COPIED_BYTES
