"""Long scans yield to the event loop based on elapsed time."""

from __future__ import annotations

import pytest

from odradek.broker.runtime.scheduler import ITEMS_PER_CLOCK_CHECK, TIME_SLICE_NS, TimeSlice


async def test_tick_yields_once_time_slice_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = yield_count = 0

    async def sleep(seconds: float) -> None:
        nonlocal yield_count
        yield_count += 1

    monkeypatch.setattr("odradek.broker.runtime.scheduler.asyncio.sleep", sleep)
    time_slice = TimeSlice(lambda: now_ns)
    for _ in range(10 * ITEMS_PER_CLOCK_CHECK):
        now_ns += TIME_SLICE_NS // 10
        await time_slice.count_item_and_maybe_yield()
    assert yield_count == 10
    for _ in range(1000):
        await time_slice.count_item_and_maybe_yield()
    assert yield_count == 10


async def test_maybe_yield_checks_clock_on_every_call(monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = yield_count = 0

    async def sleep(seconds: float) -> None:
        nonlocal yield_count
        yield_count += 1

    monkeypatch.setattr("odradek.broker.runtime.scheduler.asyncio.sleep", sleep)
    time_slice = TimeSlice(lambda: now_ns)
    for _ in range(3):
        now_ns += TIME_SLICE_NS
        await time_slice.maybe_yield()
    assert yield_count == 3
