"""Tests for all versions of ListGroups, DescribeGroups, DeleteGroups and FindCoordinator."""

import asyncio
from typing import Any

import pytest

from odradek.broker.coordinator.runtime.internal_topics import partition_for
from odradek.broker.runtime import slicing
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.delete_groups import DeleteGroupsRequest
from odradek.protocol.messages.describe_groups import DescribeGroupsRequest
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from tests.support.runner.waiting import settle
from tests.support.sim.consumer_members import SimConsumer
from tests.support.sim.groups import NODE_ID, GroupRig, StorageDown
from tests.support.sim.members import join_request, leave_request, sync_request

E = ErrorCode
METADATA = b"\x00\x01\xfe\xff"


async def create_stable_group(harness: GroupRig, group_id: str, *, instance_id: str | None = None) -> str:
    """Create a stable group with one member and return the member id."""
    request = harness.start(
        join_request(group_id, instance_id=instance_id, metadata=METADATA), 3 if not instance_id else 5
    )
    await harness.time.advance(0)
    member_id: str = (await request).member_id
    await harness.call(
        sync_request(1, member_id, {member_id: b"\x00assigned"}, group_id=group_id, instance_id=instance_id), 5
    )
    return member_id


async def describe(harness: GroupRig, version: int, *group_ids: str, operations: bool = False) -> list[Any]:
    request = DescribeGroupsRequest(groups=list(group_ids), include_authorized_operations=operations)
    groups: list[Any] = (await harness.call(request, version)).groups
    return groups


async def list_groups(harness: GroupRig, version: int = 5, **filters: list[str]) -> dict[str, Any]:
    response = await harness.call(ListGroupsRequest(**filters), version)
    assert response.error_code == E.NONE
    return {group.group_id: group for group in response.groups}


async def create_three_groups(harness: GroupRig) -> str:
    """Create g1 with only offsets, g2 with an active member, and g3 whose member has left."""
    await harness.commit("g1", 1)
    member_id = await create_stable_group(harness, "g2")
    departed_member_id = await create_stable_group(harness, "g3")
    await harness.call(leave_request(departed_member_id, group_id="g3"), 5)
    return member_id


@pytest.mark.parametrize("version", range(7))
async def test_stable_group_description_includes_member_metadata(version: int) -> None:
    harness = GroupRig()
    member_id = await create_stable_group(harness, "g", instance_id="inst")
    [group] = await describe(harness, version, "g")
    assert (group.error_code, group.group_state, group.protocol_type, group.protocol_data) == (
        E.NONE,
        "Stable",
        "consumer",
        "range",
    )
    [member] = group.members
    assert (member.member_id, member.client_id, member.client_host) == (member_id, "cid", "/127.0.0.1")
    assert (member.member_metadata, member.member_assignment) == (METADATA, b"\x00assigned")
    assert member.group_instance_id == ("inst" if version >= 4 else None)


async def test_rebalancing_group_lists_members_without_metadata() -> None:
    harness = GroupRig()
    first = await create_stable_group(harness, "g")
    pending = harness.start(join_request("g"), 3)
    await settle()
    [group] = await describe(harness, 6, "g")
    assert (group.group_state, group.protocol_data, len(group.members)) == ("PreparingRebalance", "", 2)
    assert {member.member_metadata for member in group.members} == {b""}
    # As in Kafka, the previous generation's assignment is still returned.
    assert {member.member_assignment for member in group.members} == {b"\x00assigned", b""}
    rejoined = harness.start(join_request("g", first), 9)
    await settle()
    await asyncio.gather(pending, rejoined)
    [group] = await describe(harness, 6, "g")
    assert (group.group_state, len(group.members)) == ("CompletingRebalance", 2)


@pytest.mark.parametrize("version", range(7))
async def test_unknown_groups_are_dead_and_offsets_only_groups_empty(version: int) -> None:
    harness = GroupRig()
    await harness.commit("offsets", 1)
    unknown, offsets, empty_name = await describe(harness, version, "nope", "offsets", "")
    for group in (unknown, empty_name):
        assert group.group_state == "Dead"
        assert group.error_code == (E.GROUP_ID_NOT_FOUND if version == 6 else E.NONE)
        assert group.error_message == (f"Group {group.group_id} not found." if version == 6 else None)
    assert (offsets.error_code, offsets.group_state, offsets.protocol_type) == (E.NONE, "Empty", "")


async def test_authorized_operations_are_returned_on_request() -> None:
    harness = GroupRig()
    await harness.commit("g", 1)
    assert [g.authorized_operations for g in await describe(harness, 5, "g", operations=True)] == [3400]
    assert [g.authorized_operations for g in await describe(harness, 5, "g")] == [-(2**31)]
    assert [g.authorized_operations for g in await describe(harness, 6, "nope", operations=True)] == [-(2**31)]


@pytest.mark.parametrize("version", range(6))
async def test_list_returns_all_groups(version: int) -> None:
    harness = GroupRig()
    await create_three_groups(harness)
    groups = await list_groups(harness, version)
    assert {group_id: group.protocol_type for group_id, group in groups.items()} == {
        "g1": "",
        "g2": "consumer",
        "g3": "consumer",
    }
    if version >= 4:
        assert {g: groups[g].group_state for g in groups} == {"g1": "Empty", "g2": "Stable", "g3": "Empty"}
    if version >= 5:
        assert {group.group_type for group in groups.values()} == {"classic"}


async def test_list_filters_ignore_case() -> None:
    harness = GroupRig()
    await create_three_groups(harness)
    assert set(await list_groups(harness, states_filter=["STABLE"])) == {"g2"}
    assert set(await list_groups(harness, states_filter=["empty", "Dead"])) == {"g1", "g3"}
    assert set(await list_groups(harness, types_filter=["Classic"])) == {"g1", "g2", "g3"}
    assert set(await list_groups(harness, types_filter=["consumer", "share"])) == set()
    assert set(await list_groups(harness, types_filter=["classic"], states_filter=["Empty"])) == {"g1", "g3"}


@pytest.mark.parametrize("version", range(3))
async def test_deletion_is_durable_and_removes_offsets(version: int) -> None:
    harness = GroupRig()
    member_id = await create_three_groups(harness)
    request = DeleteGroupsRequest(groups_names=["g1", "g2", "g3", "nope", "", "g1"])
    response = await harness.call(request, version)
    assert [(result.group_id, result.error_code) for result in response.results] == [
        ("g1", E.NONE),
        ("g2", E.NON_EMPTY_GROUP),
        ("g3", E.NONE),
        ("nope", E.GROUP_ID_NOT_FOUND),
        ("", E.GROUP_ID_NOT_FOUND),
    ]
    for current in (harness, harness.restarted(), harness.restarted().restarted()):
        assert set(await list_groups(current)) == {"g2"}
        assert {g.group_state for g in await describe(current, 5, "g1", "g3", "nope")} == {"Dead"}
        assert set(current.coordinator.get_group("g2").members) == {member_id}
        assert await current.committed("g1") == {}


async def test_in_flight_commit_is_deleted_with_group() -> None:
    harness = GroupRig()
    await harness.commit("g", 1)
    commit = asyncio.ensure_future(harness.commit("g", 2, partition=1))
    await asyncio.sleep(0)
    deleted = await harness.coordinator.delete_groups(["g"])
    assert (await commit, deleted) == ([E.NONE], {"g": E.NONE})
    assert await harness.committed("g") == {}
    assert await harness.restarted().committed("g") == {}


async def test_failed_deletion_keeps_group() -> None:
    harness = GroupRig()
    await harness.commit("g", 1)
    harness.log.failure = StorageDown()
    response = await harness.call(DeleteGroupsRequest(groups_names=["g"]), 2)
    assert response.results[0].error_code == E.NOT_COORDINATOR
    assert await harness.committed("g") == {("t", 0): 1}


async def test_admin_requests_while_loading_or_without_offsets_topic() -> None:
    harness = GroupRig(partition_count=1)
    for n in range(2500):
        await harness.commit("filler", n, partition=n % 3)
    restarted = harness.restarted()
    loading = E.COORDINATOR_LOAD_IN_PROGRESS
    assert (await restarted.call(ListGroupsRequest(), 5)).error_code == loading
    assert [group.error_code for group in await describe(restarted, 6, "filler")] == [loading]
    deleted = await restarted.call(DeleteGroupsRequest(groups_names=["filler"]), 2)
    assert deleted.results[0].error_code == loading
    fresh = GroupRig(is_started=False)
    assert await list_groups(fresh) == {}
    assert [group.group_state for group in await describe(fresh, 5, "g")] == ["Dead"]
    deleted = await fresh.call(DeleteGroupsRequest(groups_names=["g"]), 2)
    assert deleted.results[0].error_code == E.GROUP_ID_NOT_FOUND
    assert fresh.created == []


@pytest.mark.parametrize("version", range(7))
async def test_the_coordinator_of_every_group_is_this_broker(version: int) -> None:
    harness = GroupRig(is_started=False)
    request = FindCoordinatorRequest(key="g", coordinator_keys=["g", ""])
    response = await harness.call(request, version)
    results = [response] if version < 4 else response.coordinators
    assert [(a.error_code, a.node_id, a.host, a.port) for a in results] == [
        (E.NONE, NODE_ID, "broker.example", 19092)
    ] * len(results)
    if version >= 4:
        assert [result.key for result in results] == ["g", ""]
    assert harness.created == ["__consumer_offsets"]


@pytest.mark.parametrize("version", range(7))
async def test_offsets_topic_creation_failure_returns_coordinator_not_available(version: int) -> None:
    harness = GroupRig(is_started=False)
    harness.creation_failure = RuntimeError("no directory")
    response = await harness.call(FindCoordinatorRequest(key="g", coordinator_keys=["g"]), version)
    result = response if version < 4 else response.coordinators[0]
    assert (result.error_code, result.node_id, result.host, result.port) == (E.COORDINATOR_NOT_AVAILABLE, -1, "", -1)


@pytest.mark.parametrize("version", range(7))
async def test_leaderless_partition_returns_coordinator_not_available(version: int) -> None:
    harness = GroupRig()
    harness.created.append("__consumer_offsets")
    leaderless_partition = partition_for("g", harness.partition_count)
    harness.coordinator.update_leadership(
        harness.partition_count, [number for number in range(harness.partition_count) if number != leaderless_partition]
    )
    response = await harness.call(FindCoordinatorRequest(key="g", coordinator_keys=["g"]), version)
    result = response if version < 4 else response.coordinators[0]
    assert (result.error_code, result.node_id) == (E.COORDINATOR_NOT_AVAILABLE, -1)
    harness.coordinator.close()
    response = await harness.call(FindCoordinatorRequest(key="g", coordinator_keys=["g"]), version)
    assert (response if version < 4 else response.coordinators[0]).error_code == E.COORDINATOR_NOT_AVAILABLE


@pytest.mark.parametrize("version", range(1, 7))
async def test_key_types(version: int) -> None:
    harness = GroupRig(is_started=False)
    for key_type, code in ((1, E.NONE), (2, E.INVALID_REQUEST), (9, E.INVALID_REQUEST)):
        request = FindCoordinatorRequest(key="k", key_type=key_type, coordinator_keys=["k"])
        response = await harness.call(request, version)
        result = response if version < 4 else response.coordinators[0]
        assert result.error_code == code
        assert (result.error_message is None) == (code == E.NONE)
    assert harness.created == []


async def test_list_shows_the_new_type_of_groups_converted_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICE_NS", 0)
    harness = GroupRig(partition_count=1)
    group_ids = [f"g{index}" for index in range(20)]
    for group_id in group_ids:
        await harness.commit(group_id, 1)
    listing = asyncio.create_task(list_groups(harness))
    await asyncio.sleep(0)
    for group_id in group_ids:
        await SimConsumer(harness, "member", group=group_id).join()
    assert not listing.done()
    listed = await listing
    assert list(listed) == group_ids
    assert {(g.group_type, g.group_state) for g in listed.values()} == {("classic", "Empty"), ("consumer", "Stable")}


async def test_delete_survives_the_deletion_of_the_offsets_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICE_NS", 0)
    harness = GroupRig()
    deletion = harness.start(DeleteGroupsRequest(groups_names=[f"g{index}" for index in range(20)]), 2)
    await asyncio.sleep(0)
    harness.coordinator.update_leadership(0, ())
    assert [result.error_code for result in (await deletion).results] == [E.NOT_COORDINATOR] * 20
