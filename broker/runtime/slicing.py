"""Time slicing for background jobs, and for work that the size of a request does not bound.

Write `async for item in sliced(items)`, or call `await time_slice.maybe_yield()` in any other kind of loop.
See docs/design/adr/0021-bounded-requests.md.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from functools import partial
from itertools import repeat, starmap
from typing import Any, Final, Generic, TypeVar

from odradek.broker.runtime.tasks import start_inline
from odradek.broker.runtime.threads import current_threads

T = TypeVar("T")

SLICE_NS = 1_000_000
"""How long a loop may block the event loop before it yields."""
SCAN_SLICE_NS = SLICE_NS
MIN_STEPS: Final = 8
MAX_SUSPENDED_CALLS = 1_024
SORT_RUN_LENGTH = 256


class TimeSlice:
    """The time for which a loop may run before other tasks get a turn. The first slice begins immediately."""

    __slots__ = ("_end_ns", "_monotonic_ns", "_untimed_steps")

    def __init__(self) -> None:
        self._monotonic_ns: Callable[[], int] = current_threads.get().monotonic_ns
        self._untimed_steps = MIN_STEPS
        self._end_ns = self._monotonic_ns() + SLICE_NS

    def step(self) -> bool:
        """Count one step, and return whether it ends the time slice. The next one begins automatically."""
        if self._untimed_steps:
            self._untimed_steps -= 1
        elif not self._end_ns:
            self._begin()
        elif self._monotonic_ns() >= self._end_ns:
            self._end_ns = 0
            return True
        return False

    async def maybe_yield(self) -> None:
        """If the time slice has ended, yield to the event loop and then begin the next one."""
        if self._has_ended():
            await asyncio.sleep(0)
            self._begin()

    def _has_ended(self) -> bool:
        return self._monotonic_ns() >= self._end_ns

    def _begin(self) -> None:
        self._end_ns = self._monotonic_ns() + SLICE_NS


def iter_snapshot(items: Iterable[T]) -> Iterator[T]:
    """Iterate over a copy of a collection that other tasks modify.

    Unlike a list, the copy releases each item in turn. Items that were removed meanwhile, such as the partitions of a
    deleted topic, are therefore not all freed in one long step at the end.

    Args:
        items: Copied immediately.
    """
    remaining = deque(items)
    return starmap(remaining.popleft, repeat((), len(remaining)))


async def collect(items: Iterable[T]) -> list[T]:
    """Build a list, yielding to the event loop after each time slice.

    Args:
        items: Usually a generator. It must not iterate over a collection that other tasks modify.

    Returns:
        The items in order.
    """
    time_slice = TimeSlice()
    collected = []
    for item in items:
        collected.append(item)
        if time_slice.step():
            await asyncio.sleep(0)
    return collected


async def sort_sliced(names: list[str]) -> Iterator[str]:
    """Sort short runs of `names` in time slices. The result merges them, so pass it to `sliced` or `collect`."""
    runs = [names[start : start + SORT_RUN_LENGTH] for start in range(0, len(names), SORT_RUN_LENGTH)]
    async for run in sliced(runs):
        run.sort()
    return iter(heapq.merge(*runs))


async def gather_sliced(calls: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Start coroutines in order, in time slices, without waiting for those that suspend. Then wait for all.

    Args:
        calls: Creates each coroutine on demand. At most MAX_SUSPENDED_CALLS of them are suspended at a time.

    Returns:
        The results in order.
    """
    results: list[Any] = []
    suspended: deque[tuple[int, asyncio.Future[T]]] = deque()
    try:
        async for call in sliced(calls):
            is_done, result = start_inline(call)
            if not is_done:
                suspended.append((len(results), asyncio.ensure_future(result)))
                suspended[-1][1].add_done_callback(partial(_close_if_cancelled, call))
            results.append(result)
            if len(suspended) == MAX_SUSPENDED_CALLS:
                index, future = suspended.popleft()
                results[index] = await future
        for index, future in suspended:
            results[index] = await future
    finally:
        for _, future in suspended:
            future.cancel()
    return results


def _close_if_cancelled(call: Coroutine[Any, Any, Any], task: asyncio.Future[Any]) -> None:
    """Unwind a coroutine whose task was cancelled before its first step, and which has therefore not noticed."""
    if task.cancelled():
        call.close()


class _SlicedIterator(Generic[T]):
    """Not an async generator, because mypyc cannot compile those and the event loop tracks each in a weak set."""

    __slots__ = ("_has_started", "_items", "_time_slice")

    def __init__(self, items: Iterator[T], time_slice: TimeSlice) -> None:
        self._items = items
        self._time_slice = time_slice
        self._has_started = False

    def __aiter__(self) -> _SlicedIterator[T]:
        return self

    async def __anext__(self) -> T:
        if self._has_started and self._time_slice._has_ended():  # noqa: SLF001 (avoids a second coroutine per item)
            await self._time_slice.maybe_yield()
        self._has_started = True
        for item in self._items:
            return item
        raise StopAsyncIteration


def sliced(items: Iterable[T], time_slice: TimeSlice | None = None) -> AsyncIterator[T]:
    """Iterate with `async for`, yielding to the event loop after each time slice.

    Args:
        items: It must not be a collection that other tasks modify.
        time_slice: Shared by nested loops, whose steps then add up.

    Returns:
        The items in order. No other task runs between reading an item from `items` and returning it.
    """
    return _SlicedIterator(iter(items), time_slice or TimeSlice())
