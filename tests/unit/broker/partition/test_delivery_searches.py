"""Prioritization and failure handling of the background searches for due records in scheduled topics."""

from __future__ import annotations

import pytest

from odradek.broker.partition.delivery import MAX_CONCURRENT_SEARCHES, MAX_SEARCH_ATTEMPTS
from tests.support.harnesses.delivery_scheduler import DeliverySchedulerHarness


async def test_awaited_search_runs_first() -> None:
    harness = DeliverySchedulerHarness()
    stubs = [harness.add_partition(50) for _ in range(3)]
    for stub in stubs:
        stub.is_lagging = True
    harness.fire_next_timer()
    assert not harness.searched
    await harness.scheduler.catch_up(stubs[2])  # type: ignore[arg-type]
    assert harness.searched[0] == "t-2"
    await harness.wait_for_searches()
    assert sorted(harness.searched) == ["t-0", "t-1", "t-2"]
    assert harness.max_running == MAX_CONCURRENT_SEARCHES
    await harness.scheduler.close()


async def test_failing_search_is_isolated_and_retried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = DeliverySchedulerHarness()
    first, second, _ = stubs = [harness.add_partition(50) for _ in range(3)]
    for stub in stubs:
        stub.is_lagging = True
    harness.fire_next_timer()
    first.fails = second.fails = True
    await harness.wait_for_searches()
    assert harness.searched == ["t-0", "t-1", "t-2"] and "injected failure" in caplog.text
    first.fails = second.fails = False
    while harness.fire_next_timer() < 900:
        pass
    await harness.wait_for_searches()
    assert harness.searched[3:] == ["t-0", "t-1"]
    await harness.scheduler.close()


async def test_partition_is_not_polled_during_search() -> None:
    harness = DeliverySchedulerHarness()
    harness.add_partition(50).is_lagging = True
    harness.fire_next_timer()
    harness.fire_next_timer()  # scheduled before the search was requested
    assert harness.fire_next_timer() == 1000
    await harness.scheduler.close()


async def test_failed_search_backs_off_despite_fetches(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = DeliverySchedulerHarness()
    stub = harness.add_partition(50)
    stub.is_lagging = True
    harness.fire_next_timer()
    stub.fails = True
    await harness.wait_for_searches()
    harness.fire_next_timer()
    harness.scheduler.reschedule(stub)  # type: ignore[arg-type]
    assert harness.fire_next_timer() >= 999
    await harness.scheduler.close()


async def test_closed_scheduler_tracks_nothing() -> None:
    harness = DeliverySchedulerHarness()
    await harness.scheduler.close()
    harness.add_partition(50)
    assert not harness.pending_timers and not len(harness.scheduler)


async def test_search_without_progress_gives_up_after_max_attempts() -> None:
    harness = DeliverySchedulerHarness()
    stub = harness.add_partition(50)
    stub.is_lagging = stub.keeps_lagging = True
    harness.fire_next_timer()
    await harness.wait_for_searches()
    assert harness.searched == ["t-0"] * MAX_SEARCH_ATTEMPTS and harness.scheduler.stalled_partitions == [stub]
    await harness.scheduler.close()
