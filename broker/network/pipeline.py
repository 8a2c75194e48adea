"""Keeps a connection's responses in request order.

Produce is pipelined: once a request has appended its batches and only its response is delayed, later Produce requests
are processed. Any other request waits for all earlier responses.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from odradek.broker.network.memory import RequestMemory
from odradek.broker.network.route import RequestContext
from odradek.broker.network.send_queue import release_if_region

MAX_PIPELINED_REQUESTS: Final = 1024
"""librdkafka sends one partition per request, so hundreds of requests arrive during an upload to the object store."""
GUARANTEED_PIPELINED_REQUESTS: Final = 64
"""Each further one counts PIPELINED_REQUEST_BYTES towards its tenant's share of the request memory."""
PIPELINED_REQUEST_BYTES: Final = 3 * 1024
MAX_PIPELINED_BYTES: Final = 16 * 1024 * 1024
"""Limit on the total size of a connection's pending requests and of the responses that wait behind them."""


class Cancellable(Protocol):
    """A suspended coroutine or a delayed operation."""

    def cancel(self) -> object:
        """Stop waiting."""


class PendingRequest:
    """A request whose response cannot be sent yet, because it is not ready or because an earlier one is not."""

    def __init__(self, context: RequestContext) -> None:
        self.context = context
        self.is_handler_running = True  # until `delay` or `finish`
        self.waiter: Cancellable | None = None
        self.is_pipelined = False  # whether later requests of the same API may be processed
        self.outcome: list[Any] | Exception | None = None
        self.size_bytes = 0  # counts towards MAX_PIPELINED_BYTES
        self.on_progress: Callable[[PendingRequest], None] | None = None  # set by the connection

    def delay(self, waiter: Cancellable | None, is_pipelined: bool) -> None:
        """Record that the handler has returned and that `waiter` will supply the response."""
        self.is_handler_running, self.waiter, self.is_pipelined = False, waiter, is_pipelined
        if self.on_progress is not None:
            self.on_progress(self)

    def finish(self, outcome: list[Any] | Exception) -> None:
        """Supply the response buffers, or the reason to close the connection."""
        self.outcome = outcome
        self.delay(None, isinstance(outcome, list))  # it stays pending only if it is behind a pipelined request

    @property
    def survives_disconnect(self) -> bool:
        """Whether the handler is in the middle of a state change that must not be cancelled."""
        return self.is_handler_running and self.context.continues_after_disconnect

    def abandon(self) -> None:
        """Cancel the request or release its response, because the connection has closed."""
        if isinstance(self.outcome, list):
            for buffer in self.outcome:
                release_if_region(buffer)
        elif self.waiter is not None and not self.survives_disconnect:
            self.waiter.cancel()
            self.waiter = None


class Pipeline:
    """The pending requests of one connection, oldest first. Only the last one can have a running handler."""

    def __init__(self, memory: RequestMemory) -> None:
        self._memory = memory
        self.requests: list[PendingRequest] = []
        self.size_bytes = 0

    def admits(self, api_key: int) -> bool:
        """Return whether a request may be processed behind the pending ones, of which there must be at least one."""
        count, first = len(self.requests), self.requests[0].context
        return (
            self.requests[-1].is_pipelined
            and api_key == first.api_key
            and count < MAX_PIPELINED_REQUESTS
            and self.size_bytes < MAX_PIPELINED_BYTES
            and (count < GUARANTEED_PIPELINED_REQUESTS or self._memory.can_extend_pipeline(first.tenant))
        )

    def add(self, request: PendingRequest, size_bytes: int) -> None:
        """Append a request."""
        self.requests.append(request)
        request.size_bytes = size_bytes
        self.size_bytes += size_bytes
        if len(self.requests) > GUARANTEED_PIPELINED_REQUESTS:
            self._memory.add_pipelined(PIPELINED_REQUEST_BYTES, request.context.tenant)

    def pop(self) -> PendingRequest:
        """Remove and return the oldest request."""
        request = self.requests.pop(0)
        self.size_bytes -= request.size_bytes
        if len(self.requests) >= GUARANTEED_PIPELINED_REQUESTS:
            self._memory.add_pipelined(-PIPELINED_REQUEST_BYTES, request.context.tenant)
        return request
