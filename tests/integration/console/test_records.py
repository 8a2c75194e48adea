"""The record browser in Chromium: unsecured and as a restricted user, on one node and on a cluster."""

from __future__ import annotations

import json
import time
from pathlib import Path
from uuid import UUID

import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from odradek.broker.client.record_json import record_from_json
from odradek.broker.security.acl import TOPIC_ALTER_CONFIGS, TOPIC_DESCRIBE, TOPIC_READ, TOPIC_WRITE
from odradek.protocol.records.partitioner import partition_for_key
from tests.integration.console.deployments import Deployment
from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import (
    create_tiered_topic,
    fill_segments,
    tiered_properties,
    wait_until_remote_only,
)
from tests.support.clients.http_client import http_get
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer, wait_for_markers
from tests.support.formats import batches
from tests.support.formats.batches import Record

MARKUP = "</code><script>document.title='hacked'</script>"


def rows(page: Page) -> Locator:
    return page.locator("#records tbody tr")


def search(page: Page, **fields: str) -> None:
    for name in ("key", "text", "header", "partition", "offset", "time"):
        page.fill(f"#{name}", fields.get(name, ""))
    with page.expect_navigation():
        page.get_by_role("button", name="Search").click()


@pytest.mark.sampled(one_in=2)
def test_browse_search_inspect_and_tail(deployment: Deployment, user_page: Page) -> None:
    page, topic, now_ms = user_page, "records-orders", int(time.time() * 1000)
    value = f'{{"note":"{MARKUP}\u202e"}}'.encode()
    with deployment.connect() as client:
        client.create_topic(topic, 2)
        for partition in range(2):
            records = [Record(b"v", b"order-%d" % n, (), now_ms - 999 + n) for n in range(partition, 80, 2)]
            client.append(topic, batches.build(records), partition)
        special = Record(value, MARKUP.encode(), [(b"trace", MARKUP.encode())], now_ms)
        client.append(topic, batches.build([special, Record(None, b"order-7", (), now_ms)], codec=batches.LZ4), 1)
        deployment.allow(topic, TOPIC_READ)

        page.goto(f"/topics/{topic}/records")
        expect(rows(page)).to_have_count(50)
        expect(rows(page).first).to_contain_text("tombstone")
        page.get_by_role("link", name="Older records").click()
        expect(page.locator(".record-key")).to_have_text([f"order-{n}" for n in reversed(range(32))])

        search(page, key="order-7")
        expect(page.locator(".record-offset")).to_have_text(["41", "3"])
        search(page, partition="0", offset="38")
        expect(page.locator("#start")).to_have_value("oldest")
        expect(page.locator(".record-key")).to_have_text(["order-76", "order-78"])
        search(page, time=str(now_ms - 999 + 78))
        expect(page.locator(".record-key")).to_have_text(["order-78", "order-79", MARKUP, "order-7"])
        search(page, time="noon")
        expect(page.get_by_role("alert")).to_contain_text("time")

        search(page, header="trace=script")
        page.get_by_role("link", name="40", exact=True).click()
        expect(page.locator("#value pre")).to_contain_text(f'"note": "{MARKUP}\\xe2\\x80\\xae"')
        expect(page.locator("#record")).to_contain_text("lz4")
        expect(page.locator("#headers td")).to_have_text(MARKUP)
        page.locator("#value").get_by_role("link", name="Hex").click()
        expect(page.locator("#value pre")).to_contain_text("7b 22 6e")
        download = page.request.get(f"/topics/{topic}/record{page.get_attribute('#value .download', 'href')}")
        assert (download.body(), download.headers["content-type"]) == (value, "application/octet-stream")

        page.goto(f"/topics/{topic}/records?start=live&key=order-7")
        page.fill("#text", "still typing")
        for count in (3, 4):
            client.append(topic, batches.build([Record(b"new", b"order-7", (), now_ms)]), count % 2)
            expect(rows(page)).to_have_count(count)
        expect(page.locator("#text")).to_have_value("still typing")
        expect(page.locator("#text")).to_be_focused()


@pytest.mark.sampled(one_in=2)
def test_compare_expand_and_download(deployment: Deployment, user_page: Page) -> None:
    page, topic, now_ms = user_page, "records-totals", int(time.time() * 1000)
    orders = [
        Record(b'{"status":"paid","data":{"total":%d}}' % n, n.to_bytes(8), [(b"trace", MARKUP.encode())], now_ms + n)
        for n in range(1, 561)
    ]
    with deployment.connect() as client:
        client.create_topic(topic, 2)
        for partition in range(2):
            client.append(topic, batches.build(orders[partition:500:2]), partition)
        deployment.allow(topic, TOPIC_READ)
        page.goto(f"/topics/{topic}/records")
        page.fill("#field", "data.total>400")
        page.fill("#columns", "status, data.total")
        search(page, key="450")
        expect(page.locator(".record-key, .record-cell")).to_have_text(["int64 450", "paid", "450"])
        search(page)
        with page.expect_download() as download:
            page.get_by_role("link", name="Download").click()
        lines = download.value.path().read_bytes().splitlines()
        assert download.value.suggested_filename == f"{topic}.jsonl"
        assert [record_from_json(json.loads(line)).value for line in lines] == [each.value for each in orders[400:500]]
        assert page.request.get(f"/topics/{topic}/records?field=data.total>").status == 400

        page.goto(f"/topics/{topic}/records?start=live")
        rows(page).first.get_by_role("button").press("Enter")
        panel = page.locator("#record-1-249 + tr")
        expect(panel).to_contain_text('"total": 500')
        expect(panel).to_contain_text(MARKUP)
        panel.get_by_role("link", name="Hex").first.click()
        client.append(topic, batches.build(orders[500:]))
        expect(page.locator(".record-key")).to_have_text([f"int64 {n}" for n in range(560, 450, -1)])
        expect(panel).to_contain_text("7b 22 73")
        page.click("#record-1-249 .record-value")
        expect(page.locator(".record-panel")).to_have_count(0)


@pytest.mark.sampled(one_in=2)
def test_sending_again_keeps_every_byte(deployment: Deployment, user_page: Page) -> None:
    page, topic, now_ms = user_page, "records-again", int(time.time() * 1000)
    headers = [(b"a", b"b: c"), (b"a", None), (b"a", b""), (b"x:y", b" z\n"), (b"binary", b"\xff\0")]
    pairs = [
        (None, b"\n text\n"),
        (b"", None),
        (b"a\nb", b"a\r\nb"),
        (UUID(int=2**127).bytes, b""),
        (b"\xff" * 4, b"\xff"),
    ]
    with deployment.connect() as client:
        client.create_topic(topic, 2)
        client.append(topic, batches.build([Record(value, key, headers, now_ms) for key, value in pairs]), 1)
    deployment.allow(topic, TOPIC_WRITE)
    if deployment.is_secured:
        assert page.request.get(f"/topics/{topic}/produce?source_partition=1&source_offset=0").status == 403
    deployment.allow(topic, TOPIC_READ)
    for offset in range(len(pairs)):
        page.goto(f"/topics/{topic}/record?partition=1&offset={offset}")
        batch = page.request.get(page.url, headers={"Accept": "application/json"}).json()["batch"]
        assert (batch["base_offset"], batch["record_count"]) == (0, len(pairs))
        page.get_by_role("link", name="Edit and send again").click()
        page.get_by_role("button", name="Produce record").click()
        expect(page.locator(".banner.ok")).to_contain_text("partition 1")
    lines = page.request.get(f"/topics/{topic}/records?download=1").body().splitlines()
    expected = [(key, value, [(name.decode(), data) for name, data in headers]) for key, value in pairs]
    assert [record_from_json(json.loads(line))[:3] for line in lines] == expected * 2

    page.goto(f"/topics/{topic}/produce?source_partition=1&source_offset=0")
    page.fill("#key", next(key for key in "abcdef" if partition_for_key(key.encode(), 2) == 0))
    page.get_by_role("button", name="Produce record").click()
    expect(page.locator(".banner.ok")).to_contain_text("partition 0")


def test_time_and_direction_are_kept_as_the_user_chose_them(deployment: Deployment, user_page: Page) -> None:
    page, topic, start_s = user_page, "records-direction", int(time.time()) - 60
    with deployment.connect() as client:
        client.create_topic(topic)
        client.append(topic, batches.build([Record(b"v", b"k", (), (start_s + n) * 1000) for n in range(4)]))
    deployment.allow(topic, TOPIC_READ)
    offsets, middle = page.locator(".record-offset"), str(start_s + 2)
    page.goto(f"/topics/{topic}/records?start=oldest&time={middle}")
    expect(offsets).to_have_text(["2", "3"])
    expect(page.locator("#seek-time")).to_contain_text(time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(start_s + 2)))
    page.get_by_role("link", name="Records before this time").click()
    expect(offsets).to_have_text(["1", "0"])
    for label, expected in ((None, ["1", "0"]), ("Oldest first", ["2", "3"]), ("Newest first", ["1", "0"])):
        if label:
            page.select_option("#start", label=label)
        search(page, key="k", time=middle)
        expect(offsets).to_have_text(expected)
    search(page, time=middle, offset="1")
    expect(page.locator("#reason")).to_be_visible()


def test_transactions_are_marked(deployment: Deployment, user_page: Page) -> None:
    topic = "records-transactions"
    with deployment.connect() as client:
        client.create_topic(topic)
        first, second = (RawProducer(client, f"{topic}-{number}").init() for number in range(2))
        first.add_partitions(topic, 0)
        first.send(topic, "committed")
        first.finish(commit=True)
        wait_for_markers(client, topic)
        for producer in (first, second):
            producer.add_partitions(topic, 0)
        first.send(topic, "unfinished")
        second.send(topic, "rolled back")
        second.finish(commit=False)
        eventually(lambda: client.end_offset(topic) == 5)
        client.append(topic, batches.from_values("plain"))
    deployment.allow(topic, TOPIC_READ)
    user_page.goto(f"/topics/{topic}/records?start=oldest")
    expect(user_page.locator(".record-value")).to_have_text(
        ["committed", "open transaction unfinished", "aborted rolled back", "held back plain"]
    )
    for link, values in (
        ("as JSON Lines", ["committed"]),
        ("Include uncommitted", ["committed", "unfinished", "rolled back", "plain"]),
    ):
        with user_page.expect_download() as download:
            user_page.get_by_role("link", name=link).click()
        assert [json.loads(line)["value"] for line in download.value.path().read_bytes().splitlines()] == values
        assert ("partial" in download.value.suggested_filename) == (len(values) == 1)
    user_page.get_by_label("Transaction markers").check()
    search(user_page)
    expect(user_page.locator("#records .badge")).to_contain_text(["commit marker", "abort marker"])


def test_download_omits_aborted_records(deployment: Deployment, user_page: Page) -> None:
    topic = "records-aborted"
    with deployment.connect() as client:
        client.create_topic(topic)
        producer = RawProducer(client, topic).init()
        for value in ("first", "aborted", "last"):
            producer.add_partitions(topic, 0)
            producer.send(topic, value)
            producer.finish(commit=value != "aborted")
            wait_for_markers(client, topic)
    deployment.allow(topic, TOPIC_READ)
    response = user_page.request.get(f"/topics/{topic}/records?download=1")
    assert [json.loads(line)["value"] for line in response.body().splitlines()] == ["first", "last"]
    assert "partial" not in response.headers["content-disposition"]


def test_permissions_and_scheduled_records(deployment: Deployment, user_page: Page) -> None:
    page, topic, now_ms = user_page, "records-scheduled", int(time.time() * 1000)
    with deployment.connect() as client:
        client.create_topic(topic, 2, **{"delivery.mode": "scheduled"})
        for partition in range(2):
            client.append(topic, batches.from_values("due", timestamp=now_ms - 60_000), partition)
            client.append(topic, batches.from_values("later", timestamp=now_ms + 3_600_000), partition)
    list_url, download_url = f"/topics/{topic}/records", f"/topics/{topic}/record?partition=1&offset=1&download=value"
    if deployment.is_secured:
        for status, permission in ((404, TOPIC_DESCRIBE), (403, TOPIC_READ)):
            urls = (list_url, download_url, f"{list_url}?download=1")
            assert {page.request.get(url).status for url in urls} == {status}
            deployment.allow(topic, permission)
        page.goto(list_url)
        expect(page.locator(".record-value")).to_have_text(["due", "due"])
        expect(page.locator("#hidden-records")).to_contain_text("2 records")
        assert page.request.get(download_url).status == 404
        assert "later" not in page.request.get(f"{list_url}?download=1").text()
        deployment.allow(topic, TOPIC_ALTER_CONFIGS)
    page.goto(list_url)
    expect(page.locator(".record-value")).to_have_text(["not yet due later"] * 2 + ["due"] * 2)
    assert page.request.get(download_url).body() == b"later"
    assert [page.request.get(f"{list_url}?download={each}").text().count("later") for each in ("1", "all")] == [0, 2]


def test_long_search_continues_by_itself(browser: Browser, unsecured_node: Deployment) -> None:
    topic, filler = "records-long", batches.from_values(bytes(14 << 20), codec=batches.ZSTD)
    with unsecured_node.connect() as client:
        client.create_topic(topic)
        for batch in (batches.build([Record(b"found", b"needle")]), *[filler] * 20):  # more than one request reads
            client.append(topic, batch)
    url = f"{unsecured_node.url}/topics/{topic}/records?key=needle"
    with browser.new_context(java_script_enabled=False) as context:
        page = context.new_page()
        page.goto(url)
        expect(page.get_by_role("link", name="Continue")).to_be_visible()
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(url)
        expect(page.locator(".record-value")).to_have_text(["found"])
        expect(page.locator("#scan-status")).to_contain_text("all 21 offsets")


def test_remote_record_is_downloaded(tmp_path: Path, broker: BrokerProcess) -> None:
    broker.properties |= tiered_properties(tmp_path / "store") | {"log.dirs": str(broker.data_directory)}
    broker.start()
    with broker.connect() as client:
        create_tiered_topic(client, "tiered")
        client.append("tiered", batches.build([Record(b"from the store", b"old", (), int(time.time() * 1000))]))
        fill_segments(client, "tiered", 2)
    wait_until_remote_only(broker, "tiered", 1)
    assert "from the store" in http_get(broker.http_port, "/topics/tiered/record?partition=0&offset=0").text
