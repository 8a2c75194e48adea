"""Executes registry requests on the leader of `_schemas`, to which the other brokers forward them in an Envelope.

A forwarded request is the method, a space, the target, a newline and the body. Its reply is the status in two bytes and
the body. See docs/design/adr/0036-schema-registry.md.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from odradek.broker.api.forwarding import SCHEMA_REGISTRY_PREFIX, ForwardingError, RequestForwarder
from odradek.broker.coordinator.errors import GroupIdNotFound
from odradek.broker.coordinator.group.classic.group import ClassicGroup
from odradek.broker.coordinator.group.coordinator import GroupCoordinator
from odradek.broker.coordinator.schema.coordinator import SchemaCoordinator
from odradek.broker.coordinator.schema.state import RegistryState
from odradek.broker.coordinator.schema.store import TOPIC_CONFIGS, SchemaStore
from odradek.broker.metadata.controller.base import Controller
from odradek.broker.metadata.controller.topics import NewTopic
from odradek.broker.metadata.errors import TopicAlreadyExists
from odradek.broker.metadata.image import NO_LEADER
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.schemas.errors import RegistryError, error_response
from odradek.broker.schemas.errors import RegistryErrorCode as Code
from odradek.broker.schemas.formats.model import SchemaError
from odradek.broker.schemas.interfaces import RestRequest, RestResponse, SchemaProcessor, SchemaProcessUnavailable
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.broker.web.registry.api import ListBuffers, RoutedRequest
from odradek.broker.web.server import MAX_BODY_BYTES, HttpUser
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import BrokerConfig
from odradek.protocol.errors import KafkaError
from odradek.protocol.records.errors import RecordsError
from odradek.protocol.stored.schema_registry import encode_json
from odradek.storage.env.log_rate_limiter import LogRateLimiter
from odradek.storage.errors import RecordListTooLarge, RecordTooLarge
from odradek.storage.segment.names import SCHEMAS_TOPIC

logger = logging.getLogger(__name__)

TIMEOUT_S = 14.0
"""Shorter than the timeout of an Envelope, so that the leader's own error reaches the client."""
MAX_TARGET_BYTES = 8192
_ELECTION_PROTOCOL = "sr"
_ELECTION_QUERY = RestRequest("ELECTION", "/")
"""Asks a group coordinator whether other registries are running. It cannot be sent over HTTP."""


class RegistryService:
    """The built-in `SchemaRegistry`.

    Args:
        get_groups: Returns None unless the broker is running.
        get_forwarder: Called only while the broker is running.

    Attributes:
        response_counts: By HTTP status, for the requests that were not forwarded to this broker.
    """

    def __init__(
        self,
        *,
        config: BrokerConfig,
        controller: Controller,
        store: SchemaStore,
        processor: SchemaProcessor,
        max_list_bytes: int,
        authorizer: StandardAuthorizer | None,
        audit: AuditLog,
        get_groups: Callable[[], GroupCoordinator | None],
        get_forwarder: Callable[[], RequestForwarder],
    ) -> None:
        self._config = config
        self._controller = controller
        self.store = store
        self._processor = processor
        self._audit = audit
        self._lists = ListBuffers(max_list_bytes)
        self._authorizer = authorizer
        self._get_groups = get_groups
        self._get_forwarder = get_forwarder
        self._failure_log = LogRateLimiter(30.0)
        self.response_counts = Counter(dict.fromkeys((200, 500), 0))

    async def request(self, request: RestRequest, *, principal: str, host: str) -> RestResponse:
        """See `SchemaRegistry`."""
        try:
            response = await self._respond(self._execute(request, principal, host, may_forward=True))
        except Exception:  # the caller logs it
            self.response_counts[500] += 1
            raise
        self.response_counts[response.status] += 1
        return response

    async def serve_peer(self, call: bytes, principal: str, host: str) -> bytes:
        """Execute a request that another broker has forwarded, and return the reply."""
        head, _, body = call.partition(b"\n")
        method, _, target = head[:MAX_TARGET_BYTES].decode(errors="replace").partition(" ")
        request = RestRequest(method, target, body)
        if len(head) > MAX_TARGET_BYTES or len(body) > MAX_BODY_BYTES:  # without ACLs, any client can send an Envelope
            response = error_response(413, "The request is too large.")
        elif request == _ELECTION_QUERY:
            response = await self._respond(self._query_election())
        else:
            response = await self._respond(self._execute(request, principal, host, may_forward=False))
        return response.status.to_bytes(2) + response.body

    async def _respond(self, execution: Awaitable[RestResponse]) -> RestResponse:
        try:
            async with timeout(TIMEOUT_S):
                return await execution
        except RegistryError as error:
            code, message = error.code, str(error)
        except (RecordTooLarge, RecordListTooLarge):
            code, message = Code.SCHEMA_TOO_LARGE, f"The schema exceeds max.message.bytes of {SCHEMAS_TOPIC}."
        except (KafkaError, RecordsError, SchemaProcessUnavailable) as error:
            code, message = Code.STORE_ERROR, f"The registry is unavailable: {str(error) or type(error).__name__}"
        except SchemaError as error:
            code, message = Code.INVALID_SCHEMA, f"Invalid schema: {error}"
        except ForwardingError as error:
            code, message = Code.FORWARDING_FAILED, f"Forwarding the request failed: {error}"
        except TimeoutError:
            code, message = Code.OPERATION_TIMEOUT, "The operation timed out."
        response = error_response(code, message)
        if response.status >= 500 and self._failure_log.allow(loop_time_s(), code):
            logger.warning("schema registry request failed error=%s reason=%s", code.name, message)
        return response

    def _require_running(self) -> GroupCoordinator:
        if (groups := self._get_groups()) is None:
            raise RegistryError(Code.UNKNOWN_LEADER, "The broker is starting or shutting down.")
        return groups

    async def _execute(self, request: RestRequest, principal: str, host: str, *, may_forward: bool) -> RestResponse:
        self._require_running()
        routed = RoutedRequest(request, HttpUser(principal, host, self._authorizer), self._controller.image.cluster_id)
        leader = await self._find_leader(should_create=routed.may_create_state)
        if leader not in (None, self._config.node_id):
            if leader == NO_LEADER or not may_forward:
                raise RegistryError(Code.UNKNOWN_LEADER, f"The leader of {SCHEMAS_TOPIC} is changing.")
            return await self._forward(leader, request, principal, host)
        state = RegistryState(self._config.schema_compatibility_level) if leader is None else await self.store.read()
        audit = partial(self._audit.record_change, principal=principal, host=host)
        coordinator = SchemaCoordinator(self.store, self._processor, self._check_no_other_registry, audit)
        body = await self.store.budget.retry_while_busy(lambda: routed.execute(state, coordinator, self._lists))
        return RestResponse(200, body)

    async def _find_leader(self, *, should_create: bool) -> int | None:
        """Return the leader's node id, or None if the topic does not exist."""
        controller = self._controller
        if SCHEMAS_TOPIC not in controller.image.topics_by_name:
            if should_create:
                new_topic = NewTopic(SCHEMAS_TOPIC, 1, configs=tuple(TOPIC_CONFIGS.items()))
                (result,) = await controller.create_topics([new_topic])
                if result.error is not None and not isinstance(result.error, TopicAlreadyExists):
                    raise RegistryError(Code.STORE_ERROR, f"Cannot create {SCHEMAS_TOPIC}: {result.error}")
            await controller.refresh()  # another broker may just have created it
        topic = controller.image.topics_by_name.get(SCHEMAS_TOPIC)
        if topic is None:
            return None if controller.is_available and self.store.has_lease() and not should_create else NO_LEADER
        if len(topic.partitions) != 1:
            message = f"{SCHEMAS_TOPIC} must have exactly one partition. Disable the registry to replace the topic."
            raise RegistryError(Code.STORE_ERROR, message)
        return topic.partitions[0].leader

    async def _forward(self, node_id: int, request: RestRequest, principal: str, host: str) -> RestResponse:
        call = SCHEMA_REGISTRY_PREFIX + f"{request.method} {request.target}\n".encode() + request.body
        reply = await self._get_forwarder().send(call, principal=principal, host=host, node_id=node_id)
        return RestResponse(int.from_bytes(reply[:2]), reply[2:])

    async def _check_no_other_registry(self) -> None:
        """Confluent's registry and Karapace elect their writer in a group, so it has members while they run."""
        group_id, groups = self._config.schema_registry_election_group_id, self._require_running()
        if not group_id or groups.is_internal_topic_missing:
            return
        node_id = groups.find_coordinator(group_id)
        if node_id in (self._config.node_id, NO_LEADER):
            response = await self._query_election()
        else:
            response = await self._forward(node_id, _ELECTION_QUERY, ANONYMOUS_PRINCIPAL, "0.0.0.0")
        if response.status != 200:
            raise RegistryError(Code.STORE_ERROR, f"The coordinator of the group '{group_id}' is not available.")
        if response.body != b"false":
            message = f"Another registry is running: the group '{group_id}' has members. Stop it to allow writes here."
            raise RegistryError(Code.STORE_ERROR, message)

    async def _query_election(self) -> RestResponse:
        try:
            group = self._require_running().get_group(self._config.schema_registry_election_group_id)
        except GroupIdNotFound:
            group = None
        is_active = isinstance(group, ClassicGroup) and group.protocol_type == _ELECTION_PROTOCOL and group.members
        return RestResponse(200, encode_json(bool(is_active)))
