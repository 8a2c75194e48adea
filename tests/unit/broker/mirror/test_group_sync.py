"""Group offsets follow a source, but never replace the progress of local consumers."""

import asyncio
from types import SimpleNamespace as Fields

import pytest

from odradek.broker.client.errors import BrokerConnectionError
from odradek.broker.coordinator.errors import CoordinatorLoadInProgress
from odradek.broker.metadata.image import MIRROR_TOPIC_RESOURCE, TOPIC_RESOURCE
from odradek.broker.mirror.groups import MAX_REPORTED, GroupSynchronizer
from odradek.broker.mirror.model import MirrorState, MirrorTopic
from odradek.broker.mirror.source_groups import fetch_offsets
from odradek.broker.partition.transactions import TransactionalProducer, TransactionSupportedOperation
from odradek.broker.runtime.waiting import resolve
from odradek.config.mirror import parse_mirror_config
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.join_group import JoinGroupRequest, JoinGroupRequestProtocol
from odradek.protocol.messages.list_groups import ListedGroup
from odradek.storage.types import TopicPartition
from tests.support.runner.waiting import settle
from tests.support.sim.groups import GroupRig, StorageDown

CONFIG = parse_mirror_config({"bootstrap.servers": "s", "mirror.topics.include": "t", "mirror.groups.include": "g.*"})
TP = TopicPartition("t", 0)
SOURCE_TOPIC_ID = b"s" * 16
ALL_SHARDS = [0, 1, 2, 3]
DAY_MS = 86_400_000


class FakeSource:
    """Broker 1 coordinates all groups, and any other broker is silent."""

    def __init__(self):
        self.broker_ids = [1]
        self.offsets = {"g": 5}
        self.offset_metadata = "m"
        self.topic_id = SOURCE_TOPIC_ID
        self.offsets_leader = 1
        self.listed_as = {}
        self.is_listed = True
        self.list_error = self.group_error = self.stability_error = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def metadata(self, topics, node_id=None):
        partitions = [Fields(partition_index=0, leader_id=self.offsets_leader)]
        return Fields(
            topics=[Fields(name=n, error_code=0, topic_id=self.topic_id, partitions=partitions) for n in topics]
        )

    async def request(self, node_id, message, max_version=None):
        await self.gate.wait()
        if node_id not in (None, 1):
            raise BrokerConnectionError("timed out")
        if message.API_KEY == ApiKey.LIST_GROUPS:
            groups = [ListedGroup(group_id=each, **self.listed_as) for each in self.offsets if self.is_listed]
            return Fields(error_code=self.list_error, groups=groups)
        if message.API_KEY == ApiKey.FIND_COORDINATOR:
            return Fields(coordinators=[Fields(key=key, node_id=1, error_code=0) for key in message.coordinator_keys])
        code = self.stability_error if message.require_stable else 0
        return Fields(groups=[self._fetch(group.group_id, code) for group in message.groups])

    def _fetch(self, group_id, code):
        offset = -1 if code or self.group_error else self.offsets.get(group_id, -1)
        partitions = [
            Fields(partition_index=0, committed_offset=offset, metadata=self.offset_metadata, error_code=code)
        ]
        topics = [Fields(name=name, partitions=partitions) for name in ("t", "u")]
        return Fields(group_id=group_id, error_code=self.group_error, topics=topics)


class Mirror:
    """Mirrors topic t into a real group coordinator. It also stands in for the controller and the logs."""

    def __init__(self):
        self.rig, self.source = GroupRig(is_started=False), FakeSource()
        self.flushable = ALL_SHARDS
        self.set_state(MirrorState.MIRRORING)

    def set_state(self, state, **fields):
        topic = MirrorTopic("t", "m", state, self.rig.topics["t"].topic_id, SOURCE_TOPIC_ID, (0, 0, 0), **fields)
        self.rig.configs[MIRROR_TOPIC_RESOURCE, "t"] = topic.encode()
        self.rig.configs[TOPIC_RESOURCE, "t"] = {} if state is MirrorState.STOPPED else {"mirror.name": "m"}

    @property
    def image(self):
        return self.rig.image()

    @property
    def synchronizer(self):
        return GroupSynchronizer(self.rig.coordinator, self, self, Fields(get=lambda topic, index: index))

    async def flush(self, partitions):
        return {index: 0 for index in partitions if index in self.flushable}

    async def sync(self):
        return await self.synchronizer.sync(self.source, CONFIG, {TP: 100})

    async def offset(self, group_id="g"):
        return (await self.rig.committed(group_id)).get(TP)

    async def expire_after(self, days):
        self.rig.time.clock.wall_offset_ms += days * DAY_MS
        await self.rig.coordinator.expire_offsets()


@pytest.fixture
async def mirror():
    """A mirror that has copied offset 5 of group g."""
    mirror = Mirror()
    assert (await mirror.sync()).group_shards == ALL_SHARDS
    return mirror


async def test_only_changes_of_included_groups_and_mirrored_partitions_are_written(mirror):
    mirror.source.offsets["excluded"] = 1
    assert not (await mirror.sync()).changed_groups
    assert len(mirror.rig.log.records()) == 1
    copy = mirror.rig.coordinator.committed_offsets("g")["t"][0]
    assert (copy.offset, copy.leader_epoch, copy.metadata) == (5, -1, "m")


@pytest.mark.parametrize("is_listed", [True, False])
@pytest.mark.parametrize(("offsets", "expected"), [({"g": 9}, 9), ({"g": 2}, 2), ({"g": 500}, 100), ({}, None)])
async def test_copies_follow_the_source_after_a_restart(mirror, is_listed, offsets, expected):
    mirror.rig = mirror.rig.restarted()
    mirror.source.offsets, mirror.source.is_listed = offsets, is_listed
    response = await mirror.sync()
    assert (response.changed_groups, response.group_shards, await mirror.offset()) == (["g"], ALL_SHARDS, expected)


async def join(mirror):
    protocols = [JoinGroupRequestProtocol(name="p", metadata=b"")]
    request = JoinGroupRequest(
        group_id="g", session_timeout_ms=10_000, rebalance_timeout_ms=10_000, protocol_type="other", protocols=protocols
    )
    joining = mirror.rig.start(request, 3)
    await mirror.rig.time.advance(1)
    assert not joining.result().error_code


async def commit(mirror):
    await mirror.rig.commit("g", 5)


async def commit_in_transaction(mirror):
    request = mirror.rig.commit_request("g", 6)
    await resolve(
        mirror.rig.coordinator.commit_transactional_offsets(
            request, TransactionalProducer("x", 1, 0, TransactionSupportedOperation.ADD_PARTITION)
        )
    )


async def promote(mirror):
    mirror.set_state(MirrorState.STOPPED)


@pytest.mark.parametrize("offsets", [{"g": 9}, {}])
@pytest.mark.parametrize("action", [join, commit, commit_in_transaction, promote])
async def test_local_activity_during_a_synchronisation_wins(mirror, action, offsets):
    mirror.source.offsets = offsets
    mirror.source.gate.clear()
    step = asyncio.create_task(mirror.sync())
    await settle(20)
    await action(mirror)
    mirror.source.gate.set()
    response = await step
    assert not response.changed_groups
    assert action is promote or (response.notes and response.group_shards == ALL_SHARDS)
    await mirror.synchronizer.seal({TP: 1})
    assert await mirror.offset() == 5


async def test_a_local_commit_is_recognised_after_a_restart(mirror):
    await mirror.rig.commit("g", 1)
    mirror.rig = mirror.rig.restarted()
    assert (await mirror.sync()).notes
    assert await mirror.offset() == 1


@pytest.mark.parametrize(
    "fault",
    [
        {"broker_ids": [1, 2]},
        {"offsets_leader": -1},
        {"list_error": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS},
        {"group_error": ErrorCode.NOT_COORDINATOR},
        {"stability_error": ErrorCode.UNSTABLE_OFFSET_COMMIT},
        {"offset_metadata": "x" * 5000},
        {"topic_id": b"r" * 16, "offsets": {}},
        {"topic_id": b"r" * 16, "offsets": {"g": 1}},
    ],
    ids=lambda fault: next(iter(fault)),
)
async def test_a_fault_at_the_source_keeps_the_copy_and_delays_promotion(mirror, fault):
    mirror.set_state(MirrorState.DRAINING)
    vars(mirror.source).update(fault)
    response = await mirror.sync()
    assert response.errors
    assert mirror.rig.coordinator.partition_for("g") not in response.group_shards
    assert await mirror.offset() == 5


async def test_a_standby_follows_a_group_that_always_has_an_open_transaction(mirror):
    mirror.source.offsets, mirror.source.stability_error = {"g": 9}, ErrorCode.UNSTABLE_OFFSET_COMMIT
    response = await mirror.sync()
    assert (response.errors, len(response.group_shards), await mirror.offset()) == ([], 4, 9)


async def test_loading_shards_are_incomplete_and_share_one_error(mirror, monkeypatch):
    async def execute(*args, **kwargs):
        raise CoordinatorLoadInProgress

    monkeypatch.setattr(type(mirror.rig.coordinator), "execute", execute)
    response = await mirror.sync()
    assert (len(response.errors), response.group_shards) == (1, [])


async def test_a_failed_write_makes_its_shard_incomplete(mirror):
    mirror.source.offsets, mirror.rig.log.failure = {"g": 9}, StorageDown()
    response = await mirror.sync()
    assert (len(response.errors), len(response.group_shards)) == (1, 3)


@pytest.mark.parametrize(("listed_as", "expected"), [({"group_type": "share"}, None), ({"group_state": "Stable"}, 7)])
async def test_notes_are_bounded(mirror, listed_as, expected):
    mirror.source.offsets, mirror.source.listed_as = {f"g{number}": 7 for number in range(250)}, listed_as
    assert len((await mirror.sync()).notes) == MAX_REPORTED
    assert {await mirror.offset(group_id) for group_id in mirror.source.offsets} == {expected}


async def test_sealing_caps_the_copies_and_reports_the_flushed_shards(mirror):
    mirror.set_state(MirrorState.STOPPING)
    mirror.flushable = [1, 2]
    response = await mirror.synchronizer.seal({TP: 3})
    assert (response.changed_groups, response.group_shards, await mirror.offset()) == (["g"], [1, 2], 3)


async def test_the_retention_of_a_copy_starts_at_promotion(mirror):
    await join(mirror)
    await mirror.rig.time.advance(60_000)  # the group becomes empty, which normally starts the retention
    await mirror.rig.commit("local", 1)
    await mirror.expire_after(days=30)
    assert await mirror.offset("local") is None
    assert not (await mirror.synchronizer.seal({TP: 100})).changed_groups
    await promote(mirror)
    await mirror.expire_after(days=6)
    assert await mirror.offset() == 5
    await mirror.expire_after(days=2)
    assert await mirror.offset() is None


async def test_delayed_steps_with_old_end_offsets_do_not_rewind_a_planned_promotion(mirror):
    mirror.set_state(MirrorState.DRAINING)
    await mirror.synchronizer.sync(mirror.source, CONFIG, {TP: 4})
    mirror.set_state(MirrorState.STOPPING, final_lags=(0, 0, 0))
    await mirror.synchronizer.seal({TP: 3})
    assert await mirror.offset() == 5


async def test_a_source_without_batched_requests_is_asked_for_several_groups_at_a_time():
    group_ids, asked, gate = [f"g{index}" for index in range(50)], [], asyncio.Event()

    async def request(node_id, message, max_version):
        if not message.groups:
            asked.append(message.group_id)
            if len(asked) == 8:
                gate.set()
            await asyncio.wait_for(gate.wait(), 30)
        return Fields(groups=[], topics=[], error_code=0)

    results = await fetch_offsets(Fields(request=request), 1, group_ids, {TP}, require_stable=True)
    assert list(results) == asked == group_ids
