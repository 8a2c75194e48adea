"""The topic, retention and group pages in a browser. In the cluster, half of the state is on the other broker."""

from __future__ import annotations

import re
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from playwright.sync_api import Page, expect

from odradek.broker.security.acl import GROUP_DESCRIBE, GROUP_READ, TOPIC_DESCRIBE, TOPIC_DESCRIBE_CONFIGS, TOPIC_READ
from tests.integration.console.conftest import TIMEOUT_S, base_url
from tests.integration.console.deployments import Deployment
from tests.support.clients.consumer_groups import RawConsumerMember
from tests.support.clients.raw_client import eventually
from tests.support.clients.share_queue import ShareQueue
from tests.support.clients.streams_application import COMMITTED, RECORDS, StreamsApplication

TOPIC, DESCRIBE_ONLY, HIDDEN = "pages-orders", "pages-plain", "hidden-pages"
GROUPS = {"pages-a": "classic", "pages-b": "consumer"}
"""Their hashes differ by one, so they have different coordinators."""


def populate(deployment: Deployment) -> None:
    """Write ten records, two hours old, to each partition, and commit offset 4 in all groups."""
    deployment.allow("pages-", TOPIC_DESCRIBE, GROUP_DESCRIBE)
    deployment.allow(TOPIC, TOPIC_DESCRIBE_CONFIGS)
    admin = AdminClient({"bootstrap.servers": deployment.bootstrap})
    topics = [NewTopic(name, 2, 1, config={"retention.ms": "86400000"}) for name in (TOPIC, DESCRIBE_ONLY, HIDDEN)]
    for created in admin.create_topics(topics).values():
        created.result(TIMEOUT_S)
    producer = Producer({"bootstrap.servers": deployment.bootstrap})
    offsets = [TopicPartition(topic, partition, 4) for topic in (TOPIC, HIDDEN) for partition in range(2)]
    for entry in offsets * 10:
        producer.produce(entry.topic, b"x", partition=entry.partition, timestamp=int(time.time() - 7_200) * 1000)
    assert producer.flush(TIMEOUT_S) == 0
    for group_id in (*GROUPS, HIDDEN):
        with closing(create_consumer(deployment, group_id)) as consumer:
            consumer.commit(offsets=offsets, asynchronous=False)


def create_consumer(deployment: Deployment, group_id: str) -> Consumer:
    settings = {"group.id": group_id, "group.protocol": GROUPS.get(group_id, "classic"), "client.id": "<b>app"}
    return Consumer({"bootstrap.servers": deployment.bootstrap, "enable.auto.commit": False, **settings})


@pytest.mark.sampled(one_in=2)
def test_from_the_topic_list_to_retention_and_groups(deployment: Deployment, user_page: Page) -> None:
    page = user_page
    populate(deployment)
    page.goto(f"/topics?q={TOPIC}")
    expect(page.locator("#topics-table").get_by_role("cell", name="20", exact=True)).to_be_visible()
    page.get_by_role("link", name=TOPIC).click()
    expect(page.get_by_role("row", name="retention.ms 86400000")).to_contain_text("topic override")
    expect(page.get_by_role("row", name="segment.ms")).to_contain_text("default")
    for group_id in GROUPS:
        expect(page.get_by_role("row", name=f"{group_id} 12")).to_be_visible()
    assert (HIDDEN in page.content()) != deployment.is_secured

    for partition in range(2):
        page.goto(f"/topics/{TOPIC}")
        page.get_by_role("link", name=f"segment of partition {partition}").click()
        page.get_by_label("Offset", exact=True).fill("7")
        page.get_by_role("button", name="Predict").click()
        expect(page.locator(".card", has_text="Earliest")).to_contain_text("in 21 h 5")
        expect(page.locator("#reasons")).to_contain_text("retention.ms (1 d)")
        expect(page.locator("#segments-table [aria-current]")).to_contain_text("0\u20139")

    for group_id in GROUPS:
        with closing(create_consumer(deployment, group_id)) as consumer:
            consumer.subscribe([TOPIC])
            eventually(lambda: consumer.poll(0.1), timeout_s=TIMEOUT_S)
            page.goto("/groups?q=pages-")
            page.get_by_role("link", name=group_id).click()
            lag = 12 if deployment.is_secured else 24
            expect(page.get_by_role("img", name="Lag chart")).to_have_accessible_name(re.compile(f" {lag} offsets"))
            expect(page.locator(".card", has_text="Time behind")).to_contain_text("2 h")
            expect(page.get_by_role("row", name=f"{TOPIC} ").filter(has_text="2 h")).to_have_count(2)
            expect(page.locator(".card", has_text="Last rebalance")).to_contain_text("<b>app: joined the group")
            expect(page.locator("#members-table")).to_contain_text(f"{TOPIC}: 0, 1")
            expect(page.locator(f'a[href="/topics/{TOPIC}/records?partition=1&offset=4"]')).to_have_text("4")
            assert (HIDDEN in page.content()) != deployment.is_secured

    if deployment.is_secured:
        page.goto(f"/topics/{DESCRIBE_ONLY}")
        expect(page.locator("#settings")).to_contain_text("requires DESCRIBE_CONFIGS")
        paths = (f"/topics/{DESCRIBE_ONLY}/retention", f"/topics/{HIDDEN}/retention", f"/groups/{HIDDEN}")
        assert [page.request.get(path).status for path in paths] == [403, 404, 404]


@pytest.mark.sampled(one_in=2)
def test_every_member_and_owner_is_reachable(deployment: Deployment, user_page: Page) -> None:
    page, topic, count = user_page, "pages-large", 55
    deployment.allow(topic, TOPIC_DESCRIBE, GROUP_DESCRIBE)
    with deployment.connect() as client:
        client.create_topic(topic, count)
        for group_id in (f"{topic}-a", f"{topic}-b")[: len(deployment.nodes)]:  # one on each coordinator
            client.request("find_coordinator", 1, key=group_id, key_type=0)
            members = [RawConsumerMember(client, group_id, f"member-{number:02}") for number in range(count)]
            for member in members:
                eventually(lambda member=member: not member.join(topic).error_code, timeout_s=TIMEOUT_S)

            def is_balanced(members=members) -> bool:
                assert not any(member.report_owned().error_code for member in members)
                return all(sum(map(len, member.assigned.values())) == 1 for member in members)

            eventually(is_balanced, timeout_s=TIMEOUT_S)
            owners = {index: each.member_id for each in members for owned in each.assigned.values() for index in owned}
            page.goto(f"/groups/{group_id}")
            listed = page.locator("#members-table .member-id")
            expect(page.locator("#offsets-table .member-id a")).to_have_count(50)
            expect(listed).to_contain_text([member.member_id for member in members[:50]])
            page.locator("#members").get_by_role("link", name="Next").click()
            expect(listed).to_have_text([f"Member ID: {member.member_id}" for member in members[50:]])
            page.locator("#offsets").get_by_role("link", name="Next").click()
            expect(page.locator("#offsets-table .member-id a")).to_have_count(count - 50)
            page.locator("#offsets-table .member-id a").last.click()
            expect(listed).to_have_text([f"Member ID: {owners[count - 1]}"])
            assert not any(member.leave().error_code for member in members)


@pytest.mark.sampled(one_in=2)
def test_share_group(deployment: Deployment, user_page: Page) -> None:
    name = "pages-queue"
    deployment.allow(name, TOPIC_DESCRIBE, GROUP_DESCRIBE)
    with ShareQueue(deployment, name) as queue:
        queue.append(5)
        queue.consumer().poll()
        user_page.goto(f"/topics/{name}")
        user_page.get_by_role("row", name=f"{name} 5").get_by_role("link").click()
        expect(user_page.get_by_role("row", name=f"{name} 0 5 0")).to_be_visible()
        user_page.locator("#offsets-table").get_by_role("link", name="Members").click()
        expect(user_page.locator("#members")).to_contain_text(f"partition 0 of {name}")
        expect(user_page.locator("#members-table")).to_contain_text(f"{name}: 0")


def wait_for_metrics(deployment: Deployment, page: Page, *samples: str) -> None:
    def scrape() -> str:
        return "".join(page.request.get(f"{base_url(node)}/metrics").text() for node in deployment.nodes)

    eventually(lambda: all(map(scrape().__contains__, samples)), timeout_s=TIMEOUT_S)


@pytest.mark.sampled(one_in=2)
def test_streams_group(deployment: Deployment, user_page: Page) -> None:
    page = user_page
    deployment.allow("pages-streams", TOPIC_READ, GROUP_READ)
    with deployment.connect() as client:
        for group_id in ("pages-streams-a", "pages-streams-b")[: len(deployment.nodes)]:  # one on each coordinator
            app = StreamsApplication(client, deployment.bootstrap, group_id, changelog=f"hidden-{group_id}")
            app.join(2)
            page.goto(f"/groups?q={group_id}")
            page.get_by_role("row", name="NotReady 2 0 streams").get_by_role("link").click()
            expect(page.locator("#not-ready")).to_contain_text(re.compile("source topic", re.IGNORECASE))
            expect(page.get_by_role("row", name=f"{app.source} 0 source missing")).to_be_visible()

            app.create_source()
            app.stabilize()
            page.reload()
            expect(page.locator("#not-ready")).to_have_count(0)
            for number, member in enumerate(app.members):
                cells = (
                    page.get_by_role("row", name=f"process-{member.member_id}")
                    .filter(has_text=f"app:{7000 + number}")
                    .locator("[data-label$=tasks]")
                )
                tasks = (
                    ", ".join(f"{key}_{index}" for key, index in sorted(each))
                    for each in (member.active, member.standby)
                )
                expect(cells).to_have_text([text or "none" for text in tasks])
            assert (app.changelog in page.content()) != deployment.is_secured
            streams = page.request.get(f"/groups/{group_id}", headers={"Accept": "application/json"}).json()["streams"]
            assert (app.changelog in str(streams)) != deployment.is_secured
            lag = f'odradek_consumer_group_max_lag{{consumergroup="{group_id}"}} {RECORDS - COMMITTED}'
            state = f'odradek_consumer_group_state{{consumergroup="{group_id}",type="streams",state="Stable"}} 1'
            wait_for_metrics(deployment, page, lag, state)

            page.goto(f"/groups/{group_id}/reset-offsets?topic={app.source}&strategy=earliest")
            page.get_by_role("button", name="Apply").click()
            expect(page.get_by_role("alert")).to_contain_text("Stop all of its consumers")
            app.stop()
            page.get_by_role("button", name="Apply").click()
            expect(page.locator("#lag .card").first).to_contain_text(str(2 * RECORDS))
