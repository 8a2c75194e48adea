"""Keeps the readers that use log files from waiting indefinitely for a disk."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.timeouts import timeout
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageError, StorageFailure

T = TypeVar("T")

TIMEOUT_S = 2.0
"""Shorter than the time for which a page waits for another broker."""


async def read_from_disk(components: MonitoredComponents, read: Callable[[], T], disk: Disk) -> T:
    """Like `Executors.run`, but stop waiting upon cancellation, and raise StorageFailure after TIMEOUT_S.

    Disk I/O cannot be interrupted, so `read` runs in a task that can outlive the caller. That task holds a slot of
    `console_disk_readers`, which bounds the number of the directory's I/O threads that the console can occupy.
    The time limit includes the wait for that slot, so a timeout is no reason to take the directory offline.
    """

    async def run() -> T | StorageError:
        try:
            return await components.executors.run(Pool.READ, read, disk=disk)
        except StorageError as error:  # the task's owner would log it as unexpected
            return error

    slots = components.console_disk_readers[disk.path]
    try:
        async with timeout(TIMEOUT_S):
            await slots.acquire()
            task: asyncio.Task[T | StorageError] = components.console_tasks.spawn("disk-read", run())
            task.add_done_callback(lambda _: slots.release())
            await asyncio.wait([task])
    except TimeoutError:
        raise StorageFailure(f"a read in {disk.path} timed out") from None
    if task.cancelled():
        raise StorageFailure("the broker is stopping")
    if isinstance(result := task.result(), StorageError):
        try:
            raise result
        finally:
            del result, task  # the traceback refers to this frame, and the cycle would keep the caller's log
    return result
