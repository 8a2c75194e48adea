"""Keeps work that spans several log directories from waiting for a stalled one."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from odradek.broker.runtime.batching import CoalescingJob
from odradek.storage.dirs.log_dir import LogDir
from odradek.storage.env.disk import STALL_POLL_INTERVAL_S, Disk
from odradek.storage.errors import StorageFailure

T = TypeVar("T")

logger = logging.getLogger(__name__)


async def unless_stalled(job: Callable[[], Awaitable[T]], *disks: Disk) -> T:
    """Run a job, but stop waiting for it if a disk stalls. It then finishes in the background when the disk responds.

    Args:
        job: Is not started if a disk is already stalled. It must itself handle errors that take a directory offline.
        *disks: The disks that the job uses.

    Returns:
        The result of the job.

    Raises:
        StorageFailure: A disk is stalled. This error is transient.
    """
    if all(disk.queue is None for disk in disks):
        return await job()
    _ensure_responding(disks)
    task = asyncio.ensure_future(job())
    try:
        try:
            await _wait(task, disks)
        except asyncio.CancelledError:
            task.cancel()
            await _wait(task, disks, asyncio.CancelledError())
            raise
    except BaseException:
        task.add_done_callback(_log_late_failure)
        raise
    return task.result()


async def _wait(task: asyncio.Future[T], disks: Sequence[Disk], error: BaseException | None = None) -> None:
    while not task.done():
        _ensure_responding(disks, error)
        await asyncio.wait([task], timeout=STALL_POLL_INTERVAL_S)


def _ensure_responding(disks: Sequence[Disk], error: BaseException | None = None) -> None:
    for disk in disks:
        if disk.is_stalled:
            raise error or disk.unavailable_error()


def _log_late_failure(task: asyncio.Future[Any]) -> None:
    if not task.cancelled() and task.exception() is not None:
        logger.warning("abandoned disk operation failed reason=%s", task.exception())


class PerDirJob:
    """Runs a job for each online log directory concurrently, and coalesces the runs for each directory.

    Args:
        job: Does the work for one directory.
        on_failure: Receives the job's errors, to take the directory offline.
    """

    def __init__(
        self,
        dirs: Sequence[LogDir],
        job: Callable[[LogDir], Awaitable[None]],
        on_failure: Callable[[StorageFailure], None],
    ) -> None:
        self._job = job
        self._on_failure = on_failure
        self._jobs = {log_dir: CoalescingJob(partial(self._run, log_dir)) for log_dir in dirs}

    async def __call__(self) -> dict[Disk, StorageFailure]:
        """Run the job everywhere, and return the transient errors of the disks on which it did not complete."""
        failures: dict[Disk, StorageFailure] = {}

        async def try_run(log_dir: LogDir) -> None:
            try:
                await self.run_in(log_dir)
            except StorageFailure as failure:
                failures[log_dir.disk] = failure

        await asyncio.gather(*map(try_run, self._jobs))
        return failures

    async def run_in(self, log_dir: LogDir) -> None:
        """Run the job for one directory. On return, it has completed or the directory is offline.

        Raises:
            StorageFailure: The job failed transiently, for example on a stalled or full disk.
        """
        if log_dir.is_online:
            await unless_stalled(self._jobs[log_dir], log_dir.disk)

    async def _run(self, log_dir: LogDir) -> None:
        try:
            await self._job(log_dir)
        except StorageFailure as failure:
            if failure.is_transient:
                raise
            self._on_failure(failure)
