"""The controller of a single node, which serializes metadata changes, commits them and publishes the results.

An operation is one metadata change, such as a CreateTopics request. A `plan_*` function validates it and generates its
records from the pending image, which includes records that are appended but not yet flushed. The records are appended
and replayed synchronously, so the next operation sees them. A large operation is planned, encoded and replayed in an
executor, while later operations wait for a lock.

One flush runs at a time, and operations that arrive during it share the next one. After a flush, the controller
publishes each operation's image in log order and resumes its caller. An operation without records also waits for
earlier operations, because it may have read uncommitted state.

A failed append or flush is fatal. Nothing more is written, and all pending and future operations fail.

Source: QuorumController, DeferredEventQueue.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple, TypeVar

from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller.base import (
    MAX_INLINE_OPERATION_SIZE,
    MIN_RECORDS_BETWEEN_SNAPSHOTS,
    Controller,
    Planner,
    estimate_record_count,
)
from odradek.broker.metadata.controller.brokers import BrokerRegistration, new_broker_image, plan_fencing
from odradek.broker.metadata.controller.directories import (
    DirectoryAssignments,
    plan_assign_directories,
    plan_cordon_directories,
    plan_dirs_offline,
    plan_startup_elections,
)
from odradek.broker.metadata.controller.result import (
    MAX_RECORDS_PER_OPERATION,
)
from odradek.broker.metadata.controller.topics import (
    TopicControlContext,
)
from odradek.broker.metadata.errors import (
    ControllerClosed,
)
from odradek.broker.metadata.features import METADATA_VERSION
from odradek.broker.metadata.image import LOST_DIR, MetadataDelta, MetadataImage
from odradek.broker.metadata.log import MetadataLog, Voter
from odradek.broker.metadata.snapshot import (
    UNLIMITED_RETENTION,
    MetadataRetention,
    broker_record,
    snapshot_deletion_reason,
)
from odradek.broker.runtime.descriptors import retry_transient, retry_transient_io
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.tasks import TaskOwner
from odradek.protocol.stored.cluster import AbortTransactionRecord, NoOpRecord
from odradek.protocol.stored.raft import KRaftVersionRecord
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.errors import StorageError, StorageFailure

logger = logging.getLogger(__name__)

R = TypeVar("R")


class _PendingOperation(NamedTuple):
    """An operation whose records are appended and replayed, but not yet flushed and published."""

    end_offset: int
    image: MetadataImage
    delta: MetadataDelta | None
    commit_future: asyncio.Future[None]


class _PreparedBatch(NamedTuple):
    """Encoded records and the result of replaying them, valid until the next append."""

    batch: bytearray
    image: MetadataImage
    delta: MetadataDelta


class SnapshotPolicy(NamedTuple):
    """When to create and delete metadata snapshots."""

    max_bytes: int
    """`metadata.log.max.record.bytes.between.snapshots`."""
    max_interval_ms: int = 0
    """`metadata.log.max.snapshot.interval.ms`. 0 disables time-based snapshots."""
    min_records: int = MIN_RECORDS_BETWEEN_SNAPSHOTS
    retention: MetadataRetention = UNLIMITED_RETENTION
    """Retention of snapshots and of the log segments they cover."""


class QuorumController(Controller):
    """The only component that appends to a local KRaft log.

    Args:
        tasks: Owns the background tasks and receives their failures.
        limits: Provides the state budget.
        can_snapshot: Returns False while a subscriber needs the next startup to replay the records since the latest
            snapshot.
    """

    def __init__(
        self,
        *,
        topic_policy: TopicControlContext,
        snapshot_policy: SnapshotPolicy,
        clock: Clock,
        rng: Rng,
        run_in_executor: RunInExecutor,
        tasks: TaskOwner,
        limits: ResourceLimits | None = None,
        can_snapshot: Callable[[], bool] = lambda: True,
    ) -> None:
        super().__init__(
            topic_policy=topic_policy, clock=clock, rng=rng, run_in_executor=run_in_executor, tasks=tasks, limits=limits
        )
        self._log: MetadataLog  # set by load
        self._snapshot_policy = snapshot_policy
        # The committed image plus all uncommitted records. The next operation is validated against it.
        self._pending_image = self.image
        # Whether the log ends inside a transaction. Set by load.
        self._has_open_transaction = False
        # Operations that are appended but not yet published, in log order.
        self._pending_operations: deque[_PendingOperation] = deque()
        self._flush_task: asyncio.Task[None] | None = None
        # Set while a snapshot is being written. Stays set after a failure, which prevents retries.
        self._snapshot_task: asyncio.Task[None] | None = None
        self._last_snapshot_ns = clock.monotonic_ns()
        self._can_snapshot = can_snapshot
        # Set while old snapshots are being deleted.
        self._retention_task: asyncio.Task[None] | None = None
        # Held from planning to appending, so that the pending image cannot change in between.
        self._write_lock = asyncio.Lock()

    @property
    def epoch(self) -> int:
        """The current quorum epoch."""
        return self._log.epoch

    @property
    def voter(self) -> Voter:
        """This node, the quorum's only voter."""
        return self._log.voter

    @property
    def removed_tiered_ids(self) -> frozenset[bytes]:
        """The possibly tiered topics whose deletion `load` has replayed: those deleted since the latest snapshot."""
        return self._log.removed_tiered_ids

    def load(self, log: MetadataLog) -> MetadataImage:
        """Replay the metadata log without appending or publishing anything. Blocks on disk I/O.

        Args:
            log: The open metadata log, which the controller closes.

        Returns:
            The image at the log end.

        Raises:
            MetadataError: The log is corrupt or unsupported.
            StorageError: The log cannot be read.
        """
        self._log = log
        self._pending_image, self._has_open_transaction = log.load()
        self.image = self._pending_image
        return self.image

    async def start(
        self,
        registration: BrokerRegistration,
        assignments: DirectoryAssignments,
        before_publish: Callable[[MetadataImage], Awaitable[None]] | None = None,
    ) -> MetadataImage:
        """Begin a quorum epoch, register this broker and elect it leader of its partitions.

        Call after `load` and before serving requests, since it blocks on disk I/O.

        Args:
            assignments: The actual log directory of each local partition.
            before_publish: Awaited with the first image, once it is committed.

        Returns:
            The first published image.

        Raises:
            StorageError: The metadata log cannot be written.
        """
        self.damaged_partitions = frozenset(tp for tp, directory in assignments.items() if directory == LOST_DIR)
        self._log.begin_epoch()
        if self._has_open_transaction:
            self._append_and_replay([AbortTransactionRecord(reason="Controller failover")])
        if METADATA_VERSION not in self._pending_image.features:
            self._append_and_replay(self._log.bootstrap_batch())
        self._append_and_replay([broker_record(new_broker_image(registration, self._log.end_offset))])
        changes = [
            *plan_fencing(self._pending_image, self._node_id),
            *plan_startup_elections(self._pending_image, self._node_id, assignments),
        ]
        for batch_start in range(0, len(changes), MAX_RECORDS_PER_OPERATION):
            self._append_and_replay(changes[batch_start : batch_start + MAX_RECORDS_PER_OPERATION])
        await self._commit()
        if before_publish is not None:
            await before_publish(self._pending_image)
        self.image = self._pending_image
        self._started = True
        self._publishers.publish_initial(self.image)
        self._maybe_snapshot()
        return self.image

    def fail(self, failure: StorageFailure) -> None:
        """Stop writing and fail all pending operations."""
        self._fail(failure)

    async def close(self) -> None:
        """Wait for pending operations and close the log.

        Raises:
            StorageFailure: Closing failed, or the log had failed earlier. A failed log is not flushed again, because a
                second fsync could falsely report success.
        """
        running_tasks = [
            task for task in (self._flush_task, self._snapshot_task, self._retention_task) if task is not None
        ]
        if running_tasks:
            await asyncio.wait(running_tasks)
        self._fail(ControllerClosed("the controller is closed"))
        if isinstance(self._failure, StorageFailure):
            self._log.close_without_flush()
            raise self._failure
        self._log.close()

    async def assign_directories(self, directories: DirectoryAssignments) -> None:
        """Record the log directories of this broker's replicas."""
        await self.execute(
            lambda image: plan_assign_directories(image, self._node_id, directories), size=len(directories)
        )

    async def handle_directories_offline(self, offline: Collection[bytes], assignments: DirectoryAssignments) -> None:
        """Record log directory failures and leave the affected partitions without a leader.

        Args:
            offline: Ids of the failed directories.
            assignments: The actual directory of every local partition, including the failed ones.
        """
        async with self._write_lock:
            records = plan_dirs_offline(self._pending_image, self._node_id, offline, assignments).records
            batch_starts = range(0, len(records), MAX_RECORDS_PER_OPERATION)
            futures = [
                self._submit(records[batch_start : batch_start + MAX_RECORDS_PER_OPERATION])
                for batch_start in batch_starts
            ]
        await asyncio.gather(*(commit_future for commit_future in futures if commit_future is not None))

    async def cordon_directories(self, cordoned: Collection[bytes]) -> None:
        """Record which log directories accept no new replicas, if `metadata.version` supports it.

        Args:
            cordoned: Ids of all cordoned directories.
        """
        await self.execute(lambda image: plan_cordon_directories(image, self._node_id, cordoned))

    async def refresh(self) -> None:
        """Return immediately, because no other broker changes the metadata."""

    def run_maintenance(self) -> None:
        """Start a snapshot if one is due, and apply metadata retention in the background."""
        if self._failure is None:
            self._maybe_snapshot()
            if self._retention_task is None:
                self._retention_task = self._tasks.spawn("retention", self._apply_retention())

    async def _execute(self, planner: Planner[R], *, validate_only: bool, size: int, held: ExitStack) -> R:
        """Plan, append and replay records, then wait until they and all earlier records are durable."""
        async with self._write_lock:
            plan = await self._plan(planner, self._pending_image, size)
            records, prepared = [] if validate_only else plan.records, None
            if records and isinstance(records[0], KRaftVersionRecord) and self._failure is None:
                with self._handle_append_errors():
                    self._log.upgrade_kraft_version()
                records = [NoOpRecord(), *records[1:]]  # its commit includes the control batch
            if records and max(size, len(records)) > MAX_INLINE_OPERATION_SIZE:
                prepared = await self._run_in_executor(partial(self._prepare, records))
            commit_future = self._submit(records, prepared)
        if commit_future is not None:
            slot = held.pop_all()
            commit_future.add_done_callback(lambda _: slot.close())
            await asyncio.shield(commit_future)
        return plan.result

    def _submit(self, records: Sequence[object], prepared: _PreparedBatch | None = None) -> asyncio.Future[None] | None:
        """Append and replay records. Return a future for their commit, or None if nothing is pending."""
        if self._failure is not None:
            raise ControllerClosed(f"the controller stopped: {self._failure}") from self._failure
        delta = self._append_and_replay(records, prepared) if records else None
        if delta is None and not self._pending_operations:
            return None
        commit_future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._pending_operations.append(
            _PendingOperation(self._log.end_offset, self._pending_image, delta, commit_future)
        )
        if self._flush_task is None:
            self._flush_task = self._tasks.spawn("flush", self._flush_pending())
        return commit_future

    def _append_and_replay(self, records: Sequence[object], prepared: _PreparedBatch | None = None) -> MetadataDelta:
        """Append records as one batch and replay them on the pending image."""
        prepared = prepared or self._prepare(records)
        with self._handle_append_errors():
            self._log.append(records, prepared.batch)
        self._pending_image = prepared.image
        return prepared.delta

    @contextmanager
    def _handle_append_errors(self) -> Iterator[None]:
        """Convert a StorageError to ControllerClosed. A disk failure is fatal."""
        try:
            yield
        except StorageError as failure:
            if isinstance(failure, StorageFailure) and failure.is_transient:
                raise ControllerClosed(f"the controller is temporarily unavailable: {failure}") from failure
            self._fail(failure)
            self._tasks.report_failure("append", failure)
            raise ControllerClosed(f"the controller stopped: {failure}") from failure

    def _prepare(self, records: Sequence[object]) -> _PreparedBatch:
        batch, base_offset = self._log.build_next_batch(records), self._log.end_offset
        # A new kraft.version enters the image with the next data batch, so that it is never seen before its commit.
        builder = MetadataImageBuilder(replace(self._pending_image, kraft_version=self._log.kraft_version))
        for offset, record in enumerate(records, base_offset):
            builder.replay(record, offset)
        image, delta = builder.build(
            end_offset=base_offset + len(records), epoch=self._log.epoch, timestamp_ms=self._clock.now_ms()
        )
        return _PreparedBatch(batch, image, delta)

    async def _flush_pending(self) -> None:
        """Flush until no operations are pending. At most one such task runs at a time."""
        try:
            while self._pending_operations:
                await self._commit_and_publish()
        except BaseException as failure:
            self._fail(failure)
            raise
        finally:
            self._flush_task = None
        self._maybe_snapshot()

    async def _commit_and_publish(self) -> None:
        end_offset = await self._commit()
        while self._pending_operations and self._pending_operations[0].end_offset <= end_offset:
            operation = self._pending_operations[0]
            if operation.delta is not None:
                await self._publishers.run_pre_publish_hooks(operation.delta, operation.image)
                if self._failure is not None:
                    return  # an append failed meanwhile, which failed all pending operations
            self._pending_operations.popleft()
            self.image = operation.image
            try:
                if operation.delta is not None:
                    self._publishers.publish(operation.delta, operation.image)
            except BaseException:
                self._pending_operations.appendleft(operation)  # it fails together with the later ones
                raise
            if not operation.commit_future.done():
                operation.commit_future.set_result(None)

    async def _commit(self) -> int:
        """Flush all appended records and return the committed end offset."""
        end_offset = self._log.end_offset
        plan = await retry_transient(self._log.plan_flush)
        if plan is not None:
            try:
                await retry_transient_io(partial(self._run_in_executor, plan.run))
            except BaseException:
                self._log.on_flush_failed(plan)
                raise
        self._log.on_flush_completed(plan, end_offset)
        return end_offset

    def _maybe_snapshot(self) -> None:
        if self._snapshot_task is None and self._is_snapshot_due() and self._can_snapshot():
            self._snapshot_task = self._tasks.spawn("snapshot", self._write_snapshot(self.image))

    def _is_snapshot_due(self) -> bool:
        """Return whether the byte, time or record count threshold for a snapshot has been reached.

        The record count threshold is about twice the number of records that the snapshot would contain, and at least
        `min_records`.
        """
        policy, elapsed_ns = self._snapshot_policy, self._clock.monotonic_ns() - self._last_snapshot_ns
        if self._log.bytes_since_snapshot >= policy.max_bytes:
            return True
        if 0 < policy.max_interval_ms * 1_000_000 <= elapsed_ns and self._log.records_since_snapshot:
            return True
        return self._log.records_since_snapshot >= max(policy.min_records, 2 * estimate_record_count(self.image))

    async def _write_snapshot(self, image: MetadataImage) -> None:
        try:
            await self._run_in_executor(lambda: self._log.create_snapshot(image))
        except StorageFailure as failure:
            if not failure.is_transient:
                raise
            logger.warning("metadata snapshot postponed reason=%s", failure)
            self._snapshot_task = None
            return
        self._log.on_snapshot_created(image)
        self._last_snapshot_ns = self._clock.monotonic_ns()
        self._snapshot_task = None

    async def _apply_retention(self) -> None:
        """Delete snapshots that breach retention, and the segments before the oldest remaining snapshot."""
        log = self._log
        unlink_due_files = log.take_due_deletions()
        if unlink_due_files is not None:
            await self._run_in_executor(unlink_due_files)
        snapshots = await self._run_in_executor(log.list_snapshot_files)
        while reason := snapshot_deletion_reason(
            snapshots, self._snapshot_policy.retention, log_size_bytes=log.size_bytes, now_ms=self._clock.now_ms()
        ):
            if not await self._run_in_executor(partial(log.is_snapshot_intact, snapshots[-1])):
                snapshots.pop()  # it cannot replace the older snapshots and segments
                continue
            snapshot_id = snapshots.pop(0).id
            logger.info("deleting metadata snapshot snapshot=%s reason=%s", snapshot_id.file_name, reason)
            # Delete the snapshot before its segments. Otherwise a crash could leave a snapshot that ends before the log
            # start offset, from which the image cannot be rebuilt.
            await self._run_in_executor(partial(log.delete_snapshot, snapshot_id))
            log.advance_log_start(snapshots[0].id)
            while (deletion := await retry_transient(log.delete_old_segments)) is not None:
                await retry_transient_io(partial(self._run_in_executor, deletion.rename))
                log.on_segments_renamed(deletion)
        self._retention_task = None

    def _fail(self, failure: BaseException) -> None:
        """Stop permanently and fail all pending operations. The committed image is unchanged."""
        if self._failure is None:
            self._failure = failure
        while self._pending_operations:
            commit_future = self._pending_operations.popleft().commit_future
            if not commit_future.done():
                commit_future.set_exception(ControllerClosed(f"the controller stopped: {self._failure}"))
                commit_future.exception()  # stop asyncio from logging the exception if the caller never awaits it
