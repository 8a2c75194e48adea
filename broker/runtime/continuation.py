"""Lets a task continue a coroutine that has already started. Not compiled, because it subclasses `Coroutine`."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class Continuation(Coroutine[Any, Any, Any]):
    """The remaining steps of a suspended coroutine.

    An `async def` wrapper would not run at all if its task were cancelled before the first step. The coroutine would
    then never see the cancellation, and could not clean up.

    Args:
        awaited: The future for which the coroutine is waiting, or None if it has only yielded.
    """

    __slots__ = ("_awaited", "_coroutine", "_is_new")

    def __init__(self, coroutine: Coroutine[Any, Any, Any], awaited: Any) -> None:
        self._coroutine = coroutine
        self._awaited = awaited
        self._is_new = True

    def send(self, value: Any = None) -> Any:
        """Pass the awaited future to the task in the first step, and run the coroutine in later steps."""
        if not self._is_new:
            return self._coroutine.send(value)
        awaited, self._awaited, self._is_new = self._awaited, None, False
        return awaited

    def throw(self, failure: Any, *details: Any) -> Any:
        """Raise an exception in the coroutine. As in `Task.cancel`, a cancellation goes to the awaited future first."""
        if self._is_new:
            awaited = self.send()
            if isinstance(failure, asyncio.CancelledError) and awaited is not None and awaited.cancel():
                return awaited
        try:
            return self._coroutine.throw(failure, *details)
        finally:
            del failure  # its traceback refers to this frame

    def close(self) -> None:
        """Close the coroutine."""
        self._coroutine.close()

    def __await__(self) -> Any:
        return self

    __iter__ = __await__
    __next__ = send
