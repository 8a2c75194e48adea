"""The broker's schema processes, which tenants use in turn."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from odradek._platform import memory_limit_bytes
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.schemas.interfaces import P, SchemaProcessUnavailable, T
from odradek.broker.schemas.process import SchemaProcess, size_process_limits

MAX_PROCESSES = 2
IDLE_TIMEOUT_S = 60


class SchemaProcessPool:
    """A SchemaProcessor that starts processes on demand and ends idle ones. The callers bound the waiting calls.

    Args:
        run_in_executor: Needs a thread for each process, and one more.
    """

    def __init__(self, run_in_executor: RunInExecutor, idle_timeout_s: float = IDLE_TIMEOUT_S) -> None:
        self._run_in_executor = run_in_executor
        self._slots = FairSemaphore(MAX_PROCESSES)
        self._process_limits = size_process_limits(memory_limit_bytes())
        self._idle_timeout_s = idle_timeout_s
        self._tasks = TaskOwner("schema-processes")
        self._busy: set[SchemaProcess] = set()
        self._idle: dict[SchemaProcess, asyncio.TimerHandle] = {}  # the most recently used one is last
        self._is_closed = False

    async def run(self, tenant: str, operation: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """See `SchemaProcess.run`. After a cancellation, an operation that has started keeps its slot until it ends."""
        await self._slots.acquire(tenant)
        if self._is_closed:
            self._slots.release(tenant)
            raise SchemaProcessUnavailable("the broker is shutting down")
        if self._idle:
            process, timer = self._idle.popitem()
            timer.cancel()
        else:
            process = SchemaProcess(self._process_limits)
        self._busy.add(process)
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._tasks.spawn("run", self._execute(tenant, process, partial(operation, *args, **kwargs), result))
        return await result

    async def close(self) -> None:
        """End the processes. Running and waiting calls raise SchemaProcessUnavailable."""
        self._is_closed = True
        for process in (*self._busy, *self._idle):
            self._end(process)
        await self._tasks.join()

    async def _execute(
        self, tenant: str, process: SchemaProcess, call: Callable[[], Any], result: asyncio.Future[Any]
    ) -> None:
        try:
            value = await self._run_in_executor(lambda: process.run(call))
            if not result.cancelled():
                result.set_result(value)
        except Exception as error:  # the caller handles it
            if not result.cancelled():
                result.set_exception(error)
        finally:
            self._busy.remove(process)
            if not self._is_closed:
                self._idle[process] = asyncio.get_running_loop().call_later(self._idle_timeout_s, self._end, process)
            self._slots.release(tenant)

    def _end(self, process: SchemaProcess) -> None:
        async def close() -> None:
            await self._run_in_executor(process.close)

        if timer := self._idle.pop(process, None):
            timer.cancel()
        self._tasks.spawn("close", close())
