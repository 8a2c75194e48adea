"""Tests for round-robin scheduling by time."""

import asyncio

import pytest

from odradek.broker.network.route import TIME_SLICE_NS
from odradek.broker.network.run_queue import MAX_OVERRUN_NS, RunQueue


@pytest.mark.parametrize(("other_slices", "expected"), [(0, ".a.b.c.a.b.c."), (2, ".ab.ca.bc."), (50, ".abc.abc.")])
async def test_other_work_runs_between_turns_and_cannot_starve_them(other_slices: int, expected: str) -> None:
    trace: list[str] = []
    queue = RunQueue(lambda: sum(other_slices if name == "." else 1 for name in trace) * TIME_SLICE_NS)

    def step(name: str) -> bool:
        trace.append(name)
        return trace.count(name) < 2

    futures = [queue.repeat(lambda name=name: step(name)) for name in "abc"]
    trace.append(".")
    while not futures[-1].done():
        await asyncio.sleep(0)
        trace.append(".")
    assert "".join(trace) == expected


async def test_failed_and_cancelled_steps_do_not_stop_the_queue() -> None:
    queue, ran = RunQueue(), []
    failed = queue.repeat(lambda: 1 / 0 > 0)
    queue.repeat(lambda: bool(ran.append("cancelled"))).cancel()
    await queue.repeat(lambda: bool(ran.append("last")))
    assert isinstance(failed.exception(), ZeroDivisionError) and ran == ["last"]


async def test_overrun_that_the_handler_and_the_connection_report_counts_once() -> None:
    queue = RunQueue()
    for now_ns in (MAX_OVERRUN_NS - 2, MAX_OVERRUN_NS - 1):
        queue.record_overrun(TIME_SLICE_NS, now_ns)
    assert not queue.is_overrun
    queue.record_overrun(TIME_SLICE_NS, MAX_OVERRUN_NS)
    assert queue.is_overrun
