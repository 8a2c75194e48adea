"""Routing and the main pages of the console, imported by `lazy`.

Broker state is read on the event loop and then rendered as HTML or JSON in an executor. The readers omit whatever
the request's user may not describe, so sorting, search and totals never see it.
"""

from __future__ import annotations

import asyncio
import os.path

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.web.console import ASSET_CONTENT_TYPES, resources
from odradek.broker.web.console.actions.offsets import reset_offsets
from odradek.broker.web.console.actions.produce import produce_record
from odradek.broker.web.console.actions.settings import edit_settings
from odradek.broker.web.console.actions.topics import create_topic, delete_topic
from odradek.broker.web.console.client import ConsoleClient, Throttles
from odradek.broker.web.console.cluster_health import gather_issues, gather_request_errors
from odradek.broker.web.console.context import PageContext, PageHandler, PageRenderers
from odradek.broker.web.console.model import Overview, Visibility
from odradek.broker.web.console.pagination import decode_path_segment
from odradek.broker.web.console.readers.activity import read_jobs, read_log_dir_moves, read_tenant_usage, read_traffic
from odradek.broker.web.console.readers.cluster import read_cluster
from odradek.broker.web.console.readers.diagnosis import start_diagnosis
from odradek.broker.web.console.readers.health import read_broker_summary
from odradek.broker.web.console.readers.resources import read_object_store
from odradek.broker.web.console.readers.security import read_security
from odradek.broker.web.console.records.pages import RecordBrowser
from odradek.broker.web.console.rendering import CONTENT_SECURITY_POLICY, ENVIRONMENT, render
from odradek.broker.web.console.serialization import encode_json, truncate_overview
from odradek.broker.web.server import HttpError, HttpRequest, HttpResponse

HTML_CONTENT_TYPE = "text/html; charset=utf-8"
JSON_CONTENT_TYPE = "application/json"
_OVERVIEW_TEMPLATES = ("overview.html", "base.html", "macros.html", "problems.html")


class ConsolePages:
    """Handles requests for all console paths.

    Args:
        components: The broker components to report on.
        run_in_executor: Runs a blocking call, such as template rendering, off the event loop.
    """

    def __init__(self, components: MonitoredComponents, run_in_executor: RunInExecutor) -> None:
        self._components = components
        self._run_in_executor = run_in_executor
        self._throttles = Throttles()
        self._assets = {
            path: HttpResponse("200 OK", content_type, _read_asset(path))
            for path, content_type in ASSET_CONTENT_TYPES.items()
        }
        records = RecordBrowser()
        # "*" stands for a topic name or group id. A new top-level path must also be added to `lazy.PATHS`.
        self._pages: dict[str, PageHandler] = {
            "/": self._read_overview_page,
            "/status.json": self._read_overview_page,
            "/topics": resources.show_topics,
            "/topics/*": resources.show_topic,
            "/topics/*/retention": resources.show_retention,
            "/groups": resources.show_groups,
            "/groups/*": resources.show_group,
            "/topics/*/records": records.read_list,
            "/topics/*/record": records.read_record,
        }
        self._forms: dict[str, PageHandler] = {  # these also accept POST
            "/new-topic": create_topic,
            "/topics/*/delete": delete_topic,
            "/topics/*/produce": produce_record,
            "/topics/*/settings": edit_settings,
            "/groups/*/reset-offsets": reset_offsets,
        }

    async def prepare(self) -> None:
        """Compile the overview's templates and refresh the diagnosis, so that the next page waits for neither."""
        await self._run_in_executor(lambda: [ENVIRONMENT.get_template(name) for name in _OVERVIEW_TEMPLATES])
        await asyncio.shield(start_diagnosis(self._components))

    async def serve(self, request: HttpRequest) -> HttpResponse:
        """Like `handle`, but show a browser an HttpError as a page."""
        try:
            return await self.handle(request)
        except HttpError as error:
            if not request.accept.startswith("text/html"):
                raise
            page = self._create_context(request).page("error.html", title=error.status[4:], reason=str(error))
            return await self._render(request, page._replace(status=error.status))

    async def handle(self, request: HttpRequest) -> HttpResponse:
        """Serve a page or static asset, or apply a form.

        Args:
            request: A request for one of the console paths that `policy.admit` has accepted.

        Returns:
            The asset, page or redirect. A page that has a JSON form is JSON if the path is `/status.json` or the Accept
            header lists JSON first.

        Raises:
            HttpError: The request is malformed (400) or forbidden (403), the page, topic or group does not exist (404),
                or a broker or coordinator is unavailable (503).
        """
        if request.path in self._assets:
            return self._assets[request.path]
        segments, name = request.path.split("/"), ""
        if len(segments) > 2:
            name, segments[2] = decode_path_segment(segments[2]), "*"
        pattern = "/".join(segments)
        if request.method == "POST" and pattern in self._pages:
            raise HttpError("405 Method Not Allowed", "only GET and HEAD are supported")
        handler = self._pages.get(pattern) or self._forms.get(pattern)
        if handler is None:
            raise HttpError("404 Not Found", "page not found")
        page = self._create_context(request, name)
        if request.method != "POST" and pattern != "/topics/*/records":  # which may be refreshed every second
            await gather_issues(page)
        result = await handler(page)
        return result if isinstance(result, HttpResponse) else await self._render(request, result)

    def _create_context(self, request: HttpRequest, name: str = "") -> PageContext:
        client = ConsoleClient(self._components, request.user, self._run_in_executor, self._throttles)
        return PageContext(request, name, self._components, client, self._run_in_executor)

    async def _render(self, request: HttpRequest, page: PageRenderers) -> HttpResponse:
        wants_json = request.path == "/status.json" or request.accept.partition(",")[0].startswith(JSON_CONTENT_TYPE)
        if wants_json and (json_value := page.json_value) is not None:
            body = await self._run_in_executor(lambda: encode_json(json_value()))
            return HttpResponse(page.status, JSON_CONTENT_TYPE, body)
        body = await self._run_in_executor(lambda: page.html().encode())
        return HttpResponse(page.status, HTML_CONTENT_TYPE, body, CONTENT_SECURITY_POLICY)

    async def _read_overview_page(self, page: PageContext) -> PageRenderers:
        components, user = self._components, page.user
        inventory, request_errors = await resources.gather_inventory(page), await gather_request_errors(page)
        overview = Overview(
            broker=read_broker_summary(components, user), inventory=inventory, request_errors=request_errors
        )
        visibility = overview.broker.visibility
        if visibility is not Visibility.RESOURCES:
            overview = overview._replace(
                traffic=read_traffic(components),
                connection_count=components.socket_server.connection_count,
                event_loop_utilization=components.loop_monitor.busy_ratio,
                security=read_security(components, includes_events=visibility is Visibility.EVERYTHING),
                object_store=read_object_store(components),
                cluster=await read_cluster(components, user),
            )
        if visibility is Visibility.EVERYTHING:
            overview = overview._replace(
                moves=read_log_dir_moves(components),
                move_count=len(components.log_dir_moves.active_moves()),
                jobs=read_jobs(components),
                tenant_usage=read_tenant_usage(components),
                recent_logs=components.recent_logs.newest_first(),
            )
        return PageRenderers(lambda: render("overview.html", **overview._asdict()), lambda: truncate_overview(overview))


def _read_asset(path: str) -> bytes:
    with open(os.path.join(os.path.dirname(__file__), "assets", path.removeprefix("/")), "rb") as file:  # noqa: PTH123 - HTTP is not simulated
        return file.read()
