"""The clock of all work that deletes by age. It follows a forward step of the wall clock only if the step persists."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from odradek.storage.env.clock import Clock

logger: Final = logging.getLogger(__name__)

MAX_STEP_MS: Final = 60_000
CONFIRMATION_MS: Final = 3_600_000
"""How long a larger step must persist."""


class ExpiryClock:
    """Implements `Clock` for the event loop thread. It is never ahead of the wall clock.

    The time at startup is trusted, and time in suspension is no step, so a machine that was off or asleep catches up.

    Args:
        uptime_s: Returns monotonic seconds that include the time for which the machine was suspended.

    Attributes:
        max_step_ms: The largest step that is followed immediately. `odradek.testing` raises it.
    """

    def __init__(self, clock: Clock, uptime_s: Callable[[], float]) -> None:
        self._uptime_s = uptime_s
        self.monotonic_ns = clock.monotonic_ns
        self.max_step_ms = MAX_STEP_MS
        self.trust(clock)

    def trust(self, clock: Clock) -> None:
        """Read `clock` from now on, and accept its current time."""
        self._clock = clock
        self._step_uptime_ms = int(self._uptime_s() * 1000)
        # An origin is the wall clock time at which the uptime was 0. It changes only if the wall clock is adjusted.
        self._trusted_origin_ms = self._latest_origin_ms = clock.now_ms() - self._step_uptime_ms

    def now_ms(self) -> int:
        """See `Clock`."""
        now_ms, uptime_ms = self._clock.now_ms(), int(self._uptime_s() * 1000)
        origin_ms = now_ms - uptime_ms
        ahead_ms = origin_ms - self._trusted_origin_ms
        if abs(origin_ms - self._latest_origin_ms) > self.max_step_ms:
            self._step_uptime_ms = uptime_ms
            if ahead_ms > self.max_step_ms:
                logger.warning(
                    "clock has jumped forward; retention ignores the jump unless it persists jump_ms=%d delay_ms=%d",
                    ahead_ms,
                    CONFIRMATION_MS,
                )
        self._latest_origin_ms = origin_ms
        # A backward step must persist too. Otherwise its correction would count as a forward step.
        if abs(ahead_ms) <= self.max_step_ms or uptime_ms - self._step_uptime_ms >= CONFIRMATION_MS:
            self._trusted_origin_ms = origin_ms
        return min(now_ms, self._trusted_origin_ms + uptime_ms)

    def get_ignored_step_ms(self) -> int:
        """Return how far the wall clock is ahead after a step that has not yet persisted, or 0."""
        self.now_ms()
        return max(0, self._latest_origin_ms - self._trusted_origin_ms)
