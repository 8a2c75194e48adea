"""Coordinator metrics, and deletion of the offsets topic."""

import asyncio

import pytest

from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.metadata.image import MetadataDelta, MetadataImage, full_delta
from odradek.config.views import ConsumerGroupConfig, PerGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.records.builder import build_batch
from odradek.storage.segment.names import CONSUMER_OFFSETS_TOPIC
from tests.support.runner.waiting import settle
from tests.support.sim.consumer_members import SimConsumer
from tests.support.sim.groups import NODE_ID, GroupRig, MemoryLog, topic_image
from tests.support.sim.members import join_request


def make_rig() -> GroupRig:
    group_config = PerGroupConfig(45_000, 5_000, 0)
    return GroupRig(consumer=ConsumerGroupConfig(defaults=group_config, minimums=PerGroupConfig(1, 1, 0)))


async def test_rebalances_are_counted_by_group_type() -> None:
    rig = make_rig()
    first, second = SimConsumer(rig, "m1"), SimConsumer(rig, "m2")
    await first.step()
    await second.step()
    await second.leave()
    assert rig.coordinator.group_stats.rebalances == {"consumer": 3, "classic": 0}
    assert [group.state.value for group in rig.coordinator.groups()] == ["Assigning"]


async def test_commits_deletions_and_expirations_are_counted_by_offset() -> None:
    rig = make_rig()
    stats = rig.coordinator.group_stats
    for partition in range(3):
        await rig.commit("g", 5, partition=partition)
    await rig.commit("h", 5)
    assert (stats.offset_commits, stats.offset_deletions, stats.offset_expirations) == (4, 0, 0)
    await rig.coordinator.delete_offsets("g", [("t", 0), ("t", 9)])
    assert stats.offset_deletions == 1
    await rig.coordinator.delete_groups(["h"])
    assert stats.offset_deletions == 2
    rig.time.clock.wall_offset_ms += rig.config.offsets_retention_minutes * 60_000
    await rig.coordinator.expire_offsets()
    assert stats.offset_expirations == 2


async def test_load_write_and_queue_times_are_recorded() -> None:
    rig = make_rig()
    stats = rig.coordinator.stats
    assert sum(stats.load_seconds.counts) == rig.partition_count
    rig.log.stall = asyncio.Event()
    commits = [asyncio.ensure_future(rig.commit("g", n)) for n in range(3)]
    await settle()
    rig.log.stall.set()
    await asyncio.gather(*commits)
    assert sum(stats.write_seconds.counts) == 2, "one write for the first commit, one for the two queued commits"
    assert sum(stats.queue_seconds.counts) == 2


async def test_failed_load_is_counted() -> None:
    log = MemoryLog()
    log.batches[1] = [b"not a batch"]
    rig = GroupRig(log=log)
    assert rig.coordinator.stats.failed_loads == 1
    assert rig.coordinator.count_partitions() == {"active": 3, "failed": 1}


async def test_failed_load_logs_the_offset_of_the_undecodable_batch(caplog: pytest.LogCaptureFixture) -> None:
    log = MemoryLog()
    log.batches[1] = [bytes(build_batch([(b"\0\1truncated", b"")], base_offset=41, timestamp=1))]
    GroupRig(log=log)
    assert "last_read_offset=41" in caplog.text


# -- topic deletion --


def image_with_offsets_topic() -> MetadataImage:
    topic = topic_image(CONSUMER_OFFSETS_TOPIC, bytes(15) + b"\x09", 4)
    return MetadataImage("cluster", {topic.name: topic}, {topic.topic_id: topic})


async def test_deleting_offsets_topic_discards_all_groups() -> None:
    rig = GroupRig(is_started=False, initial_rebalance_delay_ms=3_000)
    rig.coordinator._node_id = NODE_ID  # The leader of all partitions in the image.
    image_with_topic, empty_image = image_with_offsets_topic(), MetadataImage("cluster", {}, {})
    rig.coordinator.on_metadata_update(full_delta(image_with_topic), image_with_topic)
    assert await rig.commit("g", 5) == [ErrorCode.NONE]
    pending = rig.start(join_request("h"), 3)
    await settle()
    assert not pending.done()
    rig.coordinator.on_metadata_update(
        MetadataDelta(deleted_topics=tuple(image_with_topic.topics_by_name.values())), empty_image
    )
    assert (await pending).error_code == ErrorCode.NOT_COORDINATOR
    assert rig.coordinator.is_internal_topic_missing
    assert rig.coordinator.find_coordinator("g") == -1
    with pytest.raises(GroupIdNotFound):
        rig.coordinator.get_group("g")
    rig.log.batches.clear()
    rig.coordinator.on_metadata_update(full_delta(image_with_topic), image_with_topic)
    assert rig.coordinator.find_coordinator("g") != -1
    with pytest.raises(GroupIdNotFound):
        rig.coordinator.get_group("g")
