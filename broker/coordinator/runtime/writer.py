"""Writes the results of commands.

Every write has three steps:

1. Append the records and wait until they may be acknowledged.
2. Replay them into the shard, unless the command updates the shard itself. A failed append is not replayed.
3. Call the result's `on_written` callback, and then respond.

Usually all three run immediately. If step 1 has to wait, a task completes the write and then drains the shard's queue.
A result that is not atomic repeats steps 1 and 2 for each batch, so its earlier batches remain if a later one fails.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final, Generic, TypeVar

from odradek.broker.coordinator.errors import NotCoordinator, WriteFailed, map_append_error
from odradek.broker.coordinator.runtime.context import (
    CoordinatorContext,
    CoordinatorOperation,
    CoordinatorState,
    InTransaction,
)
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorLog,
    CoordinatorRecord,
    CoordinatorResult,
    CoordinatorShard,
    TaskSpawner,
)
from odradek.broker.coordinator.runtime.metrics import CoordinatorRuntimeMetrics
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.slicing import TimeSlice
from odradek.broker.runtime.tasks import start_inline
from odradek.broker.runtime.threads import current_threads
from odradek.broker.runtime.waiting import MaybeAwaitable, resolve, then
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import NO_PRODUCER_EPOCH, NO_PRODUCER_ID, NO_SEQUENCE
from odradek.protocol.records.key_value import build_key_value_batch

S = TypeVar("S", bound=CoordinatorShard)

logger: Final = logging.getLogger(__name__)

RECORD_OVERHEAD_BYTES: Final = 31
"""Upper bound on per-record overhead: varints, attributes and timestamp delta."""

MAX_SHARED_BATCH_BYTES: Final = 256 * 1024
"""Size limit for a batch that combines several commands. Larger batches only delay the responses."""

MAX_BULK_BATCH_RECORDS: Final = 1_000
"""Limits the batches of a result that is not atomic, because the event loop runs only between them."""

_get_encoded_fields: Final = attrgetter("key", "value", "headers")


class CoordinatorWriter(Generic[S]):
    """Writes to the shards of one coordinator. The *outcome* of a write is the exception of its append, or None."""

    def __init__(
        self,
        *,
        name: str,
        log: CoordinatorLog,
        tasks: TaskSpawner,
        wall_clock_ms: Callable[[], int],
        max_batch_bytes: int,
        stats: CoordinatorRuntimeMetrics,
        check_active: Callable[[CoordinatorContext[S]], bool],
    ) -> None:
        self._check_active = check_active
        self._monotonic_ns: Callable[[], int] = current_threads.get().monotonic_ns
        self._stats = stats
        self._name = name
        self._log = log
        self._wall_clock_ms = wall_clock_ms
        self._max_batch_bytes = max_batch_bytes
        self._tasks = tasks
        # All shards may write bulk results at the same time. They take turns, and share one time slice.
        self._bulk_lock = asyncio.Lock()
        self._bulk_time_slice = TimeSlice()

    def run(
        self, context: CoordinatorContext[S], command: Callable[[S], CoordinatorResult[Any]], transaction: InTransaction
    ) -> Any:
        """Run a command on an idle shard and write its result. Return the response, or a future of it."""
        result = command(context.shard)
        context.is_writing = True  # replay and `on_written` may submit commands, which must follow this write
        try:
            outcome = self._write(context, result, transaction)
        except Exception:
            self._fail_shard(context)
            raise NotCoordinator from None
        if outcome is None and context.queue.first is None:
            context.is_writing = False
            return result.response

        operation = CoordinatorOperation(command, transaction)
        operation.result = result
        context.in_flight.append(operation)
        is_done, continuation = start_inline(self._drain(context, outcome))
        if not is_done:
            self._tasks.spawn(f"{self._name}-write-{context.partition}", continuation)
        return operation.future.result() if operation.future.done() else operation.future

    # -- one write --------------------------------------------------------------------------------------------------

    def _write(
        self, context: CoordinatorContext[S], result: CoordinatorResult[Any], transaction: InTransaction
    ) -> MaybeAwaitable[Exception | None]:
        """Perform the three steps and return the outcome. Raises only if the shard fails to apply the result."""
        if not result.records and not isinstance(transaction, TransactionMarker):
            return self._finish(result, 0, None)
        started_ns = self._monotonic_ns()
        outcome: Any  # an error, None, or an awaitable of either
        if result.is_atomic:
            outcome = self._write_batch(context, result, result.records, transaction)
        else:
            outcome = self._write_bulk(context, result, transaction)
        if outcome is None:
            return self._finish(result, started_ns, None)
        return then(outcome, partial(self._finish, result, started_ns))

    def _write_batch(
        self,
        context: CoordinatorContext[S],
        result: CoordinatorResult[Any],
        records: Sequence[CoordinatorRecord],
        transaction: InTransaction,
    ) -> MaybeAwaitable[Exception | None]:
        try:
            if isinstance(transaction, TransactionMarker):
                end_offset = self._log.append_marker(context.partition, transaction)
            else:
                batch = build_key_value_batch(
                    list(map(_get_encoded_fields, records)),
                    timestamp=result.timestamp_ms or self._wall_clock_ms(),
                    leader_epoch=context.leader_epoch,
                    producer_id=transaction.producer_id if transaction else NO_PRODUCER_ID,
                    producer_epoch=transaction.producer_epoch if transaction else NO_PRODUCER_EPOCH,
                    base_sequence=0 if transaction else NO_SEQUENCE,  # as in Kafka, the sequence is not checked
                    is_transactional=transaction is not None,
                )
                end_offset = self._log.append(
                    context.partition, batch, transaction.verification if transaction else None, result.needs_sync
                )
        except Exception as error:
            return self._log_append_failure(context, transaction, error)
        replayed = records if result.replay_records else ()
        if not isinstance(end_offset, int):
            return self._replay_when_committed(context, replayed, transaction, end_offset)
        _replay(context.shard, replayed, transaction, end_offset)
        return None

    async def _replay_when_committed(
        self,
        context: CoordinatorContext[S],
        records: Sequence[CoordinatorRecord],
        transaction: InTransaction,
        append: Awaitable[int],
    ) -> Exception | None:
        try:
            end_offset = await append
        except Exception as error:
            return self._log_append_failure(context, transaction, error)
        if not self._check_active(context):
            return NotCoordinator()
        _replay(context.shard, records, transaction, end_offset)
        return None

    async def _write_bulk(
        self, context: CoordinatorContext[S], result: CoordinatorResult[Any], transaction: InTransaction
    ) -> Exception | None:
        max_bytes, written_count = self._max_batch_bytes, 0
        for batch in chain(_split(result.records, max_bytes), _split(result.more_records or (), max_bytes)):
            error: Exception | None = await resolve(self._write_batch(context, result, batch, transaction))
            written_count += len(batch)
            if error is not None or (result.more_records is None and written_count == len(result.records)):
                return error
            async with self._bulk_lock:
                await self._bulk_time_slice.maybe_yield()
            if not self._check_active(context):
                return NotCoordinator()
        return None

    def _finish(self, result: CoordinatorResult[Any], started_ns: int, error: Exception | None) -> Exception | None:
        if result.records:
            self._stats.write_seconds.observe((self._monotonic_ns() - started_ns) / 1e9)
        if result.on_written is not None:
            result.on_written(ErrorCode.NONE if error is None else _to_error_code(error))
        return error

    def _log_append_failure(self, context: CoordinatorContext[S], transaction: object, error: Exception) -> Exception:
        """Log and return the error. The shard stays active, unless the log reports that the outcome is unknown."""
        if not isinstance(transaction, TransactionMarker):  # the sender of a marker handles its errors
            logger.warning(
                "coordinator append failed coordinator=%s partition=%d error=%s reason=%s",
                self._name, context.partition, _to_error_code(error).name, error,
                exc_info=error if ErrorCode.for_exception(error) is ErrorCode.UNKNOWN_SERVER_ERROR else None,
            )  # fmt: skip
        return error.with_traceback(None)  # the frames of the callers would form a reference cycle with it

    def _fail_shard(self, context: CoordinatorContext[S]) -> None:
        """Stop serving a shard that has raised an exception, because it may no longer match the log."""
        logger.exception("coordinator shard failed coordinator=%s partition=%d", self._name, context.partition)
        context.state = CoordinatorState.FAILED
        context.fail_operations()
        try:
            context.shard.on_unloaded()
        except Exception:  # Unloading can also fail, because the shard state is inconsistent.
            logger.exception(
                "failed to unload coordinator shard coordinator=%s partition=%d", self._name, context.partition
            )

    # -- queued operations ------------------------------------------------------------------------------------------

    async def _drain(self, context: CoordinatorContext[S], outcome: MaybeAwaitable[Exception | None]) -> None:
        """Wait for the outcome of the write in flight, and then write the queued operations."""
        try:
            while True:
                error: Exception | None = await resolve(outcome)
                for operation in context.in_flight:
                    is_marker = isinstance(operation.transaction, TransactionMarker)
                    operation.complete(error if error is None or is_marker else WriteFailed(_to_error_code(error)))
                context.in_flight = []
                if not self._check_active(context) or context.queue.first is None:
                    return
                results = self._run_queued(context)
                outcome = self._write(context, _merge(results), context.in_flight[0].transaction) if results else None
        except Exception:
            self._fail_shard(context)
        finally:
            context.is_writing = False
            context.fail_operations()

    def _run_queued(self, context: CoordinatorContext[S]) -> list[CoordinatorResult[Any]]:
        """Move the next operation, or adjacent ones that can share a batch, to `in_flight`. Return their results."""
        results: list[CoordinatorResult[Any]] = []
        free_bytes = min(MAX_SHARED_BATCH_BYTES, self._max_batch_bytes)
        while (operation := context.queue.first) is not None and (operation.is_batchable or not results):
            try:
                result = operation.result or operation.command(context.shard)
            except Exception as error:
                context.queue.popleft().complete(error)
                continue
            operation.result = result
            can_share = operation.is_batchable and result.is_atomic
            free_bytes -= sum([_estimate_size(record) for record in result.records])
            if results and (free_bytes < 0 or not can_share):
                break
            self._stats.queue_seconds.observe((self._monotonic_ns() - operation.enqueued_at_ns) / 1e9)
            context.queue.popleft()
            if can_share and not result.records:  # it does not depend on the outcome of the batch
                operation.complete(self._finish(result, 0, None))
                continue
            context.in_flight.append(operation)
            results.append(result)
            if not can_share:
                break
        return results


def _replay(
    shard: CoordinatorShard, records: Sequence[CoordinatorRecord], transaction: InTransaction, end_offset: int
) -> None:
    producer_id = NO_PRODUCER_ID if transaction is None else transaction.producer_id
    base_offset = end_offset - len(records)
    for index, record in enumerate(records):
        shard.replay(record, offset=base_offset + index, producer_id=producer_id)
    if isinstance(transaction, TransactionMarker):
        shard.replay_end_transaction(producer_id, is_commit=transaction.is_commit)


def _merge(results: list[CoordinatorResult[Any]]) -> CoordinatorResult[Any]:
    if len(results) == 1:
        return results[0]
    records = [record for result in results for record in result.records]
    on_written, needs_sync = partial(_notify_all, results), any(result.needs_sync for result in results)
    return CoordinatorResult(None, records, on_written, results[0].replay_records, needs_sync=needs_sync)


def _notify_all(results: list[CoordinatorResult[Any]], code: ErrorCode) -> None:
    for result in results:
        if result.on_written is not None:
            result.on_written(code)


def _split(records: Iterable[CoordinatorRecord], max_bytes: int) -> Iterator[list[CoordinatorRecord]]:
    batch: list[CoordinatorRecord] = []
    size_bytes = 0
    for record in records:
        record_bytes = _estimate_size(record)
        if len(batch) == MAX_BULK_BATCH_RECORDS or (batch and size_bytes + record_bytes > max_bytes):
            yield batch
            batch, size_bytes = [], 0
        batch.append(record)
        size_bytes += record_bytes
    if batch:
        yield batch


def _estimate_size(record: CoordinatorRecord) -> int:
    return len(record.key) + len(record.value or b"") + len(record.headers) + RECORD_OVERHEAD_BYTES


def _to_error_code(error: Exception) -> ErrorCode:
    return map_append_error(ErrorCode.for_exception(error))
