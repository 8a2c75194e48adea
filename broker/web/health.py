"""The `/metrics`, `/healthz` and `/readyz` routes, for Prometheus and for health probes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.web.server import HttpRequest, HttpResponse, HttpRoute, text_response

ReadinessCheck = Callable[[], str]
"""Returns the reason the broker is not ready, or an empty string if it is ready."""

ScrapeHandler = Callable[[str, str], Awaitable[tuple[str, bytes, bool]]]
"""Takes the Accept and Accept-Encoding headers; returns content type, body and whether it is gzipped."""

MAX_CONCURRENT_SCRAPES = 6
METRICS_PATH = "/metrics"
PROBE_PATHS = ("/healthz", "/readyz")
NOT_FOUND_HINT = "try /metrics, /healthz or /readyz"


def metrics_and_health_routes(
    scrape: ScrapeHandler,
    not_ready_reason: ReadinessCheck,
    find_problems: Callable[[], list[str]] = list,
) -> list[HttpRoute]:
    """Build the routes that are served even when the console is disabled.

    Args:
        not_ready_reason: Decides whether `/readyz` returns 200 or 503.
        find_problems: Returns sentences for `/healthz`, which still returns 200 because a restart would not help.
    """

    async def metrics(request: HttpRequest) -> HttpResponse:
        content_type, body, is_gzip = await scrape(request.accept, request.accept_encoding)
        return HttpResponse("200 OK", content_type, body, is_gzip=is_gzip)

    async def healthz(request: HttpRequest) -> HttpResponse:
        problems = find_problems()
        return text_response(f"degraded: {' '.join(problems)}" if problems else "ok")

    async def readyz(request: HttpRequest) -> HttpResponse:
        reason = not_ready_reason()
        return text_response(f"not ready: {reason}", "503 Service Unavailable") if reason else text_response("ready")

    return [
        HttpRoute(METRICS_PATH, metrics, FairSemaphore(MAX_CONCURRENT_SCRAPES)),
        HttpRoute("/healthz", healthz, None),
        HttpRoute("/readyz", readyz, None),
    ]
