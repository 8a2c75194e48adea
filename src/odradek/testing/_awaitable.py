"""Derives the coroutine methods of the `aio` attributes from blocking methods, with the same signatures."""

from __future__ import annotations

import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from odradek.testing._messages import POLL_INTERVAL_S

P = ParamSpec("P")
R = TypeVar("R")

_cancelled: ContextVar[threading.Event] = ContextVar("cancelled")


class AsyncView:
    """The base of a class whose methods are created by `awaitable`."""

    def __init__(self, target: object) -> None:
        self._target = target


def awaitable(method: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[AsyncView, P], Coroutine[Any, Any, R]]:
    """Return a method that runs the target's method of the same name in a thread."""

    async def call(self: AsyncView, /, *args: P.args, **kwargs: P.kwargs) -> R:
        bound: Callable[P, R] = getattr(self._target, method.__name__)
        return await run_in_thread(bound, *args, **kwargs)

    wraps(method)(call)
    return call


async def run_in_thread(function: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
    """Run a blocking call in a thread.

    A cancellation ends the call at its next `sleep_between_polls`. It is raised only after the call has ended, so that
    the caller's cleanup cannot overlap with the call.
    """
    import asyncio  # synchronous users need neither module
    from concurrent.futures import ThreadPoolExecutor

    context = copy_context()
    context.run(_cancelled.set, cancelled := threading.Event())
    # In the default executor, a few waits would block all other calls and the name lookups of the application.
    thread = ThreadPoolExecutor(1, "odradek-testing")
    result = asyncio.wrap_future(thread.submit(context.run, partial(function, *args, **kwargs)))
    thread.shutdown(wait=False)
    try:
        await asyncio.wait([result])
    except asyncio.CancelledError:
        cancelled.set()
        while not result.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([result])
        result.exception()  # otherwise asyncio logs it
        raise
    return result.result()


def sleep_between_polls(duration_s: float = POLL_INTERVAL_S) -> None:
    """Sleep briefly, or raise InterruptedError if the coroutine that awaits this thread has been cancelled."""
    if _cancelled.get(threading.Event()).wait(duration_s):
        raise InterruptedError("the wait was cancelled")
