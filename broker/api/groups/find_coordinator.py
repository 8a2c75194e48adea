"""Handler for FindCoordinator (key 10), versions 0 to 6.

v1 adds key types and an error message, and v3 is flexible. v4 adds batching with per-key errors. v6 adds the key type
for share-partitions, whose keys have the form group:topicId:partition.

The coordinator is the leader of the key's partition in the coordinator's internal topic. If that topic is missing, the
broker creates it before responding. Kafka instead returns COORDINATOR_NOT_AVAILABLE and relies on the client to retry.

See KafkaApis.handleFindCoordinatorRequest.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from odradek.broker.coordinator.share.state import SharePartitionKey
from odradek.broker.metadata.image import MetadataImage
from odradek.broker.network.route import RequestContext
from odradek.broker.runtime.waiting import MaybeAwaitable, then
from odradek.broker.security.acl import CLUSTER_ACTION, GROUP_DESCRIBE, TRANSACTIONAL_ID_DESCRIBE
from odradek.protocol.errors import ErrorCode
from odradek.protocol.messages.find_coordinator import (
    GROUP_KEY_TYPE,
    SHARE_KEY_TYPE,
    TRANSACTION_KEY_TYPE,
    Coordinator,
    FindCoordinatorRequest,
    FindCoordinatorResponse,
)

FIRST_BATCHED_VERSION: Final = 4
FIRST_VERSION_WITH_SHARE_KEYS: Final = 6


class CoordinatorLookup(Protocol):
    """The coordinator interface that FindCoordinator needs."""

    @property
    def is_internal_topic_missing(self) -> bool:
        """Whether `ensure_topic` must be called first."""

    async def ensure_topic(self) -> bool:
        """Create the coordinator's internal topic if needed, and return whether it is available."""

    def find_coordinator(self, key: str, /) -> int:
        """Return the node id of the coordinator for `key`, or NO_LEADER."""


class FindCoordinatorApi:
    """Handles FindCoordinator for groups, transactional ids and share-partitions.

    Args:
        image: Returns the current metadata image, which has the addresses of the other brokers.
    """

    def __init__(
        self,
        groups: CoordinatorLookup,
        transactions: CoordinatorLookup,
        node_id: int,
        image: Callable[[], MetadataImage],
        share_state: CoordinatorLookup,
    ) -> None:
        self._image = image
        self._coordinators = {GROUP_KEY_TYPE: groups, TRANSACTION_KEY_TYPE: transactions, SHARE_KEY_TYPE: share_state}
        self._node_id = node_id

    def find_coordinator(
        self, request: FindCoordinatorRequest, context: RequestContext
    ) -> MaybeAwaitable[FindCoordinatorResponse]:
        """Return the coordinator for each key."""
        key_type, version = request.key_type, context.api_version
        keys = request.coordinator_keys if version >= FIRST_BATCHED_VERSION else [request.key]
        lookup = self._coordinators.get(key_type)
        if lookup is None or (key_type == SHARE_KEY_TYPE and version < FIRST_VERSION_WITH_SHARE_KEYS):
            supported_types = "0 (a group), 1 (a transactional id) and, from version 6, 2 (a share-partition)"
            message = f"Key type {key_type} is not supported. Supported types are {supported_types}."
            return _build_response([_reject(key, ErrorCode.INVALID_REQUEST, message) for key in keys], version)
        denials = _find_denied_keys(keys, key_type, context)
        # A client without permission must not create the internal topic.
        must_create = lookup.is_internal_topic_missing and any(key not in denials for key in keys)
        return then(
            lookup.ensure_topic() if must_create else None,
            lambda _: _build_response(
                [self._describe(key, key_type, denials.get(key), context) for key in keys], version
            ),
        )

    def _describe(self, key: str, key_type: int, denial: ErrorCode | None, context: RequestContext) -> Coordinator:
        if denial is not None:
            return _reject(key, denial)
        node_id, listener = self._coordinators[key_type].find_coordinator(key), context.listener
        if node_id == self._node_id:
            host, port = listener.advertised_host, listener.advertised_port
            return Coordinator(key=key, node_id=node_id, host=host, port=port, error_message=None)
        broker = self._image().brokers.get(node_id)
        if broker is not None and not broker.fenced and (endpoint := broker.endpoint(listener.name)) is not None:
            return Coordinator(key=key, node_id=node_id, host=endpoint.host, port=endpoint.port, error_message=None)
        return _reject(key, ErrorCode.COORDINATOR_NOT_AVAILABLE)


def _reject(key: str, error: ErrorCode, message: str = "") -> Coordinator:
    return Coordinator(key=key, node_id=-1, host="", port=-1, error_code=error, error_message=message or error.text)


def _build_response(coordinators: list[Coordinator], version: int) -> FindCoordinatorResponse:
    if version >= FIRST_BATCHED_VERSION:
        return FindCoordinatorResponse(coordinators=coordinators)
    coordinator = coordinators[0]
    return FindCoordinatorResponse(
        error_code=coordinator.error_code,
        error_message=coordinator.error_message,
        node_id=coordinator.node_id,
        host=coordinator.host,
        port=coordinator.port,
    )


def _find_denied_keys(keys: list[str], key_type: int, context: RequestContext) -> dict[str, ErrorCode]:
    if key_type == SHARE_KEY_TYPE:
        if not context.is_authorized(CLUSTER_ACTION):
            return dict.fromkeys(keys, ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
        return {key: ErrorCode.INVALID_REQUEST for key in keys if not _is_share_partition_key(key)}
    is_group = key_type == GROUP_KEY_TYPE
    permission = GROUP_DESCRIBE if is_group else TRANSACTIONAL_ID_DESCRIBE
    code = ErrorCode.GROUP_AUTHORIZATION_FAILED if is_group else ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    return {key: code for key in keys if not context.is_authorized(permission, key)}


def _is_share_partition_key(key: str) -> bool:
    try:
        SharePartitionKey.parse(key)
    except ValueError:
        return False
    return True
