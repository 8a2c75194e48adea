"""Results of functions that usually need not wait.

Such a function is an ordinary `def`. It returns its result, or an awaitable of the result if it has to wait after all.
Callers continue with `then` and `catch`, so that one implementation serves both cases. The awaitable finally reaches
the dispatcher, which is the only place where a request waits. A caller must return or await every such result.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, TypeAlias, TypeVar, overload

from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.tasks import start_inline

T = TypeVar("T")
U = TypeVar("U")
E = TypeVar("E", bound=Exception)

MaybeAwaitable: TypeAlias = T | Awaitable[T]


@overload
def then(result: Awaitable[T], on_result: Callable[[T], MaybeAwaitable[U]]) -> MaybeAwaitable[U]: ...
@overload
def then(result: MaybeAwaitable[T], on_result: Callable[[T], MaybeAwaitable[U]]) -> MaybeAwaitable[U]: ...
def then(result: Any, on_result: Callable[[Any], Any]) -> Any:
    """Return `on_result(result)`. If the result is not available yet, return an awaitable of that value."""
    if hasattr(result, "__await__"):
        return _await_then(result, on_result)
    return on_result(result)


def catch(
    error_type: type[E], call: Callable[[], MaybeAwaitable[T]], on_error: Callable[[E], MaybeAwaitable[T]]
) -> MaybeAwaitable[T]:
    """Return `call()`, or `on_error(error)` if it raises `error_type`, whether immediately or after waiting."""
    try:
        result = call()
    except error_type as error:
        return on_error(error)
    return _await_catch(error_type, result, on_error) if hasattr(result, "__await__") else result


async def resolve(result: MaybeAwaitable[T]) -> T:
    """Return the result, after waiting for it if necessary. This is for callers that are coroutines."""
    value: Any = result
    resolved: T = await value if hasattr(value, "__await__") else value
    return resolved


@overload
async def gather_inline(calls: Iterable[Awaitable[T]], max_suspended: int = ...) -> list[T]: ...
@overload
async def gather_inline(calls: Iterable[MaybeAwaitable[T]], max_suspended: int = ...) -> list[T]: ...
async def gather_inline(calls: Iterable[Any], max_suspended: int = 1_024) -> list[Any]:
    """Like `asyncio.gather`, but create a task only for a call that suspends, and cancel the others if one fails.

    Args:
        calls: Makes each call on demand, in time slices.
        max_suspended: Once this many calls have suspended, the next one starts only after the oldest has ended.

    Returns:
        The results in order.
    """
    results: list[Any] = []
    suspended: deque[tuple[int, asyncio.Future[Any]]] = deque()
    try:
        async for call in sliced(calls):
            is_done, result = start_inline(resolve(call)) if hasattr(call, "__await__") else (True, call)
            if not is_done:
                suspended.append((len(results), asyncio.ensure_future(result)))
            results.append(result)
            while suspended and (len(suspended) == max_suspended or suspended[0][1].done()):
                index, future = suspended.popleft()
                results[index] = await future
        for index, future in suspended:
            results[index] = await future
    finally:
        for _, future in suspended:
            future.cancel()
    return results


async def _await_then(result: Any, on_result: Callable[[Any], Any]) -> Any:
    return await resolve(on_result(await result))


async def _await_catch(error_type: type[E], result: Any, on_error: Callable[[E], Any]) -> Any:
    try:
        return await result
    except error_type as error:
        result = on_error(error)
    return await resolve(result)
