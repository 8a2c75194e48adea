"""Classic group simulations: generations increase and each partition ends with exactly one owner."""

import random

import pytest

from odradek.protocol.messages.leave_group import LeaveGroupRequest, MemberIdentity
from odradek.protocol.messages.list_groups import ListGroupsRequest
from tests.support.sim.groups import GroupRig
from tests.support.sim.members import PARTITIONS, SimMember, all_owned_partitions

ALL_PARTITIONS = list(range(PARTITIONS))


def assert_invariants(members: list[SimMember]) -> None:
    """Assert that generations increase and that no partition has two owners in one generation."""
    by_generation: dict[int, list[int]] = {}
    for member in members:
        assert member.generations == sorted(set(member.generations)), "generations must increase"
        by_generation.setdefault(member.generation_id, []).extend(member.owned or ())
    for generation, owned in by_generation.items():
        assert len(owned) == len(set(owned)), f"two owners in generation {generation}"


async def test_group_converges_after_joins_leaves_and_crashes() -> None:
    rig = GroupRig(initial_rebalance_delay_ms=3000)
    members = [SimMember(rig, session_timeout_ms=6000) for _ in range(5)]
    for member in members[:4]:
        member.start()
        await rig.time.advance(1000)
        assert_invariants(members)
    await rig.time.advance(6000)
    assert all_owned_partitions(members) == ALL_PARTITIONS
    assert [member.generations for member in members[:4]] == [[1]] * 4, "each join extends the initial delay"
    await members[0].leave()
    await rig.time.advance(4000)
    assert_invariants(members)
    assert all_owned_partitions(members) == ALL_PARTITIONS
    await members[1].kill()
    await rig.time.advance(3000)
    assert all_owned_partitions(members) != ALL_PARTITIONS, "a dead member keeps its partitions until its session ends"
    members[4].start()
    await rig.time.advance(20_000)
    assert_invariants(members)
    assert all_owned_partitions(members) == ALL_PARTITIONS
    live = [member for member in members if member.owned]
    assert len(live) == 3
    assert len({member.generation_id for member in live}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
async def test_random_histories_converge(seed: int) -> None:
    rng = random.Random(seed)
    rig = GroupRig(initial_rebalance_delay_ms=rng.choice([0, 500, 3000]))
    members: list[SimMember] = []
    live: list[SimMember] = []
    for _ in range(25):
        action = rng.random()
        if action < 0.5 or not live:
            member = SimMember(rig, session_timeout_ms=rng.choice([6000, 10_000]))
            member.start()
            members.append(member)
            live.append(member)
        elif action < 0.75:
            await live.pop(rng.randrange(len(live))).leave()
        else:
            await live.pop(rng.randrange(len(live))).kill()
        await rig.time.advance(rng.choice([0, 50, 1000, 4000]))
        assert_invariants(members)
    if not live:
        members.append(SimMember(rig))
        members[-1].start()
        live.append(members[-1])
    await rig.time.advance(90_000)
    assert_invariants(members)
    assert all_owned_partitions(live) == ALL_PARTITIONS
    assert len({member.generation_id for member in live}) == 1


async def test_joins_within_initial_delay_share_one_generation() -> None:
    rig = GroupRig(initial_rebalance_delay_ms=3000)
    members = [SimMember(rig), SimMember(rig)]
    members[0].start()
    await rig.time.advance(2000)
    members[1].start()
    await rig.time.advance(10_000)
    assert [member.generations for member in members] == [[1], [1]]
    assert all_owned_partitions(members) == ALL_PARTITIONS


async def test_initial_delay_applies_again_after_group_becomes_empty() -> None:
    rig = GroupRig(initial_rebalance_delay_ms=2000)
    first = SimMember(rig)
    first.start()
    await rig.time.advance(5000)
    await first.leave()
    await rig.time.advance(5000)
    members = [SimMember(rig), SimMember(rig)]
    for member in members:
        member.start()
        await rig.time.advance(500)
    await rig.time.advance(10_000)
    assert [member.generations for member in members] == [[3], [3]]


async def test_static_member_restart_does_not_rebalance() -> None:
    rig = GroupRig()
    a, b = SimMember(rig, instance_id="a", session_timeout_ms=20_000), SimMember(rig, instance_id="b")
    a.start()
    b.start()
    await rig.time.advance(10_000)
    generation, owned_by_b, errors_before = b.generation_id, b.owned, list(b.errors)
    old_id, owned_by_a = a.member_id, a.owned
    await a.leave()
    await rig.time.advance(5000)
    restarted = SimMember(rig, instance_id="a", session_timeout_ms=20_000)
    restarted.start()
    await rig.time.advance(30_000)
    assert restarted.owned == owned_by_a
    assert restarted.member_id not in ("", old_id)
    assert (b.generation_id, b.owned) == (generation, owned_by_b)
    assert (restarted.generation_id, b.errors) == (generation, errors_before)
    assert all_owned_partitions([restarted, b]) == ALL_PARTITIONS


async def test_duplicate_instance_id_fences_older_member() -> None:
    rig = GroupRig()
    older, newer = SimMember(rig, instance_id="a"), SimMember(rig, instance_id="a")
    older.start()
    await rig.time.advance(5000)
    newer.start()
    await rig.time.advance(5000)
    assert older.is_fenced
    assert not newer.is_fenced
    assert all_owned_partitions([older, newer]) == ALL_PARTITIONS


async def test_membership_survives_broker_crash() -> None:
    rig = GroupRig()
    members = [SimMember(rig, instance_id="a", session_timeout_ms=20_000), SimMember(rig, session_timeout_ms=20_000)]
    for member in members:
        member.start()
    await rig.time.advance(10_000)
    before = [(member.generation_id, member.owned) for member in members]
    restarted = rig.restarted()
    for member in members:
        member.rig = restarted
    await rig.time.advance(60_000)
    assert [(member.generation_id, member.owned) for member in members] == before
    assert {member.instance_id: m for member, m in zip(members, before, strict=True)}["a"][1]


async def test_missing_members_expire_after_broker_crash() -> None:
    rig = GroupRig()
    members = [SimMember(rig, session_timeout_ms=10_000), SimMember(rig, session_timeout_ms=10_000)]
    for member in members:
        member.start()
    await rig.time.advance(10_000)
    await members[1].kill()
    restarted = rig.restarted()
    members[0].rig = restarted
    await rig.time.advance(30_000)
    assert all_owned_partitions(members) == ALL_PARTITIONS
    assert members[0].owned == frozenset(ALL_PARTITIONS)


async def test_admin_can_remove_static_member() -> None:
    rig = GroupRig()
    a, b = SimMember(rig, instance_id="a", session_timeout_ms=20_000), SimMember(rig, instance_id="b")
    a.start()
    b.start()
    await rig.time.advance(10_000)
    await a.kill()
    removal = LeaveGroupRequest(group_id="g", members=[MemberIdentity(member_id="", group_instance_id="a")])
    response = await rig.call(removal, 5)
    assert [member.error_code for member in response.members] == [0]
    await rig.time.advance(10_000)
    assert b.owned == frozenset(ALL_PARTITIONS)
    restarted = SimMember(rig, instance_id="a")
    restarted.start()
    await rig.time.advance(10_000)
    assert all_owned_partitions([restarted, b]) == ALL_PARTITIONS


async def test_wall_clock_jump_does_not_expire_members() -> None:
    rig = GroupRig()
    members = [SimMember(rig, session_timeout_ms=6000) for _ in range(2)]
    for member in members:
        member.start()
    await rig.time.advance(10_000)
    before = [member.generations[-1] for member in members]
    for step_ms in (-3_600_000, 2 * 3_600_000):
        rig.time.clock.wall_offset_ms += step_ms
        await rig.time.advance(20_000)
        assert [member.generations[-1] for member in members] == before


async def test_heartbeats_do_not_grow_timer_heap() -> None:
    rig = GroupRig()
    members = [SimMember(rig) for _ in range(60)]
    for member in members:
        member.start()
    await rig.time.advance(30_000)
    live_entries = len(rig.coordinator._timers._heap)
    await rig.time.advance(60_000)
    assert len(rig.coordinator._timers._heap) <= live_entries
    listed = await rig.call(ListGroupsRequest(), 5)
    assert [group.group_state for group in listed.groups] == ["Stable"]
