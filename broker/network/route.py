"""Routes and request contexts: the interface between connections and API handlers.

A handler is a function of `(request, context)`. It returns a response, None if the client expects no response, a
`DelayedOperation` that supplies the response later, or an awaitable of one of these. The dispatcher starts an awaitable
synchronously and without an asyncio task.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from struct import Struct
from typing import Any, Final, NamedTuple

from odradek.broker.quota.clients import RequestQuotas
from odradek.broker.security.acl import (
    ALL_AUTHORIZED_OPERATIONS,
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    Permission,
    ResourceType,
)
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.views import ListenerConfig
from odradek.protocol.api_keys import ApiKey

TIME_SLICE_NS: Final = 250_000
"""How long a connection may process requests before the event loop serves the other connections."""

_THROTTLE_TIME: Final = Struct(">i")


class CloseConnection(Exception):
    """Raised to close the connection instead of responding."""


class RequestContext:
    """The client, listener and header fields of the current request.

    A connection reuses one instance for consecutive requests, except that a pipelined request keeps its own.
    """

    def __init__(
        self,
        connection_id: int,
        listener: ListenerConfig,
        client_host: str,
        api_key: int = -1,
        api_version: int = -1,
        correlation_id: int = -1,
        client_id: str = "",
        *,
        principal: str = ANONYMOUS_PRINCIPAL,
        authorizer: StandardAuthorizer | None = None,
    ) -> None:
        self.connection_id, self.listener = connection_id, listener
        self.client_host, self.client_port = client_host, -1
        self.api_key, self.api_version = api_key, api_version
        self.correlation_id, self.client_id = correlation_id, client_id
        self.software_name = self.software_version = "unknown"  # reported by the client in ApiVersions
        self.principal = principal
        self.needs_login = False  # True on a SASL listener until the client has authenticated
        self.authorizer = authorizer  # set by the dispatcher; None if authorization is disabled
        self.group_id = ""  # set by the dispatcher for APIs that name one group, and not cleared by other requests
        self.request_quotas: RequestQuotas | None = None  # set until the response is encoded, if the client has a quota
        self.throttle_ms = 0  # set together with the response, to mute the connection for this long
        self.time_slice_end_ns = 0  # monotonic time at which a handler should stop running straight through
        self.should_close = False  # set by a handler instead of responding, as when a Produce with acks=0 fails
        # A handler sets this before it awaits in the middle of a state change, so that a disconnect does not cancel it.
        # If the client has only closed its sending side, the connection also waits for the delayed response.
        self.continues_after_disconnect = False
        # Whether views of the frame (`records`) stay valid until the handler returns. Otherwise they point into a
        # shared buffer, and the handler must copy them before it suspends.
        self.owns_frame = False

    def copy_client(self) -> RequestContext:
        """Return a context for the next request of the same connection."""
        other = RequestContext(self.connection_id, self.listener, self.client_host, principal=self.principal)
        other.needs_login, other.client_port, other.group_id = self.needs_login, self.client_port, self.group_id
        other.software_name, other.software_version = self.software_name, self.software_version
        return other

    @property
    def tenant(self) -> str:
        """The name under which this client gets memory and turns: its principal, or its address before its login."""
        return self.client_host if self.needs_login else self.principal

    def is_authorized(self, permission: Permission, name: str = CLUSTER_RESOURCE_NAME, *, audit: bool = True) -> bool:
        """Return whether the client may perform an operation on a resource. Always True without an authorizer.

        Args:
            name: The resource name; omitted for the cluster.
            audit: False if a denial is not an attempted access, as when a listing is filtered.
        """
        authorizer = self.authorizer
        return authorizer is None or authorizer.authorize(
            self.principal, self.client_host, permission, name, self.api_key if audit else None
        )

    def could_be_authorized(self, permission: Permission) -> bool:
        """Return whether an operation may be allowed on a resource whose name is not known yet."""
        authorizer = self.authorizer
        return authorizer is None or authorizer.could_authorize(self.principal, self.client_host, permission)

    def get_filter(self, permission: Permission) -> Callable[[str], bool] | None:
        """Return a function that tests a resource name without auditing, or None if there is no authorizer."""
        if self.authorizer is None:
            return None
        return partial(self.authorizer.authorize, self.principal, self.client_host, permission, api_key=None)

    def authorized_operations(self, resource_type: ResourceType, name: str) -> int:
        """Return the bit field of the operations that the client may perform on a resource (KIP-430).

        Args:
            resource_type: TOPIC, GROUP or CLUSTER.
        """
        if self.authorizer is None:
            return ALL_AUTHORIZED_OPERATIONS[resource_type]
        return self.authorizer.authorized_operations(self.principal, self.client_host, resource_type, name)

    def cluster_authorized_operations(self) -> int:
        """Return the bit field of the client's operations on the cluster, or 0 if it may not describe the cluster."""
        if not self.is_authorized(CLUSTER_DESCRIBE, audit=False):
            return 0
        return self.authorized_operations(ResourceType.CLUSTER, CLUSTER_RESOURCE_NAME)


class EncodedResponse(NamedTuple):
    """A response body that is already encoded in the requested version, without the header."""

    body: bytes
    throttle_time_position: int | None = None
    """Byte position of throttle_time_ms in the body, or None if this version has no such field."""

    def with_throttle_time(self, throttle_time_ms: int) -> EncodedResponse:
        """Return a copy with the throttle time set, or self if this version has no such field."""
        start = self.throttle_time_position
        if start is None:
            return self
        end = start + _THROTTLE_TIME.size
        return self._replace(body=self.body[:start] + _THROTTLE_TIME.pack(throttle_time_ms) + self.body[end:])


Handler = Callable[[Any, RequestContext], Any]


@dataclass(frozen=True, slots=True)
class Route:
    """An API's version range and handler.

    Attributes:
        api_key: The API.
        min_version: Lowest advertised version.
        max_version: Highest advertised version.
        handler: Handles decoded requests.
        permissions: The permissions that the handler checks. Empty if every client may use the API.
        reject_below_version: Versions below this are rejected although they are advertised. -1 rejects none. Only
            Produce sets this, because librdkafka before 2.11.1 disables some compression codecs unless Produce v0 is
            advertised.
        is_quota_exempt: True for inter-broker requests, which are not throttled if the sender has CLUSTER_ACTION.
        is_pipelined: Whether a connection may process further requests of this API while a response is delayed.
        is_listing: Whether a small request can make the handler list state of any size, such as all groups. The
            dispatcher then limits how many requests of this API run at a time. A function decides per request.
        is_rebalance: Whether a request waits for the other members of its group. Large requests of these APIs have
            their own slots, because a rebalance has a deadline, and need them only to be decoded.
        has_group_id: Whether a request has a group id that the response does not repeat.
        is_forwardable: Whether another broker may send the request in an Envelope, on behalf of a console user. Such
            an API must not change ACLs, credentials or configs.
        is_on_controller: Whether controller listeners also serve the API (KIP-919).
    """

    api_key: ApiKey
    min_version: int
    max_version: int
    handler: Handler
    permissions: tuple[Permission, ...]
    reject_below_version: int = -1
    is_quota_exempt: bool = False
    is_pipelined: bool = False
    is_listing: bool | Callable[[Any], bool] = False
    is_rebalance: bool = False
    has_group_id: bool = False
    is_forwardable: bool = False
    is_on_controller: bool = False

    @property
    def min_accepted_version(self) -> int:
        """The lowest version that is accepted."""
        return self.min_version if self.reject_below_version < 0 else self.reject_below_version

    def supports(self, version: int) -> bool:
        """Return True if requests of this version are accepted."""
        return self.min_accepted_version <= version <= self.max_version
