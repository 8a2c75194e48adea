"""A hosted partition: leadership, appends and read limits on top of its log.

Invariant: log start offset <= last stable offset <= high watermark <= log end offset. While this broker is the only ISR
member, the high watermark advances with each append. It is held back while an append awaits a flush required by the
topic config, or is still buffered for a direct write (preallocate=true).

`append` never suspends. Unless `can_append_inline` is set, callers must await `wait_for_append_capacity` before it and
`wait_until_durable` after it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from odradek.broker.partition.durability import AppendQueue, DeliveryService, DurabilityBarrier, PartitionIo
from odradek.broker.partition.errors import (
    DeleteRecordsPolicyViolation,
    FencedLeaderEpoch,
    NotEnoughReplicas,
    NotLeader,
    UnknownLeaderEpoch,
)
from odradek.broker.partition.purgatory import PartitionWatcher
from odradek.broker.runtime.instruments import TopicStats
from odradek.config.views import LONG_MAX, LogConfig
from odradek.protocol.records.control import build_marker
from odradek.storage.delivery.watermark import DeliveryTracker, ScanBudget
from odradek.storage.env.fs import Buffer
from odradek.storage.errors import OffsetOutOfRange, StorageFailure
from odradek.storage.log.append import AppendResult
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.validator import LATEST_REQUEST_VERSION, ValidatedBatch, may_compress, validate
from odradek.storage.types import AppendOrigin, TopicPartition

logger: Final = logging.getLogger(__name__)

READ_UNCOMMITTED: Final = 0
READ_COMMITTED: Final = 1
ACKS_ALL: Final = -1
HIGH_WATERMARK: Final = -1  # DeleteRecords sentinel: delete up to the high watermark
_PAUSE_BACKPRESSURE: Final = "backpressure"
_NO_PAUSE_REASONS: frozenset[str] = frozenset()  # shared by all partitions, since even an empty set takes 200 bytes
_PAUSE_LOG_REPLACEMENT: Final = "log replacement"
MAX_UNWRITTEN_BYTES = 16 * 1024 * 1024
"""Appends pause when more than this is buffered in memory for direct writes."""


def compute_high_watermark(isr: tuple[int, ...], node_id: int, current: int, log_end_offset: int) -> int:
    """Return the offset below which every ISR member has all records.

    This is the log end offset if this broker is the only member. Other members never acknowledge records, so otherwise
    the high watermark does not move. Source: KIP-497; Partition.maybeIncrementLeaderHW.
    """
    return log_end_offset if isr == (node_id,) else current


def check_min_isr(isr: tuple[int, ...], min_insync_replicas: int, replica_count: int, tp: TopicPartition) -> None:
    """Raise NotEnoughReplicas if the ISR is below min.insync.replicas, capped at the replica count as in Kafka."""
    required = min(min_insync_replicas, replica_count)
    if len(isr) < required:
        raise NotEnoughReplicas(
            f"The size of the current ISR Set({', '.join(map(str, isr))}) is insufficient to satisfy the "
            f"min.isr requirement of {required} for partition {tp}"
        )


class TransactionMarker(NamedTuple):
    """The commit or abort decision for a producer's transaction."""

    producer_id: int
    producer_epoch: int
    is_commit: bool
    coordinator_epoch: int
    transaction_version: int


class Partition:
    """A partition with a replica on this broker.

    Args:
        tp: Topic name and partition index.
        log: The local log.
        node_id: This broker's id.
        now_ms: Returns the time in epoch milliseconds.
        on_failure: Takes the log directory offline after an I/O error.
        background_io: Performs flushes, direct writes and writeback.
        delivery_scheduler: Releases scheduled records when they are due.
        stats: Counters shared by all partitions of the topic.
    """

    __slots__ = (
        "_append_queue",
        "_background_io",
        "_commits_on_append",
        "_delivery_scheduler",
        "_flush_barrier",
        "_is_sole_isr_leader",
        "_node_id",
        "_now_ms",
        "_on_failure",
        "_pause_reasons",
        "_planned_flush_offset",
        "_write_barrier",
        "can_append_inline",
        "is_deleted",
        "isr",
        "leader_epoch",
        "leader_id",
        "log",
        "may_compress",
        "replica_count",
        "stats",
        "tp",
        "waiters",
    )

    def __init__(
        self,
        tp: TopicPartition,
        log: PartitionLog,
        node_id: int,
        now_ms: Callable[[], int],
        on_failure: Callable[[StorageFailure], None],
        background_io: PartitionIo,
        delivery_scheduler: DeliveryService,
        stats: TopicStats,
    ) -> None:
        self.tp = tp
        self.stats = stats
        self.log = log
        self._node_id = node_id
        self._now_ms = now_ms
        self._on_failure = on_failure
        self._background_io = background_io
        self._delivery_scheduler = delivery_scheduler
        self.leader_id = -1
        self.leader_epoch = -1
        self.isr: tuple[int, ...] = ()
        self.replica_count = 1
        self._is_sole_isr_leader = False  # this broker is the leader and the only ISR member
        self.is_deleted = False
        self.can_append_inline = True  # no waiting is needed before or after an append
        self.may_compress = False  # an append may have to recompress the batch
        self._commits_on_append = False  # sole ISR member, with no flush policy or scheduled delivery
        self._flush_barrier: DurabilityBarrier | None = None  # created when an append first requires a flush
        self._planned_flush_offset = 0  # records below it are durable or covered by the running flush
        self._write_barrier: DurabilityBarrier | None = None  # created by the first buffered append
        self._append_queue: AppendQueue | None = None  # exists only while appends have to wait
        self._pause_reasons = _NO_PAUSE_REASONS  # the queue drains once this is empty
        self.waiters: set[PartitionWatcher] = set()
        self._attach_log()

    def __repr__(self) -> str:
        return f"Partition({self.tp}, leader={self.leader_id}, epoch={self.leader_epoch}, log={self.log!r})"

    @property
    def is_leader(self) -> bool:
        """Whether this broker is the leader."""
        return self.leader_id == self._node_id

    @property
    def delivery(self) -> DeliveryTracker | None:
        """The scheduled delivery state, or None unless the topic is scheduled and this broker is the leader."""
        return self.log.delivery if self.is_leader and not self.is_deleted and not self.log.is_closed else None

    @property
    def topic_id(self) -> bytes:
        """The topic's id, 16 bytes."""
        return self.log.topic_id or bytes(16)

    def update_leader_and_isr(
        self, leader_id: int, leader_epoch: int, isr: tuple[int, ...], replica_count: int
    ) -> None:
        """Apply the leader and ISR from the metadata. A new local leader epoch starts at the log end offset."""
        if leader_epoch > self.leader_epoch and leader_id == self._node_id:
            self.log.assign_epoch(leader_epoch)
        self.leader_id = leader_id
        self.leader_epoch = leader_epoch
        self.isr = isr
        self.replica_count = replica_count
        self._is_sole_isr_leader = leader_id == self._node_id and isr == (leader_id,)
        self._update_fast_path_flags()
        self._maybe_increment_high_watermark()
        self._delivery_scheduler.reschedule(self)

    def _attach_log(self) -> None:
        """Enable transaction verification on the log and route its I/O to the background services."""
        self.log.transactions.require_verification()
        self.log.direct_writes.enable_deferred_writes()
        self.log.durability.set_callbacks(on_rolled=self._on_rolled, on_writeback_due=self._on_window_full)
        self._update_fast_path_flags()
        self._background_io.flush_in_time(self)

    def replace_log(self, log: PartitionLog) -> None:
        """Switch to another copy of the log.

        Call after `begin_log_replacement`, once no earlier append is waiting for the disk.

        Args:
            log: A fully flushed log with the same records.
        """
        previous, self.log = self.log, log
        assert self.is_replacing_log and log.log_end_offset == previous.log_end_offset, (previous, log)
        log.config = previous.config
        log.transactions.inherit_from(previous.transactions)
        log.advance_high_watermark(previous.high_watermark)
        log.increment_log_start_offset(previous.log_start_offset)
        log.inherit_delivery_state(previous)
        if self.is_leader:
            log.assign_epoch(self.leader_epoch)
        self._write_barrier = self._flush_barrier = None
        self._planned_flush_offset = 0
        self._attach_log()
        self._maybe_increment_high_watermark()
        self._delivery_scheduler.reschedule(self)
        self.wake_waiters()

    def reconfigure(self, config: LogConfig) -> None:
        """Apply a new config from the next append. A delivery.mode change affects visibility immediately."""
        was_scheduled = self.log.delivery is not None
        self.log.config = config
        self._update_fast_path_flags()
        self._background_io.flush_in_time(self)
        self._delivery_scheduler.reschedule(self)
        if was_scheduled:
            self.wake_waiters()

    def _update_fast_path_flags(self) -> None:
        """Recompute the flags cached for the append fast path."""
        config = self.log.config
        is_flushed_by_count = config.flush_on_append or config.flush_messages < LONG_MAX
        has_pending_flush = self._flush_barrier is not None and self._flush_barrier.is_holding
        uses_direct_writes = config.preallocate or self.log.direct_writes.has_unwritten
        needs_no_disk_wait = not is_flushed_by_count and not has_pending_flush and not uses_direct_writes
        self.can_append_inline = needs_no_disk_wait and self._append_queue is None
        self.may_compress = may_compress(config)
        self._commits_on_append = (
            needs_no_disk_wait
            and self._is_sole_isr_leader
            and config.flush_ms == LONG_MAX
            and self.log.delivery is None
        )

    def ensure_leader(self, current_leader_epoch: int = -1) -> None:
        """Check that this broker is the leader in the client's epoch (KIP-320).

        Args:
            current_leader_epoch: The epoch in the request, or -1 to skip the epoch check.

        Raises:
            FencedLeaderEpoch: The client's epoch is older.
            UnknownLeaderEpoch: The client's epoch is newer.
            NotLeader: This broker is not the leader.
        """
        if current_leader_epoch >= 0 and current_leader_epoch != self.leader_epoch:
            raise (FencedLeaderEpoch if current_leader_epoch < self.leader_epoch else UnknownLeaderEpoch)(str(self.tp))
        if self.leader_id != self._node_id:
            raise NotLeader(self.leader_id, self.leader_epoch)

    def append(
        self,
        records: Buffer,
        *,
        acks: int = ACKS_ALL,
        origin: AppendOrigin = AppendOrigin.CLIENT,
        request_version: int = LATEST_REQUEST_VERSION,
        validated: ValidatedBatch | None = None,
    ) -> AppendResult:
        """Append one batch as leader and wake delayed fetches. Blocks for a page cache write.

        Args:
            records: One encoded record batch.
            acks: The producer's acks. -1 enforces min.insync.replicas for client appends.
            origin: The source of the batch, which determines how it is validated.
            request_version: The Produce request version.
            validated: The result of running `plan_validation`, or None to validate inline.

        Returns:
            The assigned offsets, which must not be acknowledged until `wait_until_durable` returns.

        Raises:
            NotLeader: This broker is not the leader.
            NotEnoughReplicas: The ISR is too small for acks=all.
            StorageError: The batch was rejected or the write failed.
        """
        if self.leader_id != self._node_id:
            raise NotLeader(self.leader_id, self.leader_epoch)
        log = self.log
        if acks == ACKS_ALL and origin is AppendOrigin.CLIENT and len(self.isr) < self.replica_count:
            check_min_isr(self.isr, self.log.config.min_insync_replicas, self.replica_count, self.tp)
        try:
            result = log.append(
                records,
                leader_epoch=self.leader_epoch,
                origin=origin,
                request_version=request_version,
                validated=validated,
            )
        except StorageFailure as failure:
            self._on_failure(failure)  # a single I/O error takes the directory offline
            raise
        stats = self.stats
        stats.produce_requests += 1
        if not result.is_duplicate:
            stats.bytes_in += len(records)
            end_offset = result.last_offset + 1
            stats.messages_in += end_offset - result.base_offset
            if not self._commits_on_append:
                self._after_append(result.base_offset, end_offset)
            elif log.advance_high_watermark(end_offset) and self.waiters:
                self.wake_waiters()
        return result

    def append_marker(self, marker: TransactionMarker) -> AppendResult:
        """Append a transaction marker, which may advance the last stable offset. Blocks and raises like `append`."""
        self.log.transactions.check_marker_epoch(marker.producer_id, marker.producer_epoch, marker.transaction_version)
        batch = build_marker(
            is_abort=not marker.is_commit,
            producer_id=marker.producer_id,
            producer_epoch=marker.producer_epoch,
            coordinator_epoch=marker.coordinator_epoch,
            timestamp=self._now_ms(),
        )
        return self.append(batch, origin=AppendOrigin.COORDINATOR)

    def plan_validation(
        self, records: Buffer, request_version: int, decompressed: Buffer | None = None
    ) -> Callable[[], ValidatedBatch]:
        """Prepare the validation of a produced batch for an executor.

        Args:
            records: One encoded record batch.
            request_version: The Produce request version.
            decompressed: The batch's decompressed records, if already available.

        Returns:
            A callable that shares no mutable state with the partition. Pass its result to `append`.
        """
        return partial(
            validate,
            records,
            config=self.log.config,
            now_ms=self._now_ms(),
            origin=AppendOrigin.CLIENT,
            request_version=request_version,
            decompressed=decompressed,
        )

    def delete_records(self, offset: int) -> None:
        """Advance the log start offset, but not past records that are pending delivery.

        The change is durable once the log start offset checkpoint has been written.

        Args:
            offset: The new log start offset, or -1 for the high watermark. A value below the current one has no effect.

        Raises:
            NotLeader: This broker is not the leader.
            DeleteRecordsPolicyViolation: cleanup.policy does not include delete.
            OffsetOutOfRange: The offset is below -1 or above the high watermark.
        """
        self.ensure_leader()
        log = self.log
        if not log.config.is_delete:
            raise DeleteRecordsPolicyViolation(f"records of {self.tp} can not be deleted due to the configured policy")
        target_offset = log.high_watermark if offset == HIGH_WATERMARK else offset
        if not 0 <= target_offset <= log.high_watermark:
            raise OffsetOutOfRange(target_offset, log.log_start_offset, log.high_watermark)
        if log.increment_log_start_offset(self.visible_end_offset(target_offset)):
            logger.info("records deleted partition=%s log_start=%d", self.tp, log.log_start_offset)
            self.wake_waiters()

    def _after_append(self, base_offset: int, end_offset: int) -> None:
        log = self.log
        if log.direct_writes.has_unwritten:
            self._schedule_direct_write(base_offset, end_offset)
        if log.durability.is_flush_due(max(log.recovery_point, self._planned_flush_offset)):
            if self._flush_barrier is None:
                self._flush_barrier = DurabilityBarrier()
            self._flush_barrier.hold(base_offset, end_offset)
            self._update_fast_path_flags()
            self._background_io.flush(self, end_offset)
        elif log.config.flush_ms < LONG_MAX:
            self._background_io.flush_in_time(self)
        self._maybe_increment_high_watermark()
        if log.delivery is not None and log.delivery.watermark == base_offset:  # this is now the first pending batch
            self._delivery_scheduler.reschedule(self)

    def _schedule_direct_write(self, base_offset: int, end_offset: int) -> None:
        if self._write_barrier is None:
            self._write_barrier = DurabilityBarrier()
        self._write_barrier.hold(base_offset, end_offset)
        if self.log.direct_writes.unwritten_bytes > MAX_UNWRITTEN_BYTES:
            self.pause_appends()
        self._background_io.write(self)

    def _maybe_increment_high_watermark(self) -> None:
        log = self.log
        offset = compute_high_watermark(self.isr, self._node_id, log.high_watermark, log.log_end_offset)
        if self._flush_barrier is not None and offset > self._flush_barrier.bound:
            offset = self._flush_barrier.bound
        last_stable_offset = log.last_stable_offset
        if self.leader_id == self._node_id and log.advance_high_watermark(offset):
            delivery = log.delivery
            if delivery is None or delivery.watermark > last_stable_offset:
                self.wake_waiters()  # only if more records became visible

    # --- direct writes, flushes and writeback ---

    def is_awaiting_disk(self, end_offset: int) -> bool:
        """Return whether the append ending at `end_offset` (exclusive) awaits a direct write or a flush."""
        write_barrier, flush_barrier = self._write_barrier, self._flush_barrier
        if write_barrier is not None and end_offset > write_barrier.bound:
            return True
        return flush_barrier is not None and end_offset > flush_barrier.bound

    async def wait_until_written(self, end_offset: int) -> None:
        """Wait until buffered records are written, though not necessarily flushed.

        Args:
            end_offset: Exclusive end of the records to wait for.

        Raises:
            PartitionError: The partition went offline or was deleted meanwhile.
        """
        if self._write_barrier is not None:
            await self._write_barrier.wait(end_offset)

    async def wait_until_durable(self, end_offset: int) -> None:
        """Wait for any direct write or flush that the topic config requires before acknowledging.

        Args:
            end_offset: Exclusive end of the records to wait for.

        Raises:
            PartitionOffline: The log directory failed meanwhile.
            UnknownPartition: The topic was deleted meanwhile.
        """
        await self.wait_until_written(end_offset)
        if self._flush_barrier is not None:
            await self._flush_barrier.wait(end_offset)

    def on_written(self) -> None:
        """Make the records of a completed direct write visible."""
        log = self.log
        if self._write_barrier is not None:
            self._write_barrier.release(log.direct_writes.written_end_offset)
        if log.direct_writes.unwritten_bytes <= MAX_UNWRITTEN_BYTES:
            self.resume_appends()
        self._update_fast_path_flags()
        self._maybe_increment_high_watermark()

    @property
    def has_append_capacity(self) -> bool:
        """Whether an append can proceed without queueing."""
        return self._append_queue is None

    async def wait_for_append_capacity(self) -> None:
        """Wait in the append queue. The partition may be deleted or offline on return."""
        if self._append_queue is not None:
            await self._append_queue.wait()

    def _on_rolled(self) -> None:
        self._background_io.flush(self, self.log.durability.sealed_end_offset)

    def _on_window_full(self) -> None:
        self._background_io.write_back(self)

    def on_flush_started(self, offset: int) -> None:
        """Record the start of a flush.

        Args:
            offset: Exclusive end of the flush, from which flush.messages now counts.
        """
        self._planned_flush_offset = offset

    def on_flushed(self, offset: int) -> None:
        """Make the records that were waiting for a flush visible.

        Args:
            offset: All records below this offset are durable.
        """
        barrier = self._flush_barrier
        if barrier is not None and barrier.is_holding:
            barrier.release(offset)
            self._update_fast_path_flags()
            self._maybe_increment_high_watermark()

    def pause_appends(self) -> None:
        """Apply backpressure, for example when two writeback windows are in flight and a third is full."""
        self._pause(_PAUSE_BACKPRESSURE)

    def resume_appends(self) -> None:
        """Lift the backpressure applied by `pause_appends`."""
        self._resume(_PAUSE_BACKPRESSURE)

    def begin_log_replacement(self) -> None:
        """Pause appends until `end_log_replacement`, so that the log can be replaced."""
        self._pause(_PAUSE_LOG_REPLACEMENT)

    def end_log_replacement(self) -> None:
        """Resume the appends paused by `begin_log_replacement`."""
        self._resume(_PAUSE_LOG_REPLACEMENT)

    @property
    def is_replacing_log(self) -> bool:
        """Whether appends are paused for a log replacement."""
        return _PAUSE_LOG_REPLACEMENT in self._pause_reasons

    def _pause(self, reason: str) -> None:
        self._pause_reasons |= {reason}
        if self._append_queue is None:
            self._append_queue = AppendQueue(self._on_append_queue_empty)
            self._update_fast_path_flags()
        self._append_queue.is_paused = True

    def _resume(self, reason: str) -> None:
        self._pause_reasons -= {reason}
        if self._append_queue is not None and not self._pause_reasons:
            self._append_queue.resume()

    def _on_append_queue_empty(self) -> None:
        self._append_queue = None
        self._update_fast_path_flags()

    def fail(self, failure: StorageFailure) -> None:
        """Take the log directory offline.

        Args:
            failure: An I/O error from background work on this partition.
        """
        self._on_failure(failure)

    def stop(self, reason: Exception) -> None:
        """Fail or wake all waiting requests because the partition is no longer hosted."""
        for barrier in (self._write_barrier, self._flush_barrier):
            if barrier is not None:
                barrier.fail(reason)
        self._pause_reasons = _NO_PAUSE_REASONS
        if self._append_queue is not None:
            self._append_queue.release_all()
            self._append_queue = None
        self._delivery_scheduler.reschedule(self)
        self.wake_waiters()

    def wake_waiters(self) -> None:
        """Trigger a completion check of every delayed operation that watches this partition."""
        for waiter in self.waiters:
            waiter.wake(self)

    def fetch_upper_bound(self, isolation_level: int) -> int:
        """Return the exclusive offset limit for a consumer, ignoring scheduled delivery.

        Args:
            isolation_level: READ_COMMITTED for the last stable offset, READ_UNCOMMITTED for the high watermark.
        """
        return self.log.last_stable_offset if isolation_level == READ_COMMITTED else self.log.high_watermark

    # --- scheduled delivery ---

    def visible_end_offset(self, bound: int, budget: ScanBudget | None = None) -> int:
        """Cap an offset at the delivery watermark, first releasing any due records.

        Args:
            bound: Exclusive upper offset.
            budget: Limits the scanning done on the event loop. None uses the default limit.

        Returns:
            The capped offset, or `bound` if the topic is not scheduled.
        """
        delivery = self.log.delivery
        if delivery is None:
            return bound
        if delivery.watermark < bound:
            self.release_due_records(budget)
        return min(bound, delivery.watermark)

    def release_due_records(self, budget: ScanBudget | None = None) -> None:
        """Advance the delivery watermark to the current time and wake delayed fetches.

        Args:
            budget: Limits the scanning done on the event loop. None uses the default limit.
        """
        if (delivery := self.log.delivery) is not None:
            timestamp = delivery.pending_timestamp
            if delivery.advance(self._now_ms(), budget):
                self.wake_waiters()
            if delivery.pending_timestamp != timestamp or delivery.is_lagging:
                self._delivery_scheduler.reschedule(self)

    async def wait_for_delivery_watermark(self, deadline: float | None = None) -> None:
        """Wait for any background search that `visible_end_offset` needs to be exact.

        Args:
            deadline: Event loop time in seconds, or None for no timeout.

        Raises:
            DeliverySearchTimeout: The deadline passed first.
        """
        delivery = self.log.delivery
        if delivery is not None and delivery.watermark < self.log.high_watermark:
            await self._delivery_scheduler.catch_up(self, deadline)
