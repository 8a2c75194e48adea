"""Makes a partition's appends wait for disk I/O where necessary.

An append is acknowledged once the partition's `Acknowledgement` has released it. The topic config can delay it further:

- It requires a flush.
- It has `preallocate=true`. Such a topic buffers appends in memory and writes them in the background with direct I/O (a
  direct write). Other topics use the same mechanism, with buffered I/O, for a very large batch.

The start of an append is delayed in two cases:

- Backpressure. Appended data is synced in the background in fixed-size chunks, called writeback windows. Appends pause
  if the disk falls behind with these syncs or with direct writes, if the write-ahead log is full, or while the disk
  budget frees space.
- Log replacement. At the end of a log directory move, the future log replaces the current log.

A DurabilityBarrier delays acknowledgements, and an AppendQueue delays the start of appends. Both are created lazily,
since most partitions need neither. Each waiter has its own asyncio future, so cancelling one waiter does not affect the
others.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Generic, Protocol, TypeVar, cast

from odradek.broker.partition.acknowledgement import (
    INLINE,
    NO_HELD_OFFSET,
    Acknowledgement,
    DurabilityBarrier,
    DurabilityListener,
    NoListener,
    QueuedAcknowledgement,
)
from odradek.config.constants import LONG_MAX
from odradek.storage.env.disk import STALL_POLL_INTERVAL_S, Disk
from odradek.storage.env.fs import Buffer
from odradek.storage.log.partition_log import PartitionLog

_PAUSE_BACKPRESSURE: Final = "backpressure"
_PAUSE_UNWRITTEN: Final = "unwritten appends"
_PAUSE_LOG_REPLACEMENT: Final = "log replacement"
_PAUSE_RETENTION: Final = "retention"
_NO_PAUSE_REASONS: frozenset[str] = frozenset()  # shared by all partitions, since even an empty set takes 200 bytes
BUDGET_POLL_INTERVAL_S: Final = 0.005
MAX_EXCESS_WAIT_S: Final = 0.05
"""How long a disk operation may take while the requests that wait for the disk exceed its share of request memory."""

MAX_UNWRITTEN_BYTES = 16 * 1024 * 1024
"""Appends pause when more than this is buffered in memory for direct writes."""


T = TypeVar("T")
P_contra = TypeVar("P_contra", bound=DurabilityListener, contravariant=True)


class PartitionIo(Protocol[P_contra]):
    """Performs a partition's disk I/O in the background and notifies its PartitionDurability on completion."""

    def request_flush(self, partition: P_contra, below: int) -> None:
        """Request a flush of all records below an offset. `on_flushed` is called when it completes."""

    def schedule_timed_flush(self, partition: P_contra) -> None:
        """Schedule a flush according to flush.ms, unless one is already scheduled."""

    def start_direct_write(self, partition: P_contra) -> None:
        """Start writing the appends that a preallocated log holds in memory. Calls `on_written` per write."""

    def get_direct_write_queue(self, disk: Disk) -> AppendQueue | None:
        """Return the queue for producers to a disk's preallocated logs, or None if they need not wait."""

    def start_writeback(self, partition: P_contra) -> None:
        """Start syncing a full writeback window. Pauses appends while too many syncs are outstanding."""


class AppendQueue:
    """A queue of appends that are paused by backpressure or by a log replacement.

    Appends are admitted one at a time, because each one can fill a writeback window and pause the queue again.
    """

    __slots__ = ("_is_admission_scheduled", "_loop", "_on_empty", "_waiters", "is_paused")

    def __init__(self, on_empty: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_empty = on_empty
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._is_admission_scheduled = False  # an admission is scheduled for the next event loop iteration
        self.is_paused = True

    def resume(self) -> None:
        """Start admitting waiters. `on_empty` is called once the queue has drained."""
        self.is_paused = False
        if not self._is_admission_scheduled:
            self._admit_next()

    def release_all(self) -> None:
        """Wake all waiters immediately."""
        self.is_paused = False
        while self._waiters:
            _complete(self._waiters.popleft())

    def wait(self) -> asyncio.Future[None]:
        """Return a future for admission. The caller must then append without suspending."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._waiters.append(future)
        return future

    def _admit_next(self) -> None:
        self._is_admission_scheduled = False
        if self.is_paused:
            return
        while self._waiters:
            future = self._waiters.popleft()
            if not future.done():
                future.set_result(None)
                self._is_admission_scheduled = True
                self._loop.call_soon(self._admit_next)  # runs after the waiter that was just admitted
                return
        self._on_empty()


def _complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _must_reject(disk: Disk) -> bool:
    """Return whether a waiting Produce request must fail, which frees its memory for the other disks."""
    if disk.is_stalled or disk.is_full or (disk.queue is not None and disk.queue.failure is not None):
        return True
    is_over_limit = disk.waiting_bytes > disk.max_waiting_bytes
    return is_over_limit and disk.queue is not None and disk.tracker.blocked_seconds > MAX_EXCESS_WAIT_S


def _watch_waiter(disk: Disk, future: asyncio.Future[None]) -> None:
    if future.done():
        return
    if _must_reject(disk):
        future.set_exception(disk.unavailable_error())
    else:
        future.get_loop().call_later(STALL_POLL_INTERVAL_S, _watch_waiter, disk, future)


async def wait_for_disk(disk: Disk, request_bytes: int, operation: Awaitable[T]) -> T:
    """Await an operation for a Produce request, and count the request's memory against an isolated disk meanwhile.

    Args:
        request_bytes: Memory that the request holds while it waits.

    Returns:
        The operation's result.

    Raises:
        StorageFailure: The disk is slow and its share of request memory is used up. The operation was cancelled.
    """
    disk.waiting_bytes += request_bytes
    try:
        if disk.waiting_bytes <= disk.max_waiting_bytes:
            return await operation
        task = asyncio.ensure_future(operation)
        try:
            while not (await asyncio.wait([task], timeout=STALL_POLL_INTERVAL_S))[0]:
                if _must_reject(disk):
                    raise disk.unavailable_error()
            return task.result()
        finally:
            task.cancel()
    finally:
        disk.waiting_bytes -= request_bytes


async def wait_for_disk_budget(disk: Disk) -> None:
    """Wait while the disk budget frees space. Raise a transient StorageFailure if the disk is unavailable."""
    while disk.budget is not None and disk.budget.is_used_up and not disk.budget.is_exhausted:
        if _must_reject(disk):
            raise disk.unavailable_error()
        await asyncio.sleep(BUDGET_POLL_INTERVAL_S)


def _on_backlog_written(future: asyncio.Future[None], unused: int) -> None:
    _complete(future)


class PartitionDurability(Generic[P_contra]):
    """Decides when a partition's appends may start, become visible and be acknowledged.

    Args:
        partition: The owner, which is notified of changes and passed to `background_io`.
        log: The partition's log. Call `attach` before the first append.
        background_io: Performs flushes, direct writes and writeback.

    Attributes:
        acknowledgement: Holds each append until it is written or committed. `attach` selects it for the log's disk, and
            `Partition.attach_wal` adds a write-ahead log.
    """

    def __init__(self, partition: P_contra, log: PartitionLog, background_io: PartitionIo[P_contra]) -> None:
        self._partition = partition
        self._log = log
        self._background_io = background_io
        self._flush_barrier: DurabilityBarrier | None = None  # created when an append first requires a flush
        self._explicit_flush_barrier: DurabilityBarrier | None = None  # for `flush`; does not cap the high watermark
        self._planned_flush_offset = 0  # records below it are durable or covered by the running flush
        self._write_barrier: DurabilityBarrier | None = None  # created by the first buffered append
        self._io_queue = log.disk.queue
        self.acknowledgement: Acknowledgement = INLINE
        self._append_queue: AppendQueue | None = None  # exists only while appends have to wait
        self._is_wakeup_scheduled = False
        self._pause_reasons = _NO_PAUSE_REASONS  # the queue drains once this is empty
        self.is_replacing_log = False  # whether appends are paused for a log replacement

    def attach(self, log: PartitionLog) -> None:
        """Use a new log, and let `background_io` perform its flushes, direct writes and writeback."""
        self._log = log
        queue = self._io_queue = log.disk.queue
        self.acknowledgement = INLINE if queue is None else QueuedAcknowledgement(self._partition, queue)
        self._write_barrier = self._flush_barrier = None
        if self._explicit_flush_barrier is not None:
            self._explicit_flush_barrier.release(NO_HELD_OFFSET)  # a future log is flushed before it is promoted
        self._planned_flush_offset = 0
        log.direct_writes.enable_deferred_writes()
        log.durability.set_callbacks(on_rolled=self._on_rolled, on_writeback_due=self._on_writeback_due)
        self.schedule_timed_flush()

    def detach(self) -> None:
        """Drop the reference to a partition that gets no further appends, so that the two do not form a cycle."""
        self._partition = cast(P_contra, NoListener())
        self.acknowledgement.detach()

    def schedule_timed_flush(self) -> None:
        """Schedule a flush according to the log's current flush.ms."""
        self._background_io.schedule_timed_flush(self._partition)

    @property
    def appends_may_await_disk(self) -> bool:
        """Whether the next append may have to wait for a flush or a direct write."""
        config = self._log.config
        append_may_require_flush = config.flush_on_append or config.flush_messages < LONG_MAX
        has_pending_flush = self._flush_barrier is not None and self._flush_barrier.is_holding
        uses_direct_writes = config.preallocate or self._log.direct_writes.has_unwritten
        return append_may_require_flush or has_pending_flush or uses_direct_writes

    def cap_at_pending_flush(self, offset: int) -> int:
        """Cap a high watermark candidate at the first record that awaits a queued write, required flush or commit."""
        offset = self.acknowledgement.cap(offset)
        return offset if self._flush_barrier is None else min(offset, self._flush_barrier.first_held_offset)

    def on_append(self, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """Start any write, flush or commit that an append requires. Takes and returns like `Acknowledgement.hold`."""
        log = self._log
        is_held = self.acknowledgement.hold(batch, base_offset, end_offset)
        if log.direct_writes.has_unwritten:
            self._schedule_direct_write(base_offset, end_offset)
        if self._is_flush_due(max(log.recovery_point, self._planned_flush_offset)):
            self._require_flush(base_offset, end_offset)
        elif log.config.flush_ms < LONG_MAX:
            self._background_io.schedule_timed_flush(self._partition)
        return is_held

    def _is_flush_due(self, flushed_offset: int) -> bool:
        return not self.acknowledgement.is_replicated and self._log.durability.is_flush_due(flushed_offset)

    def wake_when_disk_responds(self) -> None:
        """Retry the delayed fetches after a read has raised DiskBusy."""
        if not self._is_wakeup_scheduled:
            self._is_wakeup_scheduled = True
            asyncio.get_running_loop().call_later(STALL_POLL_INTERVAL_S, self._wake_waiters)

    def _wake_waiters(self) -> None:
        self._is_wakeup_scheduled = False
        self._partition.wake_waiters()

    def on_duplicate(self, base_offset: int, end_offset: int) -> None:
        """Start the flush that a retried batch still requires if the broker was killed after appending it."""
        log = self._log
        is_unflushed = end_offset > log.recovery_point and not self.is_awaiting_disk(end_offset)
        if is_unflushed and self._is_flush_due(log.recovery_point):
            self._require_flush(base_offset, log.log_end_offset)

    def _require_flush(self, base_offset: int, end_offset: int) -> None:
        if self._flush_barrier is None:
            self._flush_barrier = DurabilityBarrier()
        self._flush_barrier.hold(base_offset, end_offset)
        self._partition.update_fast_path_flags()
        self._background_io.request_flush(self._partition, end_offset)

    def _schedule_direct_write(self, base_offset: int, end_offset: int) -> None:
        if self._write_barrier is None:
            self._write_barrier = DurabilityBarrier()
        self._write_barrier.hold(base_offset, end_offset)
        if self._has_write_backlog():
            self._pause(_PAUSE_UNWRITTEN)
        self._background_io.start_direct_write(self._partition)

    def _has_write_backlog(self) -> bool:
        """Return whether appends must pause. A buffered log must drain fully to return to synchronous writes."""
        return self._log.direct_writes.unwritten_bytes > (MAX_UNWRITTEN_BYTES if self._log.config.preallocate else 0)

    def is_awaiting_disk(self, end_offset: int) -> bool:
        """Return whether the append ending at `end_offset` (exclusive) awaits a write, a flush or a commit."""
        if self.acknowledgement is not INLINE and self.acknowledgement.is_holding(end_offset):
            return True
        write_barrier, flush_barrier = self._write_barrier, self._flush_barrier
        if write_barrier is not None and end_offset > write_barrier.first_held_offset:
            return True
        return flush_barrier is not None and end_offset > flush_barrier.first_held_offset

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
        """Wait for any direct write, flush or commit that is required before acknowledging.

        Args:
            end_offset: Exclusive end of the records to wait for.

        Raises:
            PartitionOffline: The log directory failed meanwhile.
            UnknownPartition: The topic was deleted meanwhile.
            NotLeader: The broker was fenced or is shutting down. The records may still have been committed.
        """
        await self.acknowledgement.wait(end_offset)
        await self.wait_until_written(end_offset)
        if self._flush_barrier is not None:
            await self._flush_barrier.wait(end_offset)

    async def flush(self) -> None:
        """Flush the records appended so far, whatever the topic config, without holding back the high watermark.

        On a full or hung disk, this waits until the disk recovers. Replicated records wait for their commit instead. It
        raises like `wait_until_durable`.
        """
        flushed_offset, end_offset = self._log.recovery_point, self._log.log_end_offset
        await self.acknowledgement.wait_until_committed(end_offset)
        if flushed_offset < end_offset and not self.acknowledgement.is_committed(end_offset):
            barrier = self._explicit_flush_barrier
            if barrier is None:
                barrier = self._explicit_flush_barrier = DurabilityBarrier()
            barrier.hold(flushed_offset, end_offset)
            self._background_io.request_flush(self._partition, end_offset)
            await barrier.wait(end_offset)

    def on_written(self) -> None:
        """Make the records of a completed direct write visible."""
        log = self._log
        if self._write_barrier is not None:
            self._write_barrier.release(log.direct_writes.written_end_offset)
        if not self._has_write_backlog():
            self._resume(_PAUSE_UNWRITTEN)
        self._partition.on_disk_write_completed()

    @property
    def has_append_capacity(self) -> bool:
        """Whether an append can proceed without queueing."""
        if self._append_queue is not None or self.acknowledgement.is_paused:
            return False
        budget = self._log.disk.budget
        if (budget is not None and budget.is_used_up) or self._get_direct_write_queue() is not None:
            return False
        return self._io_queue is None or not self._io_queue.is_backlogged

    def _get_direct_write_queue(self) -> AppendQueue | None:
        return self._background_io.get_direct_write_queue(self._log.disk) if self._log.config.preallocate else None

    async def wait_to_produce(self, request_bytes: int) -> None:
        """Wait until a producer may append. The caller must then append without suspending.

        Args:
            request_bytes: The request memory that the producer holds meanwhile.

        Raises:
            StorageFailure: The disk is full or not responding. This error is transient.
        """
        await self.acknowledgement.wait_for_capacity()
        disk, queue = self._log.disk, self._io_queue
        disk.waiting_bytes += request_bytes
        try:
            if _must_reject(disk):
                raise disk.unavailable_error()
            await wait_for_disk_budget(disk)
            while queue is not None and queue.is_backlogged:
                future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                queue.notify(partial(_on_backlog_written, future))
                _watch_waiter(disk, future)
                await future
            if (direct_write_queue := self._get_direct_write_queue()) is not None:
                future = direct_write_queue.wait()
                _watch_waiter(disk, future)
                await future
            if self._append_queue is not None:
                future = self._append_queue.wait()
                _watch_waiter(disk, future)
                await future
        finally:
            disk.waiting_bytes -= request_bytes

    async def wait_for_append_capacity(self) -> None:
        """Wait in the append queue. The partition may be deleted or offline on return."""
        if self._append_queue is not None:
            await self._append_queue.wait()

    def on_flush_started(self, offset: int) -> None:
        """Record the start of a flush.

        Args:
            offset: Exclusive end offset of the flush. Only later records count towards flush.messages.
        """
        self._planned_flush_offset = offset

    def on_flushed(self, offset: int) -> None:
        """Make the records that were waiting for a flush visible.

        Args:
            offset: All records below this offset are durable.
        """
        if self._explicit_flush_barrier is not None:
            self._explicit_flush_barrier.release(offset)
        barrier = self._flush_barrier
        if barrier is not None and barrier.is_holding:
            barrier.release(offset)
            self._partition.on_disk_write_completed()

    def pause_appends(self) -> None:
        """Apply backpressure, because writeback cannot keep up with the appends."""
        self._pause(_PAUSE_BACKPRESSURE)

    def resume_appends(self) -> None:
        """Lift the backpressure applied by `pause_appends`."""
        self._resume(_PAUSE_BACKPRESSURE)

    def pause_for_retention(self) -> None:
        """Pause appends, because strict retention cannot delete segments as fast as they are written."""
        self._pause(_PAUSE_RETENTION)

    def resume_after_retention(self) -> None:
        """Resume any appends paused by `pause_for_retention`."""
        self._resume(_PAUSE_RETENTION)

    def begin_log_replacement(self) -> None:
        """Pause appends until `end_log_replacement`, so that the log can be replaced."""
        self._pause(_PAUSE_LOG_REPLACEMENT)

    def end_log_replacement(self) -> None:
        """Resume the appends paused by `begin_log_replacement`."""
        self._resume(_PAUSE_LOG_REPLACEMENT)

    def _on_rolled(self) -> None:
        self._background_io.request_flush(self._partition, self._log.durability.sealed_end_offset)

    def _on_writeback_due(self) -> None:
        self._background_io.start_writeback(self._partition)

    def _pause(self, reason: str) -> None:
        self._pause_reasons |= {reason}
        self.is_replacing_log = _PAUSE_LOG_REPLACEMENT in self._pause_reasons
        if self._append_queue is None:
            self._append_queue = AppendQueue(self._on_append_queue_empty)
        self._append_queue.is_paused = True

    def _resume(self, reason: str) -> None:
        self._pause_reasons -= {reason}
        self.is_replacing_log = _PAUSE_LOG_REPLACEMENT in self._pause_reasons
        if self._append_queue is not None and not self._pause_reasons:
            self._append_queue.resume()

    def _on_append_queue_empty(self) -> None:
        self._append_queue = None

    def fail_waiting_appends(self, reason: Exception) -> None:
        """Fail the appends that await the disk and wake those that are queued."""
        self.acknowledgement.fail(reason)
        for barrier in (self._write_barrier, self._flush_barrier, self._explicit_flush_barrier):
            if barrier is not None:
                barrier.fail(reason)
        self._pause_reasons = _NO_PAUSE_REASONS
        self.is_replacing_log = False
        if self._append_queue is not None:
            self._append_queue.release_all()
            self._append_queue = None
