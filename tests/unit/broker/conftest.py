"""Fixtures: a controller on a real metadata log with controllable flushes, and a request helper."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.api.routes import build_handler_table
from odradek.broker.metadata.controller.brokers import BrokerRegistration
from odradek.broker.metadata.controller.quorum_controller import QuorumController, SnapshotPolicy
from odradek.broker.metadata.controller.topics import TopicControlContext
from odradek.broker.metadata.image import EndpointImage
from odradek.broker.metadata.log import MAX_BATCH_BYTES, MetadataLog, Voter, format_metadata_dir
from odradek.broker.network.route import EncodedResponse, RequestContext
from odradek.broker.quota.clients import RequestQuotas
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.waiting import resolve
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.resolver import ConfigResolver
from odradek.config.views import BrokerConfig, GroupCoordinatorConfig, ListenerConfig, LogConfig
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.messages import RESPONSES
from odradek.storage.env.clock import Clock, SystemClock
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.log.partition_log import PartitionLog
from odradek.storage.types import TopicPartition
from tests.support.harnesses.metrics import MetricsHarness, build_metrics_harness
from tests.support.sim.rng import SeededRng

NODE_ID = 1
CLUSTER_ID = "MkU3OEVBNTcwNTJENDM2Qg"
DIRECTORY_ID = bytes.fromhex("569aa203c4d24342a22aa3e747860858")


class Node:
    """Starts successive controllers on the same directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log_dirs: tuple[bytes, ...] = (DIRECTORY_ID,)
        self.assignments: dict[TopicPartition, bytes] = {}  # directory id of each log
        self.voter = Voter(NODE_ID, DIRECTORY_ID)
        self.snapshot_policy = SnapshotPolicy(max_bytes=20_971_520)
        self.segment_bytes = LogConfig().segment_bytes
        self.clock: Clock = SystemClock()
        self.config = BrokerConfig(node_id=NODE_ID, num_partitions=2)
        self.flushes = 0
        self.flush: Callable[[Callable[[], Any]], Any] | None = None
        self.tasks = TaskOwner("test")
        self.limits = ResourceLimits()
        self._seed = 0

    @property
    def log_path(self) -> Path:
        return self.directory / "__cluster_metadata-0"

    def open_log(self) -> MetadataLog:
        fs, clock = PosixFileSystem(), self.clock
        self._seed += 1
        if not self.log_path.exists():
            format_metadata_dir(fs, clock, str(self.directory), str(self.log_path), self.voter)
        log = PartitionLog.open(
            fs,
            clock,
            SeededRng(self._seed),
            str(self.log_path),
            TopicPartition("__cluster_metadata", 0),
            LogConfig(
                max_message_bytes=MAX_BATCH_BYTES,
                segment_bytes=self.segment_bytes,
                retention_ms=-1,
                file_delete_delay_ms=1_000,
            ),
        )
        return MetadataLog(fs, clock, log, self.voter, CLUSTER_ID)

    def controller(self) -> QuorumController:
        resolver = ConfigResolver({})
        return QuorumController(
            topic_policy=TopicControlContext(
                self.config,
                GroupCoordinatorConfig(offsets_topic_num_partitions=3),
                lambda image: resolver,
            ),
            snapshot_policy=self.snapshot_policy,
            clock=self.clock,
            rng=SeededRng(self._seed),
            run_in_executor=self._run_in_executor,
            tasks=self.tasks,
            limits=self.limits,
        )

    def registration(self) -> BrokerRegistration:
        endpoint = EndpointImage("PLAINTEXT", "127.0.0.1", 9092, 0)
        return BrokerRegistration(NODE_ID, bytes(15) + bytes([200 + self._seed]), (endpoint,), None, self.log_dirs)

    async def start(self) -> QuorumController:
        controller = self.controller()
        controller.load(self.open_log())
        await controller.start(self.registration(), self.assignments)
        return controller

    async def _run_in_executor(self, call: Callable[[], Any]) -> Any:
        self.flushes += 1
        if self.flush is not None:
            return await self.flush(call)
        return call()


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


@pytest.fixture
async def controller(node: Node) -> AsyncIterator[QuorumController]:
    controller = await node.start()
    yield controller
    await controller.close()


@pytest.fixture
def exported(tmp_path: Path) -> MetricsHarness:
    return build_metrics_harness(tmp_path)


PLAINTEXT_LISTENER = ListenerConfig("PLAINTEXT", "PLAINTEXT", "127.0.0.1", 9092, "127.0.0.1", 9092)

SendRequest = Callable[..., Awaitable[Any]]


@pytest.fixture
def send_request() -> SendRequest:
    """Return a function that round-trips a request through its handler and the wire encoding."""

    async def call(
        handler: Any,
        request: Any,
        version: int,
        listener: ListenerConfig = PLAINTEXT_LISTENER,
        request_quotas: RequestQuotas | None = None,
        authorizer: StandardAuthorizer | None = None,
    ) -> Any:
        route = build_handler_table([handler])[request.API_KEY]
        assert route.supports(version)
        context = RequestContext(1, listener, "127.0.0.1", int(request.API_KEY), version, 7, "test")
        context.request_quotas, context.authorizer = request_quotas, authorizer
        received = decode(type(request), version, encode_bytes(request, version))
        response = await resolve(route.handler(received, context))
        body = response.body if isinstance(response, EncodedResponse) else encode_bytes(response, version)
        return decode(RESPONSES[request.API_KEY], version, body)

    return call
