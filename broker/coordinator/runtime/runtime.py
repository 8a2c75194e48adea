"""Coordinator runtime: loads shards, runs their commands one at a time and writes their records.

A shard is the in-memory state for one partition of the internal topic. A command is a function that reads a shard and
returns the records to write and a response.

On an idle shard, a command runs and its records are appended and applied before `schedule` returns. Only if the append
has to wait, for a flush or for the cluster's commit, are later commands queued. A command therefore never sees the
partial effects of another. Batchable commands, such as offset commits, share a batch when they are queued together.

A shard is *stale* once its log is no longer current: the leader epoch has changed, the outcome of an append is
unknown, or the broker has lost its read lease in cluster mode. A stale shard is replaced by a new one, which loads as
soon as the partition is available. An outage therefore looks like a failover: requests get retriable errors, and timers
start again.

Mirrors org.apache.kafka.coordinator.common.runtime.CoordinatorRuntime.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Final, Generic, TypeVar

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
    WriteFailed,
)
from odradek.broker.coordinator.runtime.context import (
    CoordinatorContext,
    CoordinatorOperation,
    CoordinatorState,
    InTransaction,
    estimate_memory,
)
from odradek.broker.coordinator.runtime.interfaces import (
    CoordinatorLog,
    CoordinatorResult,
    CoordinatorShard,
    TaskSpawner,
)
from odradek.broker.coordinator.runtime.loader import CoordinatorLoader
from odradek.broker.coordinator.runtime.metrics import CoordinatorRuntimeMetrics
from odradek.broker.coordinator.runtime.writer import CoordinatorWriter
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.tasks import start_inline
from odradek.broker.runtime.threads import current_threads
from odradek.protocol.errors import ErrorCode

S = TypeVar("S", bound=CoordinatorShard)
R = TypeVar("R")

logger: Final = logging.getLogger(__name__)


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
        self._monotonic_ns: Callable[[], int] = current_threads.get().monotonic_ns
        self._writer: CoordinatorWriter[S] = CoordinatorWriter(
            name=name,
            log=log,
            tasks=tasks,
            wall_clock_ms=wall_clock_ms,
            max_batch_bytes=max_batch_bytes,
            stats=self.stats,
            check_active=self._check_active,
        )
        self._loader: CoordinatorLoader[S] = CoordinatorLoader(name, log, self.stats, self._reload)
        # Updated by load and unload.
        self._contexts: dict[int, CoordinatorContext[S]] = {}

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
        context.fail_operations()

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
            if context.is_writing and is_blocked(context.partition):
                for operation in context.queue.pop_all():
                    is_marker = isinstance(operation.transaction, TransactionMarker)
                    if operation.is_background or operation.result is not None or is_marker:
                        context.queue.append(operation)
                    else:
                        operation.complete(WriteFailed(ErrorCode.COORDINATOR_NOT_AVAILABLE))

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
        context = self._contexts.get(partition)
        if context is None or not self._check_active(context):
            raise self._explain_inactive(context)
        return context.shard

    def _explain_inactive(self, context: CoordinatorContext[S] | None) -> CoordinatorError:
        if context is None:
            return NotCoordinator()
        if not self._log.has_lease():  # another broker may have taken over, so the client must not wait for this one
            return CoordinatorNotAvailable()
        return CoordinatorLoadInProgress() if context.state is CoordinatorState.LOADING else NotCoordinator()

    # -- commands ---------------------------------------------------------------------------------------------------

    def schedule(
        self,
        partition: int,
        command: Callable[[S], CoordinatorResult[R]],
        *,
        is_batchable: bool = False,
        tenant: str = UNKNOWN_TENANT,
        request: object = None,
        transaction: InTransaction = None,
        is_background: bool = False,
    ) -> R | asyncio.Future[R]:
        """Run a command immediately if the shard is idle, otherwise queue it.

        Args:
            partition: Partition of the internal topic.
            command: Computes records and a response from the shard. Its exceptions reach the caller.
            is_batchable: Whether the command may share a batch with adjacent commands. Such commands must not depend on
                each other's records.
            tenant: Determines the command's turn, and is charged while it is queued.
            request: The client's data that the command refers to. Its memory is measured only if it is queued.
            transaction: The producer's transaction to write the records in, or the marker to write instead of records.
                The append errors of a marker propagate unchanged.
            is_background: Whether no client would retry the command. It is then never rejected by the queue.

        Returns:
            The response, or a future of it if the command is queued or its write is in progress.

        Raises:
            CoordinatorLoadInProgress: The shard is still loading.
            NotCoordinator: The partition has no active shard.
            WriteFailed: The records could not be appended.
        """
        context = self._contexts.get(partition)
        if context is None or not self._check_active(context):
            raise self._explain_inactive(context)
        if not context.is_writing:
            response: R | asyncio.Future[R] = self._writer.run(context, command, transaction)
            return response
        operation = CoordinatorOperation(
            command, transaction, is_batchable=is_batchable, is_background=is_background, tenant=tenant
        )
        if not is_background:
            operation.charge(self._limits.coordinator_queues, estimate_memory(request))
        operation.enqueued_at_ns = self._monotonic_ns()
        context.queue.append(operation)
        return operation.future

    async def execute(self, partition: int, command: Callable[[S], CoordinatorResult[R]], **options: Any) -> R:
        """Run a command and return its response once its records are committed. Takes the options of `schedule`."""
        response = self.schedule(partition, command, **options)
        return await response if isinstance(response, asyncio.Future) else response

    def submit(self, partition: int, command: Callable[[S], CoordinatorResult[None]]) -> None:
        """Run a fire-and-forget command, such as a timeout or cleanup, and log any failure.

        Args:
            partition: Partition of the internal topic. The command is dropped if the partition has no active shard.
            command: Computes the records to write from the shard.
        """
        context = self._contexts.get(partition)
        if context is None or not self._check_active(context):
            return
        try:
            result = self.schedule(partition, command, is_background=True)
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
