"""Registers the console routes and imports their implementation on the first request."""

from __future__ import annotations

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.http.server import HttpHandler, HttpRequest, HttpResponse, HttpRoutes
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.gc_tuning import GcGuard

PATHS = ("/", "/status.json", "/topics", "/topics/", "/groups", "/groups/", "/style.css", "/live.js", "/icon.svg")
NOT_FOUND_HINT = "try /, /metrics, /healthz or /readyz"


class LazyConsolePages:
    """Loads ConsolePages in an executor on first use and delegates requests to it.

    Args:
        components: The broker components to report on.
        run_in_executor: Runs a blocking call off the event loop.
        gc_guard: Defers garbage collection while a request is handled.
    """

    def __init__(self, components: MonitoredComponents, run_in_executor: RunInExecutor, gc_guard: GcGuard) -> None:
        self._components = components
        self._run_in_executor = run_in_executor
        self._gc_guard = gc_guard
        self._handler: HttpHandler | None = None  # set by the first request

    def routes(self) -> HttpRoutes:
        """Return the console handlers by path."""
        return dict.fromkeys(PATHS, self._serve)

    async def _serve(self, request: HttpRequest) -> HttpResponse:
        with self._gc_guard():  # allocating a row per topic and group would trigger garbage collection
            if self._handler is None:
                self._handler = await self._run_in_executor(self._load)
            return await self._handler(request)

    def _load(self) -> HttpHandler:
        from odradek.broker.monitoring.console.pages import ConsolePages

        return ConsolePages(self._components, self._run_in_executor).handle
