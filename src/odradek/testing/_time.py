"""Durations, and clocks that keep running while a test freezes time: freezegun does not replace `clock_gettime`."""

from __future__ import annotations

import time
from datetime import timedelta

Duration = float | timedelta
"""A number of seconds, or a timedelta."""

_MONOTONIC_CLOCK = getattr(time, "CLOCK_UPTIME_RAW", getattr(time, "CLOCK_MONOTONIC", 0))
"""The clock of `time.monotonic`, on macOS and on Linux. This module must also be importable on Windows."""


def to_seconds(duration: Duration) -> float:
    """Return a duration as a number of seconds."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def monotonic_s() -> float:
    """Return the real monotonic time."""
    return time.clock_gettime(_MONOTONIC_CLOCK)


def monotonic_ns() -> int:
    """Return the real monotonic time."""
    return time.clock_gettime_ns(_MONOTONIC_CLOCK)


def wall_clock_ms() -> int:
    """Return the real time since the epoch."""
    return time.clock_gettime_ns(time.CLOCK_REALTIME) // 1_000_000
