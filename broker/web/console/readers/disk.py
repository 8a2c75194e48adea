"""Keeps the readers that use log files from waiting indefinitely for a disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.web.console.client import UNAVAILABLE
from odradek.broker.web.server import HttpError, HttpUser

T = TypeVar("T")

TIMEOUT_S = 2.0
"""Shorter than the time for which a page waits for another broker."""


async def read_from_disk(
    components: MonitoredComponents, user: HttpUser, read: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    """Return the result of `read`, or raise HttpError (503) after TIMEOUT_S.

    Disk I/O cannot be interrupted, so `read` runs to completion in a task that can outlive the caller. That task holds
    a slot of `console_disk_readers`, which bounds the number of I/O threads that the console can occupy.
    """
    slots = components.console_disk_readers
    try:
        async with timeout(TIMEOUT_S):
            await slots.acquire(user.tenant)
            task: asyncio.Task[T] = components.console_tasks.spawn("disk-read", read())
            task.add_done_callback(lambda _: slots.release(user.tenant))
            await asyncio.wait([task])
    except TimeoutError:
        raise HttpError(UNAVAILABLE, "the disk is not responding") from None
    if task.cancelled():
        raise HttpError(UNAVAILABLE, "the broker is stopping")
    return task.result()
