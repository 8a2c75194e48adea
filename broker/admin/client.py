"""The connection that operations use. They are coroutines, so that the console can run them on the event loop."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import islice
from typing import Any, NamedTuple, Protocol, TypeVar

from odradek.broker.admin.errors import MAY_TAKE_EFFECT, OperationError
from odradek.broker.client.client import ClusterClient
from odradek.broker.client.cluster import PartitionResult, TopicPartition
from odradek.broker.client.errors import BrokerConnectionError, ResponseError
from odradek.broker.client.offsets import OffsetResults, list_offsets
from odradek.broker.client.requests import get_group_result
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.find_coordinator import GROUP_KEY_TYPE

T = TypeVar("T")
GetResults = Callable[[Any], Iterable[Any]]
"""Returns the parts of a response that have an error code."""
BuildRequest = Callable[[list[TopicPartition]], Any]
ParseResponse = Callable[[Any], Iterable[PartitionResult[int]]]
PartitionResults = OffsetResults
"""The error of each partition, or else its offset."""

MAX_LOGGED_OFFSETS = 10
_CONTROLLER_APIS = (
    ApiKey.CREATE_TOPICS,
    ApiKey.CREATE_PARTITIONS,
    ApiKey.DELETE_TOPICS,
    ApiKey.INCREMENTAL_ALTER_CONFIGS,
)


class Topic(NamedTuple):
    """A topic as an operation found it. Only the console knows `is_mirror`; the broker also protects such a topic."""

    name: str
    topic_id: bytes
    partition_count: int
    is_internal: bool
    is_mirror: bool = False

    @property
    def partitions(self) -> list[TopicPartition]:
        """All partitions in order."""
        return [TopicPartition(self.name, index) for index in range(self.partition_count)]


class AdminClient(Protocol):
    """Sends Kafka requests as the user who runs an operation. A `node_id` of None stands for any broker."""

    timeout_ms: int
    """How long a broker may work on a request."""

    async def request(self, message: Any, *, node_id: int | None = None, version: int | None = None) -> Any:
        """Send a request that changes nothing, and return the response, which may contain error codes."""

    async def send_change(
        self,
        action: str,
        message: Any,
        get_results: GetResults,
        *,
        details: Mapping[str, str],
        node_id: int | None = None,
        group_id: str | None = None,
    ) -> Any:
        """Send a request that changes the cluster, and return the response, which may contain error codes.

        Args:
            action: The name of the change in the console's log and metrics.
            details: Fields for that log. They must not contain secrets or record contents.
            group_id: Sends the request to the coordinator of this group.
        """

    async def send_to_leaders(
        self,
        action: str,
        partitions: Iterable[TopicPartition],
        build_request: BuildRequest,
        parse_response: ParseResponse,
        *,
        get_details: Callable[[list[TopicPartition]], Mapping[str, str]],
    ) -> PartitionResults:
        """Like `send_change`, with one request to each leader of some partitions."""

    async def list_offsets(
        self, partitions: Iterable[TopicPartition], timestamp: int, *, wait_if_offline: bool = True
    ) -> PartitionResults:
        """Look up offsets by timestamp. The console never waits for an offline partition."""

    async def request_group(self, group_id: str, message: Any, *, version: int | None = None) -> Any:
        """Send a request that changes nothing to a group's coordinator, and return the result for the group."""

    async def find_topics(self, names: Collection[str]) -> dict[str, Topic]:
        """Return those of some topics that exist. The console omits those that the user may not describe."""

    async def compute(self, function: Callable[[], T]) -> T:
        """Call a function whose duration depends on the input, without blocking the event loop."""


class BlockingAdminClient:
    """The `AdminClient` of the command line. It never suspends, so `run_blocking` needs no event loop."""

    timeout_ms = 30_000

    def __init__(self, cluster: ClusterClient) -> None:
        self.cluster = cluster

    async def request(self, message: Any, *, node_id: int | None = None, version: int | None = None) -> Any:
        """See `AdminClient`."""
        return self.cluster.request(message, broker=node_id, max_version=version)

    async def send_change(
        self,
        action: str,
        message: Any,
        get_results: GetResults,
        *,
        details: Mapping[str, str],
        node_id: int | None = None,
        group_id: str | None = None,
    ) -> Any:
        """See `AdminClient`. The request is repeated after retriable errors."""

        def get_codes(response: Any) -> list[int]:
            return [each.error_code for each in get_results(response)]

        if group_id is not None:  # nothing has been sent if either branch fails
            self.cluster.find_coordinator(GROUP_KEY_TYPE, group_id)
        else:
            node_id = (
                self.cluster.find_controller() if node_id is None and message.API_KEY in _CONTROLLER_APIS else node_id
            )
            self.cluster.connection(node_id)
        with _noting_unknown_outcome():
            if group_id is None:
                return self.cluster.request_with_retries(message, broker=node_id, get_error_codes=get_codes)
            return self.cluster.request_from_coordinator(GROUP_KEY_TYPE, group_id, message, get_error_codes=get_codes)

    async def send_to_leaders(
        self,
        action: str,
        partitions: Iterable[TopicPartition],
        build_request: BuildRequest,
        parse_response: ParseResponse,
        *,
        get_details: Callable[[list[TopicPartition]], Mapping[str, str]],
    ) -> PartitionResults:
        """See `AdminClient`."""
        self.cluster.connection()
        with _noting_unknown_outcome():
            return self.cluster.request_from_leaders(partitions, build_request, parse_response)

    async def list_offsets(
        self, partitions: Iterable[TopicPartition], timestamp: int, *, wait_if_offline: bool = True
    ) -> PartitionResults:
        """See `AdminClient`."""
        return list_offsets(self.cluster, partitions, timestamp, wait_if_offline=wait_if_offline)

    async def request_group(self, group_id: str, message: Any, *, version: int | None = None) -> Any:
        """See `AdminClient`."""
        response = self.cluster.request_from_coordinator(
            GROUP_KEY_TYPE,
            group_id,
            message,
            get_error_codes=lambda response: [get_group_result(response).error_code],
            max_version=version,
        )
        return get_group_result(response)

    async def find_topics(self, names: Collection[str]) -> dict[str, Topic]:
        """See `AdminClient`."""
        metadata = self.cluster.fetch_metadata(sorted(names))
        for denial in filter(None, map(metadata.authorization_error, names)):
            raise denial
        return {
            name: Topic(name, topic.topic_id, len(topic.partitions), topic.is_internal)
            for name, topic in metadata.topics.items()
            if name in names and topic.partitions
        }

    async def compute(self, function: Callable[[], T]) -> T:
        """See `AdminClient`."""
        return function()


@contextmanager
def _noting_unknown_outcome() -> Iterator[None]:
    try:
        yield
    except BrokerConnectionError as error:
        raise type(error)(f"{error.message.removesuffix('.')}. {MAY_TAKE_EFFECT}") from error
    except ResponseError as error:  # the coordinator was not found again after an attempt
        raise ResponseError(error.code, f"{error.message} {MAY_TAKE_EFFECT}") from error


async def look_up_offsets(
    client: AdminClient, partitions_by_timestamp: Mapping[int, Iterable[TopicPartition]]
) -> dict[int, dict[TopicPartition, int]]:
    """Return offsets by timestamp and partition, or raise OperationError. The timestamps are looked up in order."""
    listed: dict[int, dict[TopicPartition, int]] = {}
    for timestamp, partitions in partitions_by_timestamp.items():
        offsets = listed[timestamp] = {}
        for tp, (error, offset) in (await client.list_offsets(partitions, timestamp)).items():
            if error is not None or offset is None:
                raise OperationError(f"The offsets of {tp} could not be looked up: {error}")
            offsets[tp] = offset
    return listed


def summarize_offsets(offsets: Mapping[Any, int]) -> dict[str, str]:
    """Return the `details` of a change of offsets, which are given by partition."""
    logged = ",".join(f"{key}:{offset}" for key, offset in islice(offsets.items(), MAX_LOGGED_OFFSETS))
    return {"partitions": str(len(offsets)), "offsets": logged}


def run_blocking(operation: Coroutine[Any, Any, T]) -> T:
    """Run an operation that uses a BlockingAdminClient, and return its result."""
    try:
        operation.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("an operation may await only its client")
