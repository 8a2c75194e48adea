"""Clocks for tests: manual ones for code in the test's process, and a shifted one for broker processes."""

from __future__ import annotations

import asyncio
import heapq
import math
import os
import struct
import time
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path

from tests.support.brokers.process import ROOT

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


class ManualTimer:
    """A handle for a scheduled callback."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class ManualTimers:
    """Timers driven by a ManualClock. They fire at whole milliseconds, unless `round_up` keeps the fraction."""

    def __init__(self, clock: ManualClock, round_up: Callable[[float], float] = math.ceil) -> None:
        self.clock = clock
        self._round_up = round_up
        self._calls: list[tuple[float, int, ManualTimer]] = []
        self._sequence = count()

    def call_later(self, delay_ms: float, callback: Callable[[], None]) -> ManualTimer:
        """Schedule a callback to run after `delay_ms` on the manual clock."""
        timer = ManualTimer(callback)
        heapq.heappush(self._calls, (self.clock.wall_ms + max(0, delay_ms), next(self._sequence), timer))
        return timer

    @property
    def next_in_ms(self) -> float | None:
        """Milliseconds until the next timer fires, or None if there is none."""
        return min((at_ms - self.clock.wall_ms for at_ms, _, timer in self._calls if timer.callback), default=None)

    def step_to(self, until_ms: float) -> Iterator[None]:
        """Advance the clock, firing due timers in order and yielding after each."""
        while self._calls and self._calls[0][0] <= until_ms:
            at_ms, _, timer = heapq.heappop(self._calls)
            self.clock.wall_ms = max(self.clock.wall_ms, self._round_up(at_ms))
            if timer.callback is not None:
                timer.callback()
            yield
        self.clock.wall_ms = until_ms

    def advance_ms(self, ms: int) -> None:
        """Advance the clock, firing due timers in order."""
        list(self.step_to(self.clock.wall_ms + ms))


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
time.time_ns = lambda: {origin_ns} + (_time_ns() - {origin_ns}) // {slowdown} + _read(_shift)[0]
time.time = lambda: time.time_ns() / 1e9
'''


class ShiftedClock:
    """Shifts the wall clock of brokers started with `environment`, without affecting their monotonic clock.

    Args:
        directory: A new directory for the clock's files.
        slowdown: How many times slower than the system clock the wall clock runs.
    """

    def __init__(self, directory: Path, *, slowdown: int = 1) -> None:
        directory.mkdir(parents=True)
        self._path = directory / "shift"
        self._path.write_bytes(_NANOSECONDS.pack(0))
        self._origin_ns, self._slowdown = time.time_ns(), slowdown
        shim = _SHIM.format(path=str(self._path), size=_NANOSECONDS.size, origin_ns=self._origin_ns, slowdown=slowdown)
        (directory / "sitecustomize.py").write_text(shim)
        self.environment = {"PYTHONPATH": os.pathsep.join((str(directory), str(ROOT)))}

    def now_ms(self) -> int:
        """Return the time on the brokers' wall clock."""
        [shift_ns] = _NANOSECONDS.unpack(self._path.read_bytes())
        return (self._origin_ns + (time.time_ns() - self._origin_ns) // self._slowdown + shift_ns) // 1_000_000

    def set(self, shift_s: float) -> None:
        """Set the offset from the system clock."""
        with self._path.open("r+b") as file:
            file.write(_NANOSECONDS.pack(int(shift_s * 1e9)))
