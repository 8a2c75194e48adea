"""Request routing to brokers, partition leaders and coordinators.

The client keeps one connection per broker, to its advertised address. After a retriable error or a failure to reach a
broker, it refreshes metadata and retries with exponential backoff for up to `total_timeout_s`. Failure to reach the
bootstrap servers is not retried.

Example:
    with ClusterClient("127.0.0.1:9092") as client:
        topics = client.fetch_metadata().topics
        response = client.request(DescribeClusterRequest())
        offsets = client.request_from_leaders(partitions, build_request, parse_response)
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from types import TracebackType
from typing import Any, TypeVar

from odradek.broker.client.cluster import BrokerNode, ClusterMetadata, PartitionResult, TopicPartition
from odradek.broker.client.config import (
    RETRY_BACKOFF_MAX_S,
    RETRY_BACKOFF_S,
    ClientConfig,
    parse_bootstrap_servers,
)
from odradek.broker.client.connection import BrokerConnection
from odradek.broker.client.errors import (
    BrokerConnectionError,
    ClientError,
    ResponseError,
    UnknownPartitionError,
    is_retriable,
    raise_for_error,
    single_result,
)
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages import REQUESTS
from odradek.protocol.messages.metadata import (
    MetadataRequest,
    MetadataRequestTopic,
    MetadataResponse,
    MetadataResponseBroker,
)

T = TypeVar("T")

OFFLINE_ERRORS = (ErrorCode.LEADER_NOT_AVAILABLE, ErrorCode.KAFKA_STORAGE_ERROR)
REPLACED_TOPIC_ERRORS = (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.INCONSISTENT_TOPIC_ID)
"""A retry would send the same topic id."""


class RetryBackoff:
    """Exponential backoff with a deadline for the retries of one call.

    Args:
        total_timeout_s: Seconds from now until retries stop.
    """

    def __init__(self, config: ClientConfig, total_timeout_s: float) -> None:
        self._config = config
        self._deadline_s = config.now_s() + total_timeout_s
        self._backoff_s = RETRY_BACKOFF_S

    def can_retry(self) -> bool:
        """Return whether the next backoff ends before the deadline."""
        return self._config.now_s() + self._backoff_s < self._deadline_s

    def sleep(self) -> None:
        """Block for the current backoff, then double it up to the maximum."""
        self._config.sleep(self._backoff_s)
        self._backoff_s = min(self._backoff_s * 2, RETRY_BACKOFF_MAX_S)


def top_level_error_codes(response: Any) -> list[int]:
    """Return a response's top-level error code as a one-element list."""
    return [response.error_code]


class ClusterClient:
    """A client for one cluster. Connects lazily and is not thread-safe.

    Args:
        bootstrap_servers: Comma-separated `host:port` addresses.

    Raises:
        ClientError: The bootstrap addresses are malformed.
    """

    def __init__(self, bootstrap_servers: str, config: ClientConfig | None = None) -> None:

        self.config = config or ClientConfig()
        self._bootstrap_addresses = parse_bootstrap_servers(bootstrap_servers)
        self._bootstrap_connection: BrokerConnection | None = None
        self._connections: dict[int, BrokerConnection] = {}  # by broker id
        self._brokers: dict[int, BrokerNode] = {}  # from the latest metadata
        self._has_metadata = False
        self._coordinators: dict[tuple[int, str], int] = {}  # (key type, key) -> broker id

    def __enter__(self) -> ClusterClient:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections."""
        for connection in {*self._connections.values(), *filter(None, (self._bootstrap_connection,))}:
            connection.close()
        self._connections.clear()
        self._bootstrap_connection = None

    # --- single-broker requests

    def request(
        self, message: Any, *, broker: int | None = None, max_version: int | None = None, timeout_s: float | None = None
    ) -> Any:
        """Send a request and wait for the response. Resend it once if the broker had closed the connection.

        Args:
            broker: Target broker id. None means any broker.
            max_version: Highest API version to use. None means the latest common version.
            timeout_s: Response timeout. None uses the configured request timeout.

        Returns:
            The response. The caller must check its error codes.

        Raises:
            BrokerConnectionError: The connection failed or timed out.
            UnsupportedApiError: There is no common version of the API.
        """
        connection = self.connection(broker)
        is_reused = connection.request_count > 0
        try:
            return connection.request(message, max_version=max_version, timeout_s=timeout_s)
        except BrokerConnectionError as failure:
            self._discard_connection(connection)
            if not is_reused or isinstance(failure.__cause__, TimeoutError):
                raise
        return self.connection(broker).request(message, max_version=max_version, timeout_s=timeout_s)

    def request_with_retries(
        self,
        message: Any,
        *,
        broker: int | None = None,
        get_error_codes: Callable[[Any], Sequence[int]] = top_level_error_codes,
    ) -> Any:
        """Like `request`, but retry while every error code in the response is retriable.

        UNKNOWN_TOPIC_OR_PARTITION is not retried, so that a command for a nonexistent topic fails immediately.

        Args:
            broker: Target broker id. None means any broker.

        Returns:
            The last response, which may still contain errors.
        """
        backoff = self.new_backoff()
        while True:
            response = self.request(message, broker=broker)
            error_codes = get_error_codes(response)
            if not error_codes or not all(map(_should_retry_code, error_codes)) or not backoff.can_retry():
                return response
            backoff.sleep()

    def request_results(self, message: Any, field: str, *, broker: int | None = None) -> list[Any]:
        """Like `request_with_retries`, for a response whose `field` has a result with an error code for each item.

        Returns:
            The results of the last response, which may still contain errors.
        """
        response = self.request_with_retries(
            message,
            broker=broker,
            get_error_codes=lambda response: [each.error_code for each in getattr(response, field)],
        )
        return list(getattr(response, field))

    def connection(self, broker: int | None = None) -> BrokerConnection:
        """Return the connection to a broker, opening it on first use.

        Args:
            broker: Broker id. None means any broker.

        Raises:
            BrokerConnectionError: The broker is unreachable.
        """
        if broker is None:
            return (
                self._bootstrap_connection
                or next(iter(self._connections.values()), None)
                or self._connect_to_bootstrap_server()
            )
        connection = self._connections.get(broker)
        if connection is None:
            connection = self._connections[broker] = self._connect(broker)
        return connection

    def new_backoff(self, total_timeout_s: float | None = None) -> RetryBackoff:
        """Return a new backoff for the retries of one call.

        Args:
            total_timeout_s: Time limit for all retries. None uses the configured value.
        """
        return RetryBackoff(self.config, self.config.total_timeout_s if total_timeout_s is None else total_timeout_s)

    def disconnect(self, broker: int) -> None:
        """Close the connection to a broker. The next request reconnects."""
        connection = self._connections.get(broker)
        if connection is not None:
            self._discard_connection(connection)

    # --- metadata

    def fetch_metadata(
        self, topics: Iterable[str] | None = None, *, allow_auto_create: bool = False
    ) -> ClusterMetadata:
        """Fetch broker and topic metadata.

        Args:
            topics: Topic names. None means all topics; an empty list fetches only the brokers.
            allow_auto_create: Whether the broker may create missing topics.

        Returns:
            The metadata. Unknown topics are included with their error code.
        """
        request_topics = None if topics is None else [MetadataRequestTopic(name=name) for name in topics]
        request = MetadataRequest(topics=request_topics, allow_auto_topic_creation=allow_auto_create)
        cluster = ClusterMetadata(self._request_metadata(request))
        self._brokers, self._has_metadata = cluster.brokers, True
        return cluster

    def _request_metadata(self, request: MetadataRequest) -> Any:
        return self.request(request)

    def find_controller(self) -> int | None:
        """Return the controller's broker id, or None if the metadata names no controller."""
        controller = self.fetch_metadata([]).controller_id
        return None if controller < 0 else controller

    # --- leaders

    def request_from_leaders(
        self,
        partitions: Iterable[TopicPartition],
        build_request: Callable[[list[TopicPartition]], Any],
        parse_response: Callable[[Any], Iterable[PartitionResult[T]]],
        *,
        wait_if_offline: bool = True,
    ) -> dict[TopicPartition, tuple[ResponseError | None, T | None]]:
        """Send one request per partition leader, retrying partitions with retriable errors.

        Args:
            build_request: Builds the request for one leader's partitions.
            parse_response: Extracts the per-partition results from a response.
            wait_if_offline: Whether to retry partitions that have no leader or are in a failed log directory.

        Returns:
            For each partition, its final error (None on success) and the value from its last response.

        Raises:
            BrokerConnectionError: A leader was still unreachable at the deadline.
        """
        pending = list(partitions)
        outcomes: dict[TopicPartition, tuple[ResponseError | None, T | None]] = {}
        backoff = self.new_backoff()
        while pending:
            failure: BrokerConnectionError | None = None
            by_leader, errors = self.fetch_metadata(sorted({tp.topic for tp in pending})).group_by_leader(pending)
            outcomes.update((partition, (error, None)) for partition, error in errors.items())
            for leader, leader_partitions in by_leader.items():
                try:
                    response = self.request(build_request(leader_partitions), broker=leader)
                except BrokerConnectionError as error:
                    failure = error
                    network_error = ResponseError(ErrorCode.NETWORK_EXCEPTION, error.message)
                    outcomes.update((partition, (network_error, None)) for partition in leader_partitions)
                    continue
                missing_error = ResponseError(
                    ErrorCode.UNKNOWN_SERVER_ERROR, f"partition missing from response of broker {leader}"
                )
                outcomes.update((partition, (missing_error, None)) for partition in leader_partitions)
                for partition, code, value in parse_response(response):
                    outcomes[partition] = ResponseError(code) if code else None, value
            pending = [tp for tp in pending if _should_retry_partition(outcomes[tp][0], wait_if_offline)]
            if pending and not backoff.can_retry():
                if failure is not None:
                    raise failure
                break
            if pending:
                backoff.sleep()
        return outcomes

    # --- coordinators

    def request_from_coordinator(
        self,
        key_type: int,
        key: str,
        message: Any,
        *,
        get_error_codes: Callable[[Any], Sequence[int]] = top_level_error_codes,
        max_version: int | None = None,
    ) -> Any:
        """Send a request to a coordinator, retrying if it has moved or is still loading.

        Args:
            key: Group id or transactional id.
            max_version: Highest API version to use. None means the latest common version.

        Returns:
            The last response, which may still contain errors.

        Raises:
            ResponseError: No coordinator is available.
            BrokerConnectionError: The coordinator was still unreachable at the deadline.
        """
        backoff = self.new_backoff()
        while True:
            try:
                response = self.request(message, broker=self.find_coordinator(key_type, key), max_version=max_version)
                if not any(map(is_retriable, get_error_codes(response))) or not backoff.can_retry():
                    return response
            except BrokerConnectionError:
                if not self._brokers or not backoff.can_retry():  # without brokers, bootstrapping has failed
                    raise
            self._coordinators.pop((key_type, key), None)
            backoff.sleep()

    def find_coordinator(self, key_type: int, key: str) -> int:
        """Return the coordinator's broker id for a group id or transactional id, or raise ResponseError."""
        cached = self._coordinators.get((key_type, key))
        if cached is not None:
            return cached
        request = REQUESTS[ApiKey.FIND_COORDINATOR](key=key, key_type=key_type, coordinator_keys=[key])
        response = self.request_with_retries(
            request, get_error_codes=lambda response: [_extract_coordinator(response).error_code]
        )
        coordinator = _extract_coordinator(response)
        raise_for_error(coordinator.error_code, coordinator.error_message)
        return self._add_coordinator(key_type, key, coordinator)

    def group_by_coordinator(self, key_type: int, keys: Sequence[str]) -> dict[int, list[str]]:
        """Return keys by the broker id of their coordinator, using at most one request and no retries.

        A key is omitted if its lookup fails, or if the broker cannot look up several keys (KIP-699).
        """
        if unknown := [key for key in keys if (key_type, key) not in self._coordinators]:
            request = REQUESTS[ApiKey.FIND_COORDINATOR](key=unknown[0], key_type=key_type, coordinator_keys=unknown)
            for coordinator in self.request(request).coordinators:
                if not coordinator.error_code:
                    self._add_coordinator(key_type, coordinator.key, coordinator)
        keys_by_broker: dict[int, list[str]] = {}
        for key in keys:
            if (node_id := self._coordinators.get((key_type, key))) is not None:
                keys_by_broker.setdefault(node_id, []).append(key)
        return keys_by_broker

    def _add_coordinator(self, key_type: int, key: str, coordinator: Any) -> int:
        self._brokers[coordinator.node_id] = BrokerNode(coordinator.node_id, coordinator.host, coordinator.port, None)
        self._coordinators[key_type, key] = coordinator.node_id
        node_id: int = coordinator.node_id
        return node_id

    # --- connections

    def _connect_to_bootstrap_server(self) -> BrokerConnection:
        """Connect to the first reachable bootstrap server, or raise the last connection error."""
        failure: BrokerConnectionError | None = None
        for host, port in self._bootstrap_addresses:
            try:
                self._bootstrap_connection = BrokerConnection(host, port, self.config)
                return self._bootstrap_connection
            except BrokerConnectionError as error:
                failure = error
        assert failure is not None, "there is at least one bootstrap address"
        raise failure

    def _connect(self, broker_id: int) -> BrokerConnection:
        """Connect to a broker's advertised address, or reuse the bootstrap connection to that broker.

        In a single-broker cluster the bootstrap connection is always reused, so the tools work even if the advertised
        address is unreachable from this host.
        """
        if broker_id not in self._brokers or not self._has_metadata:  # FindCoordinator names only one broker
            self._brokers = self._brokers | self.fetch_metadata([]).brokers
        node = self._brokers.get(broker_id)
        if node is None:
            known_ids = ", ".join(map(str, sorted(self._brokers)))
            raise ClientError(f"unknown broker {broker_id}; available brokers: {known_ids}")
        bootstrap_connection = self._bootstrap_connection
        is_single_broker = len(self._brokers) == 1
        if bootstrap_connection is not None and (
            is_single_broker or (bootstrap_connection.host, bootstrap_connection.port) == (node.host, node.port)
        ):
            return bootstrap_connection
        try:
            return BrokerConnection(node.host, node.port, self.config)
        except BrokerConnectionError as failure:
            if (node.host, node.port) in self._bootstrap_addresses:
                raise
            raise BrokerConnectionError(f"{failure.message} (advertised address of broker {broker_id})") from failure

    def _discard_connection(self, connection: BrokerConnection) -> None:
        """Close a connection and remove it from the cache."""
        connection.close()
        self._connections = {
            broker_id: other for broker_id, other in self._connections.items() if other is not connection
        }
        if self._bootstrap_connection is connection:
            self._bootstrap_connection = None


class ControllerClient(ClusterClient):
    """A client for controller listeners, which have no Metadata API (KIP-919). Its nodes are the controllers."""

    def _request_metadata(self, request: MetadataRequest) -> MetadataResponse:
        from odradek.protocol.messages.describe_cluster import CONTROLLER_ENDPOINT_TYPE, DescribeClusterRequest

        if request.topics != []:
            raise ClientError("A controller listener cannot list topics; use --bootstrap-server")
        cluster = self.request(DescribeClusterRequest(endpoint_type=CONTROLLER_ENDPOINT_TYPE))
        raise_for_error(cluster.error_code, cluster.error_message)
        nodes = [MetadataResponseBroker(node_id=n.broker_id, host=n.host, port=n.port) for n in cluster.brokers]
        return MetadataResponse(brokers=nodes, controller_id=cluster.controller_id)


def _extract_coordinator(response: Any) -> Any:
    """Return the single coordinator from a batched or unbatched FindCoordinator response."""
    return single_result(response.coordinators) if response.coordinators else response


def _should_retry_code(code: int) -> bool:
    return is_retriable(code) and code not in (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, *REPLACED_TOPIC_ERRORS)


def _should_retry_partition(error: ResponseError | None, wait_if_offline: bool) -> bool:
    if error is None or isinstance(error, UnknownPartitionError) or error.code == ErrorCode.INCONSISTENT_TOPIC_ID:
        return False
    return is_retriable(error.code) and (wait_if_offline or error.code not in OFFLINE_ERRORS)
