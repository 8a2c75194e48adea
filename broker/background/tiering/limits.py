"""Limits on the concurrency and rate of the remote log manager's work. Both follow dynamic configs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from odradek.broker.quota.rates import QuotaWindows, SampledRate
from odradek.broker.remote.stats import RemoteStats
from odradek.broker.runtime.timeouts import timeout
from odradek.config.views import RemoteLogManagerConfig
from odradek.storage.env.clock import Clock, monotonic_ms

CONFIG_POLL_INTERVAL_S: Final = 1.0
"""The longest wait before a changed limit takes effect."""


class ResizableSemaphore:
    """A FIFO semaphore whose size may change. Hold a slot with `async with`.

    Args:
        size: Returns the current number of slots.
    """

    def __init__(self, size: Callable[[], int]) -> None:
        self._size = size
        self._used = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    async def __aenter__(self) -> None:
        async with self._queue:
            while self._used >= self._size():
                self._released.clear()
                with suppress(TimeoutError):
                    async with timeout(CONFIG_POLL_INTERVAL_S):
                        await self._released.wait()
            self._used += 1

    async def __aexit__(self, *_: object) -> None:
        self._used -= 1
        self._released.set()


class CopyQuota:
    """Limits the rate of all uploads to remote.log.manager.copy.max.bytes.per.second.

    Kafka checks the quota once per segment and then copies at full speed. This one applies to every read.
    """

    def __init__(self, config: Callable[[], RemoteLogManagerConfig], clock: Clock, stats: RemoteStats) -> None:
        self._stats = stats
        self._config = config
        self._clock = clock
        windows = QuotaWindows(config().copy_quota_window_count, config().copy_quota_window_ms)
        self._rate = SampledRate(windows, monotonic_ms(clock))
        self._queue = asyncio.Lock()

    async def acquire(self, size_bytes: int) -> None:
        """Wait until the rate is within the quota, then record `size_bytes`."""
        async with self._queue:
            while True:
                quota = self._config().copy_max_bytes_per_second
                if not (throttle_ms := self._rate.throttle_ms(quota, monotonic_ms(self._clock))):
                    break
                delay_s = min(throttle_ms / 1000, CONFIG_POLL_INTERVAL_S)
                await asyncio.sleep(delay_s)
                self._stats.copy_throttle_seconds += delay_s
            self._rate.record(size_bytes, monotonic_ms(self._clock))
