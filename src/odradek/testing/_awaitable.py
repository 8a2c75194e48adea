"""Derives the coroutine methods of the `aio` attributes from blocking methods, with the same signatures."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


class AsyncView:
    """The base of a class whose methods are created by `awaitable`."""

    def __init__(self, target: object) -> None:
        self._target = target


def awaitable(method: Callable[Concatenate[Any, P], R]) -> Callable[Concatenate[AsyncView, P], Coroutine[Any, Any, R]]:
    """Return a method that runs the target's method of the same name in a thread."""

    async def call(self: AsyncView, /, *args: P.args, **kwargs: P.kwargs) -> R:
        return await run_in_thread(getattr(self._target, method.__name__), *args, **kwargs)

    wraps(method)(call)
    return call


async def run_in_thread(function: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
    """Run a blocking call in a thread. A cancellation does not interrupt the call."""
    import asyncio  # synchronous users do not need it

    return await asyncio.to_thread(function, *args, **kwargs)
