"""The fixtures of the parent package, with a broker that has a `file://` store. See tests/support/brokers/tiered.py."""

from collections.abc import Iterator

import pytest

from tests.support.brokers.process import BrokerProcess
from tests.support.brokers.tiered import tiered_properties


@pytest.fixture(scope="module")
def module_broker(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """The module's broker. A module may set ``PROPERTIES``, and ``EXPECTED_ERRORS`` (substrings of log lines)."""
    directory = tmp_path_factory.mktemp("broker")
    properties = tiered_properties(directory / "store") | getattr(request.module, "PROPERTIES", {})
    process = BrokerProcess(directory, properties)
    yield process
    process.close()
    expected = getattr(request.module, "EXPECTED_ERRORS", ())
    assert not [line for line in process.logged_errors() if not any(text in line for text in expected)]
