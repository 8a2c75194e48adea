"""Transaction coordinator service: routes requests to shards and runs background work.

A shard holds the transactional ids of one partition of `__transaction_state`. No transactional ids exist until
FindCoordinator creates that topic.

In the background, the coordinator writes the markers of prepared transactions (those in PrepareCommit or PrepareAbort),
aborts timed-out transactions and expires idle transactional ids.

Mirrors Kafka's TransactionCoordinator and TransactionStateManager.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, starmap
from typing import ClassVar, TypeVar

from odradek.broker.coordinator.errors import (
    CoordinatorError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
)
from odradek.broker.coordinator.runtime.base import Coordinator
from odradek.broker.coordinator.runtime.interfaces import CoordinatorLog, CoordinatorResult, TaskSpawner
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator
from odradek.broker.coordinator.runtime.timers import TimeSource
from odradek.broker.coordinator.transaction.errors import (
    ConcurrentTransactions,
    InvalidTransactionalRequest,
    InvalidTransactionTimeout,
    ProducerIdNeeded,
    TransactionalIdNotFound,
)
from odradek.broker.coordinator.transaction.listing import TransactionFilter, TransactionListing, filter_by_id_pattern
from odradek.broker.coordinator.transaction.markers import ExponentialBackoff, TransactionMarkerSender
from odradek.broker.coordinator.transaction.memory import TransactionMemory
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.coordinator.transaction.shard import TransactionShard
from odradek.broker.coordinator.transaction.state import (
    PREPARED_STATES,
    TRANSACTION_VERSION_2,
    ProducerIdAndEpoch,
    TransactionMetadata,
)
from odradek.broker.partition.errors import PartitionError
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.state_budget import IdleId, StateKind, StateSource
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.runtime.waiting import MaybeAwaitable, catch, gather_inline, resolve, then
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import TransactionConfig
from odradek.protocol.errors import ErrorCode
from odradek.storage.errors import StorageError
from odradek.storage.segment.names import TRANSACTION_STATE_TOPIC
from odradek.storage.types import TopicPartition

logger = logging.getLogger(__name__)

R = TypeVar("R")

COMPLETION_WAIT_MS = 1_000
"""How long EndTxn waits for the markers if they may be written by other brokers."""
MAX_ADD_ATTEMPTS = 16
EXPIRED_IDS_PER_OPERATION = 1_000
"""Requests for the same shard run between two such operations."""
EXPIRY_TIMEOUT_S = 5.0


def _require_producer(producer: ProducerIdAndEpoch | None) -> ProducerIdAndEpoch:
    if producer is None:
        raise ConcurrentTransactions
    return producer


class TransactionCoordinator(Coordinator[TransactionShard]):
    """Coordinates the transactional ids whose `__transaction_state` partitions this broker leads.

    Transactions that are still prepared at shutdown are completed after the next startup. Besides the errors that they
    list, request methods can raise CoordinatorLoadInProgress, NotCoordinator, CoordinatorNotAvailable,
    InvalidTransactionalRequest and, if they write, WriteFailed.

    Args:
        log: Access to `__transaction_state`.
        now_ms: Returns the time in epoch milliseconds.
        expiry_now_ms: Replaces `now_ms` for the expiration of transactional ids.
        transaction_version: Returns the finalized transaction.version.
        run_in_executor: Runs regex matching off the event loop.
        limits: Memory limits. None disables them.
        max_batch_bytes: Size limit of a record batch written to `__transaction_state`.
        min_producer_id: Producers with lower ids are fenced, because a restore may have lost their latest state. They
            could otherwise commit a part of a transaction.
        has_remote_leaders: Whether partition leaders may be other brokers. EndTxn then waits for the markers.
        has_journal: Whether markers wait for a sync. EndTxn then waits for them too.
        shards_move: Whether shards move between brokers. Transaction timeouts then start again when a shard is loaded,
            because producers could not end their transactions before.
    """

    NAME: ClassVar[str] = "transaction-coordinator"
    TOPIC: ClassVar[str] = TRANSACTION_STATE_TOPIC

    def __init__(
        self,
        *,
        node_id: int,
        log: CoordinatorLog,
        tasks: TaskSpawner,
        time_source: TimeSource,
        config: TransactionConfig,
        internal_topics: InternalTopicCreator,
        producer_ids: ProducerIdManager,
        markers: TransactionMarkerSender,
        now_ms: Callable[[], int],
        transaction_version: Callable[[], int],
        run_in_executor: RunInExecutor,
        expiry_now_ms: Callable[[], int] | None = None,
        limits: ResourceLimits | None = None,
        max_batch_bytes: int = 1_000_000,
        min_producer_id: int = 0,
        has_remote_leaders: bool = False,
        has_journal: bool = False,
        shards_move: bool = False,
    ) -> None:
        self._has_remote_leaders = has_remote_leaders
        self._has_journal = has_journal
        self._min_producer_id = min_producer_id
        self._shards_move = shards_move
        self._expiry_now_ms = expiry_now_ms or now_ms
        self._completions: dict[str, asyncio.Task[None]] = {}  # of prepared transactions, by transactional id
        limits = limits or ResourceLimits()
        self._threads = limits.coordinator_threads
        self._time_source = time_source
        self._memory = TransactionMemory(limits.state)
        self._config = config
        self._producer_ids = producer_ids
        self._marker_sender = markers
        self._transaction_version = transaction_version
        self._run_in_executor = run_in_executor
        super().__init__(
            node_id,
            log,
            tasks,
            time_source,
            internal_topics,
            now_ms=now_ms,
            max_batch_bytes=max_batch_bytes,
            limits=limits,
        )
        self._abort_timer = self._timers.create_timer(self._abort_periodically)
        self._id_expiration_timer = self._timers.create_timer(self._expire_periodically)
        self._is_timeout_scan_running = False
        self.completing_transaction_count = 0
        self.timed_out_count = 0
        self.max_timeout_ms = config.max_timeout_ms

    # -- lifecycle --------------------------------------------------------------------------------------------------

    def _start_periodic_tasks(self) -> None:
        self._abort_timer.start(self._config.timeout_check_interval_ms)
        self._id_expiration_timer.start(self._config.expiration_check_interval_ms)

    def _new_shard(self, partition: int) -> TransactionShard:
        return TransactionShard(
            partition, self._now_ms, self._transaction_version, self._on_prepared, self._memory, self._min_producer_id
        )

    def _on_shard_loaded(self, partition: int, shard: TransactionShard) -> None:
        if self._shards_move:
            shard.timeouts_start_ms = self._now_ms()

    def _partition_for(self, transactional_id: str) -> int:
        if not transactional_id and not self._is_closed:
            raise InvalidTransactionalRequest
        return self._resolve_partition(transactional_id, NotCoordinator)

    # -- producers --------------------------------------------------------------------------------------------------

    def init_producer_id(
        self,
        transactional_id: str,
        timeout_ms: int,
        expected: ProducerIdAndEpoch | None,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> MaybeAwaitable[ProducerIdAndEpoch]:
        """Handle InitProducerId for a transactional id, fencing the previous producer.

        Args:
            expected: The producer's current id and epoch when it recovers from an error, or None.

        Returns:
            The producer id and epoch to use.

        Raises:
            InvalidTransactionTimeout: The timeout is outside the allowed range.
            ConcurrentTransactions: The previous transaction is still being completed or aborted.
            ProducerFenced: `expected` is outdated.
            ApiError: The transactional id is new, and does not fit into the state budget.
        """
        if not transactional_id:
            raise InvalidTransactionalRequest
        if not 0 < timeout_ms <= self._config.max_timeout_ms:
            raise InvalidTransactionTimeout
        producer = self._schedule_with_producer_id(
            self._partition_for(transactional_id),
            transactional_id,
            lambda shard, new_producer_id: shard.init_producer_id(
                transactional_id, expected, timeout_ms, new_producer_id, principal
            ),
            principal,
        )
        return then(producer, _require_producer)

    def add_partitions(
        self,
        transactional_id: str,
        producer: ProducerIdAndEpoch,
        partitions: Collection[TopicPartition],
        *,
        client_transaction_version: int = 0,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> MaybeAwaitable[None]:
        """Add partitions to a transaction, starting it if necessary.

        Args:
            client_transaction_version: Transaction version (KIP-890) that the request's API version implies.

        Raises:
            CoordinatorError: The producer is unknown or fenced, or the transaction is still changing state.
        """
        attempt = partial(
            self._schedule,
            self._partition_for(transactional_id),
            transactional_id,
            lambda shard: shard.add_partitions(
                transactional_id, producer, partitions, client_transaction_version, principal
            ),
            principal,
            partitions,
        )
        return self._retry_concurrent_add(transactional_id, attempt) if self._has_remote_leaders else attempt()

    async def _retry_concurrent_add(self, transactional_id: str, attempt: Callable[[], MaybeAwaitable[None]]) -> None:
        # The leaders of several partitions add them at the same time, but a batch holds only one change per id. Trying
        # again queues the request behind that batch, which is much faster than the leader's retry backoff.
        for attempts_left in reversed(range(MAX_ADD_ATTEMPTS)):
            try:
                await resolve(attempt())
                return
            except ConcurrentTransactions:
                if not attempts_left or self.is_ending(transactional_id):
                    raise

    def verify(
        self,
        transactional_id: str,
        producer_id: int,
        producer_epoch: int,
        partitions: Collection[TopicPartition],
        *,
        add: bool,
        principal: str = ANONYMOUS_PRINCIPAL,
    ) -> MaybeAwaitable[dict[TopicPartition, ErrorCode]]:
        """Verify that partitions are part of a producer's transaction (KIP-890).

        Args:
            add: True to add missing partitions to the transaction instead of rejecting them (transaction version 2).

        Returns:
            An error code per partition; NONE allows the write. Coordinator errors are returned, not raised.
        """
        producer = ProducerIdAndEpoch(producer_id, producer_epoch)
        return catch(
            CoordinatorError,
            lambda: self._verify(transactional_id, producer, partitions, add, principal),
            lambda error: dict.fromkeys(partitions, error.error_code),
        )

    def _verify(
        self,
        transactional_id: str,
        producer: ProducerIdAndEpoch,
        partitions: Collection[TopicPartition],
        add: bool,
        principal: str,
    ) -> MaybeAwaitable[dict[TopicPartition, ErrorCode]]:
        if not add:
            partition = self._partition_for(transactional_id)
            return self._runtime.get_shard(partition).verify(transactional_id, producer, partitions)
        added = self.add_partitions(
            transactional_id,
            producer,
            partitions,
            client_transaction_version=TRANSACTION_VERSION_2,
            principal=principal,
        )
        return then(added, lambda _: dict.fromkeys(partitions, ErrorCode.NONE))

    def is_ending(self, transactional_id: str) -> bool:
        """Return whether a transaction is in the PrepareCommit or PrepareAbort state.

        Args:
            transactional_id: The id to check. The result is False if it is unknown or its partition is not loaded.
        """
        try:
            return self._runtime.get_shard(self._partition_for(transactional_id)).is_ending(transactional_id)
        except CoordinatorError:
            return False

    def end_transaction(
        self,
        transactional_id: str,
        producer: ProducerIdAndEpoch,
        *,
        is_commit: bool,
        client_transaction_version: int,
        tenant: str = UNKNOWN_TENANT,
    ) -> MaybeAwaitable[ProducerIdAndEpoch]:
        """Handle EndTxn, returning once the PrepareCommit or PrepareAbort record is written.

        If an abort does not bump the epoch, its PrepareAbort record is also synced, unless the journal holds it.
        If a power failure undid it, the producer would continue the old transaction, and commit the records that it has
        aborted. CompleteAbort needs no sync: see `TransactionShard.complete`.

        With a journal or in a cluster, this also waits for the transaction to complete, so that the next one starts
        without a retry backoff. In a cluster, it never succeeds earlier without an epoch bump: a partition's leader
        cannot ask `is_ending` of another broker, and would take the producer's next batch for a part of this one.

        Args:
            client_transaction_version: Transaction version (KIP-890) that the request's API version implies.

        Returns:
            The producer id and epoch for the next transaction.

        Raises:
            CoordinatorError: The producer is unknown or fenced, the transaction is still changing state, or it cannot
                be committed or aborted in its current state.
        """
        partition = self._partition_for(transactional_id)
        next_producer = self._schedule_with_producer_id(
            partition,
            transactional_id,
            lambda shard, new_producer_id: shard.end_transaction(
                transactional_id,
                producer,
                is_commit=is_commit,
                client_transaction_version=client_transaction_version,
                new_producer_id=new_producer_id,
            ),
            tenant,
        )
        # Flush first, because a later flush would also wait for the completion record.
        response = then(next_producer, partial(self._flush_if_required, partition, producer, is_commit=is_commit))
        if self._has_remote_leaders or self._has_journal:
            return then(response, partial(self._wait_for_completion, transactional_id, producer))
        return response

    def _flush_if_required(
        self, partition: int, producer: ProducerIdAndEpoch, next_producer: ProducerIdAndEpoch, *, is_commit: bool
    ) -> MaybeAwaitable[ProducerIdAndEpoch]:
        is_abort_without_epoch_bump = not is_commit and next_producer == producer
        must_flush = is_abort_without_epoch_bump and not self._has_remote_leaders
        return self._flush(partition, next_producer) if must_flush else next_producer

    async def _flush(self, partition: int, response: R) -> R:
        try:
            await self._log.flush(partition)
        except (PartitionError, StorageError) as failure:
            raise CoordinatorNotAvailable from failure
        return response

    async def _wait_for_completion(
        self, transactional_id: str, producer: ProducerIdAndEpoch, next_producer: ProducerIdAndEpoch
    ) -> ProducerIdAndEpoch:
        if (completion := self._completions.get(transactional_id)) is not None:
            await asyncio.wait([completion], timeout=COMPLETION_WAIT_MS / 1000)
        must_be_complete = self._has_remote_leaders and next_producer == producer
        if must_be_complete and self.describe(transactional_id).state in PREPARED_STATES:
            raise ConcurrentTransactions
        return next_producer

    def _schedule_with_producer_id(
        self,
        partition: int,
        transactional_id: str,
        operation: Callable[[TransactionShard, int | None], CoordinatorResult[R]],
        tenant: str = UNKNOWN_TENANT,
        new_id: int | None = None,
    ) -> MaybeAwaitable[R]:
        """Run `operation(shard, new_id)`, write its records and return its response.

        The first attempt passes None. If it raises ProducerIdNeeded, allocate a producer id and try again with that id.
        """
        attempt = partial(self._schedule, partition, transactional_id, lambda shard: operation(shard, new_id), tenant)
        return catch(
            ProducerIdNeeded, attempt, lambda _: self._retry_with_new_id(partition, transactional_id, operation, tenant)
        )

    def _retry_with_new_id(
        self,
        partition: int,
        transactional_id: str,
        operation: Callable[[TransactionShard, int | None], CoordinatorResult[R]],
        tenant: str,
    ) -> MaybeAwaitable[R]:
        retry = partial(self._schedule_with_producer_id, partition, transactional_id, operation, tenant)
        return then(self._producer_ids.generate_producer_id(), retry)

    def _schedule(
        self,
        partition: int,
        transactional_id: str,
        operation: Callable[[TransactionShard], CoordinatorResult[R]],
        tenant: str = UNKNOWN_TENANT,
        partitions: Collection[TopicPartition] = (),
    ) -> MaybeAwaitable[R]:
        request = transactional_id, partitions
        return self._runtime.schedule(partition, operation, is_batchable=True, tenant=tenant, request=request)

    # -- markers ----------------------------------------------------------------------------------------------------

    def _on_prepared(self, shard: TransactionShard, transactional_id: str) -> None:
        self.completing_transaction_count += 1
        self._completions[transactional_id] = self._tasks.spawn(
            "transaction-markers", self._write_markers_and_complete(shard, transactional_id)
        )

    async def _write_markers_and_complete(self, shard: TransactionShard, transactional_id: str) -> None:
        """Write a prepared transaction's markers, then its CompleteCommit or CompleteAbort record."""
        try:
            transaction = shard.transactions[transactional_id]
            coordinator_epoch = self._log.leader_epoch(shard.partition)
            if await self._marker_sender.send(
                transactional_id, transaction, coordinator_epoch, lambda: shard.is_closed
            ):
                await self._write_completion_with_retries(shard, transactional_id)
        finally:
            self.completing_transaction_count -= 1
            if self._completions.get(transactional_id) is asyncio.current_task():
                del self._completions[transactional_id]

    async def _write_completion_with_retries(self, shard: TransactionShard, transactional_id: str) -> None:
        backoff = ExponentialBackoff(self._time_source)
        while not shard.is_closed:
            try:
                await resolve(
                    self._schedule(shard.partition, transactional_id, lambda active: active.complete(transactional_id))
                )
                return
            except NotCoordinator:
                return  # The partition's next leader completes the transaction.
            except CoordinatorError as error:
                if shard.is_closed:
                    return
                code = error.error_code
                logger.warning(
                    "failed to write transaction completion, retrying transactional_id=%s error=%s",
                    transactional_id,
                    code.name,
                )
            await backoff.wait()

    # -- periodic ---------------------------------------------------------------------------------------------------

    def _abort_periodically(self) -> None:
        self._abort_timer.start(self._config.timeout_check_interval_ms)
        if not self._is_timeout_scan_running:
            self._is_timeout_scan_running = True
            self._tasks.spawn("transaction-timeouts", self.abort_timed_out_transactions())

    async def abort_timed_out_transactions(self) -> None:
        """Abort the transactions that have exceeded their timeout. Their markers are written afterwards."""
        try:
            async for partition in sliced(self._runtime.active_partitions()):
                async for transactional_id in sliced(self._runtime.get_shard(partition).timed_out_ids()):
                    await self._abort_if_timed_out(partition, transactional_id)
        except (NotCoordinator, CoordinatorLoadInProgress, CoordinatorNotAvailable):
            pass  # The partition was unloaded or is reloading. The next scan checks the remaining partitions.
        finally:
            self._is_timeout_scan_running = False

    async def _abort_if_timed_out(self, partition: int, transactional_id: str) -> None:
        try:
            was_aborted = await resolve(
                self._schedule_with_producer_id(
                    partition,
                    transactional_id,
                    lambda shard, new_id: shard.abort_if_timed_out(transactional_id, new_id),
                )
            )
        except NotCoordinator:
            raise
        except CoordinatorError as error:
            code = error.error_code
            logger.warning(
                "failed to abort timed-out transaction transactional_id=%s error=%s", transactional_id, code.name
            )
            return
        if was_aborted:
            self.timed_out_count += 1
            logger.info("aborted timed-out transaction transactional_id=%s", transactional_id)

    def _expire_periodically(self) -> None:
        self._id_expiration_timer.start(self._config.expiration_check_interval_ms)
        self._tasks.spawn("expire-transactional-ids", self.expire_transactional_ids())

    async def expire_transactional_ids(self) -> None:
        """Delete the ids that have been idle for transactional.id.expiration.ms."""
        used_before_ms = self._expiry_now_ms() - self._config.transactional_id_expiration_ms
        async for shard in sliced(self.shards()):
            ids = [idle async for idle in sliced(shard.list_idle_ids(used_before_ms)) if idle is not None]
            if ids and (count := await self._expire(ids, used_before_ms)):
                logger.info("transactional ids expired partition=%d count=%d", shard.partition, count)

    async def _expire(self, ids: Sequence[IdleId], used_before_ms: int) -> int:
        """Delete the ids that are still idle, and return their number. A later scan finds those that fail."""
        keys_by_partition: defaultdict[int, list[str]] = defaultdict(list)
        async for idle in sliced(ids):
            keys_by_partition[idle.location].append(str(idle.key))
        counts: list[int] = []
        expire = partial(self._expire_in_shard, used_before_ms=used_before_ms, counts=counts)
        with suppress(TimeoutError):
            async with timeout(EXPIRY_TIMEOUT_S):
                await gather_inline(starmap(expire, keys_by_partition.items()))
        return sum(counts)

    async def _expire_in_shard(self, partition: int, keys: list[str], used_before_ms: int, counts: list[int]) -> None:
        with suppress(CoordinatorError):  # the runtime logs failed writes
            for start in range(0, len(keys), EXPIRED_IDS_PER_OPERATION):
                batch = keys[start : start + EXPIRED_IDS_PER_OPERATION]
                operation = partial(TransactionShard.expire, transactional_ids=batch, used_before_ms=used_before_ms)
                counts.append(await self._runtime.execute(partition, operation))

    # -- state budget -----------------------------------------------------------------------------------------------

    def list_state_sources(self) -> list[StateSource]:
        """Return the sources through which the state budget measures this coordinator and expires its ids early."""
        return [
            StateSource(StateKind.TRANSACTIONAL_IDS, self._measure_ids, self._list_idle_ids, self._expire),
            StateSource(StateKind.OPEN_TRANSACTIONS, self._memory.measure_open_transactions),
        ]

    def _measure_ids(self) -> Iterator[tuple[str, int]]:
        return chain.from_iterable([shard.measure_ids() for shard in self.shards()])

    def _list_idle_ids(self, used_before_ms: int) -> Iterator[IdleId | None]:
        return chain.from_iterable([shard.list_idle_ids(used_before_ms) for shard in self.shards()])

    # -- admin requests --

    def describe(self, transactional_id: str) -> TransactionMetadata:
        """Look up a transactional id for DescribeTransactions.

        Args:
            transactional_id: The id to describe; must not be empty.

        Returns:
            The id's producer, state and partitions. A change that is still being written is not included.

        Raises:
            TransactionalIdNotFound: The id is unknown or has expired.
        """
        shard = self._runtime.get_shard(self._partition_for(transactional_id))
        transaction = shard.transactions.get(transactional_id)
        if transaction is None:
            raise TransactionalIdNotFound
        return transaction

    async def list_transactions(
        self,
        filters: TransactionFilter,
        id_pattern: str = "",
        may_describe: Callable[[str], bool] | None = None,
        tenant: str = UNKNOWN_TENANT,
    ) -> list[TransactionListing]:
        """Handle ListTransactions.

        Args:
            id_pattern: Regex that transactional ids must fully match, or "" for all.
            may_describe: Selects the ids that the client may see; None selects all. It is applied first, because the
                time that a pattern takes to match would reveal the others.

        Returns:
            The matching transactional ids with their metadata.

        Raises:
            InvalidRegularExpression: The pattern does not compile.
        """
        self._ensure_all_loaded()
        listings = await filters.select(self.shards(), now_ms=self._now_ms())
        if may_describe is not None:
            listings = [listing async for listing in sliced(listings) if may_describe(listing.transactional_id)]
        if id_pattern:
            async with self._threads.hold(tenant):
                listings = await self._run_in_executor(partial(filter_by_id_pattern, id_pattern, listings))
        return listings

    def count_by_state(self) -> Counter[str]:
        """Count the transactional ids in each state, for metrics.

        Returns:
            Counts by state name, such as "Ongoing". Partitions that are still loading are not included.
        """
        counts: Counter[str] = Counter()
        for shard in self.shards():
            counts.update({state.label: count for state, count in shard.state_counts.items() if count})
        return counts

    @property
    def retrying_marker_count(self) -> int:
        """The number of failed marker writes that are waiting for a retry."""
        return self._marker_sender.retrying_count
