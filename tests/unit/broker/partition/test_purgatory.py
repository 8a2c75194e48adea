"""Wakeup and expiry of delayed operations."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from odradek.broker.partition.purgatory import (
    HEAP_PURGE_THRESHOLD,
    MAX_OPERATIONS_PER_ITERATION,
    DelayedOperation,
    Purgatory,
)
from tests.support.runner.waiting import wait_until


class RecordingOperation(DelayedOperation):
    """Records its completion checks and expiry."""

    def __init__(self, purgatory: Purgatory) -> None:
        super().__init__(purgatory)
        self.checks: list[set[object]] = []
        self.expired_at: float | None = None
        self.failure: Exception | None = None

    def try_complete(self, changed: set[object]) -> None:
        self.checks.append(changed)
        if self.failure is not None:
            raise self.failure

    def expire(self) -> None:
        self.expired_at = self._purgatory._loop.time()
        self._purgatory.remove(self)


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_wakeups_in_one_iteration_cause_one_check() -> None:
    purgatory = Purgatory(asyncio.get_running_loop())
    first, second, idle = (RecordingOperation(purgatory) for _ in range(3))
    for operation in (first, second, idle):
        purgatory.add(operation, 60_000)
    for source in ("a", "b", "a"):
        first.wake(source)
    second.wake("b")
    assert not first.checks
    await asyncio.sleep(0)
    assert (first.checks, second.checks, idle.checks) == ([{"a", "b"}], [{"b"}], [])
    first.wake("c")
    await asyncio.sleep(0)
    assert first.checks == [{"a", "b"}, {"c"}]
    assert tracked_operations(purgatory) == {first, second, idle}


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_failing_operation_does_not_affect_others(caplog: pytest.LogCaptureFixture) -> None:
    purgatory = Purgatory(asyncio.get_running_loop())
    broken, healthy = RecordingOperation(purgatory), RecordingOperation(purgatory)
    broken.failure = ValueError("broken")
    outcomes: list[object] = []
    broken.set_callbacks(outcomes.append, outcomes.append)
    for operation in (broken, healthy):
        purgatory.add(operation, 60_000)
        operation.wake("a")
    await asyncio.sleep(0)
    assert healthy.checks and "broken" in caplog.text
    assert outcomes == [broken.failure] and tracked_operations(purgatory) == {healthy}


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_removed_operation_is_not_checked_or_expired() -> None:
    purgatory = Purgatory(asyncio.get_running_loop())
    operation = RecordingOperation(purgatory)
    purgatory.add(operation, 1)
    operation.wake("a")
    purgatory.remove(operation)
    assert not tracked_operations(purgatory)
    last = RecordingOperation(purgatory)
    purgatory.add(last, 2)
    await wait_until_expired(last)
    assert not operation.checks and operation.expired_at is None


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_operations_expire_in_order_and_never_early() -> None:
    loop = asyncio.get_running_loop()
    purgatory = Purgatory(loop)
    start_time = loop.time()
    operations = {wait_ms: RecordingOperation(purgatory) for wait_ms in (30, 1, 10, 60_000)}
    for wait_ms, operation in operations.items():
        purgatory.add(operation, wait_ms)
    await wait_until_expired(operations[30])
    expiry_times = [operations[wait_ms].expired_at for wait_ms in (1, 10, 30)]
    assert all(
        at is not None and at >= start_time + wait_ms / 1000
        for at, wait_ms in zip(expiry_times, (1, 10, 30), strict=True)
    )
    assert expiry_times == sorted(at for at in expiry_times if at is not None)
    assert operations[60_000].expired_at is None
    purgatory.expire_all()
    assert operations[60_000].expired_at is not None and not tracked_operations(purgatory)


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_operation_added_during_expiry_still_expires() -> None:
    purgatory = Purgatory(asyncio.get_running_loop())
    first, later = RecordingOperation(purgatory), RecordingOperation(purgatory)

    class ChainingOperation(RecordingOperation):
        def expire(self) -> None:
            super().expire()
            purgatory.add(first, 1)

    chaining = ChainingOperation(purgatory)
    purgatory.add(chaining, 1)
    purgatory.add(later, 20)
    await wait_until_expired(first)
    await wait_until_expired(later)


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_unfinished_operations_take_turns_one_per_iteration() -> None:
    class LongOperation(RecordingOperation):
        def try_complete(self, changed: set[object]) -> None:
            super().try_complete(changed)
            self.wake(None)

    purgatory = Purgatory(asyncio.get_running_loop())
    operations = [LongOperation(purgatory) for _ in range(2)]
    for operation in operations:
        purgatory.add(operation, 60_000)
        operation.wake(None)
    check_counts = []
    for _ in range(3):
        await asyncio.sleep(0)
        check_counts.append([len(operation.checks) for operation in operations])
    purgatory.expire_all()
    assert check_counts == [[1, 0], [1, 1], [2, 1]]


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_mass_wakeup_is_spread_over_iterations() -> None:
    purgatory = Purgatory(asyncio.get_running_loop())
    operations = [RecordingOperation(purgatory) for _ in range(2 * MAX_OPERATIONS_PER_ITERATION + 1)]
    for operation in operations:
        purgatory.add(operation, 60_000)
        operation.wake("a")
    await asyncio.sleep(0)
    operations[0].wake("b")
    operations[-1].wake("b")
    checked_counts = [sum(bool(operation.checks) for operation in operations)]
    while checked_counts[-1] < len(operations) or len(operations[0].checks) < 2:
        await asyncio.sleep(0)
        checked_counts.append(sum(bool(operation.checks) for operation in operations))
    assert checked_counts == [MAX_OPERATIONS_PER_ITERATION, 2 * MAX_OPERATIONS_PER_ITERATION, len(operations)]
    assert (operations[0].checks, operations[-1].checks) == ([{"a"}, {"b"}], [{"a", "b"}])


class SteppedLoop:
    """A fake event loop with manual time and iterations."""

    def __init__(self) -> None:
        self.now = 0.0
        self.soon: list[Callable[[], None]] = []
        self.timer: Callable[[], None] | None = None

    def time(self) -> float:
        return self.now

    def call_soon(self, callback: Callable[[], None]) -> None:
        self.soon.append(callback)

    def call_at(self, when: float, callback: Callable[[], None]) -> SteppedLoop:
        self.timer = callback
        return self

    def cancel(self) -> None:
        self.timer = None

    def fire(self) -> None:
        """Run the timer callback."""
        callback, self.timer = self.timer, None
        assert callback is not None
        callback()

    def run_once(self) -> None:
        """Run the callbacks of one iteration."""
        called, self.soon = self.soon, []
        for callback in called:
            callback()


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_mass_expiry_is_spread_over_iterations() -> None:
    loop = SteppedLoop()
    purgatory = Purgatory(loop)  # type: ignore[arg-type]
    operations = [RecordingOperation(purgatory) for _ in range(2 * MAX_OPERATIONS_PER_ITERATION + 1)]
    for operation in operations:
        purgatory.add(operation, 10)
    later = RecordingOperation(purgatory)
    purgatory.add(later, 11)
    loop.now = 0.010
    loop.fire()
    expired_counts = [sum(operation.expired_at is not None for operation in operations)]
    loop.now = 0.011
    loop.fire()
    removed = next(operation for operation in operations if operation.expired_at is None)
    purgatory.remove(removed)
    while loop.soon:
        assert len(loop.soon) == 1
        loop.run_once()
        expired_counts.append(sum(operation.expired_at is not None for operation in operations))
    assert (
        expired_counts[0] == MAX_OPERATIONS_PER_ITERATION
        and expired_counts[1] - expired_counts[0] <= MAX_OPERATIONS_PER_ITERATION
        and expired_counts[-1] == len(operations) - 1
    )
    assert removed.expired_at is None and later.expired_at is not None and not tracked_operations(purgatory)


@pytest.mark.pure  # compiled classes cannot be subclassed
async def test_stale_ticks_are_bounded() -> None:
    loop = asyncio.get_running_loop()
    purgatory = Purgatory(loop)
    for wait_ms in range(3 * HEAP_PURGE_THRESHOLD):
        operation = RecordingOperation(purgatory)
        purgatory.add(operation, 1_000_000 + 10 * wait_ms)
        purgatory.remove(operation)
    assert len(purgatory._tick_heap) <= HEAP_PURGE_THRESHOLD + 2


def tracked_operations(purgatory: Purgatory) -> set[DelayedOperation]:
    return set().union(*purgatory._buckets.values())


async def wait_until_expired(operation: RecordingOperation) -> None:
    await wait_until(lambda: operation.expired_at is not None, timeout_s=5)
