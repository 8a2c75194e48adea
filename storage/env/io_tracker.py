"""Measures how long a disk has been blocking a thread. Stall detection has no other input."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from odradek.storage.env.threads import Threads


class IoTracker:
    """The running file operations of one disk. Jobs are not timed as a whole, because a long job is not a stall."""

    def __init__(self, threads: Threads) -> None:
        # With `Any`, compiled code stores the results of these calls without converting them twice.
        self._get_thread_id: Callable[[], Any] = threads.current_id
        self._monotonic_s: Callable[[], Any] = threads.monotonic_s
        self._starts: dict[Any, Any] = {}  # by thread
        self._longest_s: Any = 0.0

    @property
    def blocked_seconds(self) -> float:
        """The age of the oldest running file operation in any thread, or 0 if there is none."""
        starts = self._starts.copy()
        return float(self._monotonic_s() - min(starts.values())) if starts else 0.0

    def pop_longest_seconds(self) -> float:
        """Return the duration of the longest operation that has ended since the previous call."""
        seconds, self._longest_s = self._longest_s, 0.0
        return float(seconds)

    def record(self, seconds: Any) -> None:
        """Include an operation that has ended in `pop_longest_seconds`."""
        if seconds > self._longest_s:
            self._longest_s = seconds

    def track(self, operation: Callable[..., Any], *arguments: Any) -> Any:
        """Return `operation(*arguments)`, and include it in `blocked_seconds`. Nested calls count as part of it."""
        thread = self._get_thread_id()
        if thread in self._starts:
            return operation(*arguments)
        self._starts[thread] = start_s = self._monotonic_s()
        try:
            return operation(*arguments)
        finally:
            self.record(self._monotonic_s() - start_s)
            del self._starts[thread]
