"""`then` and `catch` give the same result whether or not a step waits, and create no coroutine unless one does."""

import asyncio
import inspect

import pytest

from odradek.broker.runtime.waiting import catch, gather_inline, resolve, then


def immediately(function):
    return function


def after_waiting(function):
    async def call(*arguments):
        await asyncio.sleep(0)
        return function(*arguments)

    return call


@pytest.mark.parametrize("first", [immediately, after_waiting])
@pytest.mark.parametrize("second", [immediately, after_waiting])
@pytest.mark.parametrize(("text", "expected"), [("21", 42), ("not a number", -2)])
async def test_steps_wait_only_if_necessary(first, second, text, expected):
    number = catch(ValueError, lambda: first(int)(text), lambda error: -1)
    result = then(number, second(lambda value: 2 * value))
    assert inspect.isawaitable(result) == (after_waiting in (first, second))
    assert await resolve(result) == expected


@pytest.mark.parametrize("step", [immediately, after_waiting])
async def test_other_errors_propagate_and_skip_later_steps(step):
    with pytest.raises(ValueError, match="not a number"):
        await resolve(then(catch(KeyError, lambda: step(int)("not a number"), pytest.fail), pytest.fail))


async def test_gathered_call_is_unwound_if_it_is_cancelled_before_its_task_starts():
    lock = asyncio.Lock()

    async def hold() -> None:
        async with lock:
            await asyncio.Event().wait()

    calls = [hold()]  # the reference keeps the garbage collector from closing it
    task = asyncio.ensure_future(gather_inline(calls))
    await asyncio.sleep(0)
    assert lock.locked()
    task.cancel()
    await asyncio.wait([task])
    assert not lock.locked()
