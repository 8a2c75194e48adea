"""Cancellation and error handling in the executors."""

from __future__ import annotations

import asyncio
import gc
import threading
from typing import Any

import pytest

from odradek.broker.runtime.executors import Executors, Pool, bind_to_event_loop
from odradek.broker.runtime.tasks import start_inline
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageFailure
from tests.support.runner.waiting import settle


async def test_cancellation_waits_for_running_call() -> None:
    executors = Executors()
    started, release = threading.Event(), threading.Event()
    done: list[str] = []

    def call() -> None:
        started.set()
        release.wait()
        done.append("written")

    task = asyncio.create_task(executors.run(Pool.WRITE, call))
    await asyncio.get_running_loop().run_in_executor(None, started.wait)
    task.cancel()
    await settle(5)
    assert not task.done()
    release.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert done == ["written"]
    executors.close()


@pytest.mark.parametrize("failure", [StorageFailure("no disk", "/data"), OSError(5, "I/O error"), KeyError("a bug")])
async def test_failure_after_cancellation_is_logged_once(failure: Exception, caplog: pytest.LogCaptureFixture) -> None:
    executors = Executors()
    started, release = threading.Event(), threading.Event()
    unhandled: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: unhandled.append(context))

    def call() -> None:
        started.set()
        release.wait()
        raise failure

    task = asyncio.create_task(executors.run(Pool.WRITE, call))
    await asyncio.get_running_loop().run_in_executor(None, started.wait)
    task.cancel()
    await asyncio.sleep(0)
    release.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    executors.close()
    del task
    gc.collect()
    assert unhandled == []
    [record] = caplog.records
    assert record.getMessage() == f"I/O failed after its task was cancelled executor=WRITE reason={failure}"
    assert (record.exc_info is None) == isinstance(failure, (StorageFailure, OSError))


async def test_results_and_exceptions_propagate() -> None:
    executors = Executors()
    assert await executors.run(Pool.WRITE, lambda: 7) == 7
    with pytest.raises(OSError, match="no disk"):
        await executors.run(Pool.WRITE, _fail)
    executors.close()


def _fail() -> None:
    raise OSError("no disk")


async def test_worker_calls_a_bound_function_on_the_event_loop() -> None:
    with bind_to_event_loop(lambda _: threading.get_ident()) as get_thread:
        assert await asyncio.to_thread(get_thread, None) == get_thread(None) == threading.get_ident()


async def test_close_does_not_wait_for_a_worker_that_needs_the_event_loop() -> None:
    executors, is_running = Executors(), threading.Event()
    with bind_to_event_loop(str) as function:
        worker = executors.run(Pool.CPU, lambda: is_running.set() or function(1))
        _, call = start_inline(worker)
        is_running.wait()
    executors.close()
    with pytest.raises(TimeoutError):
        await call


async def test_one_tenant_cannot_take_every_cpu_thread_even_by_cancelling() -> None:
    executors, gate = Executors(), threading.Event()
    try:
        for _ in range(20):
            call = asyncio.ensure_future(executors.run(Pool.CPU, gate.wait, "heavy"))
            await asyncio.sleep(0)
            call.cancel()
        assert await asyncio.wait_for(executors.run(Pool.CPU, lambda: 1, "light"), 30) == 1
    finally:
        gate.set()
        executors.close()


@pytest.mark.parametrize("pool", [Pool.WRITE, Pool.READ, Pool.METADATA, Pool.BACKGROUND])
@pytest.mark.parametrize("is_copy", [False, True])
async def test_hung_disk_blocks_only_its_own_pool_until_it_is_abandoned(pool: Pool, is_copy: bool) -> None:
    executors, gate, hung, healthy = Executors(), threading.Event(), Disk("/hung"), Disk("/healthy")
    disks = {"disk": healthy, "source_disk": hung} if is_copy else {"disk": hung}
    try:
        calls = [asyncio.create_task(executors.run(pool, gate.wait, **disks)) for _ in range(pool.max_threads + 1)]
        others = [executors.run(other, int, disk=disk) for other in Pool for disk in (healthy, None)]
        others += [executors.run(other, int, **disks) for other in Pool if other is not pool]
        assert not (await asyncio.wait(map(asyncio.create_task, others), timeout=30))[1]
        executors.abandon(hung)
        await asyncio.wait(calls, timeout=30)
        assert {call.exception().path for call in calls} == {hung.path}
    finally:
        gate.set()
        executors.close()
