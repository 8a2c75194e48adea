"""The input and the result of a page handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.web.console.client import UNAVAILABLE, ConsoleClient
from odradek.broker.web.console.readers.health import read_broker_summary
from odradek.broker.web.console.rendering import add_form_field, render
from odradek.broker.web.server import HttpError, HttpRequest, HttpResponse, HttpUser

ROW_BYTES = 250
MIN_COUNTED_ROWS = 500
"""Shorter lists are free, so that a small page is available even when response memory is exhausted."""
_NOTICES = {
    "deleted=group": "The group has been deleted.",
    "deleted=permanently": "The topic has been deleted permanently.",
    "deleted=records": "The records have been deleted.",
    "deleted=topic": "The topic has been deleted. You can undelete it under Deleted topics.",
    "deleted=user": "The user has been deleted.",
}
"""Confirms a deletion on the page that follows it, by that page's query."""


class PageRenderers(NamedTuple):
    """Callbacks that turn a page's data into HTML or, if it has that form, a JSON value. They run in an executor."""

    html: Callable[[], str]
    json_value: Callable[[], Any] | None = None
    status: str = "200 OK"


class PageContext(NamedTuple):
    """One request for a page.

    Attributes:
        request: The HTTP request.
        name: The decoded topic name or group id in the path, or an empty string.
        components: The broker components to report on.
        client: Sends Kafka requests as the user.
        run_in_executor: Runs a blocking call off the event loop.
        reservations: Closed once the page has been rendered.
    """

    request: HttpRequest
    name: str
    components: MonitoredComponents
    client: ConsoleClient
    run_in_executor: RunInExecutor
    reservations: ExitStack

    @property
    def user(self) -> HttpUser:
        """The sender of the request."""
        return self.request.user

    def reserve_memory(self, view: object) -> None:
        """Count the rows in `view` as response memory until the page has been rendered, or raise HttpError (503)."""
        limit, size_bytes = self.components.stats.limits.responses, ROW_BYTES * _count_rows(view)
        if not limit.try_acquire(size_bytes, self.user.principal):
            raise HttpError(UNAVAILABLE, f"the page exceeds your share of {limit.name}; try again later")
        self.reservations.callback(limit.add, -size_bytes, self.user.principal)

    def page(self, template: str, /, **variables: object) -> PageRenderers:
        """Return an HTML page. The template also receives `broker`, which base.html needs."""
        broker = read_broker_summary(self.components, self.user)
        return PageRenderers(lambda: self.render(template, broker=broker, **variables))

    def render(self, template: str, /, **variables: object) -> str:
        """Render a template with this broker's features."""
        manager = self.components.get_mirrors()
        html = render(
            template,
            has_mirrors=manager is not None and bool(manager.mirrors),
            has_schema_registry=self.components.schemas is not None,
            has_security=self.components.security is not None,
            notice=_NOTICES.get(self.request.query, ""),
            has_session=self.user.has_session,
            **variables,
        )
        return add_form_field(html, self.request.xsrf_field)


def _count_rows(view: object) -> int:
    """Count the rows of a long list, or of the long lists that are fields of `view`."""
    if not isinstance(view, (tuple, list)):
        return 0
    lists = [view] if len(view) >= MIN_COUNTED_ROWS else view
    return sum(len(rows) for rows in lists if isinstance(rows, (tuple, list)) and len(rows) >= MIN_COUNTED_ROWS)


PageHandler = Callable[[PageContext], Awaitable[PageRenderers | HttpResponse]]
