"""Creates and awaits the pending requests of a dispatcher."""

from collections.abc import Awaitable
from typing import Any

from odradek.broker.api.handler_runner import HandlerRunner
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.runtime.tasks import TaskOwner
from tests.support.runner.waiting import wait_until


def run_handler(request: PendingRequest, handler: Awaitable[Any]) -> list[Any] | PendingRequest:
    """Start a handler whose result, unless it is None, is the response. Return or raise like `Dispatcher.execute`."""

    def finish(outcome: Any) -> None:
        if isinstance(outcome, list | Exception):
            request.finish(outcome)

    request.waiter = runner = HandlerRunner(handler, request.context, TaskOwner("test"), finish, finish)
    runner.step()
    if isinstance(request.outcome, Exception):
        raise request.outcome
    return request if request.outcome is None else request.outcome


async def wait_for_outcomes(*requests: PendingRequest) -> None:
    """Wait until every request has finished."""
    await wait_until(lambda: all(request.outcome is not None for request in requests))
