"""Prioritization and failure handling of the background searches for due records in scheduled topics.

Lateness is the metric for the time from a batch becoming due to its release to consumers.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.partition.delivery import MAX_CONCURRENT_SEARCHES, MAX_SEARCH_ATTEMPTS
from odradek.broker.runtime.executors import Pool
from odradek.storage.env.disk import Disk
from odradek.storage.errors import StorageFailure
from tests.support.harnesses.delivery_scheduler import DeliverySchedulerHarness
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS, ScheduledTopicHarness
from tests.support.runner.waiting import wait_until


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


async def test_bulk_release_is_eventually_counted_in_lateness(tmp_path: Path) -> None:
    broker = ScheduledTopicHarness(tmp_path)
    broker.create()
    for _ in range(2000):
        broker.append(1000)
    broker.advance_ms(1000 + CLOCK_UNCERTAINTY_MS)
    delivery, lateness = broker.partition.delivery, broker.host.delivery_stats.lateness
    assert delivery is not None and delivery.watermark == 2000
    assert lateness.count < 2000
    await wait_until(lambda: lateness.count == 2000)
    assert (lateness.counts[0], lateness.total) == (2000, 0.0) and not delivery.has_pending_lateness_scan
    await broker.close()


async def test_failed_lateness_scan_is_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def broken(pool: Pool, call: Callable[[], Any], disk: Disk) -> Any:
        raise StorageFailure("I/O error", disk.path)

    broker = ScheduledTopicHarness(tmp_path)
    broker.create()
    for _ in range(600):
        broker.append(1000)
    with monkeypatch.context() as patch:
        patch.setattr(broker.host.delivery_scheduler._searcher, "_executors", SimpleNamespace(run=broken))
        broker.advance_ms(1000 + CLOCK_UNCERTAINTY_MS)
        await wait_until(lambda: not broker.host.delivery_scheduler._searcher._worker_count)
    counted = broker.host.delivery_stats.lateness.count
    assert 0 < counted < 600 and not caplog.records
    for _ in range(600):
        broker.append(1000)
    broker.advance_ms(1000 + CLOCK_UNCERTAINTY_MS)
    await wait_until(lambda: broker.host.delivery_stats.lateness.count == counted + 600)
    await broker.close()


async def test_search_without_progress_gives_up_after_max_attempts() -> None:
    harness = DeliverySchedulerHarness()
    stub = harness.add_partition(50)
    stub.is_lagging = stub.keeps_lagging = True
    harness.fire_next_timer()
    await harness.wait_for_searches()
    assert harness.searched == ["t-0"] * MAX_SEARCH_ATTEMPTS and harness.scheduler.stalled_partitions == [stub]
    await harness.scheduler.close()
