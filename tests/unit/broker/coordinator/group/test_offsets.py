"""Offset storage, expiration and transactional commits."""

import asyncio

import pytest

from odradek.broker.coordinator.group.offsets import OffsetMetadataManager
from odradek.broker.coordinator.group.records import CommittedOffset, OffsetKey
from odradek.protocol.uuids import ZERO_UUID
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig
from tests.support.sim.members import SimMember


async def test_simple_group_expires_with_its_last_offset() -> None:
    rig = GroupRig(offsets_retention_minutes=1, offsets_retention_check_interval_ms=5000)
    await rig.commit("g", 1)
    await rig.time.advance(45_000)
    assert await rig.committed("g") == {("t", 0): 1}
    await rig.commit("g", 2, partition=1)
    await rig.time.advance(20_000)
    assert await rig.committed("g") == {("t", 1): 2}
    await rig.time.advance(45_000)
    for current in (rig, rig.restarted()):
        assert await current.committed("g") == {}
        assert list(current.coordinator.groups()) == []


async def test_largest_retention_time_does_not_overflow() -> None:
    rig = GroupRig(offsets_retention_check_interval_ms=1000)
    await rig.commit("g", 1, retention_time_ms=2**63 - 1)
    await rig.time.advance(2000)
    assert await rig.committed("g") == {("t", 0): 1}


async def test_commit_can_override_retention() -> None:
    rig = GroupRig(offsets_retention_minutes=100, offsets_retention_check_interval_ms=1000)
    await rig.commit("g", 1, retention_time_ms=5000)
    await rig.commit("g", 2, partition=1)
    await rig.time.advance(4500)
    rig = rig.restarted(offsets_retention_minutes=100, offsets_retention_check_interval_ms=1000)
    assert len(await rig.committed("g")) == 2
    await rig.time.advance(2000)
    assert await rig.committed("g") == {("t", 1): 2}


async def test_subscribed_offsets_do_not_expire_even_after_restart() -> None:
    rig = GroupRig(offsets_retention_minutes=1, offsets_retention_check_interval_ms=5000)
    member = SimMember(rig)
    member.start()
    await rig.time.advance(1000)
    for topic in ("t", "u"):
        await rig.commit("g", 7, topic=topic, generation_id=1, member_id=member.member_id)
    await rig.time.advance(50_000)
    assert len(await rig.committed("g")) == 2
    member.rig = rig.restarted(offsets_retention_minutes=1, offsets_retention_check_interval_ms=5000)
    await rig.time.advance(90_000)
    assert await member.rig.committed("g") == {("t", 0): 7}, "only the offset of the unsubscribed topic u must expire"


async def test_retention_starts_when_group_becomes_empty() -> None:
    rig = GroupRig(offsets_retention_minutes=1, offsets_retention_check_interval_ms=5000)
    member = SimMember(rig)
    member.start()
    await rig.time.advance(1000)
    await rig.commit("g", 7, generation_id=1, member_id=member.member_id)
    await rig.time.advance(40_000)
    await member.leave()
    await rig.time.advance(10_000)
    rig = rig.restarted(offsets_retention_minutes=1, offsets_retention_check_interval_ms=5000)
    await rig.time.advance(45_000)
    assert await rig.committed("g") == {("t", 0): 7}
    await rig.time.advance(15_000)
    assert await rig.committed("g") == {}
    assert list(rig.coordinator.groups()) == []


async def test_group_without_offsets_is_deleted_only_when_empty() -> None:
    rig = GroupRig(offsets_retention_check_interval_ms=1000)
    member = SimMember(rig)
    member.start()
    await rig.time.advance(5000)
    assert len(list(rig.coordinator.groups())) == 1
    await member.leave()
    await rig.time.advance(2000)
    for current in (rig, rig.restarted()):
        assert list(current.coordinator.groups()) == []


async def test_topic_deletion_writes_tombstones_in_bounded_batches() -> None:
    rig = GroupRig(partition_count=1)
    rig.coordinator._runtime._writer._max_batch_bytes = 2000
    for n in range(100):
        await rig.commit(f"group-{n}", n)
    before = rig.log.batch_count()
    rig.delete_topic("t")
    assert rig.coordinator.group_stats.offset_deletions < 100, "the rest must wait for a later event loop iteration"
    await settle()
    await settle()
    assert rig.log.batch_count() > before + 2
    assert rig.coordinator._runtime.get_shard(0).offsets.group_ids() == []
    assert [group.state.value for group in rig.coordinator.groups()] == ["Empty"] * 100


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_failed_deletion_of_offsets_is_repeated_and_spares_the_recreated_topic(is_restarted: bool) -> None:
    rig = GroupRig(partition_count=1)
    await rig.commit("g", 10)
    await rig.commit("g", 11, partition=1)
    rig.log.failure = OSError()
    rig.delete_topic("t")
    rig.add_topic("t", 3)
    rig.log.failure = None
    await rig.commit("g", 1, partition=1)
    if is_restarted:
        rig = rig.restarted(is_clustered=True)
    else:
        await rig.time.advance(1_000)
    assert await rig.committed("g") == {("t", 1): 1}


async def test_only_a_cluster_deletes_the_offsets_of_missing_topics_at_load(caplog: pytest.LogCaptureFixture) -> None:
    rig = GroupRig(partition_count=1)
    for group_id, topic in (("g", "t"), ("h", "t"), ("g", "u")):
        await rig.commit(group_id, 1, topic=topic)
    del rig.topics["t"]
    with caplog.at_level("INFO"):
        assert await rig.restarted().committed("g") == {("t", 0): 1, ("u", 0): 1}
        assert await rig.restarted(is_clustered=True).committed("g") == {("u", 0): 1}
    assert [message.split()[-1] for message in caplog.messages if "topic=" in message] == ["topic=t"]


# -- transactions ----------------------------------------------------------------------------------------------------


def committed(offset: int, record_offset: int) -> CommittedOffset:
    return CommittedOffset(offset, -1, "", 0, record_offset=record_offset)


def fetched(offsets: OffsetMetadataManager) -> tuple[int, bool]:
    """Return the committed offset, and whether another is pending."""
    commit = offsets.get("g", "t", 0)
    return -1 if commit is None else commit.offset, offsets.is_pending(OffsetKey("g", "t", 0))


def test_offset_is_pending_until_all_its_transactions_have_ended() -> None:
    offsets = OffsetMetadataManager()
    for producer_id in (8, 9, 9):
        offsets.replay(OffsetKey("g", "t", 0), committed(producer_id, 0), producer_id)
    offsets.replay_end_transaction(8, is_commit=True)
    assert fetched(offsets) == (8, True)
    offsets.replay_end_transaction(9, is_commit=False)
    assert fetched(offsets) == (8, False)


def test_transactional_offset_is_visible_only_after_commit() -> None:
    offsets = OffsetMetadataManager()
    key = OffsetKey("g", "t", 0)
    offsets.replay(key, committed(1, 0), -1)
    offsets.replay(key, committed(2, 1), 9)
    assert fetched(offsets) == (1, True)
    offsets.replay_end_transaction(9, is_commit=True)
    assert fetched(offsets) == (2, False)
    assert not offsets.has_open_transactions("g")


def test_aborted_offset_is_never_visible() -> None:
    offsets = OffsetMetadataManager()
    offsets.replay(OffsetKey("g", "t", 0), committed(2, 1), 9)
    offsets.replay_end_transaction(9, is_commit=False)
    offsets.replay_end_transaction(9, is_commit=True)
    assert fetched(offsets) == (-1, False)
    assert not offsets.has_offsets("g")


@pytest.mark.parametrize(("regular_record_offset", "expected"), [(0, 2), (5, 1)])
def test_later_record_wins_between_regular_and_transactional_commit(regular_record_offset: int, expected: int) -> None:
    offsets = OffsetMetadataManager()
    key = OffsetKey("g", "t", 0)
    offsets.replay(key, committed(2, 3), 9)
    offsets.replay(key, committed(1, regular_record_offset), -1)
    offsets.replay_end_transaction(9, is_commit=True)
    assert fetched(offsets) == (expected, False)


def test_tombstone_removes_pending_commits() -> None:
    offsets = OffsetMetadataManager()
    key = OffsetKey("g", "t", 0)
    offsets.replay(key, committed(1, 0), 9)
    assert len(list(offsets.tombstones_for_group("g"))) == 1
    assert len(list(offsets.tombstones_for_topics({"t": ZERO_UUID}))) == 1
    offsets.replay(key, None, -1)
    offsets.replay_end_transaction(9, is_commit=True)
    assert fetched(offsets) == (-1, False)


async def test_offset_expiration_yields_between_partitions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig = GroupRig(partition_count=4)
    for group_id in "abcd":  # one in each partition
        await rig.commit(group_id, 1, retention_time_ms=0)
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    expiration, counts = asyncio.ensure_future(rig.coordinator.expire_offsets()), set()
    while not expiration.done():
        await asyncio.sleep(0)
        counts.add(rig.coordinator.group_stats.offset_expirations)
    assert counts >= {1, 2, 3, 4}


async def test_topic_deleted_during_load_loses_its_offsets(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = GroupRig(partition_count=1)
    await rig.commit("g", 1)
    monkeypatch.setattr("odradek.broker.coordinator.runtime.loader.LOAD_RECORDS_PER_STEP", 1)
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    coordinator = rig.restarted().coordinator
    assert coordinator._runtime.is_loading
    coordinator.on_topics_deleted({"t": rig.topics["t"].topic_id})
    await settle()
    assert coordinator._runtime.get_shard(0).offsets.group_ids() == []
