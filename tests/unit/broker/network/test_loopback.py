"""Which clients are reported for having been given a loopback address."""

import pytest

from odradek import _platform
from odradek.broker.network.loopback import CHECK_INTERVAL_MS, EXPIRY_MS, LoopbackMonitor
from odradek.broker.network.route import RequestContext
from odradek.config.views import ListenerConfig
from odradek.protocol.api_keys import ApiKey

REMOTE, GATEWAY = "203.0.113.7", "203.0.113.1"
ROUTES = "Iface\tDestination\tGateway\tFlags\neth0\t00000000\t017100CB\t0003\neth0\t007100CB\t00000000\t0001\n"


class Harness:
    def __init__(self, advertised_host: str = "localhost") -> None:
        self.now_ms = 0
        self.listener = ListenerConfig("PLAINTEXT", "PLAINTEXT", "", 9092, advertised_host, 9092)
        self.monitor = LoopbackMonitor([self.listener], lambda: self.now_ms)

    def observe(self, host: str, api_key: int, connection_id: int = 1) -> None:
        self.monitor.observe(RequestContext(connection_id, self.listener, host, api_key))

    def reports_after(self, elapsed_ms: int) -> bool:
        self.now_ms += elapsed_ms
        self.monitor.check()
        return bool(self.monitor.problems)


@pytest.mark.parametrize(
    ("advertised", "client", "api_keys", "is_reported"),
    [
        ("localhost", REMOTE, [ApiKey.METADATA, ApiKey.API_VERSIONS], True),
        ("127.0.0.1", REMOTE, [ApiKey.FIND_COORDINATOR], True),
        ("::1", "2001:db8::7", [ApiKey.METADATA, ApiKey.INIT_PRODUCER_ID], True),
        ("kafka", REMOTE, [ApiKey.METADATA], False),
        ("localhost", REMOTE, [-1, ApiKey.API_VERSIONS], False),
        ("localhost", REMOTE, [ApiKey.METADATA, ApiKey.FETCH, ApiKey.METADATA], False),
        ("localhost", "127.0.0.1", [ApiKey.METADATA], False),
        ("localhost", GATEWAY, [ApiKey.METADATA], False),
    ],
)
def test_only_remote_clients_that_stop_after_bootstrapping_are_reported(
    monkeypatch: pytest.MonkeyPatch, advertised: str, client: str, api_keys: list[int], is_reported: bool
) -> None:
    gateways = _platform.list_gateways(lambda path: ROUTES)
    monkeypatch.setattr(_platform, "list_gateways", lambda: gateways)
    harness = Harness(advertised)
    for api_key in api_keys:
        harness.observe(client, api_key)
    assert not harness.reports_after(1)
    assert harness.reports_after(CHECK_INTERVAL_MS) == is_reported


def test_requests_of_the_console_are_not_reported() -> None:
    harness = Harness()
    harness.observe(REMOTE, ApiKey.METADATA, connection_id=-1)
    assert not harness.reports_after(CHECK_INTERVAL_MS)


def test_a_problem_is_logged_once_and_expires(caplog: pytest.LogCaptureFixture) -> None:
    harness = Harness()
    for _ in range(3):
        harness.observe(REMOTE, ApiKey.METADATA)
        assert harness.reports_after(CHECK_INTERVAL_MS)
    assert not harness.reports_after(EXPIRY_MS)
    assert len(caplog.records) == 1
