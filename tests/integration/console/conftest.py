"""Playwright and broker fixtures for the console tests."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.integration.console.deployments import Deployment, secure
from tests.support.brokers.cluster import open_cluster_factory
from tests.support.brokers.process import BrokerProcess, is_reference_run
from tests.support.runner.prerequisites import require_program
from tests.support.runner.sweeps import sized

HOSTILE_GROUP = "</a><script>document.title='hacked'</script>\"'&"
RECORDS = {"orders": 120, "payments.settled": 40, "clicks": 300}
SCHEDULED, PENDING_COUNT = "reminders", 5
TIMEOUT_S = 30
SHARED_PROPERTIES = {
    "offsets.topic.num.partitions": "2",
    "transaction.state.log.num.partitions": "2",
    "share.coordinator.state.topic.num.partitions": "2",
    "group.initial.rebalance.delay.ms": "0",
    "log.retention.hours": "240",
    # The members in these tests send no heartbeats.
    **{
        f"group.{kind}{bound}.session.timeout.ms": "600000"
        for kind in ("consumer", "share", "streams")
        for bound in ("", ".max")
    },
}


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """The system's Chromium, headless. If it is missing, the test is skipped locally and fails on CI.

    Do not widen the scope or use this in a module with async tests: Playwright's sync API keeps an event loop running
    on this thread until it is stopped, which prevents pytest-asyncio and asyncio.run from starting theirs.
    """
    if is_reference_run():
        pytest.skip("Apache Kafka has no console")
    # Prefer the headless shell, because the full browser builds its own user interface for each context.
    executable = require_program("chromium-headless-shell", "chromium", "chromium-browser", package="chromium")
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=executable, args=["--disable-gpu", "--disable-quic"])
        yield browser
        browser.close()


@pytest.fixture
def page(browser: Browser, request: pytest.FixtureRequest) -> Iterator[Page]:
    """A tab in a new browser context. Parametrize it indirectly to override the context options."""
    options = {"viewport": {"width": 1280, "height": 900}, "reduced_motion": "reduce", **getattr(request, "param", {})}
    with browser.new_context(**options) as context:
        yield context.new_page()


@pytest.fixture
def console(page: Page) -> list[str]:
    """The page's console messages and uncaught exceptions."""
    messages: list[str] = []
    page.on("console", lambda message: messages.append(message.text))
    page.on("pageerror", lambda error: messages.append(str(error)))
    return messages


@pytest.fixture(scope="module")
def populated_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """A broker with topics, records and two lagging groups, one of which has HTML in its id."""
    directory = tmp_path_factory.mktemp("page-broker")
    broker = BrokerProcess(directory, {"log.dirs": f"{directory}/d1,{directory}/d2"})
    broker.start()
    try:
        populate(broker)
        yield broker
    finally:
        broker.close()


def populate(broker: BrokerProcess) -> None:
    """Create the topics, produce the records and commit offsets that total 30 for each group."""
    admin = AdminClient({"bootstrap.servers": broker.bootstrap})
    for created in admin.create_topics([NewTopic(name, 3, 1) for name in RECORDS]).values():
        created.result(10)
    scheduled = NewTopic(SCHEDULED, 2, 1, config={"delivery.mode": "scheduled"})
    admin.create_topics([scheduled])[SCHEDULED].result(10)
    producer = Producer({"bootstrap.servers": broker.bootstrap})
    in_an_hour_ms = int((time.time() + 3_600) * 1000)
    for number in range(PENDING_COUNT):
        producer.produce(SCHEDULED, value=b"due", partition=0, timestamp=in_an_hour_ms + number)
    for topic, count in RECORDS.items():
        for number in range(count):
            producer.produce(topic, value=b"x" * 100, partition=number % 3)
    assert producer.flush(10) == 0
    for group, topic in (("billing", "orders"), (HOSTILE_GROUP, "clicks")):
        consumer = Consumer({"bootstrap.servers": broker.bootstrap, "group.id": group, "enable.auto.commit": False})
        consumer.commit(offsets=[TopicPartition(topic, number, 10 * number) for number in range(3)], asynchronous=False)
        consumer.close()


@pytest.fixture
def url(populated_broker: BrokerProcess) -> str:
    """The base URL of the populated broker's console."""
    return base_url(populated_broker)


def base_url(broker: BrokerProcess) -> str:
    """Return the base URL of a broker's HTTP server."""
    return f"http://{broker.host}:{broker.http_port}"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    """A dedicated broker that the test configures and starts."""
    broker = BrokerProcess(tmp_path, {"log.dirs": f"{tmp_path}/d1,{tmp_path}/d2"})
    yield broker
    broker.close()


@pytest.fixture(scope="session")
def unsecured_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """One broker without logins or ACLs."""
    yield from _run_node(tmp_path_factory.mktemp("unsecured"), is_secured=False)


@pytest.fixture(scope="session")
def secured_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """One broker with logins and ACLs."""
    yield from _run_node(tmp_path_factory.mktemp("secured"), is_secured=True)


def _run_node(directory: Path, *, is_secured: bool) -> Iterator[Deployment]:
    broker = BrokerProcess(directory, SHARED_PROPERTIES)
    if is_secured:
        secure(broker)
    broker.start()
    yield Deployment([broker], is_secured)
    broker.close()
    assert not broker.logged_errors()


@pytest.fixture(scope="session")
def secured_cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """Two brokers with logins and ACLs. A topic with two partitions has a leader on each."""
    with open_cluster_factory(tmp_path_factory.mktemp("cluster"), request.getfixturevalue("postgres")) as make:
        cluster = make({**SHARED_PROPERTIES, "odradek.cluster.session.timeout.ms": "20000"}, size=2, start=False)
        for node in cluster.brokers.values():
            secure(node)
        cluster.start()
        yield Deployment(list(cluster.brokers.values()), is_secured=True)


@pytest.fixture(params=["unsecured_node", *sized([], full=["secured_node"]), "secured_cluster"])
def deployment(request: pytest.FixtureRequest) -> Deployment:
    """Each of the shared deployments."""
    if is_reference_run():
        pytest.skip("Apache Kafka has no console")
    return request.getfixturevalue(request.param)


@pytest.fixture
def user_page(browser: Browser, deployment: Deployment) -> Iterator[Page]:
    """A tab whose base URL is the deployment's console, logged in as the restricted user if there are logins."""
    with browser.new_context(
        base_url=deployment.url, extra_http_headers=deployment.login_headers(), viewport={"width": 1280, "height": 900}
    ) as context:
        yield context.new_page()
