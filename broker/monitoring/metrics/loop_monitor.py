"""Measures event loop lag and utilization with a periodic timer.

Lag is how late the timer fires. Utilization (`busy_ratio`) is the CPU time of the event loop thread divided by the
elapsed time. Ten samples per second have no measurable cost and catch any significant stall.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from odradek.broker.runtime.instruments import Histogram

INTERVAL_NS = 100_000_000
DECAY_NS = 60_000_000_000
"""Time constant of the busy ratio's exponential moving average, as in Kafka's one-minute rates."""

CallLater = Callable[[float, Callable[[], None]], asyncio.TimerHandle]


class EventLoopMonitor:
    """Samples the event loop on which it is started.

    Args:
        thread_time_ns: Returns the CPU time used by the calling thread.
    """

    def __init__(self, monotonic_ns: Callable[[], int], thread_time_ns: Callable[[], int]) -> None:
        self._monotonic_ns = monotonic_ns
        self._thread_time_ns = thread_time_ns
        self._call_later: CallLater
        self._timer: asyncio.TimerHandle | None = None
        self._last_sample_ns = self._last_cpu_ns = 0
        self.lag = Histogram()
        self.busy_ratio = 0.0

    def start(self, call_later: CallLater) -> None:
        """Start sampling.

        Args:
            call_later: The `call_later` method of the event loop to monitor.
        """
        self._call_later = call_later
        self._last_sample_ns, self._last_cpu_ns = self._monotonic_ns(), self._thread_time_ns()
        self._schedule_sample()

    def stop(self) -> None:
        """Stop sampling."""
        if self._timer is not None:
            self._timer.cancel()

    def _schedule_sample(self) -> None:
        self._timer = self._call_later(INTERVAL_NS / 1e9, self._sample)

    def _sample(self) -> None:
        now_ns, cpu_ns = self._monotonic_ns(), self._thread_time_ns()
        elapsed_ns = now_ns - self._last_sample_ns
        self.lag.observe(max(0, elapsed_ns - INTERVAL_NS) / 1e9)
        interval_busy_ratio = min(1.0, (cpu_ns - self._last_cpu_ns) / max(elapsed_ns, 1))
        self.busy_ratio += (interval_busy_ratio - self.busy_ratio) * -math.expm1(-elapsed_ns / DECAY_NS)
        self._last_sample_ns, self._last_cpu_ns = now_ns, cpu_ns
        self._schedule_sample()
