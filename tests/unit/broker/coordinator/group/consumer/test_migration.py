"""Mixed-protocol groups and online upgrade and downgrade."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer_protocol import parse_assignment, serialize_assignment
from odradek.config.views import ConsumerGroupConfig, PerGroupConfig
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.heartbeat import HeartbeatRequest
from odradek.protocol.messages.join_group import JoinGroupRequest, JoinGroupRequestProtocol
from odradek.protocol.messages.leave_group import LeaveGroupRequest, MemberIdentity
from odradek.protocol.messages.offset_commit import (
    OffsetCommitRequest,
    OffsetCommitRequestPartition,
    OffsetCommitRequestTopic,
)
from odradek.protocol.messages.sync_group import SyncGroupRequest, SyncGroupRequestAssignment
from odradek.protocol.stored.consumer_protocol import (
    ConsumerProtocolSubscription,
    ConsumerProtocolSubscriptionTopicPartition,
)
from odradek.protocol.stored.framing import encode_versioned
from tests.support.runner.waiting import settle
from tests.support.sim.consumer_members import SimConsumer
from tests.support.sim.groups import GroupRig

CONFIG = ConsumerGroupConfig(defaults=PerGroupConfig(45_000, 5_000, 0))


class ClassicConsumer:
    """A classic protocol consumer with cooperative rebalancing. The test triggers each request."""

    def __init__(self, rig: GroupRig, name: str = "c", *, instance_id: str | None = None, protocol: str = "range"):
        self.rig = rig
        self.name = name
        self.instance_id = instance_id
        self.protocol = protocol
        self.member_id = ""
        self.generation = -1
        self.owned: list[int] = []

    def metadata(self) -> bytes:
        owned = [ConsumerProtocolSubscriptionTopicPartition(topic="t", partitions=self.owned)] if self.owned else []
        return encode_versioned(ConsumerProtocolSubscription(topics=["t"], owned_partitions=owned), 1)

    def send_join(self) -> Any:
        return self.rig.start(
            JoinGroupRequest(
                group_id="g",
                session_timeout_ms=10_000,
                rebalance_timeout_ms=20_000,
                member_id=self.member_id,
                group_instance_id=self.instance_id,
                protocol_type="consumer",
                protocols=[JoinGroupRequestProtocol(name=self.protocol, metadata=self.metadata())],
            ),
            9,
        )

    async def join(self) -> Any:
        response = await self._join_once()
        if response.error_code == ErrorCode.MEMBER_ID_REQUIRED:
            self.member_id = response.member_id
            response = await self._join_once()
        if not response.error_code:
            self.member_id, self.generation = response.member_id, response.generation_id
        return response

    async def _join_once(self) -> Any:
        pending = self.send_join()
        await self.rig.time.advance(0)  # Even a zero initial rebalance delay uses a timer.
        return await pending

    async def sync(self, *assignments: tuple[str, list[int]]) -> Any:
        response = await self.rig.call(
            SyncGroupRequest(
                group_id="g",
                generation_id=self.generation,
                member_id=self.member_id,
                group_instance_id=self.instance_id,
                protocol_type="consumer",
                protocol_name=self.protocol,
                assignments=[
                    SyncGroupRequestAssignment(
                        member_id=member_id,
                        assignment=serialize_assignment({"t": partitions}, subscription=self.metadata()),
                    )
                    for member_id, partitions in assignments
                ],
            ),
            5,
        )
        if not response.error_code:
            parts = parse_assignment(response.assignment).assigned_partitions if response.assignment else []
            self.owned = sorted(p for part in parts for p in part.partitions)
        return response

    async def heartbeat(self) -> int:
        request = HeartbeatRequest(
            group_id="g",
            generation_id=self.generation,
            member_id=self.member_id,
            group_instance_id=self.instance_id,
        )
        return int((await self.rig.call(request, 4)).error_code)

    async def catch_up(self) -> None:
        """Rejoin for as long as heartbeats ask for it."""
        for _ in range(5):
            if await self.heartbeat() != ErrorCode.REBALANCE_IN_PROGRESS:
                return
            assert not (await self.join()).error_code
            assert not (await self.sync()).error_code


async def classic_group(rig: GroupRig, **options: Any) -> ClassicConsumer:
    member = ClassicConsumer(rig, **options)
    await member.join()
    await member.sync((member.member_id, [0, 1, 2]))
    assert member.owned == [0, 1, 2]
    return member


async def test_first_consumer_member_upgrades_group_and_last_downgrades_it() -> None:
    rig = GroupRig(consumer=CONFIG)
    classic_member = await classic_group(rig)
    generation = classic_member.generation
    consumer_member = SimConsumer(rig, "new")
    assert (await consumer_member.step()).error_code == 0
    assert consumer_member.epoch == generation + 1 and consumer_member.pending_assignment == {}
    assert isinstance(rig.coordinator.get_group("g"), ConsumerGroup)
    for _ in range(3):
        await classic_member.catch_up()
        await consumer_member.step()
    assert (
        sorted((*classic_member.owned, *consumer_member.owned_partitions())) == [0, 1, 2]
        and classic_member.owned
        and consumer_member.owned_partitions()
    )
    assert await classic_member.heartbeat() == 0
    await consumer_member.leave()
    assert isinstance(rig.coordinator.get_group("g"), ClassicGroup)
    assert await classic_member.heartbeat() == ErrorCode.REBALANCE_IN_PROGRESS
    await classic_member.join()
    await classic_member.sync((classic_member.member_id, [0, 1, 2]))
    assert classic_member.generation > generation + 1 and classic_member.owned == [0, 1, 2]
    restarted = rig.restarted()
    group = restarted.coordinator.get_group("g")
    assert isinstance(group, ClassicGroup) and group.generation_id == classic_member.generation


@pytest.mark.parametrize("assignment_interval_ms", [0, 1_000])
async def test_classic_members_take_over_partitions_if_downgrade_is_disabled(assignment_interval_ms: int) -> None:
    defaults = PerGroupConfig(45_000, 5_000, assignment_interval_ms)
    rig = GroupRig(consumer=ConsumerGroupConfig(defaults=defaults, allows_downgrade=False))
    classic_member = await classic_group(rig)
    consumer_member = SimConsumer(rig, "new")
    for _ in range(3):
        await rig.time.advance(1_000)
        await consumer_member.step()
        await classic_member.catch_up()
    assert len(classic_member.owned) < 3
    await consumer_member.leave()
    assert isinstance(rig.coordinator.get_group("g"), ConsumerGroup)
    await rig.time.advance(assignment_interval_ms)
    await classic_member.catch_up()
    assert classic_member.owned == [0, 1, 2]
    assert await classic_member.heartbeat() == 0


@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_heartbeat_queued_before_the_session_timeout_keeps_the_member(is_upgraded: bool) -> None:
    rig = GroupRig(consumer=CONFIG, partition_count=1)
    member = await classic_group(rig)
    if is_upgraded:
        await SimConsumer(rig, "new").step()
        await member.catch_up()
    rig.log.stall = asyncio.Event()
    commit = asyncio.create_task(rig.commit("other", 1))
    await rig.time.advance(9_000)
    heartbeat = asyncio.create_task(member.heartbeat())
    await rig.time.advance(2_000)
    rig.log.stall.set()
    await commit
    assert await heartbeat == 0
    assert await member.heartbeat() == 0
    await rig.time.advance(10_000)
    assert await member.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID


async def test_join_is_logged_once_for_each_protocol(caplog: pytest.LogCaptureFixture) -> None:
    rig = GroupRig(consumer=CONFIG)
    with caplog.at_level("INFO"):
        consumer_member, classic_member = SimConsumer(rig, "new"), ClassicConsumer(rig)
        await consumer_member.step()
        await classic_member.join()
        await classic_member.join()
        await consumer_member.step()
    messages = [record.getMessage() for record in caplog.records if record.getMessage().startswith("member joining")]
    assert messages == [
        f"member joining group=g member={member_id}"
        for member_id in (consumer_member.member_id, classic_member.member_id)
    ]


async def test_mixed_group_survives_restart() -> None:
    rig = GroupRig(consumer=CONFIG)
    classic_member = await classic_group(rig)
    consumer_member = SimConsumer(rig, "new")
    await consumer_member.step()
    rig = classic_member.rig = consumer_member.rig = rig.restarted(consumer=CONFIG)
    for _ in range(3):
        await classic_member.catch_up()
        await consumer_member.step()
    assert (
        sorted((*classic_member.owned, *consumer_member.owned_partitions())) == [0, 1, 2]
        and classic_member.owned
        and consumer_member.owned_partitions()
    )


async def test_upgrade_makes_pending_members_rejoin() -> None:
    rig = GroupRig(consumer=CONFIG)
    classic_member = await classic_group(rig)
    other = ClassicConsumer(rig, "other")
    other.member_id = (await other.send_join()).member_id
    pending = other.send_join()
    await settle()
    assert not pending.done()
    assert (await SimConsumer(rig, "new").step()).error_code == 0
    assert (await pending).error_code == ErrorCode.REBALANCE_IN_PROGRESS
    assert await classic_member.heartbeat() == ErrorCode.REBALANCE_IN_PROGRESS


async def test_classic_member_is_removed_after_join_timeout() -> None:
    rig = GroupRig(consumer=CONFIG)
    classic_member = await classic_group(rig)
    consumer_member = SimConsumer(rig, "new")
    await consumer_member.step()
    assert await classic_member.heartbeat() == ErrorCode.REBALANCE_IN_PROGRESS
    for _ in range(4):
        await rig.time.advance(5_000)
        await consumer_member.step()
        assert await classic_member.heartbeat() in (ErrorCode.REBALANCE_IN_PROGRESS, ErrorCode.UNKNOWN_MEMBER_ID)
    await consumer_member.step()
    await consumer_member.step()
    assert consumer_member.owned_partitions() == [0, 1, 2], "the classic member must be removed after 20 s"
    assert await classic_member.heartbeat() == ErrorCode.UNKNOWN_MEMBER_ID


async def test_replacing_last_static_consumer_member_downgrades_group() -> None:
    rig = GroupRig(consumer=CONFIG)
    consumer_member = SimConsumer(rig, "new", instance_id="a")
    await consumer_member.step()
    await consumer_member.step()
    classic_member = ClassicConsumer(rig, instance_id="a")
    response = await classic_member.join()
    assert (response.error_code, response.protocol_name) == (0, "range")
    group = rig.coordinator.get_group("g")
    assert isinstance(group, ClassicGroup) and list(group.members) == [classic_member.member_id]
    assert (await classic_member.sync()).error_code == 0
    assert classic_member.owned == [0, 1, 2]


async def test_a_downgrade_by_replacement_rebalances_a_member_that_waits_for_partitions() -> None:
    rig = GroupRig(consumer=CONFIG)
    consumer_member = SimConsumer(rig, "new", instance_id="a")
    await consumer_member.step()
    await consumer_member.step()
    waiting = ClassicConsumer(rig)
    await waiting.join()
    await waiting.sync()
    assert (waiting.owned, await waiting.heartbeat()) == ([], ErrorCode.NONE)
    await ClassicConsumer(rig, instance_id="a").join()
    assert isinstance(rig.coordinator.get_group("g"), ClassicGroup)
    assert await waiting.heartbeat() == ErrorCode.REBALANCE_IN_PROGRESS


async def test_empty_group_changes_type_and_keeps_offsets() -> None:
    rig = GroupRig(consumer=CONFIG)
    await rig.commit("g", 7)
    consumer_member = SimConsumer(rig, "new")
    await consumer_member.step()
    assert isinstance(rig.coordinator.get_group("g"), ConsumerGroup)
    await consumer_member.leave()
    await classic_group(rig)
    assert isinstance(rig.coordinator.get_group("g"), ClassicGroup)
    assert await rig.committed("g") == {("t", 0): 7}
    assert isinstance(rig.restarted().coordinator.get_group("g"), ClassicGroup)


@pytest.mark.parametrize(
    ("config", "protocol_type", "reason"),
    [
        (CONFIG._replace(allows_upgrade=False), "consumer", "online upgrade is disabled"),
        (CONFIG._replace(max_size=0), "consumer", "the group size exceeds the consumer group maximum size"),
        (CONFIG, "connect", "the group does not use the consumer embedded protocol"),
    ],
)
async def test_invalid_upgrade_is_rejected(config: ConsumerGroupConfig, protocol_type: str, reason: str) -> None:
    rig = GroupRig(consumer=config)
    classic_member = await classic_group(rig)
    group = rig.coordinator.get_group("g")
    assert isinstance(group, ClassicGroup)
    group.protocol_type = protocol_type
    response = await SimConsumer(rig, "new").step()
    assert response.error_code == ErrorCode.GROUP_ID_NOT_FOUND
    assert response.error_message == f"Cannot upgrade classic group g to consumer group because {reason}."
    assert await classic_member.heartbeat() == 0


async def test_classic_member_commits_with_generation_and_leaves() -> None:
    rig = GroupRig(consumer=CONFIG)
    classic_member = await classic_group(rig)
    consumer_member = SimConsumer(rig, "new")
    await consumer_member.step()
    for _ in range(3):
        await classic_member.catch_up()
        await consumer_member.step()

    async def commit(generation: int) -> int:
        partition = OffsetCommitRequestPartition(partition_index=classic_member.owned[0], committed_offset=3)
        request = OffsetCommitRequest(
            group_id="g",
            generation_id_or_member_epoch=generation,
            member_id=classic_member.member_id,
            topics=[OffsetCommitRequestTopic(name="t", partitions=[partition])],
        )
        return int((await rig.call(request, 8)).topics[0].partitions[0].error_code)

    assert await commit(classic_member.generation) == 0
    assert await commit(classic_member.generation + 1) == ErrorCode.ILLEGAL_GENERATION
    leaving = LeaveGroupRequest(group_id="g", members=[MemberIdentity(member_id=classic_member.member_id)])
    assert (await rig.call(leaving, 5)).members[0].error_code == 0
    await consumer_member.step()
    await consumer_member.step()
    assert consumer_member.owned_partitions() == [0, 1, 2]
