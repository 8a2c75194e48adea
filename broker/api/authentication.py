"""Connects the SASL state machine to a connection, and delays the response to a failed login."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Any

from odradek.broker.network.connection import PendingRequest
from odradek.broker.network.route import RequestContext, Route
from odradek.broker.network.run_queue import get_run_queue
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
        self._clock = clock
        self._failure_delay_s = listener.failure_delay_ms / 1000
        self._authenticator = SaslServerAuthenticator(
            listener, host=context.client_host, clock=clock, audit=audit, handle_api_versions=self._handle_api_versions
        )

    def intercept(self, frame: memoryview, context: RequestContext) -> PendingRequest | None:
        """Take over a frame unless it is an ordinary request of a valid session. See `RequestGate.intercept`."""
        if self._authenticator.admits(frame):
            return None
        self._context = context
        context.continues_after_disconnect = False
        request = PendingRequest(context)
        request.handler = self._process(frame if context.owns_frame else bytes(frame), request)
        return request

    def record_timeout(self) -> None:
        """Record that the client did not log in before the deadline."""
        self._authenticator.record_failure("timed out")

    async def _handle_api_versions(self, request: ApiVersionsRequest, version: int) -> ApiVersionsResponse:
        self._context.api_version = version
        handler: Callable[..., Any] = self._routes[ApiKey.API_VERSIONS].handler
        response: ApiVersionsResponse = await handler(request, self._context, is_before_login=True)
        return response

    async def _process(self, frame: bytes | memoryview, request: PendingRequest) -> None:
        authenticator, connection = self._authenticator, request.connection
        assert connection is not None
        run_queue = get_run_queue()
        if run_queue.is_congested(self._clock.monotonic_ns()):  # tokens are verified on the event loop
            await run_queue.wait_for_turn(request.context.client_host)
        response: list[Any] = []
        try:
            response = await authenticator.receive(frame)
        except Exception as failure:  # the state is FAILED
            logger.error("authentication failed reason=%r", type(failure), exc_info=exc_info_if_unexpected(failure))
        del frame  # it may not count towards any limit during the delay
        if authenticator.state is State.FAILED:
            await asyncio.sleep(self._failure_delay_s)
            connection.stop()
        # `finish` releases the frame's memory, which `complete_login` requires. It resumes the connection only in a
        # later event loop iteration, so the next request has the principal.
        request.finish(response)
        if authenticator.state is State.AUTHENTICATED:
            assert authenticator.identity is not None
            connection.complete_login(authenticator.identity.principal)
