"""DescribeLogDirs over real logs in three directories."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.api.admin.log_dirs import DescribeLogDirsApi
from odradek.broker.runtime.executors import Pool
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.messages.describe_log_dirs import (
    DescribableLogDirTopic,
    DescribeLogDirsRequest,
    DescribeLogDirsResponse,
)
from odradek.protocol.records.builder import build_batch
from odradek.storage.env.disk import Disk
from odradek.storage.env.fs import DiskSpace
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import PartitionHost, request_context
from tests.support.sim.moves import begin_move

T0, T1, T2 = (TopicPartition("t", number) for number in range(3))
LATEST_VERSION = 5


class LogDirsHarness:
    """Three directories a, b, c with t-0, t-1 and t-2 in them."""

    def __init__(self, directory: Path) -> None:
        self.paths = [str(directory / name) for name in "abc"]
        self.hosted = PartitionHost(*map(Path, self.paths))
        self.hosted.create("t", 3)
        self.spaces: dict[str, DiskSpace | StorageFailure] = {}
        self.logs = self.hosted.logs
        self.api = DescribeLogDirsApi(self.logs, self)
        self.queried_dirs: list[str] = []
        self.during_query: Callable[[], object] | None = None

    async def run(self, pool: Pool, call: Callable[[], DiskSpace], *, disk: Disk) -> DiskSpace:
        self.queried_dirs.append(disk.path)
        await asyncio.sleep(0)
        if self.during_query is not None:
            self.during_query()
        assert call().total_bytes > 0
        space = self.spaces.get(disk.path, DiskSpace(1_000, 400))
        if isinstance(space, StorageFailure):
            raise space
        return space

    async def response(self, requested: dict[str, list[int]] | None = None, version: int = LATEST_VERSION) -> Any:
        topics = None
        if requested is not None:
            topics = [DescribableLogDirTopic(topic=name, partitions=numbers) for name, numbers in requested.items()]
        context = request_context(ApiKey.DESCRIBE_LOG_DIRS, version)
        result = await self.api.describe_log_dirs(DescribeLogDirsRequest(topics=topics), context)
        return decode(DescribeLogDirsResponse, version, encode_bytes(result, version))

    async def list_logs(self, requested: dict[str, list[int]] | None = None) -> dict[str, list[tuple[str, int, bool]]]:
        """Return (partition, lag, is_future) tuples by directory."""
        response = await self.response(requested)
        assert [result.log_dir for result in response.results] == self.paths
        assert all(topic.partitions for result in response.results for topic in result.topics)
        return {
            result.log_dir[-1]: [
                (f"{topic.name}-{item.partition_index}", item.offset_lag, item.is_future_key)
                for topic in result.topics
                for item in topic.partitions
            ]
            for result in response.results
        }

    def append(self, tp: TopicPartition, count: int = 1) -> None:
        partition = self.hosted.manager.get(*tp)
        for _ in range(count):
            partition.append(build_batch([(b"k", b"v")], timestamp=NOW_MS))


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[LogDirsHarness]:
    harness = LogDirsHarness(tmp_path)
    yield harness
    harness.logs.close(clean=False)


async def test_null_topics_show_every_log_under_its_directory(harness: LogDirsHarness) -> None:
    assert await harness.list_logs() == {"a": [("t-0", 0, False)], "b": [("t-1", 0, False)], "c": [("t-2", 0, False)]}


@pytest.mark.parametrize(
    "requested", [{}, {"t": []}, {"none": [0]}, {"t": [3, -1]}, {"": [0]}, {"x/y": [0]}, {"__cluster_metadata": [0]}]
)
async def test_directories_are_listed_when_no_partition_matches(
    harness: LogDirsHarness, requested: dict[str, Any]
) -> None:
    assert await harness.list_logs(requested) == {"a": [], "b": [], "c": []}


async def test_duplicate_partitions_are_listed_once(harness: LogDirsHarness) -> None:
    assert await harness.list_logs({"t": [2, 2, 7, 0]}) == {"a": [("t-0", 0, False)], "b": [], "c": [("t-2", 0, False)]}


async def test_size_matches_log_files(harness: LogDirsHarness) -> None:
    harness.hosted.create("u", config=LogConfig(segment_bytes=200))
    harness.append(TopicPartition("u", 0), 20)
    response = await harness.response({"u": [0]})
    [size] = [
        item.partition_size for result in response.results for topic in result.topics for item in topic.partitions
    ]
    files = list(harness.hosted.log_path("u").glob("*.log"))
    assert len(files) > 2
    assert size == sum(file.stat().st_size for file in files) > 0


async def test_moving_partition_lists_current_and_future_log(harness: LogDirsHarness) -> None:
    harness.append(T0, 5)
    future = begin_move(harness.logs, T0, harness.logs.dirs[1].path)
    logs_by_dir = await harness.list_logs()
    assert logs_by_dir["a"] == [("t-0", 0, False)]
    assert logs_by_dir["b"] == [("t-1", 0, False), ("t-0", 5, True)]
    future.log.append(build_batch([(b"k", b"v")] * 3, timestamp=NOW_MS), leader_epoch=0)
    assert (await harness.list_logs({"t": [0]}))["b"] == [("t-0", 2, True)]
    future.log.append(build_batch([(b"k", b"v")] * 3, timestamp=NOW_MS), leader_epoch=0)
    assert (await harness.list_logs({"t": [0]}))["b"] == [("t-0", 0, True)]  # never negative


async def test_future_log_lag_is_unknown_if_current_log_is_offline(harness: LogDirsHarness) -> None:
    begin_move(harness.logs, T0, harness.logs.dirs[1].path)
    harness.hosted.manager.handle_storage_failure(StorageFailure("I/O error", harness.paths[0]))
    assert (await harness.list_logs())["b"] == [("t-1", 0, False), ("t-0", -1, True)]


async def test_offline_directory_reports_only_an_error(harness: LogDirsHarness) -> None:
    harness.logs.cordoned_paths = frozenset(harness.paths)
    harness.hosted.manager.handle_storage_failure(StorageFailure("I/O error", harness.paths[1]))
    response = await harness.response()
    assert response.error_code == 0
    reported = [(item.error_code, item.total_bytes, item.usable_bytes, item.is_cordoned) for item in response.results]
    assert reported == [(0, 1_000, 400, True), (56, -1, -1, False), (0, 1_000, 400, True)]
    assert response.results[1].topics == []
    assert harness.paths[1] not in harness.queried_dirs


async def test_disk_space_error_affects_only_its_directory(harness: LogDirsHarness) -> None:
    harness.spaces[harness.paths[2]] = StorageFailure("I/O error", harness.paths[2])
    response = await harness.response()
    reported = [(item.error_code, len(item.topics), item.total_bytes) for item in response.results]
    assert reported == [(0, 1, 1_000), (0, 1, 1_000), (56, 0, -1)]


async def test_directory_failure_during_request_is_reported(harness: LogDirsHarness) -> None:
    harness.during_query = lambda: harness.hosted.manager.handle_storage_failure(
        StorageFailure("I/O error", harness.paths[0])
    )
    response = await harness.response()
    assert [item.error_code for item in response.results] == [56, 0, 0]
    assert response.results[0].topics == []


async def test_disk_space_is_queried_in_each_directory_executor(harness: LogDirsHarness) -> None:
    harness.spaces = {harness.paths[0]: DiskSpace(2**63, 5), harness.paths[1]: DiskSpace(10, 0)}
    response = await harness.response({})
    assert harness.queried_dirs == harness.paths
    assert [(item.total_bytes, item.usable_bytes) for item in response.results] == [
        (2**63 - 1, 5),
        (10, 0),
        (1_000, 400),
    ]


async def test_cordoned_directories_are_marked(harness: LogDirsHarness) -> None:
    harness.logs.cordoned_paths = frozenset({harness.paths[1]})
    assert [item.is_cordoned for item in (await harness.response()).results] == [False, True, False]


@pytest.mark.parametrize("version", range(1, 6))
async def test_response_fields_by_version(harness: LogDirsHarness, version: int) -> None:
    harness.logs.cordoned_paths = frozenset(harness.paths)
    response = await harness.response(version=version)
    assert response.error_code == 0
    [first, _, _] = response.results
    assert (first.error_code, first.log_dir) == (0, harness.paths[0])
    [topic] = first.topics
    [item] = topic.partitions
    assert (topic.name, item.partition_index, item.partition_size, item.offset_lag) == ("t", 0, 0, 0)
    assert (first.total_bytes, first.usable_bytes) == ((1_000, 400) if version >= 4 else (-1, -1))
    assert first.is_cordoned is (version >= 5)
