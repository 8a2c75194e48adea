"""Live tail in Chromium lists each record once or counts it as skipped, and a page reports that it is out of date."""

from __future__ import annotations

import re
import time
from typing import Any
from urllib.parse import urljoin

import pytest
from playwright.sync_api import Page, expect

from odradek.broker.security.acl import TOPIC_READ
from odradek.broker.web.console.records.tail import MAX_ROWS
from tests.integration.console.conftest import base_url
from tests.integration.console.deployments import Deployment
from tests.integration.console.test_browser import REFRESH_NOW
from tests.integration.console.test_login import expect_user, log_in
from tests.support.brokers.process import BrokerProcess
from tests.support.clients.raw_client import eventually
from tests.support.clients.transactional_producer import RawProducer
from tests.support.formats import batches
from tests.support.runner.sweeps import sized

HOUR_MS = 3_600_000
WATCH_ROWS = """() => {
  window.seen = [];
  window.gaps = [];
  new MutationObserver((changes) => {
    for (const node of changes.flatMap((change) => [...change.addedNodes])) {
      for (const row of node.matches?.("tr") ? [node] : node.querySelectorAll?.("tbody tr") ?? []) {
        if (row.id) seen.push(row.querySelector(".record-value code").textContent);
        else gaps.push([row.textContent, row.querySelector("a").href]);
      }
    }
  }).observe(document.getElementById("records"), { childList: true, subtree: true });
}"""


def now_ms() -> int:
    return int(time.time() * 1000)


def open_tail(deployment: Deployment, page: Page, topic: str, partition_count: int, query: str = "") -> None:
    with deployment.connect() as client:
        client.create_topic(topic, partition_count)
        eventually(lambda: all(client.end_offset(topic, each) == 0 for each in range(min(partition_count, 2))))
    deployment.allow(topic, TOPIC_READ)
    page.goto(f"/topics/{topic}/records?start=live{query}")
    expect(page.locator("#partition-errors")).to_have_count(0)
    page.evaluate(WATCH_ROWS)


def produce_at_rate(deployment: Deployment, topic: str, count: int, per_second: int) -> list[str]:
    """Produce 20 batches a second to two partitions. Some are an hour old, committed or aborted."""
    values, size = [f"v{number}" for number in range(count)], per_second // 20
    with deployment.connect() as client:
        producer = RawProducer(client, topic).init()
        start_s = time.monotonic()
        for step, first in enumerate(range(0, count, size)):
            time.sleep(max(0.0, start_s + first / per_second - time.monotonic()))
            if step % 10 == 4:
                producer.add_partitions(topic, 0)
                producer.send(topic, *values[first : first + size])
                producer.finish(commit=step % 20 == 4)
            else:
                timestamp = now_ms() - HOUR_MS * (step % 7 == 0)
                client.append(topic, batches.from_values(*values[first : first + size], timestamp=timestamp), step % 2)
    return values


def read_count(text: str) -> int:
    (number,) = re.findall(r"\d[\d,]*", text)
    return int(number.replace(",", ""))


def read_counts(page: Page) -> tuple[int, int]:
    """Return the numbers of shown and skipped records that the page states."""
    texts = page.evaluate("['#shown-count', '#skipped-records'].map((id) => document.querySelector(id)?.innerText)")
    return read_count(texts[0]), read_count(texts[1] or "0")


def get_json(page: Page, url: str) -> Any:
    response = page.request.get(urljoin(page.url, url), headers={"Accept": "application/json"})
    assert response.ok, response.text()
    return response.json()


def list_values(page: Page, url: str | None) -> list[str]:
    values = []
    while url:
        result = get_json(page, url)
        assert not result["has_restarted"]
        values += [row["value"]["text"] for row in result["rows"] if result["is_complete"]]
        url = result["next_url"]
    return values


@pytest.mark.sampled(one_in=2)
def test_each_record_is_shown_once(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "tail-steady"
    open_tail(deployment, page, topic, 2)
    values = produce_at_rate(deployment, topic, sized(400, full=5_000), per_second=200)
    eventually(lambda: sum(read_counts(page)) >= len(values), timeout_s=30)
    assert sorted(page.evaluate("seen")) == sorted(values)
    assert read_counts(page) == (len(values), 0)
    expect(page.locator("#records tbody tr")).to_have_count(min(len(values), MAX_ROWS))
    expect(page.locator("#records tbody .badge.warning")).to_have_count(0)


@pytest.mark.sampled(one_in=2)
def test_shown_and_skipped_records_add_up(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "tail-flood"
    open_tail(deployment, page, topic, 2)
    values = produce_at_rate(deployment, topic, sized(20_000, full=400_000), per_second=20_000)
    eventually(lambda: sum(read_counts(page)) >= len(values), timeout_s=30)
    (shown_count, skipped_count), seen, gaps = read_counts(page), page.evaluate("seen"), page.evaluate("gaps")
    assert len(set(seen)) == len(seen) == shown_count == len(values) - skipped_count
    assert sum(read_count(text) for text, _ in gaps) == skipped_count > 0
    assert page.locator("#records tbody tr[id]").count() <= MAX_ROWS
    assert set(seen).isdisjoint(row["value"]["text"] for row in get_json(page, gaps[-1][1])["rows"])
    page.locator("#skipped-records a").click()
    expect(page.locator("#gap")).to_be_visible()
    expect(page.locator("#records tbody tr").first).to_be_visible()


def test_links_lead_to_exactly_the_skipped_records(deployment: Deployment, user_page: Page) -> None:
    page, topic = user_page, "tail-wide"
    partition_count = 2 if len(deployment.nodes) > 1 else sized(40, full=1_000)
    open_tail(deployment, page, topic, partition_count)
    page.locator("#pause").click()
    expect(page.locator("#live-state")).to_have_text("paused")
    url, values = get_json(page, "?start=live")["next_url"], []
    with deployment.leader_of(topic).connect() if partition_count > 2 else deployment.connect() as client:
        for partition in range(partition_count):
            chunk = [f"{partition}-{number}" for number in range(1 + MAX_ROWS // partition_count)]
            client.append(topic, batches.from_values(*chunk, timestamp=now_ms()), partition)
            values += chunk
    get_json(page, url)  # as if the response were lost
    result = get_json(page, url)
    # Poll first, because the cursors of 50 pages of 1,000 partitions evict that of a paused tail.
    assert get_json(page, result["next_url"])["rows"] == []
    skipped = list_values(page, result["tail"]["skipped"]["url"])
    assert len(skipped) == result["tail"]["skipped"]["record_count"] > 0
    assert sorted(skipped + [row["value"]["text"] for row in result["rows"]]) == sorted(values)


@pytest.mark.sampled(one_in=2)
@pytest.mark.parametrize("query", ["&text=order", *sized([], full=[""])])
def test_badges_follow_the_end_of_a_transaction(deployment: Deployment, user_page: Page, query: str) -> None:
    page, topic = user_page, f"tail-transactions-{len(query)}"
    open_tail(deployment, page, topic, 1, query)
    cells = page.locator(".record-value")
    with deployment.connect() as client:
        first, second = (RawProducer(client, f"{topic}-{number}").init() for number in range(2))
        for producer, count in ((first, 5), (second, 60)):
            producer.add_partitions(topic, 0)
            producer.send(topic, *["order"] * count)
        client.append(topic, batches.from_values("order", timestamp=now_ms()))
        expect(cells).to_have_text(["held back order"] + ["open transaction order"] * 65)
        cells.last.click()
        second.finish(commit=False)
        expect(cells).to_have_text(["held back order"] + ["aborted order"] * 60 + ["open transaction order"] * 5)
        first.finish(commit=True)
        expect(cells).to_have_text(["order"] + ["aborted order"] * 60 + ["committed order"] * 5)


def test_newest_first_lists_an_old_record_and_its_partition(deployment: Deployment, user_page: Page) -> None:
    topic, start_ms = "tail-late", now_ms() - 10_000
    with deployment.connect() as client:
        client.create_topic(topic, 2)
        for number in range(60):
            client.append(topic, batches.from_values(f"v{number}", timestamp=start_ms + number // 2), 0)
            if number % 2:
                client.append(topic, batches.from_values(f"w{number}", timestamp=start_ms + number // 2), 1)
        client.append(topic, batches.from_values("old", timestamp=start_ms - HOUR_MS), 1)
    deployment.allow(topic, TOPIC_READ)
    for start in ("", "live"):
        user_page.goto(f"/topics/{topic}/records?start={start}")
        assert {"old", "w59", "w57", "v59"} <= set(user_page.locator(".record-value code").all_inner_texts()[:8])


def test_pages_report_a_lost_broker_and_recover(page: Page, broker: BrokerProcess) -> None:
    broker.start()
    with broker.connect() as client:
        client.create_topic("t")
        client.append("t", batches.from_values(*["before"] * 40, timestamp=now_ms()))
    overview, tail = page, page.context.new_page()
    page.context.clock.install()
    overview.goto(base_url(broker))
    tail.goto(f"{base_url(broker)}/topics/t/records?start=live")

    def expect_failure(cause: str, *tabs: Page) -> None:
        for tab in tabs:
            banner = tab.locator("#refresh-error")
            tab.evaluate(f"{REFRESH_NOW}; scrollTo(0, 10000)")
            expect(banner).to_contain_text(cause)
            expect(banner).to_be_in_viewport(ratio=1)
            expect(banner.locator("time")).to_have_text(tab.locator("footer time").inner_text())
            assert not re.search(r"Running|No problems|\blive\b", tab.title() + tab.locator("main").inner_text())

    def expect_recovery() -> None:
        for tab, selector, text in ((overview, "#health-title", "Running"), (tail, "#live-state", "live")):
            tab.evaluate(REFRESH_NOW)
            expect(tab.locator(selector)).to_contain_text(text)
            expect(tab.locator("#refresh-error")).to_be_hidden()

    broker.pause()
    try:
        for _ in range(2):  # a response may have been on its way
            page.context.clock.run_for(10_000)
        expect_failure("not responding", overview, tail)
    finally:
        broker.resume()
    expect_recovery()

    broker.stop()
    expect_failure("cannot be reached", overview, tail)
    broker.start()
    expect_recovery()
    with broker.connect() as client:
        client.append("t", batches.from_values("after", timestamp=now_ms()))
        expect(tail.locator(".record-value")).to_have_text(["after"] + ["before"] * 40)
        expect(tail.locator("#restarted")).to_be_visible()
        client.request("delete_topics", 5, topic_names=["t"], timeout_ms=10_000)
    expect_failure("not found", tail)


def test_page_reports_that_the_login_has_ended(secured_cluster: Deployment, page: Page) -> None:
    page.goto(f"{secured_cluster.url}/topics")
    log_in(page, "admin")
    expect_user(page, "admin")
    page.context.clear_cookies()
    page.evaluate(REFRESH_NOW)
    expect(page.locator("#refresh-error")).to_contain_text("login has ended")
    page.locator("#refresh-error a").click()
    log_in(page, "admin")
    expect(page).to_have_url(f"{secured_cluster.url}/topics")
