"""Eager coroutine execution and task ownership."""

from __future__ import annotations

import asyncio
import logging

import pytest

from odradek.broker.runtime.tasks import TaskOwner, start_inline


async def test_non_suspending_coroutine_completes_inline() -> None:
    async def work() -> int:
        return 7

    assert start_inline(work()) == (True, 7)


async def test_suspended_coroutine_continues_in_task() -> None:
    first: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    second: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    async def work() -> int:
        total = await first
        total += await second
        await asyncio.sleep(0)
        return total

    done, continuation = start_inline(work())
    assert not done
    task = asyncio.ensure_future(continuation)
    first.set_result(1)
    await asyncio.sleep(0)
    second.set_result(2)
    assert await task == 3


async def test_exception_from_awaited_future_propagates() -> None:
    gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def work() -> str:
        try:
            await gate
        except ValueError as failure:
            return f"caught {failure}"
        return "nothing"

    _, continuation = start_inline(work())
    gate.set_exception(ValueError("x"))
    assert await continuation == "caught x"


async def test_cancellation_runs_coroutine_cleanup() -> None:
    gate: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    cleaned: list[bool] = []

    async def work() -> None:
        try:
            await gate
        finally:
            cleaned.append(True)

    _, continuation = start_inline(work())
    task = asyncio.ensure_future(continuation)
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert cleaned == [True]
    assert gate.cancelled()


@pytest.mark.parametrize("delay_s", [0, 3600], ids=["yielded", "waiting"])
async def test_cancellation_before_the_first_step_reaches_an_inline_coroutine(delay_s: int) -> None:
    async def work() -> str:
        try:
            await asyncio.sleep(delay_s)
        except asyncio.CancelledError:
            await asyncio.sleep(0)
            return "cleaned up"
        return "not cancelled"

    task = asyncio.ensure_future(start_inline(work())[1])
    task.cancel()
    assert await task == "cleaned up"


async def test_failed_task_is_logged_and_reported(caplog: pytest.LogCaptureFixture) -> None:
    failures: list[BaseException] = []
    owner = TaskOwner("unit", failures.append)

    async def fail() -> None:
        raise ValueError("broken")

    with caplog.at_level(logging.ERROR):
        task = owner.spawn("job", fail())
        await asyncio.wait([task])
        await asyncio.sleep(0)
    assert "unit/job" in caplog.text
    assert [str(failure) for failure in failures] == ["broken"]


async def test_close_waits_for_task_cleanup() -> None:
    owner = TaskOwner("unit")
    steps: list[str] = []

    async def work() -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            await asyncio.sleep(0)
            steps.append("cleaned")

    owner.spawn("job", work())
    await asyncio.sleep(0)
    await owner.close()
    assert steps == ["cleaned"]


async def test_child_closes_only_its_tasks_and_reports_a_failure_once() -> None:
    failures: list[BaseException] = []
    owner = TaskOwner("unit", failures.append)
    first, second = owner.create_child(), owner.create_child()

    async def fail() -> None:
        raise ValueError("broken")

    first.spawn("fail", fail())
    await first.join()
    closed, running = (child.spawn("job", asyncio.Event().wait()) for child in (first, second))
    await first.close()
    assert closed.cancelled() and running in second and running in owner and len(failures) == 1
    await owner.close()
    assert running.cancelled() and len(second) == 0


async def test_join_filters_by_name() -> None:
    owner = TaskOwner("owner")
    ends = {name: asyncio.Event() for name in ("a", "b")}
    for name, end in ends.items():
        owner.spawn(name, end.wait())
    waiting = asyncio.ensure_future(owner.join("a"))
    await asyncio.sleep(0)
    assert not waiting.done()
    ends["a"].set()
    assert await waiting
    assert not await owner.join("a") and len(owner) == 1
    ends["b"].set()
    assert await owner.join()
