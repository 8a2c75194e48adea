"""Coordinator runtime: loads shards, runs their commands one at a time and writes their records.

A shard is the in-memory state for one partition of the internal topic. A command is a function that reads a shard and
returns the records to write and a response. Callers refer to it as an operation, but in this module an operation is an
entry in a shard's queue: either a command to run or a transaction marker to write.

If the shard is idle, a command runs and its records are appended synchronously. If the append has to wait for disk I/O,
other operations are queued until the write completes, so a command never sees the partial effects of another.
The queue serves tenants in turn.

Batchable commands, such as offset commits, share a record batch when they are queued together. The first batchable
write in an event loop iteration is appended immediately. Later ones "linger": they stay in the queue until the
iteration ends, and are then written together. If only one write lingered, its wait gained nothing, so the next
LINGER_BACKOFF_WRITES batchable writes do not linger.

A shard is *stale* once its log is no longer current: the leader epoch has changed, the outcome of an append is
unknown, or the broker has lost its read lease in cluster mode. A stale shard is replaced by a new one, which loads as
soon as the partition is available. An outage therefore looks like a failover: requests get retriable errors, and timers
start again.

Mirrors org.apache.kafka.coordinator.common.runtime.CoordinatorRuntime.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from enum import Enum
from functools import partial
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
    WriteFailed,
    map_append_error,
)
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorLog,
    CoordinatorRecord,
    CoordinatorResult,
    CoordinatorShard,
)
from odradek.broker.coordinator.runtime.metrics import CoordinatorRuntimeMetrics
from odradek.broker.coordinator.runtime.replay import ShardReplayer
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT, ResourceLimit
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.broker.runtime.tasks import start_inline
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import NO_PRODUCER_ID
from odradek.protocol.records.builder import build_key_value_batch
from odradek.storage.producers.verification import VerificationGuard

S = TypeVar("S", bound=CoordinatorShard)

logger: Final = logging.getLogger(__name__)

LOAD_RECORDS_PER_YIELD = 1_000
"""Records to replay before yielding to the event loop during a load (about 2 ms for offset commits)."""

RECORD_OVERHEAD_BYTES: Final = 31
"""Upper bound on per-record overhead: varints, attributes and timestamp delta."""

MAX_SHARED_BATCH_BYTES: Final = 256 * 1024
"""Size limit for a batch that combines several commands. Larger batches only delay the responses."""

BULK_STEP_RECORDS: Final = 500
MAX_CHUNK_RECORDS: Final = 2_000
"""Writes that need not be atomic are split into chunks of this size, between which the event loop runs."""

OPERATION_BYTES: Final = 1_000
"""The memory of a queued operation without its request. Clients that disconnect leave theirs in the queue."""

LINGER_BACKOFF_WRITES: Final = 32
"""Number of batchable writes that skip lingering after a write lingered without another one joining it.

This happens when a single client pipelines commits. The broker handles a connection's next commit only after responding
to the previous one, so the two can never share a batch.
"""
R = TypeVar("R")


class CoordinatorState(Enum):
    """Lifecycle state of a shard."""

    LOADING = "loading"
    ACTIVE = "active"
    FAILED = "failed"
    CLOSED = "closed"


class TransactionalWrite(NamedTuple):
    """The producer on whose behalf records are written in a transaction.

    `verification` proves that the partition was added to the transaction (KIP-890). It is required for the
    transaction's first write to the partition and may be None afterwards.
    """

    producer_id: int
    producer_epoch: int
    verification: VerificationGuard | None


class CoordinatorOperation(Generic[S]):
    """A queued command or transaction marker and its completion state.

    The future is allocated only if the caller has to wait.
    """

    __slots__ = (
        "_future",
        "charged_limit",
        "command",
        "enqueued_at_ms",
        "error",
        "is_awaited",
        "is_batchable",
        "is_done",
        "marker",
        "result",
        "size_bytes",
        "tenant",
        "transaction",
    )

    def __init__(
        self,
        command: Callable[[S], CoordinatorResult[Any]],
        *,
        is_batchable: bool = False,
        transaction: TransactionalWrite | None = None,
        marker: TransactionMarker | None = None,
        tenant: str = UNKNOWN_TENANT,
        size_bytes: int = 0,
    ) -> None:
        self.tenant = tenant
        self.size_bytes = OPERATION_BYTES + size_bytes
        self.charged_limit: ResourceLimit | None = None  # set while an operation that had to wait is not done
        self.command = command
        self.is_awaited = True  # False if no caller would retry it
        self.is_batchable = is_batchable
        self.transaction = transaction
        self.marker = marker
        self.result: CoordinatorResult[Any] | None = None
        # Once done, the operation has either a response in `result` or an error.
        self.is_done = False
        self.error: Exception | None = None
        self._future: asyncio.Future[Any] | None = None
        # Monotonic enqueue time, or None if the operation ran immediately.
        self.enqueued_at_ms: float | None = None

    @property
    def producer_id(self) -> int:
        """The producer of a marker or transactional write, or NO_PRODUCER_ID."""
        if self.marker is not None:
            return self.marker.producer_id
        return NO_PRODUCER_ID if self.transaction is None else self.transaction.producer_id

    def _mark_done(self) -> None:
        self.is_done = True
        if self.charged_limit is not None:
            self.charged_limit.add(-self.size_bytes, self.tenant)
            self.charged_limit = None

    def run(self, shard: S) -> bool:
        """Run the command. If it raises, fail the operation and return False."""
        try:
            self.result = self.command(shard)
        except Exception as error:
            self.fail(error)
            return False
        return True

    def complete(self, code: ErrorCode) -> None:
        """Report the write status to the command's callback, then to the caller."""
        result = self.result
        if result is not None and result.on_written is not None:
            result.on_written(code)
        if code is not ErrorCode.NONE:
            self.fail(WriteFailed(code))
            return
        self._mark_done()
        future = self._future
        if future is not None and not future.done():
            future.set_result(None if result is None else result.response)

    def fail(self, error: Exception) -> None:
        """Complete the operation with an exception."""
        self._mark_done()
        self.error = error
        future = self._future
        if future is not None and not future.done():
            future.set_exception(error)
            # Mark the exception as retrieved, so that asyncio does not log it if the client has disconnected.
            future.exception()

    def response(self) -> Any:
        """Return the response of a completed operation, or raise its error."""
        if self.error is not None:
            raise self.error
        return None if self.result is None else self.result.response

    def future(self) -> asyncio.Future[Any]:
        """Return the future for a pending operation, creating it on first use."""
        if self._future is None:
            self._future = asyncio.get_running_loop().create_future()
        return self._future


class OperationQueue(Generic[S]):
    """The queued operations of a shard. Tenants take turns, because each write can take many milliseconds.

    Two kinds of operation keep their order of arrival:

    - A producer's transactional writes and markers. Otherwise a write could become part of another transaction.
    - A background operation follows all earlier ones. Otherwise a session timeout could overtake a heartbeat.
    """

    def __init__(self) -> None:
        self._first: CoordinatorOperation[S] | None = None  # never displaced, because its command may have run
        self._others: OrderedDict[CoordinatorOperation[S], None] = OrderedDict()  # in order of arrival
        self._turns: RoundRobinQueue[CoordinatorOperation[S]] = RoundRobinQueue()
        self._by_producer: dict[int, deque[CoordinatorOperation[S]]] = {}  # in order of arrival
        self._skipped: set[CoordinatorOperation[S]] = set()  # their turn came before that of their predecessor

    def __len__(self) -> int:
        return 0 if self._first is None else 1 + len(self._others)

    def append(self, operation: CoordinatorOperation[S]) -> None:
        """Queue an operation."""
        if self._first is None:
            self._first = operation
            return
        self._others[operation] = None
        if operation.is_awaited:
            self._turns.add(operation, operation.tenant)
        if operation.producer_id != NO_PRODUCER_ID:
            self._by_producer.setdefault(operation.producer_id, deque()).append(operation)

    def peek(self) -> CoordinatorOperation[S]:
        """Return the next operation."""
        assert self._first is not None
        return self._first

    def popleft(self) -> CoordinatorOperation[S]:
        """Remove and return the next operation."""
        operation = self.peek()
        self._first = self._select_next() if len(self._others) else None
        return operation

    def _select_next(self) -> CoordinatorOperation[S]:
        oldest = next(iter(self._others))
        operation = self._pop_turn() if oldest.is_awaited else oldest
        del self._others[operation]
        if (related := self._by_producer.get(operation.producer_id)) is not None:
            related.popleft()
            if not related:
                del self._by_producer[operation.producer_id]
            elif related[0] in self._skipped:
                self._skipped.remove(related[0])
                self._turns.add(related[0], related[0].tenant)
        return operation

    def _pop_turn(self) -> CoordinatorOperation[S]:
        while True:
            operation = self._turns.pop()
            related = self._by_producer.get(operation.producer_id)
            if related is None or related[0] is operation:
                return operation
            self._skipped.add(operation)


class CoordinatorContext(Generic[S]):
    """A shard with its lifecycle state and operation queue."""

    __slots__ = (
        "in_flight",
        "is_busy",
        "is_lingering",
        "is_writing",
        "linger_backoff_remaining",
        "on_loaded_callbacks",
        "partition",
        "queue",
        "shard",
        "state",
    )

    def __init__(self, partition: int, shard: S) -> None:
        self.partition = partition
        self.shard = shard
        self.state = CoordinatorState.LOADING
        self.on_loaded_callbacks: deque[Callable[[], None]] = deque()
        self.queue: OperationQueue[S] = OperationQueue()
        self.in_flight: list[CoordinatorOperation[S]] = []  # the operations that are being written
        # True while operations are queued or being written. New operations are then added to the queue.
        self.is_busy = False
        # True while `CoordinatorAppender.drain` is running. If operations are only lingering in the queue, `is_busy` is
        # True and this is False.
        self.is_writing = False
        # True from a batchable write until the end of the event loop iteration. During that time, further batchable
        # writes are queued so that they can share a batch.
        self.is_lingering = False
        # Number of upcoming batchable writes for which lingering is disabled. See LINGER_BACKOFF_WRITES.
        self.linger_backoff_remaining = 0

    def fail_in_flight(self, error_factory: Callable[[], Exception]) -> None:
        """Fail the operations that are being written. Their records may still be committed."""
        operations, self.in_flight = self.in_flight, []
        for operation in operations:
            if not operation.is_done:
                operation.fail(error_factory())

    def fail_queued(self, error_factory: Callable[[], Exception]) -> None:
        """Fail all queued operations."""
        while self.queue:
            self.queue.popleft().fail(error_factory())


def noop_command(shard: object) -> CoordinatorResult[None]:
    """Return an empty result. Used as the command of a marker operation."""
    return CoordinatorResult(None)


class CoordinatorLoader(Generic[S]):
    """Replays partitions into their shards, yielding to the event loop periodically."""

    def __init__(
        self,
        name: str,
        log: CoordinatorLog,
        monotonic_ms: Callable[[], float],
        stats: CoordinatorRuntimeMetrics,
        reload: Callable[[int], None],
    ) -> None:
        self._name = name
        self._log = log
        self._monotonic_ms = monotonic_ms
        self._stats = stats
        self._reload = reload
        self._replay_lock = asyncio.Lock()

    async def load(self, context: CoordinatorContext[S]) -> None:
        """Wait for a shard's partition and replay it, one shard at a time. Mark it as FAILED if it cannot be read."""
        is_opened = False
        replayer = ShardReplayer(context.shard, LOAD_RECORDS_PER_YIELD)
        try:
            await self._log.open(context.partition, lambda: context.state is CoordinatorState.CLOSED)
            is_opened = True
            async with self._replay_lock:
                if context.state is CoordinatorState.LOADING:
                    await self._replay(context, replayer)
        except Exception as error:  # Only this partition fails.
            if context.state is CoordinatorState.CLOSED:
                return
            if not is_opened or self._log.is_current(context.partition):
                logger.error(
                    "coordinator load failed coordinator=%s partition=%d last_read_offset=%d reason=%s",
                    self._name, context.partition, replayer.last_offset, error, exc_info=exc_info_if_unexpected(error),
                )  # fmt: skip
                self._stats.failed_loads += 1
                context.state = CoordinatorState.FAILED
        if context.state is CoordinatorState.LOADING:  # it became stale during the replay
            await asyncio.sleep(0)
            if context.state is CoordinatorState.LOADING:
                self._reload(context.partition)

    async def _replay(self, context: CoordinatorContext[S], replayer: ShardReplayer) -> None:
        started_ms = self._monotonic_ms()
        async for data in self._log.scan(context.partition):
            if context.state is not CoordinatorState.LOADING:
                return
            for _ in replayer.replay(data):
                await asyncio.sleep(0)
                if context.state is not CoordinatorState.LOADING:
                    return
        if context.state is not CoordinatorState.LOADING or not self._log.is_current(context.partition):
            return
        context.state = CoordinatorState.ACTIVE
        context.shard.on_loaded()
        while context.on_loaded_callbacks:
            context.on_loaded_callbacks.popleft()()
        self._stats.load_seconds.observe((self._monotonic_ms() - started_ms) / 1000)
        if replayer.record_count:
            logger.info(
                "coordinator loaded coordinator=%s partition=%d records=%d",
                self._name,
                context.partition,
                replayer.record_count,
            )


class CoordinatorAppender(Generic[S]):
    """Drains the operation queues of a coordinator's shards.

    Adjacent batchable commands share a batch. Each write is processed in this order:

    1. Append the batch and wait for the high watermark to pass it, so that only committed changes are acknowledged.
    2. Replay its records into the shard, unless the command updates the shard itself (`replay_records` is False).
    3. Call each command's `on_written` callback and return its response.

    A batch whose append fails is not replayed. A large non-atomic write is split into several batches and repeats steps
    1 and 2 for each, so its earlier batches remain in effect if a later one fails.
    """

    def __init__(
        self,
        *,
        name: str,
        log: CoordinatorLog,
        wall_clock_ms: Callable[[], int],
        monotonic_ms: Callable[[], float],
        max_batch_bytes: int,
        stats: CoordinatorRuntimeMetrics,
        check_active: Callable[[CoordinatorContext[S]], bool],
    ) -> None:
        self._check_active = check_active
        self._monotonic_ms = monotonic_ms
        self._stats = stats
        self._name = name
        self._log = log
        self._wall_clock_ms = wall_clock_ms
        self._max_batch_bytes = max_batch_bytes
        self._bulk_step_lock = asyncio.Lock()  # lets one shard per event loop iteration continue a bulk result

    async def drain(self, context: CoordinatorContext[S]) -> None:
        """Run and write all queued operations. Yields to the event loop only if an append has to wait."""
        context.is_writing = True
        try:
            while self._check_active(context) and context.queue:
                if context.queue.peek().marker is not None:
                    context.in_flight = [context.queue.popleft()]
                    await self._write_marker(context, context.in_flight[0])
                elif operations := self._collect_batch(context):
                    context.in_flight = operations
                    await self._write_operations(context, operations)
        except Exception:  # The shard may no longer match the log, so it must stop serving requests.
            logger.exception("coordinator shard failed coordinator=%s partition=%d", self._name, context.partition)
            context.state = CoordinatorState.FAILED
            self._unload_failed_shard(context)
        finally:
            context.is_busy = context.is_writing = False
            context.fail_in_flight(NotCoordinator)
            context.fail_queued(NotCoordinator)

    def _unload_failed_shard(self, context: CoordinatorContext[S]) -> None:
        try:
            context.shard.on_unloaded()
        except Exception:  # Unloading can also fail, because the shard state is inconsistent.
            logger.exception(
                "failed to unload coordinator shard coordinator=%s partition=%d", self._name, context.partition
            )

    def _collect_batch(self, context: CoordinatorContext[S]) -> list[CoordinatorOperation[S]]:
        """Run queued commands and return the operations whose records form the next batch.

        These are the first operation that produces records and, if it is batchable, the batchable operations that
        follow it. Operations that produce no records are completed immediately.
        """
        operations: list[CoordinatorOperation[S]] = []
        size_bytes = 0
        queue = context.queue
        while queue:
            operation = queue.peek()
            if operation.marker is not None or (
                operations and not (operation.is_batchable and operations[0].is_batchable)
            ):
                break
            if operation.result is None and not operation.run(context.shard):
                queue.popleft()
                continue
            result = operation.result
            assert result is not None
            if operation.is_batchable:
                operation_bytes = estimate_size(result.records)
                if operations and size_bytes + operation_bytes > min(MAX_SHARED_BATCH_BYTES, self._max_batch_bytes):
                    break
                size_bytes += operation_bytes
            queue.popleft()
            if operation.enqueued_at_ms is not None:
                self._stats.queue_seconds.observe((self._monotonic_ms() - operation.enqueued_at_ms) / 1000)
            if result.records:
                operations.append(operation)
            else:
                operation.complete(ErrorCode.NONE)
        return operations

    async def _write_marker(self, context: CoordinatorContext[S], operation: CoordinatorOperation[S]) -> None:
        marker = operation.marker
        assert marker is not None
        try:
            await self._log.append_marker(context.partition, marker)
        except Exception as error:  # The caller of end_transaction handles the error.
            operation.fail(error)
            return
        if context.state is CoordinatorState.ACTIVE:
            context.shard.replay_end_transaction(marker.producer_id, is_commit=marker.is_commit)
        operation.complete(ErrorCode.NONE)

    async def _write_operations(
        self, context: CoordinatorContext[S], operations: list[CoordinatorOperation[S]]
    ) -> None:
        first_result = operations[0].result
        assert first_result is not None
        records, is_atomic = first_result.records, first_result.is_atomic
        if len(operations) > 1:
            results = [operation.result for operation in operations if operation.result is not None]
            records = [record for result in results for record in result.records]
            is_atomic = all(result.is_atomic for result in results)
        started_ms = self._monotonic_ms()
        code = await self._append_and_replay(context, operations[0], records, is_atomic=is_atomic)
        while records and first_result.more_records is not None and code is ErrorCode.NONE:
            async with self._bulk_step_lock:
                await asyncio.sleep(0)
            if not self._check_active(context):
                code = ErrorCode.NOT_COORDINATOR
            elif records := list(islice(first_result.more_records, BULK_STEP_RECORDS)):
                code = await self._append_and_replay(context, operations[0], records, is_atomic=False)
        self._stats.write_seconds.observe((self._monotonic_ms() - started_ms) / 1000)
        for operation in operations:
            operation.complete(code)

    async def _append_and_replay(
        self,
        context: CoordinatorContext[S],
        operation: CoordinatorOperation[S],
        records: Sequence[CoordinatorRecord],
        *,
        is_atomic: bool,
    ) -> ErrorCode:
        assert operation.result is not None
        transaction = operation.transaction
        verification = None if transaction is None else transaction.verification
        producer_id = NO_PRODUCER_ID if transaction is None else transaction.producer_id
        code = ErrorCode.NONE
        for chunk in self._split_records(records, is_atomic=is_atomic):
            try:
                batch = self._build_batch(chunk, context.partition, transaction)
                next_offset = await self._log.append(context.partition, batch, verification)
            except Exception as error:  # The shard stays active, unless the outcome is unknown.
                append_error_code = ErrorCode.for_exception(error)
                code = map_append_error(append_error_code)
                logger.warning(
                    "coordinator append failed coordinator=%s partition=%d error=%s records=%d reason=%s",
                    self._name, context.partition, code.name, len(chunk), error,
                    exc_info=error if append_error_code is ErrorCode.UNKNOWN_SERVER_ERROR else None,
                )  # fmt: skip
                break
            if len(records) > MAX_CHUNK_RECORDS or len(batch) > MAX_SHARED_BATCH_BYTES:  # replaying takes long too
                await asyncio.sleep(0)
            if not self._check_active(context):
                code = ErrorCode.NOT_COORDINATOR
                break
            if operation.result.replay_records:
                replay = context.shard.replay
                for offset, record in enumerate(chunk, start=next_offset - len(chunk)):
                    replay(record, offset=offset, producer_id=producer_id)
        return code

    def _split_records(
        self, records: Sequence[CoordinatorRecord], *, is_atomic: bool
    ) -> Iterator[Sequence[CoordinatorRecord]]:
        if is_atomic or (len(records) <= MAX_CHUNK_RECORDS and estimate_size(records) <= self._max_batch_bytes):
            yield records
            return
        chunk: list[CoordinatorRecord] = []
        size_bytes = 0
        for record in records:
            record_bytes = estimate_size((record,))
            if len(chunk) == MAX_CHUNK_RECORDS or (chunk and size_bytes + record_bytes > self._max_batch_bytes):
                yield chunk
                chunk, size_bytes = [], 0
            chunk.append(record)
            size_bytes += record_bytes
        yield chunk

    def _build_batch(
        self, records: Sequence[CoordinatorRecord], partition: int, transaction: TransactionalWrite | None
    ) -> bytearray:
        timestamp, leader_epoch = self._wall_clock_ms(), self._log.leader_epoch(partition)
        encoded = [(key, value, headers) for key, value, _, headers in records]
        if transaction is None:
            return build_key_value_batch(encoded, timestamp=timestamp, leader_epoch=leader_epoch)
        return build_key_value_batch(
            encoded,
            timestamp=timestamp,
            leader_epoch=leader_epoch,
            producer_id=transaction.producer_id,
            producer_epoch=transaction.producer_epoch,
            base_sequence=0,  # As in Kafka, sequence numbers of coordinator writes are not checked.
            is_transactional=True,
        )


def estimate_size(records: Sequence[CoordinatorRecord]) -> int:
    """Return an upper bound on the encoded size of the records, in bytes."""
    return sum(
        [len(key) + len(value or b"") + len(headers) + RECORD_OVERHEAD_BYTES for key, value, _, headers in records]
    )


class TaskSpawner(Protocol):
    """Starts background tasks. Implemented by `TaskOwner`."""

    def spawn(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine as a named task."""


class CoordinatorRuntime(Generic[S]):
    """Owns the shards of one coordinator and schedules operations on them.

    Args:
        name: Coordinator name for logs and task names.
        log: Access to the internal topic.
        wall_clock_ms: Returns epoch milliseconds, for record timestamps.
        shard_factory: Creates the empty shard for a partition.
        max_batch_bytes: Size limit when combining commands or splitting non-atomic writes.
        on_loaded: Called with the partition and the shard when it has become active.
        limits: The broker's limits. None creates private ones.
    """

    def __init__(
        self,
        *,
        name: str,
        log: CoordinatorLog,
        tasks: TaskSpawner,
        wall_clock_ms: Callable[[], int],
        monotonic_ms: Callable[[], float],
        shard_factory: Callable[[int], S],
        max_batch_bytes: int,
        on_loaded: Callable[[int, S], None] = lambda partition, shard: None,
        limits: ResourceLimits | None = None,
    ) -> None:
        self._limits = limits or ResourceLimits()
        self._name = name
        self._on_loaded = on_loaded
        self._log = log
        self._tasks = tasks
        self._shard_factory = shard_factory
        self.stats = CoordinatorRuntimeMetrics()
        self._monotonic_ms = monotonic_ms
        self._appender: CoordinatorAppender[S] = CoordinatorAppender(
            name=name,
            log=log,
            wall_clock_ms=wall_clock_ms,
            monotonic_ms=monotonic_ms,
            max_batch_bytes=max_batch_bytes,
            stats=self.stats,
            check_active=self._check_active,
        )
        self._loader: CoordinatorLoader[S] = CoordinatorLoader(name, log, monotonic_ms, self.stats, self._reload)
        # Updated by load and unload.
        self._contexts: dict[int, CoordinatorContext[S]] = {}
        # Shards whose `is_lingering` is True. `_flush_lingering` writes their queued operations.
        self._lingering: list[CoordinatorContext[S]] = []

    # -- partitions -------------------------------------------------------------------------------------------------

    def __contains__(self, partition: int) -> bool:
        return partition in self._contexts

    def partitions(self) -> set[int]:
        """Return all partitions that have a shard, in any state."""
        return set(self._contexts)

    def set_partitions(self, partitions: Collection[int]) -> None:
        """Load the given partitions and unload all others."""
        for partition in self.partitions() - set(partitions):
            self.unload(partition)
        self.reload_stale()
        self.load(sorted(partitions))

    def load(self, partitions: Sequence[int]) -> None:
        """Start loading the given partitions, skipping any that already have a shard."""
        new_contexts = [CoordinatorContext(p, self._shard_factory(p)) for p in partitions if p not in self._contexts]
        for context in new_contexts:
            self._contexts[context.partition] = context
            context.on_loaded_callbacks.append(partial(self._on_loaded, context.partition, context.shard))
            context.on_loaded_callbacks.append(self._measure_if_loaded)
        # Load synchronously until the loader first has to wait. Small partitions are therefore already active when this
        # method returns.
        for context in new_contexts:
            is_done, continuation = start_inline(self._loader.load(context))
            if not is_done:
                self._tasks.spawn(f"{self._name}-load", continuation)

    def _measure_if_loaded(self) -> None:
        if not self.is_loading:
            self._limits.state.invalidate()

    def reload_stale(self) -> None:
        """Replace every stale shard. Otherwise this happens when the shard is next used."""
        for context in list(self._contexts.values()):
            self._check_active(context)

    def _check_active(self, context: CoordinatorContext[S]) -> bool:
        """Return whether a shard may be used, replacing it if it is stale."""
        if context.state is not CoordinatorState.ACTIVE:
            return False
        if self._log.is_current(context.partition):
            return True
        self._reload(context.partition)
        return False

    def _reload(self, partition: int) -> None:
        self.unload(partition)
        self.load([partition])

    def unload(self, partition: int) -> None:
        """Unload a partition and fail its pending and queued requests with NOT_COORDINATOR."""
        context = self._contexts.pop(partition, None)
        if context is None:
            return
        was_active = context.state is CoordinatorState.ACTIVE
        context.state = CoordinatorState.CLOSED
        if was_active:
            context.shard.on_unloaded()
        context.fail_in_flight(lambda: WriteFailed(ErrorCode.NOT_COORDINATOR))
        context.fail_queued(NotCoordinator)

    def unload_all(self) -> None:
        """Unload all partitions."""
        for partition in list(self._contexts):
            self.unload(partition)

    def failed_partitions(self) -> list[int]:
        """Return the partitions in the FAILED state."""
        return [context.partition for context in self._contexts.values() if context.state is CoordinatorState.FAILED]

    def reject_queued(self, is_blocked: Callable[[int], bool]) -> None:
        """Fail the requests that are queued behind a write to a blocked partition, as if their own write had failed."""
        for context in self._contexts.values():
            if context.queue and context.is_writing and is_blocked(context.partition):
                for operation in [context.queue.popleft() for _ in range(len(context.queue))]:
                    if operation.is_awaited and operation.result is None and operation.marker is None:
                        operation.fail(WriteFailed(ErrorCode.COORDINATOR_NOT_AVAILABLE))
                    else:
                        context.queue.append(operation)

    def count_by_state(self) -> Counter[str]:
        """Count the partitions in each state, for metrics."""
        return Counter([context.state.value for context in self._contexts.values()])

    @property
    def is_loading(self) -> bool:
        """Whether any partition is still being replayed."""
        return any(context.state is CoordinatorState.LOADING for context in self._contexts.values())

    def active_partitions(self) -> list[int]:
        """Return the active partitions in ascending order."""
        return sorted(p for p, context in self._contexts.items() if context.state is CoordinatorState.ACTIVE)

    def active_shards(self) -> list[S]:
        """Return the active shards in partition order, without checking whether they are stale."""
        return [self._contexts[partition].shard for partition in self.active_partitions()]

    def get_shard(self, partition: int) -> S:
        """Return a partition's shard for reading committed state.

        Raises:
            CoordinatorLoadInProgress: The shard is still loading.
            NotCoordinator: The partition has no active shard.
        """
        return self._get_active_context(partition).shard

    def _get_active_context(self, partition: int) -> CoordinatorContext[S]:
        context = self._contexts.get(partition)
        if context is None:
            raise NotCoordinator
        if self._check_active(context):
            return context
        if not self._log.has_lease():  # another broker may have taken over, so the client must not wait for this one
            raise CoordinatorNotAvailable
        raise CoordinatorLoadInProgress if context.state is CoordinatorState.LOADING else NotCoordinator

    # -- commands ---------------------------------------------------------------------------------------------------

    def schedule(
        self,
        partition: int,
        command: Callable[[S], CoordinatorResult[R]],
        *,
        is_batchable: bool = False,
        tenant: str = UNKNOWN_TENANT,
        size_bytes: int = 0,
    ) -> R | asyncio.Future[R]:
        """Run a command immediately if the shard is idle, otherwise queue it.

        Args:
            partition: Partition of the internal topic.
            command: Computes records and a response from the shard. Its exceptions reach the caller.
            is_batchable: Whether the command may share a batch with adjacent commands. Such commands must not depend on
                each other's records.
            tenant: Determines the command's turn, and is charged while it is queued.
            size_bytes: The memory of the request that the command refers to.

        Returns:
            The response, or a future of it if the command is queued or its write is in progress.

        Raises:
            CoordinatorLoadInProgress: The shard is still loading.
            NotCoordinator: The partition has no active shard.
            WriteFailed: The records could not be appended.
        """
        operation = CoordinatorOperation(command, is_batchable=is_batchable, tenant=tenant, size_bytes=size_bytes)
        return self._schedule(self._get_active_context(partition), operation)  # type: ignore[no-any-return]

    def _schedule(self, context: CoordinatorContext[S], operation: CoordinatorOperation[S]) -> Any:
        if not context.is_busy and not (operation.is_batchable and context.is_lingering):
            result = operation.command(context.shard)
            if not result.records:
                if result.on_written is not None:
                    result.on_written(ErrorCode.NONE)
                return result.response
            operation.result = result
        return self._write_or_enqueue(context, operation)

    async def execute(
        self,
        partition: int,
        command: Callable[[S], CoordinatorResult[R]],
        *,
        is_batchable: bool = False,
        tenant: str = UNKNOWN_TENANT,
        size_bytes: int = 0,
    ) -> R:
        """Run a command and return its response once its records are committed.

        Waits only if the command is queued or needs disk I/O. See `schedule` for arguments and exceptions.
        """
        result = self.schedule(partition, command, is_batchable=is_batchable, tenant=tenant, size_bytes=size_bytes)
        if isinstance(result, asyncio.Future):
            return await result
        return result

    async def execute_in_transaction(
        self,
        partition: int,
        command: Callable[[S], CoordinatorResult[R]],
        transaction: TransactionalWrite,
        *,
        tenant: str = UNKNOWN_TENANT,
        size_bytes: int = 0,
    ) -> R:
        """Run a command like `execute`, writing its records in a producer's transaction.

        Args:
            partition: Partition of the internal topic.
            command: Computes records and a response from the shard. Its exceptions reach the caller.
            tenant: See `schedule`.
            size_bytes: See `schedule`.

        Returns:
            The command's response, once its records are below the high watermark. The transaction is still open.

        Raises:
            CoordinatorLoadInProgress: The shard is still loading.
            NotCoordinator: The partition has no active shard.
            WriteFailed: The records could not be appended.
        """
        result = self._write_or_enqueue(
            self._get_active_context(partition),
            CoordinatorOperation(command, transaction=transaction, tenant=tenant, size_bytes=size_bytes),
        )
        return await result if isinstance(result, asyncio.Future) else result  # type: ignore[no-any-return]

    async def end_transaction(self, partition: int, marker: TransactionMarker) -> None:
        """Append a transaction marker and apply it to the shard. Append errors propagate unchanged.

        Args:
            partition: Partition of the internal topic.
            marker: The commit or abort marker. It is written after the producer's queued operations.

        Raises:
            CoordinatorLoadInProgress: The shard is still loading.
            NotCoordinator: The partition has no active shard.
        """
        result = self._write_or_enqueue(
            self._get_active_context(partition), CoordinatorOperation(noop_command, marker=marker)
        )
        if isinstance(result, asyncio.Future):
            await result

    def submit(self, partition: int, command: Callable[[S], CoordinatorResult[None]]) -> None:
        """Run a fire-and-forget command, such as a timeout or cleanup, and log any failure.

        Args:
            partition: Partition of the internal topic. The command is dropped if the partition has no active shard.
            command: Computes the records to write from the shard.
        """
        context = self._contexts.get(partition)
        if context is None or not self._check_active(context):
            return
        operation = CoordinatorOperation(command)
        operation.is_awaited = False
        try:
            result = self._schedule(context, operation)
        except CoordinatorError as error:
            self._log_command_failure(error)
            return
        except Exception:
            logger.exception("coordinator command failed coordinator=%s partition=%d", self._name, partition)
            return
        if isinstance(result, asyncio.Future):
            result.add_done_callback(self._log_if_failed)

    def submit_when_loaded(self, partition: int, command: Callable[[S], CoordinatorResult[None]]) -> None:
        """Like `submit`, but if the shard is still loading, run the command as soon as the load finishes."""
        context = self._contexts.get(partition)
        if context is not None and context.state is CoordinatorState.LOADING:
            context.on_loaded_callbacks.append(lambda: self.submit(partition, command))
        else:
            self.submit(partition, command)

    def _log_if_failed(self, future: asyncio.Future[Any]) -> None:
        error = None if future.cancelled() else future.exception()
        if error is not None:
            self._log_command_failure(error)

    def _log_command_failure(self, error: BaseException) -> None:
        logger.warning("coordinator command failed coordinator=%s error=%r", self._name, error)

    # -- running ----------------------------------------------------------------------------------------------------

    def _write_or_enqueue(self, context: CoordinatorContext[S], operation: CoordinatorOperation[S]) -> Any:
        """Write or queue an operation. Return its response if it completed, otherwise a future."""
        if context.is_writing and operation.is_awaited:
            limit = self._limits.coordinator_queues
            if not limit.try_acquire(operation.size_bytes, operation.tenant):
                raise CoordinatorNotAvailable(f"Too many requests are queued within the budget {limit.name}")
            operation.charged_limit = limit
        context.queue.append(operation)
        if context.is_busy:
            operation.enqueued_at_ms = self._monotonic_ms()
            return operation.future()
        context.is_busy = True
        if operation.is_batchable:
            if context.is_lingering:
                operation.enqueued_at_ms = self._monotonic_ms()
                return operation.future()
            if context.linger_backoff_remaining:
                context.linger_backoff_remaining -= 1
            else:
                self._start_linger(context)
        self._start_drain(context)
        return operation.response() if operation.is_done else operation.future()

    def _start_linger(self, context: CoordinatorContext[S]) -> None:
        """Accumulate the shard's batchable operations until the end of this event loop iteration."""
        if not self._lingering:
            asyncio.get_running_loop().call_soon(self._flush_lingering)
        self._lingering.append(context)
        context.is_lingering = True

    def _flush_lingering(self) -> None:
        contexts, self._lingering = self._lingering, []
        for context in contexts:
            context.is_lingering = False
            # If `CoordinatorAppender.drain` is already running, it also writes the lingering operations.
            if context.queue and not context.is_writing:
                if len(context.queue) == 1:
                    context.linger_backoff_remaining = LINGER_BACKOFF_WRITES
                self._start_drain(context)

    def _start_drain(self, context: CoordinatorContext[S]) -> None:
        # Spawn a task only if the append suspends.
        is_done, continuation = start_inline(self._appender.drain(context))
        if not is_done:
            self._tasks.spawn(f"{self._name}-write-{context.partition}", continuation)
