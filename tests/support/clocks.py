"""Clocks for tests: manual ones for code in the test's process, and a shifted one for broker processes."""

from __future__ import annotations

import asyncio
import heapq
import math
import os
import struct
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import NamedTuple

from tests.support.broker import ROOT

NOW_MS = 1_700_000_000_000


def now_ms() -> int:
    """Return the real wall clock time, which a broker process shares."""
    return time.time_ns() // 1_000_000


class ManualClock:
    """A clock that the test advances manually.

    Attributes:
        wall_ms: Advances the wall clock and the monotonic clock. It may be a Fraction.
        wall_offset_ms: Shifts only the wall clock.
    """

    __slots__ = ("wall_ms", "wall_offset_ms")

    def __init__(self, wall_ms: int = NOW_MS) -> None:
        self.wall_ms = wall_ms
        self.wall_offset_ms = 0

    def now_ms(self) -> int:
        return int(self.wall_ms) + self.wall_offset_ms

    def monotonic_ns(self) -> int:
        return int(self.wall_ms * 1_000_000)


class ManualTimers:
    """Delivery scheduler timers driven by a ManualClock."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self._calls: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = count()

    def call_later(self, delay_ms: float, callback: Callable[[], None]) -> ManualTimer:
        """Schedule a callback to run after `delay_ms` on the manual clock."""
        entry = (self.clock.wall_ms + delay_ms, next(self._sequence), callback)
        heapq.heappush(self._calls, entry)
        return ManualTimer(self._calls, entry)

    @property
    def next_in_ms(self) -> float | None:
        """Milliseconds until the next timer fires, or None if there is none."""
        return self._calls[0][0] - self.clock.wall_ms if self._calls else None

    def advance_ms(self, ms: int) -> None:
        """Advance the clock, firing due timers in order."""
        until_ms = self.clock.wall_ms + ms
        while self._calls and self._calls[0][0] <= until_ms:
            at_ms, _, callback = heapq.heappop(self._calls)
            self.clock.wall_ms = max(self.clock.wall_ms, math.ceil(at_ms))
            callback()
        self.clock.wall_ms = until_ms


class ManualTimer(NamedTuple):
    """A handle for a scheduled callback."""

    calls: list[tuple[float, int, Callable[[], None]]]
    entry: tuple[float, int, Callable[[], None]]

    def cancel(self) -> None:
        """Cancel the callback."""
        if self.entry in self.calls:
            self.calls.remove(self.entry)
            heapq.heapify(self.calls)


def advance_loop_time(seconds: float) -> None:
    """Move the running loop's clock forward. From the first call on, it advances only through this function."""
    loop = asyncio.get_running_loop()
    now = loop.time() + seconds
    loop.time = lambda: now


_NANOSECONDS = struct.Struct("<q")
_SHIM = '''"""Adds the offset in a file to the wall clock. Imported at interpreter startup."""

import mmap
import struct
import time

with open({path!r}, "rb") as _file:
    _shift = mmap.mmap(_file.fileno(), {size}, access=mmap.ACCESS_READ)
_read, _time_ns = struct.Struct("<q").unpack_from, time.time_ns
time.time_ns = lambda: _time_ns() + _read(_shift)[0]
time.time = lambda: time.time_ns() / 1e9
'''


class ShiftedClock:
    """Shifts the wall clock of brokers started with `environment`, without affecting their monotonic clock."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self._path = directory / "shift"
        self._path.write_bytes(_NANOSECONDS.pack(0))
        (directory / "sitecustomize.py").write_text(_SHIM.format(path=str(self._path), size=_NANOSECONDS.size))
        self.environment = {"PYTHONPATH": os.pathsep.join((str(directory), str(ROOT)))}

    def set(self, shift_s: float) -> None:
        """Set the offset from the system clock."""
        with self._path.open("r+b") as file:
            file.write(_NANOSECONDS.pack(int(shift_s * 1e9)))
