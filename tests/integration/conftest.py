"""Fixtures for black-box integration tests: one broker per module, raw clients and unique names.

The broker is configured from the test module's ``PROPERTIES``. After each test that uses ``client``, it must still
serve Metadata and Produce. Its log is checked for errors at teardown.
"""

import itertools
import shutil
from collections.abc import Callable, Iterator

import pytest

from tests.support.brokers.process import BrokerProcess, broker_class, is_reference_run
from tests.support.clients.raw_client import RawClient
from tests.support.formats import batches

# Used when the tests run against Apache Kafka, the reference broker. After a kill, Kafka waits for the previous broker
# session to expire, which takes 9 s by default.
REFERENCE_PROPERTIES = {"broker.session.timeout.ms": "1000", "broker.heartbeat.interval.ms": "200"}

_counter = itertools.count(1)


def address(broker: BrokerProcess) -> tuple[str, int]:
    """Return the broker's (host, port)."""
    return broker.host, broker.port


def check_health(broker: BrokerProcess) -> None:
    """Assert that a new connection can fetch metadata and produce."""
    with RawClient(address(broker)) as client:
        if "health" not in client.topic_names():
            client.create_topic("health")
        client.append("health", batches.from_values("still here"))


@pytest.fixture(scope="module")
def module_broker(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """The module's broker, which may not be running."""
    properties = getattr(request.module, "PROPERTIES", {}) | (REFERENCE_PROPERTIES if is_reference_run() else {})
    process = broker_class()(tmp_path_factory.mktemp("broker"), properties)
    yield process
    process.close()
    assert not process.logged_errors(), process.logged_errors()


@pytest.fixture
def broker(module_broker: BrokerProcess) -> BrokerProcess:
    """The module's running broker. If a previous test left it stopped, it restarts with empty data."""
    process = module_broker
    if process.process is not None and process.process.poll() is not None:
        process.process = None
    if process.process is None:
        shutil.rmtree(process.data_directory, ignore_errors=True)
        process.start()
    return process


@pytest.fixture
def client(broker: BrokerProcess) -> Iterator[RawClient]:
    """A raw connection to the module's broker."""
    with RawClient(address(broker)) as connection:
        yield connection
    check_health(broker)


@pytest.fixture
def connect(broker: BrokerProcess) -> Iterator[Callable[..., RawClient]]:
    """A factory for additional connections, which are closed at teardown."""
    opened: list[RawClient] = []

    def open_connection(**options: object) -> RawClient:
        opened.append(RawClient(address(broker), **options))  # type: ignore[arg-type]
        return opened[-1]

    yield open_connection
    for connection in opened:
        connection.close()


@pytest.fixture
def make_name() -> Callable[..., str]:
    """A factory for unique topic and group names."""
    return lambda prefix="t": f"{prefix}-{next(_counter)}"
