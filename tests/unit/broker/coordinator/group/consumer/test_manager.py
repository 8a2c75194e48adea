"""Consumer groups in simulated time: joins, reconciliation, timeouts, restarts and admin APIs."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.coordinator.group.consumer import target_assignment
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.coordinator.runtime.retries import MAX_BACKOFF_MS
from odradek.broker.runtime.executors import RunInExecutor
from odradek.config.views import ConsumerGroupConfig, PerGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.consumer_group_describe import ConsumerGroupDescribeRequest
from odradek.protocol.messages.delete_groups import DeleteGroupsRequest
from odradek.protocol.messages.list_groups import ListGroupsRequest
from tests.support.sim.consumer_members import SimConsumer, assert_single_owner
from tests.support.sim.groups import GroupRig

NO_ASSIGNMENT_INTERVAL = PerGroupConfig(45_000, 5_000, 0)


def make_rig(group_config: PerGroupConfig = NO_ASSIGNMENT_INTERVAL, **config: Any) -> GroupRig:
    return GroupRig(consumer=ConsumerGroupConfig(defaults=group_config, minimums=PerGroupConfig(1, 1, 0), **config))


def get_group(rig: GroupRig, group_id: str = "g") -> ConsumerGroup:
    group = rig.coordinator.get_group(group_id)
    assert isinstance(group, ConsumerGroup)
    return group


def stored_state(rig: GroupRig) -> dict[str, Any]:
    """Return the group state that must survive a restart."""
    group = get_group(rig)
    transient = (
        "metadata_refresh_epoch",
        "_topic_id_cache",
        "reserved_partition_counts",
        "assignment_rejected_ms",
    )
    names = getattr(group, "__mypyc_attrs__", None) or vars(group)
    state = {name: getattr(group, name) for name in names if name not in transient and name != "__dict__"}
    return {k: dict(v) if isinstance(v, dict) else v for k, v in state.items()}


async def heartbeat_until_reconciled(*members: SimConsumer, rounds: int = 6) -> None:
    for _ in range(rounds):
        for member in members:
            await member.step()
            assert_single_owner(list(members))


def delayed_executor(rig: GroupRig, delay_ms: int) -> RunInExecutor:
    """Return an executor whose calls each take `delay_ms` of simulated time."""

    async def run(call: Callable[[], Any]) -> Any:
        elapsed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        rig.time.call_later(delay_ms, lambda: elapsed.set_result(None))
        result = call()
        await elapsed
        return result

    return run


async def test_partition_is_reassigned_only_after_revocation() -> None:
    rig = make_rig()
    first, second = SimConsumer(rig, "m1"), SimConsumer(rig, "m2")
    await first.step()
    await first.step()
    assert first.owned_partitions() == [0, 1, 2]
    await second.step()
    assert (second.epoch, second.pending_assignment) == (3, {}), "m1 still owns all partitions"
    first.revokes_partitions = False
    await first.step()
    await second.step()
    assert (first.epoch, first.owned_partitions()) == (2, [0, 1, 2]), "the epoch is unchanged until revocation"
    assert second.owned == {} and get_group(rig).state.value == "Reconciling"
    first.revokes_partitions = True
    await heartbeat_until_reconciled(first, second)
    assert sorted((*first.owned_partitions(), *second.owned_partitions())) == [0, 1, 2]
    assert first.epoch == second.epoch == 3 and get_group(rig).state.value == "Stable"


@pytest.mark.slow
@pytest.mark.parametrize("executor_delay_ms", [None, 0, 1_300])
@pytest.mark.parametrize("seed", range(8))
async def test_random_histories_keep_single_owner_and_converge(
    seed: int, executor_delay_ms: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    def active_members(candidates: list[SimConsumer]) -> list[SimConsumer]:
        """Exclude members whose sessions expired without their knowledge."""
        try:
            member_ids = get_group(rig).members
        except CoordinatorError:
            return []
        return [member for member in candidates if member.member_id in member_ids]

    def with_executor(rig: GroupRig) -> GroupRig:
        if executor_delay_ms is not None:
            rig.coordinator._context.run_in_executor = delayed_executor(rig, executor_delay_ms)
        return rig

    if executor_delay_ms is not None:
        monkeypatch.setattr(target_assignment, "MAX_INLINE_COST", -1)
    rng = random.Random(seed)
    rig = with_executor(make_rig(PerGroupConfig(8_000, 1_000, rng.choice([0, 500, 3_000]))))
    rig.add_topic("v", 7)
    members: list[SimConsumer] = []
    for number in range(60):
        action = rng.random()
        if action < 0.2 and len(members) < 6:
            topics = rng.choice([("t",), ("t", "v"), ("v",), ("t", "u", "v")])
            regex = rng.choice([None, None, "[tv]"])
            assignor = rng.choice([None, "range", "uniform"])
            members.append(SimConsumer(rig, f"m{number}", topics=topics, regex=regex, assignor=assignor))
        elif action < 0.28 and members:
            await members.pop(rng.randrange(len(members))).leave()
        elif action < 0.32 and members:
            members.pop(rng.randrange(len(members)))  # A crashed member keeps its partitions until its session expires.
        elif action < 0.36:
            rig = with_executor(rig.restarted(consumer=rig.config.consumer))
            for member in members:
                member.rig = rig
        elif members:
            member = rng.choice(members)
            member.revokes_partitions = rng.random() < 0.8
            await member.step()
        await rig.time.advance(rng.choice([0, 100, 1_500]))
        assert_single_owner(active_members(members))
    for _ in range(40):
        for member in members:
            member.revokes_partitions = True
            await member.step()
            assert_single_owner(active_members(members))
        await rig.time.advance(1_000)
    if members:
        assert get_group(rig).state.value == "Stable"
        subscribed = set().union(*(set(m.topics or ()) | ({"t", "v"} if m.regex else set()) for m in members))
        owned = sum(len(ps) for m in members for ps in m.owned.values())
        assert owned == sum(len(rig.topics[name].partitions) for name in subscribed)


async def test_member_is_removed_after_session_timeout() -> None:
    rig = make_rig()
    first, second = SimConsumer(rig, "m1"), SimConsumer(rig, "m2")
    await heartbeat_until_reconciled(first, second)
    for _ in range(9):
        await rig.time.advance(5_000)
        await first.step()
    assert list(get_group(rig).members) == ["m1"]
    await heartbeat_until_reconciled(first)
    assert first.owned_partitions() == [0, 1, 2]
    assert (await second.step()).error_code == ErrorCode.UNKNOWN_MEMBER_ID


@pytest.mark.parametrize("timer", ["session", "rebalance"])
async def test_removal_of_an_expired_member_is_retried_after_a_failed_write(
    timer: str, caplog: pytest.LogCaptureFixture
) -> None:
    rig = make_rig()
    member = SimConsumer(rig, "m1", rebalance_timeout_ms=7_000)
    await heartbeat_until_reconciled(member)
    if timer == "rebalance":
        member.revokes_partitions = False
        await SimConsumer(rig, "m2").step()
        await member.step()
    rig.log.failure = OSError()
    await rig.time.advance(46_000 if timer == "session" else 8_000)
    await rig.time.advance(30_000)
    assert "m1" in get_group(rig).members
    assert sum("coordinator append failed" in message for message in caplog.messages) < 10, "the retries must back off"
    rig.log.failure = None
    await rig.time.advance(MAX_BACKOFF_MS)
    assert "m1" not in get_group(rig).members


async def test_member_that_does_not_revoke_is_removed_after_rebalance_timeout() -> None:
    rig = make_rig()
    first, second = SimConsumer(rig, "m1", rebalance_timeout_ms=7_000), SimConsumer(rig, "m2")
    await heartbeat_until_reconciled(first)
    first.revokes_partitions = False
    await second.step()
    for _ in range(7):
        await first.step()
        await second.step()
        await rig.time.advance(1_000)
    assert list(get_group(rig).members) == ["m2"]
    assert (await first.step()).error_code == ErrorCode.UNKNOWN_MEMBER_ID
    await heartbeat_until_reconciled(second)
    assert second.owned_partitions() == [0, 1, 2]


async def test_timeouts_are_rescheduled_after_restart() -> None:
    rig = make_rig()
    first, second = SimConsumer(rig, "m1", rebalance_timeout_ms=60_000), SimConsumer(rig, "m2")
    await heartbeat_until_reconciled(first)
    first.revokes_partitions = False
    await second.step()
    await first.step()
    restarted = rig.restarted(consumer=rig.config.consumer)
    first.rig = second.rig = restarted
    for _ in range(12):
        await restarted.time.advance(5_000)
        if "m1" in get_group(restarted).members:
            await first.step()
        await second.step()
    assert list(get_group(restarted).members) == ["m2"]


async def test_group_state_survives_restart() -> None:
    rig = make_rig()
    first = SimConsumer(rig, "m1", instance_id="a", assignor="range")
    second = SimConsumer(rig, "m2", topics=None, regex="u|t")
    await heartbeat_until_reconciled(first, second)
    await rig.time.advance(11_000)
    await heartbeat_until_reconciled(first, second)
    await first.leave(-2)
    assert stored_state(rig.restarted()) == stored_state(rig)


async def test_topics_of_a_regex_are_remembered_after_a_departure() -> None:
    rig = make_rig()
    member = SimConsumer(rig, "m1", topics=None, regex="u|t")
    async with asyncio.timeout(30):
        while not member.owned:
            await member.step()
            await rig.time.advance(1_000)
    await member.leave()
    log = rig.coordinator.group_stats.rebalance_log
    assert set(log.get_former_topics("g", log.get("g")[-1].time_ms)) == {"t", "u"}


async def test_previous_epoch_is_accepted_after_lost_response() -> None:
    rig = make_rig()
    first = SimConsumer(rig, "m1")
    await heartbeat_until_reconciled(first)
    rig.add_topic("w", 1)
    await first.send(subscribed_topic_names=["t", "w"])
    response = await first.step()
    assert (response.error_code, response.member_epoch) == (0, 3)
    first.epoch, first.owned = 2, {rig.topics["u"].topic_id: frozenset({0})}
    first.pending_assignment = None
    assert (await first.step()).error_code == ErrorCode.FENCED_MEMBER_EPOCH, "it reports an unassigned partition"


async def test_failed_write_leaves_state_unchanged() -> None:
    rig = make_rig()
    first = SimConsumer(rig, "m1")
    await heartbeat_until_reconciled(first)
    before = stored_state(rig)
    rig.log.failure = RuntimeError("disk")
    assert (await first.send(subscribed_topic_names=["u"])).error_code != 0
    assert stored_state(rig) == before
    rig.log.failure = None
    first.topics = ("u",)
    await first.join()
    await heartbeat_until_reconciled(first)
    assert first.owned_partitions("u") == [0]


async def test_burst_of_joins_shares_one_assignment() -> None:
    rig = make_rig(PerGroupConfig(45_000, 5_000, 1_000))
    rig.add_topic("v", 40)
    members = [SimConsumer(rig, f"m{number}", topics=("v",)) for number in range(20)]
    for member in members:
        await member.step()
    assert (get_group(rig).epoch, get_group(rig).assignment_epoch) == (21, 2)
    await rig.time.advance(1_000)
    await heartbeat_until_reconciled(*members)
    assert get_group(rig).assignment_epoch == 21
    assert {len(member.owned_partitions("v")) for member in members} == {2}


async def test_assignment_interval_is_dynamic() -> None:
    rig = make_rig(PerGroupConfig(45_000, 5_000, 15_000))
    rig.add_topic("v", 40)
    members = [SimConsumer(rig, f"m{number}", topics=("v",)) for number in range(3)]
    await heartbeat_until_reconciled(*members)
    assert (get_group(rig).epoch, get_group(rig).assignment_epoch) == (4, 2)
    rig.config = rig.config._replace(consumer=rig.config.consumer._replace(defaults=NO_ASSIGNMENT_INTERVAL))
    await heartbeat_until_reconciled(*members)
    assert get_group(rig).assignment_epoch == 4


async def test_group_config_overrides_are_clamped_to_broker_limits() -> None:
    rig = make_rig()
    rig.configs[32, "g"] = {"consumer.heartbeat.interval.ms": "700", "consumer.session.timeout.ms": "4000"}
    first = SimConsumer(rig, "m1")
    assert (await first.step()).heartbeat_interval_ms == 700
    await rig.time.advance(3_999)
    assert get_group(rig).members
    await rig.time.advance(1)
    assert not get_group(rig).members
    rig.configs[32, "g"] = {"consumer.heartbeat.interval.ms": "99999"}
    assert (await first.join()).heartbeat_interval_ms == 15_000


async def test_empty_group_is_listed_deleted_and_expired() -> None:
    rig = make_rig()
    first = SimConsumer(rig, "m1")
    await heartbeat_until_reconciled(first)
    rows = (await rig.call(ListGroupsRequest(types_filter=["Consumer"]), 5)).groups
    assert [(row.group_id, row.group_state, row.group_type, row.protocol_type) for row in rows] == [
        ("g", "Stable", "consumer", "consumer")
    ]
    delete = DeleteGroupsRequest(groups_names=["g"])
    assert (await rig.call(delete, 2)).results[0].error_code == ErrorCode.NON_EMPTY_GROUP
    await rig.commit("g", 5, generation_id=first.epoch, member_id="m1")
    await first.leave()
    assert (await rig.call(ListGroupsRequest(states_filter=["EMPTY"]), 5)).groups[0].group_id == "g"
    assert (await rig.call(delete, 2)).results[0].error_code == ErrorCode.NONE
    for current_rig in (rig, rig.restarted()):
        assert (await current_rig.call(ListGroupsRequest(), 5)).groups == []
        assert await current_rig.committed("g") == {}
    second = SimConsumer(rig, "m2")
    await heartbeat_until_reconciled(second)
    await second.leave()
    for awaited_ids in (["g"], []):
        rig.coordinator.group_stats.rebalance_log.awaited_group_ids = awaited_ids
        await rig.coordinator.expire_offsets()
        await rig.time.advance(0)
        assert [row.group_id for row in (await rig.call(ListGroupsRequest(), 5)).groups] == awaited_ids


@pytest.mark.slow
async def test_unsubscribed_topic_offsets_expire_from_commit_time() -> None:
    rig = make_rig()
    first = SimConsumer(rig, "m1")
    await heartbeat_until_reconciled(first)
    await rig.commit("g", 1, generation_id=first.epoch, member_id="m1")
    await rig.commit("g", 2, topic="u", generation_id=first.epoch, member_id="m1")
    for _ in range(10_081 * 60 // 40):
        await rig.time.advance(40_000)
        await first.step()
    await rig.coordinator.expire_offsets()
    await rig.time.advance(0)
    assert await rig.committed("g") == {("t", 0): 1}


async def test_describe_includes_partitions_pending_revocation() -> None:
    rig = make_rig()
    first, second = SimConsumer(rig, "m1"), SimConsumer(rig, "m2")
    await heartbeat_until_reconciled(first)
    first.revokes_partitions = False
    await second.step()
    await first.step()
    [group] = (await rig.call(ConsumerGroupDescribeRequest(group_ids=["g"]), 1)).groups
    described = {
        m.member_id: (
            [p for t in m.assignment.topic_partitions for p in t.partitions],
            len([p for t in m.target_assignment.topic_partitions for p in t.partitions]),
        )
        for m in group.members
    }
    assert described == {"m1": ([0, 1, 2], 2), "m2": ([], 1)}
    assert (group.group_state, group.group_epoch, group.assignment_epoch) == ("Reconciling", 3, 3)


async def test_consumer_protocol_requires_feature_and_config() -> None:
    rig = make_rig()
    rig.features.clear()
    assert (await SimConsumer(rig, "m1").step()).error_code == ErrorCode.UNSUPPORTED_VERSION
    disabled = GroupRig(rebalance_protocols=("classic",))
    assert (await SimConsumer(disabled, "m1").step()).error_code == ErrorCode.UNSUPPORTED_VERSION


async def test_static_member_can_replace_itself_in_a_full_group() -> None:
    rig = make_rig(max_size=1)
    member = SimConsumer(rig, "m1", instance_id="a")
    await member.join()
    await member.leave(-2)
    assert (await SimConsumer(rig, "m2", instance_id="b").join()).error_code == ErrorCode.GROUP_MAX_SIZE_REACHED
    assert (await SimConsumer(rig, "m2", instance_id="a").join()).error_code == ErrorCode.NONE


@pytest.mark.parametrize(("assignor", "bump"), [("uniform", 0), ("range", 1)])
async def test_change_of_the_preferred_assignor_bumps_the_group_epoch(assignor: str, bump: int) -> None:
    member = SimConsumer(make_rig(), "m1")
    await member.join()
    assert (await member.send(server_assignor=assignor)).member_epoch == member.epoch + bump


@pytest.mark.parametrize("next_epoch", [5, 6])
def test_partition_keeps_an_owner_whose_record_precedes_the_release(next_epoch: int) -> None:
    group, topic_id = ConsumerGroup("g"), b"t"
    group.update_member(ConsumerGroupMember("previous", epoch=5, assigned={topic_id: {0: 5, 1: 5}}))
    group.update_member(ConsumerGroupMember("next", epoch=next_epoch, assigned={topic_id: {0: next_epoch}}))
    group.update_member(ConsumerGroupMember("previous", epoch=7))
    assert [group.has_owner(topic_id, partition) for partition in (0, 1)] == [True, False]
    group.remove_member("next")
    assert not group.has_owner(topic_id, 0)
