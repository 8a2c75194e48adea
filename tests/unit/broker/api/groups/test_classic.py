"""Tests for all versions of JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

import asyncio
from typing import Any

import pytest

from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.broker.network.route import RequestContext
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.leave_group import LeaveGroupRequest, MemberIdentity
from odradek.protocol.messages.list_groups import ListGroupsRequest
from tests.support.runner.waiting import settle
from tests.support.sim.groups import LISTENER, GroupRig, StorageDown
from tests.support.sim.members import heartbeat_request, join_request, leave_request, sync_request

E = ErrorCode


async def complete_join(harness: GroupRig, version: int = 9, **fields: Any) -> Any:
    """Join a group, retrying on MEMBER_ID_REQUIRED. The rebalance must be able to complete immediately."""
    response = await asyncio.wait_for(_join(harness, version, **fields), 5)
    assert response.error_code == E.NONE
    return response


async def _join(harness: GroupRig, version: int, **fields: Any) -> Any:
    request = harness.start(join_request(**fields), version)
    await harness.time.advance(0)
    response = await request
    if response.error_code == E.MEMBER_ID_REQUIRED:
        request = harness.start(join_request(**{**fields, "member_id": response.member_id}), version)
        await harness.time.advance(0)
        response = await request
    return response


async def join_and_sync(harness: GroupRig, **fields: Any) -> Any:
    """Bring a group of one member to Stable."""
    response = await complete_join(harness, **fields)
    synced = await harness.call(
        sync_request(
            response.generation_id,
            response.member_id,
            {response.member_id: b"assigned"},
            instance_id=fields.get("instance_id"),
            protocol_name=response.protocol_name,
        ),
        5,
    )
    assert (synced.error_code, synced.assignment) == (E.NONE, b"assigned")
    return response


# -- join: checks ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(10))
async def test_invalid_join_is_rejected_without_creating_group(version: int) -> None:
    harness = GroupRig()

    async def code(**fields: Any) -> int:
        return (await harness.call(join_request(**fields), version)).error_code

    assert await code(group_id="") == E.INVALID_GROUP_ID
    assert await code(group_id="", session_timeout_ms=1) == E.INVALID_GROUP_ID
    assert await code(session_timeout_ms=5999) == E.INVALID_SESSION_TIMEOUT
    assert await code(session_timeout_ms=1_800_001) == E.INVALID_SESSION_TIMEOUT
    assert await code(member_id="made-up") == E.UNKNOWN_MEMBER_ID
    assert await code(protocols=()) == E.INCONSISTENT_GROUP_PROTOCOL
    assert await code(protocol_type="") == E.INCONSISTENT_GROUP_PROTOCOL
    assert (await harness.call(ListGroupsRequest(), 5)).groups == [], "a rejected join must not create a group"


async def test_waiting_join_does_not_keep_duplicate_protocols() -> None:
    harness = GroupRig()
    leader = await join_and_sync(harness)
    request = join_request(protocols=("range", "range"))
    request.protocols[1].metadata = b"duplicate"
    context = RequestContext(1, LISTENER, "127.0.0.1", request.API_KEY, 3)
    waiting = harness.tasks.spawn("request", harness.routes[request.API_KEY].handler(request, context))
    await settle()
    assert not waiting.done()
    assert not request.protocols
    response = await complete_join(harness, member_id=leader.member_id)
    assert [member.metadata for member in response.members] == [b"meta", b"meta"]
    assert (await waiting).error_code == E.NONE


@pytest.mark.parametrize("version", range(10))
async def test_dynamic_member_requires_member_id_from_v4(version: int) -> None:
    harness = GroupRig()
    request = harness.start(join_request(), version)
    await harness.time.advance(0)
    response = await request
    if version < 4:
        assert response.error_code == E.NONE
    else:
        assert (response.error_code, response.member_id) == (E.MEMBER_ID_REQUIRED, "cid-uuid1")
        assert (response.generation_id, response.leader, response.members) == (-1, "", [])
        assert response.protocol_name == ("" if version < 7 else None)
        request = harness.start(join_request(member_id=response.member_id), version)
        await harness.time.advance(0)
        response = await request
    assert (response.error_code, response.member_id, response.generation_id) == (E.NONE, "cid-uuid1", 1)
    assert (response.leader, response.protocol_name) == ("cid-uuid1", "range")
    assert [(m.member_id, m.metadata) for m in response.members] == [("cid-uuid1", b"meta")]


async def test_protocols_are_validated_before_member_id_is_assigned() -> None:
    harness = GroupRig()
    await complete_join(harness)
    response = await harness.call(join_request(protocols=("zzz",)), 9)
    assert (response.error_code, response.member_id) == (E.INCONSISTENT_GROUP_PROTOCOL, "")
    response = await harness.call(join_request(protocol_type="connect"), 9)
    assert response.error_code == E.INCONSISTENT_GROUP_PROTOCOL


async def test_common_protocol_is_selected_and_incompatible_members_rejected() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness, protocols=("range", "rr"))
    second = harness.start(join_request(protocols=("rr",)), 3)
    await settle()
    assert not second.done()
    assert (await harness.call(heartbeat_request(1, first.member_id), 4)).error_code == E.REBALANCE_IN_PROGRESS
    again = await complete_join(harness, member_id=first.member_id, protocols=("range", "rr"))
    assert (again.protocol_name, again.generation_id, len(again.members)) == ("rr", 2, 2)
    assert (await second).protocol_name == "rr"
    for protocols, protocol_type in ((("range",), "consumer"), (("rr",), "connect")):
        rejected = await harness.call(join_request(protocols=protocols, protocol_type=protocol_type), 9)
        assert rejected.error_code == E.INCONSISTENT_GROUP_PROTOCOL
    assert (await harness.call(heartbeat_request(2, first.member_id), 4)).error_code == E.NONE


async def test_votes_decide_between_common_protocols() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=1000)
    orders = [("a", "b"), ("b", "a"), ("b", "a")]
    requests = [harness.start(join_request(protocols=order), 3) for order in orders]
    await harness.time.advance(5000)
    assert {(await request).protocol_name for request in requests} == {"b"}


async def test_unused_pending_member_id_expires_with_its_group() -> None:
    harness = GroupRig()
    response = await harness.call(join_request(), 9)
    assert len((await harness.call(ListGroupsRequest(), 5)).groups) == 1
    await harness.time.advance(10_001)
    late = await harness.call(join_request(member_id=response.member_id), 9)
    assert late.error_code == E.UNKNOWN_MEMBER_ID
    assert (await harness.call(ListGroupsRequest(), 5)).groups == []
    assert harness.log.batch_count() == 0


async def test_rebalance_waits_for_pending_member() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness)
    pending_member = await harness.call(join_request(), 9)
    rejoined = harness.start(join_request(member_id=first.member_id), 9)
    await settle()
    assert not rejoined.done()
    second = harness.start(join_request(member_id=pending_member.member_id), 9)
    await settle()
    assert ((await rejoined).generation_id, (await second).generation_id) == (2, 2)


async def test_full_group_rejects_new_member() -> None:
    harness = GroupRig(max_size=1)
    first = await join_and_sync(harness)
    rejected = await harness.call(join_request(), 9)
    assert (rejected.error_code, rejected.member_id) == (E.GROUP_MAX_SIZE_REACHED, "")
    assert (await harness.call(heartbeat_request(1, first.member_id), 4)).error_code == E.NONE


# -- join: rebalances ------------------------------------------------------------------------------------------------


async def test_only_leader_rejoin_triggers_rebalance_of_stable_group() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    requests = [harness.start(join_request(), 3), harness.start(join_request(), 3)]
    await harness.time.advance(1000)
    leader, follower = [await request for request in requests]
    assert leader.leader == follower.leader == leader.member_id
    assert (len(leader.members), follower.members) == (2, [])
    pending = harness.start(sync_request(1, follower.member_id), 5)
    await settle()
    assert not pending.done()
    again = await harness.call(join_request(member_id=follower.member_id), 9)
    assert (again.error_code, again.generation_id, again.members) == (E.NONE, 1, [])
    again = await harness.call(join_request(member_id=leader.member_id), 9)
    assert (again.generation_id, len(again.members)) == (1, 2), "a retried join gets the same response"
    synced = await harness.call(sync_request(1, leader.member_id, {follower.member_id: b"F"}), 5)
    assert (synced.error_code, synced.assignment) == (E.NONE, b"")
    assert (await pending).assignment == b"F"
    again = await harness.call(join_request(member_id=follower.member_id), 9)
    assert (again.generation_id, again.skip_assignment) == (1, False)
    rejoined = harness.start(join_request(member_id=leader.member_id), 9)
    await settle()
    assert not rejoined.done()
    assert (await harness.call(heartbeat_request(1, follower.member_id), 4)).error_code == E.REBALANCE_IN_PROGRESS
    assert (await harness.call(sync_request(1, follower.member_id), 5)).error_code == E.REBALANCE_IN_PROGRESS


async def test_changed_metadata_forces_a_rebalance() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness)
    again = await complete_join(harness, member_id=first.member_id, metadata=b"other")
    assert (again.generation_id, again.members[0].metadata) == (2, b"other")


async def test_rebalance_timeout_removes_missing_members_and_elects_new_leader() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    timeouts = {"session_timeout_ms": 600_000, "rebalance_timeout_ms": 30_000}
    requests = [harness.start(join_request(**timeouts), 3), harness.start(join_request(**timeouts), 3)]
    await harness.time.advance(1000)
    leader, follower = [await request for request in requests]
    await harness.call(sync_request(1, leader.member_id), 5)
    await harness.call(sync_request(1, follower.member_id), 5)
    rejoined = harness.start(join_request(member_id=follower.member_id, metadata=b"new", **timeouts), 9)
    await harness.time.advance(29_999)
    assert not rejoined.done()
    await harness.time.advance(1)
    response = await rejoined
    assert (response.generation_id, response.leader) == (2, follower.member_id)
    assert [member.member_id for member in response.members] == [follower.member_id]
    assert (await harness.call(heartbeat_request(1, leader.member_id), 4)).error_code == E.UNKNOWN_MEMBER_ID


async def test_v0_uses_session_timeout_as_rebalance_timeout() -> None:
    harness = GroupRig()
    request = harness.start(join_request(session_timeout_ms=20_000, rebalance_timeout_ms=-1), 0)
    await harness.time.advance(0)
    await request
    assert harness.coordinator.get_group("g").rebalance_timeout_ms == 20_000


async def test_a_new_member_that_never_finishes_its_join_is_dropped_after_five_minutes() -> None:
    harness = GroupRig()
    timeouts = {"session_timeout_ms": 1_000_000, "rebalance_timeout_ms": 1_000_000}
    await join_and_sync(harness, **timeouts)
    pending = harness.start(join_request(**timeouts), 3)
    await harness.time.advance(299_999)
    assert not pending.done()
    await harness.time.advance(2)
    assert (await pending).error_code == E.UNKNOWN_MEMBER_ID


async def test_member_remains_after_disconnect_during_join() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=1000)
    request = harness.start(join_request(), 3)
    await settle()
    request.cancel()
    await harness.time.advance(2000)
    group = harness.coordinator.get_group("g")
    assert (len(group.members), group.generation_id) == (1, 1)
    await harness.time.advance(60_000)
    assert group.members == {}


# -- sync ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(6))
async def test_sync_request_validation(version: int) -> None:
    harness = GroupRig()
    assert (await harness.call(sync_request(1, "x", group_id=""), version)).error_code == E.INVALID_GROUP_ID
    assert (await harness.call(sync_request(1, "x"), version)).error_code == E.UNKNOWN_MEMBER_ID
    first = await complete_join(harness)
    assert (await harness.call(sync_request(1, "x"), version)).error_code == E.UNKNOWN_MEMBER_ID
    assert (await harness.call(sync_request(0, first.member_id), version)).error_code == E.ILLEGAL_GENERATION
    if version == 5:
        for fields in (
            {"protocol_name": None},
            {"protocol_type": None},
            {"protocol_name": "x"},
            {"protocol_type": "x"},
        ):
            rejected = await harness.call(sync_request(1, first.member_id, **fields), version)
            assert rejected.error_code == E.INCONSISTENT_GROUP_PROTOCOL
    synced = await harness.call(sync_request(1, first.member_id, {first.member_id: b"\x00\x01\xff"}), version)
    assert (synced.error_code, synced.assignment) == (E.NONE, b"\x00\x01\xff")
    again = await harness.call(sync_request(1, first.member_id), version)
    assert again.assignment == b"\x00\x01\xff"


async def test_members_that_do_not_sync_in_time_are_removed_and_the_others_rebalance() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    timeouts = {"session_timeout_ms": 600_000, "rebalance_timeout_ms": 30_000}
    requests = [harness.start(join_request(**timeouts), 3), harness.start(join_request(**timeouts), 3)]
    await harness.time.advance(1000)
    leader, follower = [await request for request in requests]
    pending = harness.start(sync_request(1, follower.member_id), 5)
    await harness.time.advance(30_000)
    assert (await pending).error_code == E.REBALANCE_IN_PROGRESS
    assert set(harness.coordinator.get_group("g").members) == {follower.member_id}
    again = await complete_join(harness, member_id=follower.member_id, **timeouts)
    assert (again.generation_id, again.leader) == (2, follower.member_id)
    assert (await harness.call(heartbeat_request(1, leader.member_id), 4)).error_code == E.UNKNOWN_MEMBER_ID


async def test_assignment_is_not_returned_if_write_fails() -> None:
    harness = GroupRig()
    first = await complete_join(harness)
    harness.log.failure = StorageDown()
    rejected = await harness.call(sync_request(1, first.member_id, {first.member_id: b"A"}), 5)
    assert rejected.error_code == E.NOT_COORDINATOR
    harness.log.failure = None
    again = await join_and_sync(harness, member_id=first.member_id)
    assert again.generation_id == 2


# -- heartbeat -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(5))
async def test_heartbeat_request_validation(version: int) -> None:
    harness = GroupRig()
    assert (await harness.call(heartbeat_request(1, "x", group_id=""), version)).error_code == E.INVALID_GROUP_ID
    assert (await harness.call(heartbeat_request(1, "x"), version)).error_code == E.UNKNOWN_MEMBER_ID
    first = await complete_join(harness)
    assert (await harness.call(heartbeat_request(1, first.member_id), version)).error_code == E.NONE, (
        "CompletingRebalance"
    )
    assert (await harness.call(heartbeat_request(2, first.member_id), version)).error_code == E.ILLEGAL_GENERATION
    assert (await harness.call(heartbeat_request(1, "x"), version)).error_code == E.UNKNOWN_MEMBER_ID


async def test_heartbeat_completes_synchronously_when_no_write_is_in_progress() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness)
    assert harness.coordinator.heartbeat("g", first.member_id, None, 1) is E.NONE


async def test_heartbeats_and_commits_refresh_the_session_also_during_a_rebalance() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness, rebalance_timeout_ms=600_000)
    joining = harness.start(join_request(rebalance_timeout_ms=600_000), 3)
    for _ in range(5):
        await harness.time.advance(9_000)
        heartbeat = await harness.call(heartbeat_request(1, first.member_id), 4)
        assert heartbeat.error_code == E.REBALANCE_IN_PROGRESS
    for offset in range(5):
        await harness.time.advance(9_000)
        assert await harness.commit("g", offset, generation_id=1, member_id=first.member_id) == [E.NONE]
    assert not joining.done()
    await harness.time.advance(10_000)
    assert (await joining).leader != first.member_id


async def test_repeated_sync_refreshes_the_session() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness)
    await harness.time.advance(9_000)
    assert (await harness.call(sync_request(1, first.member_id), 3)).error_code == E.NONE
    await harness.time.advance(9_000)
    assert (await harness.call(heartbeat_request(1, first.member_id), 4)).error_code == E.NONE


async def test_member_expires_exactly_at_session_timeout() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness)
    await harness.time.advance(9_999)
    assert first.member_id in harness.coordinator.get_group("g").members
    await harness.time.advance(1)
    group = harness.coordinator.get_group("g")
    assert (group.members, group.state.value, group.generation_id) == ({}, "Empty", 2)
    assert (await harness.call(heartbeat_request(2, first.member_id), 4)).error_code == E.UNKNOWN_MEMBER_ID


# -- leave -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", range(6))
async def test_leave(version: int) -> None:
    harness = GroupRig()

    def request(member_id: str, group_id: str = "g") -> LeaveGroupRequest:
        return LeaveGroupRequest(
            group_id=group_id, member_id=member_id, members=[MemberIdentity(member_id=member_id, reason="done")]
        )

    def code(response: Any) -> int:
        if version < 3:
            return int(response.error_code)
        assert response.error_code == E.NONE
        return int(response.members[0].error_code)

    assert (await harness.call(request("x", ""), version)).error_code == E.INVALID_GROUP_ID
    assert code(await harness.call(request("x"), version)) == E.UNKNOWN_MEMBER_ID
    first = await join_and_sync(harness)
    assert code(await harness.call(request("x"), version)) == E.UNKNOWN_MEMBER_ID
    assert code(await harness.call(request(first.member_id), version)) == E.NONE
    assert harness.coordinator.get_group("g").state.value == "Empty"


async def test_each_leaving_member_has_its_own_result() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    requests = [harness.start(join_request(instance_id=name), 5) for name in ("a", "b")]
    await harness.time.advance(1000)
    a, _ = [await request for request in requests]
    pending_member = await harness.call(join_request(), 9)
    entries = [("wrong", "a"), (a.member_id, "a"), ("", "unknown-id"), ("x", None), (pending_member.member_id, None)]
    response = await harness.call(
        LeaveGroupRequest(group_id="g", members=[MemberIdentity(member_id=m, group_instance_id=i) for m, i in entries]),
        5,
    )
    assert [member.error_code for member in response.members] == [
        E.FENCED_INSTANCE_ID,
        E.NONE,
        E.UNKNOWN_MEMBER_ID,
        E.UNKNOWN_MEMBER_ID,
        E.NONE,
    ]
    assert [(member.member_id, member.group_instance_id) for member in response.members] == entries


async def test_pending_join_of_removed_member_returns_unknown_member_id() -> None:
    harness = GroupRig()
    first = await join_and_sync(harness, instance_id="a")
    await join_and_sync(harness, member_id=first.member_id, instance_id="a")
    pending = harness.start(join_request(instance_id="b"), 9)
    await settle()
    await harness.call(leave_request("", instance_id="b"), 5)
    assert (await pending).error_code == E.UNKNOWN_MEMBER_ID


# -- coordinator lifecycle --


async def test_without_an_offsets_topic_a_join_creates_it_and_other_members_are_unknown() -> None:
    harness = GroupRig(is_started=False)
    assert (await harness.call(heartbeat_request(1, "x"), 4)).error_code == E.UNKNOWN_MEMBER_ID
    assert (await harness.call(sync_request(1, "x"), 5)).error_code == E.UNKNOWN_MEMBER_ID
    leave_response = await harness.call(leave_request("x"), 5)
    assert leave_response.members[0].error_code == E.UNKNOWN_MEMBER_ID
    assert harness.created == []
    await complete_join(harness)
    assert harness.created == ["__consumer_offsets"]


async def test_close_fails_pending_requests() -> None:
    harness = GroupRig(initial_rebalance_delay_ms=100)
    pending = harness.start(join_request(), 3)
    await settle()
    harness.coordinator.close()
    assert (await pending).error_code == E.NOT_COORDINATOR
    assert (await harness.call(join_request(), 3)).error_code == E.COORDINATOR_NOT_AVAILABLE
    assert (await harness.call(heartbeat_request(1, "x"), 4)).error_code == E.COORDINATOR_NOT_AVAILABLE


async def test_only_heartbeat_succeeds_while_loading() -> None:
    harness = GroupRig(partition_count=1)
    for n in range(2500):
        await harness.commit("filler", n, partition=n % 3)
    restarted = harness.restarted()
    assert (await restarted.call(join_request(), 9)).error_code == E.COORDINATOR_LOAD_IN_PROGRESS
    assert (await restarted.call(sync_request(1, "x"), 5)).error_code == E.COORDINATOR_LOAD_IN_PROGRESS
    assert (await restarted.call(leave_request("x"), 5)).error_code == E.COORDINATOR_LOAD_IN_PROGRESS
    assert (await restarted.call(heartbeat_request(1, "x"), 4)).error_code == E.NONE
    await settle()
    assert (await restarted.call(heartbeat_request(1, "x"), 4)).error_code == E.UNKNOWN_MEMBER_ID


# -- leadership loss --


async def test_leadership_loss_fails_only_groups_on_that_partition() -> None:
    harness = GroupRig()
    affected_group, unaffected_group = (
        "g",
        next(name for name in "abcdefgh" if partition_for(name, 4) != partition_for("g", 4)),
    )
    await join_and_sync(harness, group_id=affected_group)
    await complete_join(harness, group_id=unaffected_group)
    pending = harness.start(
        join_request(group_id=affected_group, member_id=""), 3
    )  # waits for the first member to rejoin
    await settle()
    assert not pending.done()
    harness.coordinator.update_leadership(
        4, [number for number in range(4) if number != partition_for(affected_group, 4)]
    )
    assert (await pending).error_code == E.NOT_COORDINATOR
    assert (await harness.call(join_request(group_id=affected_group), 9)).error_code == E.NOT_COORDINATOR
    assert (await harness.call(heartbeat_request(1, "m", group_id=affected_group), 4)).error_code == E.NOT_COORDINATOR
    assert (await harness.call(join_request(group_id=unaffected_group), 9)).error_code == E.MEMBER_ID_REQUIRED
    listed = await harness.call(ListGroupsRequest(), 4)
    assert [group.group_id for group in listed.groups] == [unaffected_group]
