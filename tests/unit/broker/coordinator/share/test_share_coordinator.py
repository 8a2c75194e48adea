"""The share coordinator and the persister, on an in-memory log with simulated time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable
from types import SimpleNamespace
from typing import Any

import pytest

from odradek.broker.api.groups.share_state import ShareStateApi
from odradek.broker.client.peers import PeerUnavailable
from odradek.broker.cluster.peers.share_state import ShareStateRouter
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator
from odradek.broker.coordinator.share import coordinator as coordinator_module
from odradek.broker.coordinator.share.coordinator import ShareCoordinator
from odradek.broker.coordinator.share.default_persister import DefaultStatePersister
from odradek.broker.coordinator.share.persister import ShareStateError
from odradek.broker.coordinator.share.shard import MAX_STATE_BATCHES
from odradek.broker.coordinator.share.state import (
    ACKNOWLEDGED,
    AVAILABLE,
    MAX_WRITE_BATCHES,
    SharePartitionKey,
    ShareState,
    StateBatch,
    combine_batches,
)
from odradek.broker.metadata.image import MetadataDelta, MetadataImage, TopicImage
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.state_budget import StateKind
from odradek.broker.runtime.tasks import TaskOwner, start_inline
from odradek.config.views import ShareCoordinatorConfig
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import write_share_group_state
from tests.support.runner.waiting import settle
from tests.support.sim.groups import LISTENER, NODE_ID, MemoryLog, SimTime, StorageDown, topic_image

TOPIC = topic_image("t", b"\x01" * 16, 2)
KEY, OTHER_KEY = (SharePartitionKey("g:1", TOPIC.topic_id, partition) for partition in range(2))
CONFIG = ShareCoordinatorConfig(updates_per_snapshot=5, cold_snapshot_interval_ms=1000, prune_interval_ms=1500)


class Rig:
    """A coordinator with one shard. Its topic is created on first use unless a log is given.

    `epoch_starts` has the start offset of each leader epoch in the logs of TOPIC. Without it, they cannot lose records.
    """

    def __init__(
        self,
        log: MemoryLog | None = None,
        image: MetadataImage | None = None,
        epoch_starts: list[int] | None = None,
        *,
        is_clustered: bool = False,
    ) -> None:
        self.log, self.time, self.tasks = log or MemoryLog(), SimTime(), TaskOwner("test")
        self.image = image or MetadataImage("c", topics_by_id={TOPIC.topic_id: TOPIC})
        self.limits = ResourceLimits()
        starts = epoch_starts or []
        data_log = SimpleNamespace(
            tp="t", latest_epoch=len(starts) - 1, end_offset_for_epoch=lambda e: (e, starts[e + 1])
        )
        hosted: Any = SimpleNamespace(is_leader=True, log=data_log)
        self.coordinator = ShareCoordinator(
            node_id=NODE_ID,
            log=self.log,
            tasks=self.tasks,
            time_source=self.time,
            config=CONFIG,
            internal_topics=InternalTopicCreator(lambda _: bool(self.coordinator.shards()), self._create_topic),
            now_ms=self.time.wall_ms,
            image=lambda: self.image,
            limits=self.limits,
            find_partition=lambda _: hosted if starts else None,
            shards_move=is_clustered,
        )
        self.persister = DefaultStatePersister(
            coordinator=self.coordinator, execute=self.coordinator.execute, tasks=self.tasks, retry_timeout_s=0
        )
        if log is not None:
            self.coordinator.update_leadership(1, [0])

    async def _create_topic(self, name: str) -> None:
        self.coordinator.update_leadership(1, [0])

    async def accept(self, offset: int, *, start_offset: int = 0) -> None:
        await self.persister.write(
            KEY, ShareState(2, 0, start_offset, 1, [StateBatch(offset, offset, ACKNOWLEDGED, 1)])
        )

    async def reload(self, key: SharePartitionKey = KEY) -> ShareState:
        """Return the state that another coordinator would load."""
        persister = Rig(self.log, self.image).persister
        return await persister.read(key, leader_epoch=(await persister.read_summary([key]))[key].leader_epoch)


@pytest.fixture
async def rig() -> Rig:
    rig = Rig()
    assert await rig.persister.initialize({KEY: 0, OTHER_KEY: -1}, state_epoch=2) == {}
    return rig


async def error_of(call: Awaitable[Any]) -> ErrorCode:
    with pytest.raises(ShareStateError) as raised:
        await call
    return raised.value.error_code


def test_combined_batches_match_a_model_of_single_offsets() -> None:
    rng = random.Random(1)
    for _ in range(300):
        batches: list[StateBatch] = []
        model: dict[int, tuple[int, int]] = {}
        for start_offset in sorted(rng.choices(range(10), k=5)):
            updates = [
                StateBatch(first, first + rng.randint(-1, 8), rng.choice((0, 2, 4)), rng.randint(1, 2))
                for first in rng.choices(range(30), k=rng.choice((1, 3, 12)))
            ]
            for first, last, state, count in updates:
                for offset in range(first, last + 1):
                    model[offset] = max(model.get(offset, (0, 0)), (count, state))
            expected: list[StateBatch] = []
            for offset, (count, state) in sorted(item for item in model.items() if item[0] >= start_offset):
                is_adjacent = expected and expected[-1][1:] == (offset - 1, state, count)
                expected.append(StateBatch(expected.pop()[0] if is_adjacent else offset, offset, state, count))
            batches = combine_batches(batches, updates, start_offset)
            assert batches == expected


def test_coordinator_keys() -> None:
    assert KEY.group_id + KEY.suffix == "g:1:AQEBAQEBAQEBAQEBAQEBAQ:0"
    assert SharePartitionKey.parse(KEY.group_id + KEY.suffix) == KEY
    for invalid in ("g", "g:x:0", " :AQEBAQEBAQEBAQEBAQEBAQ:0", "g:AQEBAQEBAQEBAQEBAQEBAQ:2147483648"):
        with pytest.raises(ValueError):
            SharePartitionKey.parse(invalid)


async def test_state_survives_a_reload(rig: Rig) -> None:
    for offset in (1, 2, 3, 5, 6, 8, 9):  # includes a snapshot
        await rig.accept(offset, start_offset=2)
    batches = [StateBatch(first, first + 1, ACKNOWLEDGED, 1) for first in (2, 5, 8)]
    assert await rig.reload() == ShareState(2, 0, 2, 1, batches)
    unknown = KEY._replace(group_id="other")
    assert await rig.persister.read_summary([KEY, OTHER_KEY, unknown]) == {
        KEY: ShareState(2, 0, 2, 1),
        OTHER_KEY: ShareState(2),
        unknown: ShareState(),
    }


async def test_an_idle_shard_writes_without_suspending(rig: Rig) -> None:
    assert start_inline(rig.accept(1)) == (True, None)


async def test_earlier_epochs_are_fenced_even_after_a_reload(rig: Rig) -> None:
    await rig.persister.read(KEY, leader_epoch=4)
    for persister in (rig.persister, Rig(rig.log).persister):
        assert await error_of(persister.read(KEY, leader_epoch=3)) is ErrorCode.FENCED_LEADER_EPOCH
        assert await error_of(persister.write(KEY, ShareState(2, 3))) is ErrorCode.FENCED_LEADER_EPOCH
        assert await error_of(persister.write(KEY, ShareState(1, 4))) is ErrorCode.FENCED_STATE_EPOCH
        assert (await persister.initialize({KEY: 0}, state_epoch=1))[KEY].error_code is ErrorCode.FENCED_STATE_EPOCH


async def test_concurrent_writes_share_a_batch_and_never_lower_the_start_offset(rig: Rig) -> None:
    batch_count, rig.log.stall = rig.log.batch_count(), asyncio.Event()
    writes = asyncio.gather(rig.accept(1), rig.accept(9, start_offset=8), rig.accept(3, start_offset=2))
    await settle()
    rig.log.stall.set()
    await writes
    assert rig.log.batch_count() == batch_count + 2
    assert await rig.reload() == ShareState(2, 0, 8, 1, [StateBatch(9, 9, ACKNOWLEDGED, 1)])


async def test_initialization_can_lower_the_start_offset(rig: Rig) -> None:
    await rig.accept(9, start_offset=8)
    await rig.persister.initialize({KEY: 1}, state_epoch=3)
    await rig.persister.write(KEY, ShareState(3, 0, 2, 0))
    assert await rig.reload() == ShareState(3, 0, 2, 0, [])


@pytest.mark.parametrize("epoch", [0, 1])
@pytest.mark.parametrize("is_reset", [False, True])
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_lost_records_are_noticed_after_any_number_of_lost_repairs(
    epoch: int, is_reset: bool, has_snapshot: bool
) -> None:
    starts = [0, 1][: epoch + 1]
    rig = Rig(MemoryLog(), epoch_starts=starts)
    await rig.persister.initialize({KEY: 6 if is_reset else 0}, state_epoch=2)
    if not is_reset:
        await rig.persister.write(KEY, ShareState(2, epoch, 6, 0))
    if has_snapshot:
        await rig.time.advance(1500)
    rig.log.failure = StorageDown()
    for start_offset in (2, 8, 9):  # offsets 2 to 5 were lost, and used again
        starts = [*starts, start_offset]
        rig = Rig(rig.log, epoch_starts=starts)
        await settle()
    rig.log.failure = None
    assert (await rig.persister.read(KEY, leader_epoch=len(starts) - 1)).start_offset == 2
    assert (await rig.reload()).start_offset == 2


async def test_state_that_kafka_has_reset_is_not_attributed_to_epoch_zero(rig: Rig) -> None:
    await rig.persister.initialize({KEY: 6}, state_epoch=2)  # without a log, this stores 0 like Kafka
    await rig.accept(7, start_offset=7)
    for starts in ([0, 2, 8], [0, 2, 8, 9]):
        rig = Rig(rig.log, epoch_starts=starts)
        await settle()
        await rig.time.advance(1500)
    assert (await rig.reload()).start_offset == 7


async def test_the_first_start_offset_is_flushed(rig: Rig) -> None:
    for start_offset in (5, 6):
        await rig.persister.write(OTHER_KEY, ShareState(2, 0, start_offset, 0))
    assert rig.log.flushed_batch_counts == {0: rig.log.batch_count() - 1}


@pytest.mark.parametrize("row_count", [1, 20])
async def test_a_large_write_request_is_applied_in_steps(
    rig: Rig, row_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    messages, total = write_share_group_state, 6 * MAX_WRITE_BATCHES
    batches = [messages.StateBatch(2 * index, 2 * index, ACKNOWLEDGED, 1) for index in range(total)]
    size = total // row_count
    rows = [messages.PartitionData(state_epoch=2, state_batches=batches[i : i + size]) for i in range(0, total, size)]
    request = messages.WriteShareGroupStateRequest(KEY.group_id, [messages.TopicData(KEY.topic_id, rows)])
    write = asyncio.ensure_future(
        ShareStateApi(rig.coordinator).handle_share_state(request, RequestContext(1, LISTENER, ""))
    )
    [shard], count = rig.coordinator.shards(), 0
    while not write.done():
        await asyncio.sleep(0)
        previous, count = count, len(shard.read(KEY, ShareState()).response.batches)
        assert count - previous <= 2 * MAX_WRITE_BATCHES
    assert count == total


async def test_a_failed_write_changes_nothing(rig: Rig) -> None:
    rig.log.failure = StorageDown()
    assert await error_of(rig.accept(1)) is ErrorCode.NOT_COORDINATOR
    assert await rig.persister.read(KEY, leader_epoch=0) == ShareState(2, 0, 0, 0)


async def test_the_persister_retries_until_the_shard_has_loaded(rig: Rig) -> None:
    persister = DefaultStatePersister(coordinator=rig.coordinator, execute=rig.coordinator.execute, tasks=rig.tasks)
    rig.log.lease.clear()
    is_done, read = start_inline(persister.read(KEY, leader_epoch=0))
    assert not is_done
    rig.log.lease.set()
    assert (await read).state_epoch == 2


async def test_cold_snapshots_allow_pruning_and_then_stop(rig: Rig) -> None:
    await rig.accept(1)
    expected = await rig.reload()
    await rig.time.advance(1500)
    assert len(rig.log.records()) == 2
    assert await rig.reload() == expected
    records = rig.log.records()
    await rig.time.advance(10_000)
    assert rig.log.records() == records


async def test_a_busy_shard_is_pruned_early(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator_module, "MAX_UNPRUNED_RECORDS", 10)
    for offset in range(100):
        await rig.accept(offset)
        await settle()
    assert len(rig.log.records()) < 30
    assert (await rig.reload()).batches == [StateBatch(0, 99, ACKNOWLEDGED, 1)]
    assert await rig.reload(OTHER_KEY) == ShareState(2, batches=[])


async def test_deleted_state_is_pruned(rig: Rig) -> None:
    await rig.accept(1)
    assert await rig.persister.delete([KEY, OTHER_KEY, KEY._replace(partition=5)]) == {}
    assert await error_of(rig.reload()) is ErrorCode.INVALID_REQUEST
    await rig.time.advance(1500)
    assert rig.log.records() == []


@pytest.mark.parametrize("is_running", [True, False])
async def test_deleting_a_topic_deletes_its_state(rig: Rig, is_running: bool) -> None:
    rig.image = MetadataImage("c")
    if is_running:
        rig.coordinator.on_metadata_update(MetadataDelta(deleted_topics=(TOPIC,)), rig.image)
    else:
        Rig(rig.log, rig.image, is_clustered=True)
    await settle()
    assert [record.value for record in rig.log.records()[2:]] == [None, None]


async def test_deleting_the_state_of_a_deleted_topic_is_retried(rig: Rig) -> None:
    rig.image, rig.log.failure = MetadataImage("c"), StorageDown()
    rig.coordinator.on_metadata_update(MetadataDelta(deleted_topics=(TOPIC,)), rig.image)
    await settle()
    rig.log.failure = None
    await rig.time.advance(600)
    assert [record.value for record in rig.log.records()[2:]] == [None, None]


async def test_a_single_node_keeps_the_state_of_a_topic_that_its_metadata_lacks(rig: Rig) -> None:
    records = rig.log.records()
    restarted = Rig(rig.log, MetadataImage("c"))
    await settle()
    other = TopicImage("other", bytes(range(16)), ())
    restarted.coordinator.on_metadata_update(MetadataDelta(deleted_topics=(other,)), restarted.image)
    await settle()
    assert rig.log.records() == records


@pytest.mark.slow
async def test_state_is_bounded(rig: Rig) -> None:
    batches = [StateBatch(2 * index, 2 * index, AVAILABLE, 1) for index in range(MAX_STATE_BATCHES + 1)]
    assert await error_of(rig.persister.write(KEY, ShareState(2, batches=batches))) is ErrorCode.INVALID_REQUEST
    await rig.persister.write(KEY, ShareState(2, batches=batches[:1] * 2000))
    rig.limits.state.limit.resize(1)
    new_key = KEY._replace(group_id="new")
    failures = await rig.persister.initialize({KEY: 0, new_key: 0}, state_epoch=2)
    assert {key: error.error_code for key, error in failures.items()} == {new_key: ErrorCode.POLICY_VIOLATION}
    write = rig.coordinator.execute(ApiKey.WRITE_SHARE_GROUP_STATE, KEY, ShareState(2, batches=batches[:2000]))
    assert await error_of(write) is ErrorCode.COORDINATOR_NOT_AVAILABLE
    await rig.accept(1)


async def test_state_and_its_batches_count_towards_the_principal_that_initialized_it(rig: Rig) -> None:
    budget, key = rig.limits.state, KEY._replace(group_id="new")
    budget.sources += rig.coordinator.list_state_sources()
    await rig.persister.initialize({key: 0}, state_epoch=2, principal="User:a")
    batches = [StateBatch(2 * index, 2 * index, AVAILABLE, 1) for index in range(100)]
    await rig.persister.write(key, ShareState(2, batches=batches))
    await budget.check(0)
    assert budget.usage[StateKind.OFFSETS].created_bytes["User:a"] > 1000
    assert list(budget.usage[StateKind.MEMBERS].created_bytes) == ["User:a"]


async def test_a_range_over_many_stored_batches_is_merged_in_steps(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("odradek.broker.runtime.slicing.SLICE_NS", 0)
    total = 6 * MAX_WRITE_BATCHES
    stored = [StateBatch(2 * index, 2 * index, AVAILABLE, 1) for index in range(total)]
    await rig.persister.write(KEY, ShareState(2, batches=stored))
    updates = [StateBatch(5, 2 * total, ACKNOWLEDGED, 1), StateBatch(1, 9, ACKNOWLEDGED, 1)]
    write = asyncio.ensure_future(rig.persister.write(KEY, ShareState(2, batches=updates)))
    [shard] = rig.coordinator.shards()
    previous = total
    while not write.done():
        await asyncio.sleep(0)
        count = len(shard.read(KEY, ShareState()).response.batches)
        assert previous - count <= 2 * MAX_WRITE_BATCHES
        previous = count
    await write
    assert (await rig.reload()).batches == [stored[0], StateBatch(1, 2 * total, ACKNOWLEDGED, 1)]


class LoopbackPeers:
    """Passes encoded requests to the handler of another coordinator."""

    def __init__(self, coordinator: ShareCoordinator) -> None:
        self.api = ShareStateApi(coordinator)
        self.request_count = 0
        self.failure_count = 1

    async def request(self, node_id: int, message: Any, version: int) -> Any:
        self.request_count += 1
        if self.request_count <= self.failure_count:
            raise PeerUnavailable
        request = decode(type(message), version, encode_bytes(message, version))
        response = await self.api.handle_share_state(request, RequestContext(1, LISTENER, "127.0.0.1"))
        return decode(type(response), version, encode_bytes(response, version))


async def test_calls_to_another_broker_are_retried_and_batched(rig: Rig) -> None:
    peers: Any = LoopbackPeers(rig.coordinator)
    router = ShareStateRouter(node_id=0, coordinator=rig.coordinator, peers=peers, tasks=rig.tasks)
    rig.persister = DefaultStatePersister(coordinator=rig.coordinator, execute=router, tasks=rig.tasks)
    assert await rig.persister.initialize({KEY: 3, OTHER_KEY: 4}, state_epoch=2) == {}
    request_count = peers.request_count
    await asyncio.gather(*(rig.accept(offset, start_offset=3) for offset in range(4, 9)))
    assert peers.request_count == request_count + 1
    state = await rig.persister.read(KEY, leader_epoch=1)
    assert (state.state_epoch, state.start_offset, state.batches) == (2, 3, [StateBatch(4, 8, ACKNOWLEDGED, 1)])
    assert await error_of(rig.accept(9)) is ErrorCode.FENCED_LEADER_EPOCH
    assert await rig.persister.delete([OTHER_KEY]) == {}
    assert await rig.persister.read_summary([KEY, OTHER_KEY]) == {
        KEY: ShareState(2, 1, 3, 1, []),
        OTHER_KEY: ShareState(batches=[]),
    }
