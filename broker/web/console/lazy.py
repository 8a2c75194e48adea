"""Registers the console routes and imports their implementation on first use."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.health_sampling import sample_health
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.runtime.fair_semaphore import FairSemaphore
from odradek.broker.runtime.gc_tuning import GcGuard
from odradek.broker.web import policy
from odradek.broker.web.console import ASSET_CONTENT_TYPES, LOGIN_PATH, LOGOUT_PATH, FormPath, PagePath
from odradek.broker.web.server import READ_METHODS, HttpRequest, HttpResponse, HttpRoute, text_response

if TYPE_CHECKING:
    from odradek.broker.web.console.pages import ConsolePages

MAX_CONCURRENT_PAGES = 16
NOT_FOUND_HINT = "try /, /metrics, /healthz or /readyz"


class LazyConsolePages:
    """Loads ConsolePages in an executor on first use and delegates requests to it.

    Args:
        gc_guard: Defers garbage collection while a request is handled.
    """

    def __init__(self, components: MonitoredComponents, run_in_executor: RunInExecutor, gc_guard: GcGuard) -> None:
        self._components = components
        self._run_in_executor = run_in_executor
        self._gc_guard = gc_guard
        self._pages: ConsolePages | None = None
        self._loading = asyncio.Lock()  # concurrent loads would occupy the threads that scrapes need
        self._slots = FairSemaphore(MAX_CONCURRENT_PAGES)

    def routes(self) -> list[HttpRoute]:
        """Return the console's rows of the route table."""
        return [
            HttpRoute(str(path), self._serve, self._slots, methods, self._admit)
            for paths, methods in (
                ([*PagePath, *ASSET_CONTENT_TYPES], READ_METHODS),
                (list(FormPath), (*READ_METHODS, "POST")),
            )
            for path in paths
        ] + [
            HttpRoute(path, _redirect, self._slots, (*READ_METHODS, "POST"), partial(self._admit, data_access="open"))
            for path in (LOGIN_PATH, LOGOUT_PATH)
        ]

    async def check_health(self) -> None:
        """Add to the health history. A large broker runs the whole diagnosis, so that no page has to wait for it."""
        components = self._components
        if components.lifecycle.current_phase != "running":
            return
        if components.is_large:
            with self._gc_guard():
                await (await self._load_pages()).prepare()
            return
        await sample_health(components)
        if components.lag_history.has_lag():
            await components.read_lag()  # samples the end offsets, or records with old timestamps would look like a lag

    def _admit(self, request: HttpRequest, data_access: str = "") -> HttpRequest:
        return policy.admit(
            request,
            data_access=data_access or self._components.config.http_data_access,
            allowed_hosts=self._components.list_allowed_hosts(),
        )

    async def _serve(self, request: HttpRequest) -> HttpResponse:
        with self._gc_guard():  # allocating a row per topic and group would trigger garbage collection
            return await (await self._load_pages()).serve(request)

    async def _load_pages(self) -> ConsolePages:
        async with self._loading:
            if self._pages is None:
                self._pages = await self._run_in_executor(self._import_pages)
            return self._pages

    def _import_pages(self) -> ConsolePages:
        from odradek.broker.web.console.pages import ConsolePages

        return ConsolePages(self._components, self._run_in_executor)


async def _redirect(request: HttpRequest) -> HttpResponse:
    """Leave the login or logout form, which `login.SessionHandler` has applied."""
    return text_response("done", "303 See Other")._replace(location=request.redirect_target)
