"""Waiting on the event loop. Synchronous tests of a broker process use `raw_client.eventually`."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable
from typing import Any

EAGER_ITERATIONS = 1_000


async def settle(iterations: int = 20) -> None:
    """Run a fixed number of event loop iterations, by default enough for all ready tasks to finish or block."""
    for _ in range(iterations):
        await asyncio.sleep(0)


async def run_in_thread(call: Callable[[], Any], tenant: object) -> Any:
    """Stand in for a dispatcher's executor. This always suspends, whereas `to_thread` may not since Python 3.14."""
    return await asyncio.create_task(asyncio.to_thread(call))


async def wait_until(condition: Callable[[], object], *, timeout_s: float = 60) -> None:
    """Check a condition after each event loop iteration, and after EAGER_ITERATIONS only once per millisecond.

    It uses no timers, so it also works after `advance_loop_time` has stopped the loop's clock.
    """
    deadline = time.monotonic() + timeout_s
    for iteration in itertools.count():
        if condition():
            return
        assert time.monotonic() < deadline, f"timed out after {timeout_s} s: {condition}"
        await (asyncio.sleep(0) if iteration < EAGER_ITERATIONS else asyncio.to_thread(time.sleep, 0.001))
