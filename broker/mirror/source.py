"""The client with which a mirror reaches its source cluster.

Neither the source nor the creator of the mirror is trusted. Responses are bounded, and the client properties cannot
make the broker read a file or request a URL unless its static config allows that URL.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from typing import Any, TypeVar

from odradek.broker.client.async_connection import AsyncConnection, ConnectionPool, is_rejection
from odradek.broker.client.config import ClientConfig, parse_bootstrap_servers, parse_client_config
from odradek.broker.client.errors import AuthenticationError, BrokerConnectionError, ClientError, raise_for_error
from odradek.broker.client.requests import (
    TOPIC_RESOURCE,
    build_describe_configs,
    build_list_offsets,
    parse_list_offsets,
)
from odradek.broker.runtime.addresses import connect_to_any
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.slicing import TimeSlice, sliced
from odradek.broker.runtime.threads import run_in_daemon_thread
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.runtime.waiting import gather_inline
from odradek.broker.security import jaas
from odradek.broker.security.errors import describe_error
from odradek.config.errors import InvalidConfig
from odradek.config.mirror import ALLOWED_URLS_KEY, check_no_file_references, join_truststore
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.describe_configs import DescribeConfigsResourceResult
from odradek.protocol.messages.metadata import (
    MetadataRequest,
    MetadataRequestTopic,
    MetadataResponse,
    MetadataResponseTopic,
)
from odradek.storage.types import TopicPartition

T = TypeVar("T")
_Address = tuple[str, int]

REQUEST_TIMEOUT_S = 10.0
"""The default of `request.timeout.ms`, which includes connecting."""
MAX_REQUEST_TIMEOUT_S = 120.0
MAX_RESPONSE_BYTES = 128 * 1024 * 1024
MAX_RESPONSE_ELEMENTS = 2_000_000
"""Enough for the metadata of 200,000 partitions with three replicas."""
MIN_VERSIONS = {ApiKey.METADATA: 10, ApiKey.FETCH: 12}
"""The first versions with topic ids and with diverging epochs."""
MAX_BROKERS = 1_000
MAX_CONCURRENT_REQUESTS = 8
"""Also limits the connections to each source broker, not counting those from `connect`."""
MAX_LARGE_RESPONSES = 2
MAX_ERROR_LENGTH = 500
MAX_CLUSTER_ID_LENGTH = 255
MAX_CONFIGS_PER_TOPIC = 1_000
PARTITIONS_PER_REQUEST = 2_000
TOPICS_PER_REQUEST = 200
ROTATION_INTERVAL_S = 30.0
"""How long one broker serves the requests for any broker. It may be cut off from its cluster and have old metadata."""


class SourceCluster:
    """Sends requests to a source cluster. Every request has a deadline, is not retried, and raises only ClientError.

    Args:
        configs: Java client properties. They are checked on first use.
        cluster_id: Every connection must lead to this cluster. None accepts the first cluster that responds.
        client_id: Used unless the properties have a `client.id`.
        run_in_executor: Decodes large responses.
        allowed_urls: The permitted OAuth token endpoints.
    """

    def __init__(
        self,
        configs: Mapping[str, str],
        *,
        cluster_id: str | None,
        client_id: str,
        run_in_executor: RunInExecutor,
        allowed_urls: Collection[str],
    ) -> None:
        self.cluster_id = cluster_id
        self._properties = {name: value.strip() for name, value in join_truststore(configs).items()}
        self._client_id = client_id
        self._run_in_executor = run_in_executor
        self._allowed_urls = allowed_urls
        self._secured_config: ClientConfig | None = None
        self._login_step: asyncio.Future[Any] | None = None
        self._large_responses = asyncio.Semaphore(MAX_LARGE_RESPONSES)
        self._addresses: dict[int, _Address] = {}
        self._pools: dict[int | None, ConnectionPool] = {}
        self._rotation = 0
        self._next_rotation_s = 0.0
        self._is_closed = False

    @property
    def broker_ids(self) -> list[int]:
        """The brokers in the latest metadata, in order."""
        return sorted(self._addresses)

    def close(self) -> None:
        """Close the idle connections. The other pooled connections close when their requests end."""
        self._is_closed = True
        while self._pools:
            self._pools.popitem()[1].close_idle()

    async def request(self, node_id: int | None, message: Any, max_version: int | None = None) -> Any:
        """Send a request in the latest common version, and return its response. None selects any broker."""
        async with self._guard(node_id):
            if node_id is not None:
                await self._find_address(node_id)
            pool = self._pools.setdefault(node_id, ConnectionPool(MAX_CONCURRENT_REQUESTS))
            if node_id is None and loop_time_s() >= self._next_rotation_s:
                self._next_rotation_s = loop_time_s() + ROTATION_INTERVAL_S
                pool.close_idle()
            async with pool.slots:
                connection = pool.take_idle() or await self._connect(node_id)
                try:
                    version = connection.latest_usable_version(message.API_KEY, max_version)
                    response = await connection.request(message, version)
                except BaseException:
                    connection.close()
                    pool.close_idle()  # if they are silent too, each would cost another timeout
                    raise
                pool.idle.append(connection)
                if self._is_closed or self._pools.get(node_id) is not pool:
                    pool.close_idle()
                return response

    async def connect(self, node_id: int) -> AsyncConnection:
        """Open a connection that the caller owns. Its own methods have no deadline, and also raise OSError."""
        async with self._guard(node_id):
            return await self._connect(node_id)

    async def metadata(
        self, topics: Sequence[str] | None, *, with_operations: bool = False, node_id: int | None = None
    ) -> MetadataResponse:
        """Describe some topics, or all of them, without creating any. Updates `broker_ids`."""
        request = MetadataRequest(
            topics=None if topics is None else [MetadataRequestTopic(name=name) for name in topics],
            allow_auto_topic_creation=False,
            include_topic_authorized_operations=with_operations,
        )
        response: MetadataResponse = await self.request(node_id, request)
        self._check_metadata(response)
        previous, self._addresses = self._addresses, {each.node_id: (each.host, each.port) for each in response.brokers}
        for broker_id, address in previous.items():
            if self._addresses.get(broker_id) != address and broker_id in self._pools:
                self._pools.pop(broker_id).close_idle()
        return response

    async def list_offsets(
        self, topics: Iterable[MetadataResponseTopic], timestamp: int, **options: int
    ) -> dict[TopicPartition, int]:
        """Look up one offset of each partition at its leader.

        Args:
            topics: From `metadata`.
            timestamp: Epoch milliseconds, or a special value such as LATEST.
            options: The `isolation_level` and `replica_id` of `build_list_offsets`.

        Returns:
            The offsets, with -1 if no record is as late as `timestamp`. Partitions whose lookup failed are omitted.
        """
        offsets: dict[TopicPartition, int] = {}
        by_leader: dict[int, list[TopicPartition]] = {}
        time_slice = TimeSlice()
        async for topic in sliced(list(topics), time_slice):
            async for each in sliced(topic.partitions, time_slice):
                if topic.name and each.leader_id in self._addresses:
                    by_leader.setdefault(each.leader_id, []).append(TopicPartition(topic.name, each.partition_index))

        async def ask(leader_id: int) -> None:
            with suppress(ClientError):
                for partitions in split(by_leader[leader_id], PARTITIONS_PER_REQUEST):
                    timeout_ms = int(self._config.request_timeout_s * 1000)
                    request = build_list_offsets(partitions, timestamp, timeout_ms=timeout_ms, **options)
                    wanted = set(partitions)
                    async for name, code, offset in sliced(parse_list_offsets(await self.request(leader_id, request))):
                        if not code and (tp := TopicPartition(*name)) in wanted:
                            offsets[tp] = offset

        await ask_each(list(by_leader), ask)
        return offsets

    async def describe_topic_configs(self, names: Iterable[str]) -> dict[str, list[DescribeConfigsResourceResult]]:
        """Return all configs of each topic, including defaults. Topics with an error are omitted."""
        configs = {}
        for batch in split(list(names), TOPICS_PER_REQUEST):
            response = await self.request(None, build_describe_configs(TOPIC_RESOURCE, batch))
            for each in response.results[: len(batch)]:
                if not each.error_code and each.resource_name in batch and len(each.configs) <= MAX_CONFIGS_PER_TOPIC:
                    configs[each.resource_name] = each.configs
        return configs

    @asynccontextmanager
    async def _guard(self, node_id: int | None) -> AsyncIterator[None]:
        """Set the deadline, and convert any failure to a ClientError with a short, printable message."""
        if self._is_closed:
            raise BrokerConnectionError("The connections to the source have been closed")
        name = "the source" if node_id is None else f"source broker {node_id}"
        try:
            async with timeout(self._config.request_timeout_s):
                yield
        except OSError as error:
            error_type = AuthenticationError if is_rejection(error) else BrokerConnectionError
            raise error_type(to_printable(f"Cannot reach {name}: {describe_error(error)}")) from error
        except (ValueError, OverflowError) as error:
            raise BrokerConnectionError(f"Cannot reach {name}: invalid address or API version") from error
        except ClientError as error:
            error.message = to_printable(error.message)
            error.args = (error.message,)
            raise

    def _check_metadata(self, response: MetadataResponse) -> None:
        raise_for_error(response.error_code)
        cluster_id = response.cluster_id
        if not cluster_id or len(cluster_id) > MAX_CLUSTER_ID_LENGTH or not cluster_id.isprintable():
            raise ClientError("The source has no valid cluster id")
        self.cluster_id = self.cluster_id or cluster_id
        if cluster_id != self.cluster_id:
            raise ClientError(f"The source's address leads to cluster {cluster_id} instead of {self.cluster_id}")
        if not 0 < len(response.brokers) <= MAX_BROKERS:
            raise BrokerConnectionError(f"The source reports {len(response.brokers)} brokers")

    async def _find_address(self, node_id: int) -> _Address:
        if node_id not in self._addresses:
            await self.metadata([])
        if node_id not in self._addresses:
            raise BrokerConnectionError(f"Source broker {node_id} is not available")
        return self._addresses[node_id]

    async def _connect(self, node_id: int | None) -> AsyncConnection:
        if node_id is not None:
            return await self._open(await self._find_address(node_id))
        bootstrap_servers = parse_bootstrap_servers(self._properties.get("bootstrap.servers", ""))
        addresses = list(dict.fromkeys([*bootstrap_servers, *self._addresses.values()]))
        first = self._rotation % len(addresses)
        self._rotation += 1
        addresses = addresses[first:] + addresses[:first]
        connection, _ = await connect_to_any(addresses, self._open, AsyncConnection.close, rank_error=is_rejection)
        return connection

    async def _open(self, address: _Address) -> AsyncConnection:
        config = self._config
        if self._properties.get("security.protocol", "PLAINTEXT").upper() != "PLAINTEXT":
            if self._secured_config is None:
                self._secured_config = await self._run_login_step(self._load_security)
            config = self._secured_config
        connection = await AsyncConnection.open(
            *address,
            config,
            self._run_login_step,
            name="the source",
            decode_in_executor=self._run_in_executor,
            large_responses=self._large_responses,
        )
        try:
            request = MetadataRequest(topics=[], allow_auto_topic_creation=False)
            if any(connection.latest_usable_version(key) < version for key, version in MIN_VERSIONS.items()):
                raise ClientError("The source is older than Kafka 2.8. Upgrade it, or copy with MirrorMaker 2.")
            self._check_metadata(await connection.request(request, connection.latest_usable_version(request.API_KEY)))
        except BaseException:
            connection.close()
            raise
        return connection

    async def _run_login_step(self, call: Callable[[], T], /) -> T:
        """Use at most one thread, even after a timeout. In the executor, a silent token endpoint delays shutdown."""
        while self._login_step is not None and not self._login_step.done():
            await asyncio.wait([self._login_step])
        self._login_step = step = run_in_daemon_thread("mirror-login", call)
        step.add_done_callback(lambda _: step.cancelled() or step.exception())  # the caller may have timed out
        await asyncio.wait([step])
        return step.result()

    @cached_property
    def _config(self) -> ClientConfig:
        defaults = ClientConfig(
            client_id=self._client_id,
            request_timeout_s=REQUEST_TIMEOUT_S,
            max_response_bytes=MAX_RESPONSE_BYTES,
            max_response_elements=MAX_RESPONSE_ELEMENTS,
        )
        config = parse_client_config(self._properties, defaults)
        return config._replace(request_timeout_s=min(config.request_timeout_s, MAX_REQUEST_TIMEOUT_S))

    def _load_security(self) -> ClientConfig:
        """Check and load the TLS and SASL settings. Runs in a thread."""
        from odradek.broker.client.security import TOKEN_ENDPOINT_KEY, with_security

        properties = self._properties
        if properties.get(TOKEN_ENDPOINT_KEY) and properties[TOKEN_ENDPOINT_KEY] not in self._allowed_urls:
            raise ClientError(f"The value of {TOKEN_ENDPOINT_KEY} must be listed in the broker's {ALLOWED_URLS_KEY}")
        try:
            check_no_file_references(properties)
            if properties.get("sasl.jaas.config"):
                _, options = jaas.parse_jaas_config(properties["sasl.jaas.config"])
                check_no_file_references(options)
        except (InvalidConfig, jaas.JaasError) as error:
            raise ClientError(f"Invalid sasl.jaas.config or ssl.* setting: {error}") from error
        return with_security(self._config, properties)


async def ask_each(items: Sequence[T], ask: Callable[[T], Awaitable[None]]) -> None:
    """Call `ask` for several items at a time. The source must not decide how many responses are in memory."""
    remaining = iter(items)

    async def work() -> None:
        for item in remaining:
            await ask(item)

    await gather_inline(work() for _ in items[:MAX_CONCURRENT_REQUESTS])


def split(items: Sequence[T], size: int) -> list[Sequence[T]]:
    """Divide items into batches of at most `size`."""
    return [items[start : start + size] for start in range(0, len(items), size)]


def to_printable(text: str) -> str:
    """Shorten text that the source controls, and replace its control characters, for logs and terminals."""
    return "".join(character if character.isprintable() else "?" for character in text[:MAX_ERROR_LENGTH])
