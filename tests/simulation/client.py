"""A Kafka client for simulated time. It uses the tests' own codec and shares no code with the broker."""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from logging import DEBUG
from typing import Any, TypeVar

from odradek.protocol.errors import ErrorCode
from tests.simulation.node import PORT
from tests.simulation.runtime.kernel import Violation
from tests.simulation.runtime.network import Socket
from tests.simulation.simulation import CLIENTS_HOST, Simulation
from tests.support.checkers.history.model import Partition
from tests.support.clients import admin, wire
from tests.support.clients.wire import Struct

T = TypeVar("T")

REQUEST_TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 5.0
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.05, 1.0
GROUP, TRANSACTION = 0, 1
"""The key types of FindCoordinator."""
LEADER_ERRORS = frozenset(
    {
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.UNKNOWN_TOPIC_ID,
        ErrorCode.LEADER_NOT_AVAILABLE,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.REQUEST_TIMED_OUT,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.NOT_ENOUGH_REPLICAS,
        ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        ErrorCode.OFFSET_NOT_AVAILABLE,
    }
)
"""The errors of a partition after which stock clients refresh their metadata and retry."""
COORDINATOR_ERRORS = frozenset(
    {
        ErrorCode.COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode.COORDINATOR_NOT_AVAILABLE,
        ErrorCode.NOT_COORDINATOR,
        ErrorCode.REQUEST_TIMED_OUT,
    }
)
"""The errors after which stock clients look up the coordinator again and retry."""


class Retriable(Exception):
    """An attempt has failed in a way that a stock client retries. It may have taken effect."""


def check_error(code: int, retriable: Collection[int], what: object, *, expected: Collection[int] = ()) -> int:
    """Return an error code that is 0 or expected. Raise Retriable for a retriable one, and Violation for any other."""
    if not code or code in expected:
        return code
    if code in retriable:
        raise Retriable(f"{what}: {ErrorCode(code).name}")
    raise Violation(f"{what} failed with {ErrorCode(code).name}, which a stock client does not expect or retry")


class Connection(asyncio.Protocol):
    """A connection on which any number of requests may be in flight. They all fail if one of them times out."""

    def __init__(self, client_id: str, node_id: int, simulation: Simulation, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._client_id = client_id
        self.node_id = node_id
        self._simulation = simulation
        self._correlation_ids = itertools.count(1)
        self._responses: deque[asyncio.Future[bytes | None]] = deque()
        self._input = bytearray()
        self.is_open = True

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self.broker_socket: Socket = transport._sock.peer

    def data_received(self, data: bytes) -> None:
        self._input += data
        while len(self._input) >= 4 and len(self._input) >= (end := 4 + int.from_bytes(self._input[:4])):
            if not (response := self._responses.popleft()).done():
                response.set_result(bytes(self._input[4:end]))
            del self._input[:end]

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        for response in self._responses:
            if not response.done():
                response.set_result(None)

    def close(self) -> None:
        self.is_open = False
        self._transport.abort()

    def request(self, api: str, version: int, /, timeout_s: float | None = None, **values: Any) -> Awaitable[Struct]:
        """Send a request immediately. Awaiting the result raises Retriable if there is no response."""
        correlation_id = next(self._correlation_ids)
        payload = wire.encode_request(api, version, correlation_id, self._client_id, values)

        def decode(frame: bytes) -> Struct:
            response_id, body = wire.decode_response(api, version, frame)
            assert response_id == correlation_id, (response_id, correlation_id)
            return body

        return self.exchange(api, payload, decode, timeout_s or self._timeout_s)

    def exchange(self, api: str, payload: bytes, decode: Callable[[bytes], T], timeout_s: float) -> Awaitable[T]:
        """Like `request`, for an encoded header and body."""
        if not self.is_open:
            raise Retriable(f"{api}: disconnected")
        self._transport.write(struct.pack(">i", len(payload)) + payload)
        loop = asyncio.get_running_loop()
        response, timer = loop.create_future(), loop.call_later(timeout_s, self.close)
        response.add_done_callback(lambda _: timer.cancel())
        self._responses.append(response)

        async def receive() -> T:
            if (frame := await response) is None:
                raise Retriable(f"{api}: no response")
            body = decode(frame)
            for callback in self._simulation.on_response:
                callback(self.node_id, api)
            return body

        return receive()


class Client:
    """The connections and the cached metadata of one client, which one task uses.

    The methods make one attempt, and raise Retriable if it fails. Wrap the lookup and the request together in `retry`.

    Attributes:
        topic_ids: The id of each topic in the latest metadata.
        timeout_s: The default timeout of requests on new connections.
    """

    def __init__(self, simulation: Simulation, name: str, *, host: str = CLIENTS_HOST) -> None:
        self.simulation = simulation
        self.name = name
        self.host = host
        self.timeout_s = REQUEST_TIMEOUT_S
        self.rng = simulation.create_rng(name)
        self.topic_ids: dict[str, bytes] = {}
        self._connections: dict[int, Connection] = {}  # by node id
        self._leader_ids: dict[Partition, int] = {}
        self._coordinator_ids: dict[tuple[int, str], int] = {}

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    async def connect(self, node_id: int) -> Connection:
        connection = self._connections.get(node_id)
        if connection is None or not connection.is_open:
            host = self.simulation.nodes[node_id - 1].host
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    _, connection = await asyncio.get_running_loop().create_connection(
                        lambda: Connection(self.name, node_id, self.simulation, self.timeout_s),
                        host,
                        PORT,
                        local_addr=(self.host, 0),
                    )
            except OSError as error:
                raise Retriable(f"connecting to broker {node_id}: {str(error) or 'no response'}") from None
            self._connections[node_id] = connection
        return connection

    async def any_broker(self) -> Connection:
        return await self.connect(self.rng.choice(self.simulation.nodes).id)

    async def describe_topic(self, name: str) -> Struct:
        """Return the topic's row of a Metadata response of any broker, and cache its leaders."""
        connection = await self.any_broker()
        response = await connection.request("metadata", 12, topics=[{"name": name}], allow_auto_topic_creation=False)
        [topic] = response.topics
        if not topic.error_code:
            self.topic_ids[name] = topic.topic_id
        self._leader_ids |= {(name, row.partition_index): row.leader_id for row in topic.partitions}
        return topic

    async def leader(self, partition: Partition) -> Connection:
        if self._leader_ids.get(partition, -1) < 0:
            await self.describe_topic(partition[0])
        if self._leader_ids.get(partition, -1) < 0:
            raise Retriable(f"{partition} has no leader")
        return await self.connect(self._leader_ids[partition])

    async def coordinator(self, key_type: int, key: str) -> Connection:
        if (key_type, key) not in self._coordinator_ids:
            connection = await self.any_broker()
            response = await connection.request("find_coordinator", 4, key_type=key_type, coordinator_keys=[key])
            check_error(response.coordinators[0].error_code, COORDINATOR_ERRORS, f"FindCoordinator of {key}")
            self._coordinator_ids[key_type, key] = response.coordinators[0].node_id
        return await self.connect(self._coordinator_ids[key_type, key])

    def forget_metadata(self) -> None:
        self._leader_ids.clear()
        self._coordinator_ids.clear()

    async def retry(self, attempt: Callable[[], Awaitable[T]], *, timeout_s: float | None = None) -> T:
        """Repeat an attempt until it does not raise Retriable, with backoff and new metadata.

        Without a timeout, this relies on the scenario's deadline for the end of all workloads.

        Raises:
            Violation: An attempt failed after the timeout.
        """
        started_s, backoff_s = self.simulation.now_s, MIN_BACKOFF_S
        while True:
            try:
                return await attempt()
            except Retriable as failure:
                self.simulation.timeline.record(self.name, f"retrying: {failure}", DEBUG)
                if timeout_s is not None and self.simulation.now_s - started_s >= timeout_s:
                    raise Violation(f"{self.name} has failed for {timeout_s:g} s: {failure}") from None
            self.forget_metadata()
            await asyncio.sleep(backoff_s * self.rng.uniform(0.8, 1.2))
            backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)

    async def create_topic(
        self, name: str, partition_count: int, configs: dict[str, object] | None = None, *, replication_factor: int = 0
    ) -> None:
        """Create a topic unless it exists, by default with a random replication factor. Retries."""
        topic = {
            "name": name,
            "num_partitions": partition_count,
            "replication_factor": replication_factor or self.rng.randint(1, len(self.simulation.nodes)),
            "configs": [{"name": key, "value": str(value)} for key, value in (configs or {}).items()],
        }

        async def attempt() -> None:
            response = await (await self.any_broker()).request("create_topics", 7, topics=[topic], timeout_ms=5_000)
            [row] = response.topics
            retriable = {*LEADER_ERRORS, ErrorCode.NOT_CONTROLLER, ErrorCode.INVALID_REPLICATION_FACTOR}
            what = f"CreateTopics of {name} ({row.error_message})"
            check_error(row.error_code, retriable, what, expected=[ErrorCode.TOPIC_ALREADY_EXISTS])

        await self.retry(attempt)

    async def set_configs(self, configs: dict[str, object], *, topic: str = "") -> bool:
        """Change the configs of a topic, or else of all brokers. Retries.

        Returns:
            Whether an attempt has failed. Such an attempt may still take effect after a later change.
        """
        rows = [{"name": key, "config_operation": admin.SET, "value": str(value)} for key, value in configs.items()]
        resource = {"resource_type": admin.TOPIC if topic else admin.BROKER, "resource_name": topic, "configs": rows}
        sent_count = 0

        async def attempt() -> None:
            nonlocal sent_count
            connection = await self.any_broker()
            sent_count += 1
            [row] = (await connection.request("incremental_alter_configs", 1, resources=[resource])).responses
            what = f"IncrementalAlterConfigs of {configs} ({row.error_message})"
            check_error(row.error_code, {*LEADER_ERRORS, ErrorCode.NOT_CONTROLLER}, what)

        await self.retry(attempt)
        return sent_count > 1
