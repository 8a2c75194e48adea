"""The three ways in which an append becomes visible and acknowledged.

- Inline: the append has written the batch to the page cache, so nothing is left to wait for.
- Queued: the log is on an isolated disk, whose `IoQueue` writes the batch in another thread.
- Write-ahead log (WAL): the batch must also be committed to the broker's WAL. The local log, which is written inline or
  through a queue, is then only a cache.

`PartitionDurability` adds the flushes and direct writes that a topic's config requires.
"""

from __future__ import annotations

import asyncio
from typing import Final, Generic, Protocol, TypeVar, cast

from odradek.broker.partition.errors import NotEnoughReplicas
from odradek.config.constants import LONG_MAX
from odradek.storage.env.fs import Buffer
from odradek.storage.env.io_queue import IoQueue

NO_HELD_OFFSET: Final = LONG_MAX


class DurabilityListener(Protocol):
    """The Partition methods that are called when its durability state changes."""

    def update_fast_path_flags(self) -> None:
        """Recompute the cached flag that lets an append skip the waits for flushes and direct writes."""

    def wake_waiters(self) -> None:
        """Retry the delayed fetches."""

    def on_disk_write_completed(self) -> None:
        """Expose and acknowledge the records whose flush or direct write has completed."""

    def on_queued_write_completed(self) -> None:
        """Expose and acknowledge the records that an isolated disk has written."""


class NoListener:
    """Ignores the disk operations that complete after their partition was closed."""

    def update_fast_path_flags(self) -> None:
        """Do nothing."""

    def wake_waiters(self) -> None:
        """Do nothing."""

    def on_disk_write_completed(self) -> None:
        """Do nothing."""

    def on_queued_write_completed(self) -> None:
        """Do nothing."""


P_contra = TypeVar("P_contra", bound=DurabilityListener, contravariant=True)


class PartitionWal(Protocol[P_contra]):
    """Commits the appends of a cluster's partitions, and notifies their WalAcknowledgement with `on_committed`."""

    @property
    def is_paused(self) -> bool:
        """Whether producers must call `wait_for_capacity` before they append."""

    async def wait_for_capacity(self) -> None:
        """Wait, for a limited time, until a producer may try to append. It must then do so without suspending."""

    def accepts_append(self, is_from_client: bool) -> bool:
        """Return whether there is capacity for another batch. Coordinators may use a reserve."""

    def append(self, partition: P_contra, batch: Buffer, base_offset: int, end_offset: int) -> None:
        """Queue a copy of a batch for the next possible commit.

        Args:
            partition: An attached partition.
            batch: The batch as it was written to the local log. The caller may reuse the buffer afterwards.
                A mirror may pass several batches, with gaps before and between them.
            base_offset: The end offset of the partition's previous batch.
            end_offset: The offset after its last record.
        """


class DurabilityBarrier:
    """Keeps records invisible and unacknowledged until a required flush, direct write or commit completes.

    Such records are called held. The high watermark cannot pass `first_held_offset`. Appends that arrive during one
    disk operation are released together by the next.
    """

    __slots__ = ("_held_end_offset", "_waiters", "failure", "first_held_offset")

    def __init__(self) -> None:
        self.first_held_offset = NO_HELD_OFFSET
        self._held_end_offset = 0  # end offset of the latest held append
        self.failure: Exception | None = None  # set once the barrier has failed permanently
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []  # (end offset, future)

    @property
    def is_holding(self) -> bool:
        """Whether any records are held back."""
        return self.first_held_offset != NO_HELD_OFFSET

    def hold(self, base_offset: int, end_offset: int) -> None:
        """Hold back an append and all later ones."""
        self.first_held_offset = min(self.first_held_offset, base_offset)
        self._held_end_offset = end_offset

    def release(self, offset: int) -> None:
        """Release the records below `offset`, or all records if `offset` covers every append passed to `hold`."""
        if not self.is_holding:
            return
        self.first_held_offset = (
            NO_HELD_OFFSET if self._held_end_offset <= offset else max(self.first_held_offset, offset)
        )
        if not self._waiters:
            return
        still_waiting = []
        for end_offset, future in self._waiters:
            if end_offset > self.first_held_offset:
                still_waiting.append((end_offset, future))
            elif not future.done():
                future.set_result(None)
        self._waiters = still_waiting

    async def wait(self, end_offset: int) -> None:
        """Wait until the records below `end_offset` are released, or raise the error passed to `fail`."""
        if end_offset <= self.first_held_offset:
            return
        loop = asyncio.get_running_loop()
        try:
            if self.failure is not None:
                raise self.failure
            future = loop.create_future()
            self._waiters.append((end_offset, future))
            await future
        except Exception as failure:
            # The partition keeps its failure, and the callers' frames refer to the partition. Break that reference
            # cycle once the callers have handled the failure.
            loop.call_soon(failure.with_traceback, None)
            raise

    def fail(self, reason: Exception) -> None:
        """Fail all current and future waiters."""
        self.failure = reason
        waiters, self._waiters = self._waiters, []
        for _, future in waiters:
            if not future.done():
                future.set_exception(reason)
                future.exception()  # mark as retrieved, so that asyncio does not log it if the waiter is gone


class Acknowledgement:
    """Holds a partition's appends until they are stored. This base class acknowledges inline, and so holds nothing.

    An `end_offset` is the offset after an append's last record.

    Attributes:
        is_replicated: Whether appends are committed to storage that outlives this broker. Such a commit replaces the
            flush and the ISR, and still completes after a demotion.
    """

    def __init__(self, *, is_replicated: bool = False) -> None:
        self.is_replicated = is_replicated

    @property
    def is_paused(self) -> bool:
        """Whether producers must call `wait_for_capacity` before they append."""
        return False

    async def wait_for_capacity(self) -> None:
        """Wait, for a limited time, while `is_paused`."""

    def ensure_accepts_append(self, is_from_client: bool) -> None:
        """Raise if a replicated batch would not be committed."""

    def hold(self, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """Start storing a batch that was appended to the log.

        Returns:
            Whether the batch is held. If so, the partition is notified when it is released.
        """
        return False

    def is_holding(self, end_offset: int) -> bool:
        """Return whether a record below `end_offset` is held."""
        return False

    def cap(self, offset: int) -> int:
        """Cap a high watermark candidate at the first held record."""
        return offset

    async def wait(self, end_offset: int) -> None:
        """Wait until no record below `end_offset` is held, or raise the error passed to `fail`."""

    def is_committed(self, end_offset: int) -> bool:
        """Return whether the records below `end_offset` survive the loss of this broker."""
        return False

    async def wait_until_committed(self, end_offset: int) -> None:
        """Like `wait`, but only for the commit, if there is one."""

    def fail(self, reason: Exception) -> None:
        """Fail all current and future waits for held records."""

    def detach(self) -> None:
        """Stop notifying the partition, and drop the reference to it."""


INLINE: Final = Acknowledgement()
"""Shared by all partitions, because it has no state."""


class QueuedAcknowledgement(Acknowledgement):
    """Holds each append until the queue of an isolated disk has written it."""

    def __init__(self, partition: DurabilityListener, queue: IoQueue) -> None:
        super().__init__()
        self._partition = partition
        self._queue = queue
        self._barrier = DurabilityBarrier()

    def hold(self, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """See `Acknowledgement`."""
        self._barrier.hold(base_offset, end_offset)
        self._queue.notify(self._on_written, end_offset)
        return True

    def _on_written(self, end_offset: int) -> None:
        self._barrier.release(end_offset)
        self._partition.on_queued_write_completed()

    def is_holding(self, end_offset: int) -> bool:
        """See `Acknowledgement`."""
        return end_offset > self._barrier.first_held_offset

    def cap(self, offset: int) -> int:
        """See `Acknowledgement`."""
        return min(offset, self._barrier.first_held_offset)

    async def wait(self, end_offset: int) -> None:
        """See `Acknowledgement`."""
        await self._barrier.wait(end_offset)

    def fail(self, reason: Exception) -> None:
        """See `Acknowledgement`."""
        self._barrier.fail(reason)

    def detach(self) -> None:
        """See `Acknowledgement`."""
        self._partition = NoListener()


class WalAcknowledgement(Acknowledgement, Generic[P_contra]):
    """Holds each append until the write-ahead log has committed it and the local log has written it.

    Args:
        partition: The owner, which is notified of commits and passed to `wal`.
        local: The acknowledgement of the local log.
        committed_offset: The log end offset. The records below it count as committed.
    """

    def __init__(
        self, partition: P_contra, local: Acknowledgement, wal: PartitionWal[P_contra], committed_offset: int
    ) -> None:
        super().__init__(is_replicated=True)
        self._partition = partition
        self._local = local
        self._wal = wal
        self._barrier = DurabilityBarrier()  # holds every offset that the WAL has not committed
        self._barrier.hold(committed_offset, NO_HELD_OFFSET)

    def on_committed(self, offset: int) -> None:
        """Expose and acknowledge the records below `offset`, which the WAL has committed."""
        self._barrier.release(offset)
        self._partition.on_disk_write_completed()

    @property
    def is_paused(self) -> bool:
        """True while the WAL is full."""
        return self._wal.is_paused

    async def wait_for_capacity(self) -> None:
        """See `Acknowledgement`."""
        if self._wal.is_paused:
            await self._wal.wait_for_capacity()

    def ensure_accepts_append(self, is_from_client: bool) -> None:
        """See `Acknowledgement`."""
        if self._barrier.failure is not None:
            raise self._barrier.failure.with_traceback(None)
        if not self._wal.accepts_append(is_from_client):
            raise NotEnoughReplicas("The write-ahead log is full, because PostgreSQL or the object store is too slow.")

    def hold(self, batch: Buffer, base_offset: int, end_offset: int) -> bool:
        """See `Acknowledgement`."""
        self._local.hold(batch, base_offset, end_offset)
        self._wal.append(self._partition, batch, base_offset, end_offset)
        return True

    def is_holding(self, end_offset: int) -> bool:
        """See `Acknowledgement`."""
        return not self.is_committed(end_offset) or self._local.is_holding(end_offset)

    def cap(self, offset: int) -> int:
        """See `Acknowledgement`."""
        return self._local.cap(min(offset, self._barrier.first_held_offset))

    async def wait(self, end_offset: int) -> None:
        """See `Acknowledgement`."""
        await self._barrier.wait(end_offset)
        await self._local.wait(end_offset)

    def is_committed(self, end_offset: int) -> bool:
        """See `Acknowledgement`."""
        return end_offset <= self._barrier.first_held_offset

    async def wait_until_committed(self, end_offset: int) -> None:
        """See `Acknowledgement`."""
        await self._barrier.wait(end_offset)

    def fail(self, reason: Exception) -> None:
        """Also reject all later appends."""
        self._barrier.fail(reason)
        self._local.fail(reason)

    def detach(self) -> None:
        """See `Acknowledgement`."""
        self._partition = cast(P_contra, NoListener())
        self._local.detach()
