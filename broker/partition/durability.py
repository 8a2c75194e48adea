"""Append backpressure, durability barriers and the interfaces to a partition's background services.

Barriers and queues are created lazily per partition, since most partitions need neither. Each waiter has its own
future, so cancelling one does not affect the others.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from odradek.broker.partition.partition import Partition

NO_BOUND = (1 << 63) - 1


class PartitionIo(Protocol):
    """Performs a partition's disk I/O in the background and calls back on completion."""

    def flush(self, partition: Partition, below: int) -> None:
        """Flush all records below an offset, then call `Partition.on_flushed`."""

    def flush_in_time(self, partition: Partition) -> None:
        """Schedule a flush according to flush.ms, unless one is already scheduled."""

    def write(self, partition: Partition) -> None:
        """Write all buffered records of a preallocated log, calling `Partition.on_written` after each write."""

    def write_back(self, partition: Partition) -> None:
        """Sync a full writeback window, pausing appends while too much data is in flight."""


class DeliveryService(Protocol):
    """The part of DeliveryScheduler that partitions use."""

    def reschedule(self, partition: Partition) -> None:
        """Arrange a `release_due_records` call for the next due time, if the partition is a scheduled leader."""

    async def catch_up(self, partition: Partition, deadline: float | None = None) -> None:
        """Wait until the delivery watermark is up to date, or raise DeliverySearchTimeout."""


class DurabilityBarrier:
    """Holds records back until a required flush or direct write completes.

    The high watermark cannot pass `bound`, and appends above it are not acknowledged. Appends that arrive during one
    disk operation are released together by the next.
    """

    __slots__ = ("_failure", "_required_offset", "_waiters", "bound")

    def __init__(self) -> None:
        self.bound = NO_BOUND
        self._required_offset = 0  # end offset of the latest held append
        self._failure: Exception | None = None  # set once the barrier has failed permanently
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []  # (end offset, future)

    @property
    def is_holding(self) -> bool:
        """Whether any records are held back."""
        return self.bound != NO_BOUND

    def hold(self, base_offset: int, end_offset: int) -> None:
        """Hold back an append and all later ones."""
        self.bound = min(self.bound, base_offset)
        self._required_offset = end_offset

    def release(self, offset: int) -> None:
        """Release the records below `offset`, or all records if no later append needs the disk."""
        if not self.is_holding:
            return
        self.bound = NO_BOUND if self._required_offset <= offset else max(self.bound, offset)
        still_waiting = []
        for end_offset, future in self._waiters:
            if end_offset > self.bound:
                still_waiting.append((end_offset, future))
            elif not future.done():
                future.set_result(None)
        self._waiters = still_waiting

    async def wait(self, end_offset: int) -> None:
        """Wait until the records below `end_offset` are released, or raise the error passed to `fail`."""
        if end_offset > self.bound:
            if self._failure is not None:
                raise self._failure
            future = asyncio.get_running_loop().create_future()
            self._waiters.append((end_offset, future))
            await future

    def fail(self, reason: Exception) -> None:
        """Fail all current and future waiters."""
        self._failure = reason
        waiters, self._waiters = self._waiters, []
        for _, future in waiters:
            if not future.done():
                future.set_exception(reason)
                future.exception()  # mark as retrieved, so that asyncio does not log it if the waiter is gone


class AppendQueue:
    """A FIFO queue of appends that are paused by backpressure.

    Appends are admitted one at a time, because each may fill the writeback window again.
    """

    __slots__ = ("_is_admitting", "_loop", "_on_empty", "_queue", "is_paused")

    def __init__(self, on_empty: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_empty = on_empty
        self._queue: deque[asyncio.Future[None]] = deque()
        self._is_admitting = False  # an admission is scheduled for the next event loop iteration
        self.is_paused = True

    def resume(self) -> None:
        """Start admitting waiters. `on_empty` is called once the queue has drained."""
        self.is_paused = False
        if not self._is_admitting:
            self._admit()

    def release_all(self) -> None:
        """Wake all waiters immediately."""
        self.is_paused = False
        while self._queue:
            _complete(self._queue.popleft())

    async def wait(self) -> None:
        """Wait for admission. The caller must then append without suspending."""
        future = self._loop.create_future()
        self._queue.append(future)
        await future

    def _admit(self) -> None:
        self._is_admitting = False
        if self.is_paused:
            return
        while self._queue and self._queue[0].done():
            self._queue.popleft()  # cancelled
        if not self._queue:
            self._on_empty()
            return
        _complete(self._queue.popleft())
        self._is_admitting = True
        self._loop.call_soon(self._admit)  # runs after the waiter that was just admitted


def _complete(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
