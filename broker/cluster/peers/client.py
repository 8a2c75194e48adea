"""An asynchronous client for requests to other brokers, on the inter-broker listener.

Each peer has a small pool of connections with one request in flight each, because a broker handles the requests of a
connection one at a time. The client never retries: after any failure it closes the connection, and the request may or
may not take effect, even later.

Mirrors Kafka's InterBrokerSendThread.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from odradek.broker.metadata.image import EndpointImage, MetadataImage
from odradek.broker.runtime.backoff import Backoff
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.security.errors import LoginFailed, describe_error
from odradek.broker.security.sasl_client import SaslExchange, SaslLogin
from odradek.protocol.api_keys import VERSIONS, ApiKey
from odradek.protocol.codec.compiler import read_tags
from odradek.protocol.codec.serde import decode, encode_bytes
from odradek.protocol.errors import ProtocolError
from odradek.protocol.headers import SIZE_PREFIX_BYTES, encode_request_header
from odradek.protocol.messages import RESPONSES
from odradek.protocol.messages.sasl_authenticate import SaslAuthenticateRequest
from odradek.protocol.messages.sasl_handshake import SaslHandshakeRequest

if TYPE_CHECKING:
    from ssl import SSLContext

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_S = 5.0
MAX_CONNECTIONS = 4
MAX_PENDING_REQUESTS = 256
"""Per peer, including the requests in flight."""
MAX_RESPONSE_BYTES = 16 * 1024 * 1024
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.05, 1.0
LOG_INTERVAL_S = 30.0
SESSION_USE_FRACTION = 0.85
"""A connection is replaced after this fraction of its SASL session's lifetime (KIP-368)."""
_CORRELATION_ID_BYTES = 4


class PeerUnavailable(Exception):
    """A request to another broker got no response. It may still take effect."""


class PeerSecurity(NamedTuple):
    """How to authenticate to other brokers.

    Attributes:
        get_tls_context: Returns a client context with the current certificates. None connects without TLS.
        login: None connects without SASL.
    """

    get_tls_context: Callable[[], Awaitable[SSLContext]] | None = None
    login: SaslLogin | None = None


class _Connection:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, client_id: str) -> None:
        self._reader = reader
        self._writer = writer
        self._client_id = client_id
        self._correlation_id = 0
        self._expires_s = math.inf

    @property
    def is_usable(self) -> bool:
        return not (self._reader.at_eof() or self._writer.is_closing() or time.monotonic() >= self._expires_s)

    def close(self) -> None:
        self._writer.transport.abort()

    async def request(self, message: Any, version: int) -> Any:
        api_key = message.API_KEY
        self._correlation_id = (self._correlation_id + 1) % (1 << 31)
        frame = encode_request_header(api_key, version, self._correlation_id, self._client_id)
        frame += encode_bytes(message, version)
        self._writer.write(len(frame).to_bytes(SIZE_PREFIX_BYTES) + frame)
        size = int.from_bytes(await self._reader.readexactly(SIZE_PREFIX_BYTES))
        if not _CORRELATION_ID_BYTES < size <= MAX_RESPONSE_BYTES:
            raise ProtocolError(f"invalid response size {size}")
        frame = await self._reader.readexactly(size)
        position = _CORRELATION_ID_BYTES
        if int.from_bytes(frame[:position]) != self._correlation_id:
            raise ProtocolError("unexpected correlation id")
        if version >= VERSIONS[api_key].flexible_since:
            position = read_tags(frame, position, size)[1]
        return decode(RESPONSES[api_key], version, frame, position)

    async def authenticate(self, login: SaslLogin, run_in_executor: RunInExecutor) -> None:
        started_s = time.monotonic()
        if (await self.request(SaslHandshakeRequest(mechanism=login.mechanism), 1)).error_code:
            raise LoginFailed(f"the listener does not accept {login.mechanism}")
        exchange = login.start()
        token: bytes | None = next(exchange)
        while token is not None:
            response = await self.request(SaslAuthenticateRequest(auth_bytes=token), 2)
            if response.error_code:
                raise LoginFailed(response.error_message or f"error code {response.error_code}")
            if response.session_lifetime_ms > 0:
                self._expires_s = started_s + response.session_lifetime_ms / 1000 * SESSION_USE_FRACTION
            token = await run_in_executor(partial(_next_token, exchange, bytes(response.auth_bytes)))


def _next_token(exchange: SaslExchange, reply: bytes) -> bytes | None:
    try:
        return exchange.send(reply)
    except StopIteration:
        return None


class _Peer:
    """The connections to one registration of a broker."""

    def __init__(self, broker_epoch: int, endpoint: EndpointImage) -> None:
        self.broker_epoch = broker_epoch
        self.endpoint = endpoint
        self.slots = asyncio.Semaphore(MAX_CONNECTIONS)
        self.envelope_slots = asyncio.Semaphore(MAX_CONNECTIONS)  # console users must not delay transaction markers
        self.idle: list[_Connection] = []
        self.pending_count = 0
        self.backoff = Backoff(MIN_BACKOFF_S, MAX_BACKOFF_S)
        self.next_connect_s = 0.0
        self.is_closed = False

    def take_idle(self) -> _Connection | None:
        while self.idle:
            connection = self.idle.pop()
            if connection.is_usable:
                return connection
            connection.close()
        return None

    def close(self) -> None:
        self.is_closed = True
        while self.idle:
            self.idle.pop().close()


class PeerClient:
    """Sends requests to the other brokers of the cluster.

    Args:
        node_id: This broker's id.
        listener_name: The inter-broker listener.
        security: TLS and SASL settings for that listener.
        image: Returns the current metadata image, which has the addresses.
        run_in_executor: Runs PBKDF2.

    Attributes:
        request_count: Calls of `request`.
        failure_count: Calls that raised PeerUnavailable, and responses that denied authorization.
    """

    def __init__(
        self,
        *,
        node_id: int,
        listener_name: str,
        security: PeerSecurity,
        image: Callable[[], MetadataImage],
        run_in_executor: RunInExecutor,
    ) -> None:
        self._client_id = f"odradek-broker-{node_id}"
        self._listener_name = listener_name
        self._security = security
        self._image = image
        self._run_in_executor = run_in_executor
        self._peers: dict[int, _Peer] = {}
        self._next_log_s: dict[tuple[int, str], float] = {}  # by node id and event
        self._is_closed = False
        self.request_count = 0
        self.failure_count = 0

    async def request(self, node_id: int, message: Any, version: int, *, timeout_s: float = REQUEST_TIMEOUT_S) -> Any:
        """Send a request to a broker and return its response.

        Args:
            node_id: The broker.
            message: A request from `odradek.protocol.messages`, other than ApiVersions.
            version: The API version, which is not negotiated.
            timeout_s: The deadline, which includes waiting for a connection and logging in.

        Raises:
            PeerUnavailable: The broker is fenced, unreachable or too busy, or it rejected this broker's credentials.
        """
        self.request_count += 1
        try:
            async with asyncio.timeout(timeout_s):
                return await self._request(self._get_peer(node_id), message, version)
        except PeerUnavailable:
            self.failure_count += 1
            raise
        except (OSError, EOFError, ProtocolError, LoginFailed) as error:
            reason = describe_error(error) if isinstance(error, OSError) else str(error)
            if isinstance(error, LoginFailed) or hasattr(error, "verify_message"):
                self._report(logging.ERROR, "inter-broker authentication failed", node_id, reason)
            else:
                reason = "connection closed" if isinstance(error, EOFError) else reason
                self._report(logging.WARNING, "inter-broker request failed", node_id, reason)
            raise PeerUnavailable(f"broker {node_id}: {reason}") from error

    def report_denied(self, node_id: int) -> None:
        """Log, with a rate limit, that a broker responded with CLUSTER_AUTHORIZATION_FAILED.

        Args:
            node_id: The broker that responded.
        """
        reason = "this broker's principal needs CLUSTER_ACTION on the cluster, or must be in super.users"
        self._report(logging.ERROR, "inter-broker authorization failed", node_id, reason)

    def close(self) -> None:
        """Close the idle connections. The others close when their requests end."""
        self._is_closed = True
        for peer in self._peers.values():
            peer.close()

    def _report(self, level: int, event: str, node_id: int, reason: str) -> None:
        self.failure_count += 1
        now_s = time.monotonic()
        if now_s >= self._next_log_s.get((node_id, event), 0.0):
            self._next_log_s[node_id, event] = now_s + LOG_INTERVAL_S
            logger.log(level, "%s node_id=%d listener=%s reason=%s", event, node_id, self._listener_name, reason)

    def _get_peer(self, node_id: int) -> _Peer:
        broker, peer = self._image().brokers.get(node_id), self._peers.get(node_id)
        if peer is not None and (broker is None or broker.fenced or broker.epoch != peer.broker_epoch):
            self._peers.pop(node_id).close()
        if self._is_closed or broker is None or broker.fenced:
            raise PeerUnavailable(f"broker {node_id} is not available")
        if node_id not in self._peers:
            endpoint = broker.endpoint(self._listener_name)
            if endpoint is None:
                raise ProtocolError("it does not advertise the inter-broker listener")
            self._peers[node_id] = _Peer(broker.epoch, endpoint)
        return self._peers[node_id]

    async def _request(self, peer: _Peer, message: Any, version: int) -> Any:
        if peer.pending_count >= MAX_PENDING_REQUESTS:
            raise PeerUnavailable("too many pending requests")
        peer.pending_count += 1
        try:
            async with peer.envelope_slots if message.API_KEY == ApiKey.ENVELOPE else peer.slots:
                connection = peer.take_idle() or await self._connect(peer)
                try:
                    response = await connection.request(message, version)
                except BaseException:
                    connection.close()
                    raise
                peer.backoff.reset()
                peer.next_connect_s = 0.0
                peer.idle.append(connection)
                if peer.is_closed:
                    peer.close()
                return response
        finally:
            peer.pending_count -= 1

    async def _connect(self, peer: _Peer) -> _Connection:
        if time.monotonic() < peer.next_connect_s:
            raise PeerUnavailable("the last connection attempt failed")
        get_tls_context, login = self._security
        connection = None
        try:
            context = None if get_tls_context is None else await get_tls_context()
            streams = await asyncio.open_connection(peer.endpoint.host, peer.endpoint.port, ssl=context)
            connection = _Connection(*streams, self._client_id)
            if login is not None:
                await connection.authenticate(login, self._run_in_executor)
        except BaseException:
            if connection is not None:
                connection.close()
            peer.next_connect_s = time.monotonic() + peer.backoff.next_delay_s()
            raise
        return connection
