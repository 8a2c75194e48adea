"""pytest plugin that provides broker fixtures. Broker code is not imported until a test uses one.

- `kafka_broker`: shared by the session (or pytest-xdist worker). Isolate tests by using distinct topics.
- `kafka_topic`: a unique topic or group name. The topic is auto-created on first use.
- `fresh_kafka_broker`: private to one test, which may stop, kill and restart it.
- `secure_kafka_broker`: shared like `kafka_broker`, but requires TLS and SASL and enforces ACLs.
- `kafka_cluster`: three brokers that are private to one test. Needs PostgreSQL.
- `kafka_cluster_postgres_url`: the PostgreSQL server of all clusters. Override it to use a running server.
- `kafka_broker_config`: the config of all these brokers. Override it in `conftest.py` with scope="session".
- `kafka_broker_topics`: the topics that all these brokers create at startup. Override it likewise.
- `kafka_broker_schema_registry`: whether all these brokers have a schema registry. Override it likewise.

The broker log is attached to the report of a failed test, and the faults that a test injects end with the test.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import Any

import pytest

from odradek import _compiled, _platform, testing
from odradek._extras import MissingExtra, require_extras

MAX_TEST_NAME_LENGTH = 100
BROKER_FIXTURES = ("kafka_broker", "fresh_kafka_broker", "secure_kafka_broker", "kafka_cluster")


@pytest.fixture(scope="session")
def kafka_broker_config() -> Mapping[str, str | int | float | bool]:
    """Return the Kafka configs for the broker fixtures. Empty by default."""
    return {}


@pytest.fixture(scope="session")
def kafka_broker_topics() -> Sequence[str | testing.Topic]:
    """Return the topics that the broker fixtures create at startup. Empty by default."""
    return ()


@pytest.fixture(scope="session")
def kafka_broker_schema_registry() -> bool | str:
    """Return True to give the broker fixtures a schema registry, or the URL of an external one. False by default."""
    return False


@pytest.fixture(scope="session")
def kafka_broker(
    kafka_broker_config: Mapping[str, str | int | float | bool],
    kafka_broker_topics: Sequence[str | testing.Topic],
    kafka_broker_schema_registry: bool | str,
) -> Iterator[testing.EmbeddedBroker]:
    """Provide a broker shared by all tests in the session."""
    _require_supported_platform()
    with testing.EmbeddedBroker(
        kafka_broker_config, topics=kafka_broker_topics, schema_registry=kafka_broker_schema_registry
    ) as broker:
        broker.is_shared = True
        yield broker


@pytest.fixture(scope="session")
def secure_kafka_broker(
    kafka_broker_config: Mapping[str, str | int | float | bool],
    kafka_broker_topics: Sequence[str | testing.Topic],
    kafka_broker_schema_registry: bool | str,
) -> Iterator[testing.EmbeddedBroker]:
    """Provide a broker with TLS, SASL and ACLs, shared by all tests in the session."""
    _require_supported_platform()
    with testing.EmbeddedBroker(
        kafka_broker_config, topics=kafka_broker_topics, schema_registry=kafka_broker_schema_registry, secure=True
    ) as broker:
        broker.is_shared = True
        yield broker


@pytest.fixture
def fresh_kafka_broker(
    request: pytest.FixtureRequest,
    kafka_broker_config: Mapping[str, str | int | float | bool],
    kafka_broker_topics: Sequence[str | testing.Topic],
    kafka_broker_schema_registry: bool | str,
) -> Iterator[testing.EmbeddedBroker]:
    """Provide a broker that is private to one test. The marker of the same name overrides its arguments."""
    _require_supported_platform()
    arguments = _apply_marker(
        request, config=kafka_broker_config, topics=kafka_broker_topics, schema_registry=kafka_broker_schema_registry
    )
    with testing.EmbeddedBroker(**arguments) as broker:
        yield broker


@pytest.fixture(scope="session")
def kafka_cluster_postgres_url() -> Iterator[str]:
    """Provide a temporary PostgreSQL server, on which each `kafka_cluster` creates its own database."""
    from odradek.testing.postgres import PostgresServer

    _require_supported_platform()
    try:
        require_extras(cluster="EmbeddedCluster")
        server = PostgresServer()
    except (MissingExtra, testing.BrokerFailed) as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    with closing(server):
        server.start()
        yield server.private_url


@pytest.fixture
def kafka_cluster(
    request: pytest.FixtureRequest,
    kafka_broker_config: Mapping[str, str | int | float | bool],
    kafka_broker_topics: Sequence[str | testing.Topic],
    kafka_broker_schema_registry: bool | str,
) -> Iterator[testing.EmbeddedCluster]:
    """Provide a cluster that is private to one test. The marker of the same name overrides its arguments."""
    _require_supported_platform()
    arguments = _apply_marker(
        request, config=kafka_broker_config, topics=kafka_broker_topics, schema_registry=kafka_broker_schema_registry
    )
    if "postgres_url" not in arguments:
        arguments["postgres_url"] = request.getfixturevalue("kafka_cluster_postgres_url")
    with testing.EmbeddedCluster(**arguments) as cluster:
        yield cluster


def _require_supported_platform() -> None:
    if _platform.UNSUPPORTED_REASON:
        pytest.fail(_platform.UNSUPPORTED_REASON, pytrace=False)


def _apply_marker(request: pytest.FixtureRequest, **arguments: Any) -> dict[str, Any]:
    marker = request.node.get_closest_marker(request.fixturename)
    return {**arguments, **(marker.kwargs if marker else {})}


@pytest.fixture
def kafka_topic(request: pytest.FixtureRequest) -> str:
    """Return a topic name that is unique to the test."""
    test = re.sub(r"[^A-Za-z0-9._-]+", "-", request.node.name)[:MAX_TEST_NAME_LENGTH]
    return f"{test.strip('-')}-{uuid.uuid4().hex[:8]}"


def pytest_configure(config: pytest.Config) -> None:
    """Declare the markers."""
    config.addinivalue_line("markers", "kafka_cluster(**arguments): EmbeddedCluster arguments for that fixture")
    config.addinivalue_line("markers", "fresh_kafka_broker(**arguments): EmbeddedBroker arguments for that fixture")


def pytest_runtest_setup() -> None:
    """Restore the warning filter that an in-process broker needs, because pytest resets the filters for each test."""
    _compiled.ignore_throw_deprecation()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Remove all faults before the fixtures are finalized, so that they affect neither cleanup nor the next test."""
    for name, broker in (getattr(item, "funcargs", None) or {}).items():
        if name in BROKER_FIXTURES and isinstance(broker, testing.EmbeddedKafka):
            broker.faults.clear()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Attach the tail of each broker's log to the report of a failed test."""
    outcome = yield
    report = outcome.get_result()  # type: ignore[attr-defined]
    if report.failed:
        for name, broker in getattr(item, "funcargs", {}).items():
            if name in BROKER_FIXTURES and isinstance(broker, testing.EmbeddedKafka):
                for node in broker._nodes:
                    suffix = f", {node.name}" if len(broker._nodes) > 1 else ""
                    report.sections.append((f"Log of {name}{suffix}", node.read_log_tail()))
