"""Tests for subscription matching, request validation and instance expiry."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from odradek.broker.api.telemetry import subscriptions as subscriptions_module
from odradek.broker.api.telemetry.subscriptions import (
    INSTANCE_BYTES,
    ClientInstanceMetadata,
    ClientMetricsInstance,
    ClientMetricsManager,
    TelemetryRequestError,
)
from odradek.protocol.errors import ErrorCode
from odradek.protocol.uuids import ZERO_UUID, format_uuid

E = ErrorCode
CLIENT = ClientInstanceMetadata("app-1", "apache-kafka-java", "4.3.1", "10.0.0.7", 40_000)
ID = b"c" * 16


class SubscriptionsHarness:
    """A client metrics manager with a simulated clock."""

    def __init__(self, *configs: Mapping[str, str], max_bytes: int = 1 << 20) -> None:
        self.now_ms = 0.0
        self.removed: list[str] = []
        self.manager = ClientMetricsManager(
            lambda: self.now_ms, lambda size: b"r" * size, self.removed.append, max_bytes
        )
        self.manager.replace_subscriptions(configs)

    def instance(self, instance_id: bytes = ID, client: ClientInstanceMetadata = CLIENT) -> ClientMetricsInstance:
        return self.manager.get_or_create_instance(instance_id, client)

    def get_subscription(self) -> ErrorCode:
        return _code(lambda: self.instance().accept_get_subscriptions_request(self.now_ms))

    def push(
        self, subscription_id: int | None = None, *, codec: int = 0, size: int = 10, terminating: bool = False
    ) -> ErrorCode:
        instance = self.instance()
        request_subscription_id = instance.subscription_id if subscription_id is None else subscription_id
        return _code(
            lambda: instance.accept_push_request(
                request_subscription_id, codec, size, self.now_ms, max_bytes=100, terminating=terminating
            )
        )


def _code(call: object) -> ErrorCode:
    try:
        call()  # type: ignore[operator]
    except TelemetryRequestError as exc:
        return exc.error_code
    return E.NONE


def test_no_metrics_are_requested_without_subscription() -> None:
    instance = SubscriptionsHarness().instance()
    assert (instance.metrics, instance.interval_ms) == ((), 300_000)


def test_matching_subscriptions_are_merged() -> None:
    harness = SubscriptionsHarness(
        {"metrics": "a.,b.", "interval.ms": "5000", "match": "client_id=app-.*"},
        {"metrics": "b.,c.", "interval.ms": "9000"},
        {"metrics": "d.", "interval.ms": "100", "match": "client_id=app-.*,client_software_name=librdkafka"},
    )
    instance = harness.instance()
    assert (instance.metrics, instance.interval_ms) == (("a.", "b.", "c."), 5000)


def test_wildcard_replaces_other_metrics() -> None:
    assert SubscriptionsHarness({"metrics": "a."}, {"metrics": "*"}).instance().metrics == ("*",)


@pytest.mark.parametrize(
    ("match", "is_match"),
    [
        ("client_id=app-1", True),
        ("client_id=app", False),
        ("client_software_version=4\\.3.*", True),
        ("client_source_address=10.*,client_source_port=40000", True),
        ("client_source_port=9", False),
        (f"client_instance_id={format_uuid(ID)}", True),
    ],
)
def test_pattern_must_match_whole_attribute(match: str, is_match: bool) -> None:
    assert bool(SubscriptionsHarness({"metrics": "a.", "match": match}).instance().metrics) is is_match


def test_overlong_attribute_matches_no_pattern() -> None:
    harness = SubscriptionsHarness({"metrics": "a.", "match": "client_id=x*"})
    assert harness.instance(b"1" * 16, CLIENT._replace(client_id="x" * 1024)).metrics == ("a.",)
    assert harness.instance(b"2" * 16, CLIENT._replace(client_id="x" * 1025)).metrics == ()


def test_invalid_pattern_does_not_affect_other_subscriptions() -> None:
    harness = SubscriptionsHarness({"metrics": "a.", "match": "client_id=(?=app).*"}, {"metrics": "b."})
    assert harness.instance().metrics == ("b.",)


def test_subscription_id_depends_on_instance_and_config() -> None:
    subscription_config = {"metrics": "a.", "interval.ms": "500"}
    first = SubscriptionsHarness(subscription_config).instance().subscription_id
    assert first == SubscriptionsHarness(subscription_config).instance().subscription_id
    assert first != SubscriptionsHarness(subscription_config | {"interval.ms": "501"}).instance().subscription_id
    assert first != SubscriptionsHarness(subscription_config).instance(b"d" * 16).subscription_id
    assert -(2**31) <= first < 2**31


def test_a_client_without_an_id_gets_one() -> None:
    assert SubscriptionsHarness().instance(ZERO_UUID).instance_id not in subscriptions_module.RESERVED_INSTANCE_IDS


def test_push_interval_is_enforced() -> None:
    harness = SubscriptionsHarness({"interval.ms": "1000"})
    assert harness.get_subscription() is E.NONE
    assert harness.get_subscription() is E.THROTTLING_QUOTA_EXCEEDED
    harness.now_ms = 10
    assert harness.push() is E.NONE, "the first push may come at any time"
    assert harness.push() is E.THROTTLING_QUOTA_EXCEEDED
    harness.now_ms = 1009
    assert harness.push() is E.THROTTLING_QUOTA_EXCEEDED
    harness.now_ms = 1010
    assert harness.push() is E.NONE
    assert harness.get_subscription() is E.THROTTLING_QUOTA_EXCEEDED


def test_changed_subscription_can_be_fetched_immediately() -> None:
    harness = SubscriptionsHarness({"interval.ms": "1000", "metrics": "a."})
    assert harness.get_subscription() is E.NONE
    old = harness.instance().subscription_id
    harness.manager.replace_subscriptions([{"interval.ms": "1000", "metrics": "b."}])
    assert harness.push(old) is E.UNKNOWN_SUBSCRIPTION_ID
    assert harness.get_subscription() is E.NONE
    assert harness.instance().metrics == ("b.",)


@pytest.mark.parametrize(
    ("push", "code"),
    [
        ({"subscription_id": 1}, E.UNKNOWN_SUBSCRIPTION_ID),
        ({"codec": 9}, E.UNSUPPORTED_COMPRESSION_TYPE),
        ({"codec": -1}, E.UNSUPPORTED_COMPRESSION_TYPE),
        ({"size": 101}, E.TELEMETRY_TOO_LARGE),
        ({"size": 100, "codec": 4}, E.NONE),
    ],
)
def test_push_validation(push: dict[str, int], code: ErrorCode) -> None:
    harness = SubscriptionsHarness()
    assert harness.get_subscription() is E.NONE
    assert harness.push(**push) is code


@pytest.mark.parametrize(
    ("push", "expected_code"),
    [({"subscription_id": 1}, E.NONE), ({"codec": 9}, E.NONE), ({"size": 101}, E.THROTTLING_QUOTA_EXCEEDED)],
)
def test_subscription_or_codec_error_allows_immediate_refresh(push: dict[str, int], expected_code: ErrorCode) -> None:
    harness = SubscriptionsHarness()
    harness.get_subscription()
    harness.push(**push)
    assert harness.get_subscription() is expected_code


def test_push_after_terminating_push_is_rejected() -> None:
    harness = SubscriptionsHarness({"interval.ms": "1000"})
    harness.get_subscription()
    harness.push()
    assert harness.push(terminating=True) is E.NONE, "a terminating push ignores the interval"
    harness.now_ms = 5000
    assert harness.push(terminating=True) is E.INVALID_REQUEST


def test_idle_instances_expire_after_three_intervals() -> None:
    harness = SubscriptionsHarness({"interval.ms": "100000"})
    harness.instance()
    harness.now_ms = 299_999
    harness.instance(b"d" * 16)
    assert harness.removed == []
    harness.now_ms = 300_000
    harness.instance(b"d" * 16)
    assert harness.removed == [format_uuid(ID)]
    assert len(harness.manager) == 1


def test_expiry_is_at_least_one_minute() -> None:
    harness = SubscriptionsHarness({"interval.ms": "100"})
    harness.instance()
    harness.now_ms = 59_999
    harness.instance(b"d" * 16)
    assert harness.removed == []


def test_instance_count_is_bounded() -> None:
    harness = SubscriptionsHarness(max_bytes=3 * INSTANCE_BYTES)
    for instance_id in (b"a" * 16, b"b" * 16, b"a" * 16, b"d" * 16):
        harness.instance(instance_id)
    assert harness.removed == [format_uuid(b"b" * 16)]
