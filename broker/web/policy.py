"""Protects the console from other web sites, and decides who may read records and submit forms.

See docs/design/adr/0031-console-actions.md.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from odradek.broker.web import origins
from odradek.broker.web.server import HttpError, HttpRequest
from odradek.config.constants import ANONYMOUS_PRINCIPAL
from odradek.config.listeners import is_loopback

FORBIDDEN = "403 Forbidden"
NO_DATA_ACCESS_REASON = (
    "Record contents and actions are turned off. By default they need a login, or a direct connection to a loopback "
    "HTTP listener by the user who started the broker. The broker setting odradek.http.data.access changes this."
)


def admit(request: HttpRequest, *, data_access: str, allowed_hosts: Collection[str]) -> HttpRequest:
    """Check an authenticated console request.

    Args:
        data_access: The value of odradek.http.data.access.
        allowed_hosts: Host names besides localhost. ".example.org" matches all subdomains, and "*" every name.

    Returns:
        The request, with `user.has_data_access` decided.

    Raises:
        HttpError: The Host header is unknown, another site sent the request, or a form lacks data access (403).
    """
    host = check_host(request, allowed_hosts)
    if origins.is_embedded_by_another_site(request.headers):
        raise HttpError(FORBIDDEN, "other sites may only link to the console")
    has_data_access = data_access == "open" or (
        data_access == "auto" and (request.user.principal != ANONYMOUS_PRINCIPAL or _is_local(request, host))
    )
    request = request._replace(user=replace(request.user, has_data_access=has_data_access))
    if request.method == "POST":
        if not _is_same_origin(request):
            raise HttpError(FORBIDDEN, "the form was not submitted from a page of this console")
        require_data_access(request)
    return request


def check_host(request: HttpRequest, allowed_hosts: Collection[str]) -> str:
    """Return the name in the Host header, or raise HttpError (403) if DNS rebinding may have been used."""
    host = origins.get_host(request.headers)
    if not origins.is_allowed_host(host, allowed_hosts):
        raise HttpError(FORBIDDEN, origins.UNKNOWN_HOST_REASON)
    return host


def require_data_access(request: HttpRequest) -> None:
    """Raise HttpError (403) unless the request's user may see record contents and use actions."""
    if not request.user.has_data_access:
        raise HttpError(FORBIDDEN, NO_DATA_ACCESS_REASON)


def _is_localhost(host: str) -> bool:
    return host.endswith(".localhost") or is_loopback(host)


def _is_local(request: HttpRequest, host: str) -> bool:
    """Return whether the client is the user who started the broker, and nothing suggests a reverse proxy."""
    origin = request.headers.get("Origin")
    return (
        request.is_from_own_user
        and not request.path_prefix
        and _is_localhost(host)
        and (origin is None or _is_localhost(origins.parse_host_name(origin)))
        and not origins.is_proxied(request.headers, request.version)
    )


def _is_same_origin(request: HttpRequest) -> bool:
    """Check headers that no web page can forge. "same-site" is not enough: it includes other ports of localhost."""
    headers = request.headers
    if "Sec-Fetch-Site" in headers:
        return headers["Sec-Fetch-Site"] == "same-origin"
    # Browsers send Sec-Fetch-Site only to HTTPS and localhost. Another site cannot add the headers of a proxy, because
    # that needs a CORS preflight request, which always fails.
    scheme = headers.get("X-Forwarded-Proto", "https" if request.is_tls else "http").partition(",")[0]
    hosts = [headers[name].partition(",")[0] for name in ("Host", "X-Forwarded-Host") if name in headers]
    return headers.get("Origin") in [f"{scheme}://{host}" for host in hosts]
