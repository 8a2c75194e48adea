"""Retries of background writes, which no client would repeat."""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec

from odradek.broker.coordinator.runtime.interfaces import CoordinatorResult
from odradek.broker.coordinator.runtime.timers import TimerQueue
from odradek.protocol.errors import ErrorCode

P = ParamSpec("P")

MIN_BACKOFF_MS = 500
MAX_BACKOFF_MS = 16_000


def submit_with_retries(
    submit: Callable[[Callable[P, CoordinatorResult[None]]], None],
    timers: TimerQueue,
    operation: Callable[P, CoordinatorResult[None]],
    backoff_ms: int = MIN_BACKOFF_MS,
) -> None:
    """Submit an operation, and submit it again with exponential backoff whenever its write fails.

    Args:
        submit: Schedules an operation. The retries end if it drops the operation because the shard has been unloaded.
        operation: Runs again for each attempt. It must return no records once they are no longer needed.
        backoff_ms: The delay after the first failure.
    """

    def attempt(*args: P.args, **kwargs: P.kwargs) -> CoordinatorResult[None]:
        result = operation(*args, **kwargs)
        callback = result.on_written

        def on_written(code: ErrorCode) -> None:
            if callback is not None:
                callback(code)
            if code is not ErrorCode.NONE:
                next_backoff_ms = min(2 * backoff_ms, MAX_BACKOFF_MS)
                timers.create_timer(submit_with_retries, submit, timers, operation, next_backoff_ms).start(backoff_ms)

        result.on_written = on_written
        return result

    submit(attempt)
