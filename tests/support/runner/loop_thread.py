"""An event loop in its own thread, for asynchronous servers and clients in synchronous tests."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable
from typing import Any


class LoopThread:
    """Runs an event loop until `close`, which cancels its remaining tasks."""

    def __init__(self, timeout_s: float = 120) -> None:
        self._timeout_s = timeout_s
        self._loop = asyncio.new_event_loop()
        self._closed = asyncio.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._closed.wait())

    def call(self, function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        """Call a function or a coroutine function on the loop, and return its result or raise TimeoutError."""

        async def call() -> Any:
            async with asyncio.timeout(self._timeout_s):
                result = function(*arguments, **options)
                return await result if inspect.iscoroutine(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._closed.set)
        self._thread.join(self._timeout_s)
