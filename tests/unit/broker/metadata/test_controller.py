"""The controller over a real metadata log: durability, order, restarts, snapshots."""

from __future__ import annotations

import asyncio
import errno
import gc
import json
import shutil
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.metadata import log
from odradek.broker.metadata.controller import quorum_controller
from odradek.broker.metadata.controller.partitions import NewPartitions
from odradek.broker.metadata.controller.quorum_controller import QuorumController, SnapshotPolicy
from odradek.broker.metadata.controller.topics import NewTopic, TopicToDelete
from odradek.broker.metadata.errors import ControllerClosed, PolicyViolation, TopicDeletionDisabled, UnsupportedVoterSet
from odradek.broker.metadata.image import MetadataDelta, MetadataImage
from odradek.broker.metadata.serde import iter_metadata_batches
from odradek.config.views import BrokerConfig
from odradek.protocol.stored.cluster import PartitionChangeRecord
from odradek.storage.env.posix import PosixFile
from odradek.storage.errors import StorageFailure
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.unit.broker.conftest import DIRECTORY_ID, Node


def record_names(node: Node) -> list[str]:
    content = (node.log_path / "00000000000000000000.log").read_bytes()
    return [type(message).__name__ for _, messages in iter_metadata_batches(content) for _, message in messages]


def epochs(image: MetadataImage, topic: str) -> list[int]:
    return [partition.leader_epoch for partition in image.topics_by_name[topic].partitions]


async def create(controller: QuorumController, *names: str) -> None:
    results = await controller.create_topics([NewTopic(name, 2, 1) for name in names])
    assert [result.error for result in results] == [None] * len(names)


async def test_new_log_matches_kafka_bootstrap_layout(node: Node) -> None:
    controller = await node.start()
    await controller.close()
    assert record_names(node) == [
        "LeaderChangeMessage",
        "KRaftVersionRecord",
        "VotersRecord",
        "BeginTransactionRecord",
        "FeatureLevelRecord",
        "FeatureLevelRecord",
        "FeatureLevelRecord",
        "FeatureLevelRecord",
        "FeatureLevelRecord",
        "EndTransactionRecord",
        "RegisterBrokerRecord",
        "BrokerRegistrationChangeRecord",
    ]
    assert (node.directory / "bootstrap.checkpoint").exists()
    assert (node.log_path / "00000000000000000000-0000000000.checkpoint").exists()
    assert json.loads((node.log_path / "quorum-state").read_text()) == {
        "leaderId": 1,
        "leaderEpoch": 1,
        "votedId": -1,
        "votedDirectoryId": "A" * 22,
        "data_version": 1,
    }


async def test_metadata_survives_restarts_and_epochs_increment(node: Node) -> None:
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 2, 1, configs=(("retention.ms", "1000"),))])
    first = controller.image
    block = await controller.allocate_producer_ids()
    for start in (1, 2):
        await controller.close()
        controller = await node.start()
        assert controller.epoch == start + 1
        assert epochs(controller.image, "t") == [start, start]
    image = controller.image
    assert image.cluster_id == first.cluster_id
    assert image.topics_by_name["t"].topic_id == first.topics_by_name["t"].topic_id
    assert image.topic_config("t") == {"retention.ms": "1000"}
    assert (await controller.allocate_producer_ids()).first == block.first + block.size
    await controller.close()


async def test_log_loads_after_unclean_shutdown(node: Node) -> None:
    controller = await node.start()
    await create(controller, "t")
    restarted = await node.start()
    assert epochs(restarted.image, "t") == [1, 1]
    await restarted.close()


async def test_operation_is_not_visible_or_acknowledged_before_flush(node: Node) -> None:
    controller = await node.start()
    synced = asyncio.Event()

    async def flush(call: Callable[[], Any]) -> Any:
        await synced.wait()
        return call()

    node.flush = flush
    creation = asyncio.create_task(controller.create_topics([NewTopic("t", 1, 1)]))
    duplicate = asyncio.create_task(controller.create_topics([NewTopic("t", 1, 1)]))
    await settle(5)
    assert not creation.done()
    assert not duplicate.done()
    assert "t" not in controller.image.topics_by_name
    synced.set()
    assert (await creation)[0].error is None
    assert "already exists" in str((await duplicate)[0].error)
    assert "t" in controller.image.topics_by_name
    await controller.close()


async def test_concurrent_operations_share_a_flush(node: Node) -> None:
    controller = await node.start()
    before = node.flushes
    released = asyncio.Event()

    async def flush(call: Callable[[], Any]) -> Any:
        await released.wait()
        return call()

    node.flush = flush
    operations = [asyncio.create_task(controller.create_topics([NewTopic(f"t{i}", 1, 1)])) for i in range(20)]
    await asyncio.sleep(0)
    released.set()
    await asyncio.gather(*operations)
    assert node.flushes - before <= 2
    await controller.close()


async def test_concurrent_auto_creation_creates_topic_once(node: Node) -> None:
    controller = await node.start()
    created: list[str] = []
    seen: list[bool] = []

    async def request_topics() -> None:
        await controller.auto_create_topics(["t", "own"])
        seen.append("t" in controller.image.topics_by_name)

    controller._publishers.subscribe(lambda delta, image: created.extend(t.name for t in delta.created_topics))
    await asyncio.gather(*(request_topics() for _ in range(20)))
    assert created == ["t", "own"]
    assert seen == [True] * 20
    assert len(controller.image.topics_by_name["t"].partitions) == node.config.num_partitions
    await controller.auto_create_topics(["__consumer_offsets"])
    assert len(controller.image.topics_by_name["__consumer_offsets"].partitions) == 3
    await controller.close()


async def test_failing_publisher_fails_its_operation(node: Node) -> None:
    controller = await node.start()
    controller._publishers.subscribe(lambda delta, image: 1 / 0)
    with pytest.raises(ControllerClosed, match="division by zero"):
        await asyncio.wait_for(controller.create_topics([NewTopic("t", 1, 1)]), 10)


async def test_operation_sees_a_large_one_that_is_still_being_planned(node: Node) -> None:
    controller = await node.start()
    [large], [small] = await asyncio.gather(
        *(controller.create_topics([NewTopic("t", count, 1)]) for count in (500, 1))
    )
    assert (large.error, str(small.error)) == (None, "Topic 't' already exists.")
    assert small.error.__traceback__ is None
    assert len(controller.image.topics_by_name["t"].partitions) == 500


async def test_publishers_receive_each_delta_once_in_order(node: Node) -> None:
    controller = await node.start()
    await create(controller, "old")
    await controller.close()
    controller = node.controller()
    published: list[tuple[str, MetadataDelta]] = []
    controller.subscribe(lambda delta, image: published.append(("first", delta)))
    controller.subscribe(lambda delta, image: published.append(("second", delta)))
    controller.load(node.open_log())
    await controller.start(node.registration(), node.assignments)
    assert [name for name, _ in published] == ["first", "second"]
    assert [p.topic_partition for p in published[0][1].created_partitions] == [("old", 0), ("old", 1)]
    published.clear()
    await create(controller, "new")
    await controller.create_partitions([NewPartitions("new", 3)])
    await controller.delete_topics([TopicToDelete("new")])
    deltas = [delta for name, delta in published if name == "first"]
    assert [t.name for t in deltas[0].created_topics] == ["new"]
    assert [p.partition for p in deltas[1].created_partitions] == [2]
    assert [len(t.partitions) for t in deltas[2].deleted_topics] == [3]
    await controller.close()


async def test_pre_publish_hook_runs_before_delta_is_visible(node: Node) -> None:
    controller = node.controller()
    order: list[str] = []
    started, ready = asyncio.Event(), asyncio.Event()

    async def prepare(delta: MetadataDelta, image: MetadataImage) -> None:
        order.append("prepare")
        started.set()
        assert "t" in image.topics_by_name and "t" not in controller.image.topics_by_name
        await ready.wait()

    controller.subscribe(lambda delta, image: order.append("publish"), prepare)
    controller.load(node.open_log())
    await controller.start(node.registration(), node.assignments)
    order.clear()
    creation = asyncio.ensure_future(create(controller, "t"))
    await asyncio.wait_for(started.wait(), 5)
    assert order == ["prepare"] and not creation.done()
    ready.set()
    await creation
    assert order == ["prepare", "publish"]
    await controller.close()


async def test_recreated_topic_has_new_id(node: Node) -> None:
    controller = await node.start()
    await create(controller, "t")
    first = controller.image.topics_by_name["t"].topic_id
    await controller.delete_topics([TopicToDelete("t")])
    assert "t" not in controller.image.topics_by_name
    await create(controller, "t")
    assert controller.image.topics_by_name["t"].topic_id != first
    assert epochs(controller.image, "t") == [0, 0]
    await controller.close()


async def test_validate_only_changes_nothing(node: Node) -> None:
    controller = await node.start()
    end = controller.image.end_offset
    results = await controller.create_topics([NewTopic("t", 2, 1)], validate_only=True)
    assert results[0].topic is not None
    await create(controller, "u")
    extended = await controller.create_partitions([NewPartitions("u", 5)], validate_only=True)
    assert extended[0].error is None
    assert list(controller.image.topics_by_name) == ["u"]
    assert len(controller.image.topics_by_name["u"].partitions) == 2
    assert controller.image.end_offset == end + 3
    await controller.close()


async def test_directories_are_recorded_without_a_new_leader_epoch(node: Node) -> None:
    node.log_dirs = (DIRECTORY_ID, bytes([7]) * 16)
    controller = await node.start()
    await create(controller, "t")
    await controller.assign_directories({TopicPartition("t", 1): node.log_dirs[1]})
    first, second = controller.image.topics_by_name["t"].partitions
    assert (first.directories, second.directories) == ((bytes(16),), (node.log_dirs[1],))
    assert second.leader_epoch == 0
    await controller.close()


async def test_topic_deletion_can_be_disabled(node: Node) -> None:
    node.config = BrokerConfig(node_id=1, delete_topic_enable=False)
    controller = await node.start()
    with pytest.raises(TopicDeletionDisabled):
        await controller.delete_topics([TopicToDelete("t")])
    await controller.close()


async def test_oversized_operation_is_rejected_without_stopping_controller(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller = await node.start()
    monkeypatch.setattr(log, "MAX_BATCH_BYTES", 1_000)
    with pytest.raises(PolicyViolation):
        await controller.create_topics([NewTopic(f"t{i}", 1, 1) for i in range(20)])
    await create(controller, "ok")
    assert list(controller.image.topics_by_name) == ["ok"]
    await controller.close()


async def test_failed_flush_is_fatal(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    controller = await node.start()

    async def flush(call: Callable[[], Any]) -> Any:
        raise StorageFailure("disk gone", str(node.log_path))

    node.flush = flush
    operations = [asyncio.create_task(controller.create_topics([NewTopic(name, 1, 1)])) for name in ("a", "b")]
    outcomes = await asyncio.gather(*operations, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [ControllerClosed, ControllerClosed]
    node.flush = None
    with pytest.raises(ControllerClosed, match="disk gone"):
        await controller.create_topics([NewTopic("c", 1, 1)])
    assert controller.image.topics_by_name == {}
    monkeypatch.setattr(PosixFile, "sync", lambda file: pytest.fail("a failed fsync must not be retried"))
    with pytest.raises(StorageFailure, match="disk gone"):
        await controller.close()


async def test_failed_append_is_fatal_and_reported(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    controller = await node.start()
    failures: list[BaseException] = []
    node.tasks._on_failure = failures.append

    def fail_write(*arguments: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(PosixFile, "write_at", fail_write)
    for _ in range(2):
        with pytest.raises(ControllerClosed, match="No space left on device"):
            await controller.create_topics([NewTopic("t", 1, 1)])
    assert [type(failure) for failure in failures] == [StorageFailure]
    with pytest.raises(StorageFailure, match="No space left on device"):
        await controller.close()


async def test_failed_multi_batch_operation_leaves_no_unretrieved_exception(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller = await node.start()
    await create(controller, "t")
    unhandled: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: unhandled.append(context))
    monkeypatch.setattr(quorum_controller, "MAX_RECORDS_PER_OPERATION", 1)
    write_at, remaining_writes = PosixFile.write_at, [1]

    def write_once(file: PosixFile, *arguments: Any) -> Any:
        remaining_writes[0] -= 1
        if remaining_writes[0] < 0:
            raise OSError(errno.EIO, "Input/output error")
        return write_at(file, *arguments)

    monkeypatch.setattr(PosixFile, "write_at", write_once)
    assignments = {TopicPartition("t", index): DIRECTORY_ID for index in range(2)}
    with pytest.raises(ControllerClosed):
        await controller.handle_directories_offline({DIRECTORY_ID}, assignments)
    gc.collect()
    assert remaining_writes == [-1], "the first batch was appended and awaited its flush"
    assert unhandled == []
    with pytest.raises(StorageFailure):
        await controller.close()


@pytest.mark.parametrize(
    "call", [lambda log, image: log.create_snapshot(image), lambda log, image: log.list_snapshot_files()]
)
async def test_missing_directory_raises_storage_failure(node: Node, call: Callable[..., Any]) -> None:
    controller = await node.start()
    shutil.rmtree(node.log_path)
    with pytest.raises(StorageFailure, match="No such file or directory") as caught:
        call(controller._log, controller.image)
    assert caught.value.path == str(node.log_path)


async def test_cancelled_caller_does_not_undo_operation(node: Node) -> None:
    controller = await node.start()
    released = asyncio.Event()

    async def flush(call: Callable[[], Any]) -> Any:
        await released.wait()
        return call()

    node.flush = flush
    operation = asyncio.create_task(controller.create_topics([NewTopic("t", 1, 1)]))
    await asyncio.sleep(0)
    operation.cancel()
    await asyncio.gather(operation, return_exceptions=True)
    released.set()
    await create(controller, "u")
    assert list(controller.image.topics_by_name) == ["t", "u"]
    await controller.close()


async def test_closed_controller_rejects_operations(node: Node) -> None:
    controller = await node.start()
    await controller.close()
    with pytest.raises(ControllerClosed):
        await controller.create_topics([NewTopic("t", 1, 1)])


async def test_image_is_restored_from_snapshot_and_log_tail(node: Node) -> None:
    node.snapshot_policy = SnapshotPolicy(max_bytes=500)
    controller = await node.start()
    for round_ in range(4):
        await create(controller, f"a{round_}", f"b{round_}")
        await controller.delete_topics([TopicToDelete(f"b{round_}")])
        if controller._snapshot_task is not None:
            await controller._snapshot_task
    await create(controller, "last")
    expected = controller.image
    await controller.close()
    assert len(list(node.log_path.glob("*.checkpoint"))) > 2
    loaded, has_open_transaction = node.open_log().load()
    assert not has_open_transaction
    assert loaded.topics_by_id == expected.topics_by_id
    assert loaded.configs == expected.configs
    assert loaded.brokers == expected.brokers
    assert loaded.end_offset == expected.end_offset


async def test_long_replay_at_startup_triggers_snapshot(node: Node) -> None:
    controller = await node.start()
    await create(controller, "a", "b")
    await controller.close()
    node.snapshot_policy = SnapshotPolicy(max_bytes=20_971_520, min_records=10)
    controller = await node.start()
    await controller.close()
    assert len(list(node.log_path.glob("*.checkpoint"))) == 2
    controller = await node.start()
    assert epochs(controller.image, "a") == [2, 2]
    assert controller._log.records_since_snapshot < 10
    await controller.close()


async def test_corrupt_snapshot_is_skipped(node: Node) -> None:
    controller = await node.start()
    await create(controller, "t")
    controller._log.create_snapshot(controller.image)
    await controller.close()
    newest = max(node.log_path.glob("*.checkpoint"))
    newest.write_bytes(newest.read_bytes()[:-10])
    (node.log_path / (newest.name + ".part")).write_bytes(b"never finished")
    restarted = await node.start()
    assert epochs(restarted.image, "t") == [1, 1]
    assert not list(node.log_path.glob("*.part"))
    await restarted.close()


async def test_log_truncated_below_snapshot_resumes_from_snapshot(node: Node) -> None:
    controller = await node.start()
    await create(controller, "t")
    controller._log.create_snapshot(controller.image)
    end = controller.image.end_offset
    await controller.close()
    for path in node.log_path.glob("00000000000000000000.*"):
        path.unlink()
    restarted = await node.start()
    assert epochs(restarted.image, "t") == [1, 1]
    assert restarted.image.end_offset > end
    await restarted.close()


async def test_an_epoch_number_is_never_used_twice(node: Node) -> None:
    controller = await node.start()
    await controller.close()
    state = node.log_path / "quorum-state"
    state.write_text(state.read_text().replace('"leaderEpoch":1', '"leaderEpoch":41'))
    restarted = await node.start()
    assert restarted.epoch == 42
    await restarted.close()
    state.unlink()
    last = await node.start()
    assert last.epoch == 43
    await last.close()


async def test_changed_controller_endpoint_writes_voters_record(node: Node) -> None:
    controller = await node.start()
    await controller.close()
    node.voter = node.voter._replace(port=19_093)
    controller = await node.start()
    await controller.close()
    assert record_names(node).count("VotersRecord") == 2
    controller = await node.start()
    await controller.close()
    assert record_names(node).count("VotersRecord") == 2


async def test_log_of_another_quorum_is_rejected(node: Node) -> None:
    controller = await node.start()
    await controller.close()
    node.voter = node.voter._replace(node_id=5)
    with pytest.raises(UnsupportedVoterSet, match="nodes \\[1\\]"):
        await node.start()


async def test_startup_elections_are_split_into_batches(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    controller = await node.start()
    await controller.create_topics([NewTopic("big", 250, 1)])
    await controller.close()
    monkeypatch.setattr(quorum_controller, "MAX_RECORDS_PER_OPERATION", 100)
    controller = await node.start()
    assert set(epochs(controller.image, "big")) == {1}
    await controller.close()
    content = (node.log_path / "00000000000000000000.log").read_bytes()
    sizes = [
        len(messages)
        for _, messages in iter_metadata_batches(content)
        if messages and isinstance(messages[-1][1], PartitionChangeRecord)
    ]
    assert sizes == [100, 100, 51]  # includes the record that unfences the broker


@pytest.mark.parametrize(("partition_count", "max_ahead"), [(1, 14), (201, 1)])
@pytest.mark.parametrize("disconnects", [False, True])
async def test_a_principal_queues_few_operations_ahead_of_another(
    node: Node, partition_count: int, max_ahead: int, disconnects: bool
) -> None:
    controller, may_publish, tasks = node.controller(), asyncio.Event(), []
    controller.subscribe(lambda delta, image: None, lambda delta, image: may_publish.wait())
    controller.load(node.open_log())
    await controller.start(node.registration(), {})
    for index, principal in enumerate(["heavy"] * 20 + ["light"]):
        topic = NewTopic(f"t{index}", partition_count, 1)
        tasks.append(asyncio.create_task(controller.create_topics([topic], principal=principal)))
        await settle()
        if disconnects and principal == "heavy":
            tasks[-1].cancel()
    may_publish.set()
    await asyncio.wait(tasks)
    assert list(controller.image.topics_by_name).index("t20") == max_ahead
    await controller.create_topics([NewTopic("later", partition_count, 1)], principal="heavy")
    await controller.close()
