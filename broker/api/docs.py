"""Generates docs/reference/apis.md from the handler table. Run this module to print it."""

from __future__ import annotations

import sys

from odradek.broker.api.routes import ROUTES
from odradek.broker.network.route import Route
from odradek.protocol.api_keys import ApiKey

_INTRODUCTION = """\
# APIs

<!-- Generated from the handler table by `make docs`; do not edit. -->

These APIs behave as in Apache Kafka 4.4, apart from the [documented differences](compatibility.md). A request with an
unsupported version closes the connection, except for ApiVersions, which returns a version 0 response. The
delegation token and voter APIs [only return errors](compatibility.md#unsupported-features).

The permissions are those that the API may check if [ACLs are enabled](../how-to/users.md). Which of them a request
needs depends on its contents, and some are alternatives. An API without permissions is open to every client.

Odradek also serves three [APIs for mirrors](mirroring.md#apis), which it does not advertise. It advertises the two
telemetry APIs only while a [client metrics subscription](../how-to/monitor.md#collect-client-metrics) exists.

| Key | API | Versions | Permissions | Handler |
|---:|---|---|---|---|
"""


def render_apis() -> str:
    """Render docs/reference/apis.md."""
    return _INTRODUCTION + "".join(_render_row(route) for route in ROUTES.values())


def format_api_name(key: ApiKey) -> str:
    """Return the API's CamelCase name, as used in the Kafka documentation."""
    return _to_camel_case(key.name)


def _to_camel_case(name: str) -> str:
    return "".join(word.capitalize() for word in name.split("_"))


def _render_row(route: Route) -> str:
    versions = f"{route.min_version} to {route.max_version}"
    if route.reject_below_version > route.min_version:
        versions += f"; below {route.reject_below_version} advertised for old clients, rejected when used"
    owner = getattr(route.handler, "__objclass__", route.handler)  # a compiled method has no __module__
    module = owner.__module__.replace(".", "/")
    permissions = ", ".join(
        f"{_to_camel_case(operation.name)} on {_to_camel_case(resource_type.name)}"
        for operation, resource_type in route.permissions
    )
    cells = (int(route.api_key), format_api_name(route.api_key), versions, permissions or "None", f"`{module}.py`")
    return f"| {' | '.join(map(str, cells))} |\n"


if __name__ == "__main__":
    sys.stdout.write(render_apis())
