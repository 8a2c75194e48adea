"""Several controllers share one metadata log on a real PostgreSQL, through races, lost replies and outages."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import pytest

from odradek.broker.cluster import controller as controller_module
from odradek.broker.cluster.controller import SharedController
from odradek.broker.cluster.database import ClusterDatabase
from odradek.broker.cluster.errors import DatabaseUnavailable
from odradek.broker.cluster.schema import ensure_schema
from odradek.broker.cluster.writer import Writer
from odradek.broker.metadata.controller.brokers import BrokerRegistration
from odradek.broker.metadata.controller.partitions import NewPartitions
from odradek.broker.metadata.controller.result import ControllerResult
from odradek.broker.metadata.controller.topics import NewTopic, TopicControlContext, TopicToDelete
from odradek.broker.metadata.errors import (
    CommitTimeout,
    ControllerClosed,
    ControllerUnavailable,
    CorruptMetadata,
    TopicAlreadyExists,
)
from odradek.broker.metadata.image import RETAINED_TOPIC_RESOURCE, TOPIC_RESOURCE, MetadataDelta, MetadataImage
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.tasks import TaskOwner
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.views import BrokerConfig, GroupCoordinatorConfig
from odradek.protocol.stored.cluster import RemoveTopicRecord
from odradek.storage.env.clock import SystemClock, SystemRng
from tests.support.harnesses.budget_checks import run_budget
from tests.support.runner.waiting import wait_until
from tests.support.services.postgres import Postgres

SCRAM_USER = "SCRAM-SHA-256=[name=alice,password=secret]"


@dataclass
class Node:
    controller: SharedController
    database: ClusterDatabase
    tasks: TaskOwner
    updates: list[tuple[MetadataDelta, MetadataImage]]


class Nodes:
    """Starts controllers. They send no heartbeats and so get no notifications, unless a test sends one."""

    def __init__(self, postgres: Postgres) -> None:
        self.postgres, self.name = postgres, postgres.create_database()
        self.started: list[Node] = []
        self.failures: list[BaseException] = []

    async def start(self, node_id: int, snapshot_bytes: int = 1 << 30, limits: ResourceLimits | None = None) -> Node:
        database = ClusterDatabase(self.postgres.url(self.name), Writer(100 + node_id, node_id, lambda _: None))
        resolver = ConfigResolver({"odradek.add.scram": SourcedValue(SCRAM_USER, "test")})
        config = BrokerConfig(node_id=node_id, metadata_log_max_record_bytes_between_snapshots=snapshot_bytes)
        tasks = TaskOwner("test", self.failures.append)
        controller = SharedController(
            database=database,
            topic_policy=TopicControlContext(config, GroupCoordinatorConfig(), lambda _: resolver),
            clock=SystemClock(),
            rng=SystemRng(),
            run_in_executor=asyncio.to_thread,
            tasks=tasks,
            limits=limits,
        )
        node = Node(controller, database, tasks, [])
        self.started.append(node)
        await ensure_schema(database.catalog_connection, "cluster")
        await database.register(6_000)
        database.heartbeat_connection.close()
        await controller.load("cluster")
        controller.subscribe(lambda delta, image: node.updates.append((delta, image)))
        await controller.start(BrokerRegistration(node_id, database.writer.id.to_bytes(16), (), None, (b"d" * 16,)))
        await controller.catch_up()
        return node


@pytest.fixture
async def nodes(postgres: Postgres) -> AsyncIterator[Nodes]:
    nodes = Nodes(postgres)
    yield nodes
    for node in nodes.started:
        await node.controller.close()
        assert not len(node.tasks)
        node.database.close()
    assert not nodes.failures


def lose_replies(node: Node, monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Simulate lost responses to committed appends until the returned event is set."""
    connection, restored = node.database.metadata_connection, asyncio.Event()
    fetch_once = connection.fetch_once

    async def fetch(query: str, *arguments: object, **options: float) -> object:
        rows = await fetch_once(query, *arguments, **options)
        if "append_metadata" in query and not restored.is_set():
            connection.last_error = "reply lost"
            raise DatabaseUnavailable(connection.last_error)
        return rows

    monkeypatch.setattr(connection, "fetch_once", fetch)
    return restored


async def test_racing_brokers_bootstrap_once_and_agree_on_one_history(nodes: Nodes) -> None:
    cluster = await asyncio.gather(*map(nodes.start, (1, 2, 3)))
    controllers = [node.controller for node in cluster]
    topics = [NewTopic(f"t{index}", 300 if index == 0 else 3, 5) for index in range(8)]
    created, blocks = await asyncio.gather(
        asyncio.gather(*(controller.create_topics([topic]) for topic in topics for controller in controllers)),
        asyncio.gather(*(controller.allocate_producer_ids() for controller in controllers * 5)),
    )
    assert sorted(result.name for (result,) in created if result.error is None) == [topic.name for topic in topics]
    assert sum(isinstance(result.error, TopicAlreadyExists) for (result,) in created) == 2 * len(topics)
    assert sorted(block.first for block in blocks) == list(range(0, 15_000, 1_000))

    await asyncio.gather(*(controller.catch_up() for controller in controllers))
    image = controllers[0].image
    assert [broker.broker_id for broker in image.unfenced_brokers()] == [1, 2, 3]
    assert [user for user, _ in image.access.credentials] == ["alice"]
    assert min(broker.epoch for broker in image.brokers.values()) == len(image.features) + 1
    assert image.end_offset == len(image.features) + 1 + 3 + 8 + 321 + 15
    partitions = [partition for topic in image.topics_by_id.values() for partition in topic.partitions]
    assert Counter(partition.leader for partition in partitions) == {1: 107, 2: 107, 3: 107}
    assert {partition.directories for partition in partitions} == {(bytes(16),) * 3}
    for node in cluster:
        assert node.controller.image == image
        offsets = [published.end_offset for _, published in node.updates]
        assert offsets == sorted(set(offsets))
        assert sum(len(delta.created_partitions) for delta, _ in node.updates) == len(partitions)


async def test_an_operation_is_planned_again_after_a_conflict_and_charged_once(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = await nodes.start(1), await nodes.start(2)
    append, charges = first.database.append_metadata, []

    async def append_too_late(command_id: bytes, base_offset: int, end_offset: int, batch: bytes) -> bool:
        await second.controller.create_topics([NewTopic("contested", 1)])
        return await append(command_id, base_offset, end_offset, batch)

    def charge(partitions: int) -> bool:
        charges.append(partitions)
        return sum(charges) <= 7

    monkeypatch.setattr(first.database, "append_metadata", append_too_late)
    lost, won = await first.controller.create_topics([NewTopic("contested", 4), NewTopic("t", 3)], charge_quota=charge)
    assert isinstance(lost.error, TopicAlreadyExists) and won.topic == first.controller.image.topics_by_name["t"]
    assert (charges, first.controller.conflict_count) == ([4, 3], 1)


async def test_racing_brokers_do_not_exceed_the_state_budget(nodes: Nodes) -> None:
    limits = [ResourceLimits() for _ in range(2)]
    controllers = [(await nodes.start(node_id, 1, limits[node_id - 1])).controller for node_id in (1, 2)]
    topics = [NewTopic(f"t{index}", assignments=tuple((each, (1,)) for each in range(10))) for index in range(8)]
    async with run_budget(limits[0].state, 200_000), run_budget(limits[1].state, 200_000):
        await asyncio.gather(
            *(
                controller.create_topics([topic], principal="User:alice")
                for topic, controller in zip(topics, controllers * 4, strict=True)
            )
        )
    await controllers[0].catch_up()
    assert len(controllers[0].image.topics_by_name) == 3


async def test_every_way_of_catching_up_sees_earlier_commits(nodes: Nodes) -> None:
    writer, reader = (await nodes.start(1)).controller, await nodes.start(2)
    controller = reader.controller
    await writer.create_topics([NewTopic("validated")])
    assert isinstance(
        (await controller.create_topics([NewTopic("validated")], validate_only=True))[0].error, TopicAlreadyExists
    )
    await writer.create_topics([NewTopic("polled")])
    controller.on_metadata_end(writer.image.end_offset)
    await wait_until(lambda: "polled" in controller.image.topics_by_name)
    await reader.database.heartbeat(30)
    await writer.create_topics([NewTopic("notified")])
    await wait_until(lambda: "notified" in controller.image.topics_by_name)


@pytest.mark.parametrize("caller", ["waits", "is cancelled", "times out"])
async def test_an_append_whose_reply_is_lost_is_stored_and_published_once(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, caller: str
) -> None:
    node, other = await nodes.start(1), (await nodes.start(2)).controller
    monkeypatch.setattr(controller_module, "UNAVAILABLE_TIMEOUT_S", 0.01 if caller == "times out" else 60)
    restored = lose_replies(node, monkeypatch)
    creation = asyncio.ensure_future(node.controller.create_topics([NewTopic("t", 2)]))
    await wait_until(lambda: not node.controller.is_available)
    assert (await other.create_partitions([NewPartitions("t", 3)]))[0].error is None
    if caller == "is cancelled":
        creation.cancel()
    elif caller == "times out":
        with pytest.raises(CommitTimeout):
            await creation
    restored.set()
    if caller == "waits":
        assert (await creation)[0].error is None
    await node.tasks.join()
    assert node.controller.image == other.image
    assert [topic.name for delta, _ in node.updates for topic in delta.created_topics] == ["t"]


async def test_requests_fail_during_an_outage_and_leave_no_trace(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    node = await nodes.start(1)
    controller = node.controller
    monkeypatch.setattr(controller_module, "UNAVAILABLE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(controller_module, "REFRESH_TIMEOUT_S", 3_600)
    nodes.postgres.query(f"ALTER DATABASE {nodes.name} ALLOW_CONNECTIONS false")
    node.database.metadata_connection.close()
    patient = asyncio.ensure_future(controller.execute_without_timeout(lambda _: ControllerResult([], "done")))
    creations = (controller.create_topics([NewTopic(f"t{index}")]) for index in range(3))
    assert {type(error) for error in await asyncio.gather(*creations, return_exceptions=True)} == {
        ControllerUnavailable
    }
    await controller.refresh()
    nodes.postgres.query(f"ALTER DATABASE {nodes.name} ALLOW_CONNECTIONS true")
    assert await patient == "done"
    await node.tasks.join()
    assert controller.is_available and not controller.image.topics_by_name


async def test_a_fenced_broker_changes_nothing(nodes: Nodes) -> None:
    zombie, other = await nodes.start(1), await nodes.start(2)
    assert await other.database.fence(zombie.database.writer.id, None)
    for _ in range(2):
        with pytest.raises(ControllerClosed, match="fenced"):
            await zombie.controller.create_topics([NewTopic("t")])
    await zombie.controller.refresh()
    assert (await other.controller.create_topics([NewTopic("t")]))[0].error is None


async def test_records_that_cannot_be_replayed_are_not_appended(nodes: Nodes) -> None:
    controller = (await nodes.start(1)).controller
    with pytest.raises(CorruptMetadata):
        await controller.execute(lambda _: ControllerResult([RemoveTopicRecord(topic_id=b"x" * 16)], None))
    assert (await controller.create_topics([NewTopic("t")]))[0].error is None


async def test_joining_and_lagging_brokers_load_the_snapshot_after_the_log_is_trimmed(nodes: Nodes) -> None:
    writer = await nodes.start(1, snapshot_bytes=1)
    await writer.controller.create_topics([NewTopic("kept"), NewTopic("grown"), NewTopic("recreated")])
    lagging = await nodes.start(2)
    await writer.controller.delete_topics([TopicToDelete("recreated")])
    await writer.controller.create_partitions([NewPartitions("grown", 2)])
    await writer.tasks.join()
    nodes.postgres.query("UPDATE odradek.metadata_log SET appended_at = now() - interval '1 day'", nodes.name)
    await writer.controller.create_topics([NewTopic("recreated", configs=(("retention.ms", "5"),))])
    await writer.tasks.join()
    assert nodes.postgres.query("SELECT count(*) FROM odradek.metadata_log", nodes.name) == [["1"]]

    await lagging.controller.catch_up()
    delta, _ = lagging.updates[-1]
    assert [topic.name for topic in (*delta.deleted_topics, *delta.created_topics)] == ["recreated"] * 2
    assert [entry.topic_partition for entry in delta.created_partitions] == [("grown", 1), ("recreated", 0)]
    retained = RETAINED_TOPIC_RESOURCE, delta.deleted_topics[0].topic_id.hex()
    assert (delta.changed_partitions, delta.changed_configs) == ((), {(TOPIC_RESOURCE, "recreated"), retained})
    joined = (await nodes.start(3)).controller
    for node in (writer, lagging):
        await node.controller.catch_up()
        assert replace(node.controller.image, features_epoch=0) == replace(joined.image, features_epoch=0)
