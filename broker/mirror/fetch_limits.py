"""The limits on memory and bandwidth that the fetch loops of one mirror share."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from odradek.broker.mirror.partition import MAX_FETCH_BYTES
from odradek.broker.runtime.timeouts import loop_time_s

MAX_BUFFERED_BYTES = 4 * MAX_FETCH_BYTES
THROTTLED_FETCHES_PER_SECOND = 10


class FetchLimits:
    """Limits the rate of fetches and the memory of their responses.

    Memory is reserved when the size of a response is known, so a leader that is idle or silent holds none.

    Args:
        bytes_per_second: The rate limit, or 0 for none.

    Attributes:
        fetch_bytes: The size limit for a Fetch request.
    """

    def __init__(self, bytes_per_second: int) -> None:
        self._bytes_per_second = bytes_per_second
        self.fetch_bytes = MAX_FETCH_BYTES
        if bytes_per_second:
            self.fetch_bytes = min(MAX_FETCH_BYTES, bytes_per_second // THROTTLED_FETCHES_PER_SECOND + 1)
        self._throttled_until_s = 0.0
        self._buffered_bytes = 0
        self._queue = asyncio.Lock()
        self._released = asyncio.Event()

    def record(self, size_bytes: int, started_s: float) -> float:
        """Count the records of a fetch that began at `started_s`, and return the seconds to wait before the next."""
        if not (self._bytes_per_second and size_bytes):
            return 0.0
        self._throttled_until_s = max(self._throttled_until_s, started_s) + size_bytes / self._bytes_per_second
        return self._throttled_until_s - loop_time_s()

    @contextmanager
    def hold_memory(self) -> Iterator[Callable[[int], Awaitable[None]]]:
        """Yield a function that waits for a number of bytes, which stay reserved until the block ends."""
        held_bytes = 0

        async def reserve(size_bytes: int) -> None:
            nonlocal held_bytes
            size_bytes = min(size_bytes, MAX_BUFFERED_BYTES // 2)  # one unfinished response must not block all others
            async with self._queue:
                while self._buffered_bytes + size_bytes > MAX_BUFFERED_BYTES:
                    self._released.clear()
                    await self._released.wait()
                self._buffered_bytes += size_bytes
                held_bytes += size_bytes

        try:
            yield reserve
        finally:
            self._buffered_bytes -= held_bytes
            self._released.set()
