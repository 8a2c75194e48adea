"""Tests for static membership in classic groups, including member replacement and fencing."""

import pytest

from odradek.protocol.errors import ErrorCode
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig, StorageDown
from tests.support.sim.members import heartbeat_request, join_request, sync_request
from tests.unit.broker.api.groups.test_classic import complete_join, join_and_sync

E = ErrorCode


async def test_static_member_joins_without_member_id() -> None:
    harness = GroupRig()
    response = await complete_join(harness, version=5, instance_id="inst")
    assert response.member_id == "inst-uuid1"
    assert response.members[0].group_instance_id == "inst"


@pytest.mark.parametrize("instance_id", ["i" * 0x7FFF, "\u20ac" * 10922])
async def test_member_id_from_long_instance_id_fits_protocol_string(instance_id: str) -> None:
    harness = GroupRig()
    response = await complete_join(harness, version=5, instance_id=instance_id)
    assert response.member_id.endswith("-uuid1")
    assert 0x7FFF - 2 <= len(response.member_id.encode()) <= 0x7FFF
    again = await harness.call(join_request(instance_id=instance_id), 5)
    assert (again.error_code, again.member_id[-6:]) == (E.NONE, "-uuid2")


@pytest.mark.parametrize("version", [5, 8, 9])
async def test_replacement_in_stable_group_keeps_generation_and_fences_old_member(version: int) -> None:
    harness = GroupRig()
    first = await join_and_sync(harness, instance_id="inst")
    again = await harness.call(join_request(instance_id="inst"), version)
    assert (again.error_code, again.generation_id) == (E.NONE, 1)
    assert again.member_id == "inst-uuid2"
    if version == 9:
        assert (again.leader, again.skip_assignment, len(again.members)) == (again.member_id, True, 1)
    else:
        assert (again.leader, again.members) == (first.member_id, [])
    synced = await harness.call(sync_request(1, again.member_id, instance_id="inst"), 5)
    assert synced.assignment == b"assigned"
    heartbeat = await harness.call(heartbeat_request(1, first.member_id, instance_id="inst"), 4)
    assert heartbeat.error_code == E.FENCED_INSTANCE_ID
    assert (
        await harness.call(sync_request(1, first.member_id, instance_id="inst"), 5)
    ).error_code == E.FENCED_INSTANCE_ID
    rejoin = await harness.call(join_request(member_id=first.member_id, instance_id="inst"), 9)
    assert rejoin.error_code == E.FENCED_INSTANCE_ID
    restarted = harness.restarted()
    assert set(restarted.coordinator.get_group("g").members) == {again.member_id}, "the replacement is persisted"


async def test_replacement_is_reverted_if_write_fails() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness, instance_id="inst")
    harness.log.failure = StorageDown()
    rejected = await harness.call(join_request(instance_id="inst"), 9)
    assert (rejected.error_code, rejected.member_id) == (E.NOT_COORDINATOR, "")
    harness.log.failure = None
    assert (await harness.call(heartbeat_request(1, first.member_id, instance_id="inst"), 4)).error_code == E.NONE
    group = harness.coordinator.get_group("g")
    assert (group.leader_id, set(group.members), group.awaiting_join_count) == (first.member_id, {first.member_id}, 0)
    await harness.time.advance(10_000)
    assert group.members == {}, "the old member's session timer is restored"


async def test_replacement_with_different_protocol_triggers_rebalance() -> None:
    harness = GroupRig()
    await join_and_sync(harness, instance_id="inst", protocols=("range", "rr"))
    again = await complete_join(harness, instance_id="inst", protocols=("rr",))
    assert (again.generation_id, again.protocol_name, again.skip_assignment) == (2, "rr", False)


async def test_replacement_before_assignment_fences_pending_sync() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    requests = [harness.start(join_request(instance_id=name), 5) for name in ("a", "b")]
    await harness.time.advance(1000)
    responses = [await request for request in requests]
    follower = next(r for r in responses if r.leader != r.member_id)
    name = follower.member_id.split("-")[0]
    pending = harness.start(sync_request(1, follower.member_id, instance_id=name), 5)
    await settle()
    rejoining = harness.start(join_request(instance_id=name), 9)
    await settle()
    assert (await pending).error_code == E.FENCED_INSTANCE_ID
    assert not rejoining.done()
    assert harness.coordinator.get_group("g").state.value == "PreparingRebalance"


async def test_replacement_during_join_fences_pending_join() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=1000)
    older = harness.start(join_request(instance_id="a"), 9)
    await settle()
    newer = harness.start(join_request(instance_id="a"), 9)
    await harness.time.advance(5000)
    assert (await older).error_code == E.FENCED_INSTANCE_ID
    assert (await newer).error_code == E.NONE


async def test_static_members_that_do_not_rejoin_stay_until_their_session_ends() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    timeouts = {"session_timeout_ms": 120_000, "rebalance_timeout_ms": 30_000}
    requests = [harness.start(join_request(instance_id=name, **timeouts), 5) for name in ("a", "b")]
    await harness.time.advance(1000)
    a, b = [await request for request in requests]
    for member, name in ((a, "a"), (b, "b")):
        await harness.call(sync_request(1, member.member_id, {}, instance_id=name), 5)
    rejoining = harness.start(join_request(member_id=b.member_id, instance_id="b", metadata=b"new", **timeouts), 9)
    await harness.time.advance(30_000)
    response = await rejoining
    assert (response.generation_id, response.leader) == (2, b.member_id)
    assert {member.group_instance_id for member in response.members} == {"a", "b"}
