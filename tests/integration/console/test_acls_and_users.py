"""Managing ACLs and SCRAM users in a browser."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from playwright.sync_api import Page, expect

from odradek.broker.security.scram import SCRAM_MECHANISMS
from tests.integration.console.deployments import Deployment
from tests.integration.console.test_actions import submit
from tests.support.clients import cli, sasl
from tests.support.clients.http_client import basic
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.parametrize(
    "deployment", ["secured_cluster", *sized([], full=["secured_node"])], indirect=True
)


def run(deployment: Deployment, command: str) -> str:
    return cli.run(*command.split(), bootstrap=deployment.bootstrap)


def list_acls(deployment: Deployment, user: str) -> set[tuple[str, ...]]:
    acls = json.loads(run(deployment, f"acls --list --json --principal User:{user}"))["acls"]
    return {(acl["patternType"], acl["name"], acl["operation"], acl["host"]) for acl in acls}


def list_working_mechanisms(deployment: Deployment, user: str, password: str) -> list[str]:
    node, working = deployment.nodes[0], []
    address = node.host, int(node.properties["listeners"].rpartition(":")[2])
    for mechanism in SCRAM_MECHANISMS:
        with suppress(sasl.LoginFailed), sasl.connect(address, user, password, mechanism):
            working.append(mechanism)
    return working


def test_acls_are_created_filtered_and_deleted(deployment: Deployment, page: Page) -> None:
    page.set_extra_http_headers(deployment.login_headers("admin"))
    page.goto(f"{deployment.url}/new-acl?principal=User:bob&resource_name=bob.*")
    expect(page.get_by_label("CLUSTER_ACTION")).to_be_hidden()
    for operation in ("READ", "WRITE"):
        page.get_by_label(operation, exact=True).check()
    submit(page, "Create ACL", host="localhost")
    submit(page, "Create ACL", host="::1")
    created = {("PREFIXED", "bob.", operation, "0:0:0:0:0:0:0:1") for operation in ("READ", "WRITE")}
    assert list_acls(deployment, "bob") == created

    groups = " ".join(f"--group bob-{number}" for number in range(9))
    hosts = " ".join(f"--allow-host 192.0.2.{number}" for number in range(6))
    run(deployment, f"acls --add --allow-principal User:bob {groups} {hosts}")
    before = list_acls(deployment, "bob")
    submit(page, "Filter", resource_type="GROUP")
    page.get_by_role("link", name="Next").click()
    expect(page.locator("tbody tr")).to_have_count(4)
    submit(page, "Filter", resource_type="TOPIC", resource_name="bob.orders")
    page.locator("tr", has_text="WRITE").get_by_role("link", name="Delete").click()
    submit(page, "Delete ACL")
    expect(page.locator("tbody tr")).to_have_count(1)
    assert list_acls(deployment, "bob") == before - {max(created)}
    assert "action=delete_acl principal=User:admin" in deployment.nodes[0].log_text()


def test_user_is_created_changed_locked_out_and_deleted(deployment: Deployment, page: Page) -> None:
    first, second = "first pässword", "second-password"
    page.set_extra_http_headers(deployment.login_headers("admin"))
    page.goto(f"{deployment.url}/new-user")
    submit(page, "Create user", name="carol", password=first, repeated_password=second)
    assert first not in page.content() and second not in page.content()
    run(deployment, "configs --alter --user carol --add-config producer_byte_rate=2048")
    submit(page, "Create user", password=first, repeated_password=first)
    expect(page.locator("#quotas")).to_contain_text("2.00 KiB/s")
    # Changing the password then brings the metadata of the console's broker up to date.
    run(deployment, "acls --add --allow-principal User:carol --cluster --operation Alter")
    form = {"name": "carol", "password": "x", "repeated_password": "x"}
    headers = {"Origin": deployment.url, **deployment.login_headers("admin")}
    assert page.request.post(f"{deployment.url}/new-user", form=form, headers=headers).status == 422
    assert list_working_mechanisms(deployment, "carol", first) == list(SCRAM_MECHANISMS)
    submit(page, "Change password", password=second, repeated_password=second)
    assert list_working_mechanisms(deployment, "carol", second) == list(SCRAM_MECHANISMS)

    page.set_extra_http_headers({"Authorization": basic("carol", second)})
    page.get_by_role("link", name="Delete user").click()
    expect(page.locator("#denial")).to_contain_text("cannot delete itself")
    page.go_back()
    page.locator("tr", has_text="User:carol").get_by_role("link", name="Delete").click()
    submit(page, "Delete ACL")
    expect(page.get_by_role("alert")).to_contain_text("locks you out")
    assert list_acls(deployment, "carol")
    page.get_by_role("checkbox").check()
    submit(page, "Delete ACL")
    assert not list_acls(deployment, "carol")

    page.set_extra_http_headers(deployment.login_headers("admin"))
    page.goto(f"{deployment.url}/delete-user?name=carol")
    run(deployment, "users grant carol --consume carol")
    page.get_by_role("checkbox").check()
    submit(page, "Delete user")
    expect(page.get_by_role("alert")).to_contain_text("has changed since")
    page.get_by_role("checkbox").check()
    submit(page, "Delete user")
    assert not list_acls(deployment, "carol")
    assert list_working_mechanisms(deployment, "carol", second) == []
    assert not any(password in node.log_text() for node in deployment.nodes for password in (first, second))


def test_restricted_user_can_neither_see_nor_change_them(deployment: Deployment, user_page: Page) -> None:
    for path in ("/acls", "/users", "/user?name=admin", "/delete-user?name=admin", "/delete-acl"):
        assert user_page.request.get(path).status == 403
    form = {"name": "admin", "password": "x", "repeated_password": "x", "principal": "User:alice", "ALL": "on"}
    form |= {"permission_type": "ALLOW", "resource_type": "CLUSTER"}
    for path in ("/new-acl", "/new-user"):
        response = user_page.request.post(path, form=form, headers={"Origin": deployment.url})
        assert response.status == 403 and "permission on the cluster" in response.text()
