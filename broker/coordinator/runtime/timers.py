"""Coordinator timers, optimized for frequent rescheduling.

Most timers are session timeouts, which every heartbeat extends and which rarely fire. Each timer therefore stores its
own deadline and has at most one live heap entry. Extending a deadline writes one attribute; an entry that is popped too
early is reinserted with the current deadline. Time is monotonic, so wall clock changes do not expire members.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Protocol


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
    """A restartable one-shot timer. `deadline_ms` is None while it is not running."""

    __slots__ = ("_callback", "_timers", "deadline_ms", "entry_ms")

    def __init__(self, timers: TimerQueue, callback: Callable[[], None]) -> None:
        self._timers = timers
        self._callback = callback
        self.deadline_ms: float | None = None
        # Due time of this timer's heap entry, or None if it has no entry.
        self.entry_ms: float | None = None

    def start(self, delay_ms: float) -> None:
        """Start or restart the timer."""
        timers = self._timers
        deadline_ms = timers.now_ms() + delay_ms
        self.deadline_ms = deadline_ms
        if self.entry_ms is None or deadline_ms < self.entry_ms:
            timers.enqueue(self, deadline_ms)

    def cancel(self) -> None:
        """Stop the timer."""
        self.deadline_ms = None

    def fire(self) -> None:
        """Run the callback."""
        self.deadline_ms = None
        self._callback()


class TimerQueue:
    """A heap of one coordinator's timers, driven by a single scheduled callback."""

    def __init__(self, time_source: TimeSource) -> None:
        self._time = time_source
        self.now_ms = time_source.now_ms
        self._heap: list[tuple[float, int, Timer]] = []
        # Breaks ties in the order timers were set.
        self._sequence = 0
        self._wake_up: Cancellable | None = None
        self._wake_up_ms = 0.0

    def create_timer(self, callback: Callable[[], None]) -> Timer:
        """Create a timer without starting it."""
        return Timer(self, callback)

    def enqueue(self, timer: Timer, at_ms: float) -> None:
        """Add a heap entry for the timer, invalidating its previous entry."""
        timer.entry_ms = at_ms
        self._sequence += 1
        heapq.heappush(self._heap, (at_ms, self._sequence, timer))
        if self._wake_up is None or at_ms < self._wake_up_ms:
            self._schedule_wakeup(at_ms)

    def fire_due(self) -> None:
        """Fire all expired timers in deadline order, then schedule the next wakeup."""
        self._wake_up = None
        now_ms = self.now_ms()
        try:
            while self._heap and self._heap[0][0] <= now_ms:
                at_ms, _, timer = heapq.heappop(self._heap)
                if timer.entry_ms == at_ms:
                    self._fire_or_requeue(timer, now_ms)
        finally:
            # Reschedule even if a callback raised; otherwise no timer would fire again.
            if self._heap and (self._wake_up is None or self._heap[0][0] < self._wake_up_ms):
                self._schedule_wakeup(self._heap[0][0])

    def close(self) -> None:
        """Discard all timers."""
        self._heap.clear()
        if self._wake_up is not None:
            self._wake_up.cancel()
            self._wake_up = None

    def _fire_or_requeue(self, timer: Timer, now_ms: float) -> None:
        timer.entry_ms = None
        if timer.deadline_ms is None:
            return
        if timer.deadline_ms <= now_ms:
            timer.fire()
        else:
            self.enqueue(timer, timer.deadline_ms)

    def _schedule_wakeup(self, at_ms: float) -> None:
        if self._wake_up is not None:
            self._wake_up.cancel()
        self._wake_up_ms = at_ms
        self._wake_up = self._time.call_later(at_ms - self.now_ms(), self.fire_due)
