"""The controller of cluster mode, whose metadata log is stored in PostgreSQL.

There is no elected controller. Any broker catches up, plans an operation, and appends its records on condition that the
log end has not moved. If it has, the broker plans again. An append is repeated with the same command id until its
outcome is known.

Two tasks do all database calls, so that a cancelled caller interrupts none. The writer runs this broker's operations
one at a time. The reader replays and publishes the log, and is the only code that does so, even for this broker's own
records. Notifications and heartbeats wake it up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, Protocol, TypeVar

import asyncpg

from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.errors import ControllerStopped, DatabaseRegressed, WriterFenced
from odradek.broker.cluster.placement import SharedReplicaPolicy
from odradek.broker.metadata.bootstrap import build_bootstrap_records
from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.controller.base import (
    MAX_INLINE_OPERATION_SIZE,
    MIN_RECORDS_BETWEEN_SNAPSHOTS,
    Controller,
    PartitionProblem,
    Planner,
    estimate_record_count,
)
from odradek.broker.metadata.controller.brokers import BrokerRegistration, new_broker_image
from odradek.broker.metadata.controller.directories import DirectoryAssignments, plan_cordon_directories
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.controller.topics import TopicControlContext
from odradek.broker.metadata.errors import (
    CommitTimeout,
    ControllerClosed,
    ControllerUnavailable,
    CorruptMetadata,
    EligibleLeadersNotAvailable,
)
from odradek.broker.metadata.features import (
    KRAFT_VERSION_LEVEL,
    MAX_METADATA_VERSION_LEVEL,
    METADATA_VERSION,
    check_feature_levels,
    feature_levels,
)
from odradek.broker.metadata.image import MetadataDelta, MetadataImage, diff_images
from odradek.broker.metadata.log import Voter, check_batch_size
from odradek.broker.metadata.serde import build_data_batch, iter_metadata_batches
from odradek.broker.metadata.snapshot import SnapshotId, broker_record, decode_snapshot, encode_snapshot, image_records
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from odradek.protocol.records.batch import parse_header
from odradek.protocol.stored.cluster import PartitionChangeRecord
from odradek.protocol.uuids import ZERO_UUID
from odradek.storage.env.clock import Clock, Rng
from odradek.storage.types import TopicPartition

R = TypeVar("R")

EPOCH: Final = 1
"""The quorum epoch of a new cluster. It never changes, because there are no elections."""
BATCHES_PER_READ: Final = 100
MAX_QUEUED_OPERATIONS: Final = 1_000
OPERATION_TIMEOUT_S: Final = 60.0
UNAVAILABLE_TIMEOUT_S: Final = 3.0
"""An operation's caller checks at this interval whether PostgreSQL is unavailable, and then gives up."""
REFRESH_TIMEOUT_S: Final = 0.5
READS_PER_STALENESS_LIMIT: Final = 20
MIN_CONFLICT_BACKOFF_S: Final = 0.004
MAX_CONFLICT_BACKOFF_S: Final = 0.1


class BrokerHealth(Protocol):
    """The part of ClusterHealth that the controller uses."""

    def find_problem(self, tp: TopicPartition, leader_id: int) -> PartitionProblem | None:
        """See `Controller.find_partition_problem`."""

    async def probe_brokers(self, node_ids: Collection[int]) -> str | None:
        """Return why one of the brokers could not release or open a partition now, or None."""


@dataclass(slots=True, eq=False)
class _Operation:
    planner: Planner[Any]
    validate_only: bool
    size: int
    result: asyncio.Future[Any]
    """Cancelled once the caller has stopped waiting."""
    may_be_committed: bool = False


class SharedController(Controller):
    """One of the writers of a cluster's metadata.

    Operations raise ControllerUnavailable while PostgreSQL is unavailable. They may be used after `load`, but nothing
    is published before `start`.

    Args:
        database: Stores the log. Its writer must be registered before the first operation.
        run_in_executor: Runs large operations and replays.
        tasks: Owns the background tasks and receives their failures.
        limits: Provides the limit on metadata and the slots for the operations of clients.
        health: The reports of the brokers. None assumes that all are healthy.

    Attributes:
        conflict_count: The appends that failed because another broker was first.
    """

    def __init__(
        self,
        *,
        database: ClusterDatabase,
        topic_policy: TopicControlContext,
        clock: Clock,
        rng: Rng,
        run_in_executor: RunInExecutor,
        tasks: TaskOwner,
        limits: ResourceLimits | None = None,
        health: BrokerHealth | None = None,
    ) -> None:
        topic_policy = topic_policy._replace(replicas=SharedReplicaPolicy())
        super().__init__(
            topic_policy=topic_policy, clock=clock, rng=rng, run_in_executor=run_in_executor, tasks=tasks, limits=limits
        )
        self._database = database
        self._health = health
        self._log_dirs: tuple[bytes, ...] = ()
        self._running: dict[str, asyncio.Task[None]] = {}
        self._operations: dict[_Operation, None] = {}  # an ordered set; the first one may be running
        # A caller of catch_up needs a read that starts after its call. All such callers share the next one.
        self._current_read: asyncio.Event | None = None
        self._next_read: asyncio.Event | None = None
        self._publish_lock = asyncio.Lock()
        self._snapshot_offset = 0
        self._bytes_since_snapshot = 0
        self.conflict_count = 0

    @property
    def epoch(self) -> int:
        """The epoch of all new batches."""
        return self.image.epoch

    @property
    def voter(self) -> Voter:
        """This broker and its first endpoint."""
        broker = self.image.brokers.get(self._node_id)
        if broker is None or not broker.endpoints:
            return Voter(self._node_id, ZERO_UUID)
        endpoint = broker.endpoints[0]
        return Voter(self._node_id, ZERO_UUID, endpoint.name, endpoint.host, endpoint.port)

    @property
    def is_available(self) -> bool:
        """Whether the latest heartbeat and the latest metadata call have succeeded."""
        database = self._database
        return database.metadata_connection.last_error is None and database.heartbeat_connection.last_error is None

    async def load(self, cluster_id: str) -> MetadataImage:
        """Load the latest snapshot, replay the log after it and return the image. Publishes nothing.

        Raises:
            MetadataError: The log is corrupt or unsupported.
        """
        # There is no quorum. Reporting the latest kraft.version lets an upgrade to a release version succeed.
        self.image = MetadataImage(cluster_id, epoch=EPOCH, kraft_version=KRAFT_VERSION_LEVEL)
        async with self._publish_lock:
            await self._load_snapshot()
        await self._read_to_end()
        return self.image

    async def start(self, registration: BrokerRegistration) -> MetadataImage:
        """Bootstrap the log if it is empty, register this broker as unfenced and publish the first image.

        Args:
            registration: This broker's registration. Its log directories are recorded only while all are cordoned.

        Returns:
            The first published image.

        Raises:
            InvalidConfig: The log is empty, and odradek.release.version or odradek.add.scram is invalid.
        """
        resolver = self._topic_policy.resolver(self.image)
        self._log_dirs = registration.log_dirs
        cordoned = self._list_cordoned_dirs(self.image) or None
        self.subscribe(self._check_cordon)

        def plan(image: MetadataImage) -> ControllerResult[None]:
            records = [] if METADATA_VERSION in image.features else build_bootstrap_records(resolver)
            broker = new_broker_image(registration, image.end_offset + len(records))
            broker = broker._replace(fenced=False, log_dirs=(), cordoned_log_dirs=cordoned)
            return ControllerResult([*records, broker_record(broker)], None)

        await self.execute_without_timeout(plan, size=MAX_INLINE_OPERATION_SIZE + 1)  # it may hash passwords
        async with self._publish_lock:
            self._started = True
            self._publishers.publish_initial(self.image)
        self._database.notification_listeners.append(self._on_notification)
        self._request_read()
        return self.image

    async def execute_without_timeout(
        self, planner: Callable[[MetadataImage], ControllerResult[R]], *, size: int = 0
    ) -> R:
        """Like `execute`, but wait out any outage. For the broker's own tasks, whose number is bounded."""
        result: R = await self._enqueue(lambda image, _: planner(image), validate_only=False, size=size).result
        return result

    async def execute_move(self, planner: Callable[[MetadataImage], ControllerResult[R]], *, size: int) -> R:
        """See `Controller`. The old and new leaders are probed between two operations, so that no failover waits."""
        probed_ids: set[int] = set()

        def plan(image: MetadataImage) -> ControllerResult[tuple[R, set[int]]]:
            planned = planner(image)
            node_ids = _find_moving_brokers(image, planned.records) - probed_ids
            return ControllerResult([] if node_ids else planned.records, (planned.result, node_ids))

        while True:
            result, node_ids = await self.execute(plan, size=size)
            if not node_ids:
                return result
            if self._health is not None and (error := await self._health.probe_brokers(node_ids)):
                raise EligibleLeadersNotAvailable(f"No partition was moved, because {error}")
            probed_ids |= node_ids

    def find_partition_problem(self, tp: TopicPartition, leader_id: int) -> PartitionProblem | None:
        """See `Controller`."""
        return None if self._health is None else self._health.find_problem(tp, leader_id)

    async def catch_up(self) -> None:
        """Wait, for as long as it takes, until everything that was committed before this call is published.

        Raises:
            ControllerClosed: The controller has stopped.
        """
        self._check_running()
        await self._request_read().wait()
        self._check_running()

    async def refresh(self) -> None:
        """Like `catch_up`, but give up after REFRESH_TIMEOUT_S, or immediately if PostgreSQL is unavailable."""
        if self._failure is None:
            read = self._request_read()
            if self.is_available:
                with suppress(TimeoutError):
                    async with timeout(REFRESH_TIMEOUT_S):
                        await read.wait()

    async def wait_until_stale(self, max_age_s: float) -> None:
        """Keep catching up, and return once the image may lack a change that was committed `max_age_s` ago."""
        lease_clock_s = self._database.writer.lease_clock_s
        deadline_s = lease_clock_s() + max_age_s
        while (started_s := lease_clock_s()) < deadline_s:
            with suppress(TimeoutError):
                async with timeout(deadline_s - started_s):
                    await self.catch_up()
                    if self._database.writer.has_lease():  # a former primary still serves reads, but no heartbeats
                        deadline_s = started_s + max_age_s
                    await asyncio.sleep(max_age_s / READS_PER_STALENESS_LIMIT)

    def on_metadata_end(self, offset: int) -> None:
        """Catch up in the background if the log, which ends at `offset`, has records that are not published."""
        if offset > self.image.end_offset:
            self._request_read()

    def run_maintenance(self) -> None:
        """Start a snapshot in the background if one is due."""
        if self._is_snapshot_due():
            self._ensure_task("snapshot", self._write_snapshot)

    async def close(self) -> None:
        """Stop without waiting for PostgreSQL. An append that is in flight may still be committed."""
        self._fail(ControllerClosed("the controller is closed"))
        if self._running:
            await asyncio.wait(self._running.values())

    async def assign_directories(self, directories: DirectoryAssignments) -> None:
        """Record nothing, because local logs are only a cache."""

    def _list_cordoned_dirs(self, image: MetadataImage) -> tuple[bytes, ...]:
        return () if self._topic_policy.accepts_replicas(image) else self._log_dirs

    def _plan_cordon(self, image: MetadataImage) -> ControllerResult[None]:
        broker, cordoned = image.brokers.get(self._node_id), self._list_cordoned_dirs(image)
        if broker is None or bool(broker.cordoned_log_dirs) == bool(cordoned):
            return ControllerResult([], None)
        return plan_cordon_directories(image, self._node_id, cordoned)

    def _check_cordon(self, delta: MetadataDelta, image: MetadataImage) -> None:
        """Report a change of cordoned.log.dirs to the other brokers, which do not know this broker's directories."""
        if self._plan_cordon(image).records:
            self._ensure_task("cordon", self._report_cordon)

    async def _report_cordon(self) -> None:
        while self._plan_cordon(self.image).records:
            await self.execute_without_timeout(self._plan_cordon)

    # --- writing ---

    async def _execute(self, planner: Planner[R], *, validate_only: bool, size: int, held: ExitStack) -> R:
        if len(self._operations) >= MAX_QUEUED_OPERATIONS:
            raise ControllerUnavailable("Too many metadata changes are pending.")
        operation = self._enqueue(planner, validate_only=validate_only, size=size)
        try:
            for _ in range(round(OPERATION_TIMEOUT_S / UNAVAILABLE_TIMEOUT_S)):
                await asyncio.wait([operation.result], timeout=UNAVAILABLE_TIMEOUT_S)
                if operation.result.done():
                    result: R = operation.result.result()
                    return result
                if not self.is_available:
                    break
            if operation.may_be_committed:
                raise CommitTimeout("The metadata change was not confirmed in time. It may still take effect.")
            raise ControllerUnavailable("The metadata database is unavailable.")
        finally:
            operation.result.cancel()
            self._operations.pop(operation, None)

    def _enqueue(self, planner: Planner[Any], *, validate_only: bool, size: int) -> _Operation:
        self._check_running()
        operation = _Operation(planner, validate_only, size, asyncio.get_running_loop().create_future())
        self._operations[operation] = None
        self._ensure_task("write", self._run_operations)
        return operation

    async def _run_operations(self) -> None:
        while self._operations:
            operation = next(iter(self._operations))
            backoff = Backoff(MIN_CONFLICT_BACKOFF_S, MAX_CONFLICT_BACKOFF_S)
            while not await self._attempt(operation):
                self.conflict_count += 1
                await asyncio.sleep(backoff.next_delay_s() * self._rng.random_bytes(1)[0] / 255)
            self._operations.pop(operation, None)
            self.run_maintenance()

    async def _attempt(self, operation: _Operation) -> bool:
        """Complete an operation, or return False if another broker has appended first."""
        await self.catch_up()
        if operation.result.done():
            return True
        image, batch = self.image, None
        try:
            plan = await self._plan(operation.planner, image, operation.size)
            if plan.records and not operation.validate_only:
                batch = await self._compute(len(plan.records), partial(self._encode, image, plan.records))
        except Exception as error:
            if not operation.result.done():
                operation.result.set_exception(error)
            return True
        if batch is not None and not operation.result.done():
            operation.may_be_committed = True
            command_id, end_offset = self._rng.random_bytes(16), image.end_offset + len(plan.records)
            if not await self._database.append_metadata(command_id, image.end_offset, end_offset, batch):
                operation.may_be_committed = False
                return False
            if self.image.end_offset < end_offset:
                await self.catch_up()
        if not operation.result.done():
            operation.result.set_result(plan.result)
        return True

    def _encode(self, image: MetadataImage, records: Sequence[object]) -> bytes:
        """Return the batch that continues `image`. It is replayed first, because a bad one would stop every broker."""
        batch = build_data_batch(
            records,
            metadata_version=_metadata_version(image.features or feature_levels(records)),
            base_offset=image.end_offset,
            epoch=image.epoch,
            timestamp_ms=self._clock.now_ms(),
        )
        check_batch_size(batch)
        builder = MetadataImageBuilder(image)
        for offset, record in enumerate(records, image.end_offset):
            builder.replay(record, offset)
        return bytes(batch)

    # --- reading ---

    def _on_notification(self) -> None:
        self._request_read()

    def _request_read(self) -> asyncio.Event:
        """Return an event that is set after a read that has not started yet, or when the controller stops."""
        if self._next_read is None:
            self._next_read = asyncio.Event()
            self._ensure_task("read", self._run_reads)
        return self._next_read

    async def _run_reads(self) -> None:
        while (read := self._next_read) is not None:
            self._current_read, self._next_read = read, None
            await self._read_to_end()
            read.set()

    async def _read_to_end(self) -> None:
        async with self._publish_lock:
            while batches := await self._database.read_metadata(self.image.end_offset, BATCHES_PER_READ):
                record_count = parse_header(batches[-1]).next_offset - self.image.end_offset
                update = await self._compute(record_count, partial(_replay, self.image, batches))
                if update is not None:
                    self._bytes_since_snapshot += sum(map(len, batches))
                    await self._publish(*update)
                    if len(batches) < BATCHES_PER_READ:
                        return
                elif not await self._load_snapshot():
                    raise CorruptMetadata(f"the metadata log has a gap after offset {self.image.end_offset}")

    async def _load_snapshot(self) -> bool:
        """Skip to the latest snapshot, or return False if it is not ahead of the image."""
        stored, previous = await self._database.read_metadata_snapshot(), self.image
        if stored is None or stored[0] <= previous.end_offset:
            return False
        end_offset, data = stored

        def decode() -> tuple[MetadataImage, MetadataDelta]:
            snapshot_id = SnapshotId(end_offset, parse_header(data).partition_leader_epoch)
            image, _ = decode_snapshot(data, snapshot_id, previous.cluster_id)
            return replace(image, kraft_version=previous.kraft_version), diff_images(previous, image)

        await self._publish(*await self._run_in_executor(decode))
        self._snapshot_offset, self._bytes_since_snapshot = end_offset, 0
        return True

    async def _publish(self, image: MetadataImage, delta: MetadataDelta) -> None:
        if delta.features_changed:
            check_feature_levels(image.features)
        if self._started:
            await self._publishers.run_pre_publish_hooks(delta, image)
        self.image = image
        if self._started:
            self._publishers.publish(delta, image)

    # --- snapshots ---

    def _is_snapshot_due(self) -> bool:
        max_bytes = self._topic_policy.broker_config.metadata_log_max_record_bytes_between_snapshots
        record_count = self.image.end_offset - self._snapshot_offset
        return self._bytes_since_snapshot >= max_bytes or (
            record_count >= MIN_RECORDS_BETWEEN_SNAPSHOTS and record_count >= 2 * estimate_record_count(self.image)
        )

    async def _write_snapshot(self) -> None:
        """Store a snapshot, unless another broker has stored one since the last check."""
        offset = await self._database.read_metadata_snapshot_offset()
        image, self._bytes_since_snapshot = self.image, 0
        if offset <= self._snapshot_offset:
            encode = partial(
                encode_snapshot,
                image_records(image),
                metadata_version=_metadata_version(image.features),
                epoch=image.epoch,
                last_timestamp_ms=image.last_timestamp_ms,
                now_ms=self._clock.now_ms(),
            )
            offset = image.end_offset
            await self._database.save_metadata_snapshot(offset, await self._run_in_executor(encode))
        self._snapshot_offset = offset

    # --- tasks ---

    async def _compute(self, record_count: int, function: Callable[[], R]) -> R:
        return function() if record_count <= MAX_INLINE_OPERATION_SIZE else await self._run_in_executor(function)

    def _ensure_task(self, name: str, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task unless it is running. If it fails, the controller stops."""

        async def supervise() -> None:
            try:
                await run()
            except (WriterFenced, DatabaseRegressed, ControllerClosed) as failure:  # reported where they arose
                self._fail(failure)
            except BaseException as failure:
                self._fail(failure)
                raise

        if self._failure is None and (name not in self._running or self._running[name].done()):
            self._running[name] = self._tasks.spawn(name, supervise())

    def _check_running(self) -> None:
        if self._failure is not None:
            raise ControllerStopped(f"the controller stopped: {self._failure}") from self._failure

    def _fail(self, failure: BaseException) -> None:
        """Stop permanently and resume all callers."""
        if self._failure is not None:
            return
        self._failure = failure
        for task in self._running.values():
            if task is not asyncio.current_task():
                task.cancel()
        for read in (self._current_read, self._next_read):
            if read is not None:
                read.set()
        for operation in self._operations:
            if not operation.result.done():
                operation.result.set_exception(ControllerStopped(f"the controller stopped: {failure}"))
                operation.result.exception()  # stop asyncio from logging the exception if the caller is cancelled
        self._operations.clear()


async def load_image(database: ClusterDatabase, cluster_id: str) -> MetadataImage:
    """Like `read_image`, but on the database's own connection. Its writer need not be registered."""
    read = partial(read_image, cluster_id=cluster_id)
    return await database.metadata_connection.run(read, timeout_s=OPERATION_TIMEOUT_S, transfer_s=OPERATION_TIMEOUT_S)


def _find_moving_brokers(image: MetadataImage, records: Sequence[object]) -> set[int]:
    """Return the old and new leaders of the partitions that the records move from one broker to another."""
    node_ids: set[int] = set()
    for record in records:
        if isinstance(record, PartitionChangeRecord):
            leaders = {record.leader, image.topics_by_id[record.topic_id].partitions[record.partition_id].leader}
            if len(leaders) == 2 and min(leaders) >= 0:
                node_ids |= leaders
    return node_ids


async def read_image(session: asyncpg.Connection, cluster_id: str) -> MetadataImage:
    """Return the current metadata, or raise CorruptMetadata. Blocks the event loop while it replays the log."""
    query = """
        SELECT end_offset, snapshot,
            ARRAY(SELECT batch FROM odradek.metadata_log WHERE base_offset >= end_offset ORDER BY base_offset)
        FROM (TABLE odradek.metadata_snapshots UNION ALL VALUES (0, NULL::bytea) ORDER BY 1 DESC LIMIT 1) latest
    """
    end_offset, snapshot, batches = await session.fetchrow(query)
    image = MetadataImage(cluster_id, epoch=EPOCH)
    if snapshot is not None:
        image, _ = decode_snapshot(snapshot, SnapshotId(end_offset, EPOCH), cluster_id)
    if (update := _replay(image, batches)) is None:
        raise CorruptMetadata(f"the metadata log has a gap after offset {end_offset}")
    return update[0]


def _metadata_version(levels: Mapping[str, int]) -> int:
    return levels.get(METADATA_VERSION, MAX_METADATA_VERSION_LEVEL)


def _replay(image: MetadataImage, batches: Sequence[bytes]) -> tuple[MetadataImage, MetadataDelta] | None:
    """Apply the batches that follow `image`, or return None if one is missing."""
    builder = MetadataImageBuilder(image)
    end_offset, timestamp_ms = image.end_offset, image.last_timestamp_ms
    for batch in batches:
        for header, records in iter_metadata_batches(batch):
            if header.base_offset != end_offset:
                return None
            for offset, record in records:
                builder.replay(record, offset)
            end_offset, timestamp_ms = header.next_offset, header.max_timestamp
    return builder.build(end_offset=end_offset, epoch=image.epoch, timestamp_ms=timestamp_ms)
