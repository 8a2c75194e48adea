"""Decides when an append to a partition may start. `acknowledgement` decides when it is complete.

An append waits in two cases:

- Backpressure. Appended data is synced in the background in fixed-size chunks, called writeback windows. Appends pause
  if the disk falls behind with these syncs or with direct writes, if a cluster's write-ahead log is full, or while the
  disk budget frees space.
- Log replacement. At the end of a log directory move, the future log replaces the current log.

Each waiter has its own asyncio future, so cancelling one waiter does not affect the others.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol, TypeVar

from odradek.storage.env.disk import STALL_POLL_INTERVAL_S, Disk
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


class WalCapacity(Protocol):
    """The backpressure of a cluster's write-ahead log."""

    @property
    def is_paused(self) -> bool:
        """Whether producers must call `wait_for_capacity` before they append."""

    async def wait_for_capacity(self) -> None:
        """Wait, for a limited time, until a producer may try to append. It must then do so without suspending."""

    def check_append(self, is_from_client: bool) -> str | None:
        """Return an error message if there is no capacity for another batch. Coordinators may use a reserve."""


class DirectWriteCapacity(Protocol):
    """The backpressure of direct writes."""

    def get_direct_write_queue(self, disk: Disk) -> AppendQueue | None:
        """Return the queue for producers to a disk's preallocated logs, or None if they need not wait."""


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


class Admission:
    """Pauses the appends to one partition.

    Attributes:
        log: The partition's current log.
        wal: The cluster's write-ahead log, or None on a single node.
        is_replacing_log: Whether appends are paused for a log replacement.
    """

    def __init__(self, log: PartitionLog, direct_writes: DirectWriteCapacity) -> None:
        self.log = log
        self.wal: WalCapacity | None = None
        self.is_replacing_log = False
        self._direct_writes = direct_writes
        self._append_queue: AppendQueue | None = None  # exists only while appends have to wait
        self._pause_reasons = _NO_PAUSE_REASONS  # the queue drains once this is empty

    def check_write_backlog(self) -> None:
        """Pause or resume for the deferred writes. A buffered log must drain fully to return to synchronous writes."""
        if self.log.direct_writes.unwritten_bytes > (MAX_UNWRITTEN_BYTES if self.log.config.preallocate else 0):
            self._pause(_PAUSE_UNWRITTEN)
        elif _PAUSE_UNWRITTEN in self._pause_reasons:
            self._resume(_PAUSE_UNWRITTEN)

    @property
    def has_append_capacity(self) -> bool:
        """Whether an append can proceed without queueing."""
        if self._append_queue is not None or (self.wal is not None and self.wal.is_paused):
            return False
        disk = self.log.disk
        if (disk.budget is not None and disk.budget.is_used_up) or self._get_direct_write_queue() is not None:
            return False
        return disk.queue is None or not disk.queue.is_backlogged

    def _get_direct_write_queue(self) -> AppendQueue | None:
        return self._direct_writes.get_direct_write_queue(self.log.disk) if self.log.config.preallocate else None

    async def wait_to_produce(self, request_bytes: int) -> None:
        """Wait until a producer may append. The caller must then append without suspending.

        Args:
            request_bytes: The request memory that the producer holds meanwhile.

        Raises:
            StorageFailure: The disk is full or not responding. This error is transient.
        """
        if self.wal is not None and self.wal.is_paused:
            await self.wal.wait_for_capacity()
        disk, queue = self.log.disk, self.log.disk.queue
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

    def release_all(self) -> None:
        """Wake the queued appends of a partition that has failed."""
        self._pause_reasons = _NO_PAUSE_REASONS
        self.is_replacing_log = False
        if self._append_queue is not None:
            self._append_queue.release_all()
            self._append_queue = None
