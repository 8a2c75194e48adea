"""Retention of metadata snapshots and log segments, and startup from the retained files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.metadata.controller.quorum_controller import QuorumController, SnapshotPolicy
from odradek.broker.metadata.controller.topics import NewTopic, TopicToDelete
from odradek.broker.metadata.errors import CorruptMetadata
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.metadata.snapshot import MetadataRetention, SnapshotFile, SnapshotId, snapshot_deletion_reason
from tests.support.faults.corruption import flip_bits
from tests.support.harnesses.clocks import ManualClock
from tests.unit.broker.conftest import Node

FIRST, SECOND = SnapshotFile(SnapshotId(0, 0), 10, 1_000), SnapshotFile(SnapshotId(50, 1), 20, 5_000)
ZERO_RETENTION = MetadataRetention(max_bytes=0, max_ms=-1)


@pytest.mark.parametrize(
    ("retention", "is_deleted"),
    [
        (MetadataRetention(-1, -1), False),
        (MetadataRetention(130, -1), False),
        (MetadataRetention(129, -1), True),
        (MetadataRetention(0, -1), True),
        (MetadataRetention(-1, 9_000), False),
        (MetadataRetention(-1, 8_999), True),
        (MetadataRetention(-1, 0), True),
    ],
)
def test_oldest_snapshot_is_deleted_by_size_or_age(retention: MetadataRetention, is_deleted: bool) -> None:
    reason = snapshot_deletion_reason([FIRST, SECOND], retention, log_size_bytes=100, now_ms=10_000)
    assert (reason is not None) is is_deleted


def test_only_snapshot_is_never_deleted() -> None:
    assert snapshot_deletion_reason([FIRST], MetadataRetention(0, 0), log_size_bytes=100, now_ms=10_000) is None
    assert snapshot_deletion_reason([], MetadataRetention(0, 0), log_size_bytes=100, now_ms=10_000) is None


def file_names(node: Node, suffix: str) -> list[str]:
    return sorted(path.name for path in node.log_path.glob("*" + suffix))


def is_equivalent(image: MetadataImage, other: MetadataImage) -> bool:
    """Compare topics, configs and features, ignoring the registration and epochs added at startup."""
    return (set(image.topics_by_id), image.configs, image.features) == (
        set(other.topics_by_id),
        other.configs,
        other.features,
    )


async def churn_topics(controller: QuorumController, rounds: int) -> None:
    for number in range(rounds):
        await controller.create_topics([NewTopic(f"a{number}", 5, 1), NewTopic(f"b{number}", 5, 1)])
        await controller.delete_topics([TopicToDelete(f"b{number}")])
        if controller._snapshot_task is not None:
            await controller._snapshot_task


async def run_maintenance(controller: QuorumController) -> None:
    controller.run_maintenance()
    for task in (controller._snapshot_task, controller._retention_task):
        if task is not None:
            await task


async def test_segments_before_oldest_snapshot_are_deleted_and_restart_succeeds(node: Node) -> None:
    clock = node.clock = ManualClock()
    node.segment_bytes = 4_000
    node.snapshot_policy = SnapshotPolicy(max_bytes=5_000, retention=ZERO_RETENTION)
    controller = await node.start()
    await churn_topics(controller, 20)
    before = file_names(node, ".log")
    assert len(before) > 3 and len(file_names(node, ".checkpoint")) > 2
    await run_maintenance(controller)
    [retained] = file_names(node, ".checkpoint")
    end = int(retained.split("-")[0])
    after = file_names(node, ".log")
    assert len(after) < len(before) and after == before[-len(after) :]
    # The segment containing the snapshot's end offset is kept, and earlier ones are deleted.
    assert int(after[0].split(".")[0]) <= end
    assert len(after) < 2 or int(after[1].split(".")[0]) > end
    assert len(file_names(node, ".log.deleted")) == len(before) - len(after)
    clock.wall_ms += 999
    await run_maintenance(controller)
    assert file_names(node, ".deleted")
    clock.wall_ms += 1
    await run_maintenance(controller)
    assert not file_names(node, ".deleted")
    await controller.create_topics([NewTopic("last", 1, 1)])
    expected = controller.image
    await controller.close()

    controller = await node.start()
    assert is_equivalent(controller.image, expected)
    await churn_topics(controller, 0)
    await controller.close()
    # Loading directly from the latest snapshot and the log tail gives the same result.
    loaded, _ = node.open_log().load()
    assert is_equivalent(loaded, expected)


async def test_size_limit_keeps_as_many_snapshots_as_fit(node: Node) -> None:
    node.segment_bytes = 4_000
    node.snapshot_policy = SnapshotPolicy(max_bytes=5_000)
    controller = await node.start()
    await churn_topics(controller, 20)
    files = controller._log.list_snapshot_files()
    total = controller._log.size_bytes + sum(item.size_bytes for item in files)
    controller._snapshot_policy = node.snapshot_policy._replace(retention=MetadataRetention(total, -1))
    await run_maintenance(controller)
    assert controller._log.list_snapshot_files() == files
    controller._snapshot_policy = node.snapshot_policy._replace(retention=MetadataRetention(total - 1, -1))
    await run_maintenance(controller)
    assert controller._log.list_snapshot_files() == files[1:]
    await controller.close()


async def test_snapshot_age_uses_last_record_timestamp(node: Node) -> None:
    clock = node.clock = ManualClock()
    node.snapshot_policy = SnapshotPolicy(max_bytes=1, retention=MetadataRetention(-1, 10_000))
    controller = await node.start()
    await churn_topics(controller, 1)
    clock.wall_ms += 10_000
    await create_another_topic(controller)
    retained = file_names(node, ".checkpoint")
    await run_maintenance(controller)
    assert file_names(node, ".checkpoint") == retained
    clock.wall_ms += 1
    await run_maintenance(controller)
    assert file_names(node, ".checkpoint") == retained[-1:]
    await controller.close()


async def create_another_topic(controller: QuorumController) -> None:
    await controller.create_topics([NewTopic("later", 1, 1)])
    if controller._snapshot_task is not None:
        await controller._snapshot_task


async def test_time_based_snapshot_requires_new_records(node: Node) -> None:
    clock = node.clock = ManualClock()
    node.snapshot_policy = SnapshotPolicy(max_bytes=20_971_520, max_interval_ms=60_000)
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 1, 1)])
    clock.wall_ms += 59_999
    await run_maintenance(controller)
    assert len(file_names(node, ".checkpoint")) == 1
    clock.wall_ms += 1
    await run_maintenance(controller)
    assert len(file_names(node, ".checkpoint")) == 2
    clock.wall_ms += 60_000
    await run_maintenance(controller)
    assert len(file_names(node, ".checkpoint")) == 2, "no records were appended since the last snapshot"
    await controller.create_topics([NewTopic("u", 1, 1)])
    if controller._snapshot_task is not None:
        await controller._snapshot_task
    assert len(file_names(node, ".checkpoint")) == 3, "the first append after the interval triggers a snapshot"
    await controller.close()


async def test_failed_deletion_fails_retention_task(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.snapshot_policy = SnapshotPolicy(max_bytes=1, retention=ZERO_RETENTION)
    controller = await node.start()
    await churn_topics(controller, 1)

    async def fail(call: Callable[[], Any]) -> Any:
        raise OSError("no disk")

    node.flush = fail
    controller.run_maintenance()
    assert controller._retention_task is not None
    with pytest.raises(OSError, match="no disk"):
        await controller._retention_task


async def test_gap_between_snapshot_and_log_start_is_rejected(node: Node, tmp_path: Path) -> None:
    node.segment_bytes = 4_000
    node.snapshot_policy = SnapshotPolicy(max_bytes=5_000, retention=ZERO_RETENTION)
    controller = await node.start()
    await churn_topics(controller, 20)
    first = file_names(node, ".checkpoint")[0]
    content = (node.log_path / first).read_bytes()
    await run_maintenance(controller)
    await controller.close()
    for name in file_names(node, ".checkpoint"):
        (node.log_path / name).unlink()
    with pytest.raises(CorruptMetadata, match="no snapshot covers"):
        node.open_log().load()
    (node.log_path / first).write_bytes(content)
    with pytest.raises(CorruptMetadata, match="but its snapshot ends at offset"):
        node.open_log().load()


async def test_damaged_snapshot_does_not_replace_older_metadata(node: Node) -> None:
    node.clock = ManualClock()
    node.segment_bytes = 4_000
    node.snapshot_policy = SnapshotPolicy(max_bytes=5_000, retention=ZERO_RETENTION)
    controller = await node.start()
    await churn_topics(controller, 20)
    snapshots = file_names(node, ".checkpoint")
    flip_bits(node.log_path / snapshots[-1], -200)
    await run_maintenance(controller)
    assert file_names(node, ".checkpoint") == snapshots[-2:]
    expected = controller.image
    await controller.close()
    controller = await node.start()
    assert is_equivalent(controller.image, expected)
    await controller.close()
