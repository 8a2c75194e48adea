"""Manual time for the timers of a standard asyncio event loop."""

from __future__ import annotations

import asyncio


def advance_loop_time(seconds: float) -> None:
    """Move the running loop's clock forward. From the first call on, it advances only through this function."""
    loop = asyncio.get_running_loop()
    now = loop.time() + seconds
    loop.time = lambda: now
