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

Batches are appended in request order, and a large request yields to the event loop between batches. They are validated
on the event loop until one is too expensive for that, or until the time slice ends before a large compressed batch.
That batch and the rest are validated in one executor call. A batch that expands too much for the CPU pool moves on to
the serial executor.

A compressed batch can grow a thousandfold when it is converted to the topic's codec, and request memory does not cover
the result. A request whose batches grow that way in an executor therefore holds a slot until all are appended. Most
conversions between codecs do not grow a batch. They take no slot, so they can use all cores, and they do not delay
other requests while they wait for a disk.

A very large batch is written in an executor from its own buffer. The request waits for that write, so that it keeps
its request memory and its slot for as long as the buffer is in use.

See KafkaApis.handleProduceRequest.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from odradek.broker.api.errors import to_error_code
from odradek.broker.api.leader_hints import LeaderHints
from odradek.broker.api.produce.delayed import DelayedProduce, PendingAppends, expedite_writes
from odradek.broker.api.produce.internal_topics import check_coordinator_records
from odradek.broker.api.produce.schema_validation import MAX_WAIT_S, SchemaIdVerifier, are_ids_cached, verify_ids
from odradek.broker.api.produce.transactions import (
    get_transaction_supported_operation,
    is_transactional,
    map_verification_error,
)
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS, REMOTE_LOG_METADATA
from odradek.broker.network.route import TIME_SLICE_NS, RequestContext
from odradek.broker.network.run_queue import get_run_queue
from odradek.broker.partition.durability import wait_for_disk
from odradek.broker.partition.errors import (
    NotEnoughReplicas,
    NotLeader,
    PartitionError,
    UnknownPartition,
    UnknownTopicId,
)
from odradek.broker.partition.log_budget import SEGMENT_BYTES
from odradek.broker.partition.manager import PartitionManager
from odradek.broker.partition.partition import Partition
from odradek.broker.partition.purgatory import Purgatory
from odradek.broker.partition.transactions import TransactionalProducer, TransactionVerifier
from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.state_budget import StateBudgetExceeded
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.security.acl import TOPIC_WRITE, TRANSACTIONAL_ID_WRITE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.fast.produce import (
    ProduceBatch,
    ProduceCall,
)
from odradek.protocol.messages.produce import (
    BatchIndexAndErrorMessage,
    LeaderIdAndEpoch,
    NodeEndpoint,
    PartitionProduceResponse,
)
from odradek.protocol.records.batch import ATTRIBUTES_LOW_BYTE_OFFSET, CODEC_MASK, HEADER, MAGIC_V2, header_from_fields
from odradek.protocol.records.errors import PoolLimitExceeded
from odradek.protocol.records.scan import SchemaIds
from odradek.storage.env.clock import Clock
from odradek.storage.errors import (
    InvalidRecord,
    RecordValidationError,
    StorageError,
)
from odradek.storage.log.validator import InlineLimitExceeded, ValidatedBatch, get_target_codec, validate
from odradek.storage.producers.verification import VerificationGuard
from odradek.storage.segment.direct_io import MAX_COPIED_BYTES
from odradek.storage.types import TopicPartition

INTERNAL_TOPICS_CLIENT_ID: Final = "__admin_client"
"""The only client id that may write to internal topics, as in Kafka."""

MAX_EXECUTOR_CALL_NS: Final = 250_000_000
MAX_RECOMPRESSED_BYTES: Final = 32 * 1024 * 1024
"""An executor call ends early at either limit, so that one request can neither occupy a thread nor exhaust memory."""
RECOMPRESSION_SLOTS: Final = 3
MAX_GROWTH_WITHOUT_SLOT: Final = 2
MIN_CPU_POOL_BYTES: Final = 16 * 1024
"""Smaller compressed batches are decompressed faster than two threads can exchange the GIL."""

BATCHES_PER_STEP: Final = 512
"""A request with more batches yields to the event loop while its partitions are resolved and verified."""

ProduceResult = ProduceCall | DelayedProduce | None
"""The request with its results, an operation that delivers it later, or None for a success with acks=0."""


class _Append:
    """A batch on its way into a partition's log.

    `config` is read on the event loop, because validation may run in an executor. `validation` is its result.
    """

    __slots__ = ("batch", "config", "guard", "is_for_coordinator", "partition", "records", "validation")

    def __init__(self, batch: ProduceBatch, partition: Partition, records: memoryview) -> None:
        self.batch = batch
        self.partition = partition
        self.records = records
        self.is_for_coordinator = False
        self.config = partition.log.config
        self.guard: VerificationGuard | None = None
        self.validation: ValidatedBatch | StorageError | NotEnoughReplicas | None = None


class _Progress:
    """The state of a request while its batches are appended.

    `position` is the index of the next element of `appends`, and `admitted_position` that of the last one to wait in a
    partition's append queue. `pending` collects the appends that cannot be acknowledged yet. `wait` is what
    must be awaited before the next append.
    """

    __slots__ = (
        "admitted_position",
        "appends",
        "call",
        "context",
        "has_slot",
        "pending",
        "position",
        "registry_deadline_s",
        "size_bytes",
        "wait",
    )

    def __init__(self, call: ProduceCall, context: RequestContext, appends: list[_Append]) -> None:
        self.call = call
        self.context = context
        self.appends = appends
        self.position = 0
        self.admitted_position = -1
        self.has_slot = False  # for recompression
        self.size_bytes = 0  # computed when the request first waits for a disk
        self.registry_deadline_s = 0.0  # set when the request first waits for the schema registry
        self.wait: Callable[[], Awaitable[None]] | None = None
        self.pending: dict[Partition, PendingAppends] = {}

    def retain_records(self) -> None:
        """Make the remaining records outlive a suspension, by copying them if they are in a shared buffer."""
        if not self.context.owns_frame:
            self.context.owns_frame = True
            for append in self.appends[self.position :]:
                append.records = memoryview(bytearray(append.records))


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
        self._now_ms = clock.now_ms
        self._monotonic_ns = clock.monotonic_ns
        self._run_queue = get_run_queue()
        self._purgatory = Purgatory(asyncio.get_running_loop())
        self._on_rejected = on_rejected or _keep_error
        self._recompression_slots = recompression_slots or FairSemaphore(RECOMPRESSION_SLOTS)
        self._schema_verifier = schema_verifier

    def produce(self, call: ProduceCall, context: RequestContext) -> ProduceResult | Awaitable[ProduceResult]:
        """Append every batch of the request.

        Returns:
            The result, or a coroutine if an append has to wait. Always creating one would slow small requests by 10%.
        """
        context.continues_after_disconnect = True
        if len(call.batches) > BATCHES_PER_STEP and context.owns_frame:
            return self.produce_in_steps(call, context)
        progress = _Progress(call, context, self._resolve_partitions(call, context, call.batches))
        if call.transactional_id is not None:
            self._plan_verification(progress)
        if progress.wait is None and not (self._run_queue.is_overrun and any(map(_may_use_codec, progress.appends))):
            self._advance(progress)
        if progress.wait is None and progress.position == len(progress.appends):
            return self._finish(progress)
        return self._resume(progress)

    async def produce_in_steps(self, call: ProduceCall, context: RequestContext) -> ProduceResult:
        """Like `produce`, but yield to the event loop between steps. The context must own the records."""
        appends: list[_Append] = []
        time_slice = TimeSlice()
        # The steps of a transaction are larger, because each can need a request to another broker for verification.
        size = BATCHES_PER_STEP // 8 if call.transactional_id is None else BATCHES_PER_STEP
        for start in range(0, len(call.batches), size):
            step = _Progress(call, context, self._resolve_partitions(call, context, call.batches[start : start + size]))
            if call.transactional_id is not None:
                self._plan_verification(step)
            if call.batches[0].error is not None and call.batches[0].error is call.batches[-1].error:
                return self._finish(step)  # the whole request was rejected
            wait, step.wait = step.wait, None
            if wait is not None:
                await wait()
            appends += step.appends
            await time_slice.maybe_yield()
        return await self._resume(_Progress(call, context, appends))

    def _advance(self, progress: _Progress) -> bool:
        """Append batches until all are done, one has to wait or the time slice ends. Return True in the last case."""
        appends, context = progress.appends, progress.context
        first_position, now_ms = progress.position, self._now_ms()
        while progress.position < len(appends):
            append = appends[progress.position]
            must_yield = progress.position > first_position and self._monotonic_ns() >= context.time_slice_end_ns
            if must_yield and (append.validation is not None or not _is_worth_cpu_pool(append)):
                return True
            if append.validation is None and (must_yield or not self._validate_inline(progress, now_ms)):
                progress.wait = partial(self._validate_in_executor, progress)
                break
            validated = append.validation
            if isinstance(validated, ValidatedBatch) and (ids := validated.unverified_ids) is not None:
                validated.unverified_ids = None
                if not are_ids_cached(self._schema_verifier, append.batch.topic_name, ids, context):
                    progress.wait = partial(self._verify_schema_ids, progress, validated, ids)
                    break
            durability = append.partition.durability
            if not durability.has_append_capacity and progress.admitted_position != progress.position:
                progress.admitted_position = progress.position
                progress.wait = partial(self._wait_for_capacity, progress, append)
                break
            is_buffer_in_use = self._append(progress.call, append, progress.pending, context)
            progress.position += 1
            if is_buffer_in_use:
                progress.wait = partial(_wait_for_write, append.partition)
                break
        return False

    def _validate_inline(self, progress: _Progress, now_ms: int) -> bool:
        """Validate the next batch and the small ones after it. Return False if the next batch needs an executor.

        Alternating between validation and appending for each batch would evict both from the CPU's instruction cache.
        """
        appends, context = progress.appends, progress.context
        position = progress.position
        while _try_validate(append := appends[position], context.api_version, now_ms, inline=True):
            position += 1
            if (
                position == len(appends)
                or len(appends[position].records) >= MIN_CPU_POOL_BYTES
                or self._monotonic_ns() >= context.time_slice_end_ns
            ):
                break
        if (
            not isinstance(append.validation, ValidatedBatch)
            or append.validation.header.attributes & CODEC_MASK
            or append.validation.buffer is not None
        ):
            self._run_queue.record_overrun(context.time_slice_end_ns, self._monotonic_ns())
        return position > progress.position

    def _run_time_slice(self, progress: _Progress) -> bool:
        progress.context.time_slice_end_ns = self._monotonic_ns() + TIME_SLICE_NS
        return self._advance(progress)

    def _run_queued_time_slice(self, progress: _Progress) -> bool:
        """Run a time slice outside the handler's task, whose request quota timer is paused."""
        quotas = progress.context.request_quotas
        if quotas is not None:
            quotas.resume_timer()
        has_more = self._run_time_slice(progress)
        if quotas is not None:
            quotas.pause_timer()
        return has_more

    async def _resume(self, progress: _Progress) -> ProduceResult:
        progress.retain_records()
        tenant = progress.context.tenant
        try:
            while progress.wait is not None or progress.position < len(progress.appends):
                wait, progress.wait = progress.wait, None
                if wait is None:
                    await self._run_queue.repeat(partial(self._run_queued_time_slice, progress), tenant)
                else:
                    await wait()
                    self._run_time_slice(progress)  # immediately, as the append queue requires
        finally:
            if progress.has_slot:
                self._recompression_slots.release(tenant)
        return self._finish(progress)

    def _finish(self, progress: _Progress) -> ProduceResult:
        call, context, pending = progress.call, progress.context, progress.pending
        if context.request_quotas is not None:
            context.request_quotas.record_produce(expects_response=call.acks != 0)
        if call.acks == 0:
            context.should_close = bool(call.errors())
            return call if context.should_close else None  # the dispatcher counts its errors, but does not send it
        if pending and not expedite_writes(pending, call.acks):
            return DelayedProduce(self._purgatory, call, pending, partial(self._set_exception, call, context))
        return call

    def _resolve_partitions(
        self, call: ProduceCall, context: RequestContext, batches: list[ProduceBatch]
    ) -> list[_Append]:
        """Return the batches that may be appended, and record an error for each of the others."""
        appends: list[_Append] = []
        has_authorizer = context.authorizer is not None
        must_check_transactional_id = has_authorizer or call.transactional_id is None
        checked_topic: str | None = None
        is_topic_allowed = True
        for batch in batches:
            records, batch.records = batch.records, None  # a delayed response must not keep the frame alive
            if must_check_transactional_id and records is not None and is_transactional(records):
                if call.transactional_id is None:
                    message = "A request with transactional batches must specify a transactional id."
                    return _reject_request(call, ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, message)
                if not context.is_authorized(TRANSACTIONAL_ID_WRITE, call.transactional_id):
                    return _reject_request(call, ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, None)
                must_check_transactional_id = False
            try:
                if batch.topic_id is not None:
                    topic = self._image().topics_by_id.get(batch.topic_id)
                    if topic is None:
                        raise UnknownTopicId
                    batch.topic_name = topic.name
                if has_authorizer:
                    if batch.topic_name is not checked_topic:
                        checked_topic = batch.topic_name
                        is_topic_allowed = context.is_authorized(TOPIC_WRITE, batch.topic_name)
                    if not is_topic_allowed:
                        _set_error(batch, ErrorCode.TOPIC_AUTHORIZATION_FAILED, None)
                        continue
                partition = self._partitions.get(batch.topic_name, batch.index)
                is_internal = batch.topic_name in self._internal_topics
                if not -1 <= call.acks <= 1:
                    message = f"acks must be -1 (all), 0 or 1, but it is {call.acks}."
                    _set_error(batch, ErrorCode.INVALID_REQUIRED_ACKS, message)
                elif is_internal and (
                    context.client_id != INTERNAL_TOPICS_CLIENT_ID or batch.topic_name == REMOTE_LOG_METADATA
                ):
                    message = f"Clients are not allowed to write to {batch.topic_name}."
                    _set_error(batch, ErrorCode.INVALID_TOPIC_EXCEPTION, message)
                elif records is None:
                    raise InvalidRecord("The request has no records for the partition")
                else:
                    appends.append(_Append(batch, partition, records))
                    if is_internal:
                        appends[-1].is_for_coordinator = batch.topic_name in INTERNAL_TOPICS
            except (PartitionError, StorageError) as failure:
                self._reject_batch(call, context, batch, self._on_rejected(context, batch, records, failure))
        return appends

    def _plan_verification(self, progress: _Progress) -> None:
        """Check that the request has one producer, and set `progress.wait` if a partition is new to its transaction."""
        call, context, appends = progress.call, progress.context, progress.appends
        operation = get_transaction_supported_operation(context.api_version)
        producer: TransactionalProducer | None = None
        first_sequences: dict[TopicPartition, int] = {}
        for append in appends:
            if not is_transactional(append.records):
                continue
            header = header_from_fields(HEADER.unpack_from(append.records))
            if header.magic != MAGIC_V2 or header.producer_id < 0:
                continue
            if producer is None:
                transactional_id = call.transactional_id or ""
                producer = TransactionalProducer(
                    transactional_id,
                    header.producer_id,
                    header.producer_epoch,
                    operation,
                    context.principal,
                    context.client_id,
                )
            elif header.producer_id != producer.producer_id or header.producer_epoch != producer.producer_epoch:
                message = "All transactional batches of a request must come from one producer."
                progress.appends = _reject_request(call, ErrorCode.INVALID_PRODUCER_ID_MAPPING, message)
                return
            if self._verifier.needs_verification(producer, append.partition):
                first_sequences.setdefault(append.partition.tp, header.base_sequence)
        if producer is not None and first_sequences:
            progress.wait = partial(self._verify_transaction, progress, producer, first_sequences)

    async def _verify_transaction(
        self, progress: _Progress, producer: TransactionalProducer, first_sequences: dict[TopicPartition, int]
    ) -> None:
        """Verify partitions with the transaction coordinator (KIP-890), and drop the rejected appends."""
        appends = progress.appends
        verification = self._verifier.verify(producer, first_sequences)
        disk = self._verifier.find_isolated_disk(producer.transactional_id)
        if disk is None:
            results = await verification
        else:
            try:
                results = await wait_for_disk(disk, sum([len(append.records) for append in appends]), verification)
            except StorageError:
                results = dict.fromkeys(first_sequences, ErrorCode.COORDINATOR_NOT_AVAILABLE)
        for append in appends:
            result = results.get(append.partition.tp)
            if isinstance(result, ErrorCode):
                _set_error(append.batch, *map_verification_error(result, producer.supported_operation))
            else:
                append.guard = result
        progress.appends = [append for append in appends if append.batch.error is None]

    async def _verify_schema_ids(self, progress: _Progress, validated: ValidatedBatch, ids: list[SchemaIds]) -> None:
        """Look up the next batch's schema ids, and replace its validation result if it must be rejected."""
        append, context = progress.appends[progress.position], progress.context
        deadline_s = progress.registry_deadline_s = progress.registry_deadline_s or loop_time_s() + MAX_WAIT_S
        failure = await verify_ids(self._schema_verifier, append.batch.topic_name, ids, context, deadline_s)
        if failure is not None:
            append.validation = failure
        if isinstance(failure, NotEnoughReplicas) and append.partition.failure is None:
            self._on_append_failed(append, validated, context)

    async def _wait_for_capacity(self, progress: _Progress, append: _Append) -> None:
        if not progress.size_bytes:
            progress.size_bytes = sum([len(other.records) for other in progress.appends])
        try:
            await append.partition.durability.wait_to_produce(progress.size_bytes)
        except StorageError as failure:
            if isinstance(append.validation, ValidatedBatch):
                self._on_append_failed(append, append.validation, progress.context)
            append.validation = failure.with_traceback(None)

    def _on_append_failed(self, append: _Append, validated: ValidatedBatch, context: RequestContext) -> None:
        self._budget.on_append_failed(append.partition.log, validated.header, context.principal, context.client_id)

    async def _validate_in_executor(self, progress: _Progress) -> None:
        """Validate at least the next batch, or acquire the slot that it needs."""
        appends = progress.appends[progress.position :]
        version, tenant = progress.context.api_version, progress.context.tenant
        first = appends[0]
        if first.config.compression_type == "uncompressed":  # the batch will grow, so do not decompress it twice
            await self._acquire_slot(progress, first)
        await self._executors.run(Pool.CPU, partial(self._validate_all, appends, version, progress.has_slot), tenant)
        if first.validation is not None or await self._acquire_slot(progress, first):
            return
        if first.batch.topic_name in self._internal_topics:  # coordinators load their records on the event loop
            first.validation = InvalidRecord("Record batch expands too much for an internal topic")
        else:
            await self._executors.run(
                Pool.SERIAL, partial(_try_validate, first, version, self._now_ms(), inline=False), tenant
            )

    async def _acquire_slot(self, progress: _Progress, append: _Append) -> bool:
        """Wait for a slot if the batch is recompressed and the request has none. Return whether one was acquired."""
        if progress.has_slot or not _is_recompressed(append):
            return False
        await self._recompression_slots.acquire(progress.context.tenant)
        progress.has_slot = True
        return True

    def _validate_all(self, appends: list[_Append], version: int, has_slot: bool) -> None:
        """Validate batches in the CPU pool, while their handler waits, until one is too expensive or needs a slot."""
        deadline_ns = self._monotonic_ns() + MAX_EXECUTOR_CALL_NS
        recompressed_bytes = 0
        for append in appends:
            if not _try_validate(append, version, self._now_ms(), inline=False, pooled=True):
                return
            if isinstance(append.validation, ValidatedBatch) and append.validation.buffer is not None:
                size = len(append.validation.buffer)
                if not has_slot and size > MAX_GROWTH_WITHOUT_SLOT * len(append.records) and _is_recompressed(append):
                    append.validation = None
                    return
                recompressed_bytes += size
            if recompressed_bytes >= MAX_RECOMPRESSED_BYTES or self._monotonic_ns() >= deadline_ns:
                return

    def _append(
        self, call: ProduceCall, append: _Append, pending: dict[Partition, PendingAppends], context: RequestContext
    ) -> bool:
        """Append a validated batch, and add it to `pending` if it cannot be acknowledged yet.

        Returns:
            Whether the log has yet to write the batch from the request's own buffer.
        """
        batch, partition = append.batch, append.partition
        validation, append.validation = append.validation, None
        log, limit = partition.log, self._state_limit
        active_segment = log.active_segment
        try:
            # The partition may have been deleted or gone offline while the handler was suspended.
            if partition.failure is not None and self._partitions.get(batch.topic_name, batch.index) is not partition:
                if not partition.is_deleted:  # it was released and has been opened again
                    raise NotLeader(partition.leader_id, partition.leader_epoch)
                raise UnknownPartition(f"Topic {batch.topic_name} was deleted.")
            if validation is not None and not isinstance(validation, ValidatedBatch):
                partition.ensure_leader()
                self._reject_batch(call, context, batch, self._on_rejected(context, batch, append.records, validation))
                return False
            if validation is not None and (
                log.producer_state.is_new(validation.header.producer_id) or limit.used + SEGMENT_BYTES > limit.maximum
            ):
                partition.ensure_leader()
                self._budget.admit_batch(log, validation.header, context.principal, context.client_id)
            if append.guard is None:
                result = partition.append(append.records, acks=call.acks, validated=validation)
            else:
                with partition.log.transactions.use_guard(append.guard):
                    result = partition.append(append.records, acks=call.acks, validated=validation)
        except (PartitionError, StorageError, StateBudgetExceeded) as failure:
            self._reject_batch(call, context, batch, self._on_rejected(context, batch, append.records, failure))
            return False
        finally:
            if log.active_segment is not active_segment:  # a rejected batch can roll the log too
                self._budget.on_rolled(log, context.principal)
        batch.base_offset = result.base_offset
        batch.log_append_time_ms = result.log_append_time_ms
        batch.log_start_offset = result.log_start_offset
        if not partition.can_acknowledge(result.last_offset + 1, call.acks):
            appends = pending.setdefault(partition, PendingAppends())
            appends.batches.append(batch)
            appends.end_offset = max(appends.end_offset, result.last_offset + 1)  # a duplicate has an earlier offset
        return len(result.batch) > MAX_COPIED_BYTES and partition.log.direct_writes.has_unwritten

    def _reject_batch(
        self, call: ProduceCall, context: RequestContext, batch: ProduceBatch, failure: Exception
    ) -> None:
        self._partitions.topic_stats.record_produce_error(batch.topic_name or None, failure)
        self._set_exception(call, context, batch, failure)

    def _set_exception(
        self, call: ProduceCall, context: RequestContext, batch: ProduceBatch, failure: Exception
    ) -> None:
        code = to_error_code(failure, context)
        error = _set_error(batch, code, str(failure) or code.text)
        if isinstance(failure, RecordValidationError):
            error.record_errors = [
                BatchIndexAndErrorMessage(batch_index=record.batch_index, batch_index_error_message=record.message)
                for record in failure.record_errors
            ]
        leader = self._leader_hints.get_current_leader(batch.topic_name, batch.index, failure)
        if leader is not None:
            error.current_leader = LeaderIdAndEpoch(leader_id=leader[0], leader_epoch=leader[1])
            leader_ids = {leader[0], *[endpoint.node_id for endpoint in call.node_endpoints]}
            call.node_endpoints = self._leader_hints.build_node_endpoints(leader_ids, NodeEndpoint, context)


def _try_validate(append: _Append, version: int, now_ms: int, *, inline: bool, pooled: bool = False) -> bool:
    """Set `append.validation`, or return False if the batch exceeds the `inline` or `pooled` limits."""
    if inline and append.is_for_coordinator:
        return False
    try:
        append.validation = validate(
            append.records, config=append.config, now_ms=now_ms, request_version=version, inline=inline, pooled=pooled
        )
        if append.is_for_coordinator:
            check_coordinator_records(append.batch.topic_name, append.records)
    except (InlineLimitExceeded, PoolLimitExceeded):
        return False
    except StorageError as failure:
        failure.__cause__ = failure.__context__ = None  # tracebacks would keep the decompressed records alive
        append.validation = failure.with_traceback(None)
    return True


def _keep_error(
    context: RequestContext, batch: ProduceBatch, records: memoryview | None, failure: Exception
) -> Exception:
    return failure


def _is_compressed(append: _Append) -> bool:
    return len(append.records) > HEADER.size and bool(append.records[ATTRIBUTES_LOW_BYTE_OFFSET] & CODEC_MASK)


def _may_use_codec(append: _Append) -> bool:
    return _is_compressed(append) or append.config.compression_type != "producer"


def _is_recompressed(append: _Append) -> bool:
    if not _is_compressed(append):
        return False
    codec = append.records[ATTRIBUTES_LOW_BYTE_OFFSET] & CODEC_MASK
    return get_target_codec(append.config, codec) != codec


async def _wait_for_write(partition: Partition) -> None:
    """Wait while a very large batch pauses its partition's appends, unless the disk is full or not responding."""
    with suppress(StorageError):  # the delayed response reports the failure
        await partition.durability.wait_to_produce(0)


def _is_worth_cpu_pool(append: _Append) -> bool:
    return len(append.records) >= MIN_CPU_POOL_BYTES and _is_compressed(append)


def _reject_request(call: ProduceCall, code: ErrorCode, message: str | None) -> list[_Append]:
    """Fail every batch, and return no appends."""
    error = PartitionProduceResponse(error_code=code, error_message=message, base_offset=-1)
    for batch in call.batches:
        batch.error = error
    return []


def _set_error(batch: ProduceBatch, code: ErrorCode, message: str | None) -> PartitionProduceResponse:
    error = PartitionProduceResponse(index=batch.index, error_code=code, error_message=message, base_offset=-1)
    batch.error = error
    return error
