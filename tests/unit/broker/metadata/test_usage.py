"""The limit on the memory of topics and configs, and its division among tenants."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from odradek.broker.metadata.controller import base
from odradek.broker.metadata.controller.base import MAX_INLINE_OPERATION_SIZE, Controller
from odradek.broker.metadata.controller.configs import ConfigChange, ResourceChange
from odradek.broker.metadata.controller.partitions import NewPartitions
from odradek.broker.metadata.controller.topics import NewTopic, TopicToDelete
from odradek.broker.metadata.errors import MetadataError
from odradek.broker.metadata.image import (
    BROKER_RESOURCE,
    CLIENT_METRICS_RESOURCE,
    GROUP_RESOURCE,
    TOPIC_RESOURCE,
    ConfigResource,
)
from odradek.broker.metadata.snapshot import SnapshotId, decode_snapshot, encode_snapshot, image_records
from odradek.broker.metadata.topic_names import CONSUMER_OFFSETS
from odradek.broker.metadata.usage import measure_configs, measure_topic
from odradek.protocol.errors import ErrorCode
from odradek.storage.limits import UNKNOWN_TENANT
from tests.unit.broker.conftest import Node

ALICE, BOB = "User:alice", "10.0.0.7"
MAXIMUM = 1_000_000
FITTING_PARTITIONS = 149
T, GROUP = (TOPIC_RESOURCE, "t"), (GROUP_RESOURCE, "g")
SHORT, LONG = {"retention.ms": "1"}, {"retention.ms": "1000000"}
RESET = {"share.auto.offset.reset": "earliest"}


@pytest.fixture
async def controller(node: Node) -> AsyncIterator[Controller]:
    node.limits.metadata.resize(MAXIMUM)
    controller = await node.start()
    yield controller
    await controller.close()


async def configure(
    controller: Controller,
    resource: ConfigResource,
    values: dict[str, str],
    tenant: str,
    *,
    validate_only: bool = False,
) -> MetadataError | None:
    change = ResourceChange(resource, tuple(ConfigChange(*entry) for entry in values.items()), replaces_all=True)
    return (await controller.alter_configs([change], tenant=tenant, validate_only=validate_only))[0].error


@pytest.mark.parametrize("validate_only", [False, True])
async def test_growth_beyond_the_share_is_rejected_and_changes_nothing(
    node: Node, controller: Controller, validate_only: bool
) -> None:
    await controller.create_topics([NewTopic("t", FITTING_PARTITIONS)], tenant=ALICE)
    image, limit = controller.image, node.limits.metadata
    replicas = {"leader.replication.throttled.replicas": ",".join(f"{index}:1" for index in range(100))}
    long_configs = {
        T: replicas,
        (GROUP_RESOURCE, "g" * 500): RESET,
        (CLIENT_METRICS_RESOURCE, "m"): {"metrics": "m" * 500},
    }
    results = [
        *await controller.create_topics([NewTopic("u", 1)], tenant=ALICE, validate_only=validate_only),
        *await controller.create_partitions([NewPartitions("t", 150)], tenant=ALICE, validate_only=validate_only),
        *await controller.auto_create_topics(["u"], tenant=ALICE),
    ]
    errors = [result.error for result in results]
    for resource, values in long_configs.items():
        errors.append(await configure(controller, resource, values, ALICE, validate_only=validate_only))
    assert [error and (error.error_code, str(error)) for error in errors] == 6 * [
        (ErrorCode.POLICY_VIOLATION, limit.describe_hit(ALICE))
    ]
    assert controller.image is image
    assert (limit.hit_count, limit.last_hit_tenant) == (6, ALICE)
    assert limit.used_by_tenant == {ALICE: measure_topic(FITTING_PARTITIONS)}
    assert (await controller.create_topics([NewTopic("u", 10)], tenant=BOB))[0].error is None


@pytest.mark.parametrize("batch_size", [1, 4, 40])
async def test_concurrent_and_batched_changes_do_not_exceed_the_share(controller: Controller, batch_size: int) -> None:
    topics = [NewTopic(f"t{index}", 10) for index in range(40)]
    await asyncio.gather(
        *(
            controller.create_topics(topics[start : start + batch_size], tenant=ALICE, charge_quota=lambda _: True)
            for start in range(0, len(topics), batch_size)
        )
    )
    assert len(controller.image.topics_by_name) == MAXIMUM * 9 // 10 // measure_topic(10)


async def test_a_full_limit_allows_shrinking_and_what_the_broker_needs(node: Node, controller: Controller) -> None:
    await controller.create_topics([NewTopic("t", 1, configs=tuple(LONG.items()))], tenant=ALICE)
    await configure(controller, GROUP, RESET, ALICE)
    node.limits.metadata.resize(0)
    changes = [
        (T, SHORT),
        (T, {"retention.ms": "2"}),
        (GROUP, {}),
        ((BROKER_RESOURCE, ""), {"odradek.metadata.max.bytes": "1"}),
    ]
    assert [await configure(controller, *change, ALICE) for change in changes] == [None] * 4
    await controller.auto_create_topics([CONSUMER_OFFSETS], tenant=ALICE)
    await controller.create_topics([NewTopic("initial")])
    await controller.delete_topics([TopicToDelete("t")], tenant=ALICE)
    assert list(controller.image.topics_by_name) == [CONSUMER_OFFSETS, "initial"]
    assert (list(node.limits.metadata.used_by_tenant), controller.image.config_tenants) == ([UNKNOWN_TENANT], {})


async def test_only_growth_within_the_share_changes_the_tenant(node: Node, controller: Controller) -> None:
    await controller.create_topics([NewTopic("t", 100, configs=tuple(LONG.items()))], tenant=ALICE)
    await configure(controller, T, SHORT, BOB)
    rejected = await controller.create_partitions([NewPartitions("t", 200)], tenant=BOB)
    assert rejected[0].error is not None
    assert node.limits.metadata.used_by_tenant == {ALICE: measure_topic(100) + measure_configs(T, SHORT)}
    await controller.create_partitions([NewPartitions("t", 102)], tenant=BOB)
    assert node.limits.metadata.used_by_tenant == {ALICE: measure_configs(T, SHORT), BOB: measure_topic(102)}
    await configure(controller, T, LONG, BOB)
    assert node.limits.metadata.used_by_tenant == {BOB: measure_topic(102) + measure_configs(T, LONG)}


async def test_tenants_survive_a_snapshot_and_a_restart_with_a_lower_limit(node: Node) -> None:
    controller = await node.start()
    for name in ("t", "grown", "recreated"):
        await controller.create_topics([NewTopic(name, 1, configs=tuple(LONG.items()))], tenant=ALICE)
    await controller.create_partitions([NewPartitions("grown", 3)], tenant=BOB)
    await controller.delete_topics([TopicToDelete("recreated")])
    await controller.create_topics([NewTopic("recreated", 1, configs=tuple(SHORT.items()))])
    await configure(controller, T, SHORT, BOB)
    await configure(controller, GROUP, RESET, BOB)
    await controller.close()
    expected = {
        ALICE: measure_topic(1) + measure_configs(T, SHORT) + measure_configs((TOPIC_RESOURCE, "grown"), LONG),
        BOB: measure_topic(3) + measure_configs(GROUP, RESET),
        UNKNOWN_TENANT: measure_topic(1) + measure_configs((TOPIC_RESOURCE, "recreated"), SHORT),
    }
    assert node.limits.metadata.used_by_tenant == expected

    data = encode_snapshot(image_records(controller.image), metadata_version=30, epoch=1, last_timestamp_ms=0, now_ms=0)
    assert decode_snapshot(data, SnapshotId(1, 1), "c")[0].bytes_by_tenant == expected

    node.limits.metadata.set_usage({})
    node.limits.metadata.resize(1)
    await (await node.start()).close()
    assert node.limits.metadata.used_by_tenant == expected


async def test_small_changes_of_a_large_image_run_one_at_a_time(
    node: Node, controller: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each pending change holds a copy of the image's mappings, and copying them would block the event loop."""
    monkeypatch.setattr(base, "COPIED_RESOURCES_PER_ENTRY", 1)
    groups = [(GROUP_RESOURCE, f"g{index}") for index in range(MAX_INLINE_OPERATION_SIZE + 10)]
    changes = tuple(ConfigChange(*entry) for entry in RESET.items())
    await controller.alter_configs([ResourceChange(group, changes) for group in groups], tenant=ALICE)
    used_slots = set()

    async def record_used_slots(call: Callable[[], object]) -> object:
        used_slots.add((node.limits.metadata_changes.used, node.limits.large_metadata_changes.used))
        return call()

    node.flush = record_used_slots
    assert not any(await asyncio.gather(*(configure(controller, group, {}, ALICE) for group in groups[:5])))
    assert used_slots == {(0, 1)}
