"""The rate limit for log messages that can repeat."""

from __future__ import annotations

from collections.abc import Hashable


class LogRateLimiter:
    """Allows a number of messages per interval. An interval begins with the first message after the previous one.

    Args:
        interval: In the unit of the times that are passed to `allow`.
        burst: The number of messages per interval.
    """

    __slots__ = ("_burst", "_interval", "_windows")

    def __init__(self, interval: float, burst: int = 1) -> None:
        self._interval = interval
        self._burst = burst
        self._windows: dict[Hashable, tuple[float, int]] = {}  # the end of the interval, and its message count

    def allow(self, now: float, key: Hashable = None) -> bool:
        """Return whether a message may be logged, and count it if so.

        Args:
            key: Each key has its own limit. Keys are never forgotten, so a client must not be able to choose them.
        """
        end, count = self._windows.get(key, (now, 0))
        if now >= end:
            end, count = now + self._interval, 0
        if count == self._burst:
            return False
        self._windows[key] = end, count + 1
        return True
