"""Sends requests on behalf of a console user, to this broker or, in an Envelope (key 58, version 0), to another one.

A request for this broker uses a connection over a socket pair, so it passes through the same limits, dispatcher, ACLs
and quotas as any client's. The broker that receives an Envelope executes its content in the same way.

Envelope is served only in cluster mode and is never advertised. Unlike in Kafka, brokers receive it instead of
controllers, and the principal is plain UTF-8. See KIP-590 and docs/design/adr/0031-console-actions.md.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import ip_address

from odradek.broker.api.routes import ROUTES
from odradek.broker.client.peers import MAX_ENVELOPE_CONNECTIONS, MAX_SCHEMA_LOOKUP_CONNECTIONS, Peers, PeerUnavailable
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.network.socket_server import SocketServer
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.timeouts import timeout
from odradek.broker.schemas.subjects import GUID_PATTERN, SCHEMA_ID_LOOKUP
from odradek.broker.security.acl import CLUSTER_ACTION, CLUSTER_RESOURCE_NAME, PRINCIPAL_WITHOUT_ACLS
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.errors import ErrorCode
from odradek.protocol.headers import SIZE_PREFIX_BYTES
from odradek.protocol.messages.envelope import EnvelopeRequest, EnvelopeResponse

MAX_RESPONSE_BYTES = 15 * 1024 * 1024
"""Leaves room for the Envelope within the limit of `PeerClient`."""
TIMEOUT_S = 15.0
MAX_LOCAL_REQUESTS = 16
FORWARDED_APIS = frozenset(key for key, route in ROUTES.items() if route.is_forwardable)
"""The APIs that an Envelope may contain."""
CONSOLE_READ_PREFIX = b"\xff\xff"
"""In place of an API key, marks the content of an Envelope as a call of a console reader (`console.peers`)."""
SCHEMA_REGISTRY_PREFIX = b"\xff\xfe"
"""In place of an API key, marks a request to the schema registry (`registry.service`)."""
_SCHEMA_PATH = rf"schemas/(ids/\d{{1,10}}|guids/{GUID_PATTERN})"
_SCHEMA_LOOKUP_TARGET = SCHEMA_ID_LOOKUP.replace("?", r"\?").format(path=_SCHEMA_PATH, subject=r"[\w.-]+")
_SCHEMA_LOOKUP = re.compile(SCHEMA_REGISTRY_PREFIX + f"GET {_SCHEMA_LOOKUP_TARGET}\n".encode())
"""The request of `SchemaIdCache`, which never waits for a schema process."""
_SERVICE_NAMES = {CONSOLE_READ_PREFIX: "console", SCHEMA_REGISTRY_PREFIX: "schema registry"}
_MAX_UNVERIFIED_PRINCIPAL_LENGTH = 1024


class ForwardingError(Exception):
    """A request got no response. It may still take effect."""


class RequestForwarder:
    """Executes requests with the identity of a console user, and handles the Envelopes of other brokers.

    Args:
        socket_server: Serves the requests for this broker.
        read_console: Given a call, a principal and a host, runs a console reader and returns the encoded reply.
        serve_registry: Like `read_console`, for the schema registry.
    """

    def __init__(
        self,
        socket_server: SocketServer,
        peers: Peers,
        read_console: Callable[[bytes, str, str], Awaitable[bytes]] | None = None,
        serve_registry: Callable[[bytes, str, str], Awaitable[bytes]] | None = None,
    ) -> None:
        self._services = {CONSOLE_READ_PREFIX: read_console, SCHEMA_REGISTRY_PREFIX: serve_registry}
        self._socket_server = socket_server
        self._peers = peers
        # Per destination, so that two brokers cannot deadlock and a frozen one does not delay requests for the others.
        self._slots: dict[int | None, FairSemaphore] = defaultdict(
            partial(FairSemaphore, MAX_ENVELOPE_CONNECTIONS), {None: FairSemaphore(MAX_LOCAL_REQUESTS)}
        )
        self._schema_lookup_slots: dict[int | None, FairSemaphore] = defaultdict(
            partial(FairSemaphore, MAX_SCHEMA_LOOKUP_CONNECTIONS)
        )

    def routes(self) -> dict[ApiKey, Route]:
        """Return the route of Envelope, which is not in `ROUTES` because it is never advertised."""
        return {
            ApiKey.ENVELOPE: Route(
                ApiKey.ENVELOPE, 0, 0, self.envelope, permissions=(CLUSTER_ACTION,), is_quota_exempt=True
            )
        }

    async def negotiate_version(self, node_id: int | None, api_key: ApiKey, max_version: int) -> int:
        """Return the API version in which to encode a request for `send`, or raise ForwardingError."""
        try:
            return (
                max_version if node_id is None else await self._peers.negotiate_version(node_id, api_key, max_version)
            )
        except PeerUnavailable as error:
            raise ForwardingError(f"broker {node_id} is not available") from error

    async def send(self, frame: bytes, *, principal: str, host: str, node_id: int | None = None) -> bytes:
        """Execute a request that expects a response.

        Args:
            frame: The request header and body, without the size prefix.
            principal: The user for ACLs, quotas and the audit log.
            host: The user's IP address.
            node_id: Another broker, or None for this one.

        Returns:
            The response header and body, without the size prefix.

        Raises:
            ForwardingError: The broker is unavailable, rejected the request or sent too large a response.
        """
        slots = self._schema_lookup_slots if _SCHEMA_LOOKUP.fullmatch(frame) else self._slots
        try:
            async with timeout(TIMEOUT_S), slots[node_id].hold(principal):
                if node_id is None:
                    return await self._send_locally(frame, principal, host)
                return await self._send_to_peer(frame, principal, host, node_id)
        except TimeoutError:
            raise ForwardingError("the request timed out") from None
        except (OSError, EOFError) as error:
            raise ForwardingError("the broker closed the connection without a response") from error

    async def _send_locally(self, frame: bytes, principal: str, host: str) -> bytes:
        if (prefix := frame[:2]) in self._services:
            if (serve := self._services[prefix]) is None:
                raise ForwardingError(f"the {_SERVICE_NAMES[prefix]} is disabled")
            reply = await serve(frame.removeprefix(prefix), principal, host)
            if len(reply) > MAX_RESPONSE_BYTES:
                raise ForwardingError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes")
            return reply
        with self._socket_server.connect_in_process(principal, host) as sock:
            sock.setblocking(False)
            await asyncio.sleep(0)  # other clients wait for each step, so the steps are kept short
            await asyncio.get_running_loop().sock_sendall(sock, len(frame).to_bytes(SIZE_PREFIX_BYTES) + frame)
            size = int.from_bytes(await _receive(sock, SIZE_PREFIX_BYTES))
            if size > MAX_RESPONSE_BYTES:
                raise ForwardingError(f"the response exceeds {MAX_RESPONSE_BYTES} bytes")
            return await _receive(sock, size)

    async def _send_to_peer(self, frame: bytes, principal: str, host: str, node_id: int) -> bytes:
        envelope = EnvelopeRequest(
            request_data=frame, request_principal=principal.encode(), client_host_address=ip_address(host).packed
        )
        try:
            response = await self._peers.request(node_id, envelope, 0, timeout_s=TIMEOUT_S)
        except PeerUnavailable as error:
            raise ForwardingError(f"broker {node_id} is not available") from error
        if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            self._peers.report_denied(node_id)
            raise ForwardingError(f"broker {node_id} does not let this broker forward requests; see the broker log")
        if response.error_code:
            raise ForwardingError(f"the request failed on broker {node_id}")
        return bytes(response.response_data)

    async def envelope(self, request: EnvelopeRequest, context: RequestContext) -> EnvelopeResponse:
        """Execute the enclosed request as the enclosed principal."""
        if context.listener.name != self._socket_server.inter_broker_listener.name or not _may_forward(context):
            return EnvelopeResponse(response_data=None, error_code=ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
        try:
            principal = bytes(request.request_principal or b"").decode()
            host = str(ip_address(bytes(request.client_host_address)))
        except ValueError:
            principal = host = ""
        api_key = bytes(request.request_data[:2])
        if not principal or not (api_key in self._services or int.from_bytes(api_key) in FORWARDED_APIS):
            return EnvelopeResponse(response_data=None, error_code=ErrorCode.INVALID_REQUEST)
        # Without an authorizer, any client can send an Envelope and could charge another user's quota.
        # The registry uses the identity only to admit new state. A forged one gains nothing that writing to _schemas
        # does not (ADR 31).
        keeps_user = api_key == SCHEMA_REGISTRY_PREFIX and len(principal) <= _MAX_UNVERIFIED_PRINCIPAL_LENGTH
        if context.authorizer is None and not keeps_user:
            principal, host = context.principal, context.client_host
        frame = bytes(request.request_data)
        try:
            response = await self.send(frame, principal=principal, host=host)
        except ForwardingError:
            return EnvelopeResponse(response_data=None, error_code=ErrorCode.UNKNOWN_SERVER_ERROR)
        return EnvelopeResponse(response_data=response)


async def _receive(sock: socket.socket, size: int) -> bytes:
    """Read exactly `size` bytes, or raise EOFError."""
    chunks = []
    while size:
        chunks.append(await asyncio.get_running_loop().sock_recv(sock, size))
        if not chunks[-1]:
            raise EOFError
        size -= len(chunks[-1])
    return b"".join(chunks)


def _may_forward(context: RequestContext) -> bool:
    """Return whether the sender has CLUSTER_ACTION as a super user, or by an ACL that does not cover everyone."""
    authorizer = context.authorizer
    if authorizer is None or authorizer.is_super_user(context.principal):
        return True
    return (
        context.is_authorized(CLUSTER_ACTION)
        and context.principal != ANONYMOUS_PRINCIPAL
        and not authorizer.authorize(
            PRINCIPAL_WITHOUT_ACLS, context.client_host, CLUSTER_ACTION, CLUSTER_RESOURCE_NAME, None
        )
    )
