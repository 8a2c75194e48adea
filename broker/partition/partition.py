"""A hosted partition: leadership, appends and read limits on top of its log.

Invariant: log start offset <= last stable offset <= high watermark <= log end offset. While this broker is the only ISR
member, the high watermark advances as far as `acknowledgement` allows. In a cluster it continues after a demotion.

`append` never suspends. Producers must await `admission.wait_to_produce` before it, and must not be
acknowledged until `acknowledgement.check` returns DONE.

In a scheduled topic (`delivery.mode=scheduled`), a batch is pending until its timestamp, plus a margin for clock error,
has passed. It is then due. Consumers read only below the delivery watermark, the offset of the first pending batch.
Releasing records means advancing this watermark past them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from odradek.broker.partition.acknowledgement import ACKS_ALL as ACKS_ALL
from odradek.broker.partition.acknowledgement import (
    DONE,
    PENDING,
    Acknowledgement,
    AppendStatus,
    PartitionIo,
    PartitionWal,
    ReplicatedAcknowledgement,
)
from odradek.broker.partition.admission import Admission, DirectWriteCapacity, WalCapacity
from odradek.broker.partition.errors import (
    DeleteRecordsPolicyViolation,
    FencedLeaderEpoch,
    HighWatermarkBehind,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    NotLeader,
    PartitionError,
    ReadOnlyTopic,
    UnknownLeaderEpoch,
)
from odradek.broker.partition.purgatory import PartitionWatcher
from odradek.broker.runtime.instruments import TopicStats
from odradek.broker.runtime.timeouts import timeout
from odradek.config.views import LogConfig
from odradek.protocol.records.control import build_marker
from odradek.storage.delivery.watermark import DeliveryTracker, ScanBudget
from odradek.storage.env.disk import STALL_POLL_INTERVAL_S
from odradek.storage.env.fs import Buffer
from odradek.storage.errors import OffsetOutOfRange, StorageFailure
from odradek.storage.log.append import AppendResult
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.log.validator import ValidatedBatch, try_skip_validation
from odradek.storage.segment.indexes import MAX_INDEX_INTERVAL_BYTES
from odradek.storage.segment.names import REMOTE_LOG_METADATA_TOPIC
from odradek.storage.types import AppendOrigin, TopicPartition

logger: Final = logging.getLogger(__name__)

READ_UNCOMMITTED: Final = 0
READ_COMMITTED: Final = 1
MAX_VISIBILITY_WAIT_S: Final = 1.0
DELETE_TO_HIGH_WATERMARK: Final = -1  # special offset in a DeleteRecords request
_CLIENT: Final = AppendOrigin.CLIENT  # members of an enum are slow to look up


class TransactionMarker(NamedTuple):
    """The commit or abort decision for a producer's transaction."""

    producer_id: int
    producer_epoch: int
    is_commit: bool
    coordinator_epoch: int
    transaction_version: int


class DeliveryService(Protocol):
    """The part of DeliveryScheduler that partitions use."""

    def reschedule(self, partition: Partition) -> None:
        """Schedule `release_due_records` for the next due time, if this broker leads the partition."""

    async def catch_up(self, partition: Partition, deadline: float | None = None) -> None:
        """Wait until the delivery watermark is up to date.

        Args:
            partition: The partition whose log is searched if necessary.
            deadline: Event loop time in seconds, or None for no timeout.

        Raises:
            DeliveryWatermarkTimeout: The deadline passed first.
        """


class StrictRetentionService(Protocol):
    """The part of StrictRetention that is used through a partition."""

    def on_segment_started(self, partition: Partition) -> None:
        """Apply retention.bytes and schedule a check, after the append of a segment's first readable batch."""

    def reschedule(self, partition: Partition) -> None:
        """Schedule a check, because records were removed that may have kept later ones from expiring."""

    def get_obstacle(self, partition: Partition) -> str | None:
        """Return why the latest check found that strict retention cannot be met, or None if it can."""


class BackgroundIo(PartitionIo["Partition"], DirectWriteCapacity, Protocol):
    """The part of DurabilityManager that partitions use."""


class ReplicatedWal(PartitionWal["Partition"], WalCapacity, Protocol):
    """The part of a cluster's write-ahead log that partitions use."""


class Partition:
    """A partition with a replica on this broker.

    Args:
        now_ms: Returns the time in epoch milliseconds.
        on_failure: Takes the log directory offline after an I/O error.
        background_io: Writes and syncs log data in executors.
        stats: Counters shared by all partitions of the topic.
    """

    __slots__ = (
        "_append_advances_high_watermark",
        "_delivery_scheduler",
        "_is_mirrored",
        "_is_sole_isr_leader",
        "_is_wakeup_scheduled",
        "_node_id",
        "_now_ms",
        "_on_failure",
        "_waiters",
        "acknowledgement",
        "admission",
        "is_deleted",
        "is_leader",
        "isr",
        "leader_epoch",
        "leader_id",
        "log",
        "max_coalesced_bytes",
        "replica_count",
        "stats",
        "strict_retention",
        "tp",
    )

    def __init__(
        self,
        *,
        tp: TopicPartition,
        log: PartitionLog,
        node_id: int,
        now_ms: Callable[[], int],
        on_failure: Callable[[StorageFailure], None],
        background_io: BackgroundIo,
        delivery_scheduler: DeliveryService,
        stats: TopicStats,
    ) -> None:
        self.tp = tp
        self.stats = stats
        self.log = log
        self._node_id = node_id
        self._now_ms = now_ms
        self._on_failure = on_failure
        self._delivery_scheduler = delivery_scheduler
        self.strict_retention: StrictRetentionService | None = None  # set by the service, while it applies
        self.leader_id = -1
        self.is_leader = False
        self.leader_epoch = -1
        self.isr: tuple[int, ...] = ()
        self.replica_count = 1
        self._is_sole_isr_leader = False  # this broker is the leader and the only ISR member
        self._is_mirrored = bool(log.config.mirror_name)  # cached, because every append reads it
        self.is_deleted = False
        self.max_coalesced_bytes = 0  # set by a busy journal
        self._is_wakeup_scheduled = False
        self._append_advances_high_watermark = False  # appends need no ISR, flush or scheduled delivery checks
        self.admission = Admission(log, background_io)
        self.acknowledgement: Acknowledgement[Partition] = Acknowledgement(self, log, background_io)
        self._waiters: dict[PartitionWatcher, None] | None = None  # created on first use, to save memory
        self._attach_log()
        self._log_capped_configs(log.config)

    def _log_capped_configs(self, config: LogConfig) -> None:
        """Warn about topic configs that do not take full effect. Only the topic's first partition does so."""
        if self.tp.partition != 0 or self.tp.topic == REMOTE_LOG_METADATA_TOPIC:  # users cannot change its configs
            return
        if config.is_batch_size_capped:
            logger.warning(
                "limiting batches to less than the topic allows; to accept larger ones, raise the broker's "
                "message.max.bytes topic=%s max_bytes=%d max_decompressed_bytes=%d",
                self.tp.topic,
                config.max_message_bytes,
                config.max_decompressed_size,
            )
        if config.index_interval_bytes > MAX_INDEX_INTERVAL_BYTES:
            logger.warning(
                "indexing more densely than index.interval.bytes topic=%s interval_bytes=%d",
                self.tp.topic,
                MAX_INDEX_INTERVAL_BYTES,
            )

    def __repr__(self) -> str:
        return f"Partition({self.tp}, leader={self.leader_id}, epoch={self.leader_epoch}, log={self.log!r})"

    @property
    def waiters(self) -> dict[PartitionWatcher, None]:
        """The delayed fetches and idle fetch sessions, which add and remove themselves."""
        if self._waiters is None:
            self._waiters = {}
        return self._waiters

    @property
    def failure(self) -> Exception | None:
        """Why the pending appends will never be acknowledged, or None."""
        return self.acknowledgement.failure

    @property
    def delivery(self) -> DeliveryTracker | None:
        """The scheduled delivery state, or None unless the topic is scheduled and this broker is the leader."""
        return self.log.delivery if self.is_leader and not self.is_deleted and not self.log.is_closed else None

    @property
    def effective_min_isr(self) -> int:
        """min.insync.replicas, capped at the replica count as in Kafka."""
        return min(self.log.config.min_insync_replicas, self.replica_count)

    @property
    def topic_id(self) -> bytes:
        """The topic's id, 16 bytes."""
        return self.log.topic_id or bytes(16)

    def update_leader_and_isr(
        self, leader_id: int, leader_epoch: int, isr: tuple[int, ...], replica_count: int
    ) -> None:
        """Apply the leader and ISR from the metadata.

        If this broker is the leader in a new epoch, the log records that the epoch starts at the current log end
        offset.

        Args:
            leader_id: Node ID of the leader, or -1 if there is none.
        """
        if leader_epoch > self.leader_epoch and leader_id == self._node_id:
            self.log.assign_epoch(leader_epoch)
        self.leader_id = leader_id
        self.is_leader = leader_id == self._node_id
        self.leader_epoch = leader_epoch
        self.isr = isr
        self.replica_count = replica_count
        self._is_sole_isr_leader = leader_id == self._node_id and isr == (leader_id,)
        self.on_records_stored()
        self._delivery_scheduler.reschedule(self)
        self.wake_waiters()

    def _attach_log(self) -> None:
        """Enable transaction verification (KIP-890) on the log, and start tracking its appends."""
        self.log.transactions.require_verification()
        self.acknowledgement.attach(self.log)
        self.admission.log = self.log

    def replace_log(self, log: PartitionLog) -> None:
        """Replace the current log with the future log at the end of a log directory move.

        Call after `admission.begin_log_replacement`, once no earlier append is waiting for the disk.

        Args:
            log: A fully flushed log with the same records.
        """
        previous, self.log, self.max_coalesced_bytes = self.log, log, 0
        assert self.admission.is_replacing_log and log.log_end_offset == previous.log_end_offset, (previous, log)
        log.config = previous.config
        log.advance_high_watermark(previous.high_watermark)
        log.increment_log_start_offset(previous.log_start_offset)
        log.inherit_from(previous)
        if self.is_leader:
            log.assign_epoch(self.leader_epoch)
        self._attach_log()
        self.on_records_stored()
        self._delivery_scheduler.reschedule(self)
        self.wake_waiters()

    def reconfigure(self, config: LogConfig) -> None:
        """Use a new config for later appends. A change of delivery.mode affects consumers immediately."""
        self.stop_coalescing()  # the topic may opt out of the journal
        was_scheduled = self.log.delivery is not None
        was_mirrored, self._is_mirrored = self._is_mirrored, bool(config.mirror_name)
        if config != self.log.config:
            self._log_capped_configs(config)
        self.log.config = config
        if was_mirrored and self.is_leader:  # the epoch of a promotion may arrive before its config
            self.log.assign_epoch(self.leader_epoch)
        self.acknowledgement.reconfigure()
        self.on_records_stored()  # the topic may have opted out of the journal
        self._delivery_scheduler.reschedule(self)
        if was_scheduled or self.log.delivery is not None:
            self.wake_waiters()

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

    def ensure_writable(self) -> None:
        """Raise ReadOnlyTopic if the topic is being mirrored."""
        if self._is_mirrored:
            raise ReadOnlyTopic(self.tp.topic)

    def append(
        self,
        records: Buffer,
        *,
        acks: int = ACKS_ALL,
        origin: AppendOrigin = _CLIENT,
        validated: ValidatedBatch | None = None,
        is_urgent: bool = True,
    ) -> AppendResult:
        """Append one batch as leader and wake delayed fetches. Blocks for a page cache write.

        Args:
            records: One encoded record batch. See `PartitionLog.append` for the ownership of the buffer.
            acks: The producer's acks. -1 enforces min.insync.replicas for client appends.
            origin: The source of the batch, which determines how it is validated.
            validated: The result of `validate`, or None to validate inline.
            is_urgent: If False, the journal may delay the commit until `acknowledgement.request_commit` is called.

        Returns:
            The assigned offsets, which must not be acknowledged until `acknowledgement.check` returns DONE.

        Raises:
            NotLeader: This broker is not the leader.
            ReadOnlyTopic: The topic is being mirrored.
            NotEnoughReplicas: The ISR is too small for acks=all, or the write-ahead log is full.
            StorageError: The batch was rejected or the write failed.
        """
        if self.leader_id != self._node_id:
            raise NotLeader(self.leader_id, self.leader_epoch)
        if self._is_mirrored:
            raise ReadOnlyTopic(self.tp.topic)
        log = self.log
        try:
            self._ensure_available(is_from_client=origin is _CLIENT, acks=acks)
        except Exception:
            if validated is not None:  # the producer's later batches must not overtake this one
                log.on_append_failed(validated.header)
            raise
        awaits_journal = acks == ACKS_ALL and origin is _CLIENT
        try:
            result = log.append(
                records,
                leader_epoch=self.leader_epoch,
                origin=origin,
                validated=validated,
                max_coalesced_bytes=self.max_coalesced_bytes if awaits_journal else 0,
            )
            if result.is_duplicate and acks != ACKS_ALL:  # the original may be coalesced
                log.write_coalesced()
        except StorageFailure as failure:
            self._on_failure(failure)
            raise
        end_offset = result.last_offset + 1
        self.stats.produce_requests += 1
        if result.is_duplicate:
            self.acknowledgement.on_duplicate(result.base_offset, end_offset)
            return result
        if (budget := log.disk.budget) is not None:
            budget.charge(len(result.batch))
        self.stats.bytes_in += len(records)
        self.stats.messages_in += end_offset - result.base_offset
        if not self._append_advances_high_watermark or log.write_queue.files:
            self._after_append(result.batch, result.base_offset, end_offset, acks, is_urgent=is_urgent)
        elif log.advance_high_watermark(end_offset) and self._waiters:
            self.wake_waiters()
        if self.strict_retention is not None and (
            log.active_segment.size == len(result.batch) or result.base_offset == result.log_start_offset
        ):
            self.strict_retention.on_segment_started(self)
        return result

    def stop_coalescing(self) -> None:
        """Write the appends that are only in memory and in the journal. On a full disk, the next flush does so."""
        self.max_coalesced_bytes = 0
        try:
            self.log.write_coalesced()
        except StorageFailure as failure:
            self._on_failure(failure)

    def _ensure_available(self, *, is_from_client: bool, acks: int) -> None:
        """Raise a retriable error if the ISR, the disk or the write-ahead log cannot take a batch now."""
        isr, disk, wal = self.isr, self.log.disk, self.admission.wal
        if len(isr) < self.replica_count and is_from_client and acks == ACKS_ALL and len(isr) < self.effective_min_isr:
            raise NotEnoughReplicas(
                f"The size of the current ISR Set({', '.join(map(str, isr))}) is insufficient to satisfy the "
                f"min.isr requirement of {self.effective_min_isr} for partition {self.tp}"
            )
        # Offset commits and transaction markers continue on a full disk, so that consumers can make progress.
        if disk.is_stalled or (disk.is_full and is_from_client):
            raise disk.unavailable_error()
        if disk.budget is not None and disk.budget.is_exhausted and is_from_client:
            raise disk.create_space_error("has reached its disk budget, and its remaining records are protected")
        if wal is not None and self.failure is not None:
            raise self.failure.with_traceback(None)
        if wal is not None and (message := wal.check_append(is_from_client)) is not None:
            raise NotEnoughReplicas(message)

    def append_copied(self, batches: Buffer, *, are_markers: bool = False) -> None:
        """Append to a mirror topic, keeping the offsets and leader epochs. Blocks and raises like `append`.

        Args:
            batches: Complete batches with checked headers, whose offsets fit into one segment.
            are_markers: Whether they are transaction markers, which a size limit does not reject.
        """
        log, admission = self.log, self.admission
        if not self.is_leader or self.failure is not None or admission.is_replacing_log or not self._is_mirrored:
            raise NotLeader(self.leader_id, self.leader_epoch)
        self._ensure_available(is_from_client=not are_markers, acks=1)
        start_offset = log.log_end_offset  # the append includes any gap before its first batch
        try:
            log.append(batches, leader_epoch=-1, origin=AppendOrigin.REPLICATION)
        except StorageFailure as failure:
            self._on_failure(failure)
            raise
        if (budget := log.disk.budget) is not None:
            budget.charge(len(batches))
        self.stats.bytes_in += len(batches)
        self._after_append(batches, start_offset, log.log_end_offset, ACKS_ALL, is_urgent=True)
        self.release_due_records()

    def check_replicas(self, end_offset: int, acks: int) -> AppendStatus:
        """See `AcknowledgementListener`. Mirrors Kafka's Partition.checkEnoughReplicasReachOffset."""
        if not self.is_leader:
            return NotLeader(self.leader_id, self.leader_epoch)
        is_acks_all = acks == ACKS_ALL
        if (is_acks_all and self.log.high_watermark < end_offset) or self.acknowledgement.is_pending(end_offset, acks):
            return PENDING
        if is_acks_all and len(self.isr) < self.replica_count and len(self.isr) < self.effective_min_isr:
            return NotEnoughReplicasAfterAppend(f"The ISR of {self.tp} is now smaller than min.insync.replicas.")
        return DONE

    def ensure_current_high_watermark(self) -> None:
        """Raise HighWatermarkBehind if a client that reads to the high watermark would miss acknowledged records."""
        if self.log.high_watermark < self.acknowledgement.acknowledged_offset:
            raise HighWatermarkBehind(f"The disk has not written the latest records of {self.tp} yet.")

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
        validated = try_skip_validation(batch, self.log.config)
        result = self.append(batch, origin=AppendOrigin.COORDINATOR, validated=validated)
        self.stats.markers_in += 1
        return result

    def delete_records(self, offset: int) -> None:
        """Advance the log start offset, but not past records that are pending delivery.

        The change is durable once the log start offset checkpoint has been written.

        Args:
            offset: The new log start offset, or -1 for the high watermark. A value below the current one has no effect.

        Raises:
            NotLeader: This broker is not the leader.
            ReadOnlyTopic: The topic is being mirrored.
            DeleteRecordsPolicyViolation: cleanup.policy does not include delete.
            OffsetOutOfRange: The offset is below -1 or above the high watermark.
            HighWatermarkBehind: See `ensure_current_high_watermark`.
        """
        self.increment_log_start_offset(self.plan_record_deletion(offset))

    def plan_record_deletion(self, offset: int) -> int:
        """Return the offset that `delete_records` would advance the log start offset to, or raise like it."""
        self.ensure_leader()
        log = self.log
        self.ensure_writable()
        if not log.config.is_delete:
            raise DeleteRecordsPolicyViolation(f"records of {self.tp} can not be deleted due to the configured policy")
        if offset == DELETE_TO_HIGH_WATERMARK or offset > log.high_watermark:
            self.ensure_current_high_watermark()
        target_offset = log.high_watermark if offset == DELETE_TO_HIGH_WATERMARK else offset
        if not 0 <= target_offset <= log.high_watermark:
            raise OffsetOutOfRange(target_offset, log.log_start_offset, log.high_watermark)
        return self.visible_end_offset(target_offset)

    def increment_log_start_offset(self, offset: int) -> None:
        """Apply a result of `plan_record_deletion`."""
        log = self.log
        if log.increment_log_start_offset(offset):
            logger.info("records deleted partition=%s log_start_offset=%d", self.tp, log.log_start_offset)
            self.wake_waiters()
            if self.strict_retention is not None:
                self.strict_retention.reschedule(self)

    def _after_append(self, batch: Buffer, base_offset: int, end_offset: int, acks: int, *, is_urgent: bool) -> None:
        log = self.log
        if log.write_queue.files:
            self.admission.check_write_backlog()
        self.acknowledgement.on_append(batch, base_offset, end_offset, acks, is_urgent=is_urgent)
        if not self.acknowledgement.has_wal and log.disk.queue is None:
            self.maybe_increment_high_watermark()
        if log.delivery is not None and log.delivery.watermark == base_offset:  # this is now the first pending batch
            self._delivery_scheduler.reschedule(self)

    def maybe_increment_high_watermark(self) -> None:
        """Advance the high watermark as far as the ISR and pending flushes allow, and wake delayed fetches."""
        log = self.log
        last_stable_offset = log.last_stable_offset
        if log.advance_high_watermark(self.acknowledgement.compute_high_watermark(self._is_sole_isr_leader)):
            delivery = log.delivery
            if delivery is None or delivery.watermark > last_stable_offset:
                self.wake_waiters()  # only if more records became visible

    def attach_wal(self, wal: ReplicatedWal) -> None:
        """Hold all later records until a cluster's WAL has committed them. No earlier append may still be pending."""
        self.admission.wal = wal
        self.acknowledgement = ReplicatedAcknowledgement(self.acknowledgement, wal)
        self.on_records_stored()

    def on_records_stored(self) -> None:
        """Expose and acknowledge the records whose write, flush or commit has completed."""
        self._append_advances_high_watermark = (
            not self.acknowledgement.may_hold_appends and self._is_sole_isr_leader and self.log.delivery is None
        )
        self.maybe_increment_high_watermark()
        self.acknowledgement.wake_waiters()

    def on_written(self) -> None:
        """Handle the completion of a deferred write."""
        self.admission.check_write_backlog()
        self.acknowledgement.on_deferred_write()

    def on_disk_state_changed(self) -> None:
        """Retry delayed produces and fetches, because the disk has become available or unavailable."""
        self.acknowledgement.wake_waiters()
        self.wake_waiters()

    def wake_when_disk_responds(self) -> None:
        """Retry the delayed fetches after a read has raised DiskBusy."""
        if not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            asyncio.get_running_loop().call_later(STALL_POLL_INTERVAL_S, self._on_wakeup_timer)

    def _on_wakeup_timer(self) -> None:
        self._is_wakeup_scheduled = False
        self.wake_waiters()

    def fail_log_dir(self, failure: StorageFailure) -> None:
        """Take the log directory offline.

        Args:
            failure: An I/O error from background work on this partition.
        """
        self._on_failure(failure)

    def fail_waiting_requests(self, reason: Exception) -> None:
        """Fail or wake all waiting requests, because this broker no longer hosts the partition.

        Args:
            reason: The exception to raise in appends that are waiting for the disk.
        """
        self.acknowledgement.fail(reason)
        self.admission.release_all()
        self._delivery_scheduler.reschedule(self)
        self.wake_waiters()

    def close(self, reason: Exception) -> None:
        """Fail the waiting requests of a partition that was deleted or went offline, and break its reference cycle.

        Args:
            reason: The exception to raise in appends that are waiting for the disk.
        """
        self.fail_waiting_requests(reason)
        self.acknowledgement.detach()

    def wake_waiters(self) -> None:
        """Notify delayed fetches and idle fetch sessions. Required after any change that affects a fetch result."""
        if self._waiters:
            for waiter in list(self._waiters):  # a waiter may remove itself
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
            previous_pending_timestamp = delivery.pending_timestamp
            if delivery.advance(self._now_ms(), budget):
                self.wake_waiters()
            if delivery.pending_timestamp != previous_pending_timestamp or delivery.is_lagging:
                self._delivery_scheduler.reschedule(self)

    async def wait_for_delivery_watermark(self, deadline: float | None = None) -> None:
        """Wait until the delivery watermark is up to date, which may require searching the log in an executor.

        Args:
            deadline: Event loop time in seconds, or None for no timeout.

        Raises:
            DeliveryWatermarkTimeout: The deadline passed first.
        """
        delivery = self.log.delivery
        if delivery is not None and delivery.watermark < self.log.high_watermark:
            await self._delivery_scheduler.catch_up(self, deadline)


async def wait_until_visible(partitions: Iterable[Partition | None]) -> None:
    """Wait briefly for the journal, so that a client sees what it has written with acks=1, as on one Kafka node."""
    await wait_for_high_watermarks({each: each.acknowledgement.unawaited_end_offset for each in partitions if each})


async def wait_for_high_watermarks(end_offsets: dict[Partition, int]) -> None:
    """Wait briefly for the writes and syncs that keep high watermarks below `end_offsets`."""
    pending = {each: offset for each, offset in end_offsets.items() if each.log.high_watermark < offset}
    if pending:
        with suppress(TimeoutError, PartitionError):  # the current high watermark is a valid result too
            async with timeout(MAX_VISIBILITY_WAIT_S):
                for partition, end_offset in pending.items():
                    await partition.acknowledgement.wait(end_offset)
