"""The thread pools for blocking work. `Pool` lists them, and `Executors.run` runs a call in one.

Workers receive descriptors, paths, offsets and bytes, and return values. The event loop thread owns all mutable state.

No pool waits for the network. DNS lookups use asyncio's default executor, and blocking clients of other services use
`run_in_daemon_thread`, so a silent service cannot take any of these threads.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager
from enum import Enum
from functools import partial
from typing import Any, Protocol, TypeVar

from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.threads import current_thread_predicate, current_threads
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageFailure

logger = logging.getLogger(__name__)

A = TypeVar("A")
T = TypeVar("T")

LOOP_CALL_TIMEOUT_S = 60
LOOP_CALL_POLL_INTERVAL_S = 0.1

GIL_SWITCH_INTERVAL_S = 0.0005
"""How long a worker may hold the GIL while the event loop waits to reacquire it after a system call."""


class Pool(Enum):
    """The kinds of blocking work, each with its maximum number of threads and its purpose.

    Each disk has its own instance of a pool, and the calls that name no disk share another. Work shares a pool only if
    it waits for the same resource. DEDICATED is the exception: each caller must limit its concurrent calls, so that
    every call gets a thread immediately. To rule out deadlocks, a worker may wait for no pool other than SERIAL.
    """

    WRITE = 4, "Flushes, writebacks and direct writes, for which producers wait"
    READ = 8, "Cold reads, searches, segment checks and caches. Without a disk: verifying and decoding downloads"
    METADATA = 8, "The metadata log, checkpoints, deletions and directory checks. Without a disk: creating logs"
    BACKGROUND = 4, "Moves, uploads, hydration, cleaner swaps and cache eviction. Without a disk: building packs"
    CPU = 9, "Computations for clients. It has a thread per core and a spare one, so that a tenant can use every core"
    SERIAL = 1, "Computations that need too much memory or time for the CPU pool, such as decompression bombs"
    MONITORING = 4, "The console and the metrics endpoint"
    DEDICATED = 256, "TLS handshakes, group assignments, regex matching, and waiting for child processes and keystores"

    def __init__(self, max_threads: int, purpose: str) -> None:
        self.max_threads = max_threads
        self.__doc__ = purpose


class CallAbandoned(StorageFailure):
    """The broker has stopped waiting for a call on a stalled disk. The call may still be running."""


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
    """`Executors.run` bound to a pool, for a component that does not choose its pool."""

    def __call__(self, call: Callable[[], T], /) -> Awaitable[T]:
        """Run a call in the executor and return its result."""
        ...


class Executors:
    """The broker's thread pools, whose threads start on demand."""

    def __init__(self) -> None:
        self._threads = current_threads.get()
        self._pools: dict[tuple[Pool, tuple[str, ...]], Executor] = {}  # by kind and log directories
        self._running: dict[asyncio.Future[Any], tuple[str, ...]] = {}  # the log directories of each call
        self.abandoned_dirs: set[str] = set()
        self._serial_pool = self._get_pool(Pool.SERIAL)  # workers use it, and must not create it
        self._tenant_slots = {
            Pool.CPU: FairSemaphore(min(self._threads.core_count + 1, Pool.CPU.max_threads)),
            Pool.SERIAL: FairSemaphore(Pool.SERIAL.max_threads),
        }

    async def run(
        self,
        pool: Pool,
        call: Callable[[], T],
        tenant: str = UNKNOWN_TENANT,
        *,
        disk: Disk | None = None,
        source_disk: Disk | None = None,
    ) -> T:
        """Run a blocking call in a pool, and return its result.

        A cancelled task still waits for its call, so that later code can safely use the files. This does not apply to
        CPU and SERIAL, whose calls must not use a disk.

        Args:
            call: The function to run. Its exceptions propagate.
            tenant: The client that causes the work. CPU and SERIAL serve tenants in turn.
            disk: The disk that the call uses.
            source_disk: A second disk, from which the call copies. Each pair of disks has its own threads, so that a
                hung disk cannot take those of the other.

        Raises:
            CallAbandoned: One of the disks is not responding.
        """
        if pool in self._tenant_slots:
            return await _run_in_turn(self._get_pool(pool), self._tenant_slots[pool], call, tenant)
        dirs = tuple(each.path for each in (disk, source_disk) if each is not None)
        future = self._submit(self._get_pool(pool, dirs), call, dirs)
        try:
            await asyncio.wait([future])  # not shield(), which since Python 3.14 logs a late failure a second time
            if future.cancelled():
                raise self._create_abandoned_error(dirs)
            return future.result()
        except asyncio.CancelledError:
            future.add_done_callback(partial(_log_failure_after_cancellation, pool))
            await asyncio.wait((future,))
            raise
        finally:
            del future  # its exception refers to this frame, and the cycle would keep the caller's request

    async def run_parallel(self, disk: Disk, calls: Sequence[Callable[[], None]]) -> None:
        """Run the calls that load or close a disk's logs, each in its own thread, and wait for all of them.

        Raises:
            Exception: The exception of the first call in `calls` that failed.
        """
        if len(calls) == 1:
            await self.run(Pool.METADATA, calls[0], disk=disk)
        elif calls:
            pool, dirs = self._threads.create_pool("recovery", len(calls)), (disk.path,)
            try:
                futures = [self._submit(pool, call, dirs) for call in calls]
                await asyncio.gather(*futures, return_exceptions=True)
            finally:
                pool.shutdown(wait=False)
            for future in futures:
                if future.cancelled():
                    raise self._create_abandoned_error(dirs)
                future.result()

    def run_serial_blocking(self, call: Callable[[], T]) -> T:
        """Run a call in the SERIAL pool for a worker of another pool, and return its result."""
        future = self._serial_pool.submit(call)
        self._threads.wait(future, None)
        return future.result()

    def abandon(self, disk: Disk) -> None:
        """Fail the calls that use a stalled, offline disk, and do not wait for any I/O in `close`."""
        self.abandoned_dirs.add(disk.path)
        for future, dirs in self._running.items():
            if disk.path in dirs:
                future.cancel()

    def close(self) -> None:
        """Wait for running calls and shut down the pools."""
        for (pool, _), executor in reversed(self._pools.items()):  # SERIAL is last, because workers use it
            executor.shutdown(wait=pool in self._tenant_slots or not self.abandoned_dirs)

    def _get_pool(self, pool: Pool, dirs: tuple[str, ...] = ()) -> Executor:
        if (pool, dirs) not in self._pools:
            self._pools[pool, dirs] = self._threads.create_pool(pool.name.lower(), pool.max_threads)
        return self._pools[pool, dirs]

    def _submit(self, executor: Executor, call: Callable[[], T], dirs: tuple[str, ...]) -> asyncio.Future[T]:
        future = asyncio.get_running_loop().run_in_executor(executor, call)
        self._running[future] = dirs
        future.add_done_callback(self._running.pop)
        return future

    def _create_abandoned_error(self, dirs: tuple[str, ...]) -> CallAbandoned:
        path = min(self.abandoned_dirs.intersection(dirs))
        return CallAbandoned(f"{path} is not responding", path)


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
        del future  # see `Executors.run`


def _log_failure_after_cancellation(pool: Pool, future: asyncio.Future[Any]) -> None:
    """Log the failure of a call whose caller was cancelled, which would otherwise go unnoticed."""
    failure = None if future.cancelled() else future.exception()
    if failure is not None:
        logger.error(
            "I/O failed after its task was cancelled executor=%s reason=%s",
            pool.name,
            failure,
            exc_info=None if isinstance(failure, OSError) else exc_info_if_unexpected(failure),
        )
