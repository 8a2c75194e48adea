"""Access to the threads and the monotonic clock of the broker's Environment, for code without a constructor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import Final, TypeVar

from odradek.storage.env.threads import SYSTEM_THREADS, Threads

T = TypeVar("T")

current_threads: Final[ContextVar[Threads]] = ContextVar("current_threads", default=SYSTEM_THREADS)
"""Set when a broker is created, and inherited by all its tasks and callbacks, but not by its worker threads.

Time slices are used by nearly every loop over client input, so their clock is not passed as an argument.
"""


def run_in_daemon_thread(name: str, call: Callable[[], T]) -> asyncio.Future[T]:
    """Run a call that may never return. An executor would make shutdown wait for it."""
    result: Future[T] = Future()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(call())
        except Exception as error:  # raised in the caller
            result.set_exception(error)

    current_threads.get().start(name, run)
    return asyncio.wrap_future(result)


def current_thread_predicate() -> Callable[[], bool]:
    """Return a predicate that is true only in the thread that called this function."""
    get_thread_id = current_threads.get().current_id
    thread_id = get_thread_id()
    return lambda: get_thread_id() == thread_id
