"""Round-robin scheduling of connections and handlers (docs/design/adr/0019-pipelined-produce-and-time-slices.md).

Work starts immediately. It waits for a turn once it has used its time slice, or once all connections together have used
MAX_BUSY_NS in one event loop iteration. With `call_soon`, all waiting work would run before the next poll of the
sockets, and a small request would wait for all of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary

from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.broker.runtime.threads import current_threads

MAX_BUSY_NS: Final = 10_000_000
"""This also bounds the wait of a background task, which gets one time slice per event loop iteration."""
MAX_EXEMPT_REQUESTS: Final = 64
MAX_EXEMPT_BYTES: Final = 256
"""Some very small requests still start in a congested iteration, because queueing would add much to their cost."""
_MAX_CARRIED_NS: Final = MAX_BUSY_NS // 4
"""Less busy time than this carries over to the next event loop iteration, because resetting it costs a callback."""


class RunQueue:
    """Runs the callbacks of the tenants in turn, for a limited time per event loop iteration.

    The limit is one time slice or, if longer, the time that the loop has just spent on other work, up to
    MAX_BUSY_NS. Many small requests therefore cannot take more than about half of the time from the queue.
    """

    def __init__(self, clock_ns: Callable[[], int] | None = None) -> None:
        self._clock_ns = clock_ns or current_threads.get().monotonic_ns
        self._tenants: dict[str, RoundRobinQueue[Callable[[], None]]] = {}  # in the order of their turns
        self._size = 0
        self._is_scheduled = False
        self._deadline_ns = 0
        self._busy_ns = 0
        self._exempt_count = 0
        self.is_congested = False  # whether new work must wait for a turn

    def record_busy_time(self, duration_ns: int) -> None:
        """Count a connection's work towards MAX_BUSY_NS."""
        self._busy_ns += duration_ns
        self.is_congested = self._busy_ns >= MAX_BUSY_NS
        if self._busy_ns > _MAX_CARRIED_NS and not self._is_scheduled:
            self._schedule()

    def try_exempt(self, size: int) -> bool:
        """Return whether a request of `size` bytes may start despite congestion."""
        if size > MAX_EXEMPT_BYTES:
            return False
        self._exempt_count += 1
        return self._exempt_count <= MAX_EXEMPT_REQUESTS

    def add(self, callback: Callable[[], None], tenant: str, kind: str = "") -> None:
        """Run `callback`, which should take about one time slice, at a later turn of its tenant.

        Args:
            kind: The kinds of work share their tenant's turns, so that a burst of one does not delay the others.
        """
        if tenant not in self._tenants:
            self._tenants[tenant] = RoundRobinQueue()
        self._tenants[tenant].add(callback, kind)
        self._size += 1
        if not self._is_scheduled:
            self._schedule()

    def end_run(self) -> None:
        """Make the current turn the last of this iteration, because it only wakes a task that will do the work."""
        self._deadline_ns = 0

    def _schedule(self) -> None:
        self._is_scheduled = True
        asyncio.get_running_loop().call_soon(self._run, self._clock_ns())

    def _run(self, scheduled_at_ns: int) -> None:
        now_ns = self._clock_ns()
        self._deadline_ns = now_ns + max(TIME_SLICE_NS, min(now_ns - scheduled_at_ns, MAX_BUSY_NS))
        self._exempt_count = 0
        try:
            for _ in range(self._size):
                self._busy_ns, self.is_congested = 0, False
                self._pop()()
                if self._clock_ns() >= self._deadline_ns:
                    break
        finally:
            self._busy_ns, self.is_congested, self._is_scheduled = 0, False, False
            if self._size:
                self._schedule()

    def _pop(self) -> Callable[[], None]:
        tenant = next(iter(self._tenants))
        callbacks = self._tenants.pop(tenant)
        if callbacks.size > 1:
            self._tenants[tenant] = callbacks
        self._size -= 1
        return callbacks.pop()


_queues: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, RunQueue]] = WeakKeyDictionary()


def get_run_queue() -> RunQueue:
    """Return the run queue of the running event loop."""
    loop = asyncio.get_running_loop()
    return _queues.get(loop) or _queues.setdefault(loop, RunQueue())
