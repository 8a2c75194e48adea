"""Runs the coroutine of a request that has to wait, usually without an asyncio task."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from odradek.broker.network.route import RequestContext
from odradek.broker.network.run_queue import get_run_queue
from odradek.broker.runtime.tasks import InlineScope, TaskOwner


class HandlerRunner:
    """Resumes a coroutine when its future completes or, if it has only yielded, at its tenant's turn.

    The steps run directly in those callbacks, so that the run queue can measure them. A coroutine moves to one of
    `tasks` only if it needs one for a timeout. The time between steps does not count towards the request quota.

    Args:
        on_error: Called instead of `on_result` if the coroutine fails or is cancelled.
    """

    def __init__(
        self,
        awaitable: Any,
        context: RequestContext,
        tasks: TaskOwner,
        on_result: Callable[[Any], None],
        on_error: Callable[[BaseException], None],
    ) -> None:
        self._steps: Any = awaitable.__await__()  # None once the coroutine has ended
        self._context = context
        self._tasks = tasks
        self._on_result = on_result
        self._on_error = on_error
        self._scope = InlineScope()
        self._future: Any = None
        self._must_cancel = False
        self._task_wakeup: asyncio.Event | None = None  # set while a task runs the steps

    def step(self) -> None:
        """Run the coroutine until it suspends or ends. The owner makes only the first call."""
        resume = self._throw_cancellation if self._must_cancel else self._steps.__next__
        try:
            future = self._scope.run(resume) if self._task_wakeup is None else resume()
        except StopIteration as stop:
            result = stop.value
        except (Exception, asyncio.CancelledError) as failure:
            self._steps = None
            self._on_error(failure)
            return
        else:
            self._suspend(future)
            return
        self._steps = None
        self._on_result(result)

    def _suspend(self, future: Any) -> None:
        if self._context.request_quotas is not None:
            self._context.request_quotas.pause_timer()
        if future is not None:
            future._asyncio_future_blocking = False  # noqa: SLF001 - asyncio requires this of whatever drives a coroutine
            future.add_done_callback(self._wake)
            self._future = future
            if self._must_cancel:
                self.cancel()
        elif self._scope.needs_task and self._task_wakeup is None:
            self.move_to_task()
            self._wake()
        else:
            get_run_queue().add(self._wake, self._context.tenant)

    def _wake(self, future: object = None) -> None:
        self._future = future = None  # noqa: F841 - the traceback of its exception will refer to this frame
        if self._task_wakeup is None:
            self._resume()
        else:
            self._task_wakeup.set()
            get_run_queue().end_run()

    def _resume(self) -> None:
        if self._context.request_quotas is not None:
            self._context.request_quotas.resume_timer()
        self.step()

    def cancel(self) -> None:
        """Raise CancelledError in the coroutine at its next step, like `Task.cancel`."""
        self._must_cancel = self._future is None or not self._future.cancel()

    def _throw_cancellation(self) -> Any:
        self._must_cancel = False
        return self._steps.throw(asyncio.CancelledError())

    def move_to_task(self) -> None:
        """Run the remaining steps of the suspended coroutine in a task, whose cancellation is passed on to it."""
        if self._task_wakeup is None:
            self._task_wakeup = asyncio.Event()
            self._tasks.spawn(f"request-{self._context.connection_id}", self._run_task(self._task_wakeup))

    async def _run_task(self, wakeup: asyncio.Event) -> None:
        while self._steps is not None:
            try:
                await wakeup.wait()
            except asyncio.CancelledError:
                self.cancel()
            else:
                wakeup.clear()
                self._resume()
