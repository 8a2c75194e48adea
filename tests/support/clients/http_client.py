"""Requests to a broker's HTTP server, with optional TLS and credentials."""

from __future__ import annotations

import base64
import http.client
import ssl
from contextlib import closing
from typing import NamedTuple

from odradek.broker.web.console import ASSET_CONTENT_TYPES, LOGIN_PATH, LOGOUT_PATH, FormPath, PagePath
from odradek.broker.web.health import METRICS_PATH, PROBE_PATHS

HTTP_ROUTES = [METRICS_PATH, *PROBE_PATHS, "/backup", "/backup/result"]
HTTP_ROUTES += [*map(str, (*PagePath, *ASSET_CONTENT_TYPES, *FormPath, LOGIN_PATH, LOGOUT_PATH))]
"""The paths of `MonitoringServer.routes`, for tests that need them before a broker runs."""


class HttpResult(NamedTuple):
    """A response's status code, body and WWW-Authenticate header."""

    status: int
    text: str
    challenge: str | None


def basic(user: str, password: str) -> str:
    """Return an Authorization header for HTTP Basic authentication."""
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


def decode_page(body: bytes) -> str:
    """Decode a response without the break points in long names, so that a test finds a name or a leaked secret."""
    return body.decode().replace("<wbr>", "")


def http_get(port: int, path: str, authorization: str = "", *, tls: ssl.SSLContext | None = None) -> HttpResult:
    """Send a GET request to a loopback port."""
    connection = (
        http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        if tls is None
        else http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=tls)
    )
    with closing(connection):
        connection.request("GET", path, headers={"Authorization": authorization} if authorization else {})
        response = connection.getresponse()
        return HttpResult(response.status, decode_page(response.read()), response.getheader("WWW-Authenticate"))
