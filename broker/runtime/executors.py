"""Executors for blocking work: a small I/O thread pool per log directory, a CPU pool and a serial executor.

Workers receive descriptors, paths, offsets and bytes, and return values. The event loop thread owns all mutable state.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol, TypeVar

from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.threads import current_thread_predicate, current_threads
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.storage.errors import StorageFailure

logger = logging.getLogger(__name__)

A = TypeVar("A")
T = TypeVar("T")

LOOP_CALL_TIMEOUT_S = 60
LOOP_CALL_POLL_INTERVAL_S = 0.1

IO_THREADS_PER_DIR = 4
"""Enough for a flush, a checkpoint write and two uncached reads in parallel. More would only queue at the disk."""

MAX_CPU_THREADS = 8
"""Bounds the memory of concurrent decompressions on hosts with many cores."""

GIL_SWITCH_INTERVAL_S = 0.0005
"""How long a worker may hold the GIL while the event loop waits to reacquire it after a system call."""


def set_gil_switch_interval() -> None:
    """Lower the GIL switch interval from the default 5 ms to reduce event loop latency."""
    sys.setswitchinterval(GIL_SWITCH_INTERVAL_S)


@contextmanager
def bind_to_event_loop(function: Callable[[A], T]) -> Iterator[Callable[[A], T]]:
    """Provide a function with which a worker can call `function` on the running event loop, and wait for its result.

    It is for the rare plan that cannot be computed without changing the event loop's state. The provided function
    raises TimeoutError after LOOP_CALL_TIMEOUT_S, or as soon as the `with` block has ended. A worker can outlive a
    cancelled block, and `Executors.close` blocks the event loop until that worker returns.
    """
    loop, is_loop_thread, is_bound = asyncio.get_running_loop(), current_thread_predicate(), True
    threads = current_threads.get()

    async def call_on_loop(argument: A) -> T:
        return function(argument)

    def call(argument: A) -> T:
        if is_loop_thread():
            return function(argument)
        future = asyncio.run_coroutine_threadsafe(call_on_loop(argument), loop)
        for _ in range(round(LOOP_CALL_TIMEOUT_S / LOOP_CALL_POLL_INTERVAL_S)):
            if not is_bound:
                break
            if threads.wait(future, LOOP_CALL_POLL_INTERVAL_S):
                return future.result()
        raise TimeoutError("the event loop did not run the call in time")

    try:
        yield call
    finally:
        is_bound = False


class RunInExecutor(Protocol):
    """Runs blocking calls in a particular executor."""

    def __call__(self, call: Callable[[], T], /) -> Awaitable[T]:
        """Run a call in the executor and return its result."""
        ...


class RunForTenant(Protocol):
    """The signature of `Executors.run_cpu`."""

    def __call__(self, call: Callable[[], T], tenant: str, /) -> Awaitable[T]:
        """Run a call at its tenant's turn and return its result."""


class RunIo(Protocol):
    """The signature of `Executors.run_io`. Binding `log_dir` gives a RunInExecutor."""

    def __call__(self, log_dir: str, call: Callable[[], T], /) -> Awaitable[T]:
        """Run a call in a log directory's executor and return its result."""


class Executors:
    """The broker's thread pools, each created on first use.

    Tenants take turns in the CPU pool. It has a spare thread, so that one tenant can use every core.
    """

    def __init__(self) -> None:
        self._threads = current_threads.get()
        self._io_pools: dict[str, Executor] = {}
        self._running: dict[asyncio.Future[Any], tuple[str, float]] = {}  # each I/O call's pool and submission time
        self.abandoned_dirs: set[str] = set()
        self._cpu_pool: Executor | None = None
        self._serial_pool = self._threads.create_pool("serial", 1)
        self._cpu_slots = FairSemaphore(min(self._threads.core_count, MAX_CPU_THREADS) + 1)
        self._serial_slots = FairSemaphore(1)

    async def run_io(self, log_dir: str, call: Callable[[], T]) -> T:
        """Run blocking I/O in a log directory's thread pool.

        If the task is cancelled, it still waits for the call to finish, so that later code can safely use the files.

        Args:
            log_dir: Log directory path, or the name of a dedicated pool.
            call: The function to run. Its exceptions propagate.

        Returns:
            The result of the call.

        Raises:
            StorageFailure: The call was abandoned because the disk is not responding.
        """
        pool = self._io_pools.get(log_dir)
        if pool is None:
            pool = self._io_pools[log_dir] = self._threads.create_pool("io", IO_THREADS_PER_DIR)
        future = self._track(asyncio.get_running_loop().run_in_executor(pool, call), log_dir)
        try:
            await asyncio.wait([future])  # not shield(), which since Python 3.14 logs a late failure a second time
            if future.cancelled():
                raise StorageFailure(f"{log_dir} is not responding")
            return future.result()
        except asyncio.CancelledError:
            future.add_done_callback(partial(_log_failure_after_cancellation, log_dir))
            await asyncio.wait((future,))
            raise
        finally:
            del future  # its exception refers to this frame, and the cycle would keep the caller's request

    def _track(self, future: asyncio.Future[T], log_dir: str) -> asyncio.Future[T]:
        self._running[future] = log_dir, loop_time_s()
        future.add_done_callback(self._running.pop)
        return future

    def has_overdue_io(self, log_dir: str, timeout_s: float) -> bool:
        """Return whether a call in a log directory's thread pool is unfinished `timeout_s` after its submission."""
        return any(name == log_dir and loop_time_s() - since_s >= timeout_s for name, since_s in self._running.values())

    async def run_parallel(self, log_dir: str, calls: Sequence[Callable[[], None]]) -> None:
        """Run long calls concurrently, each in its own thread, and wait for all of them.

        Args:
            log_dir: The log directory that the calls access.

        Raises:
            Exception: The exception of the first call in `calls` that failed.
        """
        if len(calls) == 1:
            return await self.run_io(log_dir, calls[0])
        if not calls:
            return None
        loop = asyncio.get_running_loop()
        pool = self._threads.create_pool("recovery", len(calls))
        try:
            futures = [self._track(loop.run_in_executor(pool, call), log_dir) for call in calls]
            outcomes = await asyncio.gather(*futures, return_exceptions=True)
        finally:
            pool.shutdown(wait=False)
        for outcome in outcomes:
            if isinstance(outcome, asyncio.CancelledError):
                raise StorageFailure(f"{log_dir} is not responding")
            if isinstance(outcome, BaseException):
                raise outcome

    async def run_cpu(self, call: Callable[[], T], tenant: str = UNKNOWN_TENANT) -> T:
        """Run a long computation in the CPU pool.

        Args:
            call: The function to run, preferably one that releases the GIL. Its exceptions propagate.
            tenant: The client that causes the work. Tenants are served in turn.

        Returns:
            The result of the call.
        """
        if self._cpu_pool is None:
            self._cpu_pool = self._threads.create_pool("cpu", self._cpu_slots.limit.maximum)
        return await _run_in_turn(self._cpu_pool, self._cpu_slots, call, tenant)

    async def run_serial(self, call: Callable[[], T], tenant: str = UNKNOWN_TENANT) -> T:
        """Run a computation that is too large for the CPU pool, such as decoding a decompression bomb.

        These calls run one at a time, so that they delay only each other and their memory does not add up.

        Args:
            call: The function to run. It must not wait for a disk. Its exceptions propagate.
            tenant: The client that causes the work. Tenants are served in turn.

        Returns:
            The result of the call.
        """
        return await _run_in_turn(self._serial_pool, self._serial_slots, call, tenant)

    def run_serial_blocking(self, call: Callable[[], T]) -> T:
        """Like `run_serial`, but for a caller in another executor's thread."""
        future = self._serial_pool.submit(call)
        self._threads.wait(future, None)
        return future.result()

    def abandon(self, log_dir: str) -> None:
        """Fail the calls in a stalled directory's pools, and do not wait for any thread in `close`.

        Args:
            log_dir: An offline directory. Its pools are named `<log_dir>` or `<purpose>:<log_dir>`.
        """
        self.abandoned_dirs.add(log_dir)
        for future, (name, _) in self._running.items():
            if name == log_dir or name.endswith(f":{log_dir}"):
                future.cancel()

    def close(self) -> None:
        """Wait for running calls and shut down the pools."""
        for pool in self._io_pools.values():
            pool.shutdown(wait=not self.abandoned_dirs)
        if self._cpu_pool is not None:
            self._cpu_pool.shutdown(wait=True)
        self._serial_pool.shutdown(wait=True)


async def _run_in_turn(pool: Executor, slots: FairSemaphore, call: Callable[[], T], tenant: str) -> T:
    """Run a call with a slot, which it keeps until its thread is free, even if the caller is cancelled."""
    await slots.acquire(tenant)

    def release(done: asyncio.Future[T]) -> None:
        slots.release(tenant)
        if not done.cancelled():
            done.exception()  # asyncio would log it if the caller was cancelled

    try:
        future = asyncio.get_running_loop().run_in_executor(pool, call)
    except BaseException:
        slots.release(tenant)
        raise
    future.add_done_callback(release)
    try:
        await asyncio.wait([future])
        return future.result()
    finally:
        del future  # see `run_io`


def _log_failure_after_cancellation(executor_name: str, future: asyncio.Future[Any]) -> None:
    """Log the failure of a call whose caller was cancelled, which would otherwise go unnoticed."""
    failure = None if future.cancelled() else future.exception()
    if failure is not None:
        logger.error(
            "I/O failed after its task was cancelled executor=%s reason=%s",
            executor_name,
            failure,
            exc_info=None if isinstance(failure, OSError) else exc_info_if_unexpected(failure),
        )
