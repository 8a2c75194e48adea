"""Share groups in simulated time: membership, initialization of state, restarts and admin APIs."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.coordinator.group.consumer import target_assignment
from odradek.broker.coordinator.group.consumer.requests import ConsumerHeartbeatRequest
from odradek.broker.coordinator.share.state import SharePartitionKey, ShareState
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import alter_share_group_offsets as alter
from odradek.protocol.messages import delete_share_group_offsets as delete
from odradek.protocol.messages import describe_share_group_offsets as describe
from odradek.protocol.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from odradek.protocol.messages.delete_groups import DeleteGroupsRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from odradek.protocol.messages.share_group_describe import ShareGroupDescribeRequest
from odradek.protocol.messages.share_group_heartbeat import ShareGroupHeartbeatRequest
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig, StorageDown, topic_image


class Member:
    """A member of the share group "g"."""

    def __init__(self, rig: GroupRig, member_id: str = "m") -> None:
        self.rig, self.member_id = rig, member_id
        self.epoch = 0
        self.partitions: list[int] = []

    async def heartbeat(self, **fields: Any) -> int:
        names = None if self.epoch else ["t"]
        defaults = {"group_id": "g", "member_id": self.member_id, "member_epoch": self.epoch}
        request = ShareGroupHeartbeatRequest(**defaults | {"subscribed_topic_names": names} | fields)
        response = await self.rig.call(request, 1)
        if not response.error_code:
            self.epoch = max(response.member_epoch, 0)
        if response.assignment is not None:
            self.partitions = [index for topic in response.assignment.topic_partitions for index in topic.partitions]
        return response.error_code


async def run_heartbeats(*members: Member) -> None:
    for _ in range(3):
        for member in members:
            assert await member.heartbeat() == 0
        await members[0].rig.time.advance(1000)


async def start_rig() -> GroupRig:
    rig = GroupRig()
    rig.created.append(rig.coordinator.TOPIC)
    await settle()
    return rig


async def restart(rig: GroupRig) -> GroupRig:
    rig.coordinator.close()
    rig = rig.restarted()
    rig.created.append(rig.coordinator.TOPIC)
    await settle()
    return rig


async def empty_group() -> GroupRig:
    member = Member(await start_rig())
    await run_heartbeats(member)
    await member.heartbeat(member_epoch=-1)
    return member.rig


async def describe_group(rig: GroupRig) -> Any:
    return (await rig.call(ShareGroupDescribeRequest(group_ids=["g"]), 1)).groups[0]


async def read_offsets(rig: GroupRig) -> dict[tuple[str, int], tuple[int, int]]:
    group = describe.DescribeShareGroupOffsetsRequestGroup(group_id="g", topics=None)
    [result] = (await rig.call(describe.DescribeShareGroupOffsetsRequest(groups=[group]), 1)).groups
    return {(t.topic_name, p.partition_index): (p.start_offset, p.lag) for t in result.topics for p in t.partitions}


async def alter_offsets(rig: GroupRig, topic: str, offsets: dict[int, int]) -> int | list[int]:
    partitions = [
        alter.AlterShareGroupOffsetsRequestPartition(partition_index=index, start_offset=offset)
        for index, offset in offsets.items()
    ]
    topics = [alter.AlterShareGroupOffsetsRequestTopic(topic_name=topic, partitions=partitions)]
    response = await rig.call(alter.AlterShareGroupOffsetsRequest(group_id="g", topics=topics), 0)
    return response.error_code or [partition.error_code for partition in response.responses[0].partitions]


async def delete_offsets(rig: GroupRig, *names: str) -> int | list[int]:
    topics = [delete.DeleteShareGroupOffsetsRequestTopic(topic_name=name) for name in names]
    response = await rig.call(delete.DeleteShareGroupOffsetsRequest(group_id="g", topics=topics), 0)
    return response.error_code or [topic.error_code for topic in response.responses]


async def delete_group(rig: GroupRig) -> int:
    return (await rig.call(DeleteGroupsRequest(groups_names=["g"]), 2)).results[0].error_code


@pytest.mark.parametrize("max_inline_cost", [0, 4000])
async def test_partitions_are_assigned_once_they_have_state(monkeypatch, max_inline_cost: int) -> None:
    monkeypatch.setattr(target_assignment, "MAX_INLINE_COST", max_inline_cost)
    rig = await start_rig()
    members = [Member(rig, f"m{number}") for number in range(6)]
    rig.persister.gate.clear()
    await run_heartbeats(*members)
    assert not any(member.partitions for member in members)
    rig.persister.gate.set()
    await settle()
    await run_heartbeats(*members)
    assert sorted(member.partitions for member in members) == [[0], [0], [1], [1], [2], [2]]

    states = dict(rig.persister.states)
    rig.topics["t"] = topic_image("t", rig.topics["t"].topic_id, 6)
    for shard in rig.coordinator.shards():
        shard.on_topics_changed(frozenset("t"))
    await run_heartbeats(*members)
    await run_heartbeats(*members)
    assert sorted(member.partitions for member in members) == [[index] for index in range(6)]
    assert states.items() < rig.persister.states.items(), "existing state is not initialized again"
    assert [state.start_offset for _, state in sorted(rig.persister.states.items())] == [-1, -1, -1, 0, 0, 0]
    batch_count = rig.log.batch_count()
    await run_heartbeats(*members)
    assert rig.log.batch_count() == batch_count


async def test_deleted_topic_is_unassigned_before_the_next_assignment() -> None:
    member = Member(rig := await start_rig())
    await run_heartbeats(member)
    await member.heartbeat(subscribed_topic_names=["t", "missing"])  # starts an assignment interval
    epoch = member.epoch
    assert member.partitions
    del rig.topics["t"]
    for shard in rig.coordinator.shards():
        shard.on_topics_changed(frozenset("t"))
    await member.heartbeat()
    assert (member.epoch, member.partitions) == (epoch, [])


async def test_assignment_of_an_empty_group_is_current() -> None:
    group = await describe_group(await empty_group())
    assert group.assignment_epoch == group.group_epoch


async def test_failed_initialization_is_retried_with_a_later_state_epoch() -> None:
    member = Member(await start_rig())
    member.rig.persister.error = ErrorCode.COORDINATOR_NOT_AVAILABLE
    await member.heartbeat()
    first_epoch = member.epoch
    await settle()
    member.rig = await restart(member.rig)
    await run_heartbeats(member)
    assert member.partitions == [0, 1, 2]
    assert all(state.state_epoch > first_epoch for state in member.rig.persister.states.values())


async def test_members_survive_a_restart_and_expire_even_if_the_first_write_fails() -> None:
    rig = await start_rig()
    await run_heartbeats(Member(rig, "a"), Member(rig, "b"))
    before = await describe_group(rig)
    rig = await restart(rig)
    await rig.time.advance(44_999)
    assert await describe_group(rig) == before
    rig.log.failure = StorageDown()
    await rig.time.advance(1)
    rig.log.failure = None
    await rig.time.advance(5000)
    await rig.coordinator.expire_offsets()
    assert (await describe_group(rig)).group_state == "Empty"


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"member_id": "x" * 37}, ErrorCode.INVALID_REQUEST),
        ({"group_id": " "}, ErrorCode.INVALID_REQUEST),
        ({"rack_id": ""}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": 0}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": -2}, ErrorCode.INVALID_REQUEST),
        ({"member_epoch": 99}, ErrorCode.FENCED_MEMBER_EPOCH),
        ({"member_epoch": 1}, ErrorCode.FENCED_MEMBER_EPOCH),
        ({"member_id": "other", "member_epoch": -1}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"member_id": "other", "member_epoch": 0, "subscribed_topic_names": ["t"]}, ErrorCode.GROUP_MAX_SIZE_REACHED),
        ({"group_id": "missing"}, ErrorCode.GROUP_ID_NOT_FOUND),
        ({"group_id": "classic", "member_epoch": 0, "subscribed_topic_names": ["t"]}, ErrorCode.GROUP_ID_NOT_FOUND),
    ],
)
async def test_invalid_heartbeat_changes_nothing(fields: dict[str, Any], code: ErrorCode) -> None:
    member = Member(rig := await start_rig())
    rig.share_config = rig.share_config._replace(max_size=1)
    await rig.commit("classic", 1)
    await run_heartbeats(member)
    batch_count = rig.log.batch_count()
    assert await member.heartbeat(**fields) == code
    assert rig.log.batch_count() == batch_count


async def test_share_group_is_listed_but_is_not_a_consumer_group() -> None:
    rig = await empty_group()
    [row] = (await rig.call(ListGroupsRequest(types_filter=["Share"]), 5)).groups
    assert (row.group_id, row.protocol_type, row.group_type, row.group_state) == ("g", "share", "share", "Empty")
    [group] = (await rig.call(ConsumerGroupDescribeRequest(group_ids=["g"]), 1)).groups
    assert group.error_code == ErrorCode.GROUP_ID_NOT_FOUND
    with pytest.raises(GroupIdNotFound):
        rig.coordinator.consumer_group_heartbeat(ConsumerHeartbeatRequest("g", "c", 0))
    for request in (rig.commit("g", 1), rig.coordinator.delete_offsets("g", [("t", 0)])):
        with pytest.raises(GroupIdNotFound):
            await request
    rig.features["share.version"] = 0
    assert await Member(rig).heartbeat() == await delete_offsets(rig, "t") == ErrorCode.UNSUPPORTED_VERSION


async def test_the_lag_of_any_start_offset_can_be_encoded() -> None:
    rig = await start_rig()
    rig.end_offsets = {(rig.topics["t"].topic_id, 0): 20}
    assert await alter_offsets(rig, "t", {0: -(1 << 63)}) == [0]
    assert await read_offsets(rig) == {("t", 0): (-(1 << 63), (1 << 63) - 1)}
    assert await alter_offsets(rig, "t", {0: 25}) == [0]
    assert await read_offsets(rig) == {("t", 0): (25, -5)}  # as in Kafka
    [(key, state)] = rig.persister.states.items()
    rig.persister.states[key] = state._replace(start_offset=(1 << 63) - 1, delivery_complete_count=100)
    assert await read_offsets(rig) == {("t", 0): ((1 << 63) - 1, 1 - (1 << 63))}


async def test_altered_offsets_are_kept_when_a_member_joins() -> None:
    rig = await start_rig()
    topic_id = rig.topics["t"].topic_id
    rig.end_offsets = {(topic_id, 0): 20}
    assert await alter_offsets(rig, "t", {0: 5, 3: 5, -1: 5}) == [0, 3, 3]
    await run_heartbeats(Member(rig := await restart(rig)))
    rig.end_offsets = {(topic_id, 0): 20, (topic_id, 1): 20}
    rig.persister.states[SharePartitionKey("g", topic_id, 1)] = ShareState(2, 0, 10, 4)
    assert await read_offsets(rig) == {("t", 0): (5, 15), ("t", 1): (10, 6), ("t", 2): (-1, -1)}
    assert await alter_offsets(rig, "t", {0: 1}) == ErrorCode.NON_EMPTY_GROUP
    assert await delete_offsets(rig, "t") == await delete_group(rig) == ErrorCode.NON_EMPTY_GROUP


async def test_failed_deletions_can_be_repeated_after_a_restart() -> None:
    rig = await empty_group()
    assert await alter_offsets(rig, "u", {0: 1}) == [0]
    rig.persister.error = ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert await delete_offsets(rig, "t", "missing") == [15, 3]
    assert await delete_group(rig) == 15
    rig = await restart(rig)
    assert [await delete_offsets(rig, "t"), await delete_offsets(rig, "t")] == [[0], [3]]
    assert (await delete_group(rig), rig.persister.states) == (0, {})
    assert not any({record.key: record.value for record in rig.log.records()}.values())
    assert (await describe_group(await restart(rig))).error_code == ErrorCode.GROUP_ID_NOT_FOUND


async def test_member_that_joins_during_a_deletion_gets_new_state() -> None:
    member = Member(rig := await empty_group())
    rig.persister.gate.clear()
    deletion = rig.tasks.spawn("delete", delete_group(rig))
    await settle()
    await run_heartbeats(member)
    assert member.partitions == []
    rig.persister.gate.set()
    assert await deletion == ErrorCode.NON_EMPTY_GROUP
    await run_heartbeats(member)
    assert (member.partitions, len(rig.persister.states)) == ([0, 1, 2], 3)


async def test_group_is_flushed_after_initialization_and_before_deletion() -> None:
    rig = await start_rig()
    assert await alter_offsets(rig, "t", {0: 5}) == [0]
    assert sum(rig.log.flushed_batch_counts.values()) == rig.log.batch_count()
    rig.persister.error = ErrorCode.COORDINATOR_NOT_AVAILABLE
    await delete_group(rig)
    assert sum(rig.log.flushed_batch_counts.values()) == rig.log.batch_count()


async def test_a_single_node_keeps_a_topic_that_its_metadata_lacks() -> None:
    rig = await empty_group()
    del rig.topics["t"]
    rig = rig.restarted()
    records = rig.log.records()
    rig.delete_topic("u")
    assert rig.log.records() == records


async def test_deleted_topic_is_removed_from_the_group() -> None:
    rig = await empty_group()
    topic_id = rig.topics["t"].topic_id
    rig.delete_topic("t")
    assert topic_id not in rig.log.records()[-1].value
    assert await read_offsets(rig) == {}
