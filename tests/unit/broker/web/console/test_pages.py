"""Console handlers, from the request to the HTML or JSON response."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

from odradek.broker.coordinator.errors import CoordinatorLoadInProgress
from odradek.broker.coordinator.group.consumer.group import ConsumerGroup
from odradek.broker.coordinator.group.consumer.member import ConsumerGroupMember
from odradek.broker.partition.partition import TransactionMarker
from odradek.broker.web.console.pagination import ROWS_PER_PAGE
from odradek.broker.web.console.readers.activity import MAX_SHOWN_LOG_DIR_MOVES
from odradek.broker.web.server import HttpError, HttpRequest, HttpResponse
from odradek.config.views import LogConfig
from odradek.protocol.records.builder import build_batch
from odradek.storage.errors import StorageFailure
from tests.support.clients.http_client import decode_page
from tests.support.harnesses.clocks import NOW_MS
from tests.support.harnesses.console import StatusHarness, fake_move
from tests.support.harnesses.partition_host import OTHER_ID

XSS_PAYLOAD = "</td><script>alert('x')</script><img src=x onerror=alert(1)>\"&"
VOID_ELEMENTS = {"meta", "link", "input", "img"}


class ParsedPage(HTMLParser):
    """Collects a page's elements and text, and asserts that its tags are balanced."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.open_tags: list[str] = []
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.texts: list[str] = []
        self.feed(text)
        self.close()
        assert not self.open_tags

    def handle_starttag(self, tag: str, attributes: Any) -> None:
        self.elements.append((tag, dict(attributes)))
        if tag not in VOID_ELEMENTS:
            self.open_tags.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open_tags.pop() == tag

    def handle_data(self, data: str) -> None:
        self.texts.append(data)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.texts).split())

    def find_all(self, tag: str) -> list[dict[str, str | None]]:
        return [attributes for name, attributes in self.elements if name == tag]

    def links(self) -> set[str | None]:
        return {attributes["href"] for attributes in self.find_all("a")}


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[StatusHarness]:
    harness = StatusHarness(tmp_path / "a", tmp_path / "b")
    harness.context.recent_logs.open()
    yield harness
    harness.context.recent_logs.close()


async def get(harness: StatusHarness, path: str, query: str = "", accept: str = "text/html") -> HttpResponse:
    return await harness.pages.handle(HttpRequest(path, query, accept))


async def get_page(harness: StatusHarness, path: str, query: str = "") -> ParsedPage:
    response = await get(harness, path, query)
    assert (response.status, response.content_type) == ("200 OK", "text/html; charset=utf-8")
    return ParsedPage(decode_page(response.body))


async def test_empty_broker_shows_placeholders(harness: StatusHarness) -> None:
    document = await get_page(harness, "/")
    for text in ("Verdict: ", "No backup has been taken.", "no samples yet", "No topics yet.", "No groups yet."):
        assert text in document.text
    assert "Running with warnings · node 1 · Odradek" in document.text
    document = await get_page(harness, "/broker")
    assert "None since startup." in document.text
    assert "Active log directory moves" not in document.text


async def test_overview_shows_user_data_and_broker_page_shows_internals(harness: StatusHarness) -> None:
    harness.host.create("orders", partitions=2).append(build_batch([(None, b"x")] * 5, timestamp=NOW_MS))
    harness.groups.add(ConsumerGroup("billing"), {"orders": {0: 2}})
    harness.moves.append(fake_move(harness.host))
    harness.retention.total_count, harness.retention.checked_count = 10, 5
    for _ in range(3):
        harness.host.clock.wall_ms += 5000
        await harness.context.sampler.take_sample()
    logging.getLogger("odradek.broker.x").warning("slow disk=%s", "/a")
    document = await get_page(harness, "/")
    assert {"/topics/orders", "/groups/billing", "/topics", "/groups", "/metrics", "/status.json"} <= document.links()
    assert "1 topic, 2 partitions" in document.text
    assert len([svg for svg in document.find_all("svg") if svg.get("role") == "img"]) == 5
    sections = [section["id"] for section in document.find_all("section") if "id" in section]
    assert sections == ["traffic", "topics", "groups", "request-errors"]
    document = await get_page(harness, "/broker")
    for text in (
        "Memory budget",
        "slow disk=/a",
        "Active log directory moves",
        "Open connections 3 Event loop utilization 0 %",
    ):
        assert text in document.text
    labels = [attributes["aria-label"] for attributes in document.find_all("progress")]
    assert "25\u00a0% of t-0 copied" in labels
    assert "Retention: 50\u00a0% done" in labels


@pytest.mark.parametrize("path", ["/", "/broker", "/topics", "/groups", "/topics/orders", "/groups/g"])
async def test_pages_have_accessible_structure(harness: StatusHarness, path: str) -> None:
    harness.host.create("orders")
    harness.groups.add(ConsumerGroup("g"), {"orders": {0: 0}})
    document = await get_page(harness, path)
    assert document.find_all("html") == [{"lang": "en"}]
    assert [len(document.find_all(tag)) for tag in ("h1", "main", "header", "footer", "title")] == [
        1,
        1,
        1,
        1,
        1 + len([svg for svg in document.find_all("svg") if svg.get("role") == "img"]),
    ]
    assert (
        document.elements[next(i for i, (tag, _) in enumerate(document.elements) if tag == "a")][1]["href"] == "#main"
    )
    assert len(document.find_all("caption")) == len(document.find_all("table")) > 0
    assert all("scope" in head for head in document.find_all("th"))
    identifiers = [attributes["id"] for _, attributes in document.elements if "id" in attributes]
    assert len(identifiers) == len(set(identifiers))
    referenced_ids = {
        attributes[key] for _, attributes in document.elements for key in ("aria-labelledby",) if key in attributes
    }
    assert referenced_ids <= set(identifiers)
    assert {attributes.get("for") for attributes in document.find_all("label")} <= set(identifiers)


async def test_no_external_or_inline_resources(harness: StatusHarness) -> None:
    response = await get(harness, "/")
    assert "default-src 'none'" in response.content_security_policy
    assert "unsafe" not in response.content_security_policy
    document = ParsedPage(decode_page(response.body))
    sources = [attributes.get("src") or attributes.get("href") for _, attributes in document.elements]
    assert all(source is None or source.startswith(("/", "#", "?")) for source in sources)
    for tag, attributes in document.elements:
        assert tag != "style"
        assert not any(name == "style" or name.startswith("on") for name in attributes)
    assert document.find_all("script") == [{"src": "/live.js", "defer": None}]


async def test_client_supplied_names_are_escaped(harness: StatusHarness) -> None:
    group = ConsumerGroup(XSS_PAYLOAD)
    group.members["m"] = ConsumerGroupMember(
        f"m{XSS_PAYLOAD}", f"i{XSS_PAYLOAD}", client_id=XSS_PAYLOAD, client_host=XSS_PAYLOAD
    )
    harness.groups.add(group, {XSS_PAYLOAD: {0: 1}})
    logging.getLogger("odradek.broker.x").error("refused client=%s", XSS_PAYLOAD)
    harness.moves.append(fake_move(harness.host, last_error=XSS_PAYLOAD))
    overview = await get_page(harness, "/")
    [link] = [link for link in overview.links() if link and link.startswith("/groups/")]
    pages = [
        overview,
        await get_page(harness, "/groups"),
        await get_page(harness, "/groups", "q=%3Cscript%3E"),
        await get_page(harness, link),
        await get_page(harness, "/broker"),
    ]
    for document in pages:
        assert XSS_PAYLOAD in document.text
        assert document.find_all("script") == [{"src": "/live.js", "defer": None}]
        assert [image["src"] for image in document.find_all("img")] == ["/icon.svg"]
    assert pages[2].find_all("input")[0]["value"] == "<script>"


async def test_group_links_handle_special_characters(harness: StatusHarness) -> None:
    for name in ("a/b", "..", "?x=1&y", "100%", "ü #", "+ +"):
        harness.groups.add(ConsumerGroup(name))
    for link in (await get_page(harness, "/groups")).links():
        if link and link.startswith("/groups/"):
            assert (await get(harness, link)).status == "200 OK"


async def test_health_issues_appear_on_every_page(harness: StatusHarness) -> None:
    log_dir = harness.host.logs.dirs[0]
    harness.host.manager.handle_log_dir_failure(log_dir, StorageFailure("no such device", log_dir.path))
    overview = await get_page(harness, "/")
    assert f"Error: Log directory {log_dir.path} is offline: no such device" in overview.text
    assert f"{log_dir.path} offline no such device" in (await get_page(harness, "/broker")).text
    assert "Running with errors · node 1 · Odradek" in overview.text
    assert "1 problem." in (await get_page(harness, "/topics")).text


@pytest.mark.parametrize(
    ("phase", "headline"),
    [
        ("log recovery", "Starting"),
        ("listeners", "Starting"),
        ("stopping listeners", "Stopping"),
        ("stopped", "Stopped"),
    ],
)
async def test_pages_show_phase_when_not_ready(harness: StatusHarness, phase: str, headline: str) -> None:
    harness.phase.current_phase = phase
    harness.coordinators = None
    document = await get_page(harness, "/")
    assert f"{headline} · node 1 · Odradek" in document.text
    assert f"Not serving clients. Current phase: {phase}." in document.text
    assert "Traffic" not in document.text
    for path in ("/topics", "/groups"):
        document = await get_page(harness, path)
        assert phase in document.text
        assert "Available once the broker is running." in document.text


async def test_loading_coordinator_is_reported(harness: StatusHarness) -> None:
    harness.groups.partitions["loading"] = 1
    for path in ("/", "/groups"):
        assert "Groups are unavailable: the group coordinator is loading" in (await get_page(harness, path)).text
    harness.groups.error = CoordinatorLoadInProgress("still loading")
    with pytest.raises(HttpError, match="still loading") as raised:
        await get(harness, "/groups/g")
    assert raised.value.status == "503 Service Unavailable"


@pytest.mark.parametrize(
    ("path", "status"),
    [("/topics/unknown", "404 Not Found"), ("/groups/unknown", "404 Not Found"), ("/topics/%ff", "400 Bad Request")],
)
async def test_unknown_or_malformed_name_is_rejected(harness: StatusHarness, path: str, status: str) -> None:
    with pytest.raises(HttpError) as raised:
        await get(harness, path)
    assert raised.value.status == status


async def test_long_lists_are_paginated(harness: StatusHarness) -> None:
    for number in range(ROWS_PER_PAGE + 2):
        harness.groups.add(ConsumerGroup(f"g{number:03}"))
    first = await get_page(harness, "/groups", "sort=name")
    assert f"{ROWS_PER_PAGE + 2} groups, page 1 of 2" in first.text
    assert "?sort=name&page=2" in first.links()
    second = await get_page(harness, "/groups", "sort=name&page=2")
    assert {"/groups/g050", "/groups/g051", "?sort=name"} <= second.links()
    document = await get_page(harness, "/groups", "q=G01&sort=name")
    assert f"10 of {ROWS_PER_PAGE + 2} groups" in document.text
    assert "?q=G01&sort=lag" in document.links()
    assert {"aria-sort": "ascending", "scope": "col"} in document.find_all("th")
    assert "No groups found." in (await get_page(harness, "/groups", "q=unknown")).text


async def test_topic_without_local_logs_is_shown_offline(harness: StatusHarness) -> None:
    harness.host.create("t", replicas=(OTHER_ID,), leader=OTHER_ID)
    assert "1 offline" in (await get_page(harness, "/topics")).text
    assert "offline" in (await get_page(harness, "/topics/t")).text


async def test_pending_records_appear_in_html_and_json(harness: StatusHarness) -> None:
    config = LogConfig(delivery_mode="scheduled", delivery_max_delay_ms=-1)
    harness.host.create("t")
    assert "Scheduled delivery" not in (await get_page(harness, "/")).text
    assert "Pending" not in (await get_page(harness, "/topics/t")).text
    later = harness.host.create("later", partitions=2, config=config)
    for timestamp_ms in (NOW_MS + 1_000, NOW_MS + 90_000):
        later.append(build_batch([(None, b"x")] * 600, timestamp=timestamp_ms))
    harness.host.timers.advance_ms(2_000)
    document = await get_page(harness, "/")
    expected = "Scheduled delivery: 600 records pending in 1 of 2 partitions. Next due in 1 min 28 s. 1 batch sampled, "
    assert expected in document.text
    assert "600 pending" in document.text and "600 pending" in (await get_page(harness, "/topics")).text
    assert "Log end Pending Next due in Segments" in " ".join((await get_page(harness, "/topics/later")).text.split())
    resources = json.loads((await get(harness, "/status.json")).body)["inventory"]
    scheduled_delivery = resources["scheduled_delivery"]
    assert (
        scheduled_delivery["pending_count"],
        scheduled_delivery["pending_partition_count"],
        scheduled_delivery["partition_count"],
    ) == (600, 1, 2)
    assert {row["name"]: row["pending_count"] for row in resources["topics"]} == {"t": None, "later": 600}
    harness.host.manager.get("later", 1).append(build_batch([(None, b"x")], timestamp=2**63 - 1))
    assert "over 1,000 years" in (await get_page(harness, "/topics/later")).text


async def test_group_end_offset_excludes_pending_records(harness: StatusHarness) -> None:
    partition = harness.host.create("later", config=LogConfig(delivery_mode="scheduled"))
    for timestamp_ms in (NOW_MS - 1_000, NOW_MS + 5_000):
        partition.append(build_batch([(None, b"x")] * 4, timestamp=timestamp_ms))
    harness.groups.add(ConsumerGroup("g"), {"later": {0: 1}})
    assert partition.log.high_watermark == 8
    assert (
        "Last fetch from End offset Last commit Assigned to later 0 3 1 s 1 \u2013 \u2013 4"
        in (await get_page(harness, "/groups/g")).text
    )


async def test_truncated_lists_report_omitted_rows(harness: StatusHarness) -> None:
    harness.moves += [fake_move(harness.host)] * (MAX_SHOWN_LOG_DIR_MOVES + 2)
    assert "and 2 more" in (await get_page(harness, "/broker")).text


async def test_every_group_of_a_topic_is_reachable(harness: StatusHarness) -> None:
    harness.host.create("orders")
    for number in range(45):
        harness.groups.add(ConsumerGroup(f"group-{number:02}"), {"orders": {0: 0}})
    query, listed = "", []
    while query is not None:
        links = [each for tag, each in (await get_page(harness, "/topics/orders", query)).elements if tag == "a"]
        listed += [link["href"] for link in links if link["href"].startswith("/groups/")]
        query = next((link["href"][1:].partition("#")[0] for link in links if link.get("rel") == "next"), None)
    assert listed == [f"/groups/group-{number:02}" for number in range(45)]


async def test_pages_are_available_as_json(harness: StatusHarness) -> None:
    harness.host.create("orders").append(build_batch([(None, b"x")] * 5, timestamp=NOW_MS))
    harness.groups.add(ConsumerGroup(XSS_PAYLOAD), {"orders": {0: 2}})
    for response in (await get(harness, "/status.json"), await get(harness, "/", accept="application/json")):
        assert response.content_type == "application/json"
        value = json.loads(response.body)
        assert value["broker"]["health"] == {
            "is_ready": True,
            "level": "ok",
            "issue_count": 0,
            "phase": "running",
            "issues": [],
        }
        assert value["inventory"]["topics"][0]["record_count"] == 5
        assert value["inventory"]["groups"][0] == {
            "group_id": XSS_PAYLOAD,
            "group_type": "consumer",
            "state": "Empty",
            "member_count": 0,
            "partition_count": 1,
            "lag": 3,
            "uncommitted_lag": 0,
        }
    for path in ("/topics", "/groups", "/topics/orders"):
        assert json.loads((await get(harness, path, accept="application/json")).body)


async def test_static_assets_are_served(harness: StatusHarness) -> None:
    for path, kind in (("/style.css", "text/css"), ("/live.js", "text/javascript"), ("/icon.svg", "image/svg+xml")):
        response = await get(harness, path)
        assert response.content_type.startswith(kind)
        assert response.body


async def test_large_view_counts_as_response_memory(harness: StatusHarness) -> None:
    limit = harness.stats.limits.responses
    for index in range(600):
        harness.groups.add(ConsumerGroup(str(index)))
    await get_page(harness, "/groups")
    limit.resize(10_000)
    with pytest.raises(HttpError, match=limit.name):
        await get_page(harness, "/groups")
    await get_page(harness, "/groups/1")
    assert (limit.used, limit.hit_count) == (0, 1)


async def test_transaction_markers_do_not_count_as_records_in(harness: StatusHarness) -> None:
    partition = harness.host.create("orders")
    partition.append(build_batch([(None, b"x")] * 5, timestamp=NOW_MS))
    partition.append_marker(TransactionMarker(7, 0, is_commit=True, coordinator_epoch=0, transaction_version=1))
    harness.host.clock.wall_ms += 5000
    await harness.context.sampler.take_sample()
    assert json.loads((await get(harness, "/status.json")).body)["traffic"][0]["values"] == [1]
    assert partition.stats.messages_in == 6  # Kafka's metric counts the marker
