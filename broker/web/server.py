"""The monitoring HTTP server: routing, response headers and resource limits. Tornado implements the protocol.

Each connection serves one request. When MAX_CONNECTIONS or MAX_UNSENT_BYTES is reached, the server
disconnects the client that has kept it waiting longest, so that slow clients cannot block health probes.

With TLS enabled, the port still accepts plain HTTP, and the gate decides which requests are served without TLS.
"""

from __future__ import annotations

import asyncio
import importlib
import logging
import socket
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from ipaddress import IPv6Address, ip_address
from types import MappingProxyType
from typing import NamedTuple, Protocol

from odradek.broker.network.transport import PlaintextTransport, Transport
from odradek.broker.runtime.tasks import TaskOwner
from odradek.broker.security.acl import (
    ANONYMOUS_PRINCIPAL,
    CLUSTER_DESCRIBE,
    CLUSTER_RESOURCE_NAME,
    GROUP_DESCRIBE,
    TOPIC_DESCRIBE,
    TRANSACTIONAL_ID_DESCRIBE,
    Permission,
)
from odradek.broker.security.authorizer import StandardAuthorizer

logger = logging.getLogger(__name__)

MAX_CONNECTIONS = 64
MAX_HEADER_BYTES = 16 * 1024
MAX_BODY_BYTES = 1024 * 1024
MAX_TARGET_LENGTH = 2048
MAX_UNSENT_BYTES = 64 * 1024 * 1024
"""Maximum total size of the responses buffered for slow clients. A single response may exceed it."""
HEADER_TIMEOUT_S = 5.0
"""Time in which a client must send its request, including any body."""
SEND_TIMEOUT_S = 10.0
ALLOWED_METHODS = ("GET", "HEAD")
TEXT_CONTENT_TYPE = "text/plain; charset=utf-8"
LOGIN_CHALLENGE = 'Basic realm="Odradek", charset="UTF-8"'
DENY_ALL_POLICY = "default-src 'none'; frame-ancestors 'none'"


class HttpPeer(NamedTuple):
    """A client's connection. `certificate` is in DER format, and has been verified against the truststore."""

    host: str
    is_tls: bool = False
    certificate: bytes | None = None


@dataclass(frozen=True)
class HttpUser:
    """The sender of one request. Without an authorizer, the user may do everything."""

    principal: str = ANONYMOUS_PRINCIPAL
    host: str = ""
    authorizer: StandardAuthorizer | None = None
    has_data_access: bool = False
    """Whether the console offers record contents and actions, subject to ACLs. See `policy.admit`."""

    def is_authorized(self, permission: Permission, name: str, *, is_audited: bool = False) -> bool:
        """Return whether the user may perform an operation on a resource, which need not exist.

        Args:
            permission: The operation and resource type.
            name: The resource name.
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


class HttpResponse(NamedTuple):
    """A response, with a status such as "200 OK" and its Content-Security-Policy."""

    status: str
    content_type: str
    body: bytes
    content_security_policy: str = DENY_ALL_POLICY
    is_gzip: bool = False
    location: str = ""


class HttpError(Exception):
    """Raised by a handler to reject a request.

    Args:
        status: Status code and phrase, e.g. "404 Not Found".
        reason: Explanation for the client, sent as the plain text body.
    """

    def __init__(self, status: str, reason: str) -> None:
        super().__init__(reason)
        self.status = status


HttpHandler = Callable[[HttpRequest], Awaitable[HttpResponse]]

HttpRoutes = Mapping[str, HttpHandler]
"""Handlers by path. A top-level path with a trailing slash, such as "/topics/", also matches the paths below it."""


class HttpGate(Protocol):
    """Secures a server. It sees every request before a handler does."""

    async def open_transport(self, sock: socket.socket, host: str) -> tuple[Transport, HttpPeer]:
        """Complete the TLS handshake of a new connection, if its client begins one, or raise OSError."""

    async def admit(self, path: str, authorization: str, peer: HttpPeer) -> HttpUser:
        """Return the user who sent a request with this path and Authorization header, or raise HttpError."""


def text_response(body: str, status: str = "200 OK") -> HttpResponse:
    """Build a response with one line of plain text.

    Args:
        body: The text, without a trailing newline.
        status: Status code and phrase.

    Returns:
        A UTF-8 response whose body ends with a newline.
    """
    return HttpResponse(status, TEXT_CONTENT_TYPE, f"{body}\n".encode())


def is_loopback(host: str) -> bool:
    """Return whether a string is a loopback IP address."""
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return (address.ipv4_mapped or address).is_loopback if isinstance(address, IPv6Address) else address.is_loopback


class _WaitingConnection(NamedTuple):
    """A connection on which the server is waiting for the client to send its request or read the response."""

    timer: asyncio.TimerHandle
    unsent_bytes: int


class HttpServer:
    """Serves HTTP on the running event loop.

    Args:
        routes: The handlers by path.
        not_found_hint: Body of the 404 response.
        gate: Provides TLS and authentication. Without it, every client may do everything.
        form_routes: The keys of `routes` that also accept POST.
    """

    def __init__(
        self, routes: HttpRoutes, not_found_hint: str, gate: HttpGate | None = None, form_routes: Collection[str] = ()
    ) -> None:
        self._form_routes = form_routes
        self._is_loopback = False
        self._gate = gate
        self._routes = routes
        self._not_found_hint = not_found_hint
        self._listener: asyncio.Server | None = None
        self._import_lock = asyncio.Lock()
        self._is_tornado_imported = False
        self._has_logged_import_error = False
        self._tasks = TaskOwner("http")
        self._connection_tasks: dict[socket.socket, asyncio.Task[None]] = {}
        self._waiting_connections: dict[socket.socket, _WaitingConnection] = {}  # oldest first

    async def open(self, host: str, port: int) -> int:
        """Start listening.

        Args:
            host: Address or host name to bind.
            port: Port to bind, or 0 for any free port.

        Returns:
            The bound port.

        Raises:
            OSError: The address cannot be bound.
        """
        self._listener = await asyncio.get_running_loop().create_server(partial(_Acceptor, self._accept), host, port)
        self._is_loopback = all(is_loopback(sock.getsockname()[0]) for sock in self._listener.sockets)
        return int(self._listener.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stop listening and disconnect all clients."""
        listener, self._listener = self._listener, None
        if listener is not None:
            listener.close()
            await self._tasks.close()
            await listener.wait_closed()

    def _accept(self, sock: socket.socket, host: str) -> None:
        if len(self._connection_tasks) >= MAX_CONNECTIONS and self._waiting_connections:
            self._disconnect(next(iter(self._waiting_connections)))
        if len(self._connection_tasks) >= MAX_CONNECTIONS or self._listener is None:
            sock.close()
            return
        task = self._connection_tasks[sock] = self._tasks.spawn("request", self._serve(sock, host))
        # Clean up in callbacks: a `finally` clause in _serve() would not run if the task is cancelled before it starts.
        task.add_done_callback(lambda _: self._disconnect(sock))
        task.add_done_callback(lambda _: sock.close())
        self._start_client_timeout(sock, HEADER_TIMEOUT_S)

    def _disconnect(self, sock: socket.socket) -> None:
        self._cancel_client_timeout(sock)
        if task := self._connection_tasks.pop(sock, None):
            task.cancel()

    def _start_client_timeout(self, sock: socket.socket, timeout_s: float, unsent_bytes: int = 0) -> None:
        timer = asyncio.get_running_loop().call_later(timeout_s, self._disconnect, sock)
        self._waiting_connections[sock] = _WaitingConnection(timer, unsent_bytes)

    def _cancel_client_timeout(self, sock: socket.socket) -> None:
        if waiting := self._waiting_connections.pop(sock, None):
            waiting.timer.cancel()

    def _disconnect_slow_readers(self, needed_bytes: int) -> None:
        """Disconnect clients with unsent responses, oldest first, until `needed_bytes` more fit in MAX_UNSENT_BYTES."""
        excess_bytes = (
            needed_bytes
            + sum(waiting.unsent_bytes for waiting in self._waiting_connections.values())
            - MAX_UNSENT_BYTES
        )
        for sock, waiting in list(self._waiting_connections.items()):
            if waiting.unsent_bytes and excess_bytes > 0:
                self._disconnect(sock)
                excess_bytes -= waiting.unsent_bytes

    async def _serve(self, sock: socket.socket, host: str) -> None:
        async with self._import_lock:
            if not self._is_tornado_imported:
                try:
                    await asyncio.to_thread(importlib.import_module, "odradek.broker.web.connection")  # noqa: TID251 - HTTP is not simulated
                except (OSError, ImportError) as error:  # out of file descriptors, for example; the next client retries
                    if not self._has_logged_import_error:
                        self._has_logged_import_error = True
                        logger.error("loading the http server failed reason=%s", error)
                    return
                self._is_tornado_imported = True
        from odradek.broker.web.connection import serve_request

        transport: Transport = PlaintextTransport(sock)
        peer = HttpPeer(host)
        with suppress(OSError):  # the client disconnected, or its TLS handshake failed
            if self._gate is not None:
                transport, peer = await self._gate.open_transport(sock, host)
            respond, connections = partial(self._respond, sock, peer), self._connection_tasks
            await serve_request(transport, respond, MAX_HEADER_BYTES, MAX_BODY_BYTES, lambda: len(connections))

    async def _respond(
        self,
        sock: socket.socket,
        peer: HttpPeer,
        method: str,
        target: str,
        headers: Mapping[str, str],
        request_body: bytes | None,
    ) -> tuple[str, dict[str, str], bytes]:
        self._cancel_client_timeout(sock)
        try:
            response = await self._dispatch(peer, method, target, headers, request_body)
        except HttpError as error:
            response = text_response(str(error), error.status)
        except Exception:
            logger.exception("http request failed method=%s target=%r", method, target)
            response = text_response("internal error; see the broker log", "500 Internal Server Error")
        body = b"" if method == "HEAD" else response.body
        self._disconnect_slow_readers(len(body))
        self._start_client_timeout(sock, SEND_TIMEOUT_S, len(body))
        return response.status, _build_headers(response), body

    async def _dispatch(
        self, peer: HttpPeer, method: str, target: str, headers: Mapping[str, str], body: bytes | None
    ) -> HttpResponse:
        if len(target) > MAX_TARGET_LENGTH:
            raise HttpError("414 URI Too Long", f"the request target exceeds {MAX_TARGET_LENGTH} characters")
        if target[:7].lower() == "http://":  # absolute form, RFC 9112 section 3.2.2
            target = "/" + target[7:].partition("/")[2]
        path, _, query = target.partition("?")
        route = path if path in self._routes else path[: path.find("/", 1) + 1]
        if method not in ALLOWED_METHODS and not (method == "POST" and route in self._form_routes):
            raise HttpError("405 Method Not Allowed", "only GET and HEAD are supported")
        if body is None:
            raise HttpError("413 Content Too Large", f"the form exceeds {MAX_BODY_BYTES} bytes")
        handler = self._routes.get(route)
        if handler is None:
            raise HttpError("404 Not Found", self._not_found_hint)
        user = HttpUser(host=peer.host)
        if self._gate is not None:
            user = await self._gate.admit(path, headers.get("Authorization", ""), peer)
        return await handler(
            HttpRequest(
                path=path,
                query=query,
                accept=headers.get("Accept", ""),
                accept_encoding=headers.get("Accept-Encoding", ""),
                user=user,
                method=method,
                headers=headers,
                body=body,
                is_tls=peer.is_tls,
                is_loopback_listener=self._is_loopback,
            )
        )


class _Acceptor(asyncio.Protocol):
    """Takes each accepted socket away from its asyncio transport, because Tornado does its own socket I/O."""

    def __init__(self, on_accept: Callable[[socket.socket, str], None]) -> None:
        self._on_accept = on_accept

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        address = transport.get_extra_info("peername")  # None if the client has already reset the connection
        if address is not None:
            with suppress(OSError):  # out of file descriptors
                self._on_accept(transport.get_extra_info("socket").dup(), address[0])
        transport.close()


def _build_headers(response: HttpResponse) -> dict[str, str]:
    return {
        "Content-Type": response.content_type,
        "Content-Length": str(len(response.body)),
        **({"Content-Encoding": "gzip", "Vary": "Accept-Encoding"} if response.is_gzip else {}),
        **({"Allow": ", ".join(ALLOWED_METHODS)} if response.status.startswith("405") else {}),
        **({"WWW-Authenticate": LOGIN_CHALLENGE} if response.status.startswith("401") else {}),
        **({"Location": response.location} if response.location else {}),
        "Content-Security-Policy": response.content_security_policy,
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "same-origin",  # with no-referrer, browsers submit forms with "Origin: null"
        "Cache-Control": "no-store",
        "Connection": "close",
    }
