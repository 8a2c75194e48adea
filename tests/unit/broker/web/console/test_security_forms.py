"""The requests that the forms for ACLs and users send."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock
from urllib.parse import urlencode

import pytest

from odradek.broker.security.acl import PatternType
from odradek.broker.web.console.actions.acls import create_acls
from odradek.broker.web.console.actions.forms import FORM_CONTENT_TYPE
from odradek.broker.web.console.actions.users import create_user
from odradek.broker.web.console.context import PageHandler

NEW_USER = {"name": "bob", "password": "x", "repeated_password": "x"}


async def post(handler: PageHandler, form: dict[str, str], *, is_authorized: bool) -> list[Any]:
    page = Mock(run_in_executor=AsyncMock(side_effect=lambda call: call()), components=Mock(security=None))
    page.request = Mock(method="POST", headers={"Content-Type": FORM_CONTENT_TYPE}, body=urlencode(form).encode())
    page.user.is_authorized.return_value = page.user.authorizer.authorize.return_value = is_authorized
    page.user.authorizer.copy_with.return_value.authorize.return_value = False
    requests, response = [], Mock(error_code=0, results=[], resources=[])
    page.client.compute = page.run_in_executor
    page.client.request = AsyncMock(return_value=response)
    page.client.send_change = AsyncMock(side_effect=lambda _, request, *__, **___: requests.append(request) or response)
    await handler(page)
    return [page.client.request.call_args_list[0].args[0]] if is_authorized else requests


async def test_one_user_is_found_without_listing_all_users() -> None:
    lookup, *_ = await post(create_user, NEW_USER, is_authorized=True)
    assert [user.name for user in lookup.users] == ["bob"]


async def test_no_password_is_hashed_for_an_unauthorized_user() -> None:
    requests = await post(create_user, NEW_USER, is_authorized=False)
    assert {(each.salted_password, each.iterations) for sent in requests for each in sent.upsertions} == {(b"", 0)}


@pytest.mark.parametrize(
    ("principal", "host", "expected_hosts"),
    [
        ("User:CN=Bob Smith", "", ["*"]),
        ("User:bob", "::ffff:192.0.2.1", ["192.0.2.1"]),
        *((principal, "", []) for principal in ("user:bob", "User: bob", "User:", "Group:staff", "User:bob-*")),
    ],
)
async def test_deny_that_would_match_no_client_is_not_sent(
    principal: str, host: str, expected_hosts: list[str]
) -> None:
    form = {"principal": principal, "host": host, "permission_type": "DENY", "resource_type": "CLUSTER", "ALL": "on"}
    requests = await post(create_acls, form, is_authorized=False)
    assert [each.host for sent in requests for each in sent.creations] == expected_hosts


@pytest.mark.parametrize(
    ("resource_type", "text", "expected"),
    [
        ("TOPIC", "payroll.*", [("payroll.", PatternType.PREFIXED)]),
        ("TOPIC", "*", [("*", PatternType.LITERAL)]),
        ("GROUP", "a b", [("a b", PatternType.LITERAL)]),
        *(("TOPIC", text, []) for text in ("", "a,b", "*.eu", "**", "a b*", "..", "a" * 250)),
        ("GROUP", "*-prod", []),
    ],
)
async def test_trailing_star_is_a_prefix_and_other_mistakes_are_not_sent(
    resource_type: str, text: str, expected: list[tuple[str, PatternType]]
) -> None:
    """DAY-04."""
    form = {"principal": "User:a", "permission_type": "DENY", "resource_type": resource_type, "ALL": "on"}
    requests = await post(create_acls, form | {"resource_name": text}, is_authorized=False)
    assert [
        (each.resource_name, each.resource_pattern_type) for sent in requests for each in sent.creations
    ] == expected
