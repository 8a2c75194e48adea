"""Topics, partitions and configs count towards the state budget."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

import pytest

from odradek.broker.metadata.controller import base, usage
from odradek.broker.metadata.controller.base import MAX_INLINE_OPERATION_SIZE, Controller
from odradek.broker.metadata.controller.configs import ConfigChange, ResourceChange
from odradek.broker.metadata.controller.partitions import NewPartitions
from odradek.broker.metadata.controller.topics import NewTopic, TopicToDelete
from odradek.broker.metadata.controller.usage import measure_configs
from odradek.broker.metadata.errors import ControllerUnavailable, MetadataError
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    CLIENT_METRICS_RESOURCE,
    GROUP_RESOURCE,
    TOPIC_RESOURCE,
    ConfigResource,
    MetadataImage,
    PartitionImage,
    TopicImage,
    full_delta,
)
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.broker.runtime import state_budget
from odradek.broker.runtime.state_budget import IdleId, StateBudget, StateKind, StateSource
from odradek.protocol.errors import ErrorCode
from tests.support.harnesses.budget_checks import run_budget
from tests.unit.broker.conftest import Node

ALICE, BOB = "User:alice", "User:bob"
MAXIMUM = 1_000_000
FITTING_PARTITIONS = 166
T, GROUP = (TOPIC_RESOURCE, "t"), (GROUP_RESOURCE, "g")
SHORT, LONG = {"retention.ms": "1"}, {"retention.ms": "1000000"}
RESET = {"share.auto.offset.reset": "earliest"}


def measure_topic(partition_count: int) -> int:
    return usage.TOPIC_BYTES + partition_count * (usage.PARTITION_METADATA_BYTES + usage.PARTITION_LEADER_BYTES)


@pytest.fixture
async def controller(node: Node) -> AsyncIterator[Controller]:
    controller = await node.start()
    async with run_budget(node.limits.state, MAXIMUM):
        yield controller
    await controller.close()


async def configure(
    controller: Controller,
    resource: ConfigResource,
    values: dict[str, str],
    principal: str,
    *,
    validate_only: bool = False,
) -> MetadataError | None:
    change = ResourceChange(resource, tuple(ConfigChange(*entry) for entry in values.items()), replaces_all=True)
    return (await controller.alter_configs([change], principal=principal, validate_only=validate_only))[0].error


@pytest.mark.parametrize("validate_only", [False, True])
async def test_growth_beyond_the_budget_is_rejected_and_changes_nothing(
    node: Node, controller: Controller, validate_only: bool
) -> None:
    await controller.create_topics([NewTopic("t", FITTING_PARTITIONS)], principal=ALICE)
    image, limit = controller.image, node.limits.state_memory
    replicas = {"leader.replication.throttled.replicas": ",".join(f"{index}:1" for index in range(100))}
    long_configs = {
        T: replicas,
        (GROUP_RESOURCE, "g" * 500): RESET,
        (CLIENT_METRICS_RESOURCE, "m"): {"metrics": "m" * 500},
    }
    results = [
        *await controller.create_topics([NewTopic("u", 1)], principal=ALICE, validate_only=validate_only),
        *await controller.create_partitions(
            [NewPartitions("t", FITTING_PARTITIONS + 1)], principal=ALICE, validate_only=validate_only
        ),
        *await controller.auto_create_topics(["u"], principal=ALICE),
    ]
    errors = [result.error for result in results]
    for resource, values in long_configs.items():
        errors.append(await configure(controller, resource, values, ALICE, validate_only=validate_only))
    assert [error and (error.error_code, limit.name in str(error)) for error in errors] == 6 * [
        (ErrorCode.POLICY_VIOLATION, True)
    ]
    assert controller.image is image
    assert (limit.hit_count, limit.used) == (1 if validate_only else 6, measure_topic(FITTING_PARTITIONS))
    assert (await controller.create_topics([NewTopic("u", 3)], principal=BOB))[0].error is None


@pytest.mark.parametrize("batch_size", [1, 4, 40])
async def test_concurrent_and_batched_changes_do_not_exceed_the_budget(controller: Controller, batch_size: int) -> None:
    topics = [NewTopic(f"t{index}", 10) for index in range(40)]
    await asyncio.gather(
        *(
            controller.create_topics(topics[start : start + batch_size], principal=ALICE, charge_quota=lambda _: True)
            for start in range(0, len(topics), batch_size)
        )
    )
    assert len(controller.image.topics_by_name) == MAXIMUM // measure_topic(10)


async def test_a_full_limit_allows_shrinking_and_what_the_broker_needs(node: Node, controller: Controller) -> None:
    await controller.create_topics([NewTopic("t", 1, configs=tuple(LONG.items()))], principal=ALICE)
    await configure(controller, GROUP, RESET, ALICE)
    node.limits.state_memory.resize(0)
    changes = [
        (T, SHORT),
        (T, {"retention.ms": "2"}),
        (GROUP, {}),
        ((BROKER_RESOURCE, ""), {"odradek.state.memory.bytes": "100000000"}),
    ]
    assert [await configure(controller, *change, ALICE) for change in changes] == [None] * 4
    await controller.auto_create_topics([CONSUMER_OFFSETS], principal=ALICE)
    await controller.create_topics([NewTopic("initial")])
    await controller.delete_topics([TopicToDelete("t")], principal=ALICE)
    assert list(controller.image.topics_by_name) == [CONSUMER_OFFSETS, "initial"]


async def test_a_deletion_frees_the_budget_for_the_next_request(controller: Controller) -> None:
    first, second = NewTopic("t", FITTING_PARTITIONS), NewTopic("u", FITTING_PARTITIONS)
    await controller.create_topics([first], principal=ALICE)
    assert (await controller.create_topics([second], principal=ALICE))[0].error is not None
    await controller.delete_topics([TopicToDelete("t")], principal=ALICE)
    assert (await controller.create_topics([second], principal=ALICE))[0].error is None


async def test_a_change_waits_for_early_expiry(node: Node, controller: Controller) -> None:
    ids = {1: MAXIMUM // 2}

    async def expire(idle_ids: Sequence[IdleId], used_before_ms: int) -> int:
        ids.clear()
        return 1

    source = StateSource(StateKind.PRODUCER_IDS, ids.items, lambda _: [IdleId(key, 0, ids[key]) for key in ids], expire)
    node.limits.state.sources.append(source)
    await node.limits.state.check(0)
    assert ids
    assert (await controller.create_topics([NewTopic("t", 100)], principal=ALICE))[0].error is None
    assert not ids


async def test_the_wait_for_a_check_has_a_deadline(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_budget, "MAX_BUSY_WAIT_S", 0.01)
    node.limits.state_memory.resize(MAXIMUM)
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 100)], principal=ALICE)
    with pytest.raises(ControllerUnavailable):
        await controller.create_topics([NewTopic("u", 100)], principal=ALICE)
    await controller.close()


async def test_a_measurement_includes_changes_that_are_being_written(node: Node, controller: Controller) -> None:
    async def check_first(call: Callable[[], object]) -> object:
        await node.limits.state.check(0)
        return call()

    node.flush = check_first
    await controller.create_topics([NewTopic("t", 10)], principal=ALICE)
    assert +node.limits.state.usage[StateKind.TOPICS].created_bytes == {ALICE: measure_topic(10)}


async def test_one_principal_cannot_fill_a_large_budget_with_partitions(
    controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(usage, "PRINCIPAL_BYTES", measure_topic(10))
    for name, principal in (("a", ALICE), ("b", ALICE), ("c", BOB)):
        await controller.create_topics([NewTopic(name, 10)], principal=principal)
    assert list(controller.image.topics_by_name) == ["a", "c"]


@pytest.mark.parametrize(("leaders", "hosted_count"), [((1, 2, 3, 1, 2, 3), 2), ((2, 2, 2, 2, 2, 1), 5)])
async def test_a_cluster_counts_the_logs_of_its_busiest_broker(leaders: tuple[int, ...], hosted_count: int) -> None:
    partitions = tuple(PartitionImage(leader, 0, 0, (leader,), (leader,), ()) for leader in leaders)
    topic, budget = TopicImage("t", bytes(16), partitions), StateBudget()
    image = MetadataImage("c", {"t": topic}, {topic.topic_id: topic})
    expected = measure_topic(hosted_count) + (len(leaders) - hosted_count) * usage.PARTITION_METADATA_BYTES
    usage.MetadataUsage(budget).on_metadata_update(full_delta(image), image)
    assert budget.limit.used == expected
    await budget.check(0)
    assert budget.limit.used == expected


async def test_startup_loads_and_counts_more_than_the_budget(node: Node) -> None:
    controller = await node.start()
    await controller.create_topics([NewTopic("t", 3, configs=tuple(LONG.items()))], principal=ALICE)
    await controller.close()
    node.limits.state = StateBudget(1)
    await (await node.start()).close()
    assert node.limits.state.limit.used == measure_topic(3) + measure_configs(T, LONG)


async def test_small_changes_of_a_large_image_run_one_at_a_time(
    node: Node, controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each pending change holds a copy of the image's mappings, and copying them would block the event loop."""
    monkeypatch.setattr(base, "COPIED_RESOURCES_PER_ENTRY", 1)
    groups = [(GROUP_RESOURCE, f"g{index}") for index in range(MAX_INLINE_OPERATION_SIZE + 10)]
    changes = tuple(ConfigChange(*entry) for entry in RESET.items())
    await controller.alter_configs([ResourceChange(group, changes) for group in groups], principal=ALICE)
    group_counts = set()

    async def record_group_count(call: Callable[[], object]) -> object:
        group_counts.add(sum(group in controller.image.configs for group in groups[:5]))
        return call()

    node.flush = record_group_count
    assert not any(await asyncio.gather(*(configure(controller, group, {}, ALICE) for group in groups[:5])))
    assert group_counts == {1, 2, 3, 4, 5}  # each change was flushed separately
