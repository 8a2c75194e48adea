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
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.partition_host import OTHER_ID, PartitionHost, request_context
from tests.support.harnesses.recording_watcher import RecordingWatcher


class DeleteRecordsHarness:
    """Wraps the handler and records the log start offsets at each checkpoint."""

    def __init__(self, hosted: PartitionHost) -> None:
        self.hosted = hosted
        self.checkpoints: list[dict[str, int]] = []
        self.failing_path: str | None = None
        self.api = DeleteRecordsApi(hosted.manager, self.checkpoint)

    async def checkpoint(self) -> None:
        self.checkpoints.append({f"{item.tp}": item.log.log_start_offset for item in self.hosted.manager})
        if self.failing_path is not None:
            self.hosted.manager.handle_storage_failure(StorageFailure("I/O error", self.failing_path))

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
def harness(hosted: PartitionHost) -> DeleteRecordsHarness:
    return DeleteRecordsHarness(hosted)


async def test_log_start_offset_is_checkpointed_before_response(harness: DeleteRecordsHarness) -> None:
    partition = harness.create_partition()
    assert await harness.delete(("t", 0, 4)) == [(0, 4)]
    assert partition.log.log_start_offset == 4
    assert harness.checkpoints == [{"t-0": 4}]
    assert harness.context.continues_after_disconnect


@pytest.mark.parametrize(("is_same_topic", "expected"), [(True, (0, 4)), (False, (ErrorCode.INCONSISTENT_TOPIC_ID, 0))])
async def test_expected_topic_id_protects_a_recreated_topic(
    harness: DeleteRecordsHarness, is_same_topic: bool, expected: tuple[int, int]
) -> None:
    partition = harness.create_partition()
    topic = DeleteRecordsTopic(
        name="t",
        expected_topic_id=partition.topic_id if is_same_topic else b"an earlier topic",
        partitions=[DeleteRecordsPartition(partition_index=0, offset=4)],
    )
    context = request_context(ApiKey.DELETE_RECORDS, 2)
    response = await harness.api.delete_records(DeleteRecordsRequest(topics=[topic]), context)
    assert (response.topics[0].partitions[0].error_code, partition.log.log_start_offset) == expected


async def test_offset_at_or_below_log_start_is_no_op(harness: DeleteRecordsHarness) -> None:
    harness.create_partition()
    await harness.delete(("t", 0, 4))
    assert await harness.delete(("t", 0, 2), ("t", 0, 4), ("t", 0, 0)) == [(0, 4)] * 3


async def test_minus_one_means_the_high_watermark(harness: DeleteRecordsHarness) -> None:
    harness.create_partition()
    assert await harness.delete(("t", 0, -1)) == [(0, 10)]
    assert await harness.delete(("t", 0, -1)) == [(0, 10)]


@pytest.mark.parametrize("offset", [11, (1 << 63) - 1, -2, -(1 << 63)])
async def test_offsets_beyond_the_high_watermark_or_below_zero_are_out_of_range(
    harness: DeleteRecordsHarness, offset: int
) -> None:
    partition = harness.create_partition()
    assert await harness.delete(("t", 0, offset)) == [(ErrorCode.OFFSET_OUT_OF_RANGE, -1)]
    assert partition.log.log_start_offset == 0
    assert harness.checkpoints == []


async def test_partition_errors_are_independent(harness: DeleteRecordsHarness) -> None:
    harness.create_partition()
    harness.create_partition(name="compacted", config=LogConfig(cleanup_policy=frozenset({"compact"})))
    harness.create_partition(name="kept", config=LogConfig(cleanup_policy=frozenset()))
    harness.create_partition(name="both", config=LogConfig(cleanup_policy=frozenset({"compact", "delete"})))
    harness.create_partition(name="__consumer_offsets")
    harness.hosted.create("led elsewhere", leader=OTHER_ID)
    assert await harness.delete(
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


async def test_checkpoint_failure_returns_storage_error(harness: DeleteRecordsHarness) -> None:
    partition = harness.create_partition()
    harness.failing_path = partition.log.path
    assert await harness.delete(("t", 0, 4)) == [(ErrorCode.KAFKA_STORAGE_ERROR, -1)]


async def test_deletion_wakes_delayed_fetches(harness: DeleteRecordsHarness) -> None:
    partition = harness.create_partition()
    waiter = RecordingWatcher()
    partition.waiters[waiter] = None
    await harness.delete(("t", 0, 0))
    assert not waiter.changed
    await harness.delete(("t", 0, 4))
    assert waiter.changed == {partition}
