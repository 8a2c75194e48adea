"""The metrics exposition format, labels and counters before, during and after load."""

from __future__ import annotations

import threading
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_plain

from tests.integration.conftest import address
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.clients.quotas import set_quota
from tests.support.clients.raw_client import RawClient, eventually
from tests.support.formats import batches
from tests.support.formats.batches import Record
from tests.support.services.prometheus_server import promtool

pytestmark = pytest.mark.skipif(is_reference_run(), reason="requires Odradek's metrics endpoint")

TOPICS = ("a.b", "a-b_c")
CLIENT_IDS = ('quo"te', "back\\slash", "new\nline")
SUCCESS_COUNT, TOO_LARGE_COUNT, OUT_OF_RANGE_COUNT = 100, 10, 5
PARTITIONS = 1_000
OPENMETRICS = "application/openmetrics-text; version=1.0.0"
COUNTER_SUFFIXES = ("_total", "_bucket", "_count", "_sum")


class ParsedScrape:
    """A parsed scrape. Asserts that TYPE lines and series are unique."""

    def __init__(self, text: str, parse: Callable[[str], Any] = parse_plain) -> None:
        self.series: dict[tuple[str, frozenset[tuple[str, str]]], float] = {}
        self.counters: set[str] = set()
        types = [line.split()[2] for line in text.splitlines() if line.startswith("# TYPE ")]
        assert len(types) == len(set(types))
        for family in parse(text):
            for sample in family.samples:
                key = sample.name, frozenset(sample.labels.items())
                assert key not in self.series, sample
                self.series[key] = sample.value
                if family.type in ("counter", "histogram", "summary") and sample.name.endswith(COUNTER_SUFFIXES):
                    self.counters.add(sample.name)

    def value(self, name: str, **labels: str) -> float:
        """Return the value of a series, 0 where there is none."""
        return self.series.get((name, frozenset(labels.items())), 0.0)

    def with_label(self, name: str, value: str) -> set[str]:
        """Return the names of the metrics that have a series with this label value."""
        return {metric for metric, labels in self.series if (name, value) in labels}


def check_counters_monotonic(before: ParsedScrape, after: ParsedScrape) -> None:
    """Assert that no counter decreased between two scrapes."""
    decreased = {
        key: (value, after.series.get(key))
        for key, value in before.series.items()
        if key[0] in before.counters and after.series.get(key, -1.0) < value
    }
    assert not decreased


@pytest.fixture
def scrape(broker: BrokerProcess) -> Iterator[Callable[[], ParsedScrape]]:
    """A scrape function that also asserts that no counter has decreased."""
    pages: list[ParsedScrape] = []

    def take() -> ParsedScrape:
        page = ParsedScrape(broker.http_get("/metrics"))
        if pages:
            check_counters_monotonic(pages[-1], page)
        pages.append(page)
        return page

    yield take


def generate_load(broker: BrokerProcess) -> None:
    """Send successful and failing requests, using client IDs that need escaping."""
    small, large = batches.from_values("x"), batches.build([Record(bytes(5_000))])
    for client_id in CLIENT_IDS:
        with RawClient(address(broker), client_id=client_id) as client:
            for _ in range(SUCCESS_COUNT // 2):
                client.append(TOPICS[0], small)
    with RawClient(address(broker)) as client:
        for _ in range(SUCCESS_COUNT):
            client.append(TOPICS[1], small)
        for _ in range(TOO_LARGE_COUNT):
            assert client.produce(TOPICS[1], large).error_code == 10
        for _ in range(OUT_OF_RANGE_COUNT):
            assert client.fetch(TOPICS[1], 10_000).error_code == 1
        assert len(batches.parse(client.fetch_all(TOPICS[1]))) == SUCCESS_COUNT


def test_format_labels_and_counters(broker: BrokerProcess, scrape: Callable[[], ParsedScrape]) -> None:
    with RawClient(address(broker)) as client:
        for topic in TOPICS:
            client.create_topic(topic, **{"max.message.bytes": "1000"})
        set_quota(client, {"client-id": None}, producer_byte_rate=1e9)
    before = scrape()
    running = threading.Thread(target=generate_load, args=(broker,))
    running.start()
    while running.is_alive():
        scrape()
    running.join()
    after = scrape()

    def increase(name: str, **labels: str) -> float:
        return after.value(name, **labels) - before.value(name, **labels)

    prefix = "kafka_server_brokertopicmetrics"
    assert increase(f"{prefix}_messagesin_total", topic=TOPICS[1]) == SUCCESS_COUNT
    assert increase(f"{prefix}_messagesin_total", topic=TOPICS[0]) == len(CLIENT_IDS) * (SUCCESS_COUNT // 2)
    assert increase(f"{prefix}_messagesin_total") >= SUCCESS_COUNT * 2.5
    size = len(batches.from_values("x"))
    assert increase(f"{prefix}_bytesin_total", topic=TOPICS[1]) == SUCCESS_COUNT * size
    assert increase(f"{prefix}_bytesout_total", topic=TOPICS[1]) == SUCCESS_COUNT * size
    assert increase(f"{prefix}_bytesrejected_total", topic=TOPICS[1]) > TOO_LARGE_COUNT * 5_000
    assert increase(f"{prefix}_totalproducerequests_total", topic=TOPICS[1]) == SUCCESS_COUNT + TOO_LARGE_COUNT
    assert increase("odradek_network_errors_total", request="produce", error="MESSAGE_TOO_LARGE") == TOO_LARGE_COUNT
    assert increase("odradek_network_errors_total", request="fetch", error="OFFSET_OUT_OF_RANGE") == OUT_OF_RANGE_COUNT
    assert (
        increase("kafka_network_requestmetrics_errors_total", request="Produce", error="MESSAGE_TOO_LARGE")
        == TOO_LARGE_COUNT
    )
    assert increase("odradek_network_request_seconds_count", request="produce") == SUCCESS_COUNT * 2.5 + TOO_LARGE_COUNT
    for client_id in CLIENT_IDS:
        assert "odradek_quota_level" in after.with_label("client_id", client_id)


def test_topic_series_are_removed_on_deletion_and_reset_on_recreation(
    broker: BrokerProcess, scrape: Callable[[], ParsedScrape]
) -> None:
    name, total = "kafka_server_brokertopicmetrics_messagesin_total", 0.0
    for _ in range(2):
        with RawClient(address(broker)) as client:
            client.create_topic("short-lived", partitions=2)
            client.append("short-lived", batches.from_values("x"))
            page = ParsedScrape(broker.http_get("/metrics"))
            assert page.value(name, topic="short-lived") == 1
            assert page.value(name) > total
            total = page.value(name)
            client.delete_topic("short-lived")
        eventually(lambda: not ParsedScrape(broker.http_get("/metrics")).with_label("topic", "short-lived"))
        assert ParsedScrape(broker.http_get("/metrics")).value(name) >= total, (
            "the broker-wide counter must not decrease when a topic is deleted"
        )


@pytest.mark.external
def test_output_is_valid_for_openmetrics_and_promtool(broker: BrokerProcess) -> None:
    request = urllib.request.Request(
        f"http://{broker.host}:{broker.http_port}/metrics", headers={"Accept": OPENMETRICS}
    )
    with urllib.request.urlopen(request, timeout=10) as response:
        assert response.headers["Content-Type"].startswith("application/openmetrics-text")
        page = ParsedScrape(response.read().decode(), parse_openmetrics)
    assert page.value("kafka_server_kafkaserver_brokerstate") == 3
    found = promtool("check", "metrics", stdin=broker.http_get("/metrics"), expected=(3,))
    assert not [line for line in found.splitlines() if not is_compatibility_metric(line)], found


def is_compatibility_metric(warning: str) -> bool:
    """Return whether a promtool warning is about a metric name inherited from Kafka's exporters."""
    return warning.startswith("kafka_")


@pytest.mark.slow
def test_scrape_includes_all_of_1000_partitions(broker: BrokerProcess) -> None:
    with RawClient(address(broker)) as client:
        client.create_topic("many", partitions=PARTITIONS)
    page = ParsedScrape(broker.http_get("/metrics"))
    assert sum(name == "kafka_log_log_size" for name, _ in page.series) >= PARTITIONS
