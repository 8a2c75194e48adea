"""BatchingJob batches concurrent items and returns each caller's own result."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from odradek.broker.runtime.batching import BatchingJob
from tests.support.runner.waiting import settle


class Job:
    """Doubles numbers once the gate is set. Odd numbers fail."""

    def __init__(self) -> None:
        self.runs: list[list[int]] = []
        self.gate = asyncio.Event()
        self.failure: Exception | None = None

    async def __call__(self, items: Sequence[int]) -> Sequence[int | Exception]:
        self.runs.append(list(items))
        await self.gate.wait()
        if self.failure is not None:
            raise self.failure
        return [ValueError(item) if item % 2 else 2 * item for item in items]


async def test_items_submitted_during_a_run_share_the_next_run() -> None:
    job = Job()
    double = BatchingJob("doubles", job)
    tasks = [asyncio.create_task(double(0))]
    await settle()
    tasks += [asyncio.create_task(double(number)) for number in (2, 4, 6)]
    await settle()
    assert job.runs == [[0]]
    job.gate.set()
    assert await asyncio.gather(*tasks) == [0, 4, 8, 12]
    assert job.runs == [[0], [2, 4, 6]]


async def test_failed_item_does_not_affect_others() -> None:
    job = Job()
    double = BatchingJob("doubles", job)
    job.gate.set()
    tasks = [asyncio.create_task(double(number)) for number in (0, 1, 2)]
    first, second, third = await asyncio.gather(*tasks, return_exceptions=True)
    assert (first, third) == (0, 4) and isinstance(second, ValueError)


async def test_failed_job_fails_its_batch_but_not_later_runs() -> None:
    job = Job()
    double = BatchingJob("doubles", job)
    tasks = [asyncio.create_task(double(0))]
    await settle()
    tasks += [asyncio.create_task(double(number)) for number in (2, 4)]
    job.failure = OSError("simulated disk failure")
    job.gate.set()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert outcomes == [job.failure] * 3
    job.failure = None
    assert await double(8) == 16


async def test_cancelled_caller_withdraws_queued_item() -> None:
    job = Job()
    double = BatchingJob("doubles", job)
    tasks = [asyncio.create_task(double(0))]
    await settle()
    tasks += [asyncio.create_task(double(number)) for number in (2, 4)]
    await settle()
    tasks[1].cancel()
    await settle()
    job.gate.set()
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert [outcomes[0], outcomes[2]] == [0, 8] and isinstance(outcomes[1], asyncio.CancelledError)
    assert job.runs == [[0], [4]]


async def test_cancellation_during_run_does_not_affect_others() -> None:
    job = Job()
    double = BatchingJob("doubles", job)
    tasks = [asyncio.create_task(double(number)) for number in (0, 2)]
    await settle()
    tasks[0].cancel()
    await settle()
    job.gate.set()
    assert await tasks[1] == 4
    assert job.runs == [[0, 2]]
    assert await double(6) == 12


async def test_job_still_runs_after_all_items_are_withdrawn() -> None:
    job = Job()
    double = BatchingJob("doubles", job)
    tasks = [asyncio.create_task(double(number)) for number in (0, 2)]
    await settle(1)
    for task in tasks:
        task.cancel()
    await settle()
    job.gate.set()
    assert await double(6) == 12
    assert job.runs[-1] == [6]
