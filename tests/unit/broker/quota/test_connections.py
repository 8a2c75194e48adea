"""Tests for connection creation rate limits, using a simulated clock."""

from __future__ import annotations

import pytest

from odradek.broker.quota import connections as connections_module
from odradek.broker.quota.connections import ConnectionRateQuotas
from odradek.broker.quota.manager import SENSOR_EXPIRY_MS
from odradek.broker.quota.rates import QuotaWindows
from odradek.config.views import ConnectionLimits, ListenerLimits

LOCALHOST = "127.0.0.1"


class RateHarness:
    """Rates of two listeners, and their clock."""

    def __init__(self, *listeners: str) -> None:
        self.now_ms = 0
        self.rates = ConnectionRateQuotas(
            QuotaWindows(), lambda: self.now_ms, listeners or ("INTERNAL", "PUBLIC"), "INTERNAL"
        )

    def connect(self, listener: str, times: int) -> list[int]:
        return [self.rates.record_listener_connection(listener) for _ in range(times)]

    def connect_from(self, host: str, times: int) -> list[int]:
        return [self.rates.record_ip_connection("PUBLIC", host) for _ in range(times)]

    def set_ip(self, **quotas: float) -> tuple[str, ...]:
        """Set IP quotas. Underscores in names become dots, and `any` is the default entity."""
        names = {None if name == "any" else name.replace("_", "."): rate for name, rate in quotas.items()}
        return self.rates.update_quotas(
            {(("ip", name),): {"connection_creation_rate": rate} for name, rate in names.items()}
        )


@pytest.fixture
def harness() -> RateHarness:
    return RateHarness()


def test_nothing_is_counted_without_a_limit(harness: RateHarness) -> None:
    assert not harness.rates.is_active
    harness.rates.update_limits(ConnectionLimits())
    assert not harness.rates.is_active
    harness.rates.update_limits(ConnectionLimits(max_connection_creation_rate=3))
    assert harness.rates.is_active
    harness.rates.update_limits(ConnectionLimits())
    harness.set_ip(any=4)
    assert harness.rates.is_active
    harness.set_ip()
    assert not harness.rates.is_active


def test_broker_rate_delay_is_capped_at_one_window(harness: RateHarness) -> None:
    harness.rates.update_limits(ConnectionLimits(max_connection_creation_rate=1))
    assert harness.connect("PUBLIC", 12) == [0] * 10 + [1_000, 1_000]
    assert harness.rates.throttled_ms == {("PUBLIC", "listener"): 2_000}


def test_zero_rate_admits_one_connection_per_window(harness: RateHarness) -> None:
    harness.rates.update_limits(ConnectionLimits(max_connection_creation_rate=0))
    assert harness.connect("PUBLIC", 2) == [1_000, 1_000]


def test_inter_broker_listener_is_exempt_from_broker_rate(harness: RateHarness) -> None:
    listener_limits = (("internal", ListenerLimits(max_connection_creation_rate=2)),)
    harness.rates.update_limits(ConnectionLimits(max_connection_creation_rate=1, listener_overrides=listener_limits))
    assert harness.connect("PUBLIC", 11)[-1] > 0
    assert harness.connect("INTERNAL", 21) == [0] * 20 + [500]


def test_sole_listener_is_not_exempt_from_broker_rate() -> None:
    harness = RateHarness("INTERNAL")
    harness.rates.update_limits(ConnectionLimits(max_connection_creation_rate=1))
    assert harness.connect("INTERNAL", 11)[-1] > 0


def test_listener_rate_does_not_affect_other_listeners(harness: RateHarness) -> None:
    listener_limits = (("public", ListenerLimits(max_connection_creation_rate=2)),)
    harness.rates.update_limits(ConnectionLimits(listener_overrides=listener_limits))
    assert harness.connect("PUBLIC", 21)[19:] == [0, 500]
    assert not any(harness.connect("INTERNAL", 100))


def test_rejected_ip_connection_is_not_counted(harness: RateHarness) -> None:
    harness.rates.update_limits(ConnectionLimits(max_connection_creation_rate=2))
    harness.set_ip(**{"127_0_0_1": 1.0})
    for attempt in range(14):
        delay_ms = harness.rates.record_listener_connection("PUBLIC")
        ip_throttle_ms = harness.rates.record_ip_connection("PUBLIC", LOCALHOST)
        assert (delay_ms, ip_throttle_ms) == (0, 0 if attempt < 10 else 1_000)
    assert harness.connect("PUBLIC", 11) == [0] * 10 + [500], "only the ten admitted connections count"
    assert harness.rates.throttled_ms["PUBLIC", "ip"] == 4_000
    assert harness.connect_from("10.0.0.9", 50) == [0] * 50


def test_default_ip_quota_applies_per_address(harness: RateHarness) -> None:
    harness.set_ip(**{"any": 1.0, "10_0_0_2": 2.0})
    assert harness.connect_from("10.0.0.1", 11)[-1] > 0
    assert harness.connect_from("10.0.0.2", 20) == [0] * 20
    assert harness.connect_from("10.0.0.3", 10) == [0] * 10


def test_ip_addresses_are_normalized() -> None:
    harness = RateHarness()
    harness.rates.update_quotas({(("ip", "0:0:0:0:0:0:0:1"),): {"connection_creation_rate": 1.0}})
    assert harness.connect_from("::1", 11)[-1] > 0
    harness.rates.update_quotas({(("ip", "10.0.0.1"),): {"connection_creation_rate": 1.0}})
    assert harness.connect_from("::ffff:10.0.0.1", 11)[-1] > 0


def test_host_name_quota_applies_after_resolution(harness: RateHarness) -> None:
    assert harness.set_ip(**{"a_example": 1.0, "10_0_0_1": 5.0}) == ("a.example",)
    assert harness.connect_from("10.0.0.7", 11) == [0] * 11
    harness.rates.set_resolved_address("a.example", "10.0.0.7")
    assert harness.connect_from("10.0.0.7", 11)[-1] > 0
    assert harness.set_ip(**{"a_example": 2.0}) == ()
    harness.set_ip()
    assert harness.set_ip(**{"a_example": 2.0}) == ("a.example",), "the name must be resolved again"


def test_ip_rates_expire_and_are_evicted(harness: RateHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections_module, "MAX_SENSORS", 2)
    harness.set_ip(any=1)
    for host in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
        harness.connect_from(host, 10)
    assert harness.connect_from("10.0.0.3", 1) == [1_000]
    assert harness.connect_from("10.0.0.1", 1) == [0], "its rate was evicted"
    harness.now_ms += SENSOR_EXPIRY_MS
    harness.rates.expire_idle()
    assert harness.connect_from("10.0.0.3", 10) == [0] * 10
