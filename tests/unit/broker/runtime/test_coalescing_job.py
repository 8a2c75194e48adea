"""CoalescingJob serves each caller with a run that starts after the call, using as few runs as possible."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.runtime.batching import CoalescingJob
from tests.support.runner.waiting import settle


class Job:
    """Captures the current state when it starts, and finishes when the gate is set."""

    def __init__(self) -> None:
        self.changed = 0
        self.saved = 0
        self.runs = 0
        self.gate = asyncio.Event()
        self.failures: list[Exception] = []

    async def __call__(self) -> None:
        self.runs += 1
        snapshot = self.changed
        await self.gate.wait()
        if self.failures:
            raise self.failures.pop()
        self.saved = snapshot


async def test_callers_during_a_run_share_the_next_run() -> None:
    job = Job()
    save = CoalescingJob(job)
    seen = []

    async def change() -> None:
        job.changed += 1
        version = job.changed
        await save()
        seen.append(job.saved >= version)

    tasks = [asyncio.create_task(change())]
    await settle()
    tasks += [asyncio.create_task(change()) for _ in range(10)]
    await settle()
    assert (job.runs, seen) == (1, [])
    job.gate.set()
    await asyncio.gather(*tasks)
    assert (job.runs, seen) == (2, [True] * 11)
    await save()
    assert job.runs == 3


async def test_failed_run_does_not_satisfy_waiting_callers() -> None:
    job = Job()
    save = CoalescingJob(job)
    job.failures = [RuntimeError("first")]
    first = asyncio.create_task(save())
    await settle()
    others = [asyncio.create_task(save()) for _ in range(2)]
    job.gate.set()
    with pytest.raises(RuntimeError):
        await first
    await asyncio.gather(*others)
    assert job.runs == 2


async def test_cancelled_caller_does_not_affect_others() -> None:
    job = Job()
    save = CoalescingJob(job)
    tasks = [asyncio.create_task(save()) for _ in range(3)]
    await settle()
    tasks[0].cancel()
    tasks[1].cancel()
    job.gate.set()
    await tasks[2]
    assert job.runs == 2
