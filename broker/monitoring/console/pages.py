"""Read-only request handlers for the console, imported on the first request.

Broker state is read on the event loop and then rendered as HTML or JSON in an executor. The readers omit whatever
the request's user may not describe, so sorting, search and totals never see it.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable
from typing import Any, NamedTuple

from odradek.broker.coordinator.errors import CoordinatorError
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.monitoring.console.model import (
    GroupRow,
    OffsetRow,
    Overview,
    PartitionRow,
    TopicDetail,
    TopicRow,
    Visibility,
)
from odradek.broker.monitoring.console.pagination import (
    GROUP_SORT_KEYS,
    KEEP_ORDER,
    TOPIC_SORT_KEYS,
    ListQuery,
    ResultPage,
    decode_path_segment,
    paginate,
    parse_list_query,
)
from odradek.broker.monitoring.console.readers.activity import read_jobs, read_log_dir_moves, read_traffic
from odradek.broker.monitoring.console.readers.cluster import read_cluster
from odradek.broker.monitoring.console.readers.groups import find_other_coordinator, read_group
from odradek.broker.monitoring.console.readers.health import read_broker_summary
from odradek.broker.monitoring.console.readers.resources import read_inventory, read_object_store, read_topic_partitions
from odradek.broker.monitoring.console.readers.security import read_security
from odradek.broker.monitoring.console.rendering import CONTENT_SECURITY_POLICY, render
from odradek.broker.monitoring.console.serialization import encode_json, truncate_overview
from odradek.broker.monitoring.http.server import HttpError, HttpRequest, HttpResponse, HttpUser
from odradek.broker.runtime.executors import RunInExecutor

HTML_CONTENT_TYPE = "text/html; charset=utf-8"
JSON_CONTENT_TYPE = "application/json"
ASSET_CONTENT_TYPES = {
    "/style.css": "text/css; charset=utf-8",
    "/live.js": "text/javascript; charset=utf-8",
    "/icon.svg": "image/svg+xml",
}
TOPIC_PATH_PREFIX, GROUP_PATH_PREFIX = "/topics/", "/groups/"


class PageRenderers(NamedTuple):
    """Callbacks that turn a page's data into HTML or a JSON value. They run in an executor."""

    html: Callable[[], str]
    json_value: Callable[[], Any]


class ConsolePages:
    """Handles requests for all console paths.

    Args:
        components: The broker components to report on.
        run_in_executor: Runs a blocking call, such as template rendering, off the event loop.
    """

    def __init__(self, components: MonitoredComponents, run_in_executor: RunInExecutor) -> None:
        self._components = components
        self._run_in_executor = run_in_executor
        self._assets = {
            path: HttpResponse("200 OK", content_type, _read_asset(path))
            for path, content_type in ASSET_CONTENT_TYPES.items()
        }

    async def handle(self, request: HttpRequest) -> HttpResponse:
        """Serve a page or static asset.

        Args:
            request: A GET or HEAD request for one of the console paths.

        Returns:
            The asset or page. A page is JSON if the path is `/status.json` or the Accept header lists JSON first, and
            HTML otherwise.

        Raises:
            HttpError: The request is malformed (400), the topic or group does not exist (404), or the group coordinator
                is unavailable (503).
        """
        if request.path in self._assets:
            return self._assets[request.path]
        renderers = await self._read_page(request)
        if request.path == "/status.json" or request.accept.partition(",")[0].startswith(JSON_CONTENT_TYPE):
            return HttpResponse(
                "200 OK", JSON_CONTENT_TYPE, await self._run_in_executor(lambda: encode_json(renderers.json_value()))
            )
        return HttpResponse(
            "200 OK",
            HTML_CONTENT_TYPE,
            await self._run_in_executor(lambda: renderers.html().encode()),
            CONTENT_SECURITY_POLICY,
        )

    async def _read_page(self, request: HttpRequest) -> PageRenderers:
        path, query, user = request.path, request.query, request.user
        if path == "/topics":
            return await self._read_topic_list_page(user, parse_list_query(query, TOPIC_SORT_KEYS))
        if path == "/groups":
            return await self._read_group_list_page(user, parse_list_query(query, GROUP_SORT_KEYS))
        if path.startswith(TOPIC_PATH_PREFIX):
            return await self._read_topic_page(
                user, decode_path_segment(path.removeprefix(TOPIC_PATH_PREFIX)), parse_list_query(query, KEEP_ORDER)
            )
        if path.startswith(GROUP_PATH_PREFIX):
            return await self._read_group_page(
                user, decode_path_segment(path.removeprefix(GROUP_PATH_PREFIX)), parse_list_query(query, KEEP_ORDER)
            )
        return await self._read_overview_page(user)

    async def _read_overview_page(self, user: HttpUser) -> PageRenderers:
        components = self._components
        inventory = await read_inventory(components, user)
        overview = Overview(broker=read_broker_summary(components, user), inventory=inventory)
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
                recent_logs=components.recent_logs.newest_first(),
            )
        return PageRenderers(lambda: render("overview.html", **overview._asdict()), lambda: truncate_overview(overview))

    async def _read_topic_list_page(self, user: HttpUser, list_query: ListQuery) -> PageRenderers:
        topics = (await read_inventory(self._components, user)).topics
        broker_summary = read_broker_summary(self._components, user)

        def result_page() -> ResultPage[TopicRow]:
            return paginate(topics, list_query, TOPIC_SORT_KEYS, lambda row: row.name)

        return PageRenderers(lambda: render("topics.html", broker=broker_summary, page=result_page()), result_page)

    async def _read_group_list_page(self, user: HttpUser, list_query: ListQuery) -> PageRenderers:
        inventory = await read_inventory(self._components, user)
        broker_summary = read_broker_summary(self._components, user)

        def result_page() -> ResultPage[GroupRow]:
            return paginate(inventory.groups, list_query, GROUP_SORT_KEYS, lambda row: row.group_id)

        return PageRenderers(
            lambda: render("groups.html", broker=broker_summary, page=result_page(), error=inventory.groups_error),
            result_page,
        )

    async def _read_topic_page(self, user: HttpUser, name: str, list_query: ListQuery) -> PageRenderers:
        partitions = await read_topic_partitions(self._components, user, name)
        if partitions is None:
            raise HttpError("404 Not Found", "topic not found")
        detail = TopicDetail(broker=read_broker_summary(self._components, user), name=name, partitions=partitions)

        def result_page() -> ResultPage[PartitionRow]:
            return paginate(detail.partitions, list_query, KEEP_ORDER, lambda row: str(row.partition))

        return PageRenderers(lambda: render("topic.html", page=result_page(), **detail._asdict()), lambda: detail)

    async def _read_group_page(self, user: HttpUser, group_id: str, list_query: ListQuery) -> PageRenderers:
        try:
            detail = await read_group(self._components, user, group_id)
        except CoordinatorError as error:
            if (node_id := find_other_coordinator(self._components, group_id)) is not None:
                raise HttpError("404 Not Found", f"see the console of broker {node_id}, the coordinator") from error
            raise HttpError("503 Service Unavailable", str(error) or type(error).__name__) from error
        if detail is None:
            raise HttpError("404 Not Found", "group not found")

        def result_page() -> ResultPage[OffsetRow]:
            return paginate(detail.offsets, list_query, KEEP_ORDER, lambda row: row.topic)

        return PageRenderers(lambda: render("group.html", page=result_page(), **detail._asdict()), lambda: detail)


def _read_asset(path: str) -> bytes:
    with open(os.path.join(os.path.dirname(__file__), "assets", path.removeprefix("/")), "rb") as file:
        return file.read()
