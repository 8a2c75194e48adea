"""Decides which of a partition's appends may be acknowledged and read. `admission` decides when an append may start.

An append passes two stages:

1. It is written, so that it survives a process crash. This happens during the append, unless the log is on an isolated
   disk or the write is deferred (direct I/O, or a very large batch). A coalesced append skips this stage, because it
   has acks=all and a journal.
2. It is durable, so that it survives a power failure. Either a write-ahead log (WAL) commits it, or its segment is
   flushed. The WAL is the log directory's journal on a single node, and the replicated WAL in a cluster.

Every other response waits for the first stage. This table shows what also waits for the second:

| The append                                          | acks=1 | acks=all and the high watermark |
|-----------------------------------------------------|--------|---------------------------------|
| is in a cluster, or the flush settings apply to it  | yes    | yes                             |
| is in a log with a journal                          | no     | yes                             |
| otherwise                                           | no     | no                              |

An `end_offset` is the offset after an append's last record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final, Generic, Literal, Protocol, TypeVar, cast

from odradek.broker.partition.errors import ProduceTimeout
from odradek.broker.partition.purgatory import PartitionWatcher
from odradek.config.constants import LONG_MAX
from odradek.storage.env.disk import Disk
from odradek.storage.env.fs import Buffer
from odradek.storage.log.partition_log import PartitionLog

ACKS_ALL: Final = -1
ACKS_ONE: Final = 1
PENDING: Final = "pending"
DONE: Final = "done"
_NO_OFFSET: Final = -1

AppendStatus = Literal["pending", "done"] | Exception


class AcknowledgementListener(Hashable, Protocol):
    """The part of Partition that its Acknowledgement calls."""

    def on_records_stored(self) -> None:
        """Expose and acknowledge the records whose write, flush or commit has completed."""

    def check_replicas(self, end_offset: int, acks: int) -> AppendStatus:
        """Return whether an append has reached enough replicas under this broker's leadership."""


class _NoListener:
    """Ignores the disk operations that complete after their partition was closed."""

    def on_records_stored(self) -> None:
        pass


P_contra = TypeVar("P_contra", bound=AcknowledgementListener, contravariant=True)


class PartitionWal(Protocol[P_contra]):
    """Commits the appends of many partitions together, and reports that to `Acknowledgement.on_committed`."""

    def append(self, partition: P_contra, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """Queue a copy of the batch that was just appended to a partition's log.

        Args:
            batch: The batch as it was written. The caller may reuse the buffer afterwards. A mirror may pass several
                batches, with gaps before and between them.
            base_offset: The end offset of the partition's previous batch.

        Returns:
            False if the batch must be flushed in its segment instead.
        """

    def request_commit(self) -> None:
        """Commit the queued batches without delay, because a response or a consumer depends on one."""


class PartitionIo(Protocol[P_contra]):
    """Performs a partition's disk I/O in the background."""

    def get_journal(self, disk: Disk) -> PartitionWal[P_contra] | None:
        """Return the journal of a log directory, or None if the broker keeps no journals."""

    def request_flush(self, partition: P_contra, below: int) -> None:
        """Request a flush of all records below an offset. `Acknowledgement.on_flushed` is called when it completes."""

    def schedule_timed_flush(self, partition: P_contra) -> None:
        """Schedule a flush according to flush.ms, unless one is already scheduled."""

    def start_direct_write(self, partition: P_contra) -> None:
        """Start writing the appends that a log holds in memory. Calls `Partition.on_written` per write."""

    def start_writeback(self, partition: P_contra) -> None:
        """Start syncing a full writeback window. Pauses appends while too many syncs are outstanding."""


class _Wakeup:
    """Lets a coroutine wait among the delayed produces."""

    def __init__(self) -> None:
        self.future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def wake(self, key: Hashable) -> None:
        if not self.future.done():
            self.future.set_result(None)


class Acknowledgement(Generic[P_contra]):
    """Tracks how far a partition's log is written and durable, and starts the I/O that its appends require.

    Args:
        partition: The owner, which is notified of progress and passed to `background_io`.
        log: The partition's log. Call `attach` before the first append.

    Attributes:
        durable_offset: The records below it survive a power failure.
        unawaited_end_offset: The end of the latest append whose response does not wait for the journal.
        acknowledged_offset: The end of the latest append that was acknowledged before its local write.
        waiters: The requests that are woken at any progress or failure. They add and remove themselves.
        failure: Why the pending appends will never be acknowledged.
    """

    def __init__(self, partition: P_contra, log: PartitionLog, background_io: PartitionIo[P_contra]) -> None:
        self._partition = partition
        self._log = log
        self._background_io = background_io
        self._wal: PartitionWal[P_contra] | None = None
        self.waiters: dict[PartitionWatcher, None] = {}
        self.failure: Exception | None = None
        self.durable_offset = self.unawaited_end_offset = self.acknowledged_offset = 0
        self._first_queued_offset = _NO_OFFSET  # the first record that an isolated disk has yet to write
        self._first_deferred_offset = _NO_OFFSET  # the log tracks this too, but forgets it when its directory fails
        self._first_required_offset = _NO_OFFSET  # from here on, even acks=1 waits until ...
        self._required_end_offset = 0  # ... the records below this offset are durable
        self._requested_offset = _NO_OFFSET  # a commit or a flush has been requested for all records below it
        self._committed_offset = 0
        self._bypassed_end_offset = 0  # of the latest append that is not in the WAL; later commits depend on its flush
        self._planned_flush_offset = 0  # records below it are durable or covered by the running flush
        self._has_flush_policy = False

    def attach(self, log: PartitionLog) -> None:
        """Use a log that has just been loaded, created or moved."""
        self._log, self.failure, self._planned_flush_offset = log, None, 0
        self.durable_offset = log.durability.synced_offset
        # Replay creates no partition directories, so the first append is flushed if the directory could be lost.
        self._requested_offset = self.durable_offset if log.durability.is_directory_durable else _NO_OFFSET
        log.direct_writes.enable_deferred_writes()
        log.durability.set_callbacks(on_rolled=self._on_rolled, on_writeback_due=self._on_writeback_due)
        self.reconfigure()

    def reconfigure(self) -> None:
        """Apply the log's current config."""
        log = self._log
        self._has_flush_policy = log.config.has_flush_policy
        journal = self._background_io.get_journal(log.disk) if log.config.journal_enable else None
        if journal is not self._wal and self.durable_offset < log.log_end_offset:
            self.flush_instead_of_commit(log.log_end_offset)
        if journal is not None:
            log.durability.require_roll_markers()
        self._wal = journal
        self._background_io.schedule_timed_flush(self._partition)

    def detach(self) -> None:
        """Drop the reference to a partition that gets no further appends, so that the two do not form a cycle."""
        self._partition = cast(P_contra, _NoListener())

    @property
    def has_wal(self) -> bool:
        """Whether every append becomes durable without a request for a flush."""
        return self._wal is not None

    @property
    def may_hold_appends(self) -> bool:
        """Whether `on_append` is needed even for an append that was not deferred."""
        log = self._log
        if self._wal is not None or log.disk.queue is not None or self._has_flush_policy:
            return True
        return self._first_required_offset != _NO_OFFSET or log.config.preallocate or log.direct_writes.has_unwritten

    # --- appends ---

    def on_append(self, batch: Buffer, base_offset: int, end_offset: int, acks: int, *, is_urgent: bool) -> None:
        """Start the I/O that an append requires. See `PartitionWal.append` for the arguments.

        Args:
            is_urgent: Whether a response or a consumer depends on its commit.
        """
        log = self._log
        if (queue := log.disk.queue) is not None:
            if self._first_queued_offset == _NO_OFFSET:
                self._first_queued_offset = base_offset
            queue.notify(self._on_queued_write, end_offset)
        if log.write_queue.files:
            if self._first_deferred_offset == _NO_OFFSET:
                self._first_deferred_offset = base_offset
            self._background_io.start_direct_write(self._partition)
        self._make_durable(batch, base_offset, end_offset, acks, is_urgent or self._has_flush_policy)

    def _make_durable(self, batch: Buffer, base_offset: int, end_offset: int, acks: int, is_urgent: bool) -> None:
        log, wal = self._log, self._wal
        if wal is not None:
            if acks != ACKS_ALL:
                self.unawaited_end_offset = end_offset
            is_contiguous = base_offset == self._requested_offset
            self._requested_offset = end_offset
            if not is_contiguous or not wal.append(self._partition, batch, base_offset, end_offset):
                self.flush_instead_of_commit(end_offset)
            elif is_urgent:
                wal.request_commit()
        if self._has_flush_policy:
            if log.durability.is_flush_due(max(self.durable_offset, self._planned_flush_offset)):
                self._require_sync(base_offset, end_offset)
            elif log.config.flush_ms < LONG_MAX:
                self._background_io.schedule_timed_flush(self._partition)

    def request_commit(self) -> None:
        """Commit the appends that were not urgent without further delay."""
        if self._wal is not None:
            self._wal.request_commit()

    def on_duplicate(self, base_offset: int, end_offset: int) -> None:
        """Start the flush that a retried batch still requires if the broker was killed after appending it."""
        is_unsynced = end_offset > self.durable_offset and not self.is_pending(end_offset, ACKS_ONE)
        if is_unsynced and self._log.durability.is_flush_due(self.durable_offset):
            self._require_sync(base_offset, self._log.log_end_offset)

    def _require_sync(self, base_offset: int, end_offset: int) -> None:
        if not 0 <= self._first_required_offset <= base_offset:
            self._first_required_offset = base_offset
        self._required_end_offset = end_offset
        self.request_sync(end_offset)

    def request_sync(self, end_offset: int) -> None:
        """Start making records durable, whatever the topic config."""
        if self._wal is not None and end_offset <= self._requested_offset:
            self._wal.request_commit()
        else:
            self._request_flush(end_offset)

    def flush_instead_of_commit(self, end_offset: int) -> None:
        """Make the records below `end_offset` durable with a flush, because the journal lacks some of them."""
        self._bypassed_end_offset = max(self._bypassed_end_offset, end_offset)
        self._request_flush(end_offset)

    def _request_flush(self, end_offset: int) -> None:
        if self.failure is None:
            self._background_io.request_flush(self._partition, end_offset)

    def _on_rolled(self) -> None:
        self._request_flush(self._log.durability.sealed_end_offset)

    def _on_writeback_due(self) -> None:
        self._background_io.start_writeback(self._partition)

    # --- progress ---

    def _on_queued_write(self, end_offset: int) -> None:
        self._first_queued_offset = end_offset if end_offset < self._log.log_end_offset else _NO_OFFSET
        self._partition.on_records_stored()

    def on_deferred_write(self) -> None:
        """Record that a deferred write has completed."""
        if not self._log.is_closed:
            writes = self._log.direct_writes
            self._first_deferred_offset = writes.written_end_offset if writes.has_unwritten else _NO_OFFSET
            self._partition.on_records_stored()

    def on_flush_started(self, offset: int) -> None:
        """Record that a flush of the records below `offset` has begun. Only later ones count towards flush.messages."""
        self._planned_flush_offset = offset

    def on_flushed(self, offset: int) -> None:
        """Record that the log is flushed below `offset`."""
        self._advance(max(offset, self.durable_offset))

    def on_committed(self, offset: int) -> None:
        """Record that the WAL has committed the batches that it has accepted below `offset`."""
        self._committed_offset = max(self._committed_offset, offset)
        self._advance(self.durable_offset)

    def _advance(self, offset: int) -> None:
        if self.failure is not None:
            return  # an fsync that succeeds after a failed one proves nothing
        if self._bypassed_end_offset <= offset < self._committed_offset:
            offset = self._committed_offset
        self.durable_offset = offset
        if 0 <= self._first_required_offset < offset:
            self._first_required_offset = offset if offset < self._required_end_offset else _NO_OFFSET
        self._partition.on_records_stored()

    def fail(self, reason: Exception) -> None:
        """Fail all current and future waits for pending records."""
        self.failure = reason
        self.wake_waiters()

    def wake_waiters(self) -> None:
        """Make the waiting requests check their records again."""
        for waiter in self.waiters:
            waiter.wake(self._partition)

    # --- waits ---

    def cap(self, offset: int, acks: int = ACKS_ALL) -> int:
        """Cap an offset at the first record that may not be acknowledged yet."""
        if self._wal is not None and acks == ACKS_ALL and self.durable_offset < offset:
            offset = self.durable_offset
        if 0 <= self._first_required_offset < offset:
            offset = self._first_required_offset
        if 0 <= self._first_queued_offset < offset:
            offset = self._first_queued_offset
        if 0 <= self._first_deferred_offset < offset:
            offset = self._first_deferred_offset
        return offset

    def compute_high_watermark(self, is_sole_isr_leader: bool) -> int:
        """Return the new high watermark. It stops while the ISR has other members, which never receive records."""
        return self.cap(self._log.log_end_offset) if is_sole_isr_leader else self._log.high_watermark

    def check(self, end_offset: int, acks: int, *, is_expired: bool = False) -> AppendStatus:
        """Return PENDING, DONE or the error for a producer's append. An expired request never gets PENDING."""
        status = self.failure or self._partition.check_replicas(end_offset, acks)
        return self._check_wait(is_expired) if status == PENDING else status

    def _check_wait(self, is_expired: bool) -> AppendStatus:
        """Return PENDING if a request may continue to wait, and otherwise the reason why it may not."""
        if self._log.disk.is_blocked:
            return self._log.disk.unavailable_error()
        if is_expired:
            return ProduceTimeout(f"The append to {self._log.tp} did not become durable within the request timeout.")
        return PENDING

    def is_pending(self, end_offset: int, acks: int = ACKS_ALL) -> bool:
        """Return whether the acknowledgement of an append still depends on a write, a flush or a commit."""
        return self.cap(end_offset, acks) < end_offset

    def wait(self, end_offset: int, acks: int = ACKS_ALL) -> Coroutine[Any, Any, None]:
        """Wait until an append is no longer pending.

        Raises:
            PartitionOffline: The log directory failed meanwhile.
            UnknownPartition: The topic was deleted meanwhile.
            NotLeader: The broker was fenced or is shutting down. The records may still have been committed.
        """
        if self._wal is not None and acks == ACKS_ALL and self.durable_offset < end_offset:
            self.request_sync(end_offset)
        return self.wait_while(lambda: self.is_pending(end_offset, acks))

    async def wait_until_written(self, end_offset: int) -> None:
        """Wait for the deferred writes below an offset. Raises like `wait`."""
        await self.wait_while(lambda: 0 <= self._first_deferred_offset < end_offset)

    async def sync(self, end_offset: int | None = None) -> None:
        """Make records durable whatever the topic config, without holding back the high watermark.

        On a full or hung disk, this waits until the disk recovers. It raises like `wait`.

        Args:
            end_offset: The end of the records, or None for the log end offset.
        """
        offset = self._log.log_end_offset if end_offset is None else end_offset
        if self.durable_offset < offset:
            self.request_sync(offset)
            await self.wait_while(lambda: self.durable_offset < offset)

    async def flush(self) -> None:
        """Like `sync` on a single node, but flush the log's own files even if it has a journal."""
        offset = self._log.log_end_offset
        if self._log.recovery_point < offset:
            self._request_flush(offset)
            await self.wait_while(lambda: self._log.recovery_point < offset)

    async def wait_while(self, is_pending: Callable[[], bool]) -> None:
        """Wait while a condition on the log's progress holds. Raises like `wait`."""
        while is_pending():
            if self.failure is not None:
                # The partition keeps its failure, and the callers' frames refer to the partition. Break that reference
                # cycle once the callers have handled the failure.
                asyncio.get_running_loop().call_soon(self.failure.with_traceback, None)
                raise self.failure
            wakeup = _Wakeup()
            self.waiters[wakeup] = None
            try:
                await wakeup.future
            finally:
                del self.waiters[wakeup]


class ReplicatedAcknowledgement(Acknowledgement[P_contra]):
    """Replaces a partition's local acknowledgement in a cluster, where commits replace flushes and the ISR."""

    def __init__(self, local: Acknowledgement[P_contra], wal: PartitionWal[P_contra]) -> None:
        super().__init__(local._partition, local._log, local._background_io)  # noqa: SLF001
        self.attach(self._log)
        self._wal, self.failure = wal, local.failure
        self.durable_offset = self._first_required_offset = self._log.log_end_offset  # even acks=1 waits for the WAL
        self._requested_offset = LONG_MAX  # no record ever needs a flush

    def reconfigure(self) -> None:
        """Apply the log's current config. A topic cannot opt out of the WAL."""
        self._has_flush_policy = self._log.config.has_flush_policy

    def _make_durable(self, batch: Buffer, base_offset: int, end_offset: int, acks: int, is_urgent: bool) -> None:
        if self._wal is not None and self._wal.append(self._partition, batch, base_offset, end_offset) and is_urgent:
            self._wal.request_commit()

    def _advance(self, offset: int) -> None:
        self.durable_offset = self._first_required_offset = max(self.durable_offset, self._committed_offset)
        self._partition.on_records_stored()

    def compute_high_watermark(self, is_sole_isr_leader: bool) -> int:
        """Follow the commits, even after a demotion."""
        return self.cap(self._log.log_end_offset)

    def check(self, end_offset: int, acks: int, *, is_expired: bool = False) -> AppendStatus:
        """Report no error for a demotion or for a committed append, because the producer would repeat the append."""
        if not self.is_pending(end_offset):
            return DONE
        status = self.failure or self._check_wait(is_expired)
        if status == PENDING or self.durable_offset < end_offset:
            return status
        self.acknowledged_offset = max(self.acknowledged_offset, end_offset)  # only its local write is missing
        return DONE
