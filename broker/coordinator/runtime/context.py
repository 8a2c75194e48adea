"""The lifecycle state of a shard, and the operations that wait while it has a write in flight."""

from __future__ import annotations

import asyncio
import gc
from collections import OrderedDict, deque
from collections.abc import Callable
from enum import Enum
from typing import Any, Final, Generic, NamedTuple, TypeVar

from odradek.broker.coordinator.errors import CoordinatorNotAvailable, NotCoordinator, WriteFailed
from odradek.broker.coordinator.runtime.interfaces import CoordinatorResult, CoordinatorShard
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT, ResourceLimit
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.batch import NO_PRODUCER_ID
from odradek.storage.producers.verification import VerificationGuard

S = TypeVar("S", bound=CoordinatorShard)

OPERATION_BYTES: Final = 1_000
"""The memory of a queued operation without its request. Clients that disconnect leave theirs in the queue."""
OBJECT_BYTES: Final = 48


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


InTransaction = TransactionalWrite | TransactionMarker | None
"""The part that a write has in a transaction: it adds records, it ends the transaction, or it has none."""


class CoordinatorOperation(Generic[S]):
    """A command whose caller has to wait. See `CoordinatorRuntime.schedule` for the arguments."""

    def __init__(
        self,
        command: Callable[[S], CoordinatorResult[Any]],
        transaction: InTransaction = None,
        *,
        is_batchable: bool = False,
        is_background: bool = False,
        tenant: str = UNKNOWN_TENANT,
    ) -> None:
        self.command = command
        self.transaction = transaction
        self.producer_id = NO_PRODUCER_ID if transaction is None else transaction.producer_id
        self.is_batchable = is_batchable
        self.is_background = is_background
        self.tenant = tenant
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.result: CoordinatorResult[Any] | None = None  # set once the command has run
        self.enqueued_at_ns = 0
        self._charge: tuple[ResourceLimit, int] | None = None

    def charge(self, limit: ResourceLimit, request_bytes: int) -> None:
        """Count the operation's memory until it completes, or raise CoordinatorNotAvailable if it does not fit."""
        size_bytes = OPERATION_BYTES + request_bytes
        if not limit.try_acquire(size_bytes, self.tenant):
            raise CoordinatorNotAvailable(f"Too many requests are queued within the budget {limit.name}")
        self._charge = limit, size_bytes

    def complete(self, error: Exception | None) -> None:
        """Pass the error, or otherwise the response, to the caller if it is still waiting."""
        if self._charge is not None:
            limit, size_bytes = self._charge
            limit.add(-size_bytes, self.tenant)
            self._charge = None
        if self.future.done():
            return
        if error is None:
            assert self.result is not None
            self.future.set_result(self.result.response)
        else:
            self.future.set_exception(error)
            self.future.exception()  # asyncio would log it if the client has disconnected


def estimate_memory(request: object) -> int:
    """Estimate the bytes of all the data that a request refers to. It must not contain a reference cycle."""
    size_bytes = 0
    items: list[object] = [request]
    while items:
        size_bytes += OBJECT_BYTES * len(items)
        containers: list[object] = []
        for item in items:
            if isinstance(item, (str, bytes)):
                size_bytes += len(item) * (1 if isinstance(item, bytes) or item.isascii() else 4)
            elif isinstance(item, dict):
                containers.append([*item, *item.values()])  # the garbage collector skips keys that are strings
            elif not callable(item):
                containers.append(item)
        items = gc.get_referents(*containers)
    return size_bytes


class OperationQueue(Generic[S]):
    """The queued operations of a shard. Tenants take turns, because each write can take many milliseconds.

    Two kinds of operation keep their order of arrival:

    - A producer's transactional writes and markers. Otherwise a write could become part of another transaction.
    - A background operation follows all earlier ones. Otherwise a session timeout could overtake a heartbeat.
    """

    def __init__(self) -> None:
        self.first: CoordinatorOperation[S] | None = None  # never displaced, because its command may have run
        self._others: OrderedDict[CoordinatorOperation[S], None] = OrderedDict()  # in order of arrival
        self._turns: RoundRobinQueue[CoordinatorOperation[S]] = RoundRobinQueue()
        self._by_producer: dict[int, deque[CoordinatorOperation[S]]] = {}  # in order of arrival
        self._skipped: set[CoordinatorOperation[S]] = set()  # their turn came before that of their predecessor

    def append(self, operation: CoordinatorOperation[S]) -> None:
        """Queue an operation."""
        if self.first is None:
            self.first = operation
            return
        self._others[operation] = None
        if not operation.is_background:
            self._turns.add(operation, operation.tenant)
        if operation.producer_id != NO_PRODUCER_ID:
            self._by_producer.setdefault(operation.producer_id, deque()).append(operation)

    def popleft(self) -> CoordinatorOperation[S]:
        """Remove and return the next operation."""
        operation = self.first
        assert operation is not None
        self.first = self._select_next() if len(self._others) else None
        return operation

    def pop_all(self) -> list[CoordinatorOperation[S]]:
        """Remove all operations, and return them in the order in which they would run."""
        return [] if self.first is None else [self.popleft() for _ in range(1 + len(self._others))]

    def _select_next(self) -> CoordinatorOperation[S]:
        oldest = next(iter(self._others))
        operation = oldest if oldest.is_background else self._pop_turn()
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
    """A shard with its lifecycle state and its waiting operations."""

    def __init__(self, partition: int, shard: S) -> None:
        self.partition = partition
        self.shard = shard
        self.state = CoordinatorState.LOADING
        self.leader_epoch = -1  # set when the partition has been opened
        self.on_loaded_callbacks: deque[Callable[[], None]] = deque()
        self.is_writing = False  # while this is False, `in_flight` and `queue` are empty
        self.in_flight: list[CoordinatorOperation[S]] = []
        self.queue: OperationQueue[S] = OperationQueue()

    def fail_operations(self) -> None:
        """Fail all operations with NOT_COORDINATOR. The records of those in flight may still be committed."""
        operations, self.in_flight = self.in_flight, []
        for operation in operations:
            operation.complete(WriteFailed(ErrorCode.NOT_COORDINATOR))
        for operation in self.queue.pop_all():
            operation.complete(NotCoordinator())
