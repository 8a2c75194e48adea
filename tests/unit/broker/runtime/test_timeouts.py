"""Timeouts in coroutines that are started without a task."""

import asyncio
import re

import pytest

from odradek.broker.runtime.tasks import start_inline
from odradek.broker.runtime.timeouts import timeout
from tests.support.brokers.process import ROOT


async def time_out() -> str:
    try:
        async with timeout(0.001):
            await asyncio.Event().wait()
    except TimeoutError:
        return "timed out"
    return "not timed out"


@pytest.mark.parametrize("is_caller_a_task", [False, True])
async def test_timeout_cancels_only_the_inline_coroutine(is_caller_a_task: bool) -> None:
    loop = asyncio.get_running_loop()
    started: asyncio.Future[asyncio.Task[str]] = loop.create_future()

    def start() -> None:
        started.set_result(loop.create_task(start_inline(time_out())[1]))

    start() if is_caller_a_task else loop.call_soon(start)
    async with asyncio.timeout(10):
        assert await (await started) == "timed out"


async def test_timeout_does_not_yield_in_a_task() -> None:
    has_yielded = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_yielded.set)
    async with timeout(10):
        assert not has_yielded.is_set()


def test_broker_does_not_use_the_timeouts_of_asyncio() -> None:
    pattern = re.compile(r"asyncio\.(timeout|timeout_at|wait_for)\(")
    users = [path.name for path in (ROOT / "broker").rglob("*.py") if pattern.search(path.read_text())]
    assert users == ["timeouts.py"]
