"""Combines concurrent calls to another broker into few requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Mapping
from typing import Generic, NamedTuple, TypeVar

from odradek.broker.client.peers import PeerUnavailable
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.broker.runtime.tasks import TaskOwner

K = TypeVar("K", bound=Hashable)
T = TypeVar("T")
R = TypeVar("R")

MAX_BATCH_CALLS = 500
MAX_BATCH_SIZE = 10_000
"""A request that is too large for the other broker would fail all calls, including those of other clients."""
MAX_QUEUED_CALLS = 100_000


class _Call(NamedTuple, Generic[K, T, R]):
    key: K
    item: T
    size: int
    result: asyncio.Future[R | None]


class _Queue(Generic[K, T, R]):
    """The calls for one broker."""

    def __init__(self) -> None:
        self.calls: RoundRobinQueue[_Call[K, T, R]] = RoundRobinQueue()
        self._next: _Call[K, T, R] | None = None  # its key was already in the previous batch

    def take_batch(self) -> list[_Call[K, T, R]]:
        batch: dict[K, _Call[K, T, R]] = {}
        size = 0
        while (self._next or self.calls.size) and len(batch) < MAX_BATCH_CALLS and size < MAX_BATCH_SIZE:
            call = self._next = self._next or self.calls.pop()
            if call.key in batch:
                break
            batch[call.key], self._next = call, None
            size += call.size
        return list(batch.values())


class PeerBatcher(Generic[K, T, R]):
    """Combines the calls for a broker into requests that contain each key at most once.

    Each call has a source, such as a transaction or a group. The sources take turns, and each one's calls keep their
    order.

    Args:
        tasks: Runs one task for each broker that has queued calls.
        send: Sends items to the broker with a node id, and returns their results by key. If it raises PeerUnavailable,
            all queued calls for that broker return None.
    """

    def __init__(self, tasks: TaskOwner, send: Callable[[int, dict[K, T]], Awaitable[Mapping[K, R]]]) -> None:
        self._tasks = tasks
        self._send = send
        self._queues: dict[int, _Queue[K, T, R]] = {}  # each has a running `_drain`

    async def call(self, node_id: int, key: K, item: T, *, source: str, size: int = 1) -> R | None:
        """Return the item's result, or None if the broker did not respond with one. `size` is in partitions."""
        queue = self._queues.get(node_id)
        if queue is None:
            queue = self._queues[node_id] = _Queue()
            self._tasks.spawn("peer-requests", self._drain(node_id))
        if queue.calls.size >= MAX_QUEUED_CALLS:
            return None
        future: asyncio.Future[R | None] = asyncio.get_running_loop().create_future()
        queue.calls.add(_Call(key, item, size, future), source)
        return await future

    async def _drain(self, node_id: int) -> None:
        queue = self._queues[node_id]
        batch: list[_Call[K, T, R]] = []
        try:
            while batch := queue.take_batch():
                results = await self._send(node_id, {call.key: call.item for call in batch})
                for call in batch:
                    _complete(call.result, results.get(call.key))
        except PeerUnavailable:
            pass  # The queued calls fail too, instead of each batch waiting for its own timeout.
        finally:
            del self._queues[node_id]
            while queued := queue.take_batch():
                batch += queued
            for call in batch:
                _complete(call.result, None)


def _complete(future: asyncio.Future[R | None], result: R | None) -> None:
    if not future.done():
        future.set_result(result)
