"""Timers and periodic jobs on the event loop.

Event loop time is monotonic, so wall clock changes do not affect timers.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from odradek.broker.runtime.errors import BrokerStopping, exc_info_if_unexpected
from odradek.broker.runtime.tasks import TaskOwner

ITEMS_PER_YIELD = 64
"""Number of items that a metrics generator scans between yields.

Each yield lets the generator's caller check whether it has blocked the event loop for too long.
"""


logger = logging.getLogger(__name__)


class Scheduler:
    """Schedules delayed and periodic calls on the running event loop."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._jobs = TaskOwner("scheduler")

    def now_ms(self) -> float:
        """Return the event loop's monotonic time in milliseconds."""
        return self._loop.time() * 1000

    def call_later(self, delay_ms: float, callback: Callable[..., Any], *args: Any) -> asyncio.TimerHandle:
        """Schedule a single call.

        Args:
            delay_ms: Delay before the call. Negative values count as 0.

        Returns:
            A handle that can cancel the call.
        """
        return self._loop.call_later(max(0.0, delay_ms) / 1000, callback, *args)

    def schedule_periodic(
        self,
        name: str,
        interval_ms: int,
        job: Callable[[], Awaitable[object] | None],
        *,
        initial_delay_ms: int | None = None,
    ) -> None:
        """Run a job periodically. Runs never overlap, and a failure is logged without ending the schedule.

        Args:
            interval_ms: Delay between the end of one run and the start of the next.
            initial_delay_ms: Delay before the first run. None uses `interval_ms`.
        """
        self._jobs.spawn(name, self._repeat(name, interval_ms, job, initial_delay_ms))

    async def _repeat(
        self, name: str, interval_ms: int, job: Callable[[], Awaitable[object] | None], initial_delay_ms: int | None
    ) -> None:
        await asyncio.sleep((interval_ms if initial_delay_ms is None else initial_delay_ms) / 1000)
        while True:
            try:
                outcome = job()
                if inspect.isawaitable(outcome):
                    await outcome
            except BrokerStopping:
                return
            except Exception as failure:
                logger.error(
                    "background job failed job=%s reason=%s", name, failure, exc_info=exc_info_if_unexpected(failure)
                )
            await asyncio.sleep(max(1, interval_ms) / 1000)

    async def close(self) -> None:
        """Cancel all periodic jobs and wait for them to finish."""
        await self._jobs.close()
