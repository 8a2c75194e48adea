"""Fetch from the remote tier, over a store that is slow, fails or has damaged objects."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from odradek.broker.partition.partition import READ_COMMITTED, Partition
from odradek.broker.remote import cache, reader
from odradek.broker.remote.downloads import MAX_BACKOFF_S
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.posix import PosixFile
from odradek.storage.errors import RemoteStorageError, StorageFailure
from odradek.storage.remote.layout import data_range, read_index_range
from odradek.storage.remote.metadata import RemoteLog, RemoteSegment
from tests.support.formats import batches
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost
from tests.support.harnesses.remote_reader import TIERED, TieredHost, open_tiered_host
from tests.support.runner.waiting import wait_until
from tests.unit.broker.api.fetch.test_handler import (
    BATCH_BYTES,
    MAX_BYTES,
    Consumer,
    batch,
    create_partition,
    offsets,
    partition_responses,
)
from tests.unit.broker.api.fetch.test_read_committed import aborted, begin_transaction, end_transaction

LONG_WAIT_MS = 600_000


@pytest.fixture
async def tiered(hosted: PartitionHost) -> AsyncIterator[TieredHost]:
    async with open_tiered_host(hosted) as tiered:
        yield tiered


@pytest.fixture
async def consumer(tiered: TieredHost) -> Consumer:
    consumer = Consumer(tiered.host)
    consumer.api.remote_reader = tiered.reader
    return consumer


def fill(tiered: TieredHost, partition: Partition, segments: int = 2, size: int = 4) -> list[RemoteSegment]:
    """Upload segments of one-record batches, two per chunk, and append one local batch."""
    uploaded = [tiered.upload(partition, [batch()] * size) for _ in range(segments)]
    partition.append(batch())
    return uploaded


async def consume(consumer: Consumer, end_offset: int, start_offset: int = 0, **options: int) -> list[int]:
    """Return the base offsets that a sequential consumer of t-0 receives."""
    received: list[int] = []
    while start_offset < end_offset:
        data = await consumer.fetch_partition(("t", 0, start_offset), **options)  # type: ignore[arg-type]
        received += offsets(data)
        assert received[-1] >= start_offset
        start_offset = received[-1] + 1
    return received


async def fetch_error(tiered: TieredHost, consumer: Consumer, offset: int) -> int:
    """Return the error code for t-0 once the downloads that a fetch causes have ended."""
    config = tiered.config
    tiered.configure(fetch_max_wait_ms=1)
    offsets(await consumer.fetch_partition(("t", 0, offset)))
    await tiered.settle()
    data = await consumer.fetch_partition(("t", 0, offset))
    offsets(data)
    tiered.config = config
    return data.error_code


@pytest.mark.parametrize("max_bytes", [1, BATCH_BYTES + 1, MAX_BYTES])
async def test_both_tiers_are_read_in_order_with_one_download_per_chunk(
    tiered: TieredHost, consumer: Consumer, max_bytes: int
) -> None:
    fill(tiered, tiered.create("t"), segments=3)
    assert await consume(consumer, 13, partition_max_bytes=max_bytes) == list(range(13))
    stats, requests = tiered.stats.topic("t"), tiered.store.requests
    assert len(set(requests)) == len(requests) == stats.fetch_requests == 3 + 6
    assert stats.fetch_bytes == sum(request.size for request in requests)
    await tiered.settle()
    assert tiered.stats.cache_bytes == 12 * BATCH_BYTES


async def test_a_read_returns_whole_batches_within_the_size_limits(tiered: TieredHost, consumer: Consumer) -> None:
    triple = build_batch([(None, b"v")] * 3, timestamp=NOW_MS)
    tiered.upload(tiered.create("t"), [triple] * 4, chunk_batches=4)
    create_partition(tiered.host, "local", 1)
    assert offsets(await consumer.fetch_partition(("t", 0, 4), partition_max_bytes=3 * len(triple) - 1)) == [3, 6]
    response = await consumer.fetch(("local", 0, 0), ("t", 0, 0), max_bytes=BATCH_BYTES + len(triple) - 1)
    assert [offsets(data) for data in partition_responses(response)] == [[0], []]


async def test_a_single_read_downloads_one_chunk_and_does_not_wait_for_min_bytes(
    tiered: TieredHost, consumer: Consumer
) -> None:
    fill(tiered, tiered.create("t"), size=8)
    data = await consumer.fetch_partition(("t", 0, 3), min_bytes=MAX_BYTES, max_wait_ms=LONG_WAIT_MS)
    assert (offsets(data), data.log_start_offset, data.high_watermark) == ([3], 0, 17)
    await tiered.settle()
    assert [(request.position, request.size) for request in tiered.store.data_requests] == [(2 * BATCH_BYTES,) * 2]


async def test_read_ahead_crosses_segments_and_stops_at_the_local_log(tiered: TieredHost, consumer: Consumer) -> None:
    fill(tiered, tiered.create("t"), segments=5, size=2)
    await consume(consumer, 6)
    await tiered.settle()
    tiered.store.is_open.clear()
    assert await consume(consumer, 11, 6) == list(range(6, 11))
    assert len(tiered.store.requests) == 10 and not tiered.stats.damaged_segments


async def test_a_slow_consumer_causes_no_read_ahead(tiered: TieredHost, consumer: Consumer) -> None:
    fill(tiered, tiered.create("t"), size=20)
    for offset in range(0, 10, 2):
        await consume(consumer, offset + 2, offset)
        await tiered.settle()
        tiered.advance_seconds(60)
    assert len(tiered.store.data_requests) == 5


@pytest.mark.parametrize("readers", [1, 2])
async def test_a_scan_bypasses_the_disk_unless_the_partition_has_another_reader(
    tiered: TieredHost, consumer: Consumer, readers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.remote.reader.MIN_SCAN_BYTES", 3 * BATCH_BYTES)
    monkeypatch.setattr("odradek.broker.remote.reader.MAX_READ_AHEAD_BYTES", 4 * BATCH_BYTES)
    fill(tiered, tiered.create("t"), segments=3, size=20)
    for offset in range(0, 60, 2):
        for _ in range(readers):
            assert offsets(await consumer.fetch_partition(("t", 0, offset))) == [offset, offset + 1]
    await tiered.settle()
    assert len(tiered.store.data_requests) == 30
    assert len(list(tiered.cache_dir.iterdir())) == (1 if readers == 1 else 30)


async def test_concurrent_scans_divide_the_memory_instead_of_writing_to_the_disk(
    tiered: TieredHost, consumer: Consumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "MIN_SCAN_BYTES", 0)
    monkeypatch.setattr(reader, "MIN_SCAN_READ_AHEAD_BYTES", 1)
    monkeypatch.setattr(reader, "CHUNK_BYTES", 2 * BATCH_BYTES)
    monkeypatch.setattr(cache, "MAX_MEMORY_BYTES", 16 * BATCH_BYTES)
    tiered.create("t", 2)
    for index in range(2):
        fill(tiered, tiered.host.manager.get("t", index), size=20)
    for offset in range(0, 40, 2):
        for index in range(2):
            assert offsets(await consumer.fetch_partition(("t", index, offset))) == [offset, offset + 1]
            await tiered.settle()
            assert tiered.stats.cache_bytes == 0
        if offset == 10:
            assert len(tiered.store.data_requests) == 2 * (6 + 2)  # each scan is two chunks ahead


async def test_a_download_is_shared_and_outlives_the_fetch(tiered: TieredHost, consumer: Consumer) -> None:
    fill(tiered, tiered.create("t"))
    tiered.store.is_open.clear()
    tiered.configure(fetch_max_wait_ms=1)
    for data in await asyncio.gather(*(consumer.fetch_partition(("t", 0, offset)) for offset in (0, 0, 1))):
        assert (data.error_code, offsets(data)) == (0, [])
    tiered.store.is_open.set()
    await tiered.settle()
    tiered.store.is_open.clear()
    assert offsets(await consumer.fetch_partition(("t", 0, 0))) == [0, 1]
    assert len(tiered.store.requests) == 2


async def test_a_slow_store_does_not_delay_local_partitions_and_the_session_keeps_trying(
    tiered: TieredHost, consumer: Consumer
) -> None:
    fill(tiered, tiered.create("t"))
    create_partition(tiered.host, "local", 1)
    tiered.store.is_open.clear()
    first = await consumer.fetch(("t", 0, 0), ("local", 0, 0), session=(0, 0), max_wait_ms=LONG_WAIT_MS)
    assert [offsets(data) for data in partition_responses(first)] == [[], [0]]
    tiered.store.is_open.set()
    await tiered.settle()
    assert offsets(await consumer.fetch_partition(("local", 0, 1), session=(first.session_id, 1))) == [0, 1]


@pytest.mark.parametrize("cache_bytes", [1, 6 * BATCH_BYTES])
@pytest.mark.parametrize("has_disk", [True, False])
async def test_partitions_take_turns_if_they_exceed_the_cache_and_the_queue(
    tiered: TieredHost, consumer: Consumer, cache_bytes: int, has_disk: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    tiered.configure(cache_bytes=cache_bytes, max_pending_tasks=3)
    monkeypatch.setattr(cache, "MAX_INDEX_MEMORY_BYTES", 1)
    if not has_disk:
        tiered.spare_bytes = 0
        monkeypatch.setattr(cache, "MAX_MEMORY_BYTES", cache_bytes)
    positions = dict.fromkeys(range(20), 0)
    tiered.create("t", len(positions))
    for index in positions:
        tiered.upload(tiered.host.manager.get("t", index), [batch()] * 4)
    while wanted := [("t", index, offset) for index, offset in positions.items() if offset < 4]:
        for data in partition_responses(await consumer.fetch(*wanted, partition_max_bytes=BATCH_BYTES)):
            for offset in offsets(data):
                assert offset == positions[data.partition_index]
                positions[data.partition_index] += 1
        assert tiered.stats.cache_bytes <= max(cache_bytes, 2 * BATCH_BYTES)
    assert len(tiered.store.data_requests) == 40


async def test_a_stuck_consumer_blocks_the_cache_only_until_its_lease_expires(
    tiered: TieredHost, consumer: Consumer
) -> None:
    tiered.configure(cache_bytes=1)
    fill(tiered, tiered.create("t"))
    assert offsets(await consumer.fetch_partition(("t", 0, 0), partition_max_bytes=1)) == [0]
    fetch = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 2)))
    await wait_until(lambda: tiered.stats.pending_reads)
    tiered.advance_seconds(cache.READ_LEASE_S / 2)
    assert offsets(await consumer.fetch_partition(("t", 0, 0), partition_max_bytes=1)) == [0]
    tiered.advance_seconds(cache.READ_LEASE_S / 2)
    assert offsets(await fetch) == [2, 3]


async def test_downloads_are_limited_by_the_thread_count_and_the_queue(tiered: TieredHost, consumer: Consumer) -> None:
    tiered.configure(threads=2, max_pending_tasks=3)
    fill(tiered, tiered.create("t"), segments=8, size=1)
    tiered.store.is_open.clear()
    fetches = asyncio.gather(*(consumer.fetch_partition(("t", 0, offset)) for offset in range(8)))
    await wait_until(lambda: tiered.store.requests)
    assert (len(tiered.store.requests), tiered.stats.pending_reads) == (2, 3)
    tiered.configure(threads=4)
    await wait_until(lambda: len(tiered.store.requests) == 4)
    tiered.store.is_open.set()
    assert [offsets(data) for data in await fetches] == [[offset] for offset in range(8)]


async def test_a_fetch_goes_before_queued_read_ahead(tiered: TieredHost, consumer: Consumer) -> None:
    tiered.configure(threads=1)
    tiered.upload(tiered.create("t"), [batch()] * 80, chunk_batches=8)
    await consume(consumer, 1, partition_max_bytes=1)
    tiered.store.is_open.clear()
    await consume(consumer, 8, 1, partition_max_bytes=1)
    fetch = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 78)))
    await wait_until(lambda: tiered.stats.pending_reads)
    tiered.store.is_open.set()
    assert offsets(await fetch) == [78, 79]
    await tiered.settle()
    assert [request.position // BATCH_BYTES for request in tiered.store.data_requests] == [0, 8, 72, 16, 24]


async def test_the_fetch_quota_delays_downloads(tiered: TieredHost, consumer: Consumer) -> None:
    fill(tiered, tiered.create("t"))
    await consume(consumer, 2)
    tiered.configure(max_bytes_per_second=1)
    fetch = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 2)))
    await wait_until(lambda: tiered.stats.pending_reads)
    assert await tiered.reader.timestamps.estimate_timestamp(tiered.host.manager.get("t", 0), 4) == NOW_MS
    assert tiered.stats.pending_reads == 1
    assert tiered.stats.fetch_throttle_seconds == 0
    tiered.advance_seconds(12)
    assert offsets(await fetch) == [2, 3]
    assert tiered.stats.fetch_throttle_seconds == pytest.approx(12)


async def test_read_committed_lists_the_aborted_transactions_of_each_read(
    tiered: TieredHost, consumer: Consumer
) -> None:
    partition = tiered.create("t")
    begin_transaction(partition, 1)
    for producer_id in (2, 3, 4):
        begin_transaction(partition, producer_id, 2)
        end_transaction(partition, producer_id, commit=producer_id == 3)
    end_transaction(partition, 1, commit=False)
    partition.append(batch())
    expected = [partition.log.transactions.collect_aborted(offset, offset + 1) for offset in range(12)]
    assert expected[1] == [(1, 0), (2, 1)] and expected[11] == []
    tiered.upload(partition, chunk_batches=3)
    for offset in range(12):
        data = await consumer.fetch_partition(("t", 0, offset), isolation_level=READ_COMMITTED, partition_max_bytes=1)
        assert (offsets(data), aborted(data)) == ([offset], expected[offset])


async def test_a_read_stops_at_the_max_offset(tiered: TieredHost, consumer: Consumer) -> None:
    partition = tiered.create("t")
    fill(tiered, partition, segments=1)
    assert offsets(await consumer.fetch_partition(("t", 0, 0))) == [0, 1]
    region = tiered.reader.read(
        partition, 0, max_bytes=MAX_BYTES, max_offset=1, min_one_batch=True, include_aborted=False
    ).region
    assert region is not None
    size = len(region)
    region.release()
    assert size == BATCH_BYTES


async def test_the_index_of_another_segment_is_an_error(tiered: TieredHost, consumer: Consumer) -> None:
    first, second = fill(tiered, tiered.create("t"))
    for locate in (data_range, read_index_range):
        tiered.store.objects[locate(first).key] = tiered.store.objects[locate(second).key]
    tiered.configure(fetch_max_wait_ms=1)
    await consumer.fetch_partition(("t", 0, 0))
    await tiered.settle()
    data = await consumer.fetch_partition(("t", 0, 0))
    assert (data.error_code, offsets(data)) == (ErrorCode.CORRUPT_MESSAGE, [])


async def test_a_read_stops_at_a_batch_that_is_not_due(tiered: TieredHost, consumer: Consumer) -> None:
    delays = (-5_000, -5_000, 60_000, -5_000)
    tiered.upload(tiered.create("t"), [batch(timestamp=NOW_MS + delay) for delay in delays], chunk_batches=4)
    tiered.host.configure("t", replace(TIERED, delivery_mode="scheduled"))
    assert offsets(await consumer.fetch_partition(("t", 0, 0))) == [0, 1]
    tiered.configure(fetch_max_wait_ms=1)
    data = await consumer.fetch_partition(("t", 0, 2))
    assert (data.error_code, offsets(data)) == (0, [])
    tiered.advance_seconds(70)
    assert offsets(await consumer.fetch_partition(("t", 0, 2))) == [2, 3]


async def test_offsets_that_compaction_removed_are_skipped(tiered: TieredHost, consumer: Consumer) -> None:
    partition = tiered.create("t")
    segments = fill(tiered, partition, segments=3)
    kept = [batches.from_values("v", base_offset=1), b"", batches.from_values("v", base_offset=9)]
    compacted = [
        tiered.store_segment(partition, segment.base_offset, segment.end_offset, data, b"", 2)
        for segment, data in zip(segments, kept, strict=True)
    ]
    assert partition.log.remote is not None
    partition.log.remote.replace(segments, compacted)
    assert await consume(consumer, 13) == [1, 9, 12]


@pytest.mark.parametrize("locate", [data_range, read_index_range])
@pytest.mark.parametrize("is_missing", [True, False])
async def test_a_damaged_object_is_an_error_until_it_is_repaired(
    tiered: TieredHost, consumer: Consumer, locate: object, is_missing: bool, caplog: pytest.LogCaptureFixture
) -> None:
    segment = fill(tiered, tiered.create("t"))[1]
    key, objects = locate(segment).key, tiered.store.objects  # type: ignore[operator]
    intact = objects.pop(key)
    if not is_missing:
        objects[key] = intact[:30] + bytes([intact[30] ^ 1]) + intact[31:]
    for _ in range(3):
        assert await fetch_error(tiered, consumer, 4) == ErrorCode.CORRUPT_MESSAGE
    assert list(tiered.stats.damaged_segments) == [(segment.partition, 4)]
    assert [request.key for request in tiered.store.requests].count(key) == 1  # the backoff has not passed
    assert [record.levelno for record in caplog.records if "remote" in record.name] == [logging.ERROR]
    assert await consume(consumer, 4) == [0, 1, 2, 3]
    objects[key] = intact
    tiered.advance_seconds(MAX_BACKOFF_S)
    assert offsets(await consumer.fetch_partition(("t", 0, 4))) == [4, 5]
    assert not tiered.stats.damaged_segments and not tiered.host.failed_dirs


@pytest.mark.parametrize("damage", ["object", "hole", "last segment", "no catalog"])
async def test_damage_is_an_error_and_is_reported_until_it_is_deleted(
    tiered: TieredHost, consumer: Consumer, damage: str
) -> None:
    partition = tiered.create("t")
    segments = fill(tiered, partition, segments=3)
    assert partition.log.remote is not None
    if damage == "object":
        del tiered.store.objects[data_range(segments[1]).key]
    elif damage == "no catalog":
        partition.log.attach_remote_log(None)
    else:
        partition.log.remote.replace(segments[1:2] if damage == "hole" else segments[1:], ())
    expected = ErrorCode.KAFKA_STORAGE_ERROR if damage == "no catalog" else ErrorCode.CORRUPT_MESSAGE
    for offset in (4, 5):
        assert await fetch_error(tiered, consumer, offset) == expected
    await tiered.reader.run_maintenance()
    assert len(tiered.stats.damaged_segments) == 1
    partition.delete_records(12)
    await tiered.reader.run_maintenance()
    assert not tiered.stats.damaged_segments


async def test_a_broker_without_its_lease_reports_no_loss(
    tiered: TieredHost, consumer: Consumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    del tiered.store.objects[data_range(fill(tiered, tiered.create("t"))[1]).key]
    monkeypatch.setattr(type(tiered.host.hosting), "has_lease", lambda _: False)
    assert await fetch_error(tiered, consumer, 4) == ErrorCode.NOT_LEADER_OR_FOLLOWER


@pytest.mark.parametrize(("damage", "kept"), [("object", []), ("index", []), ("hole", []), ("chunk", [6, 7])])
@pytest.mark.parametrize("segment_count", [2, 3])
async def test_an_accepted_loss_skips_only_unreadable_records(
    tiered: TieredHost, consumer: Consumer, damage: str, kept: list[int], segment_count: int
) -> None:
    partition = tiered.create("t")
    segment, objects = fill(tiered, partition, segments=segment_count)[1], tiered.store.objects
    assert partition.log.remote is not None
    if damage == "hole":
        partition.log.remote.replace([segment], ())
    elif damage == "chunk":
        objects[data_range(segment).key] = b"x" + objects[data_range(segment).key][1:]
    else:
        del objects[(data_range if damage == "object" else read_index_range)(segment).key]
    for accepted in ("1:4-7", "0:4-6", "0:5-7"):
        tiered.host.configure("t", replace(TIERED, lost_offsets_accepted=frozenset([accepted])))
        assert await fetch_error(tiered, consumer, 4) == ErrorCode.CORRUPT_MESSAGE
    tiered.host.configure("t", replace(TIERED, lost_offsets_accepted=frozenset(["0:4-7"])))
    end_offset = partition.log.log_end_offset
    assert await consume(consumer, end_offset) == [0, 1, 2, 3, *kept, *range(8, end_offset)]


async def test_an_outage_is_a_delayed_retriable_error_and_not_damage(tiered: TieredHost, consumer: Consumer) -> None:
    fill(tiered, tiered.create("t"))
    tiered.store.failure = RemoteStorageError("503")
    assert await fetch_error(tiered, consumer, 0) == ErrorCode.KAFKA_STORAGE_ERROR
    assert (tiered.stats.topic("t").fetch_errors, tiered.stats.damaged_segments) == (1, {})
    fetch = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0)))
    await asyncio.sleep(0)
    assert not fetch.done()  # or a client would retry in a tight loop
    consumer.api.purgatory.expire_all()
    assert (await fetch).error_code == ErrorCode.KAFKA_STORAGE_ERROR
    tiered.store.failure = None
    tiered.advance_seconds(MAX_BACKOFF_S)
    assert offsets(await consumer.fetch_partition(("t", 0, 0))) == [0, 1]


@pytest.mark.parametrize("error", [ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION])
async def test_a_deletion_during_the_download_is_not_damage(
    tiered: TieredHost, consumer: Consumer, error: ErrorCode
) -> None:
    partition = tiered.create("t")
    fill(tiered, partition)
    tiered.store.is_open.clear()
    fetch = asyncio.ensure_future(consumer.fetch_partition(("t", 0, 0)))
    await wait_until(lambda: tiered.store.requests)
    if error is ErrorCode.OFFSET_OUT_OF_RANGE:
        partition.delete_records(4)
    else:
        tiered.host.delete("t")
    assert (await fetch).error_code == error
    tiered.store.objects.clear()
    tiered.store.is_open.set()
    await tiered.settle()
    assert not tiered.stats.damaged_segments


@pytest.mark.parametrize("fault", ["nearly full", errno.ENOSPC, errno.EIO])
async def test_reads_continue_without_the_cache_disk(
    tiered: TieredHost, consumer: Consumer, fault: str | int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(fault, "injected")

    fill(tiered, tiered.create("t"))
    if fault == "nearly full":
        tiered.spare_bytes = BATCH_BYTES
    else:
        monkeypatch.setattr(PosixFile, "write_at", fail)
    assert await consume(consumer, 9) == list(range(9))
    assert not list(tiered.cache_dir.glob("*")) and not tiered.host.failed_dirs


@pytest.mark.parametrize("reason", ["nearly full", "unused", "unreadable"])
async def test_a_discarded_file_is_deleted_but_its_regions_stay_readable(
    tiered: TieredHost, consumer: Consumer, reason: str
) -> None:
    partition = tiered.create("t")
    segment = tiered.upload(partition, [batch()] * 2)
    await consume(consumer, 2)
    region = tiered.reader.read(
        partition, 0, max_bytes=MAX_BYTES, max_offset=2, min_one_batch=True, include_aborted=False
    ).region
    await tiered.reader.run_maintenance()
    (path,) = tiered.cache_dir.iterdir()
    if reason == "nearly full":
        tiered.spare_bytes = -1
    elif reason == "unused":
        tiered.advance_seconds(tiered.config.cache_ttl_ms / 1000 + 1)
    else:
        assert tiered.reader.handle_cache_failure(StorageFailure("EIO", str(path)))
        assert not tiered.reader.handle_cache_failure(StorageFailure("EIO", f"{partition.log.path}/0.log"))
    await tiered.reader.run_maintenance()
    await tiered.settle()
    assert (path.exists(), tiered.stats.cache_bytes, tiered.pinned_files.used) == (False, 0, 1)
    assert region is not None and region.read() == tiered.store.objects[data_range(segment).key]
    region.release()


async def test_the_cache_keeps_few_files_open(tiered: TieredHost, consumer: Consumer) -> None:
    tiered.pinned_files.resize(2 * cache.PINNED_FILES_DIVISOR)
    fill(tiered, tiered.create("t"), size=8)
    await consume(consumer, 17)
    await tiered.settle()
    assert tiered.pinned_files.used == len(list(tiered.cache_dir.iterdir())) == 2


async def test_a_slow_consumer_cannot_keep_its_lease(tiered: TieredHost, consumer: Consumer) -> None:
    tiered.configure(cache_bytes=1)
    tiered.upload(tiered.create("t"), [batch()] * 101, chunk_batches=100)
    await consume(consumer, 1, partition_max_bytes=1)
    tiered.configure(fetch_max_wait_ms=1)
    for offset in range(1, 30):
        offsets(await consumer.fetch_partition(("t", 0, 100)))
        offsets(await consumer.fetch_partition(("t", 0, offset), partition_max_bytes=1))
        tiered.advance_seconds(1)
    await wait_until(lambda: any(request.position for request in tiered.store.data_requests))


async def test_a_consumer_of_many_partitions_leaves_space_in_the_queue(tiered: TieredHost, consumer: Consumer) -> None:
    tiered.configure(threads=1, max_pending_tasks=4, fetch_max_wait_ms=1)
    tiered.create("wide", 10)
    for index in range(10):
        tiered.upload(tiered.host.manager.get("wide", index), [batch()])
    segment = tiered.upload(tiered.create("t"), [batch()])
    tiered.store.is_open.clear()
    for _ in range(3):
        await consumer.fetch(*(("wide", index, 0) for index in range(10)))
    await consumer.fetch(("t", 0, 0))
    tiered.store.is_open.set()
    await tiered.settle()
    assert data_range(segment) in tiered.store.data_requests


@pytest.mark.parametrize("is_truncated", [True, False])
@pytest.mark.parametrize("is_lookup", [True, False])
async def test_a_damaged_cache_file_is_downloaded_again(
    tiered: TieredHost, consumer: Consumer, is_truncated: bool, is_lookup: bool
) -> None:
    partition = tiered.create("t")
    segment = tiered.upload(partition, [batch()] * 2)
    intact = tiered.store.objects[data_range(segment).key]

    def read() -> bytes:
        limits = {"max_bytes": MAX_BYTES, "max_offset": 2}
        region = tiered.reader.read(partition, 0, **limits, min_one_batch=True, include_aborted=False).region
        assert region is not None
        try:
            return region.read()
        finally:
            region.release()

    await consume(consumer, 2)
    assert read() == intact
    await tiered.reader.run_maintenance()
    (path,) = tiered.cache_dir.iterdir()
    path.write_bytes(intact[:10] if is_truncated else b"\1" + intact[1:])
    if is_lookup:
        with pytest.raises(RemoteStorageError):
            await tiered.reader.timestamps.find_offset(partition, 0, "")
    else:
        assert read() != intact
        await tiered.reader.run_maintenance()
    await consume(consumer, 2)
    assert read() == intact and len(tiered.store.data_requests) == 2
    assert not tiered.stats.damaged_segments and not tiered.host.failed_dirs


async def test_a_read_among_100_000_segments_downloads_only_its_own(tiered: TieredHost, consumer: Consumer) -> None:
    partition, count = tiered.create("t"), 100_000
    first = tiered.upload(partition, [batch()])
    others = [first._replace(base_offset=offset, end_offset=offset + 1) for offset in range(1, count - 1)]
    data = batches.from_values("v", base_offset=count - 1, timestamp=NOW_MS + 1)
    last = tiered.store_segment(partition, count - 1, count, data, b"", 1)
    partition.log.truncate_fully_and_start_at(count, 0)
    partition.maybe_increment_high_watermark()
    partition.log.attach_remote_log(RemoteLog([first, *others, last]))
    search = tiered.reader.timestamps
    for found in (
        await search.find_offset(partition, NOW_MS + 1, ""),
        await search.find_max_timestamp(partition, 0, ""),
    ):
        assert found is not None and found.offset == count - 1
    assert await search.find_offset(partition, NOW_MS + 2, "") is None
    assert await consume(consumer, count, count - 1) == [count - 1]
    assert tiered.store.requests == [read_index_range(last), data_range(last)]


@pytest.mark.parametrize("operation", ["fetch", "search", "lag"])
async def test_a_tenant_that_fills_the_queue_and_the_cache_does_not_block_another(
    tiered: TieredHost, consumer: Consumer, operation: str
) -> None:
    """The clock stands still, so no lease expires."""
    tiered.configure(cache_bytes=8 * BATCH_BYTES, max_pending_tasks=3)
    heavy, light, reader = tiered.create("heavy"), tiered.create("t"), tiered.reader
    tiered.upload(heavy, [batch()] * 40)
    fill(tiered, light)
    for offset in range(2, 40, 2):
        reader.read(
            heavy, offset, tenant="heavy", max_bytes=1, max_offset=40, min_one_batch=True, include_aborted=False
        )
        await tiered.settle()
    searches = [asyncio.create_task(reader.timestamps.find_offset(heavy, 0, "heavy")) for _ in range(20)]
    await tiered.settle()
    assert tiered.stats.pending_reads == 3
    if operation == "lag":
        assert await reader.timestamps.estimate_timestamp(light, 0) >= 0
    elif operation == "search":
        assert await reader.timestamps.find_offset(light, 0, "light") is not None
    else:
        assert offsets(await consumer.fetch_partition(("t", 0, 0))) == [0, 1]
    for search in searches:
        search.cancel()
    await asyncio.wait(searches)
