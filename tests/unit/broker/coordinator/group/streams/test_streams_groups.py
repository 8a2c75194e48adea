"""Streams groups in simulated time: topologies, reconciliation under faults, restarts and limits."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import Any

import pytest

from odradek.broker.coordinator.errors import StaleMemberEpoch, StreamsInvalidTopology
from odradek.broker.coordinator.group.consumer import target_assignment
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.group.shard import STREAMS_GROUP_RECORD_TYPES
from odradek.broker.coordinator.group.streams import topology as topologies
from odradek.broker.coordinator.group.streams.records import StreamsGroupReplayer, current_assignment_record
from odradek.broker.coordinator.group.streams.tasks import TaskRole, reconcile_tasks, task_key
from odradek.broker.coordinator.group.streams.topology import StatusCode
from odradek.broker.metadata.image import GROUP_RESOURCE
from odradek.broker.runtime.waiting import resolve
from odradek.broker.security.acl import TOPIC_DESCRIBE, Acl
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.views import AuthorizerConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.streams_group_describe import StreamsGroupDescribeRequest
from odradek.protocol.messages.streams_group_heartbeat import StreamsGroupHeartbeatRequest
from odradek.protocol.stored.framing import encode_versioned
from odradek.protocol.stored.streams_group import AssignedTaskIds, StreamsGroupCurrentMemberAssignmentValue
from odradek.protocol.streams import (
    CopartitionGroup,
    Endpoint,
    KeyValue,
    Subtopology,
    TaskIds,
    TaskOffset,
    TopicInfo,
    Topology,
)
from tests.support.runner.sweeps import sized
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig, StorageDown

LITERAL, ALLOW = 3, 3
ROLES = ("active_tasks", "standby_tasks", "warmup_tasks")
COUNTING = [
    Subtopology("0", source_topics=["t"], repartition_sink_topics=["r"]),
    Subtopology("1", repartition_source_topics=[TopicInfo("r")], state_changelog_topics=[TopicInfo("c")]),
]
ALL_TASKS = {(name, index) for name in "01" for index in range(3)}


class Member:
    """A member of the streams group "g" that, like the Java client, reports its tasks after a change or a failure."""

    def __init__(self, rig: GroupRig, member_id: str = "m", subtopologies: Any = COUNTING, **join_fields: Any) -> None:
        self.rig, self.member_id = rig, member_id
        self.join_fields = {"process_id": member_id, "topology": Topology(0, subtopologies)} | join_fields
        self.endpoint_epoch, self.endpoints = -1, {}
        self.reset()

    def reset(self) -> None:
        self.epoch, self.must_report = 0, True
        self.tasks: dict[str, list[TaskIds]] = {role: [] for role in ROLES}

    def owned(self, role: str = "active_tasks") -> set[tuple[str, int]]:
        return {(entry.subtopology_id, index) for entry in self.tasks[role] for index in entry.partitions}

    async def heartbeat(self, *, is_lost: bool = False, **fields: Any) -> Any:
        values = {"group_id": "g", "member_id": self.member_id, "member_epoch": self.epoch}
        values |= {"endpoint_information_epoch": self.endpoint_epoch}
        values |= {"instance_id": self.join_fields.get("instance_id"), **(self.tasks if self.must_report else {})}
        if fields.get("member_epoch", self.epoch) == 0:
            values |= {"rebalance_timeout_ms": 30_000, **self.join_fields}
        response = await self.rig.call(StreamsGroupHeartbeatRequest(**values | fields), 1)
        self.must_report = True
        if is_lost:
            return response
        if response.error_code in (ErrorCode.FENCED_MEMBER_EPOCH, ErrorCode.UNKNOWN_MEMBER_ID):
            self.reset()
        elif not response.error_code:
            self.epoch, self.must_report = response.member_epoch, response.active_tasks is not None
            if self.must_report:
                self.tasks = {role: getattr(response, role) for role in ROLES}
            self.endpoint_epoch = response.endpoint_information_epoch
            if (entries := response.partitions_by_user_endpoint) is not None:
                self.endpoints = {
                    entry.user_endpoint.host: {(t.topic, i) for t in entry.active_partitions for i in t.partitions}
                    for entry in entries
                }
        return response


async def start_rig(previous: GroupRig | None = None, **configs: str) -> GroupRig:
    if previous is not None:
        previous.coordinator.close()
    rig = GroupRig() if previous is None else previous.restarted()
    rig.configs.setdefault((GROUP_RESOURCE, "g"), {f"streams.{k.replace('_', '.')}": v for k, v in configs.items()})
    rig.created.append(rig.coordinator.TOPIC)
    await settle()
    return rig


async def stabilize(*members: Member) -> None:
    for _ in range(50):  # longer than the session timeout
        for member in members:
            await member.heartbeat()
        await members[0].rig.time.advance(1000)
    assert (await describe(members[0].rig)).group_state == "Stable"


def delay_executor(rig: GroupRig, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Send every assignment to an executor that waits for the returned event."""
    monkeypatch.setattr(target_assignment, "MAX_INLINE_COST", 0)
    may_compute = asyncio.Event()

    async def run_later(function: Any) -> Any:
        await may_compute.wait()
        return function()

    monkeypatch.setattr(rig.coordinator._context, "run_in_executor", run_later)
    return may_compute


async def describe(rig: GroupRig) -> Any:
    return (await rig.call(StreamsGroupDescribeRequest(group_ids=["g"]), 1)).groups[0]


async def test_first_assignment_waits_for_the_topics_and_the_initial_delay() -> None:
    member = Member(await start_rig())
    statuses = [each.status_code for each in (await member.heartbeat()).status]
    assert statuses == [StatusCode.ASSIGNMENT_DELAYED, StatusCode.MISSING_INTERNAL_TOPICS]
    assert (await describe(member.rig)).group_state == "NotReady"
    assert [len(member.rig.topics[name].partitions) for name in "rc"] == [3, 3]
    await member.heartbeat()
    assert not member.owned()
    await member.rig.time.advance(3000)
    assert (await describe(member.rig)).group_state == "Reconciling"
    assert (await member.heartbeat()).status == []
    assert member.owned() == ALL_TASKS


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(sized(8, full=60)))
async def test_tasks_are_exclusive_and_end_up_owned_despite_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = random.Random(seed)
    if seed % 2:
        monkeypatch.setattr(target_assignment, "MAX_INLINE_COST", 0)
    rig = await start_rig(num_standby_replicas="1", assignment_interval_ms=str(rng.choice((0, 1000))))
    members: list[Member] = []
    for step in range(150):
        action = rng.random()
        if action < 0.08 or not members:
            static = {"instance_id": f"i{step}"} if rng.random() < 0.5 else {}
            members.append(Member(rig, f"m{step}", process_id=rng.choice("abc"), **static))
            await members[-1].heartbeat()
        elif action < 0.14:
            member = members.pop(rng.randrange(len(members)))
            restarts = "instance_id" in member.join_fields and rng.random() < 0.7
            await member.heartbeat(member_epoch=-2 if restarts else -1)
            if restarts:
                members.append(Member(rig, f"m{step}", **member.join_fields))
        elif action < 0.18:
            before = (await describe(rig)).members
            rig = await start_rig(rig)
            assert sorted((await describe(rig)).members, key=str) == sorted(before, key=str)
            for member in members:
                member.rig, member.must_report = rig, True
        else:
            member = rng.choice(members)
            await member.heartbeat(is_lost=member.epoch > 0 and rng.random() < 0.2)
        await rig.time.advance(100)
        assert set(Counter(task for each in members for task in each.owned()).values()) <= {1}
        held = {
            (each.join_fields["process_id"], task, each) for each in members for r in ROLES for task in each.owned(r)
        }
        assert set(Counter(entry[:2] for entry in held).values()) <= {1}, "two threads of a process share a task"
    members.append(Member(rig, "last"))
    await stabilize(*members)
    assert set().union(*(each.owned() for each in members)) == ALL_TASKS
    process_count = len({each.join_fields["process_id"] for each in members})
    assert sum(len(each.owned("standby_tasks")) for each in members) == (3 if process_count > 1 else 0)


async def test_active_task_is_demoted_and_standby_task_promoted_without_a_gap() -> None:
    first = Member(await start_rig(num_standby_replicas="1", assignment_interval_ms="0"), "first")
    await stabilize(first)
    second = Member(first.rig, "second")
    stateful = {task for task in ALL_TASKS if task[0] == "1"}
    for member in (second, first, first, second, second, first, second):
        await member.heartbeat()
        assert first.owned() | first.owned("standby_tasks") >= stateful
    assert second.owned() | second.owned("standby_tasks") >= stateful
    await first.heartbeat(member_epoch=-1)
    await second.heartbeat()
    assert (second.owned(), second.owned("standby_tasks")) == (ALL_TASKS, set())


async def test_assignment_for_an_epoch_that_was_not_written_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Member(await start_rig(assignment_interval_ms="0"), "first")
    await stabilize(first)
    rig, last = first.rig, Member(first.rig, "last")
    may_compute = delay_executor(rig, monkeypatch)
    rig.log.failure = StorageDown()
    assert (await Member(rig, "failed").heartbeat()).error_code
    rig.log.failure = None
    await last.heartbeat()  # takes the epoch of the failed join
    may_compute.set()
    await stabilize(first, last)
    assert first.owned() | last.owned() == ALL_TASKS


async def test_assignment_of_a_deleted_group_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = await start_rig(initial_rebalance_delay_ms="0")
    may_compute = delay_executor(rig, monkeypatch)
    old, new = (Member(rig, subtopologies=[Subtopology(name, ["u"])]) for name in ("old", "new"))
    await old.heartbeat()
    await old.heartbeat(member_epoch=-1)
    assert await rig.coordinator.delete_groups(["g"]) == {"g": ErrorCode.NONE}
    await new.heartbeat()
    may_compute.set()
    await stabilize(new)
    assert new.owned() == {("new", 0)}


async def test_assignment_that_exceeds_one_batch_is_written_in_several(monkeypatch: pytest.MonkeyPatch) -> None:
    rig = await start_rig()
    append = rig.log.append

    async def append_small_batch(partition: int, batch: bytearray, *options: Any) -> int:
        assert len(batch) <= 1024 * 1024
        return await resolve(append(partition, batch, *options))

    monkeypatch.setattr(rig.log, "append", append_small_batch)
    members = [Member(rig, f"{index:030000}") for index in range(40)]
    for _ in range(4):
        for member in members:
            assert not (await member.heartbeat()).error_code
        await rig.time.advance(3000)
    assert set().union(*(member.owned() for member in members)) == ALL_TASKS


async def test_member_with_an_older_topology_needs_access_to_the_topics_of_the_group() -> None:
    rig = await start_rig()
    await Member(rig, topology=Topology(1, COUNTING)).heartbeat()
    rig.authorizer = StandardAuthorizer(AuthorizerConfig(frozenset(), True), AuditLog(lambda: 0))
    acl = Acl(TOPIC_DESCRIBE.resource_type, "t", LITERAL, "User:other", "*", TOPIC_DESCRIBE.operation, ALLOW)
    rig.authorizer.update({b"id": acl})  # a topic with an ACL is closed to all other principals
    assert (await Member(rig, "stale", []).heartbeat()).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_internal_topics_beyond_one_controller_operation_are_created_in_turn() -> None:
    rig = await start_rig()
    rig.add_topic("wide", 4_000)
    member = Member(rig, subtopologies=[Subtopology("0", ["wide"], state_changelog_topics=list(map(TopicInfo, "abc")))])
    for expected in ("ab", "abc"):
        await member.heartbeat()
        assert rig.topics.keys() & set("abc") == set(expected)


async def test_failed_join_leaves_no_offsets_or_shutdown_request() -> None:
    member = Member(await start_rig())
    await stabilize(member)
    member.rig.log.failure = StorageDown()
    failed = Member(member.rig, "failed")
    assert (await failed.heartbeat(shutdown_application=True, task_offsets=[TaskOffset("1", 0, 5)])).error_code
    member.rig.log.failure = None
    assert (await member.heartbeat()).status == []
    await failed.heartbeat()
    assert [each.task_offsets for each in (await describe(member.rig)).members] == [[], []]


async def test_static_member_that_rejoins_with_its_member_id_expires() -> None:
    member = Member(await start_rig(), instance_id="i")
    await stabilize(member)
    await member.heartbeat(member_epoch=-2)
    member.reset()
    assert not (await member.heartbeat()).error_code
    await member.rig.time.advance(45_001)
    assert (await describe(member.rig)).group_state == "Empty"


@pytest.mark.parametrize("count", [1, 31, 200])
def test_current_assignment_is_encoded_as_by_its_schema(count: int) -> None:
    partitions, epochs = list(range(count)), list(range(7, 7 + count))
    active, standby = dict(zip(reversed(partitions), reversed(epochs), strict=True)), dict.fromkeys(partitions, 0)
    tasks = {task_key(TaskRole.STANDBY, "0"): standby, task_key(TaskRole.ACTIVE, "\u20ac" * 60): active}
    member = ConsumerGroupMember("m", epoch=9, previous_epoch=-2, assigned=tasks, pending_revocation=tasks)
    lists = [AssignedTaskIds("\u20ac" * 60, partitions, epochs)], [AssignedTaskIds("0", partitions)], []
    expected = StreamsGroupCurrentMemberAssignmentValue(9, -2, 1, *lists, *lists)
    assert current_assignment_record("g", member).value == encode_versioned(expected, 0)


def test_shard_routes_every_record_type_of_streams_groups() -> None:
    assert StreamsGroupReplayer.record_types.keys() == STREAMS_GROUP_RECORD_TYPES


async def test_threads_that_return_in_a_new_process_do_not_share_a_task() -> None:
    rig = await start_rig(num_standby_replicas="1", assignment_interval_ms="0")
    threads = [Member(rig, name, instance_id=name, process_id="old") for name in "ab"]
    await stabilize(*threads)
    for thread in threads:
        await thread.heartbeat(member_epoch=-2)
    first, second = (Member(rig, f"new {name}", instance_id=name, process_id="new") for name in "ab")
    for thread in (first, first, first, second):
        await thread.heartbeat()
    assert first.owned("standby_tasks")
    assert not first.owned("standby_tasks") & second.owned()
    await stabilize(first, second)
    assert first.owned() | second.owned() == ALL_TASKS


def test_member_that_missed_a_promotion_must_revoke_the_standby_task() -> None:
    active, standby = (task_key(role, "1") for role in (TaskRole.ACTIVE, TaskRole.STANDBY))
    group, member = ConsumerGroup("g"), ConsumerGroupMember("m", epoch=2, assigned={active: {0: 2}})
    for _ in range(2):
        member = reconcile_tasks(group, member, 3, {}, owned={standby: frozenset({0})})
        assert member.pending_revocation == {active: {0: 2}}
    assert reconcile_tasks(group, member, 3, {}, owned={}).is_reconciled_to(3)


async def test_members_expire_after_a_restart() -> None:
    first = Member(await start_rig(), "first")
    await stabilize(first)
    await Member(first.rig, "silent").heartbeat()
    await first.heartbeat(is_lost=True)  # it must now revoke tasks within 30 s
    rig = await start_rig(first.rig)
    await rig.time.advance(30_001)
    assert [each.member_id for each in (await describe(rig)).members] == ["silent"]
    await rig.time.advance(15_000)
    assert (await describe(rig)).group_state == "Empty"


async def test_commit_with_an_old_epoch_needs_the_task_since_then() -> None:
    first = Member(await start_rig(), "first")
    await stabilize(first)
    old_epoch, rig = first.epoch, first.rig
    await stabilize(first, Member(rig, "second"))
    for task in ALL_TASKS:
        commit = rig.commit(
            "g", 1, topic="tr"[int(task[0])], partition=task[1], generation_id=old_epoch, member_id="first"
        )
        if task in first.owned():
            assert await commit == [ErrorCode.NONE]
        else:
            with pytest.raises(StaleMemberEpoch):
                await commit


async def test_endpoints_follow_the_assignment() -> None:
    rig = await start_rig()
    members = [Member(rig, name, user_endpoint=Endpoint(name, 80)) for name in "ab"]
    await stabilize(members[0])
    await stabilize(*members)
    entries = (await members[0].heartbeat(endpoint_information_epoch=-1)).partitions_by_user_endpoint
    assert {
        entry.user_endpoint.host: {(str("tr".index(t.topic)), i) for t in entry.active_partitions for i in t.partitions}
        for entry in entries
    } == {each.member_id: each.owned() for each in members}


async def test_endpoint_change_after_a_restart_reaches_all_members() -> None:
    rig = await start_rig()
    observer, moving = Member(rig, "observer"), Member(rig, "moving", user_endpoint=Endpoint("first", 80))
    await stabilize(observer, moving)
    observer.rig = moving.rig = await start_rig(rig)
    for port in range(observer.endpoint_epoch):  # an epoch that restarted at 0 would now be the observer's
        await moving.heartbeat(user_endpoint=Endpoint("second", port))
    await observer.heartbeat()
    assert list(observer.endpoints) == ["second"]


async def test_endpoint_of_a_removed_member_is_withdrawn() -> None:
    rig = await start_rig()
    observer, leaving = Member(rig, "observer"), Member(rig, "leaving", user_endpoint=Endpoint("host", 80))
    await stabilize(observer, leaving)
    assert observer.endpoints
    await leaving.heartbeat(member_epoch=-1)
    await stabilize(observer)
    assert not observer.endpoints


async def test_endpoints_include_a_new_partition_of_an_existing_task() -> None:
    rig = await start_rig()
    rig.add_topic("small", 1)
    member = Member(rig, subtopologies=[Subtopology("0", ["t", "small"])], user_endpoint=Endpoint("host", 80))
    await stabilize(member)
    rig.add_topic("small", 2)
    rig.coordinator.get_group("g").on_topics_changed(frozenset({"small"}))
    await stabilize(member)
    assert ("small", 1) in member.endpoints["host"]


async def test_member_of_a_deleted_group_receives_the_endpoints_of_its_successor() -> None:
    rig = await start_rig()
    owner, survivor = Member(rig, "owner", user_endpoint=Endpoint("host", 80)), Member(rig, "survivor")
    await stabilize(owner)
    survivor.endpoint_epoch = owner.endpoint_epoch
    await survivor.heartbeat()
    assert survivor.endpoints == owner.endpoints


async def test_endpoint_information_is_not_kept_after_a_member_has_dropped_its_endpoint() -> None:
    member = Member(await start_rig(), user_endpoint=Endpoint("a", 80))
    await stabilize(member)
    await member.heartbeat(endpoint_information_epoch=-1)
    cache = member.rig.coordinator.get_group("g")._endpoints
    assert cache
    member.reset()
    await member.heartbeat(user_endpoint=None)
    assert not cache


async def test_each_heartbeat_uses_the_current_config_of_its_group() -> None:
    rig = await start_rig()
    for group_id, interval_ms in (("g", 6_000), ("g", 7_000), ("other", 8_000)):
        rig.configs[GROUP_RESOURCE, group_id] = {"streams.heartbeat.interval.ms": str(interval_ms)}
        assert (await Member(rig).heartbeat(group_id=group_id)).heartbeat_interval_ms == interval_ms


async def test_deleted_group_leaves_no_state() -> None:
    member = Member(await start_rig())
    await stabilize(member)
    await member.rig.commit("g", 5, generation_id=member.epoch, member_id="m")
    assert await member.rig.coordinator.delete_groups(["g"]) == {"g": ErrorCode.NON_EMPTY_GROUP}
    await member.heartbeat(member_epoch=-1)
    assert await member.rig.coordinator.delete_groups(["g"]) == {"g": ErrorCode.NONE}
    rig = await start_rig(member.rig)
    assert list(rig.coordinator.groups()) == []
    await stabilize(Member(rig, subtopologies=[Subtopology("other", source_topics=["u"])]))


@pytest.mark.parametrize(
    "subtopologies",
    [
        [Subtopology("0", ["t"]), Subtopology("0", ["u"])],
        [Subtopology("0" * (topologies.MAX_SUBTOPOLOGY_ID_LENGTH + 1), ["t"])],
        [Subtopology("0", ["t"], copartition_groups=[CopartitionGroup(source_topics=[1])])],
        [Subtopology("0", ["t"], copartition_groups=[CopartitionGroup(repartition_source_topics=[-1])])],
        [Subtopology("0", repartition_source_topics=[TopicInfo("r", -1)])],
        [Subtopology("0", ["t"], state_changelog_topics=[TopicInfo("c"), TopicInfo("c")])],
        [Subtopology("0", ["t"], state_changelog_topics=[TopicInfo("c", 0, 0, [KeyValue("k", "v")] * 2)])],
        [Subtopology("0", ["t"] * topologies.MAX_TOPOLOGY_ENTRIES)],
        [Subtopology("0", repartition_sink_topics=["r"], repartition_source_topics=[TopicInfo("r")])],
        [Subtopology("0")],
    ],
)
async def test_invalid_topology_changes_nothing(subtopologies: list[Subtopology]) -> None:
    rig = await start_rig()
    assert (await Member(rig, subtopologies=subtopologies).heartbeat()).error_code == ErrorCode.STREAMS_INVALID_TOPOLOGY
    assert (list(rig.coordinator.groups()), set(rig.topics)) == ([], {"t", "u"})
    await rig.limits.state.check(0)
    assert not rig.limits.state.limit.used


async def test_topology_with_too_many_partitions_creates_no_topics() -> None:
    huge = [Subtopology("0", repartition_source_topics=[TopicInfo("r", topologies.MAX_INPUT_PARTITIONS + 1)])]
    member = Member(await start_rig(), subtopologies=huge)
    assert (await member.heartbeat()).status[-1].status_code == StatusCode.INCORRECTLY_PARTITIONED_TOPICS
    assert "r" not in member.rig.topics


def test_stored_topology_with_an_invalid_copartition_index_is_invalid() -> None:
    stored = topologies.StreamsTopology(0, [Subtopology("0", copartition_groups=[CopartitionGroup(source_topics=[1])])])
    with pytest.raises(StreamsInvalidTopology):
        topologies.configure_topology(stored, {}, 0)
