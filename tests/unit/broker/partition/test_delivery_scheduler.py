"""The delivery scheduler's timer and partition tracking.

With `delivery.mode=scheduled`, a batch is pending until its timestamp is due, and is then released to consumers.
Lateness is the metric for the release time minus the due time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek.broker.partition.delivery import CLOCK_ROUNDING_MS, STALE_HEAP_ENTRY_ALLOWANCE
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from tests.support.harnesses.delivery_scheduler import DeliverySchedulerHarness
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID
from tests.support.harnesses.scheduled_topic import (
    CLOCK_UNCERTAINTY_MS,
    FOREVER,
    SCHEDULED,
    TOPIC,
    ScheduledTopicHarness,
)
from tests.support.runner.waiting import settle

HOUR_MS = 3_600_000


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[ScheduledTopicHarness]:
    broker = ScheduledTopicHarness(tmp_path)
    yield broker
    await broker.close()


def wakeups_in(broker: ScheduledTopicHarness, ms: int) -> int:
    before = broker.host.delivery_stats.wakeups
    broker.advance_ms(ms)
    return broker.host.delivery_stats.wakeups - before


def watermark(broker: ScheduledTopicHarness) -> int:
    delivery = broker.partition.log.delivery
    assert delivery is not None
    return delivery.watermark


async def test_no_wakeups_without_scheduled_topics(broker: ScheduledTopicHarness) -> None:
    broker.create(delivery_mode="immediate")
    await broker.produce(0)
    assert broker.host.timers.next_in_ms is None
    assert wakeups_in(broker, 10_000) == 0


async def test_idle_scheduled_topic_wakes_once_per_second(broker: ScheduledTopicHarness) -> None:
    broker.create()
    broker.advance_ms(10)
    await broker.produce(at=10**12)
    assert wakeups_in(broker, 10_000) == 10


async def test_pending_record_is_released_exactly_when_due(broker: ScheduledTopicHarness) -> None:
    broker.create()
    await broker.produce(300)
    assert broker.host.timers.next_in_ms == 550
    broker.advance_ms(549)
    assert watermark(broker) == 0
    broker.advance_ms(1)
    assert watermark(broker) == 1


async def test_earlier_record_in_another_partition_rearms_timer(broker: ScheduledTopicHarness) -> None:
    other = broker.host.create("other", config=SCHEDULED)
    broker.create()
    await broker.produce(700)
    broker.advance_ms(1)
    other.append(build_batch([(b"k", b"v")], timestamp=broker.now_ms + 100))
    assert broker.host.timers.next_in_ms == 100 + CLOCK_UNCERTAINTY_MS


async def test_wakeups_are_at_least_one_millisecond_apart(broker: ScheduledTopicHarness) -> None:
    broker.create()
    for ms in (1, 1, 2, 2, 2, 3):
        await broker.produce(ms)
    assert wakeups_in(broker, CLOCK_UNCERTAINTY_MS + 10) <= 3 + 1
    assert watermark(broker) == 6


async def test_lateness_counts_only_batches_that_were_pending(broker: ScheduledTopicHarness) -> None:
    broker.create()
    await broker.produce(at=10**12)
    lateness = broker.host.delivery_stats.lateness
    assert lateness.count == 0
    await broker.produce(100)
    await broker.produce(100)
    await broker.produce(at=10**12)
    broker.advance_ms(HOUR_MS)
    assert (lateness.count, lateness.total) == (2, 0.0)


async def test_partition_is_tracked_only_while_leader(broker: ScheduledTopicHarness) -> None:
    broker.create()
    await broker.produce(HOUR_MS)
    assert len(broker.host.delivery_scheduler) == 1
    broker.host.set_leader(TOPIC, OTHER_ID, 1)
    assert not len(broker.host.delivery_scheduler) and broker.host.timers.next_in_ms is None
    broker.host.set_leader(TOPIC, NODE_ID, 2)
    assert len(broker.host.delivery_scheduler) == 1
    broker.advance_ms(HOUR_MS + CLOCK_UNCERTAINTY_MS)
    assert watermark(broker) == 1


async def test_deleted_topic_is_untracked(broker: ScheduledTopicHarness) -> None:
    broker.create()
    await broker.produce(HOUR_MS)
    broker.host.delete(TOPIC)
    assert not len(broker.host.delivery_scheduler) and broker.host.timers.next_in_ms is None


async def test_partition_in_failed_directory_is_untracked(broker: ScheduledTopicHarness) -> None:
    broker.create()
    await broker.produce(HOUR_MS)
    broker.host.manager.handle_storage_failure(StorageFailure("I/O error", str(broker.directory)))
    assert not len(broker.host.delivery_scheduler) and broker.host.timers.next_in_ms is None


async def test_tracking_follows_delivery_mode(broker: ScheduledTopicHarness) -> None:
    broker.create(delivery_mode="immediate", message_timestamp_after_max_ms=FOREVER)
    await broker.produce(1000)
    broker.configure(delivery_mode="scheduled")
    assert len(broker.host.delivery_scheduler) == 1
    broker.advance_ms(1249)
    assert watermark(broker) == 0
    broker.advance_ms(1)
    assert watermark(broker) == 1
    broker.configure(delivery_mode="immediate")
    assert not len(broker.host.delivery_scheduler) and broker.host.timers.next_in_ms is None


async def test_initial_scan_runs_after_backward_clock_jump(broker: ScheduledTopicHarness) -> None:
    broker.create(delivery_mode="immediate")
    await broker.produce(0)
    broker.advance_ms(10_000)
    broker.configure(delivery_mode="scheduled")
    broker.shift_wall_clock(CLOCK_UNCERTAINTY_MS - 10_000)
    broker.advance_ms(1000)
    assert watermark(broker) == 1


@pytest.mark.parametrize(
    ("by_ms", "word"),
    [(CLOCK_UNCERTAINTY_MS + CLOCK_ROUNDING_MS + 1, "early"), (-CLOCK_UNCERTAINTY_MS - CLOCK_ROUNDING_MS - 1, "late")],
)
async def test_clock_jump_above_uncertainty_logs_warning(
    broker: ScheduledTopicHarness, caplog: pytest.LogCaptureFixture, by_ms: int, word: str
) -> None:
    broker.create()
    await broker.produce(HOUR_MS)
    broker.advance_ms(3000)
    assert not caplog.records
    broker.shift_wall_clock(by_ms)
    broker.advance_ms(3000)
    (line,) = caplog.records
    assert line.levelno == logging.WARNING and f"jump_ms={by_ms}" in line.message and line.message.endswith(word)


async def test_clock_jump_within_uncertainty_is_not_logged(
    broker: ScheduledTopicHarness, caplog: pytest.LogCaptureFixture
) -> None:
    broker.create()
    broker.advance_ms(3000)
    broker.shift_wall_clock(CLOCK_UNCERTAINTY_MS)
    broker.advance_ms(3000)
    broker.shift_wall_clock(-CLOCK_UNCERTAINTY_MS)
    broker.advance_ms(3000)
    assert not caplog.records


async def test_processing_yields_after_each_time_slice() -> None:
    harness = DeliverySchedulerHarness()
    for _ in range(7):
        harness.add_partition(50)
    assert harness.fire_next_timer() == 50
    processed_counts = [len(harness.released)]
    for _ in range(5):
        await asyncio.sleep(0)
        processed_counts.append(len(harness.released))
    assert set(processed_counts) == {3, 6, 7}
    assert harness.stats.wakeups == 1
    assert harness.fire_next_timer() == 1000


async def test_timer_is_armed_once_after_processing() -> None:
    harness = DeliverySchedulerHarness()
    for next_due_ms in (900, 800, 700, 800):
        harness.add_partition(50).next_due_ms = next_due_ms
    harness.fire_next_timer()
    assert not harness.pending_timers
    await settle()
    (delay_ms, _), at_ms = harness.pending_timers[0], harness.clock.now_ms()
    assert len(harness.pending_timers) == 1 and at_ms + delay_ms == 700


async def test_partition_due_during_processing_waits_for_next_wakeup() -> None:
    harness = DeliverySchedulerHarness()
    for _ in range(4):
        harness.add_partition(50)
    harness.fire_next_timer()
    harness.add_partition(51)
    await settle()
    assert len(harness.released) == 4
    assert harness.fire_next_timer() == 1
    assert len(harness.released) == 5 and harness.stats.wakeups == 2


async def test_failing_partition_is_isolated_and_retried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    harness = DeliverySchedulerHarness()
    first, _ = harness.add_partition(50), harness.add_partition(50)
    first.fails = True
    harness.fire_next_timer()
    assert harness.released == ["t-0", "t-1"] and "injected failure" in caplog.text
    assert harness.scheduler.stalled_partitions == [first]
    first.fails = False
    assert harness.fire_next_timer() == 1000
    assert harness.released == ["t-0", "t-1", "t-0"]
    assert not harness.scheduler.stalled_partitions


async def test_retry_runs_after_backward_clock_jump() -> None:
    harness = DeliverySchedulerHarness()
    first = harness.add_partition(50)
    first.fails = True
    harness.fire_next_timer()
    harness.clock.wall_offset_ms = -HOUR_MS
    first.fails = False
    harness.fire_next_timer()
    harness.fire_next_timer()
    assert harness.released == ["t-0", "t-0"]


async def test_stalled_partition_is_cleared_on_leadership_loss() -> None:
    harness = DeliverySchedulerHarness()
    first, _ = harness.add_partition(50), harness.add_partition(500)
    first.fails = True
    harness.fire_next_timer()
    first.delivery = None
    harness.scheduler.reschedule(first)  # type: ignore[arg-type]
    assert not harness.scheduler.stalled_partitions


async def test_rescheduling_same_due_time_processes_once() -> None:
    harness = DeliverySchedulerHarness()
    stub = harness.add_partition(50)
    harness.scheduler.reschedule(stub)  # type: ignore[arg-type]
    harness.fire_next_timer()
    assert harness.released == ["t-0"]


async def test_removing_last_partition_cancels_pending_processing() -> None:
    harness = DeliverySchedulerHarness()
    stubs = [harness.add_partition(50) for _ in range(4)]
    harness.fire_next_timer()
    for stub in stubs:
        stub.delivery = None
        harness.scheduler.reschedule(stub)  # type: ignore[arg-type]
    assert not harness.pending_timers
    harness.add_partition(90)
    assert harness.pending_timers


async def test_partition_removed_while_queued_is_skipped() -> None:
    harness = DeliverySchedulerHarness()
    *_, last = [harness.add_partition(50) for _ in range(4)]
    harness.fire_next_timer()
    last.delivery = None
    harness.scheduler.reschedule(last)  # type: ignore[arg-type]
    await settle()
    assert harness.released == ["t-0", "t-1", "t-2"] and len(harness.scheduler) == 3


async def test_stale_heap_entries_are_bounded() -> None:
    harness = DeliverySchedulerHarness()
    stub = harness.add_partition(10_000_000)
    for due_ms in range(9_000_000, 9_000_000 - 3 * STALE_HEAP_ENTRY_ALLOWANCE, -1):
        stub.due_ms = due_ms
        harness.scheduler.reschedule(stub)  # type: ignore[arg-type]
    assert len(harness.scheduler._heap) <= STALE_HEAP_ENTRY_ALLOWANCE + 2


async def test_stale_due_time_causes_no_wakeup() -> None:
    harness = DeliverySchedulerHarness()
    harness.add_partition(50)
    later = harness.add_partition(700)
    later.due_ms = 900
    harness.scheduler.reschedule(later)  # type: ignore[arg-type]
    assert [harness.fire_next_timer(), harness.fire_next_timer()] == [50, 850]
    assert harness.released == ["t-0", "t-1"]
