"""The registry's HTTP port. It shares TLS, logins and quotas with the monitoring port, but has its own connections."""

from __future__ import annotations

from http import HTTPStatus

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.schemas.errors import error_response
from odradek.broker.schemas.interfaces import CONTENT_TYPE, RestRequest, SchemaRegistry
from odradek.broker.web import policy
from odradek.broker.web.server import (
    ANY_PATH,
    HttpError,
    HttpGate,
    HttpRequest,
    HttpResponse,
    HttpRoute,
    HttpServer,
    ServeConnection,
)

MAX_CONCURRENT_REQUESTS = 32
BACKLOG_WAIT_S = 10.0
SECURED_BACKLOG_WAIT_S = 0.5
"""The kernel's backlog is served in arrival order, so one client can delay all principals for this long."""
_METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE")


class RegistryServer:
    """Passes HTTP requests to the registry.

    Args:
        gate: Provides TLS and logins; None if the broker uses no security feature.

    Attributes:
        http: The server to open and close.
    """

    def __init__(self, registry: SchemaRegistry, components: MonitoredComponents, gate: HttpGate | None) -> None:
        self._registry = registry
        self._components = components
        self._gate = gate
        limits = components.stats.limits
        slots = FairSemaphore(MAX_CONCURRENT_REQUESTS)
        self._route = HttpRoute(ANY_PATH, self._serve, slots, _METHODS, self._admit)
        self.http = HttpServer(
            self._load_application,
            limits=limits,
            connection_limit=limits.registry_connections,
            max_backlog_wait_s=BACKLOG_WAIT_S if gate is None else SECURED_BACKLOG_WAIT_S,
            response_memory=components.socket_server.response_memory,
            rate_quotas=components.connection_quotas,
        )

    def _load_application(self) -> ServeConnection:
        from odradek.broker.web.application import HttpApplication

        return HttpApplication(
            [self._route],
            limits=self._components.stats.limits,
            not_found_hint="HTTP 404 Not Found",
            gate=self._gate,
            render_error=_render_error,
        ).serve

    def _admit(self, request: HttpRequest) -> HttpRequest:
        """Keep web pages out. A browser sends Origin with every request that is not a GET or HEAD."""
        if "Origin" in request.headers:
            raise HttpError(policy.FORBIDDEN, "web pages may not use the schema registry")
        # Only DNS rebinding gives a loopback address another name. Clients know other listeners by any service name.
        if request.is_loopback_listener:
            policy.check_host(request, self._components.list_allowed_hosts())
        return request

    async def _serve(self, request: HttpRequest) -> HttpResponse:
        method, user = "GET" if request.method == "HEAD" else request.method, request.user
        status, body = await self._registry.request(
            RestRequest(method, f"{request.path}?{request.query}", request.body),
            principal=user.principal,
            host=user.host,
        )
        wants_plain_json = "application/json" in request.accept and CONTENT_TYPE not in request.accept
        content_type = "application/json" if wants_plain_json else CONTENT_TYPE
        return HttpResponse(f"{status} {HTTPStatus(status).phrase}", content_type, body)


def _render_error(message: str, status: str) -> HttpResponse:
    code = int(status.partition(" ")[0])
    return HttpResponse(status, CONTENT_TYPE, error_response(code, message).body)
