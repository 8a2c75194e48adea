"""Tests for AlterReplicaLogDirs with a fake that records the requested log directory moves."""

from __future__ import annotations

import asyncio

import pytest

from odradek.broker.api.admin.log_dirs import MOVE_BATCH_SIZE, AlterLogDirsApi
from odradek.broker.metadata.errors import InvalidReplicaAssignment
from odradek.broker.partition.errors import PartitionOffline
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.alter_replica_log_dirs import (
    AlterReplicaLogDir,
    AlterReplicaLogDirsRequest,
    AlterReplicaLogDirTopic,
)
from odradek.storage.types import TopicPartition
from tests.support.harnesses.partition_host import request_context


class FakeMoveManager:
    """Records requested moves and raises the configured error for a topic."""

    def __init__(self, **errors: Exception) -> None:
        self.altered: list[tuple[str, str]] = []
        self.errors = errors

    async def alter(self, tp: TopicPartition, path: str) -> None:
        await asyncio.sleep(0)
        self.altered.append((str(tp), path))
        if tp.topic in self.errors:
            raise self.errors[tp.topic]


def request(*dirs: tuple[str, dict[str, list[int]]]) -> AlterReplicaLogDirsRequest:
    return AlterReplicaLogDirsRequest(
        dirs=[
            AlterReplicaLogDir(
                path=path,
                topics=[AlterReplicaLogDirTopic(name=name, partitions=numbers) for name, numbers in topics.items()],
            )
            for path, topics in dirs
        ]
    )


async def alter(
    manager: FakeMoveManager, *dirs: tuple[str, dict[str, list[int]]]
) -> list[tuple[str, list[tuple[int, int]]]]:
    context = request_context(ApiKey.ALTER_REPLICA_LOG_DIRS, 2)
    response = await AlterLogDirsApi(manager.alter).alter_replica_log_dirs(request(*dirs), context)
    assert context.continues_after_disconnect
    return [
        (topic.topic_name, [(item.partition_index, item.error_code) for item in topic.partitions])
        for topic in response.results
    ]


async def test_duplicate_partition_uses_last_path_and_gets_one_result() -> None:
    manager = FakeMoveManager()
    dirs = ("/a", {"t": [0, 1, 1], "u": [0]}), ("/b", {"t": [1]}), ("/b", {"u": [3]}), ("/a", {"u": [3]})
    assert await alter(manager, *dirs) == [("t", [(0, 0), (1, 0)]), ("u", [(0, 0), (3, 0)])]
    assert manager.altered == [("t-0", "/a"), ("t-1", "/b"), ("u-0", "/a"), ("u-3", "/a")]


async def test_partition_errors_are_independent() -> None:
    manager = FakeMoveManager(off=PartitionOffline("off-0"), full=InvalidReplicaAssignment("cordoned"))
    assert await alter(manager, ("/a", {"off": [0], "full": [0], "ok": [0]})) == [
        ("off", [(0, 56)]),
        ("full", [(0, 39)]),
        ("ok", [(0, 0)]),
    ]


@pytest.mark.parametrize("dirs", [(), (("/a", {}),), (("/a", {"t": []}),)])
async def test_empty_request_returns_empty_response(dirs: tuple[tuple[str, dict[str, list[int]]], ...]) -> None:
    assert await alter(FakeMoveManager(), *dirs) == []


async def test_large_request_yields_to_event_loop() -> None:
    async def raise_offline(tp: TopicPartition, path: str) -> None:
        raise PartitionOffline(str(tp))

    iterations = 0

    async def count_iterations() -> None:
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    counter_task = asyncio.create_task(count_iterations())
    context = request_context(ApiKey.ALTER_REPLICA_LOG_DIRS, 2)
    await AlterLogDirsApi(raise_offline).alter_replica_log_dirs(request(("/a", {"t": list(range(1_000))})), context)
    counter_task.cancel()
    assert iterations >= 1_000 // MOVE_BATCH_SIZE - 1
