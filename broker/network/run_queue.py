"""Round-robin scheduling of the connections that have more than one time slice of work.

With `call_soon`, each of them would run in every event loop iteration, and a small request would wait for all of them.
The run queue lets the loop poll its sockets after about one time slice, however many connections are busy. Tenants
take turns, so the number of connections does not determine a tenant's part of the time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary

from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.runtime.resource_limit import UNKNOWN_TENANT
from odradek.broker.runtime.round_robin import RoundRobinQueue
from odradek.broker.runtime.threads import current_threads

MAX_OVERRUN_NS: Final = 10_000_000
"""Time per event loop iteration for requests that overrun their time slice. Further expensive ones are queued."""
CONGESTION_CHECK_INTERVAL_NS: Final = 5_000_000
"""An event loop iteration that spans two checks is congested, and its further requests are queued."""
UNCHECKED_REQUESTS: Final = 16
"""This many requests pass after a check that found no congestion, because a check costs an event loop iteration."""
MAX_LATE_REQUESTS: Final = 3
"""This many still start immediately, because the cause may be a single slow request."""


class RunQueue:
    """Runs the callbacks of the tenants in turn, for a limited time per event loop iteration.

    The limit is one time slice or, if longer, the time that the loop has just spent on other work, up to
    MAX_OVERRUN_NS. Many small requests therefore cannot take more than about half of the time from the queue.
    """

    def __init__(self, clock_ns: Callable[[], int] | None = None) -> None:
        self._clock_ns = clock_ns or current_threads.get().monotonic_ns
        self._callbacks: RoundRobinQueue[Callable[[], None]] = RoundRobinQueue()
        self._new_input: dict[str, RoundRobinQueue[Callable[[], None]]] = {}  # by tenant, and then by API
        self._is_running = False
        self._next_check_ns = 0
        self._unchecked_count = UNCHECKED_REQUESTS
        self._is_iteration_checked = False
        self._late_count = 0
        self._is_scheduled = False
        self._scheduled_at_ns = 0
        self._overrun_ns = 0
        self._counted_until_ns = 0

    def __len__(self) -> int:
        return self._callbacks.size

    @property
    def is_overrun(self) -> bool:
        """Whether requests that may be expensive must wait for a turn instead of starting in this iteration."""
        return self._overrun_ns >= MAX_OVERRUN_NS

    def record_overrun(self, time_slice_end_ns: int, now_ns: int) -> None:
        """Count a time slice towards MAX_OVERRUN_NS if it is late. Another call for it adds only the time since."""
        if now_ns > time_slice_end_ns:
            if not self._overrun_ns:
                asyncio.get_running_loop().call_soon(self._reset_overrun)
            self._overrun_ns += now_ns - max(time_slice_end_ns - TIME_SLICE_NS, self._counted_until_ns)
            self._counted_until_ns = now_ns

    def _reset_overrun(self) -> None:
        self._overrun_ns = 0

    def is_congested(self, now_ns: int) -> bool:
        """Return whether this event loop iteration has taken so long that even a cheap request must wait for a turn."""
        if now_ns < self._next_check_ns or self._is_running:
            return False
        if self._is_iteration_checked:
            self._late_count += 1
            return self._late_count > MAX_LATE_REQUESTS
        if self._unchecked_count:
            self._unchecked_count -= 1
            return False
        self._is_iteration_checked = True
        self._next_check_ns = now_ns + CONGESTION_CHECK_INTERVAL_NS
        asyncio.get_running_loop().call_soon(self._reset_check)
        return False

    def _reset_check(self) -> None:
        self._unchecked_count = 0 if self._late_count else UNCHECKED_REQUESTS
        self._is_iteration_checked = False
        self._late_count = 0

    def wait_for_turn(self, tenant: str) -> asyncio.Future[None]:
        """Return a future after which a task may run for one time slice."""
        return self.repeat(self._end_run, tenant)

    def _end_run(self) -> bool:
        self._is_running = False  # the task runs later, so the deadline cannot account for its time
        return False

    def add(self, callback: Callable[[], None], tenant: str = UNKNOWN_TENANT) -> None:
        """Run `callback`, which should take about one time slice, at a later turn of its tenant."""
        self._callbacks.add(callback, tenant)
        if not self._is_scheduled:
            self._schedule()

    def add_new_input(self, callback: Callable[[], None], tenant: str, api_key: int) -> None:
        """Like `add`, but for a connection that has become readable.

        New input has separate turns, so that it does not wait for all busy connections of its own tenant. The APIs
        share those turns, so that a burst of one type of request, as in a rebalance, does not delay the other types.
        """
        if tenant not in self._new_input:
            self._new_input[tenant] = RoundRobinQueue()
        self._new_input[tenant].add(callback, str(api_key))
        self.add(lambda: self._run_new_input(tenant), f"new {tenant}")

    def _run_new_input(self, tenant: str) -> None:
        callbacks = self._new_input[tenant]
        if callbacks.size == 1:
            del self._new_input[tenant]
        callbacks.pop()()

    def repeat(self, step: Callable[[], bool], tenant: str = UNKNOWN_TENANT) -> asyncio.Future[None]:
        """Run `step` once per turn for as long as it returns True.

        Returns:
            A future that completes after the last step, or with its exception. Cancelling it prevents further steps.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.add(lambda: self._run_step(step, future, tenant), tenant)
        return future

    def _run_step(self, step: Callable[[], bool], future: asyncio.Future[None], tenant: str) -> None:
        if future.cancelled():
            return
        try:
            if step():
                self.add(lambda: self._run_step(step, future, tenant), tenant)
            else:
                future.set_result(None)
        except Exception as failure:
            future.set_exception(failure)

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._scheduled_at_ns = self._clock_ns()
        asyncio.get_running_loop().call_soon(self._run)

    def _run(self) -> None:
        now_ns = self._clock_ns()
        deadline_ns = now_ns + max(TIME_SLICE_NS, min(now_ns - self._scheduled_at_ns, MAX_OVERRUN_NS))
        self._is_running = True
        try:
            for _ in range(self._callbacks.size):
                self._callbacks.pop()()
                if not self._is_running or self._clock_ns() >= deadline_ns:
                    break
        finally:
            self._is_scheduled = self._is_running = False
            if self._callbacks.size:
                self._schedule()


_queues: WeakKeyDictionary[asyncio.AbstractEventLoop, RunQueue] = WeakKeyDictionary()


def get_run_queue() -> RunQueue:
    """Return the run queue of the running event loop."""
    return _queues.setdefault(asyncio.get_running_loop(), RunQueue())
