"""Iteration that does not block the event loop."""

import asyncio
import weakref
from itertools import count

import pytest

from odradek.broker.runtime.slicing import SLICE_NS, TimeSlice, iter_snapshot, sliced
from odradek.storage.env.threads import SYSTEM_THREADS


@pytest.mark.parametrize(("step_ns", "expected"), [(0, 0), (SLICE_NS // 10, 10), (SLICE_NS, 100)])
async def test_loop_yields_after_each_time_slice(monkeypatch, step_ns: int, expected: int) -> None:
    now_ns = yield_count = 0
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", lambda: now_ns)
    time_slice = TimeSlice()
    for _ in range(100):
        now_ns += step_ns
        other_work = asyncio.Event()
        asyncio.get_running_loop().call_soon(other_work.set)
        await time_slice.maybe_yield()
        yield_count += other_work.is_set()
    assert yield_count == expected


def test_snapshot_releases_each_item_in_turn() -> None:
    items = [{0}, {1}]
    first, second = map(weakref.ref, items)
    snapshot = iter_snapshot(items)
    items.clear()
    assert next(snapshot) == {0}
    assert (first(), second()) == (None, {1})
    assert list(snapshot) == [{1}]


async def test_sliced_reads_each_item_after_the_preceding_yield(monkeypatch) -> None:
    trace: list[object] = []
    monkeypatch.setattr(SYSTEM_THREADS, "monotonic_ns", count(0, SLICE_NS).__next__)
    asyncio.get_running_loop().call_soon(trace.append, "other work")
    async for _ in sliced(map(trace.append, range(2))):
        trace.append("body")
    assert trace == [0, "body", "other work", 1, "body"]
