"""The console's forms in a browser: unsecured, as a restricted user, and on a cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, expect

from odradek.broker.security import acl
from odradek.protocol.api_keys import ApiKey
from tests.integration.console.deployments import Deployment
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.http_client import HTTP_ROUTES
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches

MARKUP = "</textarea><img src=x onerror=alert(1)>\"'&/?#"
TOPIC_PERMISSIONS = (acl.TOPIC_CREATE, acl.TOPIC_DELETE, acl.TOPIC_READ, acl.TOPIC_WRITE, acl.TOPIC_ALTER_CONFIGS)


def submit(page: Page, button: str, **fields: str) -> None:
    """Fill in fields by name, press a button and wait for the next page."""
    for name, value in fields.items():
        control = page.locator(f"#{name}")
        is_select = control.evaluate("element => element.tagName") == "SELECT"  # waits if the page is still loading
        (control.select_option if is_select else control.fill)(value)
    with page.expect_navigation():
        page.get_by_role("button", name=button).click()


@pytest.mark.sampled(one_in=2)
def test_create_configure_produce_and_delete(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "actions-lifecycle"
    deployment.allow(topic, *TOPIC_PERMISSIONS)

    page.goto("/topics")
    page.get_by_role("link", name="New topic").click()
    submit(page, "Create topic", name=topic, partitions="2", settings="retention.ms=soon")
    expect(page.get_by_role("alert")).to_contain_text("Invalid value soon")
    expect(page.get_by_label("Partitions")).to_have_value("2")
    submit(page, "Create topic", settings="retention.ms=1209600000\nsegment.ms=60000")
    expect(page).to_have_url(f"/topics/{topic}")

    page.get_by_role("link", name="Settings", exact=True).click()
    expect(page.locator("#overrides li")).to_have_count(2)
    page.get_by_role("link", name="Edit retention.ms").click()
    submit(page, "Save", value="-1")
    expect(page.get_by_role("status").first).to_contain_text("retention.ms is now -1")
    page.get_by_role("link", name="Edit retention.ms").click()
    expect(page.locator("#sources")).to_contain_text("log.retention.hours")
    submit(page, "Revert")
    expect(page.get_by_role("alert")).to_contain_text("retention.ms=864000000 deletes data")
    submit(page, "Change and delete data")
    expect(page.locator("#overrides li")).to_have_count(1)

    page.get_by_role("link", name="Produce", exact=True).click()
    submit(page, "Produce record", key="k", value=f"\n{MARKUP}\n", headers="trace: a:b", partition="2")
    expect(page.get_by_label("Partition", exact=True)).to_have_attribute("aria-invalid", "true")
    submit(page, "Produce record", partition="0", timestamp="2020-01-01 00:00")
    expect(page.get_by_role("alert")).to_contain_text("retention.ms")
    earlier = datetime.now(UTC).replace(minute=0, second=0, microsecond=0)  # within the retention time
    submit(page, "Produce record", partition="0", timestamp=f"{earlier:%Y-%m-%d %H:%M}")
    expect(page.get_by_role("link", name="View the record")).to_have_attribute("href", re.compile("offset=0$"))
    page.get_by_label("Tombstone").check()
    submit(page, "Produce record", key="00 ff", key_format="hex", partition="1")
    with deployment.connect() as client:
        (first,), (second,) = (batches.parse(client.fetch_all(topic, index))[0].records() for index in (0, 1))
    assert (first.key, first.value, first.timestamp) == (b"k", f"\n{MARKUP}\n".encode(), earlier.timestamp() * 1000)
    assert (list(first.headers), second.key, second.value) == ([(b"trace", b"a:b")], b"\0\xff", None)

    page.get_by_role("link", name="Delete", exact=True).click()
    submit(page, "Delete topic", confirmation="other")
    expect(page.get_by_role("alert")).to_contain_text("does not match")
    submit(page, "Delete topic", confirmation=topic)
    expect(page).to_have_url("/topics?deleted=topic")
    expect(page.locator("#notice")).to_contain_text("deleted")
    with deployment.connect() as client:
        assert topic not in client.topic_names()
    principal = "User:alice" if deployment.is_secured else "User:ANONYMOUS"
    node = deployment.nodes[0]
    assert f"succeeded action=delete_topic principal={principal} host=127.0.0.1 topic={topic}" in node.log_text()
    assert 'odradek_console_actions_total{action="create_topic",result="failure"}' in node.http_get("/metrics")


def join(client: RawClient, api: str, group: str, topic: str) -> None:
    """Add a member to a consumer group or share group."""
    fields = {"group_id": group, "member_id": "member"}
    joining = {"rebalance_timeout_ms": 60_000, "topic_partitions": []} if api.startswith("consumer") else {}
    eventually(
        lambda: (
            not client.request(api, 1, member_epoch=0, subscribed_topic_names=[topic], **fields, **joining).error_code
        )
    )


@contextmanager
def active_member(client: RawClient, api: str, group: str, topic: str) -> Iterator[None]:
    """Keep a member in a consumer group or share group."""
    join(client, api, group, topic)
    yield
    assert not client.request(api, 1, member_epoch=-1, group_id=group, member_id="member").error_code


@pytest.mark.sampled(one_in=2)
def test_reset_commits_the_preview(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "actions-reset"
    deployment.allow(topic, acl.TOPIC_READ, acl.GROUP_READ)

    def preview(column: int, **fields: str) -> list[str]:
        submit(page, "Preview", **fields)
        return page.locator(f"#preview tbody td:nth-of-type({column})").all_inner_texts()

    with deployment.connect() as client:
        client.create_topic(topic, 2, **{"retention.ms": "-1"})
        for partition in (0, 1):
            for timestamp in (1000, 2000, 3000):
                client.append(topic, batches.build([batches.Record(timestamp=timestamp)]), partition)
        for end, api in enumerate(("consumer_group_heartbeat", "share_group_heartbeat"), start=3):
            group = f"{topic}-{api}{MARKUP}"
            path = f"/groups/{quote(group, safe='')}"
            with active_member(client, api, group, topic):
                page.goto(f"{path}/reset-offsets?topic={topic}")
                expect(page.locator("#active")).to_be_visible()
                if api.startswith("consumer"):
                    assert preview(2, strategy="time", value="1970-01-01 00:00:02 UTC") == ["1", "1"]
                    assert preview(2, strategy="earliest", value="") == ["0", "0"]
                    assert preview(2, strategy="offset", value="99") == ["3", "3"]
                assert preview(2, strategy="latest", value="") == [str(end), "3"]
                submit(page, "Apply")
                expect(page.get_by_role("alert")).to_contain_text("Stop all of its consumers")
            client.append(topic, batches.from_values("after the preview"))
            submit(page, "Apply")
            expect(page.locator(".banner.ok")).to_contain_text("reset")
            page.get_by_role("link", name="Reset offsets").click()
            assert preview(2, strategy="shift", value="-1") == [str(end - 1), "2"]
        assert preview(1, topic=topic, partitions="1") == ["3"]
        page.fill("#value", "-2")
        expect(page.get_by_role("button", name="Apply")).to_have_count(0)


def test_reset_to_a_time_can_select_a_scheduled_record(deployment: Deployment, user_page: Page) -> None:
    page, name = user_page, "actions-scheduled"
    deployment.allow(name, acl.TOPIC_READ, acl.GROUP_READ)
    due_ms = int(datetime.now(UTC).timestamp() * 1000) + 600_000
    with deployment.connect() as client:
        client.create_topic(name, 1, **{"delivery.mode": "scheduled"})
        for timestamp in (due_ms, due_ms + 1000):
            client.append(name, batches.build([batches.Record(timestamp=timestamp)]))
        with active_member(client, "consumer_group_heartbeat", name, name):
            page.goto(f"/groups/{name}/reset-offsets?topic={name}&strategy=time&value={due_ms + 1000}")
    expect(page.locator("#preview tbody strong")).to_have_text("1")
    submit(page, "Apply")
    expect(page.locator(".banner.ok")).to_contain_text("reset")


def test_denied_actions_are_explained_and_rejected(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "actions-denied"
    deployment.allow(topic, acl.TOPIC_DESCRIBE, acl.TOPIC_DESCRIBE_CONFIGS)
    with deployment.connect() as client:
        topic_id = client.create_topic(topic, 2)
        client.create_topic("actions-hidden")
    forms = {
        "settings": {"setting": "segment.ms", "value": "5000", "topic_id": topic_id.hex()},
        "produce": {"partition": "1"},
        "delete": {"confirmation": topic, "topic_id": topic_id.hex()},
    }
    for action, form in forms.items():
        path = f"/topics/{topic}/{action}"
        assert page.request.post(path, form=form, headers={"Origin": "http://127.0.0.1:1"}).status == 403
        page.goto(path)
        expect(page.locator("#denial")).to_have_count(int(deployment.is_secured))
        response = page.request.post(path, form=form, headers={"Origin": deployment.url}, max_redirects=0)
        assert response.status == (422 if deployment.is_secured else 303)
        assert ("TOPIC_AUTHORIZATION_FAILED" in response.text()) == deployment.is_secured
        assert page.request.get(f"/topics/actions-hidden/{action}").status == (404 if deployment.is_secured else 200)


def test_another_local_port_cannot_submit_a_form(unsecured_node: Deployment, page: Page) -> None:
    form = f'<form method="post" action="{unsecured_node.url}/new-topic"><input name="name" value="forged"><button>Go'
    page.route("http://127.0.0.1:8080/", lambda route: route.fulfill(content_type="text/html", body=form))
    page.goto("http://127.0.0.1:8080/")
    submit(page, "Go")
    expect(page.locator("body")).to_contain_text("not submitted from a page of this console")


def test_host_name_is_checked_only_for_the_console(unsecured_node: Deployment, page: Page) -> None:
    paths = {"/": 403, "/status.json": 403, "/topics/any/settings": 403, "/metrics": 200, "/readyz": 200}
    headers = {"Host": "rebound.example"}
    assert {path: page.request.get(unsecured_node.url + path, headers=headers).status for path in paths} == paths


def test_envelope_is_not_advertised(deployment: Deployment) -> None:
    with deployment.connect() as client:
        assert ApiKey.ENVELOPE not in client.versions()


def test_quota_applies_across_http_requests(secured_node: Deployment, page: Page) -> None:
    def produce(user: str) -> int:
        headers = {"Origin": secured_node.url, **secured_node.login_headers(user)}
        url = f"{secured_node.url}/topics/actions-quota/produce"
        return page.request.post(url, form={"value": "x" * 100_000}, headers=headers, max_redirects=0).status

    secured_node.allow("actions-quota", acl.TOPIC_WRITE)
    with secured_node.connect() as client:
        client.create_topic("actions-quota")
        entity = [{"entity_type": "user", "entity_name": "admin"}]  # no other test produces as this user
        ops = [{"key": "producer_byte_rate", "value": 10.0, "remove": False}]
        client.request("alter_client_quotas", 1, entries=[{"entity": entity, "ops": ops}])
    assert [produce(user) for user in ("admin", "admin", "alice")] == [303, 429, 303]


def test_stale_forms_change_nothing(unsecured_node: Deployment, page: Page) -> None:
    topic = "actions-stale"

    def commit(offset: int) -> bool:
        topics = [{"name": topic, "partitions": [{"partition_index": 0, "committed_offset": offset}]}]
        response = client.request("offset_commit", 8, group_id="..", generation_id_or_member_epoch=-1, topics=topics)
        return not response.topics[0].partitions[0].error_code

    with unsecured_node.connect() as client:
        client.create_topic(topic)
        page.goto(f"{unsecured_node.url}/topics/{topic}/settings?setting=retention.ms")
        submit(page, "Save", value="3600000")
        client.delete_topic(topic)
        client.create_topic(topic, **{"retention.ms": "-1"})
        submit(page, "Change and delete data")
        expect(page.get_by_role("alert")).to_contain_text("created again")

        client.append(topic, batches.from_values("a", "b", "c"))
        eventually(lambda: commit(2))
        page.goto(f"{unsecured_node.url}/topics/{topic}")
        page.get_by_role("link", name="..", exact=True).click()
        page.get_by_role("link", name="Reset offsets").click()
        submit(page, "Preview", strategy="shift", value="1")
        assert commit(0)
        submit(page, "Apply")
        expect(page.get_by_role("alert")).to_contain_text("more records")


def test_double_click_submits_once(unsecured_node: Deployment, page: Page) -> None:
    page.goto(f"{unsecured_node.url}/new-topic")
    submit_twice = """form => [1, 2].map(
        () => form.dispatchEvent(new Event("submit", {bubbles: true, cancelable: true})))"""
    assert page.locator("form[method=post]").evaluate(submit_twice) == [True, False]


def test_console_stays_under_its_path_prefix(broker: BrokerProcess, page: Page) -> None:
    broker.properties |= {
        "odradek.http.path.prefix": "/a/b",
        "odradek.http.data.access": "open",
        "offsets.topic.num.partitions": "1",
    }
    broker.start()
    root, urls, value = f"http://{broker.host}:{broker.http_port}/a/b", [], 'a href="/x"'
    page.on("request", lambda request: urls.append(request.url))
    page.goto(f"{root}/new-topic")
    submit(page, "Create topic", name="t")
    page.get_by_role("link", name="Produce", exact=True).click()
    submit(page, "Produce record", value=value)
    page.get_by_role("link", name="View the record").click()
    expect(page.locator("main")).to_contain_text(value)
    assert not [url for url in urls if not url.startswith(root)]
    with broker.connect() as client:
        commit(client, "t", "t", 0)
    for route in (each for each in HTTP_ROUTES if each != "/backup"):  # as sent by a proxy that removes the prefix
        text = broker.http_get(route.replace("*", "t") + "?partition=0&offset=0")
        assert not (text.lstrip().startswith("<!doctype") and re.findall(r'[\w-]+="/(?!a/b/)[^"]*', text)), route
