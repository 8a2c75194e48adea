"""Sends Kafka requests as the user of an HTTP request, so that ACLs, quotas, limits and the audit log apply."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping
from functools import partial
from math import ceil
from types import SimpleNamespace
from typing import Any, TypeVar

from odradek.broker.admin.client import BuildRequest, GetResults, ParseResponse, PartitionResults, Topic
from odradek.broker.admin.errors import MAY_TAKE_EFFECT, OperationError
from odradek.broker.api.forwarding import ForwardingError
from odradek.broker.client.cluster import TopicPartition
from odradek.broker.client.connection_state import decode_response, encode_request
from odradek.broker.client.errors import ResponseError
from odradek.broker.client.requests import build_list_offsets, get_group_result, parse_list_offsets
from odradek.broker.metadata.image import NO_LEADER, MetadataImage
from odradek.broker.metadata.topic_names import INTERNAL_TOPICS
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.slicing import sliced
from odradek.broker.runtime.timeouts import loop_time_s
from odradek.broker.security.acl import GROUP_DELETE, GROUP_READ, TOPIC_DELETE, TOPIC_DESCRIBE
from odradek.broker.web.server import HttpError, HttpUser
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.fetch import FetchRequest
from odradek.protocol.messages.find_coordinator import FindCoordinatorRequest
from odradek.storage import types

T = TypeVar("T")

CLIENT_ID = "odradek-console"
UNAVAILABLE = "503 Service Unavailable"
MAX_THROTTLE_WAIT_S = 1.0
"""A longer wait would let a throttled user occupy the slots for pages and searches, which all users share."""


class QuotaExceeded(HttpError):
    """A request was not sent, because its user is throttled."""


class Throttles:
    """Delays throttled users. The broker would mute their connections, but each console request has its own."""

    def __init__(self) -> None:
        self._deadlines_s: dict[Hashable, float] = {}

    def add(self, key: Hashable, throttle_ms: int) -> None:
        """Record the throttle time of a response, and drop the throttles that have ended."""
        if throttle_ms > 0:
            now_s = loop_time_s()
            self._deadlines_s = {each: end_s for each, end_s in self._deadlines_s.items() if end_s > now_s}
            self._deadlines_s[key] = max(self._deadlines_s.get(key, 0.0), now_s + throttle_ms / 1000)

    async def wait(self, key: Hashable) -> None:
        """Wait for a short throttle to end, or raise QuotaExceeded."""
        wait_s = self._deadlines_s.get(key, 0.0) - loop_time_s()
        if wait_s > MAX_THROTTLE_WAIT_S:
            raise QuotaExceeded("429 Too Many Requests", f"your quota is exceeded; try again in {ceil(wait_s)} seconds")
        if wait_s > 0:
            await asyncio.sleep(wait_s)


class ConsoleClient:
    """A Kafka client for one HTTP request. It never retries, and its requests may run concurrently.

    Args:
        run_in_executor: Encodes requests and decodes responses.
        throttles: Shared by all HTTP requests.
    """

    timeout_ms = 10_000

    def __init__(
        self, components: MonitoredComponents, user: HttpUser, run_in_executor: RunInExecutor, throttles: Throttles
    ) -> None:
        self._components = components
        self._user = user
        self._run_in_executor = run_in_executor
        self._throttles = throttles

    @property
    def image(self) -> MetadataImage:
        """The current metadata, not filtered by ACLs. Raises HttpError (503) while the broker is starting."""
        coordinators = self._components.get_coordinators()
        if coordinators is None:
            raise HttpError(UNAVAILABLE, "the broker is not ready")
        return coordinators.image

    async def request(self, message: Any, *, node_id: int | None = None, version: int | None = None) -> Any:
        """Send a request and return the decoded response, which may contain error codes.

        Args:
            message: A request from `odradek.protocol.messages`.
            node_id: The broker; None for this one. Other brokers accept only `forwarding.FORWARDED_APIS`.
            version: The highest API version to use; None for the latest, which may identify topics by id.

        Raises:
            HttpError: The broker is not ready, is unreachable or did not respond (503). The request may take effect.
            QuotaExceeded: That broker has throttled the user's requests to this API.
        """
        components = self._components
        forwarder = components.get_forwarder() if components.lifecycle.current_phase == "running" else None
        if forwarder is None:
            raise HttpError(UNAVAILABLE, "the broker is not ready")
        peer_id = None if node_id == components.config.node_id else node_id
        throttle_key = self._user.principal, peer_id, message.API_KEY
        await self._throttles.wait(throttle_key)
        max_version = message.MAX_VERSION if version is None else version
        # A search sends hundreds of fetches, whose records are not copied. A thread would cost more than it saves.
        run = _run_inline if isinstance(message, FetchRequest) else self._run_in_executor
        try:
            api_version = await forwarder.negotiate_version(peer_id, message.API_KEY, max_version)
            frame = await forwarder.send(
                await run(lambda: bytes(encode_request(message, api_version, 0, CLIENT_ID))),
                principal=self._user.principal,
                host=self._user.host,
                node_id=peer_id,
            )
        except ForwardingError as error:
            raise HttpError(UNAVAILABLE, str(error)) from error
        response = await run(partial(decode_response, message.API_KEY, api_version, frame))
        self._throttles.add(throttle_key, getattr(response, "throttle_time_ms", 0))
        return response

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
        """See `AdminClient`. The result is logged and counted.

        Raises:
            OperationError: There was no response.
            QuotaExceeded: The request was not sent.
        """
        permission = GROUP_DELETE if message.API_KEY == ApiKey.DELETE_GROUPS else GROUP_READ
        if group_id is not None and self._user.is_authorized(permission, group_id):  # otherwise this broker denies it
            node_id = await self.find_coordinator(group_id)
        outcome = "NO_RESPONSE"
        try:
            response = await self.request(message, node_id=node_id)
            outcome = ErrorCode.for_code(next((r.error_code for r in get_results(response) if r.error_code), 0)).name
            return response
        except QuotaExceeded:
            outcome = ErrorCode.THROTTLING_QUOTA_EXCEEDED.name
            raise
        except HttpError as error:
            raise OperationError(f"No response: {error}. {MAY_TAKE_EFFECT}") from None
        finally:
            self._components.audit.record_console_action(
                action, principal=self._user.principal, host=self._user.host, error=outcome, details=details
            )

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

        def get_results(response: Any) -> Iterable[Any]:
            return (SimpleNamespace(error_code=code) for _, code, _ in parse_response(response))

        async def send(node_id: int, led: list[TopicPartition]) -> Any:
            request = await self.compute(partial(build_request, led))
            # This broker denies and audits a forbidden deletion, so that it costs the other brokers nothing.
            is_authorized = all(self._user.is_authorized(TOPIC_DELETE, topic) for topic in {tp.topic for tp in led})
            target = node_id if is_authorized else None
            return await self.send_change(action, request, get_results, details=get_details(led), node_id=target)

        return await self._call_leaders(partitions, send, parse_response)

    async def list_offsets(
        self, partitions: Iterable[TopicPartition], timestamp: int, *, wait_if_offline: bool = True
    ) -> PartitionResults:
        """See `AdminClient`."""

        async def send(node_id: int, led: list[TopicPartition]) -> Any:
            request = await self.compute(partial(build_list_offsets, led, timestamp, timeout_ms=self.timeout_ms))
            return await self.request(request, node_id=node_id)

        return await self._call_leaders(partitions, send, parse_list_offsets)

    async def _call_leaders(
        self,
        partitions: Iterable[TopicPartition],
        send: Callable[[int, list[TopicPartition]], Awaitable[Any]],
        parse_response: ParseResponse,
    ) -> PartitionResults:
        results: PartitionResults = {}
        by_leader: dict[int, list[TopicPartition]] = {}
        async for tp in sliced(partitions):
            try:
                by_leader.setdefault(self.find_leader(*tp), []).append(tp)
            except HttpError as error:
                results[tp] = ResponseError(ErrorCode.LEADER_NOT_AVAILABLE, f"{error}."), None
        for node_id, led in by_leader.items():
            try:
                async for tp, code, offset in sliced(parse_response(await send(node_id, led))):
                    results[tp] = ResponseError(code) if code else None, offset
            except (HttpError, OperationError) as error:
                results |= dict.fromkeys(led, (ResponseError(ErrorCode.BROKER_NOT_AVAILABLE, str(error)), None))
        return results

    async def request_group(self, group_id: str, message: Any, *, version: int | None = None) -> Any:
        """See `AdminClient`."""
        node_id = await self.find_coordinator(group_id)
        return get_group_result(await self.request(message, node_id=node_id, version=version))

    async def find_topics(self, names: Collection[str]) -> dict[str, Topic]:
        """See `AdminClient`."""
        return {name: topic async for name in sliced(names) if (topic := self.find_topic(name))}

    def find_topic(self, name: str) -> Topic | None:
        """Return a topic, or None if it does not exist or the user may not describe it."""
        image = self.image
        if (topic := image.topics_by_name.get(name)) is None or not self._user.is_authorized(TOPIC_DESCRIBE, name):
            return None
        return Topic(name, topic.topic_id, len(topic.partitions), name in INTERNAL_TOPICS, image.is_mirror_topic(name))

    async def compute(self, function: Callable[[], T]) -> T:
        """See `AdminClient`."""
        return await self._run_in_executor(function)

    def find_leader(self, topic: str, partition: int) -> int:
        """Return the node id of a partition's leader.

        Raises:
            HttpError: The partition does not exist or the user may not describe it (404), or it has no leader (503).
        """
        state = self.image.partition(types.TopicPartition(topic, partition))
        if state is None or not self._user.is_authorized(TOPIC_DESCRIBE, topic):
            raise HttpError("404 Not Found", "partition not found")
        if state.leader == NO_LEADER:
            raise HttpError(UNAVAILABLE, f"partition {partition} has no leader")
        return state.leader

    async def find_coordinator(self, group_id: str) -> int:
        """Return the node id of a group's coordinator. Like FindCoordinator, this may create the offsets topic.

        Raises:
            HttpError: The user may not describe the group (404), or the coordinator is unavailable (503).
        """
        (coordinator,) = (await self.request(FindCoordinatorRequest(coordinator_keys=[group_id]))).coordinators
        if coordinator.error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED:
            raise HttpError("404 Not Found", "group not found")
        if coordinator.error_code:
            raise HttpError(UNAVAILABLE, "the group coordinator is not available")
        return int(coordinator.node_id)


async def _run_inline(call: Callable[[], Any]) -> Any:
    return call()
