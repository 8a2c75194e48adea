"""Helpers that serve many concurrent callers with one run of a coroutine function, such as a checkpoint write."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

from odradek.broker.runtime.tasks import TaskOwner

T = TypeVar("T")
R = TypeVar("R")


class CoalescingJob:
    """Lets concurrent callers share one run of a job. Runs never overlap.

    A run in progress may have missed a caller's changes, so all callers that arrive during it share the next run.
    """

    def __init__(self, job: Callable[[], Awaitable[None]]) -> None:
        self._job = job
        self._lock = asyncio.Lock()
        self._started_count = 0
        self._last_successful_run = 0

    async def __call__(self) -> None:
        """Wait for a run that starts after this call. Exceptions from the job propagate."""
        required_run = self._started_count + 1
        async with self._lock:
            if self._last_successful_run >= required_run:
                return
            self._started_count += 1
            run_number = self._started_count
            await self._job()
            self._last_successful_run = run_number


class BatchingJob(Generic[T, R]):
    """Runs a job on one batch of items at a time. Items submitted during a run form the next batch.

    Cancelling a caller withdraws its item if no run has taken it yet, and never affects other callers.

    Args:
        job: Returns a result or an exception per item, in order. If it raises, the whole batch fails.
    """

    def __init__(self, name: str, job: Callable[[Sequence[T]], Awaitable[Sequence[R | Exception]]]) -> None:
        self._job = job
        self._tasks = TaskOwner(name)
        self._is_running = False
        self._pending: list[tuple[T, asyncio.Future[R]]] = []

    async def __call__(self, item: T) -> R:
        """Submit an item, and return its result or raise its exception."""
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._pending.append((item, future))
        if not self._is_running:
            self._is_running = True
            self._tasks.spawn("run", self._run())
        return await future

    async def _run(self) -> None:
        while batch := [(item, future) for item, future in self._pending if not future.cancelled()]:
            self._pending = []
            try:
                results = await self._job([item for item, _ in batch])
            except Exception as failure:
                results = [failure] * len(batch)
            for (_, future), result in zip(batch, results, strict=True):
                if not future.cancelled():
                    _complete(future, result)
        self._pending = []
        self._is_running = False


def _complete(future: asyncio.Future[R], result: R | Exception) -> None:
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)
