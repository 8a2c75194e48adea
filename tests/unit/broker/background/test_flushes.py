"""Tests for configured flushes: acknowledgement, visibility, batching, failures and deletion.

In the `gated` harness, each disk operation blocks until the test calls `release` (one operation) or `open` (all).
"""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.partition import READ_UNCOMMITTED
from odradek.broker.runtime.executors import Pool
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.log.flush import FlushPlan
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.gated_io import GatedProduceHarness
from tests.support.harnesses.recording_watcher import RecordingWatcher
from tests.support.runner.waiting import settle

ON_APPEND = LogConfig(flush_on_append=True)


def flush_messages_config(count: int, **options: int) -> LogConfig:
    return LogConfig(flush_messages=count, **options)


async def test_append_is_acknowledged_and_visible_after_required_flush(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    produce = gated.send("t")
    await settle()
    assert not produce.done()
    assert (partition.log.log_end_offset, partition.fetch_upper_bound(READ_UNCOMMITTED), waiter.changed) == (
        1,
        0,
        set(),
    )
    gated.executors.release()
    assert await produce == [(0, 0)]
    assert (partition.log.recovery_point, partition.fetch_upper_bound(READ_UNCOMMITTED)) == (1, 1)
    assert waiter.changed == {partition}


async def test_sequential_appends_are_flushed_individually(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=ON_APPEND)
    gated.executors.open()
    for offset in range(5):
        assert await gated.send("t") == [(0, offset)]
    assert len(gated.executors.executed) == 5


async def test_appends_during_flush_share_next_flush(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    first = gated.send("t")
    await settle()
    others = [gated.send("t") for _ in range(4)]
    await settle()
    gated.executors.release()
    await settle()
    assert first.done() and not any(task.done() for task in others)
    assert partition.log.high_watermark == 1
    gated.executors.release()
    assert [await task for task in others] == [[(0, 1)], [(0, 2)], [(0, 3)], [(0, 4)]]
    assert (len(gated.executors.executed), partition.log.recovery_point) == (2, 5)


async def test_appends_below_flush_messages_do_not_wait(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=flush_messages_config(3))
    assert [await gated.send("t"), await gated.send("t")] == [[(0, 0)], [(0, 1)]]
    assert (partition.log.high_watermark, gated.executors.waiting) == (2, [])
    third = gated.send("t")
    await settle()
    fourth = gated.send("t")  # needs no flush itself, but must not overtake the third
    await settle()
    assert (third.done(), fourth.done(), partition.log.high_watermark) == (False, False, 2)
    gated.executors.release()
    assert [await third, await fourth] == [[(0, 2)], [(0, 3)]]
    assert (partition.log.recovery_point, partition.log.high_watermark) == (3, 4)
    assert len(gated.executors.executed) == 1


async def test_large_batch_triggers_single_flush(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=flush_messages_config(3))
    partition.append(build_batch([(b"k", b"v")] * 10, timestamp=NOW_MS))
    gated.executors.open()
    await partition.acknowledgement.wait(10)
    assert (partition.log.recovery_point, len(gated.executors.executed)) == (10, 1)


async def test_acks_0_returns_immediately_but_is_invisible_until_flushed(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    assert await gated.send("t", acks=0) == []
    await settle()
    assert partition.log.high_watermark == 0
    gated.executors.release()
    await settle()
    assert partition.log.high_watermark == 1


async def test_partitions_of_one_request_are_flushed_concurrently(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=ON_APPEND)
    gated.host.create("u", config=ON_APPEND)
    gated.host.create("v")
    produce = gated.send("t", "u", "v")
    await settle()
    assert len(gated.executors.waiting) == 2
    gated.executors.release()
    await settle()
    assert not produce.done()
    gated.executors.release()
    assert await produce == [(0, 0), (0, 0), (0, 0)]


async def test_duplicate_batch_is_acknowledged_after_original_is_durable(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    idempotent_batch = build_batch([(b"k", b"v")], timestamp=NOW_MS, producer_id=5, producer_epoch=0, base_sequence=0)
    both = [gated.send("t", batch=idempotent_batch) for _ in range(2)]
    await settle()
    assert not any(task.done() for task in both)
    gated.executors.release()
    assert [await task for task in both] == [[(0, 0)], [(0, 0)]]
    assert partition.log.log_end_offset == 1


async def test_coordinator_append_waits_for_high_watermark(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    log = InternalTopicLog("t", gated.host.manager, gated.executors)
    written = asyncio.create_task(log.append(0, build_batch([(b"k", b"v")], timestamp=NOW_MS)))
    await settle()
    assert not written.done()
    gated.executors.release()
    assert await written == 1
    assert partition.log.high_watermark == 1


async def test_coordinator_log_is_read_in_directory_executor(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("__consumer_offsets")
    log = InternalTopicLog("__consumer_offsets", gated.host.manager, gated.executors)
    await resolve(log.append(0, build_batch([(b"k", b"v")], timestamp=NOW_MS)))
    first = asyncio.ensure_future(anext(log.scan(0)))
    await settle()
    assert not first.done()
    gated.executors.release()
    assert int.from_bytes((await first)[:8], "big") == 0
    assert gated.executors.executed == [(Pool.READ, os.path.dirname(partition.log.path))]


async def test_failed_fsync_fails_all_waiters_and_is_not_retried(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    runs = []

    def fail(plan: FlushPlan) -> None:
        runs.append(plan)
        raise StorageFailure("I/O error", partition.log.path)

    monkeypatch.setattr(FlushPlan, "run", fail)
    first = gated.send("t")
    await settle()
    second = gated.send("t")
    await settle()
    gated.executors.open()
    storage_error = [(ErrorCode.KAFKA_STORAGE_ERROR, -1)]
    assert [await first, await second] == [storage_error, storage_error]
    assert gated.host.failed_dirs == [str(Path(partition.log.path).parent)]
    assert (partition.log.recovery_point, len(runs)) == (0, 1)
    assert await gated.send("t") == storage_error


async def test_topic_deletion_during_flush_fails_waiters_and_keeps_directory_online(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=flush_messages_config(1, segment_bytes=100))
    first = gated.send("t")
    await settle()
    second = gated.send("t")
    await settle()
    gated.host.delete("t")
    unknown = [(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1)]
    assert [await first, await second] == [unknown, unknown]
    gated.executors.open()
    await settle()
    assert gated.host.failed_dirs == []


async def test_log_rename_during_flush_keeps_directory_online(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=flush_messages_config(1, segment_bytes=100))
    produce = gated.send("t")
    await settle()
    gated.host.logs.retire_current_log(partition.tp)
    gated.executors.open()
    await settle()
    assert gated.host.failed_dirs == []
    produce.cancel()


async def test_cancelled_waiter_does_not_affect_others(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=ON_APPEND)
    cancelled, remaining = gated.send("t"), gated.send("t")
    await settle()
    cancelled.cancel()
    await settle()
    gated.executors.release()
    assert await remaining == [(0, 1)]


async def test_config_change_applies_to_next_append(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t")
    await gated.send("t")
    gated.host.configure("t", ON_APPEND)
    blocked = gated.send("t")
    await settle()
    assert not blocked.done()
    gated.host.configure("t", LogConfig())
    subsequent = gated.send("t")
    await settle()
    assert (subsequent.done(), partition.log.high_watermark) == (False, 1)
    gated.executors.release()
    assert [await blocked, await subsequent] == [[(0, 1)], [(0, 2)]]
    assert await gated.send("t") == [(0, 3)]
    assert not partition.acknowledgement.may_hold_appends


async def test_flush_ms_batches_appends_without_blocking_producers(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(flush_ms=0))
    assert await gated.send("t") == [(0, 0)]
    assert partition.log.high_watermark == 1
    await gated.send("t")
    await settle()
    assert len(gated.executors.waiting) == 1
    gated.executors.release()
    await settle()
    assert partition.log.recovery_point == 2
    assert not gated.disk.flusher._timers
    await gated.send("t")
    assert gated.disk.flusher._timers


@pytest.mark.parametrize("first_ms, then_ms", [(600_000, 0), (2**62, 0), (600_000, 2**63 - 1), (0, 600_000)])
async def test_flush_ms_change_applies_to_unflushed_data(
    gated: GatedProduceHarness, first_ms: int, then_ms: int
) -> None:
    partition = gated.host.create("t", config=LogConfig(flush_ms=first_ms))
    await gated.send("t")
    gated.host.configure("t", LogConfig(flush_ms=then_ms))
    await settle()
    assert len(gated.executors.waiting) == (then_ms == 0)
    gated.executors.open()
    await settle()
    assert partition.log.recovery_point == (then_ms == 0)
    assert len(gated.disk.flusher._timers) == (then_ms == 600_000)


async def test_flush_scheduler_flushes_only_overdue_dirty_logs(gated: GatedProduceHarness) -> None:
    flusher, clock = gated.disk.flusher, gated.host.clock
    late = gated.host.create("late", config=LogConfig(flush_ms=1000))
    for name in ("soon", "never", "clean"):
        gated.host.create(name, config=LogConfig(flush_ms={"soon": 5000, "clean": 1000}.get(name, 2**63 - 1)))
    for name in ("late", "soon", "never"):
        await gated.send(name)
    clock.wall_ms += 999
    flusher.flush_dirty_logs(list(gated.host.manager))
    await settle()
    assert gated.executors.waiting == []
    clock.wall_ms += 1
    flusher.flush_dirty_logs(list(gated.host.manager))
    await settle()
    assert len(gated.executors.waiting) == 1
    gated.executors.open()
    await settle()
    assert late.log.recovery_point == 1


async def test_rolled_segment_is_flushed_in_background(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(segment_bytes=200))
    for offset in range(3):
        assert await gated.send("t") == [(0, offset)]
    assert partition.log.durability.sealed_end_offset == 2
    gated.executors.open()
    await settle()
    assert partition.log.recovery_point == 2
    assert gated.disk.flusher.poll_sealed_segments_flushed()
    assert not gated.disk.flusher.poll_sealed_segments_flushed()


async def test_close_waits_for_in_flight_flush(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=ON_APPEND)
    produce = gated.send("t")
    await settle()
    closed = asyncio.create_task(gated.disk.close())
    await settle()
    assert not closed.done()
    gated.executors.release()
    await closed
    assert await produce == [(0, 0)]


async def test_unexpected_flush_exception_fails_waiters(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    gated.host.create("t", config=ON_APPEND)

    def broken(plan: FlushPlan) -> None:
        raise AssertionError("injected failure")

    monkeypatch.setattr(FlushPlan, "run", broken)
    produce = gated.send("t")
    await settle()
    gated.executors.release()
    assert await produce == [(ErrorCode.UNKNOWN_SERVER_ERROR, -1)]


async def test_flush_requested_during_a_failing_flush_does_not_hang(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = gated.host.create("t", config=ON_APPEND)
    monkeypatch.setattr(FlushPlan, "run", lambda plan: 1 / 0)
    produce = gated.send("t")
    await settle()
    flush = asyncio.ensure_future(gated.host.disk.flusher.flush(partition))
    await settle()
    gated.executors.release()
    await produce
    await settle()
    assert flush.done()
