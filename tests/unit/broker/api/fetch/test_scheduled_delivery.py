"""Tests for scheduled delivery in Fetch, ListOffsets and DeleteRecords, using a simulated clock.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp plus a clock
uncertainty margin has passed. It is then due. The delivery watermark is the offset of the first pending batch, and
consumers cannot read past it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from odradek.broker.partition.partition import READ_COMMITTED
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST, MAX_TIMESTAMP
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS, FOREVER, TOPIC, ScheduledTopicHarness
from tests.support.runner.waiting import settle, wait_until
from tests.unit.broker.api.fetch.test_handler import Consumer, offsets
from tests.unit.broker.api.fetch.test_read_committed import aborted, begin_transaction, end_transaction

HOUR_MS = 3_600_000


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[ScheduledTopicHarness]:
    broker = ScheduledTopicHarness(tmp_path)
    broker.create()
    yield broker
    await broker.close()


@pytest.fixture
async def consumer(broker: ScheduledTopicHarness) -> Consumer:
    return Consumer(broker.host)


async def fetch_offsets(consumer: Consumer, offset: int = 0, **options: int) -> list[int]:
    """Fetch the visible batches and return their base offsets."""
    data = await consumer.fetch_partition((TOPIC, 0, offset), **options)
    assert not data.error_code
    return offsets(data)


def poll(consumer: Consumer, offset: int = 0, **options: int) -> asyncio.Task[list[int]]:
    """Start a long poll."""
    return asyncio.ensure_future(fetch_offsets(consumer, offset, max_wait_ms=30_000, **options))


async def wait_for_delayed_fetches(broker: ScheduledTopicHarness, count: int = 1) -> None:
    await wait_until(lambda: len(broker.partition.waiters) == count)


# --- visibility ---


async def test_record_is_hidden_until_timestamp_plus_clock_uncertainty(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    assert await broker.produce(1000) == (0, 0)
    data = await consumer.fetch_partition((TOPIC, 0, 0))
    assert (offsets(data), data.error_code, data.high_watermark, data.last_stable_offset) == ([], 0, 1, 1)
    assert broker.partition.log.log_end_offset == 1
    assert await broker.list_offset(LATEST) == 0
    broker.advance_ms(1249)
    assert await fetch_offsets(consumer) == []
    assert await broker.list_offset(LATEST) == 0
    broker.advance_ms(1)
    assert await broker.list_offset(LATEST) == 1
    assert await fetch_offsets(consumer) == [0]


async def test_fetch_sees_due_record_before_scheduler_runs(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    await broker.produce(1000)
    broker.host.clock.wall_ms += 1249
    assert await fetch_offsets(consumer) == []
    broker.host.clock.wall_ms += 1
    assert await fetch_offsets(consumer) == [0]


@pytest.mark.parametrize("at", [10**12, -1])
async def test_past_or_missing_timestamp_is_visible_immediately(
    broker: ScheduledTopicHarness, consumer: Consumer, at: int
) -> None:
    assert await broker.produce(at=at) == (0, 0)
    assert await fetch_offsets(consumer) == [0]
    assert await broker.produce(-CLOCK_UNCERTAINTY_MS) == (0, 1)
    assert await fetch_offsets(consumer, 1) == [1]


async def test_current_timestamp_is_visible_after_clock_uncertainty(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(0)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS - 1)
    assert await fetch_offsets(consumer) == []
    broker.advance_ms(1)
    assert await fetch_offsets(consumer) == [0]


async def test_pending_record_blocks_later_due_record(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    await broker.produce(10_000)
    await broker.produce(at=10**12)
    for _ in range(2):
        assert await fetch_offsets(consumer) == []
        assert await fetch_offsets(consumer, 1) == []  # seeking past the pending record does not help
        broker.advance_ms(10_249 // 2)
    broker.advance_ms(2)
    assert await fetch_offsets(consumer) == [0, 1]


async def test_a_long_poll_returns_when_a_record_comes_due(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    await broker.produce(1000)
    poll_task = poll(consumer)
    await wait_for_delayed_fetches(broker)
    broker.advance_ms(1249)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not poll_task.done()
    broker.advance_ms(1)
    async with asyncio.timeout(5):
        assert await poll_task == [0]
    assert not broker.partition.waiters


async def test_expired_long_poll_returns_due_record_before_scheduler_runs(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(1000)
    poll_task = asyncio.ensure_future(fetch_offsets(consumer, max_wait_ms=20))
    await wait_for_delayed_fetches(broker)
    broker.host.clock.wall_ms += 1250
    async with asyncio.timeout(5):
        assert await poll_task == [0]
    assert not broker.host.delivery_stats.wakeups


async def test_fetch_at_exact_due_time_does_not_wait(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    await broker.produce(1000)
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    async with asyncio.timeout(5):
        assert await poll(consumer) == [0]
    assert not broker.host.delivery_stats.wakeups


async def test_min_bytes_counts_only_visible_records(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    await broker.produce(-1000)
    size = broker.partition.log.size_bytes
    await broker.produce(1000)
    poll_task = poll(consumer, min_bytes=size + 1)
    await wait_for_delayed_fetches(broker)
    await broker.produce(-1000)
    await settle(10)
    assert not poll_task.done()
    broker.advance_ms(1250)
    async with asyncio.timeout(5):
        assert await poll_task == [0, 1, 2]


async def test_append_after_pending_record_does_not_wake_fetch(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(1000)
    poll_task = poll(consumer)
    await wait_for_delayed_fetches(broker)
    (waiter,) = broker.partition.waiters
    await broker.produce(-1000)
    assert list(broker.partition.waiters) == [waiter], "a woken waiter would have removed itself"
    poll_task.cancel()


async def test_read_committed_is_limited_by_lso_and_delivery_watermark(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    partition = broker.partition
    await broker.produce(-1000)
    begin_transaction(partition, 5)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    assert await fetch_offsets(consumer, isolation_level=READ_COMMITTED) == [0]
    assert await fetch_offsets(consumer) == [0, 1]
    end_transaction(partition, 5, commit=True)
    assert await fetch_offsets(consumer, isolation_level=READ_COMMITTED) == [0, 1]  # the marker itself is pending
    assert await broker.list_offset(isolation_level=READ_COMMITTED) == 2
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    assert await broker.list_offset(isolation_level=READ_COMMITTED) == 3
    await broker.produce(1000)
    begin_transaction(partition, 6)
    assert await fetch_offsets(consumer, 3, isolation_level=READ_COMMITTED) == []
    assert partition.log.last_stable_offset == 4
    broker.advance_ms(1000 + CLOCK_UNCERTAINTY_MS)
    assert await fetch_offsets(consumer, 3, isolation_level=READ_COMMITTED) == [3]


async def test_commit_wakes_read_committed_fetch_for_due_records(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    begin_transaction(broker.partition, 5)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    poll_task = poll(consumer, isolation_level=READ_COMMITTED)
    await wait_for_delayed_fetches(broker)
    end_transaction(broker.partition, 5, commit=True)
    async with asyncio.timeout(5):
        assert await poll_task == [0]


async def test_records_aborted_while_pending_are_reported_as_aborted(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    begin_transaction(broker.partition, 5)
    end_transaction(broker.partition, 5, commit=False)
    data = await consumer.fetch_partition((TOPIC, 0, 0), isolation_level=READ_COMMITTED)
    assert (offsets(data), aborted(data)) == ([], [])
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    data = await consumer.fetch_partition((TOPIC, 0, 0), isolation_level=READ_COMMITTED)
    assert (offsets(data), aborted(data)) == ([0, 1], [(5, 0)])


# --- replicas, deletion and offset lookups ---


async def test_acks_all_and_replicas_ignore_delivery_watermark(
    broker: ScheduledTopicHarness,
) -> None:
    assert await broker.produce(1000, acks=-1) == (0, 0)
    log = broker.partition.log
    assert (log.high_watermark, await broker.list_offset(LATEST, replica_id=2)) == (1, 1)
    copied = log.read(0, max_bytes=1 << 20, max_offset=log.log_end_offset, min_one_batch=True)
    assert copied.region is not None
    copied.region.release()


async def test_delete_records_stops_at_the_first_pending_record(broker: ScheduledTopicHarness) -> None:
    for ms in (-1000, -1000, 1000, -1000):
        await broker.produce(ms)
    assert await broker.delete_records(5) == (ErrorCode.OFFSET_OUT_OF_RANGE, -1)
    assert await broker.delete_records(1) == (0, 1)
    assert await broker.delete_records(4) == (0, 2)
    assert await broker.delete_records(-1) == (0, 2)
    assert await broker.delete_records(0) == (0, 2)
    broker.advance_ms(1250)
    assert await broker.delete_records(-1) == (0, 4)


async def test_timestamp_lookups_include_pending_records(broker: ScheduledTopicHarness) -> None:
    for ms in (-1000, 1000, 5000, 2000):
        await broker.produce(ms)
    assert await broker.list_offset(LATEST) == 1
    assert await broker.list_offset(EARLIEST) == 0
    assert await broker.list_offset(MAX_TIMESTAMP) == 2
    assert await broker.list_offset(broker.now_ms + 1001) == 2
    assert await broker.list_offset(broker.now_ms + 5001) == -1


# --- truncation, clock changes, restarts and mode changes ---


async def test_records_appended_after_truncation_use_their_own_due_time(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(at=10**12)
    await broker.produce(1000)
    assert await broker.list_offset() == 1
    broker.partition.log.truncate_to(0)
    assert await fetch_offsets(consumer) == []
    assert await broker.list_offset() == 0
    await broker.produce(at=10**12)
    assert await fetch_offsets(consumer) == [0]
    await broker.produce(2000)
    broker.advance_ms(1250)
    assert await fetch_offsets(consumer) == [0]


async def test_visible_records_stay_visible_when_clock_goes_back(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(0)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    assert await fetch_offsets(consumer) == [0]
    broker.shift_wall_clock(-HOUR_MS)
    assert await fetch_offsets(consumer) == [0]
    await broker.produce(0)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS - 1)
    assert await fetch_offsets(consumer) == [0]
    broker.advance_ms(1)
    assert await fetch_offsets(consumer) == [0, 1]


async def test_forward_clock_jump_is_detected_within_one_second(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(HOUR_MS)
    poll_task = poll(consumer)
    await wait_for_delayed_fetches(broker)
    broker.shift_wall_clock(HOUR_MS + CLOCK_UNCERTAINTY_MS)
    broker.advance_ms(1000)
    async with asyncio.timeout(5):
        assert await poll_task == [0]


async def test_visibility_is_preserved_across_restart(broker: ScheduledTopicHarness) -> None:
    await broker.produce(0)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    await broker.produce(1000)
    await broker.produce(at=10**12)
    restarted = await broker.restart()
    consumer = Consumer(restarted.host)
    assert await restarted.list_offset() == 1
    assert await fetch_offsets(consumer) == [0]
    poll_task = poll(consumer, 1)
    await wait_for_delayed_fetches(restarted)
    restarted.advance_ms(1250)
    async with asyncio.timeout(5):
        assert await poll_task == [1, 2]
    await restarted.close()


async def test_switch_to_immediate_mode_wakes_delayed_fetch(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    await broker.produce(HOUR_MS)
    poll_task = poll(consumer)
    await wait_for_delayed_fetches(broker)
    broker.configure(delivery_mode="immediate")
    async with asyncio.timeout(5):
        assert await poll_task == [0]
    assert await broker.list_offset() == 1
    assert broker.host.timers.next_in_ms is None


async def test_switch_to_scheduled_mode_hides_future_records(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    broker.configure(delivery_mode="immediate", message_timestamp_after_max_ms=FOREVER)
    await broker.produce(-HOUR_MS)
    await broker.produce(HOUR_MS)
    assert await fetch_offsets(consumer) == [0, 1]
    broker.configure(delivery_mode="scheduled")
    assert await fetch_offsets(consumer) == [0]
    assert await broker.list_offset() == 1
    poll_task = poll(consumer, 1)
    await wait_for_delayed_fetches(broker)
    broker.advance_ms(HOUR_MS + CLOCK_UNCERTAINTY_MS)
    async with asyncio.timeout(5):
        assert await poll_task == [1]


async def test_visible_records_stay_visible_across_mode_changes(
    broker: ScheduledTopicHarness, consumer: Consumer
) -> None:
    await broker.produce(0)
    broker.advance_ms(CLOCK_UNCERTAINTY_MS)
    assert await fetch_offsets(consumer) == [0]
    broker.configure(delivery_mode="immediate")
    broker.shift_wall_clock(-HOUR_MS)
    broker.configure(delivery_mode="scheduled")
    assert await fetch_offsets(consumer) == [0]


@pytest.mark.parametrize("codec", [0, 1, 2, 3, 4], ids=["none", "gzip", "snappy", "lz4", "zstd"])
async def test_batch_becomes_visible_at_its_max_timestamp(
    broker: ScheduledTopicHarness, consumer: Consumer, codec: int
) -> None:
    assert await broker.produce(100, 2000, 50, codec=codec) == (0, 0)
    broker.advance_ms(2249)
    assert await fetch_offsets(consumer) == []
    assert await broker.list_offset() == 0
    broker.advance_ms(1)
    assert await fetch_offsets(consumer) == [0]
    assert await broker.list_offset() == 3


async def test_immediate_topic_ignores_future_timestamps(broker: ScheduledTopicHarness, consumer: Consumer) -> None:
    broker.configure(delivery_mode="immediate", message_timestamp_after_max_ms=FOREVER)
    await broker.produce(at=FOREVER)
    assert await fetch_offsets(consumer) == [0]
    assert (await broker.list_offset(), broker.partition.log.delivery) == (1, None)
    assert not len(broker.host.delivery_scheduler) and broker.host.timers.next_in_ms is None
