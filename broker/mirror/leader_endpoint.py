"""The requests that a fetch loop sends to its source leader. Named after Kafka's LeaderEndPoint."""

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from odradek.broker.client.async_connection import AsyncConnection
from odradek.broker.client.errors import BrokerConnectionError, ClientError, raise_for_error, single_result
from odradek.broker.client.requests import build_list_offsets, parse_list_offsets
from odradek.broker.mirror.partition import MirrorPartition
from odradek.broker.runtime.timeouts import timeout
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.fetch import (
    DEBUGGING_REPLICA_ID,
    FetchRequest,
    FetchResponse,
    FetchTopic,
    PartitionData,
    ReplicaState,
)

REQUEST_TIMEOUT_S = 30.0


class FetchRoute(NamedTuple):
    """A source leader and a fetch mode. Partitions with the same route share a fetch session.

    Attributes:
        includes_pending: Whether to read scheduled records that are not due. Only for Odradek, because the same
            request makes Kafka return records above the high watermark.
    """

    leader_id: int
    includes_pending: bool


class LeaderEndpoint:
    """A connection to a source leader. The methods raise ClientError."""

    def __init__(self, connection: AsyncConnection, route: FetchRoute) -> None:
        self._connection = connection
        self._route = route
        self._replica_id = DEBUGGING_REPLICA_ID if route.includes_pending else -1
        self.fetch_version = connection.latest_usable_version(ApiKey.FETCH)

    async def fetch(
        self, request: FetchRequest, reserve: Callable[[int], Awaitable[None]] | None = None
    ) -> FetchResponse:
        """Send a Fetch request. See `AsyncConnection.request` for `reserve`."""
        request.replica_id, request.replica_state = self._replica_id, ReplicaState(replica_id=self._replica_id)
        response: FetchResponse = await self._request(request, self.fetch_version, reserve)
        return response

    async def fetch_batch(self, partition: MirrorPartition, offset: int, max_bytes: int = 1) -> PartitionData:
        """Fetch at least the first batch at or after an offset, outside the session and without waiting."""
        element = partition.build_fetch()
        element.fetch_offset, element.last_fetched_epoch = offset, -1
        topic = FetchTopic(topic=partition.topic.name, topic_id=partition.topic.source_topic_id, partitions=[element])
        response = await self.fetch(FetchRequest(max_bytes=max_bytes, min_bytes=1, topics=[topic]))
        raise_for_error(response.error_code)
        if not response.responses:
            raise ClientError("The source is throttling this client.")
        return single_result(single_result(response.responses).partitions)

    async def list_offsets(self, partitions: Iterable[MirrorPartition], timestamp: int) -> dict[tuple[str, int], int]:
        """Look up offsets in the replica that is being fetched. Omits the partitions that have an error."""
        epochs: dict[tuple[str, int], int] = {partition.tp: partition.source_epoch for partition in partitions}
        request = build_list_offsets(list(epochs), timestamp, timeout_ms=0, replica_id=self._replica_id)
        for topic in request.topics:
            for element in topic.partitions:
                element.current_leader_epoch = epochs[topic.name, element.partition_index]
        response = await self._request(request, self._connection.latest_usable_version(ApiKey.LIST_OFFSETS))
        return {tp: offset for tp, code, offset in parse_list_offsets(response) if not code and offset >= 0}

    async def _request(
        self, message: Any, version: int, reserve: Callable[[int], Awaitable[None]] | None = None
    ) -> Any:
        try:
            async with timeout(REQUEST_TIMEOUT_S):
                return await self._connection.request(message, version, reserve)
        except (OSError, BrokerConnectionError) as error:
            reason = str(error) or "timed out"
            raise BrokerConnectionError(f"Cannot fetch from source broker {self._route.leader_id}: {reason}") from error
