"""Tests for direct writes to preallocated logs: acknowledgement, batching, failures and deletion.

In the `gated` harness, each disk operation blocks until the test calls `release` (one operation) or `open` (all).
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from odradek.broker.background import log_io as background
from odradek.broker.partition import admission
from odradek.broker.partition.internal_log import InternalTopicLog
from odradek.broker.partition.partition import READ_UNCOMMITTED
from odradek.broker.runtime.executors import Pool
from odradek.config.views import LogConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.protocol.records.compression import CompressionType
from odradek.storage.errors import StorageFailure
from odradek.storage.log.direct_writes import DirectWritePlan
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.gated_io import GatedProduceHarness
from tests.support.harnesses.recording_watcher import RecordingWatcher
from tests.support.runner.waiting import settle
from tests.support.sim.logs import batch_headers, read_all

DIRECT = LogConfig(preallocate=True, segment_bytes=1 << 20)


@pytest.fixture(autouse=True)
def _require_direct_io(tmp_path: Path, gated: GatedProduceHarness) -> None:
    path = str(tmp_path / "probe")
    gated.host.fs.open(path, create=True).close()
    file = gated.host.fs.open_direct(path)
    if file is None:
        pytest.skip("the file system of the test directory does not support O_DIRECT")
    file.close()


async def test_append_is_acknowledged_and_visible_after_write(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=DIRECT)
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    produce = gated.send("t")
    await settle()
    assert (produce.done(), partition.acknowledgement.is_pending(1)) == (False, True)
    assert (partition.log.log_end_offset, partition.fetch_upper_bound(READ_UNCOMMITTED), waiter.changed) == (
        1,
        0,
        set(),
    )
    gated.executors.release()
    assert await produce == [(0, 0)]
    assert (partition.fetch_upper_bound(READ_UNCOMMITTED), waiter.changed) == (1, {partition})
    assert not partition.acknowledgement.is_pending(1)
    assert gated.executors.executed == [(Pool.WRITE, str(Path(partition.log.path).parent))]


async def test_appends_during_write_are_batched(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=DIRECT)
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
    assert len(gated.executors.executed) == 2
    assert [header.base_offset for header in batch_headers(read_all(partition.log))] == [0, 1, 2, 3, 4]


async def test_roll_during_write_loses_no_data(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(preallocate=True, segment_bytes=300))
    produce = [gated.send("t") for _ in range(10)]
    await settle()
    assert partition.log.segment_count == 4
    gated.executors.open()
    assert [await task for task in produce] == [[(0, offset)] for offset in range(10)]
    await settle()
    assert [header.base_offset for header in batch_headers(read_all(partition.log))] == list(range(10))
    lengths = [segment.log.open().size() for segment in partition.log._state.segments]
    assert lengths[:3] == [segment.size for segment in partition.log._state.segments][:3]
    assert partition.log.recovery_point == 9


async def test_acks_0_producer_blocks_at_unwritten_bytes_limit(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "MAX_UNWRITTEN_BYTES", 100)
    partition = gated.host.create("t", config=DIRECT)
    assert [await gated.send("t", acks=0), await gated.send("t", acks=0)] == [[], []]
    third, fourth = gated.send("t", acks=0), gated.send("t", acks=0)
    await settle()
    assert (third.done(), fourth.done(), partition.log.log_end_offset) == (False, False, 2)
    gated.executors.open()
    assert [await third, await fourth] == [[], []]
    await settle()
    assert (partition.log.high_watermark, partition.admission.has_append_capacity) == (4, True)


@pytest.mark.parametrize(("name", "value"), [("MAX_UNWRITTEN_BYTES_PER_DIR", 100), ("MAX_WRITING_LOGS_PER_DIR", 1)])
async def test_backlog_of_a_directory_blocks_only_its_preallocated_logs(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch, name: str, value: int
) -> None:
    monkeypatch.setattr(background, name, value)
    partitions = [gated.host.create(topic, config=DIRECT) for topic in "abcd"]
    for partition in [*partitions, gated.host.create("buffered")]:
        partition.log.disk = partitions[0].log.disk  # as with the broker's file system
    produce = gated.send(*"abcd", acks=0)
    await settle()
    assert [partition.log.log_end_offset for partition in partitions] == [1, 1, 0, 0]
    assert await gated.send("buffered") == [(0, 0)]
    gated.executors.open()
    await produce
    await settle()
    assert all(partition.log.high_watermark == 1 for partition in partitions)
    assert all(partition.admission.has_append_capacity for partition in partitions)


async def test_least_recently_written_tail_caches_are_evicted(gated: GatedProduceHarness) -> None:
    limit = gated.host.tail_caches
    limit.max_bytes = 5000
    gated.executors.open()
    sizes = {**{f"small{index}": 1000 for index in range(8)}, "huge": 3000}
    logs = {topic: gated.host.create(topic, config=DIRECT).log for topic in sizes}
    for topic, size in sizes.items():
        assert await gated.send(topic, size=size) == [(0, 0)]
    caches = {topic: log._state.segments.active.log.direct_appender.cache for topic, log in logs.items()}
    cached = [topic for topic, cache in caches.items() if cache.start < cache.end]
    assert cached == ["small4", "small5", "small6", "small7"]
    assert limit.used_bytes == sum(cache.end - cache.start for cache in caches.values())
    assert await gated.send("small0") == [(0, 1)]
    assert [header.base_offset for header in batch_headers(read_all(logs["small0"]))] == [0, 1]
    await settle()
    for topic in sizes:
        gated.host.delete(topic)
    await settle()
    assert limit.used_bytes == 0


@pytest.mark.parametrize(("target", "grows"), [("uncompressed", True), ("snappy", True), ("gzip", False)])
async def test_only_a_request_that_recompression_enlarges_keeps_a_slot_until_it_is_appended(
    gated: GatedProduceHarness, target: str, grows: bool
) -> None:
    paused, other = (gated.host.create(topic, config=LogConfig(compression_type=target)) for topic in "ab")
    paused.admission.pause_appends()
    value = bytes(range(256)) + bytes(100_000)
    batch = build_batch([(b"k", value)], timestamp=NOW_MS, codec=CompressionType.ZSTD)

    async def run_cpu(call, tenant):
        return call()

    gated.executors.substitutes[Pool.CPU] = run_cpu
    first, second = gated.send("a", batch=batch), gated.send("b", batch=batch)
    await settle()
    assert (gated.recompressions.used, other.log.log_end_offset) == ((1, 0) if grows else (0, 1))
    paused.admission.resume_appends()
    assert (await first, await second, gated.recompressions.used) == ([(0, 0)], [(0, 0)], 0)


async def test_produce_waits_for_write_and_required_flush(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(preallocate=True, flush_on_append=True))
    produce = gated.send("t")
    await settle()
    assert len(gated.executors.waiting) == 1
    gated.executors.release()
    await settle()
    assert (produce.done(), partition.log.direct_writes.has_unwritten, partition.log.high_watermark) == (
        False,
        False,
        0,
    )
    gated.executors.release()
    assert await produce == [(0, 0)]
    assert (partition.log.recovery_point, partition.log.high_watermark) == (1, 1)
    gated.executors.open()
    await asyncio.gather(*(gated.send("t") for _ in range(5)))
    assert partition.log.recovery_point == partition.log.high_watermark == 6


async def test_checkpoint_flush_includes_buffered_data(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=DIRECT)
    produce = gated.send("t")
    await settle()
    flushed = asyncio.create_task(gated.disk.flusher.flush(partition))
    await settle()
    assert not flushed.done()
    gated.executors.open()
    await asyncio.gather(produce, flushed)
    assert partition.log.recovery_point == 1


async def test_coordinator_append_waits_for_high_watermark(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=DIRECT)
    log = InternalTopicLog("t", gated.host.manager, gated.executors)
    written = asyncio.create_task(log.append(0, build_batch([(b"k", b"v")], timestamp=NOW_MS)))
    await settle()
    assert not written.done()
    gated.executors.release()
    assert await written == 1
    assert partition.log.high_watermark == 1


async def test_failed_write_returns_storage_error_to_all_waiters(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = gated.host.create("t", config=DIRECT)
    runs = []

    def fail(write: DirectWritePlan) -> None:
        runs.append(write)
        raise StorageFailure("I/O error", partition.log.path)

    monkeypatch.setattr(DirectWritePlan, "run", fail)
    first = gated.send("t")
    await settle()
    second = gated.send("t")
    await settle()
    gated.executors.open()
    storage_error = [(ErrorCode.KAFKA_STORAGE_ERROR, -1)]
    assert [await first, await second] == [storage_error, storage_error]
    assert gated.host.failed_dirs == [str(Path(partition.log.path).parent)]
    assert (partition.log.high_watermark, len(runs)) == (0, 1)


async def test_unexpected_write_exception_fails_waiters(
    gated: GatedProduceHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    gated.host.create("t", config=DIRECT)

    def broken(write: DirectWritePlan) -> None:
        raise AssertionError("injected failure")

    monkeypatch.setattr(DirectWritePlan, "run", broken)
    produce = gated.send("t")
    await settle()
    gated.executors.release()
    assert await produce == [(ErrorCode.UNKNOWN_SERVER_ERROR, -1)]


async def test_topic_deletion_during_write_fails_waiters_and_keeps_directory_online(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=DIRECT)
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


async def test_preallocate_can_be_toggled_under_load(gated: GatedProduceHarness) -> None:
    partition = gated.host.create("t", config=LogConfig(segment_bytes=1 << 20))
    assert await gated.send("t") == [(0, 0)]
    assert not partition.acknowledgement.may_hold_appends
    gated.host.configure("t", DIRECT)
    blocked = gated.send("t")
    await settle()
    assert (blocked.done(), partition.log.high_watermark) == (False, 1)
    gated.host.configure("t", LogConfig(segment_bytes=1 << 20))
    subsequent = gated.send("t")
    await settle()
    assert (subsequent.done(), partition.acknowledgement.may_hold_appends) == (False, True)
    gated.executors.open()
    assert [await blocked, await subsequent] == [[(0, 1)], [(0, 2)]]
    await settle()
    assert not partition.acknowledgement.may_hold_appends
    assert await gated.send("t") == [(0, 3)]
    assert [header.base_offset for header in batch_headers(read_all(partition.log))] == [0, 1, 2, 3]


async def test_close_waits_for_in_flight_write(gated: GatedProduceHarness) -> None:
    gated.host.create("t", config=DIRECT)
    produce = gated.send("t")
    await settle()
    closed = asyncio.create_task(gated.disk.close())
    await settle()
    assert not closed.done()
    gated.executors.open()
    await closed
    assert await produce == [(0, 0)]
