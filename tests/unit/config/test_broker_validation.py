"""Validation of dynamic broker configs."""

from __future__ import annotations

import logging

import pytest

from odradek.config.errors import InvalidConfig
from odradek.config.resolver import ConfigResolver
from odradek.config.sources import SourcedValue
from odradek.config.validation import filter_valid_configs, validate_broker_configs

STATIC = ConfigResolver({})


def validation_error(values, *, is_default=False, current=STATIC):
    with pytest.raises(InvalidConfig) as exc_info:
        validate_broker_configs(values, current, is_default=is_default)
    return exc_info.value.message


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"log.retention.hours": "5"}, "Cannot update these configs dynamically: [log.retention.hours]"),
        (
            {"message.max.bytes": "1", "log.roll.hours": "1", "num.partitions": "1"},
            "Cannot update these configs dynamically: [log.roll.hours, num.partitions]",
        ),
        (
            {"ssl.keystore.password": "secret"},
            "These security configs can be dynamically updated only per-listener using the listener prefix: "
            "[ssl.keystore.password]",
        ),
        (
            {"log.retention.ms": "abc"},
            "Invalid value abc for configuration log.retention.ms: Not a number of type LONG",
        ),
        (
            {"log.segment.bytes": "100"},
            "Invalid value 100 for configuration log.segment.bytes: Value must be at least 1048576",
        ),
        ({"log.roll.ms": "0"}, "Invalid value 0 for configuration log.roll.ms: Value must be at least 1"),
        (
            {"compression.type": "none"},
            "Invalid value none for configuration compression.type: "
            "String must be one of: uncompressed, zstd, lz4, snappy, gzip, producer",
        ),
        (
            {"num.io.threads": "100"},
            "Dynamic thread count update validation failed for num.io.threads=100, "
            "value should not be greater than double the current value 8",
        ),
        (
            {"num.io.threads": "3"},
            "Dynamic thread count update validation failed for num.io.threads=3, "
            "value should be at least half the current value 8",
        ),
        (
            {"log.local.retention.ms": "604800001"},
            "Invalid value 604800001 for configuration log.local.retention.ms: "
            "Value must not be more than log.retention.ms property value: 604800000",
        ),
        ({"listener.name.plaintext.ssl.client.auth": "maybe"}, None),
        (
            {"group.consumer.assignment.interval.ms": "15001"},
            "group.consumer.assignment.interval.ms must be less than or equal to "
            "group.consumer.max.assignment.interval.ms",
        ),
        ({"log.remote.copy.lag.ms": "604800001"}, None),
        ({"log.cleanup.policy": "delete,delete"}, None),
        ({"log.retention.ms": "0"}, None),
        ({"log.flush.interval.ms": "-1"}, None),
        ({"log.cleaner.min.compaction.lag.ms": "5", "log.cleaner.max.compaction.lag.ms": "4"}, None),
        ({"log.cleaner.dedupe.buffer.size": "100"}, None),
        ({"log.cleaner.threads": "0"}, None),
        ({"listeners": "PLAINTEXT://127.0.0.1:1"}, None),
        ({"any.key": "x" * 32_768}, None),
    ],
)
def test_invalid_dynamic_configs_are_rejected(values, message):
    assert message in (None, validation_error(values))


@pytest.mark.parametrize("name", ["listeners", "sasl.enabled.mechanisms", "listener.name.plaintext.ssl.keystore.type"])
def test_per_broker_keys_are_rejected_as_cluster_defaults(name):
    text = "PLAINTEXT://:9092" if name == "listeners" else "x"
    assert validation_error({name: text}, is_default=True) == (
        f"Cannot update these configs at default cluster level, broker id must be specified: [{name}]"
    )
    assert validate_broker_configs({name: text}, STATIC, is_default=False) == {name: text}


def test_listener_connection_limits_are_allowed_as_cluster_defaults():
    values = {"listener.name.plaintext.max.connections": "5"}
    assert validate_broker_configs(values, STATIC, is_default=True) == values


def test_known_values_are_normalized_and_unknown_keys_preserved():
    values = {"log.preallocate": " TRUE ", "log.cleanup.policy": " compact , delete", "my.plugin.key": " v "}
    expected = {"log.preallocate": "true", "log.cleanup.policy": "compact,delete", "my.plugin.key": " v "}
    assert validate_broker_configs(values, STATIC, is_default=False) == expected
    assert validate_broker_configs({}, STATIC, is_default=True) == {}


def test_update_is_validated_against_other_layer():
    lag = "log.cleaner.{}.compaction.lag.ms".format
    current = ConfigResolver({}, dynamic_broker={lag("max"): "10"})
    assert validate_broker_configs({lag("min"): "10"}, current, is_default=True)
    assert "must not be greater" in validation_error({lag("min"): "11"}, is_default=True, current=current)
    # The per-broker layer is replaced, so its maximum no longer applies.
    assert validate_broker_configs({lag("min"): "11"}, current, is_default=False)


def test_assignment_interval_is_dynamic_but_its_bounds_are_static():
    interval = "group.{}.{}assignment.interval.ms".format
    for kind in ("consumer", "share", "streams"):
        current = ConfigResolver({interval(kind, "min."): SourcedValue("1000", "test")})
        assert validate_broker_configs({interval(kind, ""): "15000"}, current, is_default=True)
        assert "greater than or equal" in validation_error(
            {interval(kind, ""): "999"}, is_default=True, current=current
        )
        assert "Cannot update" in validation_error({interval(kind, "min."): "0"}, is_default=True, current=current)


def test_thread_count_limit_is_relative_to_effective_value():
    current = ConfigResolver({"num.io.threads": SourcedValue("4", "test")}, dynamic_default={"num.io.threads": "6"})
    assert validate_broker_configs({"num.io.threads": "12"}, current, is_default=False)
    assert "double the current value 6" in validation_error({"num.io.threads": "13"}, current=current)


def test_error_message_omits_secret():
    # Passwords have no validator, so exceed the size limit to trigger an error.
    message = validation_error({"listener.name.a.ssl.key.password": "s3cret" * 6000})
    assert "s3cret" not in message


def test_invalid_stored_values_are_dropped_with_warning(caplog):
    stored = {
        "log.retention.ms": "abc",
        "log.retention.hours": "1",
        "ssl.key.password": "secret",
        "log.segment.bytes": "2097152",
        "listeners": "PLAINTEXT://:1",
        "unknown.key": "x",
    }
    with caplog.at_level(logging.WARNING):
        assert filter_valid_configs(stored, is_default=True) == {"log.segment.bytes": "2097152", "unknown.key": "x"}
    assert len(caplog.records) == 4 and "secret" not in caplog.text
    assert set(filter_valid_configs(stored, is_default=False)) == {"log.segment.bytes", "unknown.key", "listeners"}
