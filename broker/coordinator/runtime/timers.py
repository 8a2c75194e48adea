"""Coordinator timers, optimized for frequent rescheduling.

Most timers are session timeouts, which every heartbeat extends and which rarely fire. Extending a timer therefore only
updates its `deadline_ms` and leaves its heap entry at the old time. When that entry becomes due, the queue sees the
later deadline and reinserts the timer instead of firing it.

Time is monotonic, so a change of the wall clock does not expire sessions.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Protocol

MIN_PURGE_SIZE = 1_024


class Cancellable(Protocol):
    """Handle for a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""


class TimeSource(Protocol):
    """Monotonic clock with delayed callbacks. Implemented by `Scheduler`."""

    def now_ms(self) -> float:
        """Return the monotonic time in milliseconds."""

    def call_later(self, delay_ms: float, callback: Callable[[], None]) -> Cancellable:
        """Schedule a callback to run once after `delay_ms`."""


class Timer:
    """A restartable one-shot timer. `deadline_ms` is None while it is not running.

    `has_fired` is true from expiry until the next `start` or `cancel`. If the callback only queues an operation, that
    operation must check it, because an earlier one in the queue may restart or cancel the timer.
    """

    __slots__ = ("_args", "_callback", "_queue", "deadline_ms", "has_fired", "heap_entry_due_ms")

    def __init__(self, queue: TimerQueue, callback: Callable[..., None], args: tuple[object, ...]) -> None:
        self._args = args
        self._queue = queue
        self._callback = callback
        self.deadline_ms: float | None = None
        self.has_fired = False
        # Due time of this timer's heap entry, or None if it has no entry.
        self.heap_entry_due_ms: float | None = None

    def start(self, delay_ms: float) -> None:
        """Start or restart the timer."""
        self.has_fired = False
        queue = self._queue
        deadline_ms = queue.now_ms() + delay_ms
        self.deadline_ms = deadline_ms
        if self.heap_entry_due_ms is None or deadline_ms < self.heap_entry_due_ms:
            queue.enqueue(self, deadline_ms)

    def cancel(self) -> None:
        """Stop the timer."""
        self.has_fired = False
        self.deadline_ms = None

    def fire(self) -> None:
        """Run the callback."""
        self.has_fired = True
        self.deadline_ms = None
        self._callback(*self._args)


class TimerQueue:
    """A heap of one coordinator's timers, driven by a single scheduled callback."""

    def __init__(self, time_source: TimeSource) -> None:
        self._time_source = time_source
        self.now_ms = time_source.now_ms
        self._heap: list[tuple[float, int, Timer]] = []
        # Tie-breaker: heap entries with the same due time are popped in insertion order.
        self._sequence = 0
        self._purge_size = MIN_PURGE_SIZE
        self._wakeup_handle: Cancellable | None = None
        self._wakeup_at_ms = 0.0

    def create_timer(self, callback: Callable[..., None], *args: object) -> Timer:
        """Create a timer without starting it."""
        return Timer(self, callback, args)

    def enqueue(self, timer: Timer, at_ms: float) -> None:
        """Add a heap entry for the timer, invalidating its previous entry."""
        if len(self._heap) >= self._purge_size:
            self._purge_cancelled()
        timer.heap_entry_due_ms = at_ms
        self._sequence += 1
        heapq.heappush(self._heap, (at_ms, self._sequence, timer))
        self._wake_by(at_ms)

    def _wake_by(self, at_ms: float) -> None:
        if self._wakeup_handle is None or at_ms < self._wakeup_at_ms:
            self._schedule_wakeup(at_ms)

    def _purge_cancelled(self) -> None:
        """Remove unused entries, which would otherwise accumulate until their client-chosen timeouts."""
        for _, _, timer in self._heap:
            if timer.deadline_ms is None:
                timer.heap_entry_due_ms = None
        self._heap = [entry for entry in self._heap if entry[2].heap_entry_due_ms == entry[0]]
        heapq.heapify(self._heap)
        self._purge_size = max(MIN_PURGE_SIZE, 2 * len(self._heap))

    def fire_due(self) -> None:
        """Fire all expired timers in the order of their heap entries, then schedule the next wakeup."""
        self._wakeup_handle = None
        now_ms = self.now_ms()
        try:
            while self._heap and self._heap[0][0] <= now_ms:
                at_ms, _, timer = heapq.heappop(self._heap)
                if timer.heap_entry_due_ms == at_ms:
                    self._fire_or_requeue(timer, now_ms)
        finally:
            # Reschedule even if a callback raised; otherwise no timer would fire again.
            if self._heap:
                self._wake_by(self._heap[0][0])

    def close(self) -> None:
        """Discard all timers."""
        self._heap.clear()
        if self._wakeup_handle is not None:
            self._wakeup_handle.cancel()
            self._wakeup_handle = None

    def _fire_or_requeue(self, timer: Timer, now_ms: float) -> None:
        timer.heap_entry_due_ms = None
        if timer.deadline_ms is None:
            return
        if timer.deadline_ms <= now_ms:
            timer.fire()
        else:
            self.enqueue(timer, timer.deadline_ms)

    def _schedule_wakeup(self, at_ms: float) -> None:
        if self._wakeup_handle is not None:
            self._wakeup_handle.cancel()
        self._wakeup_at_ms = at_ms
        self._wakeup_handle = self._time_source.call_later(at_ms - self.now_ms(), self.fire_due)
