"""The limits of the write-ahead log: its size, its memory and the rate of inline commits."""

from __future__ import annotations

import asyncio
import logging
from array import array
from collections.abc import Hashable
from typing import Final

from odradek.broker.partition.admission import AppendQueue

logger: Final = logging.getLogger(__name__)

OFFLOAD_BATCHES = 50_000
"""Starts an offload like odradek.cluster.offload.bytes, because the time to replay depends on both."""
FULL_FACTOR: Final = 4
"""Producers wait when the WAL has this many times the bytes or batches that start an offload."""
MAX_UNCOMMITTED_BYTES = 32 << 20
"""Producers also wait when this much is queued in memory."""
RESERVE_BYTES = 32 << 20
"""Coordinators may exceed each limit by this much, or by OFFLOAD_BATCHES."""
MAX_PAUSE_S = 10.0
"""After a pause of this length, appends are rejected. It is well below the default request.timeout.ms of clients."""

RATE_WINDOW_S: Final = 1.0
QUIET_SHARE: Final = 1 / 32
QUIET_EXCESS: Final = 1.25
"""Partitions that use at most QUIET_SHARE of the inline budget may continue until this multiple of it is used."""


class WalCapacity:
    """Counts the batches that no offload has trimmed yet, and pauses producers while there are too many.

    Args:
        offload_bytes: The committed size at which an offload is due.

    Attributes:
        size_bytes: The size of the committed batches.
        batch_count: Their number.
        uncommitted_bytes: The size of the batches that are queued in memory.
        is_full: Whether a limit for producers is reached.
        is_rejecting: Whether that has been so for MAX_PAUSE_S, so that producers get an error instead of waiting.
        pause_count: How often a limit was reached.
    """

    def __init__(self, offload_bytes: int) -> None:
        self._offload_bytes = offload_bytes
        self._trimmed_sequence = 0
        self._row_bytes = array("q")
        self._row_batch_counts = array("q")
        self._uncommitted_batch_count = 0
        self._queue = AppendQueue(lambda: None)
        self._timer: asyncio.TimerHandle | None = None
        self.size_bytes = 0
        self.batch_count = 0
        self.uncommitted_bytes = 0
        self.is_full = False
        self.is_rejecting = False
        self.pause_count = 0

    @property
    def max_bytes(self) -> int:
        """The size at which producers wait."""
        return FULL_FACTOR * self._offload_bytes

    @property
    def is_offload_due(self) -> bool:
        """Whether enough is committed to start an offload."""
        return self.size_bytes >= self._offload_bytes or self.batch_count >= OFFLOAD_BATCHES

    @property
    def is_half_full(self) -> bool:
        """Whether half of the bytes or batches at which producers wait are committed."""
        return 2 * self.size_bytes >= self.max_bytes or 2 * self.batch_count >= FULL_FACTOR * OFFLOAD_BATCHES

    @property
    def has_reserve(self) -> bool:
        """Whether coordinators may append."""
        return not self._exceeds_limits(RESERVE_BYTES, OFFLOAD_BATCHES)

    def wait(self) -> asyncio.Future[None]:
        """Return a future that completes once there is capacity or `is_rejecting` is set."""
        return self._queue.wait()

    def add_uncommitted(self, size_bytes: int, batch_count: int) -> None:
        """Count queued batches, or with negative arguments, those that have left the queue."""
        self.uncommitted_bytes += size_bytes
        self._uncommitted_batch_count += batch_count
        self._update()

    def add_row(self, size_bytes: int, batch_count: int) -> None:
        """Count the batches of the next row as committed instead of queued."""
        self._row_bytes.append(size_bytes)
        self._row_batch_counts.append(batch_count)
        self.size_bytes += size_bytes
        self.batch_count += batch_count
        self.add_uncommitted(-size_bytes, -batch_count)

    def trim(self, sequence: int) -> None:
        """Forget the rows up to and including `sequence`."""
        count = max(0, sequence - self._trimmed_sequence)
        self._trimmed_sequence += count
        self.size_bytes -= sum(self._row_bytes[:count])
        self.batch_count -= sum(self._row_batch_counts[:count])
        del self._row_bytes[:count], self._row_batch_counts[:count]
        self._update()

    def reject_waiters(self) -> None:
        """End the pause, without freeing capacity."""
        self._cancel_timer()
        self.is_rejecting = True
        self._queue.release_all()

    def _exceeds_limits(self, extra_bytes: int, extra_batches: int) -> bool:
        return (
            self.uncommitted_bytes >= MAX_UNCOMMITTED_BYTES + extra_bytes
            or self.size_bytes + self.uncommitted_bytes >= self.max_bytes + extra_bytes
            or self.batch_count + self._uncommitted_batch_count >= FULL_FACTOR * OFFLOAD_BATCHES + extra_batches
        )

    def _update(self) -> None:
        if self._exceeds_limits(0, 0) == self.is_full:
            return
        self.is_full = not self.is_full
        if self.is_full:
            self.pause_count += 1
            self._queue.is_paused = True
            self._timer = asyncio.get_running_loop().call_later(MAX_PAUSE_S, self._on_pause_expired)
        else:
            self._cancel_timer()
            self.is_rejecting = False
            self._queue.resume()

    def _on_pause_expired(self) -> None:
        logger.warning(
            "write-ahead log is full, rejecting appends committed_bytes=%d uncommitted_bytes=%d",
            self.size_bytes,
            self.uncommitted_bytes,
        )
        self.reject_waiters()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class InlineBudget:
    """Chooses the batches that are stored in PostgreSQL itself, so that their rate stays within a budget.

    The partitions that made the previous window exceed the budget, busiest first, use objects for the whole current
    window. The others are inline until the budget is used up. Quiet partitions may continue a little longer, so that a
    neighbour's burst does not raise their latency.
    """

    def __init__(self, bytes_per_second: int) -> None:
        self._window_bytes = bytes_per_second * RATE_WINDOW_S
        self._window_end_s = 0.0
        self._inline_bytes = 0
        self._usage: dict[Hashable, int] = {}
        self._busiest: set[Hashable] = set()

    def admit(self, partition: Hashable, size_bytes: int, now_s: float, *, is_forced: bool) -> bool:
        """Count a batch, and return whether it is stored inline.

        Args:
            is_forced: Whether the batch is inline regardless of the budget, against which it still counts.
        """
        if now_s >= self._window_end_s:
            self._start_window(now_s)
        usage = self._usage[partition] = self._usage.get(partition, 0) + size_bytes
        limit = self._window_bytes * (QUIET_EXCESS if usage <= self._window_bytes * QUIET_SHARE else 1)
        if not is_forced and (partition in self._busiest or self._inline_bytes + size_bytes > limit):
            return False
        self._inline_bytes += size_bytes
        return True

    def _start_window(self, now_s: float) -> None:
        usage, self._usage = self._usage, {}
        self._busiest = set()
        excess = sum(usage.values()) - self._window_bytes
        if excess > 0 and now_s < self._window_end_s + RATE_WINDOW_S:
            for partition in sorted(usage, key=usage.__getitem__, reverse=True):
                self._busiest.add(partition)
                excess -= usage[partition]
                if excess <= 0:
                    break
        self._window_end_s = now_s + RATE_WINDOW_S
        self._inline_bytes = 0
