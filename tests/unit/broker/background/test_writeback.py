"""Tests for background writeback, append backpressure and ordering.

A writeback syncs the log file after each window of appended data (`writeback_window_bytes`). In the `gated` harness,
each disk operation blocks until the test calls `release` (one operation) or `open` (all).
"""

from __future__ import annotations

import asyncio
import os.path

import pytest

from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.log.flush import WritebackPlan
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.gated_io import GatedProduceHarness
from tests.support.runner.waiting import settle

BATCH_BYTES = len(build_batch([(b"k", b"v" * 20)], timestamp=NOW_MS))
TWO_BATCH_WINDOW = LogConfig(writeback_window_bytes=2 * BATCH_BYTES)


async def fill_windows(gated: GatedProduceHarness, windows: int) -> None:
    for _ in range(2 * windows):
        ((code, _),) = await gated.send("t")
        assert code == 0
    await settle()


async def test_third_full_window_pauses_appends_until_sync_completes(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=TWO_BATCH_WINDOW)
    await fill_windows(gated, 3)
    assert len(gated.executors.waiting) == 2
    waiting = [gated.send("t") for _ in range(2)]
    await settle()
    assert not any(task.done() for task in waiting)
    assert (partition.log.log_end_offset, gated.disk.writeback_scheduler.append_pause_count) == (6, 1)
    gated.executors.release()
    assert [await task for task in waiting] == [[(0, 6)], [(0, 7)]]
    assert partition.log.recovery_point == 0


async def test_at_most_two_writebacks_in_flight_and_appends_stay_ordered(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=TWO_BATCH_WINDOW)
    sent = [gated.send("t") for _ in range(40)]
    while not all(task.done() for task in sent):
        await settle()
        assert gated.disk.writeback_scheduler.running_count <= 2
        if gated.executors.waiting:
            gated.executors.release()
    assert [await task for task in sent] == [[(0, offset)] for offset in range(40)]


async def test_paused_appends_resume_one_at_a_time(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(writeback_window_bytes=BATCH_BYTES))
    await fill_windows(gated, 1)
    assert partition.log.log_end_offset == 2
    assert await gated.send("t") == [(0, 2)]
    queued = [gated.send("t") for _ in range(10)]
    await settle()
    assert partition.log.log_end_offset == 3
    gated.executors.release()
    await settle()
    assert partition.log.log_end_offset == 4
    gated.executors.open()
    assert [await task for task in queued] == [[(0, offset)] for offset in range(3, 13)]


async def test_directory_runs_one_writeback_at_a_time_until_a_partition_falls_behind(
    gated: GatedProduceHarness,
) -> None:
    log_dirs = set()
    for topic in "stuv":
        partition = gated.host.create(topic, config=LogConfig(writeback_window_bytes=BATCH_BYTES))
        log_dirs.add(os.path.dirname(partition.log.path))
        await gated.send(topic)
    await settle()
    assert len(gated.executors.waiting) == len(log_dirs) < gated.disk.writeback_scheduler.running_count
    await gated.send("v")
    await settle()
    assert len(gated.executors.waiting) == len(log_dirs) + 1


async def test_other_partitions_do_not_wait(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=TWO_BATCH_WINDOW)
    gated.host.create("u", config=TWO_BATCH_WINDOW)
    await fill_windows(gated, 3)
    assert await gated.send("u") == [(0, 0)]


async def test_coordinator_append_is_not_paused(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=TWO_BATCH_WINDOW)
    await fill_windows(gated, 3)
    log = InternalTopicLog("t", gated.host.manager, gated.executors)
    assert await resolve(log.append(0, build_batch([(b"k", b"v")], timestamp=NOW_MS))) == 7
    assert partition.log.high_watermark == 7


async def test_multi_partition_request_completes_after_pause(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=TWO_BATCH_WINDOW)
    gated.host.create("u", config=TWO_BATCH_WINDOW)
    await fill_windows(gated, 3)
    both = gated.send("u", "t", acks=1)
    await settle()
    assert not both.done()
    gated.executors.release()
    assert await both == [(0, 0), (0, 6)]


async def test_failed_writeback_takes_directory_offline(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = gated.host.create("t", config=TWO_BATCH_WINDOW)

    def fail(plan: WritebackPlan) -> None:
        raise StorageFailure("I/O error", partition.log.path)

    monkeypatch.setattr(WritebackPlan, "run", fail)
    await fill_windows(gated, 3)
    waiting = gated.send("t")
    await settle()
    gated.executors.open()
    assert await waiting == [(ErrorCode.KAFKA_STORAGE_ERROR, -1)]
    assert len(gated.host.failed_dirs) == 1
    assert gated.disk.writeback_scheduler.running_count == 0


async def test_topic_deletion_fails_paused_appends(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=TWO_BATCH_WINDOW)
    await fill_windows(gated, 3)
    waiting = gated.send("t")
    await settle()
    gated.host.delete("t")
    assert await waiting == [(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)]
    gated.executors.open()
    await gated.disk.close()
    assert gated.host.failed_dirs == []


async def test_cancelled_waiter_does_not_block_others(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=TWO_BATCH_WINDOW)
    await fill_windows(gated, 3)
    cancelled, remaining = gated.send("t"), gated.send("t")
    await settle()
    cancelled.cancel()
    gated.executors.release()
    assert await asyncio.wait_for(remaining, 5) == [(0, 6)]


async def test_synced_pages_over_page_cache_limit_are_evicted_in_executor(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=LogConfig(writeback_window_bytes=8192))
    await gated.send("t", size=10_000)
    await settle()
    gated.executors.open()
    await gated.disk.close()
    ((path, position, size),) = gated.host.page_cache_evictions
    assert (path[-4:], position, size) == (".log", 0, 8192)
    assert gated.host.page_cache.dropped_bytes == 8192
    assert gated.executors.executed[-1][0] is Pool.BACKGROUND


async def test_zero_window_disables_writeback(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=LogConfig(writeback_window_bytes=0))
    for _ in range(20):
        await gated.send("t")
    await settle()
    assert (gated.executors.waiting, gated.disk.writeback_scheduler.running_count) == ([], 0)
