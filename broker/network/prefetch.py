"""Loads and prefetches file regions in an executor, so that sendfile does not block on disk reads.

A region is a byte range of a log segment. Loading waits until the data is in the page cache. Prefetching only advises
the kernel to read the data.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from odradek.broker.runtime.executors import Executors, Pool
from odradek.broker.runtime.stalls import unless_stalled
from odradek.broker.runtime.tasks import TaskOwner
from odradek.storage.env.disk import Disk
from odradek.storage.env.page_cache import advise_will_need, load
from odradek.storage.env.posix import retry_read
from odradek.storage.errors import StorageFailure


class PageCacheLoader(Protocol):
    """The page cache operations that a send queue needs."""

    max_prefetch_bytes: int
    """Maximum number of bytes to prefetch beyond the range being read."""

    async def load(self, region: Any, position: int, size: int, prefetch_end: int) -> None:
        """Load a range of a file into the page cache.

        Args:
            region: A pinned file region, which provides the descriptor and the path. The caller still owns it.
            position: Start of the range in the file.
            size: Length of the range in bytes.
            prefetch_end: The file position up to which the kernel is advised to prefetch, or 0 for no advice.

        Raises:
            StorageFailure: The file could not be read.
        """
        ...

    def start_prefetch(self, region: Any, position: int, end: int) -> None:
        """Asynchronously advise the kernel to prefetch [position, end) of the region's file."""
        ...


class ExecutorPageLoader:
    """Loads and prefetches file ranges in an I/O executor.

    Args:
        max_prefetch_bytes: Maximum number of bytes to prefetch beyond a read.
        on_failure: Called on a read error, to check the segment or take the log directory offline.
        find_disk: Returns the disk that holds a file. Each disk has its own executor.
    """

    def __init__(
        self,
        executors: Executors,
        tasks: TaskOwner,
        max_prefetch_bytes: int,
        on_failure: Callable[[StorageFailure], None],
        find_disk: Callable[[str], Disk] = lambda path: Disk(""),
    ) -> None:
        self._executors = executors
        self._tasks = tasks
        self.max_prefetch_bytes = max_prefetch_bytes
        self._on_failure = on_failure
        self._find_disk = find_disk
        self._slots: dict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(Pool.READ.max_threads // 2))

    async def load(self, region: Any, position: int, size: int, prefetch_end: int) -> None:
        """Load a range into the page cache. The caller retains ownership of the region.

        A read error is reported, so that the client's next fetch gets an error code. The current response is already
        partly sent and cannot carry one. Otherwise the client would see only a disconnect and would retry forever.

        Raises:
            StorageFailure: The file could not be read.
        """

        def run() -> None:
            if prefetch_end:
                advise_will_need(region.fd, position, prefetch_end)
            read = partial(load, region.fd, position, size)
            try:
                read()
            except OSError as error:
                retry_read(error, read, region.fd, region.path, position, size)

        try:
            await self._run(region.path, run)
        except OSError as error:
            failure = StorageFailure(f"cannot read {region.path}: {error}", region.path)
            failure.__cause__ = error
            self._on_failure(failure)
            raise failure from error

    def start_prefetch(self, region: Any, position: int, end: int) -> None:
        """Start a background prefetch. The caller may release the region immediately."""
        self._tasks.spawn("read-ahead", self._prefetch(region.duplicate(), position, end))

    async def _prefetch(self, region: Any, position: int, end: int) -> None:
        try:
            with suppress(StorageFailure):
                await self._run(region.path, partial(advise_will_need, region.fd, position, end))
        finally:
            region.release()

    async def _run(self, path: str, read: Callable[[], None]) -> None:
        disk = self._find_disk(path)
        read = partial(disk.tracker.track, read)
        if disk.queue is not None:
            read = partial(disk.queue.run, read, path, is_read=True)
        async with self._slots[disk.path]:
            await unless_stalled(partial(self._executors.run, Pool.READ, read, disk=disk), disk)
