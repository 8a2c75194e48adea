"""Checks of the headers that reveal other web sites and proxies. `odradek dev` uses them without the broker."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from ipaddress import ip_address
from urllib.parse import urlsplit

UNKNOWN_HOST_REASON = "unknown host name; use an IP address or add the name to odradek.http.allowed.hosts"
PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Forwarded-Proto", "X-Real-Ip")


def get_host(headers: Mapping[str, str]) -> str:
    """Return the name in the Host header, without its port."""
    return parse_host_name("//" + headers.get("Host", "localhost"))  # browsers always send it


def parse_host_name(url: str) -> str:
    """Return the host of a URL in lower case, or "" if the URL is invalid."""
    try:
        return (urlsplit(url).hostname or "").removesuffix(".")
    except ValueError:
        return ""


def is_allowed_host(host: str, allowed_hosts: Collection[str]) -> bool:
    """DNS rebinding needs a name that the attacker controls, so every IP address is safe."""
    try:
        ip_address(host)
    except ValueError:
        return any(
            name in ("*", host) or (name.startswith(".") and host.endswith(name))
            for name in ("localhost", ".localhost", *map(str.lower, filter(None, allowed_hosts)))
        )
    return True


def is_proxied(headers: Mapping[str, str], version: str) -> bool:
    """nginx adds no header by default, but forwards requests as HTTP/1.0, which no browser sends."""
    return version == "HTTP/1.0" or any(name in headers for name in PROXY_HEADERS)


def is_embedded_by_another_site(headers: Mapping[str, str]) -> bool:
    """Such a site cannot read the response, but it could infer record contents from the duration of searches."""
    return headers.get("Sec-Fetch-Site") in ("cross-site", "same-site") and headers.get("Sec-Fetch-Dest") != "document"
