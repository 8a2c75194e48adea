"""The console in headless Chromium: content, accessibility, layout and auto-refresh."""

from __future__ import annotations

import re
import shlex
import urllib.error
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import pytest
from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec
from playwright.sync_api import Page, expect

from tests.integration.console.conftest import HOSTILE_GROUP, PENDING_COUNT, RECORDS, SCHEDULED, TIMEOUT_S, base_url
from tests.integration.console.dom_queries import (
    FOCUSABLE,
    FOCUSED,
    OVERFLOWING,
    TEXT_COLORS,
    contrast,
    table,
    text,
)
from tests.support.brokers.failed_mirror import run_mirror
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.brokers.tiered import create_tiered_topic, tiered_properties
from tests.support.clients import cli
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.faults.hanging_file import environment_hanging_on

pytestmark = pytest.mark.browser

PAGES = (
    "/",
    "/broker",
    "/topics",
    "/groups",
    "/topics/orders",
    "/topics/reminders",
    "/topics/orders/retention?offset=1",
    "/groups/billing",
)
REFRESH_NOW = "document.dispatchEvent(new Event('visibilitychange'))"
PHONE = {"width": 360, "height": 740}


def reload_until(page: Page, url: str, condition: Callable[[], object], description: str) -> None:
    eventually(lambda: page.goto(url) and condition(), timeout_s=TIMEOUT_S, what=description)


def aria_labels(page: Page, selector: str) -> list[str]:
    return page.locator(selector).evaluate_all("nodes => nodes.map(node => node.getAttribute('aria-label'))")


@pytest.mark.sampled(one_in=3)
@pytest.mark.parametrize("path", PAGES)
def test_page_is_self_contained_and_accessible(page: Page, console: list[str], url: str, path: str) -> None:
    requested: set[str] = set()
    page.on("request", lambda request: requested.add(request.url.removeprefix(url)))
    page.goto(url + path)
    assert console == []
    assert requested == {path, "/style.css", "/live.js", "/icon.svg"}
    assert page.evaluate("document.styleSheets[0].cssRules.length") > 20
    assert page.locator("h1").count() == 1
    check_keyboard_navigation_and_visible_focus(page)
    check_text_contrast_in_light_and_dark_mode(page)


def test_topic_values_match_admin_api(page: Page, url: str, populated_broker: BrokerProcess) -> None:
    admin = AdminClient({"bootstrap.servers": populated_broker.bootstrap})
    futures = admin.list_offsets({TopicPartition("orders", index): OffsetSpec.latest() for index in range(3)})
    end_offsets = {tp.partition: future.result(10).offset for tp, future in futures.items()}
    page.goto(url + "/topics")
    topics = table(page, "topics")
    described = admin.list_topics(timeout=10).topics
    assert topics.keys() == described.keys() - {"__consumer_offsets"}
    for name, count in RECORDS.items():
        assert topics[name]["Records"] == str(count)
        assert topics[name]["Partitions"] == str(len(described[name].partitions))
    page.goto(url + "/topics/orders")
    rows = table(page, "partitions")
    assert {int(number): int(row["Log end"]) for number, row in rows.items()} == end_offsets
    assert sum(end_offsets.values()) == RECORDS["orders"]
    sizes = sum(path.stat().st_size for path in Path(populated_broker.directory).glob("d?/orders-*/*.log"))
    page.goto(url + "/topics?q=order")
    assert table(page, "topics")["orders"]["Size"] == f"{sizes / 1024:.1f}\u00a0KiB"


def test_internal_topics_are_shown_only_on_request(page: Page, url: str) -> None:
    internal = page.get_by_role("link", name="__consumer_offsets")
    page.goto(url)
    expect(page.locator("#topics")).to_contain_text("4 topics, 11 partitions")
    expect(internal).to_have_count(0)
    page.goto(url + "/topics")
    page.get_by_role("link", name="Show 1 internal topic").click()
    page.wait_for_url(re.compile("internal=true"))
    page.get_by_role("link", name="Size").click()
    page.wait_for_url(re.compile("sort=size"))
    page.fill("#search", "offsets")
    page.get_by_role("button", name="Search").click()
    expect(page.locator("#topics-table tbody a")).to_have_text(["__consumer_offsets"])
    page.get_by_role("link", name="Hide 1 internal topic").click()
    expect(internal).to_have_count(0)


@pytest.mark.parametrize("page", [{"timezone_id": "America/St_Johns"}], ids=["newfoundland"], indirect=True)
def test_local_times_are_remembered_and_can_be_entered(page: Page, console: list[str], broker: BrokerProcess) -> None:
    utc = ["2025-01-01 01:00:00.250 UTC", "2025-07-01 12:00:00.000 UTC"]
    local = ["2024-12-31 21:30:00.250-03:30", "2025-07-01 09:30:00.000-02:30"]
    has_offset = re.compile(r":\d\d-0[23]:30$")
    broker.start()
    with broker.connect() as client:
        client.create_topic("t", retention_ms="-1")
    url, times = base_url(broker) + "/topics/t", page.locator(".record-time")
    for timestamp in (utc[0], local[1]):
        page.goto(url + "/produce")
        page.fill("#timestamp", timestamp)
        page.get_by_role("button", name="Produce record").click()
        expect(page.get_by_role("link", name="View the record")).to_be_visible()
    page.goto(url + "/records?start=oldest")
    expect(times).to_have_text(utc)
    page.locator("#time-zone").click()
    expect(times).to_have_text(local)

    page.goto(url + "/retention")
    page.evaluate(f"document.title = 'stale'; {REFRESH_NOW}")
    expect(page).not_to_have_title("stale")
    expect(page.locator("footer time")).to_have_text(has_offset)
    expect(page.locator("time[title]").first).to_have_attribute("title", has_offset)

    page.goto(url + "/records?start=oldest")
    page.locator("#time-zone").click()
    page.reload()
    expect(times).to_have_text(utc)
    assert console == []


def test_group_state_and_lag_match_admin_api(page: Page, url: str, populated_broker: BrokerProcess) -> None:
    admin = AdminClient({"bootstrap.servers": populated_broker.bootstrap})
    listed = {group.group_id: group.state.name.capitalize() for group in admin.list_consumer_groups().result(10).valid}
    page.goto(url + "/groups")
    groups = table(page, "groups")
    assert {name: row["State"] for name, row in groups.items()} == listed
    assert {name: row["Lag"] for name, row in groups.items()} == {"billing": "90", HOSTILE_GROUP: "270"}
    page.goto(url + "/groups/billing")
    assert "No active members." in text(page)
    assert page.locator("#offsets-table tbody tr").count() == 3


def test_pending_records_are_shown(page: Page, url: str) -> None:
    page.goto(url)
    pattern = rf"Scheduled delivery: {PENDING_COUNT} records pending in 1 of 2 partitions\. Next due in [1-5]?\d min "
    assert re.match(pattern, text(page, "#scheduled-delivery"))
    page.goto(f"{url}/topics/{SCHEDULED}")
    rows = table(page, "partitions")
    assert {number: row["Pending"] for number, row in rows.items()} == {"0": str(PENDING_COUNT), "1": "0"}
    assert re.match(r"[1-5]?\d\smin\s", rows["0"]["Next due in"]) and rows["1"]["Next due in"] == "\u2013"


def test_malicious_group_name_is_escaped(page: Page, console: list[str], url: str) -> None:
    for path in ("/", "/groups", f"/groups/{quote(HOSTILE_GROUP, safe='')}"):
        page.goto(url + path)
        assert HOSTILE_GROUP in text(page)
        assert "hacked" not in page.title().replace(HOSTILE_GROUP, "")
        assert page.locator("script").count() == 1
        assert console == []
    page.goto(url + "/groups")
    page.get_by_role("link", name=HOSTILE_GROUP).click()
    expect(page.locator("h1")).to_have_text(HOSTILE_GROUP)


def check_keyboard_navigation_and_visible_focus(page: Page) -> None:
    page.evaluate("document.getElementById('pause').click(); document.activeElement.blur()")
    reachable = page.evaluate(FOCUSABLE)
    reached = []
    for _ in range(len(reachable)):
        page.keyboard.press("Tab")
        focused = page.evaluate(FOCUSED)
        assert focused is not None
        assert focused["hasOutline"] and focused["isInViewport"], focused
        reached.append(focused["index"])
    assert reached == reachable  # every focusable element, in document order


def test_skip_link_focuses_main_content(page: Page, url: str) -> None:
    page.goto(url)
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.textContent") == "Skip to main content"
    page.keyboard.press("Enter")
    expect(page.locator("#main")).to_be_focused()


@pytest.mark.parametrize("page", [{"viewport": PHONE, "is_mobile": True}], ids=["phone"], indirect=True)
def test_only_tables_scroll_horizontally_on_mobile(page: Page, url: str) -> None:
    for path in PAGES:
        page.goto(url + path)
        assert page.evaluate("document.documentElement.scrollWidth") == PHONE["width"], path
        assert page.evaluate(OVERFLOWING) == [], path
        assert page.evaluate("parseFloat(getComputedStyle(document.body).fontSize)") >= 15, path


def check_text_contrast_in_light_and_dark_mode(page: Page) -> None:
    page_backgrounds = set()
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        texts = page.evaluate(TEXT_COLORS)
        assert len(texts) > 10
        for content, foreground, background in texts:
            assert contrast(foreground, background) >= 4.5, (content, foreground, background)
        page_backgrounds.add(page.evaluate("getComputedStyle(document.body).backgroundColor"))
    assert len(page_backgrounds) == 2


@pytest.mark.parametrize("page", [{"java_script_enabled": False}], ids=["no-js"], indirect=True)
def test_page_works_without_javascript(page: Page, url: str) -> None:
    page.goto(url)
    assert page.locator("#topics-table tbody tr").count() > 0
    assert page.locator("#pause[hidden]").count() == 1


def test_print_layout_hides_navigation(page: Page, url: str) -> None:
    page.emulate_media(media="print")
    page.goto(url)
    assert not page.evaluate("document.querySelector('nav').checkVisibility()")
    assert page.evaluate("document.querySelector('#topics-table').checkVisibility()")


# --- auto-refresh ---


def test_auto_refresh_preserves_focus_and_scroll(page: Page, console: list[str], broker: BrokerProcess) -> None:
    broker.start()
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    admin.create_topics([NewTopic("first", 1, 1)])["first"].result(10)
    page.set_viewport_size({"width": 800, "height": 400})
    page.goto(base_url(broker))
    # A problem can appear above the viewport at any time. Scroll anchoring would add its height to scrollY.
    page.evaluate("document.body.style.overflowAnchor = 'none'")
    page.evaluate("document.getElementById('all-topics').focus(); window.isSameDocument = true")
    before = page.evaluate("scrollY")
    assert before > 0
    admin.create_topics([NewTopic("second", 1, 1)])["second"].result(10)
    expect(page.locator("#topics")).to_contain_text("second")  # updated by the refresh timer
    assert page.evaluate("[isSameDocument, document.activeElement.id, scrollY]") == [True, "all-topics", before]
    assert console == []


def test_pause_button_stops_auto_refresh(page: Page, url: str) -> None:
    page.goto(url)
    page.evaluate("() => { window.fetch = () => { window.wasFetched = true; return new Promise(() => {}); }; }")
    page.locator("#pause").click()
    assert text(page, "#pause") == "Resume"
    page.evaluate(REFRESH_NOW)
    assert not page.evaluate("window.wasFetched ?? false")
    page.locator("#pause").click()
    assert page.evaluate("window.wasFetched")
    assert text(page, "#pause") == "Pause"


# --- failures and startup ---


def test_offline_log_dir_is_reported(page: Page, broker: BrokerProcess) -> None:
    broker.start()
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    admin.create_topics([NewTopic("t", 4, 1)])["t"].result(10)
    log_dir = broker.log_directories[1]
    log_dir.rename(log_dir.with_suffix(".gone"))

    def is_reported() -> bool:
        return "cannot be served" in text(page, "#health-summary") and "2 offline" in text(page, "#topics")

    reload_until(page, base_url(broker), is_reported, "offline partitions")
    summary = text(page, "#health-summary")
    assert f"Log directory {log_dir} is offline: log directory {log_dir} was removed or replaced" in summary
    assert re.search(r"t-\d, t-\d cannot be served", summary)
    assert "Error:" in summary
    page.goto(base_url(broker) + "/broker")
    state = table(page, "log-dirs")[str(log_dir)]["State"]
    assert state == f"offline log directory {log_dir} was removed or replaced"
    assert "log directory offline" in text(page, "#recent-logs")
    page.goto(base_url(broker) + "/groups")
    assert re.search(r"\d+ problem", text(page, "#banner"))


def test_startup_progress_is_shown(page: Page, console: list[str], broker: BrokerProcess) -> None:
    broker.properties["num.recovery.threads.per.data.dir"] = "1"
    broker.properties["log.dirs"] = f"{broker.directory}/d1"
    broker.start()
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    admin.create_topics([NewTopic("t", 8, 1)])["t"].result(10)
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    producer.produce("t", b"x", partition=5)
    assert producer.flush(10) == 0
    broker.stop()
    checkpoint = broker.log_directories[0] / "t-5" / "leader-epoch-checkpoint"
    broker.environment = environment_hanging_on(checkpoint, broker.directory / "shim")
    broker.launch()
    eventually(lambda: broker.http_get("/healthz"), timeout_s=TIMEOUT_S, what="HTTP server")
    reload_until(page, base_url(broker), lambda: "log recovery" in text(page, "#health-summary"), "log recovery phase")
    assert text(page, "h1") == "Starting"
    assert "Not serving clients. Current phase: log recovery." in text(page)
    page.get_by_role("link", name="See the progress").click()
    page.wait_for_url("**/broker")
    assert re.search(r"d1: \d of 8 logs", table(page, "jobs")["Loading logs"]["Details"])
    assert page.evaluate("document.querySelector('#jobs progress').value") < 1
    assert console == []
    broker.kill()


@pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no console")
def test_console_can_be_disabled(broker: BrokerProcess) -> None:
    broker.properties["odradek.http.status.page"] = "false"
    broker.start()
    for path in ("/", "/topics", "/status.json", "/style.css"):
        with pytest.raises(urllib.error.HTTPError) as raised:
            broker.http_get(path)
        assert (raised.value.code, raised.value.read()) == (404, b"try /metrics, /healthz or /readyz\n")
    assert broker.http_get("/healthz") == "ok\n"


def test_sparklines_and_progress_bars_have_labels(page: Page, url: str) -> None:
    reload_until(page, url, page.locator("svg[role=img]").count, "two traffic samples")
    names = [re.sub(r"\s+", " ", name) for name in aria_labels(page, "svg[role=img]")]
    assert len(names) == 5
    assert all(
        re.fullmatch(r".+ over the last (\d+ min )?\d+ s: now .+/s, between .+/s and .+/s", name) for name in names
    )
    page.goto(url + "/broker")
    assert all("of the file system used" in name for name in aria_labels(page, "#log-dirs progress"))


@pytest.mark.skipif(is_reference_run(), reason="Apache Kafka has no console")
def test_partitions_of_a_tiered_topic_fit_a_laptop_screen(page: Page, broker: BrokerProcess) -> None:
    broker.properties |= tiered_properties(broker.directory / "remote")
    broker.start()
    with RawClient((broker.host, broker.port)) as client:
        create_tiered_topic(client, "tiered")
    page.set_viewport_size({"width": 1280, "height": 720})
    reload_until(page, base_url(broker) + "/topics/tiered", lambda: "Remote size" in text(page), "remote columns")
    assert page.locator("#partitions-table").evaluate("node => node.scrollWidth - node.clientWidth") == 0


def test_failed_mirror_topic_is_found_and_promoted(page: Page, console: list[str], tmp_path: Path) -> None:
    with run_mirror(tmp_path) as broker:
        url = base_url(broker)
        page.goto(url + "/mirrors")
        rows = table(page, "mirror-partitions")
        assert [rows["orders-0"][column] for column in ("Local end", "Source end", "Lag in records")] == ["3", "3", "0"]
        check_keyboard_navigation_and_visible_focus(page)
        check_text_contrast_in_light_and_dark_mode(page)
        page.set_viewport_size(PHONE)
        assert page.evaluate(OVERFLOWING) == []

        page.goto(url)
        page.locator("[data-kind=mirror_failed]").get_by_role("link", name="Mirrors").click()
        expect(page.locator("#mirror-partitions tbody th")).to_have_text(["audit.log-0"])
        command = page.locator("#mirror-failures code", has_text="--force").inner_text()
        _, tool, *arguments, _, _ = shlex.split(command)
        cli.run(tool, *arguments, bootstrap=broker.bootstrap)
        for topic, is_mirrored in ("orders", True), ("audit.log", False):
            page.goto(f"{url}/topics/{topic}")
            assert page.locator("#mirror-notice").is_visible() == is_mirrored
            page.goto(f"{url}/topics/{topic}/produce")
            assert page.locator("form").is_visible() != is_mirrored
        assert console == []
