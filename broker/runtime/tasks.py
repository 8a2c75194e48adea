"""Task ownership. All asyncio tasks are created through this module.

Every task has a name and an owner that outlives it. The owner logs task failures, and cancels and awaits its remaining
tasks when it is closed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from odradek.broker.runtime.continuation import Continuation
from odradek.broker.runtime.errors import BrokerStopping, exc_info_if_unexpected

logger: Final = logging.getLogger(__name__)

# The scopes that are running a step. An entry of a broker on another thread only causes an extra yield or task.
_inline_scopes: Final[list[InlineScope]] = []


class TaskOwner:
    """Supervises a set of tasks.

    Args:
        name: Prefix for the task names.
        on_failure: Called with each task failure after it is logged. With None, failures are only logged.
    """

    def __init__(self, name: str, on_failure: Callable[[BaseException], None] | None = None) -> None:
        self.name = name
        self._on_failure = on_failure
        self._tasks: dict[asyncio.Task[Any], None] = {}  # an ordered set, so that cancellation is reproducible
        self._parent: TaskOwner | None = None

    def __len__(self) -> int:
        return len(self._tasks)

    def __contains__(self, task: object) -> bool:
        return task in self._tasks

    def create_child(self) -> TaskOwner:
        """Return an owner that can be joined and closed separately. This one also owns its tasks and their failures."""
        child = TaskOwner(self.name, self._on_failure)
        child._parent = self
        return child

    def spawn(self, name: str, coroutine: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a supervised task.

        Args:
            name: Task name, which need not be unique.

        Returns:
            The new task.
        """
        if self._parent is None:
            task = asyncio.get_running_loop().create_task(coroutine, name=f"{self.name}/{name}")
            task.add_done_callback(self._on_task_done)
        else:
            task = self._parent.spawn(name, coroutine)
            task.add_done_callback(self._tasks.pop)
        self._tasks[task] = None
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if task.cancelled():
            return
        failure = task.exception()
        if failure is not None:
            self._report(task.get_name(), failure)

    def report_failure(self, name: str, failure: BaseException) -> None:
        """Handle an exception as if a task had failed with it."""
        self._report(f"{self.name}/{name}", failure)

    def _report(self, full_name: str, failure: BaseException) -> None:
        if isinstance(failure, BrokerStopping):
            return
        logger.error("task failed name=%s reason=%s", full_name, failure, exc_info=exc_info_if_unexpected(failure))
        if self._on_failure is not None:
            self._on_failure(failure)

    async def join(self, name: str | None = None) -> bool:
        """Wait for tasks to finish, including those spawned while waiting.

        Args:
            name: Wait only for tasks with this name. None waits for all.

        Returns:
            Whether there was any task to wait for.
        """
        had_tasks = False
        while pending := [task for task in self._tasks if name is None or task.get_name() == f"{self.name}/{name}"]:
            had_tasks = True
            await asyncio.wait(pending)
        return had_tasks

    async def close(self) -> None:
        """Cancel the remaining tasks and wait for them to finish."""
        tasks = tuple(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)


class InlineScope:
    """Runs steps of a coroutine that has no task of its own, and records whether it has called `ensure_task`."""

    def __init__(self) -> None:
        self.needs_task = False

    def run(self, step: Callable[[], Any]) -> Any:
        """Return the result of `step`."""
        _inline_scopes.append(self)
        try:
            return step()
        finally:
            _inline_scopes.remove(self)


def start_inline(coro: Coroutine[Any, Any, Any]) -> tuple[bool, Any]:
    """Run a coroutine eagerly until it first suspends, without creating a task.

    Args:
        coro: The coroutine. It must call `ensure_task` before it uses the current task.

    Returns:
        (True, result) if it finished, or (False, continuation), where the continuation must be run in a task.
    """
    try:
        awaited = InlineScope().run(partial(coro.send, None))
    except StopIteration as stop:
        return True, stop.value
    return False, Continuation(coro, awaited)


async def ensure_task() -> None:
    """Suspend once if the caller is in an `InlineScope`, so that it continues in a task of its own."""
    if _inline_scopes:
        for scope in tuple(_inline_scopes):
            scope.needs_task = True
        await asyncio.sleep(0)
