"""The console's defences against other sites, and who may read records and submit forms."""

from __future__ import annotations

from typing import Any

import pytest

from odradek.broker.web import policy
from odradek.broker.web.server import HttpError, HttpRequest, HttpUser

HOST = "localhost:9404"
ALICE = HttpUser("User:alice")


def admit(headers: dict[str, str], data_access: str = "auto", **fields: Any) -> bool | None:
    """Return whether a request has data access, or None if it is rejected."""
    request = HttpRequest("/", "", "", headers={"Host": HOST} | headers, **{"is_from_own_user": True} | fields)
    try:
        admitted = policy.admit(request, data_access=data_access, allowed_hosts=["", "Kafka.example", ".corp.example"])
    except HttpError as error:
        assert error.status.startswith("403")
        return None
    return admitted.user.has_data_access


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        *((host, True) for host in ("LOCALHOST", "localhost.:1", "a.localhost", "127.0.0.1:9404", "[::1]:9404")),
        *((host, False) for host in ("192.0.2.1", "kafka.example:443", "a.corp.example")),
        *((host, None) for host in ("evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "", "[")),
        *((host, None) for host in ("evilcorp.example", "a.kafka.example", "evillocalhost")),
    ],
)
def test_host_header(host: str, expected: bool | None) -> None:
    assert admit({"Host": host}) is expected


@pytest.mark.parametrize(
    ("data_access", "headers", "fields", "expected"),
    [
        ("auto", {}, {}, True),
        ("auto", {}, {"path_prefix": "/kafka"}, False),
        ("auto", {}, {"is_from_own_user": False}, False),
        ("auto", {}, {"version": "HTTP/1.0"}, False),
        ("auto", {}, {"is_from_own_user": False, "user": ALICE}, True),
        ("auto", {"X-Forwarded-For": "192.0.2.1"}, {}, False),
        ("auto", {"Forwarded": "for=192.0.2.1"}, {"user": ALICE}, True),
        ("auto", {"Origin": "https://proxy.example"}, {}, False),
        ("open", {"Via": "proxy"}, {"is_from_own_user": False}, True),
        ("disabled", {}, {"user": ALICE}, False),
    ],
)
def test_data_access(data_access: str, headers: dict[str, str], fields: dict[str, Any], expected: bool) -> None:
    assert admit(headers, data_access, **fields) is expected
    assert admit(headers | {"Sec-Fetch-Site": "same-origin"}, data_access, method="POST", **fields) is (
        expected or None
    )


@pytest.mark.parametrize(
    ("headers", "is_accepted"),
    [
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://proxy.example"}, True),
        ({"Origin": f"http://{HOST}"}, True),
        *(
            ({"Sec-Fetch-Site": site, "Origin": f"http://{HOST}"}, False)
            for site in ("same-site", "cross-site", "none")
        ),
        *(({"Origin": origin}, False) for origin in ("null", "http://localhost:3000", f"https://{HOST}")),
        ({"Origin": "https://proxy", "X-Forwarded-Host": "proxy, inner", "X-Forwarded-Proto": "https"}, True),
        ({"Origin": "http://evil", "X-Forwarded-Host": "proxy"}, False),
        ({}, False),
    ],
)
def test_form_must_come_from_the_console(headers: dict[str, str], is_accepted: bool) -> None:
    assert admit(headers, method="POST", user=ALICE) is (is_accepted or None)


@pytest.mark.parametrize("site", ["cross-site", "same-site", "same-origin", "none"])
@pytest.mark.parametrize("destination", ["document", "empty", "iframe", "image"])
def test_other_sites_may_only_link_to_the_console(site: str, destination: str) -> None:
    is_accepted = destination == "document" or not site.endswith("-site")
    assert admit({"Sec-Fetch-Site": site, "Sec-Fetch-Dest": destination}) is (is_accepted or None)
