"""Deleting records and groups, and adding partitions, in a browser."""

from __future__ import annotations

import time
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, expect

from odradek.broker.security import acl
from odradek.protocol.messages.list_offsets import EARLIEST
from tests.integration.console.deployments import Deployment
from tests.integration.console.dom_queries import table
from tests.integration.console.test_actions import MARKUP, active_member, submit
from tests.integration.console.test_browser import reload_until
from tests.support.clients.offsets import commit
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.clients.streams_application import StreamsApplication
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

pytestmark = pytest.mark.parametrize(
    "deployment", ["secured_cluster", *sized([], full=["unsecured_node"])], indirect=True
)


def list_start_offsets(client: RawClient, topic: str) -> list[int]:
    requests = ([{"name": topic, "partitions": [{"partition_index": i, "timestamp": EARLIEST}]}] for i in (0, 1))
    responses = (client.request("list_offsets", 1, replica_id=-1, topics=topics) for topics in requests)
    return [response.topics[0].partitions[0].offset for response in responses]


def post(page: Page, deployment: Deployment, path: str, **form: str) -> int:
    return page.request.post(path, form=form, headers={"Origin": deployment.url}, max_redirects=0).status


def test_a_deleted_topic_is_undeleted_under_a_free_name_or_erased(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "deletion-undone"
    for name in (topic, f"{topic}-old"):
        deployment.allow(name, acl.TOPIC_CREATE, acl.TOPIC_READ, acl.TOPIC_DELETE)

    def delete_and_select(name: str) -> None:
        page.goto(f"/topics/{name}/delete")
        expect(page.locator(".banner.warning")).to_contain_text("undo this")
        submit(page, "Delete topic", confirmation=name)
        page.get_by_role("link", name="Deleted topics").click()
        page.get_by_role("link", name=name, exact=True).click()

    with deployment.connect() as client:
        client.create_topic(topic)
        client.append(topic, batches.build([batches.Record(b"kept", timestamp=int(time.time() * 1000))]))
        delete_and_select(topic)
        client.create_topic(topic)
        submit(page, "Undelete topic")
        expect(page.get_by_role("alert")).to_contain_text("Another topic")
        submit(page, "Undelete topic", name=f"{topic}-old")
        expect(page).to_have_url(f"/topics/{topic}-old")
        client.wait_for_topic(f"{topic}-old", 1)
        assert [record.value for record in batches.parse_records(client.fetch_all(f"{topic}-old"))] == [b"kept"]

    delete_and_select(f"{topic}-old")
    page.check("#confirmation")
    submit(page, "Delete permanently")
    expect(page).to_have_url("/deleted-topics?deleted=permanently")
    expect(page.get_by_role("link", name=f"{topic}-old")).to_have_count(0)


def test_only_the_previewed_records_are_deleted(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "deletion-records"
    path = f"/topics/{topic}/delete-records"
    deployment.allow(topic, acl.TOPIC_DELETE, acl.GROUP_DESCRIBE)
    with deployment.connect() as client:
        topic_id = client.create_topic(topic, 2, retention_ms="-1").hex()
        for partition in (0, 1):
            client.append(topic, batches.build([batches.Record(timestamp=t) for t in (1000, 2000, 3000)]), partition)
        offsets = {f"{topic}-0": (2, 3), f"{topic}-1": (1, 2), f"{topic}-2": (3,), "hidden-reader": (0, 0)}
        for group, committed in offsets.items():
            for partition, offset in enumerate(committed):
                commit(client, group, topic, offset, partition=partition)

        with active_member(client, "share_group_heartbeat", f"{topic}-share", topic):
            url = f"{path}?strategy=time&value=1970-01-01T00:00:03&confirmation={topic}"
            reload_until(page, url, lambda: not page.locator("#unread .banner").count(), "all coordinators")
        expect(page.locator("#confirmation")).to_have_value("")
        assert [(row["From offset"], row["To offset"]) for row in table(page, "preview").values()] == [("0", "1")] * 2
        unread = {f"{topic}-1": "1", f"{topic}-2": "2", f"{topic}-share": "4"}
        unread |= {} if deployment.is_secured else {"hidden-reader": "4"}
        assert {group: row["Unread"] for group, row in table(page, "groups").items()} == unread

        submit(page, "Preview", strategy="latest", value="")
        client.append(topic, batches.from_values("after the preview"))
        submit(page, "Delete 6 records", confirmation="other")
        assert post(page, deployment, path, confirmation=topic, topic_id=topic_id, plan="0_0_-1_3") == 400
        assert post(page, deployment, path, confirmation=topic, topic_id="00" * 16, plan="0_0_1_3") == 422
        assert list_start_offsets(client, topic) == [0, 0]
        page.fill("#confirmation", topic)
        page.press("#confirmation", "Enter")
        expect(page).to_have_url(f"/topics/{topic}?deleted=records")
        assert list_start_offsets(client, topic) == [3, 3]


def test_groups_of_every_type_are_deleted_once_empty(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "deletion-groups"
    classic, consumer, share, streams = groups = [f"{topic}-{suffix}" for suffix in (MARKUP, 1, 2, 3)]
    deployment.allow(topic, acl.GROUP_DELETE)

    def list_groups() -> set[str]:
        found = set()
        for node in deployment.nodes:
            with node.connect() as direct:
                found |= {group.group_id for group in direct.request("list_groups", 5).groups}
        return found.intersection(groups)

    with deployment.connect() as client:
        client.create_topic(topic)
        commit(client, classic, topic, 0)
        StreamsApplication(client, deployment.bootstrap, streams).start().stop()
        for group, api in (consumer, "consumer_group_heartbeat"), (share, "share_group_heartbeat"):
            with active_member(client, api, group, topic):
                assert post(page, deployment, f"/groups/{group}/delete", confirmation="yes") == 422
    assert post(page, deployment, f"/groups/{consumer}/delete", confirmation="") == 422
    assert list_groups() == set(groups)
    page.goto(f"/groups/{quote(classic, safe='')}")
    page.get_by_role("link", name="Delete group").click()
    page.get_by_role("checkbox").check()
    submit(page, "Delete group")
    assert [post(page, deployment, f"/groups/{group}/delete", confirmation="yes") for group in groups[1:]] == [303] * 3
    assert list_groups() == set()


def test_partitions_are_added_except_to_internal_topics(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "more-partitions"
    deployment.allow(topic, acl.TOPIC_ALTER)
    with deployment.connect() as client:
        topic_id = client.create_topic(topic).hex()
        assert post(page, deployment, f"/topics/{topic}/add-partitions", topic_id=topic_id, count="2") == 422
        page.goto(f"/topics/{topic}")
        page.get_by_role("link", name="Add partitions").click()
        page.get_by_role("checkbox").check()
        submit(page, "Add partitions", count="3")
        eventually(lambda: len(client.metadata([topic]).topics[0].partitions) == 3)

        commit(client, topic, topic, 0)
        (internal,) = client.metadata(["__consumer_offsets"]).topics
        response = page.request.post(
            f"/topics/{internal.name}/add-partitions",
            form={"topic_id": internal.topic_id.hex(), "count": "3", "confirmation": "yes"},
            headers={"Origin": deployment.url, **deployment.login_headers("admin")},
        )
        assert response.status == 422
