"""Fixtures shared by the conformance tests."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.brokers.clustered_broker import ClusteredBroker, SecureClusteredBroker
from tests.support.brokers.log_dirs import log_dirs, new_directories
from tests.support.brokers.pair import BrokerPair
from tests.support.brokers.process import (
    BROKER_CLASSES,
    BROKER_KIND,
    BrokerProcess,
    BrokerSwitcher,
    KafkaProcess,
    is_cluster_run,
)
from tests.support.brokers.sample_data import PROPERTIES as FILLED_PROPERTIES
from tests.support.brokers.sample_data import populate
from tests.support.brokers.secure_broker import PASSWORDS, SecureBroker
from tests.support.clients.client_host import ClientHost
from tests.support.clients.tool_host import KafkaTools, ToolHost, shared_host
from tests.support.runner.prerequisites import is_ci
from tests.support.services import java
from tests.support.services.postgres import Postgres

BROKER_FIXTURES = {
    *("shared_broker", "broker_factory", "secure_broker", "dedicated_broker", "fast_heartbeat_broker", "scenario")
}
"""The fixtures that start three brokers with ODRADEK_TEST_BROKER=cluster."""


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """In a cluster run, select the tests that use the broker under test, and skip those about a single node."""
    if not is_cluster_run():
        return
    config.hook.pytest_deselected(items=[item for item in items if BROKER_FIXTURES.isdisjoint(item.fixturenames)])
    items[:] = [item for item in items if not BROKER_FIXTURES.isdisjoint(item.fixturenames)]
    for item in items:
        if marker := item.get_closest_marker("single_node"):
            item.add_marker(pytest.mark.skip(reason=marker.args[0]))


@pytest.fixture(scope="session", autouse=is_cluster_run())
def cluster_services(postgres: Postgres, request: pytest.FixtureRequest) -> None:
    """In a cluster run, start the services that all clusters share."""
    ClusteredBroker.postgres = postgres
    if BROKER_KIND == "cluster-s3":
        ClusteredBroker.seaweedfs = request.getfixturevalue("seaweedfs")
    BROKER_CLASSES[BROKER_KIND] = ClusteredBroker


@pytest.fixture
def four_partition_topic(shared_broker: BrokerProcess, unique: str) -> str:
    """Create a uniquely named topic with four partitions."""
    with shared_broker.connect() as client:
        client.create_topic(unique, 4)
    return unique


@pytest.fixture
def now() -> int:
    """The test's start time in epoch milliseconds. Per test, since a session can outlast age limits."""
    return int(time.time() * 1000)


@pytest.fixture(scope="session")
def running_pairs() -> Iterator[list[BrokerPair]]:
    """Keeps the brokers of `pair` between test files. The list is empty while they are not running."""
    pairs: list[BrokerPair] = []
    yield pairs
    for brokers in pairs:
        brokers.close()


@pytest.fixture(scope="module")
def pair(
    running_pairs: list[BrokerPair], request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[BrokerPair]:
    """Odradek and Apache Kafka with identical properties, shared by all differential tests.

    They stop after the last file that uses them, because their frequent log maintenance would slow down later tests.
    """
    if not running_pairs:
        running_pairs.append(BrokerPair(tmp_path_factory.mktemp("pair")))
    yield running_pairs[0]
    paths = [item.path for item in request.session.items if "running_pairs" in item.fixturenames]
    if request.path in paths[-1:]:
        running_pairs.pop().close()


@pytest.fixture(scope="session")
def secure_broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureBroker]:
    """A shared broker with TLS, SASL and ACLs. No password may appear in its log."""
    broker = (SecureClusteredBroker if is_cluster_run() else SecureBroker)(tmp_path_factory.mktemp("secure-broker"))
    broker.start()
    try:
        broker.create_scram_users()
        yield broker
    finally:
        broker.close()
    assert not broker.logged_errors()
    assert not [password for password in PASSWORDS.values() if password in broker.log_text()]


@pytest.fixture(scope="session")
def tool_host() -> ToolHost:
    """The shared JVM that runs Kafka's command-line tools."""
    return shared_host()


@pytest.fixture(scope="session")
def client_host() -> Iterator[ClientHost | None]:
    """The JVM that runs Java clients, or None if Java is unavailable outside CI."""
    host = ClientHost() if java.unavailable_reason() is None or is_ci() else None
    yield host
    if host is not None:
        host.close()


@pytest.fixture
def tools(tool_host: ToolHost, bootstrap: str) -> KafkaTools:
    """Apache Kafka's tools, configured for the shared broker."""
    return KafkaTools(tool_host, bootstrap)


@pytest.fixture
def switch_broker(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[BrokerSwitcher]:
    """Return a function that starts a broker on the previous broker's two log directories and port.

    The previous broker must have stopped. All brokers use the test module's PROPERTIES.
    """
    brokers: list[BrokerProcess] = []

    def start(broker_type: type[BrokerProcess]) -> BrokerProcess:
        properties = {**request.module.PROPERTIES, **log_dirs(*new_directories(tmp_path, 2))}
        brokers.append(broker_type(tmp_path / f"switched-broker-{len(brokers)}", properties))
        listener, brokers[-1].port = brokers[-1].bootstrap, brokers[0].port
        for key, value in brokers[-1].properties.items():
            brokers[-1].properties[key] = value.replace(listener, brokers[0].bootstrap)
        brokers[-1].start()
        return brokers[-1]

    yield start
    for broker in brokers:
        broker.close()
    assert not [line for broker in brokers for line in broker.logged_errors()]


def _populated_broker_dir(broker_type: type[BrokerProcess], directory: Path) -> Iterator[Path]:
    """Yield the directory of a stopped broker that contains every kind of log file."""
    broker = broker_type(directory, {**FILLED_PROPERTIES, **log_dirs(*new_directories(directory, 2))})
    broker.start()
    try:
        populate(broker)
    finally:
        broker.close()
    yield directory
    assert not broker.logged_errors()


@pytest.fixture(scope="session")
def odradek_files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Log directories written by Odradek."""
    yield from _populated_broker_dir(BrokerProcess, tmp_path_factory.mktemp("odradek-files"))


@pytest.fixture(scope="session")
def kafka_files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Log directories written by Apache Kafka."""
    yield from _populated_broker_dir(KafkaProcess, tmp_path_factory.mktemp("kafka-files"))
