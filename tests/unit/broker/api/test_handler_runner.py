"""Tests for running suspended handlers without a task."""

import asyncio

import pytest

from odradek.broker.api.handler_runner import HandlerRunner
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import timeout
from tests.support.harnesses.partition_host import LISTENER
from tests.support.runner.waiting import settle, wait_until


class Handlers:
    def __init__(self):
        self.tasks, self.outcomes = TaskOwner("test"), []

    def start(self, awaitable, tenant="tenant"):
        context = RequestContext(1, LISTENER, "", principal=tenant)
        runner = HandlerRunner(awaitable, context, self.tasks, self.outcomes.append, self.outcomes.append)
        runner.step()
        return runner


@pytest.fixture
def handlers():
    return Handlers()


@pytest.mark.parametrize("method", ["set_result", "set_exception"])
async def test_handlers_share_a_future_without_a_task(handlers, method):
    future, value = asyncio.Future(), ValueError()
    for _ in range(2):
        handlers.start(future)
    assert not handlers.tasks
    getattr(future, method)(value)
    await asyncio.sleep(0)
    assert handlers.outcomes == [value, value]


@pytest.mark.parametrize("earlier_waits", [0, 1])
async def test_timeout_affects_only_its_block(handlers, earlier_waits):
    async def handle():
        for _ in range(earlier_waits):
            await asyncio.sleep(0.001)
        with pytest.raises(TimeoutError):
            async with timeout(0.001):
                await asyncio.Future()
        return await asyncio.sleep(0, "response")

    handlers.start(handle())
    await wait_until(lambda: handlers.outcomes and not handlers.tasks)
    assert handlers.outcomes == ["response"]


@pytest.mark.parametrize("delay_s", [0, 3600])
@pytest.mark.parametrize("is_shutdown", [False, True])
async def test_cancelled_handler_can_await_its_cleanup(handlers, delay_s, is_shutdown):
    async def handle():
        try:
            while True:  # noqa: ASYNC110
                await asyncio.sleep(delay_s)
        finally:
            handlers.outcomes.append(await asyncio.sleep(0, "cleaned up"))

    runner = handlers.start(handle())
    if is_shutdown:
        runner.move_to_task()
        await settle()
        await handlers.tasks.close()
    else:
        runner.cancel()
        await settle()
    assert list(map(type, handlers.outcomes)) == [str, asyncio.CancelledError]


async def test_busy_handlers_take_turns_by_tenant(handlers):
    async def handle(tenant):
        for _ in range(3):
            await asyncio.sleep(0)
        return tenant

    for tenant in ["heavy"] * 20 + ["light"]:
        handlers.start(handle(tenant), tenant)
    await wait_until(lambda: len(handlers.outcomes) == 21)
    assert handlers.outcomes[0] == "light"
