"""The login page, sessions and the logout, in a browser."""

from __future__ import annotations

import http.client
from contextlib import closing
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from tests.integration.console.conftest import base_url
from tests.integration.console.deployments import PASSWORD, secure
from tests.support.clients.cli import run
from tests.support.clients.http_client import basic, http_get
from tests.support.clients.raw_client import eventually

pytestmark = pytest.mark.browser


def log_in(page, user, password=PASSWORD):
    page.get_by_label("User name").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in").click()


def try_login(page, url, user, password):
    page.goto(url)
    with page.expect_response("**/login") as response:
        log_in(page, user, password)
    return response.value.status == 303


def expect_user(page, user):
    expect(page.locator("#principal")).to_have_text(f"Logged in as User:{user}")


def alter_user(deployment, user, *change):
    arguments = ("--bootstrap-server", deployment.bootstrap, "--alter", "--entity-type", "users", "--entity-name", user)
    run("configs", *arguments, *change)


def set_password(deployment, user, password):
    alter_user(deployment, user, "--add-config", f"SCRAM-SHA-512=[password={password}]")


def request(node, path, headers, form=None):
    with closing(http.client.HTTPConnection(node.host, node.http_port, timeout=30)) as connection:
        if form is not None:
            headers = {**headers, "Content-Type": "application/x-www-form-urlencoded"}
        connection.request("GET" if form is None else "POST", path, form and urlencode(form), headers)
        return connection.getresponse()


def cookie_header(page):
    return {"Cookie": "; ".join(f"{each['name']}={each['value']}" for each in page.context.cookies())}


def test_session_works_on_every_member_until_the_logout(secured_cluster, page, console):
    page.goto(f"{secured_cluster.url}/new-topic?name=logged-in")
    log_in(page, '"><b>admin', "wrong")
    expect(page.get_by_role("alert")).to_have_text("Wrong user name or password.")
    expect(page.get_by_label("User name")).to_have_value('"><b>admin')
    log_in(page, "admin")
    expect(page).to_have_url(f"{secured_cluster.url}/new-topic?name=logged-in")
    page.get_by_role("button", name="Create topic").click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("logged-in")
    assert page.evaluate("document.cookie") == ""
    page.goto(secured_cluster.url)
    expect(page.locator("main")).not_to_contain_text("<b>admin")  # one typing error is not a problem of the broker
    page.goto(base_url(secured_cluster.nodes[1]))
    expect_user(page, "admin")
    page.get_by_role("button", name="Log out").click()
    for node in secured_cluster.nodes:
        assert page.goto(f"{base_url(node)}/topics").status == 401
        expect(page.get_by_role("button", name="Log in")).to_be_visible()
    assert not [message for message in console if "401" not in message]


def test_session_ends_with_its_password_or_user(secured_cluster, page):
    user = "team:ops|é"

    def log_in_with_new_password(password):
        set_password(secured_cluster, user, password)
        eventually(lambda: try_login(page, secured_cluster.url, user, password))
        expect_user(page, user)
        headers = cookie_header(page)
        eventually(lambda: all(request(node, "/", headers).status == 200 for node in secured_cluster.nodes))
        return lambda: all(request(node, "/", headers).status == 401 for node in secured_cluster.nodes)

    has_ended = log_in_with_new_password("pä ss&1")
    set_password(secured_cluster, user, "other")
    eventually(has_ended)
    page.reload()
    expect(page.get_by_role("alert")).to_have_text("Your session has ended.")
    has_ended = log_in_with_new_password("last")
    alter_user(secured_cluster, user, "--delete-config", "SCRAM-SHA-512")
    eventually(has_ended)
    set_password(secured_cluster, user, "last")
    eventually(lambda: try_login(page, secured_cluster.url, user, "last"))
    assert has_ended()


def test_cookie_is_bound_to_its_user_and_forms_need_the_token(secured_cluster, page):
    node = secured_cluster.nodes[0]
    page.goto(node_url := base_url(node))
    log_in(page, "alice")
    expect_user(page, "alice")
    headers = cookie_header(page)
    assert request(node, "/", {"Cookie": headers["Cookie"].replace("alice|", "admin|")}).status == 401
    headers["Origin"] = node_url
    token = page.locator("header [name=_xsrf]").input_value()
    for path, form in (("/new-topic", {"name": "x"}), ("/logout", {"target": "/"})):
        assert request(node, path, headers, form).status == 403
        assert request(node, path, headers, form | {"_xsrf": "00" * 16}).status == 403
        assert request(node, path, headers | {"Origin": "http://other.example"}, form | {"_xsrf": token}).status == 403
    form = {"user": "alice", "password": PASSWORD}
    assert request(node, "/login", headers, form).status == 401
    for target, location in (("/groups?q=a", "/groups?q=a"), ("//other.example", "/"), ("/\\x", "/"), ("/\t/x", "/")):
        response = request(node, "/login", headers, form | {"_xsrf": token, "target": target})
        assert (response.status, response.getheader("Location")) == (303, location)
    failure = request(node, "/login", headers, form | {"_xsrf": token, "password": "wrong"})
    assert (failure.status, failure.getheader("Connection")) == (401, "close")


def test_scripts_get_the_basic_challenge(secured_cluster):
    node = secured_cluster.nodes[0]
    response = request(node, "/status.json", {"User-Agent": "Java/17", "Accept": "text/html, */*; q=.2"})
    assert (response.status, response.getheader("WWW-Authenticate")[:6]) == (401, "Basic ")
    response = request(node, "/", {"Authorization": basic("admin", PASSWORD)})
    assert (response.status, response.getheader("Set-Cookie")) == (200, None)
    assert "Log out" not in http_get(node.http_port, "/", basic("admin", PASSWORD)).text


def test_session_stays_under_the_path_prefix_and_survives_a_restart(broker, page):
    secure(broker)
    broker.properties["odradek.http.path.prefix"] = "/a/b"
    broker.start()
    root, urls = f"{base_url(broker)}/a/b", []
    page.on("request", lambda request: urls.append(request.url))
    page.goto(f"{root}/topics")
    log_in(page, "admin")
    expect(page).to_have_url(f"{root}/topics")
    assert {each["path"] for each in page.context.cookies()} == {"/a/b"}
    broker.stop()
    broker.start()
    page.goto(root)
    expect_user(page, "admin")
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("button", name="Log in")).to_be_visible()
    page.goto(root)
    log_in(page, "admin")
    expect(page).to_have_url(f"{root}/")
    assert not [url for url in urls if not url.startswith((root, "data:"))]
