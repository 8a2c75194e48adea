"""The HTTP port: requests, responses and routes, and the server that divides its connections among tenants.

This module does not import Tornado; `application` implements the protocol with it.
See docs/design/adr/0027-http-security.md.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import re
import select  # noqa: TID251 - HTTP is not simulated
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from types import MappingProxyType
from typing import NamedTuple, Protocol

from odradek.broker.network.memory import Holders, ResponseMemory
from odradek.broker.network.socket_server import ACCEPT_PAUSE_MS
from odradek.broker.network.transport import Transport
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.runtime.resource_limit import ResourceLimit
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.runtime.timeouts import loop_time_s, timeout
from odradek.broker.security.acl import (
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    GROUP_DESCRIBE,
    TOPIC_DESCRIBE,
    TRANSACTIONAL_ID_DESCRIBE,
    Permission,
)
from odradek.broker.security.authorizer import StandardAuthorizer
from odradek.broker.web.socket_owner import is_from_own_user
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.listeners import WILDCARD_HOSTS, is_loopback
from odradek.config.views import HTTP_LISTENER_NAME

logger = logging.getLogger(__name__)

MAX_ACCEPTS_PER_ITERATION = 16
BACKLOG_POLL_INTERVAL_S = 0.01
HEADER_TIMEOUT_S = 5.0
IDLE_TIMEOUT_S = 120.0
"""Longer than that of common connection pools and load balancers, so that the client usually closes first."""
MAX_CONNECTION_AGE_S = 300.0
"""A client certificate is verified only in the handshake, so a changed truststore needs a new connection."""
KEEP_ALIVE_FRACTION = 0.9
"""Above this part of the connection limit, responses close their connections. An eviction can race with a request."""
SLOT_TIMEOUT_S = 10.0
MAX_BODY_BYTES = 1024 * 1024
ANY_PATH = "/**"
READ_METHODS = ("GET", "HEAD")
TOO_MANY_REQUESTS = "429 Too Many Requests"
HTML_CONTENT_TYPE = "text/html; charset=utf-8"
TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
DENY_ALL_POLICY = "default-src 'none'; frame-ancestors 'none'"


class HttpPeer(NamedTuple):
    """A client's connection. `certificate` is in DER format, and has been verified against the truststore."""

    host: str
    is_tls: bool = False
    certificate: bytes | None = None
    throttle_ms: int = 0
    """If not 0, the address has exceeded its connection rate quota, and is rejected after this delay."""
    has_logged_in: bool = False


@dataclass(frozen=True)
class HttpUser:
    """The sender of one request. Without an authorizer, the user may do everything."""

    principal: str = ANONYMOUS_PRINCIPAL
    host: str = ""
    authorizer: StandardAuthorizer | None = None
    has_data_access: bool = False
    """Whether the console offers record contents and actions, subject to ACLs. See `policy.admit`."""
    has_session: bool = False
    """Whether the user has logged in on the login page, and can therefore log out."""

    def is_authorized(self, permission: Permission, name: str, *, is_audited: bool = False) -> bool:
        """Return whether the user may perform an operation on a resource, which need not exist.

        Args:
            is_audited: Whether to record the decision. Set it if the request names the resource, not to filter a list.
        """
        return self.authorizer is None or self.authorizer.authorize(
            self.principal, self.host, permission, name, -1 if is_audited else None
        )

    def may_describe_cluster(self) -> bool:
        """Return whether the user may see broker-wide details that name no topic, group or transactional id."""
        return self.is_authorized(CLUSTER_DESCRIBE, CLUSTER_RESOURCE_NAME)

    def find_missing_describe_permission(self) -> Permission | None:
        """Return a DESCRIBE permission that the user lacks for some resource, or None if there is none."""
        if not self.may_describe_cluster():
            return CLUSTER_DESCRIBE
        if self.authorizer is not None:
            for permission in (TOPIC_DESCRIBE, GROUP_DESCRIBE, TRANSACTIONAL_ID_DESCRIBE):
                if not self.authorizer.authorize_all_resources(self.principal, self.host, permission):
                    return permission
        return None

    @cached_property
    def may_describe_everything(self) -> bool:
        """Whether the user may see text that can name any resource, such as log messages. Scans the ACLs once."""
        return self.find_missing_describe_permission() is None


class HttpRequest(NamedTuple):
    """A request. The path and query are still percent-encoded."""

    path: str
    query: str
    accept: str
    accept_encoding: str = ""
    user: HttpUser = HttpUser()
    method: str = "GET"
    headers: Mapping[str, str] = MappingProxyType({})
    body: bytes = b""
    is_tls: bool = False
    is_loopback_listener: bool = False
    is_from_own_user: bool = False
    """Whether the listener is on loopback and the client's socket belongs to the user who started the broker."""
    version: str = "HTTP/1.1"
    route: str = ""
    """The `HttpRoute.path` that has matched the end of `path`."""
    path_prefix: str = ""
    """The value of odradek.http.path.prefix."""
    xsrf_field: str = ""
    """The HTML of the hidden field that each form of a session needs."""
    redirect_target: str = "/"
    """The console path to open after a login."""

    @property
    def path_arguments(self) -> list[str]:
        """The percent-encoded segment for each "*" in the route."""
        parts = self.route.split("/")
        return [self.path.split("/")[index - len(parts)] for index, part in enumerate(parts) if part == "*"]


class HttpResponse(NamedTuple):
    """A response, with a status such as "200 OK" and its Content-Security-Policy."""

    status: str
    content_type: str
    body: bytes
    content_security_policy: str = DENY_ALL_POLICY
    is_gzip: bool = False
    location: str = ""
    file_name: str = ""
    """If set, a browser saves the body under this name, which must not need escaping."""
    chunks: AsyncGenerator[bytes, None] | None = None
    """Replaces a body that is too large for memory. An HttpError after the first chunk closes the connection."""
    chunk_timeout_s: float = 60.0
    """How long the client may take to read one of the chunks."""
    challenge: str = 'Basic realm="Odradek", charset="UTF-8"'
    """The WWW-Authenticate header of a 401 response."""


class HttpError(Exception):
    """Raised by a handler to reject a request.

    Args:
        status: Status code and phrase, e.g. "404 Not Found".
        reason: Explanation for the client, sent as the plain text body.
    """

    def __init__(self, status: str, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class HttpRoute(NamedTuple):
    """A row of the route table. On a secured broker, every route except the probes and the login form needs a login.

    Attributes:
        path: The path, in which "*" stands for one segment, or ANY_PATH.
        handler: Produces the response, or raises HttpError.
        slots: The handler's turns on the event loop and the CPU pools. None only for a handler that never waits.
            A connection that holds a slot cannot be evicted, so a port must have fewer slots than connections.
        methods: The allowed methods.
        admit: Runs after the login and before the body is read. Returns the request to handle, or raises HttpError.
    """

    path: str
    handler: Callable[[HttpRequest], Awaitable[HttpResponse]]
    slots: FairSemaphore | None
    methods: tuple[str, ...] = READ_METHODS
    admit: Callable[[HttpRequest], HttpRequest] | None = None

    @property
    def pattern(self) -> str:
        """The path as a regular expression. The slash of the root is optional, because it can follow a prefix."""
        return {"/": "/?", ANY_PATH: "/.*"}.get(self.path) or re.escape(self.path).replace(r"\*", "[^/]*")


class HttpGate(Protocol):
    """Secures a server. It sees every request before a handler does."""

    async def open_transport(self, sock: socket.socket, peer: HttpPeer) -> tuple[Transport, HttpPeer]:
        """Complete the TLS handshake of a new connection, if its client begins one, or raise OSError."""

    async def admit(self, path: str, authorization: str, peer: HttpPeer) -> HttpUser:
        """Return the user who sent a request with this route path and Authorization header, or raise HttpError."""


def text_response(body: str, status: str = "200 OK") -> HttpResponse:
    """Build a response with one line of plain text.

    Args:
        body: The text, without a trailing newline.
        status: Status code and phrase.

    Returns:
        A UTF-8 response whose body ends with a newline.
    """
    return HttpResponse(status, TEXT_CONTENT_TYPE, f"{body}\n".encode())


class HttpConnection:
    """An accepted socket and its usage of the shared limits.

    Attributes:
        tenant: The client's address, and after a login its principal.
        is_busy: Whether it holds a slot. Otherwise it waits for its client or in a queue, and can be evicted.
        handler_task: The task that is running the login or the route's handler, if any.
    """

    def __init__(self, server: HttpServer, sock: socket.socket, peer: HttpPeer) -> None:
        self.server = server
        self.socket = sock
        self.peer = peer
        self.tenant = peer.host
        self.is_busy = False
        self._is_new = True
        self._accepted_at_s = loop_time_s()
        self.handler_task: asyncio.Task[object] | None = None
        self._task: asyncio.Task[None] | None = None  # None once the connection is closed
        self._timer: asyncio.TimerHandle | None = None
        self._deadline_s = 0.0

    @cached_property
    def is_from_own_user(self) -> bool:
        """See `HttpRequest.is_from_own_user`."""
        return self.server.is_loopback and is_from_own_user(self.socket)

    def start(self, task: asyncio.Task[None]) -> None:
        """Tie the connection's lifetime to the task that serves it."""
        self._task = task
        # Clean up in callbacks: a `finally` clause would not run if the task is cancelled before it starts.
        task.add_done_callback(lambda _: self.close())
        task.add_done_callback(lambda _: self.socket.close())
        self.server.connections.update(self, 1, self.tenant)
        self.set_timeout(HEADER_TIMEOUT_S)

    def close(self) -> None:
        """Disconnect the client."""
        if self._task is not None:
            self.set_timeout(None)
            self.set_unsent_bytes(0)
            self.server.connections.remove(self)
            self.server.idle_connections.pop(self, None)
            self._task.cancel()
            self._task = None

    def set_principal(self, principal: str) -> None:
        """Charge the connection to the principal that has logged in, instead of its address."""
        if self._task is not None and principal != ANONYMOUS_PRINCIPAL:
            self.tenant, self.peer = principal, self.peer._replace(has_logged_in=True)
            self.server.connections.update(self, 1, principal)

    def may_stay_open(self) -> bool:
        """Return whether another request may follow the current one."""
        limit, age_s = self.server.connections.limit, loop_time_s() - self._accepted_at_s
        return limit.used <= limit.maximum * KEEP_ALIVE_FRACTION and age_s < MAX_CONNECTION_AGE_S

    @contextmanager
    def wait_for_request(self) -> Iterator[None]:
        """Mark the connection as idle until the first byte of a request. A new connection keeps its first deadline."""
        if self._is_new:
            self._is_new = False
            yield
            return
        self.server.idle_connections[self] = None
        self.set_timeout(IDLE_TIMEOUT_S)
        try:
            yield
        finally:
            self.server.idle_connections.pop(self, None)
        self.set_timeout(HEADER_TIMEOUT_S)

    def set_unsent_bytes(self, size: int) -> None:
        """Count a response against the broker's response memory limit."""
        if self._task is not None:
            self.server.response_memory.update(self, size, self.tenant)

    def set_timeout(self, timeout_s: float | None) -> None:
        """Replace the time after which the client is disconnected. None means never."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if timeout_s is not None and self._task is not None:
            self._deadline_s = loop_time_s() + timeout_s
            self._timer = asyncio.get_running_loop().call_later(timeout_s, self.close)

    @asynccontextmanager
    async def hold_turn(self) -> AsyncIterator[None]:
        """Wait until no other connection is working. A turn must last into the next event loop iteration."""
        # The queue is not the client's delay. If it counted, a burst of thousands of clients would time out.
        remaining_s = None if self._timer is None else self._deadline_s - loop_time_s()
        self.set_timeout(None)
        async with self.server.turns.hold(self.tenant):
            if self._timer is None:
                self.set_timeout(remaining_s)
            yield

    @asynccontextmanager
    async def hold_slot(self, slots: FairSemaphore) -> AsyncIterator[None]:
        """Cancel the client's timeout, and hold a slot. Raises HttpError (429) if none becomes free in time."""
        tenant = self.tenant
        self.set_timeout(None)
        try:
            async with timeout(SLOT_TIMEOUT_S):
                await slots.acquire(tenant)
        except TimeoutError:
            raise HttpError(TOO_MANY_REQUESTS, "too many requests are in progress") from None
        self.is_busy = True
        try:
            yield
        finally:
            self.is_busy = False
            slots.release(tenant)


ServeConnection = Callable[[HttpConnection], Awaitable[None]]


class HttpServer:
    """Accepts connections on the running event loop.

    Args:
        load_application: Imports the protocol's implementation. It runs in a thread when the first client connects.
        connection_limit: Replaces `limits.http_connections`.
        max_backlog_wait_s: How long new clients wait at the connection limit before they replace active connections.
        response_memory: Shared with the Kafka ports.
        rate_quotas: Shared with the Kafka ports.

    Attributes:
        idle_connections: The connections that are between two requests, longest idle first.
        turns: Lets one connection at a time read, parse or write, so that the work in an event loop iteration does not
            depend on the number of connections.
    """

    def __init__(
        self,
        load_application: Callable[[], ServeConnection],
        *,
        limits: ResourceLimits,
        response_memory: ResponseMemory,
        rate_quotas: ConnectionRateQuotas,
        connection_limit: ResourceLimit | None = None,
        max_backlog_wait_s: float = 0.0,
    ) -> None:
        self.max_backlog_wait_s = max_backlog_wait_s
        self._backlog_since_s: dict[socket.socket, float] = {}  # for the listeners whose clients are waiting
        self.is_loopback = False
        self.connections: Holders[HttpConnection] = Holders(connection_limit or limits.http_connections)
        self.idle_connections: dict[HttpConnection, None] = {}
        self._descriptors = limits.descriptors
        self.response_memory = response_memory
        self.turns = FairSemaphore(1)
        self._rate_quotas = rate_quotas
        self._load_application = load_application
        self._serve_connection: ServeConnection | None = None
        self._loading: asyncio.Task[None] | None = None
        self._has_logged_import_error = False
        self._listeners: list[socket.socket] = []
        self._tasks = TaskOwner("http")

    async def bind(self, config_key: str, address: tuple[str, int]) -> int:
        """Like `open`, with an error message that names the config key of the address."""
        host, port = address
        try:
            return await self.open(host, port)
        except OSError as error:
            # Use strerror because the message for a port in use repeats the address.
            code = error.errno or 0
            reason = os.strerror(code) if code > 0 else error.strerror or str(error)
            raise OSError(f"{config_key} cannot bind {host}:{port}: {reason}") from error

    async def open(self, host: str, port: int) -> int:
        """Start listening.

        Args:
            host: Address or host name to bind. As on the Kafka ports, a wildcard address accepts IPv4 and IPv6.
            port: Port to bind, or 0 for any free port.

        Returns:
            The bound port.

        Raises:
            OSError: The address cannot be bound.
        """
        is_dual_stack = host in WILDCARD_HOSTS and socket.has_dualstack_ipv6()
        host = "::" if is_dual_stack else host or "0.0.0.0"
        addresses = set(await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM))  # noqa: TID251 - HTTP is not simulated
        backlog = max(512, socket.SOMAXCONN) if self.max_backlog_wait_s else 512
        for family, *_, address in sorted(addresses):  # IPv4 first
            try:
                sock = socket.create_server(address, family=family, backlog=backlog, dualstack_ipv6=is_dual_stack)  # noqa: TID251
            except OSError as error:
                if self._listeners and error.errno in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                    continue  # the name also has an IPv6 address, but IPv6 is disabled
                await self.close()
                raise
            sock.setblocking(False)
            self._listeners.append(sock)
            self._resume_accepting(sock)
        self.is_loopback = all(is_loopback(sock.getsockname()[0]) for sock in self._listeners)
        return int(self._listeners[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening and disconnect all clients."""
        while self._listeners:
            with self._listeners.pop() as sock:
                asyncio.get_running_loop().remove_reader(sock)
        await self._tasks.close()

    def _resume_accepting(self, listener: socket.socket) -> None:
        if listener in self._listeners:
            asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    def _pause_accepting(self, listener: socket.socket, delay_s: float) -> None:
        asyncio.get_running_loop().remove_reader(listener)
        asyncio.get_running_loop().call_later(delay_s, self._resume_accepting, listener)

    def _must_wait(self, listener: socket.socket) -> bool:
        """Return whether to leave new clients in the kernel's backlog until a connection closes."""
        if not self.max_backlog_wait_s or self.idle_connections or self.connections.limit.available() > 0:
            return False
        if listener not in self._backlog_since_s:
            self._backlog_since_s[listener] = loop_time_s()
            self.connections.limit.record_hit()
        return loop_time_s() - self._backlog_since_s[listener] < self.max_backlog_wait_s

    def _accept(self, listener: socket.socket) -> None:
        self._accept_batch(listener)
        if listener in self._backlog_since_s:
            poller = select.poll()
            poller.register(listener, select.POLLIN)
            if not poller.poll(0):
                del self._backlog_since_s[listener]

    def _accept_batch(self, listener: socket.socket) -> None:
        for _ in range(MAX_ACCEPTS_PER_ITERATION):
            if self._must_wait(listener):
                self._pause_accepting(listener, BACKLOG_POLL_INTERVAL_S)
                return
            try:
                sock, address = listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:  # out of file descriptors
                self._descriptors.record_hit()
                self._pause_accepting(listener, ACCEPT_PAUSE_MS / 1000)
                return
            if address is None:  # on macOS, the client reset the connection while it was in the backlog
                sock.close()
            else:
                self._admit(sock, address[0].removeprefix("::ffff:") if "." in address[0] else address[0])

    def _admit(self, sock: socket.socket, host: str) -> None:
        sock.setblocking(False)
        throttle_ms = self._rate_quotas.record_ip_connection(HTTP_LISTENER_NAME, host, is_in_listener_rates=False)
        connection = HttpConnection(self, sock, HttpPeer(host, throttle_ms=throttle_ms))
        connection.start(self._tasks.spawn("connection", self._serve(connection)))
        limit = self.connections.limit
        if limit.used > limit.maximum:
            evicted = self._choose_eviction()
            limit.record_hit(evicted.tenant)
            evicted.close()

    def _choose_eviction(self) -> HttpConnection:
        """Return the longest idle connection, or else the heaviest tenant's oldest one that is not busy."""
        if self.idle_connections:
            return next(iter(self.idle_connections))
        heaviest_first = sorted(self.connections.by_tenant.values(), key=len, reverse=True)
        return next(each for connections in heaviest_first for each in connections if not each.is_busy)

    async def _serve(self, connection: HttpConnection) -> None:
        if self._serve_connection is None:
            if self._loading is None or self._loading.done():
                self._loading = self._tasks.spawn("import", self._load())
            await asyncio.wait([self._loading])
        if self._serve_connection is not None:
            with suppress(OSError):  # the client disconnected, or its TLS handshake failed
                await self._serve_connection(connection)

    async def _load(self) -> None:
        try:
            self._serve_connection = await asyncio.to_thread(self._load_application)  # noqa: TID251 - HTTP is not simulated
        except (OSError, ImportError) as error:  # out of file descriptors, for example; the next client retries
            if not self._has_logged_import_error:
                self._has_logged_import_error = True
                logger.error("loading the http server failed reason=%s", error)
