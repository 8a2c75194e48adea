"""ListOffsets on a tiered topic."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from odradek.broker.api.fetch.timestamps import MAX_CONCURRENT_REMOTE_SEARCHES
from odradek.broker.partition.partition import READ_COMMITTED
from odradek.broker.remote import timestamps
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import (
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
)
from odradek.storage.remote.layout import data_range
from tests.support.formats import batches
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import NODE_ID, PartitionHost
from tests.support.harnesses.remote_reader import TieredHost, open_tiered_host
from tests.support.runner.waiting import wait_until
from tests.unit.broker.api.fetch.test_handler import Consumer
from tests.unit.broker.api.fetch.test_list_offsets import NOT_FOUND, list_offsets
from tests.unit.broker.api.fetch.test_read_committed import begin_transaction


@pytest.fixture
async def tiered(hosted: PartitionHost) -> AsyncIterator[TieredHost]:
    async with open_tiered_host(hosted) as tiered:
        yield tiered


def batch_at(*deltas_ms: int, codec: int = batches.NONE) -> bytes:
    return batches.build([batches.Record(timestamp=NOW_MS + delta) for delta in deltas_ms], codec=codec)


async def look_up(tiered: TieredHost, timestamp: int, topic: str = "t", **options: Any) -> tuple[int, int, int, int]:
    (result,) = await list_offsets(tiered.host, (topic, 0, timestamp), remote_reader=tiered.reader, **options)
    return result


@pytest.mark.parametrize("seed", range(4))
async def test_results_equal_those_of_an_untiered_topic(
    tiered: TieredHost, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timestamps, "SEGMENTS_PER_STEP", 2)
    rng, partitions = random.Random(seed), (tiered.create("t"), tiered.host.create("local"))
    for epoch in range(6):
        for _ in range(5):
            deltas = [epoch * 4 * (seed % 2) + rng.randrange(20) for _ in range(3)]
            data = batch_at(*deltas, codec=rng.choice([batches.NONE, batches.GZIP]))
            for partition in partitions:
                partition.append(bytearray(data))
        if epoch < 5:
            tiered.upload(partitions[0])
        for name in ("t", "local"):
            tiered.host.set_leader(name, NODE_ID, epoch + 1)
    assert await look_up(tiered, MAX_TIMESTAMP) == await look_up(tiered, MAX_TIMESTAMP, "local")
    for log_start_offset in (0, 22, 74, 80):
        for partition in partitions:
            partition.delete_records(log_start_offset)
        for timestamp in (EARLIEST, LATEST, *range(NOW_MS - 1, NOW_MS + 42)):
            assert await look_up(tiered, timestamp) == await look_up(tiered, timestamp, "local")


async def test_the_tiering_timestamps_report_the_boundaries_with_their_epochs(tiered: TieredHost) -> None:
    async def boundaries() -> list[tuple[int, int]]:
        specials = (EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING_UPLOAD)
        return [(await look_up(tiered, timestamp))[2:] for timestamp in specials]

    partition = tiered.create("t")
    assert await boundaries() == [(0, 0), (0, 0), (-1, -1), (-1, -1)]  # no record is pending
    for epoch in (1, 2):
        tiered.upload(partition, [batch_at(0, 0)])
        tiered.host.set_leader("t", NODE_ID, epoch)
    partition.append(bytearray(batch_at(0, 0)))
    assert await boundaries() == [(0, 0), (4, 2), (3, 1), (4, 2)]
    partition.delete_records(5)
    assert await boundaries() == [(5, 2), (5, 2), (3, -1), (5, 2)]
    remote = partition.log.remote
    remote.replace(list(remote), ())
    assert await boundaries() == [(5, 2), (5, 2), (3, -1), (5, 2)]
    assert not tiered.store.requests
    partition.log.attach_remote_log(None)
    assert (await look_up(tiered, LATEST_TIERED))[0] != 0  # an unavailable catalog must not look empty


async def test_a_search_downloads_one_index_and_one_chunk(tiered: TieredHost) -> None:
    partition = tiered.create("t")
    for start in (0, 6, 12):
        tiered.upload(partition, [batch_at(start + delta) for delta in range(6)])
    assert await look_up(tiered, NOW_MS + 9) == (0, NOW_MS + 9, 9, 0)
    assert len(tiered.store.requests) == 2


async def test_a_record_above_the_last_stable_offset_is_not_found_with_read_committed(tiered: TieredHost) -> None:
    partition = tiered.create("t")
    tiered.upload(partition, [batch_at(-10)])
    begin_transaction(partition, 1)
    for timestamp in (NOW_MS, MAX_TIMESTAMP):
        assert await look_up(tiered, timestamp) == (0, NOW_MS, 1, 0)
        assert await look_up(tiered, timestamp, isolation_level=READ_COMMITTED) == NOT_FOUND


async def test_a_segment_without_timestamps_never_matches(tiered: TieredHost) -> None:
    partition = tiered.create("t")
    tiered.upload(partition, [batch_at(-1 - NOW_MS)])
    tiered.upload(partition, [batch_at(-10)])
    for timestamp in (0, MAX_TIMESTAMP):
        assert await look_up(tiered, timestamp) == (0, NOW_MS - 10, 1, 0)


@pytest.mark.parametrize("damage", ["object", "hole", "no catalog"])
async def test_damage_is_an_error_and_not_a_later_offset(tiered: TieredHost, damage: str) -> None:
    partition = tiered.create("t")
    segments = [tiered.upload(partition, [batch_at(delta)]) for delta in (0, 9, 2)]
    partition.append(bytearray(batch_at(3)))
    assert partition.log.remote is not None
    if damage == "object":
        del tiered.store.objects[data_range(segments[1]).key]
    elif damage == "hole":
        partition.log.remote.replace(segments[1:2], ())
    else:
        partition.log.attach_remote_log(None)
    for timestamp in (NOW_MS + 1, MAX_TIMESTAMP):
        assert await look_up(tiered, timestamp) == (ErrorCode.KAFKA_STORAGE_ERROR, -1, -1, -1)
    assert len(tiered.stats.damaged_segments) == 1


@pytest.mark.parametrize("has_request_timeout", [True, False])
async def test_a_timeout_affects_only_remote_partitions_and_not_the_download(
    tiered: TieredHost, has_request_timeout: bool
) -> None:
    tiered.upload(tiered.create("t"), [batch_at(0)])
    tiered.host.create("local").append(bytearray(batch_at(0)))
    tiered.configure(list_offsets_timeout_ms=600_000 if has_request_timeout else 1)
    tiered.store.is_open.clear()
    results = await list_offsets(
        tiered.host, ("t", 0, 0), ("local", 0, 0), remote_reader=tiered.reader, timeout_ms=int(has_request_timeout)
    )
    assert results == [(ErrorCode.REQUEST_TIMED_OUT, -1, -1, -1), (0, NOW_MS, 0, 0)]
    tiered.store.is_open.set()
    assert await look_up(tiered, 0, timeout_ms=600_000) == (0, NOW_MS, 0, 0)
    assert len(tiered.store.requests) == 2


async def test_shutdown_does_not_wait_for_a_hung_store(tiered: TieredHost) -> None:
    tiered.upload(tiered.create("t"), [batch_at(0)])
    tiered.store.is_open.clear()
    lookup = asyncio.ensure_future(look_up(tiered, 0, timeout_ms=20_000))
    await wait_until(lambda: tiered.store.requests)
    api = Consumer(tiered.host).api
    api.remote_reader = tiered.reader
    api.stop()
    assert (await lookup)[0] == ErrorCode.KAFKA_STORAGE_ERROR


async def test_a_bounded_number_of_partitions_is_searched_concurrently(tiered: TieredHost) -> None:
    count = 3 * MAX_CONCURRENT_REMOTE_SEARCHES
    tiered.create("t", count)
    for index in range(count):
        tiered.upload(tiered.host.manager.get("t", index), [batch_at(index)])
    tiered.configure(cache_bytes=1, threads=100)
    tiered.store.is_open.clear()
    entries = [("t", index, 0) for index in range(count)]
    request = asyncio.ensure_future(list_offsets(tiered.host, *entries, remote_reader=tiered.reader))
    await wait_until(lambda: len(tiered.store.requests) == MAX_CONCURRENT_REMOTE_SEARCHES)
    tiered.store.is_open.set()
    assert await request == [(0, NOW_MS + index, 0, 0) for index in range(count)]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("delete records", (0, NOW_MS + 1, 1, 0)),
        ("delete segment", (0, NOW_MS + 2, 2, 0)),
        ("delete topic", (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1, -1, -1)),
    ],
)
async def test_a_deletion_during_the_search_is_respected(tiered: TieredHost, change: str, expected: object) -> None:
    partition = tiered.create("t")
    tiered.upload(partition, [batch_at(0, 1)])
    partition.append(bytearray(batch_at(2)))
    tiered.store.is_open.clear()
    request = asyncio.ensure_future(look_up(tiered, 0))
    await wait_until(lambda: tiered.store.requests)
    if change == "delete topic":
        tiered.host.delete("t")
    else:
        partition.delete_records(1 if change == "delete records" else 2)
    if change != "delete records":
        tiered.store.objects.clear()
    tiered.store.is_open.set()
    assert await request == expected
    assert not tiered.stats.damaged_segments


async def test_a_segment_that_leaves_the_local_log_during_the_search_is_searched(tiered: TieredHost) -> None:
    partition = tiered.create("t")
    tiered.upload(partition, [batch_at(5, 0)])
    partition.delete_records(1)
    partition.append(bytearray(batch_at(6)))
    tiered.store.is_open.clear()
    request = asyncio.ensure_future(look_up(tiered, NOW_MS + 5))
    await wait_until(lambda: tiered.store.requests)
    tiered.upload(partition)
    partition.append(bytearray(batch_at(7)))
    tiered.store.is_open.set()
    assert await request == (0, NOW_MS + 6, 2, 0)


async def test_the_fetch_quota_delays_a_search(tiered: TieredHost) -> None:
    partition = tiered.create("t")
    for delta in (0, 1):
        tiered.upload(partition, [batch_at(delta)])
    assert await look_up(tiered, NOW_MS) == (0, NOW_MS, 0, 0)
    tiered.configure(max_bytes_per_second=1)
    request = asyncio.ensure_future(look_up(tiered, NOW_MS + 1))
    await wait_until(lambda: tiered.stats.pending_reads or request.done())
    assert not request.done()
    tiered.configure(max_bytes_per_second=1 << 30)
    assert await request == (0, NOW_MS + 1, 1, 0)
