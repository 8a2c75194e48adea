"""Tests for scheduled delivery with logs that are too long to scan inline or are unreadable.

On a topic with delivery.mode=scheduled, a batch is pending (hidden from consumers) until its timestamp plus a clock
uncertainty margin has passed. It is then due. The delivery watermark is the offset of the first pending batch, and
consumers cannot read past it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.runtime.executors import Pool
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import EARLIEST, LATEST
from odradek.protocol.records.builder import build_batch
from odradek.storage.delivery import search
from odradek.storage.delivery.timestamp_scan import STEPS_PER_READ
from odradek.storage.delivery.watermark import MAX_STEPS, MIN_STEPS
from odradek.storage.env.disk import Disk
from tests.support.harnesses.scheduled_topic import CLOCK_UNCERTAINTY_MS, TOPIC, ScheduledTopicHarness
from tests.support.runner.waiting import wait_until
from tests.support.sim.faulty_fs import FaultyFS
from tests.unit.broker.api.fetch.test_handler import Consumer
from tests.unit.broker.api.fetch.test_scheduled_delivery import fetch_offsets, poll, wait_for_delayed_fetches

HOUR_MS = 3_600_000
BATCH_COUNT = 1200
"""More batches than the broker scans on the event loop thread before it continues in an executor."""


@pytest.fixture
def fs() -> FaultyFS:
    return FaultyFS()


@pytest.fixture
async def broker(tmp_path: Path, fs: FaultyFS) -> AsyncIterator[ScheduledTopicHarness]:
    broker = ScheduledTopicHarness(tmp_path, fs=fs)
    broker.create(index_interval_bytes=1 << 30)
    yield broker
    await broker.close()


def fill(broker: ScheduledTopicHarness, count: int = BATCH_COUNT) -> None:
    """Append `count` batches that are due in one second, then one that is due in an hour."""
    for _ in range(count):
        broker.append(1000)
    broker.append(HOUR_MS)


def watermark(broker: ScheduledTopicHarness) -> int:
    delivery = broker.partition.log.delivery
    assert delivery is not None
    return delivery.watermark


async def test_long_log_is_scanned_in_executor_and_fetch_gets_partial_progress(
    broker: ScheduledTopicHarness,
) -> None:
    fill(broker)
    poll_task = poll(Consumer(broker.host))
    await wait_for_delayed_fetches(broker)
    broker.advance_ms(1000 + CLOCK_UNCERTAINTY_MS)
    delivery = broker.partition.log.delivery
    assert delivery is not None and delivery.is_lagging and 0 < delivery.watermark < BATCH_COUNT
    async with asyncio.timeout(5):
        assert (await poll_task)[0] == 0
    await wait_until(lambda: watermark(broker) == BATCH_COUNT)
    assert delivery.pending_timestamp is not None and not delivery.is_lagging
    broker.advance_ms(HOUR_MS)
    assert watermark(broker) == BATCH_COUNT + 1, "the pending batch found by the scan is scheduled"


async def test_partitions_share_scan_budget_and_each_makes_progress(
    broker: ScheduledTopicHarness, fs: FaultyFS
) -> None:
    names = [f"many{number}" for number in range(20)]
    config = broker.host.configs[TOPIC]
    partitions = [broker.host.create(name, config=config) for name in names]
    for partition in partitions:
        for in_ms in (*[1000] * 600, HOUR_MS):
            partition.append(build_batch([(b"k", b"v")], timestamp=broker.now_ms + in_ms))
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    fs.reads.clear()
    response = await Consumer(broker.host).fetch(*((name, 0, 0) for name in names))
    watermarks = [partition.delivery.watermark for partition in partitions]
    assert min(watermarks) > 0 and len(fs.reads) >= len(names)
    assert MAX_STEPS // 2 < sum(watermarks) + STEPS_PER_READ * len(fs.reads) <= 2 * MAX_STEPS + len(names) * MIN_STEPS
    assert all(topic.partitions[0].records for topic in response.responses)


async def test_list_offsets_and_delete_records_wait_for_scan(broker: ScheduledTopicHarness) -> None:
    fill(broker)
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    assert await broker.list_offset() == BATCH_COUNT
    for _ in range(BATCH_COUNT):
        broker.append(1000)
    broker.append(2 * HOUR_MS)
    broker.host.clock.wall_ms += HOUR_MS
    assert await broker.delete_records(-1) == (0, 2 * BATCH_COUNT + 1)


async def test_list_offsets_and_delete_records_time_out_during_scan(
    broker: ScheduledTopicHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    io_allowed = asyncio.Event()

    async def blocked_run_io(pool: Pool, call: Callable[[], Any], **disks: Disk) -> Any:
        await io_allowed.wait()
        return call()

    monkeypatch.setattr(broker.host.delivery_scheduler._searcher, "_executors", SimpleNamespace(run=blocked_run_io))
    fill(broker)
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    async with asyncio.timeout(5):
        assert await broker.try_list_offset(LATEST, 1) == (ErrorCode.REQUEST_TIMED_OUT, -1)
        assert await broker.delete_records(-1, 0) == (ErrorCode.REQUEST_TIMED_OUT, -1)
        assert broker.partition.log.log_start_offset == 0
        assert await broker.try_list_offset(EARLIEST, 1) == (0, 0)
        lookup_task = asyncio.ensure_future(broker.try_list_offset(LATEST, 0))  # 0 selects the default timeout
        await asyncio.sleep(0)
        io_allowed.set()
        assert await lookup_task == (0, BATCH_COUNT)
        assert await broker.delete_records(-1, 0) == (0, BATCH_COUNT)


async def test_scan_continues_past_segment_limit(
    broker: ScheduledTopicHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "MAX_SEGMENTS", 1)
    broker.configure(segment_bytes=100)
    fill(broker, 80)
    broker = await broker.restart()
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    assert await broker.list_offset() == 80
    await broker.close()


async def test_topic_deletion_wakes_scan_waiters(broker: ScheduledTopicHarness) -> None:
    fill(broker)
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    waiting = asyncio.ensure_future(broker.partition.wait_for_delivery_watermark())
    await asyncio.sleep(0)
    broker.host.delete(TOPIC)
    async with asyncio.timeout(5):
        await waiting


async def test_shutdown_wakes_scan_waiters(broker: ScheduledTopicHarness) -> None:
    fill(broker)
    broker.host.clock.wall_ms += 1000 + CLOCK_UNCERTAINTY_MS
    waiting = asyncio.ensure_future(broker.partition.wait_for_delivery_watermark())
    await asyncio.sleep(0)
    await broker.host.delivery_scheduler.close()
    async with asyncio.timeout(5):
        await waiting
    assert broker.host.timers.next_in_ms is None


async def test_read_errors_hold_back_watermark_until_log_is_readable(
    broker: ScheduledTopicHarness, fs: FaultyFS, caplog: pytest.LogCaptureFixture
) -> None:
    await broker.produce(-1000)
    for ms in (100, 200, HOUR_MS):
        await broker.produce(ms)
    poll_task = poll(Consumer(broker.host), 1)
    await wait_for_delayed_fetches(broker)
    fault = fs.inject_fault("read", broker.directory, ".log")
    broker.advance_ms(1000)
    assert watermark(broker) == 1
    assert await broker.list_offset() == 1
    assert broker.partition.visible_end_offset(4) == 1 and not broker.host.failed_dirs
    broker.advance_ms(5000)
    await wait_until(lambda: fault.hit_count > 3)
    assert len([line for line in caplog.records if line.levelno >= logging.ERROR]) == 1
    fs.faults.clear()
    await wait_until(lambda: broker.host.timers.next_in_ms is not None)
    broker.advance_ms(2000)
    async with asyncio.timeout(5):
        assert await poll_task == [1, 2]


async def test_fully_due_segments_are_read_only_to_check_indexes(broker: ScheduledTopicHarness, fs: FaultyFS) -> None:
    broker.configure(segment_bytes=100)
    for _ in range(100):
        broker.append(-1000)
    broker.append(HOUR_MS)
    assert broker.partition.log.segment_count == 101
    restarted = await broker.restart()
    fs.reads.clear()
    assert await restarted.list_offset() == 100
    assert sum(path.endswith(".log") for path in fs.reads) <= 3 * 101
    await restarted.close()


async def test_immediate_topic_reads_no_batch_headers(broker: ScheduledTopicHarness, fs: FaultyFS) -> None:
    broker.configure(delivery_mode="immediate")
    for _ in range(10):
        broker.append(1000)
    consumer = Consumer(broker.host)
    await fetch_offsets(consumer)
    fs.reads.clear()
    broker.advance_ms(5000)
    assert await broker.list_offset() == 10
    await consumer.fetch_partition((TOPIC, 0, 10))
    assert not fs.reads
