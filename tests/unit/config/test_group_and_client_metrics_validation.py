"""Validation of group configs and client metrics subscriptions."""

from __future__ import annotations

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.loader import load_config
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.validation import (
    InvalidClientMetricsConfig,
    parse_match_patterns,
    validate_client_metrics_configs,
    validate_group_configs,
)

EMPTY = ConfigResolver({})


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"no.such.key": "1"}, "Unknown group config name: no.such.key"),
        ({"consumer.session.timeout.ms": "x"}, "Not a number of type INT"),
        ({"consumer.session.timeout.ms": "0"}, "Value must be at least 1"),
        (
            {"consumer.session.timeout.ms": "44999"},
            "consumer.session.timeout.ms must be in the range 45000 to 60000",
        ),
        (
            {"consumer.session.timeout.ms": "60001"},
            "consumer.session.timeout.ms must be in the range 45000 to 60000",
        ),
        ({"consumer.heartbeat.interval.ms": "4999"}, "5000 to 15000"),
        ({"consumer.heartbeat.interval.ms": "15001"}, "5000 to 15000"),
        ({"share.record.lock.duration.ms": "14999"}, "15000 to 60000"),
        ({"consumer.assignment.interval.ms": "15001"}, "0 to 15000"),
        ({"share.delivery.count.limit": "11"}, "2 to 10"),
        ({"share.partition.max.record.locks": "4001"}, "100 to 4000"),
        ({"streams.num.standby.replicas": "3"}, "less than or equal to 2"),
    ],
)
def test_invalid_group_configs_are_rejected(values: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidConfig) as exc_info:
        validate_group_configs(values, EMPTY)
    assert message in str(exc_info.value)


def test_group_configs_are_trimmed() -> None:
    assert validate_group_configs({"consumer.session.timeout.ms": " 50000 "}, EMPTY) == {
        "consumer.session.timeout.ms": "50000"
    }
    assert validate_group_configs({}, EMPTY) == {}


def test_assignment_interval_bounds_apply_only_to_overrides() -> None:
    resolver = ConfigResolver({"group.streams.min.assignment.interval.ms": SourcedValue("2000", "test")})
    assert validate_group_configs({"streams.session.timeout.ms": "50000"}, resolver)
    with pytest.raises(InvalidConfig, match="2000 to 15000"):
        validate_group_configs({"streams.assignment.interval.ms": "1000"}, resolver)


def test_session_timeout_must_exceed_heartbeat_interval() -> None:
    resolver = load_config(
        None,
        {},
        [
            "group.consumer.min.session.timeout.ms=1000",
            "group.consumer.min.heartbeat.interval.ms=1000",
            "group.consumer.heartbeat.interval.ms=6000",
        ],
    ).resolver
    with pytest.raises(InvalidConfig, match=r"must be greater than consumer\.heartbeat\.interval\.ms"):
        validate_group_configs({"consumer.session.timeout.ms": "6000"}, resolver)
    both = {"consumer.session.timeout.ms": "6000", "consumer.heartbeat.interval.ms": "5999"}
    assert validate_group_configs(both, resolver) == both


@pytest.mark.parametrize(
    ("values", "message", "is_unknown"),
    [
        ({"no.such.key": "1"}, "Unknown client metrics configuration: no.such.key", True),
        ({"interval.ms": "99"}, "Invalid value 99 for interval.ms", True),
        ({"interval.ms": "3600001"}, "interval must be between 100 and 3600000 (1 hour)", True),
        ({"interval.ms": "soon"}, "Not a number of type INT", False),
        ({"match": "color=red"}, "Illegal client matching pattern: color=red", False),
        ({"match": "client_id"}, "Illegal client matching pattern: client_id", False),
        ({"match": "client_id="}, "Illegal client matching pattern: client_id=", False),
        ({"match": "client_id=a=b"}, "Illegal client matching pattern: client_id=a=b", False),
        ({"match": "client_id=("}, "Illegal client matching pattern: client_id=(", False),
    ],
)
def test_invalid_subscription_configs_are_rejected(values: dict[str, str], message: str, is_unknown: bool) -> None:
    with pytest.raises(InvalidConfig) as exc_info:
        validate_client_metrics_configs(values)
    assert message in str(exc_info.value)
    assert isinstance(exc_info.value, InvalidClientMetricsConfig) is is_unknown


def test_valid_subscription_is_normalized_and_parsed() -> None:
    values = {"interval.ms": "100", "metrics": "a., b.", "match": "client_id = x.*, client_source_port=1"}
    assert validate_client_metrics_configs(values)["metrics"] == "a.,b."
    patterns = parse_match_patterns(values["match"])
    assert {name: pattern.pattern for name, pattern in patterns.items()} == {
        "client_id": "x.*",
        "client_source_port": "1",
    }
    assert parse_match_patterns("") == {}


def test_match_patterns_are_safe_from_catastrophic_backtracking() -> None:
    [pattern] = parse_match_patterns("client_id=(a|aa)+b").values()
    assert pattern.fullmatch("a" * 60) is None and pattern.fullmatch("aab") is not None
    for invalid_pattern in ("client_id=(?=a)a", f"client_id={'(a?){200}' * 20}"):
        with pytest.raises(InvalidConfig, match="Illegal client matching pattern"):
            parse_match_patterns(invalid_pattern)
