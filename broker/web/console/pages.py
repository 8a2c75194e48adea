"""The handlers of the console's routes, imported by `lazy`.

Broker state is read on the event loop and then rendered as HTML or JSON in an executor. The readers omit whatever
the request's user may not describe, so sorting, search and totals never see it.
"""

from __future__ import annotations

import asyncio
import os.path
from contextlib import ExitStack
from functools import partial

from odradek import _compiled
from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.security.acl import GROUP_DESCRIBE, TOPIC_DESCRIBE, TOPIC_DESCRIBE_CONFIGS, TOPIC_READ, Permission
from odradek.broker.web.console import ASSET_CONTENT_TYPES, FormPath, PagePath, resources
from odradek.broker.web.console.actions import acls, users
from odradek.broker.web.console.actions.deleted_topics import manage_deleted_topics
from odradek.broker.web.console.actions.groups import delete_group
from odradek.broker.web.console.actions.offsets import reset_offsets
from odradek.broker.web.console.actions.produce import produce_record
from odradek.broker.web.console.actions.records import delete_records
from odradek.broker.web.console.actions.schemas import register_schema
from odradek.broker.web.console.actions.settings import edit_settings
from odradek.broker.web.console.actions.skip import skip_record
from odradek.broker.web.console.actions.topics import add_partitions, create_topic, delete_topic
from odradek.broker.web.console.client import ConsoleClient, Throttles
from odradek.broker.web.console.cluster_health import (
    add_verdict,
    gather_issues,
    gather_member_states,
    gather_request_errors,
)
from odradek.broker.web.console.connect import read_connect_guide, show_connect
from odradek.broker.web.console.context import PageContext, PageHandler, PageRenderers
from odradek.broker.web.console.disks import show_disks
from odradek.broker.web.console.mirrors import show_mirrors
from odradek.broker.web.console.model import Overview, Visibility
from odradek.broker.web.console.pagination import decode_path_segment
from odradek.broker.web.console.peers import resolve_group
from odradek.broker.web.console.readers.activity import read_jobs, read_limits, read_log_dir_moves, read_traffic
from odradek.broker.web.console.readers.cluster import read_cluster
from odradek.broker.web.console.readers.diagnosis import start_diagnosis
from odradek.broker.web.console.readers.health import read_broker_summary
from odradek.broker.web.console.readers.resources import read_object_store
from odradek.broker.web.console.readers.security import read_security
from odradek.broker.web.console.records.pages import RecordBrowser
from odradek.broker.web.console.rendering import CONTENT_SECURITY_POLICY, ENVIRONMENT, add_path_prefix
from odradek.broker.web.console.schemas.pages import show_schema, show_subjects
from odradek.broker.web.console.serialization import encode_json, truncate_overview
from odradek.broker.web.console.traffic import gather_traffic
from odradek.broker.web.server import HTML_CONTENT_TYPE, HttpError, HttpRequest, HttpResponse

JSON_CONTENT_TYPE = "application/json"
_OVERVIEW_TEMPLATES = ("overview.html", "base.html", "macros.html", "problems.html", "request_errors.html")
_SECURITY_ROUTES = (PagePath.ACLS, PagePath.USERS, FormPath.DELETE_ACL, FormPath.USER, FormPath.DELETE_USER)
_FURTHER_PERMISSIONS: dict[str, Permission] = {
    PagePath.RECORD: TOPIC_READ,
    PagePath.RETENTION: TOPIC_DESCRIBE_CONFIGS,
    FormPath.SETTINGS: TOPIC_DESCRIBE_CONFIGS,
}
"""What a page needs besides DESCRIBE on its topic or group."""


class ConsolePages:
    """Handles requests for all console paths."""

    def __init__(self, components: MonitoredComponents, run_in_executor: RunInExecutor) -> None:
        self._components = components
        self._run_in_executor = run_in_executor
        self._throttles = Throttles()
        self._assets = {
            path: HttpResponse("200 OK", content_type, _read_asset(path))
            for path, content_type in ASSET_CONTENT_TYPES.items()
        }
        records = RecordBrowser()
        self._pages: dict[str, PageHandler] = {
            PagePath.OVERVIEW: self._read_overview_page,
            PagePath.STATUS: self._read_overview_page,
            PagePath.BROKER: partial(self._read_overview_page, template="broker.html"),
            PagePath.CONNECT: show_connect,
            PagePath.TOPICS: resources.show_topics,
            PagePath.TOPIC: resources.show_topic,
            PagePath.RETENTION: resources.show_retention,
            PagePath.GROUPS: resources.show_groups,
            PagePath.GROUP: resources.show_group,
            PagePath.RECORDS: records.read_list,
            PagePath.RECORD: records.read_record,
            PagePath.DISKS: show_disks,
            PagePath.MIRRORS: show_mirrors,
            PagePath.SCHEMAS: show_subjects,
            PagePath.SCHEMA: show_schema,
            PagePath.ACLS: acls.show_acls,
            PagePath.USERS: users.show_users,
            FormPath.NEW_TOPIC: create_topic,
            FormPath.DELETE_TOPIC: delete_topic,
            FormPath.DELETED_TOPICS: manage_deleted_topics,
            FormPath.PRODUCE: partial(produce_record, browser=records),
            FormPath.SETTINGS: edit_settings,
            FormPath.RESET_OFFSETS: reset_offsets,
            FormPath.SKIP_RECORD: partial(skip_record, browser=records),
            FormPath.DELETE_GROUP: delete_group,
            FormPath.DELETE_RECORDS: delete_records,
            FormPath.ADD_PARTITIONS: add_partitions,
            FormPath.NEW_SCHEMA: register_schema,
            FormPath.NEW_ACL: acls.create_acls,
            FormPath.DELETE_ACL: acls.delete_acl,
            FormPath.NEW_USER: users.create_user,
            FormPath.USER: users.edit_user,
            FormPath.DELETE_USER: users.delete_user,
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
            HttpError: The request is malformed (400) or forbidden (403), the topic or group does not exist (404),
                or a broker or coordinator is unavailable (503).
        """
        if request.route in self._assets:
            return self._assets[request.route]
        page = self._create_context(request, *map(decode_path_segment, request.path_arguments))
        with page.reservations:
            if request.route.startswith(PagePath.GROUP):
                page = await resolve_group(page)
            # The records page may be refreshed every second.
            if request.method != "POST" and request.route != PagePath.RECORDS and _is_allowed(page):
                await gather_issues(page)
            result = await self._pages[request.route](page)
            return result if isinstance(result, HttpResponse) else await self._render(request, result)

    def _create_context(self, request: HttpRequest, name: str = "") -> PageContext:
        client = ConsoleClient(self._components, request.user, self._run_in_executor, self._throttles)
        return PageContext(request, name, self._components, client, self._run_in_executor, ExitStack())

    async def _render(self, request: HttpRequest, page: PageRenderers) -> HttpResponse:
        wants_json = request.route == PagePath.STATUS or request.accept.partition(",")[0].startswith(JSON_CONTENT_TYPE)
        if wants_json and (json_value := page.json_value) is not None:
            body = await self._run_in_executor(lambda: encode_json(json_value()))
            return HttpResponse(page.status, JSON_CONTENT_TYPE, body)
        body = await self._run_in_executor(
            lambda: add_path_prefix(page.html(), request.path_prefix).encode(errors="backslashreplace")
        )
        return HttpResponse(page.status, HTML_CONTENT_TYPE, body, CONTENT_SECURITY_POLICY)

    async def _read_overview_page(self, page: PageContext, template: str = "overview.html") -> PageRenderers:
        components, user = self._components, page.user
        inventory = await resources.gather_inventory(page)
        request_errors, cluster_traffic, member_states = await asyncio.gather(
            gather_request_errors(page), gather_traffic(page), gather_member_states(page)
        )
        overview = Overview(
            broker=read_broker_summary(components, user), inventory=inventory, request_errors=request_errors
        )
        visibility = overview.broker.visibility
        if visibility is not Visibility.RESOURCES:
            overview = overview._replace(
                cluster_traffic=cluster_traffic,
                traffic=read_traffic(components),
                connection_count=components.socket_server.connection_count,
                event_loop_utilization=components.loop_monitor.busy_ratio,
                security=read_security(components, includes_events=visibility is Visibility.EVERYTHING),
                object_store=read_object_store(components),
                cluster=await read_cluster(components, user, member_states),
            )
        if visibility is Visibility.EVERYTHING:
            overview = overview._replace(
                moves=read_log_dir_moves(components),
                move_count=len(components.log_dir_moves.active_moves()),
                jobs=read_jobs(components),
                build_advice=await self._run_in_executor(_compiled.read_advice),
                limits=read_limits(components),
                recent_logs=components.recent_logs.newest_first(),
            )
        overview = await add_verdict(page, overview)
        is_empty = not any(
            topic.record_count or topic.elsewhere_count for topic in inventory.topics if not topic.name.startswith("_")
        )
        guide = read_connect_guide(page) if is_empty else None
        return PageRenderers(
            lambda: page.render(template, guide=guide, **overview._asdict()), lambda: truncate_overview(overview)
        )


def _is_allowed(page: PageContext) -> bool:
    """Return False if the page's handler will deny it, so that nothing is gathered for it."""
    route, user = page.request.route, page.user
    if route in _SECURITY_ROUTES:
        return user.may_describe_cluster()
    if "*" not in route:
        return True
    if route == PagePath.RECORD and not user.has_data_access:
        return False
    describe = GROUP_DESCRIBE if route.startswith(PagePath.GROUP) else TOPIC_DESCRIBE
    return all(user.is_authorized(each, page.name) for each in (describe, _FURTHER_PERMISSIONS.get(route, describe)))


def _read_asset(path: str) -> bytes:
    with open(os.path.join(os.path.dirname(__file__), "assets", path.removeprefix("/")), "rb") as file:  # noqa: PTH123 - HTTP is not simulated
        return file.read()
