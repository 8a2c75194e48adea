"""DeleteRecords over real logs."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.api.admin.partitions import DeleteRecordsApi
from odradek.broker.partition.partition import Partition
from odradek.config.views import LogConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.delete_records import DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from tests.support.partition_host import NOW_MS, OTHER_ID, PartitionHost, request_context
from tests.support.recording_watcher import RecordingWatcher


class DeleteRecordsHarness:
    """Wraps the handler and records the log start offsets at each checkpoint."""

    def __init__(self, hosted: PartitionHost) -> None:
        self.hosted = hosted
        self.saved: list[dict[str, int]] = []
        self.failing: str | None = None
        self.api = DeleteRecordsApi(hosted.manager, self.save)

    async def save(self) -> None:
        self.saved.append({f"{item.tp}": item.log.log_start_offset for item in self.hosted.manager})
        if self.failing is not None:
            self.hosted.manager.handle_storage_failure(StorageFailure("I/O error", self.failing))

    async def delete(self, *entries: tuple[str, int, int], version: int = 2) -> list[tuple[int, int]]:
        """Delete up to each (topic, partition, offset) and return (error, low watermark) pairs."""
        topics = [
            DeleteRecordsTopic(name=name, partitions=[DeleteRecordsPartition(partition_index=index, offset=offset)])
            for name, index, offset in entries
        ]
        self.context = request_context(ApiKey.DELETE_RECORDS, version)
        response = await self.api.delete_records(DeleteRecordsRequest(topics=topics, timeout_ms=1000), self.context)
        return [(item.error_code, item.low_watermark) for topic in response.topics for item in topic.partitions]

    def create_partition(self, count: int = 10, name: str = "t", **options: Any) -> Partition:
        partition = self.hosted.create(name, **options)
        for _ in range(count):
            partition.append(build_batch([(b"k", b"v")], timestamp=NOW_MS))
        return partition


@pytest.fixture
def rig(hosted: PartitionHost) -> DeleteRecordsHarness:
    return DeleteRecordsHarness(hosted)


async def test_log_start_offset_is_checkpointed_before_response(rig: DeleteRecordsHarness) -> None:
    partition = rig.create_partition()
    assert await rig.delete(("t", 0, 4)) == [(0, 4)]
    assert partition.log.log_start_offset == 4
    assert rig.saved == [{"t-0": 4}]
    assert rig.context.survives_disconnect


async def test_offset_at_or_below_log_start_is_no_op(rig: DeleteRecordsHarness) -> None:
    rig.create_partition()
    await rig.delete(("t", 0, 4))
    assert await rig.delete(("t", 0, 2), ("t", 0, 4), ("t", 0, 0)) == [(0, 4)] * 3


async def test_minus_one_means_the_high_watermark(rig: DeleteRecordsHarness) -> None:
    rig.create_partition()
    assert await rig.delete(("t", 0, -1)) == [(0, 10)]
    assert await rig.delete(("t", 0, -1)) == [(0, 10)]


@pytest.mark.parametrize("offset", [11, (1 << 63) - 1, -2, -(1 << 63)])
async def test_offsets_beyond_the_high_watermark_or_below_zero_are_out_of_range(
    rig: DeleteRecordsHarness, offset: int
) -> None:
    partition = rig.create_partition()
    assert await rig.delete(("t", 0, offset)) == [(ErrorCode.OFFSET_OUT_OF_RANGE, -1)]
    assert partition.log.log_start_offset == 0
    assert rig.saved == []


async def test_partition_errors_are_independent(rig: DeleteRecordsHarness) -> None:
    rig.create_partition()
    rig.create_partition(name="compacted", config=LogConfig(cleanup_policy=frozenset({"compact"})))
    rig.create_partition(name="kept", config=LogConfig(cleanup_policy=frozenset()))
    rig.create_partition(name="both", config=LogConfig(cleanup_policy=frozenset({"compact", "delete"})))
    rig.create_partition(name="__consumer_offsets")
    rig.hosted.create("led elsewhere", leader=OTHER_ID)
    assert await rig.delete(
        ("nope", 0, 1),
        ("t", 1, 1),
        ("compacted", 0, 1),
        ("kept", 0, 1),
        ("__consumer_offsets", 0, 1),
        ("__transaction_state", 0, 1),
        ("led elsewhere", 0, 0),
        ("both", 0, 3),
        ("t", 0, 5),
    ) == [
        (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1),
        (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1),
        (ErrorCode.POLICY_VIOLATION, -1),
        (ErrorCode.POLICY_VIOLATION, -1),
        (ErrorCode.INVALID_TOPIC_EXCEPTION, -1),
        (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, -1),
        (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1),
        (0, 3),
        (0, 5),
    ]


async def test_checkpoint_failure_returns_storage_error(rig: DeleteRecordsHarness) -> None:
    partition = rig.create_partition()
    rig.failing = partition.log.path
    assert await rig.delete(("t", 0, 4)) == [(ErrorCode.KAFKA_STORAGE_ERROR, -1)]


async def test_deletion_wakes_delayed_fetches(rig: DeleteRecordsHarness) -> None:
    partition = rig.create_partition()
    waiter = RecordingWatcher()
    partition.waiters.add(waiter)
    await rig.delete(("t", 0, 0))
    assert not waiter.changed
    await rig.delete(("t", 0, 4))
    assert waiter.changed == {partition}
