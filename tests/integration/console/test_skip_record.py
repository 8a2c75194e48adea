"""The user chooses a record for a group to skip, and undoes it with the command that the console shows."""

from __future__ import annotations

import shlex
import subprocess
import sys
from contextlib import closing
from urllib.parse import quote

import pytest
from confluent_kafka import Consumer, Producer
from playwright.sync_api import Page, expect

from odradek.broker.security import acl
from odradek.broker.web.console.actions.skip import MAX_COUNTED_RECORDS
from odradek.broker.web.console.pagination import ROWS_PER_PAGE
from tests.integration.console.deployments import Deployment
from tests.integration.console.test_actions import MARKUP, active_member, submit
from tests.support.clients.offsets import commit, fetch_committed
from tests.support.clients.raw_client import eventually
from tests.support.clients.streams_application import StreamsApplication
from tests.support.formats import batches

RETENTION = {"retention.ms": "-1"}


def undo(page: Page, deployment: Deployment) -> None:
    command = page.locator("#undo code").inner_text()
    if deployment.is_secured:  # the user may not see the listeners, or needs a login
        command = f"{command.rpartition(' -b ')[0]} -b {deployment.bootstrap}"
    subprocess.run(["sh", "-c", f"{shlex.quote(sys.executable)} -m {command}"], check=True, timeout=60)


@pytest.mark.sampled(one_in=2)
def test_chosen_record_is_skipped_and_restored(deployment: Deployment, user_page: Page) -> None:
    page, topic, group = user_page, "-skip-choice", f"-skip-choice $HOME {MARKUP}"
    path, alert = f"/groups/{quote(group, safe='')}/skip?topic={topic}", page.get_by_role("alert")
    with deployment.connect() as client:
        client.create_topic(topic, 4, **RETENTION)
        for partition in range(4):
            client.append(topic, batches.from_values(*(f"value-{partition}-{n}" for n in range(9))), partition)
        for partition, offset in {1: 4, 2: 9, 3: 8}.items():
            commit(client, group, topic, offset, partition=partition)
        deployment.allow(topic, acl.GROUP_READ, acl.TOPIC_DESCRIBE)
        page.goto(path)
        assert ("value-" in page.content()) != deployment.is_secured
        deployment.allow(topic, acl.TOPIC_READ)

        page.goto(path)
        expect(page.locator("#waiting .excerpt")).to_have_text(["value-0-0", "value-1-4", "value-3-8"])
        expect(page.locator("#partition")).to_be_empty()
        expect(page.locator("form[method=post]")).to_have_count(0)
        page.get_by_role("link", name="Choose offset 0 of partition 0").click()
        submit(page, "Skip 1 record")
        assert fetch_committed(client, group, topic)[0] == 1
        undo(page, deployment)
        assert fetch_committed(client, group, topic)[0] == -1

        commit(client, group, topic, 2)
        page.goto(path)
        for offset, reason in {"1": "already past", "9": "not reached"}.items():
            submit(page, "Preview", partition="0", offset=offset)
            expect(alert).to_contain_text(reason)
        for moved in (8, 0, 3):
            commit(client, group, topic, 2)
            submit(page, "Preview", offset="6")
            commit(client, group, topic, moved)
            submit(page, "Skip 5 records")
            expect(alert).to_contain_text("has moved")
            assert fetch_committed(client, group, topic)[0] == moved

        with active_member(client, "consumer_group_heartbeat", group, topic):
            submit(page, "Preview", offset="6")
            expect(page.locator("#chosen")).to_contain_text("value-0-6")
            expect(page.locator("#earlier")).to_contain_text("skips 3 earlier records")
            command = page.locator("#undo code").inner_text()
            submit(page, "Skip 4 records")
            expect(alert).to_contain_text("Stop all of its consumers")
        submit(page, "Skip 4 records")
        assert fetch_committed(client, group, topic)[0] == 7
        expect(page.locator("#undo code")).to_have_text(command)
        undo(page, deployment)
        page.goto(path)
        expect(page.locator("#waiting .excerpt")).to_have_text(["value-0-3", "value-1-4", "value-3-8"])


def test_markers_and_aborted_records_are_not_offered(unsecured_node: Deployment, page: Page) -> None:
    name = "skip-transactions"
    with unsecured_node.connect() as client:
        client.create_topic(name)
        producer = Producer({"bootstrap.servers": unsecured_node.bootstrap, "transactional.id": name})
        producer.init_transactions(30)
        for value in ("first", "aborted", "last"):
            producer.begin_transaction()
            producer.produce(name, value)
            producer.flush(30)
            (producer.abort_transaction if value == "aborted" else producer.commit_transaction)(30)
        eventually(lambda: len(batches.parse(client.fetch_all(name, 0))) == 6)
        commit(client, name, name, 1)
        page.goto(f"{unsecured_node.url}/groups/{name}")
        page.get_by_role("link", name="Skip a record").click()
        expect(page.locator("#waiting .excerpt")).to_have_text(["last"])
        submit(page, "Preview", partition="0", offset="3")
        expect(page.get_by_role("alert")).to_contain_text("transaction marker")
        page.get_by_role("link", name="Choose offset 4").click()
        expect(page.locator("#earlier")).to_contain_text("1 aborted record")
        submit(page, "Skip 2 records")
        page.goto(f"{unsecured_node.url}/groups/{name}/skip")
        expect(page.locator("#waiting tbody")).to_contain_text("Only transaction markers")


def test_group_that_started_at_the_end_is_not_moved_to_older_records(unsecured_node: Deployment, page: Page) -> None:
    name = "skip-latest"
    url, waiting = f"{unsecured_node.url}/groups/{name}/skip?topic={name}", page.locator("#waiting .excerpt")
    config = {"bootstrap.servers": unsecured_node.bootstrap, "group.id": name, "enable.partition.eof": True}
    with unsecured_node.connect() as client:
        client.create_topic(name, 2, **RETENTION)
        for partition in range(2):
            client.append(name, batches.from_values(*["old"] * 50), partition)
        with closing(Consumer(config | {"enable.auto.commit": False})) as consumer:
            consumer.subscribe([name])
            assert {consumer.poll(60).partition() for _ in range(2)} == {0, 1}  # the end of each partition
            client.append(name, batches.from_values("bad", "good"))
            eventually(lambda: page.goto(url) and waiting.all_inner_texts() == ["bad"], timeout_s=60, interval_s=1)
        submit(page, "Preview", partition="0", offset="49")
        expect(page.get_by_role("alert")).to_contain_text("started after this record")
        page.get_by_role("link", name="Choose offset 50 of partition 0").click()
        submit(page, "Skip 1 record")
        assert fetch_committed(client, name, name)[0] == 51


def test_partitions_and_counted_records_are_bounded(unsecured_node: Deployment, page: Page) -> None:
    name = "skip-bounds"
    with unsecured_node.connect() as client:
        client.create_topic(name, ROWS_PER_PAGE + 1, **RETENTION)
        for partition in range(ROWS_PER_PAGE + 1):
            client.append(name, batches.from_values(str(partition)), partition)
        client.append(name, batches.from_values(*"x" * (MAX_COUNTED_RECORDS + 5)))
        commit(client, name, name, 0)
    page.goto(f"{unsecured_node.url}/groups/{name}/skip")
    expect(page.locator("#waiting tbody tr")).to_have_count(ROWS_PER_PAGE)
    page.get_by_role("link", name="Next", exact=True).click()
    expect(page.locator("#waiting .excerpt")).to_have_text([str(ROWS_PER_PAGE)])
    submit(page, "Preview", partition="0", offset=f"{MAX_COUNTED_RECORDS + 5:,}")
    expect(page.locator("#earlier")).to_contain_text(f"up to {MAX_COUNTED_RECORDS + 5:,} earlier")


def test_skip_in_a_streams_group_is_undone(unsecured_node: Deployment, page: Page) -> None:
    with unsecured_node.connect() as client:
        app = StreamsApplication(client, unsecured_node.bootstrap, "skip-streams").start()
        app.stop()
    for partition in ("0", "1"):
        page.goto(f"{unsecured_node.url}/groups/{app.group}/skip")
        submit(page, "Show", topic=app.source)
        choice_url = page.url
        submit(page, "Preview", partition=partition, offset="3")
        submit(page, "Skip")
        undo(page, unsecured_node)
        page.goto(choice_url)
        expect(page.locator("#waiting [data-label=Committed]")).to_have_text(["2", "none"])


def test_share_group_cannot_skip(unsecured_node: Deployment, page: Page) -> None:
    name = "skip-share"
    with unsecured_node.connect() as client:
        client.create_topic(name)
        client.find_coordinator(name, 0)
        with active_member(client, "share_group_heartbeat", name, name):
            page.goto(f"{unsecured_node.url}/groups/{name}/skip?topic={name}&partition=0&offset=0")
    expect(page.locator("#denial")).to_contain_text("share group")
