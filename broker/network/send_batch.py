"""Sends the responses to consecutive small requests of different connections together.

If many connections are ready, handling several requests and then sending their responses takes less CPU time than
alternating between the two (docs/design/adr/0019-pipelined-produce-and-time-slices.md).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

MAX_BATCHED_BYTES: Final = 1024
"""A send is delayed only if neither the requests nor their responses are larger than this."""
MAX_DELAY_NS: Final = 1_000_000
"""A batch ends with the first request that starts this long after its first one, or with the event loop iteration."""
MIN_USEFUL_SIZE: Final = 3
"""Delaying begins with this response of an event loop iteration."""
BACKOFF_RESPONSES: Final = 64
"""After an event loop iteration with fewer than MIN_USEFUL_SIZE responses, this many are not even counted."""


class SendBatch:
    """The sends that are delayed in the current event loop iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._sends: list[Callable[[], None]] = []
        self._deadline_ns = 0
        self._iteration_count = 0
        self._backoff_remaining = BACKOFF_RESPONSES

    def add(self, send: Callable[[], None], started_ns: int) -> None:
        """Call `send` now or before the next iteration handles input, for a request that began at `started_ns`."""
        if self._backoff_remaining:
            self._backoff_remaining -= 1
            send()
            return
        if not self._iteration_count:
            self._loop.call_soon(self._end_iteration)
        self._iteration_count += 1
        if self._iteration_count < MIN_USEFUL_SIZE:
            send()  # the iteration may continue with a long time slice instead of further small requests
            return
        self._sends.append(send)
        if len(self._sends) == 1:
            self._deadline_ns = started_ns + MAX_DELAY_NS
        elif started_ns >= self._deadline_ns:
            self.flush()

    def flush(self) -> bool:
        """Run the delayed sends, and return whether there were any."""
        had_sends = bool(self._sends)
        while self._sends:
            try:
                self._sends.pop(0)()
            except Exception as failure:  # it must affect neither the other sends nor the caller's connection
                self._loop.call_exception_handler({"message": "delayed send failed", "exception": failure})
        return had_sends

    def _end_iteration(self) -> None:
        if self._iteration_count < MIN_USEFUL_SIZE:
            self._backoff_remaining = BACKOFF_RESPONSES
        self._iteration_count = 0
        self.flush()
