"""The purgatory for delayed operations, which are woken by appends, deletions and log start offset changes.

Waking an operation does not check it immediately. The operation records the watch key, which is the
partition that changed, and is checked in a later event loop iteration. Several appends in one iteration therefore cause
a single completion check.

A purgatory uses one callback for all woken operations and one timer for all deadlines, and spreads large bursts over
several iterations.
"""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any, Final, Protocol

from odradek._compiled import mypyc_attr
from odradek.broker.runtime.errors import exc_info_if_unexpected

logger = logging.getLogger(__name__)

HEAP_PURGE_THRESHOLD: Final = 1024
"""The deadline heap is rebuilt without stale entries once its size exceeds twice the live entries plus this number."""

MAX_OPERATIONS_PER_ITERATION: Final = 64
"""Operations processed per event loop iteration, at about 20 µs each including the response."""


class PartitionWatcher(Protocol):
    """An observer that is notified when a partition changes."""

    def wake(self, key: Hashable) -> None:
        """Record that `key` has changed."""


@mypyc_attr(allow_interpreted_subclasses=True)
class DelayedOperation:
    """A waiting request that completes through callbacks. Subclasses implement `try_complete` and `expire`."""

    __slots__ = ("_on_error", "_on_response", "_purgatory", "changed", "deadline_tick")

    def __init__(self, purgatory: Purgatory) -> None:
        self._purgatory = purgatory
        self.changed: set[Any] = set()  # keys that changed since the last completion check
        self.deadline_tick = -1  # in milliseconds of event loop time, or -1 while not in the purgatory

    def wake(self, key: Hashable) -> None:
        """Record that `key` has changed and schedule a call to `try_complete`, once the operation is tracked."""
        changed = self.changed
        if not changed and self.deadline_tick >= 0:
            self._purgatory.schedule_check(self)
        changed.add(key)

    def try_complete(self, changed: set[Any]) -> None:
        """Complete the operation if its condition is now satisfied.

        Args:
            changed: The keys passed to `wake` since the previous call.
        """
        raise NotImplementedError

    def expire(self) -> None:
        """Complete the operation because its timeout has elapsed."""
        raise NotImplementedError

    def set_callbacks(self, on_response: Callable[[Any], None], on_error: Callable[[Exception], None]) -> None:
        """Register the completion callbacks. Exactly one of them is called, unless `cancel` is called first.

        No callback runs before this method returns.
        """
        self._on_response = on_response
        self._on_error = on_error

    def complete(self, response: Any) -> None:
        """Leave the purgatory and deliver the response."""
        self._purgatory.remove(self)
        self._on_response(response)

    def fail(self, error: Exception) -> None:
        """Cancel the operation and report an unexpected error, which closes the connection."""
        self.cancel()
        self._on_error(error)

    def cancel(self) -> None:
        """Abandon the operation without invoking a callback. Subclasses also stop watching their partitions."""
        self._purgatory.remove(self)


class Purgatory:
    """Holds delayed operations of one type until they complete or expire."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._woken: deque[DelayedOperation] = deque()
        self._is_check_scheduled = False
        self._buckets: dict[int, dict[DelayedOperation, None]] = {}  # operations by deadline tick
        self._tick_heap: list[int] = []  # heap of bucket keys; may contain stale entries
        self._timer: asyncio.TimerHandle | None = None
        self._timer_tick = 0
        self._expiring: deque[DelayedOperation] = deque()  # timed out, but not yet notified

    def add(self, operation: DelayedOperation, wait_ms: int) -> None:
        """Track an operation until it is removed.

        Args:
            wait_ms: Timeout, rounded up so that the operation never expires early.
        """
        tick = operation.deadline_tick = math.ceil(self._loop.time() * 1000 + wait_ms)
        if operation.changed:
            self.schedule_check(operation)
        bucket = self._buckets.get(tick)
        if bucket is not None:
            bucket[operation] = None
            return
        self._buckets[tick] = {operation: None}
        heapq.heappush(self._tick_heap, tick)
        if len(self._tick_heap) > HEAP_PURGE_THRESHOLD + 2 * len(self._buckets):
            self._tick_heap[:] = self._buckets
            heapq.heapify(self._tick_heap)
        if self._timer is None:
            self._arm_timer(tick)
        elif tick < self._timer_tick:
            self._timer.cancel()
            self._arm_timer(tick)

    def remove(self, operation: DelayedOperation) -> None:
        """Stop tracking an operation. The timer stays armed, since other operations usually still need it.

        Args:
            operation: The operation to remove. Removing it twice has no effect.
        """
        bucket = self._buckets.get(operation.deadline_tick)
        if bucket is not None:
            bucket.pop(operation, None)
            if not bucket:
                del self._buckets[operation.deadline_tick]
        operation.deadline_tick = -1

    def schedule_check(self, operation: DelayedOperation) -> None:
        """Queue an asynchronous completion check. Checks run in FIFO order."""
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_soon(self._check_woken)
        self._woken.append(operation)

    def expire_all(self) -> None:
        """Expire every operation immediately."""
        for bucket in tuple(self._buckets.values()):
            for operation in tuple(bucket):
                self._check_or_expire(operation, None)

    def _check_woken(self) -> None:
        """Check one batch of woken operations and defer the rest to the next event loop iteration."""
        try:
            for _ in range(min(len(self._woken), MAX_OPERATIONS_PER_ITERATION)):
                operation = self._woken.popleft()
                changed, operation.changed = operation.changed, set()
                self._check_or_expire(operation, changed)
                if operation.changed or len(changed) > MAX_OPERATIONS_PER_ITERATION:
                    break  # the check was expensive, because it is unfinished or covered many partitions
        finally:
            self._is_check_scheduled = bool(self._woken)
            if self._woken:
                self._loop.call_soon(self._check_woken)

    def _check_or_expire(self, operation: DelayedOperation, changed: set[Any] | None) -> None:
        """Check an operation that is still tracked, or expire it if `changed` is None. An error fails it."""
        if operation.deadline_tick < 0:
            return
        try:
            if changed is not None:
                operation.try_complete(changed)
            else:
                operation.expire()
        except Exception as failure:
            logger.error("delayed operation failed reason=%s", failure, exc_info=exc_info_if_unexpected(failure))
            if operation.deadline_tick >= 0:  # otherwise the error came from its response callback
                operation.fail(failure)

    def _arm_timer(self, tick: int) -> None:
        self._timer_tick = tick
        self._timer = self._loop.call_at(tick / 1000, self._on_timer)

    def _on_timer(self) -> None:
        now_tick = math.floor(self._loop.time() * 1000)
        ticks = self._tick_heap
        is_expiry_scheduled = bool(self._expiring)
        while ticks and (ticks[0] <= now_tick or ticks[0] not in self._buckets):
            self._expiring.extend(self._buckets.get(heapq.heappop(ticks), ()))
        if not is_expiry_scheduled:
            self._expire_batch()
        self._timer = None  # cleared only now, so that operations added during expiry do not arm a second timer
        if ticks:
            self._arm_timer(ticks[0])

    def _expire_batch(self) -> None:
        """Expire one batch of operations and defer the rest to the next event loop iteration."""
        expiring = self._expiring
        for _ in range(min(MAX_OPERATIONS_PER_ITERATION, len(expiring))):
            self._check_or_expire(expiring.popleft(), None)
        if expiring:
            self._loop.call_soon(self._expire_batch)
