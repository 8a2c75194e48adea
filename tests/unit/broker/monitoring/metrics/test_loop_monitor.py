"""Event loop lag and utilization sampling."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from odradek.broker.monitoring.metrics.loop_monitor import DECAY_NS, INTERVAL_NS, EventLoopMonitor


class LoopMonitorHarness:
    """An EventLoopMonitor with manually fired timers."""

    def __init__(self) -> None:
        self.now_ns = self.cpu_ns = 1_000
        self.timers: list[Callable[[], None]] = []
        self.cancelled = 0
        self.monitor = EventLoopMonitor(lambda: self.now_ns, lambda: self.cpu_ns)
        self.monitor.start(self.call_later)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> Any:
        assert seconds == INTERVAL_NS / 1e9
        self.timers.append(callback)
        return cast(Any, self)

    def cancel(self) -> None:
        self.cancelled += 1

    def fire_timer(self, *, late_ns: int = 0, busy: float = 0.0) -> None:
        elapsed_ns = INTERVAL_NS + late_ns
        self.now_ns += elapsed_ns
        self.cpu_ns += int(busy * elapsed_ns)
        self.timers.pop()()


def test_lag_is_elapsed_time_beyond_interval() -> None:
    harness = LoopMonitorHarness()
    harness.fire_timer()
    harness.fire_timer(late_ns=4_000_000)
    assert harness.monitor.lag.total == pytest.approx(0.004)
    assert harness.monitor.lag.count == 2
    assert len(harness.timers) == 1, "the timer is rescheduled"


def test_busy_ratio_is_one_minute_moving_average() -> None:
    harness = LoopMonitorHarness()
    assert harness.monitor.busy_ratio == 0
    for _ in range(DECAY_NS // INTERVAL_NS):
        harness.fire_timer(busy=0.5)
    assert harness.monitor.busy_ratio == pytest.approx(0.5 * 0.632, abs=0.01)
    for _ in range(10 * DECAY_NS // INTERVAL_NS):
        harness.fire_timer(busy=0.5)
    assert harness.monitor.busy_ratio == pytest.approx(0.5, abs=0.001)


def test_stop_cancels_timer() -> None:
    harness = LoopMonitorHarness()
    harness.monitor.stop()
    assert harness.cancelled == 1
