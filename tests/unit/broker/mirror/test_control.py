"""Promotions after a change of the coordinator, and with damaged metadata."""

import asyncio
from types import SimpleNamespace as Fields
from unittest.mock import AsyncMock, Mock, patch

import pytest

from odradek.broker.client.peers import MAX_MIRROR_STEP_CONNECTIONS
from odradek.broker.metadata.builder import MetadataImageBuilder
from odradek.broker.metadata.image import (
    MIRROR_RESOURCE,
    MIRROR_TOPIC_RESOURCE,
    TOPIC_RESOURCE,
    MetadataImage,
    PartitionImage,
    TopicImage,
)
from odradek.broker.metadata.schema_ids import count_skipped_ids
from odradek.broker.mirror import coordinator, manager, mirror
from odradek.broker.mirror.context import limit_messages
from odradek.broker.mirror.manager import MirrorManager
from odradek.broker.mirror.model import MirrorDefinition, MirrorState, MirrorTopic
from odradek.broker.mirror.records import MAX_MIRRORS
from odradek.protocol.messages.alter_mirror import AlterMirrorRequest, MirrorOperation
from odradek.protocol.messages.describe_mirrors import MirrorPartitionStatus
from odradek.protocol.messages.run_mirror_step import RunMirrorStepResponse

TOPIC = TopicImage("t", b"t" * 16, (PartitionImage(1, 0, 0, (1,), (1,), (bytes(16),)),))
CONFIGS = {"bootstrap.servers": "s", "mirror.topics.include": "t", "mirror.quiet.period.ms": "0"}
DEFINITION, ENTRY = (MIRROR_RESOURCE, "m"), (MIRROR_TOPIC_RESOURCE, "t")


class Controller:
    """Has the metadata of a paused mirror, and publishes it to a manager whose steps always succeed."""

    def __init__(self):
        self.broker = Fields(broker_id=1, is_active=True)
        configs = {
            DEFINITION: MirrorDefinition("m", MirrorState.PAUSED, "source", CONFIGS).encode(),
            ENTRY: MirrorTopic("t", "m", MirrorState.PAUSED, TOPIC.topic_id, b"s", (0,)).encode(),
            (TOPIC_RESOURCE, "t"): {"mirror.name": "m"},
        }
        self.image = MetadataImage(
            "c",
            brokers={1: self.broker},
            topics_by_id={TOPIC.topic_id: TOPIC},
            topics_by_name={"t": TOPIC},
            configs=configs,
        )
        self.refresh, self.is_promoted = AsyncMock(), asyncio.Event()
        self.source = Mock(list_offsets=AsyncMock(return_value={("t", 0): 7}))
        self.synchronizer = AsyncMock(errors={}, topics={"t": Fields(name="t", partitions=[0])})

    async def execute(self, planner, **options):
        records, result = planner(self.image)
        builder = MetadataImageBuilder(self.image)
        for record in records:
            builder.replay(record, 0)
        self.image, delta = builder.build(end_offset=0, epoch=0, timestamp_ms=0)
        await self.manager.before_metadata_update(delta, self.image)
        with patch.object(manager, "find_mirror_topic", side_effect=AssertionError("blocks the event loop")):
            self.manager.on_metadata_update(delta, self.image)
        if not self.image.is_mirror_topic("t"):
            self.is_promoted.set()
        return result

    async def promote(self, operation):
        self.manager = MirrorManager(Mock(node_id=1, controller=self, create_source=lambda *_: self.source))
        try:
            request = AlterMirrorRequest(name="m", operation=operation)
            assert not (await self.manager.alter(request, "", lambda _: True)).error_message
            await asyncio.wait_for(self.is_promoted.wait(), 30)
        finally:
            await self.manager.close()


@pytest.fixture
def controller(monkeypatch):
    controller = Controller()
    response = RunMirrorStepResponse(
        partitions=[MirrorPartitionStatus(topic="t", partition=0, end_offset=7, lag_records=0)]
    )
    monkeypatch.setattr(mirror.Mirror, "run_step_everywhere", AsyncMock(return_value=response))
    monkeypatch.setattr(mirror, "MirrorFetcher", lambda *_: Mock(close=AsyncMock()))
    monkeypatch.setattr(coordinator, "TopicSynchronizer", lambda *_: controller.synchronizer)
    monkeypatch.setattr(coordinator, "PROMOTION_INTERVAL_S", 0.001)
    return controller


@pytest.mark.parametrize("is_forced", [False, True])
async def test_only_a_forced_promotion_skips_schema_ids(controller, monkeypatch, is_forced):
    monkeypatch.setattr("odradek.broker.mirror.records.SCHEMAS_TOPIC", "t")
    await controller.promote(MirrorOperation.FORCE_PROMOTE if is_forced else MirrorOperation.PROMOTE)
    assert count_skipped_ids(controller.image) == (100_000 if is_forced else 0)


async def test_a_returning_coordinator_begins_a_new_quiet_period(controller):
    async def resign(findings):
        controller.synchronizer.run.side_effect, controller.broker.is_active = None, False

    controller.synchronizer.run.side_effect = resign
    promotion = asyncio.ensure_future(controller.promote(MirrorOperation.PROMOTE))
    for has_notes in (True, False):  # only the coordinator has notes
        await asyncio.sleep(0)
        while any(each.notes for each in controller.manager.mirrors["m"].findings.values()) != has_notes:  # noqa: ASYNC110
            await asyncio.sleep(0)
    controller.broker.is_active = True
    await promotion
    assert controller.synchronizer.run.await_count == 3


@pytest.mark.parametrize(
    "damage",
    [
        {ENTRY: {"state": "PAUSED"}},
        {DEFINITION: {"mirror.state": "PAUSED"}},
        {DEFINITION: {"mirror.state": "OF_A_LATER_RELEASE"}},
        {DEFINITION: {}, ENTRY: {}},
    ],
)
async def test_a_topic_can_be_promoted_by_force_after_its_mirror_was_lost(controller, damage):
    controller.image.configs.update(damage)
    await controller.promote(MirrorOperation.FORCE_PROMOTE)


async def test_a_promotion_is_not_reported_until_the_leader_has_applied_it(controller):
    await controller.promote(MirrorOperation.FORCE_PROMOTE)
    manager = MirrorManager(Mock(node_id=2, controller=controller))
    try:
        for state in ("STOPPING", "STOPPED"):
            [description] = (await manager.describe("m")).mirrors
            assert description.state == description.partitions[0].state == state
            mirror.Mirror.run_step_everywhere.return_value = RunMirrorStepResponse()
    finally:
        await manager.close()


def test_mirrors_that_wait_for_silent_sources_leave_connections_for_a_forced_promotion():
    assert MAX_MIRROR_STEP_CONNECTIONS > MAX_MIRRORS


def test_the_count_of_omitted_messages_survives_being_passed_on():
    limited = limit_messages([f"\x1b{number}" for number in range(200)])
    assert limit_messages(limited) == limited
    assert all(map(str.isprintable, limited))
