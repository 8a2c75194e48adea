"""Connects the SASL state machine to a connection, and delays the response to a failed login."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from odradek.broker.api.handler_runner import HandlerRunner
from odradek.broker.network.connection import Connection
from odradek.broker.network.pipeline import PendingRequest
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.runtime.errors import exc_info_if_unexpected
from odradek.broker.security.audit import AuditLog
from odradek.broker.security.sasl import SaslListener, SaslServerAuthenticator, State
from odradek.protocol.api_keys import ApiKey
from odradek.protocol.messages.api_versions import ApiVersionsRequest, ApiVersionsResponse
from odradek.storage.env.clock import Clock

logger = logging.getLogger(__name__)


class SaslGate:
    """The `RequestGate` of one connection on a SASL listener.

    Its frames bypass the dispatcher, so they use neither its slots for large requests nor any client's quota.

    Args:
        context: The connection's first context.
    """

    def __init__(
        self,
        context: RequestContext,
        *,
        listener: SaslListener,
        routes: Mapping[ApiKey, Route],
        clock: Clock,
        audit: AuditLog,
    ) -> None:
        self._context = context
        self._routes = routes
        self._failure_delay_s = listener.failure_delay_ms / 1000
        self._authenticator = SaslServerAuthenticator(
            listener, host=context.client_host, clock=clock, audit=audit, handle_api_versions=self._handle_api_versions
        )

    def intercept(self, frame: memoryview, connection: Connection) -> PendingRequest | None:
        """Take over a frame unless it is an ordinary request of a valid session. See `RequestGate.intercept`."""
        if self._authenticator.admits(frame):
            return None
        self._context = context = connection.context
        context.continues_after_disconnect = False
        request = PendingRequest(context)
        request.waiter = runner = HandlerRunner(
            self._process(frame if context.owns_frame else bytes(frame), connection),
            context,
            connection.resources.tasks,
            partial(self._respond, request, connection),
            lambda _: connection.close(),
        )
        runner.step()
        return request

    def record_timeout(self) -> None:
        """Record that the client did not log in before the deadline."""
        self._authenticator.record_failure("timed out")

    async def _handle_api_versions(self, request: ApiVersionsRequest, version: int) -> ApiVersionsResponse:
        self._context.api_version = version
        handler: Callable[..., Any] = self._routes[ApiKey.API_VERSIONS].handler
        response: ApiVersionsResponse = await handler(request, self._context, is_before_login=True)
        return response

    async def _process(self, frame: bytes | memoryview, connection: Connection) -> list[Any]:
        await asyncio.sleep(0)  # waits for a turn, because tokens are verified on the event loop
        response: list[Any] = []
        try:
            response = await self._authenticator.receive(frame)
        except Exception as failure:  # the state is FAILED
            logger.error("authentication failed reason=%r", type(failure), exc_info=exc_info_if_unexpected(failure))
        del frame  # it may not count towards any limit during the delay
        if self._authenticator.state is State.FAILED:
            await asyncio.sleep(self._failure_delay_s)
            connection.stop()
        return response

    def _respond(self, request: PendingRequest, connection: Connection, response: list[Any]) -> None:
        # `finish` releases the frame's memory, which `complete_login` requires. It resumes the connection only in a
        # later event loop iteration, so the next request has the principal.
        request.finish(response)
        if self._authenticator.state is State.AUTHENTICATED:
            assert self._authenticator.identity is not None
            connection.sasl_mechanism = self._authenticator.identity.mechanism
            connection.complete_login(self._authenticator.identity.principal)
