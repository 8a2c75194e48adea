"""ListOffsets and OffsetForLeaderEpoch over real logs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.api.fetch.list_offsets import MAX_SEARCH_ATTEMPTS, MIN_VERSION_BY_SPECIAL_TIMESTAMP, ListOffsetsApi
from odradek.broker.partition.partition import Partition
from odradek.broker.remote.reader import RemoteLogReader
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.list_offsets import (
    EARLIEST,
    EARLIEST_LOCAL,
    EARLIEST_PENDING_UPLOAD,
    LATEST,
    LATEST_TIERED,
    MAX_TIMESTAMP,
    ListOffsetsPartition,
    ListOffsetsRequest,
    ListOffsetsTopic,
)
from odradek.protocol.messages.offset_for_leader_epoch import (
    OffsetForLeaderEpochRequest,
    OffsetForLeaderPartition,
    OffsetForLeaderTopic,
)
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from odradek.storage.log.timestamp_search import TimestampAndOffset, TimestampSearch
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import NODE_ID, OTHER_ID, PartitionHost, request_context

LATEST_VERSION = 11
NOT_FOUND = (0, -1, -1, -1)


async def list_offsets(
    hosted: PartitionHost,
    *entries: tuple[str, int, int],
    version: int = LATEST_VERSION,
    epoch: int = -1,
    remote_reader: RemoteLogReader | None = None,
    **request: Any,
) -> list[tuple[int, int, int, int]]:
    """Look up each (topic, partition, timestamp) and return (error, timestamp, offset, epoch) tuples."""
    topics = [
        ListOffsetsTopic(
            name=name,
            partitions=[ListOffsetsPartition(partition_index=index, timestamp=timestamp, current_leader_epoch=epoch)],
        )
        for name, index, timestamp in entries
    ]
    response = await resolve(
        ListOffsetsApi(hosted.manager, hosted.executors, remote_reader).list_offsets(
            ListOffsetsRequest(replica_id=request.pop("replica_id", -1), topics=topics, **request),
            request_context(ApiKey.LIST_OFFSETS, version),
        )
    )
    return [
        (result.error_code, result.timestamp, result.offset, result.leader_epoch)
        for topic in response.topics
        for result in topic.partitions
    ]


def create_partition(hosted: PartitionHost, *seconds: int, **options: Any) -> Partition:
    """Create topic t with one record at each of these seconds after NOW_MS."""
    partition = hosted.create("t", **options)
    for second in seconds:
        partition.append(build_batch([(None, b"v")], timestamp=NOW_MS + second * 1000))
    return partition


async def test_earliest_latest_and_timestamp_lookups(hosted: PartitionHost) -> None:
    partition = create_partition(hosted, 0, 10, 5, 20, epoch=3)
    partition.log.increment_log_start_offset(1)
    assert await list_offsets(hosted, ("t", 0, EARLIEST)) == [(0, -1, 1, 3)]
    assert await list_offsets(hosted, ("t", 0, EARLIEST_LOCAL)) == [(0, -1, 1, 3)]
    assert await list_offsets(hosted, ("t", 0, LATEST)) == [(0, -1, 4, 3)]
    assert await list_offsets(hosted, ("t", 0, MAX_TIMESTAMP)) == [(0, NOW_MS + 20_000, 3, 3)]
    assert await list_offsets(hosted, ("t", 0, NOW_MS)) == [(0, NOW_MS + 10_000, 1, 3)]
    assert await list_offsets(hosted, ("t", 0, NOW_MS + 10_001)) == [(0, NOW_MS + 20_000, 3, 3)]


async def test_no_match_is_not_an_error(hosted: PartitionHost) -> None:
    create_partition(hosted, 0)
    assert await list_offsets(hosted, ("t", 0, NOW_MS + 1)) == [NOT_FOUND]
    assert await list_offsets(hosted, ("t", 0, LATEST_TIERED)) == [NOT_FOUND]
    assert await list_offsets(hosted, ("t", 0, EARLIEST_PENDING_UPLOAD)) == [NOT_FOUND]
    hosted.create("empty")
    assert (
        await list_offsets(hosted, ("empty", 0, MAX_TIMESTAMP))
        == await list_offsets(hosted, ("empty", 0, 0))
        == [NOT_FOUND]
    )


async def test_offsets_above_high_watermark_are_visible_only_to_debugging_consumer(hosted: PartitionHost) -> None:
    partition = create_partition(hosted, 0)
    hosted.set_leader("t", NODE_ID, epoch=1, isr=(NODE_ID, OTHER_ID))
    partition.append(build_batch([(None, b"v")], timestamp=NOW_MS + 1000))
    assert await list_offsets(hosted, ("t", 0, LATEST)) == [(0, -1, 1, 1)]
    assert await list_offsets(hosted, ("t", 0, LATEST), isolation_level=1) == [(0, -1, 1, 1)]
    assert await list_offsets(hosted, ("t", 0, NOW_MS + 1000)) == [NOT_FOUND]
    assert await list_offsets(hosted, ("t", 0, LATEST), replica_id=-2) == [(0, -1, 2, 1)]


@pytest.mark.parametrize(
    "special", [timestamp for timestamp, since in MIN_VERSION_BY_SPECIAL_TIMESTAMP.items() if since > 1]
)
async def test_special_timestamp_requires_its_minimum_version(hosted: PartitionHost, special: int) -> None:
    create_partition(hosted, 0)
    since = MIN_VERSION_BY_SPECIAL_TIMESTAMP[special]
    ((before, *_),) = await list_offsets(hosted, ("t", 0, special), version=since - 1)
    ((after, *_),) = await list_offsets(hosted, ("t", 0, special), version=since)
    assert (before, after) == (ErrorCode.UNSUPPORTED_VERSION, ErrorCode.NONE)


async def test_partition_errors_are_independent(hosted: PartitionHost) -> None:
    create_partition(hosted, 0, partitions=2, epoch=2)
    found = await list_offsets(hosted, ("t", 0, LATEST), ("t", 1, LATEST), ("t", 1, EARLIEST), ("u", 0, LATEST))
    assert [error for error, *_ in found] == [
        ErrorCode.NONE,
        ErrorCode.INVALID_REQUEST,
        ErrorCode.INVALID_REQUEST,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    ]
    assert [error for error, *_ in await list_offsets(hosted, ("t", 0, LATEST), epoch=1)] == [
        ErrorCode.FENCED_LEADER_EPOCH
    ]
    assert [error for error, *_ in await list_offsets(hosted, ("t", 0, LATEST), epoch=3)] == [
        ErrorCode.UNKNOWN_LEADER_EPOCH
    ]


async def test_search_failure_takes_log_directory_offline(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = create_partition(hosted, 0)

    def raise_storage_failure(*_: object) -> None:
        raise StorageFailure("I/O error", partition.log.path)

    monkeypatch.setattr(TimestampSearch, "run", raise_storage_failure)
    assert await list_offsets(hosted, ("t", 0, 0)) == [(ErrorCode.KAFKA_STORAGE_ERROR, -1, -1, -1)]
    assert hosted.manager.offline_count == 1


async def test_offset_for_leader_epoch_returns_epoch_end_offset(hosted: PartitionHost) -> None:
    create_partition(hosted, 0, 1, epoch=1)
    hosted.set_leader("t", NODE_ID, epoch=4)
    hosted.manager.get("t", 0).append(build_batch([(None, b"v")], timestamp=NOW_MS))

    async def end_of(epoch: int, *, current: int = -1, topic: str = "t") -> tuple[int, int, int]:
        requested = OffsetForLeaderPartition(partition=0, current_leader_epoch=current, leader_epoch=epoch)
        response = await resolve(
            ListOffsetsApi(hosted.manager, hosted.executors).offset_for_leader_epoch(
                OffsetForLeaderEpochRequest(topics=[OffsetForLeaderTopic(topic=topic, partitions=[requested])]),
                request_context(ApiKey.OFFSET_FOR_LEADER_EPOCH, 4),
            )
        )
        (result,) = response.topics[0].partitions
        return result.error_code, result.leader_epoch, result.end_offset

    assert await end_of(1) == (0, 1, 2)
    assert await end_of(3) == (0, 1, 2)
    assert await end_of(4) == (0, 4, 3)
    assert await end_of(9) == (0, -1, -1)
    assert await end_of(4, current=3) == (ErrorCode.FENCED_LEADER_EPOCH, -1, -1)
    assert await end_of(4, topic="u") == (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1, -1)


class SearchSpy:
    """Records the thread of each search and runs an action on the event loop before it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *actions: Callable[[], None]) -> None:
        self.threads: list[threading.Thread] = []
        self._actions = list(actions)
        self._loop = asyncio.get_running_loop()
        real = TimestampSearch.run

        def run(search: TimestampSearch) -> TimestampAndOffset | None:
            self.threads.append(threading.current_thread())
            if self._actions:
                asyncio.run_coroutine_threadsafe(self._run_action(self._actions.pop(0)), self._loop).result(10)
            return real(search)

        monkeypatch.setattr(TimestampSearch, "run", run)

    async def _run_action(self, action: Callable[[], None]) -> None:
        action()


async def test_searches_run_in_executor_and_results_keep_order(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_partition(hosted, 0, 10, 20, partitions=3)
    for index in (1, 2):
        hosted.manager.get("t", index).append(build_batch([(None, b"v")], timestamp=NOW_MS + index))
    spy = SearchSpy(monkeypatch, lambda: None)  # would time out if the search blocked the event loop
    requested = (("t", 2, 0), ("t", 0, NOW_MS + 5), ("t", 1, MAX_TIMESTAMP), ("u", 0, 0))
    assert await list_offsets(hosted, *requested) == [
        (0, NOW_MS + 2, 0, 0),
        (0, NOW_MS + 10_000, 1, 0),
        (0, NOW_MS + 1, 0, 0),
        (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1, -1, -1),
    ]
    assert len(spy.threads) == 3
    assert threading.main_thread() not in spy.threads


async def test_in_memory_lookups_do_not_use_executor(hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch) -> None:
    create_partition(hosted, 0, 10)
    spy = SearchSpy(monkeypatch)
    for timestamp in (LATEST, EARLIEST, EARLIEST_LOCAL, LATEST_TIERED, NOW_MS + 10_001):
        await list_offsets(hosted, ("t", 0, timestamp))
    assert not spy.threads


async def test_search_is_retried_after_concurrent_truncation(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = create_partition(hosted, 0, 10, 20)
    spy = SearchSpy(monkeypatch, lambda: partition.log.truncate_to(2) and None)
    assert await list_offsets(hosted, ("t", 0, NOW_MS + 15_000)) == [NOT_FOUND]
    assert len(spy.threads) == 1  # the retry is resolved in memory


async def test_records_deleted_during_search_are_not_returned(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    partition = create_partition(hosted, 0, 10, 20)
    spy = SearchSpy(monkeypatch, lambda: partition.delete_records(1), lambda: partition.delete_records(2))
    assert await list_offsets(hosted, ("t", 0, 0)) == [(0, NOW_MS + 20_000, 2, 0)]
    assert len(spy.threads) == 3


async def test_topic_deleted_during_search_is_unknown(hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch) -> None:
    create_partition(hosted, 0, 10)
    SearchSpy(monkeypatch, lambda: hosted.delete("t"))
    assert await list_offsets(hosted, ("t", 0, 0)) == [(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1, -1, -1)]
    assert not hosted.manager.offline_count


async def test_leadership_loss_during_search_is_detected(
    hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_partition(hosted, 0, 10)
    SearchSpy(monkeypatch, lambda: hosted.set_leader("t", OTHER_ID, epoch=1))
    assert await list_offsets(hosted, ("t", 0, 0)) == [(ErrorCode.NOT_LEADER_OR_FOLLOWER, -1, -1, -1)]


async def test_search_fails_after_max_attempts(hosted: PartitionHost, monkeypatch: pytest.MonkeyPatch) -> None:
    partition = create_partition(hosted, *range(20))
    starts = iter(range(1, 20))
    spy = SearchSpy(monkeypatch, *(lambda: partition.delete_records(next(starts)) for _ in range(10)))
    assert await list_offsets(hosted, ("t", 0, 0)) == [(ErrorCode.KAFKA_STORAGE_ERROR, -1, -1, -1)]
    assert len(spy.threads) == MAX_SEARCH_ATTEMPTS
    assert not hosted.manager.offline_count


async def test_records_above_the_decompression_limit_are_invalid_records(hosted: PartitionHost) -> None:
    partition = create_partition(hosted)
    rows = [(b"k", b"v" * size, (), NOW_MS + at) for at, size in enumerate((10, 5000, 10))]
    partition.append(build_batch(rows, codec=1))
    hosted.configure("t", LogConfig(max_decompressed_message_bytes=1000))
    assert await list_offsets(hosted, ("t", 0, NOW_MS)) == [(0, NOW_MS, 0, 0)]
    assert await list_offsets(hosted, ("t", 0, NOW_MS + 2)) == [(ErrorCode.INVALID_RECORD, -1, -1, -1)]
    assert await list_offsets(hosted, ("t", 0, MAX_TIMESTAMP)) == [(ErrorCode.INVALID_RECORD, -1, -1, -1)]


@pytest.mark.parametrize("timestamp", [EARLIEST, LATEST])
async def test_log_bounds_are_returned_without_waiting(hosted: PartitionHost, timestamp: int) -> None:
    hosted.create("t")
    request = ListOffsetsRequest(topics=[ListOffsetsTopic("t", [ListOffsetsPartition(timestamp=timestamp)])])
    api = ListOffsetsApi(hosted.manager, hosted.executors)
    response = api.list_offsets(request, request_context(ApiKey.LIST_OFFSETS, LATEST_VERSION))
    assert response.topics[0].partitions[0].offset == 0
