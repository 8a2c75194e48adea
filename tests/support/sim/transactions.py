"""Transaction coordinator test rig with simulated time, an in-memory log and fake partitions."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from odradek.broker.api.groups.find_coordinator import FindCoordinatorApi
from odradek.broker.api.routes import build_handler_table
from odradek.broker.api.transactions.admin import TransactionAdminApi
from odradek.broker.api.transactions.producer import InitProducerIdApi, TransactionsApi
from odradek.broker.coordinator.runtime.internal_topics import InternalTopicCreator
from odradek.broker.coordinator.transaction.coordinator import TransactionCoordinator
from odradek.broker.coordinator.transaction.markers import TransactionMarkerSender
from odradek.broker.coordinator.transaction.producer_ids import ProducerIdManager
from odradek.broker.coordinator.transaction.state import ProducerIdAndEpoch, TransactionMetadata
from odradek.broker.metadata.controller.producer_ids import ProducerIdBlock
from odradek.broker.metadata.image import MetadataImage, TopicImage
from odradek.broker.network.route import RequestContext
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.waiting import resolve
from odradek.config.views import TransactionConfig
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.messages import REQUESTS, RESPONSES
from odradek.storage.errors import InvalidProducerEpoch
from odradek.storage.types import TopicPartition
from tests.support.harnesses.handlers import as_coroutine_function
from tests.support.sim.groups import (
    LISTENER,
    NODE_ID,
    FakeTaskSpawner,
    GroupRig,
    MemoryLog,
    SimTime,
    StubCoordinator,
    run_inline,
    topic_image,
)

TOPICS = {"t": 3, "u": 2}


class WrittenMarker(NamedTuple):
    """A marker in a partition's log."""

    producer_id: int
    producer_epoch: int
    is_commit: bool
    coordinator_epoch: int


class WrittenData(NamedTuple):
    """A transactional batch in a partition's log. `number` identifies its transaction."""

    producer_id: int
    producer_epoch: int
    number: int


class FakePartitions:
    """Partitions that record transactional batches and markers and survive coordinator restarts."""

    def __init__(self) -> None:
        self.logs: dict[TopicPartition, list[WrittenData | WrittenMarker]] = {}
        self.failures: dict[TopicPartition, BaseException] = {}
        self.stall: asyncio.Event | None = None
        self.attempts = 0

    async def write(self, tp: TopicPartition, marker: TransactionMarker) -> None:
        producer_id, producer_epoch, is_commit, coordinator_epoch, transaction_version = marker
        self.attempts += 1
        if self.stall is not None:
            await self.stall.wait()
        if tp in self.failures:
            raise self.failures[tp]
        known_epoch = self._epoch(tp, producer_id)
        if producer_epoch <= known_epoch if transaction_version >= 2 else producer_epoch < known_epoch:
            raise InvalidProducerEpoch("the producer epoch of the marker is stale")
        self.logs.setdefault(tp, []).append(WrittenMarker(producer_id, producer_epoch, is_commit, coordinator_epoch))

    def produce(self, tp: TopicPartition, data: WrittenData) -> bool:
        """Append a batch as a producer does; False when it is fenced."""
        if data.producer_epoch < self._epoch(tp, data.producer_id):
            return False
        self.logs.setdefault(tp, []).append(data)
        return True

    def _epoch(self, tp: TopicPartition, producer_id: int) -> int:
        return max(
            (entry.producer_epoch for entry in self.logs.get(tp, ()) if entry.producer_id == producer_id), default=-1
        )

    def markers(self, tp: TopicPartition) -> list[WrittenMarker]:
        return [entry for entry in self.logs.get(tp, ()) if isinstance(entry, WrittenMarker)]

    def committed(self, tp: TopicPartition) -> tuple[list[int], list[int]]:
        """Return the transaction numbers visible to read_committed, and those still open."""
        seen: list[int] = []
        undecided: dict[int, list[int]] = {}
        for entry in self.logs.get(tp, ()):
            if isinstance(entry, WrittenData):
                undecided.setdefault(entry.producer_id, []).append(entry.number)
            else:
                numbers = undecided.pop(entry.producer_id, [])
                seen.extend(numbers if entry.is_commit else ())
        return seen, [number for numbers in undecided.values() for number in numbers]


def to_dict(transaction: TransactionMetadata) -> dict[str, Any]:
    """Return the attributes of the metadata, which has no `__dict__` when it is compiled."""
    values = {name: getattr(transaction, name) for name in dir(transaction) if not name.startswith("_")}
    return {name: value for name, value in values.items() if not callable(value)}


def copy_with(transaction: TransactionMetadata, **changes: Any) -> TransactionMetadata:
    """Return a modified copy of the metadata."""
    copy = transaction.copy()
    for name, value in changes.items():
        setattr(copy, name, value)
    return copy


class TransactionRig:
    """A transaction coordinator and its API handlers with simulated dependencies."""

    def __init__(
        self,
        *,
        log: MemoryLog | None = None,
        time: SimTime | None = None,
        partitions: FakePartitions | None = None,
        server_version: int = 2,
        partition_count: int = 4,
        first_producer_id: int = 1_000,
        is_started: bool = True,
        is_clustered: bool = False,
        has_journal: bool = False,
        **config: int,
    ) -> None:
        self.log = log or MemoryLog()
        self.time = time or SimTime()
        self.partitions = partitions or FakePartitions()
        self.tasks = FakeTaskSpawner()
        self.server_version = server_version
        self.partition_count = partition_count
        self.topics: dict[str, TopicImage] = {}
        for name, count in TOPICS.items():
            self.add_topic(name, count)
        self.created: list[str] = []
        self.creation_failure: Exception | None = None
        self.next_producer_id = first_producer_id
        self.config = TransactionConfig(**config)
        self.producer_ids = ProducerIdManager(self._allocate)
        self.groups = GroupRig(time=self.time, is_started=False)
        limits = ResourceLimits()
        self.budget = limits.state
        self.coordinator = TransactionCoordinator(
            node_id=NODE_ID,
            log=self.log,
            tasks=self.tasks,
            time_source=self.time,
            config=self.config,
            internal_topics=InternalTopicCreator(lambda name: name in self.created, self._create),
            producer_ids=self.producer_ids,
            markers=TransactionMarkerSender(
                self.partitions.write, lambda tp: self.image().partition(tp) is not None, self.time
            ),
            now_ms=self.time.wall_ms,
            transaction_version=lambda: self.server_version,
            run_in_executor=run_inline,
            has_remote_leaders=is_clustered,
            has_journal=has_journal,
            shards_move=is_clustered,
            limits=limits,
        )
        self.init_producer_id = as_coroutine_function(self.coordinator.init_producer_id)
        self.add_partitions = as_coroutine_function(self.coordinator.add_partitions)
        self.end_transaction = as_coroutine_function(self.coordinator.end_transaction)
        self.verify = as_coroutine_function(self.coordinator.verify)
        self.budget.sources += self.coordinator.list_state_sources()
        handlers = (
            InitProducerIdApi(self.producer_ids, self.coordinator),
            TransactionsApi(
                self.coordinator, self.groups.coordinator, self.image, LISTENER.name if is_clustered else None
            ),
            TransactionAdminApi(self.coordinator),
            FindCoordinatorApi(self.groups.coordinator, self.coordinator, NODE_ID, self.image, StubCoordinator()),
        )
        self.routes = build_handler_table(handlers)
        if is_started:
            self.coordinator.update_leadership(partition_count, range(partition_count))

    def restarted(self, **changes: Any) -> TransactionRig:
        """Return a new rig loaded from the same logs, as after a crash."""
        # Otherwise the old coordinator's timers would keep writing to the log.
        self.coordinator.close()
        for task in self.tasks.running:
            task.cancel()
        settings = {"server_version": self.server_version, **self.config._asdict(), **changes}
        return TransactionRig(
            log=self.log,
            time=self.time,
            partitions=self.partitions,
            partition_count=self.partition_count,
            first_producer_id=self.next_producer_id,
            **settings,
        )

    def add_topic(self, name: str, partition_count: int) -> None:
        self.topics[name] = topic_image(name, (len(self.topics) + 1).to_bytes(16, "big"), partition_count)

    def image(self) -> MetadataImage:
        return MetadataImage("cluster", dict(self.topics), {t.topic_id: t for t in self.topics.values()})

    def state(self, transactional_id: str) -> TransactionMetadata:
        return self.coordinator.describe(transactional_id)

    def markers(self, topic: str, partition: int) -> list[WrittenMarker]:
        return self.partitions.markers(TopicPartition(topic, partition))

    async def begin(self, transactional_id: str, *partitions: tuple[str, int], version: int = 0) -> ProducerIdAndEpoch:
        """Initialize a producer, and start a transaction if partitions are given."""
        producer = await self.init_producer_id(transactional_id, 60_000, None)
        if partitions:
            added = [TopicPartition(*entry) for entry in partitions]
            await self.add_partitions(transactional_id, producer, added, client_transaction_version=version)
        return producer

    async def call(self, request: Any, version: int) -> Any:
        """Call the handler, round-tripping the request and response through the wire format."""
        key = request.API_KEY
        route = self.routes[key]
        assert route.supports(version)
        decoded = decode(REQUESTS[key], version, encode_bytes(request, version))
        context = RequestContext(1, LISTENER, "127.0.0.1", key, version, 1, "cid")
        response = await resolve(route.handler(decoded, context))
        return decode(RESPONSES[key], version, encode_bytes(response, version))

    async def _allocate(self) -> ProducerIdBlock:
        block = ProducerIdBlock(self.next_producer_id, 10)
        self.next_producer_id += 10
        return block

    async def _create(self, topic: str) -> None:
        if self.creation_failure is not None:
            raise self.creation_failure
        self.created.append(topic)
        self.coordinator.update_leadership(self.partition_count, range(self.partition_count))
