"""Serves the route table with `tornado.web`. Imported when the first client connects."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from http import HTTPMethod, HTTPStatus
from typing import Any, cast

from tornado.http1connection import HTTP1Connection, HTTP1ServerConnection
from tornado.iostream import IOStream
from tornado.log import gen_log
from tornado.web import Application, RequestHandler, stream_request_body

from odradek.broker.network.transport import PlaintextTransport, Transport
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.limits import ResourceLimits
from odradek.broker.web.health import PROBE_PATHS
from odradek.broker.web.server import (
    MAX_BODY_BYTES,
    READ_METHODS,
    TOO_MANY_REQUESTS,
    HttpConnection,
    HttpError,
    HttpGate,
    HttpRequest,
    HttpResponse,
    HttpRoute,
    HttpUser,
    text_response,
)
from odradek.broker.web.stream import SMALL_WRITE_BYTES, ClientStream

logger = logging.getLogger(__name__)

MAX_CONCURRENT_LOGINS = 10
MAX_TARGET_LENGTH = 2048
BODY_TIMEOUT_S = 5.0
SEND_TIMEOUT_S = 10.0

# Tornado logs every malformed request, including header values. Suppress this for the broker's connections only,
# because an application that embeds the broker may use Tornado too.
_is_broker_connection = ContextVar("is_broker_connection", default=False)
gen_log.addFilter(lambda record: bool(record.exc_info) or not _is_broker_connection.get())


class HttpApplication(Application):
    """Routes, authenticates and handles requests.

    Args:
        routes: The route table. The first match wins.
        not_found_hint: Body of the 404 response.
        gate: Provides TLS and authentication. Without it, every client may do everything.
        path_prefix: Is added to redirects. It is optional in requests, because a proxy may have removed it.
        render_error: Builds a response from an error message and a status.
        handler_class: A subclass of RouteHandler to use instead of it.
    """

    def __init__(
        self,
        routes: Sequence[HttpRoute],
        *,
        limits: ResourceLimits,
        not_found_hint: str,
        gate: HttpGate | None = None,
        path_prefix: str = "",
        render_error: Callable[[str, str], HttpResponse] = text_response,
        handler_class: type[RouteHandler] | None = None,
    ) -> None:
        start = f"(?i:https?://[^/]*+)?(?:{re.escape(path_prefix)})?"  # allows the absolute form (RFC 9112, 3.2.2)
        super().__init__(
            [(start + route.pattern, handler_class or RouteHandler, {"route": route}) for route in routes],
            default_handler_class=RouteHandler,
            log_function=lambda handler: None,
            xsrf_cookie_name="odradek-xsrf",  # the default would replace the cookie of a Jupyter server on this host
            xsrf_cookie_kwargs={"expires_days": 30},
        )
        self.not_found_hint = not_found_hint
        self.gate = gate
        self.render_error = render_error
        self.path_prefix = path_prefix
        self.logins = FairSemaphore(MAX_CONCURRENT_LOGINS)
        self.bodies = limits.http_bodies

    async def serve(self, connection: HttpConnection) -> None:
        """Serve a connection, or raise OSError. Run this in its own task, because it sets a context variable."""
        _is_broker_connection.set(True)
        transport: Transport = PlaintextTransport(connection.socket)
        if self.gate is not None:
            transport, connection.peer = await self.gate.open_transport(connection.socket, connection.peer)
        stream = ClientStream(transport, connection)
        http = HTTP1ServerConnection(cast(IOStream, stream), context=stream)
        http.start_serving(self)
        try:
            await stream.run()
        finally:
            if (handler := connection.handler_task) is not None:
                handler.cancel()
            # The parser ends by itself, because the stream is closed. Tornado would log its cancellation as an error.
            parser = asyncio.create_task(http.close())
            await asyncio.wait([parser] if handler is None else [parser, handler])


@stream_request_body
class RouteHandler(RequestHandler):
    """Handles every request. Tornado reads the body only after `prepare` has accepted the request.

    A failed login closes the connection, so the connection rate quotas also limit password guesses.
    """

    SUPPORTED_METHODS = tuple(HTTPMethod)
    application: HttpApplication

    def initialize(self, route: HttpRoute | None = None) -> None:
        """Start a request for a route, or for no known path."""
        self._route = route
        self._stream = cast(ClientStream, cast(HTTP1Connection, self.request.connection).context)
        self._connection = self._stream.connection
        self._is_body_complete = False
        self._body = bytearray()
        self._reserved_bytes = 0
        self._has_responded = False
        self._is_streaming = False

    async def prepare(self) -> None:
        """Accept or reject the request by its headers."""
        with self._request_boundary():
            if self._stream.closed():
                raise asyncio.CancelledError
            self._admitted = await self._admit(self._check_route())
            with suppress(ValueError):  # Tornado rejects an invalid length
                self._reserve_body(int(self.request.headers.get("Content-Length", "0")))
            self._connection.set_timeout(BODY_TIMEOUT_S)

    def _check_route(self) -> HttpRoute:
        if len(self.request.uri or "") > MAX_TARGET_LENGTH:
            raise HttpError("414 URI Too Long", f"the request target exceeds {MAX_TARGET_LENGTH} characters")
        if self._route is None:
            raise HttpError("404 Not Found", self.application.not_found_hint)
        if self.request.method not in self._route.methods:
            raise HttpError("405 Method Not Allowed", f"use one of {', '.join(self._route.methods)}")
        return self._route

    async def _admit(self, route: HttpRoute) -> HttpRequest:
        """Apply the connection rate quota, the login and the route's own check."""
        connection, peer, headers = self._connection, self._connection.peer, self.request.headers
        if peer.throttle_ms and route.path not in PROBE_PATHS:
            await asyncio.sleep(peer.throttle_ms / 1000)
            raise HttpError(TOO_MANY_REQUESTS, "your address has exceeded its connection_creation_rate quota")
        user = await self._authenticate(route)
        connection.set_principal(user.principal)
        request = HttpRequest(
            path=self.request.path,
            route=route.path,
            query=self.request.query,
            accept=headers.get("Accept", ""),
            accept_encoding=headers.get("Accept-Encoding", ""),
            user=user,
            method=self.request.method or "",
            headers=headers,
            is_tls=peer.is_tls,
            is_loopback_listener=connection.server.is_loopback,
            is_from_own_user=route.admit is not None and connection.is_from_own_user,
            version=self.request.version,
            path_prefix=self.application.path_prefix,
        )
        return request if route.admit is None else route.admit(request)

    async def _authenticate(self, route: HttpRoute) -> HttpUser:
        gate, peer = self.application.gate, self._connection.peer
        if gate is None:
            return HttpUser(host=peer.host)
        authorization = self.request.headers.get("Authorization", "")
        is_login = route.path not in PROBE_PATHS and (authorization or peer.certificate)
        async with self._connection.hold_slot(self.application.logins) if is_login else nullcontext():
            return await gate.admit(route.path, authorization, peer)

    async def _complete(self, request: HttpRequest) -> HttpRequest:
        """Return the request for the route's handler, once its body has arrived, or raise HttpError."""
        return request

    def _render_error(self, error: HttpError) -> HttpResponse:
        return self.application.render_error(str(error), error.status)

    def _get_max_body_bytes(self) -> int:
        return MAX_BODY_BYTES

    def _reserve_body(self, size: int) -> None:
        max_bytes = 0 if self.request.method in READ_METHODS else self._get_max_body_bytes()
        if size > max_bytes:
            raise HttpError("413 Content Too Large", f"the request body exceeds {max_bytes} bytes")
        if not self.application.bodies.try_acquire(size - self._reserved_bytes, self._connection.tenant):
            raise HttpError(TOO_MANY_REQUESTS, "too many request bodies are being received")
        self._reserved_bytes = max(self._reserved_bytes, size)

    def data_received(self, chunk: bytes) -> None:
        """Collect the body."""
        with self._request_boundary():
            self._reserve_body(len(self._body) + len(chunk))
            self._body += chunk

    async def _handle(self) -> None:
        assert self._route is not None
        self._is_body_complete = True
        with self._request_boundary():
            if self._stream.closed():
                raise asyncio.CancelledError
            request = await self._complete(self._admitted._replace(body=bytes(self._body)))
            self._body.clear()
            # The socket is not read from here on, so an action completes even if its client has disconnected.
            async with nullcontext() if self._route.slots is None else self._connection.hold_slot(self._route.slots):
                response = await self._route.handler(request)
                if response.chunks is not None:
                    await self._send_chunks(response, response.chunks)
            self._respond(response)

    async def _send_chunks(self, response: HttpResponse, chunks: AsyncGenerator[bytes, None]) -> None:
        """Produce each chunk while the previous one is being sent. `_respond` ends the body."""
        async with aclosing(chunks):
            async for chunk in chunks:
                if not self._is_streaming:
                    self._is_streaming = True
                    self._set_headers(response)
                self._connection.set_timeout(response.chunk_timeout_s)
                await self._stream.drain()
                self._connection.set_timeout(None)
                self.write(chunk)
                self.flush()

    get = head = post = put = patch = delete = options = _handle

    @contextmanager
    def _request_boundary(self) -> Iterator[None]:
        """Turn exceptions into responses, and let the connection cancel the task, which Tornado has created."""
        self._connection.handler_task = asyncio.current_task()
        try:
            yield
        except HttpError as error:
            self._respond(self._render_error(error))
        except asyncio.CancelledError:  # the task ends now; Tornado would log this as an error
            self.on_connection_close()
        except Exception:
            logger.exception("http request failed method=%s target=%r", self.request.method, self.request.uri)
            self._respond(
                self.application.render_error("internal error; see the broker log", "500 Internal Server Error")
            )
        finally:
            self._connection.handler_task = None

    def write_error(self, status_code: int, **kwargs: Any) -> None:
        """Report an error that Tornado has raised, such as an unknown method."""
        phrase = HTTPStatus(status_code).phrase
        self._respond(self.application.render_error(phrase.lower(), f"{status_code} {phrase}"))

    def on_connection_close(self) -> None:
        """Abort the request."""
        super().on_connection_close()
        # Responding frees the body and the handler.
        self._respond(self.application.render_error("aborted", "503 Service Unavailable"))

    def compute_etag(self) -> None:
        """Do not hash responses, which are never cached."""

    def _respond(self, response: HttpResponse) -> None:
        if self._has_responded:
            return
        self._has_responded = True
        self._body.clear()
        self.application.bodies.add(-self._reserved_bytes, self._connection.tenant)
        if self._is_streaming:
            self._connection.set_timeout(response.chunk_timeout_s)
            if response.chunks is None:  # without the last chunk, the client knows that the body is incomplete
                self._stream.close()
            self.finish()
            return
        self._set_headers(response)
        is_last = self.get_status() == 401 or not (self._is_body_complete and self._connection.may_stay_open())
        if is_last:
            self.request.headers["Connection"] = "close"  # otherwise Tornado confirms keep-alive for HTTP/1.0
            self.set_header("Connection", "close")
        self._connection.set_timeout(SEND_TIMEOUT_S)
        if len(response.body) > SMALL_WRITE_BYTES:
            self.flush()  # otherwise Tornado copies the body to append it to the headers
        self.finish(response.body or None)
        if is_last:
            self._stream.close()

    def _set_headers(self, response: HttpResponse) -> None:
        code, _, reason = response.status.partition(" ")
        self.set_status(int(code), reason)
        self.clear_header("Server")
        headers = {
            "Content-Type": response.content_type,
            **({"Content-Length": str(len(response.body))} if response.chunks is None else {}),
            **({"Content-Encoding": "gzip", "Vary": "Accept-Encoding"} if response.is_gzip else {}),
            **({"Allow": ", ".join(self._route.methods)} if code == "405" and self._route else {}),
            **({"WWW-Authenticate": response.challenge} if code == "401" else {}),
            **({"Content-Disposition": f'attachment; filename="{response.file_name}"'} if response.file_name else {}),
            **({"Location": self.application.path_prefix + response.location} if response.location else {}),
            "Content-Security-Policy": response.content_security_policy,
            "X-Content-Type-Options": "nosniff",
            "Referrer-Policy": "same-origin",  # with no-referrer, browsers submit forms with "Origin: null"
            "Cache-Control": "no-store",
        }
        for name, value in headers.items():
            self.set_header(name, value)
