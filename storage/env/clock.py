"""The Clock and Rng protocols and their standard implementations."""

from __future__ import annotations

import os
import time
from typing import Any, ClassVar, Final, Protocol

from odradek._compiled import mypyc_attr

_BOOT_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # on macOS, the latter counts sleep


class Clock(Protocol):
    """A wall clock for persisted timestamps and a monotonic clock for durations."""

    def now_ms(self) -> int:
        """Return the wall clock in milliseconds since the epoch."""
        ...

    def monotonic_ns(self) -> int:
        """Return the monotonic time in nanoseconds."""
        ...


def monotonic_ms(clock: Clock) -> int:
    """Return the monotonic time in milliseconds, for delays that must ignore wall clock changes."""
    return clock.monotonic_ns() // 1_000_000


def boot_time_s() -> float:
    """Return monotonic time in seconds, including the time for which the machine was suspended."""
    return time.clock_gettime(_BOOT_CLOCK)  # noqa: TID251


class Rng(Protocol):
    """A random number generator. A seeded implementation makes runs reproducible."""

    def int32(self) -> int:
        """Return a uniform signed 32-bit integer."""
        ...

    def random_bytes(self, count: int) -> bytes:
        """Return `count` random bytes for identifiers."""
        ...


@mypyc_attr(allow_interpreted_subclasses=True)
class SystemClock:
    """The operating system's clocks."""

    __slots__ = ()

    def now_ms(self) -> int:
        """Return the wall clock in milliseconds since the epoch."""
        return time.time_ns() // 1_000_000  # noqa: TID251

    monotonic_ns: ClassVar[Any] = staticmethod(time.monotonic_ns)  # noqa: TID251
    """The monotonic time in nanoseconds. It has no wrapper method, because the broker calls it twice per request."""


class SystemRng:
    """A random number generator backed by os.urandom."""

    __slots__ = ()

    def int32(self) -> int:
        """Return a uniform signed 32-bit integer."""
        return int.from_bytes(os.urandom(4), "big", signed=True)  # noqa: TID251

    def random_bytes(self, count: int) -> bytes:
        """Return `count` random bytes."""
        return os.urandom(count)  # noqa: TID251
