"""The input and the result of a page handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from odradek.broker.monitoring.components import MonitoredComponents
from odradek.broker.runtime.executors import RunInExecutor
from odradek.broker.web.console.client import ConsoleClient
from odradek.broker.web.console.readers.health import read_broker_summary
from odradek.broker.web.console.rendering import render
from odradek.broker.web.server import HttpRequest, HttpResponse, HttpUser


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
    """

    request: HttpRequest
    name: str
    components: MonitoredComponents
    client: ConsoleClient
    run_in_executor: RunInExecutor

    @property
    def user(self) -> HttpUser:
        """The sender of the request."""
        return self.request.user

    def page(self, template: str, /, **variables: object) -> PageRenderers:
        """Return an HTML page. The template also receives `broker`, which base.html needs."""
        broker = read_broker_summary(self.components, self.user)
        return PageRenderers(lambda: render(template, broker=broker, **variables))


PageHandler = Callable[[PageContext], Awaitable[PageRenderers | HttpResponse]]
