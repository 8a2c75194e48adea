"""Time slicing for background jobs, and for work that the size of a request does not bound.

Write `async for item in sliced(items)`, or call `await time_slice.maybe_yield()` in any other kind of loop.
See docs/design/adr/0021-bounded-requests.md.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import repeat, starmap
from typing import Generic, TypeVar

from odradek.broker.runtime.threads import current_threads

T = TypeVar("T")

SLICE_NS = 1_000_000
"""How long a loop may block the event loop before it yields."""


class TimeSlice:
    """The time for which a loop may run before other tasks get a turn. The first slice begins immediately.

    Args:
        monotonic_ns: The clock of a component that has its own. The default is that of the environment.
    """

    __slots__ = ("_end_ns", "_monotonic_ns")

    def __init__(self, monotonic_ns: Callable[[], int] | None = None) -> None:
        self._monotonic_ns: Callable[[], int] = monotonic_ns or current_threads.get().monotonic_ns
        self._end_ns = self._monotonic_ns() + SLICE_NS

    async def maybe_yield(self) -> bool:
        """If the time slice has ended, yield to the event loop, begin the next slice and return True."""
        if has_ended := self._has_ended():
            await asyncio.sleep(0)
            self._end_ns = self._monotonic_ns() + SLICE_NS
        return has_ended

    def _has_ended(self) -> bool:
        return self._monotonic_ns() >= self._end_ns


def iter_snapshot(items: Iterable[T]) -> Iterator[T]:
    """Iterate over a copy of a collection that other tasks modify.

    Unlike a list, the copy releases each item in turn. Items that were removed meanwhile, such as the partitions of a
    deleted topic, are therefore not all freed in one long step at the end.

    Args:
        items: Copied immediately.
    """
    remaining = deque(items)
    return starmap(remaining.popleft, repeat((), len(remaining)))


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
        time_slice: Shared by consecutive loops, whose durations then add up.

    Returns:
        The items in order. No other task runs between reading an item from `items` and returning it.
    """
    return _SlicedIterator(iter(items), time_slice or TimeSlice())
