"""Combines concurrent calls to another broker into few requests."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Generic, TypeVar

from odradek.broker.client.peers import PeerUnavailable
from odradek.broker.runtime.tasks import TaskOwner

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")
R = TypeVar("R")

MAX_BATCH_CALLS = 500
MAX_QUEUED_CALLS = 100_000


class PeerBatcher(Generic[K, T, R]):
    """Combines the calls for a broker, in order, into requests that contain each key at most once.

    Args:
        tasks: Runs one task for each broker that has queued calls.
        send: Sends items to the broker with a node id, and returns their results by key. If it raises PeerUnavailable,
            all queued calls for that broker return None.
    """

    def __init__(self, tasks: TaskOwner, send: Callable[[int, dict[K, T]], Awaitable[Mapping[K, R]]]) -> None:
        self._tasks = tasks
        self._send = send
        self._queues: dict[int, deque[tuple[K, T, asyncio.Future[R | None]]]] = {}  # each has a running `_drain`

    async def call(self, node_id: int, key: K, item: T) -> R | None:
        """Return the item's result, or None if the broker did not respond with one."""
        queue = self._queues.get(node_id)
        if queue is None:
            queue = self._queues[node_id] = deque()
            self._tasks.spawn("peer-requests", self._drain(node_id))
        if len(queue) >= MAX_QUEUED_CALLS:
            return None
        future: asyncio.Future[R | None] = asyncio.get_running_loop().create_future()
        queue.append((key, item, future))
        return await future

    async def _drain(self, node_id: int) -> None:
        queue = self._queues[node_id]
        try:
            while queue:
                items: dict[K, T] = {}
                for key, item, _ in queue:
                    if key in items or len(items) == MAX_BATCH_CALLS:
                        break
                    items[key] = item
                results = await self._send(node_id, items)
                for key in items:
                    _complete(queue.popleft()[2], results.get(key))
        except PeerUnavailable:
            pass  # The queued calls fail too, instead of each batch waiting for its own timeout.
        finally:
            for _, _, future in self._queues.pop(node_id):
                _complete(future, None)


def _complete(future: asyncio.Future[R | None], result: R | None) -> None:
    if not future.done():
        future.set_result(result)
