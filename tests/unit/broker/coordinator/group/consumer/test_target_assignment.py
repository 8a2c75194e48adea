"""Target assignments computed in an executor while the group keeps changing."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from odradek.broker.coordinator.group.consumer import target_assignment
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.config.views import ConsumerGroupConfig, PerGroupConfig
from tests.support.runner.waiting import settle
from tests.support.sim.consumer_members import SimConsumer
from tests.support.sim.groups import GroupRig


class ManualExecutor:
    """Computes immediately but withholds the result until `release` is called."""

    def __init__(self) -> None:
        self.count = 0
        self.failure: Exception | None = None
        self.gate = asyncio.Event()

    async def run(self, call: Callable[[], Any]) -> Any:
        self.count += 1
        result = call()
        await self.gate.wait()
        if self.failure is not None:
            raise self.failure
        return result

    async def release(self) -> None:
        """Deliver the pending results."""
        self.gate.set()
        await settle()
        self.gate.clear()


@pytest.fixture
def rig(monkeypatch: pytest.MonkeyPatch) -> GroupRig:
    monkeypatch.setattr(target_assignment, "MAX_INLINE_COST", -1)
    group_config = PerGroupConfig(45_000, 5_000, 0)
    return GroupRig(consumer=ConsumerGroupConfig(defaults=group_config, minimums=PerGroupConfig(1, 1, 0)))


@pytest.fixture
def executor(rig: GroupRig) -> ManualExecutor:
    executor = ManualExecutor()
    rig.coordinator._context.run_in_executor = executor.run
    return executor


def get_group(rig: GroupRig) -> ConsumerGroup:
    group = rig.coordinator.get_group("g")
    assert isinstance(group, ConsumerGroup)
    return group


async def test_offloaded_assignment_arrives_with_later_heartbeat(rig: GroupRig, executor: ManualExecutor) -> None:
    member = SimConsumer(rig, "m1")
    await member.step()
    assert (member.epoch, member.pending_assignment) == (1, {})
    assert get_group(rig).state.value == "Assigning"
    await settle()
    await member.step()
    assert executor.count == 1, "only one computation may run per group"
    await executor.release()
    await member.step()
    await member.step()
    assert (member.epoch, member.owned_partitions()) == (2, [0, 1, 2])
    assert get_group(rig).state.value == "Stable"


async def test_member_joining_during_computation_waits_for_next_assignment(
    rig: GroupRig, executor: ManualExecutor
) -> None:
    first, second = SimConsumer(rig, "m1"), SimConsumer(rig, "m2")
    await first.step()
    await settle()
    await second.step()
    await executor.release()
    group = get_group(rig)
    assert (group.epoch, group.assignment_epoch) == (3, 2)
    assert "m2" not in group.target_assignments
    await first.step()
    await settle()
    await executor.release()
    assert group.assignment_epoch == 3
    assert sorted(len(part) for target in group.target_assignments.values() for part in target.values()) == [1, 2]


async def test_assignment_is_dropped_when_all_members_left(rig: GroupRig, executor: ManualExecutor) -> None:
    member = SimConsumer(rig, "m1")
    await member.step()
    await settle()
    await member.leave()
    await executor.release()
    group = get_group(rig)
    assert (group.target_assignments, group.assignment_epoch, group.assignment_timestamp_ms) == ({}, group.epoch, 0)


async def test_replaced_static_member_inherits_computed_target(rig: GroupRig, executor: ManualExecutor) -> None:
    member = SimConsumer(rig, "m1", instance_id="a")
    await member.step()
    await settle()
    await member.leave(-2)
    successor = SimConsumer(rig, "m2", instance_id="a")
    await successor.step()
    await executor.release()
    target = get_group(rig).target_assignments["m2"]
    assert [sorted(part) for part in target.values()] == [[0, 1, 2]]


async def test_failed_computation_is_retried_on_next_heartbeat(rig: GroupRig, executor: ManualExecutor) -> None:
    member = SimConsumer(rig, "m1")
    executor.failure = MemoryError()
    await member.step()
    await settle()
    await executor.release()
    assert get_group(rig).assignment_epoch == 1
    executor.failure = None
    await member.step()
    await settle()
    await executor.release()
    assert get_group(rig).assignment_epoch == 2


async def test_assignment_is_recomputed_after_write_failure(rig: GroupRig, executor: ManualExecutor) -> None:
    member = SimConsumer(rig, "m1")
    await member.step()
    await settle()
    rig.log.failure = OSError()
    await executor.release()
    assert get_group(rig).assignment_epoch == 1
    rig.log.failure = None
    await member.step()
    await settle()
    await executor.release()
    assert get_group(rig).assignment_epoch == 2


async def test_assignment_for_deleted_group_is_dropped(rig: GroupRig, executor: ManualExecutor) -> None:
    member = SimConsumer(rig, "m1")
    await member.step()
    await settle()
    await member.leave()
    await rig.coordinator.delete_groups(["g"])
    before = rig.log.batch_count()
    await executor.release()
    assert rig.log.batch_count() == before
