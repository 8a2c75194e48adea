"""The requests that cold reads need if the segments of many partitions share packs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from odradek.broker.partition.partition import Partition
from odradek.broker.remote import cache, downloads
from odradek.broker.runtime.limits import ResourceLimits
from odradek.storage.errors import RecordsLost, RemoteStorageError
from odradek.storage.remote.layout import data_range, read_index_range
from tests.support.harnesses.remote_reader import TieredHost
from tests.support.runner.waiting import wait_until
from tests.support.sim.logs import batch_headers
from tests.unit.broker.api.fetch.test_handler import batch
from tests.unit.broker.api.fetch.test_remote_fetch import tiered

__all__ = ["tiered"]

PARTITION_COUNT = 12  # more than remote.log.reader.threads


def create_packs(tiered: TieredHost, count: int = 1) -> list[Partition]:
    """Create partitions whose record at offset n is in the pack `packs/n`. Each partition has its own value."""
    tiered.create("t", PARTITION_COUNT)
    partitions = [tiered.host.manager.get("t", index) for index in range(PARTITION_COUNT)]
    objects = tiered.store.objects
    for key in (f"packs/{number}" for number in range(count)):
        objects[key] = b""
        for partition in partitions:
            segment, position = tiered.upload(partition, [batch(get_value(partition))]), len(objects[key])
            objects[key] += objects.pop(data_range(segment).key) + objects.pop(read_index_range(segment).key)
            packed = segment._replace(pack_key=key, data_position=position, read_index_position=position + segment.size)
            partition.log.remote.replace([segment], [packed])
    return partitions


def get_value(partition: Partition) -> bytes:
    return bytes([ord("a") + partition.tp.partition])


def try_read(tiered: TieredHost, partition: Partition, offset: int = 0) -> bool:
    """Return whether a record is cached, and check it."""
    options = {"max_bytes": 1 << 20, "max_offset": 1 << 60, "min_one_batch": True, "include_aborted": False}
    region = tiered.reader.read(partition, offset, **options).region
    if region is not None:
        data = bytes(region.read())
        region.release()
        assert [header.base_offset for header in batch_headers(data)] == [offset]
        assert data[-2:-1] == get_value(partition)
    return region is not None


async def read(tiered: TieredHost, partitions: Sequence[Partition], offset: int = 0) -> None:
    """Read one record of each partition, as one fetch does."""
    for partition in partitions:
        try_read(tiered, partition, offset)
    await tiered.settle()
    assert all(try_read(tiered, partition, offset) for partition in partitions)


def count_blocks(tiered: TieredHost) -> int:
    return sum(request.size == downloads.BLOCK_BYTES for request in tiered.store.requests)


@pytest.mark.parametrize(("partitions_per_fetch", "requests_per_pack"), [(PARTITION_COUNT, 1), (1, 2)])
async def test_the_requests_follow_the_packs_and_not_the_partitions(
    tiered: TieredHost, partitions_per_fetch: int, requests_per_pack: int
) -> None:
    partitions = create_packs(tiered, 3)
    for start in range(0, PARTITION_COUNT, partitions_per_fetch):
        for offset in range(3):
            await read(tiered, partitions[start : start + partitions_per_fetch], offset)
    assert len(tiered.store.requests) == tiered.stats.topic("t").fetch_requests == 3 * requests_per_pack


@pytest.mark.parametrize("other_reader", ["none", "earlier"])
async def test_a_consumer_of_one_partition_downloads_only_its_segments(tiered: TieredHost, other_reader: str) -> None:
    partitions = create_packs(tiered, 2)
    if other_reader != "none":
        await read(tiered, partitions[:1])
        await tiered.settle()
        tiered.advance_seconds(cache.BLOCK_TTL_S)
    previous_bytes = tiered.stats.topic("t").fetch_bytes
    for offset in range(2):
        await read(tiered, partitions[1:2], offset)
    own_bytes = sum(segment.size + segment.read_index_size for segment in partitions[1].log.remote)
    assert tiered.stats.topic("t").fetch_bytes - previous_bytes == own_bytes


async def test_a_segment_that_spans_two_blocks_is_downloaded_alone(tiered: TieredHost, monkeypatch) -> None:
    partitions = create_packs(tiered)
    monkeypatch.setattr(downloads, "BLOCK_BYTES", len(tiered.store.objects["packs/0"]) // 2 + 1)
    await read(tiered, partitions)
    assert (len(tiered.store.requests), count_blocks(tiered)) == (3, 2)


@pytest.mark.parametrize("event", ["none", "expiry", "another block"])
async def test_blocks_are_limited_in_age_and_memory(tiered: TieredHost, monkeypatch, event: str) -> None:
    partitions = create_packs(tiered, 2)
    size = len(tiered.store.objects["packs/0"])
    monkeypatch.setattr(cache, "BLOCK_BYTES", size)
    monkeypatch.setattr(cache, "MAX_MEMORY_BYTES", size + cache.BLOCK_OVERHEAD_BYTES)
    for offset in range(2 if event == "another block" else 1):
        await read(tiered, partitions[:2], offset)
    tiered.advance_seconds(cache.BLOCK_TTL_S if event == "expiry" else 0)
    await tiered.reader.run_maintenance()
    await tiered.settle()
    tiered.store.requests.clear()
    try_read(tiered, partitions[2])
    await tiered.settle()
    assert (len(tiered.store.requests), count_blocks(tiered)) == (0 if event == "none" else 1, 0)


@pytest.fixture
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ResourceLimits, "cache_bytes", cache.BLOCK_BYTES)


async def test_no_block_is_downloaded_without_memory_for_it(small_budget: None, tiered: TieredHost) -> None:
    await read(tiered, create_packs(tiered))
    assert (len(tiered.store.requests), count_blocks(tiered)) == (PARTITION_COUNT, 0)


@pytest.mark.parametrize("damage", ["batches", "read index", "truncated"])
async def test_damage_affects_only_its_own_segment_until_the_pack_is_restored(tiered: TieredHost, damage: str) -> None:
    *intact, damaged = create_packs(tiered)
    data = tiered.store.objects["packs/0"]
    position = damaged.log.remote.find(0).data_position if damage == "batches" else len(data) - 1
    rest = b"" if damage == "truncated" else bytes([data[position] ^ 1]) + data[position + 1 :]
    tiered.store.objects["packs/0"] = data[:position] + rest
    try_read(tiered, damaged)
    await read(tiered, intact)
    assert [partition.partition for partition, _ in tiered.stats.damaged_segments] == [damaged.tp.partition]
    tiered.store.objects["packs/0"] = data
    tiered.advance_seconds(downloads.MAX_BACKOFF_S)
    with pytest.raises(RecordsLost):
        try_read(tiered, damaged)  # starts the retry
    await tiered.settle()
    assert try_read(tiered, damaged) and not tiered.stats.damaged_segments


async def test_the_copies_of_packs_count_towards_the_size_of_the_cache(tiered: TieredHost) -> None:
    await read(tiered, create_packs(tiered))
    assert tiered.stats.cache_bytes > 0
    tiered.packs.size_bytes = tiered.config.cache_bytes
    await tiered.reader.run_maintenance()
    assert tiered.stats.cache_bytes == tiered.config.cache_bytes


async def test_a_failed_block_download_fails_only_the_read_that_started_it(tiered: TieredHost) -> None:
    partitions = create_packs(tiered)

    async def fail(location: object) -> memoryview:
        await asyncio.sleep(0)
        raise RemoteStorageError("timed out")

    tiered.store.get_partial_range = fail
    try_read(tiered, partitions[0])
    await read(tiered, partitions[1:])
    tiered.advance_seconds(downloads.MAX_BACKOFF_S)
    with pytest.raises(RemoteStorageError, match="timed out"):
        try_read(tiered, partitions[0])  # starts the retry
    await tiered.settle()
    assert try_read(tiered, partitions[0])


async def test_a_silent_block_download_delays_only_the_read_that_started_it(tiered: TieredHost, monkeypatch) -> None:
    monkeypatch.setattr(downloads, "MAX_BLOCK_WAIT_S", 0.01)
    partitions = create_packs(tiered)
    tiered.store.get_partial_range = lambda location: asyncio.Event().wait()
    try_read(tiered, partitions[0])
    await wait_until(lambda: all([try_read(tiered, partition) for partition in partitions[1:]]))
