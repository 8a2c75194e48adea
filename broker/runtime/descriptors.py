"""Turns a shortage of file descriptors into back-pressure.

An executor thread waits until it can open its file, so multi-step operations there are never interrupted. The event
loop cannot wait. Its operation fails with a transient StorageFailure, and the client or the background job retries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.threads import current_thread_predicate, current_threads
from odradek.storage.errors import StorageFailure
from odradek.storage.segment.open_files import OpenSegmentCache

T = TypeVar("T")

RETRY_BACKOFF_S = 0.05


class DescriptorShortageHandler:
    """Responds to EMFILE and ENFILE. Must be created on the running event loop.

    Args:
        open_files: The cache from which descriptors are reclaimed.
        limit: Counts the failures.
    """

    def __init__(self, open_files: OpenSegmentCache, limit: ResourceLimit) -> None:
        self._open_files = open_files
        self._limit = limit
        self._loop = asyncio.get_running_loop()
        self._sleep = current_threads.get().sleep
        self._is_loop_thread = current_thread_predicate()
        self.may_evict = False  # False during startup, when the loading threads own the segments

    def __call__(self) -> bool:
        """Reclaim descriptors and return whether the caller should retry. May be called from any thread."""
        if self._loop.is_closed():
            return False
        self._loop.call_soon_threadsafe(self._reclaim)  # not inline, because the caller may be using a segment's files
        if self._is_loop_thread():
            return False
        self._sleep(RETRY_BACKOFF_S)
        return True

    def _reclaim(self) -> None:
        self._limit.record_hit()
        if self.may_evict:
            self._open_files.shrink()


async def retry_transient(operation: Callable[[], T]) -> T:
    """Call a storage operation on the event loop until it no longer fails transiently.

    Args:
        operation: An operation that has no client to retry it.

    Returns:
        The operation's result.

    Raises:
        StorageFailure: The operation failed permanently.
    """
    while True:
        try:
            return operation()
        except StorageFailure as failure:
            if not failure.is_transient:
                raise
        await asyncio.sleep(RETRY_BACKOFF_S)


async def retry_transient_io(operation: Callable[[], Awaitable[T]]) -> T:
    """Like `retry_transient`, for an idempotent operation in an executor that may find the disk full.

    Args:
        operation: Starts one attempt.

    Returns:
        The operation's result.
    """
    while True:
        try:
            return await operation()
        except StorageFailure as failure:
            if not failure.is_transient:
                raise
        await asyncio.sleep(RETRY_BACKOFF_S)
